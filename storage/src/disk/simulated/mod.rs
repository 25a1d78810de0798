//! An in-memory disk that exhibits the worst behaviour allowed to real disks, deterministically for
//! a given seed.
//!
//! A [`SimulatedDisk`] is a handle. The store owns one, and the test keeps another to crash the
//! machine, change the fault rates, corrupt bytes and read the counters. [`Disk::files`] returns
//! the current files, so a cloned handle behaves like a freshly opened directory.
//!
//! # Behaviour
//!
//! - Time advances only with [`Disk::poll`]. An operation takes a few polls, and occasionally many,
//!   so operations complete in any order.
//! - A read sees all writes that completed before it started. For each block of a concurrent write,
//!   it may see the old or the new contents.
//! - A non-durable write may be lost until a sync that *started* after its completion has
//!   succeeded. A durable write makes only itself durable.
//! - A failed sync makes some blocks durable and leaves others dirty. The remaining blocks are
//!   lost: reads return them as written until the next crash, but no later sync makes them durable.
//! - A failed write may have been applied in any part.
//! - A crash keeps, loses or tears (at sector granularity) each block that is not durable. Each
//!   sector of an in-flight write is either old or new. A file that is being created may be absent,
//!   short or complete. A file that is being removed may or may not exist.
//! - Creating a file that does not fit fails, and the file does not exist afterwards.
//!
//! # Epochs
//!
//! A crash starts a new epoch. The handle that caused the crash, and all its later clones, belong
//! to the new epoch. Handles from earlier epochs are inert: their operations never complete, so
//! dropping a store after the crash has no effect on the disk.

mod file;
mod state;

use std::cell::{Cell, RefCell, RefMut};
use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::rc::Rc;

use fastrand::Rng;
use rustix::io::Errno;

use self::file::File;
use self::state::{DiskState, Interruption, to_usize};
use super::{Buffer, Completion, Disk, FileId, Op, OpId};

/// The faults to inject. Probabilities are per operation, from 0 to 1.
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
    /// Polling completes no operation. A caller that blocks is still served.
    pub is_hung: bool,
    /// Maximum total size of all files, in bytes. Exceeding it fails with `ENOSPC`.
    pub capacity_bytes: Option<u64>,
    /// Simulates copy-on-write, as on btrfs: overwrites need new blocks, and fail with `ENOSPC` on
    /// a full disk.
    pub is_copy_on_write: bool,
}

impl Faults {
    /// No faults other than the data loss of a crash.
    pub const NONE: Self = Self {
        sync_failure: 0.0,
        write_failure: 0.0,
        read_failure: 0.0,
        slow_operation: 0.0,
        is_hung: false,
        capacity_bytes: None,
        is_copy_on_write: false,
    };
}

/// Event counters, which let a test verify that faults were actually injected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// File creations requested.
    pub create_count: u64,
    /// Non-durable writes.
    pub write_count: u64,
    /// Durable writes.
    pub durable_write_count: u64,
    /// Syncs.
    pub sync_count: u64,
    /// Reads.
    pub read_count: u64,
    /// Their total size, in bytes.
    pub read_bytes: u64,
    /// Reads that blocked the caller.
    pub blocking_read_count: u64,
    /// Removals.
    pub delete_count: u64,
    /// Injected sync failures.
    pub failed_sync_count: u64,
    /// Injected write failures.
    pub failed_write_count: u64,
    /// Injected read failures.
    pub failed_read_count: u64,
    /// Operations that failed because the disk was full.
    pub disk_full_count: u64,
    /// Injected slow operations.
    pub slow_count: u64,
    /// Dirty blocks that a failed sync marked as clean without writing them.
    pub doomed_block_count: u64,
    /// Crashes.
    pub crash_count: u64,
    /// Processes killed.
    pub kill_count: u64,
    /// Operations interrupted by a crash or a kill.
    pub interrupted_count: u64,
    /// Unsynced blocks that survived a crash with their latest contents.
    pub kept_block_count: u64,
    /// Blocks that a crash has reverted completely.
    pub lost_block_count: u64,
    /// Blocks of which a crash has reverted some sectors.
    pub torn_block_count: u64,
    /// Sectors that a crash has reverted.
    pub lost_sector_count: u64,
}

