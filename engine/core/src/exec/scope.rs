//! The records available to a transaction or script, and the execution of one request on them.

use std::cell::Cell;
use std::time::Duration;

use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::model::token::database::name_of;
use gridkv_cluster::{Slot, Token};

use super::events::{self, EventSink};
use super::statistics::Statistics;
use super::{Command, Flag, KeyOp, ReplySink, Run, text};
use crate::account::WorkBudget;
use crate::account::working_memory::{self, MemoryUse};
use crate::coroutine;
use crate::error::{Error, Halt};
use crate::pubsub::changed::ChangedKeys;
use crate::pubsub::events::Event;
use crate::pubsub::{Entry, TopicKind};
use crate::reply_to::PartOutcome;
use crate::resp::failure::{Failure, Result as CommandResult};
use crate::resp::{Protocol, Reply};
use crate::shard::{Key, Role, View};

/// Size of the logged denials of one script, beyond which further ones are not logged.
const DENIAL_BYTES_MAX: usize = 8 << 10;

/// The bytes of keyspace events that a transaction keeps, up to half of its memory budget. No core would
/// queue more. [`Event::LOSS`] replaces the rest.
const EVENT_BYTES_MAX: usize = 128 << 20;
/// The same while they have no subscriber. A cluster replicates them with the reply nevertheless.
const UNWANTED_EVENT_BYTES_MAX: usize = 256 << 10;

/// The error of a write while `min_replicas` is not met.
pub(crate) const NO_REPLICAS: &str = "NOREPLICAS Not enough good replicas to write.";
pub(crate) const READ_ONLY_SCRIPT: &str =
    "ERR Write commands are not allowed from read-only scripts.";

/// The permissions of the user that runs a script.
pub trait PermissionCheck: std::fmt::Debug + Send + Sync {
    /// Returns the reason why the user may not send this request, if any.
    fn denial(&self, command: &Command, args: &[&[u8]]) -> Option<String>;

    /// Appends the entry for the ACL log, if the user may not send this request.
    fn log_denial(&self, command: &Command, args: &[&[u8]], entries: &mut Vec<u8>);

    /// Returns true if this request may read any key, as the patterns of `SORT` do.
    fn may_read_all_keys(&self, command: &Command, args: &[&[u8]]) -> bool;
}

/// The keys that a request may use although they are not among its arguments.
#[derive(Clone, Copy)]
pub(crate) enum Reach<'s> {
    None,
    /// Those of the slot whose leader runs the request.
    Slot(Slot),
    /// Any key, which is locked when it is first used.
    Node,
    /// Like `Node`, for an inline attempt. It ends at a key for which this is false.
    Unlocked(&'s dyn Fn(Token) -> bool),
}

/// How a request has ended. Its reply does not show this, because a script may return an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// It has run to its end.
    Completed,
    /// An error has stopped it, and is its reply.
    Failed,
}

/// The keyspace events among the published entries of a transaction.
#[derive(Clone, Copy, Default)]
struct KeptEvents {
    bytes: usize,
    /// True once they end with [`Event::LOSS`].
    is_incomplete: bool,
}

/// The shard on which a transaction runs, and the state that its requests share.
pub struct TxnScope<'s> {
    pub(crate) view: &'s mut View,
    reach: Reach<'s>,
    /// The permissions of scripts. `None` grants all.
    permissions: Option<&'s dyn PermissionCheck>,
    /// The command that started the running script.
    script: Option<&'static Command>,
    /// The first error that [aborts the transaction](Error::aborts_transaction).
    pub(crate) abort_reason: Option<Error>,
    /// The declared keys, if their tokens are known, and the position of the one that was used last.
    declared: &'s [Key<'s>],
    last_used: Cell<usize>,
    /// Encoded entries of the messages that are sent with the reply. See [`crate::pubsub::published`].
    pub(crate) published: Vec<u8>,
    events: KeptEvents,
    /// The entries for the denials of the running script. Unlike messages, they survive its failure.
    denials: Vec<u8>,
    /// The same for the commands of the script, if a monitor wants them.
    pub(crate) monitor_lines: Vec<u8>,
    /// The counts of the running script or request. They survive its failure too.
    pub(crate) statistics: Statistics,
    /// True if the request comes from another node, which has a monitor.
    pub(crate) has_remote_monitor: bool,
    /// One bit for each database that the transaction has flushed.
    pub(crate) flushed_databases: u16,
    /// The number of stored keys of each database that it has counted. Expired keys leave a store at any time.
    pub(crate) key_counts: Vec<(Database, u64)>,
}

