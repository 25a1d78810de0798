//! Holds replies until the write-ahead log of their shard is durable.
//!
//! A durable point is a position in a shard's log. Replies that wait for the same point are
//! released together. A connection keeps its held replies in its own queue and is only notified
//! when to check it again.
//!
//! # Invariants
//!
//! - A held reply is released exactly once: when the log is durable up to its point, or as an error
//!   if the log fails first.

use std::collections::BTreeMap;

use gridkv_storage::LogPosition;

use crate::exec::job::Job;
use crate::reply_to::{PartOutcome, ReplyTo};
use crate::transaction::locks::BranchId;
use crate::wait::{DurablePoint, DurablePoints};

/// All replies that wait for one durable point.
#[derive(Default)]
pub(crate) struct HeldReplies {
    /// Connections whose next reply is held.
    pub(crate) connections: Vec<u64>,
    /// The destination, kind and length in `bytes` of each reply part.
    parts: Vec<(ReplyTo, PartOutcome, u32)>,
    /// The bytes of the reply parts, concatenated.
    bytes: Vec<u8>,
    /// Jobs, each with the durable points that it still has to wait for.
    pub(crate) jobs: Vec<(Box<dyn Job>, DurablePoints)>,
    /// Transaction branches (the part of a transaction on this core) whose result is held.
    pub(crate) branches: Vec<BranchId>,
}

impl HeldReplies {
    /// Returns the reply parts, each with its destination.
    pub(crate) fn parts(&self) -> impl Iterator<Item = (ReplyTo, PartOutcome, &[u8])> {
        let mut rest = &self.bytes[..];
        self.parts.iter().map(move |(reply_to, part, len)| {
            let (part_bytes, remainder) = rest.split_at(*len as usize);
            rest = remainder;
            (*reply_to, *part, part_bytes)
        })
    }
}

/// All held replies of one core.
#[derive(Default)]
pub(crate) struct CommitQueue {
    batches: BTreeMap<DurablePoint, HeldReplies>,
    /// The number of reply parts, jobs and branches. Connections keep their own replies, so this
    /// can be 0 while the queue is not empty.
    owned_reply_count: usize,
}

impl CommitQueue {
    pub(crate) const fn owned_reply_count(&self) -> usize {
        self.owned_reply_count
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    pub(crate) fn hold_part(
        &mut self,
        point: DurablePoint,
        reply_to: ReplyTo,
        part: PartOutcome,
        bytes: &[u8],
    ) {
        self.owned_reply_count += 1;
        let batch = self.batches.entry(point).or_default();
        let len = u32::try_from(bytes.len()).expect("a reply is below 4 GiB");
        batch.parts.push((reply_to, part, len));
        batch.bytes.extend_from_slice(bytes);
    }

    /// Holds the result of a job until the first of `points` is durable. The job then waits for the
    /// remaining points. Panics if `points` is empty: such a job can finish immediately.
    pub(crate) fn hold_job(&mut self, job: Box<dyn Job>, mut points: DurablePoints) {
        let point = points.remove(0);
        self.owned_reply_count += 1;
        self.batches.entry(point).or_default().jobs.push((job, points));
    }

    pub(crate) fn hold_branch(&mut self, point: DurablePoint, id: BranchId) {
        self.owned_reply_count += 1;
        self.batches.entry(point).or_default().branches.push(id);
    }

    /// Records that the next reply of a connection is held.
    pub(crate) fn hold_connection(&mut self, point: DurablePoint, id: u64) {
        self.batches.entry(point).or_default().connections.push(id);
    }

    /// Removes and returns the replies that wait for the lowest durable point of `shard`, if its
    /// position is at most `through`.
    pub(crate) fn pop_through(
        &mut self,
        shard: u16,
        through: LogPosition,
    ) -> Option<(DurablePoint, HeldReplies)> {
        let first = DurablePoint { shard, position: LogPosition(0) };
        let last = DurablePoint { shard, position: through };
        let (point, batch) = self.batches.extract_if(first..=last, |_, _| true).next()?;
        self.owned_reply_count -= batch.parts.len() + batch.jobs.len() + batch.branches.len();
        Some((point, batch))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Held replies are released in log order, and only up to the durable position.
    #[test]
    fn replies_are_released_in_log_order() {
        let mut queue = CommitQueue::default();
        let point = |shard, position| DurablePoint { shard, position: LogPosition(position) };
        let reply_to = |id| ReplyTo::Core { core: 1, id };
        for (number, at) in [(0, point(1, 7)), (1, point(1, 5)), (2, point(0, 9)), (3, point(1, 5))]
        {
            queue.hold_part(
                at,
                reply_to(number),
                PartOutcome::Reply,
                number.to_string().as_bytes(),
            );
        }
        let (at, batch) = queue.pop_through(1, LogPosition(6)).unwrap();
        assert_eq!(at, point(1, 5));
        let parts: Vec<_> = batch.parts().collect();
        let expected: [(ReplyTo, PartOutcome, &[u8]); 2] =
            [(reply_to(1), PartOutcome::Reply, b"1"), (reply_to(3), PartOutcome::Reply, b"3")];
        assert_eq!(parts, expected);
        assert!(queue.pop_through(1, LogPosition(6)).is_none());
        assert!(queue.pop_through(2, LogPosition(u64::MAX)).is_none());
        assert!(queue.pop_through(0, LogPosition(u64::MAX)).is_some());
        assert!(!queue.is_empty());
        assert_eq!(queue.pop_through(1, LogPosition(7)).unwrap().0, point(1, 7));
        assert!(queue.is_empty());
    }
}
