//! Suspends a request that needs the disk, another core or other replicas, or has used its time
//! slice.
//!
//! ```text
//!   inline attempt --cannot complete--> task --> writes and reply --> its driver commits them
//!                                       ^  | copies of records, or the next iteration
//!                                       +--+
//! ```
//!
//! A *task* is the request's usual code in a [coroutine]. It works on [copies](super::task_reads)
//! and on a write set, and never accesses a store. Its *driver* supplies the copies, and keeps them
//! valid: a transaction holds locks, and an [`Attempt`](super::attempt::Attempt) validates them.
//!
//! # Invariants
//!
//! - A task has no effect before its driver commits it, so it can be dropped at any time.
//! - All expiries are evaluated against the time at which the task started.
//! - A task that holds a permit waits for no lock, so every task eventually gets one.

use std::cell::{RefCell, RefMut};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::{Instant, ShardRange, Slot, Token};
use gridkv_storage::{Eviction, Storage, Ticket};

use super::batch::KeyList;
use super::overlay::KeyWrite;
use super::task_reads::{Exchange, Found, Link, Query, Read, TaskReads, Usage, copy_bytes};
use super::{Key, Shard, ShardOptions, Shards};
use crate::account::WorkBudget;
use crate::coroutine::{self, Coroutine};
use crate::error::{Error, Result};
use crate::pubsub::changed::Write;
use crate::wait::FIRST_PAUSE_TICKET;

/// The time slice of an attempt and of a step, in the units of [`WorkBudget`]: about 500 pages.
const STEP_WORK: usize = 4 << 20;
/// The least work that is charged between two pauses of a task.
const PAUSE_WORK: usize = 2 << 10;
/// The approximate work of a request in a transaction, or of one key of a request.
pub(crate) const PART_WORK: usize = 1 << 10;
/// Limits the tasks of a shard, each of which has a stack and possibly an interpreter.
const TASK_COUNT_MAX: usize = 256;
/// Limits those that have used more than a time slice, because their memory may be large.
const LONG_COUNT_MAX: usize = 4;
const SPARE_COUNT_MAX: usize = 32;

/// The time slice of the running call, and the resources of a shard's tasks.
pub(crate) struct Steps {
    /// The work that the running call may still do inline. `usize::MAX` is never reached.
    work_left: usize,
    step_work: usize,
    /// Each task holds a reference to the first. A long one also holds the second, its *permit*.
    task_count: Rc<()>,
    long_count: Rc<()>,
    #[expect(clippy::vec_box, reason = "the boxes move into coroutines")]
    spare: Vec<Box<Shards>>,
    last_ticket: u64,
    /// The tickets of paused calls. Those before `ready_count` are from an earlier iteration.
    tickets: VecDeque<Ticket>,
    ready_count: usize,
}

impl Default for Steps {
    fn default() -> Self {
        Self {
            work_left: usize::MAX,
            step_work: STEP_WORK,
            task_count: Rc::default(),
            long_count: Rc::default(),
            spare: Vec::new(),
            last_ticket: FIRST_PAUSE_TICKET,
            tickets: VecDeque::new(),
            ready_count: 0,
        }
    }
}

impl Steps {
    /// Starts a time slice. A call that exceeds it fails with [`Error::Busy`].
    #[inline(always)]
    pub(crate) const fn start_slice(&mut self) {
        self.work_left = self.step_work;
    }

    #[inline(always)]
    pub(crate) const fn end_slice(&mut self) {
        self.work_left = usize::MAX;
    }

    pub(crate) const fn work_left(&self) -> usize {
        self.work_left
    }

    pub(crate) const fn step_work(&self) -> usize {
        self.step_work
    }

    /// Returns a ticket that is ready in the next event loop iteration.
    pub(super) fn issue_ticket(&mut self) -> Ticket {
        self.last_ticket += 1;
        self.tickets.push_back(Ticket(self.last_ticket));
        Ticket(self.last_ticket)
    }

    #[inline]
    pub(super) fn tick(&mut self) {
        self.ready_count = self.tickets.len();
    }

    pub(super) fn poll_ready(&mut self) -> Option<Ticket> {
        self.ready_count = self.ready_count.checked_sub(1)?;
        self.tickets.pop_front()
    }

