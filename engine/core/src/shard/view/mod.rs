//! A [`View`]: the records that a request sees, and the state of that request.
//!
//! ```text
//!   command --> overlay, if any --> the store of a shard, or the copies of a task
//! ```
//!
//! The overlay is a write set, or the single record of a dry run. Commands are written against the
//! view, so they do not depend on where their records come from.

pub(crate) mod batch;
pub(crate) mod dry_run;
mod joined;
mod lent_pages;
mod once;
mod options;
pub(crate) mod pages;
mod records;
mod spare_buffers;
pub(crate) mod stepped_batch;
pub(crate) mod suspension;
pub(crate) mod task_reads;
pub mod write_set;

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use gridkv_cluster::model::edits::Edits;
use gridkv_cluster::{ShardRange, Timestamp, Token, TokenKey, Version, WallTime};
use gridkv_storage::{Durability, Stats, Storage};
use rkyv::util::AlignedVec;
use smallvec::SmallVec;

use self::joined::Joined;
pub use self::once::RequestId;
pub use self::options::{Condition, Expiry, SetOptions, SetOutcome, Versioned};
use self::suspension::{Copies, STEP_WORK, TimeSlice};
use self::write_set::WriteSet;
use super::{Key, Role, Shard, ShardOptions, Store};
use crate::account::WorkBudget;
use crate::error::{Error, Halt, Result, Wait, try_map_all};
use crate::pubsub::changed::ChangedKeys;
use crate::wait::Completed;

#[expect(clippy::large_enum_variant, reason = "the large one is on the path of every request")]
enum Source {
    Store(Store),
    Copies(Copies),
}

impl Source {
    #[inline(always)]
    fn store(&mut self) -> &mut Store {
        let Self::Store(store) = self else { unreachable!("a task accesses no store") };
        store
    }
}

/// A buffer that receives the writes of commands instead of the store.
#[expect(clippy::large_enum_variant, reason = "a box would add an allocation to each transaction")]
enum Overlay {
    /// Captures the effect of one command.
    DryRun(dry_run::DryRun),
    /// Buffers the writes of a transaction.
    WriteSet(WriteSet),
}

/// The keys that the running call may use.
enum KeyScope {
    /// Those of the shard.
    Shard,
    /// Those with this hash tag.
    Tag(SmallVec<[u8; 32]>),
    /// All. A key of another shard ends an inline attempt.
    Node,
}

/// Limits the tasks of one shard. Both counts are at least 1.
#[derive(Clone, Copy, Debug)]
pub struct TaskLimits {
    /// The number of tasks, each of which has a stack and possibly an interpreter.
    pub task_count: usize,
    /// The number of tasks that may run for longer than a time slice. They delay all the others.
    pub permit_count: usize,
    /// The work after which a task needs a permit, in the units of the work budget.
    pub permit_work: usize,
}

impl Default for TaskLimits {
    fn default() -> Self {
        Self { task_count: 256, permit_count: 4, permit_work: STEP_WORK }
    }
}

/// The resources of the tasks that run on a shard.
#[derive(Default)]
pub(crate) struct TaskPool {
    pub(crate) limits: TaskLimits,
    /// Each task holds a reference to the first. A long one also holds the second, its *permit*.
    pub(crate) task_count: Rc<()>,
    pub(crate) long_count: Rc<()>,
    #[expect(clippy::vec_box, reason = "the boxes move into coroutines")]
    pub(crate) spare: Vec<Box<View>>,
}

