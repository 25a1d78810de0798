//! Handshake failures, with messages for operators.
//!
//! A node that rejects its peer sends a one-byte reason as its last message, so that both ends can
//! log the cause. The message is not signed. Forging it is harmless, because its only effect is to
//! close the connection.

use super::introduction::{self, DecodeError, VERSION};
use super::public_key::PublicKey;

/// The reason why a handshake failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The peer uses a different handshake version.
    #[error("the peer uses handshake version {version}, but this node uses version {VERSION}")]
    Version {
        /// The peer's version.
        version: u16,
    },
    /// The peer belongs to a cluster with a different name.
    #[error(
        "the peer belongs to the cluster {name:?}, but this node belongs to another: compare cluster.name"
    )]
    WrongCluster {
        /// Name of the peer's cluster.
        name: String,
    },
    /// The peer belongs to a different cluster with the same name.
    #[error(
        "the peer belongs to another cluster of the same name (ID {cluster_id:016x}): the two \
         were created separately or restored from different plans, and one must join the other \
         with an empty data directory"
    )]
    WrongClusterId {
        /// ID of the peer's cluster.
        cluster_id: u64,
    },
    /// Only one of the two ends signs.
    #[error("{}", describe_security(*.signs))]
    Security {
        /// True if the peer signs.
        signs: bool,
    },
    /// The peer requests a different shard than the connection was opened for.
    #[error("the peer requests shard {target}, but the connection was opened for another")]
    WrongShard {
        /// Number of the requested shard.
        target: u16,
    },
    /// The peer has this node's key.
    #[error(
        "the peer has this node's own key: the node has connected to itself, or a data directory \
         was copied"
    )]
    SameKey,
    /// The peer's key is not in the trust list.
    #[error("the peer's key {0} is not among the trusted keys")]
    Untrusted(PublicKey),
    /// The peer presented no certificate.
    #[error(
        "the peer presented no certificate for its key {0}, and this node trusts only the cluster key"
    )]
    NoCertificate(PublicKey),
    /// The peer's key was revoked.
    #[error("the peer's key was revoked")]
    Revoked,
    /// The certificate was signed by another cluster key, or issued for another cluster or node.
    #[error(
        "the peer's certificate for the key {0} was not issued by this cluster's key for this cluster"
    )]
    BadCertificate(PublicKey),
    /// The peer does not own the key that it presents, or a message was modified in transit.
    #[error("the peer's signature is invalid: it does not own its key, or messages were modified")]
    BadSignature,
    /// The peer's ephemeral key would make the session key predictable.
    #[error("the peer's part of the session key is invalid")]
    WeakKey,
    /// The bytes are not the expected message.
    #[error("the peer sent a malformed or unexpected handshake message")]
    Malformed,
    /// The peer rejected this node for this reason.
    #[error("the peer refused the connection: {0}")]
    ByPeer(Reason),
}

fn describe_security(signs: bool) -> &'static str {
    if signs {
        "the peer signs and this node does not: compare cluster_secret and cluster_security"
    } else {
        "the peer does not sign and this node does: compare cluster_secret and cluster_security"
    }
}

/// The peer's unauthenticated reason for rejecting this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Reason {
    /// See [`Refusal::Version`].
    #[error("it uses handshake version {version}, but this node uses version {VERSION}")]
    Version {
        /// The peer's version.
        version: u16,
    },
    /// See [`Refusal::WrongCluster`].
    #[error("it belongs to a cluster with a different name")]
    WrongCluster,
    /// See [`Refusal::WrongClusterId`].
    #[error("it belongs to another cluster of the same name")]
    WrongClusterId,
    /// See [`Refusal::Security`].
    #[error("only one of the two nodes signs: compare cluster_secret")]
    Security,
    /// See [`Refusal::WrongShard`].
    #[error("the requested shard is not the one the connection was opened for")]
    WrongShard,
    /// See [`Refusal::SameKey`].
    #[error("it has the same key as this node")]
    SameKey,
    /// See [`Refusal::Untrusted`].
    #[error("it does not trust this node's key: add the key to its trusted keys")]
    Untrusted,
    /// See [`Refusal::Revoked`].
    #[error(
        "it has revoked this node's key: create a new one with `gridkv keygen` in an empty data directory"
    )]
    Revoked,
    /// See [`Refusal::NoCertificate`].
    #[error("it requires a certificate from the cluster key, and this node presented none")]
    NoCertificate,
    /// See [`Refusal::BadCertificate`].
    #[error("this node's certificate was not issued by its cluster key: compare cluster_secret")]
    BadCertificate,
    /// See [`Refusal::BadSignature`].
    #[error("it could not verify this node's signature: messages were modified in transit")]
    BadSignature,
    /// See [`Refusal::WeakKey`].
    #[error("this node's part of the session key is invalid")]
    WeakKey,
    /// See [`Refusal::Malformed`].
    #[error("it cannot read this node's handshake message")]
    Malformed,
    /// A reason that this version does not know.
    #[error("unknown reason code {0}")]
    Unknown(u8),
}

