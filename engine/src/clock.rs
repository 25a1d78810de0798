//! The system clocks.

use std::time::{Duration, SystemTime};

use gridkv_cluster::WallTime;
use gridkv_core::clock::Clock;
use rustix::time::{ClockId, clock_gettime};

/// Reads the wall clock. This is the crate's only source of time for stored data.
pub(crate) fn since_epoch() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Reads the wall clock in whole milliseconds.
pub(crate) fn wall_time() -> WallTime {
    WallTime::EPOCH + since_epoch()
}

/// The system clocks of the core on the current thread.
#[derive(Debug)]
pub(crate) struct SystemClock;

impl Clock for SystemClock {
    fn wall(&self) -> WallTime {
        wall_time()
    }

    fn since_epoch(&self) -> Duration {
        since_epoch()
    }

    fn monotonic(&self) -> Duration {
        read(ClockId::Monotonic)
    }

    fn coarse(&self) -> Duration {
        read(ClockId::MonotonicCoarse)
    }

    fn cpu_time(&self) -> Duration {
        read(ClockId::ThreadCPUTime)
    }
}

fn read(clock: ClockId) -> Duration {
    Duration::try_from(clock_gettime(clock)).expect("a clock's time is not negative")
}
