//! Application closures and tasks that run on the core that owns the data.

use gridkv_cluster::quorum::Level;
use gridkv_core::commands::embedded::{Current, Update};
use gridkv_core::error::Error;
use gridkv_core::exec::job::{Access, JobHeader, ReplicationHooks, retryable_with_key};
use gridkv_core::shard::{Shards, View};

use super::Handle;
use crate::api::local::{JoinHandle, Local, run_and_report};
use crate::api::operations::shard::Shard;
use crate::runtime::closure::{self, Guarded};
use crate::runtime::mailbox::Message;
use crate::runtime::state::CoreState;

impl Handle {
    /// Runs `work` with the shard of `key` on the core that owns it, so any number of operations
    /// cost one cross-thread hop. The core does nothing else while `work` runs. If `work` panics
    /// ([`Error::Panicked`]), its earlier writes are kept, except those of an unfinished
    /// [`Shard::transaction`].
    ///
    /// `work` cannot be rerun, so the core blocks while it reads a value that is only on disk. Use
    /// this method for values in memory, and the single-key calls otherwise. The result is returned
    /// once the writes of `work` have the node's default durability. If that fails, the error is
    /// [`Error::NotDurable`] regardless of the result of `work`.
    ///
    /// # Errors
    ///
    /// [`Error::Replicated`] in a cluster, and the errors of [`Handle::get`].
    #[doc = cancel_safety!(write)]
    pub async fn run_on<T: Send + 'static>(
        &self,
        key: impl AsRef<[u8]>,
        work: impl FnOnce(&mut Shard) -> T + Send + 'static,
    ) -> Result<T, Error> {
        if self.is_replicated() {
            return Err(Error::Replicated);
        }
        let token = self.token_of(key.as_ref());
        let core = self.node().layout.core_of(token);
        self.await_enqueued().await?;
        let work = Guarded::new(work);
        let work = |view: &mut View| closure::run(view, |it| work.into_inner()(Shard::of(it)));
        let work = move |shards: &mut Shards| shards.by_token(token).with_blocking_reads(work);
        // The closure may access any key, so it waits until none is locked.
        let receiver = self.caller.post_to_shards(core, Access::Any, work).await?;
        self.caller.wait_for(receiver).await??.map(Guarded::into_inner)
    }

    /// Atomically replaces the value of `key` with the one that `change` returns, keeping its
    /// expiry. `None` deletes the key. Returns the second value returned by `change`. In a cluster
    /// the update goes through consensus
    /// ([`Consistency::Linearizable`](crate::Consistency::Linearizable)).
    ///
    /// `change` runs on the core. It is rerun after a conflicting write or a disk read, so it must
    /// have no side effects. If it panics ([`Error::Panicked`]), the key is unchanged.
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

    /// Runs `work` on the core that owns `key`, and commits all its writes atomically, or none if it
    /// fails. It is serializable, and never blocks the core.
    ///
    /// On a standalone engine, `work` may use any keys. It is fastest if all are in the shard of
    /// `key`, which holds for those with the same hash tag (the part in braces), such as
    /// `{alice}:visits` and `{alice}:seen`. A cluster requires that, and fails other keys with
    /// [`Error::WrongTag`].
    ///
    /// `work` may run several times, so it must have no side effects outside the shard. An attempt
    /// that needs the disk or another core, or meets a conflict, is ended by unwinding from within a
    /// call on the shard; no panic is reported. A later attempt is suspended there instead. `work`
    /// must therefore hold no lock of the application, and no borrow or scope of a thread-local
    /// variable, across such a call.
    ///
    /// In a cluster the transaction is linearizable, and takes one round trip on the leader of the
    /// tag's slot. Any other node runs `work` on records from the leader, which costs a request for
    /// each key, or for each [`Shard::get_many`], and one to commit. The versions that `work` sees
    /// for its own writes are provisional.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
    /// # let store = engine.handle();
    /// # futures_lite::future::block_on(async {
    /// store.set("{bank}:alice", "100").await?;
    /// let pay = store.transaction("{bank}", |shard| {
    ///     if shard.increment(b"{bank}:alice", -30)? < 0 {
    ///         return Err("insufficient funds".into());
    ///     }
    ///     shard.increment(b"{bank}:bob", 30)?;
    ///     Ok::<_, Box<dyn std::error::Error + Send + Sync>>(())
    /// });
    /// pay.await?;
    /// assert_eq!(store.get("{bank}:bob").await?.as_deref(), Some(&b"30"[..]));
    /// # Ok::<(), Box<dyn std::error::Error + Send + Sync>>(())
    /// # }).map_err(|error| error.to_string())?;
    /// # engine.shutdown()?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// A closure that consumes its input would find it empty in the next attempt, and does not
    /// compile:
    ///
    /// ```compile_fail,E0596
    /// fn count(store: &gridkv::Handle, mut keys: Vec<String>) {
    ///     let _ = store.transaction("first", move |shard| {
    ///         for key in keys.drain(..) {
    ///             shard.increment(key.as_bytes(), 1)?;
    ///         }
    ///         Ok::<_, gridkv::Error>(())
    ///     });
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// The errors of `work` and of [`Shard::transaction`], in which case nothing was written,
    /// and the errors of [`Handle::set`].
    #[doc = cancel_safety!(write)]
    pub async fn transaction<T: Send + 'static, E: From<Error> + Send + 'static>(
        &self,
        key: impl AsRef<[u8]>,
        work: impl Fn(&mut Shard) -> Result<T, E> + Send + 'static,
    ) -> Result<T, E> {
        self.await_enqueued().await?;
        let mut work = Guarded::new(work);
        if self.is_replicated() {
            let work = move |view: &mut View, key: &[u8]| {
                Ok(closure::transaction(view, Some(key), |it| work.get_mut()(Shard::of(it))))
            };
            let handle = self.with_consistency(Level::Linearizable);
            let result = handle.on_owner(Access::Write, key.as_ref().to_vec(), work).await?;
            return closure::release(result);
        }
        let token = self.token_of(key.as_ref());
        let core = self.node().layout.core_of(token);
        let header = JobHeader { key: key.as_ref().to_vec(), ..JobHeader::ANY_KEY };
        let work = move |view: &mut View| {
            Ok(closure::transaction(view, None, |it| work.get_mut()(Shard::of(it))))
        };
        let hooks = ReplicationHooks::default();
        let (job, receiver) = retryable_with_key(header, token, work, hooks);
        self.caller.post(core, Message::Job(job)).await?;
        closure::release(self.caller.wait_for(receiver).await??)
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
    /// order. As with [`Handle::run_on`], a core blocks while it reads values from disk.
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
