//! Operations on a directory that no node uses: checks and restores.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use gridkv_cluster::{
    Instant, Mutation, ShardRange, Timestamp, Token, TokenKey, Version, WallTime,
};

use super::failure::OpenFailure;
use super::format::{
    DATA_START, Entry, FirstBlock, Kind, Record, SegmentId, contents_bytes, first_block,
    read_contents, read_trailer,
};
use super::index::Place;
use super::log::File;
use super::recover::{Damage, Extent, Recovered};
use super::scan::{Scan, scan, scan_records};
use super::survey::read;
use super::{FileStorage, Setup};
use crate::backend::{
    Durability, Error, Eviction, Keyspace as _, Log as _, Options, Records as _, Replicable as _,
    Tombstones,
};
use crate::directory::{Directory, SnapshotNote};
use crate::disk::{BLOCK_BYTES, DirectDisk, Disk, FileId, IoPort, SharedRoom, SyncMethod, file_of};

/// Size of the cache in bytes, which is not needed without clients.
const CACHE_BYTES: u64 = 64 << 10;

/// The result of checking a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardReport {
    /// Number of the shard.
    pub shard: u16,
    /// Segments with records.
    pub segment_count: usize,
    /// Records, dead ones included.
    pub record_count: u64,
    /// Keys with a value.
    pub key_count: u64,
    /// Bytes of their keys and values.
    pub payload_bytes: u64,
    /// Bytes of the live records.
    pub live_bytes: u64,
    /// Size of the log's files, in bytes.
    pub disk_bytes: u64,
    /// Bytes of writes that were under way when the log ended.
    pub torn_bytes: u64,
    /// The highest version.
    pub version_max: Version,
    /// The damage found.
    pub damages: Vec<Damage>,
}

/// The result of a restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Restored {
    /// Restored keys.
    pub key_count: u64,
    /// Bytes of their keys and values.
    pub payload_bytes: u64,
    /// Places in the source that could not be read.
    pub damaged_count: u64,
    /// Keys that the source should have, and whose records were not found.
    pub missing_count: u64,
    /// Shards of the source that were read.
    pub read_shard_count: u64,
    /// Live records in these shards, those of other slots included.
    pub read_record_count: u64,
}

/// A directory could not be checked or restored.
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    /// A shard's directory could not be opened.
    #[error("cannot open {directory}")]
    Disk {
        /// Path of the directory.
        directory: String,
        /// The error of the operating system.
        #[source]
        source: std::io::Error,
    },
    /// A shard's log could not be read.
    #[error("cannot read {directory}")]
    Open {
        /// Path of the directory.
        directory: String,
        /// Reason why it does not open.
        #[source]
        source: OpenFailure,
    },
    /// The files of a shard could not be brought here.
    #[error("{0}")]
    Fetch(String),
    /// The new directory accepts no more writes.
    #[error("cannot write to {directory}")]
    Write {
        /// Path of the directory.
        directory: String,
        /// Reason of the refusal.
        #[source]
        source: Error,
    },
}

fn setup(directory: &Directory, path: &Path) -> Setup {
    Setup {
        cache_bytes_max: CACHE_BYTES,
        durability: Durability::None,
        segment_bytes: directory.segment_bytes(),
        scrub_interval: Duration::ZERO,
        room: SharedRoom::default(),
        directory: path.display().to_string(),
    }
}

fn options(directory: &Directory, range: ShardRange) -> Options {
    Options {
        range,
        token_key: directory.token_key(),
        disk: None,
        memory_bytes_max: None,
        eviction: Eviction::Refuse,
        tombstones: Tombstones::Drop,
        seed: 0,
    }
}

fn disk(path: &Path) -> Result<DirectDisk, OfflineError> {
    let opened = DirectDisk::open(path, IoPort::new(), SyncMethod::Dsync);
    opened.map_err(|source| OfflineError::Disk { directory: path.display().to_string(), source })
}

