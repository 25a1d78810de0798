//! The embedded API: a store without sockets.
//!
//! A read is answered in the calling thread if it can be. Any other call is a closure that is posted to the core that owns the key. The answer comes back through
//! a one-shot channel, so the future works under any executor. If the future of a write is dropped,
//! the write may or may not take effect.

pub(crate) mod hashes;
pub(crate) mod once;
mod reads;
mod work;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use gridkv_cluster::replication::{Level, Level as Consistency};
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::{ShardRange, Token, Version};
use gridkv_core::commands::failure::Failure;
use gridkv_core::equivalent::{self, Equivalent, Words};
use gridkv_core::error::Error;
use gridkv_core::job::{Access, Copies, JobHeader, JobResult, once, repeatable, repeatable_about};
use gridkv_core::machine::{Core, OnEnd};
use gridkv_core::resp::Value;
use gridkv_core::shard::{Condition, Expiry, SetOptions, SetOutcome, Shard};
use gridkv_core::shards::Shards;
use gridkv_storage::{LogStats, Stats};

use crate::api::closure;
use crate::backup::snapshot::{self, SnapshotError, SnapshotInfo};
use crate::runtime::mailbox::{CallTarget, Message};
use crate::runtime::node::CONTROL_CORE;
use crate::runtime::node::Node;
use crate::runtime::spin;
use crate::runtime::state::CoreState;
use crate::runtime::tasks::check_yielding;

/// The key of a call, how it is used, and the bytes that the call holds.
pub(crate) struct KeyWork {
    pub(crate) access: Access,
    pub(crate) key: Vec<u8>,
    pub(crate) bytes: usize,
}

/// A handle to an open engine. Clones are cheap; all of them, on all threads, use the same engine.
///
/// A handle does not keep its [`Engine`](crate::Engine) open: once that is shut down or dropped, every call fails with
/// [`Error::Closed`].
#[derive(Clone)]
pub struct Handle {
    node: Arc<Node>,
    /// The handle serves a client's command, which runs to its end even while the node stops.
    outlasts_closing: bool,
    level: Level,
}

impl std::fmt::Debug for Handle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let cores = self.node.layout.core_count;
        f.debug_struct("Handle").field("cores", &cores).finish_non_exhaustive()
    }
}

impl Handle {
    pub(crate) fn new(node: &Arc<Node>) -> Self {
        Self { node: Arc::clone(node), outlasts_closing: false, level: Level::Quorum }
    }

    /// A handle for the commands of clients: a command that has begun is not refused in the middle
    /// when the node is told to stop.
    pub(crate) fn of_command(node: &Arc<Node>) -> Self {
        Self { node: Arc::clone(node), outlasts_closing: true, level: Level::Quorum }
    }

    /// A handle whose calls wait for as many replicas as `consistency` asks for, where keys have
    /// copies on other nodes. Calls that read, change and write are always
    /// [`Consistency::Linearizable`].
    #[must_use]
    pub fn with_consistency(&self, consistency: Consistency) -> Self {
        self.clone().at_level(consistency)
    }

    pub(crate) fn at_level(mut self, level: Level) -> Self {
        self.level = level;
        self
    }

    pub(crate) fn level(&self) -> Level {
        self.level
    }

    /// Sets `key` to a value that does not expire.
    ///
    /// # Errors
    ///
    /// [`Error::OutOfMemory`], [`Error::KeyTooLarge`], [`Error::ValueTooLarge`], and as
    /// [`Handle::get`]; with a store on disk also [`Error::DiskFull`], [`Error::LogFailed`] and
    /// [`Error::NotDurable`]. [`Error::outcome`] says whether the value may have been written.
    pub async fn set(&self, key: impl AsRef<[u8]>, value: impl Into<Vec<u8>>) -> Result<(), Error> {
        let value = value.into();
        let bytes = value.len();
        let set = move |shard: &mut Shard, key: &[u8]| shard.set(key, &value);
        let header = KeyWork { access: Access::Write, key: key.as_ref().to_vec(), bytes };
        self.with_owner(header, set, Copies::default()).await
    }

