//! Tracks decided writes that replicas have not confirmed yet. An entry takes only a few bytes, so
//! a write can be released as soon as it is decided and a slow replica delays nothing.
//!
//! A write counts as missed if it is not confirmed by its deadline or if its peer is lost. Catch-up
//! then resends that write. When a peer has too many entries, the oldest also
//! counts as missed. False positives are harmless, because a peer ignores writes that it already
//! has.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use crate::model::NodeId;
use crate::model::time::Instant;
use crate::wire::message::RequestId;

/// Maximum number of unconfirmed writes per peer.
pub(super) const PER_PEER_MAX: usize = 8 << 10;

/// A decided write that one peer has not confirmed.
#[derive(Debug)]
struct PendingAck {
    /// The request that the peer will reply to.
    id: RequestId,
    /// Sequence numbers of its records in the sync log.
    sequences: Range<u64>,
    deadline: Instant,
}

/// The unconfirmed writes of each peer, sorted by request ID. They are mostly added and removed in
/// that order.
#[derive(Debug, Default)]
pub(super) struct UnconfirmedWrites {
    peers: BTreeMap<NodeId, VecDeque<PendingAck>>,
}

impl UnconfirmedWrites {
    /// Registers an expected reply. If the peer has too many unconfirmed writes, evicts the oldest
    /// and returns its sequence numbers, which the caller must record as missed.
    #[must_use]
    pub(super) fn insert(
        &mut self,
        peer: NodeId,
        id: RequestId,
        sequences: Range<u64>,
        deadline: Instant,
    ) -> Option<Range<u64>> {
        let pending = self.peers.entry(peer).or_default();
        let ack = PendingAck { id, sequences, deadline };
        if pending.back().is_none_or(|last| last.id < id) {
            pending.push_back(ack);
        } else {
            pending
                .insert(search(pending, id).expect_err("a write is registered once per peer"), ack);
        }
        if pending.len() <= PER_PEER_MAX {
            return None;
        }
        let oldest = pending.pop_front()?;
        assert_eq!(pending.len(), PER_PEER_MAX);
        Some(oldest.sequences)
    }

    /// Handles a peer's reply. Returns the sequence numbers of the write that was waiting for it.
    pub(super) fn remove(&mut self, peer: NodeId, id: RequestId) -> Option<Range<u64>> {
        let pending = self.peers.get_mut(&peer)?;
        if pending.front()?.id == id {
            return Some(pending.pop_front()?.sequences);
        }
        if pending.back()?.id < id {
            return None;
        }
        let position = search(pending, id).ok()?;
        Some(pending.remove(position)?.sequences)
    }

    /// Drops the entries of a lost peer. Returns the range of writes that it may have missed.
    pub(super) fn remove_peer(&mut self, peer: NodeId) -> Option<Range<u64>> {
        let ranges = self.peers.remove(&peer)?.into_iter().map(|write| write.sequences);
        ranges.reduce(|all, next| all.start.min(next.start)..all.end.max(next.end))
    }

    /// Postpones the deadline of each peer's first entry, before which no other expires.
    pub(super) fn extend(&mut self, until: impl Fn(NodeId, RequestId) -> Option<Instant>) {
        for (peer, pending) in &mut self.peers {
            if let Some(first) = pending.front_mut() {
                first.deadline = until(*peer, first.id).unwrap_or_default().max(first.deadline);
            }
        }
    }

    /// Removes one entry whose deadline has passed, and returns its peer and sequence numbers.
    /// Request IDs follow start order, so the first entries have about the earliest deadlines.
    pub(super) fn pop_expired(&mut self, now: Instant) -> Option<(NodeId, Range<u64>)> {
        self.peers.iter_mut().find_map(|(peer, pending)| {
            let is_expired = pending.front()?.deadline <= now;
            if is_expired { Some((*peer, pending.pop_front()?.sequences)) } else { None }
        })
    }

