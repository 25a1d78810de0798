//! Passes requests, messages, timers and the progress of the stores to the slots, and sends their
//! messages.

use std::collections::BTreeMap;
use std::rc::Rc;

use arrayvec::ArrayVec;
use gridkv_cluster::anti_entropy::TokenRange;
use gridkv_cluster::leader::slots::{
    Address, ENVELOPE_BYTES, ENVELOPE_ID, Event, Node, Sender, SyncPoint,
};
use gridkv_cluster::leader::{
    Abridgment, Decline, Head, HeadState, Instance, LeaderBatch, Message, SlotMessage,
};
use gridkv_cluster::model::archive::{List, Packed, pack_all};
use gridkv_cluster::model::mutation;
use gridkv_cluster::quorum::{OpError, admit_anti_entropy};
use gridkv_cluster::wire::anti_entropy::{ComparisonRequest, RecordsWriter, first_token};
use gridkv_cluster::wire::message::{
    DecodeError, Leadership, PeerRequest, PeerRequestKind, Reason, Reply, ReplyKind, carrier,
};
use gridkv_cluster::{Instant, Mutation, NodeId, Now, Slot, Timestamp, Token, probe};
use gridkv_storage::{HeadKey, LogPosition};
use rkyv::util::AlignedVec;

use super::host::SlotHost;
use crate::account::WorkBudget;
use crate::replication::{PeerShard, Replication, ReplicationOutput};
use crate::reply_to::LinkId;
use crate::shard::Shards;
use crate::wait::{DurablePoint, HoldState, ShardTicket};

/// The number of slots whose state and records are prefetched together.
const PREFETCH_COUNT: usize = 16;

impl Replication {
    /// Returns true if every batch that this core had accepted by `time` is known to be committed
    /// and applied, or never to commit. That takes one round trip, or about a second after the
    /// failure of a leader, and requires a majority of each slot's replicas.
    pub fn is_settled(&self, time: Instant) -> bool {
        self.slots.unsettled().all(|head| head.unsettled_since() > Some(time))
    }

    /// Returns the name of the first request that waits for each slot's leader, and since when it is the first.
    pub(crate) fn first_slot_requests(&self) -> impl Iterator<Item = (&'static str, Instant)> {
        self.slots.first_requests().map(|(first, since)| (first.request.name(), since))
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
        self.slots.head(slot)
    }

    /// Returns the bytes of consensus state that the slots keep between requests, in constant time.
    pub fn slot_bytes(&self) -> usize {
        self.slots.memory_bytes()
    }

    /// Returns the number of slots that this core leads. Takes time linear in the number of slots.
    pub fn led_slot_count(&self) -> usize {
        Slot::all().filter(|slot| self.leads(slot.first())).count()
    }

    /// Returns the number of slots whose leadership this core has yet to take over or to offer in the
    /// background. Takes time linear in the number of slots.
    pub fn takeover_count(&self) -> usize {
        self.slots.takeover_count()
    }

    /// Returns the counter and the leader of the latest term that this core has promised for a slot,
    /// unless its replicas have changed since.
    pub fn term(&self, slot: Slot) -> Option<(u32, u16)> {
        match self.slots.status(self.coordinator.view()?, slot.first()).leadership {
            Leadership::Promised(counter, leader) | Leadership::Serving(counter, leader) => {
                Some((counter, leader))
            }
            Leadership::None | Leadership::Unknown | Leadership::Outdated => None,
        }
    }

    /// Returns true if this core is the serving leader of the token's slot.
    pub(crate) fn leads(&self, token: Token) -> bool {
        let Some(view) = self.coordinator.view() else { return false };
        matches!(self.slots.status(view, token).leadership, Leadership::Serving(..))
    }

