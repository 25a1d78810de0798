//! Work that cannot run yet: its value must be read first, the log has no room, or its key is locked.
//!
//! ```text
//!   tickets -> queue of a key: first (runs again when all its tickets are ready), second, third ...
//!           -> work without a key, in a queue of its own
//! ```
//!
//! # Invariants
//!
//! - While work waits for a key, later work for that key waits behind it: commands on a key run in the order in which
//!   they arrived, from any connection, core or thread.
//! - The first entry of a queue waits for tickets or for a lock. Every ticket becomes ready and every lock is
//!   released, so every queue ends.
//! - Records that were read for an entry stay in memory until it has ended. So it makes progress, whatever else is read.
//! - An entry owns its bytes, and they are counted while it waits.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use gridkv_cluster::{Instant, Token};

use crate::account::Account;
use crate::error::Error;
use crate::job::{Access, Job};
use crate::locks::BranchId;
use crate::request::Request;
use crate::wait::{Wait, Waits};

/// While this many entries wait, no more work is begun, however small it is.
const ENTRY_COUNT_MAX: usize = 16 << 10;
/// Work that has waited for longer is reported.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// Time between two looks at the work that waits.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// Work that can be run again.
pub(crate) enum Waiting {
    Request(Request),
    Job(Box<dyn Job>),
    /// A transaction that wants to lock the key of its queue, or, without a key, waits for tickets.
    Branch(BranchId, Access),
}

impl Waiting {
    pub(crate) fn access(&self) -> Access {
        match self {
            Self::Request(request) => request.access(),
            Self::Job(job) => job.access(),
            Self::Branch(_, access) => *access,
        }
    }

    /// All its bytes, and those among them that it does not count by itself.
    fn bytes(&self) -> (usize, usize) {
        match self {
            Self::Request(request) => (request.memory_bytes(), 0),
            Self::Job(job) => (job.memory_bytes(), job.memory_bytes()),
            Self::Branch(..) => (0, 0),
        }
    }

    fn name(&self) -> &'static str {
        match self {
            Self::Request(request) => request.name(),
            Self::Job(job) => job.name(),
            Self::Branch(..) => "a transaction",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum QueueId {
    Key(Token),
    Keyless(u64),
}

pub(crate) struct QueueEntry {
    pub(crate) work: Waiting,
    /// Tickets that are ready, to be released when the work has ended.
    pub(crate) tickets: Vec<Wait>,
    /// The first error of these.
    pub(crate) error: Option<Error>,
    /// Tickets that are not ready.
    awaited_count: usize,
    /// The first look that saw it wait for tickets.
    seen_at: Option<Instant>,
    is_reported: bool,
}

impl QueueEntry {
    fn stuck(&self, now: Instant) -> Option<Stuck> {
        let waited = now.saturating_since(self.seen_at?);
        (waited >= WAIT_MAX).then(|| Stuck { name: self.work.name(), waited })
    }
}

/// Work that has waited for the disk for a long time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stuck {
    /// The name of its command, or its kind.
    pub name: &'static str,
    /// At least ten seconds.
    pub waited: Duration,
}

pub(crate) struct DiskQueue {
    /// None of them is empty.
    queues: BTreeMap<QueueId, VecDeque<QueueEntry>>,
    tickets: BTreeMap<Wait, QueueId>,
    keyless_count: u64,
    look_at: Instant,
    len: usize,
    bytes: usize,
    bytes_max: usize,
    account: Account,
}

impl DiskQueue {
    /// Beyond `bytes_max` the queue is full. The bytes of jobs are added to `account`; requests count their own.
    pub(crate) const fn new(bytes_max: usize, account: Account) -> Self {
        Self {
            queues: BTreeMap::new(),
            tickets: BTreeMap::new(),
            keyless_count: 0,
            look_at: Instant::ZERO,
            len: 0,
            bytes: 0,
            bytes_max,
            account,
        }
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// Whether so much waits that no more work may be begun.
    #[inline]
    pub(crate) const fn is_full(&self) -> bool {
        self.len >= ENTRY_COUNT_MAX || self.bytes >= self.bytes_max
    }

    /// Whether work waits for `token`, so that later work for it must wait, too.
    #[inline]
    pub(crate) fn has(&self, token: Token) -> bool {
        self.len > 0 && self.queues.contains_key(&QueueId::Key(token))
    }

    /// Puts work at the end of its key's queue. Only the first of a queue has run, and so has `waits`.
    pub(crate) fn push(&mut self, token: Option<Token>, work: Waiting, waits: Waits) {
        self.keyless_count += u64::from(token.is_none());
        let id = token.map_or(QueueId::Keyless(self.keyless_count), QueueId::Key);
        assert!(waits.is_empty() || !self.queues.contains_key(&id), "no work overtakes its queue");
        let mut entry = QueueEntry {
            work,
            tickets: Vec::new(),
            error: None,
            awaited_count: 0,
            seen_at: None,
            is_reported: false,
        };
        self.enter(id, &mut entry, waits).push_back(entry);
    }

    /// Puts back the entry that was just taken: it waits again.
    pub(crate) fn put_back(&mut self, id: QueueId, mut entry: QueueEntry, waits: Waits) {
        assert!(!waits.is_empty(), "work that waits again has a ticket");
        self.enter(id, &mut entry, waits).push_front(entry);
    }

    fn enter(
        &mut self,
        id: QueueId,
        entry: &mut QueueEntry,
        waits: Waits,
    ) -> &mut VecDeque<QueueEntry> {
        let (bytes, uncounted_bytes) = entry.work.bytes();
        self.len += 1;
        self.bytes += bytes;
        self.account.add(uncounted_bytes);
        entry.awaited_count = waits.len();
        for wait in waits {
            let before = self.tickets.insert(wait, id);
            assert!(before.is_none(), "a ticket is given out once");
        }
        self.queues.entry(id).or_insert_with(|| VecDeque::with_capacity(1))
    }

    /// Notes that a ticket is ready. Returns the queue that has waited for it, if there is one.
    pub(crate) fn on_ready(&mut self, wait: Wait, result: Result<(), Error>) -> Option<QueueId> {
        let id = self.tickets.remove(&wait)?;
        let entry = &mut self.queues.get_mut(&id).expect("a queue stays while it waits")[0];
        entry.awaited_count -= 1;
        entry.tickets.push(wait);
        entry.error = entry.error.take().or_else(|| result.err());
        Some(id)
    }

    /// Takes the first entry of a queue, if its tickets are ready and `may_run` agrees.
    pub(crate) fn pop(
        &mut self,
        id: QueueId,
        may_run: impl FnOnce(&Waiting) -> bool,
    ) -> Option<QueueEntry> {
        let queue = self.queues.get_mut(&id)?;
        if queue[0].awaited_count > 0 || !may_run(&queue[0].work) {
            return None;
        }
        let entry = queue.pop_front()?;
        if queue.is_empty() {
            self.queues.remove(&id);
        }
        let (bytes, uncounted_bytes) = entry.work.bytes();
        self.len -= 1;
        self.bytes -= bytes;
        self.account.subtract(uncounted_bytes);
        assert!(self.len > 0 || self.bytes == 0, "an empty queue has no bytes");
        Some(entry)
    }

    /// Returns the work that has become stuck since the last call. It looks once a second.
    pub(crate) fn newly_stuck(&mut self, now: Instant) -> Vec<Stuck> {
        if self.len == 0 || now < self.look_at {
            return Vec::new();
        }
        self.look_at = now + LOOK_INTERVAL;
        let report = |entry: &mut QueueEntry| {
            entry.seen_at.get_or_insert(now);
            entry.stuck(now).filter(|_| !std::mem::replace(&mut entry.is_reported, true))
        };
        let first = self.queues.values_mut().map(|queue| &mut queue[0]);
        first.filter(|entry| entry.awaited_count > 0).filter_map(report).collect()
    }

    /// All work that is stuck.
    pub(crate) fn stuck(&self, now: Instant) -> Vec<Stuck> {
        self.queues.values().filter_map(|queue| queue[0].stuck(now)).collect()
    }
}

#[cfg(test)]
mod tests {
    use gridkv_storage::Ticket;

