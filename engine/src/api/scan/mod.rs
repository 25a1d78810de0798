//! Scans over all keys, in token order, or in byte order if the store maintains it.
//!
//! A scan position is a token, so a scan can resume after any writes, on any core, and after the
//! table has grown. A key that exists for the whole duration of a scan is returned exactly once.

pub(crate) mod ordered;

use std::collections::VecDeque;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_lite::{Stream, StreamExt as _, stream};
use gridkv_cluster::Token;
use gridkv_core::error::{Error, Halt};
use gridkv_core::exec::job;
use gridkv_core::exec::job::JobResult;
use gridkv_core::scan::{self, Cursor, STEP_INDEX_SLOTS};
use gridkv_core::shard::Shards;
use gridkv_storage::KeyRange;

use crate::api::handle::Handle;
use crate::api::plugin::ScanStep;
use crate::api::table::codec::{Codec, decode};
use crate::runtime::mailbox::Message;

/// The number of values that a scan of entries reads together.
const VALUE_COUNT_MAX: usize = 32;

type StepResult<P = Token> = Result<ScanStep<P>, Error>;

/// The remaining part of a scan.
#[derive(Clone, Debug, Default)]
struct Position {
    range: KeyRange,
    /// The next token, if the store does not maintain key order.
    token: Option<Token>,
}

/// The result of one step of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScanPage {
    /// The keys, in no particular order. A page may be empty even if the scan is not complete.
    pub keys: Vec<Vec<u8>>,
    /// The position at which to resume; `None` after the last step.
    pub next: Option<Cursor>,
}

impl Handle {
    /// Returns a scan over all keys. In a cluster, it covers the keys of the whole cluster.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
    /// # let store = engine.handle();
    /// # futures_lite::future::block_on(async {
    /// store.set("user:1", "Ada").await?;
    /// store.set("order:1", "tea").await?;
    /// let mut users = store.keys().prefix("user:");
    /// while let Some(key) = users.next().await? {
    ///     assert_eq!(key, b"user:1");
    /// }
    /// # Ok::<(), gridkv::Error>(())
    /// # })?;
    /// # engine.shutdown()?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn keys(&self) -> Keys {
        let handle = self.clone();
        Keys { handle, buffered: VecDeque::new(), position: Some(Position::default()), step: None }
    }

    /// Returns one page, of at most a few thousand keys, of a scan over the keys that start with
    /// `prefix`. Use this for scans that resume later or elsewhere; otherwise [`Handle::keys`] is
    /// simpler.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Handle::get`]. The call can be retried.
    #[doc = cancel_safety!(read)]
    pub async fn scan(&self, from: Cursor, prefix: impl AsRef<[u8]>) -> Result<ScanPage, Error> {
        self.await_enqueued().await?;
        let (mut keys, mut next) = (Vec::new(), from.token());
        while let Some(from) = next {
            let range = KeyRange::from_prefix(prefix.as_ref().to_vec());
            let (found, resume_at) = step_by_token(self, from, range).await?;
            keys.extend(found);
            next = resume_at;
            // Not every token has a cursor, so scan on until a step ends at one that does.
            if let Some(cursor) = resume_at.and_then(Cursor::before) {
                return Ok(ScanPage { keys, next: Some(cursor) });
            }
        }
        Ok(ScanPage { keys, next: None })
    }
}

/// A scan over keys; see [`Handle::keys`]. It also implements [`Stream`].
pub struct Keys {
    handle: Handle,
    /// The keys of the last step that have not been returned yet.
    buffered: VecDeque<Vec<u8>>,
    /// Where the next step starts; `None` after the last step.
    position: Option<Position>,
    step: Option<Pin<Box<dyn Future<Output = StepResult<Position>> + Send>>>,
}

impl std::fmt::Debug for Keys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keys").field("rest", &self.position).finish_non_exhaustive()
    }
}

