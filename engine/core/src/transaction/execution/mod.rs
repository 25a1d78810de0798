//! The state of a transaction that travels across the cores of its keys. The diagram shows one that copies
//! their records. The others run as [lists](super::lists).
//!
//! ```text
//!   client's core            second core              last core
//!   lock, copy --Visit-->    lock, copy --Visit-->    lock, copy, run, write, unlock
//!                            write, unlock <--Commit--+
//!   write, unlock <--Commit---------------------------+
//!   reply <--Report----------+------------------------+
//! ```
//!
//! A transaction starts on its client's core, which costs no message, and then visits the other
//! cores in index order. Over two cores it therefore takes one batch in each direction. If stores
//! can be full, the last core first asks the others to reserve the space for their writes
//! (Prepare, Vote), which is the first phase of a two-phase commit. No step waits for a log: a crash is handled
//! by the [recovery point](gridkv_storage::backend::RecoveryPoint) of the node.

mod messages;
mod owners;
mod restarts;

use std::collections::VecDeque;
use std::sync::Arc;

use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::{ShardRange, Token, WallTime};
use rustc_hash::FxHashSet;
use smallvec::SmallVec;

pub(crate) use self::messages::{BranchAddress, Report, TxnMessage, Vote};
use super::commit::{Commit, PREFETCH_COUNT};
use super::lists::Lists;
use super::locks::BranchId;
use crate::account::Resource;
use crate::account::working_memory::{Grant, OnShortage};
use crate::error::{Error, Halt, Wait};
use crate::exec::attempt::Work;
use crate::exec::job::{Access, Job};
use crate::exec::requests::is_late;
use crate::exec::scope::Reach;
use crate::exec::task::{Step, Task};
use crate::exec::transaction::{Replies, Transaction};
use crate::resp::failure::Failure;
use crate::shard::sequencer::ShardIds;
use crate::shard::view::suspension::{Isolation, Output, PART_WORK};
use crate::shard::view::task_reads::{
    Found, LOADING_BYTES_MAX, Query, Read, Usage, copy_bytes, sort_reads,
};
use crate::shard::view::write_set::{KeyWrite, SMALL_TRANSACTION_BYTES};
use crate::shard::{Shard, Shards, View, flush_write};

/// This many records on disk are requested together even if the work budget is spent.
const READ_COUNT_MIN: usize = 64;

/// Identifies a transaction by its client's core and a number assigned by that core.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TransactionId {
    pub(crate) origin: usize,
    pub(crate) number: u64,
}

/// The indexes of the cores that take part in a transaction.
pub(crate) type CoreIds = SmallVec<[usize; 4]>;

/// The transactions of an [`Execution`].
pub(crate) type Group = SmallVec<[Arc<Transaction>; 1]>;

/// A core that the transaction visits.
#[derive(Default)]
pub(crate) struct Participant {
    pub(crate) core: usize,
    /// Set while the transaction holds its locks on this core.
    pub(crate) branch: Option<BranchId>,
    pub(crate) commit: Commit,
    /// The records to copy from this core, in the order of their tokens, and the copies.
    wanted: VecDeque<Read>,
    found: Vec<(Read, Found)>,
    /// True if the transaction has all that it is known to need from this core.
    is_served: bool,
    /// True if its lists wait for the locks of the other cores.
    is_postponed: bool,
}

/// The task of a transaction. It stays on the core where it has started.
pub(crate) type TransactionTask = Task<Result<Vec<Replies>, Halt>>;

/// What a transaction needs after a step of its task.
#[derive(PartialEq, Eq)]
pub(crate) enum Next {
    /// The visits of [`Execution::next_core`].
    Visits,
    Commit,
    /// It must start over: as a task if it has lists, and otherwise as an exclusive one. No core is left to visit.
    Restart,
}

/// Where the commands of a transaction run.
enum Strategy {
    /// At the owners of their keys.
    Lists(Lists),
    /// A list needs a task after all.
    Abandoned,
    /// On the last core, on copies of their records.
    Task,
}

