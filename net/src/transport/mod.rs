//! Transports carry streams and datagrams between nodes.
//!
//! A transport is selected by name ([`Registry`]): `tcp`, `tls`, `quic`, or one from another crate.
//! Every stream is exposed as the descriptor of a connected socket, so one data ring drives the
//! streams of all transports, and TCP pays no overhead for the abstraction.
//!
//! ```text
//!   dial(address) -> Connecting, whose socket becomes ready when the attempt completes
//!        |                                                  accept_fd() becomes readable
//!        v                                                            |
//!   finish_dial(socket) -> connected, or an error                     v
//!        |                                                  accept() -> socket and address
//!        +------------> read, write, shut down, close <---------------+
//! ```
//!
//! # Contract
//!
//! With the feature `testing`, `contract::check` tests these guarantees, including for
//! transports from other crates.
//!
//! - **Order:** the bytes of a stream arrive exactly once and in order. Write boundaries are not
//!   preserved.
//! - **Backpressure:** if a reader stops, the writer's socket fills up. The data in flight is
//!   bounded, and other streams are unaffected.
//! - **Half-open:** an end that shuts down its write side can still read. The other end reads all
//!   data and then EOF.
//! - **Close:** data written before a close is delivered, followed by EOF.
//! - **Datagrams** of up to [`DATAGRAM_BYTES_MAX`] bytes arrive intact or not at all. They may be
//!   reordered or duplicated. A reply can be sent to the sender's address.
//! - No operation blocks.

#[cfg(feature = "testing")]
pub mod contract;
mod mismatch;
mod preamble;
#[cfg(feature = "quic")]
mod quic;
mod registry;
mod tcp;

use std::io;
use std::net::SocketAddr;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

pub use gridkv_cluster::identity::{DATAGRAM_BYTES_MAX, Identity};
pub use gridkv_cluster::registry::UnknownName;

pub use self::preamble::{PreambleStatus, read_preamble, send_preamble};
pub use self::registry::{Encryption, Registry, Transport};
pub use crate::ring::Interest;

/// The options for opening a transport.
#[derive(Clone, Debug)]
pub struct Options {
    /// The address to listen on, for streams and datagrams.
    pub address: SocketAddr,
    /// The node's own key pair, for a transport that encrypts.
    pub identity: Identity,
    /// Time that sent data may stay unacknowledged before its connection is closed.
    pub peer_timeout: Duration,
    /// Idle time after which a connection is probed.
    pub keepalive: Duration,
}

/// An open transport: one address to which other nodes connect and send datagrams.
pub struct Endpoint {
    /// The streams, shared by all cores of the node.
    pub streams: Arc<dyn Streams>,
    /// The datagrams, used by one core.
    pub datagrams: Box<dyn Datagrams>,
}

impl std::fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Endpoint").finish_non_exhaustive()
    }
}

/// A stream that is being connected.
#[derive(Clone, Debug)]
pub struct Connecting {
    /// The socket that will carry the stream.
    pub socket: Arc<OwnedFd>,
    /// The readiness that the socket signals when the attempt completes, whether or not it
    /// succeeded.
    pub interest: Interest,
}

/// Reliable byte streams between nodes.
pub trait Streams: Send + Sync {
    /// Starts connecting to the transport of another node.
    ///
    /// # Errors
    ///
    /// Returns an error if the attempt fails immediately.
    fn dial(&self, address: SocketAddr) -> io::Result<Connecting>;

    /// Completes a connection attempt. Call it once, when the socket is ready. The socket is a
    /// stream only afterwards.
    ///
    /// # Errors
    ///
    /// Returns the reason why the connection failed.
    fn finish_dial(&self, socket: &OwnedFd) -> io::Result<()>;

    /// Returns a descriptor that is readable while a peer waits to be accepted.
    fn accept_fd(&self) -> &Arc<OwnedFd>;

    /// Accepts the next incoming stream, if any, and returns it with the peer's address.
    ///
    /// # Errors
    ///
    /// Usually fails because file descriptors have run out.
    fn accept(&self) -> io::Result<Option<(OwnedFd, SocketAddr)>>;

    /// Returns the Ed25519 key that the peer of a connected stream has proven to own, or `None` if
    /// the transport does not authenticate peers. A transport with [`Encryption::Native`] must
    /// return a key.
    fn peer_key(&self, _stream: BorrowedFd<'_>) -> Option<[u8; 32]> {
        None
    }

    /// Returns the smoothed round-trip time of a stream, if known.
    fn rtt(&self, _stream: BorrowedFd<'_>) -> Option<Duration> {
        None
    }
}

/// Unreliable messages between nodes.
pub trait Datagrams: Send {
    /// Returns a descriptor that is readable while a datagram is pending.
    fn descriptor(&self) -> &Arc<OwnedFd>;

    /// Receives the next datagram, if any, and returns its length and sender. A datagram longer
    /// than `buffer` is truncated.
    fn receive(&self, buffer: &mut [u8]) -> Option<(usize, SocketAddr)>;

    /// Sends a datagram. It may be lost.
    fn send(&self, to: SocketAddr, bytes: &[u8]);
}
