//! The reserve: memory and disk space available to anti-entropy but not to client writes.
//!
//! Tombstones are garbage-collected only after all replicas have converged. If a full replica could
//! not store the records that it is missing, the replicas would never converge and space would
//! never be reclaimed. A full replica may lack any amount of data, so repairs must leave a share to the
//! consumers that free space.

/// The extent to which a record from another replica may exceed a store's limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reserve {
    /// Values are stored as long as all values together, excluding tombstones, use at most 1.2
    /// times the memory limit. Tombstones are always stored. On a full disk, records may use the
    /// store's reserved space, except for the share of consumers.
    Repair,
    /// Like [`Reserve::Repair`], for a record that a command at a slot's leader is waiting for. It may also
    /// use the share of consumers, up to 1.25 times the memory limit.
    Fetched,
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
        let limit = match self {
            Self::Repair => max_bytes.saturating_add(max_bytes / 5),
            Self::Fetched => Self::limit(max_bytes),
            Self::Recovery | Self::Committed => return true,
        };
        live_bytes.is_none_or(|bytes| bytes <= limit)
    }
}
