//! The requests of a [transaction](crate::transaction), with their arguments and watched keys.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use gridkv_cluster::{ValueType, Version, WallTime};
use smallvec::SmallVec;

use super::effects::Effects;
use super::job::Access;
use super::requests::{Grouping, Request, is_large, is_late, run_requests};
use super::scope::{PermissionCheck, Reach, TxnScope};
use super::{Command, Flag, Run};
use crate::error::Result;
use crate::pubsub::published;
use crate::resp::Protocol;
use crate::resp::reply::encode_error;
use crate::root::{content_version, is_maintained};
use crate::shard::indexes::absences::Alarm;
use crate::shard::view::task_reads::Usage;
use crate::shard::{Key, View};
use crate::types::hash::next_field_expiry;
use crate::types::string::may_be_paged;

/// The arguments of a request, starting with the command name.
pub type Args<'w> = SmallVec<[&'w [u8]; 8]>;

#[derive(Debug)]
pub(crate) struct QueuedCommand {
    command: &'static Command,
    /// The command that the client sent. It differs from `command` if it was translated.
    original: &'static Command,
    /// The end index of the request's arguments, which start where those of the previous request
    /// end.
    args_end: usize,
    /// The reply, if it is known before the transaction runs.
    pub(crate) reply: Option<Vec<u8>>,
}

/// One of several consecutive `MULTI` transactions of a client that run together.
#[derive(Debug)]
struct MergedExec {
    /// The end index of its requests.
    requests_end: usize,
    /// The distance of its reply slot from that of the first.
    reply_offset: u64,
}

/// Requests that run atomically.
#[derive(Debug, Default)]
pub struct Transaction {
    /// The concatenated arguments of all requests.
    bytes: Vec<u8>,
    /// The end offset of each argument.
    ends: Vec<usize>,
    pub(crate) requests: Vec<QueuedCommand>,
    /// True if the replies form the reply to an EXEC, or those to the `execs`.
    pub(crate) is_multi: bool,
    /// Empty unless transactions were merged.
    execs: Vec<MergedExec>,
    /// The permissions of the transaction's scripts. `None` grants all. The caller checks the other
    /// requests.
    pub permissions: Option<Arc<dyn PermissionCheck>>,
    /// The transaction is aborted if any of these keys has changed.
    pub watches: Vec<Watch>,
    /// Further keys to lock and read, for a request that wraps another one or for a script.
    pub inner_keys: Vec<Vec<u8>>,
    /// The protocol of the replies.
    pub protocol: Protocol,
    /// The client ID if the client receives no invalidations for its own writes, otherwise 0.
    pub noloop_client: u64,
    /// True if merged requests have failed together, and now run one at a time.
    pub(crate) is_serial: bool,
}

/// A watched key, with its state at the time of `WATCH`.
#[derive(Clone, Debug, Default)]
pub struct Watch {
    /// The key.
    pub key: Vec<u8>,
    /// The content version, or `None` if the key had no value.
    pub version: Option<Version>,
    /// False if the value was no collection and cannot become one by itself, so that any write changes it.
    pub may_be_maintained: bool,
    /// When the next field of a hash expires. That modifies the hash without changing its version.
    pub field_expires_at: Option<WallTime>,
    /// In a cluster, the version of the deletion of an absent key. It is valid only with an `alarm`.
    pub tombstone: Option<Version>,
    /// Set once an absent key may have been written, and no tombstone would show that.
    pub alarm: Option<Alarm>,
}

impl Watch {
    /// Captures the current state of a key. This loads the value, because the field expiries are
    /// stored in it. In a cluster, it must run at the key's leader, and [`Watch::with_alarm`] must follow.
    ///
    /// # Errors
    ///
    /// As [`View::peek`].
    pub fn capture(view: &mut View, key: Key<'_>) -> Result<Self> {
        let mut watch = Self { key: key.bytes.to_vec(), ..Self::default() };
        if let Some(record) = view.peek(key)? {
            watch.version = Some(content_version(record));
            watch.may_be_maintained =
                record.value_type == ValueType::Collection || may_be_paged(&record);
            watch.field_expires_at = next_field_expiry(view, key)?;
        } else if !view.is_dry_run() && view.leader_slot().is_none() {
            watch.alarm = Some(view.inspect(key, |shard, key| shard.absences.watch(key.token))?);
        } else if view.is_in_batch() {
            // A leader that reads an expired record replaces it by a tombstone.
            watch.tombstone = Some(view.batch.read_version());
        } else {
            watch.tombstone = Some(view.tombstone_version(key)?);
        }
        Ok(watch)
    }

