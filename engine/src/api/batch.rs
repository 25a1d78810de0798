//! Batches: multiple operations of the embedded API in one call.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_lite::future::block_on;
use gridkv_cluster::quorum::Level;
use gridkv_cluster::{Token, Version};
use gridkv_core::error::Error;
use gridkv_core::exec::equivalent;
use gridkv_core::exec::equivalent::OwnedArgs;
use gridkv_core::exec::job::{Access, Job};
use gridkv_core::resp::Value;
use gridkv_core::shard::{Key, SetOptions, SetOutcome, Shards};
use gridkv_core::wait::{Completed, DurablePoints};

use crate::Shard;
use crate::api::handle::Handle;
use crate::runtime::mailbox::Message;
use crate::runtime::spin;
use crate::runtime::state::CoreState;

enum Operation {
    Get,
    Set(Vec<u8>),
    /// Boxed because it is large and rarely used.
    SetWith(Box<ConditionalSet>),
    Delete,
    Increment(i64),
}

struct ConditionalSet {
    value: Vec<u8>,
    options: SetOptions,
}

/// The result of one operation of a [`Batch`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BatchResult {
    /// The value read by [`Batch::get`].
    Value(Option<Vec<u8>>),
    /// [`Batch::set`] succeeded.
    Done,
    /// The outcome of [`Batch::set_with`].
    Set(SetOutcome),
    /// True if the key existed before [`Batch::delete`].
    Deleted(bool),
    /// The new value after [`Batch::increment`].
    Sum(i64),
}

impl BatchResult {
    /// Returns the value of a read. Panics for any other result.
    pub(crate) fn into_value(self) -> Option<Vec<u8>> {
        match self {
            Self::Value(value) => value,
            other => panic!("expected the result of a read, got {other:?}"),
        }
    }
}

/// An operation with its key, and the position of its result in the batch.
struct Item {
    index: usize,
    token: Token,
    key: Vec<u8>,
    operation: Operation,
}

impl Item {
    const fn access(&self) -> Access {
        if matches!(self.operation, Operation::Get) { Access::Read } else { Access::Write }
    }
}

/// A group of operations that is sent as one message per core. Each core prefetches the records of
/// its keys into the CPU cache together.
///
/// Each operation is atomic, but the batch is not. Operations on the same key run in the order in
/// which they were added.
pub struct Batch {
    handle: Handle,
    items_by_core: Vec<Vec<Item>>,
    count: usize,
}

impl std::fmt::Debug for Batch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Batch").field("count", &self.count).finish_non_exhaustive()
    }
}

impl Handle {
    /// Creates an empty batch, which costs one message per core instead of one per key.
    #[must_use]
    pub fn batch(&self) -> Batch {
        let items_by_core = (0..self.node().layout.core_count).map(|_| Vec::new()).collect();
        Batch { handle: self.clone(), items_by_core, count: 0 }
    }

    /// Returns the values of `keys` in order, using one message per core instead of one per key.
    /// In a cluster, up to 32,767 keys that share a slot are read atomically and linearizably,
    /// except at [`Consistency::One`](crate::Consistency::One). Otherwise, **also on a standalone
    /// engine**, each key is read separately; use [`Handle::transaction`] for an atomic read.
    ///
    /// # Errors
    ///
    /// Same as [`Handle::get`], for the first key that cannot be read. Use [`Handle::batch`] to get
    /// a result for each key.
    pub async fn get_many<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<Vec<u8>>>, Error> {
        let keys: Vec<Vec<u8>> = keys.into_iter().map(|key| key.as_ref().to_vec()).collect();
        if self.is_replicated()
            && self.level() != Level::One
            && keys.len() > 1
            && keys
                .windows(2)
                .all(|pair| self.token_of(&pair[0]).slot() == self.token_of(&pair[1]).slot())
        {
            return self.get_at_leader(keys).await;
        }
        let results = keys.into_iter().fold(self.batch(), Batch::get).run().await;
        results.into_iter().map(|result| result.map(BatchResult::into_value)).collect()
    }

