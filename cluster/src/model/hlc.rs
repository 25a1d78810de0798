//! Hybrid logical clock (HLC): issues versions that track wall time, never go backwards, and order
//! a write after every write that its node has seen.
//!
//! Source: Kulkarni, Demirbas, Madappa, Avva, Leone, "Logical Physical Clocks" (2014). The low 16
//! bits of the [`Timestamp`] hold the fraction of the millisecond, if the caller provides it, and
//! the logical counter increments the same bits. The counter may carry into the next millisecond,
//! which preserves order but adds drift.
//!
//! # Invariants
//!
//! - Each reading is greater than every earlier reading and every observed timestamp.
//! - A remote timestamp that is more than `drift_max` ahead of the wall clock has no effect, unless the cutoff of a
//!   flush explains it. Even then it is at most twice as far ahead.

use std::time::Duration;

use crate::model::time::WallTime;
use crate::model::{NodeId, Timestamp, Version};

/// A remote timestamp is too far ahead. The clock is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("timestamp is {ahead:?} ahead of this node's clock, more than the {drift_max:?} allowed")]
pub struct DriftError {
    /// How far the timestamp is ahead of the wall clock.
    pub ahead: Duration,
    /// The maximum allowed.
    pub drift_max: Duration,
}

/// The source of versions for one node or one core.
#[derive(Clone, Debug)]
pub struct HybridClock {
    node: NodeId,
    latest: Timestamp,
    drift_max: Duration,
    /// See [`HybridClock::advance_past_cutoff`].
    cutoff: WallTime,
}

impl HybridClock {
    /// Creates a clock for `node` whose readings all exceed `resume_after`, which is the highest
    /// timestamp known from an earlier run, or [`Timestamp::ZERO`].
    pub const fn new(node: NodeId, resume_after: Timestamp, drift_max: Duration) -> Self {
        Self { node, latest: resume_after, drift_max, cutoff: WallTime::EPOCH }
    }

    /// Returns the largest difference between clocks that is tolerated.
    pub(crate) const fn drift_max(&self) -> Duration {
        self.drift_max
    }

    /// Issues the next version, given the wall clock.
    #[inline]
    pub fn tick(&mut self, wall: WallTime) -> Version {
        self.tick_at(Timestamp::from_wall(wall))
    }

    /// Like [`HybridClock::tick`], given the wall clock at [full
    /// resolution](crate::Now::timestamp). Nodes with synchronized clocks then order their writes
    /// by time even within one millisecond.
    #[inline]
    pub fn tick_at(&mut self, physical: Timestamp) -> Version {
        let next = Timestamp(self.latest.0 + 1).max(physical);
        assert!(next > self.latest);
        self.latest = next;
        Version { timestamp: next, node: self.node }
    }

    /// Issues the next version for a plain write: see [`Version::is_from_leader`].
    #[inline]
    pub(crate) fn tick_plain(&mut self, physical: Timestamp) -> Version {
        let version = self.tick_at(physical);
        if version.is_from_leader() { self.tick_at(physical) } else { version }
    }

    /// Issues the next version for a write by a slot leader: see [`Version::is_from_leader`].
    #[inline]
    pub fn tick_as_leader(&mut self, physical: Timestamp) -> Version {
        let version = self.tick_at(physical);
        self.latest.0 |= 1;
        Version { timestamp: self.latest, ..version }
    }

    /// Returns the version that [`HybridClock::tick`] would issue next.
    #[inline]
    pub fn peek(&self, wall: WallTime) -> Version {
        let next = Timestamp(self.latest.0 + 1).max(Timestamp::from_wall(wall));
        Version { timestamp: next, node: self.node }
    }

    /// Advances the clock past a timestamp from another node, so that the next reading is greater.
    ///
    /// # Errors
    ///
    /// Returns [`DriftError`] and leaves the clock unchanged if `remote` is more than `drift_max`
    /// ahead of `wall`.
    #[inline]
    pub fn observe(&mut self, remote: Timestamp, wall: WallTime) -> Result<(), DriftError> {
        self.check(remote, wall)?;
        self.latest = self.latest.max(remote);
        Ok(())
    }

    /// Checks whether [`HybridClock::observe`] would accept a timestamp, without changing the
    /// clock.
    ///
    /// # Errors
    ///
    /// Returns [`DriftError`] if `remote` is more than `drift_max` ahead of `wall`.
    #[inline]
    pub fn check(&self, remote: Timestamp, wall: WallTime) -> Result<(), DriftError> {
        let ahead = remote.wall().saturating_since(wall);
        if ahead > self.drift_max && (remote.wall() > self.cutoff || ahead > self.drift_max * 2) {
            return Err(DriftError { ahead, drift_max: self.drift_max });
        }
        Ok(())
    }

