//! Application closures and tasks that run on the core that owns the data.

use gridkv_cluster::Token;
use gridkv_core::commands::embedded::{Current, Update};
use gridkv_core::error::Error;
use gridkv_core::exec::job::{Access, once_loaded};
use gridkv_core::shard::View;

use super::Handle;
use crate::api::local::{JoinHandle, Local, run_and_report};
use crate::api::operations::shard::Shard;
use crate::runtime::closure::{self, Guarded};
use crate::runtime::mailbox::Message;
use crate::runtime::state::CoreState;

impl Handle {
    /// Runs `work` once with the shard of `keys`, on the core that owns it, so any number of operations
    /// cost one cross-thread hop. The core first loads those keys from disk and waits for running
    /// transactions. It then does nothing else until `work` has returned. If `work` panics
    /// ([`Error::Panicked`]), its earlier writes are kept, except those of an unfinished
    /// [`Shard::transaction`].
    ///
    /// `work` may use other keys of the shard. The core blocks while it reads one of those from disk, or a
    /// page of a large collection. The result is returned once the writes of `work` have the node's default
    /// durability. If that fails, the error is [`Error::NotDurable`] regardless of the result of `work`.
    ///
    /// # Errors
    ///
    /// [`Error::WrongShard`] unless the keys share a shard, as those with one hash tag do.
    /// [`Error::InvalidArgument`] if there is no key, [`Error::Replicated`] in a cluster, and the errors of
    /// [`Handle::get`].
    #[doc = cancel_safety!(write)]
    pub async fn run_on<T: Send + 'static>(
        &self,
        keys: impl IntoIterator<Item: AsRef<[u8]>>,
        work: impl FnOnce(&mut Shard) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let keys: Vec<_> = keys.into_iter().map(|key| key.as_ref().to_vec()).collect();
        let token = self.closure_token(keys.first())?;
        self.await_enqueued().await?;
        let work = Guarded::new(work);
        let work = |view: &mut View| closure::run(view, |it| work.into_inner()(Shard::of(it)));
        let (job, receiver) = once_loaded((token, keys), work);
        self.caller.post(self.node().layout.core_of(token), Message::Job(job)).await?;
        self.caller.wait_for(receiver).await??.map(Guarded::into_inner)
    }

    /// Returns the token that selects the shard of a closure with this first key.
    pub(crate) fn closure_token(&self, key: Option<impl AsRef<[u8]>>) -> Result<Token, Error> {
        if self.is_replicated() {
            return Err(Error::Replicated);
        }
        let key = key.ok_or(Error::InvalidArgument("a closure needs a key to select its shard"))?;
        Ok(self.token_of(key.as_ref()))
    }

    /// Atomically replaces the value of `key` with the one that `change` returns, keeping its
    /// expiry. `None` deletes the key. Returns the second value returned by `change`. In a cluster
    /// the update goes through consensus
    /// ([`Consistency::Linearizable`](crate::Consistency::Linearizable)).
    ///
    /// `change` runs on the core, once the value is in memory, and always to its end. It is called again
    /// if its write meets a conflict or has to wait, so it must have no side effects. If it panics ([`Error::Panicked`]), the key is unchanged.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
    /// # let store = engine.handle();
    /// # futures_lite::future::block_on(async {
    /// let highest = store.update("highest", |value| {
    ///     let highest = value.map_or(0, |value| value[0]).max(7);
    ///     (Some(vec![highest]), highest)
    /// });
    /// assert_eq!(highest.await?, 7);
    /// # Ok::<(), gridkv::Error>(())
    /// # })?;
    /// # engine.shutdown()?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc = cancel_safety!(write)]
    pub async fn update<T: Send + 'static>(
        &self,
        key: impl AsRef<[u8]>,
        change: impl Fn(Option<&[u8]>) -> (Option<Vec<u8>>, T) + Send + 'static,
    ) -> Result<T, Error> {
        self.update_with(key, closure::keep_expiry(change)).await
    }

    /// Like [`Handle::update`], but `change` also receives the current time and sets the expiry.
    /// The `rate_limit` example uses it for a token bucket that works on a single node and in a
    /// cluster.
    #[doc = cancel_safety!(write)]
    pub async fn update_with<T: Send + 'static>(
        &self,
        key: impl AsRef<[u8]>,
        change: impl Fn(Current<'_>) -> (Update, T) + Send + 'static,
    ) -> Result<T, Error> {
        let update = closure::update(change);
        self.on_owner(Access::Write, key.as_ref().to_vec(), update).await.map(Guarded::into_inner)
    }

    /// Spawns a task on the core that owns `key`, where it accesses that core's keys without a
    /// cross-thread hop. See [`Local`]. The future is created on the core and need not be `Send`.
    /// Await the returned [`JoinHandle`] for the result; dropping it detaches the task. A panic
    /// ends the task but not the core.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
    /// # let store = engine.handle();
    /// # futures_lite::future::block_on(async {
    /// let task = store.spawn_on("visits", |local| async move {
    ///     for _ in 0..1_000 {
    ///         local.increment("visits", 1).await?;
    ///     }
    ///     local.get("visits").await
    /// });
    /// assert_eq!(task.await?.await??.as_deref(), Some(&b"1000"[..]));
    /// # Ok::<(), gridkv::Error>(())
    /// # })?;
    /// # engine.shutdown()?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::Closed`], [`Error::CoreStopped`]. The returned future fails with
    /// [`Error::Panicked`], or with [`Error::Interrupted`] if the core stops before the task
    /// completes.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: the task may start, and is then detached.
    pub async fn spawn_on<T: Send + 'static, F: Future<Output = T> + 'static>(
        &self,
        key: impl AsRef<[u8]>,
        task: impl FnOnce(Local) -> F + Send + 'static,
    ) -> Result<JoinHandle<T>, Error> {
        self.await_enqueued().await?;
        let core = self.node().layout.core_of(self.token_of(key.as_ref()));
        let (sender, receiver) = oneshot::async_channel();
        // The task's calls keep working while the engine shuts down.
        let handle = Self { caller: Self::for_command(self.node()).caller, ..self.clone() };
        let start = move |state: &mut CoreState| {
            let local = Local::new(handle, state.shard_access());
            state.tasks.spawn_service(run_and_report(async { task(local).await }, sender));
        };
        self.caller.post(core, Message::Call(Box::new(start))).await?;
        Ok(JoinHandle { receiver })
    }

    /// Runs `work` once for each shard, on all cores in parallel. Returns the results in shard
    /// order. A core blocks while it reads values from disk.
    ///
    /// # Errors
    ///
    /// [`Error::Replicated`] in a cluster, and the errors of [`Handle::get`]. `work` may still have
    /// run on other cores.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: `work` may run on some of the shards.
    pub async fn run_on_all<T: Send + 'static>(
        &self,
        work: impl Fn(&mut Shard) -> T + Clone + Send + 'static,
    ) -> Result<Vec<T>, Error> {
        if self.is_replicated() {
            return Err(Error::Replicated);
        }
        self.await_enqueued().await?;
        let work = Guarded::new(work);
        let work = move |view: &mut View| closure::run(view, |it| work.get()(Shard::of(it)));
        let results = self.on_all_shards(Access::Any, work).await?;
        results.into_iter().map(|it| it.map(Guarded::into_inner)).collect()
    }
}
