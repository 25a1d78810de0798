//! Delays commits while the disk is saturated, so that each has more records.
//!
//! A device that limits its operations per second makes the excess wait in a queue. That time is better spent
//! on gathering records. The delay is therefore the mean latency of a commit beyond the lowest one, and ends by
//! itself once the queue is gone. It resembles PostgreSQL's `commit_delay`, but needs no tuning.
//!
//! # Invariants
//!
//! - A commit is delayed only if most of the previous ones had client writes waiting behind them. A client
//!   that waits for each reply never causes that.

use std::time::Duration;

use gridkv_cluster::Instant;

/// The number of commits that determine the latencies. A throttled device stalls only every few hundred.
const WINDOW_COUNT: u32 = 256;
/// The disk counts as saturated if the mean latency is this many times the lowest.
const SATURATION_FACTOR: u32 = 3;
/// Of the last eight commits, this many must have had writes waiting.
const BUSY_COUNT_MIN: u32 = 6;
/// Limits what a single long stall can cost afterwards.
const DELAY_MAX: Duration = Duration::from_millis(1);

#[derive(Default)]
pub(super) struct Pacing {
    mean_latency: Duration,
    /// It rises slowly, so that it follows a disk that has become slower.
    lowest_latency: Option<Duration>,
    /// Has a bit for each of the last commits, which is set if writes were waiting at its end.
    busy_bits: u8,
    /// The bytes that clients had logged when the last commit started.
    client_bytes: u64,
    next_commit_at: Instant,
}

impl Pacing {
    /// Returns the time before which no commit should start, unless it is large or has been requested.
    pub(super) const fn next_commit_at(&self) -> Instant {
        self.next_commit_at
    }

    /// Records the start of a commit. `client_bytes` counts all that clients have logged.
    pub(super) const fn on_started(&mut self, client_bytes: u64) {
        self.client_bytes = client_bytes;
    }

    /// Records that the commit has become durable.
    pub(super) fn on_durable(&mut self, now: Instant, latency: Duration, client_bytes: u64) {
        let is_busy = client_bytes > self.client_bytes;
        self.busy_bits = self.busy_bits << 1 | u8::from(is_busy);
        self.mean_latency = (self.mean_latency * (WINDOW_COUNT - 1) + latency) / WINDOW_COUNT;
        let lowest = self.lowest_latency.map_or(latency, |it| latency.min(it + it / WINDOW_COUNT));
        self.lowest_latency = Some(lowest);
        if is_busy
            && self.busy_bits.count_ones() >= BUSY_COUNT_MIN
            && self.mean_latency > lowest * SATURATION_FACTOR
        {
            self.next_commit_at = now + self.mean_latency.saturating_sub(lowest).min(DELAY_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the longest delay among commits of 100 us, of which every hundredth takes `stall_ms` longer.
    fn longest_delay(stall_ms: u64, is_busy: impl Fn(u64) -> bool) -> Duration {
        let (mut pacing, mut now, mut longest) = (Pacing::default(), Instant::ZERO, Duration::ZERO);
        for number in 0..2_000 {
            let stall = Duration::from_millis(if number % 100 == 99 { stall_ms } else { 0 });
            let latency = Duration::from_micros(100) + stall;
            pacing.on_started(2 * number);
            now = now.max(pacing.next_commit_at()) + latency;
            pacing.on_durable(now, latency, 2 * number + u64::from(is_busy(number)));
            longest = longest.max(pacing.next_commit_at().saturating_since(now));
        }
        longest
    }

    #[test]
    fn only_a_saturated_disk_delays_commits() {
        assert_eq!(longest_delay(5, |_| true), Duration::ZERO);
        assert!((500..700).contains(&longest_delay(50, |_| true).as_micros()));
        assert_eq!(longest_delay(5_000, |_| true), DELAY_MAX);
    }

    #[test]
    fn lone_writer_is_never_delayed() {
        // Its writes may wait behind the commits of compaction.
        assert_eq!(longest_delay(50, |number| number % 2 == 0), Duration::ZERO);
    }
}
