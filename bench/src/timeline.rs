//! Throughput and latency over time, for plots and the progress line.
//!
//! Each load thread buffers its results and flushes them every 100 ms, so it takes the lock only
//! ten times per second. A long run gets wider intervals instead of more points.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use crate::record::{LATENCY_MAX, RequestOutcome, SparseHistogram, nanos, to_micros};

/// The initial interval width.
const WIDTH_MIN: Duration = Duration::from_millis(100);

/// When the timeline reaches this many points, adjacent points are merged.
const POINTS_MAX: usize = 600;

/// Precision of recorded latencies. Two digits are enough for a plot and keep the histograms small.
const SIGNIFICANT_DIGITS: u8 = 2;

/// Numbers of requests by outcome.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RequestCounts {
    pub(crate) completed: u64,
    pub(crate) errors: u64,
}

/// The results of one interval.
#[derive(Clone, Debug)]
struct Bucket {
    nanoseconds: Histogram<u32>,
    completed: u64,
    errors: u64,
}

impl Bucket {
    fn new() -> Self {
        let nanoseconds = Histogram::new_with_bounds(1, nanos(LATENCY_MAX), SIGNIFICANT_DIGITS)
            .expect("the histogram bounds are valid");
        Self { nanoseconds, completed: 0, errors: 0 }
    }

    fn merge(&mut self, other: &Self) {
        self.nanoseconds.add(&other.nanoseconds).expect("all histograms have the same bounds");
        self.completed += other.completed;
        self.errors += other.errors;
    }

    fn clear(&mut self) {
        self.nanoseconds.reset();
        self.completed = 0;
        self.errors = 0;
    }

    fn to_point(&self, start: Duration, width: Duration) -> TimelinePoint {
        let latencies = (!self.nanoseconds.is_empty()).then_some(&self.nanoseconds);
        let at = |quantile| latencies.map(|it| to_micros(it.value_at_quantile(quantile)));
        TimelinePoint {
            start_seconds: start.as_secs_f64(),
            seconds: width.as_secs_f64(),
            rate: self.completed as f64 / width.as_secs_f64(),
            errors: self.errors,
            p50_us: at(0.5),
            p99_us: at(0.99),
            p99_9_us: at(0.999),
            max_us: at(1.0),
        }
    }
}

/// The serialized form of a [`Bucket`], which an agent sends to the controller.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct WireBucket {
    start: Duration,
    width: Duration,
    nanoseconds: SparseHistogram,
    completed: u64,
    errors: u64,
}

/// The results of one interval of a measurement.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct TimelinePoint {
    /// The start of the interval, relative to the start of the measurement.
    pub start_seconds: f64,
    /// The width of the interval.
    pub seconds: f64,
    /// Throughput in successful requests per second.
    pub rate: f64,
    /// Number of requests that were rejected or abandoned.
    pub errors: u64,
    /// Median latency of the requests that completed in the interval; `None` if none did.
    pub p50_us: Option<f64>,
    /// The 99th percentile.
    pub p99_us: Option<f64>,
    /// The 99.9th percentile.
    pub p99_9_us: Option<f64>,
    /// The maximum latency.
    pub max_us: Option<f64>,
}

/// The results of a measurement over time.
#[derive(Debug)]
pub struct Timeline {
    origin: Instant,
    buckets: Mutex<Buckets>,
}

#[derive(Debug)]
struct Buckets {
    width: Duration,
    entries: Vec<Bucket>,
}

impl Timeline {
    /// Creates an empty timeline that starts at `origin`.
    pub fn new(origin: Instant) -> Arc<Self> {
        let buckets = Mutex::new(Buckets { width: WIDTH_MIN, entries: Vec::new() });
        Arc::new(Self { origin, buckets })
    }

    fn lock(&self) -> MutexGuard<'_, Buckets> {
        self.buckets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the start time.
    pub fn origin(&self) -> Instant {
        self.origin
    }

    /// Creates a writer for a load thread.
    pub fn writer(self: &Arc<Self>) -> TimelineWriter {
        let interval_end = self.origin + WIDTH_MIN;
        TimelineWriter { timeline: Arc::clone(self), interval_end, bucket: Bucket::new() }
    }

    /// Returns the points whose intervals end within `window`, with a tolerance of 10 ms.
    pub fn points(&self, window: Duration) -> Vec<TimelinePoint> {
        let buckets = self.lock();
        let width = buckets.width;
        let starts = (0..u32::MAX).map(|index| width * index);
        // An outage that lasts until the end of the window has no entries.
        let empty = Bucket::new();
        let all = buckets.entries.iter().chain(std::iter::repeat(&empty)).zip(starts);
        all.take_while(|(_, start)| *start + width <= window + WIDTH_MIN / 10)
            .map(|(bucket, start)| bucket.to_point(start, width))
            .collect()
    }