/// The keys of one shard, as a closure sees them. Not `Send`: it stays on its core.
pub struct View {
    source: Source,
    overlay: Option<Overlay>,
    /// Tracks the commands that run for a slot leader.
    pub(crate) batch: batch::BatchAccess,
    /// The role of the running command.
    pub(crate) role: Role,
    key_scope: KeyScope,
    /// True while the open write set is going to be committed in a later event loop iteration.
    pub(crate) defers_commit: bool,
    /// Set by [`View::now`], for the [lists](crate::transaction::lists) of a transaction.
    pub(crate) has_read_clock: Cell<bool>,
    pub(crate) slice: TimeSlice,
    pub(crate) tasks: TaskPool,
    token_key: TokenKey,
    /// A task may use all tokens.
    range: ShardRange,
    value_bytes_max: usize,
    longest_value: Arc<AtomicUsize>,
    changed_keys: Rc<ChangedKeys>,
    budget: WorkBudget,
    rng: fastrand::Rng,
    /// Empty, with the memory of an earlier transaction.
    spare_writes: WriteSet,
    spare_edits: Edits,
    scratch: Vec<u8>,
    /// An aligned copy of the last value that was requested aligned but is stored unaligned.
    pub(crate) aligned: AlignedVec,
    pub(crate) joined: Joined,
}

impl std::fmt::Debug for View {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("View").field("range", &self.range).finish_non_exhaustive()
    }
}

impl View {
    /// Creates a shard and its view.
    pub fn new(
        index: u16,
        shard_count: u16,
        storage: Box<dyn Storage>,
        options: ShardOptions,
        budget: WorkBudget,
    ) -> Self {
        let shard = Shard::new(index, shard_count, storage, options.clone(), budget.clone());
        let range = shard.range;
        let mut view = Self::with_source(Source::Store(Store::new(shard)), options, range, budget);
        // The time makes the sequence differ after a restart.
        let started_at = view.budget.clock().wall().as_millis();
        view.rng.seed(view.token_key.token(&index.to_le_bytes()).0 ^ started_at);
        view
    }

    fn with_source(
        source: Source,
        options: ShardOptions,
        range: ShardRange,
        budget: WorkBudget,
    ) -> Self {
        let ShardOptions { token_key, value_bytes_max, longest_value, changed_keys, .. } = options;
        Self {
            source,
            overlay: None,
            batch: batch::BatchAccess::default(),
            role: Role::Producer,
            key_scope: KeyScope::Shard,
            defers_commit: false,
            has_read_clock: Cell::new(false),
            slice: TimeSlice::new(STEP_WORK),
            tasks: TaskPool::default(),
            token_key,
            range,
            value_bytes_max,
            longest_value,
            changed_keys,
            budget,
            rng: fastrand::Rng::with_seed(0),
            spare_writes: WriteSet::default(),
            spare_edits: Edits::default(),
            scratch: Vec::new(),
            aligned: AlignedVec::new(),
            joined: Joined::default(),
        }
    }

    fn options(&self) -> ShardOptions {
        ShardOptions {
            longest_value: Arc::clone(&self.longest_value),
            changed_keys: Rc::clone(&self.changed_keys),
            ..ShardOptions::new(self.token_key.clone(), self.value_bytes_max)
        }
    }

    /// Returns the range of tokens that the shard owns.
    #[must_use]
    pub fn range(&self) -> ShardRange {
        self.range
    }

    /// Returns true if the shard owns `key`.
    #[must_use]
    pub fn owns(&self, key: &[u8]) -> bool {
        self.range.contains(self.token_key.token(key))
    }

    /// Returns the time against which expiry is evaluated: the wall clock at the core's last event
    /// loop iteration or the last [`Self::refresh_time`].
    #[inline]
    #[must_use]
    pub fn now(&self) -> WallTime {
        self.has_read_clock.set(true);
        self.now_for_expiry()
    }

    /// Like [`Self::now`], for a caller whose result depends on the time only through what has expired.
    #[inline]
    pub(crate) const fn now_for_expiry(&self) -> WallTime {
        match &self.source {
            Source::Store(store) => store.shard.now,
            Source::Copies(copies) => copies.now,
        }
    }

    /// Rereads the wall clock. A closure that uses a shard for milliseconds should call this so
    /// that values expire on time.
    pub fn refresh_time(&mut self) {
        let now = self.budget.clock().wall();
        match &mut self.source {
            Source::Store(store) => store.shard.now = now,
            Source::Copies(copies) => copies.now = now,
        }
    }

