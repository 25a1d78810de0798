//! Sends and reads the preamble of a stream between nodes, directly on its socket, before a data
//! ring adopts it.

use std::io;
use std::os::fd::OwnedFd;

use gridkv_cluster::wire::preamble::{self, MAGIC, Preamble};
use rustix::io::Errno;
use rustix::net::RecvFlags;

/// Sends the preamble on a new stream.
///
/// # Errors
///
/// Fails if the preamble cannot be written completely.
pub fn send_preamble(socket: &OwnedFd, preamble: Preamble) -> io::Result<()> {
    // A new socket always has buffer space for a few bytes.
    match rustix::io::write(socket, &preamble.encode())? {
        preamble::BYTES => Ok(()),
        _ => Err(io::ErrorKind::WriteZero.into()),
    }
}

/// The result of reading the preamble of an accepted peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PreambleStatus {
    /// The preamble is not complete yet.
    Incomplete,
    /// The preamble, which has been consumed from the socket.
    Complete(Preamble),
    /// The peer has disconnected, the read failed, or the data is not a node's preamble.
    Invalid,
}

/// Reads the preamble from a socket, if it has arrived.
#[must_use]
pub fn read_preamble(socket: &OwnedFd) -> PreambleStatus {
    let mut bytes = [0; preamble::BYTES];
    match rustix::net::recv(socket, &mut bytes, RecvFlags::PEEK | RecvFlags::DONTWAIT) {
        Ok((0, _)) => return PreambleStatus::Invalid,
        Ok((len, _)) if len < preamble::BYTES => {
            // Reject immediately if the bytes so far cannot be the start of a preamble.
            let is_prefix = MAGIC.starts_with(&bytes[..len.min(MAGIC.len())]);
            return if is_prefix { PreambleStatus::Incomplete } else { PreambleStatus::Invalid };
        }
        Ok(_) => {}
        Err(Errno::AGAIN | Errno::INTR) => return PreambleStatus::Incomplete,
        Err(_) => return PreambleStatus::Invalid,
    }
    match rustix::net::recv(socket, &mut bytes, RecvFlags::DONTWAIT) {
        Ok((preamble::BYTES, _)) => {
            Preamble::decode(&bytes).map_or(PreambleStatus::Invalid, PreambleStatus::Complete)
        }
        _ => PreambleStatus::Invalid,
    }
}
