//! The expiries in the value of a [hash](super::mutation::ValueType::Hash). They are all that stores
//! and caches need of it. `gridkv-core` describes the whole encoding, in `types::hash`.

use super::mutation::ValueType;
use super::time::WallTime;
use super::token::hidden::{PAGED, meta_range};

/// Flag: the count and the end offsets take 4 bytes instead of 2.
pub const IS_WIDE: u8 = 1;
/// Flag: the value stores expiries.
pub const HAS_EXPIRIES: u8 = 2;
/// The stored expiry of a field that does not expire.
pub const NEVER: u64 = u64::MAX;
/// Number of expiries before the per-field ones: the key's and the earliest field expiry.
pub const HEADER_EXPIRY_COUNT: usize = 2;
/// The size of a stored expiry.
pub const EXPIRY_BYTES: usize = size_of::<u64>();

/// The kind in the first byte of the root of a large hash.
pub const HASH_KIND: u8 = 5;

/// Returns the expiry that `TTL` reports, given that of the record. A hash whose fields all expire has a record
/// expiry even if its key has none. Takes constant time.
#[inline]
#[must_use]
pub fn key_expiry(
    value_type: ValueType,
    value: &[u8],
    record_expires_at: Option<WallTime>,
) -> Option<WallTime> {
    // If the record has no expiry, neither has the key.
    let expires_at = Some(record_expires_at?);
    match value_type {
        ValueType::Hash => FieldExpiries::of(value).key_expiry(expires_at),
        ValueType::Collection => root_expiries_offset(value)
            .and_then(|at| value[at + EXPIRY_BYTES..].first_chunk())
            .map_or(expires_at, |at| decode_expiry(u64::from_be_bytes(*at))),
        ValueType::String | ValueType::Legacy => expires_at,
    }
}

/// Returns the offset of the metadata if `root` is that of a large hash whose fields all expire. It holds the last
/// field expiry and then the key's, both big-endian.
#[inline]
#[must_use]
pub fn root_expiries_offset(root: &[u8]) -> Option<usize> {
    let meta = (root.first()? & !PAGED == HASH_KIND).then(|| meta_range(root))??;
    (meta.len() == 2 * EXPIRY_BYTES).then_some(meta.start)
}

/// The key's expiry, the earliest field expiry and that of each field. Empty if no field expires.
#[derive(Clone, Copy, Debug, Default)]
pub struct FieldExpiries<'a>(pub &'a [[u8; EXPIRY_BYTES]]);

impl<'a> FieldExpiries<'a> {
    /// Finds the expiries in constant time. A truncated value has none.
    #[inline]
    pub fn of(value: &'a [u8]) -> Self {
        let find = || {
            let (flags, rest) = value.split_first().filter(|it| it.0 & HAS_EXPIRIES != 0)?;
            let (width, count) = match flags & IS_WIDE {
                0 => (2, u16::from_le_bytes(*rest.first_chunk()?).into()),
                _ => (4, u32::from_le_bytes(*rest.first_chunk()?) as usize),
            };
            rest.get(width * (1 + count)..)?.as_chunks().0.get(..HEADER_EXPIRY_COUNT + count)
        };
        Self(find().unwrap_or_default())
    }

    /// Returns the key's own expiry, given the record's expiry.
    #[inline]
    pub fn key_expiry(self, record_expires_at: Option<WallTime>) -> Option<WallTime> {
        self.0.first().map_or(record_expires_at, |at| decode_expiry(u64::from_le_bytes(*at)))
    }

    /// Returns the earliest field expiry in milliseconds, or [`NEVER`].
    #[inline]
    pub fn first_ms(self) -> u64 {
        self.0.get(1).map_or(NEVER, |at| u64::from_le_bytes(*at))
    }

    /// Returns the earliest field expiry after `now`. Takes constant time unless a field has expired.
    pub fn next(self, now: WallTime) -> Option<WallTime> {
        if self.first_ms() > now.as_millis() {
            return decode_expiry(self.first_ms());
        }
        let times = self.0.iter().skip(HEADER_EXPIRY_COUNT).map(|at| u64::from_le_bytes(*at));
        decode_expiry(times.filter(|at| *at > now.as_millis()).min()?)
    }
}

/// Converts a stored expiry.
#[inline]
pub fn decode_expiry(millis: u64) -> Option<WallTime> {
    (millis <= WallTime::MAX.as_millis()).then(|| WallTime::from_millis(millis))
}