    /// Takes the heads from freshly opened stores. Returns false if one of them is invalid.
    pub(in crate::replication) fn load_heads(&mut self, shards: &mut Shards) -> bool {
        let mut slots = BTreeMap::<Instance, (Option<Vec<u8>>, Vec<_>)>::new();
        let heads: Vec<_> = shards.iter_mut().flat_map(|it| it.store_mut().take_heads()).collect();
        for (key, bytes) in heads {
            let is_shared = key.part == HeadKey::SHARED;
            let (head, parts) = slots.entry(Instance { slot: key.slot, is_shared }).or_default();
            if key.part == 0 || is_shared {
                *head = Some(shards.store(key.slot.first()).recover_head(key, &bytes));
            } else {
                parts.push((key.part, bytes));
            }
        }
        let mut are_valid = true;
        for (slot, (head, parts)) in slots {
            let token = |key: &[u8]| shards.token_key().token(key);
            are_valid &= self.slots.load_head(slot, head.as_deref(), &parts, token);
            let batch = self.slots.head(slot).map(Head::batch).filter(LeaderBatch::has_records);
            batch.map(|it| it.time).into_iter().for_each(|time| self.advance_clock(time));
        }
        self.slots.recover_shared_heads();
        are_valid
    }

    /// Passes an event to a slot of this core.
    #[inline]
    fn handle_slot(&mut self, now: Now, shards: &mut Shards, slot: Instance, event: Event<'_>) {
        let Self { is_draining, started_at, resumed_at, allows_direct_reads, .. } = *self;
        let (replica_state, frozen) = (self.replica_state(), self.frozen());
        let Self {
            coordinator, config, hosts: state, anti_entropy, sync_log, traces, lookups, ..
        } = self;
        let node = Node {
            coordinator,
            config,
            replica_state,
            frozen,
            is_draining,
            started_at,
            resumed_at,
        };
        let mut host = SlotHost {
            now: now.at,
            slot: slot.slot,
            instance: slot,
            shards,
            state,
            anti_entropy,
            sync_log,
            traces,
            lookups,
            allows_direct_reads,
            spent_before: 0,
            reply_bytes: 0,
        };
        let needs_loaded = self.slots.handle(now, node, &mut host, slot, event);
        debug_assert!(
            !shards.store(slot.slot.first()).must_retry(),
            "a slot starts or discards its waits"
        );
        if !needs_loaded && !self.hosts.tickets.is_empty() {
            self.hosts
                .tickets
                .remove(&slot)
                .into_iter()
                .flatten()
                .for_each(|it| shards.release(it));
        }
        if !self.hosts.finished.is_empty() {
            let mut finished = std::mem::take(&mut self.hosts.finished);
            finished
                .drain(..)
                .for_each(|(request, result)| self.finish_slot_request(now, request, result));
            self.hosts.finished = finished;
        }
    }

    /// Does one piece of pending work. Returns false if there was none.
    pub(in crate::replication) fn advance_slots(&mut self, now: Now, shards: &mut Shards) -> bool {
        let may_renew = self.hosts.spent < WorkBudget::PER_ITERATION;
        if self.slots.has_avoided_changed {
            // Anti-entropy must have no outputs left when it receives the view.
            if !self.advance_anti_entropy(now, shards) {
                self.slots.has_avoided_changed = false;
                self.refresh_view(now);
            }
        } else if let Some((op, result)) = self.slots.found_leaders.pop() {
            self.coordinator.on_leader_found(now, op, result);
        } else if let Some(event) = self.slots.poll_due(now.at, may_renew, &mut self.hosts.due) {
            // This also accounts for the votes, and allows 256 renewals per event loop iteration.
            self.hosts.spent +=
                8 * WorkBudget::REQUEST * usize::from(matches!(event, Event::Renewal(_)));
            let due = std::mem::take(&mut self.hosts.due);
            for slots in due.chunks(PREFETCH_COUNT) {
                if slots.len() > 1 {
                    self.prefetch_slots(shards, slots.iter().copied());
                }
                slots.iter().for_each(|slot| self.handle_slot(now, shards, *slot, event));
            }
            self.hosts.due = due;
        } else if let Some((to, bytes)) = self.slots.outbox.pop() {
            self.deliver_envelope(now, shards, to, &bytes);
            self.slots.outbox.recycle(bytes);
        } else {
            self.slots.end_events();
            if std::mem::take(&mut self.slots.has_dropped_batch) {
                self.anti_entropy.on_write_dropped(now);
            }
            self.hosts.batches.occupy(self.slots.batch_bytes(), shards.budget());
            return false;
        }
        true
    }