    pub(super) fn next_tick_at(&self) -> Option<Instant> {
        (!self.tickets.is_empty()).then_some(Instant::ZERO)
    }
}

/// How a task's driver isolates it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Isolation {
    /// It is first in the queue of its only key.
    Queue,
    /// Each key is locked before it is copied, on any core.
    Locks,
    /// It is first in the queue of this slot, which the core leads.
    Leader(Slot),
}

/// The part of a shard that only the private shard of a task has.
pub(super) struct TaskState {
    pub(super) reads: TaskReads,
    pub(super) isolation: Isolation,
    /// True if a record may have to be waited for, so that reading ahead pays off.
    pub(super) may_wait: bool,
}

/// The result of a task.
pub(crate) struct Output<T> {
    pub(crate) result: T,
    pub(crate) writes: Vec<KeyWrite>,
    /// See [`BatchAccess::absent`](super::batch::BatchAccess::absent).
    pub(super) absent: KeyList,
}

/// The reason why a step of a task has ended.
pub(crate) enum Step<T> {
    /// Its [`Exchange`] has requests.
    Waiting,
    /// It continues in the next event loop iteration.
    Paused,
    /// It has returned. It fails as a whole if it has exceeded its memory budget.
    Done(Result<Output<T>>),
}

/// A suspendable execution of a request with the result `T`.
pub(crate) struct Task<T> {
    coroutine: Coroutine<(Result<Output<T>>, Box<Shards>)>,
    link: Rc<Link>,
    /// The writes that the paused command has recorded for its keyspace events.
    recorded: RefCell<Option<Vec<Write>>>,
    /// The work so far, including the bytes of its copies.
    work: usize,
    /// The number of times that it may still pause within its current time slice.
    pauses_left: usize,
    _count: Rc<()>,
    permit: Option<Rc<()>>,
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.link.is_cancelled.set(true);
    }
}

