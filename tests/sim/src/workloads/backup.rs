//! Cluster-wide backups, taken as an operator would take them: each node copies its write-ahead
//! logs up to a common cut. At the end of a run, every backup is restored and compared with the
//! replies that clients received.
//!
//! A backup is abandoned if a node stops or the membership changes while it is in progress.

use std::collections::BTreeMap;
use std::time::Duration;

use gridkv_cluster::{Instant, Timestamp, Version, WallTime};
use gridkv_storage::backend::LogPosition;
use gridkv_storage::disk::{Disk, Faults, SimulatedDisk};
use gridkv_storage::file::{RestoreWindow, ShardCopy, read_copies};

use crate::workloads::history::logical_value;
use crate::world::event::Event;
use crate::world::store;
use crate::world::{Node, World};

/// Time needed for the backup request to reach all nodes.
const REQUEST_DELAY_MAX: Duration = Duration::from_millis(20);
/// Interval between the steps of a backup.
const STEP_INTERVAL: Duration = Duration::from_millis(5);
/// Time limit for a backup of a healthy cluster.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(20);

/// The backups of a run.
#[derive(Default)]
pub(crate) struct Backups {
    in_progress: Option<Backup>,
    pub(crate) completed: Vec<Backup>,
}

/// A backup of all nodes.
pub(crate) struct Backup {
    pub(crate) started_at: Instant,
    pub(crate) completed_at: Instant,
    /// Highest write timestamp that the backup includes.
    pub(crate) cut: Timestamp,
    window: RestoreWindow,
    /// The run number of each node's process.
    runs: Vec<u64>,
    progress: Vec<NodeProgress>,
    copies: Vec<ShardCopy<SimulatedDisk>>,
}

/// One node's progress in a backup.
enum NodeProgress {
    /// The node waits until every other node's clock has passed the cut, and then for free space to
    /// roll its logs. `rolled` counts the logs rolled so far.
    Started {
        rolled: usize,
        /// When the clocks were advanced past the cut.
        cut_at: Option<Instant>,
    },
    /// The node waits for its logs to become durable up to these positions.
    Rolled(Vec<LogPosition>),
    Copied,
}

impl Backup {
    /// Returns the records that a restore from all nodes would produce, by key.
    pub(crate) fn restore(&self) -> BTreeMap<Vec<u8>, (Version, Vec<u8>)> {
        let mut records: BTreeMap<Vec<u8>, (Version, bool, Vec<u8>)> = BTreeMap::new();
        let restored = read_copies(&self.copies, self.window, &mut |mutation| {
            let value = mutation.value.expect("only values are restored");
            let value = logical_value(mutation.value_type, value);
            let is_expired = mutation.expires_at.is_some_and(|at| at <= self.cut.wall());
            let newest = records.entry(mutation.key.to_vec()).or_default();
            if newest.0 < mutation.version {
                *newest = (mutation.version, is_expired, value);
            }
        });
        let restored = restored.expect("a backup can be read");
        assert_eq!((restored.damaged_count, restored.missing_count), (0, 0), "corrupt backup");
        // Expired records are also restored, but are not visible to clients.
        let records = records.into_iter().filter(|(_, (_, is_expired, _))| !is_expired);
        records.map(|(key, (version, _, value))| (key, (version, value))).collect()
    }
}

impl World {
    /// Starts a backup of all nodes. Returns `false` if a backup is not currently possible.
    pub(crate) fn start_backup(&mut self) -> bool {
        let are_all_healthy = self.nodes.iter().all(|node| {
            let is_member = node.process.as_ref().is_some_and(|it| it.node_id().is_some());
            is_member && !node.is_paused && !node.has_failed_wal && !node.is_corrupted
        });
        // A backup waits for every clock to reach the fastest one, which large jumps prevent.
        if !self.options.has_durable_wal()
            || self.options.faults.wild_jump.is_some()
            || !are_all_healthy
            || self.departure.is_some()
            || self.backups.in_progress.is_some()
        {
            return false;
        }
        let wall = (0..self.nodes.len()).map(|node| self.node_now(node).wall).max();
        let wall = wall.unwrap_or(WallTime::EPOCH);
        let cut = Timestamp::last_of(wall + self.options.drift_max + REQUEST_DELAY_MAX);
        for node in &mut self.nodes {
            let process = node.process.as_mut().expect("all nodes are running");
            process.stores_mut().into_iter().for_each(|(_, store)| store.pin());
            process.announce_cut(cut);
        }
        let topologies = self.running().filter_map(|(_, process)| process.topology());
        let window = topologies.fold(RestoreWindow::up_to(cut), |window, it| {
            window.after_flush(it.flushes.all()).after_database_flushes(&it.flushes.databases())
        });
        self.backups.in_progress = Some(Backup {
            window,
            started_at: self.now,
            completed_at: self.now,
            cut,
            runs: self.nodes.iter().map(|it| it.run).collect(),
            progress: self
                .nodes
                .iter()
                .map(|_| NodeProgress::Started { rolled: 0, cut_at: None })
                .collect(),
            copies: Vec::new(),
        });
        self.schedule(STEP_INTERVAL, Event::Backup);
        true
    }

