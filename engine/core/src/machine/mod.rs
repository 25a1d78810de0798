//! [`Core`]: the state machine that a node and the simulator both drive.

mod branches;
mod lent;
mod requests;
#[cfg(test)]
pub(crate) mod tests;
mod transactions;

use std::collections::VecDeque;
use std::rc::Rc;

use gridkv_cluster::{Instant, Now, Timestamp};
use gridkv_storage::Storage;

use self::branches::Branches;
use self::transactions::Transactions;
use crate::account::{Account, Effort};
use crate::clock::Clock;
use crate::commit_queue::CommitQueue;
use crate::disk_queue::{DiskQueue, Stuck};
use crate::error::Error;
use crate::forward::{CoreLinks, Mail};
use crate::locks::Locks;
use crate::replication::{Ended, Replication, ReplicationOutput, ReplicationSetup};
use crate::reply_to::{Part, ReplySlot, ReplyTo};
use crate::shard::{Shard, ShardOptions};
use crate::shards::{Layout, Shards};
use crate::transaction::Transaction;

pub use self::lent::LentShards;
pub use self::transactions::{AtomicRequest, OnEnd};

/// The parts from which a core is made.
pub struct Setup {
    /// The number of the core in its node.
    pub id: usize,
    /// The shards and cores of the node.
    pub layout: Layout,
    /// The stores of the core's shards, in order.
    pub stores: Vec<Box<dyn Storage>>,
    /// The settings of these shards.
    pub shards: ShardOptions,
    /// While this many bytes of requests wait for the disk, no more are begun.
    pub waiting_bytes_max: usize,
    /// Measures scripts and other long work.
    pub clock: Rc<dyn Clock>,
    /// `None` unless keys have copies on other nodes.
    pub replication: Option<ReplicationSetup>,
}

/// An action for the driver.
pub enum CoreOutput {
    /// Give a client a part of a reply, with its bytes.
    Part(ReplySlot, Part, Vec<u8>),
    /// Give a client the reply to a transaction.
    Reply(ReplySlot, Vec<u8>),
    /// Serve these reads key by key: see [`Transaction::declined_above`].
    Declined(ReplySlot, Box<Transaction>),
    /// Look at the held replies of this connection again: see [`Core::hold_connection`].
    Decided(u64),
    /// Send something to a peer, or tell the membership.
    Cluster(ReplicationOutput),
}

/// The numbers of requests that wait, by what they wait for.
#[derive(Clone, Copy, Debug)]
pub struct QueueLengths {
    /// For other cores.
    pub cores: usize,
    /// For a record, for room in a log, or for a lock.
    pub disk: usize,
    /// For a log to become durable.
    pub log: usize,
    /// For replicas.
    pub replicas: usize,
}

/// The decisions of one core about its keys. A driver repeats these steps:
///
/// 1. It passes on what has arrived: requests ([`Core::run`], [`Core::transact`], [`Core::start`]), [`Mail`] of other
///    cores, and messages of peers ([`Core::replicate`]).
/// 2. It calls [`Core::turn`], and carries out what [`Core::poll_output`] returns.
/// 3. It sends mail ([`Core::post`]), and sleeps until [`Core::poll_timeout`] or the next event.
///
/// # Invariants
///
/// - Each request ends once. Requests for one key run in the order in which they arrived.
/// - No answer leaves before the writes that it shows are as durable as was promised.
/// - Work that waits delays no work on other keys.
pub struct Core {
    /// Using them directly passes by queues and locks: it is for figures and settings.
    pub shards: Shards,
    /// `None` unless keys have copies on other nodes. Events go through [`Core::replicate`].
    pub replication: Option<Box<Replication>>,
    id: usize,
    links: CoreLinks,
    disk_queue: DiskQueue,
    commit_queue: CommitQueue,
    locks: Locks,
    /// The transactions of this core's clients, and the parts here of any core's.
    transactions: Transactions,
    branches: Branches,
    /// Bytes of requests that were copied to wait.
    waiting: Account,
    outputs: VecDeque<CoreOutput>,
}

