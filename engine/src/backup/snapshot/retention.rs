//! The thread that measures and removes the snapshots in the data directory.
//!
//! Scheduled snapshots are removed, oldest first, when there are more than `snapshot_keep` or when
//! the [disk needs their space](super::pressure). While there are any, a write-ahead log that runs
//! out of space makes its writes wait for this thread.
//!
//! # Invariants
//!
//! - No other thread removes a complete snapshot.
//! - A manual snapshot is removed only on request.

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use gridkv_core::error::Error;
use gridkv_storage::directory::{SnapshotName, SnapshotSpace};
use gridkv_storage::disk::SpaceOffer;

use super::history::History;
use super::pressure::DiskPressure;
use super::{SharedState, SnapshotError, is_scheduled};
use crate::config::Config;
use crate::runtime::data::DataDir;

/// Interval between checks of the free space, if snapshots are or were scheduled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Intervals between measurements, each of which examines all files of all snapshots.
const MEASURE_INTERVAL: Duration = Duration::from_secs(10);
const MEASURE_INTERVAL_LOW_SPACE: Duration = Duration::from_secs(1);
/// Time after a removal in which reports of a shortage may stem from operations that preceded it.
const SETTLE_TIME: Duration = Duration::from_millis(100);

/// A snapshot in the data directory of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredSnapshot {
    /// The name of the snapshot.
    pub name: String,
    /// True if the schedule has taken it, so that the node may remove it.
    pub is_scheduled: bool,
    /// The size of its files on the node's disk, in bytes.
    pub bytes: u64,
    /// The bytes that its removal would free. The others are shared with the node or with other
    /// snapshots.
    pub exclusive_bytes: u64,
}

/// The effect of a node's snapshots on its disk.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SpaceMetrics {
    pub(crate) stored_count: usize,
    /// The bytes that the removal of all snapshots would free.
    pub(crate) held_bytes: u64,
    /// The number of scheduled snapshots that were removed for their space since startup.
    pub(crate) reclaimed_count: u64,
    pub(super) reclaimed_at: Option<Instant>,
    /// The last time that a log lacked space, and no scheduled snapshot was left to remove.
    pub(super) exhausted_at: Option<Instant>,
}

type RetentionWork = Box<dyn FnOnce(&mut RetentionWorker, &DataDir) + Send>;

enum RetentionMessage {
    Run(RetentionWork),
    Stop,
}

