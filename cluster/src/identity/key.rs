//! A node's identity: an Ed25519 key pair. Other nodes know the public key, and the secret key
//! stays in the node's data directory.
//!
//! Only 32-byte digests are signed. They are computed with BLAKE3 in key derivation mode, with a
//! separate context for each purpose, so a signature for one purpose is invalid for any other.
//!
//! Verification is strict: it rejects keys and nonces of small order, which would make one
//! signature valid for many messages.

use std::fmt;
use std::str::FromStr;

use ed25519_dalek::{Signature, Signer as _, SigningKey, VerifyingKey};

use super::{KEY_BYTES, PublicKey, hex};
use crate::model::MemberId;

/// Length of a signature, in bytes.
pub(super) const SIGNATURE_BYTES: usize = 64;

pub(super) type Digest = [u8; 32];

/// An Ed25519 key pair. Its memory is zeroed on drop.
#[derive(Clone)]
pub struct Identity {
    pair: SigningKey,
}

impl Identity {
    /// Derives the key pair from a secret of 32 random bytes.
    pub fn from_secret(secret: [u8; KEY_BYTES]) -> Self {
        Self { pair: SigningKey::from_bytes(&secret) }
    }

    /// Returns the secret key, which must never leave the node.
    pub fn secret(&self) -> &[u8; KEY_BYTES] {
        self.pair.as_bytes()
    }

    /// Returns the public key.
    pub fn public(&self) -> PublicKey {
        PublicKey(self.pair.verifying_key().to_bytes())
    }

    /// Returns the member ID derived from the public key.
    pub fn id(&self) -> MemberId {
        self.public().id()
    }

    pub(super) fn sign(&self, digest: &Digest) -> [u8; SIGNATURE_BYTES] {
        self.pair.sign(digest).to_bytes()
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity({})", self.public())
    }
}

impl PublicKey {
    /// Returns true if the owner of this key signed `digest`. Takes about 60 us, so run cheaper
    /// checks first.
    pub(super) fn verify(&self, digest: &Digest, signature: &[u8; SIGNATURE_BYTES]) -> bool {
        let signature = Signature::from_bytes(signature);
        VerifyingKey::from_bytes(&self.0)
            .and_then(|key| key.verify_strict(digest, &signature))
            .is_ok()
    }
}

/// The text is not a valid public key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a public key: expected 64 hexadecimal digits")]
pub struct KeyError;

impl FromStr for PublicKey {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        let bytes = hex::decode(text).ok_or(KeyError)?;
        // Otherwise a typo could add a key to the trust list that no node can own.
        VerifyingKey::from_bytes(&bytes).map_err(|_| KeyError)?;
        Ok(Self(bytes))
    }
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    #[test]
    fn secret_makes_the_same_identity_each_time() {
        let identity = Identity::from_secret([7; 32]);
        assert_eq!(identity.secret(), &[7; 32]);
        let public = "ea4a6c63e29c520abef5507b132ec5f9954776aebebe7b92421eea691446d22c";
        assert_eq!(identity.public().to_string(), public);
        assert_eq!(identity.id(), identity.public().id());
        assert_eq!(identity.id(), MemberId(xxh3_64(&identity.public().0)));
    }

    #[test]
    fn public_key_round_trips_as_text() {
        let public = Identity::from_secret([8; 32]).public();
        assert_eq!(public.to_string().parse(), Ok(public));
        assert_eq!("".parse::<PublicKey>(), Err(KeyError));
        assert_eq!("0".repeat(63).parse::<PublicKey>(), Err(KeyError));
        // No point on the curve has y = 2.
        assert_eq!(format!("02{}", "00".repeat(31)).parse::<PublicKey>(), Err(KeyError));
    }

    #[test]
    fn signature_binds_key_and_digest() {
        let (identity, other) = (Identity::from_secret([1; 32]), Identity::from_secret([2; 32]));
        let signature = identity.sign(&[9; 32]);
        assert!(identity.public().verify(&[9; 32], &signature));
        assert!(!other.public().verify(&[9; 32], &signature));
        assert!(!identity.public().verify(&[8; 32], &signature));
        for at in 0..SIGNATURE_BYTES {
            let mut damaged = signature;
            damaged[at] ^= 1;
            assert!(!identity.public().verify(&[9; 32], &damaged), "byte {at}");
        }
    }

    #[test]
    fn key_of_small_order_signs_nothing() {
        // Without strict verification, the identity element as both key and nonce, with the scalar
        // 0, is a valid signature for every message.
        let mut point = [0; 32];
        point[0] = 1;
        let mut signature = [0; SIGNATURE_BYTES];
        signature[0] = 1;
        assert!(!PublicKey(point).verify(&[9; 32], &signature));
        assert!(!PublicKey([0; 32]).verify(&[9; 32], &[0; SIGNATURE_BYTES]));
    }

    #[test]
    fn secret_is_not_printed() {
        let identity = Identity::from_secret([0x5a; 32]);
        assert!(!format!("{identity:?}").contains(&hex::encode(identity.secret())));
    }
}
