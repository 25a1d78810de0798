//! The 26-byte index entry of a key.
//!
//! ```text
//!            63                                 8 7              0
//!  word 0    position, without its first byte     fingerprint, high
//!            63 62                                     4 3       0
//!  word 1    h  timestamp                                fingerprint, middle
//!            63      45 44          22 21         8 7     2 1 0
//!  word 2    file       granule        payload      node    t e
//!            15                     0
//!  half      fingerprint, low
//! ```
//!
//! The first byte of the position is implied by the entry's partition. `t` marks a tombstone. `e`
//! marks an entry with an [`Extra`], which holds the fields that do not fit: an expiry, a payload
//! of 16 KiB or more, a node id of 64 or more, a timestamp after the year 2200, or an offset of
//! 64 MiB or more. Entries are ordered by position, then by fingerprint. `h` marks a hidden record.
//!
//! # Collision probability
//!
//! Keys with the same hash tag share 14 bits of their position, which leaves 50 bits plus the 28
//! bits of the fingerprint. Among ten million such keys, the probability that any two collide is
//! 10^14 / 2 / 2^78, or about 2 in 10^10, which is below 10^-9. Among ten million keys without a
//! common tag, the probability is 10^-14.

use gridkv_cluster::{NodeId, Timestamp, Version, WallTime};

use crate::disk::FileId;
use crate::file::format::{self, GRANULE_BYTES, SEGMENT_BYTES_MAX, u64_at};

/// Size of an entry, both in a dump and in memory.
pub(super) const ENTRY_BYTES: usize = 26;
/// Size of an extra in a dump.
pub(super) const EXTRA_BYTES: usize = 40;

/// Number of leading position bits that entries do not store.
pub(super) const ROOT_BITS: u32 = 8;
/// Number of bits of a key's second hash.
pub(crate) const FINGERPRINT_BITS: u32 = 28;

/// Bits of a fingerprint in word 0, in word 1, and in the half word.
const HIGH_BITS: u32 = ROOT_BITS;
const MIDDLE_BITS: u32 = 4;
const LOW_BITS: u32 = u16::BITS;
const MIDDLE_MASK: u64 = (1 << MIDDLE_BITS) - 1;

const GRANULE_BITS: u32 = 23;
const FILE_BITS: u32 = 19;
const PAYLOAD_BITS: u32 = 14;
const NODE_BITS: u32 = 6;

const TIMESTAMP_SHIFT: u32 = MIDDLE_BITS;
const FILE_SHIFT: u32 = GRANULE_SHIFT + GRANULE_BITS;
const GRANULE_SHIFT: u32 = PAYLOAD_SHIFT + PAYLOAD_BITS;
const GRANULE_MASK: u64 = (1 << GRANULE_BITS) - 1;
/// The bits of an offset that an entry holds.
const OFFSET_BITS: u32 = GRANULE_BITS + GRANULE_BYTES.ilog2();
const PAYLOAD_SHIFT: u32 = NODE_SHIFT + NODE_BITS;
const PAYLOAD_MASK: u64 = (1 << PAYLOAD_BITS) - 1;
const NODE_SHIFT: u32 = 2;
const NODE_MASK: u64 = (1 << NODE_BITS) - 1;
const TOMBSTONE: u64 = 2;
const HAS_EXTRA: u64 = 1;
const HIDDEN: u64 = 1 << 63;

/// Maximum number of files that entries can refer to.
pub(crate) const FILE_COUNT_MAX: u32 = 1 << FILE_BITS;

const _: () = assert!(size_of::<Entry>() == ENTRY_BYTES);
const _: () = assert!(HIGH_BITS + MIDDLE_BITS + LOW_BITS == FINGERPRINT_BITS);
const _: () = assert!(format::FINGERPRINT_BITS <= FINGERPRINT_BITS);
const _: () = assert!(FILE_SHIFT + FILE_BITS == u64::BITS);
const _: () = assert!(SEGMENT_BYTES_MAX <= (GRANULE_MASK as usize + 1) * GRANULE_BYTES);

/// Identifies a key in the index. Two given keys collide with probability 2^-92.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct KeyId {
    /// Position of the key's token in the shard.
    pub(crate) position: u64,
    /// [`FINGERPRINT_BITS`] bits of a second hash of the key.
    pub(crate) fingerprint: u32,
}

/// The location of a record in the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Location {
    pub(crate) file: FileId,
    /// Offset in the file, a multiple of [`GRANULE_BYTES`].
    pub(crate) offset: u32,
}

impl Location {
    /// Returns the bits of the offset that only an extra can hold.
    pub(super) const fn offset_high(self) -> u8 {
        (self.offset >> OFFSET_BITS) as u8
    }
}

/// The metadata that the index holds for a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordMeta {
    pub(crate) location: Location,
    pub(crate) version: Version,
    /// Expiry of the value; for a tombstone, the expiry of the value that was freed.
    pub(crate) expires_at: Option<WallTime>,
    /// Bytes of key and value.
    pub(crate) payload_bytes: u32,
    pub(crate) is_tombstone: bool,
    pub(crate) is_hidden: bool,
}

