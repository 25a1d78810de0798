//! Cluster-wide backups, taken as an operator would take them: each node copies its write-ahead
//! logs up to a common cut. At the end of a run, every backup is restored and compared with the
//! replies that clients received.
//!
//! A backup is abandoned if a node stops or the membership changes while it is in progress.

use std::collections::BTreeMap;
use std::time::Duration;

use gridkv_cluster::{Instant, Timestamp, Version, WallTime};
use gridkv_storage::Durability;
use gridkv_storage::backend::LogPosition;
use gridkv_storage::disk::{Disk, Faults, SimulatedDisk};
use gridkv_storage::file::{ShardCopy, Window, read_copies};

use super::event::Event;
use super::options::Backend;
use super::store;
use super::world::World;
use crate::history::shown;

/// Time needed for the backup request to reach all nodes.
const ASKED_WITHIN: Duration = Duration::from_millis(20);
/// Interval between the steps of a backup.
const STEP: Duration = Duration::from_millis(5);
/// Time limit for a backup of a healthy cluster.
const TAKEN_MAX: Duration = Duration::from_secs(20);

/// The backups of a run.
#[derive(Default)]
pub(super) struct Backups {
    in_progress: Option<Backup>,
    pub(super) done: Vec<Backup>,
}

/// A backup of all nodes.
pub(super) struct Backup {
    pub(super) begun: Instant,
    pub(super) ended: Instant,
    /// Highest write timestamp that the backup includes.
    pub(super) cut: Timestamp,
    window: Window,
    /// The run number of each node's process.
    runs: Vec<u64>,
    parts: Vec<Part>,
    copies: Vec<ShardCopy<SimulatedDisk>>,
}

/// One node's progress in a backup.
enum Part {
    /// The node waits until every other node's clock has passed the cut, and then for free space to
    /// roll its logs. `rolled` counts the logs rolled so far.
    Begun {
        rolled: usize,
    },
    /// The node waits for its logs to become durable up to these positions.
    Rolled(Vec<LogPosition>),
    Taken,
}

impl Backup {
    /// Returns the records that a restore from all nodes would produce, by key.
    pub(super) fn restore(&self) -> BTreeMap<Vec<u8>, (Version, Vec<u8>)> {
        let mut records: BTreeMap<Vec<u8>, (Version, bool, Vec<u8>)> = BTreeMap::new();
        let restored = read_copies(&self.copies, self.window, &mut |mutation| {
            let value =
                shown(mutation.value_type, mutation.value.expect("only values are restored"));
            let has_ended = mutation.expires_at.is_some_and(|at| at <= self.cut.wall());
            let known = records.entry(mutation.key.to_vec()).or_default();
            if known.0 < mutation.version {
                *known = (mutation.version, has_ended, value);
            }
        });
        let restored = restored.expect("a backup can be read");
        assert_eq!((restored.damaged_count, restored.missing_count), (0, 0), "a backup is sound");
        // Expired records are also restored, but are not visible to clients.
        let records = records.into_iter().filter(|(_, (_, has_ended, _))| !has_ended);
        records.map(|(key, (version, _, value))| (key, (version, value))).collect()
    }
}

impl World {
    /// Starts a backup of all nodes. Returns `false` if a backup is not currently possible.
    pub(super) fn begin_backup(&mut self) -> bool {
        let has_logs =
            self.options.backend == Backend::File && self.options.durability == Durability::Commit;
        // A backup waits for every clock to reach the fastest one, so large clock jumps rule it
        // out.
        let has_clocks = self.options.faults.wild_jump.is_none();
        let are_all_there = (0..self.nodes.len()).all(|node| {
            let it = &self.nodes[node];
            let is_member = it.process.as_ref().is_some_and(|process| process.own().is_some());
            is_member && !it.is_paused && !it.is_doomed && !it.is_rotten
        });
        if !has_logs
            || !has_clocks
            || !are_all_there
            || self.departure.is_some()
            || self.backups.in_progress.is_some()
        {
            return false;
        }
        let wall = (0..self.nodes.len()).map(|node| self.node_now(node).wall).max();
        let wall = wall.unwrap_or(WallTime::EPOCH);
        let cut = Timestamp::last_of(wall + self.options.drift_max + ASKED_WITHIN);
        for node in &mut self.nodes {
            let process = node.process.as_mut().expect("all nodes are running");
            process.stores_mut().into_iter().for_each(|(_, store)| store.pin());
        }
        let flushes = self.running().filter_map(|(_, process)| Some(process.topology()?.cleared()));
        let window = flushes.fold(Window::up_to(cut), Window::after_flush);
        self.backups.in_progress = Some(Backup {
            window,
            begun: self.now,
            ended: self.now,
            cut,
            runs: self.nodes.iter().map(|it| it.run).collect(),
            parts: self.nodes.iter().map(|_| Part::Begun { rolled: 0 }).collect(),
            copies: Vec::new(),
        });
        self.after(STEP, Event::Backup);
        true
    }