    /// Adds the alarm that has kept all tombstones since before the capture. Without one, they are not compared.
    #[must_use]
    pub fn with_alarm(mut self, alarm: Option<&Alarm>) -> Self {
        if self.tombstone.is_some() {
            self.tombstone = self.tombstone.filter(|_| alarm.is_some());
            self.alarm = alarm.cloned();
        }
        self
    }

    /// Returns true if its alarm is set.
    pub(crate) fn is_broken(&self) -> bool {
        self.alarm.as_ref().is_some_and(Alarm::is_set)
    }

    /// Returns true if the key is unmodified. Loads only the root of a collection with another version.
    pub(crate) fn is_unchanged(&self, view: &mut View, key: Key<'_>) -> Result<bool> {
        let has_expired = self.field_expires_at.is_some_and(|at| at <= view.now());
        // The version of an earlier write in the same write set is provisional.
        let is_written = view.has_written(key);
        let is_same = match (view.version_of(key)?, self.version) {
            (None, None) => match self.tombstone {
                _ if is_written => false,
                Some(watched) => view.tombstone_version(key)? <= watched,
                None => true,
            },
            (Some(current), Some(watched)) if current == watched && !is_written => true,
            (Some(_), Some(watched)) if self.may_be_maintained => {
                view.peek(key)?.is_some_and(|it| {
                    is_maintained(it.value_type, it.value) && content_version(it) == watched
                })
            }
            _ => false,
        };
        Ok(is_same && !has_expired && !self.is_broken())
    }
}

/// The replies of a transaction.
#[derive(Debug, Default)]
pub(crate) struct Replies {
    /// The published messages are attached to the last.
    pub(crate) out: Vec<u8>,
    /// The offsets in `out` between separate replies.
    pub(crate) boundaries: Vec<usize>,
}

impl Transaction {
    /// Creates a transaction for the requests between MULTI and EXEC.
    pub fn multi() -> Self {
        // Preallocate for a typical transaction, because growing the buffers would cost more than
        // running it.
        let bytes = Vec::with_capacity(1_024);
        let ends = Vec::with_capacity(32);
        let requests = Vec::with_capacity(16);
        Self { bytes, ends, requests, is_multi: true, ..Self::default() }
    }

    /// Creates a transaction of one command.
    pub fn single(command: &'static Command, args: &[&[u8]]) -> Self {
        let mut transaction = Self::default();
        transaction.push(command, command, args);
        transaction
    }

    /// Adds a request. `command` is the command to run, and `original` the one the client sent.
    pub fn push(&mut self, command: &'static Command, original: &'static Command, args: &[&[u8]]) {
        self.bytes.reserve(args.iter().map(|arg| arg.len()).sum());
        self.ends.reserve(args.len());
        for arg in args {
            self.bytes.extend_from_slice(arg);
            self.ends.push(self.bytes.len());
        }
        let args_end = self.ends.len();
        self.requests.push(QueuedCommand { command, original, args_end, reply: None });
    }

    /// Returns a transaction of the same client, without requests.
    pub(crate) fn empty_like(&self, is_multi: bool) -> Self {
        Self {
            is_multi,
            permissions: self.permissions.clone(),
            protocol: self.protocol,
            noloop_client: self.noloop_client,
            is_serial: self.is_serial,
            ..Self::default()
        }
    }

    /// Adds some requests of another transaction.
    fn extend_from(&mut self, other: &Self, requests: Range<usize>) {
        for index in requests {
            let request = &other.requests[index];
            self.push(request.command, request.original, &other.args(index));
            let added = self.requests.last_mut().expect("the request was added");
            added.reply.clone_from(&request.reply);
        }
    }

    /// Merges a later `MULTI` of the same client, whose reply slot is `reply_offset` after that of this one.
    /// Neither may have watches.
    pub(crate) fn merge_exec(&mut self, later: &Self, reply_offset: u64) {
        assert!(self.watches.is_empty() && later.watches.is_empty(), "a watch concerns one `EXEC`");
        if self.execs.is_empty() {
            self.end_exec(0);
        }
        self.extend_from(later, 0..later.request_count());
        self.end_exec(reply_offset);
    }

    fn end_exec(&mut self, reply_offset: u64) {
        self.execs.push(MergedExec { requests_end: self.requests.len(), reply_offset });
    }

    /// Returns what is merged, without the first `count` replies.
    pub(crate) fn skip(&self, count: usize) -> Self {
        let mut rest = self.empty_like(self.is_multi);
        for number in count..self.reply_count() {
            rest.extend_from(self, self.requests_of(number));
            if self.is_multi {
                rest.end_exec(self.reply_offset(number) - self.reply_offset(count));
            }
        }
        rest
    }