/// A transaction in progress. It moves from core to core.
pub(crate) struct Execution {
    pub(crate) id: TransactionId,
    /// Several if they would have waited for each other. They share their locks and their commit.
    pub(crate) transactions: Group,
    /// The calls of the embedded API that run instead of requests.
    pub(crate) job: Option<Box<dyn Job>>,
    /// [`Access::Any`] for a flush.
    pub(crate) access: Access,
    /// The records of the flush of one database, until it runs.
    flush_writes: Vec<KeyWrite>,
    /// True if no other transaction may hold locks on its cores.
    pub(crate) is_exclusive: bool,
    /// Sorted by core.
    pub(crate) participants: SmallVec<[Participant; 2]>,
    /// The cores on which it may use undeclared keys.
    pub(crate) reachable: CoreIds,
    /// Those of the first transactions. The others have not run.
    pub(crate) replies: Vec<Replies>,
    /// The number of reports that the client's core must wait for.
    pub(crate) report_count: usize,
    pub(crate) query: Option<Query>,
    strategy: Strategy,
    /// The core of its task, once it has the locks of its declared keys.
    task_core: Option<usize>,
    /// The undeclared keys that the task has used, and the tokens of all its keys from then on.
    found_keys: Vec<Read>,
    locked: FxHashSet<Token>,
    /// The undeclared keys that are not locked yet.
    unlocked: Vec<Token>,
    /// The shards that it has used.
    used_shards: ShardIds,
    /// The memory of the copies that the task has not received yet.
    found_bytes: usize,
    /// Covers the copies, the task, and afterwards the writes and the replies.
    grant: Grant,
    /// True if some declared keys were only locked. The task then requests their copies.
    defers_copies: bool,
    /// The latest time at which a declared key was copied. All expiries are evaluated against it.
    now: WallTime,
    /// The first time after `now` at which a copied record expires.
    next_expiry: WallTime,
    /// The latest times at which a key was copied, and at which one may have changed.
    copied_at: WallTime,
    changed_at: WallTime,
    /// True if it has started over because of expiry or eviction. Its cores then serve no other keys,
    /// and their time for expiry stands still. It can happen again only until a lowered memory limit is met.
    pub(crate) stops_time: bool,
    /// The undeclared keys of an interactive job.
    late_tokens: FxHashSet<Token>,
    /// How often it has started over because of expiry or eviction, and whether the next start may be like the first.
    restart_count: u8,
    stays_concurrent: bool,
}

impl Execution {
    /// Creates a transaction that runs as a task, unless it has `lists`.
    pub(crate) fn new(
        id: TransactionId,
        transactions: Group,
        lists: Option<Lists>,
        shards: &Shards,
    ) -> Box<Self> {
        let is_read = transactions.iter().all(|it| it.access() == Access::Read);
        let mut execution = Box::new(Self {
            id,
            access: if is_read { Access::Read } else { Access::Write },
            transactions,
            job: None,
            flush_writes: Vec::new(),
            is_exclusive: false,
            participants: SmallVec::new(),
            reachable: CoreIds::new(),
            replies: Vec::new(),
            report_count: 1,
            query: None,
            strategy: Strategy::Task,
            task_core: None,
            found_keys: Vec::new(),
            locked: FxHashSet::default(),
            unlocked: Vec::new(),
            used_shards: ShardIds::new(),
            found_bytes: 0,
            grant: Grant::default(),
            defers_copies: false,
            now: WallTime::EPOCH,
            next_expiry: WallTime::MAX,
            copied_at: WallTime::EPOCH,
            changed_at: WallTime::EPOCH,
            stops_time: false,
            late_tokens: FxHashSet::default(),
            restart_count: 0,
            stays_concurrent: false,
        });
        if let Some(lists) = lists {
            execution.set_lists(lists, shards);
            return execution;
        }
        let keys = reads(&execution.transactions).map(|(key, _)| key);
        let mut cores: CoreIds = SmallVec::new();
        for core in keys.map(|key| shards.core_of(shards.token_key().slot(key).first())) {
            if !cores.contains(&core) {
                cores.push(core);
            }
        }
        if cores.is_empty() {
            // Scripts without keys still need a shard to run on.
            cores.push(shards.core_of(shards.first_token().unwrap_or(Token::MIN)));
        }
        cores.into_iter().for_each(|core| _ = execution.participant(core));
        execution
    }

