//! A core's participation in the rounds of [tombstone garbage collection](crate::topology::gc):
//! when to compare all sections, and when to report completion.
//!
//! Without tombstones, a round lasts one repair interval and needs no extra comparisons. A core
//! that has tombstones compares early and reports; the other cores and members join the round when
//! they see the report.
//!
//! The delay before an early round is a multiple of the time that the previous round's comparisons
//! took. This bounds the fraction of time spent comparing, regardless of store size and network
//! latency. Once tombstones outnumber keys, the multiple falls, because a longer delay would produce still more of them
//! to compare. The cost per tombstone remains constant.

use std::time::Duration;

use super::{AntiEntropy, AntiEntropyOutput, REPORT_INTERVAL, Versions, arrival_horizon};
use crate::model::Timestamp;
use crate::model::time::{Instant, Now};

/// Minimum delay before a round.
const DELAY_MIN: Duration = Duration::from_secs(1);
/// Minimum delay per member, because each member's report is a topology change.
const DELAY_PER_MEMBER: Duration = Duration::from_millis(100);
/// The delay is at least this multiple of the previous round's comparison time, unless space is
/// low or most records are tombstones.
const WORK_FACTOR_MIN: u64 = 4;
/// Maximum delay per record. In a small store, comparison time is mostly network latency, which
/// costs no CPU.
const DELAY_PER_RECORD: Duration = Duration::from_micros(100);
/// Smaller tombstone counts are rounded up to this, so that the last tombstones of a small store do
/// not linger.
const TOMBSTONE_COUNT_MIN: u64 = 10_000;

/// Statistics that determine how much garbage collection would free in a core's stores.
#[derive(Clone, Copy, Debug, Default)]
pub struct GarbageStats {
    /// Number of keys with a value.
    pub key_count: u64,
    /// Number of deleted keys, plus expired keys whose values were freed.
    pub tombstone_count: u64,
    /// True if memory or disk space is running out.
    pub is_urgent: bool,
}

/// This core's state in the current garbage collection round.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Round {
    number: u64,
    /// Time at which this node learned of the round.
    started_at: Instant,
    /// All writes up to this timestamp had arrived when the round started.
    floor: Timestamp,
    /// Time of the next check for whether to start comparing or to report.
    pub(super) check_at: Option<Instant>,
    /// True once this round's comparisons have been requested.
    is_active: bool,
    /// Time spent on the comparisons of this round and of the previous round.
    work: Duration,
    last_work: Duration,
    /// The end of the latest comparison in this round.
    worked_until: Instant,
}

impl Round {
    /// Adds the duration of a successful comparison, except where it overlaps earlier ones.
    pub(super) fn record_work(&mut self, started_at: Instant, now: Instant) {
        if self.is_active {
            self.work += now.saturating_since(started_at.max(self.worked_until));
            self.worked_until = now;
        }
    }
}

impl GarbageStats {
    /// Returns the delay between the start of a round and its comparisons, or `None` without
    /// tombstones.
    fn round_delay(self, last_work: Duration, member_count: usize) -> Option<Duration> {
        let percent = if self.tombstone_count > self.key_count {
            100 * WORK_FACTOR_MIN * self.key_count / self.tombstone_count
        } else {
            let keys_per_tombstone = self.key_count / self.tombstone_count.max(TOMBSTONE_COUNT_MIN);
            100 * keys_per_tombstone.max(WORK_FACTOR_MIN)
        };
        let percent = if self.is_urgent { percent.min(100) } else { percent };
        let multiply =
            |time: Duration, count| time.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
        let by_size = multiply(DELAY_PER_RECORD, self.key_count + self.tombstone_count);
        let by_work = (multiply(last_work, percent) / 100).min(by_size);
        let by_members = multiply(DELAY_PER_MEMBER, member_count as u64);
        (self.tombstone_count > 0).then(|| by_work.max(by_members).max(DELAY_MIN))
    }
}

impl AntiEntropy {
    /// Adopts the current round number from a new topology.
    pub(super) fn adopt_round(&mut self, now: Now, number: u64) {
        if self.round.number != number {
            self.round = Round {
                number,
                started_at: now.at,
                floor: arrival_horizon(now.timestamp(), self.config.drift_max),
                check_at: Some(now.at + DELAY_MIN),
                is_active: false,
                work: Duration::ZERO,
                last_work: self.round.work,
                worked_until: now.at,
            };
        }
    }

    /// Starts the comparisons of the current round. Called when another core or member has finished
    /// its own.
    pub fn join_round(&mut self, now: Instant) {
        if !self.round.is_active {
            self.round.is_active = true;
            self.require_since(now, self.round.started_at);
        }
    }

    /// Starts the round's comparisons when they are due, and reports once all have succeeded.
    pub(super) fn advance_round(&mut self, now: Now, versions: &impl Versions) {
        if let Some(view) = &self.view
            && view.local.is_some()
            && !self.is_incomplete
        {
            if !self.round.is_active {
                let member_count = view.topology.members.len();
                let delay = versions.garbage().round_delay(self.round.last_work, member_count);
                let delay = delay.unwrap_or(Duration::MAX).min(self.config.interval);
                if now.at.saturating_since(self.round.started_at) >= delay {
                    self.join_round(now.at);
                }
            }
            let mut peers = self.sections.iter().flat_map(|it| &it.peers);
            if self.round.is_active && peers.all(|it| it.is_compared_since(self.round.started_at)) {
                // The clock may have been wrong at the start of the round or may be wrong now.
                let floor =
                    self.round.floor.min(arrival_horizon(now.timestamp(), self.config.drift_max));
                let floor = self.below_postponed(floor);
                self.outputs.push_back(AntiEntropyOutput::GcReport(self.round.number, floor));
            }
        }
        self.round.check_at = Some(now.at + REPORT_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_follows_cost_benefit_and_urgency() {
        let delay = |key_count, tombstone_count, is_urgent, member_count| {
            let garbage = GarbageStats { key_count, tombstone_count, is_urgent };
            garbage.round_delay(Duration::from_secs(2), member_count).map(|it| it.as_secs())
        };
        assert_eq!(delay(1_000, 0, true, 3), None);
        assert_eq!(delay(1_000, 1, false, 3), Some(1));
        assert_eq!(delay(100_000, 100_000, false, 3), Some(8));
        assert_eq!(delay(100_000, 400_000, false, 3), Some(2));
        assert_eq!(delay(100_000, 2_000_000, true, 3), Some(1));
        assert_eq!(delay(1_000_000, 20_000, false, 3), Some(100));
        assert_eq!(delay(1_000_000, 20_000, true, 3), Some(2));
        assert_eq!(delay(1_000, 1_000, true, 300), Some(30));
    }
}
