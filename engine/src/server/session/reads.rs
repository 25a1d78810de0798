//! Runs multi-key reads (MGET, EXISTS, TOUCH) as transactions, so that they never observe a
//! partially applied transaction.
//!
//! Consecutive reads of this kind in a pipeline are merged into one transaction and share its
//! messages. The core declines the transaction if the values are too large to copy in one step, or
//! if a value cannot be read. The reads are then retried individually. A single read that is
//! declined runs key by key, without isolation.

use gridkv_core::commands::Command;
use gridkv_core::machine::AtomicRequest;
use gridkv_core::replies::Gather;
use gridkv_core::reply_to::{PartOutcome, ReplySlot};
use gridkv_core::resp::Parser;
use gridkv_core::transaction::Transaction;
use gridkv_core::wait::Completed;

use super::transaction::Replay;
use super::{ATOMIC_ARGUMENT_COUNT_MAX, ReplyMode, Session};
use crate::server::state::ServerState;

/// Maximum total size of the values in one isolated read.
const VALUE_BYTES_MAX: usize = 8 << 20;

/// The state of a session's isolated multi-key reads.
pub(super) enum ReadBatch {
    Empty,
    /// Requests of the current batch that have not been sent yet, and the slot reserved for all
    /// their replies.
    Pending(Box<Transaction>, ReplySlot),
    /// The next request is served key by key.
    Declined,
}

/// Returns whether a request is a multi-key read that runs as a transaction.
#[inline]
pub(super) fn is_isolated(state: &ServerState, command: &Command, argument_count: usize) -> bool {
    command.is_per_key_read()
        && (3..=ATOMIC_ARGUMENT_COUNT_MAX).contains(&argument_count)
        && !state.is_replicated()
}

impl Session {
    /// Returns whether the next request can be added to the collected reads. If it cannot, sends
    /// the collected reads.
    #[inline]
    pub(super) fn join_or_flush_reads(
        &mut self,
        state: &mut ServerState,
        command: Option<&Command>,
        argument_count: usize,
    ) -> bool {
        if !matches!(self.reads, ReadBatch::Pending(..)) {
            return false;
        }
        // A permission error could not be inserted between the replies of the transaction.
        let joins = command.is_some_and(|command| is_isolated(state, command, argument_count))
            && self.client.user.is_unrestricted();
        if !joins {
            self.flush_reads(state);
        }
        joins
    }

    /// Runs a read atomically, or adds it to the collected reads. Returns false if it must be
    /// served key by key.
    pub(super) fn read_isolated(
        &mut self,
        state: &mut ServerState,
        command: &'static Command,
        args: &[&[u8]],
    ) -> bool {
        match &mut self.reads {
            ReadBatch::Empty => {}
            ReadBatch::Pending(reads, _) => {
                reads.push(command, command, args);
                return true;
            }
            ReadBatch::Declined => return false,
        }
        if self.client.reply_mode != ReplyMode::On {
            return false;
        }
        let limit = state.settings.output_limit.min(state.settings.waiting_limit);
        let bytes_max = VALUE_BYTES_MAX.min(limit / 2);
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
            None => {
                let mut reads = Box::new(Transaction::single(command, args));
                reads.protocol = protocol;
                reads.fallback_bytes = Some(bytes_max);
                let reply_slot = self.defer_reply(state, Gather::One, 1, &args[1..]);
                self.reads = ReadBatch::Pending(reads, reply_slot);
                if self.is_replaying {
                    self.flush_reads(state);
                }
            }
        }
        true
    }

    /// Sends the collected reads. Later requests wait for their replies.
    #[inline]
    pub(super) fn flush_reads(&mut self, state: &mut ServerState) {
        if matches!(self.reads, ReadBatch::Pending(..))
            && let ReadBatch::Pending(reads, reply_slot) =
                std::mem::replace(&mut self.reads, ReadBatch::Empty)
        {
            self.barrier = Some(reply_slot.sequence);
            state.core.begin(*reads, reply_slot);
        }
    }

    /// Requeues declined reads ahead of the remaining input.
    pub(in crate::server) fn on_declined(
        &mut self,
        state: &ServerState,
        sequence: u64,
        reads: &Transaction,
    ) {
        // Complete the reserved slot with no bytes. The replayed requests reserve their own.
        self.deliver_chunks(sequence, Vec::new());
        if reads.request_count() == 1 {
            self.reads = ReadBatch::Declined;
        }
        // The parser may have consumed part of a later request.
        self.parser = Parser::new();
        let mut bytes = reads.encode();
        bytes.extend(self.replay.iter().flat_map(|replay| &replay.bytes[replay.offset..]));
        self.replay = Some(Replay::new(state, bytes, self.client.consistency));
    }
}
