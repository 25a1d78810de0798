//! A CPU time limit for work that cannot be interrupted. Time during which the thread is
//! descheduled does not count.

use std::cell::Cell;
use std::time::Duration;

use crate::account::WorkBudget;
use crate::clock::Clock;

/// Initial period that counts as CPU time without being measured. Reading the CPU clock is a system
/// call, which costs more than most such work.
const UNMEASURED_TIME: Duration = Duration::from_millis(2);

#[derive(Debug, Default)]
pub(crate) struct TimeLimit {
    time_max: Cell<Duration>,
    /// The monotonic time at which to read the CPU clock next.
    check_at: Cell<Duration>,
    /// The CPU time at which the limit is reached. Set at the first reading.
    deadline: Cell<Option<Duration>>,
}

impl TimeLimit {
    /// Starts counting towards [`WorkBudget::script_time_max`].
    pub(crate) fn start(&self, budget: &WorkBudget) {
        self.time_max.set(budget.script_time_max().get());
        self.check_at.set(budget.clock().coarse() + UNMEASURED_TIME);
        self.deadline.set(None);
    }

    /// Returns true if the limit is reached. It stays reached until the next start.
    #[inline]
    pub(crate) fn is_reached(&self, clock: &dyn Clock) -> bool {
        let now = clock.coarse();
        now >= self.check_at.get() && self.is_cpu_time_spent(clock, now)
    }

    #[cold]
    fn is_cpu_time_spent(&self, clock: &dyn Clock, now: Duration) -> bool {
        let cpu_now = clock.cpu_time();
        let measured_time = self.time_max.get().saturating_sub(UNMEASURED_TIME);
        let deadline = self.deadline.get().unwrap_or_else(|| cpu_now.saturating_add(measured_time));
        self.deadline.set(Some(deadline));
        // CPU time passes no faster than real time, so the limit cannot be reached earlier.
        self.check_at.set(now.saturating_add(deadline.saturating_sub(cpu_now)));
        cpu_now >= deadline
    }
}
