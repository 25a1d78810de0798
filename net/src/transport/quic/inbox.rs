//! A queue to another thread, with a descriptor that is readable while the queue is not empty.

use std::collections::VecDeque;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustix::event::{EventfdFlags, eventfd};

/// The eventfd counter always equals the number of items, because both change under the lock.
pub(super) struct Inbox<T> {
    items: Mutex<VecDeque<T>>,
    event: Arc<OwnedFd>,
}

impl<T> Inbox<T> {
    pub(super) fn new() -> io::Result<Self> {
        let flags = EventfdFlags::SEMAPHORE | EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC;
        Ok(Self { items: Mutex::default(), event: Arc::new(eventfd(0, flags)?) })
    }

    /// Returns a descriptor that is readable while the queue is not empty.
    pub(super) const fn descriptor(&self) -> &Arc<OwnedFd> {
        &self.event
    }

    fn items(&self) -> MutexGuard<'_, VecDeque<T>> {
        self.items.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn push(&self, item: T) {
        let is_added = self.try_push(item, usize::MAX);
        assert!(is_added, "the inbox is unbounded");
    }

    /// Adds an item unless the queue already has `count_max`. Returns true if it was added.
    pub(super) fn try_push(&self, item: T, count_max: usize) -> bool {
        let mut items = self.items();
        if items.len() >= count_max {
            return false;
        }
        items.push_back(item);
        // This fails only if the counter overflows, which would take more items than fit into
        // memory.
        let _ = rustix::io::write(&self.event, &1_u64.to_ne_bytes());
        true
    }

    pub(super) fn pop(&self) -> Option<T> {
        let mut items = self.items();
        let item = items.pop_front()?;
        // This cannot fail, because every item has incremented the counter.
        let _ = rustix::io::read(&self.event, &mut [0; 8]);
        Some(item)
    }
}
