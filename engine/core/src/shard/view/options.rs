//! The options and results of writes.

use std::time::Duration;

use gridkv_cluster::{ValueType, Version, WallTime};
use gridkv_storage::{Durability, Record};

/// When a value expires.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Expiry {
    /// The value never expires.
    #[default]
    Never,
    /// The value keeps the expiry of the value that it replaces.
    Keep,
    /// The value expires this long after the write, in whole milliseconds.
    After(Duration),
    /// The value expires at this time.
    At(WallTime),
}

impl Expiry {
    /// Returns the expiry time of a value that is written at `now`, given that of the old value.
    #[inline]
    pub(crate) fn resolve(self, now: WallTime, previous: Option<WallTime>) -> Option<WallTime> {
        match self {
            Self::Never => None,
            Self::Keep => previous,
            Self::After(duration) => Some(now + duration),
            Self::At(time) => Some(time),
        }
    }
}

/// The condition under which a value is written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Condition {
    /// The value is written unconditionally.
    #[default]
    Always,
    /// The key has no value.
    Absent,
    /// The key has a value.
    Present,
    /// The key has this value.
    Equals(Vec<u8>),
    /// The key's value has this version ([`Versioned::version`]). Use this for compare-and-set.
    Version(Version),
}

impl Condition {
    /// For [`Condition::Equals`], `current` must be a whole string.
    pub(crate) fn is_met_by(&self, current: Option<Record<'_>>) -> bool {
        match self {
            Self::Always => true,
            Self::Absent => current.is_none(),
            Self::Present => current.is_some(),
            Self::Equals(value) => current.is_some_and(|record| record.value == value),
            Self::Version(version) => current.is_some_and(|record| record.version == *version),
        }
    }
}

/// Options for one write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SetOptions {
    /// When the value expires.
    pub expiry: Expiry,
    /// The condition for the write.
    pub condition: Condition,
    /// The durability of this write, or `None` for the node's `durability` setting. Has no effect
    /// in a store without a write-ahead log.
    pub durability: Option<Durability>,
}

impl SetOptions {
    /// Sets the expiry. By default the value never expires.
    #[must_use]
    pub fn with_expiry(self, expiry: Expiry) -> Self {
        Self { expiry, ..self }
    }

    /// Sets the condition for the write. By default the write is unconditional.
    #[must_use]
    pub fn with_condition(self, condition: Condition) -> Self {
        Self { condition, ..self }
    }

    /// Sets the durability of this write.
    #[must_use]
    pub fn with_durability(self, durability: Durability) -> Self {
        Self { durability: Some(durability), ..self }
    }
}

/// The outcome of a conditional write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetOutcome {
    /// The value was written with this version.
    Written(Version),
    /// The condition did not hold, and the key is unchanged.
    ConditionFailed,
}

/// A value with its version, for a compare-and-set.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Versioned {
    /// The value.
    pub value: Vec<u8>,
    /// The version of the write that produced the value.
    pub version: Version,
    /// When the value expires.
    pub expires_at: Option<WallTime>,
    /// The type of the value. For drivers, which also transfer hashes.
    #[doc(hidden)]
    pub value_type: ValueType,
}

impl Versioned {
    /// Creates a string value with its version and expiry.
    #[must_use]
    pub const fn new(value: Vec<u8>, version: Version, expires_at: Option<WallTime>) -> Self {
        Self { value, version, expires_at, value_type: ValueType::String }
    }
}

impl From<Record<'_>> for Versioned {
    fn from(Record { value, value_type, version, expires_at }: Record<'_>) -> Self {
        Self { value: value.to_vec(), version, expires_at, value_type }
    }
}
