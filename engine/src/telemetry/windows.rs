//! A pair of tumbling time windows.

use std::time::{Duration, Instant};

/// A summary of the current time window and one of the previous window. Together they cover at
/// least one full window, so a reader that polls that often misses nothing.
#[derive(Debug)]
pub(super) struct Windows<T> {
    pub(super) current: T,
    pub(super) previous: T,
    current_start: Instant,
    pub(super) previous_start: Instant,
}

impl<T: Default> Windows<T> {
    pub(super) fn new(now: Instant) -> Self {
        let (current, previous) = Default::default();
        Self { current, previous, current_start: now, previous_start: now }
    }

    /// Starts a new window if the current one has lasted for `length`.
    pub(super) fn rotate(&mut self, now: Instant, length: Duration) {
        if now.saturating_duration_since(self.current_start) >= length {
            self.previous = std::mem::take(&mut self.current);
            self.previous_start = std::mem::replace(&mut self.current_start, now);
        }
    }
}
