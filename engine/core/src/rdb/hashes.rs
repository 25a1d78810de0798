//! Decodes the hashes in RDB files and `DUMP` payloads of Redis and Valkey.
//!
//! | type | fields | expiries |
//! |---|---|---|
//! | 4 | a count, then names and values | none |
//! | 13, 16 | ziplist, listpack | none |
//! | 22 (Valkey) | as type 4 | 8 bytes after each value; all ones for none |
//! | 22, 24 (Redis) | as type 4 | a length before each name; 0 for none. In type 24 it is the offset from a leading time, plus 1 |
//! | 23, 25 | listpack; type 25 has a leading time | an element after each value; 0 for none |

use std::io::{self, BufRead};

use gridkv_cluster::WallTime;
use gridkv_cluster::hash::{Edit, Field, Fields};
use smallvec::SmallVec;

use super::packed::PackedFormat;
use super::{Decoder, Dialect, TYPE_HASH, Value, invalid};
use crate::shard::parse_integer;

const TYPE_ZIPLIST: u8 = 13;
const TYPE_LISTPACK: u8 = 16;
const TYPE_LISTPACK_EX_PRE_GA: u8 = 23;
const TYPE_METADATA: u8 = 24;
const TYPE_LISTPACK_EX: u8 = 25;

/// The type name reported for a hash that is skipped because of its size.
pub(super) const TOO_LONG: &str = "hash that is too long";

/// A name, a value, and an expiry in milliseconds.
type OwnedField = (Vec<u8>, Vec<u8>, Option<u64>);

impl<R: BufRead> Decoder<R> {
    pub(super) fn hash(&mut self, kind: u8) -> io::Result<Value> {
        let first_expiry =
            if kind >= TYPE_METADATA { Some(u64::from_le_bytes(self.array()?)) } else { None };
        let fields = match kind {
            TYPE_ZIPLIST => self.packed_fields(PackedFormat::Ziplist, 2)?,
            TYPE_LISTPACK => self.packed_fields(PackedFormat::Listpack, 2)?,
            TYPE_LISTPACK_EX_PRE_GA | TYPE_LISTPACK_EX => {
                self.packed_fields(PackedFormat::Listpack, 3)?
            }
            _ => self.plain_fields(kind, first_expiry)?,
        };
        let expiries = std::mem::take(&mut self.field_expiries);
        let Some(mut fields) = fields else { return Ok(Value::Other(TOO_LONG)) };
        for ((.., expires_at), time) in fields.iter_mut().zip(expiries.as_chunks().0) {
            *expires_at = decode_expiry(*time);
        }
        let mut edits: SmallVec<[_; 4]> = SmallVec::with_capacity(fields.len());
        for (name, value, at) in &fields {
            let expires_at = at.map(WallTime::from_millis);
            edits.push(Edit::Set(Field { name, value, expires_at }));
        }
        Edit::normalize(&mut edits);
        if edits.len() != fields.len() {
            return Err(invalid("a hash has a duplicate field"));
        }
        let mut value = Vec::new();
        Fields::default().write(&edits, None, None, &mut value);
        Ok(Value::Hash(value))
    }

    /// Returns the maximum number of fields. While it is read, even a short field takes about 100
    /// bytes.
    fn field_count_max(&self) -> u64 {
        (self.string_bytes_max / 16).max(1_024)
    }

    /// Reads the fields of an unpacked hash. Returns `None` if they are too long or too many.
    fn plain_fields(
        &mut self,
        kind: u8,
        first_expiry: Option<u64>,
    ) -> io::Result<Option<Vec<OwnedField>>> {
        let (count, mut bytes) = (self.len()?, 0);
        let mut fields = (count <= self.field_count_max()).then(Vec::new);
        for _ in 0..count {
            let mut expires_at = None;
            if kind != TYPE_HASH
                && self.dialect == Dialect::Redis
                && let time @ 1.. = self.len()?
            {
                expires_at =
                    Some(first_expiry.map_or(time, |first| first.saturating_add(time - 1)));
            }
            let (name, value) = (self.string()?, self.string()?);
            if kind != TYPE_HASH && self.dialect == Dialect::Valkey {
                expires_at = decode_expiry(self.array()?);
            }
            // Compressed strings can expand to many times their input size.
            bytes += (name.len() + value.len() + 3) as u64;
            fields.take_if(|_| bytes > self.string_bytes_max);
            if let Some(fields) = &mut fields {
                fields.push((name, value, expires_at));
            }
        }
        Ok(fields)
    }

    /// Reads a packed hash of `stride` elements per field. Returns `None` if it has too many.
    fn packed_fields(
        &mut self,
        packing: PackedFormat,
        stride: usize,
    ) -> io::Result<Option<Vec<OwnedField>>> {
        let count_max =
            usize::try_from(self.field_count_max()).unwrap_or(usize::MAX / stride) * stride;
        let elements = packing.decode(&self.string()?, count_max + 1);
        if elements.as_ref().is_some_and(|it| it.len() > count_max) {
            return Ok(None);
        }
        let elements = elements.filter(|it| it.len() % stride == 0);
        let mut elements = elements
            .ok_or_else(|| invalid("a hash has an invalid ziplist or listpack encoding"))?;
        let field = |chunk: &mut [Vec<u8>]| {
            let at =
                chunk.get(2).and_then(|at| parse_integer(at)?.try_into().ok()).filter(|at| *at > 0);
            (std::mem::take(&mut chunk[0]), std::mem::take(&mut chunk[1]), at)
        };
        Ok(Some(elements.chunks_exact_mut(stride).map(field).collect()))
    }
}

fn decode_expiry(time: [u8; 8]) -> Option<u64> {
    Some(u64::from_le_bytes(time)).filter(|at| *at != u64::MAX)
}
