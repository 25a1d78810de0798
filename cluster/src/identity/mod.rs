//! Node identity and authentication between nodes.
//!
//! - [`Identity`]: a key pair. Other nodes know its [`PublicKey`] and the member ID derived from
//!   it.
//! - [`Certificate`]: the cluster key's statement that a node belongs to the cluster.
//! - [`cluster_key`]: derives the cluster key from a secret that all nodes share.
//! - [`Security`], [`Trust`]: whether nodes authenticate, and which keys are trusted.
//! - [`Handshake`]: authenticates a connection.
//! - [`DatagramAuth`]: authenticates each datagram.
//! - [`Sender`]: the authenticated sender of a message.
//!
//! Callers supply random bytes and the time. No state is kept about a node until it has
//! authenticated.

mod certificate;
mod credentials;
mod datagram;
#[cfg(test)]
mod fuzz;
mod handshake;
pub mod hex;
mod introduction;
mod key;
mod public_key;
mod refusal;
mod secret;
mod sender;
mod trust;
mod window;

pub use certificate::{CERTIFICATE_BYTES, Certificate, CertificateError};
pub use credentials::{CLUSTER_NAME_BYTES_MAX, Credentials, CredentialsError, is_cluster_name};
pub use datagram::{
    Arrival, CLOCK_SKEW_MAX, DATAGRAM_BYTES_MAX, DatagramAuth, DatagramError, DatagramStats,
    OVERHEAD_BYTES_MAX, PAYLOAD_BYTES_MAX, VERIFICATIONS_PER_SECOND, VERIFICATIONS_PER_SENDER,
    is_datagram,
};
pub use handshake::{Handshake, Peer, SessionKeys, Step};
pub use introduction::{Hello, MESSAGE_BYTES_MAX};
pub use key::{Identity, KeyError};
pub use public_key::{KEY_BYTES, PublicKey};
pub use refusal::{Reason, Refusal};
pub use secret::cluster_key;
pub use sender::Sender;
pub use trust::{Security, Trust};
