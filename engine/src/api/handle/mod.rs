//! The embedded API: in-process access to the store.
//!
//! A read is served on the calling thread if possible. Any other call is a closure posted to the
//! core that owns the key. The result returns through a one-shot channel, so the future works with
//! any executor. If the future of a write is dropped, the write may or may not take effect.

mod barrier;
pub(crate) mod collections;
pub(crate) mod enqueue;
pub(crate) mod hashes;
pub(crate) mod once;
mod reads;
mod work;

use std::sync::{Arc, OnceLock};

use gridkv_cluster::quorum::{Level, Level as Consistency};
use gridkv_cluster::{ShardRange, Token, Version};
use gridkv_core::error::Error;
use gridkv_core::exec::equivalent;
use gridkv_core::exec::equivalent::{EquivalentCommand, OwnedArgs};
use gridkv_core::exec::job::{
    Access, Completion, Job, JobHeader, ReplicationHooks, with_completion,
};
use gridkv_core::machine::{Core, ReplyCallback};
use gridkv_core::resp::Value;
use gridkv_core::resp::failure::Failure;
use gridkv_core::shard::{Condition, Expiry, SetOptions, SetOutcome, Shards};
use gridkv_storage::{LogStats, Stats};

use crate::Shard;
use crate::backup::snapshot::{self, SnapshotError, SnapshotInfo};
use crate::runtime::caller::Caller;
use crate::runtime::mailbox::Message;
use crate::runtime::node::{CONTROL_CORE, Node};
use crate::runtime::state::CoreState;

/// A single-key call, as seen by the core's scheduler.
struct KeyRequest {
    access: Access,
    key: Vec<u8>,
    /// The size of the payload that the call holds in addition to its key.
    payload_bytes: usize,
}

impl KeyRequest {
    fn write(key: Vec<u8>, payload_bytes: usize) -> Self {
        Self { access: Access::Write, key, payload_bytes }
    }
}

/// A handle to an open engine. Cloning is cheap, and all clones on all threads use the same engine.
///
/// A handle does not keep its [`Engine`](crate::Engine) open. Once the engine is shut down or
/// dropped, every call fails with [`Error::Closed`].
///
/// # Errors
///
/// Unless a method says otherwise, reads fail like [`Handle::get`] and writes like [`Handle::set`].
#[derive(Clone)]
pub struct Handle {
    caller: Caller,
    level: Level,
    /// Shared by all clones, and allocated for the first enqueued write.
    pending: Arc<OnceLock<Arc<enqueue::PendingWrites>>>,
}

impl std::fmt::Debug for Handle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let cores = self.node().layout.core_count;
        f.debug_struct("Handle").field("cores", &cores).finish_non_exhaustive()
    }
}

impl Handle {
    pub(crate) fn new(caller: Caller) -> Self {
        Self { caller, level: Level::Quorum, pending: Arc::default() }
    }

    /// Creates a handle for client commands. A command that has started is not interrupted when the
    /// node begins to shut down.
    pub(crate) fn for_command(node: &Arc<Node>) -> Self {
        Self::new(Caller::surviving_shutdown(node))
    }

    /// Returns a handle that uses this consistency level in a cluster. Read-modify-write calls are
    /// always [`Consistency::Linearizable`].
    #[must_use]
    pub fn with_consistency(&self, consistency: Consistency) -> Self {
        self.clone().with_level(consistency)
    }

