//! The service's own tasks on the cores, beside the data. They use the keys of their core without a hop.
//!
//! While tasks run, the loop of the core stands still, and lends them its shards: see
//! [`Tasks`](crate::runtime::tasks::Tasks). Their writes go to disk in the loop's next turn.

use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::FutureExt as _;
use gridkv_cluster::{Token, Version};
use gridkv_core::error::{Error, Outcome};
use gridkv_core::job::Access;
use gridkv_core::shard::{Current, Expiry, SetOptions, SetOutcome, Shard, Update, Versioned};
use gridkv_core::wait::{Done, DurablePoint};

use crate::api::closure;
use crate::api::handle::Handle;
use crate::runtime::executor;
use crate::runtime::tasks::{ShardAccess, Stopping};

/// The task that the embedding service runs on each core.
pub(crate) type Service = Arc<dyn Fn(Local) -> Pin<Box<dyn Future<Output = ()>>> + Send + Sync>;

/// A handle to the store for a task that runs on one of its cores ([`Handle::spawn_on`],
/// [`Builder::service`](crate::Builder::service)). Not `Send`: it stays on its core.
///
/// Calls for keys of this core take no hop: a read from memory is as fast as the table. For all other keys, and for
/// all keys in a cluster, where they have copies on other nodes, the calls are those of a [`Handle`].
///
/// While tasks wait for each other, for timers or for sockets, the core serves clients and other cores. While a
/// task runs the core serves nothing else: a task that takes longer than some hundred microseconds must yield in
/// between ([`Local::yield_now`]). Sockets and channels that work under any executor work here, such as those of `smol`.
/// With the feature `glommio` a core that gets io_uring and locked memory is an executor of `glommio-ng` 0.12, whose
/// files and sockets a service may then use, too.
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

    /// The number of the core.
    #[must_use]
    pub fn core(&self) -> usize {
        self.shard_access.core()
    }

    /// Whether `key` belongs to this core.
    #[must_use]
    pub fn owns(&self, key: impl AsRef<[u8]>) -> bool {
        self.is_own(self.handle.token_of(key.as_ref()))
    }

    /// A handle to the same store, for calls about other cores or many keys.
    #[must_use]
    pub const fn handle(&self) -> &Handle {
        &self.handle
    }

    /// A future that ends when the engine is about to stop. The engine then waits some seconds for
    /// tasks that still run.
    #[must_use]
    pub fn stopping(&self) -> Stopping {
        self.shard_access.stopping()
    }

    /// Starts another task on this core: see [`Handle::spawn_on`].
    ///
    /// # Panics
    ///
    /// On the thread of a [`LocalCore`](crate::LocalCore), outside of its tasks and of its `block_on`.
    pub fn spawn<T: 'static>(&self, task: impl Future<Output = T> + 'static) -> JoinHandle<T> {
        let (sender, answer) = oneshot::async_channel();
        self.shard_access.spawn(report(task, sender));
        JoinHandle { answer }
    }

    /// Waits for this long, while the core does other work.
    ///
    /// # Panics
    ///
    /// As [`Local::spawn`].
    pub async fn sleep(&self, time: Duration) {
        executor::pause(time).await;
    }

    /// Lets the core serve others.
    ///
    /// # Panics
    ///
    /// As [`Local::spawn`].
    pub async fn yield_now(&self) {
        executor::yield_now().await;
    }

    /// Runs `work` at once with the shard of `key`: any number of operations, in one step. It returns before the
    /// writes are on disk: [`Local::sync`] waits for that. The core blocks while it reads a value that is only on
    /// disk. It waits for nobody, so it may come between the reads and the writes of a client's `MULTI` over several
    /// cores: [`Local::transaction`] does not.
    ///
    /// # Errors
    ///
    /// [`Error::WrongShard`] for a key of another core, [`Error::Replicated`] in a cluster; [`Error::Closed`] once
    /// the core has stopped.
    ///
    /// # Panics
    ///
    /// When `work` calls `with` again.
    pub fn with<T>(
        &self,
        key: impl AsRef<[u8]>,
        work: impl FnOnce(&mut Shard) -> T,
    ) -> Result<T, Error> {
        let token = self.handle.token_of(key.as_ref());
        if self.handle.is_replicated() {
            return Err(Error::Replicated);
        }
        if !self.is_own(token) {
            return Err(Error::WrongShard);
        }
        let done = self.run(token, |shard| shard.reading_now(work))?;
        Ok(done.expect("a call that reads at once waits for nothing").result)
    }

    /// Writes several keys of a shard at once, like [`Handle::transaction`]. It takes no hop if the keys belong to this
    /// core and the values that `work` reads are in memory. Otherwise `work` is run again through the core's mailbox.
    ///
    /// # Errors
    ///
    /// As [`Handle::transaction`].
    pub async fn transaction<T: Send + 'static, E: From<Error> + Send + 'static>(
        &self,
        key: impl AsRef<[u8]>,
        mut work: impl FnMut(&mut Shard) -> Result<T, E> + Send + 'static,
    ) -> Result<T, E> {
        let key = key.as_ref();
        let run = |shard: &mut Shard| Ok(closure::transaction(shard, key, &mut work));
        match self.try_own(Access::Any, key, run).await {
            Some(result) => result?,
            None => self.handle.transaction(key, work).await,
        }
    }

    /// Changes the value of a key in one step: see [`Handle::update`].
    ///
    /// # Errors
    ///
    /// As [`Handle::update`].
    pub async fn update<T: Send + 'static>(
        &self,
        key: impl AsRef<[u8]>,
        change: impl FnMut(Option<&[u8]>) -> (Option<Vec<u8>>, T) + Send + 'static,
    ) -> Result<T, Error> {
        self.update_with(key, closure::keeping_expiry(change)).await
    }

    /// Changes the value and the expiry of a key in one step: see [`Handle::update_with`].
    ///
    /// # Errors
    ///
    /// As [`Handle::update`].
    pub async fn update_with<T: Send + 'static>(
        &self,
        key: impl AsRef<[u8]>,
        mut change: impl FnMut(Current<'_>) -> (Update, T) + Send + 'static,
    ) -> Result<T, Error> {
        let update = move |shard: &mut Shard, key: &[u8]| closure::update(shard, key, &mut change);
        self.apply(Access::Write, key.as_ref(), update).await
    }

    /// Waits until all writes of this core are on disk.
    ///
    /// # Errors
    ///
    /// [`Error::NotDurable`] where a log has failed, and as [`Handle::get`].
    pub async fn sync(&self) -> Result<(), Error> {
        let hold_all = |shards: &mut gridkv_core::shards::Shards| {
            shards.iter_mut().for_each(Shard::hold_all);
        };
        self.handle.on_shards(self.core(), hold_all).await
    }

    /// The value of `key`: see [`Handle::get`].
    ///
    /// # Errors
    ///
    /// As [`Handle::get`].
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        let get = |shard: &mut Shard, key: &[u8]| Ok(shard.get(key)?.map(<[u8]>::to_vec));
        self.apply(Access::Read, key.as_ref(), get).await
    }

    /// The value of `key` with its version: see [`Handle::get_versioned`].
    ///
    /// # Errors
    ///
    /// As [`Handle::get`].
    pub async fn get_versioned(&self, key: impl AsRef<[u8]>) -> Result<Option<Versioned>, Error> {
        let get = |shard: &mut Shard, key: &[u8]| shard.get_versioned(key);
        self.apply(Access::Read, key.as_ref(), get).await
    }

    /// Sets `key` to a value that does not expire: see [`Handle::set`].
    ///
    /// # Errors
    ///
    /// As [`Handle::set`].
    pub async fn set(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<(), Error> {
        let (key, value) = (key.as_ref(), value.as_ref());
        if let Some(result) = self.try_own(Access::Write, key, |shard| shard.set(key, value)).await
        {
            return result;
        }
        self.handle.set(key, value).await
    }

    /// Sets `key` to a value under a condition, with an expiry: see [`Handle::set_with`].
    ///
    /// # Errors
    ///
    /// As [`Handle::set`].
    pub async fn set_with(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        options: SetOptions,
    ) -> Result<SetOutcome, Error> {
        let (key, value) = (key.as_ref(), value.as_ref());
        let set = |shard: &mut Shard| shard.set_with(key, value, &options);
        if let Some(result) = self.try_own(Access::Write, key, set).await {
            return result;
        }
        self.handle.set_with(key, value, options).await
    }

    /// Deletes `key`: see [`Handle::delete`].
    ///
    /// # Errors
    ///
    /// As [`Handle::delete`].
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        let delete = |shard: &mut Shard, key: &[u8]| shard.delete(key);
        self.apply(Access::Write, key.as_ref(), delete).await
    }

    /// Deletes `key` and returns its value: see [`Handle::take`].
    ///
    /// # Errors
    ///
    /// As [`Handle::set`].
    pub async fn take(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        let take = |shard: &mut Shard, key: &[u8]| shard.take(key);
        self.apply(Access::Write, key.as_ref(), take).await
    }

    /// Deletes `key` if its version is still the same: see [`Handle::compare_and_delete`].
    ///
    /// # Errors
    ///
    /// As [`Handle::set`].
    pub async fn compare_and_delete(
        &self,
        key: impl AsRef<[u8]>,
        version: Version,
    ) -> Result<bool, Error> {
        let delete = move |shard: &mut Shard, key: &[u8]| shard.compare_and_delete(key, version);
        self.apply(Access::Write, key.as_ref(), delete).await
    }

    /// Appends to the value of `key`: see [`Handle::append`].
    ///
    /// # Errors
    ///
    /// As [`Handle::set`].
    pub async fn append(
        &self,
        key: impl AsRef<[u8]>,
        suffix: impl AsRef<[u8]>,
    ) -> Result<usize, Error> {
        let (key, suffix) = (key.as_ref(), suffix.as_ref());
        if let Some(result) =
            self.try_own(Access::Write, key, |shard| shard.append(key, suffix)).await
        {
            return result;
        }
        self.handle.append(key, suffix).await
    }

    /// Whether `key` has a value: see [`Handle::exists`].
    ///
    /// # Errors
    ///
    /// As [`Handle::get`].
    pub async fn exists(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        let exists = |shard: &mut Shard, key: &[u8]| shard.exists(key);
        self.apply(Access::Read, key.as_ref(), exists).await
    }

    /// Adds `delta` to the integer under `key`: see [`Handle::increment`].
    ///
    /// # Errors
    ///
    /// As [`Handle::increment`].
    pub async fn increment(&self, key: impl AsRef<[u8]>, delta: i64) -> Result<i64, Error> {
        let add = move |shard: &mut Shard, key: &[u8]| shard.increment(key, delta);
        self.apply(Access::Write, key.as_ref(), add).await
    }

    /// Sets or removes the expiry of `key`: see [`Handle::expire`].
    ///
    /// # Errors
    ///
    /// As [`Handle::set`].
    pub async fn expire(&self, key: impl AsRef<[u8]>, expiry: Expiry) -> Result<bool, Error> {
        let expire = move |shard: &mut Shard, key: &[u8]| shard.expire(key, expiry);
        self.apply(Access::Write, key.as_ref(), expire).await
    }

    fn is_own(&self, token: Token) -> bool {
        self.handle.node().layout.core_of(token) == self.core()
    }

    /// Runs `work` here if possible, otherwise through the handle.
    async fn apply<T: Send + 'static>(
        &self,
        access: Access,
        key: &[u8],
        mut work: impl FnMut(&mut Shard, &[u8]) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        match self.try_own(access, key, |shard| work(shard, key)).await {
            Some(result) => result,
            None => self.handle.on_owner(access, key.to_vec(), work).await,
        }
    }

    /// Runs `work` with the shard of a key, and waits until the result may be told. Returns `None` where
    /// `work` has to wait for its turn or a disk, or the key does not belong to this core alone: nothing has changed
    /// then.
    async fn try_own<T>(
        &self,
        access: Access,
        key: &[u8],
        work: impl FnOnce(&mut Shard) -> Result<T, Error>,
    ) -> Option<Result<T, Error>> {
        let token = self.handle.token_of(key);
        if !self.is_own(token) || !self.shard_access.is_free(token, access) {
            return None;
        }
        match self.run(token, work).transpose()? {
            Ok(Done { result, hold: None }) => Some(result),
            Ok(Done { result, hold: Some(hold) }) => Some(self.wait_for(hold).await.and(result)),
            Err(error) => Some(Err(error)),
        }
    }

    fn run<T>(
        &self,
        token: Token,
        work: impl FnOnce(&mut Shard) -> T,
    ) -> Result<Option<Done<T>>, Error> {
        self.shard_access.with_shard(token, |shard| {
            shard.refresh_time();
            let done = shard.attempt(work);
            shard.forget_wait();
            done
        })
    }

    async fn wait_for(&self, hold: DurablePoint) -> Result<(), Error> {
        let held = self.handle.on_shards(self.core(), move |shards| shards.hold(hold)).await;
        // The work is done, whatever keeps the call from waiting for its log.
        held.map_err(|error| if error == Error::OnCore { Error::Interrupted } else { error })
    }
}

/// Runs a task, and sends its result or its panic to a [`JoinHandle`].
pub(crate) async fn report<T>(
    task: impl Future<Output = T>,
    sender: oneshot::Sender<Result<T, Error>>,
) {
    let result = AssertUnwindSafe(task).catch_unwind().await;
    // The receiver may have been dropped.
    let _ = sender.send(result.map_err(|panic| closure::panicked(&*panic, Outcome::Unknown)));
}

/// The result of a task on a core ([`Handle::spawn_on`]), as a future. The task goes on if this is
/// dropped.
#[derive(Debug)]
pub struct JoinHandle<T> {
    pub(crate) answer: oneshot::AsyncReceiver<Result<T, Error>>,
}

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, Error>;

    fn poll(
        mut self: Pin<&mut Self>,
        context: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Self::Output> {
        let answer = Pin::new(&mut self.answer).poll(context);
        answer.map(|result| result.unwrap_or(Err(Error::Interrupted)))
    }
}