    /// Makes it run `job`. The keys of the job's plan count as declared.
    pub(crate) fn set_job(&mut self, job: Box<dyn Job>, shards: &Shards) {
        let keys = job.plan().into_iter().flat_map(|it| &it.keys);
        self.found_keys = keys.map(|it| Read::new(it.key(), it.usage)).collect();
        self.job = Some(job);
        self.access = Access::Write;
        self.plan(shards);
    }

    /// Creates a transaction that removes all keys of `database`, or of all databases. It is exclusive, and
    /// keeps other requests waiting, so each is ordered either before it on all cores or after it.
    pub(crate) fn flush(
        id: TransactionId,
        database: Option<Database>,
        shards: &Shards,
    ) -> Box<Self> {
        let mut flush = Self::new(id, [Arc::default()].into(), None, shards);
        flush.access = Access::Any;
        flush.is_exclusive = true;
        let layout = shards.layout();
        for core in layout.cores_with_shards() {
            flush.participant(core).commit.is_flush = database.is_none();
        }
        let Some(database) = database else { return flush };
        let mut writes = Vec::new();
        for index in 0..layout.shard_count {
            let range = ShardRange::new(index, layout.shard_count);
            if let Some(write) = flush_write(range, shards.token_key(), database) {
                flush.visit(write.token, shards).commit.flushed_database = Some(database);
                writes.push(write);
            }
        }
        // They become writes only on a core that knows whether the shards have logs.
        flush.flush_writes = writes;
        flush
    }

    pub(crate) fn make_exclusive(&mut self, cores: CoreIds) {
        cores.iter().for_each(|core| _ = self.participant(*core));
        (self.is_exclusive, self.reachable) = (true, cores);
    }

    /// Plans to lock and copy the keys that are known in advance, unless that has been done.
    pub(crate) fn plan(&mut self, shards: &Shards) {
        if self.used_shards.is_empty() && !self.has_run() {
            self.plan_cores(|_| true, shards);
        }
    }

    fn plan_cores(&mut self, includes: impl Fn(usize) -> bool, shards: &Shards) {
        let read = |(key, usage)| Read::new(crate::shard::Key::new(shards.token_key(), key), usage);
        let found = self.found_keys.iter().map(|it| (&it.key[..], it.usage));
        let reads = reads(&self.transactions).chain(found).map(read);
        let mut reads = reads.filter(|it| includes(shards.core_of(it.token))).collect();
        sort_reads(&mut reads);
        reads.into_iter().for_each(|read| self.visit(read.token, shards).wanted.push_back(read));
    }

    /// Plans a visit to the shard of `token`.
    fn visit(&mut self, token: Token, shards: &Shards) -> &mut Participant {
        let shard = shards.layout().shard_of(token);
        if !self.used_shards.contains(&shard) {
            self.used_shards.push(shard);
        }
        let participant = self.participant(shards.core_of(token));
        participant.is_served = false;
        participant
    }

    /// Panics unless the transaction may wait for the locks of `core`.
    pub(crate) fn assert_may_wait_at(&self, core: usize) {
        assert!(!self.has_run(), "a running transaction waits for no lock");
        self.grant.assert_may_wait_for(Resource::Lock);
        assert!(self.participants.iter().all(|it| !it.commit.holds_space()), "locks precede space");
        let mut later = self.participants.iter().filter(|it| it.core >= core);
        assert!(later.all(|it| it.branch.is_none()), "locks are awaited in the order of cores");
    }

