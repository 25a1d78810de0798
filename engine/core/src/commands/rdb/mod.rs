//! The RDB format that Redis and Valkey use for dump files and for `DUMP`. Keys are read with
//! their expiries. Those of types that GridKV does not store are skipped and reported by type.
//!
//! ```text
//!   REDIS0011 | items, each preceded by a type or opcode byte | 255 | CRC-64, 8 bytes; 0 for none
//!   VALKEY080
//! ```
//!
//! The checksum covers all preceding bytes.
//!
//! Based on `rdb.h` and `rdb.c` of Redis 7.2 and on files written by Redis 8.8 and Valkey 9.1.
//! Valkey 9 numbers its versions from 80 and assigns its own meanings to type 22 and opcode 243.
//! The compression format is that of libLZF.
//!
//! Both servers allocate a new type or opcode when a layout changes. Any version is therefore
//! accepted, and reading fails at the first unknown type or opcode.

mod collections;
mod commands;
mod hashes;
mod libraries;
mod packed;
mod skip;
mod streams;
mod writer;

use std::convert::Infallible;
use std::fmt;
use std::io::{self, BufRead, ErrorKind, Read};

use crc::{CRC_64_REDIS, Crc, Digest, Table};

use gridkv_cluster::WallTime;

use self::writer::{type_byte, write_value};
use crate::account::RequestLimits;
use crate::coroutine::{checkpoint, paced};
use crate::root::Kind;
use crate::types::hash::Fields;

pub(crate) use self::collections::store_value;
pub use self::collections::{Contents, read_value};
pub use self::commands::Commands;
pub use self::libraries::{dump_libraries, restore_libraries};
pub use self::writer::Writer;

/// The version that `DUMP` writes. Redis 5.0 and later and all versions of Valkey accept it.
const DUMP_VERSION: u16 = 9;
/// The version of a stream's payload, which is that of Redis 7.2.
const STREAM_VERSION: u16 = 11;
/// The factor by which each attempt to decode a payload may decompress more than the previous one.
const ALLOWANCE_GROWTH: usize = 4;
/// The first version of Valkey's own numbering. Valkey 8 and earlier use the numbers of Redis.
const VALKEY_VERSION: u16 = 80;
/// Files of earlier versions have no checksum.
const CHECKSUM_VERSION_MIN: u16 = 5;
/// Maximum string length in Redis, in bytes.
const STRING_BYTES_MAX: u64 = 512 << 20;
const TYPE_STRING: u8 = 0;
const TYPE_HASH: u8 = 4;
/// A hash with field expiries in Valkey 9. Redis uses this number for a different format.
const TYPE_EXPIRING_HASH: u8 = 22;
/// Module metadata for the next key in Redis; an unfinished slot import in Valkey.
const OPCODE_METADATA: u8 = 0xf3;
const OPCODE_SLOT_INFO: u8 = 0xf4;
const OPCODE_FUNCTION: u8 = 0xf5;
const OPCODE_MODULE_AUX: u8 = 0xf7;
const OPCODE_IDLE: u8 = 0xf8;
const OPCODE_FREQ: u8 = 0xf9;
const OPCODE_AUX: u8 = 0xfa;
const OPCODE_RESIZE_DB: u8 = 0xfb;
const OPCODE_EXPIRY_MS: u8 = 0xfc;
const OPCODE_EXPIRY: u8 = 0xfd;
const OPCODE_SELECT_DB: u8 = 0xfe;
const OPCODE_EOF: u8 = 0xff;
/// An auxiliary field with the field expiries of the next hash, 8 bytes per field. The RDB version
/// that all servers can load has no other place for them.
const FIELD_EXPIRIES: &[u8] = b"gridkv-field-expiries";

static CHECKSUM: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);

/// The server whose types and opcodes a file or payload uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dialect {
    Redis,
    Valkey,
}

impl Dialect {
    /// Returns the dialect of a `DUMP` payload, which carries a version but no signature.
    const fn from_version(version: u16) -> Self {
        if version < VALKEY_VERSION { Self::Redis } else { Self::Valkey }
    }

