//! The reserve: memory and disk space that anti-entropy may use, and client writes may not.
//!
//! Tombstones are collected only after all replicas have become equal. If a full replica could not store the
//! records that it lacks, they would never be equal, and nothing would ever make room.

/// How far a record from another replica may take a store beyond its limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reserve {
    /// Values are stored while all values, without tombstones, take at most 1.25 times the memory limit.
    /// Tombstones are always stored. On a full disk, records may use space that the store has set aside.
    Repair,
    /// As [`Reserve::Repair`], without a memory limit: the node has lost its data, and is fetching it again.
    Recovery,
}

#[cfg(feature = "memory")]
impl Reserve {
    /// The memory limit including the reserve, in bytes.
    pub(crate) const fn limit(max_bytes: u64) -> u64 {
        max_bytes.saturating_add(max_bytes / 4)
    }

    /// True when a repair is stored although the limit is reached. `live_bytes` is the memory of all values,
    /// including the new one; `None` for a tombstone.
    pub(crate) fn admits(self, live_bytes: Option<u64>, max_bytes: u64) -> bool {
        self == Self::Recovery || live_bytes.is_none_or(|bytes| bytes <= Self::limit(max_bytes))
    }
}
