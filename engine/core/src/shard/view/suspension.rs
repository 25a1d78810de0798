//! The side of suspension that a request sees: time slices, and the copies on which a task runs.

use std::rc::Rc;

use gridkv_cluster::leader::slots::KeyList;
use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::{HybridClock, NodeId, ShardRange, Slot, Timestamp, Token, WallTime};

use super::task_reads::{Link, Read, TaskReads, Usage};
use super::write_set::KeyWrite;
use super::{Source, TaskLimits, View};
use crate::coroutine;
use crate::error::{Halt, Result};
use crate::shard::{DRIFT_MAX, Key, Store};

/// The time slice of an attempt and of a step, in the units of the work budget: about 500 pages.
pub(crate) const STEP_WORK: usize = 4 << 20;
/// The approximate work of a request in a transaction, or of one key of a request.
pub(crate) const PART_WORK: usize = 1 << 10;

/// A piece has at least this many bytes, however short the time slice is.
const PIECE_BYTES_MIN: usize = 64;

/// The time slice of the running call.
pub(crate) struct TimeSlice {
    /// The work that the call may still do inline. `usize::MAX` is never reached.
    pub(crate) work_left: usize,
    pub(crate) step_work: usize,
    /// The work that a removal may spend on freeing pages, before it detaches them instead.
    pub(crate) freeing_work: usize,
}

impl TimeSlice {
    pub(super) const fn new(step_work: usize) -> Self {
        Self { work_left: usize::MAX, step_work, freeing_work: step_work / 2 }
    }

    /// Returns the number of bytes to send in one step.
    pub(crate) fn piece_bytes(&self) -> usize {
        self.piece_work().max(PIECE_BYTES_MIN)
    }

    /// Returns the work from which a commit takes several steps.
    pub(crate) const fn piece_work(&self) -> usize {
        self.step_work / 4
    }

    /// A call that exceeds the slice returns [`Halt::Wait`].
    #[inline(always)]
    pub(crate) const fn start(&mut self) {
        self.work_left = self.step_work;
    }

    #[inline(always)]
    pub(crate) const fn end(&mut self) {
        self.work_left = usize::MAX;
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
    /// Another node leads this slot, and validates its reads.
    Remote(Slot),
}

/// What a task has instead of a store.
pub(crate) struct Copies {
    pub(crate) reads: TaskReads,
    isolation: Isolation,
    /// True if a record may have to be waited for, so that reading ahead pays off.
    pub(crate) may_wait: bool,
    /// A token of the shard on which the task has started, and the state of that shard at the time.
    pub(super) home: Token,
    pub(super) has_log: bool,
    pub(super) now: WallTime,
    pub(super) flushed_at: Timestamp,
    pub(super) protocol_version: u16,
    /// Orders the writes. They get their versions when they are committed.
    pub(super) clock: HybridClock,
}

impl Copies {
    /// Returns true if its records come from another node.
    pub(crate) const fn is_remote(&self) -> bool {
        matches!(self.isolation, Isolation::Remote(_))
    }
}

/// The result of a task.
pub(crate) struct Output<T> {
    pub(crate) result: T,
    pub(crate) writes: Vec<KeyWrite>,
    /// See [`BatchAccess::absent`](super::batch::BatchAccess::absent).
    pub(crate) absent: KeyList,
}

impl View {
    /// Returns the view of a new task, which gets its records through `link`.
    pub(crate) fn for_task(&mut self, link: Rc<Link>, isolation: Isolation) -> Box<Self> {
        let shard = &self.source.store().shard;
        let source = Source::Copies(Copies {
            reads: TaskReads::new(link, self.budget.limits().get().working.read_bytes),
            isolation,
            may_wait: shard.has_log || matches!(isolation, Isolation::Locks | Isolation::Remote(_)),
            home: shard.range.first(),
            has_log: shard.has_log,
            now: shard.now,
            flushed_at: shard.flushed_at,
            protocol_version: shard.protocol_version,
            clock: HybridClock::new(NodeId(0), Timestamp::ZERO, DRIFT_MAX),
        });
        let mut view = match self
            .tasks
            .spare
            .pop()
            .filter(|it| it.token_key.id() == self.token_key.id())
        {
            Some(mut view) => {
                view.source = source;
                view
            }
            None => {
                let budget = self.budget.separate();
                Box::new(Self::with_source(source, self.options(), ShardRange::new(0, 1), budget))
            }
        };
        view.slice = TimeSlice { work_left: usize::MAX, step_work: STEP_WORK, ..self.slice };
        view.rng = self.rng.fork();
        view.budget.reset();
        view.open_write_set();
        view
    }

    /// Runs the work of a task. It fails as a whole if it has exceeded its memory budget.
    pub(crate) fn run_task<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> Result<Output<T>> {
        self.task_mut().into_iter().for_each(|it| it.reads.take_found());
        let result = work(self);
        // The next task would hold these without a charge, also while it waits for memory.
        (self.scratch, self.aligned, self.joined) = Default::default();
        let mut write_set = self.suspend_write_set();
        let writes = write_set.check().map(|()| write_set.take_writes());
        self.recycle_write_set(write_set);
        if let Ok(writes) = &writes
            && self.task().is_some_and(|it| it.isolation == Isolation::Locks)
        {
            // A key that was only written has not been locked yet.
            let keys = writes.iter().map(|it| (&it.key[..], Usage::Overwrite));
            self.read_ahead_keys(keys.filter(|(key, _)| !is_hidden(key)))?;
        }
        self.task_mut().into_iter().for_each(|it| it.reads.clear());
        let absent = self.batch.take_absent();
        Ok(Output { result, writes: writes?, absent })
    }