    /// Returns the data type that a type byte encodes, or `None` if the byte is unknown.
    const fn type_name(self, kind: u8) -> Option<&'static str> {
        Some(match (kind, self) {
            (TYPE_STRING, _) => "string",
            (1 | 10 | 14 | 18, _) => "list",
            (2 | 11 | 20, _) => "set",
            (3 | 5 | 12 | 17, _) => "sorted set",
            (4 | 13 | 16 | 22, _) | (23..=25, Self::Redis) => "hash",
            (7, _) => "module value",
            (9, _) => "zipmap hash",
            (15 | 19 | 21, _) | (26 | 27, Self::Redis) => "stream",
            (28, Self::Redis) => "array",
            _ => return None,
        })
    }
}

/// A key in an RDB file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The number of its database.
    pub database: u64,
    /// The key.
    pub key: Vec<u8>,
    /// Its value.
    pub value: Value,
    /// The expiry, in milliseconds since the Unix epoch.
    pub expires_at: Option<u64>,
}

/// The value of a key in an RDB file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// A string.
    String(Vec<u8>),
    /// A hash, in the encoding of [`crate::types::hash`].
    Hash(Vec<u8>),
    /// A list, set, sorted set or stream.
    Collection(Contents),
    /// A value of another type, identified by its name, such as `array`.
    Other(&'static str),
}

fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, message.into())
}

/// An iterator over the keys of an RDB file. It ends after an error. A checksum mismatch is
/// reported after the last key, so read a file to its end before using its keys.
#[derive(Debug)]
pub struct Entries<R> {
    input: Decoder<R>,
    version: u16,
    database: u64,
    libraries: Vec<String>,
    is_finished: bool,
}

impl<R: BufRead> Entries<R> {
    /// Reads the header of a file. Fails unless it is a Redis or Valkey dump with a valid version.
    pub fn new(input: R) -> io::Result<Self> {
        let mut input = Decoder::new(input, Dialect::Redis);
        let header: [u8; 9] = input.array()?;
        let (dialect, digits) =
            match (header.strip_prefix(b"REDIS"), header.strip_prefix(b"VALKEY")) {
                (Some(digits), _) => (Dialect::Redis, digits),
                (_, Some(digits)) => (Dialect::Valkey, digits),
                _ => return Err(invalid("not a Redis or Valkey dump file (dump.rdb)")),
            };
        let version = std::str::from_utf8(digits).ok().and_then(|it| it.parse::<u16>().ok());
        let version = version.ok_or_else(|| invalid("the dump version is not a number"))?;
        if Dialect::from_version(version) != dialect {
            return Err(invalid(format!("{dialect:?} has no dump version {version}")));
        }
        input.dialect = dialect;
        Ok(Self { input, version, database: 0, libraries: Vec::new(), is_finished: false })
    }

    /// Returns the names of the function libraries skipped so far.
    pub fn libraries(&self) -> &[String] {
        &self.libraries
    }

    /// Returns the input that follows the dump. An append-only file may start with a dump and
    /// continue with [`Commands`].
    pub fn into_inner(self) -> R {
        self.input.input
    }

    fn verify_checksum(&mut self) -> io::Result<()> {
        if self.version < CHECKSUM_VERSION_MIN {
            return Ok(());
        }
        let expected = self.input.checksum.clone().finalize();
        let stored = u64::from_le_bytes(self.input.array()?);
        // Zero means that the file has no checksum (`rdbchecksum no`).
        if stored != 0 && stored != expected {
            return Err(invalid("the checksum is wrong"));
        }
        Ok(())
    }