impl Keys {
    /// Restricts the remaining part of the scan to keys that start with `prefix`. It still examines all
    /// keys, unless the backend is `lsm`. For keys in order, use an [`OrderedTable`](crate::OrderedTable).
    #[must_use]
    pub fn prefix(mut self, prefix: impl Into<Vec<u8>>) -> Self {
        let keys = KeyRange::from_prefix(prefix.into());
        self.buffered.retain(|key| keys.contains(key));
        self.step = None;
        self.position = self.position.and_then(|Position { range, token }| {
            let first = range.first.max(keys.first);
            let end = range.end.into_iter().chain(keys.end).min();
            let is_empty = end.as_ref().is_some_and(|end| first >= *end);
            (!is_empty).then_some(Position { range: KeyRange { first, end }, token })
        });
        self
    }

    /// Converts this into a scan over keys and values. Values are read shortly after their keys; a
    /// key that no longer exists by then is skipped.
    pub fn entries(self) -> Entries {
        Entries { inner: Box::pin(self.into_entries(0)), types: PhantomData }
    }

    /// Returns the keys that hold strings, without their first `prefix_len` bytes, and their values.
    fn into_entries(self, prefix_len: usize) -> impl Stream<Item = Result<KeyValue, Error>> + Send {
        let read_batch = move |mut scan: Self| async move {
            let first = match Self::next(&mut scan).await.transpose()? {
                Ok(first) => first,
                Err(error) => return Some((vec![Err(error)], scan)),
            };
            let count = scan.buffered.len().min(VALUE_COUNT_MAX - 1);
            let keys: Vec<_> = [first].into_iter().chain(scan.buffered.drain(..count)).collect();
            let values = scan.handle.get_each(keys.iter()).await;
            let entries = keys.into_iter().zip(values).filter_map(|(mut key, value)| {
                Some(value.transpose()?.map(|value| (key.split_off(prefix_len), value)))
            });
            Some((entries.collect(), scan))
        };
        stream::unfold(self, read_batch).flat_map(stream::iter).fuse()
    }

    /// Returns the next key, or `None` at the end of the scan.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Handle::get`]. The scan can continue after an error.
    #[doc = cancel_safety!(stream)]
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, Error> {
        std::future::poll_fn(|context| self.poll_key(context)).await.transpose()
    }

    fn poll_key(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Vec<u8>, Error>>> {
        loop {
            if let Some(key) = self.buffered.pop_front() {
                return Poll::Ready(Some(Ok(key)));
            }
            let Some(position) = &self.position else { return Poll::Ready(None) };
            let start = || Box::pin(advance(self.handle.clone(), position.clone())) as _;
            let in_flight: &mut Pin<Box<_>> = self.step.get_or_insert_with(start);
            let result = ready!(in_flight.as_mut().poll(context));
            self.step = None;
            match result {
                Ok((keys, position)) => (self.buffered, self.position) = (keys.into(), position),
                Err(error) => return Poll::Ready(Some(Err(error))),
            }
        }
    }
}

impl Stream for Keys {
    type Item = Result<Vec<u8>, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_key(context)
    }
}

/// A key and its value.
type KeyValue = (Vec<u8>, Vec<u8>);

/// A scan over keys and their values; see [`Keys::entries`] and [`Table::entries`](crate::Table::entries).
/// It implements [`Stream`].
#[must_use = "a scan reads nothing until it is polled"]
pub struct Entries<K = Vec<u8>, V = Vec<u8>> {
    inner: stream::Boxed<Result<KeyValue, Error>>,
    types: PhantomData<fn(K, V)>,
}

impl<K, V> std::fmt::Debug for Entries<K, V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Entries").finish_non_exhaustive()
    }
}

impl<K: Codec, V: Codec> Entries<K, V> {
    /// Returns a scan over the keys with a prefix, which is removed from them. It ends if `prefix` fails.
    pub(super) fn with_prefix(
        prefix: impl Future<Output = Result<(Handle, Vec<u8>), Error>> + Send + 'static,
    ) -> Self {
        let start = |found: Result<(Handle, Vec<u8>), Error>| match found {
            Ok((handle, prefix)) => {
                handle.keys().prefix(&prefix[..]).into_entries(prefix.len()).boxed()
            }
            Err(error) => stream::once(Err(error)).boxed(),
        };
        Self { inner: stream::once_future(prefix).flat_map(start).boxed(), types: PhantomData }
    }

