//! The thread that uploads a node's snapshots to a remote store.
//!
//! It has no queue: it uploads the snapshots in the data directory that are not marked as sent,
//! the manual ones and the newest first. One that fails or is interrupted by a restart is retried for as
//! long as its snapshot exists.
//!
//! It also uploads a snapshot again if some of its files have gone bad in the store.
//!
//! In a cluster, it then polls the store until the other members have completed the snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use gridkv_storage::directory::{Directory, SnapshotFiles, SnapshotName};

use super::index::Index;
use super::listing::{is_complete, list_parts};
use super::manifest::{SnapshotId, UploadedPart};
use super::retention::{SCHEDULED_PREFIX, prune};
use super::retry::RetryingStore;
use super::upload::{id_of, upload};

/// Initial and maximum backoff after a failure. The backoff doubles each time.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(300);

/// How long a scheduled snapshot may lack the parts of other members, unless another follows it.
const INCOMPLETE_TIME_MAX: Duration = Duration::from_secs(15 * 60);
/// Number of incomplete snapshots that are polled.
const INCOMPLETE_COUNT_MAX: usize = 4;

/// Nice value of the thread and its commands, so that the cores take precedence.
const NICE: i32 = 10;

/// Upload metrics since startup.
#[derive(Clone, Debug, Default)]
pub(crate) struct UploadMetrics {
    pub(crate) sent_count: u64,
    pub(crate) sent_bytes: u64,
    pub(crate) failed_count: u64,
    /// Number of snapshots waiting for upload.
    pub(crate) pending_count: u64,
    /// The cut of the newest complete uploaded snapshot as a Unix time in milliseconds, or 0 if
    /// there is none.
    pub(crate) newest_ms: u64,
    /// The operation that failed in the last round. The cause is only logged, because it comes from
    /// the remote store and the health output is public.
    failure: Option<String>,
    /// The newest snapshot that was uploaded with damaged records.
    damaged: Option<SnapshotId>,
    /// The uploaded snapshots with files that are missing or damaged in the store.
    unrestorable: BTreeSet<SnapshotId>,
    /// A scheduled snapshot for which the parts of other members are overdue.
    overdue: Option<SnapshotId>,
    /// The snapshot being uploaded.
    current: Option<SnapshotName>,
}

impl UploadMetrics {
    /// Describes any problem that needs an operator's attention.
    pub(crate) fn describe_problem(&self) -> Option<String> {
        if let Some(failure) = &self.failure {
            return Some(format!("{failure}; see the log"));
        }
        if let Some(id) = self.unrestorable.last() {
            return Some(format!(
                "files of backup {id} are damaged in the store; see `gridkv snapshots --remove`"
            ));
        }
        if let Some(SnapshotId { name, .. }) = &self.overdue {
            return Some(format!(
                "too few members have uploaded snapshot {name}; see `gridkv snapshots`"
            ));
        }
        let damaged = self.damaged.as_ref().filter(|id| id.cut_ms >= self.newest_ms)?;
        Some(format!("snapshot {} was uploaded with damaged records; see the log", damaged.name))
    }
}

#[derive(Default)]
struct Shared {
    metrics: Mutex<UploadMetrics>,
}

impl Shared {
    /// Locks the metrics. They are consistent after every update, so poisoning is harmless.
    fn metrics(&self) -> MutexGuard<'_, UploadMetrics> {
        self.metrics.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A handle to the upload thread. Dropping it signals the thread to stop.
pub(crate) struct Uploader {
    shared: Arc<Shared>,
    /// `None` once the thread has been joined.
    thread: Mutex<Option<JoinHandle<()>>>,
    quit: Arc<AtomicBool>,
    unparker: parking::Unparker,
}

impl Uploader {
    /// Starts the thread for the snapshots in a directory. `quit` is the flag that aborts the
    /// store's calls.
    ///
    /// Must not be called on a core, because a thread inherits the CPU affinity of its parent.
    pub(crate) fn start(
        store: RetryingStore,
        quit: Arc<AtomicBool>,
        directory: &Directory,
        keep: usize,
    ) -> std::io::Result<Self> {
        let shared = Arc::<Shared>::default();
        let (parker, unparker) = parking::pair();
        let mut worker = UploadWorker {
            store,
            snapshot_dir: directory.snapshots_path(),
            directory_id: directory.id().to_owned(),
            has_resumed: false,
            keep,
            shared: Arc::clone(&shared),
            quit: Arc::clone(&quit),
            last_upload: None,
            doubts: None,
            repaired: BTreeSet::new(),
            incomplete: BTreeMap::new(),
        };
        let thread = std::thread::Builder::new().name("gridkv-upload".to_owned());
        let thread = thread.spawn(move || worker.run(&parker))?;
        Ok(Self { shared, thread: Mutex::new(Some(thread)), quit, unparker })
    }

