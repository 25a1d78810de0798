//! Measures how long a core is ready to run while another thread has its CPU.
//!
//! The kernel can move an unpinned thread to an idle CPU. A pinned core must wait, and so must the clients of
//! all other cores that use its keys.

use std::time::{Duration, Instant};

use super::process::thread_waiting_time;

/// A sample takes three system calls.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A core is reported if it has waited for this fraction of so many consecutive samples.
const WAITING_FRACTION_MIN: f64 = 0.2;
const SAMPLE_COUNT_MIN: u32 = 10;
/// The shortest time between two reports of one core.
const REPORT_INTERVAL: Duration = Duration::from_secs(3_600);

/// The waiting time of one core.
pub(crate) struct CpuWait {
    /// The time of the latest sample, and the thread's total waiting time until then.
    sampled_at: Instant,
    total: Option<Duration>,
    /// The number of consecutive samples in which the core has waited much.
    waiting_count: u32,
    reported_at: Option<Instant>,
}

impl CpuWait {
    pub(crate) const fn new(now: Instant) -> Self {
        Self { sampled_at: now, total: None, waiting_count: 0, reported_at: None }
    }

    /// Takes a sample of the calling thread if one is due, and warns if a pinned core keeps waiting. Returns
    /// the waiting time since the previous sample, which is zero on kernels without these statistics.
    pub(crate) fn on_timer(&mut self, now: Instant, core: usize, is_pinned: bool) -> Duration {
        if now < self.sampled_at + SAMPLE_INTERVAL {
            return Duration::ZERO;
        }
        let (waited, fraction) = self.record(now, thread_waiting_time());
        if let Some(fraction) = fraction.filter(|_| is_pinned) {
            tracing::warn!(
                core,
                "a pinned core waits for its CPU {:.0}% of the time; move other busy processes to other \
                 CPUs, choose idle ones with --cpus, or start with --pinned false",
                fraction * 100.0
            );
        }
        waited
    }

    /// Returns the waiting time since the previous sample, and its fraction of that time if a report is due.
    fn record(&mut self, now: Instant, total: Option<Duration>) -> (Duration, Option<f64>) {
        let waited =
            total.zip(self.total).map_or(Duration::ZERO, |(new, old)| new.saturating_sub(old));
        let fraction = waited.div_duration_f64(now - self.sampled_at);
        (self.sampled_at, self.total) = (now, total);
        self.waiting_count =
            if fraction >= WAITING_FRACTION_MIN { self.waiting_count.saturating_add(1) } else { 0 };
        let is_due = self.waiting_count >= SAMPLE_COUNT_MIN
            && self.reported_at.is_none_or(|at| now >= at + REPORT_INTERVAL);
        if is_due {
            self.reported_at = Some(now);
        }
        (waited, is_due.then_some(fraction))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which a core is reported that waits for these milliseconds of each second.
    fn reports(millis: impl Fn(u64) -> u64) -> Vec<u64> {
        let (start, mut total) = (Instant::now(), Duration::from_secs(500));
        let mut wait = CpuWait::new(start);
        let is_reported = |second: &u64| {
            total += Duration::from_millis(millis(*second));
            wait.record(start + Duration::from_secs(*second), Some(total)).1.is_some()
        };
        (1..4_000).filter(is_reported).collect()
    }

    #[test]
    fn only_lasting_waits_are_reported_once_per_hour() {
        assert_eq!(reports(|_| 300), [11, 3_611]);
        assert!(reports(|_| 150).is_empty());
        assert!(reports(|second| if second % 10 == 0 { 0 } else { 900 }).is_empty());
    }
}
