//! A limit of processor time for work that cannot be interrupted. A thread that other programs keep from running is not at fault.

use std::cell::Cell;
use std::time::Duration;

use crate::clock::Clock;

/// Time that counts as processor time unseen. Reading that clock is a system call, which costs more than most such work.
const UNCHECKED: Duration = Duration::from_millis(2);

#[derive(Debug)]
pub(crate) struct TimeLimit {
    time_max: Duration,
    /// The monotonic time of the next look at the processor time.
    look_at: Cell<Duration>,
    /// The processor time at which the limit is reached, from the first look on.
    deadline: Cell<Option<Duration>>,
}

impl TimeLimit {
    /// A limit that counts from [`TimeLimit::start`] on.
    pub(crate) fn new(time_max: Duration) -> Self {
        Self { time_max, look_at: Cell::default(), deadline: Cell::default() }
    }

    pub(crate) fn start(&self, clock: &dyn Clock) {
        self.look_at.set(clock.coarse() + UNCHECKED);
        self.deadline.set(None);
    }

    /// Once true, it stays true until the next start.
    #[inline]
    pub(crate) fn is_reached(&self, clock: &dyn Clock) -> bool {
        let now = clock.coarse();
        if now < self.look_at.get() {
            return false;
        }
        let taken = clock.processor();
        let deadline = self.deadline.get().unwrap_or_else(|| taken + self.time_max - UNCHECKED);
        self.deadline.set(Some(deadline));
        self.look_at.set(now + deadline.saturating_sub(taken));
        taken >= deadline
    }
}
