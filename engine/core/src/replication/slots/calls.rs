//! Converts requests to forwarded commands, and their results back.
//!
//! An API call is forwarded as [its equivalent command](crate::exec::equivalent) if it has one. Otherwise
//! it runs on this core, on records from the leader, and the leader applies its writes if those
//! records are still current (Kung and Robinson, "On Optimistic Methods for Concurrency Control",
//! 1981). After a conflict, the leader reserves the slot for the next attempt.
//!
//! The call runs inline to name its first records, and again when it has them. If it then needs
//! further ones, it runs as a task that waits for each, so its cost stays linear.
//!
//! An [interactive](crate::commands::embedded::transaction::interactive) job passes results to its caller
//! before it ends. It therefore reads only while the slot is reserved for it, and validates its reads
//! whenever the reservation has lapsed.

use gridkv_cluster::leader::slots::Current;
use gridkv_cluster::leader::{Command, CommandOutcome, CommandPacker, CommandResult, Records};
use gridkv_cluster::model::archive::{List, Packed, pack_all};
use gridkv_cluster::quorum::OpError;
use gridkv_cluster::{Instant, Mutation, Timestamp, Version};
use gridkv_storage::Record;
use smallvec::SmallVec;

use super::SlotRequest;
use crate::account::working_memory::Grant;
use crate::commands::table::lookup;
use crate::error::{Error, Result};
use crate::exec::attempt::{Attempt, Work};
use crate::exec::equivalent;
use crate::exec::events::attach_deletion;
use crate::exec::job::{Access, LockPlan};
use crate::exec::task::{Step, Task};
use crate::replication::request::ReplicatedRequest;
use crate::reply_to::PartOutcome;
use crate::resp::Protocol;
use crate::shard::view::suspension::Isolation;
use crate::shard::view::task_reads::{OwnedRecord, Read, Usage};
use crate::shard::view::write_set::WriteSet;
use crate::shard::{Shards, View};

/// The error for a result that does not fit its command.
const INVALID_RESULT: Error = Error::Unknown { why: OpError::NoLeader };

/// The timeout of a call restarts with each step of this many tasks. Only a call that is too slow for
/// its reservation needs more.
const PATIENT_TASK_COUNT: u8 = 2;

/// A caller usually makes its next call within this many round trips, so they follow each other at once.
const EAGER_RENEWAL_COUNT: u32 = 4;

/// No record has this version, so a read of it is a conflict, after which the leader reserves the slot.
const IMPOSSIBLE_VERSION: Version = Version { timestamp: Timestamp(1), ..Version::MAX };

/// A call that runs as a task, and fetches its records from the leader.
pub(in crate::replication) struct RemoteTask {
    task: Task<PartOutcome>,
    /// The keys and versions of the records that it has received.
    reads: Vec<u8>,
    /// True if it waits for no record.
    is_paused: bool,
    /// The number of consecutive steps in which it has only waited for its caller.
    idle_count: u32,
    /// Its next command, while its reads are validated.
    postponed: Option<Vec<u8>>,
}

impl RemoteTask {
    pub(super) const fn is_idle(&self) -> bool {
        self.idle_count > EAGER_RENEWAL_COUNT
    }

    /// Returns true if `records` start with the versions that it has read.
    fn has_read(&self, records: Records<'_>) -> bool {
        let mut current = records.iter().map(|it| it.version);
        Records::new(&self.reads).iter().all(|read| current.next() == Some(read.version))
    }

    fn supply(&mut self, view: &View, records: Records<'_>) {
        for record in records.iter() {
            Mutation::new(record.key, None, record.version).pack(&mut self.reads);
            let found = Record::from_mutation(&record).map(OwnedRecord::from);
            self.task.supply(Read::new(view.key(record.key), Usage::Access), Ok(found));
        }
    }
}