impl Core {
    /// A core that has just opened its stores.
    ///
    /// # Panics
    ///
    /// When the layout gives it another number of shards than it has stores.
    pub fn new(setup: Setup) -> Self {
        let (id, waiting) = (setup.id, Account::default());
        let shards =
            Shards::new(setup.layout, id, setup.stores, setup.shards, Effort::new(setup.clock));
        let replicate = |options| Box::new(Replication::new(options, &shards, waiting.clone()));
        Self {
            replication: setup.replication.map(replicate),
            shards,
            id,
            links: CoreLinks::new(id, setup.layout.core_count),
            disk_queue: DiskQueue::new(setup.waiting_bytes_max, waiting.clone()),
            commit_queue: CommitQueue::default(),
            locks: Locks::default(),
            transactions: Transactions::default(),
            branches: Branches::default(),
            waiting,
            outputs: VecDeque::new(),
        }
    }

    /// Gives the stores their turn, runs the work that has waited for them, and releases answers that have become
    /// durable. Returns whether there was any such work.
    pub fn turn(&mut self, now: Now) -> bool {
        self.effort().renew();
        self.shards.turn(now.at);
        let mut has_run = false;
        while let Some((wait, result)) = self.shards.poll_ready() {
            has_run = true;
            if self.replicate(|it, shards| it.on_ready(now, shards, wait, &result)) == Some(true) {
                continue;
            }
            match self.disk_queue.on_ready(wait, result.map_err(Error::from)) {
                Some(queue) => self.run_queue(queue),
                None => self.shards.release(wait),
            }
        }
        has_run |= self.advance_transactions();
        for Stuck { name, waited } in self.disk_queue.newly_stuck(now.at) {
            tracing::warn!(core = self.id, name, ?waited, "a request still waits for the disk");
        }
        if has_run {
            // New writes go to disk now, not at the next event.
            self.shards.turn(now.at);
        }
        let is_idle = self.disk_queue.len() == 0
            && self.transactions.is_empty()
            && self.replication.is_none();
        assert!(!is_idle || self.waiting.bytes() == 0, "only work that waits is counted");
        self.release_decided(now) || has_run
    }

    /// Makes all writes durable while the core blocks, and releases their answers. Nothing is written after it.
    pub fn close(&mut self, now: Now) {
        self.shards.iter_mut().for_each(Shard::close);
        self.branches.abandon_unwritten();
        self.release_decided(now);
    }

    /// Releases answers whose logs are durable or have failed. Returns whether there were any.
    fn release_decided(&mut self, now: Now) -> bool {
        let mut has_released = !self.shards.iter().all(Shard::is_settled)
            && self.replicate(|it, shards| it.settle(now, shards)) == Some(true);
        if self.commit_queue.is_empty() {
            return has_released;
        }
        for (shard, through) in self.shards.decided() {
            while let Some((hold, answers)) = self.commit_queue.take(shard, through) {
                has_released = true;
                self.release(hold, answers);
            }
        }
        self.advance_transactions() || has_released
    }

    /// Passes an event to the core's replication. Returns `None` if there is none.
    pub fn replicate<T>(
        &mut self,
        event: impl FnOnce(&mut Replication, &mut Shards) -> T,
    ) -> Option<T> {
        let result = event(self.replication.as_mut()?, &mut self.shards);
        while let Some(ended) = self.replication.as_mut()?.poll_ended() {
            match ended {
                Ended::Request { reply_to: ReplyTo::Client(reply_slot), part, bytes } => {
                    self.outputs.push_back(CoreOutput::Part(reply_slot, part, bytes));
                }
                Ended::Request { reply_to, part, bytes } => self.answer(reply_to, part, &bytes),
                Ended::Job { job, end } => self.end_job(job, end),
            }
        }
        while let Some(output) = self.replication.as_mut()?.poll_output() {
            self.outputs.push_back(CoreOutput::Cluster(output));
        }
        Some(result)
    }

