//! Snapshots of a running node.
//!
//! ```text
//!   cores   pin ---> advance clocks ---> roll WAL, sync ---------------------> unpin
//!   thread      choose cut, wait                     link, SNAPSHOT, rename
//! ```
//!
//! A dedicated thread coordinates the snapshot. The cores run short steps on its behalf and keep
//! serving in between.
//!
//! 1. The shards pin their write-ahead log (WAL) files, so that none is deleted.
//! 2. The thread chooses the cut: the end of a millisecond that no clock of this node has passed,
//!    nor the clock of any other node whose writes are stored here. Every clock of this node is
//!    advanced past the cut, so later writes are newer than the cut and are excluded from the
//!    snapshot.
//!    In a cluster, the thread then waits for the outcome of the open batches, whose records may
//!    have been acknowledged but are not in the stores.
//! 3. Each shard rolls its WAL, so that all older writes are in immutable files, and waits until
//!    those are durable.
//! 4. The files are hard-linked into the snapshot's directory.
//!
//! # Contents of a snapshot
//!
//! A snapshot contains exactly the writes whose version is at most the cut. It includes every write
//! that was acknowledged before the snapshot was requested, and no write that started after the
//! snapshot was taken. The thread waits for the wall clock to pass the cut before it advances the
//! clocks. Therefore, if one write was issued after another was acknowledged, the snapshot never
//! contains only the later one.
//!
//! # Invariants
//!
//! - At most one snapshot is in progress at a time.
//! - Pinned files are always unpinned, whether or not the snapshot succeeds.

mod coordinator;
mod history;
mod pressure;
mod retention;
pub(crate) mod settle;

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use gridkv_cluster::{Timestamp, WallTime};
use gridkv_core::error::Error;
use gridkv_storage::directory::{DirectoryError, NameError, SnapshotName};

use self::coordinator::Coordinator;
use self::history::History;
pub use self::retention::StoredSnapshot;
use self::retention::{Retention, RetentionWorker, SpaceMetrics};
use self::settle::ClusterCut;
use crate::backup::remote::{SCHEDULED_PREFIX, UploadMetrics, Uploader, open_store};
use crate::clock::wall_time;
use crate::config::Config;
use crate::error::{OpenError, invalid_option};
use crate::runtime::caller::Caller;
use crate::runtime::data::DataDir;
use crate::runtime::node::Node;
use crate::runtime::plugin::{BackgroundWork, MemberLifecycle};

/// Maximum delay before retrying a scheduled snapshot that could not be started.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);

/// The time for which a log is assumed to lack space after it has reported that.
const SHORTAGE_LIFETIME: Duration = Duration::from_secs(2);

/// The time for which a node without a schedule reports the early removal of a snapshot.
const REPORT_TIME_UNSCHEDULED: Duration = Duration::from_secs(60 * 60);

/// The node's source of users and function libraries, which are not records. It returns them as a
/// [catalog file](gridkv_cluster::catalog::Catalog::encode_users), or `None` if there are none.
pub(crate) struct CatalogSource(pub(crate) fn(&Node) -> Option<Vec<u8>>);

/// A completed snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotInfo {
    /// The name of the snapshot.
    pub name: String,
    /// The directory that contains the snapshot.
    pub path: PathBuf,
    /// The upper bound (inclusive) on the timestamps of the writes in the snapshot.
    pub cut: Timestamp,
    /// The time at which the snapshot was requested.
    pub created_at: WallTime,
    /// The number of WAL files in the snapshot.
    pub file_count: usize,
    /// The total size of these files. They share disk space with the node's own files for as long
    /// as the node keeps those.
    pub bytes: u64,
    /// The time that the snapshot took.
    pub took: Duration,
}

