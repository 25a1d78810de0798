//! The manifest of a data directory.
//!
//! ```text
//! format = 2
//! shards = 8
//! segment_bytes = 67108864
//! token_secret = "2b7e151628aed2a6abf7158809cf4f3c"
//! id = "00112233445566778899aabbccddeeff"
//! created_ms = 1795305600000
//! progress = [["5f0c2e9d41b7a366", "000000000000002a"], ...]    format 4, in a data directory
//! digests = ["9b1d0c7e55aa3f02", ...]                           format 4, in a snapshot
//!
//! [node_files]                                                  format 4, in a data directory
//! functions = ["4c7a09e2d1f3b865"]
//! has_users = false
//! member = "71e0c4a95d3b8f26"                                   only for a member of a cluster
//! # xxh3 = 0123456789abcdef
//! ```
//!
//! The file is TOML so that an operator can read it. The last line is a comment with the XXH3-64
//! checksum of all preceding bytes, which detects manual edits. A missing, unknown or out-of-range
//! field makes the entire manifest invalid.
//!
//! # Why the format is checked first
//!
//! A later version of GridKV may write different fields. It must keep `format` and the checksum
//! line, so that this version can distinguish a newer format from corruption.

use std::fmt;
use std::path::Path;

use gridkv_cluster::model::token::database::DatabaseZero;
use gridkv_cluster::{ShardRange, TokenKey};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{DirectoryError, DirectorySettings, is_valid_segment_size};
use crate::lineage::{Lineage, Progress};

/// The directory format that this version creates and reads.
pub(super) const FORMAT: u64 = 2;
/// The format if the token secret places database 0 in one slot, which release 0.3.0 would ignore.
const FORMAT_SINGLE_DATABASE: u64 = 3;
/// The format once the extent of every log is recorded: by a ledger in a data directory, which release
/// 0.4.0 would not update, and by the trailer of every segment in a snapshot.
const FORMAT_WITH_EXTENTS: u64 = 4;

fn format_for(token_secret: &[u8; TokenKey::BYTES]) -> u64 {
    match DatabaseZero::of_secret(token_secret) {
        DatabaseZero::Sharded => FORMAT,
        DatabaseZero::Single => FORMAT_SINGLE_DATABASE,
    }
}

const CHECKSUM_PREFIX: &str = "# xxh3 = ";
const CHECKSUM_DIGITS: usize = 16;
const ID_DIGITS: usize = 32;

/// The settings chosen when a directory was created, and what identifies the files of its shards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Manifest {
    format: u64,
    pub(super) shards: u16,
    pub(super) segment_bytes: u32,
    pub(super) token_secret: Secret,
    pub(super) id: String,
    created_ms: u64,
    /// The run and the number of each shard's [`Progress`], or nothing for a shard without any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    progress: Vec<Vec<Hex>>,
    /// In a snapshot, the digest of each shard's files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) digests: Vec<Hex>,
    #[serde(default, skip_serializing_if = "NodeFiles::is_empty")]
    pub(super) node_files: NodeFiles,
}

/// The files of a data directory that belong to no shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NodeFiles {
    /// The digests that the file of function libraries may have, or nothing if it need not exist.
    pub(super) functions: Vec<Hex>,
    /// True if the file of restored users must exist.
    pub(super) has_users: bool,
    /// The digest of the node's key, once the file of the topology must exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) member: Option<Hex>,
}

impl NodeFiles {
    const fn is_empty(&self) -> bool {
        self.functions.is_empty() && !self.has_users && self.member.is_none()
    }
}

/// A 16-byte secret, serialized as 32 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Secret(pub(super) [u8; TokenKey::BYTES]);

/// A `u64` serialized as 16 hexadecimal digits, because TOML integers are signed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Hex(pub(super) u64);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum ManifestError {
    /// The manifest has an unsupported format version.
    Format(u64),
    /// The text differs from what was written.
    Corrupt(String),
}

/// The one field that every format version has. It is parsed before the rest of the file.
#[derive(Deserialize)]
struct FormatHeader {
    format: u64,
}

impl Manifest {
    pub(super) fn new(settings: &DirectorySettings, id: String, created_ms: u64) -> Self {
        let DirectorySettings { shard_count, segment_bytes, token_secret } = *settings;
        let manifest = Self {
            format: format_for(&token_secret),
            shards: shard_count,
            segment_bytes,
            token_secret: Secret(token_secret),
            id,
            // TOML integers have 63 bits of magnitude, which is enough for a timestamp.
            created_ms: created_ms.min(i64::MAX.unsigned_abs()),
            progress: Vec::new(),
            digests: Vec::new(),
            node_files: NodeFiles::default(),
        };
        assert_eq!(manifest.validate(), Ok(()));
        manifest
    }

