//! Records the results of requests: latencies and errors.

use std::fmt::Display;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use crate::jobs::JobMetrics;
use crate::timeline::TimelineWriter;
use crate::workload::Operation;

/// The highest recordable latency. Longer ones are clamped to it.
pub(crate) const LATENCY_MAX: Duration = Duration::from_secs(3600);

/// Precision of recorded latencies, in significant decimal digits.
const SIGNIFICANT_DIGITS: u8 = 3;

/// Points on a percentile curve per halving of the distance to 100 %.
const CURVE_TICKS_PER_HALF: u32 = 5;

/// A latency histogram.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(from = "SparseHistogram", into = "SparseHistogram")]
pub struct Latencies {
    nanoseconds: Histogram<u64>,
}

/// The serialized form of a histogram: pairs of a latency in nanoseconds and its count.
pub(crate) type SparseHistogram = Vec<(u64, u32)>;

impl From<Latencies> for SparseHistogram {
    fn from(latencies: Latencies) -> Self {
        let count = |it: u64| u32::try_from(it).unwrap_or(u32::MAX);
        let recorded = latencies.nanoseconds.iter_recorded();
        recorded.map(|it| (it.value_iterated_to(), count(it.count_at_value()))).collect()
    }
}

impl From<SparseHistogram> for Latencies {
    fn from(counts: SparseHistogram) -> Self {
        let mut latencies = Self::new();
        for (value, count) in counts {
            latencies.nanoseconds.saturating_record_n(value, count.into());
        }
        latencies
    }
}

impl Default for Latencies {
    fn default() -> Self {
        Self::new()
    }
}

impl Latencies {
    /// Creates an empty histogram.
    pub fn new() -> Self {
        let nanoseconds = Histogram::new_with_bounds(1, nanos(LATENCY_MAX), SIGNIFICANT_DIGITS)
            .expect("the histogram bounds are valid");
        Self { nanoseconds }
    }

    /// Records one latency.
    #[inline]
    pub fn record(&mut self, latency: Duration) {
        self.record_n(latency, 1);
    }

    #[inline]
    fn record_n(&mut self, latency: Duration, count: u32) {
        self.nanoseconds.saturating_record_n(nanos(latency), count.into());
    }

    /// Merges another histogram into this one.
    pub fn merge(&mut self, other: &Self) {
        self.nanoseconds.add(&other.nanoseconds).expect("all histograms have the same bounds");
    }

    /// Returns the number of recorded latencies.
    pub fn count(&self) -> u64 {
        self.nanoseconds.len()
    }

    /// Returns the number of latencies above `bound`.
    pub fn count_above(&self, bound: Duration) -> u64 {
        self.count() - self.nanoseconds.count_between(0, nanos(bound))
    }

    /// Returns the latency in microseconds at `percentile` (0 to 100), or `None` if the histogram
    /// is empty.
    pub fn percentile_us(&self, percentile: f64) -> Option<f64> {
        let nanoseconds = self.nanoseconds.value_at_percentile(percentile);
        (!self.nanoseconds.is_empty()).then(|| to_micros(nanoseconds))
    }

    /// Returns the underlying histogram, in nanoseconds.
    pub fn histogram(&self) -> &Histogram<u64> {
        &self.nanoseconds
    }

    /// Returns pairs of a quantile in `[0, 1)` and its latency in microseconds. The points are
    /// denser in the tail.
    pub fn curve(&self) -> Vec<(f64, f64)> {
        self.nanoseconds
            .iter_quantiles(CURVE_TICKS_PER_HALF)
            .map(|it| (it.quantile_iterated_to(), to_micros(it.value_iterated_to())))
            .filter(|&(quantile, _)| quantile < 1.0)
            .collect()
    }