    /// Reads keys of one slot atomically.
    async fn get_at_leader(&self, keys: Vec<Vec<u8>>) -> Result<Vec<Option<Vec<u8>>>, Error> {
        let first = keys[0].clone();
        let read = move |shard: &mut Shard, _: &[u8]| {
            let keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
            let mut values = vec![None; keys.len()];
            shard.get_many(&keys, |index, value| values[index] = value.map(<[u8]>::to_vec))?;
            Ok(values)
        };
        self.with_consistency(Level::Linearizable).on_owner(Access::Read, first, read).await
    }
}

impl Batch {
    /// Reads a key.
    #[must_use]
    pub fn get(self, key: impl Into<Vec<u8>>) -> Self {
        self.push(key.into(), Operation::Get)
    }

    /// Sets a key to a value that does not expire.
    #[must_use]
    pub fn set(self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Self {
        self.push(key.into(), Operation::Set(value.into()))
    }

    /// Sets a key to a value if the options' condition holds.
    #[must_use]
    pub fn set_with(
        self,
        key: impl Into<Vec<u8>>,
        value: impl Into<Vec<u8>>,
        options: SetOptions,
    ) -> Self {
        let set = ConditionalSet { value: value.into(), options };
        self.push(key.into(), Operation::SetWith(Box::new(set)))
    }

    /// Deletes a key.
    #[must_use]
    pub fn delete(self, key: impl Into<Vec<u8>>) -> Self {
        self.push(key.into(), Operation::Delete)
    }

    /// Adds `delta` to the decimal integer stored at a key.
    #[must_use]
    pub fn increment(self, key: impl Into<Vec<u8>>, delta: i64) -> Self {
        self.push(key.into(), Operation::Increment(delta))
    }

    /// Returns the number of operations in the batch.
    #[must_use]
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns true if the batch has no operations.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Runs the operations. The results are in the order in which the operations were added.
    pub async fn run(self) -> Vec<Result<BatchResult, Error>> {
        if self.items_by_core.iter().flatten().any(|item| self.handle.is_pending(item.token))
            && let Err(error) = self.handle.await_enqueued().await
        {
            return vec![Err(error); self.count];
        }
        // Each placeholder is overwritten below.
        let mut results = vec![Err(Error::Closed); self.count];
        let mut receivers = Vec::new();
        for (core, mut items) in self.items_by_core.into_iter().enumerate() {
            serve_shared_reads(&self.handle, &mut items, &mut results);
            if items.is_empty() {
                continue;
            }
            let indexes: Vec<usize> = items.iter().map(|item| item.index).collect();
            let (sender, receiver) = oneshot::async_channel();
            let level = self.handle.level();
            let work = move |state: &mut CoreState| run_items(state, items, level, sender);
            let call = Message::Batch(Box::new(work));
            match self.handle.caller().post(core, call).await {
                Ok(()) => receivers.push((indexes, receiver)),
                Err(error) => fail_all(&mut results, &indexes, &error),
            }
        }
        for (indexes, receiver) in receivers {
            match self.handle.caller().wait_for(receiver).await {
                Ok(core_results) => {
                    for (index, result) in indexes.into_iter().zip(core_results) {
                        results[index] = result;
                    }
                }
                Err(error) => fail_all(&mut results, &indexes, &error),
            }
        }
        results
    }

    /// Like [`Batch::run`], but blocks the calling thread.
    #[must_use]
    pub fn run_blocking(self) -> Vec<Result<BatchResult, Error>> {
        if spin::is_core() {
            return vec![Err(Error::OnCore); self.count];
        }
        spin::with_blocking(|| block_on(self.run()))
    }

    fn push(mut self, key: Vec<u8>, operation: Operation) -> Self {
        let token = self.handle.token_of(&key);
        let core = self.handle.node().layout.core_of(token);
        self.items_by_core[core].push(Item { index: self.count, token, key, operation });
        self.count += 1;
        self
    }
}

/// Serves one core's reads on the calling thread where possible, and removes them from `items`.
///
/// Such a read must not overtake a write, or an earlier read of its key that goes to the core.
fn serve_shared_reads(handle: &Handle, items: &mut Vec<Item>, results: &mut [ItemResult]) {
    if !handle.allows_shared_reads() || items.iter().any(|item| item.access() != Access::Read) {
        return;
    }
    let mut missed = BTreeSet::new();
    items.retain(|item| {
        if !missed.contains(&item.token)
            && let Some(value) = handle.read_shared(&item.key, |it| it.map(|it| it.value.to_vec()))
        {
            results[item.index] = Ok(BatchResult::Value(value));
            return false;
        }
        missed.insert(item.token);
        true
    });
}

fn fail_all(results: &mut [ItemResult], indexes: &[usize], error: &Error) {
    for index in indexes {
        results[*index] = Err(error.clone());
    }
}

type ItemResult = Result<BatchResult, Error>;

/// Collects the results of one core's items while some are outstanding. It is created empty for the
/// first deferred item, and filled in by [`run_items`] once all items have started.
#[derive(Default)]
struct Collector {
    results: Vec<Option<ItemResult>>,
    pending_count: usize,
    sender: Option<oneshot::Sender<Vec<ItemResult>>>,
}

impl Collector {
    /// Stores one result, and sends the reply if it was the last.
    fn complete(&mut self, slot: usize, result: ItemResult) {
        assert!(self.results[slot].is_none(), "an item has one result");
        self.results[slot] = Some(result);
        self.pending_count -= 1;
        if self.pending_count == 0 {
            let sender = self.sender.take().expect("a batch is replied to once");
            send_results(sender, std::mem::take(&mut self.results));
        }
    }
}

fn send_results(sender: oneshot::Sender<Vec<ItemResult>>, results: Vec<Option<ItemResult>>) {
    let results = results.into_iter().map(|it| it.expect("each item has a result")).collect();
    // The receiver may have been dropped.
    let _ = sender.send(results);
}

/// Locked only by the thread of one core: a batch has one collector per core.
type SharedCollector = Arc<Mutex<Collector>>;

fn lock(collector: &SharedCollector) -> MutexGuard<'_, Collector> {
    // Poisoning is harmless: a panic stops the core, and no other thread takes this lock.
    collector.lock().unwrap_or_else(PoisonError::into_inner)
}

