//! Performs the [steps of a snapshot](super) on its own thread.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_lite::future::{block_on, or};
use gridkv_cluster::quorum::OpError;
use gridkv_cluster::topology::Flushes;
use gridkv_cluster::{Slot, Timestamp, WallTime};
use gridkv_core::error::Error;
use gridkv_core::replication::readiness::UnreadyReason;
use gridkv_core::shard::{Shard, Shards, Store, roll_logs};
use gridkv_storage::directory::{self, ClusterPart, DirectoryError, SnapshotName, SnapshotSpec};
use gridkv_storage::verify_snapshot_files;

use super::retention::RetentionWorker;
use super::settle::{
    ClusterCut, SettleCheck, is_node_settled, wait_until_sealed, wait_until_settled,
};
use super::{
    CatalogSource, SnapshotError, SnapshotInfo, Snapshots, is_scheduled, not_on_disk, retention_of,
};
use crate::backup::remote::Uploader;
use crate::clock::wall_time;
use crate::runtime::caller::Caller;
use crate::runtime::data::DataDir;
use crate::runtime::state::CoreState;

/// Polling interval while waiting for the wall clock to pass the cut.
const CUT_POLL_INTERVAL: Duration = Duration::from_micros(200);

/// Maximum wait for the wall clock, which passes the cut within a millisecond unless it was set
/// back.
const WALL_CLOCK_WAIT_MAX: Duration = Duration::from_millis(20);

/// Maximum wait for a cut that is in the future.
const CUT_WAIT_MAX: Duration = Duration::from_secs(10);

/// The delay after which a scheduled snapshot of this node alone is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// A snapshot that has been taken.
struct Taken {
    info: SnapshotInfo,
    metadata: directory::SnapshotInfo,
    /// The number of changes that the shards have made.
    change_count: u64,
}

/// Coordinates a snapshot on a dedicated thread.
pub(super) struct Coordinator {
    pub(super) caller: Caller,
    pub(super) data: Arc<DataDir>,
    pub(super) name: SnapshotName,
    /// The agreed cut of a cluster-wide snapshot; `None` for a local one.
    pub(super) cluster_cut: Option<ClusterCut>,
    pub(super) created_at: WallTime,
    pub(super) started_at: Instant,
}

impl Coordinator {
    /// Takes the snapshot, logs and records its result, and applies retention.
    pub(super) fn run(&self) -> Result<SnapshotInfo, SnapshotError> {
        // Pinned files hold space too, for which writes should wait.
        let _offer = self.is_scheduled().then(|| self.data.shared_space().offer());
        let result = self.take();
        let took = self.started_at.elapsed();
        let name = self.name.as_str();
        match &result {
            Ok(Taken { info, .. }) => {
                tracing::info!(
                    name, path = %info.path.display(), files = info.file_count, bytes = info.bytes,
                    ?took, "snapshot taken"
                );
                // This fails only if the node is stopping.
                let _ = self.apply_retention();
                if let Some(uploader) = &Snapshots::of(self.caller.node()).uploader {
                    uploader.on_snapshot();
                }
            }
            Err(error) => tracing::error!(name, %error, "snapshot failed"),
        }
        self.record(&result, took);
        result.map(|it| SnapshotInfo { took, ..it.info })
    }

    fn is_scheduled(&self) -> bool {
        is_scheduled(&self.name)
    }

    /// Records the result of [`Self::take`], which allows the next snapshot to start.
    fn record(&self, result: &Result<Taken, SnapshotError>, took: Duration) {
        let mut state = Snapshots::of(self.caller.node()).state();
        if let Some(part) = state.latest_part.as_mut().filter(|_| self.cluster_cut.is_some()) {
            debug_assert!(part.name == self.name.as_str() && part.result.is_none());
            let path = result.as_ref().map(|it| it.info.path.display().to_string());
            part.result = Some(path.map_err(ToString::to_string));
        }
        match result {
            Ok(taken) => state.history.on_success(&taken.metadata, self.is_scheduled()),
            // The request is at fault, and a snapshot of that name exists.
            Err(SnapshotError::Directory(DirectoryError::SnapshotPresent { .. })) => {}
            Err(_) => state.history.on_failure(self.is_scheduled()),
        }
        if self.is_scheduled() {
            let delay = if self.cluster_cut.is_some() { Duration::ZERO } else { RETRY_DELAY };
            state.retry_at = result.is_err().then(|| Instant::now() + delay);
        }
        let metrics = &mut state.metrics;
        metrics.started_at = None;
        metrics.duration = Some(took);
        metrics.succeeded = result.is_ok();
        if let Ok(Taken { change_count, .. }) = result {
            metrics.saved_at = self.created_at;
            metrics.change_count = *change_count;
            metrics.count += 1;
        }
    }

    /// Reports the new snapshot to the retention thread, and waits until it has removed old ones.
    fn apply_retention(&self) -> Result<(), SnapshotError> {
        let retention = retention_of(&self.caller)?;
        if !self.is_scheduled() {
            return block_on(retention.call(RetentionWorker::measure));
        }
        let uploader = Snapshots::of(self.caller.node()).uploader.as_ref();
        let uploading = uploader.and_then(Uploader::current);
        block_on(retention.call(move |worker, data| worker.prune(data, uploading.as_ref())))
    }