    /// Panics unless it may stop other requests. They can hold memory for which the transactions of a
    /// further core wait.
    pub(crate) fn assert_has_all_cores(&self) {
        assert!(self.participants.iter().all(|it| it.branch.is_some()), "it waits for no core");
    }

    /// Returns true if it has all the locks that it may wait for.
    pub(crate) const fn has_run(&self) -> bool {
        self.task_core.is_some()
            || matches!(&self.strategy, Strategy::Lists(lists) if lists.has_all_locks())
    }

    pub(crate) fn core_ids(&self) -> CoreIds {
        let cores = self.participants.iter().map(|it| it.core).chain([self.id.origin]);
        cores.chain(self.reachable.iter().copied()).collect()
    }

    pub(crate) fn first_core(&self) -> usize {
        let origin = self.id.origin;
        let starts_at_origin =
            !self.is_exclusive && self.participants.iter().any(|it| it.core == origin);
        if starts_at_origin { origin } else { self.participants[0].core }
    }

    /// Returns a core that must still be visited: `current`, or else the lowest. Finally, returns
    /// the core of its task.
    pub(crate) fn next_core(&self, current: usize) -> Option<usize> {
        let cores = self.participants.iter().filter(|it| !it.is_served).map(|it| it.core);
        cores
            .min_by_key(|core| *core != current)
            .or_else(|| self.task_core.filter(|core| *core != current))
    }

    /// Returns the participant for `core`, which is added if necessary.
    pub(crate) fn participant(&mut self, core: usize) -> &mut Participant {
        let index = self.participants.partition_point(|it| it.core < core);
        if self.participants.get(index).is_none_or(|it| it.core != core) {
            self.participants.insert(index, Participant { core, ..Participant::default() });
        }
        &mut self.participants[index]
    }

    /// Returns the distinct tokens that a visit to `core` must lock.
    pub(crate) fn take_tokens(&mut self, core: usize, shards: &Shards) -> SmallVec<[Token; 8]> {
        if self.has_run() {
            return self.unlocked.extract_if(.., |it| shards.core_of(*it) == core).collect();
        }
        if let Strategy::Lists(lists) = &self.strategy {
            return lists.tokens(shards);
        }
        let mut tokens: SmallVec<_> =
            self.participant(core).wanted.iter().map(|it| it.token).collect();
        tokens.dedup();
        tokens
    }

    /// Discards the results from a core above `core`, which is visited again later. Returns the
    /// branch whose locks must be released there. Only the client's core is visited out of order,
    /// so there is at most one such core.
    pub(crate) fn back_off(&mut self, core: usize, shards: &Shards) -> Option<(usize, BranchId)> {
        let locked =
            self.participants.iter_mut().find(|it| it.branch.is_some() && it.core > core)?;
        let released = (locked.core, locked.branch.take()?);
        *locked = Participant { core: locked.core, ..Participant::default() };
        if !self.has_lists() {
            self.plan_cores(|it| it == released.0, shards);
        }
        Some(released)
    }

    /// Runs the lists of this core, or copies its wanted records and answers a query for it. Records on
    /// disk are requested together. After [`Halt::Wait`], call it again.
    pub(crate) fn serve(&mut self, core: usize, shards: &mut Shards) -> Result<(), Failure> {
        if self.has_lists() {
            self.run_lists(core, shards);
            return Ok(());
        }
        if self.stops_time {
            self.copied_at = shards.iter().map(Shard::now).fold(self.copied_at, WallTime::max);
        }
        let mut wanted = std::mem::take(&mut self.participant(core).wanted);
        let copied = self.copy_records(core, &mut wanted, shards);
        self.participant(core).wanted = wanted;
        copied?;
        if let Some(query) = self.query.as_mut().filter(|it| shards.owns(it.token)) {
            let shard = shards.by_token(query.token);
            let now = shard.now();
            if self.stops_time {
                shard.store().shard.set_now(self.now.max(now));
            } else if query.frozen_through.is_some() {
                self.changed_at = self.changed_at.max(now);
            }
            let result = (query.work)(shard.store());
            shard.store().shard.set_now(now);
            result?;
            self.query = None;
        }
        self.participant(core).is_served = true;
        Ok(())
    }

