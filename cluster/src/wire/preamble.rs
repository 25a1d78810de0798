//! The first bytes of a connection. The connecting node sends its protocol versions and the
//! destination core. They are read before the socket is passed to that core.
//!
//! ```text
//!  0        6         8         10          11     12            14     16
//!  | GRIDKV | version | target  | encrypted | zero | version min | zero |
//! ```
//!
//! A node that supports none of these versions replies with its own preamble and closes the
//! connection, so that both ends can report the mismatch.

use super::{VERSION, VERSION_MIN, field, put};

/// Length of a preamble, in bytes.
pub const BYTES: usize = 16;

/// The target that selects the node's control core instead of a shard.
pub const CONTROL: u16 = u16::MAX;

/// The first bytes of every preamble.
pub const MAGIC: [u8; 6] = *b"GRIDKV";

const VERSION_OFFSET: usize = 6;
const TARGET_OFFSET: usize = 8;
const ENCRYPTED_OFFSET: usize = 10;
const VERSION_MIN_OFFSET: usize = 12;

/// The content of a preamble.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Preamble {
    /// Latest protocol version that the sender supports.
    pub version: u16,
    /// Oldest protocol version that the sender supports.
    pub version_min: u16,
    /// Number of the destination shard within the node, or [`CONTROL`].
    pub target: u16,
    /// True if the rest of the connection is encrypted.
    pub is_encrypted: bool,
}

/// The bytes are not a preamble, so the peer is not a GridKV node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a GridKV node")]
pub struct InvalidPreamble;

impl Preamble {
    /// Creates a preamble with the versions that this build supports.
    pub const fn new(target: u16, is_encrypted: bool) -> Self {
        Self { version: VERSION, version_min: VERSION_MIN, target, is_encrypted }
    }

    /// Serializes the preamble.
    #[must_use]
    pub fn encode(self) -> [u8; BYTES] {
        let mut bytes = [0; BYTES];
        put(&mut bytes, 0, MAGIC);
        put(&mut bytes, VERSION_OFFSET, self.version.to_le_bytes());
        put(&mut bytes, TARGET_OFFSET, self.target.to_le_bytes());
        bytes[ENCRYPTED_OFFSET] = self.is_encrypted.into();
        put(&mut bytes, VERSION_MIN_OFFSET, self.version_min.to_le_bytes());
        bytes
    }

    /// Returns the reason why the sender is incompatible with this node, if any. `is_encrypted` is
    /// true if this node encrypts its connections.
    #[must_use]
    pub fn incompatibility(self, is_encrypted: bool) -> Option<String> {
        if self.version < VERSION_MIN || self.version_min > VERSION {
            return Some(format!(
                "the peer uses cluster protocol version {}, but this node supports versions {VERSION_MIN} to {VERSION}: stop all nodes, then start them with the same release",
                self.version
            ));
        }
        let reason = match (self.is_encrypted, is_encrypted) {
            (true, false) => "the peer encrypts cluster traffic, but this node does not",
            (false, true) => "the peer does not encrypt cluster traffic, but this node does",
            _ => return None,
        };
        Some(format!("{reason} (cluster_security)"))
    }

    /// Parses a preamble of any version.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidPreamble`] if the bytes are not a preamble.
    pub fn decode(bytes: &[u8; BYTES]) -> Result<Self, InvalidPreamble> {
        let preamble = Self {
            version: u16::from_le_bytes(field(bytes, VERSION_OFFSET)),
            version_min: u16::from_le_bytes(field(bytes, VERSION_MIN_OFFSET)),
            target: u16::from_le_bytes(field(bytes, TARGET_OFFSET)),
            is_encrypted: bytes[ENCRYPTED_OFFSET] == 1,
        };
        // The encoding is canonical, so this checks the magic, the flag and the padding.
        if preamble.encode() == *bytes { Ok(preamble) } else { Err(InvalidPreamble) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preamble_round_trips_and_rejects_other_bytes() {
        let preamble = Preamble::new(7, false);
        let bytes = preamble.encode();
        for preamble in [preamble, Preamble { is_encrypted: true, ..preamble }] {
            assert_eq!(Preamble::decode(&preamble.encode()), Ok(preamble));
        }
        assert_eq!(Preamble::decode(b"GET / HTTP/1.1\r\n"), Err(InvalidPreamble));
        assert_eq!(preamble.incompatibility(false), None);
        assert!(preamble.incompatibility(true).is_some());
        let mut bad_padding = bytes;
        bad_padding[15] = 1;
        assert_eq!(Preamble::decode(&bad_padding), Err(InvalidPreamble));
    }

    #[test]
    fn nodes_with_common_version_are_compatible() {
        for (version_min, version, is_compatible) in [
            (0, VERSION_MIN - 1, false),
            (0, VERSION_MIN, true),
            (VERSION, VERSION + 5, true),
            (VERSION + 1, VERSION + 5, false),
        ] {
            let preamble = Preamble { version, version_min, ..Preamble::new(7, false) };
            assert_eq!(preamble.incompatibility(false).is_none(), is_compatible, "{preamble:?}");
        }
    }
}