    use super::*;

    fn wait(ticket: u64) -> Wait {
        Wait { shard: 0, ticket: Ticket(ticket) }
    }

    fn queue_with(token: Option<Token>, tickets: &[u64]) -> DiskQueue {
        let mut queue = DiskQueue::new(1 << 20, Account::default());
        let waits = tickets.iter().copied().map(wait).collect();
        queue.push(token, Waiting::Branch(BranchId(1), Access::Read), waits);
        queue
    }

    #[test]
    fn entry_keeps_all_tickets_until_it_ends() {
        let mut queue = queue_with(None, &[1, 2]);
        assert_eq!(queue.on_ready(wait(9), Ok(())), None);
        let id = queue.on_ready(wait(2), Ok(())).unwrap();
        assert!(queue.pop(id, |_| true).is_none());
        queue.on_ready(wait(1), Ok(()));
        let entry = queue.pop(id, |_| true).unwrap();
        queue.put_back(id, entry, Waits::from([wait(3)]));
        queue.on_ready(wait(3), Err(Error::Interrupted));
        let entry = queue.pop(id, |_| true).unwrap();
        assert_eq!(entry.tickets, [wait(2), wait(1), wait(3)]);
        assert_eq!((entry.error, queue.len()), (Some(Error::Interrupted), 0));
    }

    #[test]
    fn later_work_waits_behind_the_first() {
        let (token, mut queue) = (Token(7), queue_with(Some(Token(7)), &[1]));
        queue.push(Some(token), Waiting::Branch(BranchId(2), Access::Write), Waits::new());
        let id = queue.on_ready(wait(1), Ok(())).unwrap();
        assert!(queue.pop(id, |work| work.access() == Access::Write).is_none());
        let order = std::iter::from_fn(|| queue.pop(id, |_| true)).map(|it| it.work.access());
        assert_eq!(order.collect::<Vec<_>>(), [Access::Read, Access::Write]);
        assert!(!queue.has(token));
    }

    #[test]
    fn long_wait_is_reported_once() {
        let mut queue = queue_with(None, &[1]);
        let at = |seconds| Instant::ZERO + Duration::from_secs(seconds);
        assert_eq!(queue.newly_stuck(at(0)), []);
        assert_eq!((queue.newly_stuck(at(9)), queue.stuck(at(9))), (vec![], vec![]));
        let stuck = Stuck { name: "a transaction", waited: Duration::from_secs(12) };
        assert_eq!(queue.newly_stuck(at(12)), [stuck]);
        assert_eq!((queue.newly_stuck(at(14)), queue.stuck(at(12))), (vec![], vec![stuck]));
    }
}