    /// Takes a backup of a healthy cluster.
    pub(super) fn back_up(&mut self) {
        // First wait for any backup that started during the fault phase.
        let is_idle = |world: &Self| world.backups.in_progress.is_none();
        assert!(self.run_until(TAKEN_MAX, is_idle), "a backup is never taken");
        let before = self.backups.done.len();
        if self.begin_backup() {
            assert!(self.run_until(TAKEN_MAX, is_idle), "a backup is never taken");
            assert!(self.backups.done.len() > before, "a healthy cluster abandons a backup");
        }
    }

    /// Advances the backup in progress on every node. Abandons the backup if a node has stopped or
    /// the membership has changed.
    pub(super) fn advance_backup(&mut self) {
        let Some(mut backup) = self.backups.in_progress.take() else { return };
        let is_same = self.nodes.iter().map(|it| it.run).eq(backup.runs.iter().copied())
            && self.nodes.iter().all(|it| it.process.is_some())
            && self.departure.is_none();
        for node in 0..self.nodes.len() {
            let is_same_process = self.nodes[node].run == backup.runs[node];
            if !is_same && is_same_process && !matches!(backup.parts[node], Part::Taken) {
                let stores = self.nodes[node].process.as_mut().map(|it| it.stores_mut());
                stores.into_iter().flatten().for_each(|(_, store)| store.unpin());
            } else if is_same && !self.nodes[node].is_paused {
                self.back_up_node(node, &mut backup);
                self.run_iteration(node);
            }
        }
        if !is_same {
            self.report.count("abandoned backups");
        } else if backup.parts.iter().all(|it| matches!(it, Part::Taken)) {
            backup.ended = self.now;
            self.report.count("backups");
            self.backups.done.push(backup);
        } else {
            self.backups.in_progress = Some(backup);
            self.after(STEP, Event::Backup);
        }
    }

    /// Advances one node's part of a backup as far as currently possible.
    fn back_up_node(&mut self, node: usize, backup: &mut Backup) {
        let now = self.node_now(node);
        let it = &mut self.nodes[node];
        // Running another node may have triggered a cluster-wide power failure.
        let Some(process) = &mut it.process else { return };
        match &mut backup.parts[node] {
            Part::Begun { rolled } => {
                if now.wall <= backup.cut.wall() + self.options.drift_max {
                    return;
                }
                process.pass(backup.cut);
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
                backup.parts[node] = Part::Rolled(positions.collect());
            }
            Part::Rolled(positions) => {
                let mut stores = process.stores_mut();
                if !stores.iter().zip(&*positions).all(|((_, store), at)| store.durable() >= *at) {
                    return;
                }
                let count = self.options.layouts[node].shards;
                // Snapshots of earlier releases record the token key from before the node joined.
                let has_own_key = self.options.is_upgraded && !self.options.has_epilogue;
                for (shard, store) in &mut stores {
                    let names = store.record_files().expect("its records are in files");
                    let disk = copy_files(&it.disks[usize::from(*shard)], &names);
                    let shard = store::Shard { index: *shard, count, has_own_key };
                    backup.copies.push(store::copy(shard, disk));
                    store.unpin();
                }
                backup.parts[node] = Part::Taken;
            }
            Part::Taken => {}
        }
    }
}

/// Returns a new disk that contains copies of the named files.
pub(super) fn copy_files(disk: &SimulatedDisk, names: &[String]) -> SimulatedDisk {
    let copy = SimulatedDisk::new(0, Faults::NONE);
    for (file, _) in disk.files() {
        if names.contains(&file.name()) {
            copy.put(file, disk.bytes(file).expect("a listed file exists"));
        }
    }
    copy
}
