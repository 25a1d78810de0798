//! The disk abstraction beneath the write-ahead log: the files of one directory, accessed in
//! aligned blocks.
//!
//! A [`Disk`] accepts [`Op`]s and reports their completions asynchronously, in any order. Only
//! [`Disk::wait`] and [`Disk::read_blocking`] block; they are for callers that have no other work.
//!
//! | implementation | purpose |
//! |---|---|
//! | [`DirectDisk`] | direct I/O on the io_uring that serves its [`IoPort`] |
//! | `SimulatedDisk` | tests, with the feature `testing`: seeded loss of unsynced data, torn writes, full disks and I/O errors |

#[cfg(test)]
mod contract;
mod descriptors;
mod direct;
#[expect(unsafe_code, reason = "passes raw buffers and descriptors to the kernel")]
mod port;
mod probe;
#[cfg(any(test, feature = "testing"))]
mod simulated;
mod space;
mod wakeup;

use std::io;
use std::rc::Rc;

use gridkv_cluster::Instant;
use rkyv::util::AlignedVec;

pub use self::descriptors::DescriptorUse;
pub use self::direct::DirectDisk;
#[cfg(feature = "file")]
pub(crate) use self::direct::parse_file_name;
pub use self::port::{IoPort, Submission};
pub(crate) use self::probe::SCRATCH_FILE;
pub use self::probe::{ProbeResult, probe, sustained_log_count};
#[cfg(any(test, feature = "testing"))]
pub use self::simulated::{Counts, Faults, Image, SimulatedDisk};
#[cfg(feature = "file")]
pub(crate) use self::space::SpaceHandle;
pub use self::space::{SharedSpace, SpaceOffer};
pub use self::wakeup::{Wakeup, WakeupSender};

/// Offsets, lengths and addresses of reads and writes are multiples of this.
pub const BLOCK_BYTES: usize = 4096;

/// A byte buffer aligned for direct I/O.
pub type Buffer = AlignedVec<BLOCK_BYTES>;

/// A file of the directory, identified by its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileId(pub u32);

impl FileId {
    /// The checkpoint file, which speeds up the next startup.
    pub const CHECKPOINT: Self = Self(u32::MAX);
    /// The two names of the ledger, which lists the segments. It changes its name when it grows.
    pub const LEDGERS: [Self; 2] = [Self(u32::MAX - 2), Self(u32::MAX - 1)];

    /// Returns true unless this is the checkpoint or a ledger.
    #[must_use]
    pub const fn is_log(self) -> bool {
        self.0 < Self::LEDGERS[0].0
    }

    /// Returns the name of the file within its directory.
    #[must_use]
    pub fn name(self) -> String {
        if self == Self::CHECKPOINT {
            return CHECKPOINT_NAME.to_owned();
        }
        if let Some(index) = Self::LEDGERS.iter().position(|it| *it == self) {
            return format!("ledger-{index}");
        }
        format!("{:010}.log", self.0)
    }
}

const CHECKPOINT_NAME: &str = "checkpoint";

/// Identifies a submitted operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub u64);

/// The method used to make a write durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncMethod {
    /// A write, followed by an `fdatasync`.
    Fdatasync,
    /// A single write with `RWF_DSYNC`. This is cheaper on devices that can write through their
    /// cache.
    Dsync,
}

/// An operation on a file.
#[derive(Debug)]
pub enum Op {
    /// Creates a zero-filled file, replacing any existing one. On completion, the file, its size
    /// and its directory entry are durable.
    Create {
        /// The file to create.
        file: FileId,
        /// Size in bytes, a multiple of [`BLOCK_BYTES`].
        bytes: u64,
        /// True to write the zeros, so that later writes change no metadata. Otherwise the space is
        /// only preallocated, which is fast but slows down the first write to each block.
        write_zeros: bool,
    },
    /// Writes a buffer. With `is_durable`, this write, but not necessarily any other, is durable on
    /// completion. Otherwise a crash may lose any of its blocks until the file is synced.
    Write {
        /// The file to write to.
        file: FileId,
        /// Offset in the file, in bytes.
        offset: u64,
        /// The data. Its length is a multiple of [`BLOCK_BYTES`]. The caller may keep reading it.
        buffer: Rc<Buffer>,
        /// True if the write must be durable on completion.
        is_durable: bool,
    },
    /// Makes all completed writes durable, like `fdatasync`. Writes still in flight may or may not
    /// become durable.
    Sync {
        /// The file to sync.
        file: FileId,
    },
    /// Fills a buffer from a file.
    Read {
        /// The file to read from.
        file: FileId,
        /// Offset in the file, in bytes.
        offset: u64,
        /// The buffer to fill. Its length is a multiple of [`BLOCK_BYTES`], and the range lies
        /// within the file.
        buffer: Buffer,
    },
    /// Removes a file. The removal is durable on completion.
    Delete {
        /// The file to remove.
        file: FileId,
    },
}