    fn prefetch(wanted: &VecDeque<Read>, shards: &Shards) {
        let next = wanted.iter().take(PREFETCH_COUNT);
        let tokens = next.filter(|it| it.usage != Usage::Overwrite).map(|it| it.token);
        shards.prefetch(&tokens.collect::<SmallVec<[_; PREFETCH_COUNT]>>());
    }

    fn copy_records(
        &mut self,
        core: usize,
        wanted: &mut VecDeque<Read>,
        shards: &mut Shards,
    ) -> Result<(), Failure> {
        let on_shortage = if self.has_run() { OnShortage::Wait } else { OnShortage::Skip };
        let (mut waiting_count, mut loading_bytes) = (0, 0);
        let wanted_count = wanted.len();
        for index in 0..wanted_count {
            if index % PREFETCH_COUNT == 0 {
                Self::prefetch(wanted, shards);
            }
            // A task copies the rest, because only a task may wait for memory.
            self.defers_copies |= !self.has_run() && self.found_bytes > SMALL_TRANSACTION_BYTES;
            let Some(mut read) = wanted.pop_front().filter(|_| !self.defers_copies) else { break };
            let shard = shards.by_token(read.token);
            if !is_hidden(&read.key) {
                self.copied_at = self.copied_at.max(shard.now());
            }
            let found = match read.usage {
                Usage::Overwrite => Some(Ok(None)),
                _ => read.copy(shard, &mut self.grant, on_shortage, &mut loading_bytes),
            };
            let Some(found) = found else {
                // The loaded records would be dropped before they are copied.
                shards.discard_waits();
                match on_shortage {
                    OnShortage::Wait => _ = shards.store(read.token).wait_for_capacity(),
                    OnShortage::Skip => self.defers_copies = true,
                }
                wanted.push_front(read);
                break;
            };
            match found {
                Err(Halt::Wait(_)) => {
                    wanted.push_back(read);
                    waiting_count += 1;
                }
                found => {
                    let found = Ok(found?);
                    if !is_hidden(&read.key) {
                        self.on_copied(read.token, found.iter().flatten().next(), shard.now());
                    }
                    self.found_bytes += copy_bytes(&read, &found);
                    self.participant(core).found.push((read, found));
                }
            }
            shard.budget().add(PART_WORK);
            // Requesting a record is cheap, whereas each further step waits for the disk again.
            let may_pause = waiting_count == 0 || waiting_count >= READ_COUNT_MIN;
            let is_full = loading_bytes >= LOADING_BYTES_MAX || shard.store().is_read_batch_full();
            if is_full || (may_pause && shard.budget().is_spent()) {
                break;
            }
        }
        // The next step starts with the records that are being loaded.
        wanted.rotate_right(waiting_count);
        if self.defers_copies {
            wanted.clear();
        } else if waiting_count > 0 && wanted.len() < wanted_count {
            // The pause releases the records that have been copied.
            shards.store(wanted[0].token).pause();
        }
        if wanted.is_empty() { Ok(()) } else { Err(Wait::Disk.into()) }
    }

