//! Space that the logs of a node give back to their common disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use gridkv_cluster::Instant;

/// A log that needs space says so again in this time.
const WANTED_TIME: Duration = Duration::from_millis(500);

/// What the logs of a node tell each other about the room on their disk.
#[derive(Clone, Debug, Default)]
pub struct SharedRoom(Arc<SharedState>);

#[derive(Debug, Default)]
struct SharedState {
    /// Number of logs that have space to give back.
    giver_count: AtomicUsize,
    /// Time until which some log needs space, in nanoseconds.
    wanted_until: AtomicU64,
}

/// One log's part in it.
#[derive(Debug, Default)]
pub(crate) struct Room {
    shared: SharedRoom,
    is_giver: bool,
}

impl Room {
    pub(crate) fn new(shared: SharedRoom) -> Self {
        Self { shared, is_giver: false }
    }

    /// Sets whether this log has space to give back.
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

    /// Asks for space. Returns whether some log has any to give back.
    pub(crate) fn want(&self, now: Instant) -> bool {
        let until = now + WANTED_TIME;
        self.shared.0.wanted_until.fetch_max(until.as_nanos(), Ordering::AcqRel);
        self.shared.0.giver_count.load(Ordering::Acquire) > 0
    }

    /// True when some log needs space.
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