    /// Returns the standard percentiles, or `None` if the histogram is empty.
    pub fn summary(&self) -> Option<LatencySummary> {
        if self.nanoseconds.is_empty() {
            return None;
        }
        let at = |quantile| to_micros(self.nanoseconds.value_at_quantile(quantile));
        Some(LatencySummary {
            count: self.count(),
            mean_us: self.nanoseconds.mean() / 1000.0,
            min_us: to_micros(self.nanoseconds.min()),
            p50_us: at(0.5),
            p90_us: at(0.9),
            p99_us: at(0.99),
            p99_9_us: at(0.999),
            p99_99_us: at(0.9999),
            max_us: to_micros(self.nanoseconds.max()),
        })
    }
}

/// Converts a duration to nanoseconds, saturating at `u64::MAX`.
#[inline]
pub(crate) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

pub(crate) fn to_micros(nanoseconds: u64) -> f64 {
    nanoseconds as f64 / 1000.0
}

/// Latency percentiles in microseconds, with three significant digits.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub struct LatencySummary {
    pub count: u64,
    pub mean_us: f64,
    pub min_us: f64,
    pub p50_us: f64,
    pub p90_us: f64,
    pub p99_us: f64,
    pub p99_9_us: f64,
    pub p99_99_us: f64,
    pub max_us: f64,
}

/// Error counts, which are reported with every throughput result.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorCounts {
    /// Number of requests that received an error reply.
    pub error_replies: u64,
    /// Number of connections that closed with requests in flight.
    pub lost_connections: u64,
    /// Number of requests that were sent but received no reply.
    pub unanswered: u64,
    /// Number of open-loop requests that were due but never sent because the target was too slow.
    /// Their waiting time until the end of the run is included in the latencies.
    pub unsent: u64,
    /// The text of the first error reply.
    pub first_error_reply: Option<String>,
}

impl ErrorCounts {
    /// Records an error reply.
    pub fn record_error(&mut self, text: &str) {
        self.error_replies += 1;
        self.first_error_reply.get_or_insert_with(|| text.to_owned());
    }

    /// Merges the errors of another thread.
    pub fn merge(&mut self, other: &Self) {
        self.error_replies += other.error_replies;
        self.lost_connections += other.lost_connections;
        self.unanswered += other.unanswered;
        self.unsent += other.unsent;
        if self.first_error_reply.is_none() {
            self.first_error_reply.clone_from(&other.first_error_reply);
        }
    }

    /// Returns the number of failed requests.
    pub fn failed_requests(&self) -> u64 {
        self.error_replies + self.unanswered + self.unsent
    }
}

/// The outcome of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestOutcome {
    /// Success.
    Success,
    /// The key was not found.
    Miss,
    /// A pop found no job. It counts towards neither throughput nor latency.
    Empty,
    /// An error reply.
    Error,
    /// No reply arrived before the connection closed or the request timed out.
    Unanswered,
}

impl RequestOutcome {
    /// Returns the outcome of a successful lookup.
    pub fn hit_or_miss(is_found: bool) -> Self {
        if is_found { Self::Success } else { Self::Miss }
    }

    /// Returns true if the request failed.
    #[inline]
    pub fn is_failure(self) -> bool {
        matches!(self, Self::Error | Self::Unanswered)
    }
}

/// The timing of one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sample {
    /// The completion time.
    pub ended_at: Instant,
    /// Response time: the latency from the intended start.
    pub response: Duration,
    /// Service time: the latency from the actual start, if that can differ from the intended one.
    pub service: Option<Duration>,
}

/// The results of a group of requests, without their latencies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupResult {
    /// All requests, including misses and errors.
    pub(crate) count: u64,
    pub(crate) missing: u64,
    pub(crate) errors: u64,
    pub(crate) first_error: Option<String>,
}

/// Counts of the replies that arrived within the measurement window, regardless of when their
/// requests started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplyCounts {
    /// Successful replies.
    pub completed: u64,
    /// Error replies.
    pub refused: u64,
}

#[derive(Clone, Copy, Debug)]
struct Window {
    start: Instant,
    /// `None` if the run ends after a number of requests.
    end: Option<Instant>,
}

