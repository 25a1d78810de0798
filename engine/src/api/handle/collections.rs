//! Lists, sets, sorted sets and streams, and waiting for their elements.

use std::fmt;
use std::ops::{Range, RangeInclusive};
use std::pin::Pin;

use gridkv_core::calls::{self, Call, End, EntryId, Scored, StreamEntry};
use gridkv_core::error::Error;
use gridkv_core::job::{Access, ReplicationHooks};
use gridkv_core::pubsub::{Topic, TopicKind};

use super::{Handle, KeyRequest};
use crate::api::keyspaces::Keyspace;
use crate::api::pubsub::Subscription;

/// A key of a store.
#[derive(Clone, Debug)]
struct Target {
    handle: Handle,
    key: Vec<u8>,
}

impl Target {
    async fn run<T: Send + 'static>(&self, call: Call<T>) -> Result<T, Error> {
        let access = if call.is_write() { Access::Write } else { Access::Read };
        let request =
            KeyRequest { access, key: self.key.clone(), payload_bytes: call.payload_bytes() };
        let equivalent = self.handle.is_replicated().then(|| call.equivalent(&self.key)).flatten();
        let work = call.into_work();
        self.handle
            .on_owner_with(request, work, ReplicationHooks { set_version: None, equivalent })
            .await
    }

    /// Subscribes to the changes of the key.
    async fn watch(&self) -> Result<Subscription, Error> {
        let token = self.handle.token_of(&self.key);
        let core = self.handle.node().layout.core_of(token);
        self.handle.on_shards(core, move |shards| shards.by_token(token).report_changes()).await?;
        self.handle.subscribe_to(Topic { kind: TopicKind::Key, name: self.key.clone() }).await
    }

    fn receiver<T>(&self, call: Call<Option<T>>) -> Receiver<T> {
        Receiver { target: self.clone(), call, attempt: None, changes: None }
    }
}

/// Defines the handle of a type, and the methods that return it.
macro_rules! handle {
    ($type:ident, $method:ident, $noun:literal) => {
        #[doc = concat!("The ", $noun, " at one key. See [`Handle::", stringify!($method), "`].")]
        ///
        /// A missing key is empty. Each call is atomic, and takes O(log n) plus the size of its
        /// result. Without an executor, pass the calls to [`Blocking::wait`](crate::Blocking::wait).
        ///
        /// # Errors
        ///
        /// Reads fail like [`Handle::get`], and writes like [`Handle::set`]. Both can also fail with
        /// [`Error::WrongType`], [`Error::InvalidArgument`] and [`Error::Corrupt`], and with
        /// [`Error::SelectionTooLarge`] for a result above 256 MiB.
        #[derive(Clone, Debug)]
        pub struct $type(Target);

        impl Handle {
            #[doc = concat!("Returns a handle to the ", $noun, " at `key`.")]
            #[must_use]
            pub fn $method(&self, key: impl Into<Vec<u8>>) -> $type {
                $type(Target { handle: self.clone(), key: key.into() })
            }
        }

        impl Keyspace {
            #[doc = concat!("Returns a handle to the ", $noun, " at `key`.")]
            /// It is valid until the keyspace is dropped. Creates the keyspace if necessary.
            pub async fn $method(&self, key: impl AsRef<[u8]>) -> Result<$type, Error> {
                Ok(self.handle.$method(self.resolve_or_create(key.as_ref()).await?))
            }
        }
    };
}

handle!(ListHandle, list, "list");
handle!(SetHandle, unordered_set, "set");
handle!(SortedSetHandle, sorted_set, "sorted set");
handle!(StreamHandle, stream, "stream");

impl ListHandle {
    /// Returns the number of elements.
    pub async fn count(&self) -> Result<u64, Error> {
        self.0.run(calls::list_len()).await
    }

    /// Adds an element. Returns the new length.
    pub async fn push(&self, end: End, element: impl Into<Vec<u8>>) -> Result<u64, Error> {
        self.0.run(calls::list_push(end, element.into())).await
    }

