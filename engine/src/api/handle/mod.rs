//! The embedded API: in-process access to the store.
//!
//! A read is served on the calling thread if possible. Any other call is posted to the core that owns
//! the key: as data if it is an [operation](crate::api::operations), and otherwise as a closure.

mod calls;
pub(crate) mod enqueue;
pub(crate) mod once;
mod reads;
mod work;

use std::sync::{Arc, OnceLock};

use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::quorum::{Level, Level as Consistency};
use gridkv_cluster::{ShardRange, Token};
use gridkv_core::error::{Error, Halt};
use gridkv_core::exec::job::{Access, JobHeader, ReplicationHooks, retryable_with_key};
use gridkv_core::machine::{Core, ReplyCallback};
use gridkv_core::resp::failure::Failure;
use gridkv_core::shard::Shards;
use gridkv_storage::{LogStats, Stats};

use crate::backup::snapshot::{self, SnapshotError, SnapshotInfo, StoredSnapshot};
use crate::runtime::caller::Caller;
use crate::runtime::mailbox::Message;
use crate::runtime::node::{CONTROL_CORE, Node};
use crate::runtime::state::CoreState;
use gridkv_core::shard::View;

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
    pending: Arc<OnceLock<enqueue::Outboxes>>,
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

    /// Like [`Handle::run_on_all`], but also allowed in a cluster, where it sees only the local
    /// replicas.
    pub(crate) async fn on_all_shards<T: Send + 'static>(
        &self,
        access: Access,
        work: impl Fn(&mut View) -> T + Clone + Send + 'static,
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
    /// [`SetOptions::durability`](crate::SetOptions::durability). It first waits for the earlier [enqueued](Handle::enqueued)
    /// writes of this handle and its clones.
    ///
    /// # Errors
    ///
    /// [`Error::NotDurable`] if a write-ahead log has failed, and the errors of [`Handle::get`].
    /// Otherwise, the first error of an enqueued write whose ticket was dropped unread since the
    /// previous call. The other writes are on disk in that case.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the next call reports the errors that this one would have reported.
    pub async fn sync(&self) -> Result<(), Error> {
        self.await_enqueued().await?;
        self.sync_logs().await?;
        self.take_enqueued_error()
    }

    /// Waits until this node's write-ahead logs are on disk. Returns false if it has none.
    pub(crate) async fn sync_logs(&self) -> Result<bool, Error> {
        let sync = |shard: &mut View| {
            shard.store().sync_and_hold();
            shard.store().shard.has_log()
        };
        Ok(!self.on_all_shards(Access::Local, sync).await?.contains(&false))
    }

    /// Returns storage counters and sizes, summed over all shards.
    #[doc = cancel_safety!(read)]
    pub async fn stats(&self) -> Result<Stats, Error> {
        let mut total = Stats::default();
        for stats in self.on_all_shards(Access::Local, |shard| shard.stats()).await? {
            total.add(&stats);
        }
        Ok(total)
    }

    /// Returns write-ahead log counters and sizes, summed over all shards, or `None` if the backend
    /// has no log.
    #[doc = cancel_safety!(read)]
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
    ///
    /// # Errors
    ///
    /// Returns a [`SnapshotError`]. No partial snapshot is left behind.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: once the snapshot has started, it is completed.
    pub async fn snapshot(&self, name: Option<&str>) -> Result<SnapshotInfo, SnapshotError> {
        self.caller.check_usable()?;
        self.await_enqueued().await?;
        snapshot::start(&self.caller, name, None)?
            .await
            .unwrap_or_else(|_| Err(Error::Interrupted.into()))
    }

    /// Returns the snapshots in this node's data directory, sorted by name. A background thread
    /// examines each of their files.
    ///
    /// # Errors
    ///
    /// [`SnapshotError::NotOnDisk`] if the backend has no snapshots.
    #[doc = cancel_safety!(read)]
    pub async fn snapshots(&self) -> Result<Vec<StoredSnapshot>, SnapshotError> {
        self.caller.check_usable()?;
        snapshot::list(&self.caller).await
    }

    /// Removes a snapshot from this node's data directory, even if the disk is full. Its uploaded
    /// copy and the parts of other members remain, and an upload in progress fails.
    ///
    /// # Errors
    ///
    /// [`SnapshotError::NotFound`] if there is no such snapshot, and [`SnapshotError::Directory`] if
    /// its files cannot be removed.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: once the removal has started, it is completed.
    pub async fn remove_snapshot(&self, name: &str) -> Result<(), SnapshotError> {
        self.caller.check_usable()?;
        snapshot::remove(&self.caller, name).await
    }

    /// Removes all keys. Waits if a write-ahead log is temporarily out of space.
    ///
    /// # Errors
    ///
    /// As [`Handle::get`], plus [`Error::LogFailed`] and [`Error::NotDurable`]. Some shards may
    /// have been cleared.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: the keys may be removed.
    pub async fn clear(&self) -> Result<(), Error> {
        self.await_enqueued().await?;
        if let Some(cluster) = self.cluster() {
            return cluster.clear(self).await;
        }
        self.flush_node(None).await
    }

    /// Removes the keys of `database` from a standalone node, or all keys.
    pub(crate) async fn flush_node(&self, database: Option<Database>) -> Result<(), Error> {
        let flush = move |core: &mut Core, callback| core.flush(database, callback);
        match self.transact(CONTROL_CORE, flush).await {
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
        work: impl FnMut(&mut View, &[u8]) -> Result<T, Halt> + Send + 'static,
    ) -> Result<T, Error> {
        self.on_owner_with(access, key, 0, ReplicationHooks::default(), work).await
    }

    /// Like [`Handle::on_owner`], for work that holds `payload_bytes` in addition to its key, or has `hooks`.
    pub(crate) async fn on_owner_with<T: Send + 'static>(
        &self,
        access: Access,
        key: Vec<u8>,
        payload_bytes: usize,
        hooks: ReplicationHooks<T>,
        mut work: impl FnMut(&mut View, &[u8]) -> Result<T, Halt> + Send + 'static,
    ) -> Result<T, Error> {
        let token = self.token_of(&key);
        let (level, ordered_at) = (self.level, self.levels(token).1);
        let header =
            JobHeader { access, key: key.clone(), level, payload_bytes, ordered_at, plan: None };
        let work = move |view: &mut View| work(view, &key);
        let (job, receiver) = retryable_with_key(header, token, work, hooks);
        let core = self.node().layout.core_of(token);
        self.caller.post(core, Message::Job(job)).await?;
        let result = self.caller.wait_for(receiver).await.flatten();
        result.map_err(|error| self.refine(error, access, core))
    }

    /// An interrupted read has no effect, so its outcome is never unknown.
    pub(crate) fn refine(&self, error: Error, access: Access, core: usize) -> Error {
        let is_harmless = error == Error::Interrupted && access == Access::Read;
        if is_harmless { self.caller.stopped_error(core) } else { error }
    }
}