/// An item that has to wait, either to run or to become durable.
struct DeferredItem {
    item: Item,
    /// Index into the collector's results.
    slot: usize,
    result: Option<ItemResult>,
    level: Level,
    collector: SharedCollector,
}

impl Job for DeferredItem {
    fn access(&self) -> Access {
        self.item.access()
    }

    fn key(&self) -> &[u8] {
        &self.item.key
    }

    fn memory_bytes(&self) -> usize {
        let value_bytes = match &self.item.operation {
            Operation::Set(value) => value.len(),
            Operation::SetWith(set) => set.value.len(),
            Operation::Get | Operation::Delete | Operation::Increment(_) => 0,
        };
        size_of::<Self>() + self.item.key.len() + value_bytes
    }

    fn ordered_at(&self) -> Option<Level> {
        Some(self.level())
    }

    fn level(&self) -> Level {
        self.level
    }

    fn token(&self) -> Option<Token> {
        Some(self.item.token)
    }

    fn is_retryable(&self) -> bool {
        true
    }

    fn run(&mut self, shards: &mut Shards) {
        self.result = Some(run_item(shards.by_token(self.item.token), &self.item));
    }

    fn on_version(&mut self, version: Version) {
        if let Some(Ok(BatchResult::Set(outcome))) = &mut self.result {
            outcome.stamp(version);
        }
    }