    /// Takes a backup of a healthy cluster.
    pub(crate) fn back_up(&mut self) {
        // First wait for any backup that started during the fault phase.
        let is_idle = |world: &Self| world.backups.in_progress.is_none();
        assert!(self.run_until(BACKUP_TIMEOUT, is_idle), "the backup timed out");
        let previous_count = self.backups.completed.len();
        if self.start_backup() {
            assert!(self.run_until(BACKUP_TIMEOUT, is_idle), "the backup timed out");
            assert!(self.backups.completed.len() > previous_count, "the backup was abandoned");
        }
    }

    /// Advances the backup in progress on every node. Abandons the backup if a node has stopped or
    /// the membership has changed.
    pub(crate) fn advance_backup(&mut self) {
        let Some(mut backup) = self.backups.in_progress.take() else { return };
        let is_cluster_unchanged =
            self.nodes.iter().map(|it| it.run).eq(backup.runs.iter().copied())
                && self.nodes.iter().all(|it| it.process.is_some())
                && self.departure.is_none();
        for node in 0..self.nodes.len() {
            let is_same_process = self.nodes[node].run == backup.runs[node];
            let is_pinned =
                is_same_process && !matches!(backup.progress[node], NodeProgress::Copied);
            if !is_cluster_unchanged && is_pinned {
                let stores = self.nodes[node].process.as_mut().map(|it| it.stores_mut());
                stores.into_iter().flatten().for_each(|(_, store)| store.unpin());
            } else if is_cluster_unchanged && !self.nodes[node].is_paused {
                self.back_up_node(node, &mut backup);
                self.run_iteration(node);
            }
        }
        if !is_cluster_unchanged {
            self.report.count("abandoned backups");
        } else if backup.progress.iter().all(|it| matches!(it, NodeProgress::Copied)) {
            backup.completed_at = self.now;
            self.report.count("backups");
            self.backups.completed.push(backup);
        } else {
            self.backups.in_progress = Some(backup);
            self.schedule(STEP_INTERVAL, Event::Backup);
        }
    }

    /// Advances one node's part of a backup as far as currently possible.
    fn back_up_node(&mut self, node: usize, backup: &mut Backup) {
        let now = self.node_now(node);
        let is_settled = |(host, progress): (&Node, &NodeProgress)| match progress {
            NodeProgress::Started { cut_at, .. } => {
                host.process.as_ref().zip(*cut_at).is_some_and(|(it, at)| it.is_settled(at))
            }
            _ => true,
        };
        let are_all_settled = self.nodes.iter().zip(&backup.progress).all(is_settled);
        let host = &mut self.nodes[node];
        // Running another node may have triggered a cluster-wide power failure.
        let Some(process) = &mut host.process else { return };
        match &mut backup.progress[node] {
            NodeProgress::Started { rolled, cut_at } => {
                if now.wall <= backup.cut.wall() + self.options.drift_max {
                    return;
                }
                process.advance_clock_past(backup.cut);
                cut_at.get_or_insert(now.at);
                if !are_all_settled {
                    return;
                }
                let mut stores = process.stores_mut();
                for (_, store) in stores.iter_mut().skip(*rolled) {
                    if store.roll().is_err() {
                        return;
                    }
                    *rolled += 1;
                }
                let positions = stores.into_iter().map(|(_, store)| {
                    store.request_commit();
                    store.appended()
                });
                backup.progress[node] = NodeProgress::Rolled(positions.collect());
            }
            NodeProgress::Rolled(positions) => {
                let mut stores = process.stores_mut();
                if !stores.iter().zip(&*positions).all(|((_, store), at)| store.durable() >= *at) {
                    return;
                }
                let count = self.options.layouts[node].shards;
                // Snapshots of earlier releases record the token key from before the node joined.
                let has_local_key = self.options.has_upgrades && !self.options.has_epilogue;
                for (shard, store) in &mut stores {
                    let names = store.closed_segments().expect("the store is file-backed");
                    let disk = copy_files(&host.disks[usize::from(*shard)], &names);
                    let shard = store::Shard { index: *shard, count, has_local_key };
                    backup.copies.push(store::shard_copy(shard, disk));
                    store.unpin();
                }
                backup.progress[node] = NodeProgress::Copied;
            }
            NodeProgress::Copied => {}
        }
    }
}

/// Returns a new disk that contains copies of the named files.
pub(crate) fn copy_files(disk: &SimulatedDisk, names: &[String]) -> SimulatedDisk {
    let copy = SimulatedDisk::new(0, Faults::NONE);
    for (file, _) in disk.files() {
        if names.contains(&file.name()) {
            copy.put(file, disk.bytes(file).expect("a listed file exists"));
        }
    }
    copy
}
