//! The transactions of this core's clients, from start to reply. See
//! [`transaction`](crate::transaction).
//!
//! A transaction over several cores holds its locks for one or two round trips between them. Those that
//! need one of its keys *follow* it instead of queueing for that key one by one, and then run as a
//! group. This is group commit for locks and messages. A group that fails is retried one by one.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use gridkv_cluster::Token;
use gridkv_cluster::model::token::database::Database;
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use super::core_forwarding::TransactionBatch;
use super::requests::must_wait;
use super::{Core, CoreOutput};
use crate::account::ChargeGuard;
use crate::error::{Error, Halt, Outcome};
use crate::exec::Command;
use crate::exec::job::{Access, Job};
use crate::exec::scope::{PermissionCheck, Reach, TxnScope, commit_or_abort};
use crate::exec::transaction::{Replies, Transaction};
use crate::pubsub::published;
use crate::reply_to::{PartOutcome, ReplyPosition};
use crate::resp::Protocol;
use crate::resp::failure::Failure;
use crate::resp::reply::encode_error;
use crate::shard::{Key, View};
use crate::transaction::execution::{CoreIds, Execution, Report, TransactionId, TxnMessage};
use crate::transaction::lists::Lists;
use crate::wait::Completed;

/// A transaction with more keys would not complete within one event loop iteration, so the fast
/// path would be wasted.
const FAST_PATH_KEY_COUNT_MAX: usize = 4_096;

/// A group has at most this many transactions, and none that has more keys or bytes.
const GROUP_COUNT_MAX: usize = 64;
const MEMBER_KEY_COUNT_MAX: usize = 256;
const MEMBER_BYTES_MAX: usize = 256 << 10;

/// Receives the reply to a transaction that did not come from a connection.
pub type ReplyCallback = Box<dyn FnOnce(Result<Vec<u8>, Failure>)>;

/// The destination of a transaction's reply.
enum ReplyTarget {
    Client(ReplyPosition),
    Callback(ReplyCallback),
    /// The job of the transaction.
    Job,
}

/// A transaction that has not been replied to yet.
struct Member {
    transaction: Arc<Transaction>,
    target: ReplyTarget,
    /// The tokens of its keys, if it may be grouped.
    tokens: SmallVec<[Token; 4]>,
    _charge: ChargeGuard,
}

/// An [`Execution`] that has not been reported yet.
struct OpenTransaction {
    members: Vec<Member>,
    followers: Vec<Member>,
    participants: CoreIds,
    /// The reports received so far, merged into one.
    merged: Report,
    report_count: usize,
}

#[derive(Default)]
pub(super) struct Transactions {
    open: BTreeMap<u64, OpenTransaction>,
    started_count: u64,
    /// The open execution to follow for each of these keys.
    by_token: FxHashMap<Token, u64>,
}

impl Transactions {
    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }
}

/// An atomic multi-key request whose arguments still borrow from the input buffer.
#[derive(Debug)]
pub struct AtomicRequest<'a> {
    /// A script or a multi-key command.
    pub command: &'static Command,
    /// The arguments, including the command name.
    pub args: &'a [&'a [u8]],
    /// The protocol of the reply.
    pub protocol: Protocol,
    /// The permissions of a script. `None` grants all.
    pub permissions: Option<&'a dyn PermissionCheck>,
    /// The client ID if the client receives no invalidations for its own writes, otherwise 0.
    pub noloop_client: u64,
    /// The reply is appended to this buffer, with its published messages attached.
    pub out: &'a mut Vec<u8>,
}

impl Core {
    /// Like [`Core::try_run_transaction`], but turns an error into a reply.
    pub(super) fn try_run_for_reply(
        &mut self,
        transaction: &Transaction,
    ) -> Option<Completed<Vec<u8>>> {
        let Completed { result, hold } = self.try_run_transaction(transaction)?;
        let to_reply = |error: Error| error_reply(&error.into(), transaction.is_multi());
        Some(Completed { result: result.map_or_else(to_reply, |replies| replies.out), hold })
    }