    pub(crate) fn with_level(mut self, level: Level) -> Self {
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
    /// [`Error::OutOfMemory`], [`Error::KeyTooLarge`], [`Error::ValueTooLarge`], and the errors of
    /// [`Handle::get`]. With on-disk storage, also [`Error::DiskFull`], [`Error::LogFailed`] and
    /// [`Error::NotDurable`]. Use [`Error::outcome`] to find out if the value may have been
    /// written.
    pub async fn set(&self, key: impl AsRef<[u8]>, value: impl Into<Vec<u8>>) -> Result<(), Error> {
        let value = value.into();
        let request = KeyRequest::write(key.as_ref().to_vec(), value.len());
        let set = move |shard: &mut Shard, key: &[u8]| shard.set(key, &value);
        self.on_owner_with(request, set, ReplicationHooks::default()).await
    }

    /// Sets `key` to a value with the expiry in `options`, if the condition in `options` holds. The
    /// check and the write are atomic.
    pub async fn set_with(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Vec<u8>>,
        options: SetOptions,
    ) -> Result<SetOutcome, Error> {
        let (key, value) = (key.as_ref().to_vec(), value.into());
        let bytes = value.len();
        let hooks = self.set_hooks(&key, &value, &options);
        let set = move |shard: &mut Shard, key: &[u8]| shard.set_with(key, &value, &options);
        self.on_owner_with(KeyRequest::write(key, bytes), set, hooks).await
    }

    /// Writes `value` only if the key's current version is `version`. Keeps the key's expiry.
    pub async fn compare_and_set(
        &self,
        key: impl AsRef<[u8]>,
        version: Version,
        value: impl Into<Vec<u8>>,
    ) -> Result<SetOutcome, Error> {
        let condition = Condition::Version(version);
        let options = SetOptions::default().with_condition(condition).with_expiry(Expiry::Keep);
        self.set_with(key, value, options).await
    }

    /// Deletes `key`. Returns true if it existed.
    ///
    /// # Errors
    ///
    /// As [`Handle::get`]. With on-disk storage, also [`Error::DiskFull`] and [`Error::LogFailed`].
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        let key = key.as_ref().to_vec();
        let hooks = self.forwarding_hooks(|| Some(equivalent::delete(&key)), equivalent::to_bool);
        self.on_owner_with(KeyRequest::write(key, 0), Shard::delete, hooks).await
    }

    /// Atomically returns the value of `key` and sets its expiry, for example to implement sliding
    /// session expiry.
    pub async fn get_and_expire(
        &self,
        key: impl AsRef<[u8]>,
        expiry: Expiry,
    ) -> Result<Option<Vec<u8>>, Error> {
        let get_and_expire = move |shard: &mut Shard, key: &[u8]| {
            let value = shard.get(key)?.map(<[u8]>::to_vec);
            if value.is_some() {
                shard.expire(key, expiry)?;
            }
            Ok(value)
        };
        let key = key.as_ref().to_vec();
        let args = || equivalent::get_and_expire(&key, expiry);
        let hooks = self.forwarding_hooks(args, equivalent::to_value);
        self.on_owner_with(KeyRequest::write(key, 0), get_and_expire, hooks).await
    }

    /// Atomically deletes `key` and returns its value. Of several concurrent callers, only one gets
    /// the value.
    pub async fn take(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        let key = key.as_ref().to_vec();
        let hooks = self.forwarding_hooks(|| Some(equivalent::take(&key)), equivalent::to_value);
        self.on_owner_with(KeyRequest::write(key, 0), Shard::take, hooks).await
    }

    /// Deletes `key` only if its current version is `version`. Returns true if it was deleted.
    pub async fn compare_and_delete(
        &self,
        key: impl AsRef<[u8]>,
        version: Version,
    ) -> Result<bool, Error> {
        let delete = move |shard: &mut Shard, key: &[u8]| shard.compare_and_delete(key, version);
        self.on_owner(Access::Write, key.as_ref().to_vec(), delete).await
    }

    /// Appends to the value of `key`, creating the key if it does not exist. Returns the new length
    /// in bytes.
    pub async fn append(
        &self,
        key: impl AsRef<[u8]>,
        suffix: impl Into<Vec<u8>>,
    ) -> Result<usize, Error> {
        let (key, suffix) = (key.as_ref().to_vec(), suffix.into());
        let bytes = suffix.len();
        let args = || Some(equivalent::append(&key, &suffix));
        let hooks = self.forwarding_hooks(args, equivalent::to_len);
        let append = move |shard: &mut Shard, key: &[u8]| shard.append(key, &suffix);
        self.on_owner_with(KeyRequest::write(key, bytes), append, hooks).await
    }

    /// Adds `delta` to the decimal integer stored at `key` and returns the new value. A missing key
    /// counts as 0.
    ///
    /// # Errors
    ///
    /// [`Error::NotAnInteger`], [`Error::Overflow`], and the errors of [`Handle::set`].
    pub async fn increment(&self, key: impl AsRef<[u8]>, delta: i64) -> Result<i64, Error> {
        let add = move |shard: &mut Shard, key: &[u8]| shard.increment(key, delta);
        let key = key.as_ref().to_vec();
        let args = || Some(equivalent::increment(&key, delta));
        let hooks = self.forwarding_hooks(args, equivalent::to_integer);
        self.on_owner_with(KeyRequest::write(key, 0), add, hooks).await
    }