/// The durable contents of a disk: the files that remain if a crash loses all unsynced data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Image {
    files: BTreeMap<FileId, Vec<u8>>,
}

/// A handle to a simulated disk.
#[derive(Clone)]
pub struct SimulatedDisk {
    state: Rc<RefCell<DiskState>>,
    epoch: Cell<u64>,
}

impl fmt::Debug for SimulatedDisk {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = self.state.borrow().counts;
        formatter.debug_struct("SimulatedDisk").field("counts", &counts).finish_non_exhaustive()
    }
}

impl SimulatedDisk {
    /// Creates an empty disk.
    pub fn new(seed: u64, faults: Faults) -> Self {
        Self::from_image(seed, faults, &Image { files: BTreeMap::new() })
    }

    /// Creates a disk with the files of an image.
    #[must_use]
    pub fn from_image(seed: u64, faults: Faults, image: &Image) -> Self {
        let files = image.files.iter().map(|(id, bytes)| (*id, File::new(bytes.clone())));
        let state = DiskState::new(seed, faults, files.collect());
        Self { state: Rc::new(RefCell::new(state)), epoch: Cell::new(0) }
    }

    /// Returns an image of the durable data. Two disks created from one image start in the same
    /// state.
    pub fn snapshot_image(&self) -> Image {
        let state = self.state.borrow();
        let files = state.files.iter().map(|(id, file)| (*id, file.durable().to_vec()));
        Image { files: files.collect() }
    }

    /// Changes the injected faults, including for operations already in flight.
    pub fn set_faults(&self, faults: Faults) {
        self.state.borrow_mut().faults = faults;
    }

    /// Returns the current fault settings.
    pub fn faults(&self) -> Faults {
        self.state.borrow().faults
    }

    /// Returns the event counters.
    pub fn counts(&self) -> Counts {
        self.state.borrow().counts
    }

    /// Returns a hash of all operations and their results. Two runs with the same seed produce the
    /// same hash.
    pub fn event_hash(&self) -> u64 {
        self.state.borrow().event_hash
    }

    /// Returns the number of operations in flight.
    pub fn in_flight_count(&self) -> usize {
        self.state.borrow().in_flight_count()
    }

    /// Returns true if no operation is in flight and no completion is waiting to be polled.
    pub fn is_idle(&self) -> bool {
        self.state.borrow().is_idle()
    }

    /// Returns true if the next poll will return a completion.
    pub fn has_completion(&self) -> bool {
        self.state.borrow().has_completion()
    }

    /// Advances time by one poll.
    pub fn tick(&self) {
        self.state.borrow_mut().tick();
    }

    /// Simulates a power failure, which may lose data that is not durable. Starts a new epoch.
    pub fn crash(&self) {
        self.interrupt(Interruption::Crash);
    }

    /// Schedules a power failure after `polls` polls, after which no operation completes. Call
    /// [`SimulatedDisk::crash`] to obtain the surviving data.
    pub fn lose_power_after(&self, polls: u64) {
        self.state.borrow_mut().lose_power_after(polls);
    }

    /// Kills the process but not the machine. All written data remains, although a later crash may
    /// still lose what is not durable. Starts a new epoch.
    pub fn kill(&self) {
        self.interrupt(Interruption::Kill);
    }

    fn interrupt(&self, cause: Interruption) {
        let mut state = self.state.borrow_mut();
        state.interrupt(cause);
        self.epoch.set(state.epoch);
    }

    /// Flips one bit of a file. Panics if the file or the bit does not exist.
    pub fn flip_bit(&self, file: FileId, offset: u64, bit: u8) {
        assert!(bit < 8);
        self.file_mut(file).flip_bit(to_usize(offset), bit);
    }