impl SlotRequest {
    /// Appends the request as a command. Returns false if it will probably end its group.
    pub(super) fn pack(&mut self, shards: &mut Shards, out: &mut CommandPacker<'_>) -> bool {
        match &self.request {
            _ if !self.conditional.is_empty() => {}
            ReplicatedRequest::Client { request, .. } => {
                out.push_client(
                    request.protocol() == Protocol::Resp3,
                    false,
                    &request.name_and_args(),
                );
                return true;
            }
            ReplicatedRequest::Job(_) if self.is_interactive() => self.request_reservation(),
            ReplicatedRequest::Job(job) => {
                let args = job.command().unwrap_or_default();
                let args: SmallVec<[&[u8]; 8]> = args.iter().map(Vec::as_slice).collect();
                if let Some(command) = lookup(&args) {
                    out.push_client(
                        equivalent::PROTOCOL == Protocol::Resp3,
                        true,
                        &command.forwarded_args(&args),
                    );
                    return true;
                }
                self.run_on_copies(shards, List::EMPTY);
            }
        }
        out.push_packed(&self.conditional);
        let command = Command::unpack(&mut &self.conditional[..]);
        matches!(command, Some(Command::Conditional { is_read_only, reads, .. }) if is_read_only || reads.is_empty())
    }

    /// Handles the leader's result. Returns `None` if the request must be sent again. Sets
    /// `is_slot_reserved` if the leader waits for another group.
    pub(super) fn on_result(
        &mut self,
        now: Instant,
        shards: &mut Shards,
        CommandResult { version, outcome }: CommandResult<'_>,
        is_slot_reserved: &mut bool,
    ) -> Option<Result<Version, Error>> {
        let is_conditional = !self.conditional.is_empty();
        let mut long_reply = std::mem::take(&mut self.reply_start);
        let (new_part, bytes) = match outcome {
            CommandOutcome::Reply(bytes) | CommandOutcome::LongReply { end: bytes, .. }
                if !long_reply.is_empty() =>
            {
                long_reply.extend_from_slice(bytes);
                if let ReplicatedRequest::Client { part, out, .. } = &mut self.request {
                    (*part, *out) = (PartOutcome::Reply, long_reply);
                    return Some(Ok(version));
                }
                (PartOutcome::Reply, &long_reply[..])
            }
            CommandOutcome::Reply(bytes) => (PartOutcome::Reply, bytes),
            CommandOutcome::Count(counts) => (PartOutcome::Count(counts), &[][..]),
            CommandOutcome::Failed(text) => (PartOutcome::Failed, text),
            CommandOutcome::Current { is_reserved, records } if is_conditional => {
                *is_slot_reserved |= is_reserved;
                let is_validating = self.remote.as_ref().is_none_or(|it| it.postponed.is_some());
                if self.is_interactive() && (is_validating || !is_reserved) {
                    return self.regain_slot(shards, is_reserved, records);
                }
                if self.remote.is_none() {
                    return self.run_on_copies(shards, records).then(|| self.take_outcome(version));
                }
                if self.task_count <= PATIENT_TASK_COUNT {
                    self.arrived_at = now;
                }
                self.step_task(shards.by_token(self.request.token()), records);
                return None;
            }
            CommandOutcome::Current { .. } | CommandOutcome::LongReply { .. } => {
                return Some(Err(INVALID_RESULT));
            }
        };
        match (&mut self.request, new_part) {
            (ReplicatedRequest::Client { request, part, out }, _) => {
                *part = new_part;
                bytes.clone_into(out);
                if new_part == PartOutcome::Count(true) && request.access() == Access::Write {
                    attach_deletion(shards.changed_keys(), request.key(), out);
                }
                Some(Ok(version))
            }
            // The leader has less memory for the writes than this node.
            (_, PartOutcome::Failed) if is_conditional => {
                Some(Err(Error::TransactionTooLarge { bytes: self.conditional.len() }))
            }
            _ if is_conditional => Some(self.take_outcome(version)),
            // The text of the error has no type, so the call itself has to run.
            (_, PartOutcome::Failed) => {
                self.run_on_copies(shards, List::EMPTY).then(|| self.take_outcome(version))
            }
            (ReplicatedRequest::Job(job), _) => {
                let is_decoded =
                    equivalent::decode_reply(&new_part, bytes).is_some_and(|it| job.on_reply(it));
                Some(if is_decoded { Ok(version) } else { Err(INVALID_RESULT) })
            }
        }
    }