    /// Sets or removes the expiry of `key`. Returns true if the key exists.
    pub async fn expire(&self, key: impl AsRef<[u8]>, expiry: Expiry) -> Result<bool, Error> {
        let expire = move |shard: &mut Shard, key: &[u8]| shard.expire(key, expiry);
        let key = key.as_ref().to_vec();
        let hooks = self.forwarding_hooks(|| equivalent::expire(&key, expiry), equivalent::to_bool);
        self.on_owner_with(KeyRequest::write(key, 0), expire, hooks).await
    }

    /// Like [`Handle::run_on_all`], but also allowed in a cluster, where it sees only the local
    /// replicas.
    pub(crate) async fn on_all_shards<T: Send + 'static>(
        &self,
        access: Access,
        work: impl Fn(&mut Shard) -> T + Clone + Send + 'static,
    ) -> Result<Vec<T>, Error> {
        let core_count = self.node().layout.core_count;
        let mut receivers = Vec::with_capacity(core_count);
        for core in 0..core_count {
            let work = work.clone();
            let run_on_each = move |shards: &mut Shards| {
                shards.views().map(|shard| shard.with_blocking_reads(&work)).collect::<Vec<_>>()
            };
            receivers.push(self.caller.post_to_shards(core, access, run_on_each).await?);
        }
        let mut results = Vec::with_capacity(usize::from(self.node().layout.shard_count));
        for receiver in receivers {
            results.extend(receiver.await.map_err(|_| Error::Interrupted)??);
        }
        Ok(results)
    }

    /// Waits until all writes of this node are on disk, including those made with a weaker
    /// [`SetOptions::durability`]. It first waits for the earlier [enqueued](Handle::enqueue_set)
    /// writes of this handle and its clones.
    ///
    /// # Errors
    ///
    /// [`Error::NotDurable`] if a write-ahead log has failed, and the errors of [`Handle::get`].
    /// Otherwise, the first error of an enqueued write whose ticket was dropped unread since the
    /// previous call. The other writes are on disk in that case.
    pub async fn sync(&self) -> Result<(), Error> {
        self.await_enqueued().await?;
        self.on_all_shards(Access::Local, |shard| shard.store().sync_and_hold()).await?;
        self.take_enqueued_error()
    }

    /// Returns storage counters and sizes, summed over all shards.
    pub async fn stats(&self) -> Result<Stats, Error> {
        let mut total = Stats::default();
        for stats in self.on_all_shards(Access::Local, |shard| shard.stats()).await? {
            total.add(&stats);
        }
        Ok(total)
    }

    /// Returns write-ahead log counters and sizes, summed over all shards, or `None` if the backend
    /// has no log.
    pub async fn log_stats(&self) -> Result<Option<LogStats>, Error> {
        let mut total = None;
        let all =
            self.on_all_shards(Access::Local, |shard| shard.store().shard.log_stats()).await?;
        for stats in all.into_iter().flatten() {
            total.get_or_insert_with(LogStats::default).add(&stats);
        }
        Ok(total)
    }

    /// Takes an online snapshot. Without a `name`, it is named after the current time.
    ///
    /// The snapshot contains all writes acknowledged before the call, and shares its files with the
    /// store for as long as both keep them. `gridkv restore` turns it into a data directory.
    /// Dropping the future does not cancel the snapshot.
    ///
    /// # Errors
    ///
    /// Returns a [`SnapshotError`]. No partial snapshot is left behind.
    pub async fn snapshot(&self, name: Option<&str>) -> Result<SnapshotInfo, SnapshotError> {
        self.caller.check_usable()?;
        self.await_enqueued().await?;
        snapshot::start(&self.caller, name, None)?
            .await
            .unwrap_or_else(|_| Err(Error::Interrupted.into()))
    }

    /// Removes all keys. Waits if a write-ahead log is temporarily out of space.
    ///
    /// # Errors
    ///
    /// As [`Handle::get`], plus [`Error::LogFailed`] and [`Error::NotDurable`]. Some shards may
    /// have been cleared.
    pub async fn clear(&self) -> Result<(), Error> {
        self.await_enqueued().await?;
        if let Some(cluster) = self.cluster() {
            return cluster.clear(self).await;
        }
        match self.transact(CONTROL_CORE, Core::flush_all).await {
            Ok(_) => Ok(()),
            Err(Failure::Store(error)) => Err(error),
            Err(other) => unreachable!("a flush fails only with a storage error: {other}"),
        }
    }

    /// Starts a transaction on a core and waits for its reply.
    pub(crate) async fn transact(
        &self,
        core: usize,
        begin: impl FnOnce(&mut Core, ReplyCallback) + Send + 'static,
    ) -> Result<Vec<u8>, Failure> {
        let (sender, reply) = oneshot::async_channel();
        // The receiver may have been dropped.
        let on_end = move |result| drop(sender.send(result));
        let call = move |state: &mut CoreState| begin(&mut state.core, Box::new(on_end));
        self.caller.post(core, Message::Call(Box::new(call))).await?;
        reply.await.map_err(|_| Error::Interrupted)?
    }

    /// Returns the number of shards. [`Handle::shard_of`] is always less than this.
    #[must_use]
    pub fn shard_count(&self) -> u16 {
        self.node().layout.shard_count
    }

    /// Returns the shard that owns `key`. One call to [`Handle::run_on`] can access multiple keys
    /// of the same shard.
    #[must_use]
    pub fn shard_of(&self, key: impl AsRef<[u8]>) -> u16 {
        ShardRange::owner(self.token_of(key.as_ref()), self.node().layout.shard_count).0
    }

    #[inline]
    pub(crate) fn token_of(&self, key: &[u8]) -> Token {
        self.node().token_keys.current().token(key)
    }

    /// Returns true if the node is part of a cluster.
    #[inline]
    pub(crate) fn is_replicated(&self) -> bool {
        self.node().is_replicated()
    }

    #[inline]
    pub(crate) fn caller(&self) -> &Caller {
        &self.caller
    }

    #[inline]
    pub(crate) fn node(&self) -> &Arc<Node> {
        self.caller.node()
    }

    /// Runs `work` with the shard of `key` on its core, and reruns it if it has to wait for the
    /// disk.
    pub(crate) async fn on_owner<T: Send + 'static>(
        &self,
        access: Access,
        key: Vec<u8>,
        work: impl FnMut(&mut Shard, &[u8]) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let request = KeyRequest { access, key, payload_bytes: 0 };
        self.on_owner_with(request, work, ReplicationHooks::default()).await
    }

    /// In a cluster, builds the equivalent command so that the call can be forwarded to another
    /// node.
    fn forwarding_hooks<T>(
        &self,
        args: impl FnOnce() -> Option<OwnedArgs>,
        decode: fn(Value) -> Option<T>,
    ) -> ReplicationHooks<T> {
        let args = if self.is_replicated() { args() } else { None };
        let equivalent = args.map(|args| EquivalentCommand { args, decode });
        ReplicationHooks { set_version: None, equivalent }
    }

    fn set_hooks(
        &self,
        key: &[u8],
        value: &[u8],
        options: &SetOptions,
    ) -> ReplicationHooks<SetOutcome> {
        let hooks = self
            .forwarding_hooks(|| equivalent::set(key, value, options), equivalent::to_set_outcome);
        ReplicationHooks { set_version: Some(SetOutcome::stamp), ..hooks }
    }

    fn keyed_job<T: Send + 'static>(
        &self,
        token: Token,
        KeyRequest { access, key, payload_bytes }: KeyRequest,
        mut work: impl FnMut(&mut Shard, &[u8]) -> Result<T, Error> + Send + 'static,
        hooks: ReplicationHooks<T>,
        completion: impl Completion<T> + 'static,
    ) -> Box<dyn Job> {
        let (level, ordered_at) =
            (self.level, self.pending.get().filter(|_| self.is_pending(token)).map(|it| it.level));
        let header = JobHeader { access, key: key.clone(), level, payload_bytes, ordered_at };
        let work = move |shard: &mut Shard| work(shard, &key);
        with_completion(header, token, work, hooks, completion)
    }

    /// Like [`Handle::on_owner`], with a payload size and replication hooks.
    async fn on_owner_with<T: Send + 'static>(
        &self,
        request: KeyRequest,
        work: impl FnMut(&mut Shard, &[u8]) -> Result<T, Error> + Send + 'static,
        hooks: ReplicationHooks<T>,
    ) -> Result<T, Error> {
        let (token, access) = (self.token_of(&request.key), request.access);
        let (sender, receiver) = oneshot::async_channel();
        let job = self.keyed_job(token, request, work, hooks, sender);
        let core = self.node().layout.core_of(token);
        self.caller.post(core, Message::Job(job)).await?;
        // An interrupted read has no effect, so its outcome is never unknown.
        let is_read = access == Access::Read;
        let interrupted =
            |_| if is_read { self.caller.stopped_error(core) } else { Error::Interrupted };
        self.caller.wait_for(receiver).await.map_err(interrupted)?
    }
}
