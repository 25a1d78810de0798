//! What a call on a shard can wait for: a resource before it runs, and the write-ahead log before its
//! reply is sent.

use gridkv_storage::{LogPosition, Ticket};
use smallvec::SmallVec;

use crate::error::Error;

/// What a call needs before it is retried. It has changed nothing, or has remembered its progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// Records that are only on disk.
    Disk,
    /// Space that the store is freeing, in its write-ahead log or by eviction.
    Space,
    /// Keys that another transaction has locked.
    Lock,
    /// The current record of a replicated key.
    Replicas,
    /// A task slot, a permit or working memory.
    Capacity,
    /// A later event loop iteration, because its time slice is spent or it must run as a task.
    Yield,
}

/// The reason why a call on a shard has returned no result. Only an [`Error`] can reach a client.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Halt {
    /// The call will be retried.
    #[error("the call has to wait: {0:?}")]
    Wait(Wait),
    /// The call has failed.
    #[error(transparent)]
    Error(Error),
}

impl Halt {
    /// Returns the error for a caller that cannot retry. A wait becomes [`Error::Busy`].
    #[must_use]
    pub fn into_error(self) -> Error {
        match self {
            Self::Wait(_) => Error::Busy,
            Self::Error(error) => error,
        }
    }

    /// Returns the error of a call that has been retried until it no longer waited.
    #[must_use]
    #[track_caller]
    pub fn into_final_error(self) -> Error {
        debug_assert!(matches!(self, Self::Error(_)), "a call has ended with {self:?}");
        self.into_error()
    }
}

impl From<Wait> for Halt {
    fn from(wait: Wait) -> Self {
        Self::Wait(wait)
    }
}

impl From<Error> for Halt {
    fn from(error: Error) -> Self {
        Self::Error(error)
    }
}

/// A ticket that a call must wait for before it is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ShardTicket {
    /// The index of the shard whose store issued the ticket.
    pub(crate) shard: u16,
    pub(crate) ticket: Ticket,
}

/// Tickets from this number on come from the shard itself, not from its store.
pub(crate) const FIRST_PAUSE_TICKET: u64 = 1 << 63;
/// Those from this number on are for a task slot, a permit or working memory.
pub(crate) const FIRST_CAPACITY_TICKET: u64 = 3 << 62;

impl ShardTicket {
    /// Returns true if the call does not wait for the store. It then no longer needs the
    /// records that its earlier tickets have pinned.
    pub(crate) const fn is_pause(&self) -> bool {
        self.ticket.0 >= FIRST_PAUSE_TICKET
    }

    /// Returns true if the call waits for a task slot, a permit or working memory.
    pub(crate) const fn is_for_capacity(&self) -> bool {
        self.ticket.0 >= FIRST_CAPACITY_TICKET
    }
}

/// All tickets that a call must wait for before it is retried.
pub(crate) type ShardTickets = SmallVec<[ShardTicket; 1]>;

/// A log position that must be durable before a reply may be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DurablePoint {
    /// The index of the shard in the node.
    pub shard: u16,
    pub(crate) position: LogPosition,
}

/// The state of a held reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HoldState {
    /// The position is not durable yet.
    Waiting,
    /// The position is durable.
    Durable,
    /// The log has failed, so the position will never be durable.
    Lost,
}

/// The result of work that completed immediately.
#[derive(Debug)]
pub struct Completed<T> {
    /// The value that the work returned.
    pub result: T,
    /// The position that must be durable before any client may see the result.
    pub hold: Option<DurablePoint>,
}

/// The positions that must all be durable before one reply may be sent.
pub type DurablePoints = SmallVec<[DurablePoint; 1]>;

/// Adds a hold, and keeps only the latest one of each shard.
pub fn add_hold(holds: &mut DurablePoints, hold: DurablePoint) {
    match holds.iter_mut().find(|it| it.shard == hold.shard) {
        Some(earlier) => *earlier = hold.max(*earlier),
        None => holds.push(hold),
    }
}