    /// Returns the part of the cluster's data that this node currently holds, or `None` for a
    /// standalone node.
    fn ownership(&self) -> Result<Option<Ownership>, SnapshotError> {
        if !self.caller.node().is_replicated() {
            return Ok(None);
        }
        let state = block_on(self.caller.cluster_state())?;
        let local = state.local.and_then(|local| state.topology.by_node(local));
        let local = local.ok_or(Error::NotApplied { why: OpError::NoCluster })?;
        let is_complete = block_on(self.caller.on_all_cores(is_complete))?.into_iter().all(|it| it);
        if !is_complete && self.cluster_cut.is_some() {
            return Err(SnapshotError::Recovering);
        }
        let is_replica_of = |slot: &Slot| {
            state.placement.replica_set(slot.first()).current().contains(&local.node())
        };
        let quorums = self.caller.node().config.cluster.quorums();
        let quorum_of = |slot: Slot| {
            quorums.backup_size(state.placement.replica_set(slot.first()).current().len())
        };
        Ok(Some(Ownership {
            quorum: Slot::all().map(quorum_of).max(),
            member: local.name.to_string(),
            members: state.topology.members.iter().map(|it| it.name.to_string()).collect(),
            slots: Slot::all().filter(|slot| is_complete && is_replica_of(slot)).collect(),
            flushes: state.topology.flushes.clone(),
        }))
    }

    /// Returns the part of the cluster's data that this node held both at the start of the snapshot
    /// and now.
    fn part(
        &self,
        initial: Option<Ownership>,
        cut: Timestamp,
    ) -> Result<Option<ClusterPart>, SnapshotError> {
        let Some((initial, current)) = initial.zip(self.ownership()?) else { return Ok(None) };
        // A slot that moved in the meantime might be missing from every member's snapshot.
        if initial.slots != current.slots && self.cluster_cut.is_some() {
            return Err(SnapshotError::Rebalancing);
        }
        let mut slots: Vec<(u16, u16)> = Vec::new();
        for slot in initial.slots.intersection(&current.slots) {
            match slots.last_mut() {
                Some((_, last)) if *last + 1 == slot.number() => *last += 1,
                _ => slots.push((slot.number(), slot.number())),
            }
        }
        // A flush that happened while the snapshot waited for its cut is also recorded in the
        // pinned files, but a member of a new cluster reads only some of those files.
        let cleared = if current.flushes.all().timestamp <= cut {
            current.flushes.all()
        } else {
            initial.flushes.all()
        };
        let cutoffs = initial.flushes.databases().iter().chain(current.flushes.databases().iter());
        let flushed = cutoffs.filter(|(_, cutoff)| *cutoff <= cut).collect();
        let Ownership { member, members, quorum, .. } = current;
        let is_cluster_wide = self.cluster_cut.is_some();
        Ok(Some(ClusterPart { member, members, slots, quorum, is_cluster_wide, cleared, flushed }))
    }

    /// Fails if the cut would come from a wrong clock. Later versions must exceed the cut, so one in the future would
    /// stop this member's writes until then.
    fn check_clocks(&self) -> Result<(), SnapshotError> {
        let is_wrong = |state: &mut CoreState| {
            state.core.replication.as_ref().is_some_and(|it| it.has_wrong_clock(state.time()))
        };
        let drift_max = self.caller.node().config.cluster.clock_drift_max;
        let is_far_ahead = |it: ClusterCut| it.cut.wall() > wall_time() + drift_max + CUT_WAIT_MAX;
        if block_on(self.caller.on_all_cores(is_wrong))?.contains(&true)
            || self.cluster_cut.is_some_and(is_far_ahead)
        {
            return Err(SnapshotError::ClocksApart);
        }
        Ok(())
    }

    /// Waits, for a bounded time, until the wall clock has passed the cut.
    fn wait_for_cut(&self, cut: Timestamp) {
        let (wait_until, timeout) = if self.cluster_cut.is_some() {
            // The clocks of other nodes may lag by up to the allowed drift.
            (cut.wall() + self.caller.node().config.cluster.clock_drift_max, CUT_WAIT_MAX)
        } else {
            (cut.wall(), WALL_CLOCK_WAIT_MAX)
        };
        let started_at = Instant::now();
        while wall_time() <= wait_until && started_at.elapsed() < timeout {
            std::thread::sleep(CUT_POLL_INTERVAL);
        }
    }

    /// Waits for a step that needs disk space. A scheduled snapshot gives up when no more can be
    /// freed, because writes may be waiting for the files that it has pinned.
    fn unless_exhausted<T>(
        &self,
        step: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        if !self.is_scheduled() {
            return block_on(step);
        }
        let (permit, revoked) = oneshot::async_channel();
        Snapshots::of(self.caller.node()).state().roll_permit = Some(permit);
        block_on(or(step, async {
            // The channel is only ever closed.
            let _ = revoked.await;
            Err(Error::DiskFull)
        }))
    }

