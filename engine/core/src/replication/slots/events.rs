//! The entry points of the slots: requests, messages, timers and the stores.

use std::rc::Rc;
use std::time::Duration;

use arrayvec::ArrayVec;
use gridkv_cluster::anti_entropy::TokenRange;
use gridkv_cluster::leader::{Decline, Head, HeadState, Message};
use gridkv_cluster::model::mutation;
use gridkv_cluster::quorum::{OpError, OpId, admit_anti_entropy};
use gridkv_cluster::wire::anti_entropy::{ComparisonRequest, ReplyWriter, first_token};
use gridkv_cluster::wire::codec::{List, Packed, pack_all};
use gridkv_cluster::wire::message::{
    DecodeError, Leadership, PeerRequest, PeerRequestKind, Reason, Reply, ReplyKind, carrier,
};
use gridkv_cluster::{Instant, Mutation, NodeId, Now, Slot, Timestamp, Token, probe};
use gridkv_storage::prefetch;
use rkyv::util::AlignedVec;

use super::SlotDriver;
use super::outbox::{Address, ENVELOPE_BYTES, ENVELOPE_ID, Sender};
use super::state::{SlotRequest, SlotRequests, SlotState};
use crate::account::WorkBudget;
use crate::replication::{PeerShard, Replication, ReplicationOutput};
use crate::shard::Shards;
use crate::wait::Wait;

/// Interval between checks of the timeouts of slots with work in flight.
const TICK_INTERVAL: Duration = Duration::from_millis(10);
/// Interval between visits of the heads that need maintenance.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(250);
/// Time for which a node is not asked to lead after it has failed to. Longer than a link takes to
/// fail.
const AVOIDANCE_PERIOD: Duration = Duration::from_secs(5);
const SPARE_WORK_COUNT_MAX: usize = 1_024;
/// The number of slots whose state and records are prefetched together.
const PREFETCH_COUNT: usize = 16;

impl SlotState {
    const fn needs_maintenance(&self) -> bool {
        self.is_dirty || self.head.unsettled_since().is_some() || self.head.is_large()
    }
}

impl Replication {
    /// Returns true if every batch that this core had accepted by `time` is known to be committed
    /// and applied, or never to commit. That takes one round trip, or about a second after the
    /// failure of a leader, and requires a majority of each slot's replicas.
    pub fn is_settled(&self, time: Instant) -> bool {
        self.slots.unsettled().all(|head| head.unsettled_since() > Some(time))
    }

    /// Keeps later writes from displacing parts of the batches up to the `cut` of a snapshot.
    pub const fn announce_cut(&mut self, cut: Timestamp) {
        self.slots.snapshot_cut = cut;
    }

    /// Returns the records of the open batches. They may have been acknowledged, although the stores
    /// do not have them yet.
    pub fn pending_records(&self) -> impl Iterator<Item = (Token, Mutation<'_>)> {
        self.slots.unsettled().flat_map(|head| head.records())
    }

    /// Returns the head of a slot of this core, if it has one.
    pub fn head(&self, slot: Slot) -> Option<&Head> {
        self.slots.get(slot).map(|state| &state.head)
    }

    /// Returns the number of slots that this core leads. Takes time linear in the number of slots.
    pub fn led_slot_count(&self) -> usize {
        Slot::all().filter(|slot| self.leads(slot.first())).count()
    }

    /// Returns true if this core is the serving leader of the token's slot.
    pub(crate) fn leads(&self, token: Token) -> bool {
        let Some(view) = self.coordinator.view() else { return false };
        matches!(self.slots.status(view, token).leadership, Leadership::Serving(..))
    }