    /// Removes an element without waiting for one. Dropping the future may lose the element.
    pub async fn pop(&self, end: End) -> Result<Option<Vec<u8>>, Error> {
        self.0.run(calls::list_pop(end)).await
    }

    /// Returns the elements at those of `indexes` that exist.
    pub async fn range(&self, indexes: Range<u64>) -> Result<Vec<Vec<u8>>, Error> {
        self.0.run(calls::list_range(indexes)).await
    }

    /// Returns a receiver that waits for elements and pops them.
    #[must_use]
    pub fn receiver(&self, end: End) -> Receiver<Vec<u8>> {
        self.0.receiver(calls::list_pop(end))
    }
}

impl SetHandle {
    /// Returns the number of members.
    pub async fn count(&self) -> Result<u64, Error> {
        self.0.run(calls::set_len()).await
    }

    /// Adds a member. Returns true if it is new.
    pub async fn insert(&self, member: impl Into<Vec<u8>>) -> Result<bool, Error> {
        self.0.run(calls::set_insert(member.into())).await
    }

    /// Removes a member. Returns true if it existed.
    pub async fn remove(&self, member: impl Into<Vec<u8>>) -> Result<bool, Error> {
        self.0.run(calls::set_remove(member.into())).await
    }

    /// Returns true if the set has this member.
    pub async fn contains(&self, member: impl Into<Vec<u8>>) -> Result<bool, Error> {
        self.0.run(calls::set_contains(member.into())).await
    }

    /// Returns about `count` members and the next cursor. A scan starts and ends with cursor 0, and
    /// returns each member that exists throughout it exactly once.
    pub async fn scan(&self, cursor: u64, count: u64) -> Result<(Vec<Vec<u8>>, u64), Error> {
        self.0.run(calls::set_scan(cursor, count)).await
    }
}

impl SortedSetHandle {
    /// Returns the number of members.
    pub async fn count(&self) -> Result<u64, Error> {
        self.0.run(calls::sorted_len()).await
    }

    /// Sets the score of a member, which must not be NaN. Returns true if the member is new.
    pub async fn insert(&self, member: impl Into<Vec<u8>>, score: f64) -> Result<bool, Error> {
        self.0.run(calls::sorted_insert(member.into(), score)).await
    }

    /// Adds `delta` to the score of a member, or to 0 for a new one. Returns the new score.
    pub async fn increment(&self, member: impl Into<Vec<u8>>, delta: f64) -> Result<f64, Error> {
        self.0.run(calls::sorted_increment(member.into(), delta)).await
    }

    /// Removes a member. Returns true if it existed.
    pub async fn remove(&self, member: impl Into<Vec<u8>>) -> Result<bool, Error> {
        self.0.run(calls::sorted_remove(member.into())).await
    }

    /// Returns the number of members that precede `member`, and its score.
    pub async fn rank_and_score(
        &self,
        member: impl Into<Vec<u8>>,
    ) -> Result<Option<(u64, f64)>, Error> {
        self.0.run(calls::sorted_rank(member.into())).await
    }

    /// Returns the members at those of `ranks` that exist, in ascending order.
    pub async fn range(&self, ranks: Range<u64>) -> Result<Vec<Scored>, Error> {
        self.0.run(calls::sorted_range(ranks)).await
    }

    /// Returns the first `count` members with these scores.
    pub async fn range_by_score(
        &self,
        scores: RangeInclusive<f64>,
        count: u64,
    ) -> Result<Vec<Scored>, Error> {
        self.0.run(calls::sorted_by_score(scores, count)).await
    }

    /// Removes a member without waiting for one. Dropping the future may lose the member.
    pub async fn pop(&self, end: End) -> Result<Option<Scored>, Error> {
        self.0.run(calls::sorted_pop(end)).await
    }

    /// Returns a receiver that waits for members and pops them.
    #[must_use]
    pub fn receiver(&self, end: End) -> Receiver<Scored> {
        self.0.receiver(calls::sorted_pop(end))
    }
}

