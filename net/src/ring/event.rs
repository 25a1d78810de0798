//! The events that a data ring reports to its owner, and how long it may wait for them.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use super::buffers::Lent;
use super::conn::ConnectionId;

/// How long [`DataRing::turn`](super::DataRing::turn) may wait for an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// Not at all.
    No,
    /// At most this long.
    AtMost(Duration),
    /// At most `limit`; but at its beginning only for several events, besides the ends of what this turn submits.
    /// Before Linux 6.12, and on `epoll`, it is [`Wait::AtMost`].
    Several {
        /// The number of events that end the wait at once.
        count: u32,
        /// The time after which one event is enough.
        within: Duration,
        /// The longest wait.
        limit: Duration,
    },
}

/// Bytes from a client, in a buffer of the ring.
#[derive(Debug)]
pub struct Received {
    /// The connection on which they arrived.
    pub connection: ConnectionId,
    pub(super) lent: Lent,
}

/// An event of a data ring.
#[derive(Debug)]
pub enum Event {
    /// A client has connected. Its data is read once the socket is adopted, by this or another
    /// ring.
    Accepted {
        /// Its socket.
        socket: OwnedFd,
        /// The listener at which it has arrived: they count from 0, in the order of
        /// [`DataRing::listen`](super::DataRing::listen).
        listener: usize,
    },
    /// A client could not be accepted, mostly because descriptors have run out. No further one is accepted until
    /// [`DataRing::accept_again`](super::DataRing::accept_again), so that the owner can wait for a while.
    AcceptFailed(io::Error),
    /// Data from a client has arrived. Recycle it before the next turn.
    Received(Received),
    /// The kernel has taken all bytes given to [`DataRing::send`](super::DataRing::send); the empty vector is
    /// returned.
    Sent(ConnectionId, Vec<u8>),
    /// The client has closed its end, or the connection has failed. Nothing more will be received;
    /// the owner calls [`DataRing::close`](super::DataRing::close).
    Ended(ConnectionId),
    /// The connection is gone, and its socket closed: the owner closed it, or a send failed.
    Closed(ConnectionId),
    /// An operation handed to [`DataRing::submit`](super::DataRing::submit) has ended.
    Completed(Completed),
    /// A descriptor given to [`DataRing::watch`](super::DataRing::watch) is ready, or has failed: the next operation on
    /// it shows which.
    Ready(u32),
}

/// The end of an operation, as reported by the kernel. Only a ring makes one, and only one for each
/// operation: its holder may take back the memory that the operation used.
#[derive(Debug, PartialEq, Eq)]
pub struct Completed {
    pub(super) token: u64,
    pub(super) result: i32,
}

impl Completed {
    /// The token with which the operation was submitted.
    #[must_use]
    pub const fn token(&self) -> u64 {
        self.token
    }

    /// The kernel's result: a count or a descriptor, or a negative error number.
    #[must_use]
    pub const fn result(&self) -> i32 {
        self.result
    }
}

/// The state of a descriptor to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interest {
    /// Readable, or ready to be accepted from.
    Readable,
    /// Writable, or connected.
    Writable,
}
