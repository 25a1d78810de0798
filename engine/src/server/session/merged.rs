//! Merges consecutive requests of a pipeline into one transaction, so that they share its locks,
//! messages and log syncs. This applies on a standalone node, to requests that cannot run at once:
//!
//! - Multi-key reads (MGET, EXISTS, TOUCH). They run as transactions so that they never observe a
//!   partially applied one.
//! - Multi-key writes (MSET, DEL, UNLINK).
//! - Scripts. Each still has its own time limit, and is rolled back alone if it fails.
//!
//! The core declines the transaction if it fails as a whole without writing, for example because its
//! values are too large. The requests are then retried individually. A single read that is declined
//! runs key by key, without isolation.

use gridkv_cluster::model::token::database::name_of;
use gridkv_core::commands::scripts::cache::digest;
use gridkv_core::exec::transaction::Transaction;
use gridkv_core::exec::{Command, Run};
use gridkv_core::machine::AtomicRequest;
use gridkv_core::replies::Gather;
use gridkv_core::reply_to::{PartOutcome, ReplyPosition};
use gridkv_core::resp::{Parser, encode_command};
use gridkv_core::wait::Completed;

use super::transaction::Replay;
use super::{ATOMIC_ARGUMENT_COUNT_MAX, ReplyMode, STEP_KEYS_MAX, Session};
use crate::server::state::ServerState;

/// Maximum total size of the values in one isolated read, or in merged requests.
const VALUE_BYTES_MAX: usize = 8 << 20;
/// An upper bound on what a store adds to a key or a value.
const RECORD_OVERHEAD_BYTES: usize = 128;
/// No request is added to a transaction that has this many requests or bytes.
const REQUEST_COUNT_MAX: usize = 64;
const REQUEST_BYTES_MAX: usize = 4 << 20;

/// The requests that a session is merging.
pub(super) enum Merged {
    Empty,
    /// Requests that have not been sent yet, and the first of their consecutive reply slots.
    Pending(Box<Transaction>, ReplyPosition),
    /// The next request is served key by key.
    Declined,
}

/// Returns whether a request is a multi-key read or write that runs as a transaction.
#[inline]
pub(super) fn is_isolated(state: &ServerState, command: &Command, args: &[&[u8]]) -> bool {
    // A transaction waits as a whole, and a cache must hold all its writes.
    let fits = || {
        let bytes = args.iter().map(|it| name_of(it).len() + RECORD_OVERHEAD_BYTES).sum::<usize>();
        let shard_count = u64::from(state.core.shards.layout().shard_count);
        let shard_bytes = state.settings.max_memory.map_or(u64::MAX, |it| it / shard_count);
        bytes as u64 <= shard_bytes.min(state.settings.waiting_limit as u64) / 2
    };
    matches!(command.run, Run::PerKey(_))
        && (2 + command.keys.step..=ATOMIC_ARGUMENT_COUNT_MAX).contains(&args.len())
        && !state.is_replicated()
        && (command.is_per_key_read() || fits())
}

fn value_bytes_max(state: &ServerState) -> usize {
    VALUE_BYTES_MAX.min(state.settings.output_limit.min(state.settings.waiting_limit) / 2)
}

impl Session {
    /// Returns true if the next request will be added to the pending ones. Otherwise sends those.
    #[inline]
    pub(super) fn merge_or_flush(
        &mut self,
        state: &mut ServerState,
        command: Option<&Command>,
        args: &[&[u8]],
    ) -> bool {
        let Merged::Pending(pending, _) = &self.merged else { return false };
        let can_merge =
            command.is_some_and(|command| self.can_merge(state, pending, command, args));
        if !can_merge {
            self.flush_merged(state);
        }
        can_merge
    }

    /// Returns false for any request that would be rejected, because its error would overtake the
    /// replies to earlier requests if they were declined.
    fn can_merge(
        &self,
        state: &mut ServerState,
        pending: &Transaction,
        command: &Command,
        args: &[&[u8]],
    ) -> bool {
        let is_same_kind = if pending.command(0).is_script() {
            command.is_script()
        } else {
            is_isolated(state, command, args)
        };
        is_same_kind
            && pending.request_count() < REQUEST_COUNT_MAX
            && pending.memory_bytes() < REQUEST_BYTES_MAX
            && self.client.core_port.is_none()
            && args.len() <= STEP_KEYS_MAX
            && self.precheck(command, args.len()).is_none()
            && (self.client.user.is_unrestricted() || self.client.user.check(command, args).is_ok())
            && (!matches!(command.run, Run::EvalSha)
                || state.scripts.find(&state.shared.scripts, args[1]).is_ok())
    }