impl<T: 'static> Task<T> {
    /// Returns true if another task may start on `shard`.
    pub(crate) fn can_start(shard: &Shard) -> bool {
        Rc::strong_count(&shard.steps.task_count) <= TASK_COUNT_MAX
    }

    /// Prepares to run `work`, at the time of `shard`. Fails if no stack can be allocated.
    pub(crate) fn new(
        shard: &mut Shard,
        isolation: Isolation,
        work: impl FnOnce(&mut Shards) -> T + 'static,
    ) -> Result<Self> {
        let link = Rc::<Link>::default();
        let spare =
            shard.steps.spare.pop().filter(|it| it.token_key().id() == shard.token_key.id());
        let mut shards = spare.unwrap_or_else(|| Box::new(Shards::private(shard)));
        let private = shards.by_index(0);
        (private.now, private.flushed_at) = (shard.now, shard.flushed_at);
        private.rng = shard.rng.fork();
        let may_wait = shard.has_log || isolation == Isolation::Locks;
        let reads = TaskReads::new(Rc::clone(&link));
        private.task = Some(Box::new(TaskState { reads, isolation, may_wait }));
        let run = move || {
            shards.by_index(0).begin_task();
            let result = work(&mut shards);
            (shards.by_index(0).end_task(result), shards)
        };
        let no_stack = || Error::Limit("cannot allocate a stack for the request".into());
        Ok(Self {
            coroutine: Coroutine::new(run).ok_or_else(no_stack)?,
            link,
            recorded: RefCell::default(),
            work: 0,
            pauses_left: 0,
            _count: Rc::clone(&shard.steps.task_count),
            permit: None,
        })
    }

    pub(crate) fn exchange(&self) -> RefMut<'_, Exchange> {
        self.link.exchange.borrow_mut()
    }

    /// Passes the result of a read to the task.
    pub(crate) fn supply(&mut self, read: Read, found: Found) {
        self.work = self.work.saturating_add(copy_bytes(&read, &found));
        self.exchange().found.push((read, found));
    }

    /// Makes the task wait for a permit before its next step, because it is going to copy much.
    pub(crate) fn expect_long(&mut self) {
        self.work = self.work.max(STEP_WORK);
    }

    /// Runs the task until it needs something, or its time slice or the core's budget is spent.
    /// Its earlier requests must have been served.
    pub(crate) fn step(&mut self, shard: &mut Shard) -> Step<T> {
        let Steps { long_count, step_work, .. } = &shard.steps;
        if self.work >= STEP_WORK && self.permit.is_none() {
            if Rc::strong_count(long_count) > LONG_COUNT_MAX {
                return Step::Paused;
            }
            self.permit = Some(Rc::clone(long_count));
        }
        if self.pauses_left == 0 {
            self.pauses_left = step_work.div_ceil(PAUSE_WORK);
        }
        let clock = Rc::clone(shard.budget.clock());
        // Reading this clock is a system call, which a short task does without.
        let cpu_started_at = self.permit.as_ref().map(|_| clock.cpu_time());
        let started_at = clock.monotonic();
        let slice = WorkBudget::PER_ITERATION.saturating_sub(shard.budget.spent()).min(*step_work);
        shard.changed_keys.writes.swap(&self.recorded);
        let step = self.run_until(shard, started_at + Duration::from_nanos(slice as u64));
        shard.changed_keys.writes.swap(&self.recorded);
        let elapsed = clock.monotonic().saturating_sub(started_at);
        shard.budget.add_time(elapsed);
        self.work = self.work.saturating_add(elapsed.as_nanos().try_into().unwrap_or(usize::MAX));
        let cpu_time = match cpu_started_at {
            Some(started_at) => clock.cpu_time().saturating_sub(started_at),
            None => elapsed.min(Duration::from_nanos(STEP_WORK as u64)),
        };
        self.link.cpu_time.update(|total| total + cpu_time);
        step
    }

    fn run_until(&mut self, shard: &mut Shard, ends_at: Duration) -> Step<T> {
        loop {
            if let Some((output, shards)) = self.coroutine.resume() {
                shard.steps.spare.truncate(SPARE_COUNT_MAX - 1);
                shard.steps.spare.push(shards);
                return Step::Done(output);
            }
            self.pauses_left =
                self.pauses_left.saturating_sub((self.link.work.take() / PAUSE_WORK).max(1));
            let exchange = self.exchange();
            if !exchange.wanted.is_empty() || exchange.query.is_some() {
                return Step::Waiting;
            }
            if self.pauses_left == 0 || shard.budget.clock().monotonic() >= ends_at {
                return Step::Paused;
            }
        }
    }

    /// Returns true if the task should wait for the next event loop iteration.
    pub(super) fn is_slice_spent(&self, shard: &Shard) -> bool {
        self.pauses_left == 0 || shard.budget.is_spent()
    }
}

impl Shard {
    /// Sets the time slice, in the units of [`WorkBudget`]. Tests lower it, so that small requests
    /// are suspended too.
    #[doc(hidden)]
    pub fn set_step_work(&mut self, work: usize) {
        self.steps.step_work = work.max(1);
    }

    /// Makes the current call wait for the next event loop iteration.
    pub(crate) const fn pause(&mut self) -> Error {
        self.missing.need_pause()
    }

    /// Ends an inline attempt, which must be repeated as a task.
    #[cold]
    pub(crate) const fn suspend(&mut self) -> Error {
        self.missing.needs_task = true;
        self.pause()
    }

    /// Has a call that must wait repeated as a task, because its further reads are not known.
    pub(crate) const fn suspend_if_waiting(&mut self) {
        self.missing.needs_task |=
            self.must_retry() || (self.is_in_batch() && self.batch.has_missed);
    }

    /// Accounts for work. Pauses a task, and ends an inline attempt that has used its time slice.
    #[inline]
    pub(crate) fn charge_work(&mut self, work: usize) -> Result<()> {
        if let Some(task) = &self.task {
            task.reads.link.work.set(work);
            coroutine::pause();
            return if task.reads.link.is_cancelled.get() { Err(Error::Closed) } else { Ok(()) };
        }
        let left = self.steps.work_left;
        self.steps.work_left = left.saturating_sub(work);
        if left > work {
            return Ok(());
        }
        self.budget.add(if left > 0 { self.steps.step_work } else { 0 });
        Err(self.suspend())
    }