    fn plan(&self) -> Option<&LockPlan> {
        let ReplicatedRequest::Job(job) = &self.request else { return None };
        job.plan()
    }

    fn is_interactive(&self) -> bool {
        self.plan().is_some_and(|it| it.is_interactive)
    }

    /// Packs a command that reserves the slot, and returns the records that the task has read.
    fn request_reservation(&mut self) {
        let mut reads = Vec::new();
        if let Some(remote) = &mut self.remote {
            remote.postponed.get_or_insert_with(|| self.conditional.clone());
            reads.clone_from(&remote.reads);
        }
        Mutation::new(self.request.key(), None, IMPOSSIBLE_VERSION).pack(&mut reads);
        let (reads, writes) = (List::new(&reads), List::EMPTY);
        pack_all(
            &mut self.conditional,
            [Command::Conditional { is_read_only: false, reads, writes }],
        );
    }

    /// Handles a reply to an interactive job that has not had the slot since its previous command. The task
    /// continues if its reads are still current, and otherwise starts over.
    ///
    /// A new task gets no record of this reply, because earlier requests of this core may still run. The
    /// next reply keeps the reservation only if the job is first.
    fn regain_slot(
        &mut self,
        shards: &mut Shards,
        is_reserved: bool,
        records: Records<'_>,
    ) -> Option<Result<Version, Error>> {
        if !is_reserved {
            self.request_reservation();
            return None;
        }
        if let Some(remote) = self.remote.as_mut().filter(|it| it.has_read(records)) {
            self.conditional = remote.postponed.take().expect("its reads were being validated");
            return None;
        }
        // The task of this core, as a follower or as an earlier leader, has the work of the job.
        self.remote = None;
        self.attempt = Attempt::default();
        self.local_result = None;
        let view = shards.by_token(self.request.token());
        self.start_task(view);
        if self.remote.is_none() {
            return Some(self.take_outcome(Version::ZERO));
        }
        self.step_task(view, List::EMPTY);
        None
    }

    fn take_outcome(&mut self, version: Version) -> Result<Version, Error> {
        self.local_result.take().and_then(Result::err).map_or(Ok(version), |error| Err(*error))
    }

    /// Runs the call on `records` and packs its effect. Returns true if it has none, and needs no
    /// other records, so that its result is final.
    fn run_on_copies(&mut self, shards: &mut Shards, records: Records<'_>) -> bool {
        let token = self.request.token();
        let mut copies = WriteSet::default();
        records.iter().for_each(|record| copies.put(shards.token_key().token(record.key), &record));
        let shard = shards.by_token(token);
        shard.begin_batch(token.slot(), Current::None, copies);
        // The leader assigns the version. Until then, this one identifies the writes.
        shard.batch.start_command(Version::MAX);
        self.request.run(shards);
        let shard = shards.by_token(token);
        self.local_result = shard.take_write_set_error().err().map(|error| Err(Box::new(error)));
        let (_, copies) = shard.end_batch();
        if shard.batch.has_missed() && !records.is_empty() && self.start_task(shard) {
            self.step_task(shard, records);
            return false;
        }
        let (mut reads, mut writes) = (Vec::new(), Vec::new());
        let missing =
            List::<&[u8]>::new(shard.batch.missing()).iter().map(|key| (key, Version::MAX));
        let versions = records.iter().map(|it| (it.key, it.version)).chain(missing);
        pack_all(&mut reads, versions.map(|(key, version)| Mutation::new(key, None, version)));
        if !shard.batch.has_missed() && self.local_result.is_none() {
            pack_all(
                &mut writes,
                copies
                    .mutations()
                    .into_iter()
                    .map(|(_, it)| it)
                    .filter(|it| it.version == Version::MAX),
            );
        }
        let is_read_only = self.request.access() == Access::Read;
        pack_all(
            &mut self.conditional,
            [Command::Conditional {
                is_read_only,
                reads: List::new(&reads),
                writes: List::new(&writes),
            }],
        );
        !shard.batch.has_missed() && writes.is_empty()
    }

