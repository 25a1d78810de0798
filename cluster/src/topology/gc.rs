//! Tombstone garbage collection: the members agree, in rounds, on a version up to which tombstones
//! can be purged.
//!
//! A tombstone must be kept while an older value may exist on any replica. In each round, every
//! member compares all its data with all other replicas and reports completion. After one round,
//! all members know the *fence*: records older than it are accepted only from anti-entropy. After
//! the next round, the records accepted before that are on all replicas. All replicas are then
//! equal up to the fence and remain so, and their tombstones and expired records can be purged.
//!
//! ```text
//!   round      1           2           3           4
//!   fence      a           b           c           d
//!   known      -           a           b           c         by all members
//!   horizon    -           -           a           b         equal on all replicas
//! ```
//!
//! A single unreachable or incomplete member delays garbage collection. While tombstones exist,
//! rounds follow each other within seconds; otherwise each takes one repair interval.

#![allow(missing_docs, reason = "rkyv generates undocumented items")]

use rkyv::{Archive, Deserialize, Serialize};

use super::{FLUSH_TIMESTAMP_MAX, insert_sorted, is_member_set};
use crate::model::{NodeId, Timestamp, Version};

/// The initial minimum of a round's floors, which also caps them.
const NO_FLOOR: u64 = FLUSH_TIMESTAMP_MAX;

/// Garbage collection state: the current round and the versions that earlier rounds reached.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct GcState {
    /// Round number. Any other topology change, except the flush of a database, starts a new round.
    pub round: u64,
    /// Sorted numbers of the members that have completed anti-entropy in this round.
    pub reported: Vec<u16>,
    /// The lowest floor reported in this round. This and the following fields are timestamps.
    next_fence: u64,
    fence: u64,
    /// The previous fence, which all members enforce by now.
    known_fence: u64,
    horizon: u64,
}

/// The report of a core that has completed anti-entropy in a round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GcReport {
    /// Round number.
    pub round: u64,
    /// All writes up to this timestamp had arrived before anti-entropy started.
    pub floor: Timestamp,
    /// The latest timestamp that the core's clock has issued or observed.
    pub latest: Timestamp,
}

impl GcReport {
    /// Computes a member's floor from the reports of all its cores. A single-node cluster cannot
    /// detect that its clock is wrong, so its floor is capped at the latest timestamp of its own
    /// writes.
    pub(crate) fn combined_floor(
        cores: impl Iterator<Item = Self> + Clone,
        is_alone: bool,
    ) -> Timestamp {
        let floor = cores.clone().map(|it| it.floor).min().unwrap_or_default();
        let latest = cores.map(|it| it.latest).max().unwrap_or_default();
        if is_alone { floor.min(latest) } else { floor }
    }
}

impl GcState {
    pub(super) const fn new() -> Self {
        Self {
            round: 1,
            reported: Vec::new(),
            next_fence: NO_FLOOR,
            fence: 0,
            known_fence: 0,
            horizon: 0,
        }
    }

    /// Returns the fence. Records up to this version are accepted only from anti-entropy.
    pub const fn fence(&self) -> Version {
        max_version_at(self.fence)
    }

    /// Returns the garbage collection horizon. All replicas are equal up to this version and remain
    /// so, which allows tombstones and expired records to be purged.
    pub const fn horizon(&self) -> Version {
        max_version_at(self.horizon)
    }

    /// Starts the next round and discards the reports so far, because replicas may have moved.
    pub(super) fn start_next_round(&mut self) {
        self.round += 1;
        self.reported.clear();
        self.next_fence = NO_FLOOR;
    }

    /// Records the report of a member whose replicas had all writes up to `floor`.
    pub(super) fn report(&mut self, node: u16, floor: u64, member_count: usize) {
        if !insert_sorted(&mut self.reported, node) {
            return;
        }
        self.next_fence = self.next_fence.min(floor);
        if self.reported.len() == member_count {
            self.horizon = self.known_fence;
            self.known_fence = self.fence;
            self.fence = self.fence.max(self.next_fence);
            self.start_next_round();
        }
    }

    pub(super) fn is_valid(&self, is_member: impl Fn(u16) -> bool) -> bool {
        is_member_set(&self.reported, is_member)
            && self.round < u64::MAX / 2
            && self.next_fence <= FLUSH_TIMESTAMP_MAX
            && self.fence <= FLUSH_TIMESTAMP_MAX
            && self.horizon <= self.known_fence
            && self.known_fence <= self.fence
    }
}

const fn max_version_at(timestamp: u64) -> Version {
    // Timestamp zero means no version.
    let node = if timestamp == 0 { 0 } else { u16::MAX };
    Version { timestamp: Timestamp(timestamp), node: NodeId(node) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report_all(gc: &mut GcState, floor: u64) {
        (1..=3).for_each(|node| gc.report(node, floor + u64::from(node), 3));
    }

    #[test]
    fn reported_tombstones_are_collected_two_rounds_later() {
        let mut gc = GcState::new();
        report_all(&mut gc, 10);
        assert_eq!((gc.fence().timestamp.0, gc.horizon()), (11, Version::ZERO));
        report_all(&mut gc, 20);
        assert_eq!((gc.fence().timestamp.0, gc.horizon()), (21, Version::ZERO));
        report_all(&mut gc, 30);
        assert_eq!((gc.fence().timestamp.0, gc.horizon().timestamp.0), (31, 11));
        assert_eq!(gc.round, 4);
        assert!(gc.is_valid(|node| node <= 3));
    }

    #[test]
    fn unreachable_collection_state_is_invalid() {
        const MAX: u64 = FLUSH_TIMESTAMP_MAX;
        let (round, reported) = (u64::MAX / 2 - 1, vec![1, 3]);
        let last = GcState {
            round,
            reported,
            next_fence: MAX,
            fence: MAX,
            known_fence: MAX,
            horizon: MAX,
        };
        let is_valid = |change: fn(&mut GcState)| {
            let mut changed = last.clone();
            change(&mut changed);
            changed.is_valid(|node| node <= 3)
        };
        assert!(is_valid(|_| {}));
        let corruptions: [fn(&mut GcState); 8] = [
            |it| it.reported = vec![3, 1],
            |it| it.reported = vec![3, 3],
            |it| it.reported = vec![3, 4],
            |it| it.round += 1,
            |it| it.next_fence += 1,
            |it| it.fence += 1,
            |it| it.known_fence -= 1,
            |it| it.fence -= 1,
        ];
        assert_eq!(corruptions.map(is_valid), [false; 8]);
    }

    /// A missing report blocks the round, and a topology change restarts it.
    #[test]
    fn collection_waits_for_members_and_restarts_on_change() {
        let mut gc = GcState::new();
        (0..3).for_each(|_| gc.report(1, 10, 2));
        assert_eq!((gc.round, gc.fence()), (1, Version::ZERO));
        gc.start_next_round();
        gc.report(2, 10, 2);
        assert_eq!(gc.fence(), Version::ZERO, "node 1 must report again");
        gc.report(1, 5, 2);
        assert_eq!(gc.fence().timestamp.0, 5);
    }

    /// Cores write at different rates, and one may have been idle for a long time.
    #[test]
    fn idle_core_does_not_delay_collection() {
        let core = |floor, latest| GcReport {
            round: 1,
            floor: Timestamp(floor),
            latest: Timestamp(latest),
        };
        let cores = [core(100, 5), core(90, 70)];
        assert_eq!(GcReport::combined_floor(cores.into_iter(), true), Timestamp(70));
        assert_eq!(GcReport::combined_floor(cores.into_iter(), false), Timestamp(90));
    }
}
