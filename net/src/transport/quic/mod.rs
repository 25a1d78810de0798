//! QUIC: encrypted streams and datagrams over one UDP port, with one connection per peer.
//!
//! ```text
//!   cores                                               thread `gridkv-quic`
//!   data ring <-> socket === Unix socket pair === bridge <-> stream \
//!   data ring <-> socket === Unix socket pair === bridge <-> stream  > connection <-> UDP socket
//!   SWIM      <-> inbox of datagrams <---------------> datagrams    /
//! ```
//!
//! One thread drives the protocol (quinn-proto, a sans-I/O state machine) and bridges each stream
//! to one end of a Unix socket pair. A core holds the other end and treats it like a TCP socket.
//!
//! - **Identity:** TLS 1.3 with the nodes' own keys, as in [`crate::tls::NodeTls`]. Any key is
//!   accepted. The name of the socket pair records the proven key, and the nodes verify it inside
//!   the stream.
//! - **Backpressure:** a bridge reads from its socket only what QUIC accepts, and from QUIC only
//!   what its socket accepts, so both windows close when a reader stops.
//! - **Datagrams** use the QUIC datagram extension (RFC 9221). A datagram that exceeds the path MTU
//!   is sent as its own stream.
//! - **Unvalidated addresses:** a peer that has not proven that it can receive at its address costs
//!   no memory and one reply of at most three times the size of its packet. The numbers of
//!   handshakes in progress and of connections are bounded.

mod bridge;
mod config;
mod driver;
mod inbox;
mod name;
mod packets;
mod peer;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use quinn_proto::VarInt;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

use self::driver::Driver;
use self::inbox::Inbox;
use self::name::SocketName;
use super::{Connecting, Datagrams, Endpoint, Options, Streams};
use crate::ring::Interest;

/// Maximum number of accepted streams queued for the node. Further streams are refused.
const ACCEPTED_COUNT_MAX: usize = 256;

/// Maximum number of received datagrams queued for the node. Further datagrams are dropped.
const DATAGRAM_COUNT_MAX: usize = 1_024;

/// Maximum number of outgoing datagrams queued for the thread. Further datagrams are dropped.
const COMMAND_COUNT_MAX: usize = 1_024;

/// The first byte on the socket of a dialled stream if it connected.
const CONNECTED: u8 = b'+';
/// The first byte if it failed to connect. The reason follows.
const FAILED: u8 = b'-';

/// The application error code for ending a stream or connection. Peers do not distinguish codes.
const ERROR_CODE: VarInt = VarInt::from_u32(0);

/// Maximum length of a failure reason, in bytes.
const REASON_BYTES_MAX: usize = 256;

/// A request to the thread.
enum Command {
    /// Opens a stream and bridges it to the socket.
    Dial(SocketAddr, OwnedFd),
    /// Sends a datagram.
    Send(SocketAddr, Vec<u8>),
    /// Closes all connections and stops the thread.
    Shutdown,
}

/// The state that the thread shares with the cores.
struct Shared {
    commands: Inbox<Command>,
    accepted: Inbox<(OwnedFd, SocketAddr)>,
    datagrams: Inbox<(Vec<u8>, SocketAddr)>,
    /// The smoothed round-trip time of each connection, by its number.
    rtts: Mutex<BTreeMap<u64, Duration>>,
}

/// Listens at an address, over UDP.
pub(super) fn open(options: &Options) -> io::Result<Endpoint> {
    let shared = Arc::new(Shared {
        commands: Inbox::new()?,
        accepted: Inbox::new()?,
        datagrams: Inbox::new()?,
        rtts: Mutex::default(),
    });
    let driver = Driver::new(options, Arc::clone(&shared))?;
    let thread = std::thread::Builder::new().name("gridkv-quic".to_owned());
    let thread = Some(thread.spawn(move || driver.run())?);
    let quic = Arc::new(Quic { shared, thread });
    let datagrams = Box::new(QuicDatagrams(Arc::clone(&quic)));
    Ok(Endpoint { streams: quic, datagrams })
}

/// Creates a connected pair of Unix sockets: one for the node, and one for the thread.
fn socket_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    Ok(socketpair(AddressFamily::UNIX, SocketType::STREAM, flags, None)?)
}

/// The cores' handle to the QUIC thread. Dropping it stops the thread.
struct Quic {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for Quic {
    fn drop(&mut self) {
        self.shared.commands.push(Command::Shutdown);
        // The thread has already logged any panic.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

impl Streams for Quic {
    fn dial(&self, address: SocketAddr) -> io::Result<Connecting> {
        let (socket, bridge_socket) = socket_pair()?;
        self.shared.commands.push(Command::Dial(address, bridge_socket));
        Ok(Connecting { socket: Arc::new(socket), interest: Interest::Readable })
    }

    fn finish_dial(&self, socket: &OwnedFd) -> io::Result<()> {
        let mut first = [0];
        match rustix::io::read(socket, &mut first)? {
            0 => Err(io::ErrorKind::ConnectionAborted.into()),
            _ if first[0] == CONNECTED => Ok(()),
            _ => {
                let mut reason = [0; REASON_BYTES_MAX];
                let len = rustix::io::read(socket, &mut reason)?;
                Err(io::Error::other(String::from_utf8_lossy(&reason[..len]).into_owned()))
            }
        }
    }

    fn accept_fd(&self) -> &Arc<OwnedFd> {
        self.shared.accepted.descriptor()
    }

    fn accept(&self) -> io::Result<Option<(OwnedFd, SocketAddr)>> {
        Ok(self.shared.accepted.pop())
    }

    fn peer_key(&self, stream: BorrowedFd<'_>) -> Option<[u8; 32]> {
        SocketName::from_peer(stream).map(|name| name.key)
    }

    fn rtt(&self, stream: BorrowedFd<'_>) -> Option<Duration> {
        let name = SocketName::from_peer(stream)?;
        let by_connection = self.shared.rtts.lock().unwrap_or_else(PoisonError::into_inner);
        by_connection.get(&name.connection).copied()
    }
}

struct QuicDatagrams(Arc<Quic>);

impl Datagrams for QuicDatagrams {
    fn descriptor(&self) -> &Arc<OwnedFd> {
        self.0.shared.datagrams.descriptor()
    }

    fn receive(&self, buffer: &mut [u8]) -> Option<(usize, SocketAddr)> {
        let (bytes, from) = self.0.shared.datagrams.pop()?;
        let len = bytes.len().min(buffer.len());
        buffer[..len].copy_from_slice(&bytes[..len]);
        Some((len, from))
    }

    fn send(&self, to: SocketAddr, bytes: &[u8]) {
        let command = Command::Send(to, bytes.to_vec());
        // A full inbox counts as a lossy network.
        let _ = self.0.shared.commands.try_push(command, COMMAND_COUNT_MAX);
    }
}
