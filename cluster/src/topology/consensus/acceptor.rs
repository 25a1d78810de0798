//! The Paxos acceptor: a member's durable vote on the next topology.
//!
//! # Invariants
//!
//! - A promise or an accepted change is output for persistence before the reply that reports it.
//! - A vote applies to the epoch after the latest known one, and is discarded when that epoch is
//!   learned.

use rkyv::{Archive, Deserialize, Serialize, rancor};
use xxhash_rust::xxh3::xxh3_64;

use crate::topology::{Change, DecodeError, Topology, decode_checked};

/// Precedes the checksum at the start of a persisted state. An archive is read from its end, so 0.4.0 ignores both.
const CHECKSUM_MARK: [u8; 8] = *b"gridkv#1";

/// A Paxos ballot number. Higher ballots preempt lower ones.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize,
)]
pub struct Ballot {
    /// Timestamp from the proposer's clock.
    pub timestamp: u64,
    /// The proposer's member identity, which breaks ties.
    pub proposer: u64,
}

impl Ballot {
    /// Maximum ballot timestamp, in the year 6429. It leaves headroom so that increments cannot
    /// overflow.
    pub(super) const TIMESTAMP_MAX: u64 = u64::MAX / 2;

    /// Returns true if a correct proposer could have created this ballot.
    pub(super) const fn is_valid(self) -> bool {
        self.timestamp <= Self::TIMESTAMP_MAX
    }
}

/// An acceptor's state: the highest promised ballot and the last accepted change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(super) struct Vote {
    pub(super) promised: Ballot,
    pub(super) accepted: Option<(Ballot, Change)>,
}

/// The consensus state that a member persists on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(super) struct DurableState {
    /// The latest chosen topology.
    pub(super) current: Option<Topology>,
    /// The vote on the next topology.
    pub(super) vote: Vote,
}

impl DurableState {
    /// Returns the epoch that the vote applies to, which identifies the Paxos instance.
    pub(super) fn next_epoch(&self) -> u64 {
        self.current.as_ref().map_or(0, |current| current.epoch) + 1
    }

    /// Installs a chosen topology. Returns false if it is not newer than the current one.
    pub(super) fn install(&mut self, topology: &Topology) -> bool {
        if topology.epoch < self.next_epoch() {
            return false;
        }
        self.current = Some(topology.clone());
        self.vote = Vote::default();
        true
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let bytes = rkyv::to_bytes::<rancor::Error>(self);
        let bytes = bytes.expect("writing into memory does not fail");
        [&CHECKSUM_MARK, &xxh3_64(&bytes).to_le_bytes(), &bytes[..]].concat()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        if let Some((checksum, archive)) =
            bytes.strip_prefix(&CHECKSUM_MARK).and_then(<[u8]>::split_first_chunk)
            && *checksum != xxh3_64(archive).to_le_bytes()
        {
            return Err(DecodeError);
        }
        decode_checked(bytes, Self::is_valid)
    }

    fn is_valid(&self) -> bool {
        let accepted = self.vote.accepted.as_ref();
        self.current.as_ref().is_none_or(Topology::is_valid)
            && self.vote.promised.is_valid()
            && accepted.is_none_or(|(ballot, change)| ballot.is_valid() && change.is_valid())
    }
}

/// Returns the topology from a persisted state, or `None` if that is corrupt or has none.
pub fn persisted_topology(durable: &[u8]) -> Option<Topology> {
    DurableState::decode(durable).ok()?.current
}

/// Returns true if a member can start with this persisted state.
#[must_use]
pub fn is_durable_state(durable: &[u8]) -> bool {
    DurableState::decode(durable).is_ok()
}

/// Returns the persisted state of a node that has learned this topology and has not voted since.
#[must_use]
pub fn encode_durable_state(topology: &Topology) -> Vec<u8> {
    DurableState { current: Some(topology.clone()), vote: Vote::default() }.encode()
}

