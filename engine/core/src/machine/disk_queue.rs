//! Queues work that cannot run yet because its value must be read from disk, the write-ahead log is
//! full, or its key is locked.
//!
//! ```text
//!   tickets -> per-key queue: first (retried when all its tickets are ready), second, third ...
//!           -> keyless work, each in its own queue
//! ```
//!
//! # Invariants
//!
//! - While work waits for a key, later work for that key queues behind it. Commands on a key
//!   therefore run in arrival order, regardless of their connection, core or thread.
//! - The first entry of a queue waits for tickets or for a lock. Every ticket becomes ready and
//!   every lock is released, so every queue drains.
//! - Records that were read for an entry stay pinned in memory until the entry completes, so other
//!   reads cannot keep it from making progress.
//! - An entry owns its bytes, which are accounted for while it waits.

use std::collections::{BTreeMap, VecDeque};

use gridkv_cluster::{Instant, Token};

use super::stalls::{Awaited, StallTimer, StuckWork};
use crate::account::Account;
use crate::error::Error;
use crate::exec::attempt::Attempt;
use crate::exec::job::{Access, Job};
use crate::exec::request::Request;
use crate::transaction::locks::BranchId;
use crate::wait::{ShardTicket, ShardTickets};

/// While this many entries are queued, no new work is started, however small.
const ENTRY_COUNT_MAX: usize = 16 << 10;

/// Work that can be retried.
pub(crate) enum QueuedWork {
    Request(Request, Attempt),
    Job(Box<dyn Job>, Attempt),
    /// A transaction branch that waits to lock the key of its queue or, in a keyless queue, for
    /// tickets.
    Branch(BranchId, Access),
}

impl QueuedWork {
    pub(crate) fn access(&self) -> Access {
        match self {
            Self::Request(request, _) => request.access(),
            Self::Job(job, _) => job.access(),
            Self::Branch(_, access) => *access,
        }
    }

    fn memory_bytes(&self) -> usize {
        match self {
            Self::Request(request, _) => request.memory_bytes(),
            Self::Job(job, _) => job.memory_bytes(),
            Self::Branch(..) => 0,
        }
    }

    /// Returns the bytes that the queue must charge. A request carries its own charge.
    fn uncharged_bytes(&self) -> usize {
        if let Self::Job(job, _) = self { job.memory_bytes() } else { 0 }
    }

    fn name(&self) -> &'static str {
        match self {
            Self::Request(request, _) => request.name(),
            Self::Job(job, _) => job.name(),
            Self::Branch(..) => "a transaction",
        }
    }
}

/// Identifies the queue of a key, or the private queue of work without a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum QueueId {
    Key(Token),
    Keyless(u64),
}

pub(crate) struct QueueEntry {
    pub(crate) work: QueuedWork,
    /// Ready tickets, to be released when the work completes.
    pub(crate) tickets: Vec<ShardTicket>,
    /// The first error among the ready tickets.
    pub(crate) error: Option<Error>,
    /// The number of tickets that are not ready.
    pending_ticket_count: usize,
    /// What its tickets are for.
    awaited: Awaited,
    stall: StallTimer,
}

/// The waiting work of one core.
#[derive(Default)]
pub(crate) struct DiskQueue {
    /// Empty queues are removed.
    queues: BTreeMap<QueueId, VecDeque<QueueEntry>>,
    tickets: BTreeMap<ShardTicket, QueueId>,
    last_keyless_id: u64,
    len: usize,
    bytes: usize,
    bytes_max: usize,
    account: Account,
}

