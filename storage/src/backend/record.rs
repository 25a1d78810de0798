//! A record as a store shows it, and its change in place.

use gridkv_cluster::{Mutation, ValueType, Version, WallTime};

/// The record of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// The value.
    pub value: &'a [u8],
    /// Its type, as it was written.
    pub value_type: ValueType,
    /// The version of the mutation that wrote it.
    pub version: Version,
    /// Time at which the record expires.
    pub expires_at: Option<WallTime>,
}

impl<'a> Record<'a> {
    /// The record that a mutation leaves; `None` without a value.
    #[inline]
    #[must_use]
    pub fn of(mutation: &Mutation<'a>) -> Option<Self> {
        let Mutation { value_type, version, expires_at, .. } = *mutation;
        Some(Self { value: mutation.value?, value_type, version, expires_at })
    }

    /// The mutation that has written it.
    #[inline]
    #[must_use]
    pub const fn mutation(self, key: &'a [u8]) -> Mutation<'a> {
        let Self { value, value_type, version, expires_at } = self;
        Mutation { key, value: Some(value), value_type, version, expires_at }
    }
}

/// A change of a value where it lies: see [`Records::patch`](super::Records::patch).
#[derive(Clone, Copy)]
pub struct Patch<'a> {
    /// The new version, above all that the store has.
    pub version: Version,
    /// The new length of the value, in bytes.
    pub value_len: usize,
    /// Makes the new value. Its argument begins with the old one, and is as long as the longer of the two.
    pub apply: &'a dyn Fn(&mut [u8]),
}

impl std::fmt::Debug for Patch<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Patch").field("version", &self.version).finish_non_exhaustive()
    }
}
