//! Executes a request that is first in the queue of its key or slot: inline, or else as a
//! [task](super::task) on the records of its own shard.
//!
//! To its caller, a suspended request appears to wait for the disk: it returns [`Halt::Wait`],
//! and each retry runs one step. It therefore keeps its place in the queue.
//!
//! The task takes no locks. Its reads are validated before its writes are applied (Kung and
//! Robinson, "On Optimistic Methods for Concurrency Control", 1981). A new leader thus runs it on
//! the local records, and fetches all keys that it has used from a quorum at once.
//!
//! # Invariants
//!
//! - A result is used only if all records that it was computed from are current and unchanged. A
//!   root stands for its pages.
//! - Reads that only a batch can invalidate are validated in steps, and again after each batch. The
//!   others are validated in the last step.
//! - After a failed validation, each key is fetched before it is read, and the leader defers the
//!   plain writes of the slot. Only an eviction or a flush can then cause another execution.

use std::cell::OnceCell;

use gridkv_cluster::leader::Ballot;
use gridkv_cluster::leader::slots::{self, LargeWrite, LongReply};
use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::{Timestamp, Token, Version, WallTime};
use gridkv_storage::RESERVED_HEAD_BYTES_MAX;

use super::large_write::Division;
use super::task::{Step, Task};
use crate::account::WorkBudget;
use crate::account::working_memory::{Grant, OnShortage};
use crate::error::{Error, Halt, Result, Wait, try_map_all};
use crate::reply_to::PartOutcome;
use crate::root::Id;
use crate::shard::view::stepped_batch::SteppedBatch;
use crate::shard::view::suspension::{Isolation, Output, PART_WORK};
use crate::shard::view::task_reads::{Exchange, LOADING_BYTES_MAX, Read, Usage};
use crate::shard::{Key, Role, Shards, View};

/// A step validates at least this many reads, however short the time slice is.
const VALIDATED_COUNT_MIN: usize = 4;
/// A leader holds the writes and replies of a batch this often, mostly in its messages.
const BATCH_COPY_COUNT: usize = 4;

/// Work that owns its arguments. It appends its reply, if any, to the buffer.
pub(crate) type Detached = Box<dyn FnOnce(&mut View, &mut Vec<u8>) -> PartOutcome>;

/// Returns the cost of committing `count` records of `bytes` in total, in bytes or their equivalent.
pub(crate) const fn batch_work(count: usize, bytes: usize) -> usize {
    256 * count + bytes
}

/// Returns true if a leader keeps a reply until its origin fetches it. No round paces the replies to
/// reads, so they would otherwise fill the link. That to a write would be logged again with each head.
#[inline]
pub(crate) fn is_long_reply(view: &View, reply: &[u8], has_writes: bool) -> bool {
    reply.len() > RESERVED_HEAD_BYTES_MAX
        || (!has_writes && reply.len() > view.budget().limits().get().working.allowance_bytes)
}

/// A command or a job on one shard.
pub(crate) trait Work {
    /// Runs the work inline, and appends its reply, if any, to `out`.
    fn run_inline(&mut self, shards: &mut Shards, out: &mut Vec<u8>) -> PartOutcome;

    /// Returns the same work for a task, unless it cannot be suspended.
    fn detach(&mut self) -> Option<Detached>;

    /// Returns true if it passes results to its caller before it ends, and so cannot simply start over.
    fn is_interactive(&self) -> bool {
        false
    }
}

/// The state of a request between its retries.
#[derive(Default)]
pub(crate) struct Attempt {
    suspended: Option<Box<Suspended>>,
    /// Never set together with `suspended`, because a task has a grant of its own.
    inline_result: Option<Box<InlineResult>>,
}

/// The working memory for what an inline attempt adds to a leader's batch.
#[derive(Default)]
struct InlineResult {
    grant: Grant,
    bytes: usize,
}

#[derive(Default)]
struct Suspended {
    /// `None` until it can start.
    execution: Option<Execution>,
    /// True if it must not start over again, or at all.
    is_strict: bool,
    may_commit_in_steps: bool,
    batch: Option<SteppedBatch>,
}

