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

mod certificate;
mod datagram;
#[cfg(test)]
mod fuzz;
mod handshake;
pub mod hex;
mod introduction;
mod key;
mod local;
mod public_key;
mod refusal;
mod secret;
mod sender;
mod trust;
mod window;

pub use certificate::{CERTIFICATE_BYTES, Certificate, CertificateError};
pub use datagram::{
    Arrival, CLOCK_DIFFERENCE_MAX, DATAGRAM_BYTES_MAX, DatagramError, DatagramSeal, DatagramStats,
    OVERHEAD_BYTES_MAX, PAYLOAD_BYTES_MAX, VERIFICATIONS_PER_SECOND, VERIFICATIONS_PER_SENDER,
    is_datagram,
};
pub use handshake::{Handshake, Keys, Peer, Step};
pub use introduction::{Hello, MESSAGE_BYTES_MAX};
pub use key::{Identity, KeyError};
use local::hash_name;
pub use local::{CLUSTER_NAME_BYTES_MAX, Local, LocalError, is_cluster_name};
pub use public_key::{KEY_BYTES, PublicKey};
pub use refusal::{Reason, Refusal};
pub use secret::cluster_key;
pub use sender::Sender;
pub use trust::{Security, Trust};
