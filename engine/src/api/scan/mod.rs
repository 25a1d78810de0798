//! Walks over all keys, in the order of their tokens; or of their bytes, where the store keeps that order.
//!
//! A position in a walk is a token, so the walk can go on from it after any writes, on any core, and after the table
//! has grown. A key that exists from the first step to the last is found exactly once.

pub(crate) mod ordered;

use std::collections::VecDeque;
use std::ops::{Bound, RangeBounds};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_lite::Stream;
use futures_lite::future::block_on;
use gridkv_cluster::Token;
use gridkv_core::error::Error;
use gridkv_core::job::{self, JobResult};
use gridkv_core::shards::Shards;
use gridkv_core::walk::{self, Cursor, STEP_SLOTS};
use gridkv_storage::KeyRange;

use crate::api::handle::Handle;
use crate::runtime::mailbox::Message;

/// Keys, and the position from which to go on.
type TokenStep<P = Token> = Result<(Vec<Vec<u8>>, Option<P>), Error>;

/// What is left of a walk.
#[derive(Clone, Debug, Default)]
struct Rest {
    keys: KeyRange,
    /// The next token, if the store does not keep the order of keys.
    token: Option<Token>,
}

/// The result of one step of a walk.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScanPage {
    /// Keys, in no particular order. Empty pages are possible before the end.
    pub keys: Vec<Vec<u8>>,
    /// The position from which to go on; `None` after the last step.
    pub next: Option<Cursor>,
}

impl Handle {
    /// A walk over all keys; in a cluster, over the keys of the whole cluster.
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
        Keys { handle, found: VecDeque::new(), rest: Some(Rest::default()), step: None }
    }

    /// One step of a walk over all keys that begin with `prefix`: at most some thousands at a time. For walks that
    /// go on elsewhere or later; [`Handle::keys`] is simpler.
    ///
    /// # Errors
    ///
    /// As [`Handle::get`]; the step can be repeated.
    pub async fn scan(&self, from: Cursor, prefix: impl AsRef<[u8]>) -> Result<ScanPage, Error> {
        let (mut keys, mut next) = (Vec::new(), from.token());
        while let Some(from) = next {
            let range = KeyRange::of_prefix(prefix.as_ref().to_vec());
            let (found, after) = step(self, from, range).await?;
            keys.extend(found);
            next = after;
            if let Some(cursor) = after.and_then(Cursor::before) {
                return Ok(ScanPage { keys, next: Some(cursor) });
            }
        }
        Ok(ScanPage { keys, next: None })
    }
}

/// A walk over keys: see [`Handle::keys`]. Also a [`Stream`].
pub struct Keys {
    handle: Handle,
    found: VecDeque<Vec<u8>>,
    rest: Option<Rest>,
    step: Option<Pin<Box<dyn Future<Output = TokenStep<Rest>> + Send>>>,
}

impl std::fmt::Debug for Keys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keys").field("rest", &self.rest).finish_non_exhaustive()
    }
}

impl Keys {
    /// Returns only keys that begin with `prefix`: see [`Keys::range`].
    #[must_use]
    pub fn prefix(mut self, prefix: impl Into<Vec<u8>>) -> Self {
        self.rest = Some(Rest { keys: KeyRange::of_prefix(prefix.into()), token: None });
        self
    }

    /// Returns only keys in a range of bytes.
    ///
    /// With storage `lsm` or an [ordered index](crate::Builder::ordered_index) the walk is in the order of keys, and costs
    /// what it finds. Otherwise it looks at all keys, and is in no particular order. In a cluster, all nodes must keep the order.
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
    pub fn range<K: AsRef<[u8]>>(mut self, keys: impl RangeBounds<K>) -> Self {
        // The first key behind another one has a zero more.
        let after = |key: &K| [key.as_ref(), &[0]].concat();
        let first = match keys.start_bound() {
            Bound::Included(key) => key.as_ref().to_vec(),
            Bound::Excluded(key) => after(key),
            Bound::Unbounded => Vec::new(),
        };
        let end = match keys.end_bound() {
            Bound::Included(key) => Some(after(key)),
            Bound::Excluded(key) => Some(key.as_ref().to_vec()),
            Bound::Unbounded => None,
        };
        self.rest = Some(Rest { keys: KeyRange { first, end }, token: None });
        self
    }

    /// Returns the values, too. They are read a little later than their keys; a key that is gone by then is left out.
    #[must_use]
    pub const fn entries(self) -> Entries {
        Entries { keys: self, found: VecDeque::new() }
    }

