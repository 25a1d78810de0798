//! Writes RDB files that Redis 5.0 and later and Valkey can load. Streams need Redis 7.2.

use crc::{Digest, Table};
use gridkv_cluster::model::token::database::{Database, name_of};

use gridkv_cluster::WallTime;

use super::{
    CHECKSUM, FIELD_EXPIRIES, OPCODE_AUX, OPCODE_EOF, OPCODE_EXPIRY_MS, OPCODE_SELECT_DB,
    TYPE_HASH, TYPE_STRING, Value,
};
use crate::types::hash::{Field, Fields};

/// The file signature, with the version that all supported servers can load.
const MAGIC: &[u8] = b"REDIS0009";

/// Writes a file incrementally: call [`Writer::begin`], then [`Writer::entry`] for each key, then
/// [`Writer::finish`].
pub struct Writer {
    checksum: Digest<'static, u64, Table<16>>,
    database: Database,
}

impl std::fmt::Debug for Writer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Writer").finish_non_exhaustive()
    }
}

impl Default for Writer {
    fn default() -> Self {
        Self { checksum: CHECKSUM.digest(), database: Database::ZERO }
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

    /// Appends a stored key. Field expiries go into an auxiliary field that only GridKV reads.
    pub fn entry(
        &mut self,
        out: &mut Vec<u8>,
        key: &[u8],
        value: &Value,
        expires_at: Option<WallTime>,
        now: WallTime,
    ) {
        let fields = Fields::new(if let Value::Hash(hash) = value { hash } else { &[] });
        if fields.has_expiries() && fields.live_count(now) == 0 {
            return;
        }
        let database = Database::of(key);
        if std::mem::replace(&mut self.database, database) != database {
            self.write(out, |out| {
                out.push(OPCODE_SELECT_DB);
                write_len(out, database.index());
            });
        }
        self.write(out, |out| {
            if fields.next_expiry(now).is_some() {
                out.push(OPCODE_AUX);
                write_string(out, FIELD_EXPIRIES);
                write_string(out, &fields.live(now).flat_map(encode_expiry).collect::<Vec<_>>());
            }
            if let Some(at) = expires_at {
                out.push(OPCODE_EXPIRY_MS);
                out.extend(at.as_millis().to_le_bytes());
            }
            out.push(type_byte(value));
            write_string(out, name_of(key));
            write_value(out, value, now, false);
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

pub(super) const fn type_byte(value: &Value) -> u8 {
    match value {
        Value::Hash(_) => TYPE_HASH,
        Value::Collection(contents) => contents.type_byte(),
        _ => TYPE_STRING,
    }
}

fn encode_expiry(field: Field<'_>) -> [u8; 8] {
    field.expires_at.map_or(u64::MAX, WallTime::as_millis).to_le_bytes()
}

/// Appends a value without its expired fields. If `has_expiries` is set, each field is followed
/// by its expiry in Valkey's format.
pub(super) fn write_value(out: &mut Vec<u8>, value: &Value, now: WallTime, has_expiries: bool) {
    let fields = match value {
        Value::String(value) => return write_string(out, value),
        Value::Hash(hash) => Fields::new(hash),
        Value::Collection(contents) => return contents.encode(out),
        Value::Other(name) => unreachable!("a {name} is never stored"),
    };
    write_len(out, fields.live_count(now));
    for field in crate::coroutine::paced(fields.live(now)) {
        write_string(out, field.name);
        write_string(out, field.value);
        if has_expiries {
            out.extend(encode_expiry(field));
        }
    }
}

pub(super) fn write_string(out: &mut Vec<u8>, string: &[u8]) {
    write_len(out, string.len());
    out.extend_from_slice(string);
}

pub(super) fn write_len(out: &mut Vec<u8>, len: usize) {
    write_number(out, len as u64);
}

pub(super) fn write_number(out: &mut Vec<u8>, number: u64) {
    let bytes = number.to_be_bytes();
    match number {
        0..0x40 => out.push(bytes[7]),
        0x40..0x4000 => out.extend([0x40 | bytes[6], bytes[7]]),
        0x4000..0x1_0000_0000 => out.extend([0x80].iter().chain(&bytes[4..])),
        _ => out.extend([0x81].iter().chain(&bytes)),
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Entries, Entry};
    use super::*;

    #[test]
    fn written_file_is_read_back() {
        let long = vec![b'v'; 70_000];
        let keys: [(&[u8], &[u8], Option<u64>); 3] =
            [(b"a", b"", None), (b"b", &long, Some(4_102_444_800_000)), (&long, b"v", None)];
        let (mut writer, mut file) = (Writer::default(), Vec::new());
        writer.begin(&mut file);
        for (key, value, at) in keys {
            let (value, at) = (Value::String(value.to_vec()), at.map(WallTime::from_millis));
            writer.entry(&mut file, key, &value, at, WallTime::EPOCH);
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
