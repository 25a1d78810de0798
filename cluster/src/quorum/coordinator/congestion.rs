//! Tells an overloaded cluster from a faulty node (rule F7 of [`leader`](crate::leader)).
//!
//! If one peer replies late, replacing it as a leader helps. If most of them do while this core has a
//! backlog, the elections only add to the load. Without a backlog, the fault is this node's own.
//! This follows the local health awareness of Dadgar, Phillips and Currey, "Lifeguard" (2018).

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::NodeId;
use crate::model::time::Instant;

/// A shorter delay is no sign of overload.
const DELAY_MIN: Duration = Duration::from_millis(100);
/// A delay is remembered for one to two periods.
const PERIOD: Duration = Duration::from_secs(3);

/// The recent delays of replies, beyond the shortest round trip to their senders.
#[derive(Debug, Default)]
pub(super) struct Congestion {
    /// The longest delay of each late peer, in this period and in the previous one.
    peaks: BTreeMap<NodeId, [Duration; 2]>,
    period_ends_at: Instant,
    delay: Duration,
    /// Set for one period after this core has had a backlog.
    busy_until: Option<Instant>,
}

impl Congestion {
    /// Returns the longest delay that most peers have recently had, or zero if that is not due to load.
    pub(super) const fn delay(&self) -> Duration {
        if self.busy_until.is_some() { self.delay } else { Duration::ZERO }
    }

    #[inline]
    pub(super) fn record(
        &mut self,
        now: Instant,
        from: NodeId,
        delay: Duration,
        peer_count: usize,
    ) {
        if delay >= DELAY_MIN {
            self.start_period(now);
            let [peak, _] = self.peaks.entry(from).or_default();
            *peak = delay.max(*peak);
            self.update(peer_count);
        }
    }

    /// Records whether this core has a backlog, and forgets old delays.
    #[inline]
    pub(super) fn tick(&mut self, now: Instant, peer_count: usize, is_busy: bool) {
        self.busy_until =
            if is_busy { Some(now + PERIOD) } else { self.busy_until.filter(|at| now < *at) };
        if !self.peaks.is_empty() && now >= self.period_ends_at {
            self.start_period(now);
            self.update(peer_count);
        }
    }

    fn start_period(&mut self, now: Instant) {
        if now >= self.period_ends_at {
            let is_adjacent = now < self.period_ends_at + PERIOD;
            self.peaks.retain(|_, peaks| {
                *peaks = [Duration::ZERO, peaks[0]];
                is_adjacent && !peaks[1].is_zero()
            });
            self.period_ends_at = now + PERIOD;
        }
    }

    fn update(&mut self, peer_count: usize) {
        let mut peaks: Vec<_> = self.peaks.values().map(|it| it[0].max(it[1])).collect();
        peaks.sort_unstable();
        self.delay = peaks.into_iter().nth_back(peer_count / 2).unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_delays_of_most_peers_count() {
        let (mut congestion, start) = (Congestion::default(), Instant::ZERO);
        congestion.tick(start, 2, true);
        let delays = [(1, 900), (2, 99), (2, 400), (2, 100)].map(|(node, millis)| {
            congestion.record(start, NodeId(node), Duration::from_millis(millis), 2);
            congestion.delay().as_millis()
        });
        assert_eq!(delays, [0, 0, 400, 400]);
        let delays = [(0, false), (1, false), (1, true), (2, true)].map(|(count, is_busy)| {
            congestion.tick(start + PERIOD * count, 2, is_busy);
            congestion.delay().as_millis()
        });
        assert_eq!(delays, [400, 0, 400, 0]);
    }
}
