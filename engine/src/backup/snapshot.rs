//! Snapshots of a running node.
//!
//! ```text
//!   cores   pin ---> pass the cut ---> roll, durable ---------------------> unpin
//!   thread      cut           waits            links, SNAPSHOT, rename
//! ```
//!
//! A separate thread leads; the cores run short steps for it, and go on serving between them.
//!
//! 1. The shards keep all files of their logs from here on.
//! 2. The cut is the end of a millisecond that no clock of the node has passed, and no clock of
//!    another node whose writes are here. Each clock of this node is moved past it: later writes are
//!    newer than the cut, and are not in the snapshot.
//! 3. Each shard rolls its log, so that all older writes are in files that are not written to any
//!    more, and waits until they are durable.
//! 4. The files get a second name in the snapshot's directory.
//!
//! # Contents of a snapshot
//!
//! Every write whose version is at most the cut, and no other. A write that was acknowledged before
//! the snapshot was requested is in it; a write that began after the snapshot was taken is not. The
//! thread waits for the wall clock before it moves the clocks. So if one write was made after
//! another was acknowledged, the snapshot never holds only the later one.
//!
//! # Invariants
//!
//! - One snapshot at a time.
//! - Files that are pinned get unpinned, however the snapshot ends.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures_lite::future::block_on;
use gridkv_cluster::replication::Why;
use gridkv_cluster::{Slot, Timestamp, Version, WallTime};
use gridkv_core::error::Error;
use gridkv_core::replication::readiness::Unready;
use gridkv_core::shard::Shard;
use gridkv_core::shards::{Shards, roll_logs};
use gridkv_storage::directory::{Contents, DirectoryError, NameError, Part, SnapshotName};

use crate::api::handle::Handle;
use crate::backup::remote::{SCHEDULED, UploadFigures, Uploader};
use crate::config::Config;
use crate::error::{OpenError, wrong};
use crate::runtime::clock::wall_time;
use crate::runtime::data::Data;
use crate::runtime::node::Node;
use crate::runtime::plugin::Cluster;
use crate::runtime::state::CoreState;

/// Longest wait for the wall clock: it passes the cut within a millisecond, unless it was set back.
const WALL_LIMIT: Duration = Duration::from_millis(20);

/// Longest wait for a cut that lies ahead.
const CUT_LIMIT: Duration = Duration::from_secs(10);

/// Longest delay before a scheduled snapshot that could not be begun is tried again.
const RETRY: Duration = Duration::from_secs(10);

/// A finished snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotInfo {
    /// Its name.
    pub name: String,
    /// Its directory.
    pub path: PathBuf,
    /// The highest timestamp of a write that is in it.
    pub cut: Timestamp,
    /// When it was requested.
    pub created_at: WallTime,
    /// Number of log files in it.
    pub file_count: usize,
    /// Size of these files, whose space is shared with the node's own files for as long as the node
    /// keeps them.
    pub bytes: u64,
    /// How long it took.
    pub took: Duration,
}

