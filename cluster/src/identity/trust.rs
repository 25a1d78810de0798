//! The keys that a node trusts.
//!
//! A node trusts either a list of keys or every key that a cluster key has certified. Cheap checks
//! come first: a list lookup is nearly free, while a certificate costs one signature verification.

use super::certificate::Certificate;
use super::public_key::PublicKey;
use super::refusal::Refusal;

/// Determines whether nodes authenticate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Security {
    /// No authentication. Any node that can reach the cluster port is trusted.
    Off,
    /// Datagrams and handshakes are signed, and frames carry a MAC under a session key.
    Sign(Trust),
}

/// The keys whose signatures are trusted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Trust {
    /// The keys in this list, which may include the node's own.
    Keys(Vec<PublicKey>),
    /// Every key that a cluster key has certified.
    ClusterKeys {
        /// The cluster keys. Normally one, and more during key rotation.
        keys: Vec<PublicKey>,
        /// This node's own certificate, signed by the first of these keys.
        certificate: Certificate,
    },
}

/// The kind of authentication that a node sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Mode {
    Unsigned = 0,
    Signed = 1,
    Certified = 2,
}

impl Mode {
    pub(super) const fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            0 => Some(Self::Unsigned),
            1 => Some(Self::Signed),
            2 => Some(Self::Certified),
            _ => None,
        }
    }

    pub(super) const fn is_signed(self) -> bool {
        !matches!(self, Self::Unsigned)
    }
}

impl Security {
    /// Returns true if nodes authenticate.
    pub const fn is_signing(&self) -> bool {
        matches!(self, Self::Sign(_))
    }

    /// Returns true if a cluster key that `previous` trusted is no longer trusted. Peers
    /// certified by that key must then authenticate again.
    pub fn has_dropped_key_from(&self, previous: &Self) -> bool {
        match (previous, self) {
            (
                Self::Sign(Trust::ClusterKeys { keys: previous, .. }),
                Self::Sign(Trust::ClusterKeys { keys, .. }),
            ) => previous.iter().any(|key| !keys.contains(key)),
            _ => false,
        }
    }

    pub(super) const fn mode(&self) -> Mode {
        match self {
            Self::Off => Mode::Unsigned,
            Self::Sign(Trust::Keys(_)) => Mode::Signed,
            Self::Sign(Trust::ClusterKeys { .. }) => Mode::Certified,
        }
    }

    /// Returns this node's own certificate.
    pub(super) const fn certificate(&self) -> Option<Certificate> {
        match self {
            Self::Sign(Trust::ClusterKeys { certificate, .. }) => Some(*certificate),
            _ => None,
        }
    }
}

impl Trust {
    /// Checks whether a key is trusted. Verifies a signature only if trust is based on cluster keys
    /// and a certificate was sent.
    pub(super) fn verify_peer(
        &self,
        key: PublicKey,
        certificate: Option<Certificate>,
        cluster: &str,
    ) -> Result<(), Refusal> {
        match self {
            Self::Keys(trusted) if trusted.contains(&key) => Ok(()),
            Self::Keys(_) => Err(Refusal::Untrusted(key)),
            Self::ClusterKeys { keys, .. } => {
                let certificate = certificate.ok_or(Refusal::NoCertificate(key))?;
                let is_certified = keys.iter().any(|it| certificate.verify(*it, key, cluster));
                if is_certified { Ok(()) } else { Err(Refusal::BadCertificate(key)) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::Identity;

    fn identity(seed: u8) -> Identity {
        Identity::from_secret([seed; 32])
    }

    #[test]
    fn trust_list_ignores_certificates() {
        let certificate = Certificate::issue(&identity(9), identity(3).public(), "blue");
        let trust = Trust::Keys(vec![identity(1).public(), identity(2).public()]);
        assert_eq!(trust.verify_peer(identity(2).public(), None, "blue"), Ok(()));
        let untrusted = identity(3).public();
        let result = trust.verify_peer(untrusted, Some(certificate), "blue");
        assert_eq!(result, Err(Refusal::Untrusted(untrusted)));
    }

    #[test]
    fn cluster_key_trusts_its_own_certificates() {
        let (cluster_key, node) = (identity(9), identity(1).public());
        let certificate = Certificate::issue(&cluster_key, node, "blue");
        let trust = Trust::ClusterKeys { keys: vec![cluster_key.public()], certificate };
        assert_eq!(trust.verify_peer(node, Some(certificate), "blue"), Ok(()));
        assert_eq!(trust.verify_peer(node, None, "blue"), Err(Refusal::NoCertificate(node)));
        let other = identity(2).public();
        let forged = Certificate::issue(&identity(2), other, "blue");
        let invalid =
            [(node, certificate, "red"), (other, certificate, "blue"), (other, forged, "blue")];
        for (key, certificate, cluster) in invalid {
            let result = trust.verify_peer(key, Some(certificate), cluster);
            assert_eq!(result, Err(Refusal::BadCertificate(key)));
        }
    }

    #[test]
    fn both_cluster_keys_are_trusted_during_rotation() {
        let node = identity(1).public();
        let [old, new] = [8, 9].map(|seed| Certificate::issue(&identity(seed), node, "blue"));
        let keys = vec![identity(8).public(), identity(9).public()];
        let trust = Trust::ClusterKeys { keys, certificate: old };
        assert_eq!(trust.verify_peer(node, Some(old), "blue"), Ok(()));
        assert_eq!(trust.verify_peer(node, Some(new), "blue"), Ok(()));
        let trust = Trust::ClusterKeys { keys: vec![identity(9).public()], certificate: new };
        assert_eq!(trust.verify_peer(node, Some(old), "blue"), Err(Refusal::BadCertificate(node)));
    }
}