    /// Lets a call run to its end if it has written to the store, because a retry would not undo that.
    pub(crate) const fn on_final_write(&mut self) {
        if self.overlay.is_none() {
            self.slice.end();
        }
    }

    /// Sets the time slice, in the units of the work budget. Tests lower it, so that small requests
    /// are suspended too.
    #[doc(hidden)]
    pub fn set_step_work(&mut self, work: usize) {
        (self.slice.step_work, self.slice.freeing_work) = (work.max(1), work / 2);
    }

    /// Replaces the default limits. Tests lower them, so that a few small requests reach them.
    #[doc(hidden)]
    pub const fn set_task_limits(&mut self, limits: TaskLimits) {
        self.tasks.limits = limits;
    }

    /// Ends an inline attempt, which must be repeated as a task.
    #[cold]
    pub(crate) fn suspend(&mut self) -> Halt {
        let store = self.store();
        store.missing.needs_task = true;
        store.pause()
    }

    /// Has a call that must wait repeated as a task, because its further reads are not known.
    pub(crate) fn suspend_if_waiting(&mut self) {
        if let Source::Store(store) = &mut self.source {
            store.missing.needs_task |=
                store.must_retry() || (self.batch.is_active() && self.batch.has_missed());
        }
    }

    /// Accounts for work. Pauses a task, and ends an inline attempt that has used its time slice.
    #[inline]
    pub(crate) fn charge_work(&mut self, work: usize) -> Result<()> {
        if let Some(task) = self.task() {
            task.reads.link.work.set(work);
            return task.reads.link.pause();
        }
        let left = self.slice.work_left;
        self.slice.work_left = left.saturating_sub(work);
        if left > work {
            return Ok(());
        }
        self.budget.add(if left > 0 { self.slice.step_work } else { 0 });
        Err(self.suspend())
    }

    /// Runs one part of a request or transaction, after which its task may pause.
    #[inline]
    pub(crate) fn run_paced<T, E: From<Halt>>(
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
        self.task().map(|it| &it.reads.link)
    }

    /// Returns a token of the core of the running task, or `None` inline.
    pub(crate) fn task_home(&self) -> Option<Token> {
        self.task().map(|it| it.home)
    }

    /// Pauses the running task until its caller has woken the core, or for a few milliseconds.
    pub(crate) fn wait_for_caller(&self) -> Result<()> {
        let link = self.task_link().expect("only a task waits for its caller");
        link.awaits_caller.set(true);
        link.pause()
    }

    /// Returns once all records that the running task has read are known to be from one point in time.
    /// Otherwise the task is cancelled and starts over. Locks and reservations need no such check.
    pub(crate) fn validate_reads(&self) -> Result<()> {
        let task = self.task().expect("only a task reads copies");
        task.reads.link.has_served_caller.set(true);
        if !matches!(task.isolation, Isolation::Leader(_)) {
            return Ok(());
        }
        task.reads.link.exchange.borrow_mut().awaits_validation = true;
        task.reads.link.pause()
    }

    /// Returns the slot for whose leader the running request executes, if any.
    pub(crate) fn leader_slot(&self) -> Option<Slot> {
        match self.task().map(|it| it.isolation) {
            Some(Isolation::Leader(slot) | Isolation::Remote(slot)) => Some(slot),
            _ => self.batch.slot(),
        }
    }

    /// Requests the records of `keys` together, if they may have to be waited for.
    pub(crate) fn read_ahead_keys<'k>(
        &mut self,
        keys: impl Iterator<Item = (&'k [u8], Usage)>,
    ) -> Result<()> {
        let Source::Copies(task) = &mut self.source else { return self.load_for_batch(keys) };
        let lacking = coroutine::paced(keys).filter(|(key, it)| !task.reads.has_copy(key, *it));
        let reads = lacking.map(|(key, usage)| Read::ahead(Key::new(&self.token_key, key), usage));
        let reads = reads.collect();
        task.reads.fetch(reads);
        Ok(())
    }

    /// Runs `work` on the store that owns `token`. See [`Query`](super::task_reads::Query).
    pub(crate) fn query<T: Send + 'static>(
        &mut self,
        token: Token,
        frozen_through: Option<Token>,
        mut work: impl FnMut(&mut Store) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let Some(link) = self.task_link() else {
            return if frozen_through.is_some() { Err(self.suspend()) } else { work(self.store()) };
        };
        link.query(token, frozen_through, work)
    }

    /// Reports that a query has returned a key with this expiry.
    pub(crate) fn on_listed(&self, expires_at: WallTime) {
        if let Some(link) = self.task_link() {
            let first = &mut link.exchange.borrow_mut().listed_expiry;
            *first = Some(first.map_or(expires_at, |it| it.min(expires_at)));
        }
    }
}