    /// Advances the clock past `issued`, a timestamp that this node issued itself. No drift limit
    /// applies, because after the wall clock is set back, the node's own readings may be
    /// arbitrarily far ahead.
    pub fn advance_past(&mut self, issued: Timestamp) {
        self.latest = self.latest.max(issued);
    }

    /// Advances the clock past the cutoff of a flush. That may lead the fastest clock by the allowed drift, so the
    /// versions that follow it must be accepted although they lead the slowest one by more.
    pub fn advance_past_cutoff(&mut self, cutoff: Timestamp) {
        self.advance_past(cutoff);
        // The counter may carry.
        self.cutoff = cutoff.wall() + Duration::from_millis(1);
    }

    /// Sets the node number for subsequent versions. A joining node learns its number only after
    /// startup.
    pub const fn set_node(&mut self, node: NodeId) {
        self.node = node;
    }

    /// Returns the highest timestamp issued or observed.
    pub const fn latest(&self) -> Timestamp {
        self.latest
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const DRIFT_MAX: Duration = Duration::from_millis(500);

    fn clock() -> HybridClock {
        HybridClock::new(NodeId(1), Timestamp::ZERO, DRIFT_MAX)
    }

    proptest! {
        #[test]
        fn readings_grow_however_the_wall_clock_jumps(
            walls in proptest::collection::vec(0_u64..1 << 47, 1..50)
        ) {
            let mut clock = clock();
            let mut previous = Version::ZERO;
            for wall in walls {
                let version = clock.tick(WallTime::from_millis(wall));
                prop_assert!(version > previous);
                previous = version;
            }
        }
    }

    #[test]
    fn reading_follows_the_wall_clock() {
        let wall = WallTime::from_millis(1_700_000_000_000);
        assert_eq!(clock().tick(wall).timestamp.wall(), wall);
    }

    #[test]
    fn equal_clocks_order_readings_within_a_millisecond() {
        let read = |node, micros| {
            let now = crate::Now::precise(crate::Instant::ZERO, Duration::from_micros(micros));
            HybridClock::new(NodeId(node), Timestamp::ZERO, DRIFT_MAX).tick_at(now.timestamp())
        };
        assert!(read(9, 7_000_001) < read(1, 7_000_002));
        assert_eq!(read(1, 7_000_999).timestamp.wall(), WallTime::from_millis(7_000));
    }

    #[test]
    fn observed_timestamp_is_exceeded() {
        let mut clock = clock();
        let wall = WallTime::from_millis(1_000);
        let remote = Timestamp(Timestamp::from_wall(wall + DRIFT_MAX).0 + 7);
        clock.observe(remote, wall).unwrap();
        assert!(clock.tick(wall).timestamp > remote);
    }

    #[test]
    fn own_timestamp_is_passed_however_far_ahead() {
        let mut clock = clock();
        let issued = Timestamp::last_of(WallTime::from_millis(1 << 40));
        clock.advance_past(issued);
        clock.advance_past(Timestamp::ZERO);
        let next = clock.tick(WallTime::from_millis(1_000)).timestamp;
        assert!(next > issued);
        assert_eq!(next.wall(), WallTime::from_millis((1 << 40) + 1));
    }

    #[test]
    fn cutoff_excuses_twice_the_drift() {
        let (mut clock, wall) = (clock(), WallTime::from_millis(1_000));
        let [near, far] = [2, 3].map(|factor| Timestamp::from_wall(wall + DRIFT_MAX * factor));
        assert!(clock.check(near, wall).is_err());
        clock.advance_past_cutoff(far);
        assert!(clock.check(near, wall).is_ok() && clock.check(far, wall).is_err());
    }

    #[test]
    fn timestamp_beyond_the_drift_bound_changes_nothing() {
        let mut clock = clock();
        let wall = WallTime::from_millis(1_000);
        let ahead = DRIFT_MAX + Duration::from_millis(1);
        let error = clock.observe(Timestamp::from_wall(wall + ahead), wall).unwrap_err();
        assert_eq!(error, DriftError { ahead, drift_max: DRIFT_MAX });
        assert_eq!(clock.latest(), Timestamp::ZERO);
    }
}
