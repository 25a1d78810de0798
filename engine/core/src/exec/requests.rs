//! The request loop. It runs the requests of a `MULTI`, a script or merged requests on one write set,
//! on a standalone node and at a slot leader, inline and as a [task](super::task).

use std::time::Duration;

use bytes::Bytes;
use gridkv_cluster::Token;

use super::arguments::Arguments;
use super::attempt::{Attempt, Detached, Work};
use super::command::fail_part;
use super::events::{self, EventSink};
use super::scope::{Ending, TxnScope, commit_or_abort, run_request};
use super::transaction::Watch;
use super::{Command, Flag};
use crate::error::Result;
use crate::pubsub::changed::ChangedKeys;
use crate::reply_to::PartOutcome;
use crate::resp::{Protocol, Reply};
use crate::shard::view::write_set::SMALL_TRANSACTION_BYTES;
use crate::shard::{Shards, View};

/// Merged requests share their locks and the time for expiry. Those that have not run after this
/// long are left to another transaction.
const MERGED_TIME_MAX: Duration = Duration::from_millis(10);

/// A request of a transaction.
#[derive(Clone, Copy)]
pub(crate) enum Request<'w, A> {
    /// It has run before the others, or was rejected, and has this reply.
    Replied(&'w [u8]),
    Run(&'static Command, A),
}

/// How requests form a transaction.
#[derive(Clone, Copy)]
pub(crate) enum Grouping<'a> {
    /// Their replies form an array, unless one of these keys has changed. They fail together for
    /// lack of a resource.
    Multi(&'a [Watch]),
    /// They have separate replies, and fail separately. Only the first is certain to run.
    Merged,
}

/// The result of [`run_requests`].
pub(crate) struct RequestsOutcome {
    /// The offsets between separate replies.
    pub(crate) boundaries: Vec<usize>,
    /// How the `MULTI`, or the last of the merged requests, has ended.
    pub(crate) ending: Ending,
}

/// Runs requests and appends their replies to `out`.
///
/// Any error aborts all of them. After [`Halt::Wait`](crate::error::Halt::Wait), they must run as
/// a task.
pub(crate) fn run_requests<'w, A: AsRef<[&'w [u8]]>>(
    scope: &mut TxnScope<'_>,
    requests: impl ExactSizeIterator<Item = Request<'w, A>>,
    grouping: Grouping<'_>,
    protocol: Protocol,
    out: &mut Vec<u8>,
) -> Result<RequestsOutcome> {
    let mut ending = Ending::Completed;
    let (count, mut boundaries, mut has_scripts) = (requests.len(), Vec::new(), false);
    if let Grouping::Multi(watches) = grouping {
        for watch in watches {
            if !scope.view.run_paced(|view| watch.is_unchanged(view, view.key(&watch.key)))? {
                Reply::new(out, protocol).null_array();
                return Ok(RequestsOutcome { boundaries, ending });
            }
        }
        out.reserve(16 * count);
        Reply::new(out, protocol).array(count);
    }
    for (request, number) in requests.zip(1..) {
        let spent = scope.budget().spent();
        match request {
            Request::Replied(reply) => out.extend_from_slice(reply),
            Request::Run(command, args) => {
                has_scripts |= command.is_script();
                // The time of the last request is measured by whoever has started the transaction.
                let is_timed = number < count && !command.has(Flag::Fast);
                let started_at = is_timed.then(|| scope.budget().clock().monotonic());
                ending = run_grouped(command, args.as_ref(), scope, grouping, protocol, out)?;
                started_at.into_iter().for_each(|at| scope.budget().add_since(at));
            }
        }
        scope.view.check_write_set()?;
        match (grouping, scope.abort_reason.take()) {
            (Grouping::Multi(_), Some(reason)) => return Err(reason.into()),
            _ if number == count => break,
            (Grouping::Merged, _) if has_scripts && is_late(scope.view) => break,
            (Grouping::Merged, _) if is_large(scope, out) => break,
            (Grouping::Merged, _) => boundaries.push(out.len()),
            (Grouping::Multi(_), None) => {}
        }
        scope.view.charge_since(spent)?;
    }
    Ok(RequestsOutcome { boundaries, ending })
}

