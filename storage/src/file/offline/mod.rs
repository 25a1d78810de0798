//! Offline operations on a data directory that no node is using: verification, restore and repair.

mod cuts;
mod repair;
mod restore;
mod segment_image;
pub mod slot_restore;
mod window;
mod writers;

use std::path::Path;
use std::time::Duration;

use gridkv_cluster::model::cutoffs::Cutoffs;
use gridkv_cluster::model::mutation;
use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::{Mutation, ShardRange, Timestamp, Token, ValueType, Version, WallTime};

pub use self::cuts::cuts_of_copies;
pub use self::repair::{Collections, DamagedKey, Loss, Replacement, repair};
pub use self::restore::{Retention, ShardCopy, read_copies, restore};
pub use self::segment_image::{has_damaged_records, unused_range};
pub use self::window::RestoreWindow;
use super::damage::{Damage, DamagedPart};
use super::error::RecoveryError;
use super::format::{
    DATA_START, HeaderBlock, Kind, SegmentId, TocEntry, parse_header, read_record, read_toc,
    read_trailer, toc_bytes,
};
use super::index::{KeyId, Location};
use super::log::{FileMeta, FileState};
use super::recovery::inventory::{Expected, read, take_inventory};
use super::recovery::scan::{Scan, scan};
use super::recovery::{RecoveryOptions, RecoveryReport};
use super::{FileOptions, FileStorage};
use crate::atomic_file::UNUSABLE;
use crate::backend::{
    Durability, Error, Eviction, Keyspace as _, Log as _, Marker, Options, Records as _, Tombstones,
};
use crate::directory::{Directory, DirectoryError};
use crate::disk::{
    BLOCK_BYTES, Buffer, DirectDisk, Disk, FileId, IoPort, SharedSpace, SyncMethod, parse_file_name,
};

/// A minimal cache, because an offline store serves no reads.
const CACHE_BYTES: u64 = 64 << 10;
/// Describes a shard of a snapshot that differs from its digest.
const REPLACED: &str =
    "a segment, which is missing or not the one that the snapshot was taken with";

/// The result of checking a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardReport {
    /// Number of the shard.
    pub shard: u16,
    /// Segments with records.
    pub segment_count: usize,
    /// Records, including dead ones.
    pub record_count: u64,
    /// Keys whose value is readable.
    pub key_count: u64,
    /// Bytes of their keys and values.
    pub payload_bytes: u64,
    /// Bytes of the live records.
    pub live_bytes: u64,
    /// Size of the WAL's files, in bytes.
    pub disk_bytes: u64,
    /// Bytes of torn writes, which were in flight when the WAL was last written.
    pub torn_bytes: u64,
    /// The highest version.
    pub version_max: Version,
    /// The damage found.
    pub damages: Vec<Damage>,
    /// The keys of the collections that are incomplete or malformed.
    pub damaged_keys: Vec<Vec<u8>>,
}

impl ShardReport {
    /// Returns the number of damaged regions and collections.
    #[must_use]
    pub const fn damage_count(&self) -> usize {
        self.damages.len() + self.damaged_keys.len()
    }
}

/// Returns true if the collection with this root is intact, given a function that reads records.
pub type CollectionCheck<'a> =
    &'a dyn Fn(&Mutation<'_>, &mut dyn FnMut(&[u8]) -> Option<Vec<u8>>) -> bool;

/// The result of a restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RestoreStats {
    /// Restored keys.
    pub key_count: u64,
    /// Those of them that have expired. A node does not serve them.
    pub expired_count: u64,
    /// Bytes of their keys and values.
    pub payload_bytes: u64,
    /// Damaged regions of the source in which records may have been lost.
    pub damaged_count: u64,
    /// Keys that the source's index lists but whose records were not found.
    pub missing_count: u64,
    /// Shards of the source that were read.
    pub read_shard_count: u64,
    /// Live records in those shards, including records of other slots.
    pub read_record_count: u64,
}

impl RestoreStats {
    /// Returns true if a part of the source could not be read.
    #[must_use]
    pub const fn has_damage(&self) -> bool {
        self.damaged_count + self.missing_count > 0
    }

    const fn add(&mut self, other: &Self) {
        self.key_count += other.key_count;
        self.expired_count += other.expired_count;
        self.payload_bytes += other.payload_bytes;
        self.damaged_count += other.damaged_count;
        self.missing_count += other.missing_count;
        self.read_shard_count += other.read_shard_count;
        self.read_record_count += other.read_record_count;
    }
}

