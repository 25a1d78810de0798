//! Coordinates the release of free space among the WALs of a node that share a disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use gridkv_cluster::Instant;

/// How long a request for space stays in effect. A WAL that still needs space repeats its request
/// within this time.
const WANTED_TIME: Duration = Duration::from_millis(500);

/// State shared by the WALs of a node to coordinate free space on their disk.
#[derive(Clone, Debug, Default)]
pub struct SharedRoom(Arc<SharedState>);

#[derive(Debug, Default)]
struct SharedState {
    /// Number of WALs that can release space.
    giver_count: AtomicUsize,
    /// Time at which the current request for space expires, in nanoseconds.
    wanted_until: AtomicU64,
}

/// One WAL's handle to the shared state.
#[derive(Debug, Default)]
pub(crate) struct Room {
    shared: SharedRoom,
    is_giver: bool,
}

impl Room {
    pub(crate) fn new(shared: SharedRoom) -> Self {
        Self { shared, is_giver: false }
    }

    /// Records whether this WAL can release space.
    pub(crate) fn set_giver(&mut self, is_giver: bool) {
        if self.is_giver != is_giver {
            self.is_giver = is_giver;
            let count = &self.shared.0.giver_count;
            if is_giver {
                count.fetch_add(1, Ordering::AcqRel);
            } else {
                count.fetch_sub(1, Ordering::AcqRel);
            }
        }
    }

    /// Requests space. Returns true if any WAL can release some.
    pub(crate) fn want(&self, now: Instant) -> bool {
        let until = now + WANTED_TIME;
        self.shared.0.wanted_until.fetch_max(until.as_nanos(), Ordering::AcqRel);
        self.shared.0.giver_count.load(Ordering::Acquire) > 0
    }

    /// Returns true if any WAL currently needs space.
    pub(crate) fn is_wanted(&self, now: Instant) -> bool {
        now.as_nanos() < self.shared.0.wanted_until.load(Ordering::Acquire)
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        self.set_giver(false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_asked_of_all_logs() {
        let shared = SharedRoom::default();
        let (mut one, other) = (Room::new(shared.clone()), Room::new(shared));
        let now = Instant::from_nanos(5);
        assert!(!one.is_wanted(now) && !other.want(now), "nobody has any");
        assert!(one.is_wanted(now));
        one.set_giver(true);
        assert!(other.want(now));
        assert!(!one.is_wanted(now + WANTED_TIME));
        drop(one);
        assert!(!other.want(now));
    }
}
