//! The methods of ordered tables, and their ranges.

use std::collections::VecDeque;
use std::marker::PhantomData;
use std::ops::{Bound, RangeBounds};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_lite::Stream;
use gridkv_core::commands::embedded::output::FromOutput;
use gridkv_core::commands::embedded::sorted_sets::SortedSetRead;
use gridkv_core::commands::embedded::strings::StringWrite;
use gridkv_core::commands::embedded::tables::TableRead;
use gridkv_core::commands::embedded::{Call, End, Output};
use gridkv_core::error::Error;
use gridkv_storage::KeyRange;

use super::OrderedTable;
use super::codec::{Codec, Encode, codec_error, decode, encode, encode_element};
use crate::api::operations::reply::Request;
use crate::api::operations::{AsyncStore, Store};
use crate::api::plugin::BoxFuture;

/// The number of entries in the first page of a range. Later pages double, up to the second number.
const PAGE_COUNT_MIN: u64 = 16;
const PAGE_COUNT_MAX: u64 = 1_024;

/// Keys and values in turn, and 1 if more entries follow.
type Page = (Vec<Vec<u8>>, u64);

impl<K: Codec, V: Codec> OrderedTable<K, V> {
    fn name(&self) -> &[u8] {
        self.key_prefix()[0]
    }

    /// Returns the number of entries, in constant time.
    #[doc = cancel_safety!(read)]
    pub fn len<'s, S: Store>(&self, store: &'s S) -> S::Reply<'s, u64> {
        store.call(Call::new(SortedSetRead::Count, self.name()))
    }

    /// Deletes all entries atomically, in constant time. Returns true if there were any. Their space is
    /// reclaimed in the background.
    #[doc = cancel_safety!(write)]
    pub fn clear<'s, S: Store>(&self, store: &'s S) -> S::Reply<'s, bool> {
        store.call(Call::new(StringWrite::Delete, self.name()))
    }

    /// Returns the entry with the lowest key.
    #[doc = cancel_safety!(read)]
    pub fn first<'s, S: Store>(&self, store: &'s S) -> S::Reply<'s, Option<(K, V)>> {
        self.entry_at(store, End::Front)
    }

    /// Returns the entry with the highest key.
    #[doc = cancel_safety!(read)]
    pub fn last<'s, S: Store>(&self, store: &'s S) -> S::Reply<'s, Option<(K, V)>> {
        self.entry_at(store, End::Back)
    }

    fn entry_at<'s, S: Store>(&self, store: &'s S, end: End) -> S::Reply<'s, Option<(K, V)>> {
        let call = Call::new(TableRead::Range(end, 1), self.name()).with([b""]);
        store.request(Request::Ready(call), |output| match &Page::from_output(output)?.0[..] {
            [key, value] => Ok(Some((decode(key)?, decode(value)?))),
            _ => Ok(None),
        })
    }

    /// Returns all entries, in ascending order of their keys. See [`Table::range`](super::Table::range).
    pub fn entries(&self, store: &impl AsyncStore) -> Range<K, V> {
        Range::new(store, self.name(), Ok(KeyRange::default()))
    }

    /// Returns the entries whose keys are in a range, in ascending order. A range whose end precedes its
    /// start is empty.
    ///
    /// The entries are read in pages of 16 to 1,024, each of which costs O(log n) and its size. Each page is
    /// atomic. The whole range is atomic only in a transaction, where it also sees the writes that precede
    /// each page.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
    /// # let store = engine.handle();
    /// # futures_lite::future::block_on(async {
    /// const SQUARES: gridkv::OrderedTable<u32, u32> = gridkv::Table::new("squares");
    /// for number in 0..100 {
    ///     SQUARES.set(&store, number, number * number).await?;
    /// }
    /// let mut descending = SQUARES.range(&store, 10..12).rev();
    /// assert_eq!(descending.next().await?, Some((11, 121)));
    /// assert_eq!(descending.next().await?, Some((10, 100)));
    /// assert_eq!(descending.next().await?, None);
    /// # Ok(())
    /// # })
    /// # }
    /// ```
    pub fn range<Q: Encode<K>>(
        &self,
        store: &impl AsyncStore,
        keys: impl RangeBounds<Q>,
    ) -> Range<K, V> {
        let bounds = || {
            let first = match keys.start_bound() {
                Bound::Included(key) => encode(&[], key)?,
                Bound::Excluded(key) => successor(encode(&[], key)?),
                Bound::Unbounded => Vec::new(),
            };
            let end = match keys.end_bound() {
                Bound::Included(key) => Some(successor(encode(&[], key)?)),
                Bound::Excluded(key) => Some(encode(&[], key)?),
                Bound::Unbounded => None,
            };
            Ok(KeyRange { first, end })
        };
        Range::new(store, self.name(), bounds())
    }
}

