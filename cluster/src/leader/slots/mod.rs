//! The state machine of a core's slots. Comments cite the [rules](super). For each of its slots, the
//! core plays up to three roles:
//!
//! ```text
//!   clients -> origin --Forward--> leader --Prepare, Accept, Confirm, Fetch--> acceptor -> store
//!                     <---Done----        <--------------- votes -------------
//! ```
//!
//! - `origin`: queues this core's requests, finds the leader and learns their outcome
//! - `election`: starts and ends a term
//! - `takeover`: holds elections in the background after a restart or a failover
//! - `execute`, `propose`: run the waiting commands, and turn their effects into a round
//! - `rounds`: collects votes and completes rounds
//! - `progress`: keeps the origins from timing out while the leader works
//! - `renewal`: renews the leases that other threads use
//! - `acceptor`: votes, and maintains the head
//! - `sharing`, `shared_head`: what these roles do differently for a cohort of slots
//! - `parts`: stores, fetches and applies a large batch in steps
//! - `transfer`: sends long commands and replies in pieces, and omits what their receiver already has
//! - `events`: the entry points and timers
//! - `invariants`: what must hold after each event
//! - `outbox`: packs the messages for each peer
//!
//! A driver passes each [`Event`] to [`Slots::handle`], with a [`Host`] that stores the records and
//! runs the commands. It then sends the envelopes of the [`Outbox`].
//!
//! Every step that can wait for the disk or for parts is restartable. Meanwhile, the slot's messages queue up.

mod acceptor;
mod election;
mod events;
mod execute;
mod host;
mod invariants;
mod origin;
mod outbox;
mod parts;
mod progress;
mod propose;
mod renewal;
mod rounds;
mod shared_head;
mod sharing;
mod state;
mod takeover;
#[cfg(test)]
mod tests;
mod transfer;

pub use self::events::{Event, Node};
pub use self::host::{
    Attempt, Current, Effects, Failure, Host, KeyList, LargeWrite, LongReply, Ran, Request, Step,
    Store, SyncPoint, Writes,
};
pub use self::outbox::{Address, ENVELOPE_BYTES, ENVELOPE_ID, Outbox, Sender};
pub use self::state::{Lane, Slots};

use std::time::Duration;

use self::state::{SlotRequests, SlotState};
use self::transfer::Pull;
use crate::leader::{Decline, Instance, LeaderBatch, Lease, Message};
use crate::model::archive::Packed;
use crate::quorum::{OpError, RecordError, View};
use crate::topology::replica_set::ReplicaSet;
use crate::wire::message::Reason;
use crate::{NodeId, Now, Slot, probe};

/// The size of the batches that may wait for the stores of a core, in [pieces](Host::piece_bytes).
const BACKLOG_PIECE_COUNT_MAX: usize = 32;

/// One slot or cohort and its surroundings, for the duration of one event.
struct SlotDriver<'a, H: Host> {
    now: Now,
    /// For a cohort, its lowest slot.
    slot: Slot,
    is_shared: bool,
    view: &'a View,
    replicas: &'a ReplicaSet,
    /// Zero, which is no replica, if this node is not a member.
    local: NodeId,
    state: &'a mut SlotState<H::Request>,
    work: &'a mut SlotRequests<H::Request>,
    slots: &'a mut Slots<H::Request>,
    node: Node<'a>,
    host: &'a mut H,
}

