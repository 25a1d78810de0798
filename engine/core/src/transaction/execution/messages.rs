//! The messages that the cores of a transaction exchange.

use super::Execution;
use crate::resp::failure::Failure;
use crate::transaction::commit::Commit;
use crate::transaction::locks::BranchId;

/// A transaction message between cores.
pub(crate) enum TxnMessage {
    /// Lock and copy this core's keys, then continue.
    Visit(Box<Execution>),
    /// Check these writes and return them with a vote.
    Prepare(BranchId, Commit, BranchAddress),
    /// A participant's vote, sent to the last core.
    Vote(BranchId, Vote),
    /// Apply the writes and unlock. Send a report if the commit needs one.
    Commit(BranchId, Commit),
    /// Tells the client's core that one core's writes are durable or have failed.
    Report(Report),
    /// The long reply of a core to the forwarded request with this number.
    LongReply(usize, u64, Vec<u8>),
    /// The [sequencer](crate::shard::sequencer) has news for a shard of this core.
    Wake,
}

/// Identifies a branch across the cores of a node.
#[derive(Clone, Copy)]
pub(crate) struct BranchAddress {
    pub(crate) core: usize,
    pub(crate) id: BranchId,
}

/// A participant's reply to `Prepare`. It returns the writes, with the error if they were rejected.
pub(crate) struct Vote {
    pub(crate) core: usize,
    pub(crate) commit: Commit,
    pub(crate) failure: Option<Failure>,
}

/// The result of a transaction on one core, sent to the client's core.
pub(crate) struct Report {
    pub(crate) number: u64,
    pub(crate) failure: Option<Failure>,
    pub(crate) has_written: bool,
    /// Set only by the last core that the transaction visited.
    pub(crate) execution: Option<Box<Execution>>,
}