    /// Returns the statistics of the shard's store.
    #[must_use]
    pub fn stats(&self) -> Stats {
        match &self.source {
            Source::Store(store) => store.shard.stats(),
            Source::Copies(Copies { reads, home, .. }) => {
                reads.link.query(*home, None, |it| Ok(it.shard.stats())).unwrap_or_default()
            }
        }
    }
}

#[doc(hidden)] // For drivers only; not part of the embedded API.
impl View {
    /// Returns the store. Panics in a task, so a command must use [`Self::query`] instead.
    #[inline(always)]
    pub fn store(&mut self) -> &mut Store {
        self.source.store()
    }

    /// Returns the shard, or `None` in a task.
    #[inline]
    pub const fn shard(&self) -> Option<&Shard> {
        if let Source::Store(store) = &self.source { Some(&store.shard) } else { None }
    }

    #[inline]
    pub(crate) const fn task(&self) -> Option<&Copies> {
        if let Source::Copies(copies) = &self.source { Some(copies) } else { None }
    }

    pub(crate) const fn task_mut(&mut self) -> Option<&mut Copies> {
        if let Source::Copies(copies) = &mut self.source { Some(copies) } else { None }
    }

    #[inline]
    pub(crate) const fn is_task(&self) -> bool {
        self.task().is_some()
    }

    /// Returns the cut of the cluster's latest flush.
    pub(crate) const fn flushed_at(&self) -> Timestamp {
        match &self.source {
            Source::Store(store) => store.shard.flushed_at,
            Source::Copies(copies) => copies.flushed_at,
        }
    }

    fn next_version(&mut self) -> Version {
        match &mut self.source {
            Source::Store(store) => store.shard.clock.tick(store.shard.now),
            Source::Copies(copies) => copies.clock.tick(copies.now),
        }
    }

    pub(crate) const fn rng(&mut self) -> &mut fastrand::Rng {
        &mut self.rng
    }

