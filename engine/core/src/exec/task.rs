//! Suspends a request that needs the disk, another core or other replicas, or has used its time
//! slice.
//!
//! ```text
//!   inline attempt --cannot complete--> task --> writes and reply --> its driver commits them
//!                                       ^  | copies of records, or the next iteration
//!                                       +--+
//! ```
//!
//! A *task* is the request's usual code in a [coroutine](crate::coroutine). It works on [copies](crate::shard::view::task_reads)
//! and on a write set, and never accesses a store. Its *driver* supplies the copies, and keeps them
//! valid: a transaction holds locks, and an [`Attempt`](super::attempt::Attempt) validates them.
//!
//! # Invariants
//!
//! - A task has no effect before its driver commits it, so it can be dropped at any time.
//! - All expiries are evaluated against the time at which the task started.
//! - A task acquires its slot, its permit and its memory in the [order of resources](Resource).

use std::cell::{RefCell, RefMut};
use std::rc::Rc;
use std::time::Duration;

use gridkv_cluster::WallTime;

use crate::account::working_memory::{Grant, OnShortage};
use crate::account::{Resource, WorkBudget};
use crate::coroutine::Coroutine;
use crate::error::{Error, Result};
use crate::pubsub::changed::Write;
use crate::shard::View;
use crate::shard::view::TaskPool;
use crate::shard::view::suspension::{Isolation, Output, STEP_WORK};
use crate::shard::view::task_reads::{Exchange, Found, Link, Read, copy_bytes};

/// The least work that is charged between two pauses of a task.
const PAUSE_WORK: usize = 2 << 10;
const SPARE_COUNT_MAX: usize = 32;

/// The reason why a step of a task has ended.
pub(crate) enum Step<T> {
    /// Its [`Exchange`] has requests.
    Waiting,
    /// It continues in the next event loop iteration.
    Paused,
    /// It lacks a permit or memory, or waits for its caller. See [`Store::wait_for_capacity`](crate::shard::Store::wait_for_capacity).
    Starved,
    /// It has returned. It fails as a whole if it has exceeded its memory budget.
    Done(Result<Output<T>>),
}

/// A suspendable execution of a request with the result `T`.
pub(crate) struct Task<T> {
    coroutine: Coroutine<(Result<Output<T>>, Box<View>)>,
    link: Rc<Link>,
    /// The writes that the paused command has recorded for its keyspace events.
    recorded: RefCell<Option<Vec<Write>>>,
    /// The work so far, including the bytes of its copies.
    work: usize,
    /// The number of times that it may still pause within its current time slice.
    pauses_left: usize,
    slot: Option<Rc<()>>,
    permit: Option<Rc<()>>,
    budget: WorkBudget,
    started_at: WallTime,
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.link.is_cancelled.set(true);
        self.budget.on_task_dropped(self.started_at);
        self.budget.on_task_ended();
    }
}

