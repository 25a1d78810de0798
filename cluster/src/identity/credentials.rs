//! The local node's authentication settings.

use super::{Identity, Security, Trust};

/// Maximum length of a cluster name, in bytes.
pub const CLUSTER_NAME_BYTES_MAX: usize = 64;

/// A node's identity, security settings and cluster name.
#[derive(Clone, Debug)]
pub struct Credentials {
    /// The key pair of the node.
    pub identity: Identity,
    /// Whether the node authenticates its peers, and which keys it trusts.
    pub security: Security,
    /// Name of the cluster: see [`is_cluster_name`].
    pub cluster: String,
}

/// An error in a node's settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CredentialsError {
    /// The cluster name is invalid.
    #[error(
        "the cluster's name must be 1 to {CLUSTER_NAME_BYTES_MAX} ASCII letters, digits or \
         punctuation characters, without spaces"
    )]
    InvalidName,
    /// No other node would trust this node's certificate.
    #[error(
        "this node's certificate is not for its key, is for a different cluster name, or was not \
         signed by the cluster's key"
    )]
    InvalidCertificate,
}

impl Credentials {
    /// Validates the settings at startup, to catch errors that would make other nodes reject this
    /// one.
    ///
    /// # Errors
    ///
    /// Returns a [`CredentialsError`] if the cluster name or the certificate is invalid.
    pub fn validate(&self) -> Result<(), CredentialsError> {
        if !is_cluster_name(&self.cluster) {
            return Err(CredentialsError::InvalidName);
        }
        if let Security::Sign(Trust::ClusterKeys { keys, certificate }) = &self.security {
            let issuer = keys.first().ok_or(CredentialsError::InvalidCertificate)?;
            if !certificate.verify(*issuer, self.identity.public(), &self.cluster) {
                return Err(CredentialsError::InvalidCertificate);
            }
        }
        Ok(())
    }
}

/// Returns true if `name` is a valid cluster name: 1 to [`CLUSTER_NAME_BYTES_MAX`] visible ASCII
/// characters. The name of another cluster can therefore be logged without escaping.
pub fn is_cluster_name(name: &str) -> bool {
    (1..=CLUSTER_NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Adds a length-prefixed name to a hash, so that its end is unambiguous.
pub(super) fn hash_name(hash: &mut blake3::Hasher, name: &str) {
    hash.update(&(name.len() as u64).to_le_bytes());
    hash.update(name.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::Certificate;

    #[test]
    fn cluster_name_must_be_printable_ascii() {
        for name in ["a", "blue", "prod/eu-1", &"x".repeat(64)] {
            assert!(is_cluster_name(name), "{name}");
        }
        for name in ["", "a b", "a\n", "\x1b[2J", "\u{e4}", &"x".repeat(65)] {
            assert!(!is_cluster_name(name), "{name}");
        }
    }

    #[test]
    fn certificate_of_another_node_is_found_at_start() {
        let cluster_key = Identity::from_secret([1; 32]);
        let identity = Identity::from_secret([2; 32]);
        let local = |node: &Identity, name: &str, cluster: &str| Credentials {
            identity: identity.clone(),
            security: Security::Sign(Trust::ClusterKeys {
                keys: vec![cluster_key.public()],
                certificate: Certificate::issue(&cluster_key, node.public(), name),
            }),
            cluster: cluster.to_owned(),
        };
        assert_eq!(local(&identity, "blue", "blue").validate(), Ok(()));
        let invalid = Err(CredentialsError::InvalidCertificate);
        assert_eq!(local(&cluster_key, "blue", "blue").validate(), invalid);
        assert_eq!(local(&identity, "red", "blue").validate(), invalid);
        assert_eq!(local(&identity, "blue", "").validate(), Err(CredentialsError::InvalidName));
    }
}
