//! Drives the [`Split`] transaction of a session. Later requests wait for its reply.

use gridkv_core::account::WorkBudget;
use gridkv_core::exec::transaction::Transaction;
use gridkv_core::exec::{Run, text};
use gridkv_core::machine::Submission;
use gridkv_core::reply_to::{PartOutcome, ReplyTo};
use gridkv_core::resp::failure::Failure;
use gridkv_core::transaction::split::{InFlight, PartKind, Split};

use super::{COLLECTION_READ_COUNT_MAX, Session};
use crate::server::blocked_state::FIRST_PART;
use crate::server::held_state::RunningSplit;
use crate::server::state::ServerState;

/// Counts the command of a part as failed, unless the executor has done so.
pub(super) fn count_failure(
    state: &mut ServerState,
    split: &Split,
    number: usize,
    has_failed: bool,
) {
    if let Some(command) = split.plain_command(number).filter(|_| has_failed) {
        state.recorder.requests.count_nested(command, 0, 1);
    }
}

impl Session {
    /// Starts a transaction that the executor cannot run as a whole.
    pub(super) fn run_split(&mut self, state: &mut ServerState, mut transaction: Transaction) {
        self.attribute(&mut transaction);
        let mut split = Split::new(&transaction, state.cluster_key());
        if self.is_muted() {
            split.discard_replies();
        }
        self.defer_barrier(state, &[]);
        let _charge = state.client_memory.total.charge(transaction.memory_bytes());
        self.split = Some(Box::new(RunningSplit {
            split,
            users_version: self.client.users_version,
            _charge,
        }));
        self.advance_split(state);
    }

    /// Starts parts until they have to wait for replies or the work budget is exhausted. Replies to
    /// the client after the last.
    pub(super) fn advance_split(&mut self, state: &mut ServerState) {
        let Some(mut running) = self.split.take() else { return };
        let RunningSplit { split, users_version, .. } = &mut *running;
        self.publish_collected(state, split);
        while !state.core.budget().is_spent()
            && !state.awaits_users
            && self.has_room_for_part(state, split.in_flight())
            && let Some((number, kind, mut part)) = split.poll()
        {
            state
                .core
                .budget()
                .add(WorkBudget::REQUEST * part.request_count() + part.memory_bytes());
            if matches!(kind, PartKind::Atomic | PartKind::Key) {
                state.report_progress();
            }
            if state.shared.users.version() != *users_version
                && let Err(failure) = self.authorize_part(state, &mut part)
            {
                split.on_reply(number, PartOutcome::Failed, failure.to_string().as_bytes());
            } else if let Some(reply) = self.start_part(state, number, kind, part) {
                count_failure(state, split, number, reply.starts_with(b"-"));
                split.on_reply(number, PartOutcome::Reply, &reply);
                self.publish_collected(state, split);
            }
            if split.reply_bytes() > state.reply_bytes_max() {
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
                self.replies.deliver_chunks(sequence, vec![running.split.into_reply()]);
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

    /// Checks a part against the current users. The earlier parts can take any time, so a client could
    /// otherwise postpone requests until after the loss of its permissions.
    #[cold]
    fn authorize_part(
        &mut self,
        state: &ServerState,
        part: &mut Transaction,
    ) -> Result<(), Failure> {
        self.reauthorize(state, part)?;
        // Only a transaction has a place for the error of a denied request.
        match part.reply(0).filter(|_| !part.is_multi()) {
            Some(error) => Err(Failure::text(text(error[1..].trim_ascii_end()))),
            None => Ok(()),
        }
    }

    /// Returns the reply, unless it will arrive through [`Session::deliver_unqueued`].
    fn start_part(
        &mut self,
        state: &mut ServerState,
        number: usize,
        kind: PartKind,
        part: Transaction,
    ) -> Option<Vec<u8>> {
        let reply_position = self.reply_position(FIRST_PART + number as u64);
        if kind == PartKind::Atomic {
            if state.is_replicated() && part.keys().next().is_some() {
                self.send_to_leader(state, &part, reply_position);
            } else {
                state.core.submit(Submission::Transaction(part, reply_position));
            }
            return None;
        }
        let (command, args) = (part.command(0), part.args(0));
        match kind {
            PartKind::Session => {
                let started_at = std::time::Instant::now();
                let reply = self.run_queued_keyless(state, command, &args);
                state.core.budget().add_time(started_at.elapsed());
                return Some(reply);
            }
            PartKind::Task => {
                state.audit(&self.client, command, &args);
                self.spawn_task(state, command, &args, reply_position);
            }
            PartKind::Key | PartKind::Atomic => {
                let token = state.token_key().token(args[command.keys.first]);
                let args = if matches!(command.run, Run::PerKey(_)) { &args[1..] } else { &args };
                let header = self.header(command, token);
                self.client.record_request(state, &header);
                state.core.submit(Submission::Key {
                    header,
                    args,
                    reply_to: ReplyTo::Client(reply_position),
                });
            }
        }
        None
    }

    /// Returns true if there is a split transaction, and it need not wait for the current users.
    pub(in crate::server) const fn can_resume_split(&self, state: &ServerState) -> bool {
        self.split.is_some() && !state.awaits_users
    }

    /// Returns the size of the replies that the split transaction has collected, in bytes.
    pub(in crate::server) fn split_bytes(&self) -> usize {
        self.split.as_ref().map_or(0, |it| it.split.reply_bytes())
    }
}
