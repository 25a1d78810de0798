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

use super::{VERSION, VERSION_MIN};

/// Length of a preamble, in bytes.
pub const BYTES: usize = 16;

/// The target that selects the node's control core instead of a shard.
pub const CONTROL: u16 = u16::MAX;

/// The first bytes of every preamble.
pub const MAGIC: [u8; 6] = *b"GRIDKV";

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
    #[must_use]
    pub const fn new(target: u16, is_encrypted: bool) -> Self {
        Self { version: VERSION, version_min: VERSION_MIN, target, is_encrypted }
    }

    /// Serializes the preamble.
    #[must_use]
    pub fn encode(self) -> [u8; BYTES] {
        let mut bytes = [0; BYTES];
        bytes[..6].copy_from_slice(&MAGIC);
        bytes[6..8].copy_from_slice(&self.version.to_le_bytes());
        bytes[8..10].copy_from_slice(&self.target.to_le_bytes());
        bytes[10] = self.is_encrypted.into();
        bytes[12..14].copy_from_slice(&self.version_min.to_le_bytes());
        bytes
    }

    /// Returns the reason why the sender is incompatible with this node, if any. `is_encrypted` is
    /// true if this node encrypts its connections.
    #[must_use]
    pub fn incompatibility(self, is_encrypted: bool) -> Option<String> {
        if self.version < VERSION_MIN || self.version_min > VERSION {
            return Some(format!(
                "the peer uses cluster protocol version {}, but this node supports versions {VERSION_MIN} to {VERSION}",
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
        if bytes[..6] != MAGIC || bytes[10] > 1 || [bytes[11], bytes[14], bytes[15]] != [0; 3] {
            return Err(InvalidPreamble);
        }
        let u16_at = |offset: usize| u16::from_le_bytes([bytes[offset], bytes[offset + 1]]);
        let (version, version_min) = (u16_at(6), u16_at(12));
        Ok(Self { version, version_min, target: u16_at(8), is_encrypted: bytes[10] == 1 })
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
        assert_eq!(
            (preamble.incompatibility(false), preamble.incompatibility(true).is_some()),
            (None, true)
        );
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
