//! Batches: multiple operations of the embedded API in one call.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_lite::future::block_on;
use gridkv_cluster::Token;
use gridkv_cluster::quorum::Level;
use gridkv_core::commands::embedded::{Call, EntryId, Output};
use gridkv_core::error::Error;
use gridkv_core::exec::job::Access;
use gridkv_core::shard::View;

use crate::api::handle::Handle;
use crate::api::keyspaces::Prefixes;
use crate::api::operations::Store;
use crate::api::operations::reply::{Convert, Request};
use crate::runtime::calls::group::{Group, Submission, Ticket};
use crate::runtime::mailbox::Message;
use crate::runtime::spin;

/// A call with the position of its result, and the token of its key.
type Item = (usize, Token, Call);

/// Operations that are sent together: up to 64 in one message to a core, which prefetches their
/// records into the CPU cache.
///
/// Each operation is atomic, but the batch is not. Operations on the same key run in the order in
/// which they were added. One on two keys, such as a move, runs after all earlier ones and before all
/// later ones.
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
/// let batch = engine.handle().batch();
/// batch.set("name", "Ada");
/// let score = batch.sorted_set("scores").increment("ada", 2.5);
/// let mut results = batch.run_blocking();
/// results.check()?;
/// assert_eq!(results.take(score)?, 2.5);
/// # Ok(())
/// # }
/// ```
pub struct Batch {
    handle: Handle,
    id: u64,
    requests: RefCell<Vec<Request>>,
}

/// Names the result of one operation of a [`Batch`]. See [`BatchResults::take`].
#[derive(Debug)]
pub struct BatchEntry<T> {
    batch_id: u64,
    index: usize,
    convert: Convert<T>,
}

/// The results of a [`Batch`].
#[derive(Debug)]
#[must_use = "operations may have failed"]
pub struct BatchResults {
    batch_id: u64,
    results: Vec<Result<Output, Error>>,
}

impl BatchResults {
    /// Returns the result of one operation.
    ///
    /// # Panics
    ///
    /// Panics if `entry` belongs to another batch.
    pub fn take<T>(&mut self, entry: BatchEntry<T>) -> Result<T, Error> {
        assert_eq!(entry.batch_id, self.batch_id, "the entry belongs to another batch");
        std::mem::replace(&mut self.results[entry.index], Ok(().into())).and_then(entry.convert)
    }

    /// Returns the first error among the results that have not been taken.
    pub fn check(&self) -> Result<(), Error> {
        self.results.iter().find_map(|it| it.as_ref().err()).map_or(Ok(()), |it| Err(it.clone()))
    }
}

impl std::fmt::Debug for Batch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Batch").field("count", &self.len()).finish_non_exhaustive()
    }
}

impl Store for Batch {
    type Reply<'a, T> = BatchEntry<T>;
    type JobId = EntryId;

    #[inline]
    fn request<T>(&self, request: Request, convert: Convert<T>) -> BatchEntry<T> {
        let mut requests = self.requests.borrow_mut();
        requests.push(request);
        BatchEntry { batch_id: self.id, index: requests.len() - 1, convert }
    }
}

impl Handle {
    /// Creates an empty batch, which costs one message per core instead of one per key.
    #[must_use]
    pub fn batch(&self) -> Batch {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        Batch { handle: self.clone(), id, requests: RefCell::default() }
    }

    /// Returns the values of `keys` in order, using a [`Batch`]. A collection is reported as absent.
    /// In a cluster, up to 32,767 keys that share a slot are read atomically and linearizably,
    /// except at [`Consistency::One`](crate::Consistency::One). Otherwise, **also on a standalone
    /// engine**, each key is read separately; use [`Handle::transaction`] for an atomic read.
    ///
    /// # Errors
    ///
    /// Same as [`Handle::get`], for the first key that cannot be read. Use [`Handle::batch`] to get
    /// a result for each key.
    #[doc = cancel_safety!(read)]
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
        self.get_each(keys.iter()).await.into_iter().collect()
    }

    /// Reads keys separately. A collection is reported as absent.
    pub(crate) async fn get_each(
        &self,
        keys: impl Iterator<Item = &Vec<u8>>,
    ) -> Vec<Result<Option<Vec<u8>>, Error>> {
        let batch = self.batch();
        let entries: Vec<_> = keys.map(|key| batch.get(key)).collect();
        let mut results = batch.run().await;
        let values = entries.into_iter().map(|entry| results.take(entry));
        values.map(|it| if it == Err(Error::WrongType) { Ok(None) } else { it }).collect()
    }

    /// Reads keys of one slot atomically.
    async fn get_at_leader(&self, keys: Vec<Vec<u8>>) -> Result<Vec<Option<Vec<u8>>>, Error> {
        let first = keys[0].clone();
        let read = move |view: &mut View, _: &[u8]| {
            let keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
            let mut values = vec![None; keys.len()];
            view.get_many(&keys, |index, value| values[index] = value.map(<[u8]>::to_vec))?;
            Ok(values)
        };
        self.with_consistency(Level::Linearizable).on_owner(Access::Read, first, read).await
    }
}

