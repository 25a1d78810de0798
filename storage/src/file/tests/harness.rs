//! Test harness: a store on a simulated disk, with helpers shared by many tests.

use std::path::Path;

use gridkv_cluster::model::delta;
use gridkv_cluster::model::edits::Edits;

use super::*;
use crate::backend::OnDisk;
use crate::directory::{Directory, DirectorySettings};
use crate::disk::{Buffer, IoPort, SyncMethod};

/// Upper bound on the event loop iterations that any wait in these tests needs.
const TICKS_MAX: usize = 20_000;
/// Number of 10 ms iterations without work after which a store counts as idle.
const IDLE_TICKS: usize = 120;

pub(super) const SEGMENT_BYTES: u32 = 64 << 10;

/// The expected keys and values of a store.
pub(super) type Model = BTreeMap<Vec<u8>, Vec<u8>>;

pub(super) fn key(number: u32) -> Vec<u8> {
    format!("key-{number}").into_bytes()
}

pub(super) fn aligned(bytes: &[u8]) -> Buffer {
    let mut buffer = Buffer::new();
    buffer.extend_from_slice(bytes);
    buffer
}

/// Creates a data directory on the real file system.
pub(super) fn create_directory(path: &Path, shard_count: u16) -> Directory {
    let settings =
        DirectorySettings { shard_count, segment_bytes: SEGMENT_BYTES, token_secret: [7; 16] };
    Directory::create(path, &settings).unwrap()
}

pub(super) fn open_shard(directory: &Directory, index: u16) -> FileStorage<DirectDisk> {
    let disk =
        DirectDisk::open(&directory.shard_path(index), IoPort::new(), SyncMethod::Dsync).unwrap();
    let range = ShardRange::new(index, directory.shard_count());
    let token_key = directory.token_key();
    let options = Options { range, token_key, ..contract::options(Tombstones::Keep) };
    let policy = crate::LossPolicy { lineage: directory.lineage(index), is_fatal: false };
    let file_options = file_options(directory.segment_bytes(), 0);
    FileStorage::open_with(disk, file_options, &options, START, policy).unwrap().0
}

/// Returns options with small segments and almost no cache, so that reads go to the WAL.
pub(super) fn small_options() -> FileOptions {
    file_options(SEGMENT_BYTES, 0)
}

/// A store with its clocks and its next version.
pub(super) struct Fixture<D = SimulatedDisk> {
    pub(super) store: FileStorage<D>,
    pub(super) config: FileOptions,
    pub(super) recovered: RecoveryReport,
    pub(super) now: WallTime,
    tombstones: Tombstones,
    pub(super) clock: u64,
    version: u64,
    ready: BTreeMap<Ticket, Result<(), ReadError>>,
}

impl<D: Disk> Fixture<D> {
    pub(super) fn open(disk: D, config: FileOptions) -> Self {
        Self::try_open(disk, config).unwrap()
    }

    pub(super) fn try_open(disk: D, config: FileOptions) -> Result<Self, RecoveryError> {
        Self::try_open_with(disk, config, Tombstones::Drop)
    }

    pub(super) fn try_open_with(
        disk: D,
        config: FileOptions,
        tombstones: Tombstones,
    ) -> Result<Self, RecoveryError> {
        let options = contract::options(tombstones);
        let (store, recovered) = FileStorage::open(disk, config.clone(), &options, START)?;
        let ready = BTreeMap::new();
        Ok(Self { store, config, recovered, now: START, tombstones, clock: 0, version: 0, ready })
    }

    /// Opens a store that keeps tombstones.
    pub(super) fn open_replica(disk: D) -> Self {
        Self::try_open_with(disk, small_options(), Tombstones::Keep).unwrap()
    }

    /// Reopens the store from the data on its disk.
    pub(super) fn reopen(self, disk: D) -> Self {
        let opened = Self::try_open_with(disk, self.config, self.tombstones).unwrap();
        Self { now: self.now, version: self.version, ..opened }
    }

