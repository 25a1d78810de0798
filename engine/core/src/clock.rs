//! The clocks that a driver hands to a core, for work that measures itself.

use std::cell::Cell;
use std::time::Duration;

use gridkv_cluster::WallTime;

/// Clocks that go on within a turn. Everything else uses the time at which the turn began.
pub trait Clock: std::fmt::Debug {
    /// The time of day.
    fn wall(&self) -> WallTime;

    /// The time of day at full resolution, as the time since 1970.
    fn since_epoch(&self) -> Duration {
        Duration::from_millis(self.wall().as_millis())
    }

    /// Time since any fixed moment. It is read often, and must be cheap.
    fn monotonic(&self) -> Duration;

    /// Like [`Clock::monotonic`], but cheaper still: it may be some milliseconds old. Scripts read it at each call.
    fn coarse(&self) -> Duration {
        self.monotonic()
    }

    /// Processor time of the core since any fixed moment. Only long scripts and transactions read it.
    fn processor(&self) -> Duration;
}

/// A clock that moves only when it is told to, for simulations and tests.
#[derive(Debug, Default)]
pub struct ManualClock {
    /// The time of day.
    pub wall: Cell<WallTime>,
    /// The other two clocks.
    pub elapsed: Cell<Duration>,
    /// Added to `elapsed` at each reading, as the time that work takes.
    pub step: Duration,
}

impl Clock for ManualClock {
    fn wall(&self) -> WallTime {
        self.wall.get()
    }

    fn monotonic(&self) -> Duration {
        self.elapsed.replace(self.elapsed.get() + self.step)
    }

    fn processor(&self) -> Duration {
        self.elapsed.get()
    }
}
