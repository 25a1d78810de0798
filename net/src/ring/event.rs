//! The events that a data ring reports to its owner, and how long it may wait for them.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use super::buffers::FilledBuffer;
use super::conn::ConnectionId;

/// How long [`DataRing::tick`](super::DataRing::tick) may wait for an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// Do not wait.
    No,
    /// Wait at most this long.
    AtMost(Duration),
    /// Wait at most `timeout`. During the initial `window`, wait for several events, in
    /// addition to the completions of this iteration's submissions. Before Linux 6.12, and with
    /// `epoll`, this is equivalent to [`Wait::AtMost`].
    Batch {
        /// The number of events that ends the wait immediately.
        count: u32,
        /// The time after which one event is enough.
        window: Duration,
        /// The maximum wait.
        timeout: Duration,
    },
}

/// Bytes from a client, in a buffer of the ring.
#[derive(Debug)]
pub struct Received {
    /// The connection on which they arrived.
    pub connection: ConnectionId,
    pub(super) buffer: FilledBuffer,
}

/// An event of a data ring.
#[derive(Debug)]
pub enum Event {
    /// A client has connected. Its data is read once this or another ring adopts the socket.
    Accepted {
        /// The accepted socket.
        socket: OwnedFd,
        /// The index of the listener, counted from 0 in the order of the calls to
        /// [`DataRing::listen`](super::DataRing::listen).
        listener: usize,
    },
    /// A client could not be accepted, usually because file descriptors have run out. Accepting
    /// stops until [`resume_accepting`](super::DataRing::resume_accepting), so that the owner can
    /// back off.
    AcceptFailed(io::Error),
    /// Data has arrived from a client. Recycle its buffer before the next iteration.
    Received(Received),
    /// A connection in [`ReceiveMode::Direct`](super::ReceiveMode::Direct) has input. The event
    /// recurs in every iteration until the input has been read.
    Readable(ConnectionId),
    /// The kernel has accepted all bytes passed to [`DataRing::send`](super::DataRing::send). The
    /// emptied vector is returned for reuse.
    Sent(ConnectionId, Vec<u8>),
    /// The client has closed its end, or the connection has failed. No more data will arrive, and
    /// the owner must call [`DataRing::close`](super::DataRing::close).
    Eof(ConnectionId),
    /// The connection and its socket are closed, because the owner closed it or a send failed.
    Closed(ConnectionId),
    /// An operation passed to [`DataRing::submit`](super::DataRing::submit) has completed.
    Completed(Completed),
    /// A descriptor passed to [`DataRing::watch`](super::DataRing::watch) is ready or has failed.
    /// The next operation on it reveals which.
    Ready(u32),
}

/// The completion of an operation, as reported by the kernel. Only a ring can create one, exactly
/// once per operation, so its holder may reclaim the memory that the operation used.
#[derive(Debug, PartialEq, Eq)]
pub struct Completed {
    pub(super) token: u64,
    pub(super) result: i32,
}

impl Completed {
    /// Returns the token with which the operation was submitted.
    pub const fn token(&self) -> u64 {
        self.token
    }

    /// Returns the kernel's result: a count, a descriptor, or a negative error number.
    pub const fn result(&self) -> i32 {
        self.result
    }
}

/// The state of a descriptor to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interest {
    /// Readable, or ready to accept a connection.
    Readable,
    /// Writable, or connected.
    Writable,
}