/// The measurements of one load thread.
///
/// Latencies and errors cover the requests that *started* within the measurement window, so that
/// stalls are not omitted. Throughput and CPU cost cover the requests that *completed* within it,
/// because an overloaded target replies to the others after the window has closed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Recorder {
    /// Latencies by operation index.
    operations: Vec<Option<Box<Latencies>>>,
    /// Service times (from the actual start) in an open loop.
    pub service: Option<Box<Latencies>>,
    /// Waiting times of requests that were never sent.
    pub unsent: Latencies,
    /// Delays between intended and actual start times in an open loop.
    pub send_delays: Latencies,
    /// Number of requests that completed without an error.
    pub completed: u64,
    /// Number of reads that found no key.
    pub missing: u64,
    /// Number of pops that found no job.
    pub empty_pops: u64,
    /// Number of [`Operation::Get`] requests that found their key.
    hit_count: u64,
    /// Number of [`Operation::Get`] requests that did not.
    miss_count: u64,
    /// The error counts.
    pub errors: ErrorCounts,
    /// The result of a queue workload, which is set after the threads have been merged.
    #[serde(skip)]
    pub jobs: Option<JobMetrics>,
    /// `None` if all requests start and complete within the window.
    replies: Option<ReplyCounts>,
    /// Set together with `replies`, but neither merged nor sent by an agent.
    #[serde(skip)]
    window: Option<Window>,
    #[serde(skip)]
    writer: Option<TimelineWriter>,
}

impl Recorder {
    /// Creates a recorder that also writes to a timeline.
    pub fn with_timeline(writer: TimelineWriter) -> Self {
        Self { writer: Some(writer), ..Self::default() }
    }

    /// Like [`Self::with_timeline`], but for requests that may complete outside the window from
    /// `start` to `end`.
    pub fn with_window(writer: TimelineWriter, start: Instant, end: Option<Instant>) -> Self {
        let window = Some(Window { start, end });
        Self { replies: Some(ReplyCounts::default()), window, ..Self::with_timeline(writer) }
    }

    /// Discards everything except the errors.
    pub(crate) fn into_errors(self) -> Self {
        Self { errors: self.errors, ..Self::default() }
    }

    /// Returns the counts of the replies that arrived within the window.
    pub fn replies(&self) -> ReplyCounts {
        let all = ReplyCounts { completed: self.completed, refused: self.errors.error_replies };
        self.replies.unwrap_or(all)
    }

    /// Returns the fraction of the successful gets that found their key, if any was recorded.
    pub fn hit_rate(&self) -> Option<f64> {
        let count = self.hit_count + self.miss_count;
        (count > 0).then(|| self.hit_count as f64 / count as f64)
    }

    /// Counts `count` completions without adding to the latency histograms. Call it directly for
    /// requests that started before the window.
    #[inline]
    pub fn record_completions(&mut self, sample: Sample, outcome: RequestOutcome, count: u32) {
        if outcome == RequestOutcome::Empty {
            return;
        }
        if let (Some(Window { start, end }), Some(replies)) = (self.window, &mut self.replies) {
            if sample.ended_at < start || end.is_some_and(|end| sample.ended_at >= end) {
                return;
            }
            match outcome {
                RequestOutcome::Success | RequestOutcome::Miss => {
                    replies.completed += u64::from(count);
                }
                RequestOutcome::Error => replies.refused += u64::from(count),
                RequestOutcome::Empty | RequestOutcome::Unanswered => {}
            }
        }
        if let Some(writer) = &mut self.writer {
            writer.record_n(sample.ended_at, sample.response, outcome, count);
        }
    }

    /// Records a finished request. The latency of an error reply is included, because the client
    /// waits for it as for any other reply.
    #[inline]
    pub fn record(&mut self, operation: Operation, latency: Duration, outcome: RequestOutcome) {
        self.record_n(operation, latency, outcome, 1);
    }

