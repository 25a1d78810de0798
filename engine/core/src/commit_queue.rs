//! Answers that wait until the log of a shard is durable.
//!
//! A hold is a position in a shard's log. Answers that wait for the same position leave together;
//! replies of a connection stay in its own queue, which is told to look again.
//!
//! # Invariants
//!
//! - A held answer leaves once: when the log is durable up to its hold, or as an error when the log
//!   has failed before.

use std::collections::BTreeMap;

use gridkv_storage::LogPosition;

use crate::job::Job;
use crate::locks::BranchId;
use crate::reply_to::{Part, ReplyTo};
use crate::wait::{DurablePoint, DurablePoints};

/// All answers that wait for one hold.
#[derive(Default)]
pub(crate) struct HeldAnswers {
    /// Connections whose output begins with a held reply.
    pub(crate) connections: Vec<u64>,
    parts: Vec<(ReplyTo, Part, u32)>,
    /// The bytes of the reply parts, one after the other.
    bytes: Vec<u8>,
    /// Jobs, each with the other holds that it waits for.
    pub(crate) jobs: Vec<(Box<dyn Job>, DurablePoints)>,
    pub(crate) branches: Vec<BranchId>,
}

impl HeldAnswers {
    /// The parts of replies, each with its receiver.
    pub(crate) fn parts(&self) -> impl Iterator<Item = (ReplyTo, Part, &[u8])> {
        let mut rest = &self.bytes[..];
        self.parts.iter().map(move |(reply_to, part, len)| {
            let (own, after) = rest.split_at(*len as usize);
            rest = after;
            (*reply_to, *part, own)
        })
    }
}

/// All held answers of one core.
#[derive(Default)]
pub(crate) struct CommitQueue {
    batches: BTreeMap<DurablePoint, HeldAnswers>,
    /// Answers in them. Replies in the queues of connections are not counted.
    count: usize,
}

impl CommitQueue {
    /// The number of answers that are held, without the replies in the queues of connections.
    pub(crate) const fn count(&self) -> usize {
        self.count
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Holds a part of a reply.
    pub(crate) fn part(&mut self, hold: DurablePoint, reply_to: ReplyTo, part: Part, bytes: &[u8]) {
        self.count += 1;
        let batch = self.batches.entry(hold).or_default();
        let len = u32::try_from(bytes.len()).expect("a reply is below 4 GiB");
        batch.parts.push((reply_to, part, len));
        batch.bytes.extend_from_slice(bytes);
    }

    /// Holds the answer of a job until the first of `holds` is durable; the others are waited for
    /// after that.
    pub(crate) fn job(&mut self, job: Box<dyn Job>, mut holds: DurablePoints) {
        let hold = holds.remove(0);
        self.count += 1;
        self.batches.entry(hold).or_default().jobs.push((job, holds));
    }

    /// Lets a transaction wait.
    pub(crate) fn branch(&mut self, hold: DurablePoint, id: BranchId) {
        self.count += 1;
        self.batches.entry(hold).or_default().branches.push(id);
    }

    /// Notes that a connection's output begins with a held reply.
    pub(crate) fn connection(&mut self, hold: DurablePoint, id: u64) {
        self.batches.entry(hold).or_default().connections.push(id);
    }

    /// Takes out the answers that wait for the lowest hold of `shard`, if that is at most
    /// `through`.
    pub(crate) fn take(
        &mut self,
        shard: u16,
        through: LogPosition,
    ) -> Option<(DurablePoint, HeldAnswers)> {
        let first = DurablePoint { shard, position: LogPosition(0) };
        let last = DurablePoint { shard, position: through };
        let hold = *self.batches.range(first..=last).next()?.0;
        let (hold, batch) = self.batches.remove_entry(&hold)?;
        self.count -= batch.parts.len() + batch.jobs.len() + batch.branches.len();
        Some((hold, batch))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is held is taken in the order of its log and no further.
    #[test]
    fn answers_are_released_in_log_order() {
        let mut held = CommitQueue::default();
        let hold = |shard, position| DurablePoint { shard, position: LogPosition(position) };
        let reply_to = |id| ReplyTo::Core { core: 1, id };
        for (number, at) in [(0, hold(1, 7)), (1, hold(1, 5)), (2, hold(0, 9)), (3, hold(1, 5))] {
            held.part(at, reply_to(number), Part::Reply, number.to_string().as_bytes());
        }
        let (at, batch) = held.take(1, LogPosition(6)).unwrap();
        assert_eq!(at, hold(1, 5));
        let parts: Vec<_> = batch.parts().collect();
        let expected: [(ReplyTo, Part, &[u8]); 2] =
            [(reply_to(1), Part::Reply, b"1"), (reply_to(3), Part::Reply, b"3")];
        assert_eq!(parts, expected);
        assert!(held.take(1, LogPosition(6)).is_none());
        assert!(held.take(2, LogPosition(u64::MAX)).is_none());
        assert!(held.take(0, LogPosition(u64::MAX)).is_some());
        assert!(!held.is_empty());
        assert_eq!(held.take(1, LogPosition(7)).unwrap().0, hold(1, 7));
        assert!(held.is_empty());
    }
}