    /// Frees expired records in about `budget` slots of an index, and returns their number. Where keys have copies,
    /// they must have expired by every node's clock.
    pub fn collect_expired(&mut self, now: Now, budget: usize) -> usize {
        let until = self.replication.as_ref().map_or(Some(now.wall), |it| it.ended_until(now));
        until.map_or(0, |until| self.shards.collect_expired(budget, until))
    }

    /// Makes all later writes newer than the cut of a snapshot.
    pub fn pass(&mut self, cut: Timestamp) {
        self.shards.iter_mut().for_each(|shard| shard.pass(cut));
        self.replicate(|replication, _| replication.pass(cut));
    }

    /// Called when another core has stopped. All that needs it fails, and the locks of its transactions are released.
    pub fn on_stopped(&mut self, core: usize) {
        for reply_slot in self.links.give_up(core) {
            // The core may have run it, and made it durable.
            self.fail(ReplyTo::Client(reply_slot), &Error::Interrupted.into());
        }
        self.abort_transactions(core);
    }

    /// The next output, oldest first.
    #[inline]
    #[must_use]
    pub fn poll_output(&mut self) -> Option<CoreOutput> {
        self.outputs.pop_front()
    }

    /// Posts batches to other cores, by their numbers. `post` returns a batch for which there is no room; it is
    /// offered again by the next call, and the result is true.
    pub fn post(&mut self, post: impl FnMut(usize, Mail) -> Option<Mail>) -> bool {
        self.links.post(post)
    }

    /// When to call [`Core::turn`], if no event comes before. The end of a disk operation is an event.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let stores = self.shards.iter().filter_map(Shard::turn_due_at);
        let replication = self.replication.as_ref().and_then(|it| it.poll_timeout());
        stores.chain(replication).chain(self.has_work().then_some(Instant::ZERO)).min()
    }

    /// True when outputs are left, or a transaction goes on in the next turn.
    pub fn has_work(&self) -> bool {
        !self.outputs.is_empty() || self.branches.has_runnable()
    }

    /// The work of this turn.
    #[inline]
    pub const fn effort(&self) -> &Effort {
        self.shards.effort()
    }

    /// True when nothing waits here.
    pub fn is_settled(&self) -> bool {
        self.disk_queue.len() == 0
            && self.commit_queue.is_empty()
            && self.transactions.is_empty()
            && !self.has_locks()
            && !self.has_work()
            && self.shards.iter().all(Shard::is_settled)
            && self.replication.as_ref().is_none_or(|it| it.is_settled())
    }

    /// True while a transaction holds a lock here, or waits for one.
    #[inline]
    pub fn has_locks(&self) -> bool {
        !self.locks.is_idle()
    }

    /// True when so much waits that no work on keys may be begun.
    #[inline]
    pub const fn is_full(&self) -> bool {
        self.disk_queue.is_full()
    }

    /// Whether more requests may be sent to that core. The own core always has room.
    #[inline]
    pub fn has_room_for(&self, core: usize) -> bool {
        self.links.has_room(core)
    }

    /// Bytes of requests that were copied to wait here.
    pub fn copied_bytes(&self) -> usize {
        self.waiting.bytes()
    }

    /// These, and the bytes of requests that other cores have not answered.
    #[inline]
    pub fn waiting_bytes(&self) -> usize {
        self.waiting.bytes() + self.links.waiting_bytes()
    }

    /// The requests that wait, without the held replies in the queues of connections.
    pub fn queue_lengths(&self) -> QueueLengths {
        QueueLengths {
            cores: self.links.waiting_count(),
            disk: self.disk_queue.len(),
            log: self.commit_queue.count(),
            replicas: self.replication.as_ref().map_or(0, |it| it.coordinator().op_count()),
        }
    }

    /// The work that has waited for the disk for a long time.
    pub fn stuck(&self, now: Instant) -> Vec<Stuck> {
        self.disk_queue.stuck(now)
    }
}