/// The outcome of a request, and its reply.
type Answer = (PartOutcome, Vec<u8>);

struct Execution {
    task: Task<Answer>,
    grant: Grant,
    output: Option<Result<Output<Answer>>>,
    /// The records that were read, except for current pages, with their versions if they had values.
    reads: Vec<(Read, Option<Version>)>,
    /// The position among the used keys of the first that was not current.
    fetch_start: usize,
    validation: Validation,
    division: Option<Division>,
    /// Set if the reply is long. It then stays in the output, for the leader to take.
    reply_id: Option<OnceCell<u64>>,
    pending_work: usize,
    now: WallTime,
    flushed_at: Timestamp,
}

/// A leader's progress in validating the reads of a task.
#[derive(Default)]
struct Validation {
    /// The batch after which it has started, once all keys were current.
    last: Option<Ballot>,
    /// The position of the next read, and those of the earlier ones that the last step must validate.
    next: usize,
    unsettled: Vec<usize>,
    /// The highest version among the others.
    newest: Version,
}

impl Attempt {
    fn execution(&self) -> Option<&Execution> {
        self.suspended.as_ref()?.execution.as_ref()
    }

    /// Returns the state of a request whose inline attempt on `shard` has just had to wait.
    pub(crate) fn after_wait(view: &mut View) -> Self {
        view.store().defer_large_loads();
        let has_missed_page = view.is_in_batch() && view.batch.has_missed_page();
        let needs_task = view.store().missing.needs_task || has_missed_page;
        Self { suspended: needs_task.then(Box::default), inline_result: None }
    }

    /// Charges for the writes and the reply of a command in a leader's batch, which stay in memory
    /// until its round ends. Returns false if it must undo them and wait.
    #[inline]
    pub(crate) fn charge_result(&mut self, view: &mut View, bytes: usize) -> bool {
        let allowance_bytes = view.budget().limits().get().working.allowance_bytes;
        let bytes = bytes.saturating_mul(BATCH_COPY_COUNT);
        if bytes <= allowance_bytes || self.suspended.is_some() {
            self.inline_result = None;
            return true;
        }
        self.inline_result.get_or_insert_default().bytes = bytes;
        self.has_memory(view)
    }

    /// Returns false, and makes the call wait, while the memory for its last result is lacking.
    #[inline]
    pub(crate) fn has_memory(&mut self, view: &mut View) -> bool {
        let Some(result) = &mut self.inline_result else { return true };
        let is_covered = result.grant.cover(result.bytes, OnShortage::Wait, view.budget());
        if is_covered {
            result.grant.stop_waiting();
        } else {
            gridkv_cluster::probe!(true, "a batch waits for memory");
            // A later command might pause, and have the batch retried in every iteration.
            view.batch.close();
            view.store().wait_for_capacity();
        }
        is_covered
    }

    /// Lets the next step start a [`SteppedBatch`]. The caller must then keep its invariants while
    /// [`Attempt::is_committing`].
    pub(crate) fn allow_commit_in_steps(&mut self, is_allowed: bool) {
        self.suspended.iter_mut().for_each(|it| it.may_commit_in_steps = is_allowed);
    }

    /// Returns true if some, but not all, of its writes are applied.
    pub(crate) fn is_committing(&self) -> bool {
        self.suspended.as_ref().and_then(|it| it.batch.as_ref()).is_some_and(|it| !it.is_complete())
    }

    /// Runs the next step of a task that has started, which needs no arguments. Returns true if the
    /// request has to wait. Otherwise [`Attempt::run`] must follow.
    ///
    /// A request with many arguments takes many steps, so it must not be decoded for each.
    #[inline]
    pub(crate) fn resume(&mut self, shards: &mut Shards, token: Token) -> bool {
        self.suspended.as_mut().is_some_and(|it| it.resume(shards.by_token(token)))
    }