/// An error that prevented a snapshot or its removal. No partial snapshot is left behind.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The storage backend has no files that can be preserved with hard links.
    #[error(
        "snapshots require on-disk storage with a log, such as `file`: this node's `storage` is \
         {storage}"
    )]
    NotOnDisk {
        /// The configured storage backend.
        storage: String,
    },
    /// Another snapshot is in progress.
    #[error("a snapshot is already in progress: try again when it is done")]
    InProgress,
    /// The snapshot to remove does not exist.
    #[error("this node has no snapshot named {name}")]
    NotFound {
        /// The requested name.
        name: String,
    },
    /// The name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// A shard failed to perform its step.
    #[error(transparent)]
    Shard(#[from] Error),
    /// The snapshot is part of a cluster-wide snapshot, but this node already has writes newer than
    /// the cut.
    #[error("this node's clock is too far ahead of the other nodes' clocks")]
    ClockAhead,
    /// The clock of this member, or of the one that has requested the snapshot, is wrong.
    #[error("the clocks of the members are too far apart: synchronize them")]
    ClocksApart,
    /// The snapshot is part of a cluster-wide snapshot, but this node's replicas are out of date.
    #[error("this node is still catching up with the others: try again when it is ready")]
    Recovering,
    /// The snapshot is part of a cluster-wide snapshot, but slots moved to or from this node while
    /// it was taken.
    #[error("slots moved while the snapshot was taken: try again after rebalancing")]
    Rebalancing,
    /// The node has accepted writes whose outcome it cannot learn without a majority of replicas.
    #[error(
        "the outcome of recent writes is unknown: try again when a majority is reachable, or \
             restart with `--salvage` if it is permanently lost"
    )]
    Unsettled,
    /// The snapshot's files could not be created or removed.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The snapshot thread could not be started.
    #[error("cannot start a thread: {0}")]
    Thread(std::io::Error),
}

/// A node's snapshot schedule, its snapshot in progress and its uploader.
pub(crate) struct Snapshots {
    /// Weak, because a handle may outlive its engine and must not keep the directory locked.
    data: Weak<DataDir>,
    state: SharedState,
    uploader: Option<Uploader>,
    /// `None` if the backend has no snapshots.
    retention: Option<Retention>,
    /// The time for which the early removal of a snapshot degrades the node's health.
    report_time: Duration,
}

#[derive(Clone)]
struct SharedState(Arc<Mutex<SnapshotState>>);

impl SharedState {
    /// Locks the state. Poisoning is ignored because the state is consistent after every update.
    fn lock(&self) -> MutexGuard<'_, SnapshotState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Snapshot metrics since the node started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SnapshotMetrics {
    /// The start time of the snapshot in progress, if any.
    pub(crate) started_at: Option<Instant>,
    /// The time at which the last successful snapshot was requested, or the node's start time if
    /// there has been none.
    pub(crate) saved_at: WallTime,
    /// True if the last snapshot succeeded.
    pub(crate) succeeded: bool,
    /// The duration of the last snapshot.
    pub(crate) duration: Option<Duration>,
    pub(crate) count: u64,
    /// Changes made by all shards up to the last successful snapshot.
    pub(crate) change_count: u64,
}

/// The directory of this node's part of a cluster-wide snapshot, or an error message.
type PartResult = Result<String, String>;

/// This node's part of a cluster-wide snapshot.
struct Part {
    name: String,
    /// `None` while the snapshot is in progress.
    result: Option<PartResult>,
}

struct SnapshotState {
    metrics: SnapshotMetrics,
    space: SpaceMetrics,
    history: History,
    /// Dropping this cancels a scheduled snapshot that is waiting for space to roll a log.
    roll_permit: Option<oneshot::Sender<()>>,
    latest_part: Option<Part>,
    thread: Option<JoinHandle<()>>,
    /// The time at which the next scheduled snapshot is due.
    due_at: Option<Instant>,
    /// The number of scheduled cluster-wide snapshots for which this node has started its part.
    cluster_wide_count: u64,
    /// The time at which a local snapshot replaces a scheduled one that has failed. A cluster-wide
    /// attempt would make the other members discard older snapshots sooner.
    retry_at: Option<Instant>,
    /// The thread that requests the scheduled snapshot from all members.
    requester: Option<JoinHandle<()>>,
}

impl SnapshotState {
    /// Schedules a retry of a scheduled snapshot that could not be started.
    fn postpone(&mut self, interval: Duration, error: &SnapshotError) {
        tracing::warn!(%error, "scheduled snapshot postponed");
        if !matches!(error, SnapshotError::InProgress) {
            self.history.on_failure(true);
        }
        self.due_at = Some(Instant::now() + interval.min(RETRY_DELAY_MAX));
    }
}

type ResultReceiver = oneshot::AsyncReceiver<Result<SnapshotInfo, SnapshotError>>;

