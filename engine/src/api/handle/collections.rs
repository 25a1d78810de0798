//! Lists, sets, sorted sets and streams, and waiting for their elements.

use std::fmt;
use std::ops::{Range, RangeInclusive};
use std::pin::Pin;

use gridkv_cluster::Token;
use gridkv_core::commands::embedded::collections;
use gridkv_core::commands::embedded::collections::{Call, End, EntryId, Scored, StreamEntry};
use gridkv_core::error::Error;
use gridkv_core::exec::job::{Access, Completion, Job, ReplicationHooks};
use gridkv_core::pubsub::{Topic, TopicKind};

use super::{Handle, KeyRequest};
use crate::api::keyspaces::Keyspace;
use crate::api::pubsub::Subscription;
use crate::runtime::mailbox::Message;
use crate::runtime::undelivered::Delivery;

/// A key of a store.
#[derive(Clone, Debug)]
struct Target {
    handle: Handle,
    key: Vec<u8>,
}

/// The calls that remove an element from one end, and that return it there.
#[derive(Clone)]
struct Pop<T> {
    end: End,
    remove: fn(End) -> Call<Option<T>>,
    restore: fn(End, T) -> Call<u64>,
}

fn list_pop(end: End) -> Pop<Vec<u8>> {
    Pop { end, remove: collections::list_pop, restore: collections::list_restore }
}

fn sorted_pop(end: End) -> Pop<Scored> {
    Pop {
        end,
        remove: collections::sorted_pop,
        restore: |_, member| collections::sorted_restore(member),
    }
}

impl Target {
    fn request<T>(&self, call: &Call<T>) -> (KeyRequest, ReplicationHooks<T>) {
        let access = if call.is_write() { Access::Write } else { Access::Read };
        let request =
            KeyRequest { access, key: self.key.clone(), payload_bytes: call.payload_bytes() };
        let equivalent = self.handle.is_replicated().then(|| call.equivalent(&self.key)).flatten();
        (request, ReplicationHooks { set_version: None, equivalent })
    }

    async fn run<T: Send + 'static>(&self, call: Call<T>) -> Result<T, Error> {
        let (request, hooks) = self.request(&call);
        self.handle.on_owner_with(request, call.into_work(), hooks).await
    }

    fn job<T: Send + 'static>(
        &self,
        token: Token,
        call: Call<T>,
        completion: impl Completion<T> + 'static,
    ) -> Box<dyn Job> {
        let (request, hooks) = self.request(&call);
        self.handle.keyed_job(token, request, call.into_work(), hooks, completion)
    }

    /// Pops an element. If the future is dropped, the element is returned to the collection.
    async fn pop<T: Clone + Send + 'static>(&self, pop: Pop<T>) -> Result<Option<T>, Error> {
        let (target, Pop { end, remove, restore }) = (self.clone(), pop);
        let (sender, receiver) = oneshot::async_channel();
        let unfinished = self.handle.node().undelivered.begin();
        let complete = move |result: Result<Option<T>, Error>| {
            let hold = |element: T| Ok((target.hold(restore(end, element.clone()))?, element));
            drop(sender.send(result.and_then(|it| it.map(hold).transpose())));
            drop(unfinished);
        };
        let token = self.handle.token_of(&self.key);
        let job = Message::Job(self.job(token, remove(end), complete));
        self.handle.caller().post(self.handle.node().layout.core_of(token), job).await?;
        let popped = self.handle.caller().wait_for(receiver).await??;
        popped.map(|(delivery, element)| delivery.accept().map(|()| element)).transpose()
    }

    /// Registers the call that returns a popped element. During shutdown, starts it and fails.
    fn hold(&self, restore: Call<u64>) -> Result<Delivery, Error> {
        let key = self.key.clone();
        let unfinished = self.handle.node().undelivered.begin();
        let report = move |result: Result<u64, Error>| {
            drop(unfinished);
            if let Err(error) = result {
                tracing::error!(key = %key.escape_ascii(), %error, "cannot return an undelivered element");
            }
        };
        let job = self.job(self.handle.token_of(&self.key), restore, report);
        let delivery = Delivery::new(self.handle.node(), job);
        self.handle.caller().check_usable().map(|()| delivery)
    }

    /// Subscribes to the changes of the key.
    async fn watch(&self) -> Result<Subscription, Error> {
        let token = self.handle.token_of(&self.key);
        let core = self.handle.node().layout.core_of(token);
        self.handle
            .caller()
            .on_shards(core, move |shards| shards.shard(token).report_changes())
            .await?;
        self.handle.subscribe_to(Topic { kind: TopicKind::Key, name: self.key.clone() }).await
    }

    /// Waits until another attempt may find an element. The first call only subscribes, because the
    /// next attempt sees the changes that precede the subscription.
    async fn changed(&self, changes: &mut Option<Subscription>) -> Result<(), Error> {
        match changes {
            None => *changes = Some(self.watch().await?),
            // The changes end when the key's core stops, which the next attempt reports.
            Some(changes) => _ = changes.next().await,
        }
        Ok(())
    }

    fn receiver<T>(&self, pop: Pop<T>) -> Receiver<T> {
        Receiver { target: self.clone(), pop, attempt: None, changes: None }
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
        /// [`Error::RequestMemory`] for a result above `request_memory`.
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
        self.0.run(collections::list_len()).await
    }

    /// Adds an element. Returns the new length.
    pub async fn push(&self, end: End, element: impl Into<Vec<u8>>) -> Result<u64, Error> {
        self.0.run(collections::list_push(end, element.into())).await
    }

    /// Removes an element without waiting for one. Dropping the future returns the element, like
    /// dropping a [`Receiver`].
    pub async fn pop(&self, end: End) -> Result<Option<Vec<u8>>, Error> {
        self.0.pop(list_pop(end)).await
    }

    /// Returns the elements at those of `indexes` that exist.
    pub async fn range(&self, indexes: Range<u64>) -> Result<Vec<Vec<u8>>, Error> {
        self.0.run(collections::list_range(indexes)).await
    }

    /// Returns a receiver that waits for elements and pops them.
    #[must_use]
    pub fn receiver(&self, end: End) -> Receiver<Vec<u8>> {
        self.0.receiver(list_pop(end))
    }
}