    /// Returns the number of separate replies.
    pub(crate) fn reply_count(&self) -> usize {
        if self.is_multi { self.execs.len().max(1) } else { self.request_count() }
    }

    /// Returns the distance of the slot of a reply from that of the first.
    pub(crate) fn reply_offset(&self, number: usize) -> u64 {
        self.execs.get(number).map_or(number as u64, |it| it.reply_offset)
    }

    /// Returns the indexes of the requests whose results form a reply.
    pub(crate) fn requests_of(&self, number: usize) -> Range<usize> {
        match self.execs.get(number) {
            Some(exec) => {
                number.checked_sub(1).map_or(0, |it| self.execs[it].requests_end)..exec.requests_end
            }
            None if self.is_multi => 0..self.request_count(),
            None => number..number + 1,
        }
    }

    /// Returns the number of leading replies that an execution attempts.
    pub(crate) fn attempted_reply_count(&self) -> usize {
        if self.is_serial { 1 } else { self.reply_count() }
    }

    /// Returns the number of the requests of those.
    pub(crate) fn attempted_count(&self) -> usize {
        if self.is_serial { self.requests_of(0).end } else { self.request_count() }
    }

    /// Returns true if an execution attempts several separate replies.
    pub(crate) fn is_merged(&self) -> bool {
        self.attempted_reply_count() > 1
    }

