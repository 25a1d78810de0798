//! The flushes that a topology records: the last `FLUSHALL`, and each database's last `FLUSHDB` since.
//!
//! # Invariants
//!
//! - Each flush has a higher version than all earlier ones, of any database.
//! - Without a `FLUSHDB`, the encoding is that of protocol 26: zeroed padding, which is now the tag of
//!   the enum, and then the timestamp and the node of the `FLUSHALL`.

#![allow(missing_docs, reason = "rkyv generates undocumented items")]

use rkyv::{Archive, Deserialize, Serialize};

use crate::model::cutoffs::Cutoffs;
use crate::model::token::database::Database;
use crate::model::{NodeId, Timestamp, Version};

/// The versions below which records have been flushed.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Flushes(Encoding);

#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
enum Encoding {
    All(PackedVersion),
    Databases(Box<(PackedVersion, Cutoffs)>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
struct PackedVersion {
    /// The low half comes first. As one integer, the timestamp would be aligned differently.
    timestamp: [u32; 2],
    node: u16,
}

impl PackedVersion {
    const fn new(Version { timestamp, node }: Version) -> Self {
        Self { timestamp: [timestamp.0 as u32, (timestamp.0 >> 32) as u32], node: node.0 }
    }

    fn unpack(self) -> Version {
        let [low, high] = self.timestamp.map(u64::from);
        Version { timestamp: Timestamp(high << 32 | low), node: NodeId(self.node) }
    }
}

impl Default for Flushes {
    fn default() -> Self {
        Self::of_all(Version::ZERO)
    }
}

impl Flushes {
    /// Returns the state after a `FLUSHALL` with this version.
    pub(super) const fn of_all(version: Version) -> Self {
        Self(Encoding::All(PackedVersion::new(version)))
    }

    /// Returns the state after a further `FLUSHDB`.
    pub(super) fn with_database(&self, database: Database, cutoff: Timestamp) -> Self {
        let mut databases = self.databases();
        databases.raise(database, cutoff);
        Self(Encoding::Databases(Box::new((PackedVersion::new(self.all()), databases))))
    }

    /// Returns the version up to which all records were flushed.
    pub fn all(&self) -> Version {
        match &self.0 {
            Encoding::All(version) => version.unpack(),
            Encoding::Databases(both) => both.0.unpack(),
        }
    }

    /// Returns the cutoffs of the databases that were flushed after [`Flushes::all`].
    pub fn databases(&self) -> Cutoffs {
        match &self.0 {
            Encoding::All(_) => Cutoffs::NONE,
            Encoding::Databases(both) => both.1,
        }
    }

    /// Returns the version of the last flush of either kind. New writes must be above it.
    pub fn latest(&self) -> Version {
        let databases = self.databases();
        Database::all().map(|it| databases.of(it)).fold(self.all(), Version::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::Change;
    use crate::topology::tests::topology;

    #[test]
    fn flushall_keeps_the_encoding_of_protocol_26() {
        let change = Change::Flush { timestamp: 0x0102_0304_0506_0708, node: 0x0a0b };
        let bytes = topology(1, 1).with(&change).encode();
        let root = &bytes[bytes.len() - 112..];
        assert_eq!(root[44..60], [0, 0, 0, 0, 8, 7, 6, 5, 4, 3, 2, 1, 0x0b, 0x0a, 0, 0]);
    }

    #[test]
    fn flushall_supersedes_the_flushes_of_databases() {
        let flush = |timestamp, database| Change::FlushDatabase { timestamp, database };
        let before = topology(1, 1).with(&flush(7, 2)).with(&flush(10, 0));
        let cutoffs: Vec<_> =
            before.flushes.databases().iter().map(|(it, at)| (it.number(), at.0)).collect();
        assert_eq!((cutoffs, before.flushes.all()), (vec![(0, 10), (2, 8)], Version::ZERO));
        assert_eq!(before.apply(&flush(10, 5)), Ok(None));
        let after = before.with(&Change::Flush { timestamp: 11, node: 1 }).flushes;
        assert_eq!((after.databases(), after.latest()), (Cutoffs::NONE, after.all()));
    }
}
