//! Decides how many scheduled snapshots a node gives up for disk space.
//!
//! A node keeps some *headroom* free for its small files, and for file systems on which an
//! overwrite needs space. It gives up snapshots for the headroom only if that restores it. When a
//! write-ahead log has run out of space, even a snapshot that frees nothing is given up, because
//! compaction cannot reuse the segments that it shares.

/// The headroom is this fraction of the disk, and at most [`HEADROOM_BYTES_MAX`].
const HEADROOM_DIVISOR: u64 = 10;
const HEADROOM_BYTES_MAX: u64 = 1 << 30;

/// The need for space on the disk of a data directory.
#[derive(Clone, Copy, Debug)]
pub(super) struct DiskPressure {
    pub(super) free_bytes: u64,
    pub(super) total_bytes: u64,
    /// True if a write-ahead log has run out of space. A quota can cause this on an empty disk.
    pub(super) has_shortage: bool,
}

impl DiskPressure {
    /// Returns the number of bytes that should be freed.
    pub(super) fn missing_bytes(self) -> u64 {
        let headroom = (self.total_bytes / HEADROOM_DIVISOR).min(HEADROOM_BYTES_MAX);
        headroom.saturating_sub(self.free_bytes).max(self.has_shortage.into())
    }

    /// Returns how many snapshots to remove, given the bytes that each frees, oldest first.
    pub(super) fn removal_count(self, freed_bytes: &[u64]) -> usize {
        let count_for = |wanted: u64| {
            (0..=freed_bytes.len())
                .find(|count| freed_bytes[..*count].iter().sum::<u64>() >= wanted)
        };
        match count_for(self.missing_bytes()) {
            Some(count) => count,
            // The log reports another shortage if this is not enough.
            None if self.has_shortage => freed_bytes.len().div_ceil(2),
            None => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_are_removed_only_for_a_benefit() {
        for (free_bytes, has_shortage, freed_bytes, count) in [
            (100, false, &[50, 50, 50][..], 0),
            (99, false, &[50, 50, 50], 1),
            (40, false, &[0, 60, 50], 2),
            (40, false, &[10, 10, 10], 0),
            (40, true, &[10, 10, 10], 2),
            (500, true, &[10, 10, 10], 1),
            (0, true, &[0], 1),
            (0, true, &[], 0),
        ] {
            let pressure = DiskPressure { free_bytes, total_bytes: 1_000, has_shortage };
            assert_eq!(pressure.removal_count(freed_bytes), count, "{pressure:?} {freed_bytes:?}");
        }
    }
}