impl Batch {
    /// Returns the number of operations in the batch.
    #[must_use]
    pub fn len(&self) -> usize {
        self.requests.borrow().len()
    }

    /// Returns true if the batch has no operations.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Runs the operations.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: any of the operations may take effect, and what a pop has removed is lost.
    pub async fn run(self) -> BatchResults {
        let (handle, requests) = (self.handle, self.requests.into_inner());
        // Each placeholder is overwritten below.
        let mut results = vec![Err(Error::Closed); requests.len()];
        let mut items_by_core: Vec<Vec<Item>> = vec![Vec::new(); handle.node().layout.core_count];
        let mut prefixes = Prefixes::default();
        for (index, request) in requests.into_iter().enumerate() {
            let resolved = match request {
                Request::Ready(call) => Ok(call),
                Request::InKeyspace(name, call) => {
                    Box::pin(prefixes.resolve(&handle, name, &call)).await
                }
                Request::Invalid(error) => Err(error),
            };
            let call = match resolved {
                Ok(call) => call,
                Err(error) => {
                    results[index] = Err(error);
                    continue;
                }
            };
            if call.operation().has_second_key() {
                run_items(&handle, &mut items_by_core, &mut results).await;
                results[index] = handle.on_core(call).await;
            } else {
                let token = handle.token_of(call.key());
                items_by_core[handle.node().layout.core_of(token)].push((index, token, call));
            }
        }
        run_items(&handle, &mut items_by_core, &mut results).await;
        BatchResults { batch_id: self.id, results }
    }

    /// Like [`Batch::run`], but blocks the calling thread.
    pub fn run_blocking(self) -> BatchResults {
        if spin::is_core() {
            return BatchResults {
                batch_id: self.id,
                results: vec![Err(Error::OnCore); self.len()],
            };
        }
        spin::with_blocking(|| block_on(self.run()))
    }
}

/// Runs and removes the items of all cores concurrently.
async fn run_items(
    handle: &Handle,
    items_by_core: &mut [Vec<Item>],
    results: &mut [Result<Output, Error>],
) {
    let mut status = Ok(());
    if items_by_core.iter().flatten().any(|(_, token, _)| handle.is_pending(*token)) {
        status = handle.await_enqueued().await;
    }
    let mut posted = Vec::new();
    for (core, items) in items_by_core.iter_mut().enumerate() {
        serve_shared_reads(handle, items, results);
        for (submission, tickets) in into_groups(handle, items) {
            let status = match &status {
                Ok(()) => handle.caller().post(core, Message::Calls(submission)).await,
                Err(error) => Err(error.clone()),
            };
            match status {
                Ok(()) => posted.extend(tickets),
                Err(error) => tickets.iter().for_each(|it| results[it.0] = Err(error.clone())),
            }
        }
    }
    // The last result of a core tends to arrive last, so this waits about once for each core.
    for (index, ticket) in posted.into_iter().rev() {
        results[index] = spin::wait_for(handle.node().config.idle, ticket).await;
    }
}

/// Moves the items of one core into groups. Each ticket comes with the position of its result.
fn into_groups(handle: &Handle, items: &mut Vec<Item>) -> Vec<(Submission, Vec<(usize, Ticket)>)> {
    let levels = (handle.is_replicated().then(|| handle.level()), Some(handle.level()));
    let mut groups: Vec<(Submission, Vec<_>)> = Vec::new();
    for (index, token, call) in items.drain(..) {
        let appended = match groups.last_mut() {
            Some((last, tickets)) => {
                last.group.append(levels, token, call).map(|it| tickets.push((index, it)))
            }
            None => Err(call),
        };
        if let Err(call) = appended {
            let (submission, ticket) = Group::open(levels, None, token, call);
            groups.push((submission, vec![(index, ticket)]));
        }
    }
    groups
}

/// Serves one core's reads on the calling thread where possible, and removes them from `items`.
///
/// Such a read must not overtake a write, or an earlier read of its key that goes to the core.
fn serve_shared_reads(
    handle: &Handle,
    items: &mut Vec<Item>,
    results: &mut [Result<Output, Error>],
) {
    if !handle.allows_shared_reads() || items.iter().any(|it| it.2.access() != Access::Read) {
        return;
    }
    let mut missed = BTreeSet::new();
    items.retain(|(index, token, call)| {
        if !missed.contains(token)
            && let Some(output) = handle.read_call(call)
        {
            results[*index] = Ok(output);
            return false;
        }
        missed.insert(*token);
        true
    });
}