    pub fn key<'k>(&self, bytes: &'k [u8]) -> Key<'k> {
        Key::new(&self.token_key, bytes)
    }

    pub(crate) fn prefetch(&self, tokens: &[Token]) {
        self.shard().into_iter().for_each(|shard| shard.prefetch(tokens));
    }

    /// Replaces the token key. Returns `false` if the store is not empty.
    pub(super) fn rekey(&mut self, token_key: &TokenKey) -> bool {
        let is_rekeyed = self.store().shard.rekey(token_key);
        if is_rekeyed {
            self.token_key = token_key.clone();
        }
        is_rekeyed
    }

    /// Runs a call. Returns `None` if it must wait for a record or for space, or has used its time
    /// slice. It has then changed nothing and must be retried.
    #[inline(always)]
    pub fn try_run<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> Option<Completed<T>> {
        self.slice.start();
        let result = work(self);
        self.slice.end();
        let hold = self.store().take_hold();
        (!self.store().must_retry()).then_some(Completed { result, hold })
    }

    /// Requests the records of `keys` from disk together. Returns [`Halt::Wait`] until all are in
    /// memory, and with [`Error::WrongShard`] for a key of another shard.
    pub fn load<'k>(&mut self, keys: impl Iterator<Item = &'k [u8]>) -> Result<()> {
        let load = |key| {
            let key = self.checked_key(key)?;
            if self.store().shard.is_on_disk(key) { self.peek(key).map(drop) } else { Ok(()) }
        };
        try_map_all(keys, load).map(drop)
    }

    /// Fails like [`Self::load`], but requests nothing.
    #[inline]
    pub fn check_in_memory(&mut self, key: &[u8]) -> Result<()> {
        let key = self.checked_key(key)?;
        let shard = &self.store().shard;
        if shard.has_log && shard.is_on_disk(key) { Err(Wait::Disk.into()) } else { Ok(()) }
    }

    /// See [`Store::with_blocking_reads`].
    pub fn with_blocking_reads<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> T {
        self.store().begin_blocking_reads();
        let result = work(self);
        self.store().end_blocking_reads();
        result
    }

    /// Gives the writes of `work` this durability, unless they are part of a transaction.
    pub(crate) fn with_durability<T>(
        &mut self,
        durability: Option<Durability>,
        work: impl FnOnce(&mut Self) -> T,
    ) -> T {
        if self.overlay.is_some() {
            return work(self);
        }
        self.store().write_durability = durability;
        let is_weaker = durability.is_some_and(|it| it != Durability::Commit);
        let result = if is_weaker { self.with_early_reply(work) } else { work(self) };
        self.store().write_durability = None;
        result
    }

    /// Runs `work`, whose caller learns of its writes before they are durable.
    pub fn with_early_reply<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> T {
        let mut was_early = false;
        self.store().shard.with_gate(|gate| was_early = gate.set_early_reply(true));
        let result = work(self);
        self.store().shard.with_gate(|gate| _ = gate.set_early_reply(was_early));
        result
    }

    /// Cleans up after a call has panicked: drops its buffered writes and its waits.
    pub fn reset_after_panic(&mut self) {
        (self.overlay, self.key_scope, self.role) = (None, KeyScope::Shard, Role::Producer);
        self.slice.end();
        let store = self.store();
        (store.write_durability, store.hold) = (None, None);
        store.shard.with_gate(|gate| _ = gate.set_early_reply(false));
        store.end_blocking_reads();
    }

    /// Gives the writes of `work` this role, unless they are already part of a consumer's work.
    #[inline(always)]
    pub(crate) fn with_role<T>(&mut self, role: Role, work: impl FnOnce(&mut Self) -> T) -> T {
        let outer = self.role;
        self.role = outer.max(role);
        let result = work(self);
        self.role = outer;
        result
    }

    /// Runs `work` restricted to the hash tag of `key`. Keys with a different hash tag fail,
    /// regardless of which shard owns them.
    pub fn with_hash_tag<T>(&mut self, key: &[u8], work: impl FnOnce(&mut Self) -> T) -> T {
        self.with_key_scope(KeyScope::Tag(self.token_key.hash_tag(key).into()), work)
    }

    /// Runs the `work` of a job that may access any key. If it uses another shard, it is repeated
    /// as a transaction of the node.
    pub fn with_any_key<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> T {
        self.with_key_scope(KeyScope::Node, work)
    }

    fn with_key_scope<T>(&mut self, scope: KeyScope, work: impl FnOnce(&mut Self) -> T) -> T {
        self.key_scope = scope;
        let result = work(self);
        self.key_scope = KeyScope::Shard;
        result
    }

    #[inline]
    pub(crate) fn check_tag(&self, key: &[u8]) -> Result<()> {
        match &self.key_scope {
            // A transaction that has locked the slot of the keyspace catalog must read that itself.
            KeyScope::Tag(tag)
                if **tag != *self.token_key.hash_tag(key)
                    && key != super::KEYSPACES_KEY.as_bytes() =>
            {
                Err(Error::WrongTag.into())
            }
            _ => Ok(()),
        }
    }

    /// Computes the token of a key, after checking that the current call may access it.
    pub(crate) fn checked_key<'k>(&mut self, bytes: &'k [u8]) -> Result<Key<'k>> {
        self.check_tag(bytes)?;
        let key = self.key(bytes);
        if self.range.contains(key.token) { Ok(key) } else { Err(self.on_foreign_key()) }
    }

    /// Returns the error for a key of another shard.
    #[cold]
    pub(crate) fn on_foreign_key(&mut self) -> Halt {
        if matches!(self.key_scope, KeyScope::Node) {
            self.suspend()
        } else {
            Error::WrongShard.into()
        }
    }
}