impl RecordMeta {
    /// Returns true if the record has a value that has not expired.
    #[inline]
    pub(crate) fn is_live(&self, now: WallTime) -> bool {
        !self.is_tombstone && self.expires_at.is_none_or(|at| at > now)
    }

    /// Returns the size of the record in the WAL, without an origin.
    pub(crate) const fn record_bytes(&self) -> u64 {
        format::record_bytes(self.payload_bytes as usize) as u64
    }

    /// Returns true if all fields fit into an entry, so that no extra is needed.
    #[inline]
    fn fits_inline(&self) -> bool {
        self.expires_at.is_none()
            && self.location.offset_high() == 0
            && u64::from(self.payload_bytes) <= PAYLOAD_MASK
            && u64::from(self.version.node.0) <= NODE_MASK
            && self.version.timestamp.0 >> (63 - TIMESTAMP_SHIFT) == 0
    }
}

/// The bits of a [`KeyId`] that an entry stores. They define the sort order of entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SortKey {
    /// The position without its first byte, then the first bits of the fingerprint.
    pub(super) high: u64,
    /// The remaining bits of the fingerprint.
    low: u32,
}

impl SortKey {
    #[inline]
    pub(super) const fn new(key_id: KeyId) -> Self {
        debug_assert!(key_id.fingerprint >> FINGERPRINT_BITS == 0);
        Self {
            high: key_id.position << ROOT_BITS
                | (key_id.fingerprint >> (MIDDLE_BITS + LOW_BITS)) as u64,
            low: key_id.fingerprint & ((1 << (MIDDLE_BITS + LOW_BITS)) - 1),
        }
    }

    /// Reconstructs the full key id for a partition whose positions start with the byte `root`.
    pub(super) const fn key_id(self, root: u8) -> KeyId {
        let high = (self.high & ((1 << HIGH_BITS) - 1)) as u32;
        KeyId {
            position: (root as u64) << (64 - ROOT_BITS) | self.high >> ROOT_BITS,
            fingerprint: high << (MIDDLE_BITS + LOW_BITS) | self.low,
        }
    }
}

/// Overflow storage for the fields that do not fit into an entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct Extra {
    pub(super) sort_key: SortKey,
    version: Version,
    expires_at: Option<WallTime>,
    payload_bytes: u32,
    /// True if the value has been freed, so that it no longer needs to expire.
    is_value_freed: bool,
    offset_high: u8,
}

/// The packed metadata of a record. See the module documentation for its layout.
#[derive(Clone, Copy, Debug)]
pub(super) struct Entry([u8; ENTRY_BYTES]);

impl Entry {
    /// Placeholder for an entry that is about to be written.
    pub(super) const ZERO: Self = Self([0; ENTRY_BYTES]);

    /// Packs a record's metadata into an entry and, if it does not fit, an extra.
    // Inlined for the same reason as its caller, `LoadBatch::add`.
    #[inline(always)]
    pub(super) fn new(sort_key: SortKey, meta: &RecordMeta) -> (Self, Option<Extra>) {
        let mut word1 = u64::from(sort_key.low >> LOW_BITS);
        word1 |= if meta.is_hidden { HIDDEN } else { 0 };
        let mut word2 = location_bits(meta.location);
        word2 |= if meta.is_tombstone { TOMBSTONE } else { 0 };
        let mut extra = None;
        if meta.fits_inline() {
            word1 |= meta.version.timestamp.0 << TIMESTAMP_SHIFT;
            word2 |= u64::from(meta.payload_bytes) << PAYLOAD_SHIFT
                | u64::from(meta.version.node.0) << NODE_SHIFT;
        } else {
            word2 |= HAS_EXTRA;
            extra = Some(Extra {
                sort_key,
                version: meta.version,
                expires_at: meta.expires_at,
                payload_bytes: meta.payload_bytes,
                is_value_freed: meta.is_tombstone,
                offset_high: meta.location.offset_high(),
            });
        }
        let mut bytes = [0; ENTRY_BYTES];
        bytes[..8].copy_from_slice(&sort_key.high.to_le_bytes());
        bytes[8..16].copy_from_slice(&word1.to_le_bytes());
        bytes[16..24].copy_from_slice(&word2.to_le_bytes());
        #[expect(clippy::cast_possible_truncation, reason = "keeps the low half intentionally")]
        bytes[24..].copy_from_slice(&(sort_key.low as u16).to_le_bytes());
        (Self(bytes), extra)
    }

    #[inline]
    fn word(&self, at: usize) -> u64 {
        u64_at(&self.0, at * 8)
    }

    #[inline]
    pub(super) fn sort_key(&self) -> SortKey {
        let middle = (self.word(1) & MIDDLE_MASK) as u32;
        let half = u16::from_le_bytes([self.0[24], self.0[25]]);
        SortKey { high: self.word(0), low: middle << LOW_BITS | u32::from(half) }
    }