impl<T: 'static> Task<T> {
    /// Returns true if the request with this `grant` may start a task on the shard of `view`.
    pub(crate) fn can_start(view: &View, grant: &Grant) -> bool {
        if grant.has_priority() {
            return true;
        }
        grant.assert_may_wait_for(Resource::TaskSlot);
        Rc::strong_count(&view.tasks.task_count) <= view.tasks.limits.task_count
    }

    /// Prepares to run `work`, at the time of `shard`. Fails if no stack can be allocated.
    pub(crate) fn new(
        view: &mut View,
        isolation: Isolation,
        work: impl FnOnce(&mut View) -> T + 'static,
    ) -> Result<Self> {
        let link = Rc::<Link>::default();
        let mut own = view.for_task(Rc::clone(&link), isolation);
        let run = move || (own.run_task(work), own);
        let no_stack = || Error::Limit("cannot allocate a stack for the request".into());
        // It waits for another node, whose tasks may wait for this one, so it must not hold them up.
        let is_counted = !matches!(isolation, Isolation::Remote(_));
        let (coroutine, started_at) =
            (Coroutine::new(run).ok_or_else(no_stack)?, view.now_for_expiry());
        view.budget().on_task_started(started_at);
        Ok(Self {
            coroutine,
            started_at,
            link,
            recorded: RefCell::default(),
            work: 0,
            pauses_left: 0,
            slot: is_counted.then(|| Rc::clone(&view.tasks.task_count)),
            permit: (!is_counted).then(Rc::default),
            budget: view.budget().clone(),
        })
    }

    /// Makes the task record its writes if the running command has keyspace events.
    pub(crate) fn inherit_recording(&mut self, view: &View) {
        self.recorded = view.changed_keys().writes.borrow().as_ref().map(|_| Vec::new()).into();
    }

    /// Passes the recorded writes to the running command. Its commit reports them without their details.
    pub(crate) fn report_recorded(&self, view: &View) {
        if let Some(writes) = &mut *view.changed_keys().writes.borrow_mut() {
            writes.extend(self.recorded.borrow().iter().flatten().cloned());
        }
    }

    /// Releases the slot and the permit of a task that will not run again.
    pub(super) fn release_resources(&mut self) {
        drop((self.slot.take(), self.permit.take()));
        self.budget.on_task_ended();
    }

    /// Returns true if the task has answered its caller since the previous call.
    pub(crate) fn has_served_caller(&self) -> bool {
        self.link.has_served_caller.take()
    }

    pub(crate) fn exchange(&self) -> RefMut<'_, Exchange> {
        self.link.exchange.borrow_mut()
    }

    /// Passes the result of a read to the task.
    pub(crate) fn supply(&mut self, read: Read, found: Found) {
        self.work = self.work.saturating_add(copy_bytes(&read, &found));
        self.exchange().found.push((read, found));
    }

    /// Runs the task until it needs something, or its time slice or the core's budget is spent.
    /// Its earlier requests must have been served.
    pub(crate) fn step(&mut self, view: &mut View, grant: &mut Grant) -> Step<T> {
        if !grant.cover(0, OnShortage::Wait, view.budget()) {
            return Step::Starved;
        }
        grant.stop_waiting();
        if let Err(error) = view.check_transaction_bytes(self.link.key_bytes.get()) {
            return Step::Done(Err(error));
        }
        let TaskPool { limits, long_count, .. } = &view.tasks;
        if self.work >= limits.permit_work && self.permit.is_none() {
            if Rc::strong_count(long_count) > limits.permit_count && !grant.has_priority() {
                grant.assert_may_wait_for(Resource::Permit);
                gridkv_cluster::probe!(true, "a task waits for a permit");
                return Step::Starved;
            }
            self.permit = Some(Rc::clone(long_count));
        }
        self.budget.task_step_count().update(|count| count + 1);
        let step_work = view.slice.step_work;
        if self.pauses_left == 0 {
            self.pauses_left = step_work.div_ceil(PAUSE_WORK);
        }
        let clock = Rc::clone(view.budget().clock());
        // Reading this clock is a system call, which a short task does without.
        let cpu_started_at = self.permit.as_ref().map(|_| clock.cpu_time());
        let started_at = clock.monotonic();
        let slice = WorkBudget::PER_ITERATION.saturating_sub(view.budget().spent()).min(step_work);
        view.changed_keys().writes.swap(&self.recorded);
        let step = self.run_until(view, grant, started_at + Duration::from_nanos(slice as u64));
        view.changed_keys().writes.swap(&self.recorded);
        let elapsed = clock.monotonic().saturating_sub(started_at);
        view.budget().add_time(elapsed);
        self.work = self.work.saturating_add(elapsed.as_nanos().try_into().unwrap_or(usize::MAX));
        let cpu_time = match cpu_started_at {
            Some(started_at) => clock.cpu_time().saturating_sub(started_at),
            None => elapsed.min(Duration::from_nanos(STEP_WORK as u64)),
        };
        self.link.cpu_time.update(|total| total + cpu_time);
        step
    }

    fn run_until(&mut self, view: &mut View, grant: &mut Grant, ends_at: Duration) -> Step<T> {
        loop {
            if let Some((output, spare)) = grant.meter(|| self.coroutine.resume()) {
                view.tasks.spare.truncate(SPARE_COUNT_MAX - 1);
                view.tasks.spare.push(spare);
                return Step::Done(output);
            }
            self.pauses_left =
                self.pauses_left.saturating_sub((self.link.work.take() / PAUSE_WORK).max(1));
            let exchange = self.exchange();
            if !exchange.wanted.is_empty() || exchange.query.is_some() || exchange.awaits_validation
            {
                return Step::Waiting;
            }
            if self.link.awaits_caller.take() || !grant.cover(0, OnShortage::Wait, view.budget()) {
                return Step::Starved;
            }
            if self.pauses_left == 0 || view.budget().clock().monotonic() >= ends_at {
                return Step::Paused;
            }
        }
    }

    /// Returns true if the task should wait for the next event loop iteration.
    pub(super) fn is_slice_spent(&self, view: &View) -> bool {
        self.pauses_left == 0 || view.budget().is_spent()
    }
}
