//! Merges the live records of several shards into a new directory.
//!
//! ```text
//!   recovery point, or deletions of replicas -> readers, one per source shard -> writers, one per new shard
//! ```
//!
//! Records merge by version, so the order in which the readers deliver them does not matter.

use std::collections::{BTreeMap, VecDeque};

use gridkv_cluster::{Mutation, Timestamp, Version, WallTime};

use super::cuts::consistent_cuts;
use super::writers::write_shards;
use super::{OfflineError, RestoreStats, RestoreTarget, RestoreWindow, recover_shard};
use crate::backend::Options;
use crate::directory::Directory;
use crate::disk::{DirectDisk, Disk, SyncMethod};
use crate::file::format::{Kind, LogLocation, read_record};
use crate::file::recovery::inventory::Expected;
use crate::file::recovery::{RecoveryOptions, RecoveryReport};
use crate::file::{FileOptions, FileStorage};
use crate::lineage::Lineage;

/// Each reader holds an index and a segment in memory, and more would only wait for the disk.
const READER_COUNT_MAX: usize = 16;

/// A shard that has been recovered up to its cut.
pub(super) type Opened<D> = (FileStorage<D>, RecoveryReport);
/// Receives the records to restore.
pub(super) type Sink<'a> = &'a mut dyn FnMut(&Mutation<'_>) -> Result<(), OfflineError>;

/// How long the files of a fetched shard remain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// Until the end of the restore.
    Kept,
    /// Until the next shard is fetched.
    Transient,
}

/// Fills a new directory with the merged records of its sources, restricted to a window. The
/// sources are either one directory or the directories of a cluster's members, some of which may be
/// missing records that others have. The shard counts may differ.
///
/// # Errors
///
/// [`OfflineError`]; the new directory is then unusable.
pub fn restore(
    from: &[Directory],
    window: RestoreWindow,
    to: &Directory,
    method: SyncMethod,
) -> Result<RestoreStats, OfflineError> {
    from.iter().try_for_each(|source| check_placement(source, to))?;
    let shards = from.iter().flat_map(|dir| (0..dir.shard_count()).map(move |index| (dir, index)));
    let shards: Vec<(&Directory, u16)> = shards.collect();
    let source = MergeSource {
        shards,
        are_replicas: from.len() > 1,
        has_recovery_point: from.len() == 1,
        fetch: &|_| Ok(Retention::Kept),
    };
    let target = RestoreTarget { directory: to, method, now: WallTime::EPOCH };
    source.restore_into(window, target, &|_, _| true, &mut |_| {})
}

/// Checks that keys keep their slots. The pages of a collection could not follow it to another.
pub(super) fn check_placement(from: &Directory, to: &Directory) -> Result<(), OfflineError> {
    if from.token_key().database_zero() != to.token_key().database_zero() {
        return Err(OfflineError::DatabaseZero(from.path().display().to_string()));
    }
    Ok(())
}

/// A copy of a shard's WAL.
#[derive(Debug)]
pub struct ShardCopy<D> {
    /// The disk that holds the WAL's files.
    pub disk: D,
    /// Options specific to the file store.
    pub setup: FileOptions,
    /// General options of the store.
    pub options: Options,
}

impl<D: Disk + Clone> ShardCopy<D> {
    pub(super) fn open(
        &self,
        cut: Timestamp,
    ) -> Result<(FileStorage<D>, RecoveryReport), OfflineError> {
        let (expected, lineage) = (Expected::Ledger, Lineage::default());
        let recovery = RecoveryOptions { cut, is_offline: true, expected, lineage };
        FileStorage::recover(self.disk.clone(), self.setup.clone(), &self.options, recovery)
            .map_err(|source| OfflineError::Open {
                directory: self.setup.directory.clone(),
                source,
            })
    }
}