/// Opens a shard without changing it.
pub(super) fn view(
    directory: &Directory,
    index: u16,
    cut: Timestamp,
) -> Result<(FileStorage<DirectDisk>, Recovered), OfflineError> {
    let path = directory.shard(index);
    let range = ShardRange::new(index, directory.shard_count());
    let extent = Extent { cut, is_offline: true };
    FileStorage::view(disk(&path)?, setup(directory, &path), &options(directory, range), extent)
        .map_err(|source| OfflineError::Open { directory: path.display().to_string(), source })
}

/// True when the shards of a directory hold nothing but this backend's files: no records of another one.
#[must_use]
pub fn has_only_logs(directory: &Directory) -> bool {
    let is_log = |entry: std::io::Result<std::fs::DirEntry>| {
        entry.is_ok_and(|it| file_of(&it.file_name().to_string_lossy()).is_some())
    };
    (0..directory.shard_count())
        .all(|index| std::fs::read_dir(directory.shard(index)).is_ok_and(|mut it| it.all(is_log)))
}

/// Verifies all data of one shard of a directory, values included. Changes nothing.
///
/// # Errors
///
/// [`OfflineError`] when the shard cannot be read at all. Damage is in the report, and not an error.
pub fn check_shard(directory: &Directory, index: u16) -> Result<ShardReport, OfflineError> {
    let (mut store, recovered) = view(directory, index, Timestamp(u64::MAX))?;
    let mut report = ShardReport {
        shard: index,
        segment_count: recovered.segment_count,
        torn_bytes: recovered.torn_bytes,
        damages: recovered.damages,
        version_max: store.log.version_max,
        ..ShardReport::default()
    };
    for number in store.file_numbers() {
        store.check_file(number, &mut report).map_err(|source| OfflineError::Open {
            directory: directory.shard(index).display().to_string(),
            source,
        })?;
    }
    let totals = store.index.totals();
    report.key_count = totals.key_count;
    report.payload_bytes = totals.payload_bytes;
    let stats = store.log_stats().unwrap_or_default();
    (report.live_bytes, report.disk_bytes) = (stats.live_bytes, stats.disk_bytes);
    Ok(report)
}

/// True when the bytes of a log's file have lost records. Unlike [`check_shard`] it builds no index, so a node can
/// afford it while it serves.
#[must_use]
pub fn has_damaged_records(bytes: &[u8]) -> bool {
    let Some(headers) = bytes.get(..DATA_START) else { return true };
    let segment = headers.chunks(BLOCK_BYTES).find_map(|block| match first_block(block) {
        FirstBlock::Header(header) => header.segment,
        _ => None,
    });
    let Some(id) = segment else { return true };
    let data_end = read_trailer(id, bytes).map(|trailer| trailer.data_end as usize);
    let Some(data) = bytes.get(..data_end.unwrap_or(bytes.len())) else { return true };
    // The tokens are not looked at.
    let scanned = scan(id, data, &TokenKey::new([0; TokenKey::BYTES]));
    let is_short = data_end.map_or(scanned.has_damaged_tail, |end| scanned.end < end);
    is_short || !scanned.holes.is_empty()
}

impl<D: Disk> FileStorage<D> {
    /// The files with records, in the order of the log.
    pub(super) fn file_numbers(&self) -> Vec<FileId> {
        let numbered = self.log.files.iter().enumerate();
        let with_records = numbered.filter_map(|(number, file)| {
            let file = file.filter(|file| file.has_records())?;
            Some((file.id, FileId(u32::try_from(number).ok()?)))
        });
        let mut files: Vec<(SegmentId, FileId)> = with_records.collect();
        files.sort_unstable();
        files.into_iter().map(|(_, file)| file).collect()
    }