    /// Starts the task or runs its next step. At its end, the writes are distributed to their cores.
    /// After [`Halt::Wait`], call it again.
    pub(crate) fn run(
        &mut self,
        slot: &mut Option<TransactionTask>,
        shards: &mut Shards,
    ) -> Result<Next, Failure> {
        if let Some(next) = self.finish_lists(shards) {
            return Ok(next);
        }
        let token = shards.first_token().expect("a transaction runs on a core with a shard");
        if self.task_core.replace(shards.core_of(token)).is_none() && self.is_exclusive {
            self.grant.exempt();
            if self.stops_time || self.access == Access::Any {
                // Only now may it stop the requests of its cores, which takes another visit to each.
                self.participants.iter_mut().for_each(|it| it.is_served = false);
                return Ok(Next::Visits);
            }
        }
        if self.access == Access::Any {
            let writes = std::mem::take(&mut self.flush_writes);
            if shards.have_logs() {
                self.distribute(writes, shards);
            }
            return Ok(Next::Commit);
        }
        let task = match slot {
            Some(task) => task,
            None => slot.insert(self.start_task(shards.by_token(token))?),
        };
        for (read, mut found) in self.participants.iter_mut().flat_map(|it| it.found.drain(..)) {
            if let Ok(record) = &mut found {
                record.take_if(|it| it.expires_at.is_some_and(|at| at <= self.now));
                let expires_at = record.as_ref().and_then(|it| it.next_expiry(self.now));
                self.next_expiry = self.next_expiry.min(expires_at.unwrap_or(WallTime::MAX));
            }
            task.supply(read, found);
        }
        self.found_bytes = 0;
        // A further key may have expired together with one that still counts as live.
        if self.next_expiry <= self.changed_at && !self.stops_time {
            return Ok(self.restart_later());
        }
        let step = task.step(shards.by_token(token), &mut self.grant);
        // Eviction takes no locks, but ends when the writes do.
        if task.exchange().is_stale {
            return Ok(self.restart_later());
        }
        match step {
            Step::Paused => Err(shards.store(token).pause().into()),
            Step::Starved => Err(shards.store(token).wait_for_capacity().into()),
            Step::Waiting => self.request(task, shards),
            Step::Done(output) => self.finish(output?, shards).map(|()| Next::Commit),
        }
    }

    fn start_task(&mut self, shard: &mut View) -> Result<TransactionTask, Halt> {
        if !TransactionTask::can_start(shard, &self.grant) {
            return Err(shard.store().wait_for_capacity());
        }
        self.now = self.copied_at.max(shard.now());
        let (transactions, defers_copies) =
            (self.transactions.clone(), std::mem::take(&mut self.defers_copies));
        let reach = if self.reachable.is_empty() { Reach::None } else { Reach::Node };
        let closure = self.job.as_mut().and_then(|job| job.detach());
        let run = move |view: &mut View| {
            // Merged requests read ahead one by one, because only the first is certain to run.
            if defers_copies && !transactions.iter().any(|it| it.is_merged()) {
                view.read_ahead_keys(reads(&transactions))?;
            }
            let Some(closure) = closure else {
                return run_all(&transactions, view, reach);
            };
            closure(view, &mut Vec::new());
            Ok(Vec::new())
        };
        let saved_now = shard.now();
        shard.store().shard.set_now(self.now);
        let task = Task::new(shard, Isolation::Locks, run);
        shard.store().shard.set_now(saved_now);
        task
    }

    /// Plans the visits that a waiting task needs.
    fn request(&mut self, task: &TransactionTask, shards: &Shards) -> Result<Next, Failure> {
        let exchange = &mut *task.exchange();
        self.next_expiry = exchange.listed_expiry.into_iter().fold(self.next_expiry, WallTime::min);
        if let Some(query) = exchange.query.take() {
            if query.frozen_through.is_some() && !self.is_exclusive {
                return Ok(Next::Restart);
            }
            self.visit(query.token, shards);
            self.query = Some(query);
        }
        for read in exchange.wanted.drain(..) {
            // The lock of a key protects the hidden records that belong to it.
            if !is_hidden(&read.key) && self.add_key(read.token, shards) {
                self.unlocked.push(read.token);
                self.late_tokens.extend(self.is_interactive().then_some(read.token));
                self.found_keys.push(Read::new(read.key(), Usage::Version));
            }
            self.visit(read.token, shards).wanted.push_back(read);
        }
        let is_stopped =
            |it: &&Participant| it.branch.is_none() && !self.reachable.contains(&it.core);
        match self.participants.iter().find(is_stopped) {
            Some(stopped) => Err(Error::CoreStopped { core: stopped.core }.into()),
            None => Ok(Next::Visits),
        }
    }

