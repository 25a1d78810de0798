//! The serialized form of a write, used both on the wire and on disk.
//!
//! ```text
//!  +-----------+-----------+-----------+----------------+------------------+
//!  | key       | value     | timestamp | expiry  | node | key length       |
//!  |           |           | 8         | 6       | 2    | and flags, 4     |
//!  +-----------+-----------+-----------+----------------+------------------+
//!                          ^ root, 20 bytes: the end of the archive
//! ```
//!
//! A [`Mutation`] borrows its bytes. [`encode`] serializes it once, as an rkyv archive, on the core
//! that accepts the write. These bytes are held in the sync log and sent to replicas, and the
//! write-ahead log uses the same encoding. [`access`] validates them and returns a mutation that
//! borrows from the archive without copying.
//!
//! The archive has no checksum of its own; its container (a frame or a log record) has one and
//! verifies it first. [`access`] is nevertheless safe on arbitrary bytes at any alignment.
//!
//! # Why the root has no pointers
//!
//! A typical record has a 16-byte key and a 64-byte value. Two relative pointers with lengths,
//! aligned integers and optional fields would add 56 bytes. The archive length and the key length
//! already locate both parts.

use std::cell::RefCell;
use std::mem::offset_of;
use std::rc::Rc;

use rkyv::bytecheck::CheckBytes;
use rkyv::rend::unaligned::{u32_ule, u64_ule};
use rkyv::util::AlignedVec;
use rkyv::{Portable, rancor};

use crate::model::time::WallTime;
use crate::model::{NodeId, Timestamp, Version};

/// The type of a value. Stores and replicas treat the value as opaque bytes; only commands
/// interpret it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ValueType {
    /// Arbitrary bytes. Also the type of a record without a value.
    #[default]
    String = 0,
    /// A map of fields to values. Stores read only its [expiries](super::field_expiries).
    Hash = 1,
    /// A value of another type with a trailer. Only release 0.2.0 wrote it, for `GRIDKV ONCE`.
    Legacy = 2,
    /// The root of a list, set, sorted set, stream, large hash or string in pages, or one of its hidden
    /// records.
    Collection = 3,
}

impl ValueType {
    /// Number of bits that every format reserves for the type number.
    pub const BITS: u32 = 3;

    /// Returns the type with this number.
    #[inline]
    #[must_use]
    pub const fn of_number(number: u64) -> Option<Self> {
        match number {
            0 => Some(Self::String),
            1 => Some(Self::Hash),
            2 => Some(Self::Legacy),
            3 => Some(Self::Collection),
            _ => None,
        }
    }

    /// Returns the type and value within the bytes of a [`ValueType::Legacy`] record. Malformed
    /// bytes are read as a string.
    ///
    /// ```text
    ///  | value | ignored bytes | their length, 4, little-endian | type of the value, 1 |
    /// ```
    #[cold]
    #[must_use]
    pub fn decode_legacy(bytes: &[u8]) -> (Self, &[u8]) {
        let parse = || {
            let (number, rest) = bytes.split_last()?;
            let value_type = Self::of_number((*number).into()).filter(|it| *it != Self::Legacy)?;
            let (rest, len) = rest.split_last_chunk()?;
            Some((value_type, &rest[..rest.len().checked_sub(u32::from_le_bytes(*len) as usize)?]))
        };
        parse().unwrap_or((Self::String, bytes))
    }

    /// Returns the Redis name of the type.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::String => "string",
            Self::Hash => "hash",
            Self::Legacy => "legacy",
            Self::Collection => "collection",
        }
    }
}

/// A key with its new value, or its deletion.
///
/// Applying a mutation is a merge: it replaces only an older [`Version`], so duplicates and
/// reordering are harmless.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Mutation<'a> {
    /// The key, which may contain any bytes.
    pub key: &'a [u8],
    /// The new value; `None` for a tombstone.
    pub value: Option<&'a [u8]>,
    /// The type of the value. Not stored if the value is absent.
    pub value_type: ValueType,
    /// Determines whether this mutation replaces the stored record.
    pub version: Version,
    /// Time at which the value expires. An expiry without a value marks a record that has expired
    /// and whose value was freed; a tombstone has no expiry.
    pub expires_at: Option<WallTime>,
}

impl std::fmt::Debug for Mutation<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "\"{}\" at {}", self.key.escape_ascii(), self.version)?;
        if let Some(value) = self.value {
            let start = value[..value.len().min(64)].escape_ascii();
            write!(f, ": {:?} \"{start}\" of {} bytes", self.value_type, value.len())?;
        }
        self.expires_at.map_or(Ok(()), |at| write!(f, " until {at}"))
    }
}

impl<'a> Mutation<'a> {
    /// Creates a string without an expiry, or a tombstone if `value` is `None`.
    #[inline]
    #[must_use]
    pub const fn new(key: &'a [u8], value: Option<&'a [u8]>, version: Version) -> Self {
        Self { key, value, value_type: ValueType::String, version, expires_at: None }
    }

