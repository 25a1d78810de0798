//! The ballast: a free file that a replica's WAL reserves for repairs on a full disk.
//!
//! Replicas whose disks fill up stop at different writes. Until they converge, no tombstone can be
//! garbage-collected and no space is reclaimed. Repairs and deletions may therefore release the
//! ballast, and client writes are held back until it is restored.

use super::{Priority, Wal};
use crate::disk::Disk;

impl<D: Disk> Wal<D> {
    pub(super) fn is_ballast_missing(&self) -> bool {
        self.keeps_ballast && self.ballast.is_none()
    }

    /// Reserves the largest free file as the ballast, once the next segment is ready.
    pub(super) fn reserve_ballast(&mut self) {
        if !self.keeps_ballast || self.spare.is_none() {
            return;
        }
        if let Some(at) = self.largest_free()
            && self.ballast.is_none_or(|old| self.file(old).bytes < self.file(self.free[at]).bytes)
        {
            let smaller = self.ballast.replace(self.free.swap_remove(at));
            self.free.extend(smaller);
        }
    }

    /// Returns the ballast to the free list if an append needs it and no file can be created.
    pub(super) fn release_ballast(&mut self, priority: Priority) {
        if priority != Priority::Client && self.cannot_create_file() && !self.may_roll(priority) {
            self.free.extend(self.ballast.take());
        }
    }
}
