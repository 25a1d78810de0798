//! Lets a leader's requests for votes pass the backlog of a link (F8).
//!
//! Bytes that a connection has accepted cannot be overtaken, so those requests use a second connection, and
//! the votes return on it. Without a backlog they do not, because one connection needs fewer system calls.
//!
//! The protocol is safe in any order of delivery. The order within a slot is kept nonetheless, because a replica
//! rejects a batch that a later one has overtaken, and must then be sent its records again.

use std::collections::{BTreeMap, VecDeque};

use crate::leader::{Instance, Message};
use crate::{NodeId, Slot, probe};

/// A longer request is bulk data.
const REQUEST_BYTES_MAX: usize = 2 << 10;
/// Beyond this many unanswered bytes, the lane for votes takes only the requests of elections.
const UNANSWERED_BYTES_MAX: usize = 32 << 10;

/// One of the connections from a core to a shard of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Carries everything, unless it has a backlog.
    Data,
    /// Carries the short requests of leaders and candidates past that backlog.
    Votes,
}

/// The unanswered requests for one peer.
#[derive(Default)]
struct Unanswered {
    /// The latest that may be queued in the data lane, by [`Instance::is_shared`] and slot.
    data: BTreeMap<(bool, Slot), u64>,
    /// Those in the lane for votes, oldest first, with their sizes, and the sum of these.
    votes: VecDeque<(u64, usize)>,
    vote_bytes: usize,
}

impl Unanswered {
    fn has_shared_batch(&self) -> bool {
        self.data.last_key_value().is_some_and(|((is_shared, _), _)| *is_shared)
    }
}

/// Chooses the lanes of a core's requests. Has no entry for a peer without unanswered ones.
#[derive(Default)]
pub(in crate::leader::slots) struct Lanes(BTreeMap<NodeId, Unanswered>);

impl Lanes {
    /// Returns true if a request of this size takes the data lane, and need not be recorded.
    #[inline]
    pub(in crate::leader::slots) const fn is_routine(has_backlog: bool, bytes: usize) -> bool {
        !has_backlog && bytes <= REQUEST_BYTES_MAX
    }

    /// Chooses the lane of a request that is not routine. One with the ID 0 gets no response.
    pub(in crate::leader::slots) fn choose(
        &mut self,
        node: NodeId,
        (instance, id): (Instance, u64),
        request: &Message<'_>,
        bytes: usize,
    ) -> Lane {
        let is_election = match request {
            Message::Prepare(_) | Message::PrepareFirst { .. } => true,
            Message::Accept { ballot, .. } => ballot.is_opening(),
            _ => false,
        };
        let key = (instance.is_shared, instance.slot);
        let must_queue = bytes > REQUEST_BYTES_MAX
            || self.0.get(&node).is_some_and(|it| {
                // A shared batch may be the predecessor of any slot's own.
                it.data.contains_key(&key)
                    || (!is_election && !instance.is_shared && it.has_shared_batch())
                    || (!is_election && id != 0 && it.vote_bytes >= UNANSWERED_BYTES_MAX)
            });
        if must_queue {
            if id != 0 {
                self.0.entry(node).or_default().data.insert(key, id);
            }
            return Lane::Data;
        }
        probe!(true, "a request for a vote passes a backlog");
        if id != 0 && !is_election {
            let unanswered = self.0.entry(node).or_default();
            unanswered.votes.push_back((id, bytes));
            unanswered.vote_bytes += bytes;
        }
        Lane::Votes
    }

    /// Records a response from `node`, which shows that the request `id` has arrived.
    #[inline]
    pub(in crate::leader::slots) fn on_response(
        &mut self,
        node: NodeId,
        (instance, id): (Instance, u64),
    ) {
        let Some(unanswered) = self.0.get_mut(&node) else { return };
        let key = (instance.is_shared, instance.slot);
        if unanswered.data.get(&key) == Some(&id) {
            unanswered.data.remove(&key);
        } else if let Some(last) = unanswered.votes.iter().position(|it| it.0 == id) {
            unanswered.vote_bytes -= unanswered.votes.drain(..=last).map(|it| it.1).sum::<usize>();
        }
        if unanswered.data.is_empty() && unanswered.votes.is_empty() {
            self.0.remove(&node);
        }
    }

