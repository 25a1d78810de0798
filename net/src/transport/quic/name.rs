//! The name of a bridge's socket. The holder of the other end reads the proven key from it, so no
//! table has to follow the socket from core to core.
//!
//! ```text
//!  0     32         40           48      56
//!  | key | endpoint | connection | token |      in the abstract namespace, integers little-endian
//! ```
//!
//! `endpoint` is a random number, which makes names unique among all processes of a machine.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::net::{SocketAddrUnix, bind, getpeername};

/// The proven key and the stream identity that are encoded in a socket's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SocketName {
    /// The Ed25519 key that the peer has proven to own.
    pub(super) key: [u8; 32],
    pub(super) endpoint: u64,
    /// The connection that carries the stream.
    pub(super) connection: u64,
    /// The bridge's epoll token.
    pub(super) token: u64,
}

impl SocketName {
    /// Binds `socket` to this name.
    pub(super) fn bind(self, socket: &OwnedFd) -> io::Result<()> {
        let numbers = [self.endpoint, self.connection, self.token].map(u64::to_le_bytes);
        let bytes = [&self.key[..], numbers.as_flattened()].concat();
        Ok(bind(socket, &SocketAddrUnix::new_abstract_name(&bytes)?)?)
    }

    /// Returns the name of the other end of a socket pair, or `None` if it has none.
    pub(super) fn from_peer(socket: BorrowedFd<'_>) -> Option<Self> {
        let address = SocketAddrUnix::try_from(getpeername(socket).ok()??).ok()?;
        let (key, rest) = address.abstract_name()?.split_first_chunk::<32>()?;
        let (&[endpoint, connection, token], []) = rest.as_chunks::<8>() else { return None };
        let [endpoint, connection, token] = [endpoint, connection, token].map(u64::from_le_bytes);
        Some(Self { key: *key, endpoint, connection, token })
    }
}
