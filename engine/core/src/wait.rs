//! The two things that a call on a shard can wait for: the disk before it runs, and the log before it is answered.

use gridkv_storage::{LogPosition, Ticket};
use smallvec::SmallVec;

/// A ticket that a call has to wait for before it is run again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Wait {
    /// The shard whose store has issued it, by its number in the node.
    pub(crate) shard: u16,
    pub(crate) ticket: Ticket,
}

/// All tickets that a call has to wait for before it is run again; empty for none.
pub(crate) type Waits = SmallVec<[Wait; 1]>;

/// A position that must be durable before an answer may leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DurablePoint {
    /// The shard, by its number in the node.
    pub(crate) shard: u16,
    pub(crate) position: LogPosition,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
/// Whether an answer may leave.
pub enum HoldState {
    /// Not yet.
    Waiting,
    /// The position is on disk.
    Durable,
    /// The log has failed: the position will never be durable.
    Lost,
}

/// The result of work that has run at once.
#[derive(Debug)]
pub struct Done<T> {
    /// The value that the work has returned.
    pub result: T,
    /// No client may hear of the result before this is durable.
    pub hold: Option<DurablePoint>,
}

/// The holds of one answer.
pub type DurablePoints = SmallVec<[DurablePoint; 1]>;