impl Vote {
    /// Phase 1b: promises to accept nothing below `ballot`. Returns false if an equal or higher
    /// ballot was already promised.
    pub(super) fn promise(&mut self, ballot: Ballot) -> bool {
        if ballot <= self.promised {
            return false;
        }
        self.promised = ballot;
        true
    }

    /// Phase 2b: accepts a change. Returns false if a higher ballot was promised.
    pub(super) fn accept(&mut self, ballot: Ballot, change: &Change) -> bool {
        if ballot < self.promised {
            return false;
        }
        self.promised = ballot;
        self.accepted = Some((ballot, change.clone()));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::Member;
    use crate::topology::tests::{member, topology};

    const fn ballot(timestamp: u64) -> Ballot {
        Ballot { timestamp, proposer: 1 }
    }

    /// After a promise, an acceptor rejects lower ballots in both phases.
    #[test]
    fn promise_refuses_all_lower_ballots() {
        let (mut vote, change) = (Vote::default(), Change::Flush { timestamp: 7, node: 1 });
        assert!(vote.promise(ballot(5)) && !vote.promise(ballot(5)) && !vote.promise(ballot(4)));
        assert!(!vote.accept(ballot(4), &change));
        assert_eq!((vote.promised, &vote.accepted), (ballot(5), &None));
        assert!(vote.accept(ballot(5), &change), "the promised ballot is accepted");
        assert!(vote.accept(ballot(7), &Change::Noop), "a higher ballot needs no promise");
        assert!(!vote.promise(ballot(6)) && !vote.accept(ballot(6), &change));
        assert_eq!(vote.accepted, Some((ballot(7), Change::Noop)));
    }

    #[test]
    fn only_newer_topology_resets_vote() {
        let mut durable = DurableState::default();
        assert_eq!(durable.next_epoch(), 1);
        let latest = topology(3, 3);
        assert!(durable.install(&latest));
        assert_eq!((latest.epoch, durable.next_epoch()), (3, 4));
        assert!(durable.vote.accept(ballot(5), &Change::Noop));
        let voted = durable.clone();
        assert!(!durable.install(&latest) && !durable.install(&topology(2, 3)));
        assert_eq!(durable, voted);
        assert!(durable.install(&topology(4, 3)));
        assert_eq!(durable.vote, Vote::default());
    }

    #[test]
    fn stored_state_round_trips_and_is_validated() {
        let known = DurableState { current: Some(topology(3, 3)), vote: Vote::default() };
        let vote = Vote {
            promised: ballot(9),
            accepted: Some((ballot(8), Change::Flush { timestamp: 7, node: 1 })),
        };
        let voted = DurableState { vote: vote.clone(), ..known.clone() };
        for durable in [DurableState::default(), known.clone(), voted.clone()] {
            assert_eq!(DurableState::decode(&durable.encode()), Ok(durable));
        }
        let unknown = Topology { members: Vec::new(), ..topology(3, 3) };
        let late = ballot(Ballot::TIMESTAMP_MAX + 1);
        let no_weight = Member { weight: 0, ..member(4) };
        let accepted = |ballot, change| Vote { accepted: Some((ballot, change)), ..vote.clone() };
        for damaged in [
            DurableState { current: Some(unknown), ..voted.clone() },
            DurableState { vote: Vote { promised: late, ..vote.clone() }, ..known.clone() },
            DurableState { vote: accepted(late, Change::Noop), ..known.clone() },
            DurableState { vote: accepted(ballot(8), Change::Join(no_weight)), ..known },
        ] {
            assert_eq!(DurableState::decode(&damaged.encode()), Err(DecodeError));
        }
        assert_eq!(DurableState::decode(&voted.encode()[1..]), Err(DecodeError));
        for bit in 0..8 * voted.encode().len() {
            let mut bytes = voted.encode();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(DurableState::decode(&bytes).ok().is_none_or(|it| it == voted), "bit {bit}");
        }
    }
}