impl Snapshots {
    /// Creates the snapshot state. The schedule continues from the most recent scheduled snapshot
    /// on disk.
    pub(crate) fn new(
        data: Option<&Arc<DataDir>>,
        started_at: WallTime,
        config: &Config,
    ) -> Result<Self, OpenError> {
        let interval = config.snapshot_every;
        let stored = data.map(|it| it.directory().list_snapshots("")).unwrap_or_default();
        let latest = stored.iter().rfind(|(name, _)| is_scheduled(name));
        let age =
            latest.and_then(|(_, modified_at)| modified_at.elapsed().ok()).unwrap_or_default();
        let due_at = data.and(interval).map(|it| Instant::now() + it.saturating_sub(age));
        let metrics = SnapshotMetrics {
            started_at: None,
            saved_at: started_at,
            succeeded: true,
            duration: None,
            count: 0,
            change_count: 0,
        };
        let state = Mutex::new(SnapshotState {
            metrics,
            space: SpaceMetrics::default(),
            history: data.map(|it| History::read(it.directory())).unwrap_or_default(),
            roll_permit: None,
            latest_part: None,
            thread: None,
            due_at,
            cluster_wide_count: 0,
            retry_at: None,
            requester: None,
        });
        let state = SharedState(Arc::new(state));
        let retention = data
            .filter(|_| config.is_on_disk() && !config.lacks_snapshots())
            .map(|data| Retention::start(data, state.clone(), config))
            .transpose()
            .map_err(|source| OpenError::Data {
                path: config.data.display().to_string(),
                source,
            })?;
        let report_time = interval.map_or(REPORT_TIME_UNSCHEDULED, |it| it.saturating_mul(2));
        let uploader = start_uploader(data, config)?;
        Ok(Self {
            data: data.map_or_else(Weak::new, Arc::downgrade),
            state,
            uploader,
            retention,
            report_time,
        })
    }

    pub(crate) fn of(node: &Node) -> &Self {
        node.extension().expect("every node has the state of its snapshots")
    }

    /// Starts a scheduled snapshot if one is due.
    fn start_if_due(&self, node: &Arc<Node>) {
        let Some(interval) = node.config.snapshot_every else { return };
        if self.state().retry_at.take_if(|at| *at <= Instant::now()).is_some() {
            return self.take_local(&Caller::surviving_shutdown(node), interval);
        }
        if self.state().due_at.is_none_or(|due_at| Instant::now() < due_at) {
            return;
        }
        self.state().due_at = Some(Instant::now() + interval);
        let caller = Caller::surviving_shutdown(node);
        if let Some(cluster) = node.cluster
            && node.config.is_on_disk()
        {
            return self.take_cluster_wide(cluster, caller, interval);
        }
        self.take_local(&caller, interval);
    }

    /// Starts a scheduled snapshot of this node only.
    fn take_local(&self, caller: &Caller, interval: Duration) {
        if let Err(error) = start(caller, Some(&scheduled_name()), None) {
            self.state().postpone(interval, &error);
        }
    }

    /// Starts a scheduled cluster-wide snapshot, unless another member starts it. Only one member
    /// may do so, because parts with different cuts cannot be restored together.
    fn take_cluster_wide(
        &self,
        cluster: &'static dyn MemberLifecycle,
        caller: Caller,
        interval: Duration,
    ) {
        let mut state = self.state();
        if state.requester.as_ref().is_some_and(|it| !it.is_finished()) {
            return;
        }
        let cluster_wide_count = state.cluster_wide_count;
        let request_snapshot = move || {
            let (node, snapshots) = (caller.node(), Self::of(caller.node()));
            let should_stop = || {
                node.quit.load(Ordering::Acquire)
                    || snapshots.state().cluster_wide_count != cluster_wide_count
            };
            let started = cluster.start_scheduled_snapshot(node, &scheduled_name, &should_stop);
            if let Err(why) = started {
                tracing::warn!(why, "cannot take the scheduled snapshot on a quorum");
                if !should_stop() {
                    snapshots.take_local(&caller, interval);
                }
            }
        };
        let thread = std::thread::Builder::new().name("gridkv-schedule".to_owned());
        match thread.spawn(request_snapshot) {
            Ok(requester) => state.requester = Some(requester),
            Err(error) => state.postpone(interval, &SnapshotError::Thread(error)),
        }
    }