    /// Runs the request on the shard of `token`, or its next step. The last step applies the writes
    /// and appends the reply to `out`. After an error, nothing has changed unless it is committing.
    ///
    /// A leader may have to execute its batch again. A task's result is then reused.
    #[inline]
    pub(crate) fn run(
        &mut self,
        shards: &mut Shards,
        token: Token,
        work: &mut (impl Work + ?Sized),
        out: &mut Vec<u8>,
    ) -> Result<PartOutcome> {
        if let Some(suspended) = &mut self.suspended {
            return suspended.run(shards, token, work, out);
        }
        let view = shards.by_token(token);
        view.store().missing.needs_task = false;
        view.slice.start();
        let part = work.run_inline(shards, out);
        let view = shards.by_token(token);
        view.slice.end();
        if let next @ Self { suspended: Some(_), .. } = Self::after_wait(view) {
            *self = next;
        }
        Ok(part)
    }
}

impl slots::Attempt for Attempt {
    fn is_suspended(&self) -> bool {
        self.suspended.is_some()
    }

    fn pending_work(&self) -> usize {
        self.execution().map_or(0, |it| it.pending_work)
    }

    #[inline]
    fn large_write(&self) -> Option<&LargeWrite> {
        self.execution()?.division.as_ref().map(|it| &it.write)
    }

    fn pack_part(&self, index: u16, out: &mut Vec<u8>) {
        if let Some(Execution { division: Some(division), output: Some(Ok(output)), .. }) =
            self.execution()
        {
            division.pack(&output.writes, index.into(), out);
        }
    }

    #[inline]
    fn long_reply(&self) -> Option<LongReply<'_>> {
        let Execution { reply_id: Some(id), output: Some(Ok(output)), .. } = self.execution()?
        else {
            return None;
        };
        Some(LongReply { id, bytes: &output.result.1, has_writes: !output.writes.is_empty() })
    }

    #[inline]
    fn take_reply(&mut self) -> Option<Vec<u8>> {
        let execution =
            self.suspended.as_mut()?.execution.as_mut().filter(|it| it.reply_id.is_some())?;
        Some(std::mem::take(&mut execution.output.as_mut()?.as_mut().ok()?.result.1))
    }

    /// Releases the slot, the permit and the memory grant of its task. Unless that has completed, it
    /// starts over.
    #[inline]
    fn release_resources(&mut self) {
        self.inline_result = None;
        let Some(suspended) = &mut self.suspended else { return };
        suspended.execution.take_if(|it| it.output.is_none());
        if let Some(execution) = &mut suspended.execution {
            execution.task.release_resources();
            execution.grant = Grant::default();
        }
    }

    fn is_strict(&self) -> bool {
        self.suspended.as_ref().is_some_and(|it| it.is_strict)
    }
}

impl Suspended {
    #[cold]
    fn resume(&mut self, view: &mut View) -> bool {
        let Some(execution) = &mut self.execution else { return false };
        let is_strict = self.is_strict;
        (execution.output.is_none() || view.is_in_batch())
            && match execution.at_its_time(view, |it, view| it.prepare(view, is_strict)) {
                Err(Halt::Wait(_)) => true,
                Err(error) => {
                    (execution.output, execution.division) = (Some(Err(error)), None);
                    false
                }
                Ok(_) => false,
            }
    }

