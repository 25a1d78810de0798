//! Merges consecutive requests of a pipeline into one transaction, so that they share its locks,
//! messages and log syncs. This applies on a standalone node, to requests that cannot run at once:
//!
//! - Multi-key reads and writes (MGET, EXISTS, TOUCH, MSET, DEL, UNLINK).
//! - Scripts. Each still has its own time limit, and is rolled back alone if it fails.
//! - `MULTI` transactions without watches. Each still commits or aborts as a whole, and regardless of the others.
//!
//! The core may run only the first of them, and return the *remainder*. That keeps its reply slots,
//! and waits for the client to read like any other request.

use super::plan::Placement;
use super::{Host, ReplyMode, STEP_KEYS_MAX, Session};
use crate::exec::transaction::Transaction;
use crate::exec::{Command, Run};
use crate::machine::Submission;
use crate::replies::Gather;
use crate::reply_to::ReplyPosition;

/// No request is added to a transaction that has this many requests or bytes.
const REQUEST_COUNT_MAX: usize = 64;
const REQUEST_BYTES_MAX: usize = 4 << 20;
/// Merged `MULTI` transactions have at most this many commands and bytes together, so that their owners can
/// run them inline.
const QUEUED_COUNT_MAX: usize = 512;
const QUEUED_BYTES_MAX: usize = 256 << 10;

/// Requests that the core does not have, and the first of their reply slots.
pub(super) type Merged = (Box<Transaction>, ReplyPosition);

impl<H: Host> Session<H> {
    /// Returns true if the next request will be added to the pending ones, unless it is rejected.
    /// Otherwise sends those.
    #[inline]
    pub(super) fn merge_or_flush(
        &mut self,
        host: &mut H,
        command: Option<&Command>,
        args: &[&[u8]],
    ) -> bool {
        let Some((pending, _)) = &self.merged else { return false };
        let is_same_kind = |command: &Command| match pending.is_multi() {
            true => self.continues_execs(pending, command),
            false if pending.command(0).is_script() => command.is_script(),
            false => Placement::of(host).is_isolated(command, args),
        };
        let can_merge = command.is_some_and(is_same_kind)
            && pending.reply_count() < REQUEST_COUNT_MAX
            && pending.memory_bytes() < REQUEST_BYTES_MAX
            && args.len() <= STEP_KEYS_MAX;
        if !can_merge {
            self.flush_merged(host);
        }
        can_merge
    }

    /// Returns true if `command` belongs to a `MULTI` that can join the `pending` ones.
    fn continues_execs(&self, pending: &Transaction, command: &Command) -> bool {
        match (self.client.multi.as_ref().map(|it| &it.transaction), command.run) {
            (None, _) => command.name == "multi",
            (Some(queued), Run::Exec) => {
                queued.is_executable()
                    && pending.request_count() + queued.request_count() <= QUEUED_COUNT_MAX
                    && pending.memory_bytes() + queued.memory_bytes() <= QUEUED_BYTES_MAX
            }
            (Some(_), _) => command.runs_in_transaction() || matches!(command.run, Run::EvalSha),
        }
    }

    /// Sends a transaction of this node that cannot run at once, or adds it to the pending requests.
    pub(super) fn defer_transaction(&mut self, host: &mut H, transaction: Transaction) {
        let position = self.defer_reply(host, Gather::One, 1, &[]);
        if let Some((pending, first)) = &mut self.merged {
            return pending.merge_exec(&transaction, position.sequence - first.sequence);
        }
        let may_merge = transaction.is_multi()
            && transaction.watches.is_empty()
            && self.client.reply_mode == ReplyMode::On
            && Placement::of(host).has_local_log();
        self.merged = Some((Box::new(transaction), position));
        if !may_merge {
            self.flush_merged(host);
        }
    }

    /// Runs a script or a multi-key command on a standalone node, or adds it to the pending requests.
    /// `original` is the command that the client sent.
    pub(super) fn run_atomic(
        &mut self,
        host: &mut H,
        command: &'static Command,
        original: &'static Command,
        args: &[&[u8]],
    ) {
        if self.merged.is_none() && self.try_run_atomic(host, command, args) {
            return;
        }
        self.record_affinity(host, command.key_positions(args).next().map(|at| args[at]));
        let is_per_key = matches!(command.run, Run::PerKey(_));
        let keys = if is_per_key { &args[1..] } else { &[] };
        let reply_position = self.defer_reply(host, Gather::One, 1, keys);
        if let Some((pending, _)) = &mut self.merged {
            return pending.push(command, original, args);
        }
        let mut first = Box::<Transaction>::default();
        first.push(command, original, args);
        self.attribute(&mut first);
        self.merged = Some((first, reply_position));
        if self.client.reply_mode != ReplyMode::On || !(is_per_key || command.is_script()) {
            self.flush_merged(host);
        }
    }

    /// Sends the pending requests. Later requests wait for their replies.
    #[inline]
    pub(super) fn flush_merged(&mut self, host: &mut H) {
        if let Some(merged) = self.merged.take() {
            self.send_merged(host, merged);
        }
    }

    fn send_merged(&mut self, host: &mut H, (requests, first): Merged) {
        self.barrier = Some(first.sequence + requests.reply_offset(requests.reply_count() - 1));
        host.core_mut().submit(Submission::Transaction(*requests, first));
    }

    /// Takes back requests that have not run. The driver must then serve the session.
    pub fn on_remainder(&mut self, first: ReplyPosition, rest: Box<Transaction>) {
        (self.remainder, self.barrier) = (Some((rest, first)), None);
    }

    /// Sends a remainder. Its client can delay that for any time, so it is authorized again.
    #[cold]
    pub(super) fn resume_remainder(&mut self, host: &mut H, (mut rest, first): Merged) {
        if let Err(failure) = self.reauthorize(host, &mut rest) {
            rest.reject_remaining(&failure.to_string());
        }
        self.send_merged(host, (rest, first));
    }
}
