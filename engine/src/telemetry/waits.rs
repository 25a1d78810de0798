//! The time that requests spend waiting, by reason.
//!
//! At the end of each event loop iteration, a core counts its waiting requests. That count
//! multiplied by the time until the end of the next iteration is their total waiting time (Little,
//! "A Proof for the Queuing Formula: L = lambda W", 1961), so no request needs its own timestamps.
//! Dividing by the number of requests gives the mean.

use std::time::{Duration, Instant};

/// The reason why a request waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    /// A reply from another core.
    Core,
    /// A value from disk, or free space in a WAL.
    Disk,
    /// A WAL sync.
    Log,
    /// Other nodes, including their disk I/O.
    Nodes,
}

const REASON_COUNT: usize = 4;

/// Total waiting times, for one or more cores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Waits {
    /// In nanoseconds.
    nanos: [u64; REASON_COUNT],
}

impl Waits {
    pub(crate) const REASONS: [(&str, Reason); REASON_COUNT] = [
        ("core", Reason::Core),
        ("disk", Reason::Disk),
        ("log", Reason::Log),
        ("nodes", Reason::Nodes),
    ];

    pub(crate) fn get(&self, reason: Reason) -> Duration {
        Duration::from_nanos(self.nanos[reason as usize])
    }

    /// Adds `took` of waiting time for each of `count` requests.
    pub(crate) fn record(&mut self, reason: Reason, count: usize, took: Duration) {
        if count > 0 {
            let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
            let sum = &mut self.nanos[reason as usize];
            *sum = sum.saturating_add(nanos.saturating_mul(count as u64));
        }
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.nanos.iter_mut().zip(other.nanos).for_each(|(ours, theirs)| *ours += theirs);
    }
}

/// The counts of one core's waiting requests.
pub(crate) struct Queues {
    counts: [usize; REASON_COUNT],
    since: Instant,
}

impl Queues {
    pub(crate) const fn new(now: Instant) -> Self {
        Self { counts: [0; REASON_COUNT], since: now }
    }

    /// Adds the waiting time since the previous call to `waits`, and stores the counts at the end
    /// of this iteration, in the order of [`Reason`].
    pub(crate) fn end_iteration(
        &mut self,
        now: Instant,
        counts: [usize; REASON_COUNT],
        waits: &mut Waits,
    ) {
        let took = now.saturating_duration_since(self.since);
        for ((_, reason), count) in Waits::REASONS.into_iter().zip(self.counts) {
            waits.record(reason, count, took);
        }
        (self.counts, self.since) = (counts, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A request waits from the iteration that starts it to the one that completes it.
    #[test]
    fn wait_spans_first_to_last_iteration() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let (mut queues, mut waits) = (Queues::new(start), Waits::default());
        for (millis, counts) in [(5, [3, 0, 0, 1]), (7, [1, 0, 0, 1]), (17, [0, 2, 0, 0])] {
            queues.end_iteration(at(millis), counts, &mut waits);
        }
        let waited = Waits::REASONS.map(|(_, reason)| waits.get(reason).as_millis());
        assert_eq!(waited, [3 * 2 + 10, 0, 0, 2 + 10]);
    }
}