    #[inline]
    fn record_n(
        &mut self,
        operation: Operation,
        latency: Duration,
        outcome: RequestOutcome,
        count: u32,
    ) {
        if outcome != RequestOutcome::Empty {
            self.latencies_mut(operation.index()).record_n(latency, count);
        }
        let count = u64::from(count);
        match (operation, outcome) {
            (Operation::Get, RequestOutcome::Success) => self.hit_count += count,
            (Operation::Get, RequestOutcome::Miss) => self.miss_count += count,
            _ => {}
        }
        match outcome {
            RequestOutcome::Success => self.completed += count,
            RequestOutcome::Miss => {
                self.completed += count;
                self.missing += count;
            }
            RequestOutcome::Empty => self.empty_pops += count,
            RequestOutcome::Error => self.errors.error_replies += count,
            RequestOutcome::Unanswered => self.errors.unanswered += count,
        }
    }

    /// Like [`Self::record`], with the full timing of the request.
    #[inline]
    pub fn record_sample(&mut self, operation: Operation, sample: Sample, outcome: RequestOutcome) {
        self.record_samples(operation, sample, outcome, 1);
    }

    /// Like [`Self::record_sample`], for `count` requests with identical timing, such as a
    /// pipelined batch.
    #[inline]
    pub fn record_samples(
        &mut self,
        operation: Operation,
        sample: Sample,
        outcome: RequestOutcome,
        count: u32,
    ) {
        self.record_n(operation, sample.response, outcome, count);
        if let Some(service) = sample.service.filter(|_| outcome != RequestOutcome::Empty) {
            self.service.get_or_insert_default().record_n(service, count);
        }
        self.record_completions(sample, outcome, count);
    }

    /// Records a request that received an error reply.
    pub fn record_error(&mut self, operation: Operation, sample: Sample, error: &dyn Display) {
        self.errors.first_error_reply.get_or_insert_with(|| error.to_string());
        self.record_sample(operation, sample, RequestOutcome::Error);
    }

    /// Records a group of requests, of which one was timed.
    pub(crate) fn record_group(&mut self, timed: Operation, sample: Sample, group: &GroupResult) {
        self.latencies_mut(timed.index()).record(sample.response);
        self.completed += group.count - group.errors;
        self.missing += group.missing;
        self.errors.error_replies += group.errors;
        if self.errors.first_error_reply.is_none() {
            self.errors.first_error_reply.clone_from(&group.first_error);
        }
        if let Some(writer) = &mut self.writer {
            writer.record_group(sample.ended_at, sample.response, group.count, group.errors);
        }
    }

    /// Records a request that was due but never sent, after waiting for at least `wait`.
    pub fn record_unsent(&mut self, wait: Duration) {
        self.errors.unsent += 1;
        self.unsent.record(wait);
    }

    /// Flushes buffered results to the timeline.
    pub fn flush(&mut self) {
        if let Some(writer) = &mut self.writer {
            writer.flush();
        }
    }

    /// Merges the measurements of another thread.
    pub fn merge(&mut self, other: &Self) {
        for (index, latencies) in other.by_operation() {
            self.latencies_mut(index).merge(latencies);
        }
        if let Some(service) = &other.service {
            self.service.get_or_insert_default().merge(service);
        }
        if let Some(ReplyCounts { completed, refused }) = other.replies {
            let sum = self.replies.get_or_insert_default();
            sum.completed += completed;
            sum.refused += refused;
        }
        self.unsent.merge(&other.unsent);
        self.send_delays.merge(&other.send_delays);
        self.completed += other.completed;
        self.missing += other.missing;
        self.empty_pops += other.empty_pops;
        self.hit_count += other.hit_count;
        self.miss_count += other.miss_count;
        self.errors.merge(&other.errors);
    }

    /// Returns the latencies of all operations, including the waiting times of unsent requests.
    pub fn merged_latencies(&self) -> Latencies {
        let mut all = self.unsent.clone();
        self.operations.iter().flatten().for_each(|it| all.merge(it));
        all
    }

