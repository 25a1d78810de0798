//! The program's allocator, and the way of freed memory back to the system.

use std::time::{Duration, Instant};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Interval at which freed memory is given back.
const INTERVAL: Duration = Duration::from_millis(400);

// SAFETY: this is the declaration in `mimalloc.h`, and any thread may call the function at any time.
unsafe extern "C" {
    safe fn mi_collect(force: bool);
}

/// Gives freed memory back. By itself mimalloc does so only when it is asked for more, which an idle node never does.
pub(crate) struct Purger {
    purged_at: Instant,
}

impl Purger {
    pub(crate) fn new() -> Self {
        Self { purged_at: Instant::now() }
    }

    /// Purges the pages that any thread has freed, if that is due. The calling thread does the work, and no core.
    pub(crate) fn tick(&mut self) {
        if self.purged_at.elapsed() >= INTERVAL {
            mi_collect(true);
            self.purged_at = Instant::now();
        }
    }
}