    #[inline]
    pub(super) fn has_extra(&self) -> bool {
        self.word(2) & HAS_EXTRA != 0
    }

    /// Returns the location, without the high bits of its offset.
    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "the fields are masked to their bits")]
    pub(super) fn location(&self) -> Location {
        let word2 = self.word(2);
        Location {
            file: FileId((word2 >> FILE_SHIFT) as u32),
            offset: (word2 >> GRANULE_SHIFT & GRANULE_MASK) as u32 * GRANULE_BYTES as u32,
        }
    }

    pub(super) fn set_location(&mut self, location: Location) {
        let other_bits = self.word(2) & ((1 << GRANULE_SHIFT) - 1);
        self.0[16..24].copy_from_slice(&(other_bits | location_bits(location)).to_le_bytes());
    }

    /// Changes only the timestamp of the version. Returns false if `version` differs in more, or if the
    /// entry has or would need an extra.
    #[inline]
    pub(super) fn set_version(&mut self, Version { timestamp, node }: Version) -> bool {
        let fits = !self.has_extra()
            && self.word(2) >> NODE_SHIFT & NODE_MASK == u64::from(node.0)
            && timestamp.0 >> (63 - TIMESTAMP_SHIFT) == 0;
        if fits {
            let word = self.word(1) & (HIDDEN | MIDDLE_MASK) | timestamp.0 << TIMESTAMP_SHIFT;
            self.0[8..16].copy_from_slice(&word.to_le_bytes());
        }
        fits
    }

    #[inline]
    pub(super) fn unpack(&self, extra: Option<&Extra>) -> RecordMeta {
        let location = self.location();
        let word2 = self.word(2);
        let is_tombstone = word2 & TOMBSTONE != 0;
        let is_hidden = self.word(1) & HIDDEN != 0;
        if let Some(Extra { version, expires_at, payload_bytes, offset_high, .. }) = extra.copied()
        {
            let offset = location.offset | u32::from(offset_high) << OFFSET_BITS;
            return RecordMeta {
                location: Location { offset, ..location },
                version,
                expires_at,
                payload_bytes,
                is_tombstone,
                is_hidden,
            };
        }
        let version = Version {
            timestamp: Timestamp((self.word(1) & !HIDDEN) >> TIMESTAMP_SHIFT),
            node: NodeId((word2 >> NODE_SHIFT & NODE_MASK) as u16),
        };
        let payload_bytes = (word2 >> PAYLOAD_SHIFT & PAYLOAD_MASK) as u32;
        RecordMeta { location, version, expires_at: None, payload_bytes, is_tombstone, is_hidden }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0);
    }

    pub(super) fn decode(bytes: &[u8]) -> Self {
        Self(bytes.try_into().expect("the slice holds exactly one entry"))
    }
}

#[inline]
fn location_bits(location: Location) -> u64 {
    let granule = u64::from(location.offset / GRANULE_BYTES as u32) & GRANULE_MASK;
    assert!(location.file.0 < FILE_COUNT_MAX);
    assert!((location.offset as usize).is_multiple_of(GRANULE_BYTES));
    u64::from(location.file.0) << FILE_SHIFT | granule << GRANULE_SHIFT
}

impl Extra {
    pub(super) fn expires_at(&self) -> Option<WallTime> {
        self.expires_at.filter(|_| !self.is_value_freed)
    }

    /// Appends five little-endian words: the high part of the sort key, the expiry (0 for none),
    /// the timestamp, a packed word, and the payload size. The packed word has the node id at
    /// bit 0, `is_value_freed` at bit 16, `offset_high` at bit 24 and the low part of the sort key
    /// at bit 32.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let packed = u64::from(self.version.node.0)
            | u64::from(self.is_value_freed) << 16
            | u64::from(self.offset_high) << 24
            | u64::from(self.sort_key.low) << 32;
        out.extend_from_slice(&self.sort_key.high.to_le_bytes());
        out.extend_from_slice(&self.expires_at.map_or(0, WallTime::as_millis).to_le_bytes());
        out.extend_from_slice(&self.version.timestamp.0.to_le_bytes());
        out.extend_from_slice(&packed.to_le_bytes());
        out.extend_from_slice(&u64::from(self.payload_bytes).to_le_bytes());
    }

    #[expect(clippy::cast_possible_truncation, reason = "the fields were written from these types")]
    pub(super) fn decode(bytes: &[u8]) -> Self {
        let (expires_at, packed) = (u64_at(bytes, 8), u64_at(bytes, 24));
        Self {
            sort_key: SortKey { high: u64_at(bytes, 0), low: (packed >> 32) as u32 },
            version: Version {
                timestamp: Timestamp(u64_at(bytes, 16)),
                node: NodeId(packed as u16),
            },
            expires_at: (expires_at != 0).then(|| WallTime::from_millis(expires_at)),
            payload_bytes: u64_at(bytes, 32) as u32,
            is_value_freed: packed >> 16 & 1 == 1,
            offset_high: (packed >> 24) as u8,
        }
    }
}