    pub(crate) fn grouping(&self) -> Grouping<'_> {
        if self.is_multi { Grouping::Multi(&self.watches) } else { Grouping::Merged }
    }

    /// Returns true if a request may use keys that are not among its arguments.
    pub(crate) fn may_find_keys(&self) -> bool {
        self.requests.iter().any(|it| it.command.is_script() || it.command.has(Flag::FindsKeys))
    }

    /// Returns the command that the client sent for a request, such as EVALSHA where EVAL runs.
    pub fn original_command(&self, index: usize) -> &'static Command {
        self.requests[index].original
    }

    /// Returns how the transaction accesses its keys.
    pub(crate) fn access(&self) -> Access {
        let reads = |it: &QueuedCommand| it.reply.is_some() || it.command.access() == Access::Read;
        if self.requests.iter().all(reads) { Access::Read } else { Access::Write }
    }

    /// Returns the kinds of writes that the requests may make.
    pub fn effects(&self) -> Effects {
        (0..self.request_count()).fold(Effects::NONE, |all, it| all | self.effects_at(it))
    }

    pub(crate) fn effects_at(&self, index: usize) -> Effects {
        match self.command(index) {
            command if command.effects == Effects::UNTYPED => command.effects_of(&self.args(index)),
            command => command.effects,
        }
    }

    /// Returns the size of the requests in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.bytes.len() + size_of_val(&self.ends[..]) + size_of_val(&self.requests[..])
    }

    /// Returns the buffer of the arguments, without copying it.
    pub fn share(self: &Arc<Self>) -> Bytes {
        struct Owner(Arc<Transaction>);
        impl AsRef<[u8]> for Owner {
            fn as_ref(&self) -> &[u8] {
                &self.0.bytes
            }
        }
        Bytes::from_owner(Owner(Arc::clone(self)))
    }

    /// Returns the number of requests.
    pub fn request_count(&self) -> usize {
        self.requests.len()
    }

    /// Returns true if the replies are the elements of one array, as for EXEC.
    pub const fn is_multi(&self) -> bool {
        self.is_multi
    }

    /// Returns the command of a request.
    pub fn command(&self, index: usize) -> &'static Command {
        self.requests[index].command
    }

    /// Returns the arguments of a request, including the command name.
    pub fn args(&self, index: usize) -> Args<'_> {
        let first = index.checked_sub(1).map_or(0, |previous| self.requests[previous].args_end);
        let mut start = first.checked_sub(1).map_or(0, |previous| self.ends[previous]);
        let ends = &self.ends[first..self.requests[index].args_end];
        let mut args = Args::with_capacity(ends.len());
        for &end in ends {
            args.push(&self.bytes[std::mem::replace(&mut start, end)..end]);
        }
        args
    }

    /// Like [`Transaction::args`], from position `start` on.
    #[inline]
    pub(crate) fn args_from(
        &self,
        index: usize,
        start: usize,
    ) -> impl ExactSizeIterator<Item = &[u8]> {
        let first = index.checked_sub(1).map_or(0, |previous| self.requests[previous].args_end);
        let arg = |number: usize| {
            let start = number.checked_sub(1).map_or(0, |previous| self.ends[previous]);
            &self.bytes[start..self.ends[number]]
        };
        (first + start..self.requests[index].args_end).map(arg)
    }

    /// Sets the reply of a request that does not run with the others, because it has already run or
    /// was rejected.
    pub fn set_reply(&mut self, index: usize, reply: Vec<u8>) {
        self.requests[index].reply = Some(reply);
    }

    /// Gives every request that has no reply yet this error, so that it does not run.
    pub fn reject_remaining(&mut self, message: &str) {
        let error = encode_error(message);
        self.requests.iter_mut().for_each(|it| _ = it.reply.get_or_insert_with(|| error.clone()));
    }

    /// Returns the reply of a request, if it was set.
    pub fn reply(&self, index: usize) -> Option<&[u8]> {
        self.requests[index].reply.as_deref()
    }

    /// Returns true if the executor can run all requests. Otherwise the transaction is
    /// [split](crate::transaction::split).
    pub fn is_executable(&self) -> bool {
        self.requests.iter().all(|it| it.reply.is_some() || it.command.runs_in_transaction())
    }

    /// Returns true if a request [divides](Command::divides_transaction) the transaction.
    pub fn is_divided(&self) -> bool {
        self.requests.iter().any(|it| it.reply.is_none() && it.command.divides_transaction())
    }

    /// Returns the keys that the transaction uses or watches, possibly with duplicates.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.reads().map(|(key, _)| key)
    }

    /// Like [`Transaction::keys`], with what is needed of each record.
    pub(crate) fn reads(&self) -> impl Iterator<Item = (&[u8], Usage)> {
        let used = self.reads_of(0..self.attempted_count());
        let used = used.chain(self.inner_keys.iter().map(|key| (&key[..], Usage::Access)));
        used.chain(self.watches.iter().map(|watch| (&watch.key[..], Usage::Version)))
    }

    /// Like [`Transaction::reads`], for the keys of some requests.
    fn reads_of(&self, requests: Range<usize>) -> impl Iterator<Item = (&[u8], Usage)> {
        requests.filter(|index| self.reply(*index).is_none()).flat_map(|index| {
            let command = self.command(index);
            let mut args = self.args_from(index, 0);
            let usage = command.usage(args.len());
            // Most requests have one key, which is found without collecting their arguments.
            let (only, all) = match command.run {
                Run::Key(_) => (args.nth(command.keys.first), Vec::new()),
                _ => (None, command.key_args(&self.args(index)).into_vec()),
            };
            only.into_iter().chain(all).map(move |key| (key, usage))
        })
    }

    /// Runs the requests on the open write set of `shard`. `keys` are none or all of [`Transaction::keys`].
    /// Fails like [`run_requests`].
    pub(crate) fn run(
        &self,
        view: &mut View,
        keys: &[Key<'_>],
        reach: Reach<'_>,
    ) -> Result<Replies> {
        let permissions = self.permissions.as_deref();
        let scope = &mut TxnScope::new(view, reach).with_permissions(permissions).with_keys(keys);
        let mut out = Vec::new();
        let boundaries = if self.is_multi && self.is_merged() {
            self.run_execs(scope, &mut out)?
        } else {
            self.run_range(0..self.attempted_count(), scope, &mut out)?
        };
        published::attach(&mut out, &scope.published);
        Ok(Replies { out, boundaries })
    }

    /// Runs some requests, and returns the offsets between their separate replies.
    #[inline]
    fn run_range(
        &self,
        range: Range<usize>,
        scope: &mut TxnScope<'_>,
        out: &mut Vec<u8>,
    ) -> Result<Vec<usize>> {
        let requests = range.map(|index| match self.reply(index) {
            Some(reply) => Request::Replied(reply),
            None => Request::Run(self.command(index), self.args(index)),
        });
        Ok(run_requests(scope, requests, self.grouping(), self.protocol, out)?.boundaries)
    }

    /// Like [`Transaction::run_range`], for merged `MULTI` transactions. Only the first is certain to run.
    fn run_execs(&self, scope: &mut TxnScope<'_>, out: &mut Vec<u8>) -> Result<Vec<usize>> {
        let (mut boundaries, may_be_slow) = (Vec::new(), self.may_find_keys());
        for number in 0..self.execs.len() {
            if number > 0 {
                if is_large(scope, out) || (may_be_slow && is_late(scope.view)) {
                    break;
                }
                boundaries.push(out.len());
            }
            if scope.view.is_task() {
                scope.view.read_ahead_keys(self.reads_of(self.requests_of(number)))?;
            }
            self.run_range(self.requests_of(number), scope, out)?;
        }
        Ok(boundaries)
    }
}