    /// Flips a random bit and returns its file and byte offset, or `None` if the disk holds no
    /// bytes.
    pub fn flip_random_bit(&self, rng: &mut Rng) -> Option<(FileId, u64)> {
        let files = self.files();
        let total_bytes: u64 = files.iter().map(|(_, bytes)| bytes).sum();
        let mut offset = (total_bytes > 0).then(|| rng.u64(..total_bytes))?;
        for (file, bytes) in files {
            if offset < bytes {
                self.flip_bit(file, offset, rng.u8(..8));
                return Some((file, offset));
            }
            offset -= bytes;
        }
        None
    }

    /// Truncates an existing file or extends it with zeros. This makes the entire file durable.
    pub fn truncate(&self, file: FileId, len: u64) {
        self.file_mut(file).resize(to_usize(len));
    }

    /// Overwrites bytes, which must lie within the file. This makes the entire file durable.
    pub fn corrupt(&self, file: FileId, offset: u64, bytes: &[u8]) {
        let mut contents = self.file_mut(file).visible();
        contents[to_usize(offset)..][..bytes.len()].copy_from_slice(bytes);
        self.put(file, contents);
    }

    /// Makes the reads of the block with this byte fail with `EIO`, until it is overwritten.
    pub fn break_block(&self, file: FileId, offset: u64) {
        self.file_mut(file).bad_offsets.push(to_usize(offset));
    }

    /// Ends the effect of [`Self::break_block`] on a file.
    pub fn restore_blocks(&self, file: FileId) {
        self.file_mut(file).bad_offsets.clear();
    }

    /// Creates or replaces a file with this durable content.
    pub fn put(&self, file: FileId, bytes: Vec<u8>) {
        self.state.borrow_mut().files.insert(file, File::new(bytes));
    }

    /// Removes a file; the removal is durable.
    pub fn remove(&self, file: FileId) {
        self.state.borrow_mut().files.remove(&file);
    }

    /// Returns the contents of a file after all completed writes.
    #[must_use]
    pub fn bytes(&self, file: FileId) -> Option<Vec<u8>> {
        self.state.borrow().files.get(&file).map(File::visible)
    }

    fn file_mut(&self, file: FileId) -> RefMut<'_, File> {
        RefMut::map(self.state.borrow_mut(), |it| it.files.get_mut(&file).expect("the file exists"))
    }

    /// Returns the shared state if this handle belongs to the current epoch.
    fn live_state(&self) -> Option<RefMut<'_, DiskState>> {
        let state = self.state.borrow_mut();
        (state.epoch == self.epoch.get()).then_some(state)
    }
}

impl Disk for SimulatedDisk {
    fn submit(&mut self, op: Op) -> OpId {
        match self.live_state() {
            Some(mut state) => state.submit(op),
            None => self.state.borrow_mut().new_id(),
        }
    }

    fn poll(&mut self) -> Option<Completion> {
        self.live_state()?.poll()
    }

    fn wait(&mut self) -> io::Result<()> {
        let Some(mut state) = self.live_state() else {
            return Err(io::Error::other("the disk handle predates a simulated crash"));
        };
        state.wait()
    }

    fn read_blocking(&mut self, file: FileId, offset: u64, buffer: &mut Buffer) -> io::Result<()> {
        let Some(mut state) = self.live_state() else { return Err(Errno::IO.into()) };
        state.read_blocking(file, offset, buffer)
    }

    fn release_space(&mut self, bytes: u64) -> bool {
        self.live_state().is_some_and(|mut state| {
            state.unfreed_bytes = state.unfreed_bytes.saturating_sub(bytes);
            state.unfreed_bytes > 0
        })
    }

    fn space(&self) -> Option<(u64, u64)> {
        let state = self.state.borrow();
        let used_bytes = state.used_bytes();
        Some((used_bytes, state.faults.capacity_bytes?.saturating_sub(used_bytes)))
    }

    fn files(&self) -> Vec<(FileId, u64)> {
        let state = self.state.borrow();
        state.files.iter().map(|(id, file)| (*id, file.len() as u64)).collect()
    }
}

#[cfg(test)]
mod tests;