impl SetHandle {
    /// Returns the number of members.
    pub async fn count(&self) -> Result<u64, Error> {
        self.0.run(collections::set_len()).await
    }

    /// Adds a member. Returns true if it is new.
    pub async fn insert(&self, member: impl Into<Vec<u8>>) -> Result<bool, Error> {
        self.0.run(collections::set_insert(member.into())).await
    }

    /// Removes a member. Returns true if it existed.
    pub async fn remove(&self, member: impl Into<Vec<u8>>) -> Result<bool, Error> {
        self.0.run(collections::set_remove(member.into())).await
    }

    /// Returns true if the set has this member.
    pub async fn contains(&self, member: impl Into<Vec<u8>>) -> Result<bool, Error> {
        self.0.run(collections::set_contains(member.into())).await
    }

    /// Returns about `count` members and the next cursor. A scan starts and ends with cursor 0, and
    /// returns each member that exists throughout it exactly once.
    pub async fn scan(&self, cursor: u64, count: u64) -> Result<(Vec<Vec<u8>>, u64), Error> {
        self.0.run(collections::set_scan(cursor, count)).await
    }
}

impl SortedSetHandle {
    /// Returns the number of members.
    pub async fn count(&self) -> Result<u64, Error> {
        self.0.run(collections::sorted_len()).await
    }

    /// Sets the score of a member, which must not be NaN. Returns true if the member is new.
    pub async fn insert(&self, member: impl Into<Vec<u8>>, score: f64) -> Result<bool, Error> {
        self.0.run(collections::sorted_insert(member.into(), score)).await
    }

    /// Adds `delta` to the score of a member, or to 0 for a new one. Returns the new score.
    pub async fn increment(&self, member: impl Into<Vec<u8>>, delta: f64) -> Result<f64, Error> {
        self.0.run(collections::sorted_increment(member.into(), delta)).await
    }

    /// Removes a member. Returns true if it existed.
    pub async fn remove(&self, member: impl Into<Vec<u8>>) -> Result<bool, Error> {
        self.0.run(collections::sorted_remove(member.into())).await
    }

