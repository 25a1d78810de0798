//! Epoch-based reclamation for a single writer (Fraser, "Practical lock-freedom", 2004).
//!
//! A reader *pins* the current epoch in a free slot for the duration of one lookup. The writer tags
//! what it unlinks with the current epoch, and reuses it once all pinned epochs are later.
//!
//! Both sides access a slot with a read-modify-write operation, so one of them acquires from the
//! other: either the writer sees the pin, or the reader sees everything that was unlinked.
//!
//! `crossbeam-epoch` and `seize` run destructors on reader threads. Here, memory must return to a
//! single-threaded heap, at points that a simulation can replay.

use std::cell::Cell;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};

use super::sync::AtomicU64;

const UNPINNED: u64 = 0;

/// Padded to avoid false sharing.
#[repr(align(128))]
struct ReaderEpoch(AtomicU64);

pub(super) struct Epochs {
    current: AtomicU64,
    /// Only this many slots have ever been pinned.
    used_count: AtomicU64,
    slots: Box<[ReaderEpoch]>,
}

/// Keeps everything that a reader can reach from being reused.
pub(super) struct Pin<'a>(&'a AtomicU64);

impl Epochs {
    pub(super) fn new(slot_count: usize) -> Self {
        let slots = (0..slot_count).map(|_| ReaderEpoch(AtomicU64::new(UNPINNED))).collect();
        Self { current: AtomicU64::new(UNPINNED + 1), used_count: AtomicU64::new(0), slots }
    }

    #[inline]
    pub(super) fn current(&self) -> u64 {
        self.current.load(Acquire)
    }

    /// Returns `None` if all slots are in use. `hint` is the thread's preferred slot. It moves on
    /// after a collision, so that concurrent threads settle on different cache lines.
    #[inline]
    pub(super) fn pin(&self, hint: &Cell<usize>) -> Option<Pin<'_>> {
        for _ in 0..self.slots.len() {
            let index = hint.get();
            if index as u64 >= self.used_count.load(Acquire) {
                self.used_count.fetch_max(index as u64 + 1, AcqRel);
            }
            let slot = &self.slots[index].0;
            if slot.compare_exchange(UNPINNED, self.current(), Acquire, Relaxed).is_ok() {
                return Some(Pin(slot));
            }
            hint.set((index + 1) % self.slots.len());
        }
        None
    }

    /// Starts a new epoch. What was unlinked before the returned epoch is unreachable.
    pub(super) fn advance(&self) -> u64 {
        let next = self.current.fetch_add(1, Release) + 1;
        let used = &self.slots[..self.used_count.fetch_add(0, AcqRel) as usize];
        let epochs = used.iter().map(|slot| slot.0.fetch_add(0, AcqRel));
        epochs.filter(|epoch| *epoch != UNPINNED).min().unwrap_or(next)
    }
}

impl Drop for Pin<'_> {
    #[inline]
    fn drop(&mut self) {
        self.0.store(UNPINNED, Release);
    }
}
