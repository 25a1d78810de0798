//! [`Core`], the state machine that both the server and the simulator drive.

pub mod affinity;
mod branches;
mod commit_queue;
pub mod core_forwarding;
mod disk_queue;
mod entry;
mod lent;
mod requests;
mod slot_order;
pub mod stalls;
mod sweep;
#[cfg(test)]
pub(crate) mod tests;
mod transactions;
pub mod write_order;

use std::collections::VecDeque;
use std::rc::Rc;

use gridkv_cluster::{Instant, Now, Timestamp};
use gridkv_storage::Storage;
use gridkv_storage::shared::{ReadGate, SharedReader};

use self::branches::Branches;
use self::commit_queue::CommitQueue;
use self::core_forwarding::{CoreLinks, Mail};
use self::disk_queue::DiskQueue;
use self::slot_order::SlotOrder;
use self::stalls::StallWatch;
use self::sweep::Sweep;
use self::transactions::Transactions;
use crate::account::{Account, WorkBudget};
use crate::clock::Clock;
use crate::error::Error;
use crate::exec::job::Job;
use crate::exec::transaction::Transaction;
use crate::replication::{CompletedRequest, Replication, ReplicationOutput, ReplicationSetup};
use crate::reply_to::{PartOutcome, ReplyPosition, ReplyTo};
use crate::shard::{Layout, Shard, ShardOptions, Shards};
use crate::transaction::locks::Locks;

pub use self::entry::{EmbeddedCall, InlineRequest, PartRequest, PlainRequest, Submission};
pub use self::lent::LentShards;
pub use self::transactions::{AtomicRequest, ReplyCallback};

/// The inputs for creating a core.
pub struct CoreSetup {
    /// The index of the core in its node.
    pub id: usize,
    /// The shards and cores of the node.
    pub layout: Layout,
    /// The stores of the core's shards, in order.
    pub stores: Vec<Box<dyn Storage>>,
    /// The settings of these shards.
    pub shards: ShardOptions,
    /// No new requests start while this many bytes of requests wait for the disk.
    pub waiting_bytes_max: usize,
    /// Measures scripts and other long-running work.
    pub clock: Rc<dyn Clock>,
    /// `None` unless keys are replicated.
    pub replication: Option<ReplicationSetup>,
}

/// An action for the driver.
pub enum CoreOutput {
    /// Deliver a reply part and its bytes to a client.
    ReplyPart(ReplyPosition, PartOutcome, Vec<u8>),
    /// Deliver the reply of a transaction to a client.
    Reply(ReplyPosition, Vec<u8>),
    /// Pass these merged requests, which have not run, to [`Core::submit`] once their client has room
    /// for more replies.
    Remainder(ReplyPosition, Box<Transaction>),
    /// Check the held replies of this connection again. See [`Core::hold_connection`].
    HoldResolved(u64),
    /// Send a message to a peer, or notify the membership protocol.
    Replication(ReplicationOutput),
}

/// The number of pending requests, by the resource that they wait for.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueueLengths {
    /// Waiting for other cores, excluding those that may have been answered through a return path.
    pub cores: usize,
    /// Waiting for a disk read, for space in a write-ahead log, or for a lock.
    pub disk: usize,
    /// Waiting for a write-ahead log to become durable.
    pub log: usize,
    /// Waiting for replicas.
    pub replicas: usize,
}

/// The state machine of one core. A driver repeats these steps:
///
/// 1. Pass in the inputs that have arrived: requests ([`Core::try_run`], [`Core::submit`]),
///    [`Mail`] from other cores, and peer messages ([`Core::with_replication`]).
/// 2. Call [`Core::run_iteration`] and execute the outputs of [`Core::poll_output`].
/// 3. Send mail ([`Core::post`]), then sleep until [`Core::poll_timeout`] or the next event.
///
/// # Invariants
///
/// - Each request completes exactly once. Requests for one key run in arrival order.
/// - No reply is sent before the writes that it reveals have the promised durability.
/// - Pending work never delays work on other keys.
pub struct Core {
    /// Direct access bypasses queues and locks. Use it only for metrics and settings.
    pub shards: Shards,
    /// `None` unless keys are replicated. Pass events through [`Core::with_replication`].
    pub replication: Option<Box<Replication>>,
    id: usize,
    links: CoreLinks,
    disk_queue: DiskQueue,
    slot_order: SlotOrder,
    commit_queue: CommitQueue,
    locks: Locks,
    /// The transactions of this core's clients. `branches` has the local branches of any core's
    /// transactions.
    transactions: Transactions,
    branches: Branches,
    sweep: Sweep,
    stall_watch: StallWatch,
    /// The bytes of pending requests that were copied out of their input buffers.
    request_memory: Account,
    /// The bytes of accepted requests that the driver has yet to pass to the core.
    pub held_memory: Account,
    outputs: VecDeque<CoreOutput>,
    /// See [`Core::hold_results`].
    holds_results: bool,
    held_jobs: Vec<Box<dyn Job>>,
    /// See [`Core::take_disk_progress`].
    has_disk_progress: bool,
}

