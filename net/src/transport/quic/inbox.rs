//! A queue to another thread, with a descriptor that is readable while something waits in it.

use std::collections::VecDeque;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustix::event::{EventfdFlags, eventfd};

/// The queue.
///
/// # Invariants
///
/// - The descriptor counts the items: both change under the lock.
pub(super) struct Inbox<T> {
    items: Mutex<VecDeque<T>>,
    waiting: Arc<OwnedFd>,
}

impl<T> Inbox<T> {
    pub(super) fn new() -> io::Result<Self> {
        let flags = EventfdFlags::SEMAPHORE | EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC;
        Ok(Self { items: Mutex::default(), waiting: Arc::new(eventfd(0, flags)?) })
    }

    /// A descriptor that is readable while an item waits.
    pub(super) const fn descriptor(&self) -> &Arc<OwnedFd> {
        &self.waiting
    }

    fn items(&self) -> MutexGuard<'_, VecDeque<T>> {
        self.items.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds an item.
    pub(super) fn push(&self, item: T) {
        let is_added = self.try_push(item, usize::MAX);
        assert!(is_added, "the inbox is unbounded");
    }

    /// Adds an item, unless `count_max` wait already. Returns whether it did.
    pub(super) fn try_push(&self, item: T, count_max: usize) -> bool {
        let mut items = self.items();
        if items.len() >= count_max {
            return false;
        }
        items.push_back(item);
        // Only fails beyond more items than there is memory for.
        let _ = rustix::io::write(&self.waiting, &1_u64.to_ne_bytes());
        true
    }

    /// Takes the oldest item.
    pub(super) fn pop(&self) -> Option<T> {
        let mut items = self.items();
        let item = items.pop_front()?;
        // As many can be read as were written.
        let _ = rustix::io::read(&self.waiting, &mut [0; 8]);
        Some(item)
    }
}
