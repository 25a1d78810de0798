//! The destinations of replies: clients, other cores and other nodes.

/// The sender of a request, to which the reply goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[expect(missing_docs, reason = "`id` is the sender's ID for the request")]
pub enum ReplyTo {
    /// A client of this core.
    Client(ReplyPosition),
    /// Another core, on behalf of one of its clients.
    Core { core: usize, id: u64 },
}

/// The destination of a client's reply: a connection and a position in its reply queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReplyPosition {
    /// The driver's ID for the connection.
    pub connection: u64,
    /// The sequence number from [`ReplyQueue::reserve`](crate::replies::ReplyQueue::reserve).
    pub sequence: u64,
}

/// Identifies the peer link on which a request arrived and its reply is sent. Assigned by the
/// driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LinkId(pub u32);

/// The destination of a replica's reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplicaReplyTo {
    /// This core's own coordinator.
    Local,
    /// A peer's coordinator.
    Link(LinkId),
}

/// The result of one single-key part of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartOutcome {
    /// The reply was written.
    Reply,
    /// A per-key result of a counting command: true if the key counts.
    Count(bool),
    /// An error message was written.
    Failed,
    /// Nothing has happened. The shard reports what to wait for, after which the part must be
    /// retried.
    Wait,
}

/// A reply of this many bytes is moved between cores and queues, because a copy would stall the core.
pub const LONG_REPLY_BYTES: usize = 1 << 20;