impl DiskQueue {
    /// Creates a queue that is full at `bytes_max`. The bytes of jobs are charged to `account`;
    /// requests account for their own.
    pub(crate) fn new(bytes_max: usize, account: Account) -> Self {
        Self { bytes_max, account, ..Self::default() }
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// Returns true if so much work is queued that no new work may start.
    #[inline]
    pub(crate) const fn is_full(&self) -> bool {
        self.len >= ENTRY_COUNT_MAX || self.bytes >= self.bytes_max
    }

    /// Returns true if work is queued for `token`, in which case later work for it must also queue.
    #[inline]
    pub(crate) fn contains(&self, token: Token) -> bool {
        self.len > 0 && self.queues.contains_key(&QueueId::Key(token))
    }

    /// Returns the queues of all keys.
    pub(crate) fn key_queues(&self) -> Vec<QueueId> {
        self.queues.keys().copied().filter(|it| matches!(it, QueueId::Key(_))).collect()
    }

    /// Appends work to its key's queue. Only the first entry of a queue has already run, so only it
    /// can have `waits`.
    pub(crate) fn push(&mut self, token: Option<Token>, work: QueuedWork, waits: ShardTickets) {
        if token.is_none() {
            self.last_keyless_id += 1;
        }
        let id = token.map_or(QueueId::Keyless(self.last_keyless_id), QueueId::Key);
        let has_overtaken = !waits.is_empty() && self.queues.contains_key(&id);
        assert!(!has_overtaken, "work must not overtake its key's queue");
        let mut entry = QueueEntry {
            work,
            tickets: Vec::new(),
            error: None,
            pending_ticket_count: 0,
            awaited: Awaited::Lock,
            stall: StallTimer::default(),
        };
        self.register(id, &mut entry, waits).push_back(entry);
    }

    /// Returns the entry that was just popped to the front of its queue, to wait again.
    pub(crate) fn requeue(&mut self, id: QueueId, mut entry: QueueEntry, waits: ShardTickets) {
        assert!(!waits.is_empty(), "requeued work must wait for a ticket");
        self.register(id, &mut entry, waits).push_front(entry);
    }

    /// Accounts for an entry and registers its tickets. Returns the queue to insert it into.
    fn register(
        &mut self,
        id: QueueId,
        entry: &mut QueueEntry,
        waits: ShardTickets,
    ) -> &mut VecDeque<QueueEntry> {
        self.len += 1;
        self.bytes += entry.work.memory_bytes();
        self.account.add(entry.work.uncharged_bytes());
        entry.pending_ticket_count = waits.len();
        match Awaited::of(&waits) {
            Some(awaited) => entry.awaited = awaited,
            None => entry.stall.on_progress(),
        }
        for wait in waits {
            let previous = self.tickets.insert(wait, id);
            assert!(previous.is_none(), "a ticket is issued only once");
        }
        self.queues.entry(id).or_insert_with(|| VecDeque::with_capacity(1))
    }

    /// Marks a ticket as ready. Returns the queue that was waiting for it, if any.
    pub(crate) fn on_ready(
        &mut self,
        wait: ShardTicket,
        result: Result<(), Error>,
    ) -> Option<QueueId> {
        let id = self.tickets.remove(&wait)?;
        let entry = &mut self.queues.get_mut(&id).expect("a registered ticket has a queue")[0];
        entry.pending_ticket_count -= 1;
        entry.tickets.push(wait);
        entry.error = entry.error.take().or_else(|| result.err());
        Some(id)
    }

    /// Pops the first entry of a queue if its tickets are ready and `may_run` returns true.
    pub(crate) fn pop(
        &mut self,
        id: QueueId,
        may_run: impl FnOnce(&QueuedWork) -> bool,
    ) -> Option<QueueEntry> {
        let queue = self.queues.get_mut(&id)?;
        if queue[0].pending_ticket_count > 0 || !may_run(&queue[0].work) {
            return None;
        }
        let entry = queue.pop_front()?;
        if queue.is_empty() {
            self.queues.remove(&id);
        }
        self.len -= 1;
        self.bytes -= entry.work.memory_bytes();
        self.account.subtract(entry.work.uncharged_bytes());
        assert!(self.len > 0 || self.bytes == 0, "an empty queue has no bytes");
        Some(entry)
    }

    /// Returns true if any work waits for its store.
    pub(super) fn is_waiting_for_disk(&self) -> bool {
        self.tickets.keys().any(|wait| !wait.is_pause())
    }

    /// Returns the first entries of the queues that make no progress. Branches measure their own.
    pub(super) fn stuck(&mut self, now: Instant) -> impl Iterator<Item = StuckWork> {
        let heads = self.queues.values_mut().map(|queue| &mut queue[0]);
        heads.filter(|it| !matches!(it.work, QueuedWork::Branch(..))).filter_map(move |entry| {
            let awaited =
                if entry.pending_ticket_count > 0 { entry.awaited } else { Awaited::Lock };
            Some(StuckWork { name: entry.work.name(), awaited, waited: entry.stall.check(now)? })
        })
    }
}

#[cfg(test)]
mod tests {
    use gridkv_storage::Ticket;

    use super::*;

    fn wait(ticket: u64) -> ShardTicket {
        ShardTicket { shard: 0, ticket: Ticket(ticket) }
    }

    fn queue_with(token: Option<Token>, tickets: &[u64]) -> DiskQueue {
        let mut queue = DiskQueue::new(1 << 20, Account::default());
        let waits = tickets.iter().copied().map(wait).collect();
        queue.push(token, QueuedWork::Branch(BranchId(1), Access::Read), waits);
        queue
    }

    #[test]
    fn entry_keeps_all_tickets_until_it_completes() {
        let mut queue = queue_with(None, &[1, 2]);
        assert_eq!(queue.on_ready(wait(9), Ok(())), None);
        let id = queue.on_ready(wait(2), Ok(())).unwrap();
        assert!(queue.pop(id, |_| true).is_none());
        queue.on_ready(wait(1), Ok(()));
        let entry = queue.pop(id, |_| true).unwrap();
        queue.requeue(id, entry, ShardTickets::from([wait(3)]));
        queue.on_ready(wait(3), Err(Error::Interrupted));
        let entry = queue.pop(id, |_| true).unwrap();
        assert_eq!(entry.tickets, [wait(2), wait(1), wait(3)]);
        assert_eq!((entry.error, queue.len()), (Some(Error::Interrupted), 0));
    }

    #[test]
    fn later_work_waits_behind_the_first() {
        let (token, mut queue) = (Token(7), queue_with(Some(Token(7)), &[1]));
        queue.push(
            Some(token),
            QueuedWork::Branch(BranchId(2), Access::Write),
            ShardTickets::new(),
        );
        let id = queue.on_ready(wait(1), Ok(())).unwrap();
        assert!(queue.pop(id, |work| work.access() == Access::Write).is_none());
        let order = std::iter::from_fn(|| queue.pop(id, |_| true)).map(|it| it.work.access());
        assert_eq!(order.collect::<Vec<_>>(), [Access::Read, Access::Write]);
        assert!(!queue.contains(token));
    }
}
