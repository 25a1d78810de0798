//! Drives the [`Split`] transaction of a session. Later requests wait for its reply.

use gridkv_core::account::WorkBudget;
use gridkv_core::commands::{Flag, Run};
use gridkv_core::reply_to::{PartOutcome, ReplyTo};
use gridkv_core::transaction::Transaction;
use gridkv_core::transaction::split::{InFlight, PartKind, Split};

use super::{COLLECTION_READ_COUNT_MAX, Phase, Session};
use crate::server::blocked_state::FIRST_PART;
use crate::server::state::ServerState;

impl Session {
    /// Starts a transaction that spans several slots of a cluster or contains a multi-step command.
    pub(super) fn run_split(&mut self, state: &mut ServerState, mut transaction: Transaction) {
        (transaction.protocol, transaction.permissions) =
            (self.client.protocol, self.permissions());
        let mut split = Split::new(&transaction, state.cluster_key());
        if self.is_muted() {
            split.discard_replies();
        }
        self.defer_barrier(state, &[]);
        let charge = state.client_memory.total.charge(transaction.memory_bytes());
        self.split = Some(Box::new((split, charge)));
        self.advance_split(state);
    }

    /// Starts parts until they have to wait for replies or the work budget is exhausted. Replies to
    /// the client after the last.
    pub(super) fn advance_split(&mut self, state: &mut ServerState) {
        let Some(mut running) = self.split.take() else { return };
        let split = &mut running.0;
        self.publish_collected(state, split);
        while !state.core.budget().is_spent()
            && self.has_room_for_part(state, split.in_flight())
            && let Some((number, kind, part)) = split.poll()
        {
            state
                .core
                .budget()
                .add(WorkBudget::REQUEST * part.request_count() + part.memory_bytes());
            if matches!(kind, PartKind::Atomic | PartKind::Key) {
                state.report_progress();
            }
            if let Some(reply) = self.start_part(state, number, kind, part) {
                split.on_reply(number, PartOutcome::Reply, &reply);
                self.publish_collected(state, split);
            }
            if split.reply_bytes() > state.settings.output_limit {
                split.discard_replies();
                state.counters.output_disconnects += 1;
                self.abort(state.now);
            }
        }
        if split.is_complete() {
            self.publish_collected(state, split);
            let sequence = self.barrier.expect("later requests wait for the transaction");
            self.barrier = None;
            let (start, bytes) =
                self.replies.deliver_chunks(sequence, vec![running.0.into_reply()]);
            state.record_completion(start, bytes, &self.client);
        } else {
            self.split = Some(running);
        }
    }

    fn publish_collected(&mut self, state: &mut ServerState, split: &mut Split) {
        while let Some(entries) = split.poll_messages() {
            self.publish_entries(state, &entries);
        }
    }

    /// Applies the limits of a pipeline. One part may always run, so that the transaction waits only
    /// for its own replies.
    fn has_room_for_part(&self, state: &ServerState, in_flight: InFlight) -> bool {
        in_flight.part_count == 0
            || (in_flight.part_count < self.window
                && in_flight.collection_count < COLLECTION_READ_COUNT_MAX
                && state.value_bytes_max(in_flight.value_count) < state.settings.output_limit
                && !state.is_full())
    }

    /// Returns the reply, unless it will arrive through [`Session::deliver_unqueued`].
    fn start_part(
        &mut self,
        state: &mut ServerState,
        number: usize,
        kind: PartKind,
        part: Transaction,
    ) -> Option<Vec<u8>> {
        let reply_slot = self.reply_slot(FIRST_PART + number as u64);
        if kind == PartKind::Atomic {
            if state.is_replicated() && part.keys().next().is_some() {
                self.send_to_leader(state, &part, reply_slot);
            } else {
                state.core.begin(part, reply_slot);
            }
            return None;
        }
        let (command, args) = (part.command(0), part.args(0));
        // A user that has been deleted since EXEC must not create itself again.
        let is_permitted = !command.has(Flag::Admin)
            || (self.phase == Phase::Serving
                && self.refresh_user(state)
                && self.client.user.check(command, &args).is_ok());
        match kind {
            _ if !is_permitted => {
                return Some(b"-NOPERM the connection may no longer run this command\r\n".to_vec());
            }
            PartKind::Session => {
                let started_at = std::time::Instant::now();
                let reply = self.run_queued_keyless(state, command, &args);
                state.core.budget().add_time(started_at.elapsed());
                return Some(reply);
            }
            PartKind::Task => self.spawn_task(state, command, &args, reply_slot),
            PartKind::Key | PartKind::Atomic => {
                let token = state.token_key().token(args[command.keys.first]);
                let args = if matches!(command.run, Run::PerKey(_)) { &args[1..] } else { &args };
                let header = self.header(command, token);
                state.core.forward_or_queue(header, args, ReplyTo::Client(reply_slot));
            }
        }
        None
    }

    /// Returns the size of the replies that the split transaction has collected, in bytes.
    pub(in crate::server) fn split_bytes(&self) -> usize {
        self.split.as_ref().map_or(0, |it| it.0.reply_bytes())
    }
}
