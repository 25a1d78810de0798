//! The memory limit of a replica with an eviction policy.
//!
//! A replica only proposes victims, which its caller deletes on all replicas. That takes a round
//! trip, and a write that waited for it would block the slot that has to commit the deletion. Writes
//! may therefore exceed the limit by a *headroom*, provided that there is something to evict.
//!
//! Each eviction leaves a tombstone for some seconds, so their number depends on the write rate and
//! not on the limit. An *allowance* keeps them from displacing all values of a small cache.

use crate::backend::{Error, Eviction, Reserve, Tombstones};
use crate::memory::MemoryStorage;
use crate::table::Table;

/// The headroom is the [`Reserve`], but at least this many bytes.
const HEADROOM_BYTES_MIN: u64 = 16 << 20;
/// Tombstones displace values from the limit divided by this, before they use the allowance.
const TOMBSTONE_DIVISOR: u64 = 8;
/// About a million tombstones.
pub(crate) const ALLOWANCE_BYTES: u64 = 64 << 20;

/// Returns the memory limit including the headroom, in bytes.
pub(crate) fn hard_limit(max_bytes: u64) -> u64 {
    Reserve::limit(max_bytes).max(max_bytes.saturating_add(HEADROOM_BYTES_MIN))
}

impl MemoryStorage {
    /// Returns the memory limit if this store is a replica with an eviction policy.
    pub(in crate::memory) fn replica_limit(&self) -> Option<u64> {
        self.memory_bytes_max
            .filter(|_| self.tombstones == Tombstones::Keep && self.eviction != Eviction::Refuse)
    }

    /// Returns the memory use, without the allowance and the cleared tables.
    pub(in crate::memory) fn replica_charge(&self, limit: u64) -> u64 {
        let (totals, bytes) = (self.table.totals(), self.table.memory_bytes());
        // The index has grown beyond this only for tombstones.
        let index_bytes = 2 * totals.key_count * Table::slot_bytes();
        let garbage =
            totals.tombstone_bytes + (bytes - totals.item_bytes).saturating_sub(index_bytes);
        let allowed = garbage.saturating_sub(limit / TOMBSTONE_DIVISOR).min(ALLOWANCE_BYTES);
        bytes - allowed + self.lfu.as_ref().map_or(0, |lfu| lfu.sketch.bytes())
    }

    /// Checks that a write fits into the limit, or into the headroom if `can_evict` returns true.
    pub(super) fn check_headroom(
        &self,
        needed_bytes: u64,
        max_bytes: u64,
        can_evict: impl FnOnce() -> bool,
    ) -> Result<(), Error> {
        let used_bytes = self.replica_charge(max_bytes);
        let bytes = used_bytes + needed_bytes;
        if bytes <= max_bytes || (bytes <= hard_limit(max_bytes) && can_evict()) {
            return Ok(());
        }
        Err(Error::OutOfMemory { used_bytes, max_bytes, needed_bytes })
    }
}