    #[cold]
    fn run(
        &mut self,
        shards: &mut Shards,
        token: Token,
        work: &mut (impl Work + ?Sized),
        out: &mut Vec<u8>,
    ) -> Result<PartOutcome> {
        let view = shards.by_token(token);
        self.is_strict |= work.is_interactive();
        let execution = match &mut self.execution {
            Some(execution) => execution,
            None if !Task::<()>::can_start(view, &Grant::default()) => {
                return Err(view.store().wait_for_capacity());
            }
            None => match work.detach() {
                Some(work) => self.execution.insert(Execution::new(view, work)?),
                None => return Ok(work.run_inline(shards, out)),
            },
        };
        let advance = |it: &mut Execution, view: &mut View| it.advance(view, self.is_strict);
        if self.batch.is_none() && !execution.at_its_time(view, advance)? {
            gridkv_cluster::probe!(true, "a task starts over");
            (self.execution, self.is_strict) = (None, true);
            return Err(view.store().pause());
        }
        let output = execution.output.as_mut().expect("the task has completed");
        let output = output.as_mut().map_err(|error| error.clone())?;
        let part = output.result.0;
        execution.task.report_recorded(view);
        if execution.division.is_some() {
            output
                .writes
                .iter()
                .for_each(|it| view.changed_keys().on_write(&it.mutation(Version::ZERO)));
            view.batch.add_absent(output.absent.iter().cloned());
            view.batch.on_parts_written();
        } else if part != PartOutcome::Failed && self.batch.is_none() {
            self.batch = commit_task(view, output, self.may_commit_in_steps)?;
        }
        if let Some(batch) = &mut self.batch {
            batch.step(view, &mut output.writes)?;
        }
        gridkv_cluster::probe!(true, "a task completes");
        if execution.reply_id.is_some() {
            view.batch.close();
        } else if out.is_empty() && !view.is_in_batch() {
            *out = std::mem::take(&mut output.result.1);
        } else {
            out.extend_from_slice(&output.result.1);
        }
        Ok(part)
    }
}

impl Execution {
    fn new(view: &mut View, work: Detached) -> Result<Self> {
        let isolation = view.batch.slot().map_or(Isolation::Queue, Isolation::Leader);
        let mut task = Task::new(view, isolation, |view| {
            let mut reply = Vec::new();
            let part = work(view, &mut reply);
            assert!(part != PartOutcome::Wait, "a task waits for its records instead of failing");
            (part, reply)
        })?;
        task.inherit_recording(view);
        let (now, flushed_at) = (view.now(), view.flushed_at());
        Ok(Self {
            task,
            grant: Grant::default(),
            output: None,
            reads: Vec::new(),
            fetch_start: 0,
            validation: Validation::default(),
            division: None,
            reply_id: None,
            pending_work: 0,
            now,
            flushed_at,
        })
    }

    /// Runs `work` with the time against which the task evaluates expiry.
    fn at_its_time<T>(
        &mut self,
        view: &mut View,
        work: impl FnOnce(&mut Self, &mut View) -> T,
    ) -> T {
        let saved_now = std::mem::replace(&mut view.store().shard.now, self.now);
        let result = work(self, view);
        view.store().shard.now = saved_now;
        result
    }

    /// Runs a step. Returns true if the result can be committed, and false if the task must start
    /// over. Returns [`Halt::Wait`] until then.
    fn advance(&mut self, view: &mut View, is_strict: bool) -> Result<bool> {
        Ok(self.prepare(view, is_strict)?
            && self.is_unchanged(view)?
            && !self.task.exchange().is_stale)
    }

    /// Like [`Execution::advance`], without the last step of the validation.
    fn prepare(&mut self, view: &mut View, is_strict: bool) -> Result<bool> {
        let is_valid = self.compute(view, is_strict)?;
        if is_valid && view.is_in_batch() {
            self.validate_settled(view)?;
        }
        Ok(is_valid)
    }

