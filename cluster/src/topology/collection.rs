//! Finds the version up to which deletions can be forgotten; all members agree on it, in rounds.
//!
//! A deletion is kept while an older value may exist somewhere. In each round every member compares
//! all its copies with all other replicas, and reports it. After one round all members know the
//! *fence*: older records are only accepted from comparisons. After the next round, records
//! accepted before that are on all replicas. So all copies are equal up to the fence and stay so,
//! and dead records in them can go.
//!
//! ```text
//!   round      1           2           3           4
//!   fence      a           b           c           d
//!   known      -           a           b           c         by all members
//!   collected  -           -           a           b         equal on all replicas
//! ```
//!
//! One member that is away delays this, and so does one that lacks records. While there are tombstones,
//! rounds follow each other within seconds; otherwise they take one repair interval.

#![allow(missing_docs, reason = "what rkyv derives has none")]

use rkyv::{Archive, Deserialize, Serialize};

use super::CLEARED_TIMESTAMP_MAX;
use crate::model::{NodeId, Timestamp, Version};

/// The present round, and the versions that earlier rounds have reached.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[rkyv(archived = ArchivedCollection, attr(allow(missing_docs, reason = "as in what it archives")))]
pub struct Collection {
    /// Number of the round. Any other change of the topology begins the next one.
    pub round: u64,
    /// Numbers of the members that have compared all their copies in this round, in order.
    pub reported: Vec<u16>,
    /// The next fence: all writes before it had arrived when the first of these members began its comparisons.
    next: u64,
    fence: u64,
    known: u64,
    collected: u64,
}

/// The report of one core that has compared all its copies in a round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Settled {
    /// Number of the round.
    pub round: u64,
    /// All writes up to this timestamp had arrived before the comparisons.
    pub floor: Timestamp,
    /// The latest timestamp that the core's clock has given out or seen.
    pub latest: Timestamp,
}

impl Settled {
    /// The floor of a member, from the reports of all its cores. A member that is alone cannot notice
    /// that its clock is wrong, so its floor is at most the latest timestamp of its own writes.
    pub(crate) fn of_all(cores: impl Iterator<Item = Self> + Clone, is_alone: bool) -> Timestamp {
        let floor = cores.clone().map(|it| it.floor).min().unwrap_or_default();
        let latest = cores.map(|it| it.latest).max().unwrap_or_default();
        if is_alone { floor.min(latest) } else { floor }
    }
}

impl Collection {
    pub(super) const fn new() -> Self {
        let next = CLEARED_TIMESTAMP_MAX;
        Self { round: 1, reported: Vec::new(), next, fence: 0, known: 0, collected: 0 }
    }

    /// Records up to this version are accepted from comparisons only.
    #[must_use]
    pub const fn fence(&self) -> Version {
        last_of(self.fence)
    }

    /// All replicas are equal up to this version, and stay so: dead records can be forgotten.
    #[must_use]
    pub const fn collected(&self) -> Version {
        last_of(self.collected)
    }

    /// Begins the next round without the reports so far, since copies may have moved.
    pub(super) fn begin_anew(&mut self) {
        self.round += 1;
        self.reported.clear();
        self.next = CLEARED_TIMESTAMP_MAX;
    }

    /// Adds the report of a member, whose copies had all writes up to `floor`.
    pub(super) fn report(&mut self, node: u16, floor: u64, member_count: usize) {
        if self.reported.contains(&node) {
            return;
        }
        self.reported.push(node);
        self.reported.sort_unstable();
        self.next = self.next.min(floor);
        if self.reported.len() == member_count {
            self.collected = self.known;
            self.known = self.fence;
            self.fence = self.fence.max(self.next);
            self.begin_anew();
        }
    }

    pub(super) fn is_valid(&self, is_member: impl Fn(u16) -> bool) -> bool {
        self.reported.is_sorted_by(|one, next| one < next)
            && self.reported.iter().all(|node| is_member(*node))
            && self.round < u64::MAX / 2
            && self.next <= CLEARED_TIMESTAMP_MAX
            && self.fence <= CLEARED_TIMESTAMP_MAX
            && self.collected <= self.known
            && self.known <= self.fence
    }
}

const fn last_of(timestamp: u64) -> Version {
    // Timestamp zero stands for no version at all.
    let node = if timestamp == 0 { 0 } else { u16::MAX };
    Version { timestamp: Timestamp(timestamp), node: NodeId(node) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report_all(collection: &mut Collection, floor: u64) {
        (1..=3).for_each(|node| collection.report(node, floor + u64::from(node), 3));
    }

    #[test]
    fn reported_tombstones_are_collected_two_rounds_later() {
        let mut collection = Collection::new();
        report_all(&mut collection, 10);
        assert_eq!((collection.fence().timestamp.0, collection.collected()), (11, Version::ZERO));
        report_all(&mut collection, 20);
        assert_eq!((collection.fence().timestamp.0, collection.collected()), (21, Version::ZERO));
        report_all(&mut collection, 30);
        assert_eq!((collection.fence().timestamp.0, collection.collected().timestamp.0), (31, 11));
        assert_eq!(collection.round, 4);
        assert!(collection.is_valid(|node| node <= 3));
    }

    #[test]
    fn unreachable_collection_state_is_invalid() {
        const MAX: u64 = CLEARED_TIMESTAMP_MAX;
        let (round, reported) = (u64::MAX / 2 - 1, vec![1, 3]);
        let last =
            Collection { round, reported, next: MAX, fence: MAX, known: MAX, collected: MAX };
        let is_valid = |change: fn(&mut Collection)| {
            let mut changed = last.clone();
            change(&mut changed);
            changed.is_valid(|node| node <= 3)
        };
        assert!(is_valid(|_| {}));
        let faults: [fn(&mut Collection); 8] = [
            |it| it.reported = vec![3, 1],
            |it| it.reported = vec![3, 3],
            |it| it.reported = vec![3, 4],
            |it| it.round += 1,
            |it| it.next += 1,
            |it| it.fence += 1,
            |it| it.known -= 1,
            |it| it.fence -= 1,
        ];
        assert_eq!(faults.map(is_valid), [false; 8]);
    }

    /// A member that does not report holds it up and a change begins the round anew.
    #[test]
    fn collection_waits_for_members_and_restarts_on_change() {
        let mut collection = Collection::new();
        (0..3).for_each(|_| collection.report(1, 10, 2));
        assert_eq!((collection.round, collection.fence()), (1, Version::ZERO));
        collection.begin_anew();
        collection.report(2, 10, 2);
        assert_eq!(collection.fence(), Version::ZERO, "the first has to compare again");
        collection.report(1, 5, 2);
        assert_eq!(collection.fence().timestamp.0, 5);
    }

    /// Cores write at different rates, and one may have written nothing for long.
    #[test]
    fn idle_core_does_not_delay_collection() {
        let core = |floor, latest| Settled {
            round: 1,
            floor: Timestamp(floor),
            latest: Timestamp(latest),
        };
        let cores = [core(100, 5), core(90, 70)];
        assert_eq!(Settled::of_all(cores.into_iter(), true), Timestamp(70));
        assert_eq!(Settled::of_all(cores.into_iter(), false), Timestamp(90));
    }
}
