//! Writes RDB files that Redis 5.0 and later and Valkey can load. Streams need Redis 7.2.

use crc::{Digest, Table};
use gridkv_cluster::model::token::database::{Database, name_of};

use gridkv_cluster::WallTime;

use super::{
    CHECKSUM, FIELD_EXPIRIES, OPCODE_AUX, OPCODE_EOF, OPCODE_EXPIRY_MS, OPCODE_FUNCTION,
    OPCODE_SELECT_DB, TYPE_EXPIRING_HASH, TYPE_HASH, TYPE_STRING, Value,
};
use crate::types::hash::{Field, Fields};

/// The servers that can load a file. They differ in how they store the expiries of hash fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Format {
    /// All of them. Field expiries are in an auxiliary field that only GridKV reads.
    #[default]
    Portable,
    /// Redis 7.4 and later.
    Redis,
    /// Valkey 9 and later.
    Valkey,
}

/// Writes a file incrementally: call [`Writer::begin`], then [`Writer::entry`] for each key, then
/// [`Writer::finish`]. A clone continues from the same position.
#[derive(Clone)]
pub struct Writer {
    format: Format,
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
        Self::new(Format::Portable)
    }
}

impl Writer {
    /// Creates a writer at the start of a file.
    pub fn new(format: Format) -> Self {
        Self { format, checksum: CHECKSUM.digest(), database: Database::ZERO }
    }

    /// Appends the file header to `out`.
    pub fn begin(&mut self, out: &mut Vec<u8>) {
        let signature = match self.format {
            Format::Portable => b"REDIS0009",
            Format::Redis => b"REDIS0012",
            Format::Valkey => b"VALKEY080",
        };
        self.write(out, |out| out.extend_from_slice(signature));
        self.field(out, "gridkv-version", env!("CARGO_PKG_VERSION").as_bytes());
        self.write(out, |out| out.extend([OPCODE_SELECT_DB, 0]));
    }

    /// Appends an auxiliary field.
    pub fn field(&mut self, out: &mut Vec<u8>, name: &str, value: &[u8]) {
        self.write(out, |out| write_field(out, name.as_bytes(), value));
    }

    /// Appends a function library, which needs Redis 7.0.
    pub fn library(&mut self, out: &mut Vec<u8>, source: &[u8]) {
        self.write(out, |out| {
            out.push(OPCODE_FUNCTION);
            write_string(out, source);
        });
    }

    /// Appends a stored key, unless it is a hash whose fields have all expired.
    ///
    /// # Panics
    ///
    /// Panics for [`Value::Other`].
    pub fn entry(
        &mut self,
        out: &mut Vec<u8>,
        key: &[u8],
        value: &Value,
        expires_at: Option<WallTime>,
        now: WallTime,
    ) {
        let format = self.format;
        self.select(out, Database::of(key));
        self.write(out, |out| write_entry(out, key, (value, expires_at), now, format));
    }

    /// Appends the result of [`encode_entry`] for a stored key.
    pub fn encoded_entry(&mut self, out: &mut Vec<u8>, key: &[u8], entry: &[u8]) {
        self.select(out, Database::of(key));
        self.write(out, |out| out.extend_from_slice(entry));
    }

    /// Appends the end of the file.
    pub fn finish(mut self, out: &mut Vec<u8>) {
        self.write(out, |out| out.push(OPCODE_EOF));
        out.extend(self.checksum.finalize().to_le_bytes());
    }

    fn select(&mut self, out: &mut Vec<u8>, database: Database) {
        if std::mem::replace(&mut self.database, database) != database {
            self.write(out, |out| {
                out.push(OPCODE_SELECT_DB);
                write_len(out, database.index());
            });
        }
    }

    fn write(&mut self, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
        let start_len = out.len();
        write(out);
        crate::coroutine::paced(out[start_len..].chunks(1_024))
            .for_each(|it| self.checksum.update(it));
    }
}

/// Encodes a stored key for [`Writer::encoded_entry`], in the portable format. Panics like
/// [`Writer::entry`].
pub fn encode_entry(
    key: &[u8],
    value: &Value,
    expires_at: Option<WallTime>,
    now: WallTime,
) -> Vec<u8> {
    let mut out = Vec::with_capacity(128);
    write_entry(&mut out, key, (value, expires_at), now, Format::Portable);
    out
}

fn write_entry(
    out: &mut Vec<u8>,
    key: &[u8],
    (value, expires_at): (&Value, Option<WallTime>),
    now: WallTime,
    format: Format,
) {
    let fields = Fields::new(if let Value::Hash(hash) = value { hash } else { &[] });
    if matches!(value, Value::Hash(_)) && fields.live_count(now) == 0 {
        return;
    }
    let (kind, format) = match (format, fields.next_expiry(now)) {
        (_, None) => (type_byte(value), Format::Portable),
        (Format::Redis, _) => (super::hashes::TYPE_METADATA, format),
        (Format::Valkey, _) => (TYPE_EXPIRING_HASH, format),
        (Format::Portable, _) => {
            let expiries: Vec<_> = fields.live(now).flat_map(encode_expiry).collect();
            write_field(out, FIELD_EXPIRIES, &expiries);
            (TYPE_HASH, format)
        }
    };
    if let Some(at) = expires_at {
        out.push(OPCODE_EXPIRY_MS);
        out.extend(at.as_millis().to_le_bytes());
    }
    out.push(kind);
    write_string(out, name_of(key));
    write_value(out, value, now, format);
}

fn write_field(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    out.push(OPCODE_AUX);
    write_string(out, name);
    write_string(out, value);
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

/// Appends a value without its expired fields, and with the expiries of the others unless the
/// format is the portable one.
pub(super) fn write_value(out: &mut Vec<u8>, value: &Value, now: WallTime, format: Format) {
    let fields = match value {
        Value::String(value) => return write_string(out, value),
        Value::Hash(hash) => Fields::new(hash),
        Value::Collection(contents) => return contents.encode(out),
        Value::Other(name) => unreachable!("a {name} is never stored"),
    };
    let first_expiry = fields.next_expiry(now).map_or(0, WallTime::as_millis);
    if format == Format::Redis {
        out.extend(first_expiry.to_le_bytes());
    }
    write_len(out, fields.live_count(now));
    for field in crate::coroutine::paced(fields.live(now)) {
        if format == Format::Redis {
            write_number(out, field.expires_at.map_or(0, |at| at.as_millis() - first_expiry + 1));
        }
        write_string(out, field.name);
        write_string(out, field.value);
        if format == Format::Valkey {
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