    /// Returns the mutation with its expiry replaced.
    #[inline]
    #[must_use]
    pub const fn with_expiry(self, expires_at: Option<WallTime>) -> Self {
        Self { expires_at, ..self }
    }

    /// Returns the mutation as clients see it, with a [`ValueType::Legacy`] value decoded.
    #[inline]
    #[must_use]
    pub fn decoded(self) -> Self {
        let (ValueType::Legacy, Some(bytes)) = (self.value_type, self.value) else { return self };
        let (value_type, value) = ValueType::decode_legacy(bytes);
        Self { value: Some(value), value_type, ..self }
    }

    /// Returns the type number used in serialized formats; 0 without a value.
    #[inline]
    #[must_use]
    pub const fn type_number(&self) -> u8 {
        if self.value.is_some() { self.value_type as u8 } else { 0 }
    }
}

/// The fixed-size trailer after the key and value. Integers are little-endian and unaligned.
#[derive(Portable, CheckBytes)]
#[bytecheck(crate = rkyv::bytecheck)]
#[repr(C)]
struct Root {
    timestamp: u64_ule,
    /// The expiry in milliseconds (zero for none) in the low 48 bits, and the node in the high 16.
    expiry_and_node: u64_ule,
    key_len_and_flags: u32_ule,
}

const ROOT_BYTES: usize = size_of::<Root>();
const KEY_LEN_BITS: u32 = 24;
const KEY_LEN_MASK: u32 = (1 << KEY_LEN_BITS) - 1;
const EXPIRY_BITS: u32 = 48;
/// Offset of the node in the root: the two bytes above the expiry.
const NODE_OFFSET: usize = offset_of!(Root, expiry_and_node) + EXPIRY_BITS as usize / 8;
/// Set if a value is present. Otherwise the mutation is a deletion.
const HAS_VALUE: u32 = 1 << 31;
/// Set if an expiry is present, even if it is zero.
const HAS_EXPIRY: u32 = 1 << 30;
/// The type number occupies the bits above the key length.
const TYPE_MASK: u32 = ((1 << ValueType::BITS) - 1) << KEY_LEN_BITS;

const _: () = assert!(ROOT_BYTES == 20);
const _: () = assert!(align_of::<Root>() == 1);
const _: () = assert!(WallTime::MAX.as_millis() < 1 << EXPIRY_BITS);

/// Maximum key length in an archive, in bytes. Stores and clients have lower limits.
pub const KEY_LEN_MAX: usize = KEY_LEN_MASK as usize;

/// A reference-counted serialized mutation. It is encoded once and copied only into a frame or a
/// log.
pub type Archive = Rc<AlignedVec>;

/// Limits on the number of archives that a thread keeps for reuse, and on the capacity of each.
const SPARE_COUNT_MAX: usize = 2_048;
const SPARE_BYTES_MAX: usize = 512;

thread_local! {
/// Unshared archives. Like the allocator's cache, they have no effect on behavior.
static SPARE: RefCell<Vec<Archive>> = const { RefCell::new(Vec::new()) };
}

/// Like [`encode`], but reuses a [recycled](recycle) archive if the mutation is small.
#[must_use]
pub fn archive(mutation: &Mutation<'_>) -> Archive {
    if encoded_bytes(payload_bytes(mutation)) <= SPARE_BYTES_MAX
        && let Some(mut archive) = SPARE.with_borrow_mut(Vec::pop)
    {
        let bytes = Rc::get_mut(&mut archive).expect("a spare archive is not shared");
        bytes.clear();
        encode_into(mutation, bytes);
        return archive;
    }
    Rc::new(encode(mutation))
}

/// Drops a reference to an archive. If it was the last one, [`archive`] may reuse the memory.
#[inline]
pub fn recycle(mut archive: Archive) {
    if Rc::get_mut(&mut archive).is_some_and(|bytes| bytes.capacity() <= SPARE_BYTES_MAX) {
        SPARE.with_borrow_mut(|spare| {
            if spare.len() < SPARE_COUNT_MAX {
                spare.push(archive);
            }
        });
    }
}

/// A mutation without its final version. The coordinator stamps a version on it for each attempt.
///
/// A draft is already serialized, so stamping does not re-encode the value.
#[derive(Clone, Debug)]
pub struct Draft(Archive);

impl Draft {
    /// Serializes a key with a string value, or a deletion if `value` is `None`.
    ///
    /// # Panics
    ///
    /// Panics if the key is longer than [`KEY_LEN_MAX`].
    pub fn new(key: &[u8], value: Option<&[u8]>, expires_at: Option<WallTime>) -> Self {
        let mutation = Mutation::new(key, value, Version::ZERO).with_expiry(expires_at);
        Self(Rc::new(encode(&mutation)))
    }