    fn prefetch_slots(&self, shards: &Shards, slots: impl Iterator<Item = Instance>) {
        if let Some(view) = self.coordinator.view() {
            self.slots.prefetch(view, slots, |tokens| shards.prefetch(tokens));
        }
    }

    fn deliver_envelope(&mut self, now: Now, shards: &mut Shards, to: Address, mut bytes: &[u8]) {
        match to {
            Address::Local => {
                let sender = Sender { node: self.local_node().unwrap_or_default(), reply_to: to };
                self.on_envelope(now, shards, sender, bytes).expect("a local envelope is valid");
            }
            Address::AntiEntropy => {
                while let Some(SlotMessage { id, message, .. }) = Packed::unpack(&mut bytes) {
                    let kind = match message {
                        Message::Refused(reason) => ReplyKind::Refused { epoch: 0, reason },
                        _ => {
                            ReplyKind::Written { replaced: false, leadership: Leadership::Unknown }
                        }
                    };
                    self.local_replies.push_back((Reply::new(id, kind), None));
                }
            }
            Address::Peer(node, shard, lane) => {
                let Some(member) = self.state.as_ref().and_then(|it| it.topology.by_node(node))
                else {
                    return;
                };
                let to = PeerShard { node, address: member.address, shard, lane };
                let request =
                    PeerRequest { id: ENVELOPE_ID, epoch: 0, kind: PeerRequestKind::Slots };
                let mutation = Rc::new(mutation::encode(&carrier(&[], bytes)));
                self.outputs.push_back(ReplicationOutput::PeerRequest { to, request, mutation });
            }
            Address::Link(link) => {
                let link = LinkId(link);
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
                let SlotMessage { instance: slot, id, message } =
                    Packed::unpack(&mut bytes).ok_or(DecodeError)?;
                if matches!(
                    message,
                    Message::Accepted
                        | Message::Confirmed { .. }
                        | Message::Promised(_)
                        | Message::PromisedExcept(_)
                        | Message::Refused(_)
                ) && std::mem::take(&mut needs_sample)
                {
                    self.sample_voter(now, sender.node, id);
                }
                if matches!(message, Message::Accepted)
                    && self.coordinator.absorb_vote(sender.node, id)
                {
                    self.slots.on_absorbed_vote(now.at, sender.node, slot, id);
                } else {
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
        if self.coordinator.is_slow(now.at, node)
            && now.at > self.resumed_at + self.config.request_timeout
        {
            self.slots.avoid(now, node);
        }
    }

    fn on_slot_message(
        &mut self,
        now: Now,
        shards: &mut Shards,
        sender: Sender,
        slot: Instance,
        id: u64,
        message: &Message<'_>,
    ) {
        if let Message::Accessed(tokens) = message {
            for token in tokens.iter() {
                if shards.owns(token) {
                    shards.shard(token).store_mut().record_access(token, now.wall);
                }
            }
            return;
        }
        match message {
            Message::Missed => return self.anti_entropy.on_writes_missed(now),
            Message::Feeding => return self.anti_entropy.on_feeding(now.at),
            _ => {}
        }
        if self.coordinator.view().is_some() && shards.owns(slot.slot.first()) {
            self.handle_slot(now, shards, slot, Event::Message(sender, id, message));
            return;
        }
        // One of the two nodes has an outdated topology.
        let rejection = match message {
            Message::Forward(_) | Message::Offer { .. } => Message::Declined {
                reason: Decline::Failed(OpError::Refused(Reason::Epoch)),
                is_in_doubt: false,
            },
            Message::Prepare(_)
            | Message::PrepareFirst { .. }
            | Message::Accept { .. }
            | Message::Abridged(Abridgment { is_request: true, .. })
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
                token.pack(&mut reports[index].2);
            }
        }
        for (to, slot, bytes) in reports {
            self.slots.outbox.push(to, slot.into(), 0, &Message::Accessed(List::new(&bytes)));
        }
    }

    /// Handles the loss of messages to or from `node`.
    pub(in crate::replication) fn on_slot_messages_lost(
        &mut self,
        now: Now,
        shards: &mut Shards,
        node: NodeId,
    ) {
        self.slots.outbox.on_lost(node);
        for slot in self.slots.active() {
            self.handle_slot(now, shards, slot, Event::Lost(node));
        }
    }

    /// Handles the loss of a peer's [lane](gridkv_cluster::leader::slots::Lane) for votes. Its other
    /// connections still deliver their requests, so those are not sent again.
    pub fn on_votes_lost(&mut self, now: Now, shards: &mut Shards, node: NodeId) {
        self.assert_drained();
        self.slots.on_votes_lost(&mut self.coordinator, node);
        for slot in self.slots.active() {
            self.handle_slot(now, shards, slot, Event::VotesLost(node));
        }
        self.drain(now, shards);
    }

    /// Handles a store ticket that has become ready. Returns true if a slot was waiting for it.
    pub(in crate::replication) fn resume_slot(
        &mut self,
        now: Now,
        shards: &mut Shards,
        wait: ShardTicket,
        has_failed: bool,
    ) -> bool {
        let Some(slot) = self.hosts.waits.remove(&wait) else { return false };
        self.hosts.tickets.entry(slot).or_default().push(wait);
        self.handle_slot(now, shards, slot, Event::Ready { has_failed });
        true
    }

    /// Releases the votes that have become durable. Returns true if there were any.
    pub(in crate::replication) fn release_votes(&mut self, shards: &Shards) -> bool {
        self.slots.outbox.release(|SyncPoint { shard, position }| {
            let state = shards.hold_state(DurablePoint { shard, position: LogPosition(position) });
            (state != HoldState::Waiting).then_some(state == HoldState::Durable)
        })
    }

    /// Builds the reply to a peer's request for the heads in a range (M2).
    pub(in crate::replication) fn serve_heads(
        &mut self,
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
            && now.at < self.slots.leases_expire_at(&self.config, self.started_at)
        {
            probe!(true, "a move waits for leases");
            return Err(refused(Reason::Frozen));
        }
        let (mut writer, mut head, mut next) = (RecordsWriter::new(&[]), Vec::new(), None);
        for slot in (first.slot().number()..=last.slot().number()).filter_map(Slot::new) {
            if writer.len() >= ENVELOPE_BYTES {
                next = Some(slot.first());
                break;
            }
            self.slots.refresh(now.at, slot);
            if let Some(own) = self.slots.head(slot).filter(|it| it.promised.counter > 0) {
                pack_all(&mut head, [own.state()]);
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
        (node, id): (NodeId, u64),
        archive: &[u8],
    ) {
        if let Ok(record) = mutation::access(archive)
            && let Some(token) = first_token(&record).filter(|token| shards.owns(*token))
            && let Some(head) = HeadState::unpack(&mut record.value.unwrap_or_default())
        {
            let sender = Sender { node, reply_to: Address::AntiEntropy };
            self.handle_slot(
                now,
                shards,
                token.slot().into(),
                Event::Message(sender, id, &Message::Merge(head)),
            );
        } else {
            self.local_replies.push_back((
                Reply::new(id, ReplyKind::Refused { epoch: 0, reason: Reason::Failed }),
                None,
            ));
        }
    }
}