    /// Aggregates roughly the last second before `now`. Returns `None` if no data is available yet.
    pub fn latest(&self, now: Instant) -> Option<TimelinePoint> {
        let buckets = self.lock();
        let elapsed = now.checked_duration_since(self.origin)?;
        // Skip the last point, which the load threads are still filling.
        let end = bucket_index(elapsed, buckets.width).min(buckets.entries.len()).checked_sub(1)?;
        let count = bucket_index(Duration::from_secs(1), buckets.width).clamp(1, end.max(1));
        let start = end.checked_sub(count)?;
        let mut sum = Bucket::new();
        buckets.entries[start..end].iter().for_each(|it| sum.merge(it));
        let width = |count: usize| buckets.width * u32::try_from(count).unwrap_or(u32::MAX);
        Some(sum.to_point(width(start), width(count)))
    }

    /// Returns the counts of successful and failed requests that have been flushed so far.
    pub(crate) fn counts(&self) -> RequestCounts {
        let buckets = self.lock();
        RequestCounts {
            completed: buckets.entries.iter().map(|it| it.completed).sum(),
            errors: buckets.entries.iter().map(|it| it.errors).sum(),
        }
    }

    /// Serializes all results for [`Timeline::import`] on another machine.
    pub(crate) fn export(&self) -> Vec<WireBucket> {
        let buckets = self.lock();
        let to_wire = |(bucket, index): (&Bucket, u32)| {
            let recorded = bucket.nanoseconds.iter_recorded();
            let counts = recorded.map(|it| (it.value_iterated_to(), it.count_at_value()));
            WireBucket {
                start: buckets.width * index,
                width: buckets.width,
                nanoseconds: counts.collect(),
                completed: bucket.completed,
                errors: bucket.errors,
            }
        };
        buckets.entries.iter().zip(0..).map(to_wire).collect()
    }

    /// Merges the results of a timeline with the same origin.
    pub(crate) fn import(&self, exported: &[WireBucket]) {
        for WireBucket { start, width, nanoseconds, completed, errors } in exported {
            let mut buckets = self.lock();
            // The width comes from the network, so bound the doubling.
            while buckets.width < LATENCY_MAX.min(*width) {
                buckets.widen();
            }
            drop(buckets);
            let mut bucket = Bucket { completed: *completed, errors: *errors, ..Bucket::new() };
            for &(latency, count) in nanoseconds {
                bucket.nanoseconds.saturating_record_n(latency, count);
            }
            self.merge_at(*start, &bucket);
        }
    }

    fn merge_at(&self, at: Duration, bucket: &Bucket) {
        let mut buckets = self.lock();
        while bucket_index(at, buckets.width) >= POINTS_MAX {
            buckets.widen();
        }
        let index = bucket_index(at, buckets.width);
        if buckets.entries.len() <= index {
            buckets.entries.resize_with(index + 1, Bucket::new);
        }
        buckets.entries[index].merge(bucket);
    }
}

impl Buckets {
    /// Doubles the interval width by merging adjacent buckets.
    fn widen(&mut self) {
        self.width *= 2;
        let mut wider: Vec<Bucket> = Vec::with_capacity(POINTS_MAX);
        for (index, bucket) in self.entries.drain(..).enumerate() {
            match wider.last_mut() {
                Some(last) if index % 2 == 1 => last.merge(&bucket),
                _ => wider.push(bucket),
            }
        }
        self.entries = wider;
    }
}

fn bucket_index(at: Duration, width: Duration) -> usize {
    usize::try_from(at.as_nanos() / width.as_nanos()).unwrap_or(usize::MAX)
}

/// One load thread's buffered writer for a timeline.
#[derive(Clone, Debug)]
pub struct TimelineWriter {
    timeline: Arc<Timeline>,
    /// The end of the current interval, which is [`WIDTH_MIN`] wide and contains all buffered
    /// results.
    interval_end: Instant,
    bucket: Bucket,
}

impl TimelineWriter {
    /// Records a request that completed at `now`.
    #[inline]
    pub fn record(&mut self, now: Instant, latency: Duration, outcome: RequestOutcome) {
        self.record_n(now, latency, outcome, 1);
    }

    /// Records `count` requests that completed at `now` with the same latency.
    #[inline]
    pub fn record_n(
        &mut self,
        now: Instant,
        latency: Duration,
        outcome: RequestOutcome,
        count: u32,
    ) {
        let errors = if outcome.is_failure() { count } else { 0 };
        self.add(now, latency, count, count.into(), errors.into());
    }