    /// Returns the upload metrics, if uploads are configured.
    pub(crate) fn upload_metrics(&self) -> Option<UploadMetrics> {
        self.uploader.as_ref().map(Uploader::metrics)
    }

    pub(crate) fn history(&self) -> History {
        self.state().history
    }

    pub(crate) fn space_metrics(&self) -> SpaceMetrics {
        self.state().space
    }

    /// Returns true if the logs lack space even without scheduled snapshots.
    fn is_space_exhausted(&self) -> bool {
        self.space_metrics().exhausted_at.is_some_and(|at| at.elapsed() < SHORTAGE_LIFETIME)
    }

    /// Describes why scheduled snapshots or uploads need an operator's attention.
    pub(crate) fn problems(&self) -> impl Iterator<Item = String> + use<> {
        let upload_problem = self.upload_metrics().and_then(|it| it.describe_problem());
        let reclaimed_at = self.space_metrics().reclaimed_at;
        let space_problem = reclaimed_at.filter(|at| at.elapsed() < self.report_time).map(|_| {
            "scheduled snapshots were removed early to free disk space: enlarge the disk or lower \
             `snapshot_keep`"
        });
        let problems = self.history().describe_problem().into_iter().chain(space_problem);
        let directory_problem = self.data.upgrade().and_then(|data| data.problem());
        problems.map(str::to_owned).chain(upload_problem).chain(directory_problem)
    }

    /// Tells the operator of a full disk that snapshots keep deletions from freeing it, if there are
    /// any. The node does not remove manual ones itself.
    pub(crate) fn space_problem(&self) -> Option<String> {
        let path = self.data.upgrade()?.directory().snapshots_path();
        let SpaceMetrics { stored_count, held_bytes, .. } = self.space_metrics();
        (stored_count > 0).then(|| {
            format!(
                "snapshots keep the space of deleted keys ({} MiB): move those in {}, or use \
                 `gridkv snapshot --remove`",
                held_bytes >> 20,
                path.display()
            )
        })
    }

    fn state(&self) -> MutexGuard<'_, SnapshotState> {
        self.state.lock()
    }
}

impl BackgroundWork for Snapshots {
    fn on_timer(&self, node: &Arc<Node>) {
        self.start_if_due(node);
    }

    /// Cancels the upload in progress, which is retried when the node next starts, and waits for
    /// the snapshot in progress.
    fn stop(&self, has_hung_core: bool) {
        self.uploader.iter().for_each(Uploader::stop);
        let thread = self.state().thread.take_if(|_| !has_hung_core);
        // If the thread panicked, it has already reported the panic.
        let _ = thread.map(JoinHandle::join);
        let thread = self.retention.as_ref().and_then(Retention::stop);
        let _ = thread.filter(|_| !has_hung_core).map(JoinHandle::join);
    }
}

#[cfg(feature = "node")]
impl Snapshots {
    /// Returns the free and the total bytes of the data directory's file system, if there is one.
    pub(crate) fn disk_space(&self) -> Option<[u64; 2]> {
        self.data.upgrade()?.disk_space()
    }

    pub(crate) fn free_bytes(&self) -> Option<u64> {
        self.disk_space().map(|[free_bytes, _]| free_bytes)
    }

    pub(crate) fn metrics(&self) -> SnapshotMetrics {
        self.state().metrics
    }

    /// Returns the result of this node's part of the named cluster-wide snapshot, or `None` while
    /// it is in progress.
    pub(crate) fn part_result(&self, name: &str) -> Option<PartResult> {
        match &self.state().latest_part {
            Some(part) if part.name == name => part.result.clone(),
            _ => Some(Err("the node has since restarted or started another snapshot".to_owned())),
        }
    }
}

/// Starts the upload thread, if an upload target is configured.
fn start_uploader(
    data: Option<&Arc<DataDir>>,
    config: &Config,
) -> Result<Option<Uploader>, OpenError> {
    let Some(target) = &config.uploads.target else { return Ok(None) };
    let option_error = |problem: &str| invalid_option("snapshot_to", problem);
    let Some(data) = data.filter(|_| config.is_on_disk()) else {
        let storage = config.storage.clone();
        return Err(option_error(&SnapshotError::NotOnDisk { storage }.to_string()));
    };
    let quit = Arc::default();
    let store = open_store(target, config.uploads.timeout, Arc::clone(&quit))
        .map(crate::backup::remote::RetryingStore::for_uploads)
        .map_err(|it| option_error(&it))?;
    tracing::info!(%target, "snapshot uploads enabled");
    let started = Uploader::start(store, quit, data.directory(), config.uploads.keep);
    started.map(Some).map_err(|error| option_error(&SnapshotError::Thread(error).to_string()))
}