/// A snapshot was not taken. Nothing of it is left.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The store keeps no files that links could preserve.
    #[error(
        "snapshots need a store on disk with a log, such as `file`: this node's `storage` is {storage}"
    )]
    NotOnDisk {
        /// The backend.
        storage: String,
    },
    /// Another snapshot is being taken.
    #[error("a snapshot is being taken already: try again when it is done")]
    UnderWay,
    /// The name is not allowed.
    #[error(transparent)]
    Name(#[from] NameError),
    /// A shard could not take part.
    #[error(transparent)]
    Shard(#[from] Error),
    /// The snapshot is to match those of other nodes, but this node already has newer writes.
    #[error("this node's clock is too far ahead of the others'")]
    Ahead,
    /// The snapshot is to match those of other nodes, but this node's copies are out of date.
    #[error("this node is still catching up with the others: try again when it is ready")]
    Behind,
    /// The snapshot is to match those of other nodes, but slots have moved to or from this node meanwhile.
    #[error("slots have moved while the snapshot was taken: try again when the move is over")]
    Moved,
    /// The snapshot's files could not be created.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// No thread could be started.
    #[error("cannot start a thread: {0}")]
    Thread(std::io::Error),
}

pub(crate) struct Snapshots {
    /// Weak, as a handle may outlive its engine, and must not keep the directory locked.
    data: Weak<Data>,
    state: Mutex<SnapshotState>,
    uploader: Option<Uploader>,
}

/// Figures about the snapshots of this run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SnapshotFigures {
    /// When the current snapshot was begun, if there is one.
    pub(crate) begun_at: Option<Instant>,
    /// When the last successful snapshot was requested; before the first, when the node started.
    pub(crate) saved_at: WallTime,
    /// Whether the last snapshot succeeded.
    pub(crate) is_well: bool,
    /// How long the last one took.
    pub(crate) took: Option<Duration>,
    pub(crate) count: u64,
    /// Records written by all shards up to the last successful snapshot.
    pub(crate) record_count: u64,
}

struct SnapshotState {
    figures: SnapshotFigures,
    /// The name of this node's latest part of a snapshot of all members; once it has ended, with its directory or the
    /// reason for its failure.
    part: Option<(String, Option<Result<String, String>>)>,
    thread: Option<JoinHandle<()>>,
    /// When the next scheduled snapshot is due.
    due_at: Option<Instant>,
    /// Number of scheduled snapshots of the whole cluster that this node has begun its part of.
    shared_count: u64,
    /// Set when this node's part of such a snapshot has failed, as it does while slots move: it takes its own then.
    is_left_out: bool,
    /// The thread that asks all members for the scheduled snapshot.
    asker: Option<JoinHandle<()>>,
}

/// Receives the result of a snapshot.
type Outcome = oneshot::AsyncReceiver<Result<SnapshotInfo, SnapshotError>>;

impl Snapshots {
    /// The interval of scheduled snapshots is counted from the last of them.
    pub(crate) fn new(
        data: Option<&Arc<Data>>,
        started_at: WallTime,
        config: &Config,
    ) -> Result<Self, OpenError> {
        let every = config.snapshot_every;
        let latest = data.and_then(|data| data.directory().snapshots_of(SCHEDULED).pop());
        let age = latest.and_then(|(_, made_at)| made_at.elapsed().ok());
        let left = every.map(|every| age.map_or(every, |age| every.saturating_sub(age)));
        let due_at = left.filter(|_| data.is_some()).map(|left| Instant::now() + left);
        let figures = SnapshotFigures {
            begun_at: None,
            saved_at: started_at,
            is_well: true,
            took: None,
            count: 0,
            record_count: 0,
        };
        let state = Mutex::new(SnapshotState {
            figures,
            part: None,
            thread: None,
            due_at,
            shared_count: 0,
            is_left_out: false,
            asker: None,
        });
        let uploader = start_uploader(data, config)?;
        Ok(Self { data: data.map_or_else(Weak::new, Arc::downgrade), state, uploader })
    }

    /// Begins a snapshot if one is due by schedule.
    pub(crate) fn keep_schedule(&self, node: &Arc<Node>) {
        let Some(every) = node.config.snapshot_every else { return };
        if std::mem::take(&mut self.state().is_left_out) {
            return self.take_alone(&Handle::of_command(node), every);
        }
        if self.state().due_at.is_none_or(|due_at| Instant::now() < due_at) {
            return;
        }
        self.state().due_at = Some(Instant::now() + every);
        let handle = Handle::of_command(node);
        if let Some(cluster) = node.cluster
            && node.config.is_on_disk()
        {
            return self.ask_all(cluster, handle, every);
        }
        self.take_alone(&handle, every);
    }

