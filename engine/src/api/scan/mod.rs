//! Scans over all keys, in token order, or in byte order if the store maintains it.
//!
//! A scan position is a token, so a scan can resume after any writes, on any core, and after the
//! table has grown. A key that exists for the whole duration of a scan is returned exactly once.

pub(crate) mod ordered;

use std::collections::VecDeque;
use std::ops::{Bound, RangeBounds};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_lite::Stream;
use futures_lite::future::block_on;
use gridkv_cluster::Token;
use gridkv_core::error::Error;
use gridkv_core::exec::job;
use gridkv_core::exec::job::JobResult;
use gridkv_core::scan::{self, Cursor, STEP_INDEX_SLOTS};
use gridkv_core::shard::Shards;
use gridkv_storage::{KeyOrder, KeyRange};

use crate::api::handle::Handle;
use crate::api::plugin::ScanStep;
use crate::runtime::mailbox::Message;

const UNORDERED: Error = Error::InvalidArgument("a reverse scan needs `ordered_index` or `lsm`");

type StepResult<P = Token> = Result<ScanStep<P>, Error>;

/// The remaining part of a scan.
#[derive(Clone, Debug, Default)]
struct Position {
    range: KeyRange,
    order: KeyOrder,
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
    /// Restricts the scan to keys that start with `prefix`; see [`Keys::range`].
    #[must_use]
    pub fn prefix(self, prefix: impl Into<Vec<u8>>) -> Self {
        self.restrict(KeyRange::from_prefix(prefix.into()))
    }

    /// Intersects the remaining part of the scan with `keys`.
    fn restrict(mut self, keys: KeyRange) -> Self {
        self.buffered.retain(|key| keys.contains(key));
        self.step = None;
        self.position = self.position.and_then(|Position { range, order, token }| {
            let first = range.first.max(keys.first);
            let end = range.end.into_iter().chain(keys.end).min();
            end.as_ref().is_none_or(|end| first < *end).then_some(Position {
                range: KeyRange { first, end },
                order,
                token,
            })
        });
        self
    }