    pub(super) fn check_file(
        &mut self,
        file: FileId,
        report: &mut ShardReport,
    ) -> Result<(), OpenFailure> {
        let (id, len) = (self.log.file(file).id, self.log.file(file).data_end as usize);
        let bytes = read(&mut self.log.disk, file, 0, len.max(DATA_START))?;
        let scanned = scan(id, &bytes, &self.token_key);
        report.record_count += scanned.entries.len() as u64;
        let name = self.log.disk.name(file);
        let mut holes: Vec<(usize, usize)> =
            scanned.holes.iter().map(|hole| (hole.offset, hole.bytes)).collect();
        if scanned.end < len {
            holes.push((scanned.end, len - scanned.end));
        }
        if holes.is_empty() && !self.contents_agree(file, &bytes, &scanned)? {
            let file_bytes = u64::from(self.log.file(file).bytes);
            report.damages.push(Damage {
                file: name.clone(),
                segment: Some(id.0),
                offset: file_bytes,
                bytes: 0,
                what: "the contents of the segment, which are not those of its records",
            });
        }
        for (offset, bytes) in holes {
            let is_known = report.damages.iter().any(|damage| {
                damage.file == name && damage.offset == offset as u64 && damage.what == "records"
            });
            if !is_known {
                report.damages.push(Damage {
                    file: name.clone(),
                    segment: Some(id.0),
                    offset: offset as u64,
                    bytes: bytes as u64,
                    what: "records",
                });
            }
        }
        Ok(())
    }

    /// True when the contents of a segment, which a node trusts without reading the records, match
    /// the records. Contents that are missing or damaged are reported elsewhere.
    fn contents_agree(
        &mut self,
        file: FileId,
        bytes: &[u8],
        scanned: &Scan,
    ) -> Result<bool, OpenFailure> {
        let File { id, bytes: file_bytes, .. } = *self.log.file(file);
        let count = scanned.entries.len();
        let len = contents_bytes(count).min(file_bytes as usize - DATA_START);
        let tail = read(&mut self.log.disk, file, u64::from(file_bytes) - len as u64, len)?;
        let Some(trailer) = read_trailer(id, &tail) else { return Ok(true) };
        if trailer.count as usize != count {
            return Ok(false);
        }
        let Some(entries) = read_contents(id, &tail) else { return Ok(true) };
        let entries: Vec<Entry> = entries.collect();
        let own_key = self.token_key.id();
        let is_of_key = matches!(
            first_block(&bytes[..BLOCK_BYTES]), FirstBlock::Header(it) if it.token_key == own_key
        );
        let last = entries.iter().zip(&scanned.entries).rfind(|(entry, _)| entry.kind.has_key());
        let has_tokens = is_of_key && last.is_none_or(|(entry, (_, it))| entry.token == it.token);
        // Tokens from another key are computed again when a node opens the segment.
        let comparable = |entry: &Entry| match entry.kind {
            Kind::Forgotten => *entry,
            kind if kind.has_key() && has_tokens => *entry,
            _ => Entry { token: Token::MIN, fingerprint: 0, ..*entry },
        };
        let scanned = scanned.entries.iter().map(|(_, entry)| comparable(entry));
        Ok(entries.iter().map(comparable).eq(scanned))
    }

    fn unread(&self, source: OpenFailure) -> OfflineError {
        OfflineError::Open { directory: self.directory.clone(), source }
    }

