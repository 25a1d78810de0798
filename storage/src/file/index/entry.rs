//! The 26-byte index entry of a key.
//!
//! ```text
//!            63                                 8 7              0
//!  word 0    position, without its first byte     fingerprint, high
//!            63 62 61                                  4 3       0
//!  word 1    h  x  timestamp                             fingerprint, middle
//!            63      45 44          22 21         8 7     2 1 0
//!  word 2    file       granule        payload      node    t w
//!            15                     0
//!  half      fingerprint, low
//! ```
//!
//! The first byte of the position is implied by the entry's partition. `t` marks a tombstone, and `h` a
//! hidden record. Entries are ordered by position, then by fingerprint.
//!
//! Further fields are in [extras](Extra) of 8 bytes. `x` marks an entry that has one for its expiry. `w`
//! marks a *wide* entry, which has three for fields that do not fit: a payload of 16 KiB or more, a node id
//! of 64 or more, a timestamp after the year 2100, or an offset of 64 MiB or more.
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
/// The same for an extra.
pub(super) const EXTRA_BYTES: usize = 8;
/// The number of extras that one entry can have.
pub(super) const EXTRA_COUNT_MAX: usize = 1 + WIDE_EXTRA_COUNT;
/// The number of entries in one array that extras can tell apart.
pub(super) const OWNER_COUNT_MAX: usize = 1 << (SPARED.ilog2() - OWNER_SHIFT);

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
const WIDE: u64 = 1;
const HIDDEN: u64 = 1 << 63;
const EXPIRES: u64 = 1 << 62;
const TIMESTAMP_BITS: u32 = 62 - TIMESTAMP_SHIFT;

const FIELD_BITS: u32 = 48;
const FIELD_MASK: u64 = (1 << FIELD_BITS) - 1;
const PENDING: u64 = 1 << FIELD_BITS;
const OWNER_SHIFT: u32 = FIELD_BITS + 1;
const SPARED: u64 = 1 << 63;
const WIDE_EXTRA_COUNT: usize = 3;

/// Maximum number of files that entries can refer to.
pub(crate) const FILE_COUNT_MAX: u32 = 1 << FILE_BITS;

const _: () = assert!(size_of::<Entry>() == ENTRY_BYTES);
const _: () = assert!(HIGH_BITS + MIDDLE_BITS + LOW_BITS == FINGERPRINT_BITS);
const _: () = assert!(format::FINGERPRINT_BITS <= FINGERPRINT_BITS);
const _: () = assert!(WallTime::MAX.as_millis() <= FIELD_MASK);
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

    /// Returns true if a field other than the expiry does not fit into an entry.
    #[inline]
    fn is_wide(&self) -> bool {
        self.location.offset_high() > 0
            || u64::from(self.payload_bytes) > PAYLOAD_MASK
            || u64::from(self.version.node.0) > NODE_MASK
            || self.version.timestamp.0 >> TIMESTAMP_BITS != 0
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

/// A field that does not fit into its entry, which is its *owner*.
///
/// ```text
///  63 62                       49 48 47      0
///  s  array index of the owner    p  field
/// ```
///
/// `p` marks an expiry that is pending, because the value has not been freed. `s` marks one of a
/// [spared](super::Index::spare) key, and is not part of a dump.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Extra(u64);

impl Extra {
    #[inline]
    pub(super) const fn owner(self) -> usize {
        ((self.0 & !SPARED) >> OWNER_SHIFT) as usize
    }

    pub(super) const fn is_spared(self) -> bool {
        self.0 & SPARED != 0
    }

    pub(super) const fn spare(&mut self) {
        self.0 |= SPARED;
    }

    /// Returns it for an owner that has moved by `distance` in its array.
    #[inline]
    pub(super) const fn moved(self, distance: isize) -> Self {
        Self(self.0.wrapping_add_signed((distance as i64) << OWNER_SHIFT))
    }

    #[inline]
    pub(super) const fn with_owner(self, at: usize) -> Self {
        Self(self.0 & (PENDING | FIELD_MASK) | (at as u64) << OWNER_SHIFT & !SPARED)
    }

    #[inline]
    pub(super) fn pending_expiry(self) -> Option<WallTime> {
        (self.0 & PENDING != 0).then(|| WallTime::from_millis(self.field()))
    }

    const fn field(self) -> u64 {
        self.0 & FIELD_MASK
    }

    pub(super) fn encode(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0.to_le_bytes());
    }

    pub(super) fn decode(bytes: &[u8]) -> Self {
        Self(u64_at(bytes, 0) & !SPARED)
    }
}

/// The packed metadata of a record. See the module documentation for its layout.
#[derive(Clone, Copy, Debug)]
pub(super) struct Entry([u8; ENTRY_BYTES]);

