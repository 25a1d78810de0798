//! The clocks that the driver provides to a core for timing long-running work.

use std::cell::Cell;
use std::time::Duration;

use gridkv_cluster::WallTime;

/// Clocks that advance within an event loop iteration. All other code uses the time at which the
/// iteration started.
pub trait Clock: std::fmt::Debug {
    /// Returns the wall-clock time.
    fn wall(&self) -> WallTime;

    /// Returns the wall-clock time at full resolution, as the time since the Unix epoch.
    fn since_epoch(&self) -> Duration {
        Duration::from_millis(self.wall().as_millis())
    }

    /// Returns the time since an arbitrary fixed point. Called often, so it must be cheap.
    fn monotonic(&self) -> Duration;

    /// Like [`Clock::monotonic`], but cheaper, and possibly a few milliseconds stale. Scripts read
    /// it on every call.
    fn coarse(&self) -> Duration {
        self.monotonic()
    }

    /// Returns the core's CPU time since an arbitrary fixed point. Only long scripts and
    /// transactions read it.
    fn cpu_time(&self) -> Duration;
}

/// A manually advanced clock for simulations and tests.
#[derive(Debug, Default)]
pub struct ManualClock {
    /// The wall-clock time.
    pub wall: Cell<WallTime>,
    /// The value of the monotonic and CPU clocks.
    pub elapsed: Cell<Duration>,
    /// Added to `elapsed` on each monotonic reading, to simulate the duration of work.
    pub step: Duration,
}

impl Clock for ManualClock {
    fn wall(&self) -> WallTime {
        self.wall.get()
    }

    fn monotonic(&self) -> Duration {
        self.elapsed.replace(self.elapsed.get() + self.step)
    }

    fn cpu_time(&self) -> Duration {
        self.elapsed.get()
    }
}
