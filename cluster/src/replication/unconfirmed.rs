//! Copies of decided writes that replicas have not confirmed yet. Each takes a few bytes, so a
//! write is settled when it is decided, and a slow replica delays nothing.
//!
//! A copy counts as missed when it is not confirmed by its deadline, or when its peer is lost; the
//! peer is then fed from there on. The oldest of too many copies counts as missed, too. A false
//! alarm does no harm: a peer ignores copies that it has.

use std::collections::{BTreeMap, VecDeque};

use crate::model::NodeId;
use crate::time::Instant;
use crate::wire::message::RequestId;

/// Most unconfirmed copies per peer.
pub(super) const COUNT_MAX: usize = 8 << 10;

#[derive(Clone, Copy, Debug)]
struct Copy {
    /// The request that the peer will answer.
    request: RequestId,
    /// Place of the write in the sync log.
    sequence: u64,
    until: Instant,
}

/// The unconfirmed copies of each peer, in the order of their requests. Mostly they also come and go in that order.
#[derive(Debug, Default)]
pub(super) struct Unconfirmed {
    peers: BTreeMap<NodeId, VecDeque<Copy>>,
}

impl Unconfirmed {
    /// Waits for a peer's answer. Returns a write to count as missed when the peer has too many open copies.
    #[must_use]
    pub(super) fn expect(
        &mut self,
        peer: NodeId,
        request: RequestId,
        sequence: u64,
        until: Instant,
    ) -> Option<u64> {
        let copies = self.peers.entry(peer).or_default();
        let place = match copies.back() {
            Some(last) if last.request >= request => place_of(copies, request),
            _ => Err(copies.len()),
        };
        copies
            .insert(place.expect_err("a write is settled once"), Copy { request, sequence, until });
        if copies.len() <= COUNT_MAX {
            return None;
        }
        let oldest = copies.pop_front().map(|oldest| oldest.sequence);
        assert_eq!(copies.len(), COUNT_MAX);
        oldest
    }

    /// Takes a peer's answer. Returns the write that waits for it.
    pub(super) fn take(&mut self, peer: NodeId, request: RequestId) -> Option<u64> {
        let copies = self.peers.get_mut(&peer)?;
        let is_first = copies.front()?.request == request;
        let place = if is_first { 0 } else { place_of(copies, request).ok()? };
        Some(copies.remove(place)?.sequence)
    }

    /// Forgets the copies of a lost peer. Returns the first write that it may lack.
    pub(super) fn on_lost(&mut self, peer: NodeId) -> Option<u64> {
        let copies = self.peers.remove(&peer)?;
        copies.iter().map(|copy| copy.sequence).min()
    }

    /// Removes one copy whose deadline has passed. Requests are numbered as they begin, so the
    /// first ones have the earliest deadlines, or nearly.
    pub(super) fn pop_late(&mut self, now: Instant) -> Option<(NodeId, u64)> {
        self.peers.iter_mut().find_map(|(peer, copies)| {
            copies.front().filter(|first| first.until <= now)?;
            Some((*peer, copies.pop_front()?.sequence))
        })
    }

    /// The earliest deadline.
    pub(super) fn due_at(&self) -> Option<Instant> {
        self.peers.values().filter_map(VecDeque::front).map(|copy| copy.until).min()
    }

    /// Number of unconfirmed copies.
    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        self.peers.values().map(VecDeque::len).sum()
    }
}

fn place_of(copies: &VecDeque<Copy>, request: RequestId) -> Result<usize, usize> {
    copies.binary_search_by_key(&request, |copy| copy.request)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const PEER: NodeId = NodeId(2);

    fn at(ms: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(ms)
    }

    /// What is not confirmed in time or before the peer is lost was missed.
    #[test]
    fn timeout_or_lost_peer_means_missed() {
        let mut unconfirmed = Unconfirmed::default();
        for request in 1..=3 {
            assert_eq!(unconfirmed.expect(PEER, request, 10 + request, at(request)), None);
        }
        assert_eq!(unconfirmed.due_at(), Some(at(1)));
        assert_eq!(unconfirmed.take(PEER, 1), Some(11));
        assert_eq!(unconfirmed.take(PEER, 1), None, "once");
        assert_eq!(unconfirmed.pop_late(at(1)), None);
        assert_eq!(unconfirmed.pop_late(at(2)), Some((PEER, 12)));
        assert_eq!(unconfirmed.on_lost(NodeId(3)), None);
        assert_eq!(unconfirmed.on_lost(PEER), Some(13));
        assert_eq!(unconfirmed.take(PEER, 3), None, "it was given up");
        assert_eq!(unconfirmed.due_at(), None);
    }

    #[test]
    fn copies_come_and_go_in_any_order() {
        let mut unconfirmed = Unconfirmed::default();
        for request in [5, 2, 9, 7] {
            assert_eq!(unconfirmed.expect(PEER, request, 10 + request, at(request)), None);
        }
        assert_eq!(unconfirmed.due_at(), Some(at(2)));
        let taken = [7, 3, 2, 9, 5].map(|request| unconfirmed.take(PEER, request));
        assert_eq!(taken, [Some(17), None, Some(12), Some(19), Some(15)]);
    }

    #[test]
    fn overflow_marks_the_oldest_as_missed() {
        let mut unconfirmed = Unconfirmed::default();
        for request in 0..COUNT_MAX as u64 {
            assert_eq!(unconfirmed.expect(PEER, request, request, at(1)), None);
        }
        assert_eq!(unconfirmed.expect(PEER, 1 << 40, 1 << 40, at(1)), Some(0));
        assert_eq!(unconfirmed.count(), COUNT_MAX);
    }

    /// The first deadline of all peers counts and the first write of one that is lost.
    #[test]
    fn earliest_deadline_and_first_lost_write_count() {
        let mut unconfirmed = Unconfirmed::default();
        for (peer, request, sequence, ms) in [(3, 1, 31, 5), (2, 2, 30, 7), (3, 3, 29, 9)] {
            assert_eq!(unconfirmed.expect(NodeId(peer), request, sequence, at(ms)), None);
        }
        assert_eq!(unconfirmed.count(), 3);
        assert_eq!(unconfirmed.due_at(), Some(at(5)));
        assert_eq!(unconfirmed.pop_late(at(4)), None);
        assert_eq!(unconfirmed.on_lost(NodeId(3)), Some(29), "whichever request that was");
        assert_eq!(unconfirmed.due_at(), Some(at(7)));
        assert_eq!(unconfirmed.pop_late(at(8)), Some((NodeId(2), 30)));
        assert_eq!(unconfirmed.pop_late(at(99)), None);
        assert_eq!(unconfirmed.count(), 0);
    }
}
