//! Detects that the process has forked. A child has the memory of an engine but none of its
//! threads.
//!
//! Calling `getpid` on every request would cost more than reading a key.

use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering};

static FORK_COUNT: AtomicU64 = AtomicU64::new(0);

/// Identifies the process in which a value was created.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ForkGeneration(u64);

impl ForkGeneration {
    pub(crate) fn current() -> Self {
        extern "C" fn in_child() {
            FORK_COUNT.fetch_add(1, Ordering::Relaxed);
        }
        static REGISTERED: Once = Once::new();
        REGISTERED.call_once(|| {
            // SAFETY: the handler only updates an atomic, which is allowed after `fork`.
            unsafe { libc::pthread_atfork(None, None, Some(in_child)) };
        });
        Self(FORK_COUNT.load(Ordering::Relaxed))
    }

    #[inline]
    pub(crate) fn is_current(self) -> bool {
        self.0 == FORK_COUNT.load(Ordering::Relaxed)
    }
}