    pub(super) fn write(
        &mut self,
        key: &[u8],
        value: Option<&[u8]>,
        expires_at: Option<WallTime>,
    ) -> Result<Applied, Error> {
        self.version += 1;
        let version = contract::version(self.version);
        let mutation = Mutation::new(key, value, version).with_expiry(expires_at);
        self.store.apply_as_change(&mutation, self.now)
    }

    /// Reserves a version for a write made outside this harness.
    pub(super) fn skip_version(&mut self) {
        self.version += 1;
    }

    /// Writes a key, waiting and retrying like a client.
    pub(super) fn apply(&mut self, key: &[u8], value: Option<&[u8]>, expires_at: Option<WallTime>) {
        while let Err(error) = self.write(key, value, expires_at) {
            self.wait_if_busy(error);
        }
    }

    /// Rolls over to the next segment, waiting until one is available.
    pub(super) fn roll(&mut self) {
        while let Err(error) = self.store.roll() {
            self.wait_if_busy(error);
        }
    }

    pub(super) fn wait_if_busy(&mut self, error: Error) {
        let Error::Busy(ticket) = error else { panic!("{error}") };
        self.wait_for(ticket).expect("space is eventually freed");
    }

    pub(super) fn set(&mut self, key: &[u8], value: &[u8]) {
        self.apply(key, Some(value), None);
    }

    pub(super) fn delete(&mut self, key: &[u8]) {
        self.apply(key, None, None);
    }

    /// Runs an event loop iteration, 100 microseconds after the previous one.
    pub(super) fn tick(&mut self) {
        self.tick_after(Duration::from_micros(100));
    }

    pub(super) fn tick_after(&mut self, time: Duration) {
        self.clock += u64::try_from(time.as_nanos()).unwrap();
        self.store.tick(Instant::from_nanos(self.clock));
        self.ready.extend(std::iter::from_fn(|| self.store.poll_ready()));
    }

    /// Runs an iteration and returns the tickets that are ready after it.
    pub(super) fn poll_tickets(&mut self) -> Vec<Ticket> {
        self.tick();
        std::mem::take(&mut self.ready).into_keys().collect()
    }

    pub(super) fn wait_for(&mut self, ticket: Ticket) -> Result<(), ReadError> {
        for _ in 0..TICKS_MAX {
            if let Some(result) = self.ready.remove(&ticket) {
                return result;
            }
            self.tick();
        }
        panic!("a ticket never becomes ready");
    }

    /// Runs iterations until all writes are durable.
    pub(super) fn commit(&mut self) {
        for _ in 0..TICKS_MAX {
            if self.store.durable() == self.store.appended() {
                return;
            }
            self.tick();
        }
        panic!("the writes never become durable");
    }

    /// Returns the file and offset of a key's record.
    pub(super) fn location_of(&self, key: &[u8]) -> (FileId, u64) {
        let indexed = self.store.index.find(self.store.key_id(contract::token_of(key), key));
        let location = indexed.expect("the key is in the index").location;
        (location.file, u64::from(location.offset))
    }

    pub(super) fn stats(&self) -> LogStats {
        self.store.log_stats().expect("a file store has a WAL")
    }

    /// Reads a key, from memory or disk.
    pub(super) fn read(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>, ReadError> {
        let token = contract::token_of(key);
        for _ in 0..TICKS_MAX {
            if let Ok(found) = self.peek(key) {
                return Ok(found);
            }
            let ticket = self.store.load(token, key);
            let result = self.wait_for(ticket);
            let found = self.peek(key);
            self.store.release(ticket);
            result?;
            // A record that was relocated in the meantime must be loaded again.
            if let Ok(found) = found {
                return Ok(found);
            }
        }
        panic!("the record is never loaded");
    }

    fn peek(&self, key: &[u8]) -> Result<Option<Vec<u8>>, OnDisk> {
        let record = self.store.peek(contract::token_of(key), key, self.now).record()?;
        Ok(record.map(|record| record.value.to_vec()))
    }

    pub(super) fn assert_contents(&mut self, expected: &Model) {
        let found = contract::scan_all(&mut self.store, 100, self.now);
        let found: BTreeMap<_, _> = found.into_iter().map(|(_, key, value)| (key, value)).collect();
        assert_eq!(found.len(), expected.len(), "keys");
        for (key, value) in expected {
            assert_eq!(found.get(key), Some(value), "{}", String::from_utf8_lossy(key));
        }
    }
}

impl Fixture {
    /// Creates a store on a new disk, and returns it with a second handle to that disk.
    pub(super) fn new(seed: u64) -> (Self, SimulatedDisk) {
        Self::with_options(seed, small_options())
    }