    /// Begins a scheduled snapshot of this node only.
    fn take_alone(&self, handle: &Handle, every: Duration) {
        if let Err(error) = start(handle, Some(&scheduled_name()), None) {
            tracing::warn!(%error, "a scheduled snapshot waits");
            self.state().due_at = Some(Instant::now() + every.min(RETRY));
        }
    }

    /// Begins a scheduled snapshot of all members, unless another member does: parts with different cuts cannot be
    /// restored together.
    fn ask_all(&self, cluster: &'static dyn Cluster, handle: Handle, every: Duration) {
        let mut state = self.state();
        if state.asker.as_ref().is_some_and(|it| !it.is_finished()) {
            return;
        }
        let shared_count = state.shared_count;
        let ask = move || {
            let (node, snapshots) = (handle.node(), &handle.node().snapshots);
            let is_over = || {
                node.quit.load(Ordering::Acquire) || snapshots.state().shared_count != shared_count
            };
            if let Err(why) = cluster.start_scheduled_snapshot(&handle, &scheduled_name, &is_over) {
                tracing::warn!(why, "the scheduled snapshot is not one of all members");
                if !is_over() {
                    snapshots.take_alone(&handle, every);
                }
            }
        };
        match std::thread::Builder::new().name("gridkv-schedule".to_owned()).spawn(ask) {
            Ok(asker) => state.asker = Some(asker),
            Err(error) => {
                tracing::warn!(%error, "a scheduled snapshot waits");
                state.due_at = Some(Instant::now() + every.min(RETRY));
            }
        }
    }

    /// Figures about copies on other machines, if the node makes any.
    pub(crate) fn uploads(&self) -> Option<UploadFigures> {
        self.uploader.as_ref().map(Uploader::figures)
    }

    /// What is wrong with these copies.
    pub(crate) fn upload_trouble(&self) -> Option<String> {
        self.uploads()?.trouble()
    }

    /// Gives up the present upload; the next run repeats it.
    pub(crate) fn finish_uploads(&self) {
        self.uploader.iter().for_each(Uploader::finish);
    }

    /// Waits until no snapshot is being taken.
    pub(crate) fn finish(&self) {
        let thread = self.state().thread.take();
        if let Some(thread) = thread {
            // A panic there has been reported by that thread.
            let _ = thread.join();
        }
    }

    /// The state is consistent after each step, so a panic elsewhere does no harm.
    fn state(&self) -> MutexGuard<'_, SnapshotState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the result of the current snapshot.
    fn end(
        &self,
        took: Duration,
        taken: Option<(WallTime, u64)>,
        part: Option<Result<String, String>>,
    ) {
        let mut state = self.state();
        if let (Some((_, outcome)), Some(_)) = (&mut state.part, &part) {
            *outcome = part;
        }
        let figures = &mut state.figures;
        figures.begun_at = None;
        figures.took = Some(took);
        figures.is_well = taken.is_some();
        if let Some((saved_at, record_count)) = taken {
            figures.saved_at = saved_at;
            figures.record_count = record_count;
            figures.count += 1;
        }
    }
}

#[cfg(feature = "node")]
impl Snapshots {
    /// Free bytes on the disk of the data directory, if there is one.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        let space = rustix::fs::statvfs(self.data.upgrade()?.directory().path()).ok()?;
        Some(space.f_bavail * space.f_frsize)
    }

    pub(crate) fn figures(&self) -> SnapshotFigures {
        self.state().figures
    }

    /// The result of this node's part of the snapshot of all members with that name; `None` while it is being taken.
    pub(crate) fn outcome_of(&self, name: &str) -> Option<Result<String, String>> {
        match &self.state().part {
            Some((its, outcome)) if its == name => outcome.clone(),
            _ => Some(Err("the node has restarted since, or begun another snapshot".to_owned())),
        }
    }
}