impl Op {
    /// Returns the file that the operation targets.
    #[must_use]
    pub const fn file(&self) -> FileId {
        match self {
            Self::Create { file, .. }
            | Self::Write { file, .. }
            | Self::Sync { file }
            | Self::Read { file, .. }
            | Self::Delete { file } => *file,
        }
    }
}

/// The completion of an operation.
#[derive(Debug)]
pub struct Completion {
    /// The operation that completed.
    pub id: OpId,
    /// `Ok` only if the entire operation succeeded.
    pub result: io::Result<()>,
    /// The buffer of a read, or of a write whose caller has kept no reference to it.
    pub buffer: Option<Buffer>,
}

/// Asynchronous access to the files of one directory.
pub trait Disk {
    /// Submits an operation. Operations run concurrently; to order two operations, wait for the
    /// first to complete.
    fn submit(&mut self, op: Op) -> OpId;

    /// Returns the next completion, if any.
    fn poll(&mut self) -> Option<Completion>;

    /// Blocks until [`Disk::poll`] has a result. Must not be called while no operation is in
    /// flight, or while another thread executes the operations.
    ///
    /// # Errors
    ///
    /// Fails if the operating system accepts no more operations.
    fn wait(&mut self) -> io::Result<()>;

    /// Like [`Op::Read`], but blocks until the buffer is filled.
    fn read_blocking(&mut self, file: FileId, offset: u64, buffer: &mut Buffer) -> io::Result<()>;

    /// Returns the files that existed when the directory was opened, with their sizes in bytes.
    fn files(&self) -> Vec<(FileId, u64)>;

    /// Returns true if the file is also hard-linked elsewhere, in which case it must not be
    /// overwritten.
    fn is_hard_linked(&self, _file: FileId) -> bool {
        false
    }

    /// Moves a file that no operation uses out of the directory, but keeps its contents. Blocks.
    fn set_aside(&mut self, _file: FileId) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Continues the search for files that someone else has removed, and restores them. Other
    /// operations may be delayed until a later call.
    fn watch(&mut self, _now: Instant) {}

    /// Returns the time at which [`Disk::watch`] next has work.
    fn watch_due_at(&self) -> Option<Instant> {
        None
    }

    /// Returns true if a file is missing or truncated, or was restored in the last few seconds.
    fn has_missing_files(&self) -> bool {
        false
    }

    /// Like [`Disk::watch`], but blocks until all files are restored. No operation may be in flight.
    fn restore_missing_files(&mut self) {}

    /// Releases about `bytes` of the space held by removed files. Returns true if more remains. Any
    /// remaining space is released when the disk is dropped.
    ///
    /// A file system may issue discards for freed space, and the device may stall other I/O while
    /// it processes them. Freeing 64 MiB at once delayed reads by 30 ms or more, while freeing 1
    /// MiB at a time caused no measurable delay.
    fn release_space(&mut self, _bytes: u64) -> bool {
        false
    }

    /// Returns true if a write may fail for lack of space even though the file is fully allocated.
    /// See the WAL module on out-of-space handling. Called for every commit.
    fn is_low_on_space(&mut self) -> bool {
        false
    }

    /// Returns the used and the available bytes of the file system, unless they are unknown. Called about
    /// once per file.
    fn space(&self) -> Option<(u64, u64)> {
        None
    }

    /// Returns the name of a file, for use in messages.
    fn name(&self, file: FileId) -> String {
        file.name()
    }
}

/// Returns a buffer of `len` zero bytes.
#[must_use]
pub fn zeroed(len: usize) -> Buffer {
    let mut buffer = Buffer::with_capacity(len);
    buffer.resize(len, 0);
    buffer
}

/// Asserts that a read or a write covers one or more whole blocks.
fn assert_aligned(offset: u64, buffer: &Buffer) {
    assert!(offset.is_multiple_of(BLOCK_BYTES as u64));
    assert!(buffer.len().is_multiple_of(BLOCK_BYTES));
    assert!(!buffer.is_empty());
}

/// Returns true if an operation failed only because blocks, inodes or quota are exhausted.
#[must_use]
pub fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Runs one operation and blocks until it completes. No other operation may be in flight.
#[cfg(feature = "file")]
pub(crate) fn run_blocking<D: Disk>(disk: &mut D, op: Op) -> io::Result<Option<Buffer>> {
    let id = disk.submit(op);
    loop {
        disk.wait()?;
        while let Some(completion) = disk.poll() {
            debug_assert_eq!(
                completion.id, id,
                "the completion of another operation would be lost"
            );
            if completion.id == id {
                return completion.result.map(|()| completion.buffer);
            }
        }
    }
}
