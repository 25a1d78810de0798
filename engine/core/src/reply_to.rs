//! The receivers of answers: clients, other cores, other nodes.

use gridkv_cluster::WallTime;

/// The sender of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "`id` is the sender's number for the request")]
pub enum ReplyTo {
    /// A client of this core.
    Client(ReplySlot),
    /// Another core, for a client of its own.
    Core { core: usize, id: u64 },
    /// Another node, for a client of its own that waits until `deadline`.
    Peer { link: LinkId, id: u64, deadline: WallTime },
}

/// The receiver of an answer: a connection, and the place of the reply in its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplySlot {
    /// The driver's number for the connection.
    pub connection: u64,
    /// From [`Replies::wait`](crate::replies::Replies::wait).
    pub sequence: u64,
}

/// The link to a peer, by which its requests are answered: a number that the driver gives out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LinkId(pub u32);

/// The receiver of a replica's answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// This core's own coordinator.
    Own,
    /// A peer's coordinator.
    Link(LinkId),
}

/// The result of one part of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The reply was written.
    Reply,
    /// Whether the key counts.
    Count(bool),
    /// The text of an error was written.
    Failed,
    /// Nothing has happened: the shard says what to wait for, and then the part must be run again.
    Wait,
}