/// Runs one of the requests of [`run_requests`]. A failed request does not end its `MULTI`.
#[inline]
pub(crate) fn run_grouped(
    command: &'static Command,
    args: &[&[u8]],
    scope: &mut TxnScope<'_>,
    grouping: Grouping<'_>,
    protocol: Protocol,
    out: &mut Vec<u8>,
) -> Result<Ending> {
    if matches!(grouping, Grouping::Merged) {
        return commit_or_abort(command, args, scope, protocol, out);
    }
    let start = out.len();
    run_request(command, args, scope, protocol, out)?;
    scope.statistics.on_queued_reply(command, &out[start..]);
    scope.statistics.flush(&mut scope.published);
    Ok(Ending::Completed)
}

/// Returns true if no further request may be merged, because its client has to read first, or the
/// commit would be large.
pub(super) fn is_large(scope: &TxnScope<'_>, replies: &[u8]) -> bool {
    replies.len() + scope.published.len() + scope.view.write_set_bytes() > SMALL_TRANSACTION_BYTES
}

pub(crate) fn is_late(view: &View) -> bool {
    view.budget().clock().wall().saturating_since(view.now()) > MERGED_TIME_MAX
}

/// A single-key request, or the part of a request that concerns one key.
#[derive(Clone, Copy)]
pub(crate) struct KeyRequest<'a> {
    pub(crate) command: &'static Command,
    pub(crate) token: Token,
    pub(crate) args: &'a [&'a [u8]],
    /// The buffer of the arguments, if a task may keep it.
    pub(crate) buffer: Option<&'a Bytes>,
    pub(crate) protocol: Protocol,
}

impl KeyRequest<'_> {
    /// Runs the request or its next step, and sends its events. Appends the reply or the error text
    /// to `out`.
    #[inline]
    pub(crate) fn run(
        mut self,
        shards: &mut Shards,
        attempt: &mut Attempt,
        out: &mut Vec<u8>,
    ) -> PartOutcome {
        let (Self { command, token, args, .. }, start_len) = (self, out.len());
        events::observe(&mut KeyOwner { shards, token }, command, args, out, |owner, out| {
            let part = attempt.run(owner.shards, token, &mut self, out);
            part.unwrap_or_else(|error| fail_part(&error.into(), out, start_len))
        })
    }
}

/// The shard that owns `token`, among the shards of its core.
struct KeyOwner<'a> {
    shards: &'a mut Shards,
    token: Token,
}

impl EventSink for KeyOwner<'_> {
    #[inline]
    fn changed_keys(&self) -> &ChangedKeys {
        self.shards.changed_keys()
    }

    fn awaits_subscribers(&mut self) -> bool {
        self.shards.by_token(self.token).awaits_subscribers()
    }

    fn send_events(&mut self, entries: Vec<u8>, out: &mut Vec<u8>) {
        self.shards.by_token(self.token).send_events(entries, out);
    }
}

impl Work for KeyRequest<'_> {
    #[inline]
    fn run_inline(&mut self, shards: &mut Shards, out: &mut Vec<u8>) -> PartOutcome {
        let (Self { command, token, args, protocol, .. }, view) =
            (*self, shards.by_token(self.token));
        let started_at = (!command.has(Flag::Fast)).then(|| view.budget().clock().monotonic());
        let part = command.run_part(view, token, args, out, protocol);
        started_at.into_iter().for_each(|at| view.budget().add_since(at));
        part
    }

    fn detach(&mut self) -> Option<Detached> {
        let (Self { command, token, args, buffer, protocol }, mut own) =
            (*self, Arguments::default());
        own.set(args, buffer);
        Some(Box::new(move |view, out| {
            command.run_part(view, token, &own.iter().collect::<Vec<_>>(), out, protocol)
        }))
    }
}
