//! The reserve: memory and disk space available to anti-entropy but not to client writes.
//!
//! Tombstones are garbage-collected only after all replicas have converged. If a full replica could
//! not store the records that it is missing, the replicas would never converge and space would
//! never be reclaimed.

/// The extent to which a record from another replica may exceed a store's limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reserve {
    /// Values are stored as long as all values together, excluding tombstones, use at most 1.25
    /// times the memory limit. Tombstones are always stored. On a full disk, records may use the
    /// store's reserved space.
    Repair,
    /// Like [`Reserve::Repair`], but without a memory limit. Used while a node that lost its data
    /// fetches it again.
    Recovery,
    /// For a record of a batch that was admitted and is now committed. Its slot serves nothing until
    /// it is stored, so it has no memory limit, and the claim of a deletion on a full disk.
    Committed,
}

#[cfg(feature = "memory")]
impl Reserve {
    /// Returns the memory limit including the reserve, in bytes.
    pub(crate) const fn limit(max_bytes: u64) -> u64 {
        max_bytes.saturating_add(max_bytes / 4)
    }

    /// Returns true if a repair may be stored although the limit has been reached. `live_bytes` is
    /// the memory used by all values including the new one, or `None` for a tombstone.
    pub(crate) fn admits(self, live_bytes: Option<u64>, max_bytes: u64) -> bool {
        self != Self::Repair || live_bytes.is_none_or(|bytes| bytes <= Self::limit(max_bytes))
    }
}