    /// Restricts the scan to keys in a lexicographic range. A key must satisfy all ranges and
    /// prefixes that are given.
    ///
    /// With `lsm` storage or an [ordered index](crate::Builder::ordered_index), keys are returned
    /// in order and the cost is proportional to the number of results. Otherwise the scan examines
    /// all keys and returns them in no particular order. In a cluster, an ordered scan requires
    /// that all nodes maintain key order.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
    /// let store = engine.handle().blocking();
    /// for day in ["2026-11-30", "2026-12-01", "2026-12-02"] {
    ///     store.set(day, "")?;
    /// }
    /// let december = store.keys()?.range("2026-12-01"..="2026-12-31");
    /// assert_eq!(december.count(), 2);
    /// # engine.shutdown()?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn range<K: AsRef<[u8]>>(self, keys: impl RangeBounds<K>) -> Self {
        // The immediate successor of a key is that key followed by a zero byte.
        let successor = |key: &K| [key.as_ref(), &[0]].concat();
        let first = match keys.start_bound() {
            Bound::Included(key) => key.as_ref().to_vec(),
            Bound::Excluded(key) => successor(key),
            Bound::Unbounded => Vec::new(),
        };
        let end = match keys.end_bound() {
            Bound::Included(key) => Some(successor(key)),
            Bound::Excluded(key) => Some(key.as_ref().to_vec()),
            Bound::Unbounded => None,
        };
        self.restrict(KeyRange { first, end })
    }

    /// Makes the remaining part of the scan run in descending order, at the same cost. Like the
    /// ascending order, this needs a store that keeps its keys in order; see [`Keys::range`].
    /// Otherwise the scan ends with [`Error::InvalidArgument`].
    #[must_use]
    pub fn rev(mut self) -> Self {
        match &mut self.position {
            Some(Position { order: KeyOrder::Descending, .. }) => {}
            Some(position) => {
                // The keys of the last step now come last.
                self.buffered.drain(..).take(1).for_each(|first| position.range.first = first);
                (position.order, self.step) = (KeyOrder::Descending, None);
            }
            None => self.buffered.make_contiguous().sort_unstable_by(|a, b| b.cmp(a)),
        }
        self
    }

    /// Converts this into a scan over keys and values. Values are read shortly after their keys; a
    /// key that no longer exists by then is skipped.
    #[must_use]
    pub const fn entries(self) -> Entries {
        Entries { keys: self, buffered: VecDeque::new() }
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
                Err(error) => {
                    self.position.take_if(|_| error == UNORDERED);
                    return Poll::Ready(Some(Err(error)));
                }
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

/// A scan over keys and their values; see [`Keys::entries`].
#[derive(Debug)]
pub struct Entries {
    keys: Keys,
    buffered: VecDeque<Result<KeyValue, Error>>,
}

impl Entries {
    /// Changes the scan of the keys. The values that have been read ahead are read again.
    pub(crate) fn map_keys(mut self, change: impl FnOnce(Keys) -> Keys) -> Self {
        let unread = self.buffered.into_iter().flatten().rev();
        unread.for_each(|(key, _)| self.keys.buffered.push_front(key));
        change(self.keys).entries()
    }

    /// Returns the next key that holds a string, with its value, or `None` at the end of the scan.
    /// Collections are skipped; use [`Keys`] to find them.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Handle::get`]. The scan can continue; a key whose value could
    /// not be read is skipped.
    #[doc = cancel_safety!(stream)]
    pub async fn next(&mut self) -> Result<Option<KeyValue>, Error> {
        /// The number of values read per batch.
        const BATCH: usize = 32;
        while self.buffered.is_empty() {
            let Some(first) = self.keys.next().await? else { break };
            let Keys { handle, buffered: keys, .. } = &mut self.keys;
            keys.push_front(first);
            let values = handle.get_each(keys.iter().take(BATCH)).await;
            for (key, value) in keys.drain(..values.len()).zip(values) {
                let entry = value.map(|it| Some((key, it?)));
                self.buffered.extend(entry.transpose());
            }
        }
        self.buffered.pop_front().transpose()
    }
}

/// A blocking iterator over [`Keys`], for threads without an async executor.
#[derive(Debug)]
pub struct BlockingKeys(pub(crate) Keys);

impl BlockingKeys {
    /// Restricts the scan to keys that start with `prefix`; see [`Keys::prefix`].
    #[must_use]
    pub fn prefix(self, prefix: impl Into<Vec<u8>>) -> Self {
        Self(self.0.prefix(prefix))
    }

    /// Restricts the scan to keys in a lexicographic range; see [`Keys::range`].
    #[must_use]
    pub fn range<K: AsRef<[u8]>>(self, keys: impl RangeBounds<K>) -> Self {
        Self(self.0.range(keys))
    }

    /// Makes the scan run in descending order; see [`Keys::rev`].
    #[must_use]
    pub fn rev(self) -> Self {
        Self(self.0.rev())
    }

    /// Converts this into an iterator over keys and values; see [`Keys::entries`].
    pub fn entries(self) -> impl Iterator<Item = Result<KeyValue, Error>> {
        let mut entries = self.0.entries();
        std::iter::from_fn(move || block_on(entries.next()).transpose())
    }
}

impl Iterator for BlockingKeys {
    type Item = Result<Vec<u8>, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        block_on(self.0.next()).transpose()
    }
}

/// Runs one scan step in key order, or in token order if the store does not maintain key order.
async fn advance(handle: Handle, position: Position) -> StepResult<Position> {
    handle.await_enqueued().await?;
    let Position { range, order, token } = position;
    if token.is_none()
        && let Some((keys, next)) = ordered::step(&handle, &range, order).await?
    {
        let position =
            next.map(|next| Position { range: range.resume_at(next, order), order, token: None });
        return Ok((keys, position));
    }
    if order == KeyOrder::Descending {
        return Err(UNORDERED);
    }
    let (keys, next) = step_by_token(&handle, token.unwrap_or(Token::MIN), range.clone()).await?;
    Ok((keys, next.map(|token| Position { range, order, token: Some(token) })))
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
    work: impl FnMut(&mut Shards) -> Result<T, Error> + Send + 'static,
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
    work: impl FnMut(&mut Shards) -> Result<T, Error> + Send + 'static,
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
            let page = block_on(store.scan(from, "")).unwrap();
            found.extend(page.keys);
            at = page.next;
        }
        found.sort_unstable();
        found.dedup();
        assert_eq!(found.len(), 5_000);
        engine.shutdown().unwrap();
    }
}