impl<'s> TxnScope<'s> {
    pub(crate) fn new(view: &'s mut View, reach: Reach<'s>) -> Self {
        Self {
            view,
            reach,
            permissions: None,
            script: None,
            abort_reason: None,
            declared: &[],
            last_used: Cell::new(0),
            published: Vec::new(),
            events: KeptEvents::default(),
            denials: Vec::new(),
            monitor_lines: Vec::new(),
            statistics: Statistics::default(),
            has_remote_monitor: false,
            flushed_databases: 0,
            key_counts: Vec::new(),
        }
    }

    /// Sets the permissions that apply to scripts.
    pub(crate) fn with_permissions(mut self, permissions: Option<&'s dyn PermissionCheck>) -> Self {
        self.permissions = permissions;
        self
    }

    /// Supplies the declared keys in the order of the arguments, so that they are not hashed again.
    pub(crate) const fn with_keys(mut self, declared: &'s [Key<'s>]) -> Self {
        self.declared = declared;
        self
    }

    /// Writes the error of a request, and records whether it aborts the transaction. Returns
    /// [`Halt::Wait`] instead of writing it.
    #[cold]
    pub(crate) fn fail(&mut self, failure: Failure, mut reply: Reply<'_>) -> Result<Ending, Halt> {
        match &failure {
            Failure::Wait(wait) => return Err((*wait).into()),
            Failure::Store(error) if error.aborts_transaction() => {
                self.abort_reason.get_or_insert_with(|| error.clone());
            }
            _ => {}
        }
        reply.error(failure);
        Ok(Ending::Failed)
    }

    /// Checks that the request may use a key that is not among its arguments.
    pub(crate) fn claim(&mut self, bytes: &[u8]) -> CommandResult {
        let key = self.key(bytes);
        let reason = match self.reach {
            Reach::Node => return Ok(()),
            Reach::Slot(slot) if slot == key.token.slot() => return Ok(()),
            Reach::Unlocked(is_available) if is_available(key.token) => return Ok(()),
            Reach::Unlocked(_) => return Err(self.view.suspend().into()),
            Reach::Slot(_) => {
                " and does not hash to their slot: use a hash tag, a numbered database or \
                 --database-0 single"
            }
            Reach::None => "",
        };
        let name = text(name_of(&bytes[..bytes.len().min(128)]));
        Err(Failure::Text(format!(
            "ERR Script attempted to access the key '{name}', which is not among its KEYS{reason}"
        )))
    }

    /// Returns true if the request may list the keys of `slot`, or else those of the whole node.
    pub(crate) fn may_list(&self, slot: Option<Slot>) -> bool {
        match self.reach {
            Reach::Node | Reach::Unlocked(_) => true,
            Reach::Slot(own) => slot == Some(own),
            Reach::None => false,
        }
    }

    /// Returns an error if this many bytes of replies or messages exceed the memory budget. A short
    /// request can name a large value many times. Otherwise, a task waits until it has that memory.
    pub(super) fn size_error(&self, bytes: usize) -> Option<Failure> {
        let max_bytes = self.view.request_bytes_max();
        if bytes > max_bytes {
            return Some(Error::RequestMemory { max_bytes }.into());
        }
        working_memory::charge(MemoryUse::Replies, bytes + self.events.bytes);
        None
    }

    /// Like [`Self::size_error`], for the replies so far and for the messages so far.
    fn output_error(&self, replies: &[u8]) -> Option<Failure> {
        self.size_error(replies.len().max(self.message_bytes()))
    }

    /// Returns the size of the published entries other than events, which never make a request fail.
    const fn message_bytes(&self) -> usize {
        self.published.len().saturating_sub(self.events.bytes)
    }

    pub(crate) fn may_read_all_keys(&self, command: &Command, args: &[&[u8]]) -> bool {
        self.permissions.is_none_or(|it| it.may_read_all_keys(command, args))
    }

    pub(crate) fn now(&self) -> gridkv_cluster::WallTime {
        self.view.now()
    }

    /// Returns true if the user may send this request.
    #[cfg(feature = "scripts")]
    pub(crate) fn is_permitted(&self, command: &Command, args: &[&[u8]]) -> bool {
        self.permissions.is_none_or(|permissions| permissions.denial(command, args).is_none())
    }

    /// Returns true if a monitor wants the commands of scripts.
    #[cfg(feature = "scripts")]
    pub(crate) fn is_monitored(&self) -> bool {
        self.has_remote_monitor || self.changed_keys().directory().has_monitors()
    }

    /// Returns an error if the running script may not send this request.
    pub(crate) fn script_denial(&mut self, command: &Command, args: &[&[u8]]) -> Option<Failure> {
        let script = self.script?;
        if script.has(Flag::ReadOnly) && command.has(Flag::Write) {
            let text = if script.has(Flag::Internal) { NO_REPLICAS } else { READ_ONLY_SCRIPT };
            return Some(Failure::text(text));
        }
        let reason = self.permissions?.denial(command, args)?;
        if self.denials.len() < DENIAL_BYTES_MAX {
            self.permissions?.log_denial(command, args, &mut self.denials);
        }
        Some(Failure::text(format!("ERR ACL failure in script: {reason}")))
    }

    /// Attaches the reports of a script that has ended with `reply`, or drops them if it must run again.
    fn end_script(&mut self, reply: Option<&[u8]>) {
        let denials = std::mem::take(&mut self.denials);
        let lines = std::mem::take(&mut self.monitor_lines);
        let Some(reply) = reply else { return self.statistics = Statistics::default() };
        self.published.extend(denials);
        self.published.extend(lines);
        self.statistics.on_script_end(reply);
        self.statistics.flush(&mut self.published);
    }

    /// Runs `work` atomically. If it fails, its writes and messages are rolled back.
    pub(crate) fn atomically<T, E>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, E>,
    ) -> Result<T, E> {
        let savepoint = self.view.savepoint();
        let (published_len, events) = (self.published.len(), self.events);
        let result = work(self);
        if result.is_err() {
            self.published.truncate(published_len);
            self.events = events;
        }
        self.view.end_savepoint(savepoint, result.is_ok());
        result
    }

    /// Like [`View::with_role`].
    pub(crate) fn with_role<T>(&mut self, role: Role, work: impl FnOnce(&mut Self) -> T) -> T {
        let outer = self.view.role;
        self.view.role = outer.max(role);
        let result = work(self);
        self.view.role = outer;
        result
    }

    /// Buffers a message until the writes commit. Returns the number of its subscribers in the
    /// cluster, which does not depend on the node that runs the transaction.
    fn publish(&mut self, kind: TopicKind, channel: &[u8], payload: &[u8]) -> CommandResult<usize> {
        crate::pubsub::check_channel(channel)?;
        self.size_error(self.message_bytes() + channel.len() + payload.len())
            .map_or(Ok(()), Err)?;
        Entry::Message { kind, channel, payload }.encode(&mut self.published);
        let (audience, steps) = self.changed_keys().directory().audience(kind, channel);
        self.budget().add_time(Duration::from_nanos(steps));
        Ok(audience.receivers().cluster)
    }

    pub(crate) fn budget(&self) -> &WorkBudget {
        self.view.budget()
    }

    /// Returns a key with its token. Requests use their keys in order, and scripts mostly repeat one.
    pub(crate) fn key<'k>(&self, bytes: &'k [u8]) -> Key<'k> {
        let last = self.last_used.get();
        for position in [last + 1, last, 0] {
            if let Some(known) = self.declared.get(position)
                && (std::ptr::eq(known.bytes, bytes) || known.bytes == bytes)
            {
                self.last_used.set(position);
                return Key { bytes, token: known.token };
            }
        }
        self.view.key(bytes)
    }
}

