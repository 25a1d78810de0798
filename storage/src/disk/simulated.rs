//! A disk in memory that behaves as badly as real disks may, and the same for each run of a seed.
//!
//! A [`SimulatedDisk`] is a handle: a store owns one, and its test keeps another to crash the
//! machine, change the faults, damage bytes and read the counters. [`Disk::files`] returns the
//! present files, so a clone of a handle behaves like a directory that was just opened.
//!
//! # Behaviour
//!
//! - Time passes only with [`Disk::poll`]. An operation takes some polls, now and then many, so
//!   operations end in any order.
//! - A read sees all writes that ended before it started. For each block of a concurrent write it
//!   may see the old or the new content.
//! - A write that is not durable by itself may be lost until a sync that *started* after its end
//!   has succeeded. A durable write makes only itself durable.
//! - A failed sync has made some blocks durable, and left others as they were. The rest is lost:
//!   these blocks are read as written until the next crash, whatever is synced later.
//! - Any part of a failed write may have been done.
//! - A crash keeps or loses each block that is not durable, or tears it by sectors. Each sector of
//!   a write under way is old or new. Files that are being created may be absent, too short, or
//!   complete; files that are being removed may exist or not.
//! - A file that does not fit is refused at its creation, and does not exist after that.
//!
//! # Epochs
//!
//! A crash begins a new epoch, to which the handle belongs that caused it, with all its later
//! clones. Handles of earlier epochs have no effect: their operations never end, so a store that is
//! dropped after the crash does no harm.

mod file;
mod world;

use std::cell::{Cell, RefCell, RefMut};
use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::rc::Rc;

use fastrand::Rng;
use rustix::io::Errno;

use self::file::File;
use self::world::{DiskState, End};
use super::{Buffer, Completion, Disk, FileId, Op, OpId};

/// Faults and their probabilities, from 0 to 1 for each operation.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Faults {
    /// A sync or a durable write fails with `EIO`.
    pub sync_failure: f64,
    /// A write fails with `EIO`.
    pub write_failure: f64,
    /// A read fails with `EIO`.
    pub read_failure: f64,
    /// An operation takes hundreds of polls.
    pub slow_operation: f64,
    /// Most bytes in all files together; a larger total fails with `ENOSPC`.
    pub capacity_bytes: Option<u64>,
    /// Writes into files need new blocks, as on btrfs: on a disk that has none left they fail with `ENOSPC`.
    pub copies: bool,
}

impl Faults {
    /// No faults, except for those of a crash.
    pub const NONE: Self = Self {
        sync_failure: 0.0,
        write_failure: 0.0,
        read_failure: 0.0,
        slow_operation: 0.0,
        capacity_bytes: None,
        copies: false,
    };
}

/// Counts of the disk's events, so that a test can see that the faults have occurred.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Files asked for.
    pub create_count: u64,
    /// Writes that are not durable by themselves.
    pub write_count: u64,
    /// Writes that are durable when done.
    pub durable_write_count: u64,
    /// Syncs.
    pub sync_count: u64,
    /// Reads.
    pub read_count: u64,
    /// Reads that blocked the caller.
    pub read_now_count: u64,
    /// Removals.
    pub delete_count: u64,
    /// Syncs that failed on purpose.
    pub failed_sync_count: u64,
    /// Writes that failed on purpose.
    pub failed_write_count: u64,
    /// Reads that failed on purpose.
    pub failed_read_count: u64,
    /// Files that did not fit.
    pub full_count: u64,
    /// Operations that were slow on purpose.
    pub slow_count: u64,
    /// Written blocks that a failed sync has marked as clean.
    pub doomed_block_count: u64,
    /// Crashes.
    pub crash_count: u64,
    /// Processes killed.
    pub kill_count: u64,
    /// Operations interrupted by a crash or a kill.
    pub dropped_count: u64,
    /// Blocks without a sync that survived a crash with their last content.
    pub kept_block_count: u64,
    /// Blocks that a crash has reverted completely.
    pub lost_block_count: u64,
    /// Blocks of which a crash has reverted some sectors.
    pub torn_block_count: u64,
    /// Sectors that a crash has reverted.
    pub lost_sector_count: u64,
}

/// The files of a disk after a crash that has lost all data that was not durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Image {
    files: BTreeMap<FileId, Vec<u8>>,
}

/// A handle to a simulated disk.
#[derive(Clone)]
pub struct SimulatedDisk {
    world: Rc<RefCell<DiskState>>,
    epoch: Cell<u64>,
}

impl fmt::Debug for SimulatedDisk {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = self.world.borrow().counts;
        formatter.debug_struct("SimulatedDisk").field("counts", &counts).finish_non_exhaustive()
    }
}

impl SimulatedDisk {
    /// An empty disk.
    #[must_use]
    pub fn new(seed: u64, faults: Faults) -> Self {
        Self::from_image(seed, faults, &Image { files: BTreeMap::new() })
    }

    /// A disk with the files of an image.
    #[must_use]
    pub fn from_image(seed: u64, faults: Faults, image: &Image) -> Self {
        let files = image.files.iter().map(|(id, bytes)| (*id, File::new(bytes.clone())));
        let world = DiskState::new(seed, faults, files.collect());
        Self { world: Rc::new(RefCell::new(world)), epoch: Cell::new(0) }
    }

    /// The durable data. Two disks created from one image begin in the same state.
    #[must_use]
    pub fn snapshot_image(&self) -> Image {
        let world = self.world.borrow();
        let files = world.files.iter().map(|(id, file)| (*id, file.durable().to_vec()));
        Image { files: files.collect() }
    }

    /// Changes the faults from here on, also for operations under way.
    pub fn set_faults(&self, faults: Faults) {
        self.world.borrow_mut().faults = faults;
    }

