//! Evaluates the history of a queue workload: throughput, delivery latency, and lost, duplicated and
//! reordered jobs.
//!
//! Requests overlap, so a job counts as reordered only if no order of execution explains its
//! delivery. See Henzinger et al., "Aspect-oriented linearizability proofs" (CONCUR 2013).

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::ops::Range;
use std::time::{Duration, Instant};

use serde::Serialize;

use crate::record::{Latencies, LatencySummary};

/// The results of a queue workload.
#[derive(Clone, Debug, Default, Serialize)]
pub struct JobMetrics {
    /// The fate of the jobs.
    #[serde(flatten)]
    pub counts: JobCounts,
    /// Throughput: jobs per second that were first delivered within the measurement window.
    pub rate: Option<f64>,
    /// Time from the intended start of a push within the window to the job's first delivery. A job
    /// that is still waiting counts with its time so far. `None` if no job was delivered.
    pub latency: Option<LatencySummary>,
    /// The histogram of [`Self::latency`].
    #[serde(skip)]
    pub latencies: Option<Latencies>,
}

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
    /// Jobs that were waiting for delivery at the end.
    pub waiting: usize,
}

impl fmt::Display for JobCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { acknowledged, lost, duplicated, reordered, waiting } = self;
        write!(f, "{acknowledged} acknowledged, {lost} lost, ")?;
        write!(f, "{duplicated} duplicated, {reordered} reordered, {waiting} still waiting")
    }
}

/// A successful request for a job.
#[derive(Clone, Debug)]
pub(crate) struct JobEvent {
    pub(crate) job: u64,
    pub(crate) queue: u64,
    /// The intended start of the request.
    pub(crate) intended_at: Instant,
    /// From the request to its reply.
    pub(crate) time: Range<Instant>,
}

/// The history of a run, which takes 64 bytes per request.
#[derive(Clone, Debug, Default)]
pub(crate) struct JobHistory {
    pub(crate) pushes: Vec<JobEvent>,
    pub(crate) deliveries: Vec<JobEvent>,
    /// The jobs that were waiting at the end.
    pub(crate) waiting: Vec<u64>,
    /// The jobs that were claimed but not acknowledged at the end.
    pub(crate) claimed: HashSet<u64>,
}

impl JobHistory {
    pub(crate) fn merge(&mut self, other: Self) {
        self.pushes.extend(other.pushes);
        self.deliveries.extend(other.deliveries);
        self.waiting.extend(other.waiting);
        self.claimed.extend(other.claimed);
    }

    /// Takes `O(n log n)`. The job numbers of a thread must be congruent modulo `thread_count`.
    pub(crate) fn evaluate(mut self, thread_count: u64, window: &Range<Instant>) -> JobMetrics {
        self.deliveries.sort_by_key(|it| it.time.end);
        let first: HashMap<_, _> = self.deliveries.iter().rev().map(|it| (it.job, it)).collect();
        let is_first = |event: &&JobEvent| std::ptr::eq(first[&event.job], *event);
        let times = self.deliveries.iter().filter(is_first).map(|it| it.time.end);
        let delivered_count = times.filter(|it| (window.start..=window.end).contains(it)).count();
        let seconds = (window.end - window.start).as_secs_f64();
        let latencies = (!first.is_empty()).then(|| self.latencies(&first, window.start));
        JobMetrics {
            counts: self.count(&first, thread_count),
            rate: (seconds > 0.0).then(|| delivered_count as f64 / seconds),
            latency: latencies.as_ref().and_then(Latencies::summary),
            latencies,
        }
    }

    fn latencies(&self, first: &HashMap<u64, &JobEvent>, measure_at: Instant) -> Latencies {
        let waiting: HashSet<&u64> = self.waiting.iter().collect();
        let load_ended_at = self.pushes.iter().map(|it| it.time.end).max();
        let mut latencies = Latencies::new();
        for push in self.pushes.iter().filter(|it| it.intended_at >= measure_at) {
            let waited_until = load_ended_at.filter(|_| waiting.contains(&push.job));
            if let Some(end) = first.get(&push.job).map(|it| it.time.end).or(waited_until) {
                latencies.record(end.saturating_duration_since(push.intended_at));
            }
        }
        latencies
    }

