//! Packs the messages of all slots into one envelope per destination, and holds votes until the
//! write-ahead log is durable.

use std::collections::VecDeque;

use gridkv_cluster::leader::Message;
use gridkv_cluster::quorum::View;
use gridkv_cluster::wire::codec::Packed;
use gridkv_cluster::{NodeId, ShardRange, Slot};

use crate::reply_to::LinkId;
use crate::wait::{DurablePoint, HoldState};

/// The request ID of all envelopes. It lies between those of the coordinator and of anti-entropy.
pub(in crate::replication) const ENVELOPE_ID: u64 = u64::MAX / 2;
/// An envelope of this size takes no further messages.
pub(super) const ENVELOPE_BYTES: usize = 64 << 10;
const SPARE_COUNT_MAX: usize = 16;

/// The destination of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replication) enum Address {
    Local,
    /// This core's anti-entropy, which has supplied a head.
    AntiEntropy,
    /// A request goes to a shard of a peer.
    Peer(NodeId, u16),
    /// A response returns on the link of its request.
    Link(LinkId),
}

impl Address {
    /// Returns the address of the replica of `slot` on `node`.
    #[inline]
    pub(super) fn of_replica(view: &View, node: NodeId, slot: Slot) -> Self {
        if view.local == Some(node) {
            return Self::Local;
        }
        let shard_count = view.topology.by_node(node).map_or(1, |member| member.shard_count);
        Self::Peer(node, ShardRange::owner(slot.first(), shard_count).0)
    }
}

/// The source of a message.
#[derive(Clone, Copy, Debug)]
pub(in crate::replication) struct Sender {
    pub(in crate::replication) node: NodeId,
    pub(in crate::replication) reply_to: Address,
}

struct Envelope {
    to: Address,
    hold: Option<DurablePoint>,
    bytes: Vec<u8>,
}

#[derive(Default)]
pub(super) struct Outbox {
    ready: VecDeque<Envelope>,
    held: VecDeque<Envelope>,
    spare: Vec<Vec<u8>>,
}

impl Outbox {
    pub(super) fn push(&mut self, to: Address, slot: Slot, id: u64, message: &Message<'_>) {
        self.push_held(to, None, slot, id, message);
    }

    /// Adds a message that may be sent only once `hold` is durable.
    pub(super) fn push_held(
        &mut self,
        to: Address,
        hold: Option<DurablePoint>,
        slot: Slot,
        id: u64,
        message: &Message<'_>,
    ) {
        let queue = if hold.is_some() { &mut self.held } else { &mut self.ready };
        let last = queue.iter().rposition(|it| it.to == to && it.hold == hold);
        let index =
            last.filter(|index| queue[*index].bytes.len() < ENVELOPE_BYTES).unwrap_or_else(|| {
                queue.push_back(Envelope { to, hold, bytes: self.spare.pop().unwrap_or_default() });
                queue.len() - 1
            });
        let bytes = &mut queue[index].bytes;
        slot.pack(bytes);
        id.pack(bytes);
        message.pack(bytes);
    }

    pub(super) fn has_held(&self) -> bool {
        !self.held.is_empty()
    }

    /// Releases the envelopes that have become durable, and drops those that never will. Returns
    /// true if any can be sent.
    pub(super) fn release(&mut self, state: impl Fn(DurablePoint) -> HoldState) -> bool {
        self.held.retain_mut(|Envelope { to, hold, bytes }| {
            let state = hold.map_or(HoldState::Durable, &state);
            if state == HoldState::Durable {
                self.ready.push_back(Envelope {
                    to: *to,
                    hold: None,
                    bytes: std::mem::take(bytes),
                });
            }
            state == HoldState::Waiting
        });
        !self.ready.is_empty()
    }

    /// Returns the next envelope to deliver. Pass its buffer to [`Outbox::recycle`] afterwards.
    pub(super) fn pop(&mut self) -> Option<(Address, Vec<u8>)> {
        self.ready.pop_front().map(|envelope| (envelope.to, envelope.bytes))
    }

    /// Returns an empty buffer.
    pub(super) fn buffer(&mut self) -> Vec<u8> {
        self.spare.pop().unwrap_or_default()
    }

    #[inline]
    pub(super) fn recycle(&mut self, mut bytes: Vec<u8>) {
        if (1..=2 * ENVELOPE_BYTES).contains(&bytes.capacity())
            && self.spare.len() < SPARE_COUNT_MAX
        {
            bytes.clear();
            self.spare.push(bytes);
        }
    }
}