    /// Performs the steps in the module documentation.
    fn take(&self) -> Result<Taken, SnapshotError> {
        if self.is_scheduled() && Snapshots::of(self.caller.node()).is_space_exhausted() {
            // The logs depend on reusing their files, which a snapshot would prevent.
            return Err(Error::DiskFull.into());
        }
        self.check_clocks()?;
        let mut pins = PinGuard { caller: &self.caller, cores: Vec::new() };
        let announce = |cut| {
            let announce = move |state: &mut CoreState| {
                state.core.with_replication(|it, _| it.announce_cut(cut))
            };
            block_on(self.caller.on_all_cores(announce))
        };
        self.cluster_cut.map(|it| announce(it.cut)).transpose()?;
        // The snapshot excludes what follows an incomplete transaction, so none may precede it.
        for core in 0..self.caller.node().layout.core_count {
            block_on(self.caller.run_retryable(core, |it| {
                it.stores().for_each(Store::await_markers);
                Ok(())
            }))?;
        }
        let latest = pins.pin()?;
        let ownership = self.ownership()?;
        let local_cut = Timestamp::last_of(wall_time().max(latest.wall()));
        let cut = self.cluster_cut.map_or(local_cut, |it| it.cut);
        if latest > cut {
            return Err(SnapshotError::ClockAhead);
        }
        announce(cut)?;
        self.wait_for_cut(cut);
        let advance_clocks = move |state: &mut CoreState| state.core.advance_clocks(cut);
        block_on(self.caller.on_all_cores(advance_clocks))?;
        let check =
            self.cluster_cut.map_or::<SettleCheck, _>(is_node_settled, |it| it.are_members_settled);
        wait_until_settled(&self.caller, check).ok_or(SnapshotError::Unsettled)?;
        let (mut files, mut change_count) = (Vec::new(), 0);
        for core in 0..self.caller.node().layout.core_count {
            let rolled = self.unless_exhausted(self.caller.run_retryable(core, roll_logs()))?;
            let names = rolled.files.ok_or_else(|| not_on_disk(&self.caller))?;
            wait_until_sealed(&self.caller, core, &names)?;
            files.extend(names);
            change_count += rolled.change_count;
        }
        // A snapshot without those records must not replace the earlier ones.
        verify_snapshot_files(&self.caller.node().config.storage, self.data.directory(), &files)?;
        let created_ms = self.created_at.as_millis();
        let part = self.part(ownership, cut)?;
        let token_key = self.caller.node().token_keys.current();
        let node = self.caller.node();
        let catalog = node.extension::<CatalogSource>().and_then(|source| source.0(node));
        let (name, catalog) = (&self.name, catalog.as_deref());
        let contents =
            SnapshotSpec { name, cut, created_ms, files: &files, token_key, part, catalog };
        let is_cancelled = || self.caller.node().quit.load(Ordering::Acquire);
        let (path, metadata) = self.data.directory().take_snapshot(&contents, &is_cancelled)?;
        let info = SnapshotInfo {
            name: self.name.as_str().to_owned(),
            path,
            cut,
            created_at: self.created_at,
            file_count: metadata.file_count,
            bytes: metadata.bytes,
            took: self.started_at.elapsed(),
        };
        Ok(Taken { info, metadata, change_count })
    }
}

/// The part of the cluster's data that a member holds at one point in time.
struct Ownership {
    member: String,
    members: Vec<String>,
    /// The slots for which the member has complete replicas.
    slots: BTreeSet<Slot>,
    /// See [`ClusterPart::quorum`].
    quorum: Option<usize>,
    flushes: Flushes,
}

/// Returns false if the core may be missing acknowledged writes, or may hold keys whose tombstones
/// the other replicas have already collected.
fn is_complete(state: &mut CoreState) -> bool {
    use UnreadyReason::{Empty, Recovering, Verifying};
    let now = state.time();
    let Some(replication) = &state.core.replication else { return true };
    let reasons = replication.unready_reasons(now, &state.core.shards);
    !reasons.iter().any(|reason| matches!(reason, Verifying | Empty | Recovering(..)))
}

/// A guard that unpins the WAL files of these cores when dropped.
struct PinGuard<'a> {
    caller: &'a Caller,
    cores: Vec<usize>,
}

impl PinGuard<'_> {
    /// Pins all shards. Returns the highest timestamp known to any of them.
    fn pin(&mut self) -> Result<Timestamp, Error> {
        let mut latest = Timestamp::ZERO;
        for core in 0..self.caller.node().layout.core_count {
            let pin = |shards: &mut Shards| {
                shards.iter_mut().map(Shard::pin_files).max().unwrap_or(Timestamp::ZERO)
            };
            latest = latest.max(block_on(self.caller.on_shards(core, pin))?);
            self.cores.push(core);
        }
        Ok(latest)
    }
}

impl Drop for PinGuard<'_> {
    fn drop(&mut self) {
        for core in self.cores.drain(..) {
            let unpin = |shards: &mut Shards| shards.iter_mut().for_each(Shard::unpin_files);
            // This fails only if the core has stopped, which also releases its pins.
            let _ = block_on(self.caller.on_shards(core, unpin));
        }
    }
}
