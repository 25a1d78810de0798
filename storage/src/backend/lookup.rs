//! The results of looking up a key.

use gridkv_cluster::{Mutation, Version, WallTime};

use super::Record;

/// The result of a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup<'a> {
    /// The key has a live value.
    Found(Record<'a>),
    /// The key has no value: never written, deleted or expired.
    Absent,
    /// The key has a live value on disk; [`load`](super::Records::load) reads it.
    OnDisk,
    /// It is unknown whether the key has a value until [`load`](super::Records::load) reads from disk.
    Unknown,
}

/// The last accepted record of a key, including tombstones: the state that replicas compare.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Accepted<'a> {
    /// No record: the key was never written, or its record was purged. See [`floor`](super::Replicable::floor).
    Nothing,
    /// A value as it was accepted. Its expiry may have passed.
    Value(Record<'a>),
    /// A tombstone with this version.
    Deleted(Version),
    /// The version and expiry of an expired record whose value has been freed.
    Expired(Version, WallTime),
    /// A value of this version on disk; [`load`](super::Records::load) reads it.
    OnDisk(Version),
    /// A disk read is needed to determine the state; [`load`](super::Records::load) performs it.
    Unknown,
}

impl<'a> Accepted<'a> {
    /// Returns the record of `key`, including a tombstone or an expired record.
    ///
    /// # Errors
    ///
    /// [`OnDisk`] if it must be read from disk first.
    #[inline]
    pub fn record(self, key: &'a [u8]) -> Result<Option<Mutation<'a>>, OnDisk> {
        let (version, expires_at) = match self {
            Self::Nothing => return Ok(None),
            Self::Value(record) => return Ok(Some(record.mutation(key))),
            Self::Deleted(version) => (version, None),
            Self::Expired(version, expires_at) => (version, Some(expires_at)),
            Self::OnDisk(_) | Self::Unknown => return Err(OnDisk),
        };
        Ok(Some(Mutation::new(key, None, version).with_expiry(expires_at)))
    }

    /// Returns the accepted version, or [`Version::ZERO`] if the key has no record.
    ///
    /// # Errors
    ///
    /// [`OnDisk`] if the version must be read from disk first.
    pub const fn version(&self) -> Result<Version, OnDisk> {
        match self {
            Self::Nothing => Ok(Version::ZERO),
            Self::Value(record) => Ok(record.version),
            Self::Deleted(version) | Self::Expired(version, _) | Self::OnDisk(version) => {
                Ok(*version)
            }
            Self::Unknown => Err(OnDisk),
        }
    }
}

/// Indicates that the requested data must be read from disk first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OnDisk;

impl<'a> Lookup<'a> {
    /// Returns the record, or `None` if the key has no value.
    ///
    /// # Errors
    ///
    /// [`OnDisk`] if the record must be read from disk first.
    #[inline]
    pub const fn record(self) -> Result<Option<Record<'a>>, OnDisk> {
        match self {
            Self::Found(record) => Ok(Some(record)),
            Self::Absent => Ok(None),
            Self::OnDisk | Self::Unknown => Err(OnDisk),
        }
    }
}