    /// Sets `key` to a value if the options' condition holds, with the options' expiry. The check
    /// and the write are one step.
    ///
    /// # Errors
    ///
    /// As [`Handle::set`].
    pub async fn set_with(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Vec<u8>>,
        options: SetOptions,
    ) -> Result<SetOutcome, Error> {
        let (key, value) = (key.as_ref().to_vec(), value.into());
        let bytes = value.len();
        let words = || equivalent::set(&key, &value, &options);
        let copies = Copies {
            stamp: Some(SetOutcome::stamp),
            ..self.as_command(words, equivalent::outcome)
        };
        let set = move |shard: &mut Shard, key: &[u8]| shard.set_with(key, &value, &options);
        self.with_owner(KeyWork { access: Access::Write, key, bytes }, set, copies).await
    }

    /// Writes `value` only if the key still has the value of `version`.
    ///
    /// # Errors
    ///
    /// As [`Handle::set`].
    pub async fn compare_and_set(
        &self,
        key: impl AsRef<[u8]>,
        version: Version,
        value: impl Into<Vec<u8>>,
    ) -> Result<SetOutcome, Error> {
        let condition = Condition::Version(version);
        self.set_with(
            key,
            value,
            SetOptions::default().with_condition(condition).with_expiry(Expiry::Keep),
        )
        .await
    }

