//! Decides when a cluster has the keyspace event of an expiry.
//!
//! Each replica notices an expiry at most once: when it collects the value, or when a write replaces it. A replica
//! that has missed a renewal or a deletion notices one that has not happened, but then a majority has not missed that
//! write. Each replica therefore sends a *vote* to the nodes that subscribe to events, and those count the votes.
//!
//! A vote is a message of [`TopicKind::Events`] with this payload:
//!
//! ```text
//!   | `?` | voter, 1 | replicas, 1 | live replicas, 1 | time of the expiry in milliseconds, 8 | stored key |
//! ```
//!
//! The event is lost if too many replicas are down, or have not stored the value.

use std::collections::btree_map::{BTreeMap, OccupiedEntry};

use gridkv_cluster::state::ClusterState;
use gridkv_cluster::wire::VERSION_EXPIRIES;
use gridkv_cluster::{Token, WallTime};
use xxhash_rust::xxh3::xxh3_64;

use super::events::Event;
use super::{Entry, TopicKind};

/// The class of a vote, which no event has.
const VOTE_CLASS: u8 = b'?';
/// The limits of a [`Tally`]: the number of its expiries, each of which takes about 40 bytes, and the time between them.
const EXPIRY_COUNT_MAX: usize = 4 << 20;
const SPAN_MS_MAX: u64 = 10 * 60 * 1_000;

/// The statement of one replica that a value has expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Vote<'a> {
    /// The position of the replica among those of the key.
    voter: u8,
    replica_count: u8,
    live_count: u8,
    expired_at_ms: u64,
    key: &'a [u8],
}

impl<'a> Vote<'a> {
    fn encode(self, entries: &mut Vec<u8>) {
        let header = [VOTE_CLASS, self.voter, self.replica_count, self.live_count];
        let payload = &[&header[..], &self.expired_at_ms.to_le_bytes(), self.key].concat();
        Entry::Message { kind: TopicKind::Events, channel: &[], payload }.encode(entries);
    }

    /// Returns `None` for the payload of an event.
    pub(super) fn decode(payload: &'a [u8]) -> Option<Self> {
        let [VOTE_CLASS, voter, replica_count, live_count, ref rest @ ..] = *payload else {
            return None;
        };
        let (time, key) = rest.split_first_chunk()?;
        let expired_at_ms = u64::from_le_bytes(*time);
        Some(Self { voter, replica_count, live_count, expired_at_ms, key })
    }
}

/// The votes that a node has received, for the expiries of which it expects more.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// One bit for each voter, by the time of the expiry and the hash of the key.
    voters: BTreeMap<(u64, u64), u64>,
}

impl Tally {
    /// Counts a vote. Returns its event if it completes a majority, and [`Event::LOSS`] if it displaces other votes.
    pub(super) fn add<'a>(&mut self, vote: Vote<'a>) -> Option<Event<'a>> {
        let id = (vote.expired_at_ms, xxh3_64(vote.key));
        let before = self.voters.remove(&id).unwrap_or(0);
        let after = before | 1_u64.rotate_left(vote.voter.into());
        let (count, majority) = (after.count_ones(), u32::from(vote.replica_count / 2 + 1));
        if count < majority.max(vote.live_count.into()) {
            // Two for each new entry, so that outdated ones disappear in the end.
            for _ in 0..2 {
                let first = self.voters.first_entry();
                first
                    .filter(|it| id.0.saturating_sub(it.key().0) > SPAN_MS_MAX)
                    .map(OccupiedEntry::remove);
            }
            self.voters.insert(id, after);
        }
        if self.voters.len() > EXPIRY_COUNT_MAX {
            self.voters.pop_first();
            return Some(Event::LOSS);
        }
        (after != before && count == majority).then_some(Event::expired(vote.key))
    }
}

/// The part that one core has in reporting expiries. The default is that of a standalone node.
#[derive(Debug, Default)]
pub(super) struct ExpiryReporter {
    state: Option<ClusterState>,
    /// When the first state arrived. A restarted node recovers values that have expired earlier, and
    /// for which it may have voted already.
    started_at: WallTime,
}

impl ExpiryReporter {
    pub(super) fn on_state(&mut self, now: WallTime, state: ClusterState) {
        if self.state.replace(state).is_none() {
            self.started_at = now;
        }
    }

    /// Appends the event of an expiry to the entries for this `node`, or a vote to those for the `cluster`.
    pub(super) fn report(
        &self,
        (token, key): (Token, &[u8]),
        expired_at: WallTime,
        node: &mut Vec<u8>,
        cluster: &mut Vec<u8>,
    ) {
        // Older members report to their own subscribers, and to no others.
        let Some(state) = self.state.as_ref().filter(|it| it.topology.version >= VERSION_EXPIRIES)
        else {
            return Event::expired(key).encode(node);
        };
        let replicas = state.placement.replicas(token);
        let position = replicas.iter().position(|it| Some(*it) == state.local);
        if let Some(position) = position.filter(|_| expired_at >= self.started_at) {
            let live_count = replicas.iter().filter(|it| state.alive.contains(it)).count();
            let [voter, replica_count, live_count] = [position, replicas.len(), live_count]
                .map(|it| u8::try_from(it).expect("the replication factor is a byte"));
            let expired_at_ms = expired_at.as_millis();
            Vote { voter, replica_count, live_count, expired_at_ms, key }.encode(cluster);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn vote(voter: u8, replica_count: u8, expired_at_ms: u64) -> Vote<'static> {
        Vote { voter, replica_count, live_count: replica_count, expired_at_ms, key: b"key" }
    }

    #[test]
    fn only_the_vote_that_completes_a_majority_counts() {
        let mut tally = Tally::default();
        for replica_count in 1..=7 {
            let votes =
                (0..replica_count).map(|it| tally.add(vote(it, replica_count, 5)).is_some());
            assert!(votes.eq((0..replica_count).map(|it| it == replica_count / 2)));
            assert!(tally.voters.is_empty());
        }
    }

    #[test]
    fn votes_of_outdated_replicas_never_add_up() {
        let mut tally = Tally::default();
        for (voter, expired_at_ms) in [(0, 5), (0, 5), (1, 6), (2, 7 + SPAN_MS_MAX)] {
            assert!(tally.add(vote(voter, 3, expired_at_ms)).is_none());
        }
        assert_eq!(tally.voters.len(), 1);
    }

    #[test]
    #[ignore = "slow"]
    fn full_tally_reports_its_loss() {
        let mut tally = Tally::default();
        let mut add = |number: usize| {
            let key = &number.to_le_bytes();
            tally.add(Vote { key, ..vote(0, 3, 5) }).map(|it| it.class)
        };
        assert!((0..EXPIRY_COUNT_MAX).all(|number| add(number).is_none()));
        assert_eq!(add(EXPIRY_COUNT_MAX), Some(Event::LOSS.class));
        assert_eq!(tally.voters.len(), EXPIRY_COUNT_MAX);
    }
}