    /// Notes the deletions of wanted keys in a file, up to a timestamp.
    fn note_deleted(
        &mut self,
        file: FileId,
        cut: Timestamp,
        is_wanted: &dyn Fn(&[u8]) -> bool,
        deleted: &mut Deleted,
    ) -> Result<(), OpenFailure> {
        let (id, len) = (self.log.file(file).id, self.log.file(file).data_end as usize);
        let bytes = read(&mut self.log.disk, file, 0, len.max(DATA_START))?;
        scan_records(id, &bytes, &self.token_key, &mut |offset, record: &Record<'_>| {
            let Mutation { key, version, .. } = record.mutation;
            let place = (id, u32::try_from(offset).unwrap_or(u32::MAX));
            let is_forgotten = || {
                record.header.kind.has_key() && self.endings.cover(self.token_key.token(key), place)
            };
            if version.timestamp > cut || is_forgotten() {
                return;
            }
            match record.header.kind {
                Kind::Tombstone | Kind::Ended if is_wanted(key) => {
                    let known = deleted.keys.entry(key.into()).or_default();
                    *known = (*known).max(version);
                }
                Kind::Clear => deleted.cleared = deleted.cleared.max(version),
                Kind::Tombstone | Kind::Ended | Kind::Value | Kind::Promise | Kind::Forgotten => {}
            }
        });
        Ok(())
    }

    /// Visits the live records of a file.
    fn visit_live(
        &mut self,
        file: FileId,
        visit: &mut dyn FnMut(&Mutation<'_>) -> Result<(), OfflineError>,
    ) -> Result<Result<(), OfflineError>, OpenFailure> {
        let (id, len) = (self.log.file(file).id, self.log.file(file).data_end as usize);
        let bytes = read(&mut self.log.disk, file, 0, len.max(DATA_START))?;
        let mut result = Ok(());
        scan_records(id, &bytes, &self.token_key, &mut |offset, record: &Record<'_>| {
            if record.header.kind != Kind::Value || result.is_err() {
                return;
            }
            let token = self.token_key.token(record.mutation.key);
            let place = Place { file, offset: u32::try_from(offset).unwrap_or(u32::MAX) };
            let known = self.index.find(self.ident(token, record.mutation.key));
            if known.is_some_and(|known| known.place == place && !known.is_tombstone) {
                result = visit(&record.mutation);
            }
        });
        Ok(result)
    }
}

/// The versions that a restore takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// The last flush: versions up to it are left out.
    pub cleared: Version,
    /// The highest timestamp that counts.
    pub cut: Timestamp,
}

impl Window {
    /// All versions up to the timestamp `cut`.
    #[must_use]
    pub const fn up_to(cut: Timestamp) -> Self {
        Self { cleared: Version::ZERO, cut }
    }

    /// Leaves out the versions that a flush has removed, unless it came after the cut.
    ///
    /// The logs alone do not tell: a member that has not heard of the flush still has old records, while the others
    /// drop their record of it once nothing older is left in their files.
    #[must_use]
    pub fn after_flush(self, cleared: Version) -> Self {
        let is_before = cleared.timestamp <= self.cut;
        if is_before { Self { cleared: self.cleared.max(cleared), ..self } } else { self }
    }

    /// The window of snapshots that were taken together; `None` without any.
    pub fn of<'n>(notes: impl IntoIterator<Item = &'n SnapshotNote>) -> Option<Self> {
        notes.into_iter().fold(None, |window, note| {
            let cleared = note.part.as_ref().map_or(Version::ZERO, |part| part.cleared);
            Some(window.unwrap_or_else(|| Self::up_to(note.cut)).after_flush(cleared))
        })
    }
}

/// Fills a new directory with the combined records of its sources within a window: one
/// directory, or those of the members of a cluster, some of which may lack records that others
/// have. The number of shards may differ.
///
/// # Errors
///
/// [`OfflineError`]; the new directory cannot be used then.
pub fn restore(
    from: &[Directory],
    window: Window,
    to: &Directory,
    method: SyncMethod,
) -> Result<Restored, OfflineError> {
    let shards = from.iter().flat_map(|it| (0..it.shard_count()).map(move |index| (it, index)));
    let shards: Vec<(&Directory, u16)> = shards.collect();
    let source = Source {
        shard_count: shards.len(),
        are_copies: from.len() > 1,
        view: &|number| view(shards[number].0, shards[number].1, window.cut),
        is_wanted: &|_, _| true,
    };
    source.fill(window, to, method)
}

/// A copy of a shard's log.
#[derive(Debug)]
pub struct ShardCopy<D> {
    /// The disk with its files.
    pub disk: D,
    /// Options of the store on disk.
    pub setup: Setup,
    /// Options of the store.
    pub options: Options,
}