    /// Like [`Execution::advance`], without the validation.
    fn compute(&mut self, view: &mut View, is_strict: bool) -> Result<bool> {
        // A task on one key notices at once that its root is gone.
        let has_changed = !view.is_in_batch() && !self.is_unchanged(view)?;
        if has_changed || self.flushed_at != view.flushed_at() {
            return Ok(false);
        }
        let mut has_run = false;
        while self.output.is_none() {
            view.batch.set_optimistic(!is_strict);
            let served = self.serve(view);
            view.batch.set_optimistic(false);
            // A pause also releases the records that were pinned for earlier steps.
            served.inspect_err(|_| _ = has_run.then(|| view.store().pause()))?;
            if self.task.exchange().awaits_validation && !self.validate_so_far(view)? {
                return Ok(false);
            }
            if has_run && self.task.is_slice_spent(view) {
                return Err(view.store().pause());
            }
            has_run = true;
            match self.task.step(view, &mut self.grant) {
                Step::Waiting => {}
                Step::Paused => return Err(view.store().pause()),
                Step::Starved => return Err(view.store().wait_for_capacity()),
                Step::Done(output) => {
                    self.output = Some(output);
                    // An earlier validation has not fetched the keys that were used after it.
                    self.validation = Validation::default();
                }
            }
        }
        if has_run && let Some(Ok(Output { writes, result: (part, reply), .. })) = &self.output {
            let bytes = writes.iter().flat_map(|it| &it.value).map(Vec::len).sum::<usize>();
            self.pending_work = batch_work(writes.len(), bytes + reply.len());
            self.division = Division::new(view, writes).filter(|_| *part != PartOutcome::Failed);
            let is_long = *part == PartOutcome::Reply
                && (reply.len() > view.slice.piece_bytes()
                    || is_long_reply(view, reply, !writes.is_empty()));
            self.reply_id = (is_long && view.is_in_batch()).then(OnceCell::new);
            // A large commit starts in an iteration of its own, and a leader announces it first.
            // A long reply may have to be staged before the last step.
            if self.division.is_some()
                || self.reply_id.is_some()
                || self.pending_work > view.slice.piece_work()
            {
                return Err(view.store().pause());
            }
        }
        Ok(true)
    }

    /// Returns true if the reads of a task that has not ended are current, at the cost of the new ones.
    fn validate_so_far(&mut self, view: &mut View) -> Result<bool> {
        self.fetch_used_keys(view)?;
        self.validate_settled(view)?;
        let is_valid = self.is_unchanged(view)?;
        self.task.exchange().awaits_validation = !is_valid;
        Ok(is_valid)
    }

    /// Serves the requests of the task. All missing records are requested together.
    fn serve(&mut self, view: &mut View) -> Result<()> {
        let mut wanted = Self::serve_query(view, &mut self.task.exchange())?;
        let (mut waiting, wanted_count) = (Vec::new(), wanted.len());
        let mut loading_bytes = 0;
        while let Some(mut read) = wanted.pop() {
            let is_local = view.range().contains(read.token);
            let found = if is_local {
                read.copy(view, &mut self.grant, OnShortage::Wait, &mut loading_bytes)
            } else {
                Some(Err(Error::WrongShard.into()))
            };
            let Some(found) = found else {
                view.store().discard_waits();
                view.store().wait_for_capacity();
                waiting.push(read);
                break;
            };
            if matches!(found, Err(Halt::Wait(_))) {
                waiting.push(read);
            } else {
                if let Ok(record) = &found
                    && !(Id::is_page_key(&read.key) && view.batch.is_current(read.token))
                {
                    let version = record.as_ref().map(|it| it.version);
                    self.reads.push((Read::new(read.key(), Usage::Version), version));
                }
                self.task.supply(read, found);
            }
            view.budget().add(PART_WORK / 4);
            if loading_bytes >= LOADING_BYTES_MAX
                || view.store().is_read_batch_full()
                || (waiting.is_empty() && view.budget().is_spent())
            {
                break;
            }
        }
        let result = match (wanted.is_empty(), waiting.is_empty()) {
            (true, true) => Ok(()),
            (false, true) => Err(view.store().pause()),
            // The pause releases the records that have been copied.
            (_, false) if wanted.len() + waiting.len() < wanted_count => Err(view.store().pause()),
            (_, false) => Err(Wait::Disk.into()),
        };
        wanted.append(&mut waiting);
        self.task.exchange().wanted = wanted;
        result
    }

    /// Serves the requests other than reads, and then returns the reads.
    fn serve_query(view: &mut View, exchange: &mut Exchange) -> Result<Vec<Read>> {
        if let Some(page) = exchange.bad_page
            && let Halt::Wait(wait) = view.refetch(view.key(&page))
        {
            return Err(wait.into());
        }
        if let Some(query) = &mut exchange.query {
            if query.frozen_through.is_some() {
                view.batch.request_slot()?;
            }
            (query.work)(view.store())?;
        }
        (exchange.bad_page, exchange.query) = (None, None);
        Ok(std::mem::take(&mut exchange.wanted))
    }

