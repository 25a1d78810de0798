//! Packs the messages of all slots into one envelope per destination, and holds votes until the
//! write-ahead log is durable.

use std::collections::VecDeque;

use super::SyncPoint;
use super::state::{Lane, Lanes};
use crate::leader::{Instance, Message, SlotMessage};
use crate::model::archive::Packed;
use crate::quorum::View;
use crate::{NodeId, ShardRange, Slot};

/// The request ID of all envelopes. It lies between those of the coordinator and of anti-entropy.
pub const ENVELOPE_ID: u64 = u64::MAX / 2;
/// An envelope of this size takes no further messages.
pub const ENVELOPE_BYTES: usize = 64 << 10;
const SPARE_COUNT_MAX: usize = 16;

/// The destination of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Address {
    /// This core.
    Local,
    /// This core's anti-entropy, which has supplied a head.
    AntiEntropy,
    /// A request goes to a shard of a peer.
    Peer(NodeId, u16, Lane),
    /// A response returns on the link of its request.
    Link(u32),
}

impl Address {
    /// Returns the address of the replica of `slot` on `node`.
    #[inline]
    pub fn of_replica(view: &View, node: NodeId, slot: Slot) -> Self {
        if view.local == Some(node) {
            return Self::Local;
        }
        let shard_count = view.topology.by_node(node).map_or(1, |member| member.shard_count);
        Self::Peer(node, ShardRange::owner(slot.first(), shard_count).0, Lane::Data)
    }
}

/// The source of a message.
#[derive(Clone, Copy, Debug)]
pub struct Sender {
    /// The node that has sent it.
    pub node: NodeId,
    /// The destination of its response.
    pub reply_to: Address,
}

struct Envelope {
    to: Address,
    hold: Option<SyncPoint>,
    bytes: Vec<u8>,
}

/// The messages that have not been sent yet.
#[derive(Default)]
pub struct Outbox {
    ready: VecDeque<Envelope>,
    held: VecDeque<Envelope>,
    spare: Vec<Vec<u8>>,
    pub(super) lanes: Lanes,
}

impl Outbox {
    /// Adds a message.
    pub fn push(&mut self, to: Address, instance: Instance, id: u64, message: &Message<'_>) {
        self.push_held(to, None, instance, id, message);
    }

    /// Adds a message that may be sent only once `hold` is durable.
    pub(super) fn push_held(
        &mut self,
        to: Address,
        hold: Option<SyncPoint>,
        instance: Instance,
        id: u64,
        message: &Message<'_>,
    ) {
        let (envelope, _) = self.open(to, hold);
        SlotMessage { instance, id, message: *message }.pack(envelope);
    }

    /// Adds the request of a leader or candidate, which may pass the backlog of its link (F8).
    pub(super) fn push_request(
        &mut self,
        (to, has_backlog): (Address, bool),
        instance: Instance,
        id: u64,
        request: &Message<'_>,
    ) {
        let (envelope, index) = self.open(to, None);
        let start = envelope.len();
        SlotMessage { instance, id, message: *request }.pack(envelope);
        let bytes = envelope.len() - start;
        if !Lanes::is_routine(has_backlog, bytes)
            && let Address::Peer(node, shard, _) = to
            && self.lanes.choose(node, (instance, id), request, bytes) == Lane::Votes
        {
            self.ready[index].bytes.truncate(start);
            if start == 0 {
                self.ready.remove(index);
            }
            self.push(Address::Peer(node, shard, Lane::Votes), instance, id, request);
        }
    }

    /// Returns the envelope that takes the next message, and its position in its queue.
    #[inline]
    fn open(&mut self, to: Address, hold: Option<SyncPoint>) -> (&mut Vec<u8>, usize) {
        let queue = if hold.is_some() { &mut self.held } else { &mut self.ready };
        let last = queue.iter().rposition(|it| it.to == to && it.hold == hold);
        let index =
            last.filter(|index| queue[*index].bytes.len() < ENVELOPE_BYTES).unwrap_or_else(|| {
                queue.push_back(Envelope { to, hold, bytes: self.spare.pop().unwrap_or_default() });
                queue.len() - 1
            });
        (&mut queue[index].bytes, index)
    }

    /// Forgets the requests for a peer that will not answer them.
    pub fn on_lost(&mut self, node: NodeId) {
        self.lanes.on_lost(node);
    }

    /// Returns true if a vote is waiting for a write-ahead log.
    pub fn has_held(&self) -> bool {
        !self.held.is_empty()
    }

    /// Releases the envelopes that have become durable, and drops those that never will. `is_durable`
    /// returns `None` while that is open. Returns true if any can be sent.
    pub fn release(&mut self, is_durable: impl Fn(SyncPoint) -> Option<bool>) -> bool {
        self.held.retain_mut(|Envelope { to, hold, bytes }| {
            let state = hold.map_or(Some(true), &is_durable);
            if state == Some(true) {
                self.ready.push_back(Envelope {
                    to: *to,
                    hold: None,
                    bytes: std::mem::take(bytes),
                });
            }
            state.is_none()
        });
        !self.ready.is_empty()
    }

    /// Returns the next envelope to deliver. Pass its buffer to [`Outbox::recycle`] afterwards.
    pub fn pop(&mut self) -> Option<(Address, Vec<u8>)> {
        self.ready.pop_front().map(|envelope| (envelope.to, envelope.bytes))
    }

    /// Returns an empty buffer.
    pub(super) fn buffer(&mut self) -> Vec<u8> {
        self.spare.pop().unwrap_or_default()
    }

    /// Keeps a buffer for reuse.
    #[inline]
    pub fn recycle(&mut self, mut bytes: Vec<u8>) {
        if (1..=2 * ENVELOPE_BYTES).contains(&bytes.capacity())
            && self.spare.len() < SPARE_COUNT_MAX
        {
            bytes.clear();
            self.spare.push(bytes);
        }
    }
}