impl Entry {
    /// Packs a record's metadata, and passes each extra to `add_extra`. Those have no owner yet.
    // Inlined for the same reason as its caller, `LoadBatch::add`.
    #[inline(always)]
    pub(super) fn new(
        sort_key: SortKey,
        meta: &RecordMeta,
        mut add_extra: impl FnMut(Extra),
    ) -> Self {
        let Version { timestamp: Timestamp(timestamp), node: NodeId(node) } = meta.version;
        let mut word1 = u64::from(sort_key.low >> LOW_BITS);
        word1 |= if meta.is_hidden { HIDDEN } else { 0 };
        let mut word2 = location_bits(meta.location);
        word2 |= if meta.is_tombstone { TOMBSTONE } else { 0 };
        if let Some(expires_at) = meta.expires_at {
            word1 |= EXPIRES;
            add_extra(Extra(expires_at.as_millis() | if meta.is_tombstone { 0 } else { PENDING }));
        }
        if meta.is_wide() {
            word2 |= WIDE;
            let offset_high = u64::from(meta.location.offset_high());
            add_extra(Extra(timestamp & FIELD_MASK));
            add_extra(Extra(timestamp >> FIELD_BITS << 16 | u64::from(node)));
            add_extra(Extra(offset_high << 32 | u64::from(meta.payload_bytes)));
        } else {
            word1 |= timestamp << TIMESTAMP_SHIFT;
            word2 |= u64::from(meta.payload_bytes) << PAYLOAD_SHIFT | u64::from(node) << NODE_SHIFT;
        }
        let mut bytes = [0; ENTRY_BYTES];
        bytes[..8].copy_from_slice(&sort_key.high.to_le_bytes());
        bytes[8..16].copy_from_slice(&word1.to_le_bytes());
        bytes[16..24].copy_from_slice(&word2.to_le_bytes());
        #[expect(clippy::cast_possible_truncation, reason = "keeps the low half intentionally")]
        bytes[24..].copy_from_slice(&(sort_key.low as u16).to_le_bytes());
        Self(bytes)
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
    fn is_wide(&self) -> bool {
        self.word(2) & WIDE != 0
    }

    #[inline]
    pub(super) fn extra_count(&self) -> usize {
        usize::from(self.word(1) & EXPIRES != 0) + usize::from(self.is_wide()) * WIDE_EXTRA_COUNT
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
        let fits = self.extra_count() == 0
            && self.word(2) >> NODE_SHIFT & NODE_MASK == u64::from(node.0)
            && timestamp.0 >> TIMESTAMP_BITS == 0;
        if fits {
            let word = self.word(1) & (HIDDEN | MIDDLE_MASK) | timestamp.0 << TIMESTAMP_SHIFT;
            self.0[8..16].copy_from_slice(&word.to_le_bytes());
        }
        fits
    }

    /// Returns the metadata. `extras` must start with those of the entry.
    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "the fields were written from these types")]
    pub(super) fn unpack(&self, extras: &[Extra]) -> RecordMeta {
        let (word1, word2) = (self.word(1), self.word(2));
        let has_expiry = word1 & EXPIRES != 0;
        let mut meta = RecordMeta {
            location: self.location(),
            version: Version {
                timestamp: Timestamp((word1 & !(HIDDEN | EXPIRES)) >> TIMESTAMP_SHIFT),
                node: NodeId((word2 >> NODE_SHIFT & NODE_MASK) as u16),
            },
            expires_at: has_expiry.then(|| WallTime::from_millis(extras[0].field())),
            payload_bytes: (word2 >> PAYLOAD_SHIFT & PAYLOAD_MASK) as u32,
            is_tombstone: word2 & TOMBSTONE != 0,
            is_hidden: word1 & HIDDEN != 0,
        };
        if self.is_wide() {
            let [low, high, size] =
                [0, 1, 2].map(|it| extras[usize::from(has_expiry) + it].field());
            meta.version.timestamp = Timestamp(high >> 16 << FIELD_BITS | low);
            meta.version.node = NodeId(high as u16);
            meta.location.offset |= ((size >> 32) as u32) << OFFSET_BITS;
            meta.payload_bytes = size as u32;
        }
        meta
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

/// Returns each entry with its extras, which follow each other in the order of the entries.
pub(super) fn with_extras<'a>(
    entries: &'a [Entry],
    mut extras: &'a [Extra],
) -> impl Iterator<Item = (&'a Entry, &'a [Extra])> {
    entries.iter().map(move |entry| {
        (entry, extras.split_off(..entry.extra_count()).expect("each entry has its extras"))
    })
}