    /// Has a leader fetch the keys that were read or written, unless they are current (C6).
    fn fetch_used_keys(&mut self, view: &mut View) -> Result<()> {
        let writes = self.output.iter().flatten().flat_map(|it| &it.writes);
        let keys = self.reads.iter().map(|(read, _)| read.key());
        let keys = keys.chain(writes.map(|it| Key { bytes: &it.key, token: it.token }));
        view.batch.request_all(keys, &mut self.fetch_start)
    }

    /// Validates the next reads that only a batch can invalidate. Returns [`Halt::Wait`] until
    /// all have been examined.
    fn validate_settled(&mut self, view: &mut View) -> Result<()> {
        if self.validation.last != Some(view.batch.last()) {
            self.fetch_used_keys(view)?;
            self.validation = Validation { last: Some(view.batch.last()), ..Validation::default() };
        }
        let Validation { next, unsettled, newest, .. } = &mut self.validation;
        let count = view.slice.step_work.div_ceil(PART_WORK).max(VALIDATED_COUNT_MIN);
        let reads = &self.reads[*next..self.reads.len().min(*next + count)];
        view.budget().add(reads.len() * PART_WORK / 4);
        let are_settled =
            try_map_all(reads, |(read, version)| view.is_settled(read.key(), *version))?;
        for ((_, version), is_settled) in reads.iter().zip(are_settled) {
            if is_settled {
                *newest = version.unwrap_or_default().max(*newest);
            } else {
                unsettled.push(*next);
            }
            *next += 1;
        }
        if *next < self.reads.len() { Err(view.store().pause()) } else { Ok(()) }
    }

    /// Returns true if no record that was read has changed. For a leader, this counts as reading
    /// them in the current batch.
    fn is_unchanged(&self, view: &mut View) -> Result<bool> {
        let Validation { next, unsettled, newest, .. } = &self.validation;
        let reads = unsettled.iter().map(|at| &self.reads[*at]).chain(&self.reads[*next..]);
        view.budget().add(reads.clone().count() * PART_WORK / 8);
        let unchanged = try_map_all(reads, |(read, version)| match version {
            Some(version) => view.confirm_version(read.key(), *version),
            None => view.contains(read.key()).map(|exists| !exists),
        });
        view.batch.on_read(*newest);
        Ok(!unchanged?.contains(&false))
    }
}

/// Makes the writes of a task those of the running call, or returns the batch that applies them.
/// After an error, nothing has changed.
fn commit_task<T>(
    view: &mut View,
    Output { writes, absent, .. }: &Output<T>,
    in_steps: bool,
) -> Result<Option<SteppedBatch>> {
    view.budget().add(writes.len() * WorkBudget::REQUEST);
    if view.is_in_batch() {
        view.batch.add_absent(absent.iter().cloned());
        writes.iter().try_for_each(|it| {
            let mutation = it.mutation(Version::ZERO);
            let edits = it.edits.as_ref();
            view.with_role(it.role, |view| view.write_in_batch(it.token, mutation, edits))
        })?;
        return Ok(None);
    }
    let store = view.store();
    try_map_all(writes, |it| store.prepare_write(Key { bytes: &it.key, token: it.token }))?;
    let mutations = store.shard.assign_versions(writes);
    store.admit(&mutations, Role::of_all(writes.iter().map(|it| it.role)))?;
    // The keyspace events of a request follow from the writes of its last step.
    let in_steps = in_steps && writes.last().is_some_and(|it| !is_hidden(&it.key));
    let batch = in_steps.then(|| SteppedBatch::begin(view, writes, &mutations)).flatten();
    if batch.is_none() {
        view.store().apply_writes(&mutations, writes);
    }
    Ok(batch)
}