    /// Returns true if the latest request of `instance` is known to be in the data lane.
    pub(in crate::leader::slots) fn is_queued(&self, node: NodeId, instance: Instance) -> bool {
        self.0
            .get(&node)
            .is_some_and(|it| it.data.contains_key(&(instance.is_shared, instance.slot)))
    }

    /// Forgets the requests in a lane for votes that has broken, and returns their IDs.
    pub(in crate::leader::slots) fn take_votes(&mut self, node: NodeId) -> Vec<u64> {
        let Some(Unanswered { data, votes, .. }) = self.0.remove(&node) else { return Vec::new() };
        if !data.is_empty() {
            self.0.insert(node, Unanswered { data, ..Unanswered::default() });
        }
        votes.into_iter().map(|it| it.0).collect()
    }

    /// Forgets the requests for a peer that will not answer them.
    pub(in crate::leader::slots) fn on_lost(&mut self, node: NodeId) {
        self.0.remove(&node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leader::{Ballot, Records, Term, Witnesses};
    use crate::model::archive::List;

    const PEER: NodeId = NodeId(2);
    const SHORT: usize = REQUEST_BYTES_MAX;
    const LONG: usize = REQUEST_BYTES_MAX + 1;

    fn slot(number: u16) -> Instance {
        Slot::new(number).unwrap().into()
    }

    fn confirm(lanes: &mut Lanes, instance: Instance, id: u64, bytes: usize) -> Lane {
        let request = Message::Confirm {
            term: Term::default(),
            wants_lease: false,
            witnesses: Witnesses { has_values: true, records: Records::EMPTY },
            absent: List::EMPTY,
            bases: List::EMPTY,
        };
        lanes.choose(PEER, (instance, id), &request, bytes)
    }

    fn prepare(lanes: &mut Lanes, instance: Instance, id: u64) -> Lane {
        lanes.choose(PEER, (instance, id), &Message::Prepare(Term::default()), SHORT)
    }

    #[test]
    fn slot_keeps_its_order_behind_bulk_data() {
        let lanes = &mut Lanes::default();
        assert_eq!(confirm(lanes, slot(1), 1, LONG), Lane::Data);
        assert_eq!(confirm(lanes, slot(2), 2, SHORT), Lane::Votes);
        assert_eq!(confirm(lanes, slot(1), 3, SHORT), Lane::Data);
        lanes.on_response(PEER, (slot(1), 1));
        let commit = Message::Commit(Ballot::default());
        assert_eq!(lanes.choose(PEER, (slot(1), 0), &commit, SHORT), Lane::Data);
        lanes.on_response(PEER, (slot(1), 3));
        assert_eq!(confirm(lanes, slot(1), 4, SHORT), Lane::Votes);
        lanes.on_response(PEER, (slot(1), 4));
        assert!(lanes.0.is_empty());
    }

    #[test]
    fn only_elections_pass_a_shared_batch() {
        let lanes = &mut Lanes::default();
        assert_eq!(confirm(lanes, Instance::shared(slot(0).slot), 1, LONG), Lane::Data);
        assert_eq!(confirm(lanes, slot(1), 2, SHORT), Lane::Data);
        assert_eq!(prepare(lanes, slot(2), 3), Lane::Votes);
        lanes.on_lost(PEER);
        assert_eq!(confirm(lanes, slot(1), 4, SHORT), Lane::Votes);
    }

    #[test]
    fn broken_lane_loses_only_its_own_requests() {
        let lanes = &mut Lanes::default();
        confirm(lanes, slot(1), 1, LONG);
        confirm(lanes, slot(2), 2, SHORT);
        assert_eq!(lanes.take_votes(PEER), [2]);
        assert_eq!([1, 2].map(|number| lanes.is_queued(PEER, slot(number))), [true, false]);
    }

    #[test]
    fn many_short_requests_delay_no_election() {
        let (lanes, count) = (&mut Lanes::default(), (UNANSWERED_BYTES_MAX / SHORT) as u16);
        for number in 1..=count {
            assert_eq!(confirm(lanes, slot(number), number.into(), SHORT), Lane::Votes);
        }
        assert_eq!(confirm(lanes, slot(100), 100, SHORT), Lane::Data);
        assert_eq!(prepare(lanes, slot(101), 101), Lane::Votes);
        lanes.on_response(PEER, (slot(1), 1));
        assert_eq!(confirm(lanes, slot(102), 102, SHORT), Lane::Votes);
    }
}
