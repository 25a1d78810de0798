//! Runs a long command in steps, so that it does not block its core.
//!
//! ```text
//!   attempt --exceeds its work limit--> waiting --> running as a task --> commit
//!                                                     ^    | next iteration, or the disk
//!                                                     +----+
//! ```
//!
//! A *task* is the command's usual handler in a [coroutine], on a private shard
//! that [copies records](super::task_reads) from the real one. To its caller, the command appears to
//! wait for the disk: it fails with [`Error::Busy`], and each retry runs one step. It therefore keeps
//! its place in the queue of its key or slot, and a transaction keeps its locks.
//!
//! # Invariants
//!
//! - A task has no effect before its last step, so it can be dropped at any time.
//! - Each step first checks that the records read so far are unchanged. A root stands for its pages.
//!   After an expiry, an eviction or a flush, the command starts over.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use gridkv_cluster::{Instant, ShardRange, Timestamp, Version};
use gridkv_storage::{Eviction, MemoryStorage, Options, Ticket, Tombstones};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::overlay::KeyWrite;
use super::task_reads::{Exchange, TaskReads};
use super::{Key, Role, Shard, ShardOptions, Versioned};
use crate::account::WorkBudget;
use crate::collections::root::{Id, PageKey};
use crate::coroutine::{self, Coroutine};
use crate::error::{Error, Result};
use crate::pubsub::changed::Write;
use crate::reply_to::PartOutcome;
use crate::shards::try_map_all;
use crate::time_limit::TimeLimit;
use crate::wait::FIRST_PAUSE_TICKET;

/// The work limit of an attempt and of a step, in the units of [`WorkBudget`]: about 500 pages.
const STEP_WORK: usize = 4 << 20;
/// The least work that is charged between two pauses of a task.
const SLICE_WORK: usize = 8 << 10;
/// Each retry handles all arguments again, so a step is this much longer for each.
const ARGUMENT_WORK: usize = 128;
/// Bounds the memory of a shard's tasks, and their share of an event loop iteration.
const RUNNING_COUNT_MAX: usize = 4;
/// A task whose command has not been retried stops counting as running, and is later dropped.
const IDLE_DELAY: Duration = Duration::from_secs(1);
const DROP_DELAY: Duration = Duration::from_secs(10);

/// A command's handler. It receives the shard, the arguments and the buffer for the reply.
pub(crate) trait Handler:
    FnOnce(&mut Shard, &[&[u8]], &mut Vec<u8>) -> PartOutcome + 'static
{
}

impl<F: FnOnce(&mut Shard, &[&[u8]], &mut Vec<u8>) -> PartOutcome + 'static> Handler for F {}

/// The long commands of a shard.
pub(crate) struct Steps {
    /// The work that the running command may still do. `usize::MAX` is never reached.
    work_left: usize,
    step_work: usize,
    /// If set, the running command cannot pause, and continues until this limit instead.
    time_limit: Option<Rc<TimeLimit>>,
    /// Identifies the running request across its retries.
    pub(super) request: u64,
    commands: BTreeMap<u64, LongCommand>,
    /// The requests among `commands` that have a task.
    tasks: BTreeMap<u64, SuspendedCommand>,
    now: Instant,
    cleanup_at: Instant,
    last_ticket: u64,
    /// The tickets of paused requests. Those before `ready_count` are from an earlier iteration.
    tickets: VecDeque<Ticket>,
    ready_count: usize,
}

struct LongCommand {
    args_hash: u64,
    retried_at: Instant,
}

struct SuspendedCommand {
    coroutine: Coroutine<Result<Output>>,
    exchange: Rc<RefCell<Exchange>>,
    /// The records that were read, except for pages.
    versions: BTreeMap<Vec<u8>, Option<Version>>,
    flushed_at: Timestamp,
    step_work: usize,
    /// The writes that the paused command has recorded for its keyspace events.
    recorded: RefCell<Option<Vec<Write>>>,
    output: Option<Output>,
}

struct Output {
    part: PartOutcome,
    reply: Vec<u8>,
    writes: Vec<KeyWrite>,
}

impl Default for Steps {
    fn default() -> Self {
        Self {
            work_left: usize::MAX,
            step_work: STEP_WORK,
            time_limit: None,
            request: 0,
            commands: BTreeMap::new(),
            tasks: BTreeMap::new(),
            now: Instant::ZERO,
            cleanup_at: Instant::ZERO,
            last_ticket: FIRST_PAUSE_TICKET,
            tickets: VecDeque::new(),
            ready_count: 0,
        }
    }
}

