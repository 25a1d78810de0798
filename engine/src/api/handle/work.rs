//! The service's own work on the cores: closures and tasks that run where the data is.

use gridkv_core::error::Error;
use gridkv_core::job::{Access, Copies, JobHeader, repeatable_about};
use gridkv_core::shard::{Current, Shard, Update};
use gridkv_core::shards::Shards;

use super::Handle;
use crate::api::closure;
use crate::api::local::{JoinHandle, Local, report};
use crate::runtime::mailbox::Message;
use crate::runtime::state::CoreState;

impl Handle {
    /// Runs `work` on the core that owns `key`, with the key's shard: any number of operations at
    /// the cost of one hop. While it runs, the core does nothing else. After a panic in it ([`Error::Panicked`])
    /// its earlier writes stay, except those of an unfinished [`Shard::transaction`].
    ///
    /// `work` cannot be run again, so the core blocks while it reads a value that is only on disk.
    /// Use this call for values in memory, and the single calls for the rest. The result is
    /// returned when the writes of `work` are as durable as the node's writes are. If that fails
    /// the error is [`Error::NotDurable`], whatever `work` has returned.
    ///
    /// # Errors
    ///
    /// As [`Handle::get`].
    pub async fn run_on<T: Send + 'static>(
        &self,
        key: impl AsRef<[u8]>,
        work: impl FnOnce(&mut Shard) -> T + Send + 'static,
    ) -> Result<T, Error> {
        if self.is_replicated() {
            return Err(Error::Replicated);
        }
        let token = self.token_of(key.as_ref());
        let core = self.node.layout.core_of(token);
        let work = |shard: &mut Shard| closure::run(shard, work);
        self.on_any_key(core, move |shards| shards.of(token).reading_now(work)).await?
    }

    /// Replaces the value of `key` by the one that `change` returns, keeping its expiry; `None` deletes the key.
    /// Returns the second value that `change` returned. Reading, changing and writing are one step, also in a
    /// cluster, where the replicas agree on it ([`Consistency::Linearizable`](crate::Consistency::Linearizable)).
    ///
    /// `change` runs on the core. It is run again from its start when another write came first or a disk had to be
    /// read, so it must have no other effects. After a panic in it ([`Error::Panicked`]) the key is unchanged.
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
    ///
    /// # Errors
    ///
    /// As [`Handle::set`].
    pub async fn update<T: Send + 'static>(
        &self,
        key: impl AsRef<[u8]>,
        change: impl FnMut(Option<&[u8]>) -> (Option<Vec<u8>>, T) + Send + 'static,
    ) -> Result<T, Error> {
        self.update_with(key, closure::keeping_expiry(change)).await
    }

    /// Like [`Handle::update`], but `change` gets the time, and sets the expiry. The example `rate_limit` is a token
    /// bucket that works the same on one node and in a cluster.
    ///
    /// # Errors
    ///
    /// As [`Handle::set`].
    pub async fn update_with<T: Send + 'static>(
        &self,
        key: impl AsRef<[u8]>,
        mut change: impl FnMut(Current<'_>) -> (Update, T) + Send + 'static,
    ) -> Result<T, Error> {
        let update = move |shard: &mut Shard, key: &[u8]| closure::update(shard, key, &mut change);
        self.on_owner(Access::Write, key.as_ref().to_vec(), update).await
    }

    /// Runs `work` on the core that owns `key`, with the key's shard, and writes all its changes at once: see
    /// [`Shard::transaction`]. Unlike [`Handle::run_on`] it never blocks the core: where a value has to be read from
    /// disk first, `work` is run again from its start once the value is there. So `work` must change nothing but the
    /// shard.
    ///
    /// All its keys must have the hash tag of `key`: the same part in braces, such as `{alice}:visits` and
    /// `{alice}:seen`. Others fail with [`Error::WrongTag`], however many shards there are.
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
    /// # Errors
    ///
    /// The errors of `work` and of [`Shard::transaction`], after which nothing was written; [`Error::Replicated`] in a
    /// cluster, and as [`Handle::set`].
    pub async fn transaction<T: Send + 'static, E: From<Error> + Send + 'static>(
        &self,
        key: impl AsRef<[u8]>,
        mut work: impl FnMut(&mut Shard) -> Result<T, E> + Send + 'static,
    ) -> Result<T, E> {
        if self.is_replicated() {
            return Err(Error::Replicated.into());
        }
        let token = self.token_of(key.as_ref());
        let core = self.node.layout.core_of(token);
        let key = key.as_ref().to_vec();
        let work =
            move |shards: &mut Shards| Ok(closure::transaction(shards.of(token), &key, &mut work));
        let (job, answer) =
            repeatable_about(JobHeader::ANYTHING, Some(token), work, Copies::default());
        self.post(core, Message::Job(job)).await?;
        self.wait_for(answer).await.map_err(|_| Error::Interrupted)??
    }

    /// Starts a task on the core that owns `key`, where it uses the keys of that core without a hop: see [`Local`].
    /// The future is made on the core, and need not be `Send`. The returned [`JoinHandle`] waits for
    /// the task's result; the task goes on if it is dropped. A panic ends the task, and not the core.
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
    /// [`Error::Closed`], [`Error::CoreStopped`]. The returned future fails with [`Error::Panicked`], or
    /// with [`Error::Interrupted`] when the core stops before the task has ended.
    pub async fn spawn_on<T: Send + 'static, F: Future<Output = T> + 'static>(
        &self,
        key: impl AsRef<[u8]>,
        task: impl FnOnce(Local) -> F + Send + 'static,
    ) -> Result<JoinHandle<T>, Error> {
        let core = self.node.layout.core_of(self.token_of(key.as_ref()));
        let (sender, answer) = oneshot::async_channel();
        // The task's calls are not refused while the engine stops.
        let handle = Self { outlasts_closing: true, ..self.clone() };
        let start = move |state: &mut CoreState| {
            let local = Local::new(handle, state.shard_access());
            state.tasks.spawn_service(report(async { task(local).await }, sender));
        };
        self.post(core, Message::Call(Box::new(start))).await?;
        Ok(JoinHandle { answer })
    }

    /// Runs `work` on every core, once for each of its shards, all cores at the same time. Results
    /// are in the order of the shards. As with [`Handle::run_on`], a core blocks while it reads
    /// values from disk.
    ///
    /// # Errors
    ///
    /// As [`Handle::get`]; other cores may have run it all the same.
    pub async fn run_on_all<T: Send + 'static>(
        &self,
        work: impl Fn(&mut Shard) -> T + Clone + Send + 'static,
    ) -> Result<Vec<T>, Error> {
        if self.is_replicated() {
            return Err(Error::Replicated);
        }
        self.on_all_shards(Access::Any, move |shard| closure::run(shard, &work))
            .await?
            .into_iter()
            .collect()
    }
}