    /// Reads the next key. Returns `None` at the end of the dump.
    fn read_entry(&mut self) -> io::Result<Option<Entry>> {
        let mut expires_at = None;
        loop {
            match self.input.byte()? {
                OPCODE_AUX => {
                    let (name, value) = (self.input.string()?, self.input.string()?);
                    if name == FIELD_EXPIRIES {
                        self.input.field_expiries = value;
                    }
                }
                OPCODE_FUNCTION => self.libraries.push(library_name(&self.input.string()?)),
                OPCODE_SELECT_DB => self.database = self.input.len()?,
                OPCODE_RESIZE_DB => self.input.skip_lens(2)?,
                OPCODE_SLOT_INFO => self.input.skip_lens(3)?,
                OPCODE_EXPIRY => {
                    expires_at = Some(u64::from(u32::from_le_bytes(self.input.array()?)) * 1_000);
                }
                OPCODE_EXPIRY_MS => expires_at = Some(u64::from_le_bytes(self.input.array()?)),
                OPCODE_IDLE => self.input.skip_lens(1)?,
                OPCODE_FREQ => self.input.skip::<1>()?,
                OPCODE_MODULE_AUX => {
                    // The module ID, then the load phase of its data.
                    self.input.skip_lens(3)?;
                    self.input.skip_module()?;
                }
                OPCODE_METADATA => self.input.skip_metadata()?,
                OPCODE_EOF => return self.verify_checksum().map(|()| None),
                // Its length is unknown, so nothing after it can be read.
                kind if self.input.dialect.type_name(kind).is_none() => {
                    let version = self.version;
                    return Err(invalid(format!(
                        "unsupported type or opcode {kind} in a dump of version {version}"
                    )));
                }
                kind => {
                    let (database, key) = (self.database, self.input.string()?);
                    let value = self.input.value(kind)?;
                    return Ok(Some(Entry { database, key, value, expires_at }));
                }
            }
        }
    }
}

impl<R: BufRead> Iterator for Entries<R> {
    type Item = io::Result<Entry>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.is_finished {
            return None;
        }
        let result = self.read_entry().map_err(|error| {
            let offset = self.input.offset;
            let message = match error.kind() {
                ErrorKind::UnexpectedEof => "the file ends within an entry".to_owned(),
                _ => error.to_string(),
            };
            io::Error::new(error.kind(), format!("at byte {offset}: {message}"))
        });
        self.is_finished = !matches!(result, Ok(Some(_)));
        result.transpose()
    }
}

/// Returns the name of a function library from the first line of its source: `#!lua name=NAME`.
pub(crate) fn library_name(source: &[u8]) -> String {
    let first = source.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let text = String::from_utf8_lossy(&first[..first.len().min(256)]).into_owned();
    let name = text.split_whitespace().find_map(|word| word.strip_prefix("name="));
    name.unwrap_or("?").to_owned()
}

/// Decodes the primitives of the format, and tracks the offset and checksum of the bytes read.
struct Decoder<R> {
    input: R,
    dialect: Dialect,
    offset: u64,
    checksum: Digest<'static, u64, Table<16>>,
    string_bytes_max: u64,
    element_bytes_left: usize,
    /// Limits the total length of the decompressed strings.
    decompressed_bytes_left: u64,
    /// See [`FIELD_EXPIRIES`].
    field_expiries: Vec<u8>,
}

impl<R> fmt::Debug for Decoder<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Decoder").field("offset", &self.offset).finish_non_exhaustive()
    }
}

impl<R: BufRead> Decoder<R> {
    fn new(input: R, dialect: Dialect) -> Self {
        Self {
            input,
            dialect,
            offset: 0,
            checksum: CHECKSUM.digest(),
            string_bytes_max: STRING_BYTES_MAX,
            element_bytes_left: usize::MAX,
            decompressed_bytes_left: u64::MAX,
            field_expiries: Vec::new(),
        }
    }

    fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.input.read_exact(&mut bytes)?;
        self.checksum.update(&bytes);
        self.offset += N as u64;
        Ok(bytes)
    }

    fn check_len(&self, len: u64) -> io::Result<()> {
        if len <= self.string_bytes_max {
            return Ok(());
        }
        Err(io::Error::new(ErrorKind::FileTooLarge, format!("a string of {len} bytes is too long")))
    }

    fn byte(&mut self) -> io::Result<u8> {
        Ok(self.array::<1>()?[0])
    }

    /// Reads `len` bytes. A length beyond the end of the input allocates no extra memory.
    fn bytes(&mut self, len: u64) -> io::Result<Vec<u8>> {
        self.check_len(len)?;
        let mut bytes = Vec::new();
        (&mut self.input).take(len).read_to_end(&mut bytes)?;
        self.checksum.update(&bytes);
        self.offset += bytes.len() as u64;
        if bytes.len() as u64 == len { Ok(bytes) } else { Err(ErrorKind::UnexpectedEof.into()) }
    }

    /// Reads a length, or the number of a special encoding.
    fn prefix(&mut self) -> io::Result<Prefix> {
        checkpoint();
        let first = self.byte()?;
        let low = u64::from(first & 0x3f);
        Ok(match (first >> 6, first) {
            (0, _) => Prefix::Len(low),
            (1, _) => Prefix::Len(low << 8 | u64::from(self.byte()?)),
            (_, 0x80) => Prefix::Len(u64::from(u32::from_be_bytes(self.array()?))),
            (_, 0x81) => Prefix::Len(u64::from_be_bytes(self.array()?)),
            (3, _) => Prefix::Encoding(first & 0x3f),
            _ => return Err(invalid(format!("invalid length prefix {first:#x}"))),
        })
    }

    fn len(&mut self) -> io::Result<u64> {
        match self.prefix()? {
            Prefix::Len(len) => Ok(len),
            Prefix::Encoding(_) => Err(invalid("expected a length, but found an encoded string")),
        }
    }

    fn string(&mut self) -> io::Result<Vec<u8>> {
        match self.prefix()? {
            Prefix::Len(len) => self.bytes(len),
            Prefix::Encoding(0) => Ok(i8::from_le_bytes(self.array()?).to_string().into_bytes()),
            Prefix::Encoding(1) => Ok(i16::from_le_bytes(self.array()?).to_string().into_bytes()),
            Prefix::Encoding(2) => Ok(i32::from_le_bytes(self.array()?).to_string().into_bytes()),
            Prefix::Encoding(3) => {
                let (packed_len, len) = (self.len()?, self.len()?);
                self.check_len(len)?;
                self.decompressed_bytes_left = self
                    .decompressed_bytes_left
                    .checked_sub(len)
                    .ok_or(ErrorKind::QuotaExceeded)?;
                let packed = self.bytes(packed_len)?;
                decompress_lzf(&packed, len)
                    .ok_or_else(|| invalid("cannot decompress an LZF string"))
            }
            Prefix::Encoding(other) => Err(invalid(format!("unsupported string encoding {other}"))),
        }
    }

    fn value(&mut self, kind: u8) -> io::Result<Value> {
        match self.dialect.type_name(kind) {
            Some("string") => self.string().map(Value::String),
            Some("hash") => self.hash(kind),
            Some("list") => self.collection(Kind::List, kind),
            Some("set") => self.collection(Kind::Set, kind),
            Some("sorted set") => self.collection(Kind::SortedSet, kind),
            Some("stream") => self.stream(kind),
            Some(name) => self.skip_value(kind).map(|()| Value::Other(name)),
            None => Err(invalid(format!("unsupported type {kind}"))),
        }
    }
}

enum Prefix {
    Len(u64),
    Encoding(u8),
}

/// Decompresses LZF, which consists of literal runs and back-references. Returns `None` if the data
/// is invalid or does not expand to `len` bytes.
///
/// ```text
///   000LLLLL bytes                  L + 1 literal bytes
///   LLLDDDDD [extra L] DDDDDDDD     copy L + 2 bytes from D + 1 bytes back; extra if LLL is 7
/// ```
fn decompress_lzf(mut packed: &[u8], len: u64) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    while let Some((control, rest)) = packed.split_first() {
        checkpoint();
        let control = usize::from(*control);
        if control < 32 {
            let (run, rest) = rest.split_at_checked(control + 1)?;
            out.extend_from_slice(run);
            packed = rest;
        } else {
            let (extra_len, rest) =
                if control >> 5 == 7 { rest.split_first()? } else { (&0, rest) };
            let (low, rest) = rest.split_first()?;
            let count = (control >> 5) + usize::from(*extra_len) + 2;
            let distance = ((control & 0x1f) << 8) + usize::from(*low) + 1;
            let from = out.len().checked_sub(distance)?;
            if count <= distance {
                out.extend_from_within(from..from + count);
            } else {
                // The back-reference overlaps its own output.
                (from..from + count).for_each(|at| out.push(out[at]));
            }
            packed = rest;
        }
        if out.len() as u64 > len {
            return None;
        }
    }
    (out.len() as u64 == len).then_some(out)
}