    /// Iterates over the recorded operations as pairs of index and latencies.
    pub fn by_operation(&self) -> impl Iterator<Item = (usize, &Latencies)> {
        self.operations.iter().enumerate().filter_map(|(index, it)| Some((index, it.as_deref()?)))
    }

    /// Returns the latencies of `operation`, or `None` if it was never recorded.
    pub fn latencies(&self, operation: Operation) -> Option<&Latencies> {
        self.operations.get(operation.index())?.as_deref()
    }

    #[inline]
    fn latencies_mut(&mut self, index: usize) -> &mut Latencies {
        if self.operations.len() <= index {
            self.operations.resize_with(index + 1, || None);
        }
        self.operations[index].get_or_insert_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn micros(count: u64) -> Duration {
        Duration::from_micros(count)
    }

    #[test]
    fn percentiles_are_exact_to_three_digits() {
        let mut rng = fastrand::Rng::with_seed(3);
        let mut sorted: Vec<u64> =
            (0..50_000).map(|_| (1000.0 / (1.0 - rng.f64()).powf(1.5)) as u64 + 50).collect();
        let mut latencies = Latencies::new();
        for &nanoseconds in &sorted {
            latencies.record(Duration::from_nanos(nanoseconds));
        }
        sorted.sort_unstable();
        let reference = |quantile: f64| {
            let rank = (quantile * sorted.len() as f64).ceil() as usize;
            sorted[rank - 1] as f64 / 1000.0
        };
        let summary = latencies.summary().unwrap();
        for (actual, expected) in [
            (summary.p50_us, reference(0.5)),
            (summary.p90_us, reference(0.9)),
            (summary.p99_us, reference(0.99)),
            (summary.p99_9_us, reference(0.999)),
            (summary.p99_99_us, reference(0.9999)),
            (summary.max_us, reference(1.0)),
        ] {
            assert!((actual / expected - 1.0).abs() < 0.001, "{actual} for {expected}");
        }
        assert_eq!(summary.count, 50_000);
    }

    #[test]
    fn percentile_curve_is_monotonic_and_accurate() {
        let mut latencies = Latencies::new();
        (1..=100_000).for_each(|it| latencies.record(Duration::from_nanos(it * 100)));
        let curve = latencies.curve();
        assert!(curve.windows(2).all(|it| it[0].0 <= it[1].0 && it[0].1 <= it[1].1));
        assert!(curve.len() > 50);
        for (quantile, micros) in curve.iter().filter(|it| it.0 > 0.1) {
            assert!((micros / (quantile * 10_000.0) - 1.0).abs() < 0.002, "{quantile}: {micros}");
        }
    }

    #[test]
    fn empty_histogram_has_no_percentiles() {
        assert_eq!(Latencies::new().summary(), None);
    }

    #[test]
    fn latencies_above_a_bound_are_counted() {
        let mut latencies = Latencies::new();
        (1..=100).for_each(|it| latencies.record(micros(it * 1000)));
        assert_eq!(latencies.count_above(micros(75_500)), 25);
    }

    #[test]
    fn recorders_merge_across_threads() {
        let mut first = Recorder::default();
        first.record(Operation::Get, micros(10), RequestOutcome::Success);
        first.record(Operation::Get, micros(20), RequestOutcome::Miss);
        let mut second = Recorder::default();
        second.record(Operation::Set, micros(30), RequestOutcome::Error);
        second.errors.lost_connections = 2;
        second.errors.first_error_reply = Some("OOM".to_owned());
        first.merge(&second);

        assert_eq!((first.completed, first.missing), (2, 1));
        let count = |operation| first.latencies(operation).map(Latencies::count);
        let counts = [Operation::Get, Operation::Set, Operation::Delete].map(count);
        assert_eq!(counts, [Some(2), Some(1), None]);
        assert_eq!(first.merged_latencies().count(), 3);
        let errors = ErrorCounts {
            error_replies: 1,
            lost_connections: 2,
            first_error_reply: Some("OOM".to_owned()),
            ..ErrorCounts::default()
        };
        assert_eq!(first.errors, errors);
    }
}