    /// Returns the peers that have not confirmed a write before the position `end` of the sync log.
    pub(super) fn peers_before(&self, end: u64) -> impl Iterator<Item = NodeId> {
        let is_earlier = move |write: &PendingAck| write.sequences.start < end;
        self.peers.iter().filter(move |it| it.1.iter().any(is_earlier)).map(|(peer, _)| *peer)
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.peers.values().filter_map(VecDeque::front).map(|write| write.deadline).min()
    }

    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        self.peers.values().map(VecDeque::len).sum()
    }
}

fn search(pending: &VecDeque<PendingAck>, id: RequestId) -> Result<usize, usize> {
    pending.binary_search_by_key(&id, |write| write.id)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const PEER: NodeId = NodeId(2);

    fn at(ms: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(ms)
    }

    /// A write that is not confirmed in time, or before its peer is lost, counts as missed.
    #[test]
    fn timeout_or_lost_peer_means_missed() {
        let mut unconfirmed = UnconfirmedWrites::default();
        for id in 1..=3 {
            assert_eq!(unconfirmed.insert(PEER, id, 10 + id..11 + id, at(id)), None);
        }
        assert_eq!(unconfirmed.next_deadline(), Some(at(1)));
        assert_eq!(unconfirmed.remove(PEER, 1), Some(11..12));
        assert_eq!(unconfirmed.remove(PEER, 1), None, "once");
        assert_eq!(unconfirmed.pop_expired(at(1)), None);
        assert_eq!(unconfirmed.pop_expired(at(2)), Some((PEER, 12..13)));
        assert_eq!(unconfirmed.remove_peer(NodeId(3)), None);
        assert_eq!(unconfirmed.remove_peer(PEER), Some(13..14));
        assert_eq!(unconfirmed.remove(PEER, 3), None, "it was abandoned");
        assert_eq!(unconfirmed.next_deadline(), None);
    }

    #[test]
    fn entries_are_added_and_removed_in_any_order() {
        let mut unconfirmed = UnconfirmedWrites::default();
        for id in [5, 2, 9, 7] {
            assert_eq!(unconfirmed.insert(PEER, id, 10 + id..11 + id, at(id)), None);
        }
        assert_eq!(unconfirmed.next_deadline(), Some(at(2)));
        let taken = [7, 3, 2, 9, 5].map(|id| unconfirmed.remove(PEER, id));
        assert_eq!(taken, [Some(17..18), None, Some(12..13), Some(19..20), Some(15..16)]);
    }

    #[test]
    fn overflow_marks_the_oldest_as_missed() {
        let mut unconfirmed = UnconfirmedWrites::default();
        for id in 0..PER_PEER_MAX as u64 {
            assert_eq!(unconfirmed.insert(PEER, id, id..id + 1, at(1)), None);
        }
        assert_eq!(unconfirmed.insert(PEER, 1 << 40, 1 << 40..1 << 41, at(1)), Some(0..1));
        assert_eq!(unconfirmed.count(), PER_PEER_MAX);
    }

    /// The timer uses the earliest deadline of all peers, and a lost peer reports all its writes.
    #[test]
    fn earliest_deadline_and_first_lost_write_count() {
        let mut unconfirmed = UnconfirmedWrites::default();
        for (peer, id, sequence, ms) in [(3, 1, 31, 5), (2, 2, 30, 7), (3, 3, 29, 9)] {
            assert_eq!(unconfirmed.insert(NodeId(peer), id, sequence..sequence + 1, at(ms)), None);
        }
        assert_eq!(unconfirmed.count(), 3);
        assert_eq!(unconfirmed.next_deadline(), Some(at(5)));
        assert_eq!(unconfirmed.pop_expired(at(4)), None);
        assert_eq!(unconfirmed.remove_peer(NodeId(3)), Some(29..32));
        assert_eq!(unconfirmed.next_deadline(), Some(at(7)));
        assert_eq!(unconfirmed.pop_expired(at(8)), Some((NodeId(2), 30..31)));
        assert_eq!(unconfirmed.pop_expired(at(99)), None);
        assert_eq!(unconfirmed.count(), 0);
    }
}
