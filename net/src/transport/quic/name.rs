//! The name of a bridge's socket. The holder of the other end reads the proven key from it, so no
//! table has to follow the socket from core to core.
//!
//! ```text
//!  0     32    40           48       56
//!  | key | run | connection | number |      in the abstract namespace, integers little-endian
//! ```
//!
//! `run` is a random number per endpoint, which makes names unique among all processes of a
//! machine.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::net::{SocketAddrUnix, bind, getpeername};

const BYTES: usize = 56;

/// The proven key and the stream identity that are encoded in a socket's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Name {
    /// The Ed25519 key that the peer has proven to own.
    pub(super) key: [u8; 32],
    pub(super) run: u64,
    /// The connection that carries the stream.
    pub(super) connection: u64,
    /// The number of the bridge.
    pub(super) number: u64,
}

impl Name {
    /// Binds `socket` to this name.
    pub(super) fn bind(self, socket: &OwnedFd) -> io::Result<()> {
        let mut bytes = [0; BYTES];
        bytes[..32].copy_from_slice(&self.key);
        bytes[32..40].copy_from_slice(&self.run.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.connection.to_le_bytes());
        bytes[48..].copy_from_slice(&self.number.to_le_bytes());
        Ok(bind(socket, &SocketAddrUnix::new_abstract_name(&bytes)?)?)
    }

    /// Returns the name of the other end of a socket pair, or `None` if it has none.
    pub(super) fn of_other_end(socket: BorrowedFd<'_>) -> Option<Self> {
        let address = SocketAddrUnix::try_from(getpeername(socket).ok()??).ok()?;
        let bytes: &[u8; BYTES] = address.abstract_name()?.try_into().ok()?;
        let number = |at: usize| {
            let bytes = bytes[at..].first_chunk().expect("a name ends with numbers");
            u64::from_le_bytes(*bytes)
        };
        let key = *bytes.first_chunk().expect("a name begins with a key");
        Some(Self { key, run: number(32), connection: number(40), number: number(48) })
    }
}
