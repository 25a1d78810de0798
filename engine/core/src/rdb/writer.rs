//! Writes RDB files that Redis 5.0 and later and Valkey can load.

use crc::{Digest, Table};

use gridkv_cluster::hash::{Field, Fields};
use gridkv_cluster::{ValueType, WallTime};

use super::{
    CHECKSUM, FIELD_EXPIRIES, OPCODE_AUX, OPCODE_EOF, OPCODE_EXPIRY_MS, OPCODE_SELECT_DB,
    TYPE_HASH, TYPE_STRING,
};
use crate::shard::Versioned;

/// The file signature, with the version that all supported servers can load.
const MAGIC: &[u8] = b"REDIS0009";

/// Writes a file incrementally: call [`Writer::begin`], then [`Writer::entry`] for each key, then
/// [`Writer::finish`].
pub struct Writer {
    checksum: Digest<'static, u64, Table<16>>,
}

impl std::fmt::Debug for Writer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Writer").finish_non_exhaustive()
    }
}

impl Default for Writer {
    fn default() -> Self {
        Self { checksum: CHECKSUM.digest() }
    }
}

impl Writer {
    /// Appends the file header to `out`.
    pub fn begin(&mut self, out: &mut Vec<u8>) {
        self.write(out, |out| {
            out.extend_from_slice(MAGIC);
            out.push(OPCODE_AUX);
            write_string(out, b"gridkv-version");
            write_string(out, env!("CARGO_PKG_VERSION").as_bytes());
            out.extend([OPCODE_SELECT_DB, 0]);
        });
    }

    /// Appends a key. Field expiries go into an auxiliary field that only GridKV reads.
    pub fn entry(&mut self, out: &mut Vec<u8>, key: &[u8], record: &Versioned, now: WallTime) {
        let fields =
            Fields::new(if record.value_type == ValueType::Hash { &record.value } else { &[] });
        if fields.has_expiries() && fields.live_count(now) == 0 {
            return;
        }
        self.write(out, |out| {
            if fields.next_expiry(now).is_some() {
                out.push(OPCODE_AUX);
                write_string(out, FIELD_EXPIRIES);
                write_string(out, &fields.live(now).flat_map(encode_expiry).collect::<Vec<_>>());
            }
            if let Some(at) = record.expires_at {
                out.push(OPCODE_EXPIRY_MS);
                out.extend(at.as_millis().to_le_bytes());
            }
            out.push(type_byte(record.value_type));
            write_string(out, key);
            write_value(out, record.value_type, &record.value, now, false);
        });
    }

    /// Appends the end of the file.
    pub fn finish(mut self, out: &mut Vec<u8>) {
        self.write(out, |out| out.push(OPCODE_EOF));
        out.extend(self.checksum.finalize().to_le_bytes());
    }

    fn write(&mut self, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
        let start_len = out.len();
        write(out);
        self.checksum.update(&out[start_len..]);
    }
}

pub(super) fn type_byte(value_type: ValueType) -> u8 {
    if value_type == ValueType::Hash { TYPE_HASH } else { TYPE_STRING }
}

fn encode_expiry(field: Field<'_>) -> [u8; 8] {
    field.expires_at.map_or(u64::MAX, WallTime::as_millis).to_le_bytes()
}

/// Appends a string or the live fields of a hash. If `has_expiries` is set, each field is followed
/// by its expiry in Valkey's format.
pub(super) fn write_value(
    out: &mut Vec<u8>,
    value_type: ValueType,
    value: &[u8],
    now: WallTime,
    has_expiries: bool,
) {
    if value_type != ValueType::Hash {
        return write_string(out, value);
    }
    let fields = Fields::new(value);
    write_len(out, fields.live_count(now));
    for field in fields.live(now) {
        write_string(out, field.name);
        write_string(out, field.value);
        if has_expiries {
            out.extend(encode_expiry(field));
        }
    }
}

fn write_string(out: &mut Vec<u8>, string: &[u8]) {
    write_len(out, string.len());
    out.extend_from_slice(string);
}

fn write_len(out: &mut Vec<u8>, len: usize) {
    let low_byte = |number: usize| number.to_le_bytes()[0];
    match len {
        len @ 0..0x40 => out.push(low_byte(len)),
        len @ 0x40..0x4000 => out.extend([0x40 | low_byte(len >> 8), low_byte(len)]),
        len => {
            out.push(0x80);
            out.extend(u32::try_from(len).expect("a string is below 4 GiB").to_be_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Entries, Entry, Value};
    use super::*;

    #[test]
    fn written_file_is_read_back() {
        let long = vec![b'v'; 70_000];
        let keys: [(&[u8], &[u8], Option<u64>); 3] =
            [(b"a", b"", None), (b"b", &long, Some(4_102_444_800_000)), (&long, b"v", None)];
        let (mut writer, mut file) = (Writer::default(), Vec::new());
        writer.begin(&mut file);
        for (key, value, at) in keys {
            let record =
                Versioned::new(value.to_vec(), Default::default(), at.map(WallTime::from_millis));
            writer.entry(&mut file, key, &record, WallTime::EPOCH);
        }
        writer.finish(&mut file);
        let read: Vec<Entry> = Entries::new(&file[..]).unwrap().map(Result::unwrap).collect();
        let entry = |(key, value, expires_at): &(&[u8], &[u8], Option<u64>)| Entry {
            database: 0,
            key: key.to_vec(),
            value: Value::String(value.to_vec()),
            expires_at: *expires_at,
        };
        assert!(read == keys.iter().map(entry).collect::<Vec<_>>());
    }
}