impl Refusal {
    /// Serializes the final message to the peer. Returns `None` if the peer sent the refusal.
    #[must_use]
    pub fn encode(&self) -> Option<Vec<u8>> {
        let reason = match self {
            Self::Version { .. } => 1,
            Self::WrongCluster { .. } => 2,
            Self::WrongClusterId { .. } => 3,
            Self::Security { .. } => 4,
            Self::WrongShard { .. } => 5,
            Self::SameKey => 6,
            Self::Untrusted(_) => 7,
            Self::NoCertificate(_) => 8,
            Self::BadCertificate(_) => 9,
            Self::BadSignature => 10,
            Self::WeakKey => 11,
            Self::Malformed => 12,
            Self::Revoked => 13,
            Self::ByPeer(_) => return None,
        };
        Some(introduction::encode_refusal(reason))
    }

    /// Returns the reason if `bytes` is a refusal of any version. [`Handshake`](super::Handshake)
    /// checks its own messages, so this is for refusals that arrive after the handshake.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Reason> {
        let (reason, version) = introduction::decode_refusal(bytes)?;
        Some(match reason {
            1 => Reason::Version { version },
            2 => Reason::WrongCluster,
            3 => Reason::WrongClusterId,
            4 => Reason::Security,
            5 => Reason::WrongShard,
            6 => Reason::SameKey,
            7 => Reason::Untrusted,
            8 => Reason::NoCertificate,
            9 => Reason::BadCertificate,
            10 => Reason::BadSignature,
            11 => Reason::WeakKey,
            12 => Reason::Malformed,
            13 => Reason::Revoked,
            other => Reason::Unknown(other),
        })
    }
}

impl From<DecodeError> for Refusal {
    fn from(error: DecodeError) -> Self {
        match error {
            DecodeError::Malformed => Self::Malformed,
            DecodeError::Version(version) => Self::Version { version },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_decodes_the_reason() {
        let key = PublicKey([1; 32]);
        let cases = [
            (Refusal::Version { version: 9 }, Reason::Version { version: VERSION }),
            (Refusal::WrongCluster { name: "red".to_owned() }, Reason::WrongCluster),
            (Refusal::WrongClusterId { cluster_id: 1 }, Reason::WrongClusterId),
            (Refusal::Security { signs: true }, Reason::Security),
            (Refusal::WrongShard { target: 1 }, Reason::WrongShard),
            (Refusal::SameKey, Reason::SameKey),
            (Refusal::Untrusted(key), Reason::Untrusted),
            (Refusal::NoCertificate(key), Reason::NoCertificate),
            (Refusal::BadCertificate(key), Reason::BadCertificate),
            (Refusal::BadSignature, Reason::BadSignature),
            (Refusal::WeakKey, Reason::WeakKey),
            (Refusal::Malformed, Reason::Malformed),
            (Refusal::Revoked, Reason::Revoked),
        ];
        for (refusal, reason) in cases {
            let bytes = refusal.encode().unwrap();
            assert_eq!(bytes.len(), 8);
            assert_eq!(Refusal::decode(&bytes), Some(reason), "{refusal}");
        }
    }

    #[test]
    fn refusal_is_not_answered() {
        assert_eq!(Refusal::ByPeer(Reason::SameKey).encode(), None);
        assert_eq!(Refusal::decode(&[4, 200, 7, 0, 0, 0, 0, 0]), Some(Reason::Unknown(200)));
        assert_eq!(Refusal::decode(&[4, 2, 1, 0, 0, 0, 0]), None);
        assert_eq!(Refusal::decode(&[3, 2, 1, 0, 0, 0, 0, 0]), None);
    }
}
