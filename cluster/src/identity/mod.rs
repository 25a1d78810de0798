//! The identity of a node, and its trust in other nodes.
//!
//! - [`Identity`]: a key pair; other nodes know its [`PublicKey`] and the short form of that
//! - [`Certificate`]: the cluster key's confirmation that a node belongs to the cluster
//! - [`cluster_key`]: the key that confirms it, from a secret that all nodes share
//! - [`Security`], [`Trust`]: whether nodes prove their identity, and which keys are trusted
//! - [`Handshake`]: the proof at the beginning of a connection
//! - [`DatagramSeal`]: the proof in each datagram
//! - [`Sender`]: what is proven of the sender of a message
//!
//! Callers pass in random bytes and the time. No state is kept about a node before it has proved
//! its identity.

#[cfg(feature = "signatures")]
mod certificate;
#[cfg(feature = "signatures")]
mod datagram;
#[cfg(all(test, feature = "signatures"))]
mod fuzz;
#[cfg(feature = "signatures")]
mod handshake;
pub mod hex;
#[cfg(feature = "signatures")]
mod introduction;
#[cfg(feature = "signatures")]
mod key;
#[cfg(feature = "signatures")]
mod local;
mod public_key;
#[cfg(feature = "signatures")]
mod refusal;
#[cfg(feature = "signatures")]
mod secret;
mod sender;
#[cfg(feature = "signatures")]
mod trust;
#[cfg(feature = "signatures")]
mod window;

#[cfg(feature = "signatures")]
pub use certificate::{CERTIFICATE_BYTES, Certificate, CertificateError};
#[cfg(feature = "signatures")]
pub use datagram::{
    Arrival, CLOCK_DIFFERENCE_MAX, DATAGRAM_BYTES_MAX, DatagramError, DatagramSeal, DatagramStats,
    OVERHEAD_BYTES_MAX, PAYLOAD_BYTES_MAX, VERIFICATIONS_PER_SECOND, VERIFICATIONS_PER_SENDER,
    is_datagram,
};
#[cfg(feature = "signatures")]
pub use handshake::{Handshake, Keys, Peer, Step};
#[cfg(feature = "signatures")]
pub use introduction::{Hello, MESSAGE_BYTES_MAX};
#[cfg(feature = "signatures")]
pub use key::{Identity, KeyError};
#[cfg(feature = "signatures")]
use local::hash_name;
#[cfg(feature = "signatures")]
pub use local::{CLUSTER_NAME_BYTES_MAX, Local, LocalError, is_cluster_name};
pub use public_key::{KEY_BYTES, PublicKey};
#[cfg(feature = "signatures")]
pub use refusal::{Reason, Refusal};
#[cfg(feature = "signatures")]
pub use secret::cluster_key;
pub use sender::Sender;
#[cfg(feature = "signatures")]
pub use trust::{Security, Trust};