/// Visits the records that [`restore`] would write from copies of the WALs of a cluster's members,
/// restricted to a window. If several copies have a key, each of their records is visited.
///
/// # Errors
///
/// [`OfflineError`] if a copy cannot be read.
pub fn read_copies<D: Disk + Clone>(
    copies: &[ShardCopy<D>],
    window: RestoreWindow,
    visit: &mut dyn FnMut(&Mutation<'_>),
) -> Result<RestoreStats, OfflineError> {
    let (mut deleted, mut restored) = (Deletions::new(window), RestoreStats::default());
    for copy in copies {
        restored.missing_count +=
            copy.open(window.cut)?.0.collect_deletions(window.cut, &|_| true, &mut deleted)?;
    }
    for copy in copies {
        let includes = |record: &Mutation<'_>| !deleted.supersedes(record);
        restored.add(&copy_live(copy.open(window.cut)?, window, &includes, &mut |record| {
            visit(record);
            Ok(())
        })?);
    }
    Ok(restored)
}

/// The shards whose records are merged.
pub(super) struct MergeSource<'a> {
    pub(super) shards: Vec<(&'a Directory, u16)>,
    /// True if several shards may be replicas of the same key.
    pub(super) are_replicas: bool,
    /// True for all shards of a standalone node.
    pub(super) has_recovery_point: bool,
    /// Provides the files of a shard before each read of it.
    pub(super) fetch: &'a dyn Fn(usize) -> Result<Retention, OfflineError>,
}

impl MergeSource<'_> {
    /// Writes the live records into a new directory, except those that another shard has deleted. `includes`
    /// selects the keys of each shard, and `on_damage` receives the number of each damaged one.
    pub(super) fn restore_into(
        &self,
        window: RestoreWindow,
        target: RestoreTarget<'_>,
        includes: &(dyn Fn(usize, &[u8]) -> bool + Sync),
        on_damage: &mut dyn FnMut(usize),
    ) -> Result<RestoreStats, OfflineError> {
        let (cuts, mut deleted) = (self.cuts(window.cut)?, Deletions::new(window));
        // The number of unreadable tombstones of each shard.
        let mut unreadable_counts = Vec::new();
        if self.are_replicas {
            let collect = |number, (mut store, _): Opened<DirectDisk>| {
                let mut own = Deletions::new(window);
                let count =
                    store.collect_deletions(window.cut, &|key| includes(number, key), &mut own)?;
                Ok((own, count))
            };
            self.read_each(&cuts, collect, |(own, unreadable_count)| {
                deleted.merge(own);
                unreadable_counts.push(unreadable_count);
            })?;
        }
        write_shards(target, |writers| {
            let copy = |number, opened| {
                let is_wanted =
                    |it: &Mutation<'_>| includes(number, it.key) && !deleted.supersedes(it);
                writers.with_sink(|sink| copy_live(opened, window, &is_wanted, sink))
            };
            let mut restored = RestoreStats::default();
            self.read_each(&cuts, copy, |mut read| {
                let number = restored.read_shard_count as usize;
                read.missing_count += unreadable_counts.get(number).unwrap_or(&0);
                if read.has_damage() {
                    on_damage(number);
                }
                restored.add(&read);
                let (done, of) = (restored.read_shard_count, self.shards.len());
                tracing::info!(done, of, "finished reading a source shard");
            })?;
            Ok(restored)
        })
    }

    /// Returns the highest timestamp to restore from each shard.
    pub(super) fn cuts(&self, cut: Timestamp) -> Result<Vec<Timestamp>, OfflineError> {
        let (cuts, mut all) = (vec![cut; self.shards.len()], Vec::new());
        if !self.has_recovery_point || cuts.len() == 1 {
            return Ok(cuts);
        }
        let read = |number, (mut store, _): Opened<DirectDisk>| Ok(store.read_markers(number));
        self.read_each(&cuts, read, |markers| all.push(markers))?;
        Ok(consistent_cuts(&all, cut))
    }

    /// Recovers each shard up to its cut and runs `work` on it, for several shards concurrently. `gather` receives
    /// the results in the order of the shards.
    pub(super) fn read_each<T: Send>(
        &self,
        cuts: &[Timestamp],
        work: impl Fn(usize, Opened<DirectDisk>) -> Result<T, OfflineError> + Sync,
        mut gather: impl FnMut(T),
    ) -> Result<(), OfflineError> {
        let cpu_count = std::thread::available_parallelism().map_or(1, usize::from);
        let (thread_count, work) = (cpu_count.min(READER_COUNT_MAX), &work);
        std::thread::scope(|scope| {
            let mut readers = VecDeque::new();
            for (number, &(directory, index)) in self.shards.iter().enumerate() {
                let must_finish =
                    (self.fetch)(number)? == Retention::Transient || number + 1 == cuts.len();
                let read = move || work(number, recover_shard(directory, index, cuts[number])?);
                readers.push_back(scope.spawn(read));
                while (must_finish || readers.len() >= thread_count)
                    && let Some(reader) = readers.pop_front()
                {
                    gather(reader.join().expect("reading a shard does not panic")?);
                }
            }
            Ok(())
        })
    }
}