/// Visits the records that copies of the logs of a cluster's members have together within a window: those
/// that [`restore`] writes. Of a key that several of them have, each one's record is visited.
///
/// # Errors
///
/// [`OfflineError`], when a copy cannot be read.
pub fn read_copies<D: Disk + Clone>(
    copies: &[ShardCopy<D>],
    window: Window,
    visit: &mut dyn FnMut(&Mutation<'_>),
) -> Result<Restored, OfflineError> {
    let view = |number: usize| {
        let ShardCopy { disk, setup, options } = &copies[number];
        let extent = Extent { cut: window.cut, is_offline: true };
        FileStorage::view(disk.clone(), setup.clone(), options, extent)
            .map_err(|source| OfflineError::Open { directory: setup.directory.clone(), source })
    };
    let is_wanted = &|_, _: &[u8]| true;
    let source = Source { shard_count: copies.len(), are_copies: true, view: &view, is_wanted };
    let (restored, _) = source.visit(window, &mut |mutation| {
        visit(mutation);
        Ok(())
    })?;
    Ok(restored)
}

/// The shards whose records are combined.
pub(super) struct Source<'a, D> {
    pub(super) shard_count: usize,
    /// True when several shards may have copies of one key.
    pub(super) are_copies: bool,
    /// Opens a shard for reading. The one before is closed by then.
    pub(super) view: &'a dyn Fn(usize) -> Result<(FileStorage<D>, Recovered), OfflineError>,
    /// Whether the records that a shard has of a key count.
    pub(super) is_wanted: &'a dyn Fn(usize, &[u8]) -> bool,
}

impl<D: Disk> Source<'_, D> {
    /// Writes the combined records into a new directory.
    pub(super) fn fill(
        &self,
        window: Window,
        to: &Directory,
        method: SyncMethod,
    ) -> Result<Restored, OfflineError> {
        let mut targets = Targets::open(to, method)?;
        let (mut restored, promised) =
            self.visit(window, &mut |mutation| targets.write(mutation))?;
        (restored.key_count, restored.payload_bytes) = targets.totals();
        targets.close(promised)?;
        Ok(restored)
    }

    /// Visits the live records, without those that another shard knows to be deleted. Returns what was found, and the
    /// highest version that a shard has promised.
    fn visit(
        &self,
        Window { cleared, cut }: Window,
        visit: &mut dyn FnMut(&Mutation<'_>) -> Result<(), OfflineError>,
    ) -> Result<(Restored, Version), OfflineError> {
        let mut restored = Restored::default();
        let mut promised = Version::ZERO;
        let mut deleted = Deleted { keys: BTreeMap::new(), cleared };
        for number in (0..self.shard_count).filter(|_| self.are_copies) {
            let (mut store, _) = (self.view)(number)?;
            for file in store.file_numbers() {
                let is_wanted = |key: &[u8]| (self.is_wanted)(number, key);
                let noted = store.note_deleted(file, cut, &is_wanted, &mut deleted);
                noted.map_err(|source| store.unread(source))?;
            }
        }
        for number in 0..self.shard_count {
            let (mut store, recovered) = (self.view)(number)?;
            restored.damaged_count += recovered.damages.len() as u64;
            promised = promised.max(store.promised());
            let mut missing_count = store.index.totals().key_count;
            restored.read_shard_count += 1;
            restored.read_record_count += missing_count;
            for file in store.file_numbers() {
                let visited = store.visit_live(file, &mut |mutation| {
                    missing_count = missing_count.saturating_sub(1);
                    let counts =
                        (self.is_wanted)(number, mutation.key) && !deleted.covers(mutation);
                    if counts { visit(mutation) } else { Ok(()) }
                });
                visited.map_err(|source| store.unread(source))??;
            }
            restored.missing_count += missing_count;
            tracing::info!(shard = number, of = self.shard_count, "read");
        }
        Ok((restored, promised))
    }
}

/// Keys deleted in one source: another one may have an older value.
#[derive(Debug)]
struct Deleted {
    keys: BTreeMap<Box<[u8]>, Version>,
    /// Version up to which everything was removed.
    cleared: Version,
}