    /// The next key; `None` after the last. If the future is dropped early, no key is lost.
    ///
    /// # Errors
    ///
    /// As [`Handle::get`]. The walk can go on after an error.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, Error> {
        std::future::poll_fn(|context| self.poll_key(context)).await.transpose()
    }

    fn poll_key(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Vec<u8>, Error>>> {
        loop {
            if let Some(key) = self.found.pop_front() {
                return Poll::Ready(Some(Ok(key)));
            }
            let Some(rest) = &self.rest else { return Poll::Ready(None) };
            let begin = || Box::pin(step_over(self.handle.clone(), rest.clone())) as _;
            let under_way: &mut Pin<Box<_>> = self.step.get_or_insert_with(begin);
            let found = ready!(under_way.as_mut().poll(context));
            self.step = None;
            match found {
                Ok((keys, rest)) => (self.found, self.rest) = (keys.into(), rest),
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

/// A walk over keys and their values: see [`Keys::entries`].
#[derive(Debug)]
pub struct Entries {
    keys: Keys,
    found: VecDeque<Result<KeyValue, Error>>,
}

impl Entries {
    /// The next key with a string, and that string; `None` after the last. Hashes are left out: [`Keys`] has them. If the future is dropped early, no key is lost.
    ///
    /// # Errors
    ///
    /// As [`Handle::get`]. The walk can go on; a key whose value could not be read is left out.
    pub async fn next(&mut self) -> Result<Option<KeyValue>, Error> {
        /// Values that are read together.
        const BATCH: usize = 32;
        while self.found.is_empty() {
            let Some(first) = self.keys.next().await? else { break };
            let Keys { handle, found: keys, .. } = &mut self.keys;
            keys.push_front(first);
            let batch =
                keys.iter().take(BATCH).fold(handle.batch(), |batch, key| batch.get(&key[..]));
            let results = batch.run().await;
            for (key, result) in keys.drain(..results.len()).zip(results) {
                self.found
                    .extend(result.map(|it| it.into_value().map(|value| (key, value))).transpose());
            }
        }
        self.found.pop_front().transpose()
    }
}

/// [`Keys`] for a thread without an executor: an iterator.
#[derive(Debug)]
pub struct BlockingKeys(pub(crate) Keys);

impl BlockingKeys {
    /// Returns only keys that begin with `prefix`: see [`Keys::prefix`].
    #[must_use]
    pub fn prefix(self, prefix: impl Into<Vec<u8>>) -> Self {
        Self(self.0.prefix(prefix))
    }

    /// Returns only keys in a range of bytes: see [`Keys::range`].
    #[must_use]
    pub fn range<K: AsRef<[u8]>>(self, keys: impl RangeBounds<K>) -> Self {
        Self(self.0.range(keys))
    }

    /// Returns the values, too: see [`Keys::entries`].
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

/// A step in the order of keys, or of tokens if the store does not keep that order.
async fn step_over(handle: Handle, rest: Rest) -> TokenStep<Rest> {
    let Rest { keys: range, token } = rest;
    if token.is_none()
        && let Some((keys, next)) = ordered::step(&handle, &range).await?
    {
        let rest = next.map(|first| Rest { keys: KeyRange { first, ..range }, token: None });
        return Ok((keys, rest));
    }
    let (keys, next) = step(&handle, token.unwrap_or(Token::MIN), range.clone()).await?;
    Ok((keys, next.map(|token| Rest { keys: range, token: Some(token) })))
}

async fn step(handle: &Handle, from: Token, range: KeyRange) -> TokenStep {
    if let Some(cluster) = handle.node().cluster {
        let (mut keys, next) = cluster.scan_by_token(handle, from, STEP_SLOTS).await?;
        keys.retain(|key| range.contains(key));
        return Ok((keys, next));
    }
    step_own(handle, from, STEP_SLOTS, move |key| range.contains(key)).await
}

/// Starts a step of a walk on a core. It ends early when the receiver of its result is dropped.
async fn start_step<T: Send + 'static>(
    handle: &Handle,
    core: usize,
    work: impl FnMut(&mut Shards) -> Result<T, Error> + Send + 'static,
) -> Result<JobResult<T>, Error> {
    let (job, answer) = job::step(work);
    handle.post(core, Message::Job(job)).await?;
    Ok(answer)
}

/// The wanted keys among this node's own copies, and the position from which to go on.
pub(crate) async fn step_own(
    handle: &Handle,
    from: Token,
    budget: usize,
    is_wanted: impl Fn(&[u8]) -> bool + Send + 'static,
) -> TokenStep {
    let work = move |shards: &mut Shards| walk::by_token(shards, from, budget, &is_wanted);
    let found = start_step(handle, handle.node().layout.core_of(from), work).await?;
    handle.wait_for(found).await.map_err(|_| Error::Interrupted)?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Engine;

    #[test]
    fn cursors_are_exact_in_floating_point_numbers() {
        let engine = Engine::builder().cores(1).storage("memory").open().unwrap();
        let store = engine.handle();
        let writer = store.blocking();
        (0..5_000).for_each(|number| writer.set(format!("{number}"), "").unwrap());
        let (mut at, mut found) = (Some(Cursor::START), Vec::new());
        while let Some(from) = at {
            assert!(from.to_string().parse::<u64>().unwrap() < 1 << 53);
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