    /// Runs one part of a request or transaction, after which its task may pause.
    #[inline]
    pub(crate) fn run_paced<T, E: From<Error>>(
        &mut self,
        part: impl FnOnce(&mut Self) -> Result<T, E>,
    ) -> Result<T, E> {
        let spent = self.budget.spent();
        let result = part(self)?;
        self.charge_since(spent)?;
        Ok(result)
    }

    /// Accounts for a part of a request, before which the work budget was at `spent`.
    #[inline]
    pub(crate) fn charge_since(&mut self, spent: usize) -> Result<()> {
        self.budget.add(PART_WORK);
        self.charge_work(self.budget.spent().saturating_sub(spent))
    }

    /// Returns the state that the running task shares with its driver, or `None` inline.
    pub(crate) fn task_link(&self) -> Option<&Rc<Link>> {
        self.task.as_ref().map(|it| &it.reads.link)
    }

    /// Returns the slot for whose leader the running request executes, if any.
    pub(crate) fn leader_slot(&self) -> Option<Slot> {
        match self.task.as_ref().map(|it| it.isolation) {
            Some(Isolation::Leader(slot)) => Some(slot),
            _ => self.batch.slot(),
        }
    }

    /// Requests the records of `keys` together, if they may have to be waited for.
    pub(crate) fn read_ahead_keys<'k>(
        &mut self,
        keys: impl Iterator<Item = (&'k [u8], Usage)>,
    ) -> Result<()> {
        let Some(task) = &mut self.task else { return self.load_for_batch(keys) };
        let lacking = coroutine::paced(keys).filter(|(key, it)| !task.reads.has_copy(key, *it));
        let reads = lacking.map(|(key, usage)| Read::new(Key::new(&self.token_key, key), usage));
        let reads = reads.collect();
        task.reads.fetch(reads);
        Ok(())
    }

    /// Runs `work` on the store that owns `token`. See [`Query`].
    pub(crate) fn query<T: Send + 'static>(
        &mut self,
        token: Token,
        frozen_through: Option<Token>,
        mut work: impl FnMut(&mut Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let Some(link) = self.task_link() else {
            return if frozen_through.is_some() { Err(self.suspend()) } else { work(self) };
        };
        let (sender, receiver) = oneshot::channel();
        let mut sender = Some(sender);
        let work = Box::new(move |shard: &mut Self| {
            let result = work(shard)?;
            let _ = sender.take().map(|it| it.send(result));
            Ok(())
        });
        link.exchange.borrow_mut().query = Some(Query { token, frozen_through, work });
        coroutine::pause();
        receiver.try_recv().map_err(|_| Error::Closed)
    }

    /// Returns an empty store and options like this shard's, for the private shard of a task.
    pub(crate) fn private_setup(&self) -> (Box<dyn Storage>, ShardOptions) {
        let store = gridkv_storage::MemoryStorage::new(&gridkv_storage::Options {
            range: ShardRange::new(0, 1),
            token_key: self.token_key.clone(),
            disk: None,
            memory_bytes_max: None,
            eviction: Eviction::Refuse,
            tombstones: gridkv_storage::Tombstones::Drop,
            seed: 0,
        });
        let options = ShardOptions {
            longest_value: Arc::clone(&self.longest_value),
            changed_keys: Rc::clone(&self.changed_keys),
            ..ShardOptions::new(self.token_key.clone(), self.value_bytes_max)
        };
        (Box::new(store), options)
    }

    fn begin_task(&mut self) {
        self.budget.reset();
        self.open_write_set();
        self.task.iter_mut().for_each(|it| it.reads.take_found());
    }

    fn end_task<T>(&mut self, result: T) -> Result<Output<T>> {
        let mut write_set = self.suspend_write_set();
        let writes = write_set.check().map(|()| write_set.take_writes());
        self.recycle_write_set(write_set);
        if let Ok(writes) = &writes
            && self.task.as_ref().is_some_and(|it| it.isolation == Isolation::Locks)
        {
            // A key that was only written has not been locked yet.
            let keys = writes.iter().map(|it| (&it.key[..], Usage::Version));
            self.read_ahead_keys(keys.filter(|(key, _)| !is_hidden(key)))?;
        }
        self.task.take().iter_mut().for_each(|it| it.reads.clear());
        let absent = std::mem::take(&mut self.batch.absent);
        Ok(Output { result, writes: writes?, absent })
    }
}