impl<H: Host> SlotDriver<'_, H> {
    const fn instance(&self) -> Instance {
        Instance { slot: self.slot, is_shared: self.is_shared }
    }

    /// Grants or revokes linearizable reads by other threads (R1). A cohort has no lease.
    fn share_lease(&mut self, lease: Option<Lease>) {
        if !self.is_shared {
            self.host.share_lease(lease.filter(|it| it.is_valid(self.now)));
        }
    }

    /// Handles a message, or queues it while the slot waits.
    fn receive(&mut self, sender: Sender, id: u64, message: &Message<'_>) {
        self.record_answer(sender.node, id, message);
        let is_for_round = || self.work.round.as_ref().is_some_and(|it| it.votes.id == id);
        match *message {
            Message::Forward(group) => self.on_forward(sender, id, &group, None),
            Message::Done { .. } => self.on_done(sender, id, message, Vec::new()),
            Message::Declined { reason, is_in_doubt } => {
                self.on_declined(sender.node, id, reason, is_in_doubt);
            }
            Message::Working if is_for_round() => self.on_progress(0),
            Message::Extended { patience_ms, .. } if is_for_round() => {
                self.extend_patience(Duration::from_millis(patience_ms.into()));
            }
            Message::Working => {}
            Message::Extended { deadline, patience_ms } => {
                let patience = Duration::from_millis(patience_ms.into());
                self.on_working(sender.node, id, deadline, patience);
            }
            Message::Abridged(abridgment) => self.on_abridged(sender, id, abridgment),
            Message::Offer { transfer, bytes } => self.on_offer(sender, id, transfer, bytes),
            Message::Pull { transfer, index } => {
                self.queue_pull(Pull { sender, id, transfer, index });
            }
            Message::Piece { transfer, index, bytes, message } => {
                self.on_part(transfer, index, bytes);
                self.on_piece(transfer, index, bytes, message);
            }
            Message::Accept { batch: LeaderBatch { parts: Some(_), .. }, .. }
                if self.is_backlog_full() =>
            {
                self.postpone(sender, id);
            }
            _ if self.work.is_waiting() || !self.try_handle(sender, id, message) => {
                let has_records = matches!(
                    message,
                    Message::Accept { .. } | Message::Confirm { .. } | Message::Merge(_)
                );
                if has_records && self.is_backlog_full() {
                    self.postpone(sender, id);
                } else if !self.work.disk.park(sender, id, message) {
                    self.slots.has_dropped_batch |= has_records;
                }
                self.preempt_fetch(message);
            }
            _ => {}
        }
    }

    /// Returns true if this core is so far behind its leaders that it takes no further records that it
    /// cannot store at once. They need not wait for it, so nothing else would limit its memory.
    fn is_backlog_full(&mut self) -> bool {
        self.slots.backlog_bytes + self.work.disk.parked_bytes
            > BACKLOG_PIECE_COUNT_MAX * self.host.piece_bytes()
    }

    /// Has the sender repeat its request, if it needs the response.
    fn postpone(&mut self, sender: Sender, id: u64) {
        probe!(true, "a replica with a backlog postpones a batch");
        self.slots.has_dropped_batch = true;
        self.send(sender.reply_to, id, &Message::Refused(Reason::Frozen));
    }

    /// Handles a request to the acceptor, or its response. Returns false if it has to wait.
    fn try_handle(&mut self, sender: Sender, id: u64, message: &Message<'_>) -> bool {
        let result = match *message {
            Message::Prepare(_)
            | Message::PrepareFirst { .. }
            | Message::Accept { .. }
            | Message::Commit(_)
            | Message::Confirm { .. }
            | Message::Fetch { .. }
            | Message::Merge(_) => {
                self.on_request(sender, id, message).map_err(|error| (error, true))
            }
            _ => self.on_response(sender.node, id, message).map_err(|error| (error, false)),
        };
        let Err((error, is_request)) = result else { return true };
        match self.wait_or_refuse(error) {
            None => return false,
            Some(_) if matches!(message, Message::Commit(_)) => {}
            Some(reason) if is_request => {
                if let Message::Accept { batch, .. } = message {
                    // The parts of a large batch are refused if they do not arrive.
                    self.slots.has_dropped_batch |=
                        batch.parts.is_some() || OpError::Refused(reason).is_lack_of_space();
                }
                self.send(sender.reply_to, id, &Message::Refused(reason));
            }
            Some(reason) => self.resign(Decline::Failed(OpError::Refused(reason))),
        }
        true
    }

    /// Handles the queued messages, as far as they no longer have to wait.
    fn resume_parked(&mut self) {
        self.store_fetched_parts();
        while !self.work.is_waiting()
            && let Some((sender, id, bytes)) = self.work.disk.parked.pop_front()
        {
            let message = Message::unpack(&mut &bytes[..]).expect("the message was validated");
            if self.try_handle(sender, id, &message) {
                self.work.disk.parked_bytes -= bytes.len();
            } else {
                self.work.disk.parked.push_front((sender, id, bytes));
            }
            self.check_term();
        }
    }

    fn send(&mut self, to: Address, id: u64, message: &Message<'_>) {
        self.slots.outbox.push(to, self.instance(), id, message);
    }

    /// Makes the slot wait for parts or a busy store. Returns the reason if the step has failed instead.
    fn wait_or_refuse(&mut self, error: RecordError) -> Option<Reason> {
        if self.work.is_fetching() { None } else { self.wait_for_store(error) }
    }

    fn wait_for_store(&mut self, error: RecordError) -> Option<Reason> {
        let reason = match error {
            RecordError::Refused(reason) => reason,
            RecordError::Busy if std::mem::take(&mut self.work.disk.has_failed) => Reason::Failed,
            RecordError::Busy => {
                self.work.disk.id = self.node.coordinator.allocate_id();
                self.work.disk.pending_count += self.host.start_waits();
                assert!(self.work.disk.is_waiting(), "a busy store says what to wait for");
                return None;
            }
        };
        self.host.discard_waits();
        Some(reason)
    }

    /// Does everything that has become possible.
    fn advance(&mut self) {
        self.serve_pulls();
        self.resume_parked();
        self.check_term();
        while !self.work.is_idle() {
            self.advance_origin();
            if self.work.is_waiting() {
                if self.redirect_while_busy() {
                    continue;
                }
                break;
            }
            let result = match &self.state.leader {
                Some(_) if self.work.round.is_some() => self.advance_round(),
                _ if self.work.groups.is_empty() => break,
                Some(_) => self.start_batch(),
                None if self.is_shared => self.start_shared_term(),
                None => self.redirect_or_campaign(),
            };
            match result {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => {
                    if let Some(reason) = self.wait_or_refuse(error) {
                        self.resign(Decline::Failed(OpError::Refused(reason)));
                    }
                }
            }
        }
        self.work.fetch.take_if(|it| it.error.is_some());
        self.announce_commit();
        // After a failure, the next maintenance tries again.
        if self.state.sharing.has_ended && !self.work.is_waiting() && self.detach_all().is_err() {
            self.host.discard_waits();
        }
    }
}
