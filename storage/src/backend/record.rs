//! The borrowed view of a stored record, and in-place updates.

use std::ops::Range;

use gridkv_cluster::model::edits::Edits;
use gridkv_cluster::{Mutation, Token, ValueType, Version, WallTime};

use super::Records;

/// From this length on, in bytes, passing a value by reference is cheaper than copying it.
pub const SHARED_VALUE_BYTES_MIN: usize = 32 << 10;

/// The record of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// The value.
    pub value: &'a [u8],
    /// Type of the value, as written.
    pub value_type: ValueType,
    /// Version of the mutation that wrote the record.
    pub version: Version,
    /// Time at which the record expires.
    pub expires_at: Option<WallTime>,
}

impl<'a> Record<'a> {
    /// Returns the record that a mutation produces, or `None` if the mutation has no value.
    #[inline]
    #[must_use]
    pub fn from_mutation(mutation: &Mutation<'a>) -> Option<Self> {
        let Mutation { value_type, version, expires_at, .. } = *mutation;
        Some(Self { value: mutation.value?, value_type, version, expires_at })
    }

    /// Returns the mutation that wrote this record.
    #[inline]
    #[must_use]
    pub const fn mutation(self, key: &'a [u8]) -> Mutation<'a> {
        let Self { value, value_type, version, expires_at } = self;
        Mutation { key, value: Some(value), value_type, version, expires_at }
    }
}

/// A key visited by a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    /// Token of the key.
    pub token: Token,
    /// The key.
    pub key: &'a [u8],
    /// Version of the key's record.
    pub version: Version,
    /// Time at which the record expires.
    pub expires_at: Option<WallTime>,
    /// Bytes of the key and the value. May lag behind changes that have yet to be logged in full.
    pub payload_bytes: u64,
}

/// An in-place update of a value. See [`Records::patch`].
#[derive(Clone, Copy)]
pub struct Patch<'a> {
    /// The new version, which must be higher than every version in the store.
    pub version: Version,
    /// The new length of the value, in bytes.
    pub value_len: usize,
    /// The new expiry.
    pub expires_at: Option<WallTime>,
    /// The ranges of the new value that may differ from the old one, which counts as padded with
    /// zeros. They are sorted by their starts.
    pub changed: &'a [Range<usize>],
    /// Produces the new value in place. The slice starts with the old value, and its length is the
    /// larger of the old and new lengths.
    pub apply: &'a dyn Fn(&mut [u8]),
}

impl std::fmt::Debug for Patch<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Patch").field("version", &self.version).finish_non_exhaustive()
    }
}

/// The changes of [lent](Records::lend) records in one batch.
#[derive(Clone, Copy, Debug, Default)]
pub struct LentEdits<'a> {
    /// Their new version, which is below the others of the batch and above every version in the store.
    pub version: Version,
    /// At most one for each record.
    pub records: &'a [LentEdit<'a>],
}

/// The change of one lent record.
#[derive(Clone, Copy, Debug)]
pub struct LentEdit<'a> {
    /// The token under which it was lent.
    pub token: Token,
    /// Their base is the lent value.
    pub edits: &'a Edits,
    /// The length of the new value, in bytes.
    pub len: usize,
}

/// The result of applying a mutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applied {
    /// The mutation was newer than the stored record and was applied.
    Won {
        /// True if it replaced a live value.
        replaced: bool,
    },
    /// The store already has this version or a newer one. Nothing changed.
    Superseded,
}

/// Applies the mutations of an admitted batch one by one.
pub(crate) fn apply_admitted<S: Records + ?Sized>(
    store: &mut S,
    mutations: &[(Token, Mutation<'_>)],
    now: WallTime,
) {
    for (token, mutation) in mutations {
        let applied = store.apply(*token, mutation, now);
        let has_won = matches!(applied, Ok(Applied::Won { .. }));
        assert!(has_won, "an admitted write must be applied: {applied:?}");
    }
}
