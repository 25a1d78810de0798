//! Application tasks that run on the cores and access their core's keys without a cross-thread hop.
//!
//! While tasks run, the core's event loop is suspended and lends them its shards (see
//! [`Tasks`](crate::runtime::tasks::Tasks)). Their writes are submitted to disk in the next event
//! loop iteration.

use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_lite::FutureExt as _;
use gridkv_cluster::{Token, Version};
use gridkv_core::commands::embedded::{Current, Update};
use gridkv_core::error::{Error, Halt, Outcome};
use gridkv_core::exec::job::Access;
use gridkv_core::shard::{Expiry, SetOptions, SetOutcome, Shards, Store, Versioned, View};
use gridkv_core::wait::{Completed, DurablePoint};

use crate::api::handle::Handle;
use crate::api::operations::shard::Shard;
use crate::runtime::closure::{self, Guarded};
use crate::runtime::executor;
use crate::runtime::tasks::{ShardAccess, Stopping};

/// A handle to the store for a task that runs on one of its cores ([`Handle::spawn_on`],
/// [`Builder::service`](crate::Builder::service)). It is not `Send`.
///
/// Calls for this core's keys need no cross-thread hop, so a read from memory costs one table
/// lookup. Calls for other keys, and for all keys in a cluster, behave like those of a [`Handle`].
/// Each method returns the same errors as its counterpart there.
///
/// While tasks wait for each other, timers or sockets, the core serves clients and other cores.
/// While a task runs, the core serves nothing else, so a task that runs for more than a few hundred
/// microseconds must yield ([`Local::yield_now`]). Executor-independent sockets and channels, such
/// as those of `smol`, work here. With the `glommio` feature, a core that has io_uring and locked
/// memory is a `glommio-ng` 0.12 executor, so tasks can also use its files and sockets.
#[derive(Clone)]
pub struct Local {
    handle: Handle,
    shard_access: Rc<ShardAccess>,
}

impl std::fmt::Debug for Local {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Local").field("core", &self.core()).finish_non_exhaustive()
    }
}

impl Local {
    pub(crate) fn new(handle: Handle, shard_access: ShardAccess) -> Self {
        Self { handle, shard_access: Rc::new(shard_access) }
    }

    /// Returns the index of this core.
    #[must_use]
    pub fn core(&self) -> usize {
        self.shard_access.core()
    }

    /// Returns true if this core owns `key`.
    #[must_use]
    pub fn owns(&self, key: impl AsRef<[u8]>) -> bool {
        self.owns_token(self.handle.token_of(key.as_ref()))
    }

    /// Returns a handle to the same store, for calls that involve other cores or many keys.
    #[must_use]
    pub const fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Returns a future that completes when the engine starts to shut down. The engine then waits a
    /// few seconds for running tasks.
    #[must_use]
    pub fn stopping(&self) -> Stopping {
        self.shard_access.stopping()
    }