    /// Returns the number of members that precede `member`, and its score.
    pub async fn rank_and_score(
        &self,
        member: impl Into<Vec<u8>>,
    ) -> Result<Option<(u64, f64)>, Error> {
        self.0.run(collections::sorted_rank(member.into())).await
    }

    /// Returns the members at those of `ranks` that exist, in ascending order.
    pub async fn range(&self, ranks: Range<u64>) -> Result<Vec<Scored>, Error> {
        self.0.run(collections::sorted_range(ranks)).await
    }

    /// Returns the first `count` members with these scores.
    pub async fn range_by_score(
        &self,
        scores: RangeInclusive<f64>,
        count: u64,
    ) -> Result<Vec<Scored>, Error> {
        self.0.run(collections::sorted_by_score(scores, count)).await
    }

    /// Removes a member without waiting for one. Dropping the future returns the member, like
    /// dropping a [`Receiver`].
    pub async fn pop(&self, end: End) -> Result<Option<Scored>, Error> {
        self.0.pop(sorted_pop(end)).await
    }

    /// Returns a receiver that waits for members and pops them.
    #[must_use]
    pub fn receiver(&self, end: End) -> Receiver<Scored> {
        self.0.receiver(sorted_pop(end))
    }
}

impl StreamHandle {
    /// Returns the number of entries.
    pub async fn count(&self) -> Result<u64, Error> {
        self.0.run(collections::stream_len()).await
    }

    /// Appends an entry of at least one name and value. Returns its ID.
    pub async fn add(
        &self,
        fields: impl IntoIterator<Item = (impl Into<Vec<u8>>, impl Into<Vec<u8>>)>,
    ) -> Result<EntryId, Error> {
        let call =
            collections::stream_add(fields.into_iter().flat_map(|it| [it.0.into(), it.1.into()]));
        self.0.run(call).await
    }

    /// Keeps the newest `len` entries. Returns the number removed, and takes time linear in it.
    pub async fn trim(&self, len: u64) -> Result<u64, Error> {
        self.0.run(collections::stream_trim(len)).await
    }

    /// Returns up to `count` entries that follow `after`.
    pub async fn read(&self, after: EntryId, count: u64) -> Result<Vec<StreamEntry>, Error> {
        Ok(self.0.run(collections::stream_read(after, count)).await?.unwrap_or_default())
    }

    /// Like [`StreamHandle::read`], but waits for at least one entry. It changes nothing, so the
    /// future can be dropped at any time.
    pub async fn wait(&self, after: EntryId, count: u64) -> Result<Vec<StreamEntry>, Error> {
        let mut changes = None;
        loop {
            if let Some(entries) = self.0.run(collections::stream_read(after, count.max(1))).await?
            {
                return Ok(entries);
            }
            self.0.changed(&mut changes).await?;
        }
    }
}

type Attempt<T> = Pin<Box<dyn Future<Output = Result<Option<T>, Error>> + Send>>;

/// Pops the elements of a list or sorted set as they arrive. Each element goes to one receiver or
/// client. A change wakes all receivers of the key, and they are served in no particular order.
///
/// An element that was popped but not received returns to its end of the collection when the
/// receiver is dropped or the engine shuts down. That is a write in the background. The element is
/// lost if the process crashes first, or if the write fails, which is logged. It may use the reserve
/// of a full store, unless another member of a cluster leads the key's slot.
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
/// # Ok(())
/// # })
/// # }
/// ```
pub struct Receiver<T> {
    target: Target,
    pop: Pop<T>,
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
    /// of a pop in flight goes to the next `recv` or to [`Receiver::close`]. Keep the receiver
    /// between calls, because a timeout that is shorter than a write would otherwise undo each pop.
    ///
    /// # Errors
    ///
    /// Those of a pop, including [`Error::Closed`] at shutdown. The receiver stays usable.
    pub async fn recv(&mut self) -> Result<T, Error> {
        loop {
            let attempt = self.attempt.get_or_insert_with(|| {
                let (target, pop) = (self.target.clone(), self.pop.clone());
                Box::pin(async move { target.pop(pop).await })
            });
            let result = attempt.await;
            self.attempt = None;
            if let Some(element) = result? {
                return Ok(element);
            }
            self.target.changed(&mut self.changes).await?;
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