    pub(super) fn with_options(seed: u64, options: FileOptions) -> (Self, SimulatedDisk) {
        let disk = SimulatedDisk::new(seed, Faults::NONE);
        (Self::open(disk.clone(), options), disk)
    }

    /// Simulates a power failure and recovers the store.
    pub(super) fn crash(self, disk: &SimulatedDisk) -> Self {
        disk.crash();
        self.reopen(disk.clone())
    }

    /// Returns true if an operation is in flight or work is due now.
    pub(super) fn is_active(&self, disk: &SimulatedDisk) -> bool {
        let now = Instant::from_nanos(self.clock);
        disk.in_flight_count() > 0 || self.store.next_tick_at().is_some_and(|due| due <= now)
    }

    /// Runs iterations until no operation is in flight and no work is scheduled.
    pub(super) fn run_until_idle(&mut self, disk: &SimulatedDisk) {
        let mut idle = 0;
        for _ in 0..TICKS_MAX {
            self.tick_after(Duration::from_millis(10));
            let is_busy = disk.in_flight_count() > 0 || self.store.next_tick_at().is_some();
            idle = if is_busy { 0 } else { idle + 1 };
            if idle == IDLE_TICKS {
                return;
            }
        }
        panic!("the store never becomes idle: {:?}", self.stats());
    }

    /// Runs iterations as a node does: only after disk completions and at the store's deadlines.
    /// Returns when neither is pending.
    pub(super) fn run_by_deadlines(&mut self, disk: &SimulatedDisk) {
        for _ in 0..TICKS_MAX {
            let at = Instant::from_nanos(self.clock);
            let wait = self.store.next_tick_at().map(|due| due.saturating_since(at));
            match wait {
                _ if disk.in_flight_count() > 0 => self.tick(),
                Some(wait) => self.tick_after(wait),
                None => return,
            }
        }
        panic!("the store never becomes idle: {:?}", self.stats());
    }
}

/// Repeats an operation while the store asks for that.
pub(super) fn retry<D: Disk, T>(
    fx: &mut Fixture<D>,
    operation: impl Fn(&mut Fixture<D>) -> Result<T, Error>,
) -> Result<T, Error> {
    for _ in 0..1_000 {
        match operation(fx) {
            Err(error @ Error::Busy(_)) => fx.wait_if_busy(error),
            result => return result,
        }
    }
    panic!("the store stays busy");
}

impl<D: Disk> FileStorage<D> {
    /// Like `apply`, but describes a small change of a value in memory as a delta.
    pub(in crate::file) fn apply_as_change(
        &mut self,
        mutation: &Mutation<'_>,
        now: WallTime,
    ) -> Result<Applied, Error> {
        let (token, new) = (contract::token_of(mutation.key), mutation.value.unwrap_or_default());
        let old = self.peek(token, mutation.key, WallTime::EPOCH).record().ok().flatten();
        let (mut edits, mut change) = (Edits::default(), Vec::new());
        if let Some(old) = old.filter(|_| new.len() >= delta::VALUE_BYTES_MIN) {
            edits.set_opaque(old.value, new);
            delta::encode(old.version, &edits, &mut change);
        }
        let is_short = edits.has_base() && change.len() <= new.len() / 2;
        self.merge(token, (mutation, is_short.then_some(&change)), now, None)
    }
}