impl EventSink for TxnScope<'_> {
    #[inline]
    fn changed_keys(&self) -> &ChangedKeys {
        self.view.changed_keys()
    }

    fn awaits_subscribers(&mut self) -> bool {
        !self.events.is_incomplete && self.view.awaits_subscribers()
    }

    fn send_events(&mut self, entries: Vec<u8>, _: &mut Vec<u8>) {
        if entries.is_empty() || self.events.is_incomplete {
            return;
        }
        let is_wanted = self.changed_keys().directory().wants_events();
        let bytes_max = if is_wanted { EVENT_BYTES_MAX } else { UNWANTED_EVENT_BYTES_MAX };
        let (start, bytes) = (self.published.len(), self.events.bytes + entries.len());
        if bytes <= bytes_max.min(self.view.request_bytes_max() / 2) {
            self.published.extend(entries);
        } else {
            Event::LOSS.encode(&mut self.published);
            self.events.is_incomplete = true;
        }
        self.events.bytes += self.published.len() - start;
    }
}

/// Like [`run_request`], for a request that is a transaction of its own. It keeps its writes and
/// messages if and only if it completes, both on a standalone node and at the leader of a slot.
pub(crate) fn commit_or_abort(
    command: &'static Command,
    args: &[&[u8]],
    scope: &mut TxnScope<'_>,
    protocol: Protocol,
    out: &mut Vec<u8>,
) -> Result<Ending, Halt> {
    if command.is_script() {
        // A script has its own savepoint, because a failure also undoes it within `MULTI`.
        return run_request(command, args, scope, protocol, out);
    }
    let result = scope.atomically(|scope| match run_request(command, args, scope, protocol, out) {
        Ok(Ending::Completed) => Ok(Ending::Completed),
        aborted => Err(aborted),
    });
    result.or_else(|aborted| aborted)
}