    /// Takes the heads from freshly opened stores. Returns false if one of them is invalid.
    pub(in crate::replication) fn load_heads(&mut self, shards: &mut Shards) -> bool {
        let heads: Vec<_> = shards.iter_mut().flat_map(|it| it.store_mut().take_heads()).collect();
        let mut are_valid = true;
        for (slot, bytes) in heads {
            let Some(head) = HeadState::unpack(&mut &bytes[..]) else {
                are_valid = false;
                continue;
            };
            let records =
                head.batch.records.iter().map(|it| (shards.token_key().token(it.key), it));
            let mut state = Box::<SlotState>::default();
            state.head.install(Instant::ZERO, &head, &records.collect::<Vec<_>>());
            if !head.batch.records.is_empty() {
                self.advance_clock(head.batch.time);
            }
            *self.slots.entry(slot) = Some(state);
        }
        are_valid
    }

    /// Has every head checked against a new placement.
    pub(in crate::replication) fn watch_all_heads(&mut self, now: Now) {
        for (slot, state) in Slot::all().zip(&self.slots.table) {
            if state.is_some() {
                self.slots.watched.insert(slot, || now.at);
            }
        }
    }

    /// Passes an event to a slot of this core, and then advances the slot.
    #[inline]
    fn with_slot(
        &mut self,
        now: Now,
        shards: &mut Shards,
        slot: Slot,
        event: impl FnOnce(&mut SlotDriver<'_>),
    ) {
        let view = Rc::clone(self.coordinator.view().expect("slots are used only with a view"));
        let mut state = self.slots.entry(slot).take().unwrap_or_default();
        let mut work = state.work.take().or_else(|| self.slots.spare.pop()).unwrap_or_default();
        let (replicas, local) =
            (view.placement.replica_set(slot.first()), view.local.unwrap_or_default());
        let mut driver = SlotDriver {
            now,
            slot,
            view: &view,
            replicas,
            local,
            state: &mut state,
            work: &mut work,
            node: self,
            shards,
        };
        driver.check_term();
        event(&mut driver);
        driver.advance();
        if state.needs_maintenance() {
            self.slots.watched.insert(slot, || now.at + MAINTENANCE_INTERVAL);
        } else if replicas.nodes().contains(&local) {
            self.slots.watched.remove(slot);
        }
        self.put_back(now, shards, slot, state, work);
    }

    fn put_back(
        &mut self,
        now: Now,
        shards: &mut Shards,
        slot: Slot,
        mut state: Box<SlotState>,
        mut work: Box<SlotRequests>,
    ) {
        // A step that has failed may have left a hold behind.
        shards.store(slot.first()).take_hold();
        if !work.disk.tickets.is_empty() && !work.disk.is_waiting() {
            work.disk.has_failed = false;
            work.disk.tickets.drain(..).for_each(|ticket| shards.release(ticket));
        }
        work.is_runnable = false;
        if work.is_idle() {
            self.slots.active.remove(slot);
            if self.slots.spare.len() < SPARE_WORK_COUNT_MAX {
                work.reset();
                self.slots.spare.push(work);
            }
        } else {
            state.work = Some(work);
            self.slots.active.insert(slot, || now.at + TICK_INTERVAL);
        }
        *self.slots.entry(slot) = Some(state);
    }

    /// Returns the work of a slot, which is advanced after all queued requests have been submitted.
    fn schedule_slot(&mut self, slot: Slot) -> &mut SlotRequests {
        let mut state = self.slots.entry(slot).take().unwrap_or_default();
        let mut work = state.work.take().or_else(|| self.slots.spare.pop()).unwrap_or_default();
        if !std::mem::replace(&mut work.is_runnable, true) {
            self.slots.runnable.push_back(slot);
        }
        self.slots.entry(slot).insert(state).work.insert(work)
    }

    pub(in crate::replication) fn submit_to_leader(&mut self, request: SlotRequest) {
        self.schedule_slot(request.request.token().slot()).origin.requests.push_back(request);
    }

    /// Finds a serving leader for the plain write `op`.
    pub(in crate::replication) fn find_leader(&mut self, now: Now, op: OpId, token: Token) {
        probe!(true, "a plain write needs a leader");
        let origin = &mut self.schedule_slot(token.slot()).origin;
        origin.plain_writes.push(op);
        origin.sync_requested_at.get_or_insert(now.at);
    }

    pub(in crate::replication) fn avoid_leader(&mut self, now: Now, node: NodeId) {
        self.slots.has_avoided_changed |=
            self.slots.avoided.insert(node, now.at + AVOIDANCE_PERIOD).is_none();
    }

    /// Starts an event loop iteration: renews the work budget and ends expired avoidances.
    pub(in crate::replication) fn start_slot_iteration(&mut self, now: Now) {
        self.slots.spent = 0;
        self.slots.runnable.extend(self.slots.deferred.drain(..));
        let count = self.slots.avoided.len();
        self.slots.avoided.retain(|node, until| {
            let is_reachable =
                || self.coordinator.view().is_some_and(|it| it.reachable.contains(node));
            if *until <= now.at && is_reachable() && self.coordinator.is_slow(*node) {
                *until = now.at + AVOIDANCE_PERIOD;
            }
            *until > now.at
        });
        self.slots.has_avoided_changed |= self.slots.avoided.len() < count;
    }

    /// Makes the active slots react to a new view at once.
    pub(in crate::replication) fn expedite_slots(&mut self, now: Now) {
        self.slots.active.due_at = self.slots.active.due_at.map(|_| now.at);
    }

    /// Does one piece of pending work. Returns false if there was none.
    pub(in crate::replication) fn advance_slots(&mut self, now: Now, shards: &mut Shards) -> bool {
        if self.slots.has_avoided_changed {
            // Anti-entropy must have no outputs left when it receives the view.
            if !self.advance_anti_entropy(now, shards) {
                self.slots.has_avoided_changed = false;
                self.refresh_view(now);
            }
        } else if let Some((op, result)) = self.slots.found_leaders.pop() {
            self.coordinator.on_leader_found(now, op, result);
        } else if let Some(slots) = self.slots.active.take_due(now.at) {
            slots.into_iter().for_each(|slot| self.tick_slot(now, shards, slot));
        } else if !self.slots.runnable.is_empty() {
            while let Some(slot) = self.slots.runnable.pop_front() {
                if self.slots.runnable.len().is_multiple_of(PREFETCH_COUNT) {
                    self.prefetch_slots(
                        shards,
                        self.slots.runnable.iter().copied().take(PREFETCH_COUNT),
                    );
                }
                self.with_slot(now, shards, slot, |_| {});
            }
        } else if let Some(slots) = self.slots.watched.take_due(now.at) {
            slots.into_iter().for_each(|slot| self.maintain_slot(now, shards, slot));
        } else if let Some(&renewal) = self.slots.renewals.front()
            && renewal.due_at <= now.at
            && self.slots.spent < WorkBudget::PER_ITERATION
        {
            self.slots.renewals.pop_front();
            if self.slots.get(renewal.slot).is_some() {
                self.with_slot(now, shards, renewal.slot, |driver| driver.renew(renewal.lease));
            }
        } else if let Some((to, bytes)) = self.slots.outbox.pop() {
            self.deliver_envelope(now, shards, to, &bytes);
            self.slots.outbox.recycle(bytes);
        } else {
            self.slots.clock_check = None;
            return false;
        }
        true
    }

    /// Prefetches what a new request needs to know about its slot.
    #[inline]
    pub(in crate::replication) fn prefetch_slot(&self, token: Token) {
        self.slots.get(token.slot()).into_iter().for_each(prefetch);
    }

    /// Prefetches the state of up to [`PREFETCH_COUNT`] slots, their first requests, and the records
    /// that their open batches replace. Each pass follows the pointers that the previous one loaded.
    fn prefetch_slots(&self, shards: &Shards, slots: impl Iterator<Item = Slot>) {
        let Some(view) = self.coordinator.view() else { return };
        let mut states = ArrayVec::<_, PREFETCH_COUNT>::new();
        for slot in slots {
            prefetch(view.placement.replica_set(slot.first()));
            states.extend(self.slots.get(slot));
        }
        states.iter().copied().for_each(prefetch);
        let mut tokens = ArrayVec::<_, PREFETCH_COUNT>::new();
        for state in &states {
            prefetch(state.head.buffer());
            state.leader.as_deref().into_iter().for_each(prefetch);
            state.work.as_deref().into_iter().for_each(prefetch);
            tokens.extend(state.head.tokens().next());
        }
        let work = states.iter().filter_map(|state| state.work.as_deref());
        for work in work.clone() {
            work.groups.front().into_iter().for_each(prefetch);
            work.origin.requests.front().into_iter().for_each(prefetch);
        }
        shards.prefetch(&tokens);
        work.filter_map(|it| it.origin.requests.front()).for_each(|it| it.request.prefetch());
    }

    fn tick_slot(&mut self, now: Now, shards: &mut Shards, slot: Slot) {
        let Some(state) = self.slots.entry(slot) else { return };
        if state.work.is_some() {
            self.with_slot(now, shards, slot, |driver| {
                driver.work.reservation.take_if(|(_, until)| *until <= now.at);
                driver.repeat_progress();
                driver.check_origin_timeouts();
                driver.send_round(true);
            });
        }
    }

    fn maintain_slot(&mut self, now: Now, shards: &mut Shards, slot: Slot) {
        let is_replica = self.coordinator.view().is_some_and(|it| it.is_replica(slot.first()));
        if let Some(state) = self.slots.entry(slot)
            && is_replica
            && !state.needs_maintenance()
        {
            return;
        }

        self.with_slot(now, shards, slot, |driver| {
            match driver.maintain_head() {
                Ok(()) => {}
                // The next visit tries again.
                Err(_) => driver.shard().store().discard_waits(),
            }
        });
    }

    fn deliver_envelope(&mut self, now: Now, shards: &mut Shards, to: Address, mut bytes: &[u8]) {
        match to {
            Address::Local => {
                let sender = Sender { node: self.local_node().unwrap_or_default(), reply_to: to };
                self.on_envelope(now, shards, sender, bytes).expect("a local envelope is valid");
            }
            Address::AntiEntropy => {
                while let Some((_, id, response)) = unpack_entry(&mut bytes) {
                    let kind = match response {
                        Message::Refused(reason) => ReplyKind::Refused { epoch: 0, reason },
                        _ => {
                            ReplyKind::Written { replaced: false, leadership: Leadership::Unknown }
                        }
                    };
                    self.local_replies.push_back((Reply::new(id, kind), None));
                }
            }
            Address::Peer(node, shard) => {
                let Some(member) = self.state.as_ref().and_then(|it| it.topology.by_node(node))
                else {
                    return;
                };
                let to = PeerShard { node, address: member.address, shard };
                let request =
                    PeerRequest { id: ENVELOPE_ID, epoch: 0, kind: PeerRequestKind::Slots };
                let mutation = Rc::new(mutation::encode(&carrier(&[], bytes)));
                self.outputs.push_back(ReplicationOutput::PeerRequest { to, request, mutation });
            }
            Address::Link(link) => {
                let (reply, record) = (
                    Reply::new(ENVELOPE_ID, ReplyKind::Slots),
                    Some(mutation::encode(&carrier(&[], bytes))),
                );
                self.outputs.push_back(ReplicationOutput::PeerReply { link, reply, record });
            }
        }
    }

    /// Handles the messages in an envelope. If one is invalid, others may be dropped as well.
    pub(in crate::replication) fn on_envelope(
        &mut self,
        now: Now,
        shards: &mut Shards,
        sender: Sender,
        mut bytes: &[u8],
    ) -> Result<(), DecodeError> {
        let mut needs_sample = sender.reply_to != Address::Local;
        let mut entries = ArrayVec::<_, PREFETCH_COUNT>::new();
        while !bytes.is_empty() {
            entries.clear();
            while !bytes.is_empty() && !entries.is_full() {
                let (slot, id, message) = unpack_entry(&mut bytes).ok_or(DecodeError)?;
                if matches!(
                    message,
                    Message::Accepted
                        | Message::Confirmed { .. }
                        | Message::Promised(_)
                        | Message::Refused(_)
                ) && std::mem::take(&mut needs_sample)
                {
                    self.sample_voter(now, sender.node, id);
                }
                if !matches!(message, Message::Accepted)
                    || !self.coordinator.absorb_vote(sender.node, id)
                {
                    entries.push((slot, id, message));
                }
            }
            self.prefetch_slots(shards, entries.iter().map(|(slot, ..)| *slot));
            for &(slot, id, ref message) in &entries {
                self.on_slot_message(now, shards, sender, slot, id, message);
            }
        }
        Ok(())
    }

    /// Measures the round trip of a vote, and avoids its sender as a leader if it is slow.
    fn sample_voter(&mut self, now: Now, node: NodeId, id: u64) {
        self.coordinator.sample_response(now, node, id);
        // After a pause of this process, every reply seems slow.
        if self.coordinator.is_slow(node) && now.at > self.resumed_at + self.config.request_timeout
        {
            self.avoid_leader(now, node);
        }
    }

    fn on_slot_message(
        &mut self,
        now: Now,
        shards: &mut Shards,
        sender: Sender,
        slot: Slot,
        id: u64,
        message: &Message<'_>,
    ) {
        if let Message::Accessed(tokens) = message {
            for token in tokens.iter().map(Token) {
                if shards.owns(token) {
                    shards.shard(token).store_mut().record_access(token, now.wall);
                }
            }
            return;
        }
        if self.coordinator.view().is_some() && shards.owns(slot.first()) {
            self.with_slot(now, shards, slot, |driver| driver.receive(sender, id, message));
            return;
        }
        // One of the two nodes has an outdated topology.
        let rejection = match message {
            Message::Forward(_) => Message::Declined {
                reason: Decline::Failed(OpError::Refused(Reason::Epoch)),
                is_in_doubt: false,
            },
            Message::Prepare(_)
            | Message::Accept { .. }
            | Message::Confirm { .. }
            | Message::Fetch { .. } => Message::Refused(Reason::Epoch),
            _ => return,
        };
        self.slots.outbox.push(sender.reply_to, slot, id, &rejection);
    }

    /// Reports reads to all responsive replicas of their keys, for their eviction policies.
    pub(in crate::replication) fn report_reads(&mut self, tokens: &[Token]) {
        let Some(view) = self.coordinator.view() else { return };
        let mut reports = Vec::<(Address, Slot, Vec<u8>)>::new();
        for token in tokens {
            for node in view.placement.replicas(*token).iter().filter(|it| view.is_responsive(**it))
            {
                let to = Address::of_replica(view, *node, token.slot());
                let index = reports.iter().position(|it| it.0 == to).unwrap_or_else(|| {
                    reports.push((to, token.slot(), Vec::new()));
                    reports.len() - 1
                });
                token.0.pack(&mut reports[index].2);
            }
        }
        for (to, slot, bytes) in reports {
            self.slots.outbox.push(to, slot, 0, &Message::Accessed(List::new(&bytes)));
        }
    }

    /// Handles the loss of messages to or from `node`.
    pub(in crate::replication) fn on_slot_messages_lost(
        &mut self,
        now: Now,
        shards: &mut Shards,
        node: NodeId,
    ) {
        for slot in self.slots.active.iter().collect::<Vec<_>>() {
            self.with_slot(now, shards, slot, |driver| {
                driver.work.round.iter_mut().for_each(|round| round.votes.on_lost(node));
                driver.give_up_on(node);
            });
        }
    }

    /// Handles a store ticket that has become ready. Returns true if a slot was waiting for it.
    pub(in crate::replication) fn resume_slot(
        &mut self,
        now: Now,
        shards: &mut Shards,
        wait: Wait,
        has_failed: bool,
    ) -> bool {
        let Some(slot) = self.slots.waits.remove(&wait) else { return false };
        self.with_slot(now, shards, slot, |driver| {
            let disk = &mut driver.work.disk;
            disk.tickets.push(wait);
            disk.has_failed |= has_failed;
            disk.pending_count -= 1;
            let parked =
                if disk.is_waiting() { Vec::new() } else { std::mem::take(&mut disk.parked) };
            for (sender, id, bytes) in parked {
                driver.receive(
                    sender,
                    id,
                    &Message::unpack(&mut &bytes[..]).expect("the message was validated"),
                );
                driver.check_term();
            }
        });
        true
    }

    /// Releases the votes that have become durable. Returns true if there were any.
    pub(in crate::replication) fn release_votes(&mut self, shards: &Shards) -> bool {
        self.slots.outbox.release(|hold| shards.hold_state(hold))
    }

    /// Returns the time until which an earlier process of this node may have granted leases.
    pub(super) fn forgotten_leases_expire_at(&self) -> Instant {
        let started_at = self.started_at.filter(|_| self.config.has_read_leases);
        started_at.map_or(Instant::ZERO, |at| at + self.config.drift_max)
    }

    /// Builds the reply to a peer's request for the heads in a range (M2).
    pub(in crate::replication) fn serve_heads(
        &self,
        now: Now,
        shards: &Shards,
        request: PeerRequest,
        query: &Mutation<'_>,
    ) -> Result<(ReplyKind, AlignedVec), ReplyKind> {
        let refused = |reason| ReplyKind::Refused { epoch: request.epoch, reason };
        let TokenRange { first, last } =
            ComparisonRequest::decode(query).map_err(|_| refused(Reason::Failed))?.range;
        let view = self.coordinator.view().filter(|_| shards.owns(first) && shards.owns(last));
        let view = view.ok_or_else(|| refused(Reason::Epoch))?;
        let is_recovered = |token| self.anti_entropy.is_complete(token);
        let status = |token| self.slots.status(view, token);
        let is_complete = admit_anti_entropy(
            &self.replica_context(now, view, &is_recovered, &status),
            request,
            first,
        )?;
        // Every quorum must intersect the one that granted a lease.
        if view.placement.is_migrating()
            && now.at < self.slots.leases_expire_at.max(self.forgotten_leases_expire_at())
        {
            probe!(true, "a move waits for leases");
            return Err(refused(Reason::Frozen));
        }
        let (mut writer, mut head, mut next) = (ReplyWriter::records(&[]), Vec::new(), None);
        for slot in (first.slot().number()..=last.slot().number()).filter_map(Slot::new) {
            if writer.len() >= ENVELOPE_BYTES {
                next = Some(slot.first());
                break;
            }
            if let Some(state) = self.slots.get(slot).filter(|it| it.head.promised.counter > 0) {
                pack_all(&mut head, [state.head.state()]);
                writer.push(&carrier(&slot.first().0.to_be_bytes(), &head));
            }
        }
        Ok((ReplyKind::Compared { is_complete }, writer.finish(next)))
    }

    /// Merges a head that anti-entropy has fetched.
    pub(in crate::replication) fn on_peer_head(
        &mut self,
        now: Now,
        shards: &mut Shards,
        id: u64,
        archive: &[u8],
    ) {
        if let Ok(record) = mutation::access(archive)
            && let Some(token) = first_token(&record).filter(|token| shards.owns(*token))
            && let Some(head) = HeadState::unpack(&mut record.value.unwrap_or_default())
        {
            let sender = Sender { node: NodeId::default(), reply_to: Address::AntiEntropy };
            self.with_slot(now, shards, token.slot(), |driver| {
                driver.receive(sender, id, &Message::Merge(head));
            });
        } else {
            self.local_replies.push_back((
                Reply::new(id, ReplyKind::Refused { epoch: 0, reason: Reason::Failed }),
                None,
            ));
        }
    }
}

#[inline]
fn unpack_entry<'a>(bytes: &mut &'a [u8]) -> Option<(Slot, u64, Message<'a>)> {
    Some((Slot::unpack(bytes)?, u64::unpack(bytes)?, Message::unpack(bytes)?))
}