    /// Returns false if the call cannot run as a task.
    fn start_task(&mut self, view: &mut View) -> bool {
        let isolation = Isolation::Remote(self.request.token().slot());
        let ReplicatedRequest::Job(job) = &mut self.request else { return false };
        let Some(work) = job.detach() else { return false };
        match Task::new(view, isolation, |view| work(view, &mut Vec::new())) {
            Ok(task) => {
                let (reads, is_paused, idle_count, postponed) = Default::default();
                self.remote =
                    Some(Box::new(RemoteTask { task, reads, is_paused, idle_count, postponed }));
            }
            Err(halt) => self.local_result = Some(Err(Box::new(halt.into_final_error()))),
        }
        self.task_count = self.task_count.saturating_add(1);
        true
    }

    /// Passes records to the task, and packs what it needs next, or its effect.
    fn step_task(&mut self, view: &mut View, records: Records<'_>) {
        let (mut reads, mut writes) = (Vec::new(), Vec::new());
        // A transaction that outlasts an expiry would otherwise fail each time, because it keeps the key from being renewed.
        let ignores_expiry = self.plan().is_some_and(|it| it.defers_expiries).then_some(&[][..]);
        if let Some(mut remote) = self.remote.take() {
            // A step that has only paused has asked for the call's key, which it may have read earlier.
            if !std::mem::take(&mut remote.is_paused) {
                remote.supply(view, records);
            }
            // It waits for another node, whose tasks may be waiting for the memory of this one.
            let mut grant = Grant::default();
            grant.exempt();
            let step = remote.task.step(view, &mut grant);
            if matches!(step, Step::Starved) {
                // It has answered every call so far, so the next one has a timeout of its own.
                self.task_count = 1;
            }
            let is_idle = matches!(step, Step::Starved) && !remote.task.has_served_caller();
            remote.idle_count = if is_idle { remote.idle_count.saturating_add(1) } else { 0 };
            match step {
                Step::Done(output) => {
                    let made = output.iter().flat_map(|it| &it.writes);
                    pack_all(&mut writes, made.map(|it| it.mutation(Version::MAX)));
                    self.local_result =
                        output.err().map(|halt| Err(Box::new(halt.into_final_error())));
                    let made = Records::new(&remote.reads).iter();
                    pack_all(&mut reads, made.map(|it| Mutation { value: ignores_expiry, ..it }));
                }
                Step::Waiting | Step::Paused | Step::Starved => {
                    let (wanted, query) = {
                        let mut exchange = remote.task.exchange();
                        (std::mem::take(&mut exchange.wanted), exchange.query.take())
                    };
                    if let Some(mut query) = query
                        && (query.work)(view.store()).is_err()
                    {
                        // The task learns of the failure, and does not wait for this node's store.
                        view.store().discard_waits();
                    }
                    // The round trip renews a reservation, and lets other work run meanwhile.
                    remote.is_paused = wanted.is_empty();
                    let own = Mutation::new(self.request.key(), ignores_expiry, Version::MAX);
                    let wanted = wanted.iter().map(|it| Mutation::new(&it.key, None, Version::MAX));
                    pack_all(&mut reads, wanted.chain(remote.is_paused.then_some(own)));
                    self.remote = Some(remote);
                }
            }
        }
        let (reads, writes) = (List::new(&reads), List::new(&writes));
        pack_all(
            &mut self.conditional,
            [Command::Conditional { is_read_only: false, reads, writes }],
        );
    }
}