    /// The present faults.
    #[must_use]
    pub fn faults(&self) -> Faults {
        self.world.borrow().faults
    }

    /// Counts of the events so far.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.world.borrow().counts
    }

    /// Hash of all operations and their results: equal in two runs of one seed.
    #[must_use]
    pub fn event_hash(&self) -> u64 {
        self.world.borrow().event_hash
    }

    /// Number of operations that have not ended.
    #[must_use]
    pub fn under_way_count(&self) -> usize {
        self.world.borrow().under_way_count()
    }

    /// Whether no operation is under way, nor one that has ended and was not polled.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.world.borrow().is_quiet()
    }

    /// Whether the next poll ends an operation, or finds one that has ended.
    #[must_use]
    pub fn is_ending(&self) -> bool {
        self.world.borrow().is_ending()
    }

    /// Lets the time of one poll pass.
    pub fn pass(&self) {
        self.world.borrow_mut().pass();
    }

    /// Cuts the machine's power: data that is not durable may be lost. A new epoch begins.
    pub fn crash(&self) {
        self.cut_off(End::Crash);
    }

    /// Cuts the machine's power after `polls` polls: no operation ends after that.
    /// [`SimulatedDisk::crash`] then shows the data that is left.
    pub fn lose_power_after(&self, polls: u64) {
        self.world.borrow_mut().lose_power_after(polls);
    }

    /// Kills the process, but not the machine: written data remains, durable or not, and a later
    /// crash may lose it. A new epoch begins.
    pub fn kill(&self) {
        self.cut_off(End::Kill);
    }

    fn cut_off(&self, end: End) {
        let mut world = self.world.borrow_mut();
        world.cut_off(end);
        self.epoch.set(world.epoch);
    }

    /// Flips one bit of a file.
    ///
    /// # Panics
    ///
    /// When the file or the bit does not exist.
    pub fn flip_bit(&self, file: FileId, offset: u64, bit: u8) {
        assert!(bit < 8);
        self.with_file(file, |it| it.flip(index(offset), bit));
    }

    /// Flips a random bit, and returns its file and byte; `None` if there are no bytes.
    pub fn flip_random_bit(&self, rng: &mut Rng) -> Option<(FileId, u64)> {
        let files = self.files();
        let all_bytes: u64 = files.iter().map(|(_, bytes)| bytes).sum();
        let mut at = if all_bytes == 0 { return None } else { rng.u64(..all_bytes) };
        for (file, bytes) in files {
            if at < bytes {
                self.flip_bit(file, at, rng.u8(..8));
                return Some((file, at));
            }
            at -= bytes;
        }
        None
    }

    /// Changes the length of a file, with zeros at the end of a longer one. The whole content of
    /// the file is durable after that.
    ///
    /// # Panics
    ///
    /// When the file does not exist.
    pub fn truncate(&self, file: FileId, len: u64) {
        self.with_file(file, |it| it.resize(index(len)));
    }

    /// Overwrites bytes of a file. The whole content of the file is durable after that.
    ///
    /// # Panics
    ///
    /// When the file does not exist, or ends before the last byte.
    pub fn corrupt(&self, file: FileId, offset: u64, bytes: &[u8]) {
        self.with_file(file, |it| {
            let mut all = it.visible();
            all[index(offset)..][..bytes.len()].copy_from_slice(bytes);
            *it = File::new(all);
        });
    }

    /// Creates or replaces a file with this durable content.
    pub fn put(&self, file: FileId, bytes: Vec<u8>) {
        self.world.borrow_mut().files.insert(file, File::new(bytes));
    }

    /// Removes a file; the removal is durable.
    pub fn remove(&self, file: FileId) {
        self.world.borrow_mut().files.remove(&file);
    }

    /// Content of a file, as a read sees it that starts after all operations under way.
    #[must_use]
    pub fn bytes(&self, file: FileId) -> Option<Vec<u8>> {
        self.world.borrow().files.get(&file).map(File::visible)
    }

    fn with_file(&self, file: FileId, change: impl FnOnce(&mut File)) {
        let mut world = self.world.borrow_mut();
        change(world.files.get_mut(&file).expect("a test names a file that is there"));
    }

    /// The shared state, if the handle belongs to its epoch.
    fn live(&self) -> Option<RefMut<'_, DiskState>> {
        let world = self.world.borrow_mut();
        (world.epoch == self.epoch.get()).then_some(world)
    }
}

fn index(offset: u64) -> usize {
    usize::try_from(offset).expect("a simulated file fits into memory")
}

impl Disk for SimulatedDisk {
    fn start(&mut self, op: Op) -> OpId {
        match self.live() {
            Some(mut world) => world.start(op),
            None => self.world.borrow_mut().new_id(),
        }
    }

    fn poll(&mut self) -> Option<Completion> {
        self.live()?.poll()
    }

    fn wait(&mut self) -> io::Result<()> {
        let Some(mut world) = self.live() else {
            return Err(io::Error::other("the machine has crashed since"));
        };
        world.wait()
    }

    fn read_now(&mut self, file: FileId, offset: u64, buffer: &mut Buffer) -> io::Result<()> {
        let Some(mut world) = self.live() else { return Err(Errno::IO.into()) };
        world.read_now(file, offset, buffer)
    }

    fn free_some(&mut self, bytes: u64) -> bool {
        self.live().is_some_and(|mut world| {
            world.unfreed_bytes = world.unfreed_bytes.saturating_sub(bytes);
            world.unfreed_bytes > 0
        })
    }

    fn files(&self) -> Vec<(FileId, u64)> {
        let world = self.world.borrow();
        world.files.iter().map(|(id, file)| (*id, file.len() as u64)).collect()
    }
}

#[cfg(test)]
mod tests;