fn start_uploader(
    data: Option<&Arc<Data>>,
    config: &Config,
) -> Result<Option<Uploader>, OpenError> {
    let Some(target) = &config.uploads.target else { return Ok(None) };
    let refused = |problem: &str| wrong("snapshot_to", problem);
    let Some(data) = data.filter(|_| config.is_on_disk()) else {
        let storage = config.storage.clone();
        return Err(refused(&SnapshotError::NotOnDisk { storage }.to_string()));
    };
    let quit = Arc::default();
    let store =
        target.open(config.uploads.timeout, Arc::clone(&quit)).map_err(|it| refused(&it))?;
    tracing::info!(%target, "snapshots are sent");
    let started = Uploader::start(store, quit, data.directory().snapshots(), config.uploads.keep);
    started.map(Some).map_err(|error| refused(&SnapshotError::Thread(error).to_string()))
}

fn not_on_disk(handle: &Handle) -> SnapshotError {
    SnapshotError::NotOnDisk { storage: handle.node().config.storage.clone() }
}

/// Starts a snapshot; without a `name` it is named by the time.
///
/// `cut` is given if the snapshot is to match those of other nodes: it lies ahead.
pub(crate) fn start(
    handle: &Handle,
    name: Option<&str>,
    cut: Option<Timestamp>,
) -> Result<Outcome, SnapshotError> {
    let snapshots = &handle.node().snapshots;
    let Some(data) = snapshots.data.upgrade() else {
        return Err(not_on_disk(handle));
    };
    let created_at = wall_time();
    let name = match name {
        Some(name) => SnapshotName::new(name)?,
        None => SnapshotName::new(&name_of(created_at))?,
    };
    let (sender, outcome) = oneshot::async_channel();
    let mut state = snapshots.state();
    // A thread that has panicked has not reported its end.
    let is_running = state.thread.as_ref().is_some_and(|it| !it.is_finished());
    if is_running && state.figures.begun_at.is_some() {
        return Err(SnapshotError::UnderWay);
    }
    let begun_at = Instant::now();
    if cut.is_some() {
        state.part = Some((name.as_str().to_owned(), None));
    }
    if cut.is_some() && name.as_str().starts_with(SCHEDULED) {
        state.shared_count += 1;
        state.due_at = handle.node().config.snapshot_every.map(|every| begun_at + every);
    }
    let leader =
        Leader { handle: Handle::of_command(handle.node()), data, name, cut, created_at, begun_at };
    let lead = move || {
        let taken = leader.lead();
        // The directory is released before the result is sent.
        drop(leader);
        // The receiver may have been dropped.
        let _ = sender.send(taken);
    };
    let thread = std::thread::Builder::new().name("gridkv-snapshot".to_owned()).spawn(lead);
    state.thread = Some(thread.map_err(SnapshotError::Thread)?);
    state.figures.begun_at = Some(begun_at);
    Ok(outcome)
}

fn scheduled_name() -> String {
    format!("{SCHEDULED}{}", name_of(wall_time()))
}

/// A name that sorts by time.
fn name_of(time: WallTime) -> String {
    let time = std::time::UNIX_EPOCH + Duration::from_millis(time.as_millis());
    humantime::format_rfc3339_millis(time).to_string().replace(':', "-")
}

/// Leads a snapshot, on its own thread.
struct Leader {
    handle: Handle,
    data: Arc<Data>,
    name: SnapshotName,
    cut: Option<Timestamp>,
    created_at: WallTime,
    begun_at: Instant,
}