fn not_on_disk(caller: &Caller) -> SnapshotError {
    SnapshotError::NotOnDisk { storage: caller.node().config.storage.clone() }
}

fn retention_of(caller: &Caller) -> Result<&Retention, SnapshotError> {
    Snapshots::of(caller.node()).retention.as_ref().ok_or_else(|| not_on_disk(caller))
}

/// Returns the snapshots in the data directory, sorted by name.
pub(crate) async fn list(caller: &Caller) -> Result<Vec<StoredSnapshot>, SnapshotError> {
    retention_of(caller)?.call(RetentionWorker::list).await
}

/// Removes a snapshot from the data directory.
pub(crate) async fn remove(caller: &Caller, name: &str) -> Result<(), SnapshotError> {
    let name = SnapshotName::new(name)?;
    retention_of(caller)?.call(move |worker, data| worker.remove(data, &name)).await?
}

/// Starts a snapshot. Without a `name`, it is named after the current time.
///
/// `cut` is given for a part of a cluster-wide snapshot, and is then in the future.
pub(crate) fn start(
    caller: &Caller,
    name: Option<&str>,
    cut: Option<ClusterCut>,
) -> Result<ResultReceiver, SnapshotError> {
    let snapshots = Snapshots::of(caller.node());
    let data = snapshots.data.upgrade().filter(|_| !caller.node().config.lacks_snapshots());
    let data = data.ok_or_else(|| not_on_disk(caller))?;
    let created_at = wall_time();
    let name = match name {
        Some(name) => SnapshotName::new(name)?,
        None => SnapshotName::new(&timestamp_name(created_at))?,
    };
    let (sender, receiver) = oneshot::async_channel();
    let mut state = snapshots.state();
    // A thread that panicked has not cleared `started_at`.
    let is_running = state.thread.as_ref().is_some_and(|it| !it.is_finished());
    if is_running && state.metrics.started_at.is_some() {
        return Err(SnapshotError::InProgress);
    }
    let started_at = Instant::now();
    if cut.is_some() {
        state.latest_part = Some(Part { name: name.as_str().to_owned(), result: None });
        if is_scheduled(&name) {
            state.cluster_wide_count += 1;
            state.due_at = caller.node().config.snapshot_every.map(|every| started_at + every);
        }
    }
    let caller = Caller::surviving_shutdown(caller.node());
    let coordinator = Coordinator { caller, data, name, cluster_cut: cut, created_at, started_at };
    let run = move || {
        let result = coordinator.run();
        // The directory is released before the result is sent.
        drop(coordinator);
        // The receiver may have been dropped.
        let _ = sender.send(result);
    };
    let thread = std::thread::Builder::new().name("gridkv-snapshot".to_owned()).spawn(run);
    state.thread = Some(thread.map_err(SnapshotError::Thread)?);
    state.metrics.started_at = Some(started_at);
    Ok(receiver)
}

fn scheduled_name() -> String {
    format!("{SCHEDULED_PREFIX}{}", timestamp_name(wall_time()))
}

/// Returns true for a result of [`scheduled_name`]. The prefix alone may be an operator's choice.
fn is_scheduled(name: &SnapshotName) -> bool {
    let shape = name.as_str().replace(|it: char| it.is_ascii_digit(), "0");
    shape.strip_prefix(SCHEDULED_PREFIX) == Some("0000-00-00T00-00-00.000Z")
}

/// Returns a name that sorts chronologically.
fn timestamp_name(time: WallTime) -> String {
    let time = std::time::UNIX_EPOCH + Duration::from_millis(time.as_millis());
    humantime::format_rfc3339_millis(time).to_string().replace(':', "-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_snapshot_name_shows_its_time() {
        let name = timestamp_name(WallTime::from_millis(1_795_305_600_123));
        assert_eq!(name, "2026-11-22T00-00-00.123Z");
        assert_eq!(SnapshotName::new(&name).unwrap().as_str(), name);
    }
}
