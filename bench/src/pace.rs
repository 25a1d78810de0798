//! Request pacing: the intended start time of each request.
//!
//! In a *closed* loop, a request starts when the previous one completes. A slow server therefore
//! receives fewer requests, which hides its stalls (coordinated omission). In an *open* loop,
//! requests start on a schedule, like those of independent clients, and latency is measured from
//! the scheduled time even if the request is sent late.

use std::time::{Duration, Instant};

use fastrand::Rng;

use crate::workload::stream_rng;

/// Base index of the random number streams for schedules, which are separate from those for
/// requests.
const SCHEDULE_STREAM_BASE: u64 = 1 << 32;

/// Identifies one of the threads, shards or agents among which a load is divided.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LoadShare {
    pub(crate) index: usize,
    pub(crate) count: usize,
}

impl LoadShare {
    /// Returns this share of `total`. The remainder goes to the lowest indexes.
    pub(crate) fn portion(self, total: u64) -> u64 {
        let count = self.count as u64;
        total / count + u64::from((self.index as u64) < total % count)
    }
}

/// The pacing mode.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Pacing {
    /// Each request starts after the reply to the previous one.
    Closed,
    /// Requests start at a fixed rate, regardless of replies.
    Open {
        /// Requests per second across all load threads.
        rate: f64,
        /// The arrival process.
        arrivals: Arrivals,
    },
}

impl Pacing {
    /// Returns the schedule of one load thread starting at `origin`, or `None` for a closed loop.
    pub(crate) fn schedule(self, origin: Instant, share: LoadShare, seed: u64) -> Option<Schedule> {
        let Self::Open { rate, arrivals } = self else { return None };
        let rng = stream_rng(seed, SCHEDULE_STREAM_BASE + share.index as u64);
        Some(Schedule::new(origin, rate, arrivals, share, rng))
    }
}

/// The arrival process of an open loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Arrivals {
    /// Requests are evenly spaced.
    Fixed,
    /// Requests arrive independently, with exponentially distributed gaps.
    Poisson,
}

/// The sequence of intended start times of one load thread.
#[derive(Clone, Debug)]
pub(crate) struct Schedule {
    origin: Instant,
    gap_seconds: f64,
    arrivals: Arrivals,
    rng: Rng,
    /// Seconds after the origin. Not stored as an `Instant`, to avoid accumulating rounding errors.
    next_seconds: f64,
}

impl Schedule {
    /// Creates one thread's share of a schedule of `rate` requests per second starting at `origin`.
    fn new(origin: Instant, rate: f64, arrivals: Arrivals, share: LoadShare, rng: Rng) -> Self {
        assert!(rate.is_finite());
        assert!(rate > 0.0);
        assert!(share.index < share.count);
        let gap_seconds = share.count as f64 / rate;
        let mut schedule = Self { origin, gap_seconds, arrivals, rng, next_seconds: 0.0 };
        match arrivals {
            Arrivals::Fixed => schedule.next_seconds = share.index as f64 / rate,
            Arrivals::Poisson => schedule.advance(),
        }
        schedule
    }

    /// Returns the intended start time of the next request.
    #[inline]
    pub(crate) fn next_at(&self) -> Instant {
        self.origin + Duration::from_secs_f64(self.next_seconds)
    }

    #[inline]
    pub(crate) fn advance(&mut self) {
        self.next_seconds += match self.arrivals {
            Arrivals::Fixed => self.gap_seconds,
            // 1 - [0, 1) is never 0, so the logarithm is finite.
            Arrivals::Poisson => -(1.0 - self.rng.f64()).ln() * self.gap_seconds,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start_times(mut schedule: Schedule, count: usize) -> Vec<f64> {
        let next = |_| {
            let at = schedule.next_at().duration_since(schedule.origin).as_secs_f64();
            schedule.advance();
            at
        };
        (0..count).map(next).collect()
    }

    fn schedule(arrivals: Arrivals, thread: usize, thread_count: usize) -> Schedule {
        let part = LoadShare { index: thread, count: thread_count };
        Schedule::new(Instant::now(), 1000.0, arrivals, part, Rng::with_seed(5))
    }

    #[test]
    fn fixed_arrivals_of_all_threads_interleave() {
        let mut all = start_times(schedule(Arrivals::Fixed, 0, 2), 500);
        all.extend(start_times(schedule(Arrivals::Fixed, 1, 2), 500));
        all.sort_by(f64::total_cmp);
        for (index, at) in all.into_iter().enumerate() {
            assert!((at - index as f64 / 1000.0).abs() < 1e-6, "request {index} at {at}");
        }
    }

    #[test]
    fn poisson_arrivals_keep_rate_and_variance() {
        let all = start_times(schedule(Arrivals::Poisson, 0, 1), 100_000);
        let gaps: Vec<f64> = all.windows(2).map(|pair| pair[1] - pair[0]).collect();
        let mean = gaps.iter().sum::<f64>() / gaps.len() as f64;
        let variance = gaps.iter().map(|gap| (gap - mean).powi(2)).sum::<f64>() / gaps.len() as f64;
        assert!((mean * 1000.0 - 1.0).abs() < 0.02, "{mean}");
        // The standard deviation of an exponential distribution equals its mean.
        assert!((variance.sqrt() / mean - 1.0).abs() < 0.03, "{variance}");
    }
}