/// The new directory that a restore fills.
#[derive(Clone, Copy, Debug)]
pub struct RestoreTarget<'a> {
    /// An empty directory.
    pub directory: &'a Directory,
    /// How its files are made durable.
    pub method: SyncMethod,
    /// The time by which keys count as [expired](RestoreStats::expired_count).
    pub now: WallTime,
}

/// A directory could not be checked or restored.
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    /// A shard's directory could not be opened.
    #[error("cannot open {directory}")]
    Disk {
        /// Path of the directory.
        directory: String,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// A shard's WAL could not be read.
    #[error("cannot read {directory}")]
    Open {
        /// Path of the directory.
        directory: String,
        /// The reason why the shard could not be opened.
        source: RecoveryError,
    },
    /// The metadata of a directory could not be read or written.
    #[error(transparent)]
    Manifest(#[from] DirectoryError),
    /// The files of a shard could not be fetched.
    #[error("{0}")]
    Fetch(String),
    /// The snapshot in this directory places database 0 differently from the others.
    #[error("{0} was created with another value of `--database-0` than the other snapshots")]
    DatabaseZero(String),
    /// A write to the new directory was rejected.
    #[error("cannot write to {directory}")]
    Write {
        /// Path of the directory.
        directory: String,
        /// The reason for the rejection.
        source: Error,
    },
}

fn file_options(directory: &Directory, path: &Path) -> FileOptions {
    FileOptions {
        cache_bytes_max: CACHE_BYTES,
        durability: Durability::None,
        segment_bytes: directory.segment_bytes(),
        scrub_interval: Duration::ZERO,
        space: SharedSpace::default(),
        directory: path.display().to_string(),
    }
}

fn options(directory: &Directory, index: u16) -> Options {
    Options {
        range: ShardRange::new(index, directory.shard_count()),
        token_key: directory.token_key(),
        disk: None,
        memory_bytes_max: None,
        eviction: Eviction::Refuse,
        tombstones: Tombstones::Drop,
        seed: 0,
    }
}

fn open_disk(path: &Path, method: SyncMethod) -> Result<DirectDisk, OfflineError> {
    DirectDisk::open(path, IoPort::new(), method)
        .map_err(|source| OfflineError::Disk { directory: path.display().to_string(), source })
}

fn expected_files(directory: &Directory) -> Expected {
    match (Directory::is_snapshot(directory.path()), directory.has_extents()) {
        (true, true) => Expected::SealedSegments,
        (true, false) => Expected::Headers,
        (false, _) => Expected::Ledger,
    }
}

/// Returns true if a restore would find that the files of a snapshot are not its segments. Reads only their first
/// and last blocks; [`has_damaged_records`] examines the rest.
///
/// # Errors
///
/// [`OfflineError`] if the snapshot cannot be read.
pub fn has_lost_segments(snapshot: &Path) -> Result<bool, OfflineError> {
    let (directory, _) = Directory::open_snapshot(snapshot)?;
    let (segment_bytes, expected) =
        (directory.segment_bytes() as usize, expected_files(&directory));
    for index in 0..directory.shard_count() {
        let path = directory.shard_path(index);
        let mut disk = open_disk(&path, SyncMethod::Dsync)?;
        let is_lost =
            match take_inventory(&mut disk, segment_bytes, expected, directory.lineage(index)) {
                Ok(inventory) => {
                    inventory.damages.iter().any(Damage::loses_records)
                        || inventory.segments.iter().any(|it| it.damage.is_some())
                }
                Err(source @ RecoveryError::Read { .. }) => {
                    return Err(OfflineError::Open {
                        directory: path.display().to_string(),
                        source,
                    });
                }
                Err(_) => true,
            };
        if is_lost || directory.replaced_segment(index)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

pub(super) fn recover_shard(
    directory: &Directory,
    index: u16,
    cut: Timestamp,
) -> Result<(FileStorage<DirectDisk>, RecoveryReport), OfflineError> {
    let path = directory.shard_path(index);
    let options = options(directory, index);
    let (expected, lineage) = (expected_files(directory), directory.lineage(index));
    let recovery = RecoveryOptions { cut, is_offline: true, expected, lineage };
    let disk = open_disk(&path, SyncMethod::Dsync)?;
    let (mut store, mut report) =
        FileStorage::recover(disk, file_options(directory, &path), &options, recovery).map_err(
            |source| OfflineError::Open { directory: path.display().to_string(), source },
        )?;
    if report.damages.is_empty()
        && let Some(path) = directory.replaced_segment(index)?
    {
        let part = DamagedPart::UnknownRecords(REPLACED);
        report.damages.push(Damage::new(path.display().to_string(), None, 0, 0, part));
        store.lost_count += 1;
    }
    Ok((store, report))
}

/// Returns true if the shards of a directory contain only this backend's files.
#[must_use]
pub fn is_file_backend(directory: &Directory) -> bool {
    let is_log = |entry: std::io::Result<std::fs::DirEntry>| {
        let name = entry.map(|it| it.file_name().to_string_lossy().into_owned());
        name.is_ok_and(|it| it == UNUSABLE || parse_file_name(&it).is_some())
    };
    (0..directory.shard_count()).all(|index| {
        std::fs::read_dir(directory.shard_path(index)).is_ok_and(|mut it| it.all(is_log))
    })
}

/// Verifies all data of one shard, including the values, without modifying anything.
///
/// # Errors
///
/// [`OfflineError`] if the shard cannot be read at all. Corruption is listed in the report and is
/// not an error.
pub fn check_shard(
    directory: &Directory,
    index: u16,
    is_intact: CollectionCheck<'_>,
) -> Result<ShardReport, OfflineError> {
    let (mut store, recovered) = recover_shard(directory, index, Timestamp(u64::MAX))?;
    let stats = store.log_stats().unwrap_or_default();
    let mut report = ShardReport {
        shard: index,
        segment_count: recovered.segment_count,
        torn_bytes: recovered.torn_bytes,
        damages: recovered.damages,
        version_max: store.log.version_max,
        key_count: 0,
        payload_bytes: store.stats().payload_bytes,
        live_bytes: stats.live_bytes,
        disk_bytes: stats.disk_bytes,
        record_count: 0,
        damaged_keys: Vec::new(),
    };
    for number in store.segment_files() {
        store.check_file(number, &mut report).map_err(|source| store.open_error(source))?;
        let mut roots = Vec::new();
        store.visit_live(number, &mut |record| {
            if !is_hidden(record.key) {
                report.key_count += 1;
                if record.value_type == ValueType::Collection {
                    roots.push(mutation::encode(record));
                }
            }
            Ok(())
        })?;
        for root in roots.iter().filter_map(|root| mutation::access(root).ok()) {
            if !is_intact(&root, &mut |key| store.read_value(key)) {
                report.key_count -= 1;
                report.damaged_keys.push(root.key.to_vec());
            }
        }
    }
    Ok(report)
}

impl<D: Disk> FileStorage<D> {
    /// Returns the files that hold records, in WAL order.
    pub(super) fn segment_files(&self) -> Vec<FileId> {
        let mut files: Vec<_> = self.log.numbered_files().collect();
        // A file whose creation was interrupted is about to be removed.
        files.retain(|(_, file)| file.has_records() && file.state != FileState::Releasing);
        files.retain(|(_, file)| file.id != SegmentId(0));
        files.sort_by_key(|(_, file)| file.id);
        files.into_iter().map(|(number, _)| number).collect()
    }

    /// Returns the cutoffs that the lanes of a standalone shard record.
    fn unreclaimed_flushes(&self) -> Cutoffs {
        let cutoff_of = |database| {
            let key = Marker::flush_key(self.range, database);
            let key_id = self.key_id(self.token_key.token(&key), &key);
            Some((database, self.find_live(key_id, WallTime::EPOCH)?.version.timestamp))
        };
        Database::all().filter_map(cutoff_of).collect()
    }

    fn read_value(&mut self, key: &[u8]) -> Option<Vec<u8>> {
        let token = self.token_key.token(key);
        if !self.range.contains(token) {
            return None;
        }
        let is_on_disk = self.peek(token, key, WallTime::EPOCH).record().is_err();
        let ticket = is_on_disk.then(|| self.load_blocking(token, key)).transpose().ok()?;
        let record = self.peek(token, key, WallTime::EPOCH).record().ok().flatten();
        let value = record.map(|it| it.value.to_vec());
        ticket.into_iter().for_each(|ticket| self.release(ticket));
        value
    }

    /// Reads a file up to the end of its last commit.
    fn read_segment(&mut self, file: FileId) -> Result<(SegmentId, Buffer), RecoveryError> {
        let FileMeta { id, data_end, .. } = *self.log.file(file);
        Ok((id, read(&mut self.log.disk, file, 0, (data_end as usize).max(DATA_START))?))
    }

    /// Scans one file and adds its record count and any damage to the report.
    pub(super) fn check_file(
        &mut self,
        file: FileId,
        report: &mut ShardReport,
    ) -> Result<(), RecoveryError> {
        let (id, bytes) = self.read_segment(file)?;
        let scanned = scan(id, &bytes, &self.token_key);
        report.record_count += u64::from(scanned.toc.count());
        let name = self.log.disk.name(file);
        let damage = |offset: usize, bytes: usize, part: DamagedPart| {
            Damage::new(name.clone(), Some(id), offset, bytes, part)
        };
        let mut holes: Vec<(usize, usize)> =
            scanned.holes.iter().map(|hole| (hole.offset, hole.bytes)).collect();
        if scanned.end < bytes.len() {
            holes.push((scanned.end, bytes.len() - scanned.end));
        }
        if holes.is_empty()
            && !self.log.file(file).damage.is_incomplete
            && !self.toc_matches(file, &bytes, &scanned)?
        {
            let part = DamagedPart::MismatchedToc;
            report.damages.push(damage(self.log.file(file).bytes as usize, 0, part));
        }
        for (offset, bytes) in holes {
            let is_same = |it: &Damage| {
                it.file == name && it.offset == offset as u64 && it.part == DamagedPart::Records
            };
            if !report.damages.iter().any(is_same) {
                report.damages.push(damage(offset, bytes, DamagedPart::Records));
            }
        }
        Ok(())
    }

    /// Returns true if a segment's table of contents, which recovery trusts without reading the
    /// records, matches the records. A missing or corrupt table of contents is reported elsewhere.
    fn toc_matches(
        &mut self,
        file: FileId,
        bytes: &[u8],
        scanned: &Scan,
    ) -> Result<bool, RecoveryError> {
        let FileMeta { id, bytes: file_bytes, .. } = *self.log.file(file);
        let count = scanned.toc.count() as usize;
        let len = toc_bytes(count).min(file_bytes as usize - DATA_START);
        let tail = read(&mut self.log.disk, file, u64::from(file_bytes) - len as u64, len)?;
        let Some(trailer) = read_trailer(id, &tail) else { return Ok(true) };
        if trailer.record_count as usize != count {
            return Ok(false);
        }
        let Some(entries) = read_toc(id, &tail) else { return Ok(true) };
        let entries: Vec<TocEntry> = entries.collect();
        let uses_store_key = matches!(
            parse_header(&bytes[..BLOCK_BYTES]),
            HeaderBlock::Valid(header) if header.token_key_id == self.token_key.id()
        );
        let last =
            entries.iter().zip(scanned.toc.entries()).rfind(|(entry, _)| entry.kind.has_key());
        let has_tokens =
            uses_store_key && last.is_none_or(|(listed, actual)| listed.token == actual.token);
        // Tokens computed with another key are recomputed when a node opens the segment.
        let comparable = |entry: TocEntry| match entry.kind {
            Kind::Purge | Kind::Head => entry,
            kind if kind.has_key() && has_tokens => entry,
            _ => TocEntry { token: Token::MIN, fingerprint: 0, ..entry },
        };
        Ok(entries.into_iter().map(comparable).eq(scanned.toc.entries().map(comparable)))
    }

    fn open_error(&self, source: RecoveryError) -> OfflineError {
        OfflineError::Open { directory: self.directory.clone(), source }
    }

    fn visit_live(
        &mut self,
        file: FileId,
        visit: &mut dyn FnMut(&Mutation<'_>) -> Result<(), OfflineError>,
    ) -> Result<(), OfflineError> {
        let (id, bytes) = self.read_segment(file).map_err(|source| self.open_error(source))?;
        let mut result = Ok(());
        // Unlike a scan, the table of contents finds the records of a commit whose header is damaged.
        let listed = self.visit_toc(file, &mut |store, entry| {
            if result.is_ok()
                && entry.kind == Kind::Value
                && store.live_key_at(file, &entry).is_some()
                && let Some(record) =
                    bytes.get(entry.offset as usize..).and_then(|it| read_record(id, it))
            {
                let dirty = store.dirty.get(entry.token, record.mutation.key);
                result = visit(&dirty.map_or(record.mutation, |it| it.record().mutation(&it.key)));
            }
        });
        listed.map_err(|source| self.open_error(source)).and(result)
    }

    /// Returns the key of an entry in a file, if the index has its value there.
    fn live_key_at(&self, file: FileId, entry: &TocEntry) -> Option<KeyId> {
        let position =
            self.range.contains(entry.token).then(|| self.range.position(entry.token))?;
        let (key_id, location) = (
            KeyId { position, fingerprint: entry.fingerprint },
            Location { file, offset: entry.offset },
        );
        self.index
            .find(key_id)
            .filter(|it| it.location == location && !it.is_tombstone)
            .and(Some(key_id))
    }
}
