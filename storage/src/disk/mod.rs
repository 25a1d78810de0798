//! The disk of a log: the files of one directory, in aligned blocks.
//!
//! A [`Disk`] takes [`Op`]s, and reports the end of each later, in any order. Only [`Disk::wait`]
//! and [`Disk::read_now`] block; they are for callers that have nothing else to do.
//!
//! | implementation | for |
//! |---|---|
//! | [`DirectDisk`] | direct I/O on the io_uring that serves its [`IoPort`] |
//! | [`SimulatedDisk`] | tests: loses unsynced data, tears blocks, fills up and fails, as its seed says |

mod bell;
#[cfg(test)]
mod contract;
mod direct;
#[expect(unsafe_code, reason = "the kernel is handed buffers and descriptors")]
mod port;
mod probe;
mod room;
mod simulated;

use std::io;

use rkyv::util::AlignedVec;

pub use self::bell::{Bell, BellRope};
pub use self::direct::DirectDisk;
#[cfg(feature = "file")]
pub(crate) use self::direct::file_of;
pub use self::port::{IoPort, Submission};
pub use self::probe::{Probed, probe};
#[cfg(feature = "file")]
pub(crate) use self::room::Room;
pub use self::room::SharedRoom;
pub use self::simulated::{Counts, Faults, Image, SimulatedDisk};

/// Offsets, lengths and addresses of reads and writes are multiples of this.
pub const BLOCK_BYTES: usize = 4096;

/// Bytes aligned for direct I/O.
pub type Buffer = AlignedVec<BLOCK_BYTES>;

/// A file of the directory, identified by its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileId(pub u32);

impl FileId {
    /// The checkpoint, which makes the next start fast.
    pub const CHECKPOINT: Self = Self(u32::MAX);

    /// Name of the file in its directory.
    #[must_use]
    pub fn name(self) -> String {
        if self == Self::CHECKPOINT {
            return CHECKPOINT_NAME.to_owned();
        }
        format!("{:010}.log", self.0)
    }
}

const CHECKPOINT_NAME: &str = "checkpoint";

/// Identifies an operation that was started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub u64);

/// Method that makes a write durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncMethod {
    /// A write, followed by an `fdatasync`.
    Fdatasync,
    /// One write with `RWF_DSYNC`: less work where the disk can write through its cache.
    Dsync,
}

/// An operation on a file.
#[derive(Debug)]
pub enum Op {
    /// Create a file of zero bytes, in place of an existing one. The file, its size and its name
    /// are durable when this is done.
    Create {
        /// The file to create.
        file: FileId,
        /// Its size, a multiple of [`BLOCK_BYTES`].
        bytes: u64,
        /// True to write zeros, so that later writes change data only. Otherwise the space is only
        /// reserved, which is fast, but makes the first write of each block slower.
        is_written: bool,
    },
    /// Write a buffer. With `is_durable`, exactly this write is durable when it is done. Without
    /// it, a crash may lose the write, or any of its blocks, until the file is synced.
    Write {
        /// The file to write to.
        file: FileId,
        /// Offset in the file, in bytes.
        offset: u64,
        /// The data. Its length is a multiple of [`BLOCK_BYTES`].
        buffer: Buffer,
        /// True when the write must be durable when it is done.
        is_durable: bool,
    },
    /// Make all finished writes durable, as `fdatasync` does. Writes still under way may be durable
    /// or not.
    Sync {
        /// The file to sync.
        file: FileId,
    },
    /// Fill a buffer from a file.
    Read {
        /// The file to read from.
        file: FileId,
        /// Offset in the file, in bytes.
        offset: u64,
        /// The buffer to fill. Its length is a multiple of [`BLOCK_BYTES`], and the range lies within the file.
        buffer: Buffer,
    },
    /// Remove a file; the removal is durable when this is done.
    Delete {
        /// The file to remove.
        file: FileId,
    },
}

impl Op {
    /// The file of the operation.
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

/// The end of an operation.
#[derive(Debug)]
pub struct Completion {
    /// The operation that has ended.
    pub id: OpId,
    /// Success only if the whole operation was done.
    pub result: io::Result<()>,
    /// The buffer of a read or a write.
    pub buffer: Option<Buffer>,
}

/// The files of one directory.
pub trait Disk {
    /// Starts an operation. Operations overlap: a caller that needs an order waits for the first to end.
    fn start(&mut self, op: Op) -> OpId;

    /// The next finished operation.
    fn poll(&mut self) -> Option<Completion>;

    /// Waits until [`Disk::poll`] has a result. Must not be called while no operation is under way,
    /// or while another thread runs the operations.
    ///
    /// # Errors
    ///
    /// When the operating system accepts no more operations.
    fn wait(&mut self) -> io::Result<()>;

    /// Fills a buffer as [`Op::Read`] does, and blocks the caller meanwhile.
    ///
    /// # Errors
    ///
    /// The error of the operating system.
    fn read_now(&mut self, file: FileId, offset: u64, buffer: &mut Buffer) -> io::Result<()>;

    /// The files that existed when the directory was opened, with their sizes in bytes.
    fn files(&self) -> Vec<(FileId, u64)>;

    /// True when another directory has the file, too, so that it must not be written to any more.
    fn is_shared(&self, file: FileId) -> bool {
        let _ = file;
        false
    }

    /// Gives back space of removed files, about `bytes`. Returns true when there is more. What nobody asks for is given back when
    /// the disk is dropped.
    ///
    /// File systems may tell their device about freed space, and it may serve nobody meanwhile: 64 MiB at once have delayed reads by
    /// 30 ms and more, 1 MiB at a time by nothing that could be measured.
    fn free_some(&mut self, bytes: u64) -> bool {
        let _ = bytes;
        false
    }

    /// True when a write into a file may find no room, though the file has its full size: see the module about a log's
    /// shortage of room. Asked for each commit.
    fn lacks_room(&mut self) -> bool {
        false
    }

    /// Name of a file, for messages.
    fn name(&self, file: FileId) -> String {
        file.name()
    }
}

/// A buffer of `len` zero bytes.
#[must_use]
pub fn zeroed(len: usize) -> Buffer {
    let mut buffer = Buffer::with_capacity(len);
    buffer.resize(len, 0);
    buffer
}

/// True when an operation has failed only because there is no room: no blocks, no inodes, or no quota.
#[must_use]
pub fn is_no_room(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
