//! A write, in the one form in which it travels and is kept.
//!
//! ```text
//!  +-----------+-----------+-----------+----------------+------------------+
//!  | key       | value     | timestamp | expiry  | node | key length       |
//!  |           |           | 8         | 6       | 2    | and flags, 4     |
//!  +-----------+-----------+-----------+----------------+------------------+
//!                          ^ root, 20 bytes: the end of the archive
//! ```
//!
//! [`Mutation`] borrows its bytes. [`encode`] archives it once, with rkyv, at the core that accepts
//! it; the same bytes are appended to a log, held by a sync log and sent to replicas. [`access`]
//! checks them and gives the mutation back, borrowing from the archive: nothing is copied.
//!
//! The archive carries no checksum: its container (a frame, a log record) does, and checks it
//! first. [`access`] is still safe on arbitrary bytes at any alignment.
//!
//! # Why the root has no pointers
//!
//! A key of 16 bytes with a value of 64 is a common record. Two relative pointers with their
//! lengths, aligned integers and optional fields took 56 bytes beside them; the length of the
//! archive and that of the key already say where both lie.

use std::rc::Rc;

use rkyv::Portable;
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor;
use rkyv::rend::unaligned::{u32_ule, u64_ule};
use rkyv::util::AlignedVec;

use crate::model::{NodeId, Timestamp, Version};
use crate::time::WallTime;

/// The type of a value. Stores and replicas keep it with the bytes, which only commands look into.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ValueType {
    /// Any bytes. Also the type of a record without a value.
    #[default]
    String = 0,
    /// Fields with values: see [`Fields`](crate::hash::Fields).
    Hash = 1,
    /// A value of another type, and behind it the answers of requests that must not be done twice: see
    /// [`receipts`](crate::receipts). Only stores and replicas meet it.
    WithReceipts = 2,
}

impl ValueType {
    /// The bits that every format has for the number of a type.
    pub const BITS: u32 = 3;

    /// The type with this number.
    #[inline]
    #[must_use]
    pub const fn of_number(number: u64) -> Option<Self> {
        match number {
            0 => Some(Self::String),
            1 => Some(Self::Hash),
            2 => Some(Self::WithReceipts),
            _ => None,
        }
    }

    /// Redis' name for it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::String => "string",
            Self::Hash => "hash",
            Self::WithReceipts => "receipts",
        }
    }
}

/// A key and its new value, or its deletion.
///
/// Applying a mutation is a merge: it wins only over an older [`Version`], so repeats and
/// reordering are harmless.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mutation<'a> {
    /// The key, any bytes.
    pub key: &'a [u8],
    /// The new value; `None` deletes (a tombstone).
    pub value: Option<&'a [u8]>,
    /// The type of the value; it is not kept without one.
    pub value_type: ValueType,
    /// Decides between this mutation and the record that a store has.
    pub version: Version,
    /// Time at which the value expires. An expiry without a value marks a record that has expired
    /// and whose value was freed; a tombstone has no expiry.
    pub expires_at: Option<WallTime>,
}

impl<'a> Mutation<'a> {
    /// A string that does not expire, or a deletion.
    #[inline]
    #[must_use]
    pub const fn new(key: &'a [u8], value: Option<&'a [u8]>, version: Version) -> Self {
        Self { key, value, value_type: ValueType::String, version, expires_at: None }
    }

    /// The same with this expiry.
    #[inline]
    #[must_use]
    pub const fn with_expiry(self, expires_at: Option<WallTime>) -> Self {
        Self { expires_at, ..self }
    }

    /// The same as clients see it.
    #[must_use]
    pub fn without_receipts(self) -> Self {
        let Some(bytes) = self.value else { return self };
        let (value_type, value, _) = crate::receipts::split(self.value_type, bytes);
        Self { value: Some(value), value_type, ..self }
    }

    /// The number of the value's type, for formats; 0 without a value.
    #[inline]
    #[must_use]
    pub const fn type_number(&self) -> u8 {
        if self.value.is_some() { self.value_type as u8 } else { 0 }
    }
}

/// The fixed part behind key and value. Integers are little-endian and need no alignment.
#[derive(Portable, CheckBytes)]
#[bytecheck(crate = rkyv::bytecheck)]
#[repr(C)]
struct Root {
    timestamp: u64_ule,
    /// Milliseconds in the lower 48 bits, zeros for none; the node above them.
    expiry_and_node: u64_ule,
    key_len_and_flags: u32_ule,
}