/// Passes the live records of a shard that `includes` selects to `sink`.
pub(super) fn copy_live<D: Disk>(
    (mut store, recovered): Opened<D>,
    window: RestoreWindow,
    includes: &dyn Fn(&Mutation<'_>) -> bool,
    sink: Sink<'_>,
) -> Result<RestoreStats, OfflineError> {
    let record_count = store.index.totals().key_count;
    let flushed = window.after_database_flushes(&store.unreclaimed_flushes()).flushed;
    let mut missing_count = record_count;
    for file in store.segment_files() {
        store.visit_live(file, &mut |record| {
            missing_count = missing_count.saturating_sub(1);
            let is_wanted =
                includes(record) && flushed.tombstone(record.key, record.version).is_none();
            if is_wanted { sink(record) } else { Ok(()) }
        })?;
    }
    Ok(RestoreStats {
        damaged_count: recovered.damages.iter().filter(|it| it.loses_records()).count() as u64,
        missing_count,
        read_shard_count: 1,
        read_record_count: record_count,
        ..RestoreStats::default()
    })
}

impl<D: Disk> FileStorage<D> {
    /// Collects the deletions of wanted keys, up to the timestamp `cut`. Returns the number of those that are
    /// unreadable, whose keys another source may bring back.
    fn collect_deletions(
        &mut self,
        cut: Timestamp,
        includes: &dyn Fn(&[u8]) -> bool,
        deleted: &mut Deletions,
    ) -> Result<u64, OfflineError> {
        let mut unreadable_count = 0;
        for file in self.segment_files() {
            let (id, bytes) = self.read_segment(file).map_err(|source| self.open_error(source))?;
            let listed = self.visit_toc(file, &mut |store, entry| {
                let location = LogLocation::new(id, entry.offset);
                if entry.version.timestamp > cut {
                    return;
                }
                if entry.kind == Kind::Clear {
                    deleted.cleared = deleted.cleared.max(entry.version);
                } else if matches!(entry.kind, Kind::Tombstone | Kind::Expired)
                    && !store.purges.is_void(entry.token, entry.version, location)
                {
                    match bytes.get(entry.offset as usize..).and_then(|it| read_record(id, it)) {
                        Some(record) if includes(record.mutation.key) => {
                            deleted.add(record.mutation.key.into(), entry.version);
                        }
                        Some(_) => {}
                        None => unreadable_count += 1,
                    }
                }
            });
            listed.map_err(|source| self.open_error(source))?;
        }
        Ok(unreadable_count)
    }
}

/// Keys deleted in one source, for which another source may still have an older value.
#[derive(Debug)]
struct Deletions {
    keys: BTreeMap<Box<[u8]>, Version>,
    /// Version up to which everything was removed.
    cleared: Version,
}

impl Deletions {
    const fn new(window: RestoreWindow) -> Self {
        Self { keys: BTreeMap::new(), cleared: window.cleared }
    }

    fn add(&mut self, key: Box<[u8]>, version: Version) {
        let stored = self.keys.entry(key).or_default();
        *stored = (*stored).max(version);
    }

    fn merge(&mut self, other: Self) {
        self.cleared = self.cleared.max(other.cleared);
        other.keys.into_iter().for_each(|(key, version)| self.add(key, version));
    }

    fn supersedes(&self, mutation: &Mutation<'_>) -> bool {
        let deleted = self.keys.get(mutation.key).copied().unwrap_or_default();
        mutation.version <= deleted.max(self.cleared)
    }
}