impl Steps {
    /// Makes a command that does much work fail with [`Error::Busy`].
    #[inline(always)]
    pub(crate) const fn start_limit(&mut self) {
        self.work_left = self.step_work;
    }

    #[inline(always)]
    pub(crate) const fn end_limit(&mut self) {
        self.work_left = usize::MAX;
    }

    /// Like [`Steps::end_limit`]. If the limit was reached, the next retry starts a task.
    #[inline]
    pub(crate) fn end_attempt(&mut self, args: &[&[u8]]) {
        if self.work_left == 0 {
            let command = LongCommand { args_hash: self.hash(args), retried_at: self.now };
            self.commands.insert(self.request, command);
        }
        self.end_limit();
    }

    /// Lets a command complete whose writes a retry might not undo.
    pub(super) const fn on_write(&mut self) {
        if self.time_limit.is_none() {
            self.end_limit();
        }
    }

    /// Makes the following work run in one step, and fail once it has reached `limit`, if any.
    pub(crate) fn set_time_limit(&mut self, limit: Option<&Rc<TimeLimit>>) {
        self.work_left = if limit.is_some() { self.step_work } else { usize::MAX };
        self.time_limit = limit.cloned();
    }

    /// Returns true if the running request has a task, or waits to start one.
    #[inline]
    pub(crate) fn is_long(&self) -> bool {
        !self.commands.is_empty() && self.commands.contains_key(&self.request)
    }

    pub(crate) const fn step_work(&self) -> usize {
        self.step_work
    }

    fn hash(&self, args: &[&[u8]]) -> u64 {
        args.iter().fold(self.request, |seed, arg| xxh3_64_with_seed(arg, seed))
    }

    /// Returns a ticket that is ready in the next event loop iteration.
    pub(super) fn issue_ticket(&mut self) -> Ticket {
        self.last_ticket += 1;
        self.tickets.push_back(Ticket(self.last_ticket));
        Ticket(self.last_ticket)
    }

    #[inline]
    pub(super) fn tick(&mut self, now: Instant) {
        (self.now, self.ready_count) = (now, self.tickets.len());
        if !self.commands.is_empty() && self.cleanup_at <= now {
            self.cleanup_at = now + IDLE_DELAY;
            self.commands.retain(|_, it| now < it.retried_at + DROP_DELAY);
            self.tasks.retain(|request, _| self.commands.contains_key(request));
        }
    }

    pub(super) fn poll_ready(&mut self) -> Option<Ticket> {
        self.ready_count = self.ready_count.checked_sub(1)?;
        self.tickets.pop_front()
    }

    pub(super) fn next_tick_at(&self) -> Option<Instant> {
        let cleanup_at = (!self.commands.is_empty()).then_some(self.cleanup_at);
        if self.tickets.is_empty() { cleanup_at } else { Some(Instant::ZERO) }
    }

    fn running_count(&self) -> usize {
        self.tasks.keys().filter(|it| self.now < self.commands[it].retried_at + IDLE_DELAY).count()
    }
}

impl Shard {
    /// Sets the work of a step, in the units of [`WorkBudget`]. Tests lower it, so that commands on
    /// small collections run in steps too.
    #[doc(hidden)]
    pub fn set_step_work(&mut self, work: usize) {
        self.steps.step_work = work.max(1);
    }

    /// Makes the current call wait for the next event loop iteration.
    pub(crate) const fn pause(&mut self) -> Error {
        self.missing.need_pause()
    }

    /// Accounts for work on a collection.
    #[inline]
    pub(super) fn charge_work(&mut self, work: usize) -> Result<()> {
        let left = self.steps.work_left;
        self.steps.work_left = left.saturating_sub(work);
        if self.task_reads.is_some() {
            coroutine::pause();
        }
        if left > work { Ok(()) } else { self.on_work_limit(left) }
    }

    #[cold]
    fn on_work_limit(&mut self, left: usize) -> Result<()> {
        let Some(limit) = &self.steps.time_limit else {
            self.budget.add(if left > 0 { self.steps.step_work } else { 0 });
            return Err(self.pause());
        };
        let is_reached = limit.is_reached(&**self.budget.clock());
        self.steps.start_limit();
        if is_reached { Err(Error::TimeLimit) } else { Ok(()) }
    }

    /// Runs the next step of a long command. The last step applies the writes and appends the reply
    /// to `out`; the others fail with [`Error::Busy`]. Returns `None` if the command has no task, and
    /// needs an ordinary attempt.
    #[inline]
    pub(crate) fn resume_task(
        &mut self,
        args: &[&[u8]],
        out: &mut Vec<u8>,
        handler: impl Handler,
    ) -> Option<Result<PartOutcome>> {
        if self.steps.is_long() { self.run_step(args, out, handler) } else { None }
    }