impl StreamHandle {
    /// Returns the number of entries.
    pub async fn count(&self) -> Result<u64, Error> {
        self.0.run(calls::stream_len()).await
    }

    /// Appends an entry of at least one name and value. Returns its ID.
    pub async fn add(
        &self,
        fields: impl IntoIterator<Item = (impl Into<Vec<u8>>, impl Into<Vec<u8>>)>,
    ) -> Result<EntryId, Error> {
        let call = calls::stream_add(fields.into_iter().flat_map(|it| [it.0.into(), it.1.into()]));
        self.0.run(call).await
    }

    /// Keeps the newest `len` entries. Returns the number removed, and takes time linear in it.
    pub async fn trim(&self, len: u64) -> Result<u64, Error> {
        self.0.run(calls::stream_trim(len)).await
    }

    /// Returns up to `count` entries that follow `after`.
    pub async fn read(&self, after: EntryId, count: u64) -> Result<Vec<StreamEntry>, Error> {
        Ok(self.0.run(calls::stream_read(after, count)).await?.unwrap_or_default())
    }

    /// Like [`StreamHandle::read`], but waits for at least one entry. It changes nothing, so the
    /// future can be dropped at any time.
    pub async fn wait(&self, after: EntryId, count: u64) -> Result<Vec<StreamEntry>, Error> {
        self.0.receiver(calls::stream_read(after, count.max(1))).recv().await
    }
}

type Attempt<T> = Pin<Box<dyn Future<Output = Result<Option<T>, Error>> + Send>>;

/// Pops the elements of a list or sorted set as they arrive. Each element goes to one receiver or
/// client. A change wakes all receivers of the key, and they are served in no particular order.
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use gridkv::End;
/// # let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
/// # futures_lite::future::block_on(async {
/// let jobs = engine.handle().list("jobs");
/// let mut receiver = jobs.receiver(End::Front);
/// jobs.push(End::Back, "resize").await?;
/// assert_eq!(receiver.recv().await?, b"resize");
/// // After a cancelled `recv`, the receiver may hold an element.
/// if let Some(job) = receiver.close().await? {
///     jobs.push(End::Front, job).await?;
/// }
/// # Ok(())
/// # })
/// # }
/// ```
pub struct Receiver<T> {
    target: Target,
    call: Call<Option<T>>,
    /// The pop in flight. It outlives the future that started it.
    attempt: Option<Attempt<T>>,
    changes: Option<Subscription>,
}

impl<T> fmt::Debug for Receiver<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Receiver").field("key", &self.target.key).finish_non_exhaustive()
    }
}

impl<T: Clone + Send + 'static> Receiver<T> {
    /// Waits for an element and removes it. In a cluster, a waiting call retries every second.
    ///
    /// # Cancellation
    ///
    /// Dropping the future, as a timeout does, loses nothing and starts no further pop. The result
    /// of a pop in flight goes to the next `recv` or to [`Receiver::close`]. **Dropping the receiver
    /// instead may lose that one element.**
    ///
    /// # Errors
    ///
    /// Those of a pop, including [`Error::Closed`] at shutdown. The receiver stays usable.
    pub async fn recv(&mut self) -> Result<T, Error> {
        loop {
            let attempt = self.attempt.get_or_insert_with(|| {
                let (target, call) = (self.target.clone(), self.call.clone());
                Box::pin(async move { target.run(call).await })
            });
            let result = attempt.await;
            self.attempt = None;
            match (result?, &mut self.changes) {
                (Some(element), _) => return Ok(element),
                // The next attempt sees the changes that precede the subscription.
                (None, None) => self.changes = Some(self.target.watch().await?),
                // The changes end when the key's core stops, which the next attempt reports.
                (None, Some(changes)) => _ = changes.next().await,
            }
        }
    }

    /// Returns the element that a cancelled [`Receiver::recv`] has popped, if any.
    ///
    /// # Errors
    ///
    /// Those of that pop.
    pub async fn close(self) -> Result<Option<T>, Error> {
        match self.attempt {
            Some(attempt) => attempt.await,
            None => Ok(None),
        }
    }
}
