//! The effect of `FLUSHDB` on records.
//!
//! A flush of a database is a tombstone for each of its keys. All these tombstones have one version, whose
//! timestamp is the *cutoff* of the database. No write has that version: the writes of a cluster have a
//! node number above 0, and a standalone shard takes its cutoff from the clock of its writes.
//!
//! [Hidden records](super::token::hidden) belong to no database. The pages of a flushed collection are
//! freed like those of a deleted one.

#![allow(missing_docs, reason = "rkyv generates undocumented items")]

use rkyv::{Archive, Deserialize, Serialize};

use super::token::database::Database;
use super::token::hidden::is_hidden;
use super::{NodeId, Timestamp, Version};

/// The cutoff of each database. It is zero for one that has not been flushed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Cutoffs([u64; Database::COUNT]);

impl Cutoffs {
    /// No database has been flushed.
    pub const NONE: Self = Self([0; _]);

    /// Returns the version of the tombstones of a database, or [`Version::ZERO`] if it has none.
    #[inline]
    #[must_use]
    pub const fn of(&self, database: Database) -> Version {
        Version { timestamp: Timestamp(self.0[database.index()]), node: NodeId(0) }
    }

    /// Returns the version of the tombstone that replaces the record of `key` with this version, if any.
    #[inline]
    #[must_use]
    pub fn tombstone(&self, key: &[u8], version: Version) -> Option<Version> {
        Some(self.of(Database::of(key))).filter(|it| version < *it && !is_hidden(key))
    }

    /// Records a flush, unless the database has had a later one.
    pub fn raise(&mut self, database: Database, cutoff: Timestamp) {
        let current = &mut self.0[database.index()];
        *current = cutoff.0.max(*current);
    }

    /// Iterates over the databases that have been flushed, with their cutoffs.
    pub fn iter(&self) -> impl Iterator<Item = (Database, Timestamp)> + use<> {
        Database::all().zip(self.0.map(Timestamp)).filter(|(_, cutoff)| *cutoff > Timestamp::ZERO)
    }

    /// Returns true if no database has been flushed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::NONE
    }
}

/// Keeps the latest cutoff of each database.
impl FromIterator<(Database, Timestamp)> for Cutoffs {
    fn from_iter<I: IntoIterator<Item = (Database, Timestamp)>>(flushes: I) -> Self {
        let mut cutoffs = Self::NONE;
        for (database, cutoff) in flushes {
            cutoffs.raise(database, cutoff);
        }
        cutoffs
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Slot;
    use crate::model::token::hidden;

    #[test]
    fn cutoff_covers_older_keys_of_its_database() {
        let [zero, one, two] = [0, 1, 2].map(|it| Database::new(it).unwrap());
        let flushes = [(zero, 10), (one, 20), (one, 4)];
        let cutoffs: Cutoffs = flushes.into_iter().map(|(it, at)| (it, Timestamp(at))).collect();
        let is_covered = |key: &[u8], timestamp| {
            let version = Version { timestamp: Timestamp(timestamp), node: NodeId(3) };
            cutoffs.tombstone(key, version).is_some()
        };
        assert!(is_covered(b"k", 9) && !is_covered(b"k", 10));
        assert!(is_covered(&one.key(b"k"), 19) && !is_covered(&one.key(b"k"), 20));
        assert!(!is_covered(&two.key(b"k"), 1));
        assert!(!is_covered(&hidden::key(Slot::new(7).unwrap(), b"page"), 1));
    }
}