/// A handle to the thread. Dropping it waits for the thread, which may be using the directory.
pub(super) struct Retention {
    sender: Sender<RetentionMessage>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Retention {
    /// Frees the headroom, which the recovery of the stores may need, and starts the thread.
    pub(super) fn start(
        data: &Arc<DataDir>,
        state: SharedState,
        config: &Config,
    ) -> std::io::Result<Self> {
        let mut worker = RetentionWorker {
            state,
            keep_count: config.snapshot_keep,
            has_schedule: config.snapshot_every.is_some(),
            snapshots: Vec::new(),
            checked_at: None,
            unremovable: Vec::new(),
            offer: None,
        };
        worker.check_space(data);
        let (sender, receiver) = channel();
        let data = Arc::downgrade(data);
        let thread = std::thread::Builder::new().name("gridkv-retain".to_owned());
        let thread = thread.spawn(move || worker.run(&data, &receiver))?;
        Ok(Self { sender, thread: Mutex::new(Some(thread)) })
    }

    /// Runs `work` on the thread. Fails if the node has stopped.
    pub(super) async fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut RetentionWorker, &DataDir) -> T + Send + 'static,
    ) -> Result<T, SnapshotError> {
        let (sender, receiver) = oneshot::async_channel();
        let message = RetentionMessage::Run(Box::new(move |worker, data| {
            // The caller may have stopped waiting.
            let _ = sender.send(work(worker, data));
        }));
        self.sender.send(message).map_err(|_| Error::Interrupted)?;
        Ok(receiver.await.map_err(|_| Error::Interrupted)?)
    }

    /// Asks the thread to stop. The first call returns it.
    pub(super) fn stop(&self) -> Option<JoinHandle<()>> {
        // This fails only if the thread has already stopped.
        let _ = self.sender.send(RetentionMessage::Stop);
        self.thread.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl Drop for Retention {
    fn drop(&mut self) {
        // A thread that panicked has already reported its panic.
        let _ = self.stop().map(JoinHandle::join);
    }
}

/// The state of the thread.
pub(super) struct RetentionWorker {
    state: SharedState,
    keep_count: usize,
    has_schedule: bool,
    /// Sorted by name, which for scheduled snapshots is by age.
    snapshots: Vec<(SnapshotName, SnapshotSpace)>,
    /// The last time that the snapshots were compared with the free space.
    checked_at: Option<Instant>,
    /// The snapshots whose removal has failed since the last one was taken. No write waits for them.
    unremovable: Vec<SnapshotName>,
    /// Present while there are snapshots to give up.
    offer: Option<SpaceOffer>,
}

impl RetentionWorker {
    fn run(&mut self, data: &Weak<DataDir>, messages: &Receiver<RetentionMessage>) {
        loop {
            let message = messages.recv_timeout(self.poll_interval());
            let Some(data) = data.upgrade() else { return };
            match message {
                Ok(RetentionMessage::Run(work)) => work(self, &data),
                Ok(RetentionMessage::Stop) | Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout) => {}
            }
            self.check_space(&data);
        }
    }

    fn poll_interval(&self) -> Duration {
        if self.has_schedule || self.offer.is_some() {
            POLL_INTERVAL
        } else if self.snapshots.is_empty() {
            Duration::MAX
        } else {
            MEASURE_INTERVAL
        }
    }

    /// Returns the snapshots that can be given up for space, oldest first.
    fn reclaimable(&self) -> impl Iterator<Item = &(SnapshotName, SnapshotSpace)> {
        self.snapshots.iter().filter(|(name, space)| {
            is_scheduled(name) && space.bytes() > 0 && !self.unremovable.contains(name)
        })
    }

    pub(super) fn measure(&mut self, data: &DataDir) {
        self.snapshots.clear();
        for (name, _) in data.directory().list_snapshots("") {
            let space = data.directory().snapshot_space(&name);
            self.snapshots.push((name, space));
        }
        let can_release = self.reclaimable().next().is_some();
        self.offer = can_release.then(|| data.shared_space().offer());
        let freed_bytes = SnapshotSpace::freed_bytes(self.snapshots.iter().map(|(_, space)| space));
        let metrics = &mut self.state.lock().space;
        metrics.stored_count = self.snapshots.len();
        metrics.held_bytes = freed_bytes.iter().sum();
    }

    /// Gives up as many scheduled snapshots as the disk needs.
    fn check_space(&mut self, data: &DataDir) {
        let [free_bytes, total_bytes] = data.disk_space().unwrap_or_default();
        let has_shortage = data.shared_space().take_shortage();
        let pressure = DiskPressure { free_bytes, total_bytes, has_shortage };
        if has_shortage && self.offer.is_none() {
            let mut state = self.state.lock();
            state.space.exhausted_at = Some(Instant::now());
            state.roll_permit = None;
        }
        let interval = match pressure.missing_bytes() {
            _ if self.offer.is_none() => MEASURE_INTERVAL,
            _ if has_shortage => Duration::ZERO,
            0 => MEASURE_INTERVAL,
            _ => MEASURE_INTERVAL_LOW_SPACE,
        };
        if self.checked_at.is_some_and(|at| at.elapsed() < interval) {
            return;
        }
        self.checked_at = Some(Instant::now());
        self.measure(data);
        let freed_bytes = SnapshotSpace::freed_bytes(self.reclaimable().map(|(_, space)| space));
        let victims = self.reclaimable().take(pressure.removal_count(&freed_bytes));
        let victims: Vec<_> = victims.map(|(name, _)| name.clone()).collect();
        if !victims.is_empty() {
            self.reclaim(data, victims);
        }
    }

    fn reclaim(&mut self, data: &DataDir, victims: Vec<SnapshotName>) {
        for name in victims {
            assert!(is_scheduled(&name), "a manual snapshot is removed only on request");
            if let Err(error) = data.directory().remove_snapshot(&name) {
                tracing::error!(%error, "cannot remove a scheduled snapshot to free disk space");
                self.unremovable.push(name);
                continue;
            }
            tracing::warn!(
                name = name.as_str(),
                "removed a scheduled snapshot early to free disk space; enlarge the disk or lower \
                 `snapshot_keep`"
            );
            let metrics = &mut self.state.lock().space;
            metrics.reclaimed_count += 1;
            metrics.reclaimed_at = Some(Instant::now());
        }
        let remaining = History::read(data.directory());
        self.state.lock().history.newest_ms = remaining.newest_ms;
        std::thread::sleep(SETTLE_TIME);
        data.shared_space().take_shortage();
        self.measure(data);
    }

    /// Removes the oldest scheduled snapshots beyond the retention count. One that is `uploading` is
    /// kept, or an upload that is slower than the retention period would never complete.
    pub(super) fn prune(&mut self, data: &DataDir, uploading: Option<&SnapshotName>) {
        let mut scheduled = data.directory().list_snapshots("");
        scheduled.retain(|(name, _)| is_scheduled(name));
        scheduled.truncate(scheduled.len().saturating_sub(self.keep_count));
        for (name, _) in scheduled.iter().filter(|(name, _)| Some(name) != uploading) {
            match data.directory().remove_snapshot(name) {
                Ok(()) => tracing::info!(name = name.as_str(), "removed an old snapshot"),
                Err(error) => tracing::warn!(%error, "cannot remove an old snapshot"),
            }
        }
        self.unremovable.clear();
        self.measure(data);
    }

    pub(super) fn list(&mut self, data: &DataDir) -> Vec<StoredSnapshot> {
        self.measure(data);
        let describe = |(name, space): &(SnapshotName, SnapshotSpace)| StoredSnapshot {
            name: name.as_str().to_owned(),
            is_scheduled: is_scheduled(name),
            bytes: space.bytes(),
            exclusive_bytes: SnapshotSpace::freed_bytes([space])[0],
        };
        self.snapshots.iter().map(describe).collect()
    }

    pub(super) fn remove(
        &mut self,
        data: &DataDir,
        name: &SnapshotName,
    ) -> Result<(), SnapshotError> {
        if data.directory().list_snapshots("").iter().all(|(stored, _)| stored != name) {
            return Err(SnapshotError::NotFound { name: name.as_str().to_owned() });
        }
        data.directory().remove_snapshot(name)?;
        tracing::info!(name = name.as_str(), "removed a snapshot on request");
        self.measure(data);
        Ok(())
    }
}
