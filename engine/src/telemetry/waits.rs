//! Time that requests wait, by the reason.
//!
//! At the end of each turn a core counts the requests that wait. Times the duration until the next
//! turn ends, this is the time that all of them have waited (Little, "A Proof for the Queuing Formula:
//! L = lambda W", 1961), so that no request needs timestamps of its own. Divided by the number of
//! requests it is the mean.

use std::time::{Duration, Instant};

/// Reasons to wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    /// For another core's answer.
    Core,
    /// For a value from disk, or for room in a log.
    Disk,
    /// For a log to be durable.
    Log,
    /// For other nodes, their disks and logs included.
    Nodes,
}

const REASON_COUNT: usize = 4;

/// The sums of one core, or of several.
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

    /// Adds the time that `count` requests have waited.
    pub(crate) fn note(&mut self, reason: Reason, count: usize, took: Duration) {
        if count > 0 {
            let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
            let sum = &mut self.nanos[reason as usize];
            *sum = sum.saturating_add(nanos.saturating_mul(count as u64));
        }
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.nanos.iter_mut().zip(other.nanos).for_each(|(own, others)| *own += others);
    }
}

/// The requests of one core that wait.
pub(crate) struct Queues {
    counts: [usize; REASON_COUNT],
    since: Instant,
}

impl Queues {
    pub(crate) const fn new(now: Instant) -> Self {
        Self { counts: [0; REASON_COUNT], since: now }
    }

    /// Takes the counts at the end of a turn, in the order of [`Reason`], and adds the time since the
    /// last one to `waits`.
    pub(crate) fn end_turn(
        &mut self,
        now: Instant,
        counts: [usize; REASON_COUNT],
        waits: &mut Waits,
    ) {
        let took = now.saturating_duration_since(self.since);
        for ((_, reason), count) in Waits::REASONS.into_iter().zip(self.counts) {
            waits.note(reason, count, took);
        }
        (self.counts, self.since) = (counts, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Requests wait from the turn that begins them to the one that ends them.
    #[test]
    fn wait_spans_first_to_last_turn() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let (mut queues, mut waits) = (Queues::new(start), Waits::default());
        for (millis, counts) in [(5, [3, 0, 0, 1]), (7, [1, 0, 0, 1]), (17, [0, 2, 0, 0])] {
            queues.end_turn(at(millis), counts, &mut waits);
        }
        let waited = Waits::REASONS.map(|(_, reason)| waits.get(reason).as_millis());
        assert_eq!(waited, [3 * 2 + 10, 0, 0, 2 + 10]);
    }
}