const ROOT_BYTES: usize = size_of::<Root>();
const KEY_LEN_BITS: u32 = 24;
const EXPIRY_BITS: u32 = 48;
/// A value is present; without it the mutation is a deletion.
const HAS_VALUE: u32 = 1 << 31;
/// An expiry is present, which may be zero.
const HAS_EXPIRY: u32 = 1 << 30;
/// The number of the value's type stands above the key's length.
const TYPE_MASK: u32 = ((1 << ValueType::BITS) - 1) << KEY_LEN_BITS;

const _: () = assert!(ROOT_BYTES == 20);
const _: () = assert!(align_of::<Root>() == 1);
const _: () = assert!(WallTime::MAX.as_millis() < 1 << EXPIRY_BITS);

/// Longest key that an archive can hold, in bytes. Stores and clients have tighter bounds.
pub const KEY_LEN_MAX: usize = (1 << KEY_LEN_BITS) - 1;

/// An archived mutation with shared ownership: encoded once, and copied only into a frame or a log.
pub type Archive = Rc<AlignedVec>;

/// A mutation without its final version: the coordinator that accepts it stamps one on, and another
/// for each retry.
///
/// A draft is an archive already: its value lies where it will be read from.
#[derive(Clone, Debug)]
pub struct Draft(Archive);

impl Draft {
    /// Archives a key with a string, or without one for its deletion.
    ///
    /// # Panics
    ///
    /// When the key is longer than [`KEY_LEN_MAX`].
    #[must_use]
    pub fn new(key: &[u8], value: Option<&[u8]>, expires_at: Option<WallTime>) -> Self {
        Self::from(Rc::new(encode(
            &Mutation::new(key, value, Version::ZERO).with_expiry(expires_at),
        )))
    }

    /// The mutation, with the version of the last stamp; [`Version::ZERO`] before the first.
    #[must_use]
    pub fn mutation(&self) -> Mutation<'_> {
        access(&self.0).expect("a local archive is valid")
    }

    /// Returns the archive with this version. An archive handed out with another version keeps it:
    /// the bytes are copied while it is still in use.
    #[must_use]
    pub fn stamp(&mut self, version: Version) -> Archive {
        if self.mutation().version == version {
            return Rc::clone(&self.0);
        }
        let bytes = Rc::make_mut(&mut self.0);
        let root = bytes.len() - ROOT_BYTES;
        bytes[root..root + 8].copy_from_slice(&version.timestamp.0.to_le_bytes());
        // The node stands above the expiry.
        bytes[root + 14..root + 16].copy_from_slice(&version.node.0.to_le_bytes());
        Rc::clone(&self.0)
    }
}

impl From<Archive> for Draft {
    /// Makes a draft that can get another version.
    fn from(archive: Archive) -> Self {
        Self(archive)
    }
}

/// The bytes are not an archived mutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not an archived mutation")]
pub struct AccessError;

/// Archives a mutation.
///
/// # Panics
///
/// When the key is longer than [`KEY_LEN_MAX`].
#[must_use]
pub fn encode(mutation: &Mutation<'_>) -> AlignedVec {
    let mut bytes = AlignedVec::with_capacity(encoded_bytes(payload_bytes(mutation)));
    encode_into(mutation, &mut bytes);
    bytes
}

/// Appends the archive of a mutation to `bytes`.
///
/// # Panics
///
/// As [`encode`].
pub fn encode_into<const ALIGNMENT: usize>(
    mutation: &Mutation<'_>,
    bytes: &mut AlignedVec<ALIGNMENT>,
) {
    let Mutation { key, value, version, expires_at, .. } = *mutation;
    assert!(key.len() <= KEY_LEN_MAX);
    let key_len = u32::try_from(key.len()).expect("a key's length has 24 bits");
    let flags = if value.is_some() { HAS_VALUE } else { 0 }
        | if expires_at.is_some() { HAS_EXPIRY } else { 0 }
        | u32::from(mutation.type_number()) << KEY_LEN_BITS;
    let expiry = expires_at.map_or(0, WallTime::as_millis);
    bytes.reserve(encoded_bytes(payload_bytes(mutation)));
    bytes.extend_from_slice(key);
    bytes.extend_from_slice(value.unwrap_or_default());
    bytes.extend_from_slice(&version.timestamp.0.to_le_bytes());
    bytes.extend_from_slice(&(expiry | u64::from(version.node.0) << EXPIRY_BITS).to_le_bytes());
    bytes.extend_from_slice(&(key_len | flags).to_le_bytes());
}

/// Bytes of key and value.
#[must_use]
pub const fn payload_bytes(mutation: &Mutation<'_>) -> usize {
    match mutation.value {
        Some(value) => mutation.key.len() + value.len(),
        None => mutation.key.len(),
    }
}