/// Runs a request directly on `view`, without locks or a write set, and appends its RESP2 reply to
/// `out`. It may use only the keys among `args`, which include the command name.
///
/// # Errors
///
/// Fails if the request would have to wait. An error of the command itself is a reply.
pub fn run_alone(
    command: &'static Command,
    args: &[&[u8]],
    view: &mut View,
    out: &mut Vec<u8>,
) -> Result<(), Halt> {
    run_request(command, args, &mut TxnScope::new(view, Reach::None), Protocol::Resp2, out)
        .map(drop)
}

/// Runs one request of a transaction and appends its reply, which may be an error, to `out`.
/// Returns [`Halt::Wait`] if the transaction must be suspended, or if its task was cancelled.
pub(crate) fn run_request(
    command: &'static Command,
    args: &[&[u8]],
    scope: &mut TxnScope<'_>,
    protocol: Protocol,
    out: &mut Vec<u8>,
) -> Result<Ending, Halt> {
    let start_len = out.len();
    let refusal = scope.script_denial(command, args).or_else(|| scope.output_error(out));
    if let Some(refusal) = refusal {
        return scope.fail(refusal, Reply::new(out, protocol));
    }
    match command.run {
        Run::Key(_) => {
            let token = scope.key(args[command.keys.first]).token;
            if run_part(command, scope, token, args, protocol, out)? == PartOutcome::Failed {
                return Ok(Ending::Failed);
            }
        }
        Run::PerKey(op) => return run_per_key(command, op, args, scope, protocol, out),
        Run::MultiKey(run) => {
            let outer_script = scope.script;
            scope.script = if command.is_script() { Some(command) } else { outer_script };
            let result = events::observe(scope, command, args, out, |scope, out| {
                scope.with_role(command.role(), |it| run(it, args, &mut Reply::new(out, protocol)))
            });
            scope.script = outer_script;
            let ending = result.map(|()| Ending::Completed).or_else(|failure| {
                out.truncate(start_len);
                scope.fail(failure, Reply::new(out, protocol))
            });
            if command.is_script() {
                scope.end_script(ending.is_ok().then(|| &out[start_len..]));
            }
            return ending;
        }
        Run::Publish(kind) => match scope.publish(kind, args[1], args[2]) {
            Ok(count) => Reply::new(out, protocol).integer(count.try_into().unwrap_or(i64::MAX)),
            Err(failure) => return scope.fail(failure, Reply::new(out, protocol)),
        },
        _ => unreachable!("the command cannot run in a transaction"),
    }
    Ok(Ending::Completed)
}

