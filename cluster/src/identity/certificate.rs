//! Certificates: the cluster key's signed statement that a node belongs to its cluster.
//!
//! The binary form is only the signature, because every verifier already knows the node and the
//! cluster. The text form is one line:
//!
//! ```text
//! gridkv-certificate-1 <signature: 128 hexadecimal digits>
//! ```
//!
//! The signature covers the length of the cluster name, the name, and the node's public key. A
//! certificate is therefore invalid for any other node or cluster, even a cluster with the same
//! key.
//!
//! Certificates do not expire. To ban a node, rotate the cluster key or give the nodes a list of
//! trusted keys.

use std::fmt;
use std::str::FromStr;

use super::credentials::{hash_name, is_cluster_name};
use super::hex;
use super::key::{Digest, Identity, SIGNATURE_BYTES};
use super::public_key::PublicKey;

/// Length of a certificate in bytes.
pub const CERTIFICATE_BYTES: usize = SIGNATURE_BYTES;

const LABEL: &str = "gridkv-certificate-1";
const CONTEXT: &str = "gridkv 1 certificate of a node";

/// The cluster key's signature over a node's public key and the cluster's name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Certificate {
    signature: [u8; SIGNATURE_BYTES],
}

impl Certificate {
    /// Certifies that the owner of `node` belongs to the cluster.
    ///
    /// # Panics
    ///
    /// Panics if `cluster` is not a valid [cluster name](is_cluster_name).
    pub fn issue(cluster_key: &Identity, node: PublicKey, cluster: &str) -> Self {
        assert!(is_cluster_name(cluster));
        Self { signature: cluster_key.sign(&digest(node, cluster)) }
    }

    /// Returns true if the owner of `cluster_key` has certified that `node` belongs to the cluster.
    /// Takes about 60 us.
    #[must_use]
    pub fn verify(&self, cluster_key: PublicKey, node: PublicKey, cluster: &str) -> bool {
        cluster_key.verify(&digest(node, cluster), &self.signature)
    }

    /// Returns the binary form of the certificate.
    pub const fn to_bytes(&self) -> [u8; CERTIFICATE_BYTES] {
        self.signature
    }

    /// Wraps bytes as a certificate without verifying them. Use [`Self::verify`] to verify.
    pub const fn from_bytes(bytes: [u8; CERTIFICATE_BYTES]) -> Self {
        Self { signature: bytes }
    }
}

fn digest(node: PublicKey, cluster: &str) -> Digest {
    let mut hash = blake3::Hasher::new_derive_key(CONTEXT);
    hash_name(&mut hash, cluster);
    hash.update(&node.0);
    *hash.finalize().as_bytes()
}

impl fmt::Display for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{LABEL} {}", hex::encode(&self.signature))
    }
}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The text is not a valid certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a certificate: expected one line with {LABEL} and 128 hexadecimal digits")]
pub struct CertificateError;

impl FromStr for Certificate {
    type Err = CertificateError;

    fn from_str(text: &str) -> Result<Self, CertificateError> {
        let Some((LABEL, digits)) = text.trim().split_once(' ') else {
            return Err(CertificateError);
        };
        let signature = hex::decode(digits).ok_or(CertificateError)?;
        Ok(Self { signature })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(seed: u8) -> Identity {
        Identity::from_secret([seed; 32])
    }

    /// A certificate is valid for exactly one node, one cluster and one signing key.
    #[test]
    fn certificate_binds_node_cluster_and_key() {
        let (key, node) = (identity(1), identity(2).public());
        let certificate = Certificate::issue(&key, node, "blue");
        assert!(certificate.verify(key.public(), node, "blue"));
        assert!(!certificate.verify(key.public(), node, "red"));
        assert!(!certificate.verify(key.public(), identity(3).public(), "blue"));
        assert!(!certificate.verify(identity(3).public(), node, "blue"));
    }

    #[test]
    fn certificate_round_trips_as_text_and_bytes() {
        let certificate = Certificate::issue(&identity(1), identity(2).public(), "blue");
        assert_eq!(Certificate::from_bytes(certificate.to_bytes()), certificate);
        assert_eq!(format!("{certificate}\n").parse(), Ok(certificate));
        let text = certificate.to_string();
        for other in ["", LABEL, &text[1..], &text[..text.len() - 1], &text.replace("-1", "-2")] {
            assert_eq!(other.parse::<Certificate>(), Err(CertificateError));
        }
    }

    #[test]
    fn certificate_with_any_byte_changed_certifies_nothing() {
        let (key, node) = (identity(1), identity(2).public());
        let bytes = Certificate::issue(&key, node, "blue").to_bytes();
        for at in 0..bytes.len() {
            let mut damaged = bytes;
            damaged[at] ^= 0x10;
            let certificate = Certificate::from_bytes(damaged);
            assert!(!certificate.verify(key.public(), node, "blue"), "byte {at}");
        }
    }
}