/// Size of the archive of a mutation with `payload_bytes` of key and value. The key comes first.
#[must_use]
pub const fn encoded_bytes(payload_bytes: usize) -> usize {
    payload_bytes + ROOT_BYTES
}

/// Reads an archived mutation in place.
///
/// # Errors
///
/// [`AccessError`] when the bytes are anything but a mutation's archive.
#[inline]
pub fn access(bytes: &[u8]) -> Result<Mutation<'_>, AccessError> {
    let root = rkyv::access::<Root, rancor::Error>(bytes).map_err(|_| AccessError)?;
    let payload = &bytes[..bytes.len() - ROOT_BYTES];
    let key_len_and_flags = root.key_len_and_flags.to_native();
    let key_len = key_len_and_flags & ((1 << KEY_LEN_BITS) - 1);
    let flags = key_len_and_flags & !((1 << KEY_LEN_BITS) - 1);
    let (key, value) = payload.split_at_checked(key_len as usize).ok_or(AccessError)?;
    let (has_value, has_expiry) = (flags & HAS_VALUE != 0, flags & HAS_EXPIRY != 0);
    let expiry_and_node = root.expiry_and_node.to_native();
    let expiry = expiry_and_node & ((1 << EXPIRY_BITS) - 1);
    // Each mutation has exactly one valid archive.
    let is_canonical = flags & !(HAS_VALUE | HAS_EXPIRY | TYPE_MASK) == 0
        && (has_value || value.is_empty() && flags & TYPE_MASK == 0)
        && (has_expiry || expiry == 0);
    if !is_canonical {
        return Err(AccessError);
    }
    let node = NodeId((expiry_and_node >> EXPIRY_BITS) as u16);
    let timestamp = Timestamp(root.timestamp.to_native());
    Ok(Mutation {
        key,
        value: has_value.then_some(value),
        value_type: ValueType::of_number(((flags & TYPE_MASK) >> KEY_LEN_BITS).into())
            .ok_or(AccessError)?,
        version: Version { timestamp, node },
        expires_at: has_expiry.then(|| WallTime::from_millis(expiry)),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn archive_gives_back_the_mutation(
            key: Vec<u8>, value: Option<Vec<u8>>, timestamp: u64, node: u16, is_hash: bool,
            expires_at in proptest::option::of(0_u64..1 << 48),
        ) {
            let mutation = Mutation {
                key: &key,
                value: value.as_deref(),
                value_type: if is_hash && value.is_some() { ValueType::Hash } else { ValueType::String },
                version: Version { timestamp: Timestamp(timestamp), node: NodeId(node) },
                expires_at: expires_at.map(WallTime::from_millis),
            };
            let bytes = encode(&mutation);
            prop_assert_eq!(bytes.len(), encoded_bytes(payload_bytes(&mutation)));
            prop_assert!(bytes.starts_with(&key));
            prop_assert_eq!(access(&bytes), Ok(mutation));
            // The archive may begin at any alignment.
            let shifted = [&[0], &bytes[..]].concat();
            prop_assert_eq!(access(&shifted[1..]), Ok(mutation));
        }

        /// A draft differs from try to try in nothing but its version.
        #[test]
        fn retried_draft_differs_only_in_version(
            key: Vec<u8>, value: Option<Vec<u8>>, tries: Vec<(u64, u16)>,
            expires_at in proptest::option::of(0_u64..1 << 48),
        ) {
            let expires_at = expires_at.map(WallTime::from_millis);
            let mut draft = Draft::new(&key, value.as_deref(), expires_at);
            let mut kept = Vec::new();
            for (timestamp, node) in tries {
                let version = Version { timestamp: Timestamp(timestamp), node: NodeId(node) };
                let mutation = Mutation::new(&key, value.as_deref(), version).with_expiry(expires_at);
                kept.push((draft.stamp(version), encode(&mutation)));
            }
            for (stamped, encoded) in kept {
                prop_assert_eq!(&stamped[..], &encoded[..]);
            }
        }

        /// Arbitrary bytes are refused or are the archive of what is read.
        #[test]
        fn arbitrary_bytes_are_refused_or_round_trip(bytes: Vec<u8>) {
            if let Ok(mutation) = access(&bytes) {
                prop_assert_eq!(&encode(&mutation)[..], &bytes[..]);
            }
        }

        #[test]
        fn damaged_archive_never_panics(at: usize, bit in 0..8) {
            let mutation = Mutation::new(b"key", Some(b"value"), Version::ZERO);
            let mut bytes = encode(&mutation);
            let at = at % bytes.len();
            bytes[at] ^= 1_u8 << bit;
            prop_assert_ne!(access(&bytes), Ok(mutation));
        }
    }
}