    /// Returns the work of a retryable job on an unreplicated key, which runs `work` in steps if it
    /// is long.
    pub(crate) fn in_steps<T: Send + 'static>(
        work: impl Fn(&mut Self, &[u8]) -> Result<T> + Send + Sync + 'static,
    ) -> impl Fn(&mut Self, &[u8]) -> Result<T> + Send + Sync {
        let shared = Arc::new((work, Mutex::new(None)));
        move |shard, key| {
            let (work, output) = &*shared;
            if shard.is_blocking || shard.overlay.is_some() {
                return work(shard, key);
            }
            // A task keeps the allocation alive, so no other call can find it under this address.
            shard.steps.request = Arc::as_ptr(&shared).addr() as u64;
            let task = Arc::clone(&shared);
            let handler = move |shard: &mut Self, args: &[&[u8]], _: &mut Vec<u8>| {
                let result = task.0(shard, args[0]);
                let part = if result.is_ok() { PartOutcome::Reply } else { PartOutcome::Failed };
                *task.1.lock().unwrap_or_else(PoisonError::into_inner) = Some(result);
                part
            };
            if shard.resume_task(&[key], &mut Vec::new(), handler).transpose()?.is_some() {
                let mut output = output.lock().unwrap_or_else(PoisonError::into_inner);
                return output.take().expect("the task has completed");
            }
            shard.steps.start_limit();
            let result = work(shard, key);
            shard.steps.end_attempt(&[key]);
            result
        }
    }

    #[cold]
    fn run_step(
        &mut self,
        args: &[&[u8]],
        out: &mut Vec<u8>,
        handler: impl Handler,
    ) -> Option<Result<PartOutcome>> {
        let (request, args_hash) = (self.steps.request, self.steps.hash(args));
        let (task, command) =
            (self.steps.tasks.remove(&request), self.steps.commands.remove(&request)?);
        if command.args_hash != args_hash {
            return None;
        }
        let may_start = self.steps.running_count() < RUNNING_COUNT_MAX;
        let mut task = task.or_else(|| may_start.then(|| self.start_task(args, handler))?);
        let result = match &mut task {
            Some(task) => self.advance_task(task).transpose()?,
            None => Err(self.pause()),
        };
        if matches!(result, Err(Error::Busy)) {
            self.steps
                .commands
                .insert(request, LongCommand { args_hash, retried_at: self.steps.now });
            self.steps.tasks.extend(task.map(|task| (request, task)));
        }
        Some(result.map(|Output { part, mut reply, .. }| {
            if out.is_empty() {
                *out = reply;
            } else {
                out.append(&mut reply);
            }
            part
        }))
    }

    fn start_task(&mut self, args: &[&[u8]], handler: impl Handler) -> Option<SuspendedCommand> {
        let (mut shard, exchange) = (self.private_shard(), Rc::default());
        let may_wait = self.has_log || self.overlay.is_some();
        shard.task_reads =
            Some(Box::new(TaskReads::new(Rc::clone(&exchange), may_wait, self.is_in_batch())));
        let args: Vec<Vec<u8>> = args.iter().map(|arg| arg.to_vec()).collect();
        let step_work = self.steps.step_work.saturating_add(args.len() * ARGUMENT_WORK);
        let coroutine = Coroutine::new(move || {
            let mut reply = Vec::new();
            shard.open_write_set();
            let part = handler(
                &mut shard,
                &args.iter().map(Vec::as_slice).collect::<Vec<_>>(),
                &mut reply,
            );
            let writes = shard.suspend_write_set();
            writes.check()?;
            let writes =
                if part == PartOutcome::Failed { Vec::new() } else { writes.into_writes() };
            Ok(Output { part, reply, writes })
        })?;
        Some(SuspendedCommand {
            coroutine,
            exchange,
            versions: BTreeMap::new(),
            flushed_at: self.flushed_at,
            step_work,
            recorded: RefCell::default(),
            output: None,
        })
    }

    /// Returns an empty shard for all tokens, with the time and the limits of this one.
    fn private_shard(&mut self) -> Self {
        let store = MemoryStorage::new(&Options {
            range: ShardRange::new(0, 1),
            token_key: self.token_key.clone(),
            disk: None,
            memory_bytes_max: None,
            eviction: Eviction::Refuse,
            tombstones: Tombstones::Drop,
            seed: 0,
        });
        let options = ShardOptions {
            longest_value: Arc::clone(&self.longest_value),
            changed_keys: Rc::clone(&self.changed_keys),
            ..ShardOptions::new(self.token_key.clone(), self.value_bytes_max)
        };
        let shard = Self::new(
            0,
            1,
            Box::new(store),
            options,
            WorkBudget::new(Rc::clone(self.budget.clock())),
        );
        let Self { now, flushed_at, memory_limit, shard_count, .. } = *self;
        Self { now, flushed_at, memory_limit, shard_count, rng: self.rng.fork(), ..shard }
    }

    /// Returns `None` if the command must start over.
    fn advance_task(&mut self, task: &mut SuspendedCommand) -> Result<Option<Output>> {
        let unchanged = try_map_all(&task.versions, |(key, version)| {
            let key = self.key(key);
            Ok(self.is_local(key) && self.version_of(key)? == *version)
        })?;
        if unchanged.contains(&false) || task.flushed_at != self.flushed_at {
            gridkv_cluster::probe!(true, "a long command starts over");
            return Ok(None);
        }
        let Some(Output { part, writes, .. }) = &mut task.output else {
            let started_at = self.budget.clock().monotonic();
            self.changed_keys.writes.swap(&task.recorded);
            let result = self.run_slices(task, started_at);
            self.changed_keys.writes.swap(&task.recorded);
            self.budget.add_since(started_at);
            return Err(result.err().unwrap_or_else(|| self.pause()));
        };
        assert!(*part != PartOutcome::Wait, "a task waits for its records instead of failing");
        self.commit_task(writes)?;
        gridkv_cluster::probe!(true, "a long command completes");
        Ok(task.output.take())
    }

    fn run_slices(&mut self, task: &mut SuspendedCommand, started_at: Duration) -> Result<()> {
        let ends_at = started_at + Duration::from_nanos(task.step_work as u64);
        for _ in 0..task.step_work.div_ceil(SLICE_WORK) {
            self.serve_reads(task)?;
            // The pause also releases the records that were pinned for earlier steps.
            self.pause();
            task.output =
                task.coroutine.resume().transpose().inspect_err(|_| self.discard_waits())?;
            if task.output.is_some() || self.budget.clock().monotonic() >= ends_at {
                break;
            }
        }
        Ok(())
    }

    /// Copies the records that a task is waiting for. All that are missing are requested together.
    fn serve_reads(&mut self, task: &mut SuspendedCommand) -> Result<()> {
        let exchange = &mut *task.exchange.borrow_mut();
        if exchange.bad_page.is_some_and(|page| self.refetch(self.key(&page)) == Error::Busy) {
            return Err(Error::Busy);
        }
        exchange.bad_page = None;
        for key in std::mem::take(&mut exchange.wanted) {
            let record = match PageKey::try_from(&key[..]) {
                _ if self.is_local(self.key(&key)) => {
                    self.peek(self.key(&key)).map(|it| it.map(Versioned::from))
                }
                Ok(page) if self.overlay.is_some() => Err(self.need_foreign_page(page)),
                _ => Err(Error::WrongShard),
            };
            match &record {
                Err(Error::Busy) => {
                    exchange.wanted.push(key);
                    continue;
                }
                Ok(record) if !Id::is_page_key(&key) => {
                    task.versions.insert(key.clone(), record.as_ref().map(|it| it.version));
                }
                _ => {}
            }
            exchange.found.push((key, record));
        }
        if exchange.wanted.is_empty() { Ok(()) } else { Err(Error::Busy) }
    }

    /// Makes the writes of a task those of the running command. After an error, nothing has changed.
    fn commit_task(&mut self, writes: &mut Vec<KeyWrite>) -> Result<()> {
        self.budget.add(writes.len() * WorkBudget::REQUEST);
        if self.is_in_batch() {
            self.load_for_batch(writes.iter().map(|it| (&it.key[..], false)))?;
            return writes.iter().try_for_each(|it| {
                let mutation = it.mutation(Version::ZERO);
                self.with_role(it.role, |shard| shard.write_in_batch(it.token, mutation)).map(drop)
            });
        }
        if self.overlay.is_some() {
            return self.stage_owned(std::mem::take(writes));
        }
        if self.has_log {
            // Some stores must read from disk to know whether a key exists.
            try_map_all(&*writes, |it| self.contains(Key { bytes: &it.key, token: it.token }))?;
        }
        let mutations = self.assign_versions(writes);
        let role = Role::of_all(writes.iter().map(|it| it.role));
        self.admit(&mutations, role).map(|()| self.apply_all(&mutations))
    }
}
