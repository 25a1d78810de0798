//! The tickets that a call on a shard waits for before it runs, and the positions of the write-ahead log
//! that its reply waits for.

use gridkv_storage::{LogPosition, Ticket};
use smallvec::SmallVec;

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