    fn count(&self, first: &HashMap<u64, &JobEvent>, thread_count: u64) -> JobCounts {
        // A waiting job is ordered as if it were delivered after all others.
        let end = self.deliveries.last().map_or_else(Instant::now, |it| it.time.end);
        let after_all = end + Duration::from_nanos(1)..end + Duration::from_nanos(1);
        let waiting: HashSet<&u64> =
            self.waiting.iter().filter(|it| !first.contains_key(it)).collect();
        let (mut lost, mut sequences) = (0, HashMap::<_, Vec<_>>::new());
        for push in &self.pushes {
            let sequence = sequences.entry((push.queue, push.job % thread_count)).or_default();
            match first.get(&push.job) {
                Some(delivery) => sequence.push((&push.time, &delivery.time)),
                None if waiting.contains(&push.job) => sequence.push((&push.time, &after_all)),
                None => lost += usize::from(!self.claimed.contains(&push.job)),
            }
        }
        JobCounts {
            acknowledged: self.pushes.len(),
            lost,
            duplicated: self.deliveries.len() + self.waiting.len() - first.len() - waiting.len(),
            reordered: sequences.into_values().map(count_reordered).sum(),
            waiting: self.waiting.len(),
        }
    }
}

/// Counts the jobs that were pushed strictly after another one, and delivered strictly before it.
fn count_reordered(mut jobs: Vec<(&Range<Instant>, &Range<Instant>)>) -> usize {
    jobs.sort_by_key(|(push, _)| push.end);
    let mut earlier = jobs.clone().into_iter().peekable();
    jobs.sort_by_key(|(push, _)| push.start);
    let (mut latest, mut count) = (None, 0);
    for (push, delivery) in jobs {
        while let Some((_, other)) = earlier.next_if(|(it, _)| it.end < push.start) {
            latest = latest.max(Some(other.start));
        }
        count += usize::from(Some(delivery.end) < latest);
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Evaluates events that consist of a job and a start time, and take two seconds. The window is
    /// from second 2 to second 12. Job 8 stays claimed.
    fn evaluate(pushes: &[(u64, u64)], deliveries: &[(u64, u64)], waiting: &[u64]) -> JobMetrics {
        let origin = Instant::now();
        let at = |seconds| origin + Duration::from_secs(seconds);
        let event = |&(job, start): &(u64, u64)| JobEvent {
            job,
            queue: 0,
            intended_at: at(start),
            time: at(start)..at(start + 2),
        };
        let [pushes, deliveries] = [pushes, deliveries].map(|it| it.iter().map(event).collect());
        let history =
            JobHistory { pushes, deliveries, waiting: waiting.into(), claimed: [8].into() };
        history.evaluate(2, &(at(2)..at(12)))
    }

    #[test]
    fn throughput_and_latency_cover_the_window() {
        let pushes = [(0, 0), (2, 3), (4, 4), (6, 5), (10, 11)];
        let jobs = evaluate(&pushes, &[(0, 1), (2, 4), (2, 5), (4, 12)], &[6, 10]);
        assert_eq!(jobs.rate, Some(0.2), "a repeated or late delivery does not count");
        // The deliveries take 3 s and 10 s, and the other jobs have waited for 8 s and 2 s.
        let latency = jobs.latency.unwrap();
        assert_eq!((latency.count, (latency.mean_us / 1e4).round()), (4, 575.0));
    }

    #[test]
    fn waiting_job_counts_as_delivered_last() {
        let counts = evaluate(&[(0, 0), (2, 3)], &[(2, 6)], &[0, 2]).counts;
        assert_eq!(
            counts,
            JobCounts { acknowledged: 2, lost: 0, duplicated: 1, reordered: 1, waiting: 2 }
        );
    }

    #[test]
    fn anomalies_are_counted_only_if_certain() {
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
            let counts = evaluate(pushes, deliveries, &[]).counts;
            assert_eq!([counts.lost, counts.duplicated, counts.reordered], expected, "{case}");
        }
    }
}