    /// Records `count` requests that completed at `now`, of which one was timed.
    #[inline]
    pub fn record_group(&mut self, now: Instant, latency: Duration, count: u64, errors: u64) {
        self.add(now, latency, 1, count, errors);
    }

    #[inline]
    fn add(&mut self, now: Instant, latency: Duration, timed_count: u32, count: u64, errors: u64) {
        if now >= self.interval_end {
            self.advance_interval(now);
        }
        self.bucket.nanoseconds.saturating_record_n(nanos(latency).max(1), timed_count);
        self.bucket.completed += count - errors;
        self.bucket.errors += errors;
    }

    /// Flushes the buffered results and moves to the interval that contains `now`.
    #[cold]
    fn advance_interval(&mut self, now: Instant) {
        self.flush();
        let elapsed = now.saturating_duration_since(self.timeline.origin);
        let next = u32::try_from(bucket_index(elapsed, WIDTH_MIN) + 1).unwrap_or(u32::MAX);
        self.interval_end = self.timeline.origin + WIDTH_MIN * next;
    }

    /// Flushes the buffered results to the timeline.
    pub fn flush(&mut self) {
        if self.bucket.nanoseconds.is_empty() {
            return;
        }
        let at = (self.interval_end - WIDTH_MIN).saturating_duration_since(self.timeline.origin);
        self.timeline.merge_at(at, &self.bucket);
        self.bucket.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn millis(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// Returns a timeline with one successful request at each offset, given in milliseconds.
    fn timeline_with(offsets: impl IntoIterator<Item = u64>) -> Arc<Timeline> {
        let timeline = Timeline::new(Instant::now());
        let mut writer = timeline.writer();
        for offset in offsets {
            writer.record(timeline.origin() + millis(offset), millis(1), RequestOutcome::Success);
        }
        writer.flush();
        timeline
    }

    #[test]
    fn timeline_sums_threads_by_completion_time() {
        let timeline = Timeline::new(Instant::now());
        for thread in 0..2 {
            let mut writer = timeline.writer();
            for at in 0..1000 {
                let fails = at == 250 && thread == 1;
                let outcome = if fails { RequestOutcome::Error } else { RequestOutcome::Success };
                writer.record(timeline.origin() + millis(at), millis(1 + at / 500), outcome);
            }
            writer.flush();
        }
        let points = timeline.points(millis(1000));
        assert_eq!(points.len(), 10);
        for (index, point) in points.iter().enumerate() {
            let errors = u64::from(index == 2);
            assert_eq!(point.errors, errors);
            assert!((point.rate - (200 - errors) as f64 * 10.0).abs() < 1e-6, "{point:?}");
            let expected = if index < 5 { 1000.0 } else { 2000.0 };
            assert!((point.p50_us.unwrap() / expected - 1.0).abs() < 0.01, "{point:?}");
        }
    }

    #[test]
    fn pause_shows_as_points_without_requests() {
        let points = timeline_with([0, 350]).points(millis(400));
        let rates: Vec<f64> = points.iter().map(|it| it.rate).collect();
        assert_eq!(rates, [10.0, 0.0, 0.0, 10.0]);
        assert_eq!(points[1].p99_us, None);
    }

    #[test]
    fn incomplete_interval_is_omitted() {
        assert_eq!(timeline_with([150]).points(millis(160)).len(), 1);
    }

    #[test]
    fn long_runs_have_wider_points() {
        let seconds = 4 * 3600;
        let timeline = timeline_with((0..seconds).map(|it| it * 1000));
        let points = timeline.points(Duration::from_secs(seconds));
        assert!(points.len() <= POINTS_MAX);
        let completed: f64 = points.iter().map(|it| it.rate * it.seconds).sum();
        assert!((completed - seconds as f64).abs() < 60.0, "{completed}");
    }

    #[test]
    fn latest_is_about_the_last_second() {
        let timeline = Timeline::new(Instant::now());
        assert_eq!(timeline.latest(timeline.origin() + millis(50)), None);
        let timeline = timeline_with(0..3000);
        let latest = timeline.latest(timeline.origin() + millis(3000)).unwrap();
        assert!((latest.rate - 1000.0).abs() < 1e-6);
        assert!((latest.seconds - 1.0).abs() < 1e-6);
    }

    #[test]
    fn outage_at_the_end_has_points() {
        let points = timeline_with([50]).points(millis(300));
        assert_eq!(points.iter().map(|it| it.rate).collect::<Vec<_>>(), [10.0, 0.0, 0.0]);
    }
}
