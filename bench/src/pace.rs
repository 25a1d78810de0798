//! The intended start of each request.
//!
//! In a *closed* loop a request starts when the one before it was answered: a slow server gets
//! fewer requests, and its stalls are hidden. In an *open* loop requests start by a schedule, like
//! those of independent clients, and a latency counts from the scheduled time, even if the request
//! is sent late.

use std::time::{Duration, Instant};

use fastrand::Rng;

use crate::workload::stream_rng;

/// Streams of random numbers for schedules, separate from those for requests.
const SCHEDULE_STREAMS: u64 = 1 << 32;

/// One of the threads that share a load.
#[derive(Clone, Copy, Debug)]
pub struct ThreadShare {
    /// Its number, from 0.
    pub thread: usize,
    /// The number of all.
    pub thread_count: usize,
}

/// How requests follow one another.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Pace {
    /// Each starts after the reply to the one before.
    Closed,
    /// At a fixed rate, however fast the target answers.
    Open {
        /// Requests per second, of all load threads together.
        rate: f64,
        /// The spacing of requests.
        arrivals: Arrivals,
    },
}

impl Pace {
    /// The schedule of `thread` of `thread_count` from `origin` on; `None` in a closed loop.
    #[must_use]
    pub fn schedule(
        self,
        origin: Instant,
        ThreadShare { thread, thread_count }: ThreadShare,
        seed: u64,
    ) -> Option<Schedule> {
        let Self::Open { rate, arrivals } = self else { return None };
        let rng = stream_rng(seed, SCHEDULE_STREAMS + thread as u64);
        Some(Schedule::new(origin, rate, arrivals, ThreadShare { thread, thread_count }, rng))
    }
}

/// How the requests of an open loop are spaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Arrivals {
    /// At equal distances.
    Fixed,
    /// At random, each independent of the others.
    Poisson,
}

/// The intended starts of one load thread, in order.
#[derive(Clone, Debug)]
pub struct Schedule {
    origin: Instant,
    gap_seconds: f64,
    arrivals: Arrivals,
    rng: Rng,
    /// Seconds after the origin. Not kept as an instant, so that rounding errors do not add up.
    next_seconds: f64,
}

impl Schedule {
    /// The part of `thread` of `thread_count` in `rate` requests per second from `origin` on.
    ///
    /// # Panics
    ///
    /// When the rate is not a positive number.
    #[must_use]
    pub fn new(
        origin: Instant,
        rate: f64,
        arrivals: Arrivals,
        ThreadShare { thread, thread_count }: ThreadShare,
        rng: Rng,
    ) -> Self {
        assert!(rate.is_finite());
        assert!(rate > 0.0);
        assert!(thread < thread_count);
        let gap_seconds = thread_count as f64 / rate;
        let mut schedule = Self { origin, gap_seconds, arrivals, rng, next_seconds: 0.0 };
        match arrivals {
            Arrivals::Fixed => schedule.next_seconds = thread as f64 / rate,
            Arrivals::Poisson => schedule.advance(),
        }
        schedule
    }

    /// The intended start of the next request.
    #[inline]
    #[must_use]
    pub fn next_at(&self) -> Instant {
        self.origin + Duration::from_secs_f64(self.next_seconds)
    }

    /// Moves on to the request after the next.
    #[inline]
    pub fn advance(&mut self) {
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

    fn starts(mut schedule: Schedule, count: usize) -> Vec<f64> {
        (0..count)
            .map(|_| {
                let at = schedule.next_at().duration_since(schedule.origin).as_secs_f64();
                schedule.advance();
                at
            })
            .collect()
    }

    fn schedule(arrivals: Arrivals, thread: usize, thread_count: usize) -> Schedule {
        let part = ThreadShare { thread, thread_count };
        Schedule::new(Instant::now(), 1000.0, arrivals, part, Rng::with_seed(5))
    }

    #[test]
    fn fixed_arrivals_of_all_threads_interleave() {
        let mut all = starts(schedule(Arrivals::Fixed, 0, 2), 500);
        all.extend(starts(schedule(Arrivals::Fixed, 1, 2), 500));
        all.sort_by(f64::total_cmp);
        for (index, at) in all.into_iter().enumerate() {
            assert!((at - index as f64 / 1000.0).abs() < 1e-6, "request {index} at {at}");
        }
    }

    /// Poisson arrivals keep the rate and vary as much as they should.
    #[test]
    fn poisson_arrivals_keep_rate_and_variance() {
        let all = starts(schedule(Arrivals::Poisson, 0, 1), 100_000);
        let gaps: Vec<f64> = all.windows(2).map(|pair| pair[1] - pair[0]).collect();
        let mean = gaps.iter().sum::<f64>() / gaps.len() as f64;
        let variance = gaps.iter().map(|gap| (gap - mean).powi(2)).sum::<f64>() / gaps.len() as f64;
        assert!((mean * 1000.0 - 1.0).abs() < 0.02, "{mean}");
        // The deviation of an exponential distribution is its mean.
        assert!((variance.sqrt() / mean - 1.0).abs() < 0.03, "{variance}");
    }
}