impl Leader {
    fn lead(&self) -> Result<SnapshotInfo, SnapshotError> {
        let taken = self.take();
        let took = self.begun_at.elapsed();
        let name = self.name.as_str();
        match &taken {
            Ok((info, _)) => tracing::info!(
                name, path = %info.path.display(), files = info.file_count, bytes = info.bytes,
                ?took, "snapshot taken"
            ),
            Err(error) => tracing::error!(name, %error, "a snapshot has failed"),
        }
        if taken.is_ok() && name.starts_with(SCHEDULED) {
            self.remove_old();
        }
        if let (Ok(_), Some(uploader)) = (&taken, &self.handle.node().snapshots.uploader) {
            uploader.on_snapshot();
        }
        let known = taken.as_ref().ok().map(|(_, record_count)| (self.created_at, *record_count));
        let outcome = taken.as_ref().map(|(info, _)| info.path.display().to_string());
        let part = self.cut.map(|_| outcome.map_err(ToString::to_string));
        self.handle.node().snapshots.end(took, known, part);
        if taken.is_err() && self.cut.is_some() && name.starts_with(SCHEDULED) {
            self.handle.node().snapshots.state().is_left_out = true;
        }
        taken.map(|(info, _)| SnapshotInfo { took, ..info })
    }

    /// Removes the oldest scheduled snapshots beyond the number that is kept.
    fn remove_old(&self) {
        let mut known = self.data.directory().snapshots_of(SCHEDULED);
        let excess = known.len().saturating_sub(self.handle.node().config.snapshot_keep);
        // Otherwise no upload would ever end that takes longer than snapshots are kept.
        let uploader = self.handle.node().snapshots.uploader.as_ref();
        let is_sent_now = |name: &SnapshotName| uploader.is_some_and(|it| it.is_sending(name));
        for (name, _) in known.drain(..excess).filter(|(name, _)| !is_sent_now(name)) {
            match self.data.directory().remove_snapshot(&name) {
                Ok(()) => tracing::info!(name = name.as_str(), "an old snapshot was removed"),
                Err(error) => tracing::warn!(%error, "an old snapshot stays"),
            }
        }
    }

    /// What this node has of its cluster's keys now; `None` without a cluster.
    fn holdings(&self) -> Result<Option<Holdings>, SnapshotError> {
        if !self.handle.is_replicated() {
            return Ok(None);
        }
        let state = block_on(self.handle.cluster_state())?;
        let own = state.own.and_then(|own| state.topology.by_node(own));
        let own = own.ok_or(Error::NotApplied { why: Why::NoCluster })?;
        let is_whole = block_on(self.handle.on_all_cores(is_whole))?.into_iter().all(|it| it);
        if !is_whole && self.cut.is_some() {
            return Err(SnapshotError::Behind);
        }
        let has = |slot: &Slot| state.placement.set(slot.first()).present().contains(&own.node());
        Ok(Some(Holdings {
            member: own.name.to_string(),
            members: state.topology.members.iter().map(|it| it.name.to_string()).collect(),
            slots: Slot::all().filter(|slot| is_whole && has(slot)).collect(),
            cleared: state.topology.cleared(),
        }))
    }

    /// The part of a cluster's keys that this node has had from the start of the snapshot until now.
    fn part(
        &self,
        before: Option<Holdings>,
        cut: Timestamp,
    ) -> Result<Option<Part>, SnapshotError> {
        let Some((before, now)) = before.zip(self.holdings()?) else { return Ok(None) };
        // A slot that has moved meanwhile may be in no member's snapshot.
        if before.slots != now.slots && self.cut.is_some() {
            return Err(SnapshotError::Moved);
        }
        let mut slots: Vec<(u16, u16)> = Vec::new();
        for slot in before.slots.intersection(&now.slots) {
            match slots.last_mut() {
                Some((_, last)) if *last + 1 == slot.number() => *last += 1,
                _ => slots.push((slot.number(), slot.number())),
            }
        }
        // A flush while the snapshot waited for its cut is in the pinned files, too. But a member of a new cluster
        // reads only some of them.
        let cleared = if now.cleared.timestamp <= cut { now.cleared } else { before.cleared };
        Ok(Some(Part { member: now.member, members: now.members, slots, cleared }))
    }