/// Runs the part of a request that concerns one key.
pub(crate) fn run_part(
    command: &Command,
    scope: &mut TxnScope<'_>,
    token: Token,
    args: &[&[u8]],
    protocol: Protocol,
    out: &mut Vec<u8>,
) -> Result<PartOutcome, Halt> {
    let start_len = out.len();
    let result = events::observe(scope, command, args, out, |scope, out| {
        command.try_part(scope.view, token, args, ReplySink { out, protocol, value: None })
    });
    result.or_else(|failure| {
        out.truncate(start_len);
        scope.fail(failure, Reply::new(out, protocol)).map(|_| PartOutcome::Failed)
    })
}

fn run_per_key(
    command: &'static Command,
    op: KeyOp,
    args: &[&[u8]],
    scope: &mut TxnScope<'_>,
    protocol: Protocol,
    out: &mut Vec<u8>,
) -> Result<Ending, Halt> {
    if matches!(op, KeyOp::Set) && args.len().is_multiple_of(2) {
        Reply::new(out, protocol).error(Failure::Arity(command.name.to_owned()));
        return Ok(Ending::Failed);
    }
    let (parts, start_len, mut match_count) = (args[1..].chunks(command.keys.step), out.len(), 0);
    let may_lack_copies = scope.script.is_some() || scope.view.task_link().is_some();
    if may_lack_copies && parts.len() > 1 && !matches!(op, KeyOp::Set) {
        let usage = command.usage(args.len());
        scope.view.read_ahead_keys(parts.clone().map(|part| (part[0], usage)))?;
    }
    // An invalid key or value must fail the command before its first write.
    let check = |it: &[&[u8]]| scope.view.check_sizes(scope.key(it[0]), it[1]);
    if matches!(op, KeyOp::Set)
        && let Err(error) = coroutine::paced(parts.clone()).try_for_each(check)
    {
        return scope.fail(error.into(), Reply::new(out, protocol));
    }
    if matches!(op, KeyOp::Get) {
        Reply::new(out, protocol).array(parts.len());
    }
    for part in parts {
        if let Some(failure) = scope.output_error(out) {
            out.truncate(start_len);
            return scope.fail(failure, Reply::new(out, protocol));
        }
        let (token, spent) = (scope.key(part[0]).token, scope.budget().spent());
        match run_part(command, scope, token, part, protocol, out)? {
            PartOutcome::Count(counts) => match_count += i64::from(counts),
            // The error of this key is the reply.
            PartOutcome::Failed if !matches!(op, KeyOp::Get) => return Ok(Ending::Failed),
            _ => {}
        }
        scope.view.charge_since(spent)?;
    }
    match op {
        KeyOp::Count(_) => Reply::new(out, protocol).integer(match_count),
        KeyOp::Set => Reply::new(out, protocol).ok(),
        KeyOp::Get => {}
    }
    Ok(Ending::Completed)
}