    /// Deletes `key`. Returns whether it had a value.
    ///
    /// # Errors
    ///
    /// As [`Handle::get`]; with a store on disk also [`Error::DiskFull`] and [`Error::LogFailed`].
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        let delete = |shard: &mut Shard, key: &[u8]| shard.delete(key);
        let key = key.as_ref().to_vec();
        let copies = self.as_command(|| Some(equivalent::delete(&key)), equivalent::flag);
        self.with_owner(KeyWork { access: Access::Write, key, bytes: 0 }, delete, copies).await
    }

    /// The value of `key`, whose expiry is changed in the same step: for sessions that live as long as
    /// they are used.
    ///
    /// # Errors
    ///
    /// As [`Handle::set`].
    pub async fn get_and_expire(
        &self,
        key: impl AsRef<[u8]>,
        expiry: Expiry,
    ) -> Result<Option<Vec<u8>>, Error> {
        let touch = move |shard: &mut Shard, key: &[u8]| {
            let value = shard.get(key)?.map(<[u8]>::to_vec);
            if value.is_some() {
                shard.expire(key, expiry)?;
            }
            Ok(value)
        };
        let key = key.as_ref().to_vec();
        let words = || equivalent::get_and_expire(&key, expiry);
        let copies = self.as_command(words, equivalent::value);
        self.with_owner(KeyWork { access: Access::Write, key, bytes: 0 }, touch, copies).await
    }

    /// Deletes `key` and returns the value that it had. Of several callers at the same time, only one gets
    /// the value.
    ///
    /// # Errors
    ///
    /// As [`Handle::set`].
    pub async fn take(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        let take = |shard: &mut Shard, key: &[u8]| shard.take(key);
        let key = key.as_ref().to_vec();
        let copies = self.as_command(|| Some(equivalent::take(&key)), equivalent::value);
        self.with_owner(KeyWork { access: Access::Write, key, bytes: 0 }, take, copies).await
    }

    /// Deletes `key` if it still has the value of `version`. Returns whether it had.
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
        self.on_owner(Access::Write, key.as_ref().to_vec(), delete).await
    }

    /// Appends to the value of `key`, or sets it if there is none. Returns the new length in bytes.
    ///
    /// # Errors
    ///
    /// As [`Handle::set`].
    pub async fn append(
        &self,
        key: impl AsRef<[u8]>,
        suffix: impl Into<Vec<u8>>,
    ) -> Result<usize, Error> {
        let (key, suffix) = (key.as_ref().to_vec(), suffix.into());
        let bytes = suffix.len();
        let words = || Some(equivalent::append(&key, &suffix));
        let copies = self.as_command(words, equivalent::length);
        let append = move |shard: &mut Shard, key: &[u8]| shard.append(key, &suffix);
        self.with_owner(KeyWork { access: Access::Write, key, bytes }, append, copies).await
    }

    /// Adds `delta` to the decimal integer under `key`, which counts as 0 if the key has no value.
    /// Returns the sum.
    ///
    /// # Errors
    ///
    /// [`Error::NotAnInteger`], [`Error::Overflow`], and as [`Handle::set`].
    pub async fn increment(&self, key: impl AsRef<[u8]>, delta: i64) -> Result<i64, Error> {
        let add = move |shard: &mut Shard, key: &[u8]| shard.increment(key, delta);
        let key = key.as_ref().to_vec();
        let words = || Some(equivalent::increment(&key, delta));
        let copies = self.as_command(words, equivalent::integer);
        self.with_owner(KeyWork { access: Access::Write, key, bytes: 0 }, add, copies).await
    }

    /// Sets or removes the expiry of `key`. Returns whether the key has a value.
    ///
    /// # Errors
    ///
    /// As [`Handle::set`].
    pub async fn expire(&self, key: impl AsRef<[u8]>, expiry: Expiry) -> Result<bool, Error> {
        let expire = move |shard: &mut Shard, key: &[u8]| shard.expire(key, expiry);
        let key = key.as_ref().to_vec();
        let copies = self.as_command(|| equivalent::expire(&key, expiry), equivalent::flag);
        self.with_owner(KeyWork { access: Access::Write, key, bytes: 0 }, expire, copies).await
    }

    /// Like [`Handle::run_on_all`], for work on this node's own copies.
    pub(crate) async fn on_all_shards<T: Send + 'static>(
        &self,
        access: Access,
        work: impl Fn(&mut Shard) -> T + Clone + Send + 'static,
    ) -> Result<Vec<T>, Error> {
        let core_count = self.node.layout.core_count;
        let mut answers = Vec::with_capacity(core_count);
        for core in 0..core_count {
            let work = work.clone();
            let each = move |shards: &mut Shards| {
                shards.iter_mut().map(|shard| shard.reading_now(&work)).collect::<Vec<_>>()
            };
            answers.push(self.start_on_shards(core, access, each).await?);
        }
        let mut results = Vec::with_capacity(usize::from(self.node.layout.shard_count));
        for answer in answers {
            results.extend(answer.await.map_err(|_| Error::Interrupted)??);
        }
        Ok(results)
    }

    /// Waits until all writes of this node are on disk, also those that asked for less
    /// ([`SetOptions::durability`]).
    ///
    /// # Errors
    ///
    /// [`Error::NotDurable`] where a log has failed, and as [`Handle::get`].
    pub async fn sync(&self) -> Result<(), Error> {
        self.on_all_shards(Access::Local, Shard::hold_all).await.map(|_| ())
    }

    /// Counters and sizes, summed over all shards.
    ///
    /// # Errors
    ///
    /// As [`Handle::get`].
    pub async fn stats(&self) -> Result<Stats, Error> {
        let mut total = Stats::default();
        for stats in self.on_all_shards(Access::Local, |shard| shard.stats()).await? {
            total.add(&stats);
        }
        Ok(total)
    }

    /// Counters and sizes of the logs, summed over all shards; `None` for stores without a log.
    ///
    /// # Errors
    ///
    /// As [`Handle::get`].
    pub async fn log_stats(&self) -> Result<Option<LogStats>, Error> {
        let mut total = None;
        let all = self.on_all_shards(Access::Local, |shard| shard.log_stats()).await?;
        for stats in all.into_iter().flatten() {
            total.get_or_insert_with(LogStats::default).add(&stats);
        }
        Ok(total)
    }

    /// Takes a snapshot while the store serves; without a `name` it is named by the time. The
    /// snapshot holds all writes that were acknowledged before, and shares its files with the store
    /// for as long as both keep them. `gridkv restore` makes a data directory of it. If the future
    /// is dropped, the snapshot is taken all the same.
    ///
    /// # Errors
    ///
    /// [`SnapshotError`]; nothing of the snapshot is left.
    pub async fn snapshot(&self, name: Option<&str>) -> Result<SnapshotInfo, SnapshotError> {
        self.check_usable()?;
        snapshot::start(self, name, None)?.await.unwrap_or_else(|_| Err(Error::Interrupted.into()))
    }

    /// Removes all keys. Waits where a log has no room at the moment.
    ///
    /// # Errors
    ///
    /// As [`Handle::get`], [`Error::LogFailed`] and [`Error::NotDurable`]; other shards may have been
    /// cleared.
    pub async fn clear(&self) -> Result<(), Error> {
        if let Some(cluster) = self.node.cluster {
            return cluster.clear(self).await;
        }
        self.transact(0, Core::flush).await.map(drop).map_err(|failure| match failure {
            Failure::Store(error) => error,
            other => unreachable!("only a store refuses a flush: {other}"),
        })
    }

    /// Lets a core begin a transaction, and waits for its reply.
    pub(crate) async fn transact(
        &self,
        core: usize,
        begin: impl FnOnce(&mut Core, OnEnd) + Send + 'static,
    ) -> Result<Vec<u8>, Failure> {
        let (sender, reply) = oneshot::async_channel();
        // The receiver may have been dropped.
        let on_end = move |result| drop(sender.send(result));
        let call = move |state: &mut CoreState| begin(&mut state.core, Box::new(on_end));
        self.post(core, Message::Call(Box::new(call))).await?;
        reply.await.map_err(|_| Error::Interrupted)?
    }

    /// The number of shards. [`Handle::shard_of`] is always below it.
    #[must_use]
    pub fn shard_count(&self) -> u16 {
        self.node.layout.shard_count
    }

    /// The shard that owns `key`. One call of [`Handle::run_on`] can use several keys of the same
    /// shard.
    #[must_use]
    pub fn shard_of(&self, key: impl AsRef<[u8]>) -> u16 {
        ShardRange::owner(self.token_of(key.as_ref()), self.node.layout.shard_count).0
    }

    #[inline]
    pub(crate) fn token_of(&self, key: &[u8]) -> Token {
        self.node.token_keys.current().token(key)
    }

    /// Whether keys have copies on other nodes.
    #[inline]
    pub(crate) fn is_replicated(&self) -> bool {
        self.node.is_replicated()
    }

    /// The state of the cluster, as the control core knows it.
    pub(crate) async fn cluster_state(&self) -> Result<ClusterState, Error> {
        let cluster_state = self.on_core(CONTROL_CORE, |state: &mut CoreState| {
            state.core.replication.as_ref().and_then(|replication| replication.state().cloned())
        });
        cluster_state
            .await?
            .ok_or(Error::NotApplied { why: gridkv_cluster::replication::Why::NoCluster })
    }

    pub(crate) fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// Runs `work` with the shard of `key` on its core, and runs it again if it has to wait for a
    /// disk.
    pub(crate) async fn on_owner<T: Send + 'static>(
        &self,
        access: Access,
        key: Vec<u8>,
        work: impl FnMut(&mut Shard, &[u8]) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        self.with_owner(KeyWork { access, key, bytes: 0 }, work, Copies::default()).await
    }

    /// The call as a command for another node, in a cluster.
    fn as_command<T>(
        &self,
        words: impl FnOnce() -> Option<Words>,
        read: fn(Value) -> Option<T>,
    ) -> Copies<T> {
        let words = if self.is_replicated() { words() } else { None };
        Copies { stamp: None, equivalent: words.map(|words| Equivalent { words, read }) }
    }

    /// Like [`Handle::on_owner`], for work that carries `bytes` besides the key.
    async fn with_owner<T: Send + 'static>(
        &self,
        KeyWork { access, key, bytes }: KeyWork,
        mut work: impl FnMut(&mut Shard, &[u8]) -> Result<T, Error> + Send + 'static,
        copies: Copies<T>,
    ) -> Result<T, Error> {
        let token = self.token_of(&key);
        let header = JobHeader { access, key: key.clone(), level: self.level, bytes };
        let work = move |shards: &mut Shards| work(shards.of(token), &key);
        let (job, answer) = repeatable_about(header, Some(token), work, copies);
        let core = self.node.layout.core_of(token);
        self.post(core, Message::Job(job)).await?;
        // A read has changed nothing, however it ended.
        let is_read = access == Access::Read;
        let interrupted = |_| if is_read { self.stopped(core) } else { Error::Interrupted };
        self.wait_for(answer).await.map_err(interrupted)?
    }

    /// Runs `work` with the shards of a core, and runs it again if it has to wait for a disk. Before `work` fails
    /// with [`Error::Busy`] it changes nothing, or keeps track of its changes.
    pub(crate) async fn again_on<T: Send + 'static>(
        &self,
        core: usize,
        work: impl FnMut(&mut Shards) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let answer = self.start_again_on(core, work).await?;
        self.wait_for(answer).await.map_err(|_| Error::Interrupted)?
    }

    /// Posts such `work`; the receiver gets the result.
    pub(crate) async fn start_again_on<T: Send + 'static>(
        &self,
        core: usize,
        work: impl FnMut(&mut Shards) -> Result<T, Error> + Send + 'static,
    ) -> Result<oneshot::AsyncReceiver<Result<T, Error>>, Error> {
        let (job, answer) = repeatable(work);
        self.post(core, Message::Job(job)).await?;
        Ok(answer)
    }

    /// Runs `work` with the shards of a core, once. The result is returned when the writes of `work`
    /// are durable.
    pub(crate) async fn on_shards<T: Send + 'static>(
        &self,
        core: usize,
        work: impl FnOnce(&mut Shards) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let answer = self.start_on_shards(core, Access::Local, work).await?;
        self.wait_for(answer).await.map_err(|_| Error::Interrupted)?
    }

    /// Waits for an answer of a core: see [`patience`].
    pub(crate) fn wait_for<F: Future + Unpin>(&self, answer: F) -> impl Future<Output = F::Output> {
        spin::wait_for(self.node.config.idle, answer)
    }

    /// Like [`Handle::on_shards`], for work on any keys, which waits until none of them is claimed.
    async fn on_any_key<T: Send + 'static>(
        &self,
        core: usize,
        work: impl FnOnce(&mut Shards) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let answer = self.start_on_shards(core, Access::Any, work).await?;
        self.wait_for(answer).await.map_err(|_| Error::Interrupted)?
    }

    /// Posts `work` to a core; the receiver gets the result.
    async fn start_on_shards<T: Send + 'static>(
        &self,
        core: usize,
        access: Access,
        work: impl FnOnce(&mut Shards) -> T + Send + 'static,
    ) -> Result<JobResult<T>, Error> {
        let (job, answer) = once(access, work);
        self.post(core, Message::Job(job)).await?;
        Ok(answer)
    }

    /// Runs `work` on a core. It only looks at state outside the shards, and writes nothing to
    /// them.
    pub(crate) async fn on_core<C: CallTarget + ?Sized, T: Send + 'static>(
        &self,
        core: usize,
        work: impl FnOnce(&mut C) -> T + Send + 'static,
    ) -> Result<T, Error> {
        self.start_on_core(core, work).await?.await.map_err(|_| Error::Interrupted)
    }

    /// Posts `work` to a core; the receiver gets the result.
    async fn start_on_core<C: CallTarget + ?Sized, T: Send + 'static>(
        &self,
        core: usize,
        work: impl FnOnce(&mut C) -> T + Send + 'static,
    ) -> Result<oneshot::AsyncReceiver<T>, Error> {
        let (sender, receiver) = oneshot::async_channel();
        let call = move |target: &mut C| {
            // The receiver may have been dropped.
            let _ = sender.send(work(target));
        };
        self.post(core, C::message(Box::new(call))).await?;
        Ok(receiver)
    }

    /// Refuses a call that could never be answered.
    #[inline]
    fn check_usable(&self) -> Result<(), Error> {
        if !self.outlasts_closing && self.node.closed.load(Ordering::Acquire) {
            Err(Error::Closed)
        } else if !self.node.process.is_current() {
            Err(Error::Forked)
        } else if closure::is_running() {
            Err(Error::OnCore)
        } else {
            Ok(())
        }
    }

    pub(crate) async fn post(&self, core: usize, message: Message) -> Result<(), Error> {
        self.check_usable()?;
        check_yielding().await?;
        self.node.ports[core].post(message).await.map_err(|_| self.stopped(core))
    }

    /// The reason why a core does not answer.
    fn stopped(&self, core: usize) -> Error {
        if self.node.closed.load(Ordering::Acquire) {
            Error::Closed
        } else {
            Error::CoreStopped { core }
        }
    }

    /// Runs `work` on all cores at the same time.
    pub(crate) async fn on_all_cores<C: CallTarget + ?Sized, T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut C) -> T + Clone + Send + 'static,
    ) -> Result<Vec<T>, Error> {
        let core_count = self.node.layout.core_count;
        let mut answers = Vec::with_capacity(core_count);
        for core in 0..core_count {
            answers.push(self.start_on_core(core, work.clone()).await?);
        }
        let mut results = Vec::with_capacity(core_count);
        for answer in answers {
            results.push(answer.await.map_err(|_| Error::Interrupted)?);
        }
        Ok(results)
    }
}