/// Returns the lowest byte string above `key`.
fn successor(mut key: Vec<u8>) -> Vec<u8> {
    key.push(0);
    key
}

macro_rules! prefix {
    ($($rest:ident)+) => {
        impl<A: Codec, $($rest: Codec,)+ V: Codec> OrderedTable<(A, $($rest),+), V> {
            /// Returns the entries whose keys have this first element. See [`Table::range`](super::Table::range).
            pub fn prefix(&self, store: &impl AsyncStore, first: impl Encode<A>) -> Range<(A, $($rest),+), V> {
                let mut prefix = Vec::new();
                let keys = encode_element(&first, &mut prefix).map(|()| KeyRange::from_prefix(prefix));
                Range::new(store, self.name(), keys.map_err(codec_error))
            }
        }
    };
}

prefix!(B);
prefix!(B C);
prefix!(B C D);

type Fetch = dyn Fn(Call) -> BoxFuture<'static, Result<Output, Error>> + Send + Sync;

/// The entries of an [`OrderedTable`] in a range of keys. It implements [`Stream`].
#[must_use = "a range reads nothing until it is polled"]
pub struct Range<K, V> {
    fetch: Box<Fetch>,
    name: Vec<u8>,
    /// The keys that have not been returned. `None` after the last one.
    rest: Option<Result<KeyRange, Error>>,
    from: End,
    page_count: u64,
    /// The keys and values of the current page that have not been returned, and whether more follow.
    buffered: VecDeque<Vec<u8>>,
    has_more: bool,
    page: Option<BoxFuture<'static, Result<Output, Error>>>,
    types: PhantomData<fn(K, V)>,
}

impl<K, V> std::fmt::Debug for Range<K, V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Range").field("rest", &self.rest).finish_non_exhaustive()
    }
}

impl<K: Codec, V: Codec> Range<K, V> {
    fn new(store: &impl AsyncStore, name: &[u8], keys: Result<KeyRange, Error>) -> Self {
        let store = Arc::new(store.clone());
        let fetch = move |call| -> BoxFuture<'static, _> {
            let store = Arc::clone(&store);
            Box::pin(async move { store.output_of(Request::Ready(call)).await })
        };
        Self {
            fetch: Box::new(fetch),
            name: name.to_vec(),
            rest: Some(keys),
            from: End::Front,
            page_count: PAGE_COUNT_MIN,
            buffered: VecDeque::new(),
            has_more: true,
            page: None,
            types: PhantomData,
        }
    }

    /// Reverses the order of the entries that have not been returned, at no cost.
    pub fn rev(self) -> Self {
        let from = if self.from == End::Front { End::Back } else { End::Front };
        Self { from, buffered: VecDeque::new(), has_more: true, page: None, ..self }
    }

    /// Returns the next entry, or `None` at the end of the range.
    ///
    /// # Errors
    ///
    /// Those of a read of the table. After an entry that cannot be decoded, the range continues with the
    /// next one. After any other error, it repeats the read.
    #[doc = cancel_safety!(stream)]
    pub async fn next(&mut self) -> Result<Option<(K, V)>, Error> {
        std::future::poll_fn(|context| self.poll_entry(context)).await
    }

    fn poll_entry(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<(K, V)>, Error>> {
        loop {
            let rest = match &mut self.rest {
                Some(Ok(rest)) => rest,
                ended => return Poll::Ready(ended.take().transpose().map(|_| None)),
            };
            if let Some((key, value)) = self.buffered.pop_front().zip(self.buffered.pop_front()) {
                let entry = decode(&key).and_then(|key| Ok(Some((key, decode(&value)?))));
                match self.from {
                    End::Front => rest.first = successor(key),
                    End::Back => rest.end = Some(key),
                }
                return Poll::Ready(entry);
            }
            if !self.has_more {
                self.rest = None;
                continue;
            }
            let page = self.page.get_or_insert_with(|| {
                let call = Call::new(TableRead::Range(self.from, self.page_count), &self.name);
                (self.fetch)(call.with([&rest.first]).with(&rest.end))
            });
            let output = ready!(page.as_mut().poll(context));
            self.page = None;
            let (strings, more) = Page::from_output(output?)?;
            self.buffered = strings.into();
            self.has_more = more > 0;
            self.page_count = PAGE_COUNT_MAX.min(2 * self.page_count);
        }
    }
}

impl<K: Codec, V: Codec> Stream for Range<K, V> {
    type Item = Result<(K, V), Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_entry(context).map(Result::transpose)
    }
}