    /// Returns the next key that holds a string, with its value, or `None` at the end of the scan.
    /// Collections are skipped; use [`Keys`] to find them.
    ///
    /// # Errors
    ///
    /// Those of [`Handle::get`], and [`Error::Codec`]. The scan can continue; an entry that could not be
    /// read or decoded is skipped.
    #[doc = cancel_safety!(stream)]
    pub async fn next(&mut self) -> Result<Option<(K, V)>, Error> {
        self.try_next().await
    }
}

impl<K: Codec, V: Codec> Stream for Entries<K, V> {
    type Item = Result<(K, V), Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let entry = ready!(self.inner.as_mut().poll_next(context));
        Poll::Ready(
            entry.map(|it| it.and_then(|(key, value)| Ok((decode(&key)?, decode(&value)?)))),
        )
    }
}

/// Runs one scan step in key order, or in token order if the store does not maintain key order.
async fn advance(handle: Handle, position: Position) -> StepResult<Position> {
    handle.await_enqueued().await?;
    let Position { range, token } = position;
    if token.is_none()
        && let Some((keys, next)) = ordered::step(&handle, &range).await?
    {
        let resume_at = |first| Position { range: KeyRange { first, ..range }, token: None };
        return Ok((keys, next.map(resume_at)));
    }
    let (keys, next) = step_by_token(&handle, token.unwrap_or(Token::MIN), range.clone()).await?;
    Ok((keys, next.map(|token| Position { range, token: Some(token) })))
}

/// Runs one scan step in token order, over the whole cluster if the node is a member of one.
async fn step_by_token(handle: &Handle, from: Token, range: KeyRange) -> StepResult {
    if let Some(cluster) = handle.cluster() {
        let (mut keys, next) = cluster.scan_by_token(handle, from, STEP_INDEX_SLOTS).await?;
        keys.retain(|key| range.contains(key));
        return Ok((keys, next));
    }
    step_local(handle, from, STEP_INDEX_SLOTS, move |key| range.contains(key)).await
}

/// Starts a scan step on a core. The step is cancelled if the receiver of its result is dropped.
async fn start_step<T: Send + 'static>(
    handle: &Handle,
    core: usize,
    work: impl FnMut(&mut Shards) -> Result<T, Halt> + Send + 'static,
) -> Result<JobResult<T>, Error> {
    let (job, receiver) = job::scan_step(work);
    handle.caller().post(core, Message::Job(job)).await?;
    Ok(receiver)
}

/// Runs one scan step over this node's local data. Returns the matching keys and the position at
/// which to resume.
pub(crate) async fn step_local(
    handle: &Handle,
    from: Token,
    budget: usize,
    filter: impl Fn(&[u8]) -> bool + Send + 'static,
) -> StepResult {
    step_at(handle, from, move |shards| scan::by_token(shards, from, budget, &filter)).await
}

/// Runs a scan step on the core that owns `from`.
pub(crate) async fn step_at<T: Send + 'static>(
    handle: &Handle,
    from: Token,
    work: impl FnMut(&mut Shards) -> Result<T, Halt> + Send + 'static,
) -> Result<T, Error> {
    let receiver = start_step(handle, handle.node().layout.core_of(from), work).await?;
    handle.caller().wait_for(receiver).await?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Engine;

    #[test]
    #[ignore = "slow"]
    fn cursors_are_exact_in_floating_point_numbers() {
        let engine = Engine::builder().cores(1).storage("memory").open().unwrap();
        let store = engine.handle();
        let writer = store.blocking();
        (0..5_000).for_each(|number| writer.set(format!("{number}"), "").unwrap());
        let (mut at, mut found) = (Some(Cursor::START), Vec::new());
        while let Some(from) = at {
            assert!(from.to_string().parse::<u64>().unwrap() < 10_u64.pow(14));
            assert_eq!(from.token().and_then(Cursor::before), Some(from));
            let page = writer.scan(from, "").unwrap();
            found.extend(page.keys);
            at = page.next;
        }
        found.sort_unstable();
        found.dedup();
        assert_eq!(found.len(), 5_000);
        engine.shutdown().unwrap();
    }
}