    fn take(&self) -> Result<(SnapshotInfo, u64), SnapshotError> {
        let mut pins = Pins { handle: &self.handle, cores: Vec::new() };
        let latest = pins.pin()?;
        let holdings = self.holdings()?;
        let own_cut = Timestamp::last_of(wall_time().max(latest.wall()));
        let cut = self.cut.unwrap_or(own_cut);
        if latest > cut {
            return Err(SnapshotError::Ahead);
        }
        // Clocks of other nodes may be behind by up to the allowed drift.
        let (past, limit) = match self.cut {
            Some(cut) => {
                let drift_max = self.handle.node().config.cluster.clock_drift_max;
                (cut.wall() + drift_max, CUT_LIMIT)
            }
            None => (cut.wall(), WALL_LIMIT),
        };
        let waited_from = Instant::now();
        while wall_time() <= past && waited_from.elapsed() < limit {
            std::thread::sleep(Duration::from_micros(200));
        }
        let pass = move |state: &mut CoreState| state.core.pass(cut);
        block_on(self.handle.on_all_cores(pass))?;
        let (mut files, mut record_count) = (Vec::new(), 0);
        for core in 0..self.handle.node().layout.core_count {
            let rolled = block_on(self.handle.again_on(core, roll_logs()))?;
            let kept = rolled.files.ok_or_else(|| not_on_disk(&self.handle))?;
            files.extend(kept);
            record_count += rolled.record_count;
        }
        let created_ms = self.created_at.as_millis();
        let part = self.part(holdings, cut)?;
        let token_key = self.handle.node().token_keys.current();
        let contents =
            Contents { name: &self.name, cut, created_ms, files: &files, token_key, part };
        let is_cancelled = || self.handle.node().quit.load(Ordering::Acquire);
        let (path, note) = self.data.directory().take_snapshot(&contents, &is_cancelled)?;
        let info = SnapshotInfo {
            name: self.name.as_str().to_owned(),
            path,
            cut,
            created_at: self.created_at,
            file_count: note.file_count,
            bytes: note.bytes,
            took: Duration::ZERO,
        };
        Ok((info, record_count))
    }
}

/// What a member has of its cluster's keys at one moment.
struct Holdings {
    member: String,
    members: Vec<String>,
    /// The slots of which it has whole copies.
    slots: BTreeSet<Slot>,
    cleared: Version,
}

/// False while a core may lack acknowledged writes, or have keys whose deletion the others have forgotten.
fn is_whole(state: &mut CoreState) -> bool {
    let now = state.time();
    let core = &state.core;
    let lacks =
        |it: &Unready| matches!(it, Unready::Doubtful | Unready::Empty | Unready::Behind(..));
    core.replication.as_ref().is_none_or(|it| !it.unready(now, &core.shards).iter().any(lacks))
}

/// The cores whose shards keep their files.
struct Pins<'a> {
    handle: &'a Handle,
    cores: Vec<usize>,
}

impl Pins<'_> {
    /// Pins all shards. Returns the highest timestamp that one of them knows.
    fn pin(&mut self) -> Result<Timestamp, Error> {
        let mut latest = Timestamp::ZERO;
        for core in 0..self.handle.node().layout.core_count {
            let pin = |shards: &mut Shards| {
                shards.iter_mut().map(Shard::pin).max().unwrap_or(Timestamp::ZERO)
            };
            latest = latest.max(block_on(self.handle.on_shards(core, pin))?);
            self.cores.push(core);
        }
        Ok(latest)
    }
}

impl Drop for Pins<'_> {
    fn drop(&mut self) {
        for core in self.cores.drain(..) {
            let unpin = |shards: &mut Shards| shards.iter_mut().for_each(Shard::unpin);
            // Fails only when the core has ended, and its pins with it.
            let _ = block_on(self.handle.on_shards(core, unpin));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A name made of the time is one and says when.
    #[test]
    fn default_snapshot_name_tells_its_time() {
        let name = name_of(WallTime::from_millis(1_795_305_600_123));
        assert_eq!(name, "2026-11-22T00-00-00.123Z");
        assert_eq!(SnapshotName::new(&name).unwrap().as_str(), name);
    }
}
