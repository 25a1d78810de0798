//! The flushes that a topology records: the last `FLUSHALL`, and each database's last `FLUSHDB` since.
//!
//! # Invariants
//!
//! - Each flush has a higher version than all earlier ones, of any database.
//! - Without a `FLUSHDB`, the encoding is that of protocol 26: zeroed padding, which is now the tag of
//!   the enum, and then the timestamp and the node of the `FLUSHALL`.

#![allow(missing_docs, reason = "rkyv generates undocumented items")]

use rkyv::{Archive, Deserialize, Serialize};

use super::{Change, Topology};
use crate::model::cutoffs::Cutoffs;
use crate::model::token::Slot;
use crate::model::token::database::{Database, DatabaseZero};
use crate::model::{NodeId, Timestamp, Version};

/// The slots that pause for the vote on a flush: all, or those of some databases that have one slot each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlushScope(pub(super) u16);

impl FlushScope {
    /// No slot.
    pub const NONE: Self = Self(0);
    /// Every slot.
    pub const ALL: Self = Self(u16::MAX);

    /// Returns the slots whose records `change` flushes.
    pub(crate) fn of(change: &Change, base: &Topology) -> Self {
        let is_single = DatabaseZero::of_secret(&base.token_secret) == DatabaseZero::Single;
        match *change {
            Change::FlushDatabase { database, .. } if database > 0 || is_single => {
                Self(1_u16.unbounded_shl(database.into()))
            }
            _ if change.is_flush() => Self::ALL,
            _ => Self::NONE,
        }
    }

    /// Returns the slots that are in either scope.
    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub(super) fn covers(self, other: Self) -> bool {
        self.union(other) == self
    }

    /// Returns true if the scope includes `slot`. Takes linear time in the number of its databases.
    #[inline]
    pub fn contains(self, slot: Slot) -> bool {
        self != Self::NONE && (self == Self::ALL || self.database_slots().any(|it| it == slot))
    }

    pub(super) fn database_slots(self) -> impl Iterator<Item = Slot> {
        let databases = Database::all().filter(move |it| self.0 & (1 << it.number()) != 0);
        databases.map(|it| DatabaseZero::Single.slot(it.prefix()))
    }
}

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
    use crate::topology::tests::topology;

    #[test]
    fn flushall_keeps_the_encoding_of_protocol_26() {
        let change = Change::Flush { timestamp: 0x0102_0304_0506_0708, node: 0x0a0b };
        let bytes = topology(1, 1).with(&change).encode();
        let root = &bytes[bytes.len() - 112..];
        assert_eq!(root[44..60], [0, 0, 0, 0, 8, 7, 6, 5, 4, 3, 2, 1, 0x0b, 0x0a, 0, 0]);
    }

    #[test]
    fn flush_renews_only_the_slots_of_its_database() {
        for placement in [DatabaseZero::Sharded, DatabaseZero::Single] {
            let before = Topology { token_secret: placement.secret([7; 16]), ..topology(5, 3) };
            let token_key = crate::TokenKey::new(before.token_secret);
            for database in Database::all() {
                let change = Change::FlushDatabase { timestamp: 7, database: database.number() };
                let (after, scope) = (before.with(&change), FlushScope::of(&change, &before));
                for slot in Slot::all() {
                    let is_flushed = token_key.database_slot(database).is_none_or(|it| it == slot);
                    let run = after.slots.partition_point(|it| it.last < slot.number());
                    assert_eq!(after.slots[run].epoch == after.epoch, is_flushed, "{change:?}");
                    assert_eq!(scope.contains(slot), is_flushed, "{change:?}");
                }
                assert!(after.has_same_replicas(&before));
            }
        }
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