    /// Notifies the thread of a new snapshot.
    pub(crate) fn on_snapshot(&self) {
        self.shared.metrics().pending_count += 1;
        self.unparker.unpark();
    }

    pub(crate) fn metrics(&self) -> UploadMetrics {
        self.shared.metrics().clone()
    }

    /// Returns the snapshot that is being uploaded.
    pub(crate) fn current(&self) -> Option<SnapshotName> {
        self.shared.metrics().current.clone()
    }

    /// Aborts the current upload and waits for the thread to exit.
    pub(crate) fn stop(&self) {
        self.request_quit();
        let thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(thread) = thread {
            // A thread that panicked has already reported its panic.
            let _ = thread.join();
        }
    }

    fn request_quit(&self) {
        self.quit.store(true, Ordering::Release);
        self.unparker.unpark();
    }
}

impl Drop for Uploader {
    fn drop(&mut self) {
        self.request_quit();
    }
}

/// The state of the upload thread.
struct UploadWorker {
    store: RetryingStore,
    snapshot_dir: PathBuf,
    directory_id: String,
    /// True once the uploads of earlier runs have been looked up in the store.
    has_resumed: bool,
    keep: usize,
    shared: Arc<Shared>,
    quit: Arc<AtomicBool>,
    /// The last uploaded part, until the snapshots it supersedes have been deleted.
    last_upload: Option<UploadedPart>,
    /// The snapshots whose bad files have been replaced, as far as possible, since the last new one.
    repaired: BTreeSet<SnapshotId>,
    /// Since when there have been bad files, and how long after that they were last read.
    doubts: Option<(Instant, Duration)>,
    /// The uploaded parts that follow the newest complete snapshot, with the times of their uploads.
    incomplete: BTreeMap<UploadedPart, Instant>,
}

impl UploadWorker {
    fn run(&mut self, parker: &parking::Parker) {
        // Ignore errors: uploads work at any priority.
        let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), NICE);
        let mut backoff = BACKOFF_MIN;
        while !self.is_stopping() {
            let sent_count = self.shared.metrics().sent_count;
            let failure = self.upload_pending();
            if self.shared.metrics().sent_count > sent_count {
                backoff = BACKOFF_MIN;
            }
            // An operator may remove a snapshot that cannot be repaired.
            let is_restorable = self.shared.metrics().unrestorable.is_empty();
            let succeeded = failure.is_none() && self.incomplete.is_empty() && is_restorable;
            self.shared.metrics().failure = failure;
            if succeeded {
                backoff = BACKOFF_MIN;
                parker.park();
            } else {
                parker.park_timeout(backoff);
                backoff = (backoff * 2).min(BACKOFF_MAX);
            }
        }
    }

    fn is_stopping(&self) -> bool {
        self.quit.load(Ordering::Acquire)
    }

    /// Tries each waiting snapshot once, so that a failing one does not block the others. Returns
    /// the first failure.
    fn upload_pending(&mut self) -> Option<String> {
        let (mut tried, mut failure) = (Vec::new(), None);
        while !self.is_stopping() {
            let prune_failure = match self.check_store() {
                Ok(()) => self.prune(),
                Err(reason) => self.record_failure("cannot check uploaded snapshots", &reason),
            };
            // Local retention may remove a snapshot during those calls.
            let mut unsent = match SnapshotFiles::pending_uploads(&self.snapshot_dir) {
                Ok(unsent) => unsent,
                Err(error) => {
                    return self.record_failure("cannot list snapshots", &error.to_string());
                }
            };
            self.shared.metrics().pending_count = unsent.len() as u64;
            // On a slow link, there is always a newer automatic snapshot.
            unsent.sort_by_key(|name| name.as_str().starts_with(SCHEDULED_PREFIX));
            let mut waiting = unsent.into_iter().chain(self.repairable());
            let Some(name) = waiting.find(|name| !tried.contains(name)) else {
                return failure.or(prune_failure);
            };
            self.shared.metrics().current = Some(name.clone());
            let result = self.upload_one(&name);
            self.shared.metrics().current = None;
            if let Err(reason) = result {
                let operation = format!("cannot upload snapshot {}", name.as_str());
                let failed = self.record_failure(&operation, &reason);
                failure = failure.or(failed);
                tried.push(name);
            }
        }
        failure
    }

    /// Returns the unrestorable snapshots that the data directory still has, newest first.
    fn repairable(&self) -> Vec<SnapshotName> {
        let local_name = |id: &SnapshotId| {
            let name = SnapshotName::new(&id.name).ok()?;
            let snapshot = SnapshotFiles::open(&self.snapshot_dir.join(name.as_str())).ok()?;
            (id_of(&name, &snapshot) == *id).then_some(name)
        };
        let unrestorable = self.shared.metrics().unrestorable.clone();
        let untried = unrestorable.iter().rev().filter(|id| !self.repaired.contains(id));
        untried.filter_map(local_name).collect()
    }

    /// Uploads one snapshot, marks it as sent and updates the metrics.
    fn upload_one(&mut self, name: &SnapshotName) -> Result<(), String> {
        let started_at = Instant::now();
        let snapshot = SnapshotFiles::open(&self.snapshot_dir.join(name.as_str()));
        let snapshot = snapshot.map_err(|error| error.to_string())?;
        let (uploaded, bytes) = upload(&self.store, name, &snapshot)?;
        snapshot.mark_uploaded().map_err(|error| error.to_string())?;
        let (id, took) = (&uploaded.id, started_at.elapsed());
        let mut metrics = self.shared.metrics();
        metrics.sent_bytes += bytes;
        if metrics.unrestorable.contains(id) || uploaded.has_bad_files {
            self.repaired.insert(id.clone());
        } else {
            self.repaired.clear();
            metrics.sent_count += 1;
        }
        drop(metrics);
        if uploaded.has_bad_files {
            tracing::error!(%id, "cannot replace damaged files, because the node's own differ too");
            return Ok(());
        }
        tracing::info!(%id, owner = uploaded.owner, bytes, ?took, "snapshot uploaded and verified");
        let mut metrics = self.shared.metrics();
        if uploaded.is_damaged {
            metrics.damaged = metrics.damaged.take().max(Some(id.clone()));
        } else if snapshot.info.part.is_some() {
            self.incomplete.insert(uploaded.clone(), Instant::now());
        } else {
            metrics.newest_ms = metrics.newest_ms.max(id.cut_ms);
        }
        self.last_upload = Some(uploaded);
        Ok(())
    }

    /// Reads bad files again at doubling intervals, because an outage may have affected only some files. Returns true
    /// if any is intact.
    fn read_doubtful_files(&mut self, parts: &[UploadedPart]) -> Result<bool, String> {
        let Some(part) = parts.iter().find(|it| it.is_from(&self.directory_id) && it.has_bad_files)
        else {
            self.doubts = None;
            return Ok(false);
        };
        let (since, last_age) = self.doubts.get_or_insert_with(|| (Instant::now(), Duration::ZERO));
        if since.elapsed() < 2 * *last_age {
            return Ok(false);
        }
        *last_age = since.elapsed();
        let mut index = Index::load(&self.store, &part.owner)?;
        let has_found = index.verify_doubtful(&self.store)?;
        if has_found {
            index.save(&self.store)?;
        }
        Ok(has_found)
    }

    /// Updates the metrics from the parts in the store.
    fn check_store(&mut self) -> Result<(), String> {
        let mut parts = list_parts(&self.store)?;
        match self.read_doubtful_files(&parts) {
            Ok(true) => parts = list_parts(&self.store)?,
            Ok(false) => {}
            Err(why) => tracing::warn!(why, "cannot read the damaged files of a backup again"),
        }
        let own = || parts.iter().filter(|it| it.is_from(&self.directory_id));
        let mut metrics = self.shared.metrics();
        metrics.unrestorable =
            own().filter(|it| it.has_bad_files).map(|it| it.id.clone()).collect();
        metrics.damaged = own().filter(|it| it.is_damaged).map(|it| it.id.clone()).max();
        drop(metrics);
        self.resume(&parts)?;
        self.check_incomplete(&parts)
    }

    /// Looks for the newest complete snapshot that an earlier run has contributed to, so that a
    /// restart does not make the backups appear to be missing.
    fn resume(&mut self, parts: &[UploadedPart]) -> Result<(), String> {
        if self.has_resumed {
            return Ok(());
        }
        for part in parts.iter().rev().filter(|it| it.is_from(&self.directory_id) && it.is_intact())
        {
            if is_complete(&self.store, &part.id, parts)? {
                let mut metrics = self.shared.metrics();
                metrics.newest_ms = metrics.newest_ms.max(part.id.cut_ms);
                break;
            }
            self.incomplete.insert(part.clone(), Instant::now());
        }
        self.has_resumed = true;
        Ok(())
    }

    /// Looks for the newest snapshot that the other members have completed, and updates the metrics.
    fn check_incomplete(&mut self, parts: &[UploadedPart]) -> Result<(), String> {
        if self.incomplete.is_empty() {
            return Ok(());
        }
        let mut newest_ms = self.shared.metrics().newest_ms;
        for part in self.incomplete.keys().rev() {
            if part.id.cut_ms > newest_ms && is_complete(&self.store, &part.id, parts)? {
                newest_ms = part.id.cut_ms;
                self.last_upload = Some(part.clone());
            }
        }
        self.incomplete.retain(|part, _| part.id.cut_ms > newest_ms);
        while self.incomplete.len() > INCOMPLETE_COUNT_MAX {
            self.incomplete.pop_first();
        }
        let mut scheduled =
            self.incomplete.iter().filter(|(it, _)| it.id.name.starts_with(SCHEDULED_PREFIX));
        let oldest = scheduled.next();
        let overdue = oldest
            .filter(|(_, at)| scheduled.next().is_some() || at.elapsed() > INCOMPLETE_TIME_MAX);
        let mut metrics = self.shared.metrics();
        (metrics.newest_ms, metrics.overdue) = (newest_ms, overdue.map(|(it, _)| it.id.clone()));
        Ok(())
    }

    /// Deletes old snapshots from the store if one was uploaded since the last cleanup. Returns the
    /// failure, if any.
    fn prune(&mut self) -> Option<String> {
        match prune(&self.store, &self.last_upload.as_ref()?.owner, self.keep) {
            Ok(removed) => {
                self.last_upload = None;
                for id in removed {
                    tracing::info!(%id, "removed an old snapshot from the remote store");
                }
                // The cleanup has also read back the doubtful files.
                let reason = self.check_store().err()?;
                self.record_failure("cannot check uploaded snapshots", &reason)
            }
            Err(reason) => self.record_failure("cannot remove old uploaded snapshots", &reason),
        }
    }

    /// Logs and counts a failure, unless shutdown caused it. The health check shows it before the
    /// round completes.
    fn record_failure(&self, operation: &str, why: &str) -> Option<String> {
        if self.is_stopping() {
            return None;
        }
        tracing::error!(why, "{operation}");
        let mut metrics = self.shared.metrics();
        metrics.failed_count += 1;
        metrics.failure = Some(operation.to_owned());
        metrics.failure.clone()
    }
}