    pub(super) fn with_token_secret(&self, secret: [u8; TokenKey::BYTES]) -> Self {
        let format = if self.has_extents() { self.format } else { format_for(&secret) };
        Self { format, token_secret: Secret(secret), ..self.clone() }
    }

    pub(super) const fn has_extents(&self) -> bool {
        self.format == FORMAT_WITH_EXTENTS
    }

    pub(super) fn with_progress(&self, progress: &[Option<Progress>]) -> Self {
        let encode = |it: Progress| vec![Hex(it.run), Hex(it.number)];
        let progress = progress.iter().map(|it| it.map(encode).unwrap_or_default()).collect();
        Self { format: FORMAT_WITH_EXTENTS, progress, ..self.clone() }
    }

    /// Returns the manifest of a snapshot.
    pub(super) fn with_digests(&self, digests: Vec<Hex>) -> Self {
        Self { digests, node_files: NodeFiles::default(), ..self.with_progress(&[]) }
    }

    /// Returns the lineage of each shard for a new run.
    pub(super) fn lineages(&self, run: u64) -> Vec<Lineage> {
        let lineage = |index: u16| {
            let recorded = match self.progress.get(usize::from(index)).map(Vec::as_slice) {
                Some(&[Hex(run), Hex(number)]) => Some(Progress { run, number }),
                _ => None,
            };
            Lineage::new(xxh3_64_with_seed(self.id.as_bytes(), index.into()), run, recorded)
        };
        (0..self.shards).map(lineage).collect()
    }

    /// Serializes the manifest, including its checksum line.
    pub(super) fn to_text(&self) -> String {
        to_sealed_toml(self)
    }

    pub(super) fn parse(bytes: &[u8]) -> Result<Self, ManifestError> {
        let manifest: Self = match unseal(bytes, FORMAT) {
            Err(ManifestError::Format(format @ (FORMAT_SINGLE_DATABASE | FORMAT_WITH_EXTENTS))) => {
                unseal(bytes, format)
            }
            parsed => parsed,
        }?;
        manifest.validate().map_err(|reason| ManifestError::Corrupt(reason.to_owned()))?;
        Ok(manifest)
    }

    fn validate(&self) -> Result<(), &'static str> {
        if self.shards == 0 {
            Err("it has no shards")
        } else if self.shards > ShardRange::COUNT_MAX {
            Err("it has more shards than slots")
        } else if !is_valid_segment_size(self.segment_bytes as usize) {
            Err("its segment size is invalid")
        } else if self.id.len() != ID_DIGITS || !self.id.bytes().all(|it| it.is_ascii_hexdigit()) {
            Err("its id is invalid")
        } else {
            Ok(())
        }
    }
}

/// Appends the checksum line.
pub(super) fn seal(body: &str) -> String {
    format!("{body}{CHECKSUM_PREFIX}{:016x}\n", xxh3_64(body.as_bytes()))
}

/// Verifies the checksum and the format version of a file, and then parses it.
pub(super) fn unseal<T: DeserializeOwned>(bytes: &[u8], format: u64) -> Result<T, ManifestError> {
    let damage = |reason: &str| ManifestError::Corrupt(reason.to_owned());
    let text = std::str::from_utf8(bytes).map_err(|_| damage("it is not valid UTF-8"))?;
    let (body, trailer) =
        text.rsplit_once(CHECKSUM_PREFIX).ok_or_else(|| damage("its checksum line is missing"))?;
    let checksum = trailer.strip_suffix('\n').filter(|digits| digits.len() == CHECKSUM_DIGITS);
    let checksum = checksum.and_then(|digits| u64::from_str_radix(digits, 16).ok());
    let checksum = checksum.ok_or_else(|| damage("its checksum line is truncated"))?;
    if checksum != xxh3_64(body.as_bytes()) {
        return Err(damage("its checksum does not match"));
    }
    let syntax_error = |error: toml::de::Error| ManifestError::Corrupt(error.message().to_owned());
    let header: FormatHeader = toml::from_str(body).map_err(syntax_error)?;
    if header.format != format {
        return Err(ManifestError::Format(header.format));
    }
    toml::from_str(body).map_err(syntax_error)
}

/// Serializes a value as TOML followed by a checksum line, like a manifest. The value must have an
/// integer field named `format`.
///
/// # Panics
///
/// Panics if the value is not representable in TOML.
#[must_use]
pub fn to_sealed_toml(value: &impl Serialize) -> String {
    seal(&toml::to_string(value).expect("the value is representable in TOML"))
}

/// Parses text produced by [`to_sealed_toml`].
///
/// # Errors
///
/// Returns a description of the problem if the bytes are corrupt or have a different format
/// version.
pub fn from_sealed_toml<T: DeserializeOwned>(bytes: &[u8], format: u64) -> Result<T, String> {
    unseal(bytes, format).map_err(|error| match error {
        ManifestError::Format(found) => {
            format!("it has format {found}, but this version reads format {format}")
        }
        ManifestError::Corrupt(reason) => reason,
    })
}