impl Core {
    /// Creates a core from freshly opened stores. Panics unless each of its shards has one.
    pub fn new(setup: CoreSetup) -> Self {
        let id = setup.id;
        let account = Account::default();
        let mut shards =
            Shards::new(setup.layout, id, setup.stores, setup.shards, WorkBudget::new(setup.clock));
        if setup.replication.is_some() {
            shards.iter_mut().for_each(Shard::report_replaced_expiries);
        }
        let replicate = |options| Box::new(Replication::new(options, &mut shards, account.clone()));
        Self {
            replication: setup.replication.map(replicate),
            sweep: Sweep::new(&shards),
            stall_watch: StallWatch::default(),
            shards,
            id,
            links: CoreLinks::new(id, setup.layout.core_count),
            disk_queue: DiskQueue::new(setup.waiting_bytes_max, account.clone()),
            slot_order: SlotOrder::default(),
            commit_queue: CommitQueue::default(),
            locks: Locks::default(),
            transactions: Transactions::default(),
            branches: Branches::default(),
            request_memory: account,
            held_memory: Account::default(),
            outputs: VecDeque::new(),
            holds_results: false,
            held_jobs: Vec::new(),
            has_disk_progress: false,
        }
    }

    /// Lets other threads read the stores that support it. Returns the readers with the indexes of
    /// their shards. Call this at most once, before any input.
    pub fn share_reads(&mut self) -> Vec<(u16, SharedReader)> {
        let is_replicated = self.replication.is_some();
        let share = |it: &mut Shard| Some((it.index(), it.share_reads(is_replicated)?));
        let readers = self.shards.iter_mut().filter_map(share).collect();
        if is_replicated {
            self.shards.iter().for_each(|shard| shard.with_gate(ReadGate::close_slots));
        }
        readers
    }

    /// Runs the storage step of an event loop iteration: advances the stores, retries the work that
    /// waited for them, and releases durable replies. Returns true if any such work was done.
    pub fn run_iteration(&mut self, now: Now) -> bool {
        self.shards.renew_budget();
        // This comes first, so that a store evicts no more keys than necessary.
        if self.sweep.next_deadline(&self.shards).is_some_and(|at| at <= now.at) {
            self.advance_sweep(now.at);
        }
        self.shards.tick(now.at);
        self.advance_markers(now.at);
        let mut has_run = false;
        while let Some((wait, result)) = self.shards.poll_ready() {
            has_run = true;
            if self.with_replication(|it, shards| it.on_ready(now, shards, wait, &result))
                == Some(true)
            {
                continue;
            }
            match self.disk_queue.on_ready(wait, result.map_err(Error::from)) {
                Some(queue) => {
                    self.has_disk_progress |= !wait.is_pause();
                    self.run_queue(queue);
                }
                None => self.shards.release(wait),
            }
        }
        has_run |= self.advance_transactions();
        has_run |= self.run_parked();
        self.watch_stalls(now.at);
        if has_run {
            // Submit new writes to the disk now instead of at the next event.
            self.shards.tick(now.at);
            self.advance_markers(now.at);
        }
        let is_idle = self.disk_queue.len() == 0
            && !self.has_parked()
            && self.transactions.is_empty()
            && self.replication.is_none();
        assert!(!is_idle || self.request_memory.bytes() == 0, "an idle core holds no requests");
        self.release_resolved(now) || has_run
    }

    /// Returns true if a request has received what it was waiting for from a disk since the last call.
    pub const fn take_disk_progress(&mut self) -> bool {
        std::mem::replace(&mut self.has_disk_progress, false)
    }

    /// Blocks until all writes are durable and releases their replies. Nothing is written
    /// afterwards.
    pub fn close(&mut self, now: Now) {
        self.shards.iter_mut().for_each(Shard::close);
        self.advance_markers(now.at);
        self.stop_sweep();
        self.branches.abandon_unwritten();
        self.release_resolved(now);
    }

    /// Releases the replies whose logs have become durable or have failed. Returns true if there
    /// were any.
    fn release_resolved(&mut self, now: Now) -> bool {
        let has_held = !self.shards.iter().all(Shard::is_idle)
            || self.replication.as_ref().is_some_and(|it| it.has_held_votes());
        let mut has_released = has_held
            && self.with_replication(|it, shards| it.release_durable_replies(now, shards))
                == Some(true);
        if self.commit_queue.is_empty() {
            return has_released;
        }
        for (shard, through) in self.shards.resolved_positions() {
            while let Some((hold, replies)) = self.commit_queue.pop_through(shard, through) {
                has_released = true;
                self.release_held(hold, replies);
            }
        }
        self.advance_transactions() || has_released
    }

