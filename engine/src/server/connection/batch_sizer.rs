//! Estimates how many requests to wait for with [`Idle::Batch`](crate::config::Idle::Batch).
//!
//! A core that is faster than its clients wakes up every few requests, which costs more than
//! serving them. Waiting for a batch pays off only if requests arrive soon and from many clients,
//! because a client that is waiting for a reply sends nothing more.
//!
//! [`Idle::Auto`](crate::config::Idle::Auto) waits only for *bulk traffic*: pipelines and large values,
//! whose clients have chosen throughput over latency.

use std::time::{Duration, Instant};

/// The time over which demand is measured.
const WINDOW: Duration = Duration::from_millis(8);

/// Waiting for fewer requests saves less than the timer costs.
const BATCH_SIZE_MIN: u32 = 4;

/// Traffic counts as bulk from this many commands per receive on.
const BULK_COMMAND_COUNT_MIN: u64 = 8;
/// This many bytes of input or output count as one more command.
pub(crate) const BYTES_PER_COMMAND: u64 = 4 << 10;

/// Derives a batch size from the number of recently active clients and their throughput.
pub(crate) struct BatchSizer {
    window_start: Instant,
    /// One bit per active client. With more than 64 clients, bits are shared.
    active_mask: u64,
    receive_count: u32,
    /// The batch size computed from the previous window.
    batch_size: u32,
    /// The core's count of commands at the start of the window.
    command_total: u64,
    /// True if the previous window had bulk traffic.
    pub(crate) is_bulk: bool,
}

impl BatchSizer {
    pub(crate) const fn new(now: Instant) -> Self {
        Self {
            window_start: now,
            active_mask: 0,
            receive_count: 0,
            batch_size: 0,
            command_total: 0,
            is_bulk: false,
        }
    }

    /// Counts a receive on the connection in `slot`.
    pub(crate) const fn record(&mut self, slot: usize) {
        self.active_mask |= 1 << (slot % u64::BITS as usize);
        self.receive_count = self.receive_count.saturating_add(1);
    }

    /// Returns how many receives to wait for within `wait_max`, or `None` to wake on the first.
    pub(crate) fn batch_size(
        &mut self,
        now: Instant,
        wait_max: Duration,
        command_total: u64,
    ) -> Option<u32> {
        let elapsed = now.saturating_duration_since(self.window_start);
        if elapsed >= WINDOW {
            let expected = wait_max.div_duration_f32(elapsed) * self.receive_count as f32;
            let is_bulk = command_total.saturating_sub(self.command_total)
                >= BULK_COMMAND_COUNT_MIN * u64::from(self.receive_count);
            // Requests arrive in bursts, so twice the mean is often reached. Bulk traffic is worth the
            // whole wait as soon as that saves a wake-up.
            let wanted =
                if is_bulk && expected >= 1.0 { u32::MAX } else { (2.0 * expected) as u32 };
            // Wait for at most half of the clients, so the others keep going.
            let batch_size = wanted.min(self.active_mask.count_ones() / 2);
            *self = Self { batch_size, command_total, is_bulk, ..Self::new(now) };
        }
        (self.batch_size >= BATCH_SIZE_MIN).then_some(self.batch_size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAIT_MAX: Duration = Duration::from_micros(100);

    #[test]
    fn batch_needs_many_clients_and_many_requests() {
        for (client_count, receives_per_ms, window_count, expected) in [
            (50, 1_000, 1, Some(25)),
            (5_000, 5_000, 1, Some(32)),
            (50, 52, 1, Some(10)),
            (7, 1_000, 1, None),
            (50, 15, 1, None),
            (50, 1_000, 100, None),
        ] {
            let start = Instant::now();
            let mut sizer = BatchSizer::new(start);
            (0..8 * receives_per_ms).for_each(|number| sizer.record(number % client_count));
            let now = start + WINDOW * window_count;
            let actual = sizer.batch_size(now, WAIT_MAX, 0);
            assert_eq!(actual, expected, "{client_count}, {receives_per_ms}");
            assert_eq!(sizer.batch_size(now + WINDOW, WAIT_MAX, 0), None, "after a quiet window");
        }
    }

    #[test]
    fn single_requests_are_not_bulk_traffic() {
        let start = Instant::now();
        let mut sizer = BatchSizer::new(start);
        for (window, command_total, expected) in
            [(1, 100, false), (2, 900, true), (3, 1_000, false)]
        {
            (0..100).for_each(|slot| sizer.record(slot));
            sizer.batch_size(start + WINDOW * window, WAIT_MAX, command_total);
            assert_eq!(sizer.is_bulk, expected, "window {window}");
        }
    }
}