impl ManifestError {
    pub(super) fn with_path(self, directory: &Path, file: &Path) -> DirectoryError {
        match self {
            Self::Format(found) => DirectoryError::Format { path: directory.to_owned(), found },
            Self::Corrupt(reason) => DirectoryError::Damaged { path: file.to_owned(), reason },
        }
    }
}

impl fmt::Debug for Secret {
    /// The secret must not appear in logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl Serialize for Secret {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{:032x}", u128::from_be_bytes(self.0)))
    }
}

impl<'de> Deserialize<'de> for Secret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let digits = String::deserialize(deserializer)?;
        match u128::from_str_radix(&digits, 16) {
            Ok(number) if digits.len() == 2 * TokenKey::BYTES => Ok(Self(number.to_be_bytes())),
            _ => Err(D::Error::custom("token_secret is not 32 hexadecimal digits")),
        }
    }
}

impl Serialize for Hex {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{:016x}", self.0))
    }
}

impl<'de> Deserialize<'de> for Hex {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let digits = String::deserialize(deserializer)?;
        let number = u64::from_str_radix(&digits, 16);
        number.map(Self).map_err(|_| D::Error::custom("it is not a hexadecimal number"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest() -> Manifest {
        let settings =
            DirectorySettings { shard_count: 8, segment_bytes: 64 << 20, token_secret: [0xfe; 16] };
        Manifest::new(&settings, "00112233445566778899aabbccddeeff".to_owned(), 1_795_305_600_000)
    }

    fn damage(text: &str) -> String {
        match Manifest::parse(text.as_bytes()) {
            Err(ManifestError::Corrupt(reason)) => reason,
            other => panic!("expected corruption, got {other:?}"),
        }
    }

    #[test]
    fn manifest_text_is_stable() {
        let body = "format = 2\nshards = 8\nsegment_bytes = 67108864\n\
                    token_secret = \"fefefefefefefefefefefefefefefefe\"\n\
                    id = \"00112233445566778899aabbccddeeff\"\ncreated_ms = 1795305600000\n";
        let text = manifest().to_text();
        assert_eq!(text, format!("{body}# xxh3 = 3c1853c9e4f482df\n"));
        assert_eq!(Manifest::parse(text.as_bytes()), Ok(manifest()));
    }

    #[test]
    fn manifest_truncation_and_bit_flips_are_detected() {
        let text = manifest().to_text();
        for len in 0..text.len() {
            damage(&text[..len]);
        }
        for bit in 0..text.len() * 8 {
            let mut bytes = text.clone().into_bytes();
            bytes[bit / 8] ^= 1 << (bit % 8);
            // The checksum may have uppercase digits, which stand for the same number.
            let is_same = bytes.eq_ignore_ascii_case(text.as_bytes()) && bit / 8 > text.len() - 18;
            assert_eq!(Manifest::parse(&bytes).is_ok(), is_same, "bit {bit}");
        }
    }

    #[test]
    fn newer_format_is_not_reported_as_damage() {
        let text = seal("format = 7\nshards = { count = 3 }\n");
        assert_eq!(Manifest::parse(text.as_bytes()), Err(ManifestError::Format(7)));
    }

    /// Missing, unknown and out-of-range fields are reported as damage.
    #[test]
    fn invalid_manifest_lines_are_damage() {
        let text = manifest().to_text();
        let (body, _) = text.split_once(CHECKSUM_PREFIX).unwrap();
        assert_eq!(Manifest::parse(seal(body).as_bytes()), Ok(manifest()));
        for (from, to, reason) in [
            ("shards = 8\n", "", "missing field `shards`"),
            ("shards = 8\n", "shards = 0\n", "it has no shards"),
            ("shards = 8\n", "shards = 65536\n", "u16"),
            ("shards = 8\n", "shards = 16385\n", "more shards than slots"),
            ("67108864", "0", "its segment size is invalid"),
            ("67108864", "134217728", "its segment size is invalid"),
            ("67108864", "67108863", "its segment size is invalid"),
            ("fefefefefefefefefefefefefefefefe", "fe", "token_secret is not 32 hexadecimal digits"),
            ("00112233", "", "its id is invalid"),
            ("format = 2\n", "format = 2\ncolour = 3\n", "unknown field `colour`"),
            ("format = 2\n", "format = \n", ""),
            ("format = 2\n", "", "missing field `format`"),
        ] {
            let reason_found = damage(&seal(&body.replacen(from, to, 1)));
            assert!(reason_found.contains(reason), "{reason_found}");
            assert!(!reason_found.contains('\n'), "{reason_found}");
        }
    }

    #[test]
    fn secret_is_not_shown() {
        assert!(!format!("{:?}", manifest()).contains("fefe"));
    }
}