    /// Passes an event to the core's replication. Returns `None` if keys are not replicated.
    pub fn with_replication<T>(
        &mut self,
        event: impl FnOnce(&mut Replication, &mut Shards) -> T,
    ) -> Option<T> {
        let result = event(self.replication.as_mut()?, &mut self.shards);
        while let Some(completed) = self.replication.as_mut()?.poll_completed() {
            match completed {
                CompletedRequest::Client { reply_to, part, bytes } => {
                    self.move_reply(reply_to, part, bytes);
                }
                CompletedRequest::Job { job, result } => self.complete_job(job, result),
            }
        }
        while let Some(output) = self.replication.as_mut()?.poll_output() {
            self.outputs.push_back(CoreOutput::Replication(output));
        }
        Some(result)
    }

    /// Scans about `budget` index slots, frees the expired records, and returns their number. A
    /// replicated record must have expired by every node's clock, and before the running tasks started.
    pub fn collect_expired(&mut self, now: Now, budget: usize) -> usize {
        let cutoff = self.replication.as_ref().map_or(Some(now.wall), |replication| {
            Some(replication.expiry_horizon(now)?.min(self.shards.budget().earliest_task_time()))
        });
        cutoff.map_or(0, |cutoff| self.shards.collect_expired(budget, cutoff))
    }

    /// Ensures that all later writes are newer than the snapshot timestamp `cut`.
    pub fn advance_clocks(&mut self, cut: Timestamp) {
        self.shards.iter_mut().for_each(|shard| shard.advance_clock(cut));
        self.with_replication(|replication, _| replication.advance_clock(cut));
    }

    /// Handles the stop of another core: fails all work that needs it and releases the locks of its
    /// transactions.
    pub fn on_core_stopped(&mut self, core: usize) {
        for reply_position in self.links.abandon(core) {
            // The stopped core may have run the request and made it durable.
            self.fail(ReplyTo::Client(reply_position), &Error::Interrupted.into());
        }
        self.abort_transactions(core);
    }

    /// Returns the next output, oldest first.
    #[inline]
    #[must_use]
    pub fn poll_output(&mut self) -> Option<CoreOutput> {
        crate::replication::pop_front(&mut self.outputs)
    }

    /// Posts batches to other cores, identified by index. If `post` returns a batch because the
    /// mailbox is full, the result is true and the next call offers the batch again.
    pub fn post(&mut self, post: impl FnMut(usize, Mail) -> Option<Mail>) -> bool {
        self.links.post(post)
    }

    /// Returns when to call [`Core::run_iteration`] if no event arrives first. The completion of a
    /// disk operation is an event.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let stores = self.shards.iter().filter_map(Shard::next_tick_at);
        let stores = stores.chain(self.sweep.next_deadline(&self.shards));
        let replication = self.replication.as_ref().and_then(|it| it.poll_timeout());
        stores.chain(replication).chain(self.has_work().then_some(Instant::ZERO)).min()
    }

    /// Returns true if outputs remain or a transaction can continue in the next iteration.
    pub fn has_work(&self) -> bool {
        !self.outputs.is_empty() || self.branches.has_runnable() || self.slot_order.has_work()
    }

    /// Returns the index of the core in its node.
    #[inline]
    pub const fn id(&self) -> usize {
        self.id
    }

    /// Returns the work budget of the current iteration.
    #[inline]
    pub const fn budget(&self) -> &WorkBudget {
        self.shards.budget()
    }

    /// Returns true if no work is pending on this core.
    pub fn is_idle(&self) -> bool {
        self.disk_queue.len() == 0
            && self.commit_queue.is_empty()
            && self.transactions.is_empty()
            && !self.has_locks()
            && !self.has_work()
            && self.shards.iter().all(Shard::is_idle)
            && self.replication.as_ref().is_none_or(|it| it.is_idle())
    }

    /// Returns true while a transaction holds or waits for a lock on this core.
    #[inline]
    pub fn has_locks(&self) -> bool {
        !self.locks.is_idle()
    }

    /// Returns true if so much work is queued that no new work on keys may start.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.disk_queue.is_full() || self.replication.as_ref().is_some_and(|it| it.is_full())
    }

    /// Returns true if more requests may be sent to `core`. Always true for this core.
    #[inline]
    pub fn has_capacity_for(&self, core: usize) -> bool {
        self.links.has_capacity(core)
    }

    /// Returns the bytes of the pending requests that this core has copied.
    #[inline]
    pub fn copied_bytes(&self) -> usize {
        self.request_memory.bytes() + self.held_memory.bytes()
    }

    /// Returns true if [`Core::held_memory`] has any charge.
    pub fn has_held(&self) -> bool {
        self.held_memory.bytes() > 0
    }

    /// Returns the bytes of all pending requests, including those outstanding on other cores.
    #[inline]
    pub fn waiting_bytes(&self) -> usize {
        self.copied_bytes() + self.links.outstanding_bytes()
    }

    /// Returns the number of pending requests, excluding the held replies in connection queues.
    pub fn queue_lengths(&self) -> QueueLengths {
        QueueLengths {
            cores: self.links.outstanding_count() - self.links.path_count,
            disk: self.disk_queue.len(),
            log: self.commit_queue.owned_reply_count(),
            replicas: self.replication.as_ref().map_or(0, |it| it.request_count()),
        }
    }
}