    /// Records that the transaction uses a key. Returns true if it has not done so before.
    fn add_key(&mut self, token: Token, shards: &Shards) -> bool {
        if self.locked.is_empty() {
            self.locked
                .extend(reads(&self.transactions).map(|(key, _)| shards.token_key().token(key)));
            self.locked.extend(self.found_keys.iter().map(|it| it.token));
        }
        self.locked.insert(token)
    }

    fn finish(
        &mut self,
        Output { result, writes, .. }: Output<Result<Vec<Replies>, Halt>>,
        shards: &Shards,
    ) -> Result<(), Failure> {
        self.replies = result?;
        self.distribute(writes, shards);
        Ok(())
    }

    /// Adds the writes to the commits of their cores.
    fn distribute(&mut self, writes: Vec<KeyWrite>, shards: &Shards) {
        if !writes.is_empty() {
            self.mark_shards(shards);
        }
        for write in writes {
            self.participant(shards.core_of(write.token)).commit.writes.push(write);
        }
    }

    /// Has a transaction over several logs write a marker to each. A shard that was only read is marked too,
    /// or a crash could keep a write without its cause.
    fn mark_shards(&mut self, shards: &Shards) {
        if shards.have_logs() && self.used_shards.len() > 1 {
            for shard in self.used_shards.clone() {
                self.participant(shards.layout().core_of_shard(shard)).commit.marked =
                    self.used_shards.clone();
            }
        }
    }

    /// Returns true if no shard may be written before all have agreed.
    pub(crate) fn needs_votes(&self, shards: &Shards) -> bool {
        let writers = self.participants.iter().filter(|it| !it.commit.is_empty());
        let needs_order = |it: &Participant| {
            !it.commit.marked.is_empty() || (it.commit.is_flush && shards.have_logs())
        };
        self.participants.iter().any(needs_order)
            || (may_reject(shards) && self.access != Access::Any && writers.count() > 1)
    }

    /// Makes a commit without votes unconditional, because another core may already have a new memory limit.
    pub(crate) fn waive_votes(&mut self, shards: &Shards) {
        if !may_reject(shards) {
            self.participants.iter_mut().for_each(|it| it.commit.is_unconditional = true);
        }
    }

    /// Returns the first core that has yet to reserve its space. All commits must be with the participants.
    pub(crate) fn next_voter(&self) -> Option<usize> {
        let mut rest = self.participants.iter().skip_while(|it| !it.commit.needs_vote());
        let core = rest.next()?.core;
        self.grant.assert_may_wait_for(Resource::LogSpace);
        assert!(rest.all(|it| !it.commit.holds_space()), "space is awaited in the order of shards");
        Some(core)
    }

    /// Numbers a transaction over several logs, once all cores have voted. `own` is the commit of this one.
    pub(crate) fn decide(&mut self, core: usize, own: &mut Commit, shards: &Shards) {
        let commits = self.participants.iter_mut().map(|it| &mut it.commit).chain([own]);
        let mut decision = None;
        for commit in commits.filter(|it| !it.marked.is_empty()) {
            let decide = || shards.sequencer().decide(core, &commit.marked);
            commit.decision = Some(Arc::clone(decision.get_or_insert_with(decide)));
        }
    }
}

/// Returns true if a store may lack the space for a commit.
fn may_reject(shards: &Shards) -> bool {
    shards.have_logs() || shards.iter().any(Shard::has_memory_limit)
}

fn reads(transactions: &Group) -> impl Iterator<Item = (&[u8], Usage)> {
    transactions.iter().flat_map(|it| it.reads())
}

/// Runs transactions on one write set, as long as they may share their time for expiry.
fn run_all(transactions: &Group, shard: &mut View, reach: Reach<'_>) -> Result<Vec<Replies>, Halt> {
    let mut replies = Vec::with_capacity(transactions.len());
    for transaction in transactions {
        if !replies.is_empty() && is_late(shard) {
            break;
        }
        replies.push(transaction.run(shard, &[], reach)?);
    }
    Ok(replies)
}