/// Encodes a value like `DUMP`. Restoring a hash with field expiries requires Valkey 9.
///
/// # Panics
///
/// Panics for [`Value::Other`].
pub fn dump(value: &Value, now: WallTime) -> Vec<u8> {
    let has_expiries =
        matches!(value, Value::Hash(hash) if Fields::new(hash).next_expiry(now).is_some());
    let (kind, version) = match type_byte(value) {
        _ if has_expiries => (TYPE_EXPIRING_HASH, VALKEY_VERSION),
        streams::TYPE_STREAM => (streams::TYPE_STREAM, STREAM_VERSION),
        kind => (kind, DUMP_VERSION),
    };
    let mut out = vec![kind];
    write_value(&mut out, value, now, has_expiries);
    out.extend(version.to_le_bytes());
    out.extend(payload_checksum(&out).to_le_bytes());
    out
}

fn payload_checksum(bytes: &[u8]) -> u64 {
    let mut digest = CHECKSUM.digest();
    paced(bytes.chunks(1_024)).for_each(|chunk| digest.update(chunk));
    digest.finalize()
}

/// The reason why a payload cannot be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// The payload is truncated or its checksum is wrong.
    #[error("DUMP payload version or checksum are wrong")]
    Corrupt,
    /// The checksum is correct, but the bytes are not a valid value.
    #[error("Bad data format")]
    Malformed,
    /// The value exceeds the size limit.
    #[error("string exceeds maximum allowed size (max_value, request_memory)")]
    TooLong,
    /// A value of an unsupported type, identified by its name, such as `array`.
    #[error("Bad data format: unsupported type {0}")]
    UnsupportedType(&'static str),
}

/// Decodes a `DUMP` payload. A string, a hash or an element may have at most `bytes_max` bytes.
pub fn restore(payload: &[u8], bytes_max: usize) -> Result<Value, RestoreError> {
    let Ok(result) = restore_metered(payload, bytes_max, RequestLimits::DEFAULT.bytes, |_| {
        Ok::<(), Infallible>(())
    });
    result
}

/// Like [`restore`], with `total_max` bytes for all elements. A short payload can decompress to a large
/// value, so decoding is attempted with growing limits. Before each attempt, `charge` receives the
/// bytes known so far, and may stop it.
pub(crate) fn restore_metered<E>(
    payload: &[u8],
    bytes_max: usize,
    total_max: usize,
    mut charge: impl FnMut(usize) -> Result<(), E>,
) -> Result<Result<Value, RestoreError>, E> {
    let mut allowance = payload.len();
    loop {
        charge(allowance)?;
        allowance = allowance.saturating_mul(ALLOWANCE_GROWTH).min(total_max);
        match decode_payload(payload, (bytes_max, total_max), allowance).transpose() {
            None if allowance < total_max => {}
            result => return Ok(result.unwrap_or(Err(RestoreError::TooLong))),
        }
    }
}