    /// Spawns another task on this core. See [`Handle::spawn_on`].
    ///
    /// # Panics
    ///
    /// Panics if called on the thread of a [`LocalCore`](crate::cores::LocalCore) outside its tasks and
    /// its `block_on`.
    pub fn spawn<T: 'static>(&self, task: impl Future<Output = T> + 'static) -> JoinHandle<T> {
        let (sender, receiver) = oneshot::async_channel();
        self.shard_access.spawn(run_and_report(task, sender));
        JoinHandle { receiver }
    }

    /// Sleeps for `duration` while the core does other work.
    ///
    /// # Panics
    ///
    /// As [`Local::spawn`].
    #[doc = cancel_safety!(read)]
    pub async fn sleep(&self, duration: Duration) {
        executor::sleep(duration).await;
    }

    /// Yields, so that the core can serve other work.
    ///
    /// # Panics
    ///
    /// As [`Local::spawn`].
    #[doc = cancel_safety!(read)]
    pub async fn yield_now(&self) {
        executor::yield_now().await;
    }

    /// Runs `work` at once with the shard of `keys`, unless the core would have to wait. Otherwise pass
    /// the same keys to [`Handle::run_on`], which does wait.
    ///
    /// It returns before the writes are on disk; use [`Local::sync`] to wait for that. `work` may use other
    /// keys of the shard, but the core blocks while it reads one of those from disk.
    ///
    /// # Errors
    ///
    /// [`Error::Busy`] if one of the keys is only on disk, or a transaction holds locks on this core.
    /// [`Error::WrongShard`] unless the keys share a shard of this core, [`Error::Replicated`] in a cluster,
    /// and [`Error::Closed`] once the core has stopped. `work` has not run in these cases.
    ///
    /// # Panics
    ///
    /// Panics if `work` uses this `Local`.
    pub fn try_run_on<T>(
        &self,
        keys: impl IntoIterator<Item: AsRef<[u8]>>,
        work: impl FnOnce(&mut Shard) -> T,
    ) -> Result<T, Error> {
        let mut keys = keys.into_iter().peekable();
        let token = self.handle.closure_token(keys.peek())?;
        if !self.owns_token(token) {
            return Err(Error::WrongShard);
        }
        if !self.shard_access.is_uncontended(token, Access::Any) {
            return Err(Error::Busy);
        }
        let done = self.attempt(token, |view| {
            keys.try_for_each(|key| view.check_in_memory(key.as_ref()))
                .map_err(Halt::into_error)?;
            Ok(view.with_early_reply(|it| it.with_blocking_reads(|it| work(Shard::of(it)))))
        })?;
        done.expect("a call with blocking reads never has to wait").result
    }

    /// Updates the value of a key atomically. See [`Handle::update`].
    #[doc = cancel_safety!(write)]
    pub async fn update<T: Send + 'static>(
        &self,
        key: impl AsRef<[u8]>,
        change: impl Fn(Option<&[u8]>) -> (Option<Vec<u8>>, T) + Send + 'static,
    ) -> Result<T, Error> {
        self.update_with(key, closure::keep_expiry(change)).await
    }

    /// Updates the value and expiry of a key atomically. See [`Handle::update_with`].
    #[doc = cancel_safety!(write)]
    pub async fn update_with<T: Send + 'static>(
        &self,
        key: impl AsRef<[u8]>,
        change: impl Fn(Current<'_>) -> (Update, T) + Send + 'static,
    ) -> Result<T, Error> {
        let update = closure::update(change);
        self.apply(Access::Write, key.as_ref(), update).await.map(Guarded::into_inner)
    }

    /// Waits until all writes of this core are on disk.
    ///
    /// # Errors
    ///
    /// [`Error::NotDurable`] if a write-ahead log has failed, and the errors of [`Handle::get`].
    /// Enqueued writes are awaited and reported as by [`Handle::sync`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the next call reports the errors that this one would have reported.
    pub async fn sync(&self) -> Result<(), Error> {
        let hold_all = |shards: &mut Shards| shards.stores().for_each(Store::sync_and_hold);
        self.handle.await_enqueued().await?;
        self.handle.caller().on_shards(self.core(), hold_all).await?;
        self.handle.take_enqueued_error()
    }

    /// Returns the value of `key`. See [`Handle::get`].
    #[doc = cancel_safety!(read)]
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        let get = |shard: &mut View, key: &[u8]| Ok(shard.get(key)?.map(<[u8]>::to_vec));
        self.apply(Access::Read, key.as_ref(), get).await
    }

    /// Returns the value of `key` with its version. See [`Handle::get_versioned`].
    #[doc = cancel_safety!(read)]
    pub async fn get_versioned(&self, key: impl AsRef<[u8]>) -> Result<Option<Versioned>, Error> {
        self.apply(Access::Read, key.as_ref(), View::get_versioned).await
    }

    /// Sets `key` to a value that does not expire: see [`Handle::set`].
    #[doc = cancel_safety!(write)]
    pub async fn set(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<(), Error> {
        let (key, value) = (key.as_ref(), value.as_ref());
        match self.try_locally(Access::Write, key, |shard| shard.set(key, value)).await {
            Some(result) => result,
            None => self.handle.set(key, value).await,
        }
    }

    /// Sets `key` conditionally, with an expiry. See [`Handle::set_with`].
    #[doc = cancel_safety!(write)]
    pub async fn set_with(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        options: SetOptions,
    ) -> Result<SetOutcome, Error> {
        let (key, value) = (key.as_ref(), value.as_ref());
        let set = |shard: &mut View| shard.set_with(key, value, &options);
        match self.try_locally(Access::Write, key, set).await {
            Some(result) => result,
            None => self.handle.set_with(key, value, options).await,
        }
    }

    /// Deletes `key`: see [`Handle::delete`].
    #[doc = cancel_safety!(write)]
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        self.apply(Access::Write, key.as_ref(), View::delete).await
    }

    /// Deletes `key` and returns its value: see [`Handle::take`].
    #[doc = cancel_safety!(write)]
    pub async fn take(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        self.apply(Access::Write, key.as_ref(), View::take).await
    }

    /// Deletes `key` if its version is still the same: see [`Handle::compare_and_delete`].
    #[doc = cancel_safety!(write)]
    pub async fn compare_and_delete(
        &self,
        key: impl AsRef<[u8]>,
        version: Version,
    ) -> Result<bool, Error> {
        let delete = move |shard: &mut View, key: &[u8]| shard.compare_and_delete(key, version);
        self.apply(Access::Write, key.as_ref(), delete).await
    }

    /// Appends to the value of `key`: see [`Handle::append`].
    #[doc = cancel_safety!(write)]
    pub async fn append(
        &self,
        key: impl AsRef<[u8]>,
        suffix: impl AsRef<[u8]>,
    ) -> Result<usize, Error> {
        let (key, suffix) = (key.as_ref(), suffix.as_ref());
        match self.try_locally(Access::Write, key, |shard| shard.append(key, suffix)).await {
            Some(result) => result,
            None => self.handle.append(key, suffix).await,
        }
    }

    /// Returns true if `key` exists. See [`Handle::exists`].
    #[doc = cancel_safety!(read)]
    pub async fn exists(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        self.apply(Access::Read, key.as_ref(), View::exists).await
    }

    /// Adds `delta` to the integer at `key`. See [`Handle::increment`].
    #[doc = cancel_safety!(write)]
    pub async fn increment(&self, key: impl AsRef<[u8]>, delta: i64) -> Result<i64, Error> {
        let add = move |shard: &mut View, key: &[u8]| shard.increment(key, delta);
        self.apply(Access::Write, key.as_ref(), add).await
    }

    /// Sets or removes the expiry of `key`: see [`Handle::expire`].
    #[doc = cancel_safety!(write)]
    pub async fn expire(&self, key: impl AsRef<[u8]>, expiry: Expiry) -> Result<bool, Error> {
        let expire = move |shard: &mut View, key: &[u8]| shard.expire(key, expiry);
        self.apply(Access::Write, key.as_ref(), expire).await
    }

    fn owns_token(&self, token: Token) -> bool {
        self.handle.node().layout.core_of(token) == self.core()
    }

    /// Runs `work` on this core if possible, and otherwise through the handle.
    async fn apply<T: Send + 'static>(
        &self,
        access: Access,
        key: &[u8],
        mut work: impl FnMut(&mut View, &[u8]) -> Result<T, Halt> + Send + 'static,
    ) -> Result<T, Error> {
        match self.try_locally(access, key, |shard| work(shard, key)).await {
            Some(result) => result,
            None => self.handle.on_owner(access, key.to_vec(), work).await,
        }
    }

    /// Runs `work` with the shard of a key and waits until the result is durable enough to return.
    /// Returns `None`, with nothing changed, if `work` must wait for other requests or the disk, or
    /// if the key is replicated or owned by another core.
    async fn try_locally<T>(
        &self,
        access: Access,
        key: &[u8],
        work: impl FnOnce(&mut View) -> Result<T, Halt>,
    ) -> Option<Result<T, Error>> {
        let token = self.handle.token_of(key);
        if !self.owns_token(token)
            || self.handle.is_pending(token)
            || !self.shard_access.is_uncontended(token, access)
        {
            return None;
        }
        match self.attempt(token, work).transpose()? {
            Ok(Completed { result, hold: None }) => Some(result.map_err(Halt::into_final_error)),
            Ok(Completed { result, hold: Some(hold) }) => Some(
                self.wait_durable(hold).await.and_then(|()| result.map_err(Halt::into_final_error)),
            ),
            Err(error) => Some(Err(error)),
        }
    }

    /// Attempts `work` on a shard of this core. Returns `None` if it would have to wait.
    fn attempt<T>(
        &self,
        token: Token,
        work: impl FnOnce(&mut View) -> T,
    ) -> Result<Option<Completed<T>>, Error> {
        self.shard_access.with_shard(token, |shard| {
            shard.refresh_time();
            let done = shard.try_run(work);
            shard.store().discard_waits();
            done
        })
    }

    /// Waits until the WAL is durable up to the given point.
    async fn wait_durable(&self, point: DurablePoint) -> Result<(), Error> {
        let synced =
            self.handle.caller().on_shards(self.core(), move |shards| shards.hold(point)).await;
        // The work has been applied, so a failure to wait for the WAL means an unknown outcome.
        synced.map_err(|error| if error == Error::OnCore { Error::Interrupted } else { error })
    }
}

/// Runs a task and sends its result or panic to a [`JoinHandle`].
pub(crate) async fn run_and_report<T>(
    task: impl Future<Output = T>,
    sender: oneshot::Sender<Result<T, Error>>,
) {
    // A task that is cancelled at shutdown is also dropped on the core.
    let mut task = Guarded::new(Box::pin(task));
    let result = AssertUnwindSafe(task.get_mut()).catch_unwind().await;
    drop(task);
    let result = result.map_err(|panic| closure::panic_error(&*panic, Outcome::Unknown));
    // The receiver may have been dropped.
    drop(Guarded::new(sender.send(result)));
}

/// A future for the result of a task on a core ([`Handle::spawn_on`]). Dropping it detaches the
/// task.
#[derive(Debug)]
pub struct JoinHandle<T> {
    pub(crate) receiver: oneshot::AsyncReceiver<Result<T, Error>>,
}

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.receiver).poll(context).map(|it| it.unwrap_or(Err(Error::Interrupted)))
    }
}
