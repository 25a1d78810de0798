//! The settings with which a node proves who it is.

use super::{Identity, Security, Trust};

/// Longest name of a cluster, in bytes.
pub const CLUSTER_NAME_BYTES_MAX: usize = 64;

/// A node's identity, trust and cluster.
#[derive(Clone, Debug)]
pub struct Local {
    /// The key pair of the node.
    pub identity: Identity,
    /// The node's trust in others.
    pub security: Security,
    /// Name of the cluster: see [`is_cluster_name`].
    pub cluster: String,
}

/// An error in a node's settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LocalError {
    /// The name of the cluster is not valid.
    #[error(
        "the cluster's name must be 1 to {CLUSTER_NAME_BYTES_MAX} ASCII letters, digits or marks, \
         without blanks"
    )]
    Name,
    /// No other node would trust this node's certificate.
    #[error(
        "this node's certificate is not for its key, for another cluster's name, or not signed by \
         the cluster's key"
    )]
    Certificate,
}

impl Local {
    /// Finds errors at the start that other nodes would refuse later.
    ///
    /// # Errors
    ///
    /// [`LocalError`].
    pub fn check(&self) -> Result<(), LocalError> {
        if !is_cluster_name(&self.cluster) {
            return Err(LocalError::Name);
        }
        if let Security::Sign(Trust::ClusterKeys { keys, certificate }) = &self.security
            && !keys.first().is_some_and(|key| {
                certificate.certifies(*key, self.identity.public(), &self.cluster)
            })
        {
            return Err(LocalError::Certificate);
        }
        Ok(())
    }
}

/// True when a text can be the name of a cluster: 1 to [`CLUSTER_NAME_BYTES_MAX`] visible ASCII
/// characters. So a log can show the name of another cluster unchanged.
#[must_use]
pub fn is_cluster_name(name: &str) -> bool {
    (1..=CLUSTER_NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Adds a name with its length to a hash, so that its end is unambiguous.
pub(super) fn hash_name(hash: &mut blake3::Hasher, name: &str) {
    hash.update(&(name.len() as u64).to_le_bytes());
    hash.update(name.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::Certificate;

    #[test]
    fn names_that_would_disturb_a_log_are_none() {
        for name in ["a", "blue", "prod/eu-1", &"x".repeat(64)] {
            assert!(is_cluster_name(name), "{name}");
        }
        for name in ["", "a b", "a\n", "\x1b[2J", "\u{e4}", &"x".repeat(65)] {
            assert!(!is_cluster_name(name), "{name}");
        }
    }

    #[test]
    fn certificate_of_another_node_is_found_at_start() {
        let (cluster_key, identity) =
            (Identity::from_secret([1; 32]), Identity::from_secret([2; 32]));
        let local = |node: &Identity, name: &str, cluster: &str| Local {
            identity: identity.clone(),
            security: Security::Sign(Trust::ClusterKeys {
                keys: vec![cluster_key.public()],
                certificate: Certificate::issue(&cluster_key, node.public(), name),
            }),
            cluster: cluster.to_owned(),
        };
        assert_eq!(local(&identity, "blue", "blue").check(), Ok(()));
        assert_eq!(local(&cluster_key, "blue", "blue").check(), Err(LocalError::Certificate));
        assert_eq!(local(&identity, "red", "blue").check(), Err(LocalError::Certificate));
        assert_eq!(local(&identity, "blue", "").check(), Err(LocalError::Name));
    }
}