/// Returns `None` if the compressed strings expand to more than `allowance` bytes.
fn decode_payload(
    payload: &[u8],
    (bytes_max, total_max): (usize, usize),
    allowance: usize,
) -> Result<Option<Value>, RestoreError> {
    let (body, checksum) = payload.split_last_chunk::<8>().ok_or(RestoreError::Corrupt)?;
    let (mut value, version) = body.split_last_chunk::<2>().ok_or(RestoreError::Corrupt)?;
    let dialect = Dialect::from_version(u16::from_le_bytes(*version));
    if u64::from_le_bytes(*checksum) != payload_checksum(body) {
        return Err(RestoreError::Corrupt);
    }
    let mut input = Decoder::new(&mut value, dialect);
    input.string_bytes_max = bytes_max as u64;
    input.element_bytes_left = total_max;
    input.decompressed_bytes_left = allowance as u64;
    let result = input.byte().and_then(|mut kind| {
        if kind == OPCODE_METADATA && dialect == Dialect::Redis {
            input.skip_metadata()?;
            kind = input.byte()?;
        }
        input.value(kind)
    });
    if result.as_ref().is_err_and(|error| error.kind() == ErrorKind::QuotaExceeded) {
        return Ok(None);
    }
    let to_error = |error: io::Error| match error.kind() {
        ErrorKind::FileTooLarge => RestoreError::TooLong,
        _ => RestoreError::Malformed,
    };
    match result.map_err(to_error)? {
        Value::Other(hashes::TOO_LONG) => Err(RestoreError::TooLong),
        Value::Other(name) => Err(RestoreError::UnsupportedType(name)),
        Value::Hash(hash) if Fields::new(&hash).stored_count() == 0 => Err(RestoreError::Malformed),
        Value::Collection(it) if it.count() == 0 && it.kind != Kind::Stream => {
            Err(RestoreError::Malformed)
        }
        decoded => value.is_empty().then_some(Some(decoded)).ok_or(RestoreError::Malformed),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The output of Redis 7.0.15 for `DUMP` after `SET key hello`.
    const HELLO: &[u8] = b"\x00\x05hello\x0a\x00";

    #[test]
    fn string_is_encoded_as_in_redis() {
        let mut redis_payload = HELLO.to_vec();
        redis_payload.extend(CHECKSUM.checksum(HELLO).to_le_bytes());
        assert_eq!(restore(&redis_payload, 9), Ok(Value::String(b"hello".to_vec())));
        assert_eq!(restore(&redis_payload, 4), Err(RestoreError::TooLong));
        assert_eq!(
            dump(&Value::String(b"hello".to_vec()), WallTime::EPOCH)[..7],
            redis_payload[..7]
        );
        redis_payload[3] ^= 1;
        assert_eq!(restore(&redis_payload, 9), Err(RestoreError::Corrupt));
        assert_eq!(restore(b"short", 9), Err(RestoreError::Corrupt));
    }

    #[test]
    fn payload_of_any_version_needs_known_type() {
        let restored = |value: &[u8], version: u16| {
            let mut payload = [value, &version.to_le_bytes()].concat();
            payload.extend(CHECKSUM.checksum(&payload).to_le_bytes());
            restore(&payload, 9)
        };
        let hello = Ok(Value::String(b"hello".to_vec()));
        for version in [14, 15, 80, 81] {
            assert_eq!(restored(b"\x00\x05hello", version), hello);
            assert_eq!(restored(b"\x40\x05hello", version), Err(RestoreError::Malformed));
        }
        assert_eq!(restored(b"\xf3\x01spec\x02\x05\x00\x00\x05hello", 14), hello);
    }

    #[test]
    fn decompression_is_charged_and_limited() {
        // A hash whose names and values are each 100 times the letter `a`.
        let restored = |count: u8| {
            let strings = b"\xc3\x05\x40\x64\x00a\xe0\x5a\x00".repeat(2 * usize::from(count));
            let mut payload = [&[TYPE_HASH, count][..], &strings, &[9, 0]].concat();
            payload.extend(CHECKSUM.checksum(&payload).to_le_bytes());
            let mut charges = Vec::new();
            let charge = |bytes| {
                charges.push(bytes);
                Ok::<(), ()>(())
            };
            (restore_metered(&payload, 250, 4_000, charge).unwrap().map(drop), charges)
        };
        assert_eq!(restored(1), (Ok(()), vec![30, 120]));
        assert_eq!(restored(60), (Err(RestoreError::TooLong), vec![1_092]));
    }

    #[test]
    fn newer_file_fails_at_an_unknown_type() {
        let string = b"\x00\x01k\x01v";
        for (head, unknown) in [(b"REDIS0015", 29), (b"REDIS0015", 242), (b"VALKEY081", 23)] {
            assert_eq!(keys(&file(head, string)), Ok(vec!["k true".to_owned()]));
            let error = keys(&file(head, &[string, &[unknown, 0x3f][..]].concat())).unwrap_err();
            assert!(error.contains(&format!("unsupported type or opcode {unknown} ")), "{error}");
        }
    }

    /// Redis 8.6 writes type 26. The other layouts are in the files of `tests/fixtures/redis`.
    #[test]
    fn stream_with_producers_is_skipped() {
        let empty_stream = [&b"\x1a\x01s"[..], &[0; 9]].concat();
        let group = b"\x01\x01g\x00\x00\x00\x00\x00";
        let producers = b"\x09\x09\x01\x01p\x01\x01i\x05\x00\x01\x00";
        let items = [&empty_stream[..], group, producers, b"\x00\x01k\x01v"].concat();
        let expected = Ok(vec!["s false".to_owned(), "k true".to_owned()]);
        assert_eq!(keys(&file(b"REDIS0013", &items)), expected);
    }

    /// Builds a file from a header such as `VALKEY080` and its items, and appends the checksum.
    fn file(head: &[u8], items: &[u8]) -> Vec<u8> {
        let mut file = [head, items, &[0xff]].concat();
        file.extend(CHECKSUM.checksum(&file).to_le_bytes());
        file
    }

    /// Returns each key, followed by whether its value is a string.
    fn keys(file: &[u8]) -> Result<Vec<String>, String> {
        let entries: io::Result<Vec<Entry>> = Entries::new(file).and_then(Iterator::collect);
        let describe = |Entry { key, value, .. }| {
            format!("{} {}", key.escape_ascii(), matches!(value, Value::String(_)))
        };
        Ok(entries.map_err(|error| error.to_string())?.into_iter().map(describe).collect())
    }

    /// Type 22 and opcode 243 have a different layout in each dialect.
    #[test]
    fn each_dialect_has_its_own_types() {
        let string = b"\x00\x01k\x01v";
        let valkey = [&b"\xf3\x01j\x01\x05\x06\x16\x01h\x01\x01f\x01v"[..], &[0xff; 8], string];
        let redis = [&b"\xf3\x01spec\x02\x05\x00"[..], b"\x16\x01h\x01\x07\x01f\x01v", string];
        let expected = Ok(vec!["h false".to_owned(), "k true".to_owned()]);
        assert_eq!(keys(&file(b"VALKEY080", &valkey.concat())), expected);
        assert_eq!(keys(&file(b"REDIS0013", &redis.concat())), expected);
        for head in [b"VALKEY011", b"REDIS0080", b"REDIS00x1", b"SOMETHING"] {
            assert!(keys(&file(head, string)).is_err());
        }
    }

    #[test]
    fn wrong_checksum_is_reported_after_last_key() {
        let mut valid = file(b"REDIS0011", b"\xf5\x0f#!lua name=lib\n\x00\x01k\x05value");
        let mut entries = Entries::new(&valid[..]).unwrap();
        assert_eq!(entries.by_ref().filter_map(Result::ok).count(), 1);
        assert_eq!(entries.libraries(), ["lib"]);
        assert!(entries.into_inner().is_empty());
        let short = keys(&valid[..valid.len() - 8]);
        assert!(short.is_err_and(|it| it.contains("the file ends")));
        let at = valid.windows(5).position(|it| it == b"value").unwrap();
        valid[at] ^= 1;
        assert!(keys(&valid).is_err_and(|it| it.contains("the checksum is wrong")));
        // `rdbchecksum no`
        let len = valid.len();
        valid[len - 8..].fill(0);
        assert_eq!(keys(&valid), Ok(vec!["k true".to_owned()]));
    }

    #[test]
    fn runs_and_copies_are_unpacked() {
        // One literal byte, then a back-reference that repeats it eight times.
        assert_eq!(decompress_lzf(&[0, b'a', 0xc0, 0], 9).unwrap(), b"aaaaaaaaa");
        assert_eq!(decompress_lzf(&[1, b'a', b'b', 0x40, 1, 0, b'c'], 7).unwrap(), b"abababc");
        for damaged in [&[5, b'a'][..], &[0x20, 0], &[0, b'a', 0xe0], &[0, b'a', 0xc0, 9]] {
            assert_eq!(decompress_lzf(damaged, 9), None, "{damaged:?}");
        }
        assert_eq!(decompress_lzf(&[0, b'a', 0xe0, 255, 0], 3), None, "longer than it says");
    }

    proptest! {
        #[test]
        #[ignore = "slow"]
        fn dump_round_trips(value in prop::collection::vec(any::<u8>(), 0..20_000)) {
            let payload = dump(&Value::String(value.clone()), WallTime::EPOCH);
            prop_assert_eq!(restore(&payload, 20_000), Ok(Value::String(value)));
        }

        #[test]
        fn reader_ends_on_any_input(bytes in prop::collection::vec(any::<u8>(), 0..2_000)) {
            let file = [&b"REDIS0011"[..], &bytes].concat();
            let count = Entries::new(&file[..]).unwrap().count();
            prop_assert!(count <= bytes.len() + 1);
        }
    }
}