    /// Runs an entire transaction through [`Core::try_run_on_keys`].
    fn try_run_transaction(
        &mut self,
        transaction: &Transaction,
    ) -> Option<Completed<Result<Replies, Error>>> {
        self.on_behalf_of(transaction.noloop_client, |core| {
            core.try_run_on_keys(transaction.keys(), transaction.access(), |shard, keys, reach| {
                transaction.run(shard, keys, reach)
            })
        })
    }

    pub(super) fn try_run_atomic(&mut self, request: AtomicRequest<'_>) -> Option<Completed<()>> {
        let AtomicRequest { command, args, protocol, permissions, out, .. } = request;
        let start_len = out.len();
        let keys = command.key_args(args);
        let run = |shard: &mut View, keys: &[Key<'_>], reach: Reach<'_>| {
            let scope =
                &mut TxnScope::new(shard, reach).with_permissions(permissions).with_keys(keys);
            commit_or_abort(command, args, scope, protocol, out)?;
            published::attach(out, &scope.published);
            Ok(())
        };
        let done = self.try_run_on_keys(keys.iter().copied(), command.access(), run);
        if done.as_ref().is_none_or(|done| done.result.is_err()) {
            out.truncate(start_len);
        }
        let Completed { result, hold } = done?;
        if let Err(error) = result {
            out.extend(error_reply(&error.into(), false));
        }
        Some(Completed { result: (), hold })
    }

    /// Runs work that writes several keys of one shard atomically. It needs
    /// no locks, because nothing else runs in between. `work` receives the keys with their tokens.
    fn try_run_on_keys<'k, T>(
        &mut self,
        keys: impl Iterator<Item = &'k [u8]>,
        access: Access,
        work: impl FnOnce(&mut View, &[Key<'k>], Reach<'_>) -> Result<T, Halt>,
    ) -> Option<Completed<Result<T, Error>>> {
        let (layout, disk_queue, locks) = (self.shards.layout(), &self.disk_queue, &self.locks);
        let is_available_at = |home, token| {
            layout.shard_of(token) == layout.shard_of(home)
                && !must_wait(disk_queue, locks, token, access)
        };
        let mut declared: SmallVec<[Key<'k>; 16]> = SmallVec::new();
        let mut tokens: SmallVec<[Token; 16]> = SmallVec::new();
        keys.map(|bytes| Key::new(self.shards.token_key(), bytes)).try_for_each(|key| {
            self.shards.owns(key.token).then_some(())?;
            assert!(self.replication.is_none(), "replicated keys are modified one at a time");
            declared.push(key);
            tokens.push(key.token);
            (is_available_at(tokens[0], key.token) && tokens.len() <= FAST_PATH_KEY_COUNT_MAX)
                .then_some(())
        })?;
        let home = tokens.first().copied().or_else(|| self.shards.first_token());
        let home = home.filter(|_| !locks.is_admission_closed())?;
        let is_available = |token| is_available_at(home, token);
        let shard = self.shards.by_token(home);
        if tokens.len() > 1 {
            shard.prefetch(&tokens);
        }
        let reach =
            if self.replication.is_none() { Reach::Unlocked(&is_available) } else { Reach::None };
        if access != Access::Read {
            shard.open_write_set();
        }
        shard.slice.start();
        let mut result = work(shard, &declared, reach);
        shard.slice.end();
        match result {
            _ if access == Access::Read => {}
            Ok(_) => result = shard.commit_write_set().and(result),
            Err(_) => shard.discard_write_set(),
        }
        shard.store().discard_waits();
        let hold = shard.store().take_hold();
        let result = match result {
            Ok(result) => Ok(result),
            Err(Halt::Wait(_)) => return None,
            Err(Halt::Error(error)) => Err(error),
        };
        Some(Completed { result, hold })
    }

    /// Starts a [`Submission::Transaction`](super::Submission::Transaction).
    pub(super) fn begin(&mut self, transaction: Transaction, reply_position: ReplyPosition) {
        let mut member = self.member(transaction, ReplyTarget::Client(reply_position));
        member.tokens = self.group_tokens(&member.transaction);
        self.start_or_follow(vec![member]);
        self.advance_transactions();
    }

    fn member(&self, transaction: Transaction, target: ReplyTarget) -> Member {
        let charge = self.request_memory.charge(transaction.memory_bytes());
        Member {
            transaction: Arc::new(transaction),
            target,
            tokens: SmallVec::new(),
            _charge: charge,
        }
    }

    /// Returns the tokens of a small transaction that writes and spans cores, and otherwise none.
    fn group_tokens(&self, transaction: &Transaction) -> SmallVec<[Token; 4]> {
        // The writes of a group cannot be attributed to its members.
        if transaction.access() == Access::Read
            || transaction.memory_bytes() > MEMBER_BYTES_MAX
            || transaction.noloop_client != 0
        {
            return SmallVec::new();
        }
        let keys = transaction.keys().take(MEMBER_KEY_COUNT_MAX + 1);
        let tokens: SmallVec<[Token; 4]> =
            keys.map(|key| self.shards.token_key().token(key)).collect();
        let spans_cores =
            tokens.iter().any(|it| self.shards.core_of(*it) != self.shards.core_of(tokens[0]));
        if spans_cores && tokens.len() <= MEMBER_KEY_COUNT_MAX { tokens } else { SmallVec::new() }
    }

    /// Starts a group of those `members` that need no key of an open one. The others follow.
    fn start_or_follow(&mut self, members: Vec<Member>) {
        let mut group = Vec::new();
        for member in members {
            let Transactions { open, by_token, .. } = &mut self.transactions;
            match member
                .tokens
                .iter()
                .find_map(|it| by_token.get(it))
                .and_then(|it| open.get_mut(it))
            {
                Some(leader) => leader.followers.push(member),
                None => group.push(member),
            }
            if group.len() == GROUP_COUNT_MAX {
                self.start_group(std::mem::take(&mut group));
            }
        }
        if !group.is_empty() {
            self.start_group(group);
        }
    }

    fn start_group(&mut self, members: Vec<Member>) {
        gridkv_cluster::probe!(members.len() > 1, "transactions run as a group");
        let group = members.iter().map(|it| Arc::clone(&it.transaction)).collect();
        let lists = Lists::plan(&group, &self.shards);
        let execution = Execution::new(self.next_transaction_id(), group, lists, &self.shards);
        self.register(execution, members);
    }

    /// Runs a job as a transaction, which locks the keys of its plan, and others as it uses them.
    pub(super) fn begin_job(&mut self, job: Box<dyn Job>) {
        let mut transaction = Transaction::default();
        let has_key = job.token() == Some(self.shards.token_key().token(job.key()));
        if has_key && job.plan().is_none() {
            transaction.inner_keys.push(job.key().to_vec());
        }
        let member = self.member(transaction, ReplyTarget::Job);
        let group = [Arc::clone(&member.transaction)].into();
        let mut execution = Execution::new(self.next_transaction_id(), group, None, &self.shards);
        execution.set_job(job, &self.shards);
        // This may be called while a branch advances, so the new one waits for its turn.
        self.register(execution, vec![member]);
    }

    /// Removes all keys of `database` from a standalone node, or those of all databases. Takes constant
    /// time for each shard. The reply is empty.
    pub fn flush(&mut self, database: Option<Database>, callback: ReplyCallback) {
        let execution = Execution::flush(self.next_transaction_id(), database, &self.shards);
        let member = self.member(Transaction::default(), ReplyTarget::Callback(callback));
        self.register(execution, vec![member]);
        self.advance_transactions();
    }

    fn next_transaction_id(&mut self) -> TransactionId {
        self.transactions.started_count += 1;
        TransactionId { origin: self.id, number: self.transactions.started_count }
    }

    /// Registers a transaction and sends it to its first core.
    fn register(&mut self, mut execution: Box<Execution>, members: Vec<Member>) {
        let may_find_keys = execution.transactions.iter().any(|it| it.may_find_keys());
        if (may_find_keys || execution.job.is_some()) && self.replication.is_none() {
            let cores = self.shards.layout().cores_with_shards();
            execution.reachable = cores.filter(|core| !self.links.is_stopped(*core)).collect();
        }
        let number = execution.id.number;
        let mut open = OpenTransaction {
            members,
            followers: Vec::new(),
            participants: execution.core_ids(),
            merged: Report { number, failure: None, has_written: false, execution: None },
            report_count: 0,
        };
        if let Some(&core) = open.participants.iter().find(|core| self.links.is_stopped(**core)) {
            open.merged.failure = Some(Error::CoreStopped { core }.into());
            open.merged.execution = Some(execution);
            return self.finish_transaction(open);
        }
        self.transactions
            .by_token
            .extend(open.members.iter().flat_map(|it| &it.tokens).map(|it| (*it, number)));
        self.transactions.open.insert(number, open);
        self.send(execution.first_core(), TxnMessage::Visit(execution));
    }

    /// Handles transaction messages from another core. They release locks, so the driver must never
    /// postpone them. Returns true if a link has gained [capacity](Core::has_capacity_for).
    pub fn on_transaction_batch(&mut self, batch: TransactionBatch) -> bool {
        let has_replies = batch.0.iter().any(|it| matches!(it, TxnMessage::LongReply(..)));
        batch.0.into_iter().for_each(|message| self.send(self.id, message));
        self.advance_transactions();
        has_replies
    }

    /// Sends a transaction message to `core`, or handles it immediately if that is this core.
    pub(super) fn send(&mut self, core: usize, message: TxnMessage) {
        match message {
            message if core != self.id => self.links.send_txn_message(core, message),
            TxnMessage::Visit(execution) if execution.has_run() => self.on_late_visit(execution),
            TxnMessage::Visit(execution) => match self.try_run_forwarded(&execution) {
                Some(completed) => self.report_inline(execution, completed),
                None => self.on_visit(execution),
            },
            TxnMessage::Prepare(id, commit, from) => self.branches.on_prepare(id, commit, from),
            TxnMessage::LongReply(from, id, bytes) => {
                let position = self.links.complete_request(from, id);
                self.outputs.push_back(CoreOutput::ReplyPart(position, PartOutcome::Reply, bytes));
            }
            // The next iteration does the work.
            TxnMessage::Wake => {}

            TxnMessage::Vote(id, vote) => self.branches.on_vote(id, vote),
            TxnMessage::Commit(id, commit) => {
                if let Some(lost) = self.branches.on_commit(id, commit).and_then(|it| it.decision) {
                    self.condemn(lost.serial);
                }
            }
            TxnMessage::Report(report) => self.on_report(report),
        }
    }

    /// Attempts another core's transaction inline, like a local client's, if its keys are here.
    fn try_run_forwarded(
        &mut self,
        execution: &Execution,
    ) -> Option<Completed<Result<Replies, Error>>> {
        let Execution { id, transactions, is_exclusive, participants, .. } = execution;
        let is_first_attempt = id.origin != self.id
            && participants.len() == 1
            && !is_exclusive
            && !execution.has_lists();
        is_first_attempt.then(|| self.try_run_transaction(&transactions[0]))?
    }

    /// Reports the result of [`Core::try_run_forwarded`], once it is durable.
    fn report_inline(
        &mut self,
        mut execution: Box<Execution>,
        Completed { result, hold }: Completed<Result<Replies, Error>>,
    ) {
        let failure =
            result.map(|replies| execution.replies.push(replies)).err().map(Failure::from);
        if let (Some(hold), None) = (hold, &failure) {
            return self.commit_queue.hold_branch(hold, self.branches.add_completed(execution));
        }
        let TransactionId { origin, number } = execution.id;
        let report = Report { number, failure, has_written: false, execution: Some(execution) };
        self.send(origin, TxnMessage::Report(report));
    }

    fn on_report(&mut self, report: Report) {
        // The transaction has already failed if one of its cores has stopped.
        let Entry::Occupied(mut entry) = self.transactions.open.entry(report.number) else {
            return;
        };
        let OpenTransaction { merged, report_count, .. } = entry.get_mut();
        *report_count += 1;
        merged.has_written |= report.has_written;
        merged.failure = merged.failure.take().or(report.failure);
        merged.execution = merged.execution.take().or(report.execution);
        if merged.execution.as_ref().is_some_and(|it| it.report_count == *report_count) {
            let open = entry.remove();
            self.finish_transaction(open);
        }
    }

    fn finish_transaction(&mut self, open: OpenTransaction) {
        let OpenTransaction { members, mut followers, merged, .. } = open;
        let Report { failure, has_written, mut execution, .. } = merged;
        members
            .iter()
            .flat_map(|it| &it.tokens)
            .for_each(|it| _ = self.transactions.by_token.remove(it));
        let failure = failure.map(|failure| match failure {
            Failure::Store(error) if has_written && error.outcome() == Outcome::NotApplied => {
                Error::Partly(Box::new(error)).into()
            }
            failure => failure,
        });
        let is_in_doubt =
            matches!(&failure, Some(Failure::Store(it)) if it.outcome() != Outcome::NotApplied);
        let can_repeat =
            execution.as_ref().is_some_and(|it| it.access == Access::Read || !is_in_doubt);
        let mut replies = execution
            .iter_mut()
            .flat_map(|it| std::mem::take(&mut it.replies))
            .collect::<Vec<_>>()
            .into_iter();
        let is_group = members.len() > 1;
        for mut member in members {
            match failure.clone().map_or_else(|| Ok(replies.next()), Err) {
                Ok(None) if is_group => followers.push(member),
                Err(_) if is_group && can_repeat => {
                    member.tokens.clear();
                    self.start_group(vec![member]);
                }
                result => {
                    let job = execution.as_mut().and_then(|it| it.job.take());
                    self.reply(member, result.map(Option::unwrap_or_default), can_repeat, job);
                }
            }
        }
        self.start_or_follow(followers);
    }

    fn reply(
        &mut self,
        member: Member,
        result: Result<Replies, Failure>,
        can_repeat: bool,
        job: Option<Box<dyn Job>>,
    ) {
        let first = match member.target {
            ReplyTarget::Callback(callback) => return callback(result.map(|it| it.out)),
            ReplyTarget::Job => {
                let outcome = result.map(drop).map_err(|failure| match failure {
                    Failure::Store(error) => error,
                    other => Error::Limit(other.to_string().into()),
                });
                return job.into_iter().for_each(|job| self.complete_job(job, outcome.clone()));
            }
            ReplyTarget::Client(first) => first,
        };
        let transaction = member.transaction;

        let slot = |index: usize| ReplyPosition {
            sequence: first.sequence + transaction.reply_offset(index),
            ..first
        };
        let reply = |index, bytes| CoreOutput::Reply(slot(index), bytes);
        let done_count = match result {
            Ok(Replies { mut out, boundaries }) => {
                let mut start = 0;
                for (index, &end) in boundaries.iter().enumerate() {
                    self.outputs.push_back(reply(index, out[start..end].to_vec()));
                    start = end;
                }
                // The published messages of all requests are attached to the last reply.
                out.drain(..start);
                self.outputs.push_back(reply(boundaries.len(), out));
                boundaries.len() + 1
            }
            Err(_) if can_repeat && transaction.is_merged() => {
                gridkv_cluster::probe!(true, "merged requests run one at a time");
                let mut serial = transaction.skip(0);
                serial.is_serial = true;
                return self.begin(serial, first);
            }
            Err(failure) => {
                let error = error_reply(&failure, transaction.is_multi());
                let count = transaction.attempted_reply_count();
                self.outputs.extend((0..count).map(|index| reply(index, error.clone())));
                count
            }
        };
        if done_count < transaction.reply_count() {
            let rest = Box::new(transaction.skip(done_count));
            self.outputs.push_back(CoreOutput::Remainder(slot(done_count), rest));
        }
    }

    /// Aborts the transactions that involve a stopped core.
    pub(super) fn abort_transactions(&mut self, core: usize) {
        let is_affected = |_: &u64, it: &mut OpenTransaction| it.participants.contains(&core);
        for (_, mut open) in self.transactions.open.extract_if(.., is_affected).collect::<Vec<_>>()
        {
            open.merged.failure = Some(Error::Interrupted.into());
            self.finish_transaction(open);
        }
        self.condemn_unfinished(core);
        self.branches.on_core_stopped(core);
        self.advance_transactions();
    }
}

/// Returns the reply for a transaction that failed as a whole.
fn error_reply(failure: &Failure, is_multi: bool) -> Vec<u8> {
    if is_multi { encode_error(failure.clone().for_exec()) } else { encode_error(failure) }
}
