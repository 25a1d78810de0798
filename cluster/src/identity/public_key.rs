//! The public key by which other nodes identify a node.

use std::fmt;

use xxhash_rust::xxh3::xxh3_64;

use super::hex;
use crate::model::MemberId;

/// Length of a public key and of a secret key, in bytes.
pub const KEY_BYTES: usize = 32;

/// The public key of an [`Identity`](super::Identity). Its text form is 64 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PublicKey(pub [u8; KEY_BYTES]);

impl PublicKey {
    /// Returns the member ID, which is the xxh3-64 hash of the key.
    pub fn id(&self) -> MemberId {
        MemberId(xxh3_64(&self.0))
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(&self.0))
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