    /// Returns the mutation with the most recently stamped version, or [`Version::ZERO`] before the
    /// first stamp.
    #[inline(always)]
    pub fn mutation(&self) -> Mutation<'_> {
        access_local(&self.0)
    }

    /// Returns the archive stamped with `version`. Archives returned earlier keep their version:
    /// the bytes are copied if one is still in use.
    #[must_use]
    pub fn stamp(&mut self, version: Version) -> Archive {
        if self.mutation().version == version {
            return Rc::clone(&self.0);
        }
        let bytes = Rc::make_mut(&mut self.0);
        let root = bytes.last_chunk_mut::<ROOT_BYTES>().expect("an archive ends with its root");
        root[..size_of::<Timestamp>()].copy_from_slice(&version.timestamp.0.to_le_bytes());
        root[NODE_OFFSET..][..size_of::<NodeId>()].copy_from_slice(&version.node.0.to_le_bytes());
        Rc::clone(&self.0)
    }
}

impl From<Archive> for Draft {
    /// Wraps an archive so that it can be stamped with another version.
    fn from(archive: Archive) -> Self {
        Self(archive)
    }
}

/// The bytes are not a valid serialized mutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed mutation")]
pub struct AccessError;

/// Serializes a mutation.
///
/// # Panics
///
/// Panics if the key is longer than [`KEY_LEN_MAX`].
#[must_use]
pub fn encode(mutation: &Mutation<'_>) -> AlignedVec {
    let mut bytes = AlignedVec::with_capacity(encoded_bytes(payload_bytes(mutation)));
    encode_into(mutation, &mut bytes);
    bytes
}

/// Appends the serialized mutation to `bytes`.
///
/// # Panics
///
/// Panics under the same condition as [`encode`].
#[inline]
pub fn encode_into<const ALIGNMENT: usize>(
    mutation: &Mutation<'_>,
    bytes: &mut AlignedVec<ALIGNMENT>,
) {
    bytes.reserve(encoded_bytes(payload_bytes(mutation)));
    bytes.extend_from_slice(mutation.key);
    bytes.extend_from_slice(mutation.value.unwrap_or_default());
    bytes.extend_from_slice(&encode_root(mutation));
}

/// Returns the part of the archive that follows the key and the value.
#[inline(always)]
pub(crate) fn encode_root(mutation: &Mutation<'_>) -> [u8; ROOT_BYTES] {
    let Mutation { key, value, version, expires_at, .. } = *mutation;
    assert!(key.len() <= KEY_LEN_MAX);
    let key_len = u32::try_from(key.len()).expect("a key's length has 24 bits");
    let value_flag = if value.is_some() { HAS_VALUE } else { 0 };
    let expiry_flag = if expires_at.is_some() { HAS_EXPIRY } else { 0 };
    let flags = value_flag | expiry_flag | (u32::from(mutation.type_number()) << KEY_LEN_BITS);
    let expiry = expires_at.map_or(0, WallTime::as_millis);
    let mut root = [0; ROOT_BYTES];
    root[..8].copy_from_slice(&version.timestamp.0.to_le_bytes());
    root[8..16].copy_from_slice(&(expiry | u64::from(version.node.0) << EXPIRY_BITS).to_le_bytes());
    root[16..].copy_from_slice(&(key_len | flags).to_le_bytes());
    root
}

/// Returns the combined size of the key and value in bytes.
#[must_use]
#[inline]
pub const fn payload_bytes(mutation: &Mutation<'_>) -> usize {
    match mutation.value {
        Some(value) => mutation.key.len() + value.len(),
        None => mutation.key.len(),
    }
}

/// Returns the serialized size of a mutation with `payload_bytes` of key and value. The archive
/// starts with the key.
#[must_use]
pub const fn encoded_bytes(payload_bytes: usize) -> usize {
    payload_bytes + ROOT_BYTES
}

/// Reads a serialized mutation in place.
///
/// # Errors
///
/// Returns [`AccessError`] if the bytes are not a valid archive.
#[inline(always)]
pub fn access(bytes: &[u8]) -> Result<Mutation<'_>, AccessError> {
    let root = rkyv::api::low::access::<Root, rancor::Failure>(bytes).map_err(|_| AccessError)?;
    let payload = &bytes[..bytes.len() - ROOT_BYTES];
    let key_len_and_flags = root.key_len_and_flags.to_native();
    let key_len = key_len_and_flags & KEY_LEN_MASK;
    let flags = key_len_and_flags & !KEY_LEN_MASK;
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
    let type_number = (flags & TYPE_MASK) >> KEY_LEN_BITS;
    Ok(Mutation {
        key,
        value: has_value.then_some(value),
        value_type: ValueType::of_number(type_number.into()).ok_or(AccessError)?,
        version: Version { timestamp, node },
        expires_at: has_expiry.then(|| WallTime::from_millis(expiry)),
    })
}

/// Like [`access`], for an archive that this node encoded or has already validated.
#[inline(always)]
pub(crate) fn access_local(bytes: &[u8]) -> Mutation<'_> {
    access(bytes).expect("a local archive is valid")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn mutation_round_trips(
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

        /// Arbitrary bytes are either rejected or the canonical encoding of the decoded mutation.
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
