//! Coordinates the release of free space among the WALs of a node that share a disk, and its
//! scheduled snapshots.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use gridkv_cluster::Instant;

/// How long a request for space stays in effect. A WAL that still needs space repeats its request
/// within this time.
const REQUEST_LIFETIME: Duration = Duration::from_millis(500);

/// State shared by the WALs of a node to coordinate free space on their disk.
#[derive(Clone, Debug, Default)]
pub struct SharedSpace(Arc<SharedState>);

#[derive(Debug, Default)]
struct SharedState {
    /// Number of handles whose owners can release space.
    releasable_count: AtomicUsize,
    /// Time at which the current request for space expires, in nanoseconds.
    request_expires_at: AtomicU64,
    has_shortage: AtomicBool,
}

impl SharedSpace {
    /// Announces that the caller can release space. Until the offer is dropped, a WAL that cannot
    /// create a file makes writes wait for a bounded time, instead of rejecting them.
    #[must_use]
    pub fn offer(&self) -> SpaceOffer {
        let mut handle = SpaceHandle::new(self.clone());
        handle.set_can_release(true);
        SpaceOffer { _handle: handle }
    }

    /// Returns true if a WAL has run out of space since the last call. A WAL that still needs space
    /// tries again at least twice per second.
    pub fn take_shortage(&self) -> bool {
        self.0.has_shortage.swap(false, Ordering::AcqRel)
    }
}

/// The result of [`SharedSpace::offer`].
#[derive(Debug)]
pub struct SpaceOffer {
    _handle: SpaceHandle,
}

/// One WAL's handle to the shared state.
#[derive(Debug, Default)]
pub(crate) struct SpaceHandle {
    shared: SharedSpace,
    can_release: bool,
}

impl SpaceHandle {
    pub(crate) fn new(shared: SharedSpace) -> Self {
        Self { shared, can_release: false }
    }

    pub(crate) fn set_can_release(&mut self, can_release: bool) {
        if self.can_release != can_release {
            self.can_release = can_release;
            let count = &self.shared.0.releasable_count;
            if can_release {
                count.fetch_add(1, Ordering::AcqRel);
            } else {
                count.fetch_sub(1, Ordering::AcqRel);
            }
        }
    }

    /// Records that an operation has found the disk full.
    pub(crate) fn report_shortage(&self) {
        self.shared.0.has_shortage.store(true, Ordering::Release);
    }

    /// Requests space. Returns true if some can be released.
    pub(crate) fn request_space(&self, now: Instant) -> bool {
        let expires_at = now + REQUEST_LIFETIME;
        self.shared.0.request_expires_at.fetch_max(expires_at.as_nanos(), Ordering::AcqRel);
        self.shared.0.releasable_count.load(Ordering::Acquire) > 0
    }

    /// Returns true if any WAL currently needs space.
    pub(crate) fn is_space_requested(&self, now: Instant) -> bool {
        now.as_nanos() < self.shared.0.request_expires_at.load(Ordering::Acquire)
    }
}

impl Drop for SpaceHandle {
    fn drop(&mut self) {
        self.set_can_release(false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_request_reaches_all_logs() {
        let shared = SharedSpace::default();
        let (mut one, other) = (SpaceHandle::new(shared.clone()), SpaceHandle::new(shared));
        let now = Instant::from_nanos(5);
        assert!(!one.is_space_requested(now) && !other.request_space(now), "no shard has space");
        assert!(one.is_space_requested(now));
        one.set_can_release(true);
        assert!(other.request_space(now));
        assert!(!one.is_space_requested(now + REQUEST_LIFETIME));
        drop(one);
        assert!(!other.request_space(now));
    }
}
