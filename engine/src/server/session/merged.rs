//! Merges consecutive requests of a pipeline into one transaction, so that they share its locks,
//! messages and log syncs. This applies on a standalone node, to requests that cannot run at once:
//!
//! - Multi-key reads and writes (MGET, EXISTS, TOUCH, MSET, DEL, UNLINK).
//! - Scripts. Each still has its own time limit, and is rolled back alone if it fails.
//!
//! The core may run only the first of them, and return the *remainder*. That keeps its reply slots,
//! and waits for the client to read like any other request.

use gridkv_cluster::model::token::database::name_of;
use gridkv_core::exec::transaction::Transaction;
use gridkv_core::exec::{Command, KeyOp, Run};
use gridkv_core::machine::Submission;
use gridkv_core::replies::Gather;
use gridkv_core::reply_to::ReplyPosition;
use gridkv_storage::Eviction;

use super::{ReplyMode, STEP_KEYS_MAX, Session};
use crate::server::state::ServerState;

/// An upper bound on what a store adds to a key or a value.
const RECORD_OVERHEAD_BYTES: usize = 128;
/// No request is added to a transaction that has this many requests or bytes.
const REQUEST_COUNT_MAX: usize = 64;
const REQUEST_BYTES_MAX: usize = 4 << 20;

/// Requests that the core does not have, and the first of their consecutive reply slots.
pub(super) type Merged = (Box<Transaction>, ReplyPosition);

/// Returns whether a request is a multi-key read or write that runs as a transaction.
#[inline]
pub(super) fn is_isolated(state: &ServerState, command: &Command, args: &[&[u8]]) -> bool {
    // A cache cannot evict the writes of a transaction to make room for its other writes.
    let overflows_cache = || {
        let cache_bytes =
            state.settings.max_memory.filter(|_| state.settings.eviction != Eviction::Refuse);
        cache_bytes.is_some_and(|cache_bytes| {
            let bytes =
                args.iter().map(|it| name_of(it).len() + RECORD_OVERHEAD_BYTES).sum::<usize>();
            bytes as u64 > cache_bytes / u64::from(state.core.shards.layout().shard_count) / 2
        })
    };
    matches!(command.run, Run::PerKey(_))
        && args.len() >= 2 + command.keys.step
        && !state.is_replicated()
        && !(matches!(command.run, Run::PerKey(KeyOp::Set)) && overflows_cache())
}

impl Session {
    /// Returns true if the next request will be added to the pending ones, unless it is rejected.
    /// Otherwise sends those.
    #[inline]
    pub(super) fn merge_or_flush(
        &mut self,
        state: &mut ServerState,
        command: Option<&Command>,
        args: &[&[u8]],
    ) -> bool {
        let Some((pending, _)) = &self.merged else { return false };
        let is_same_kind = |command: &Command| match pending.command(0).is_script() {
            true => command.is_script(),
            false => is_isolated(state, command, args),
        };
        let can_merge = command.is_some_and(is_same_kind)
            && pending.request_count() < REQUEST_COUNT_MAX
            && pending.memory_bytes() < REQUEST_BYTES_MAX
            && args.len() <= STEP_KEYS_MAX;
        if !can_merge {
            self.flush_merged(state);
        }
        can_merge
    }

    /// Runs a script or a multi-key command on a standalone node, or adds it to the pending requests.
    /// `original` is the command that the client sent.
    pub(super) fn run_or_merge(
        &mut self,
        state: &mut ServerState,
        command: &'static Command,
        original: &'static Command,
        args: &[&[u8]],
    ) {
        if self.merged.is_none() && self.try_run_atomic(state, command, args) {
            return;
        }
        self.record_affinity(state, command.key_positions(args).next().map(|at| args[at]));
        let reply_position = self.defer_reply(state, Gather::One, 1, &args[1..]);
        if let Some((pending, _)) = &mut self.merged {
            return pending.push(command, original, args);
        }
        let mut first = Box::<Transaction>::default();
        first.push(command, original, args);
        self.attribute(&mut first);
        self.merged = Some((first, reply_position));
        if self.client.reply_mode != ReplyMode::On {
            self.flush_merged(state);
        }
    }

    /// Sends the pending requests. Later requests wait for their replies.
    #[inline]
    pub(super) fn flush_merged(&mut self, state: &mut ServerState) {
        if let Some(merged) = self.merged.take() {
            self.send_merged(state, merged);
        }
    }

    fn send_merged(&mut self, state: &mut ServerState, (requests, first): Merged) {
        self.barrier = Some(first.sequence + requests.request_count() as u64 - 1);
        state.core.submit(Submission::Transaction(*requests, first));
    }

    /// Takes back requests that have not run.
    pub(in crate::server) fn on_remainder(&mut self, first: ReplyPosition, rest: Box<Transaction>) {
        (self.remainder, self.barrier) = (Some((rest, first)), None);
    }

    /// Sends a remainder. Its client can delay that for any time, so it is authorized again.
    #[cold]
    pub(super) fn resume_remainder(&mut self, state: &mut ServerState, (mut rest, first): Merged) {
        if let Err(failure) = self.reauthorize(state, &mut rest) {
            rest.reject_remaining(&failure.to_string());
        }
        self.send_merged(state, (rest, first));
    }
}