impl Deleted {
    fn covers(&self, mutation: &Mutation<'_>) -> bool {
        let deleted = self.keys.get(mutation.key).copied().unwrap_or_default();
        mutation.version <= deleted.max(self.cleared)
    }
}

/// The shards of a directory that is being filled.
pub(super) struct Targets {
    shards: Vec<Target>,
    token_key: TokenKey,
}

impl Targets {
    pub(super) fn open(to: &Directory, method: SyncMethod) -> Result<Self, OfflineError> {
        let shards = (0..to.shard_count()).map(|index| Target::open(to, index, method));
        Ok(Self { shards: shards.collect::<Result<_, _>>()?, token_key: to.token_key() })
    }

    /// Number of keys, and bytes of keys and values.
    fn totals(&self) -> (u64, u64) {
        let stats = self.shards.iter().map(|target| target.store.stats());
        stats.fold((0, 0), |(keys, bytes), it| (keys + it.key_count, bytes + it.payload_bytes))
    }

    pub(super) fn write(&mut self, mutation: &Mutation<'_>) -> Result<(), OfflineError> {
        let token = self.token_key.token(mutation.key);
        let count = u16::try_from(self.shards.len()).expect("shards are no more than slots");
        let shard = ShardRange::owner(token, count);
        self.shards[usize::from(shard.0)].write(token, mutation)
    }

    /// Closes all shards after each has promised the highest version that any source has promised:
    /// one source shard may hold tokens of every new shard.
    pub(super) fn close(mut self, promised: Version) -> Result<(), OfflineError> {
        self.shards.iter_mut().try_for_each(|target| target.promise(promised))?;
        self.shards.iter_mut().try_for_each(Target::close)
    }
}

/// A shard that is being filled.
struct Target {
    store: FileStorage<DirectDisk>,
    directory: String,
}

impl Target {
    fn open(to: &Directory, index: u16, method: SyncMethod) -> Result<Self, OfflineError> {
        let path = to.shard(index);
        let directory = path.display().to_string();
        let opened = DirectDisk::open(&path, IoPort::new(), method);
        let disk =
            opened.map_err(|source| OfflineError::Disk { directory: directory.clone(), source })?;
        let range = ShardRange::new(index, to.shard_count());
        let opened =
            FileStorage::open(disk, setup(to, &path), &options(to, range), WallTime::EPOCH);
        match opened {
            Ok((store, _)) => Ok(Self { store, directory }),
            Err(source) => Err(OfflineError::Open { directory, source }),
        }
    }

    fn write(&mut self, token: Token, mutation: &Mutation<'_>) -> Result<(), OfflineError> {
        self.append(&mut |store| store.apply(token, mutation, WallTime::EPOCH).map(|_| ()))
    }

    fn promise(&mut self, through: Version) -> Result<(), OfflineError> {
        self.append(&mut |store| store.promise(through))
    }

    fn append(
        &mut self,
        append: &mut dyn FnMut(&mut FileStorage<DirectDisk>) -> Result<(), Error>,
    ) -> Result<(), OfflineError> {
        loop {
            match append(&mut self.store) {
                Ok(()) => break,
                Err(Error::Busy(_)) => self.wait(),
                Err(source) => {
                    let directory = self.directory.clone();
                    return Err(OfflineError::Write { directory, source });
                }
            }
        }
        self.store.turn(Instant::ZERO);
        Ok(())
    }

    fn wait(&mut self) {
        self.store.turn(Instant::ZERO);
        // The error that no operation is under way means that there is room.
        let _ = self.store.log.disk.wait();
        self.store.turn(Instant::ZERO);
        while self.store.poll_ready().is_some() {}
    }

    fn close(&mut self) -> Result<(), OfflineError> {
        self.store.close();
        // A log without room has not failed: it waits, with the last records.
        let is_whole = self.store.durable() >= self.store.appended();
        let source = match self.store.has_failed() {
            false if is_whole => return Ok(()),
            false => Error::DiskFull,
            true => Error::LogFailed,
        };
        Err(OfflineError::Write { directory: self.directory.clone(), source })
    }
}