    fn command(&self) -> Option<OwnedArgs> {
        match &self.item.operation {
            Operation::Get | Operation::Set(_) => None,
            Operation::SetWith(set) => equivalent::set(&self.item.key, &set.value, &set.options),
            Operation::Delete => Some(equivalent::delete(&self.item.key)),
            Operation::Increment(delta) => Some(equivalent::increment(&self.item.key, *delta)),
        }
    }

    fn on_reply(&mut self, reply: Value) -> bool {
        let result = match &self.item.operation {
            Operation::Get | Operation::Set(_) => None,
            Operation::SetWith(_) => equivalent::to_set_outcome(reply).map(BatchResult::Set),
            Operation::Delete => equivalent::to_bool(reply).map(BatchResult::Deleted),
            Operation::Increment(_) => equivalent::to_integer(reply).map(BatchResult::Sum),
        };
        self.result = result.map(Ok);
        self.result.is_some()
    }

    fn finish(self: Box<Self>, status: Result<(), Error>) {
        let Self { slot, result, collector, .. } = *self;
        let result = status.and_then(|()| result.expect("the job has run"));
        lock(&collector).complete(slot, result);
    }
}

/// Runs the items of one core. Each item that has to wait becomes a separate job.
fn run_items(
    state: &mut CoreState,
    items: Vec<Item>,
    level: Level,
    sender: oneshot::Sender<Vec<ItemResult>>,
) {
    const PREFETCH_COUNT: usize = 16;
    let collector = OnceCell::new();
    let mut results = Vec::with_capacity(items.len());
    let mut items = items.into_iter();
    while !items.as_slice().is_empty() {
        let count = items.len().min(PREFETCH_COUNT);
        let mut tokens = [Token::MIN; PREFETCH_COUNT];
        for (token, item) in tokens.iter_mut().zip(items.as_slice()) {
            *token = item.token;
        }
        state.core.shards.prefetch(&tokens[..count]);
        for item in items.by_ref().take(count) {
            let slot = results.len();
            results.push(start_item(state, item, slot, level, &collector));
        }
    }
    match collector.into_inner() {
        None => send_results(sender, results),
        Some(collector) => {
            // No deferred item can have completed yet.
            let pending_count = results.iter().filter(|result| result.is_none()).count();
            *lock(&collector) = Collector { results, pending_count, sender: Some(sender) };
        }
    }
}

/// Runs one item. Returns `None` if its result is deferred.
fn start_item(
    state: &mut CoreState,
    item: Item,
    slot: usize,
    level: Level,
    shared: &OnceCell<SharedCollector>,
) -> Option<ItemResult> {
    let deferred = |item, result| {
        let collector = Arc::clone(shared.get_or_init(SharedCollector::default));
        Box::new(DeferredItem { item, slot, result, level, collector })
    };
    match state.core.try_run(item.token, item.access(), |shard| run_item(shard, &item)) {
        Some(Completed { result, hold: None }) => {
            state.core.publish(Key { bytes: &item.key, token: item.token }, item.access());
            return Some(result);
        }
        Some(Completed { result, hold: Some(hold) }) => {
            let job = deferred(item, Some(result));
            state.core.finish_when_durable(job, DurablePoints::from([hold]));
        }
        None => state.core.defer_job(deferred(item, None)),
    }
    None
}

fn run_item(shard: &mut Shard, item: &Item) -> ItemResult {
    let key = Key { bytes: &item.key, token: item.token };
    Ok(match &item.operation {
        Operation::Get => {
            BatchResult::Value(shard.read_if_string(key)?.map(|record| record.value.to_vec()))
        }
        Operation::Set(value) => {
            shard.write(key, value, None)?;
            BatchResult::Done
        }
        Operation::SetWith(set) => {
            BatchResult::Set(shard.set_with(key.bytes, &set.value, &set.options)?)
        }
        Operation::Delete => BatchResult::Deleted(shard.remove(key)?),
        Operation::Increment(delta) => BatchResult::Sum(shard.increment_value(key, *delta)?),
    })
}
