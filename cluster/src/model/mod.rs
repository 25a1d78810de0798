//! The types that all protocols share. This file has node identities, timestamps and versions.
//!
//! - [`token`]: key placement with slots, tokens and shard ranges
//! - [`mutation`]: the form in which a write is sent and stored
//! - [`archive`]: the form in which messages are sent
//! - [`cutoffs`]: the effect of `FLUSHDB`
//! - [`delta`]: the difference between two versions of a value
//! - [`edits`]: that difference, tracked while the value is edited
//! - [`time`]: instants and wall times, which callers pass in
//! - [`hlc`]: the hybrid logical clock, the source of versions
//! - [`digest`]: summaries of token ranges
//! - [`endpoint`]: the addresses that members announce to clients

pub mod archive;
pub mod cutoffs;
pub mod delta;
pub mod digest;
pub mod edits;
pub mod endpoint;
pub mod field_expiries;
pub mod hlc;
pub mod mutation;
pub mod time;
pub mod token;

use std::fmt;
use std::time::Duration;

use rkyv::{Archive, Deserialize, Serialize};

use self::time::WallTime;

/// A node's number in the topology. It breaks ties between versions with the same timestamp.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u16);

/// Identity of a node for the lifetime of its data directory: the xxh3-64 hash of its public key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberId(pub u64);

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A reading of a [hybrid logical clock](crate::model::hlc): 48 bits of wall time in milliseconds, and 16
/// bits that hold the fraction of the millisecond and serve as the logical counter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// Lower than every clock reading.
    pub const ZERO: Self = Self(0);
    /// Number of bits below the milliseconds.
    pub(crate) const FRACTION_BITS: u32 = 16;
    const FRACTION_MASK: u64 = (1 << Self::FRACTION_BITS) - 1;

    /// Returns the first timestamp of a millisecond.
    #[must_use]
    pub const fn from_wall(wall: WallTime) -> Self {
        Self(wall.as_millis() << Self::FRACTION_BITS)
    }

    /// Returns the last timestamp of a millisecond.
    #[must_use]
    pub const fn last_of(wall: WallTime) -> Self {
        Self(Self::from_wall(wall).0 | Self::FRACTION_MASK)
    }

    pub(crate) fn saturating_add(self, duration: Duration) -> Self {
        let units = (duration.as_nanos() << Self::FRACTION_BITS) / 1_000_000;
        Self(self.0.saturating_add(u64::try_from(units).unwrap_or(u64::MAX)))
    }

    /// Returns the wall time of the timestamp.
    #[must_use]
    pub const fn wall(self) -> WallTime {
        WallTime::from_millis(self.0 >> Self::FRACTION_BITS)
    }
}

/// Orders the writes to a key across all nodes. The higher version wins.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Archive,
    Serialize,
    Deserialize,
)]
pub struct Version {
    /// Time at which the write was accepted.
    pub timestamp: Timestamp,
    /// Node that accepted the write.
    pub node: NodeId,
}

impl Version {
    /// Older than every write.
    pub const ZERO: Self = Self { timestamp: Timestamp::ZERO, node: NodeId(0) };
    /// The highest possible version.
    pub const MAX: Self = Self { timestamp: Timestamp(u64::MAX), node: NodeId(u16::MAX) };

    /// Returns true if a slot leader wrote the record. Leaders issue odd timestamps, and plain writes
    /// have even ones.
    pub const fn is_from_leader(self) -> bool {
        self.timestamp.0 & 1 == 1
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fraction = self.timestamp.0 & Timestamp::FRACTION_MASK;
        write!(f, "{}+{fraction}@{}", self.timestamp.wall(), self.node.0)
    }
}
