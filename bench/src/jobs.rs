//! Finds lost, duplicated and reordered jobs in the history of a queue workload.
//!
//! Requests overlap, so a job counts as reordered only if no order of execution explains its
//! delivery. See Henzinger et al., "Aspect-oriented linearizability proofs" (CONCUR 2013).

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::ops::Range;
use std::time::Instant;

use serde::Serialize;

/// What happened to the jobs of a run, including its warm-up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct JobCounts {
    /// Jobs whose push succeeded.
    pub acknowledged: usize,
    /// Acknowledged jobs that were never delivered and were not in the store at the end.
    pub lost: usize,
    /// Deliveries of a job after its first. A job that is waiting at the end counts as delivered.
    pub duplicated: usize,
    /// Jobs that overtook an earlier job of the same queue and load thread.
    pub reordered: usize,
}

impl fmt::Display for JobCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { acknowledged, lost, duplicated, reordered } = self;
        write!(f, "{acknowledged} acknowledged, {lost} lost, ")?;
        write!(f, "{duplicated} duplicated, {reordered} reordered")
    }
}

/// A successful request for a job.
#[derive(Clone, Debug)]
pub(crate) struct JobEvent {
    pub(crate) job: u64,
    pub(crate) queue: u64,
    /// From the request to its reply.
    pub(crate) time: Range<Instant>,
}

/// The history of a run, which takes 48 bytes per request.
#[derive(Clone, Debug, Default)]
pub(crate) struct JobHistory {
    pub(crate) pushes: Vec<JobEvent>,
    pub(crate) deliveries: Vec<JobEvent>,
    /// The jobs that were claimed but not acknowledged at the end.
    pub(crate) claimed: HashSet<u64>,
}

impl JobHistory {
    pub(crate) fn merge(&mut self, other: Self) {
        self.pushes.extend(other.pushes);
        self.deliveries.extend(other.deliveries);
        self.claimed.extend(other.claimed);
    }

    /// Takes `O(n log n)`. The job numbers of a thread must be congruent modulo `thread_count`.
    pub(crate) fn count(mut self, thread_count: u64) -> JobCounts {
        self.deliveries.sort_by_key(|it| it.time.start);
        let first: HashMap<_, _> = self.deliveries.iter().rev().map(|it| (it.job, it)).collect();
        let (mut lost, mut sequences) = (0, HashMap::<_, Vec<_>>::new());
        for push in &self.pushes {
            let sequence = sequences.entry((push.queue, push.job % thread_count)).or_default();
            match first.get(&push.job) {
                Some(delivery) => sequence.push((push, *delivery)),
                None => lost += usize::from(!self.claimed.contains(&push.job)),
            }
        }
        JobCounts {
            acknowledged: self.pushes.len(),
            lost,
            duplicated: self.deliveries.len() - first.len(),
            reordered: sequences.into_values().map(count_reordered).sum(),
        }
    }
}

/// Counts the jobs that were pushed strictly after another one, and delivered strictly before it.
fn count_reordered(mut jobs: Vec<(&JobEvent, &JobEvent)>) -> usize {
    jobs.sort_by_key(|(push, _)| push.time.end);
    let mut earlier = jobs.clone().into_iter().peekable();
    jobs.sort_by_key(|(push, _)| push.time.start);
    let (mut latest, mut count) = (None, 0);
    for (push, delivery) in jobs {
        while let Some((_, other)) = earlier.next_if(|(it, _)| it.time.end < push.time.start) {
            latest = latest.max(Some(other.time.start));
        }
        count += usize::from(Some(delivery.time.end) < latest);
    }
    count
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn anomalies_are_counted_only_if_certain() {
        let origin = Instant::now();
        let at = |seconds| origin + Duration::from_secs(seconds);
        // An event is a job and a start time, and takes two seconds.
        let events = |events: &[(u64, u64)]| {
            let event = |&(job, start)| JobEvent { job, queue: 0, time: at(start)..at(start + 2) };
            events.iter().map(event).collect()
        };
        for (case, pushes, deliveries, expected) in [
            ("in order", &[(0, 0), (2, 3)][..], &[(0, 6), (2, 9)][..], [0, 0, 0]),
            ("lost", &[(0, 0), (2, 3)], &[(2, 9)], [1, 0, 0]),
            ("still claimed", &[(8, 0)], &[], [0, 0, 0]),
            ("push without a reply", &[], &[(0, 6)], [0, 0, 0]),
            ("duplicated", &[(0, 0), (2, 3)], &[(0, 12), (0, 6), (2, 9)], [0, 1, 0]),
            ("reordered", &[(0, 0), (2, 3)], &[(2, 6), (0, 9)], [0, 0, 1]),
            ("concurrent pushes", &[(0, 0), (2, 1)], &[(2, 6), (0, 9)], [0, 0, 0]),
            ("concurrent pops", &[(0, 0), (2, 3)], &[(2, 6), (0, 7)], [0, 0, 0]),
            ("two threads", &[(0, 0), (1, 3)], &[(1, 6), (0, 9)], [0, 0, 0]),
        ] {
            let (pushes, deliveries) = (events(pushes), events(deliveries));
            let counts = JobHistory { pushes, deliveries, claimed: [8].into() }.count(2);
            assert_eq!([counts.lost, counts.duplicated, counts.reordered], expected, "{case}");
        }
    }
}