    /// Adds a request to the pending ones. `original` is the command that the client sent.
    fn merge(
        &mut self,
        state: &mut ServerState,
        command: &'static Command,
        original: &'static Command,
        args: &[&[u8]],
    ) {
        let logged_args = if command.is_script() { &[] } else { &args[1..] };
        let reply_position = self.defer_reply(state, Gather::One, 1, logged_args);
        if let Merged::Pending(pending, _) = &mut self.merged {
            pending.fallback_bytes = Some(value_bytes_max(state));
            return pending.push(command, original, args);
        }
        let mut first = Box::<Transaction>::default();
        first.push(command, original, args);
        first.protocol = self.client.protocol;
        if command.is_script() {
            first.permissions = self.permissions();
        } else if command.is_per_key_read() {
            first.fallback_bytes = Some(value_bytes_max(state));
        }
        self.merged = Merged::Pending(first, reply_position);
        if self.is_replaying || self.client.reply_mode != ReplyMode::On {
            self.flush_merged(state);
        }
    }

    /// Runs a script or a multi-key write on a standalone node, or adds it to the pending requests.
    pub(super) fn run_or_merge(
        &mut self,
        state: &mut ServerState,
        command: &'static Command,
        original: &'static Command,
        args: &[&[u8]],
    ) {
        if matches!(self.merged, Merged::Pending(..)) || !self.try_run_atomic(state, command, args)
        {
            self.record_affinity(state, command.key_positions(args).next().map(|at| args[at]));
            self.merge(state, command, original, args);
        }
    }

    /// Runs a read atomically, or adds it to the pending requests. Returns false if it must be
    /// served key by key.
    pub(super) fn read_isolated(
        &mut self,
        state: &mut ServerState,
        command: &'static Command,
        args: &[&[u8]],
    ) -> bool {
        match self.merged {
            Merged::Empty => {}
            Merged::Pending(..) => {
                self.merge(state, command, command, args);
                return true;
            }
            Merged::Declined => return false,
        }
        if self.client.reply_mode != ReplyMode::On {
            return false;
        }
        let bytes_max = value_bytes_max(state);
        let protocol = self.client.protocol;
        let out = self.replies.buffer();
        let reply_start = out.len();
        let request = AtomicRequest { command, args, protocol, permissions: None };
        match state.core.try_run_atomic(request, out) {
            Some(_) if out.len() - reply_start > bytes_max => {
                out.truncate(reply_start);
                return false;
            }
            Some(Completed { hold, .. }) => {
                self.complete_local(state, reply_start, PartOutcome::Reply, hold);
            }
            None => self.merge(state, command, command, args),
        }
        true
    }

    /// Sends the pending requests. Later requests wait for their replies.
    #[inline]
    pub(super) fn flush_merged(&mut self, state: &mut ServerState) {
        if matches!(self.merged, Merged::Pending(..))
            && let Merged::Pending(pending, first) =
                std::mem::replace(&mut self.merged, Merged::Empty)
        {
            self.barrier = Some(first.sequence + pending.request_count() as u64 - 1);
            state.core.begin(*pending, first);
        }
    }

    /// Sends the pending requests if another core has removed a script since [`Session::can_merge`].
    /// They can no longer be retried, because the next reply is about to be written.
    pub(super) fn flush_before_error(&mut self, state: &mut ServerState) {
        if let Merged::Pending(pending, _) = &mut self.merged {
            pending.fallback_bytes = None;
        }
        self.flush_merged(state);
    }

    /// Requeues declined requests ahead of the remaining input.
    pub(in crate::server) fn on_declined(
        &mut self,
        state: &ServerState,
        first_sequence: u64,
        declined: &Transaction,
    ) {
        // Complete the reserved slots with no bytes. The replayed requests reserve their own.
        for sequence in (first_sequence..).take(declined.request_count()) {
            self.deliver_chunks(sequence, Vec::new());
        }
        if declined.request_count() == 1 {
            self.merged = Merged::Declined;
        }
        // The parser may have consumed part of a later request.
        self.parser = Parser::new();
        let mut bytes = encode(declined);
        bytes.extend(self.replay.iter().flat_map(|replay| &replay.bytes[replay.offset..]));
        self.replay = Some(Replay::new(state, bytes, self.client.consistency));
    }
}

/// Encodes the requests of a transaction as their client has sent them.
fn encode(transaction: &Transaction) -> Vec<u8> {
    let mut out = Vec::with_capacity(transaction.memory_bytes());
    for index in 0..transaction.request_count() {
        let original = transaction.original_command(index);
        let sha = matches!(original.run, Run::EvalSha).then(|| digest(transaction.args(index)[1]));
        let mut args = transaction.args(index);
        if let Some(sha) = &sha {
            (args[0], args[1]) = (original.name.as_bytes(), sha.as_bytes());
        }
        encode_command(&mut out, &args);
    }
    out
}
