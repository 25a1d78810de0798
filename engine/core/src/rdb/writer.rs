//! Writes files that Redis from 5.0 on and Valkey load.

use crc::{Digest, Table};

use super::{CHECKSUM, TYPE_STRING};

/// The beginning of a file: the version that all of them know.
const HEAD: &[u8] = b"REDIS0009";

/// Writes a file piece by piece: [`Writer::begin`], then [`Writer::entry`] for each key, then [`Writer::end`].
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
    /// Appends the beginning of a file to `out`.
    pub fn begin(&mut self, out: &mut Vec<u8>) {
        self.write(out, |out| {
            out.extend_from_slice(HEAD);
            // Who has written it, and the one database.
            out.push(0xfa);
            write_string(out, b"gridkv-version");
            write_string(out, env!("CARGO_PKG_VERSION").as_bytes());
            out.extend([0xfe, 0]);
        });
    }

    /// Appends a key, which expires at a time in milliseconds since 1970.
    pub fn entry(&mut self, out: &mut Vec<u8>, key: &[u8], value: &[u8], expires_at: Option<u64>) {
        self.write(out, |out| {
            if let Some(at) = expires_at {
                out.push(0xfc);
                out.extend(at.to_le_bytes());
            }
            out.push(TYPE_STRING);
            write_string(out, key);
            write_string(out, value);
        });
    }

    /// Appends the end of the file.
    pub fn end(mut self, out: &mut Vec<u8>) {
        self.write(out, |out| out.push(0xff));
        out.extend(self.checksum.finalize().to_le_bytes());
    }

    fn write(&mut self, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
        let before = out.len();
        write(out);
        self.checksum.update(&out[before..]);
    }
}

/// Appends the length of a string, and the string.
pub(super) fn write_string(out: &mut Vec<u8>, string: &[u8]) {
    let low_byte = |number: usize| number.to_le_bytes()[0];
    match string.len() {
        len @ 0..0x40 => out.push(low_byte(len)),
        len @ 0x40..0x4000 => out.extend([0x40 | low_byte(len >> 8), low_byte(len)]),
        len => {
            out.push(0x80);
            out.extend(u32::try_from(len).expect("a string is below 4 GiB").to_be_bytes());
        }
    }
    out.extend_from_slice(string);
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
        keys.iter().for_each(|(key, value, at)| writer.entry(&mut file, key, value, *at));
        writer.end(&mut file);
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
