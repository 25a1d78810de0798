//! A disk backed by the files of a real directory, using direct I/O to bypass the page cache.
//!
//! Once the directory is open, no call blocks except [`Disk::read_blocking`] and [`Disk::wait`].
//! Each operation goes through the [`IoPort`] as a series of submissions.
//!
//! # Invariants
//!
//! - A file is written and synced only between the completion of its creation and the start of its
//!   removal. Other writes and syncs fail with `ENOENT`.
//! - A descriptor is closed once its file has been removed and no operation uses it.
//! - Errors are propagated unchanged, and a failed operation is never retried.
//!
//! # Why direct I/O
//!
//! The write-ahead log is written once, sequentially, and the store caches hot records itself. The
//! page cache would hold a second copy and write it back at unpredictable times. If the file system
//! does not support direct I/O, the page cache is used instead. In both cases, data becomes durable
//! through explicit syncs.

mod creation;
mod watch;

use std::collections::{BTreeMap, VecDeque};
use std::ffi::CString;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use gridkv_cluster::Instant;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use self::creation::{Creation, NewFile, Progress};
use self::watch::{Identity, Watch, identity_of};
use super::port::{CompletedWork, Inbox, IoPort, Operation};
use super::{
    Buffer, Completion, Disk, FileId, Op, OpId, SyncMethod, assert_aligned, is_out_of_space,
};
use crate::atomic_file::set_aside;

/// The `statfs` magic numbers of copy-on-write file systems: btrfs, bcachefs and ZFS.
const COPY_ON_WRITE_FILE_SYSTEMS: [rustix::fs::FsWord; 3] = [0x9123_683e, 0xca45_1a4e, 0x2fc1_2fc1];
/// With less free space than this, a copy-on-write file system may reject the next commit.
const FREE_BYTES_MIN: u64 = 4 << 20;

/// An open file and its operations in flight.
#[derive(Debug)]
struct OpenFile {
    fd: Rc<OwnedFd>,
    identity: Option<Identity>,
    bytes: u64,
    /// Writes and syncs in flight.
    write_count: u32,
    read_count: u32,
    is_removing: bool,
}

impl OpenFile {
    fn new(fd: Rc<OwnedFd>, bytes: u64) -> Self {
        let identity = identity_of(&fd);
        Self { fd, identity, bytes, write_count: 0, read_count: 0, is_removing: false }
    }

    fn contains_range(&self, offset: u64, len: usize) -> bool {
        offset.checked_add(len as u64).is_some_and(|end| end <= self.bytes)
    }
}

/// An unlinked file that has no other hard link and still occupies space.
#[derive(Debug)]
struct RemovedFile {
    fd: Rc<OwnedFd>,
    remaining_bytes: u64,
}

/// The step of an operation that is in flight, which determines how its completion is handled.
#[derive(Debug)]
enum PendingOp {
    Read(FileId),
    /// A write or a sync.
    Write(FileId),
    Create(Box<Creation>),
    Unlink(FileId),
    SyncUnlinked(FileId),
    /// Truncates a removed file; followed by a sync so that the file system releases the space.
    /// Produces no completion for the caller.
    Truncate,
    SyncTruncated,
    /// Closes the descriptor of a removed file. Produces no completion for the caller.
    Close,
}

/// The WAL files of one directory.
#[derive(Debug)]
pub struct DirectDisk {
    port: IoPort,
    inbox: Inbox,
    path: PathBuf,
    directory: Rc<OwnedFd>,
    sync_method: SyncMethod,
    /// True unless the file system has rejected direct I/O.
    is_direct: bool,
    /// The files that existed when the directory was opened, with their sizes in bytes.
    initial_files: Vec<(FileId, u64)>,
    files: BTreeMap<FileId, OpenFile>,
    in_flight: BTreeMap<OpId, PendingOp>,
    completed: VecDeque<Completion>,
    /// [`Disk::release_space`] truncates these in steps, one file at a time.
    removed: VecDeque<RemovedFile>,
    /// True if the file system is known to allocate new blocks for overwrites (copy-on-write).
    is_copy_on_write: bool,
    /// Descriptors to close once no in-flight operation uses them.
    pending_close: Vec<Rc<OwnedFd>>,
    last_id: u64,
    watch: Option<Watch>,
}

impl DirectDisk {
    /// Opens the WAL files in `directory`. Blocks the caller.
    ///
    /// # Errors
    ///
    /// The operating system's error, annotated with the path of the file or directory.
    pub fn open(directory: &Path, port: IoPort, method: SyncMethod) -> io::Result<Self> {
        let flags = OFlags::DIRECTORY | OFlags::RDONLY | OFlags::CLOEXEC;
        let fd = rustix::fs::open(directory, flags, Mode::empty());
        let fd = fd.map_err(|error| with_path(error.into(), directory))?;
        let is_copy_on_write = rustix::fs::fstatfs(&fd)
            .is_ok_and(|it| COPY_ON_WRITE_FILE_SYSTEMS.contains(&it.f_type));
        let mut disk = Self {
            port,
            inbox: Inbox::default(),
            path: directory.to_owned(),
            directory: Rc::new(fd),
            sync_method: method,
            is_direct: true,
            initial_files: Vec::new(),
            files: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            completed: VecDeque::new(),
            removed: VecDeque::new(),
            is_copy_on_write,
            pending_close: Vec::new(),
            last_id: 0,
            watch: None,
        };
        for entry in std::fs::read_dir(directory).map_err(|error| with_path(error, directory))? {
            let name = entry.map_err(|error| with_path(error, directory))?.file_name();
            if let Some(file) = name.to_str().and_then(parse_file_name) {
                disk.open_file(file).map_err(|error| with_path(error, &directory.join(&name)))?;
            }
        }
        // Make the directory entries that an earlier process created or removed durable.
        rustix::fs::fsync(&disk.directory).map_err(|error| with_path(error.into(), directory))?;
        disk.initial_files = disk.files.iter().map(|(id, file)| (*id, file.bytes)).collect();
        Ok(disk)
    }

    fn open_file(&mut self, file: FileId) -> io::Result<()> {
        let name = self.name(file);
        let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        let open = |flags| rustix::fs::openat(&self.directory, &name, flags, Mode::empty());
        let direct = if self.is_direct { OFlags::DIRECT } else { OFlags::empty() };
        let fd = match open(flags | direct) {
            Err(Errno::INVAL) if self.is_direct => {
                let fd = open(flags)?;
                self.on_direct_io_rejected();
                fd
            }
            result => result?,
        };
        let bytes = rustix::fs::fstat(&fd)?.st_size;
        let bytes = u64::try_from(bytes).map_err(|_| io::ErrorKind::InvalidData)?;
        self.files.insert(file, OpenFile::new(Rc::new(fd), bytes));
        Ok(())
    }

    fn on_direct_io_rejected(&mut self) {
        if self.is_direct {
            self.is_direct = false;
            let directory = self.path.display();
            tracing::warn!(
                %directory,
                "the file system does not support direct I/O; falling back to the page cache"
            );
        }
    }

    /// Returns the file if it exists and is not being removed.
    fn usable_file(&mut self, file: FileId) -> Option<&mut OpenFile> {
        self.files.get_mut(&file).filter(|it| !it.is_removing)
    }

    fn c_name(&self, file: FileId) -> CString {
        CString::new(self.name(file)).expect("a file name contains no NUL byte")
    }

    fn submit_step(&mut self, id: OpId, pending: PendingOp, work: Operation) {
        self.in_flight.insert(id, pending);
        self.port.start(&self.inbox, id.0, work);
    }

    /// Completes the operation `id`, making its result available to `Disk::poll`.
    fn complete(&mut self, id: OpId, result: io::Result<()>, buffer: Option<Buffer>) {
        self.completed.push_back(Completion { id, result, buffer });
    }

    fn next_id(&mut self) -> OpId {
        self.last_id += 1;
        OpId(self.last_id)
    }

    fn start(&mut self, id: OpId, op: Op) {
        match op {
            Op::Create { file, bytes, write_zeros } => {
                self.start_create(id, file, bytes, write_zeros);
            }
            Op::Write { file, offset, buffer, is_durable } => {
                self.start_write(id, file, offset, buffer, is_durable);
            }
            Op::Sync { file } => self.start_sync(id, file),
            Op::Read { file, offset, buffer } => self.start_read(id, file, offset, buffer),
            Op::Delete { file } => self.start_delete(id, file),
        }
    }

    fn start_create(&mut self, id: OpId, file: FileId, bytes: u64, write_zeros: bool) {
        let is_creating =
            |it: &PendingOp| matches!(it, PendingOp::Create(other) if other.file == file);
        assert!(!self.in_flight.values().any(is_creating), "the file is already being created");
        if let Some(old) = self.files.remove(&file) {
            assert_eq!(old.read_count + old.write_count, 0, "cannot replace a file that is in use");
            assert!(!old.is_removing, "cannot replace a file that is being removed");
            self.pending_close.push(old.fd);
        }
        let (directory, name) = (Rc::clone(&self.directory), self.c_name(file));
        let new_file = NewFile { file, bytes, write_zeros };
        let creation = Creation::new(new_file, directory, name, self.is_direct, self.sync_method);
        let work = creation.unlink();
        self.submit_step(id, PendingOp::Create(Box::new(creation)), work);
        self.close_unused_fds();
    }

    fn start_write(
        &mut self,
        id: OpId,
        file: FileId,
        offset: u64,
        buffer: Rc<Buffer>,
        is_durable: bool,
    ) {
        assert_aligned(offset, &buffer);
        let durable = is_durable.then_some(self.sync_method);
        let Some(entry) = self.usable_file(file) else {
            return self.complete(id, Err(Errno::NOENT.into()), Rc::into_inner(buffer));
        };
        assert!(entry.contains_range(offset, buffer.len()), "a write must not extend its file");
        entry.write_count += 1;
        let fd = Rc::clone(&entry.fd);
        let work = Operation::Write { fd, offset, buffer, durable };
        self.submit_step(id, PendingOp::Write(file), work);
    }

    fn start_sync(&mut self, id: OpId, file: FileId) {
        let Some(entry) = self.usable_file(file) else {
            return self.complete(id, Err(Errno::NOENT.into()), None);
        };
        entry.write_count += 1;
        let fd = Rc::clone(&entry.fd);
        self.submit_step(id, PendingOp::Write(file), Operation::Sync { fd, is_data_only: true });
    }

    fn start_read(&mut self, id: OpId, file: FileId, offset: u64, buffer: Buffer) {
        assert_aligned(offset, &buffer);
        let Some(entry) = self.usable_file(file) else {
            return self.complete(id, Err(Errno::NOENT.into()), Some(buffer));
        };
        if !entry.contains_range(offset, buffer.len()) {
            return self.complete(id, Err(io::ErrorKind::UnexpectedEof.into()), Some(buffer));
        }
        entry.read_count += 1;
        let fd = Rc::clone(&entry.fd);
        self.submit_step(id, PendingOp::Read(file), Operation::Read { fd, offset, buffer });
    }

    fn start_delete(&mut self, id: OpId, file: FileId) {
        let Some(entry) = self.usable_file(file) else {
            return self.complete(id, Err(Errno::NOENT.into()), None);
        };
        assert_eq!(entry.write_count, 0, "cannot remove a file that is being written");
        entry.is_removing = true;
        let (directory, name) = (Rc::clone(&self.directory), self.c_name(file));
        self.submit_step(id, PendingOp::Unlink(file), Operation::Unlink { directory, name });
    }

    /// Processes all operations that the port has completed.
    fn drain_inbox(&mut self) {
        loop {
            // The inbox must not be borrowed while its entry is handled.
            let completed = self.inbox.borrow_mut().pop_front();
            let Some(completed) = completed else { return };
            self.on_completed(completed);
            if !self.pending_close.is_empty() {
                self.close_unused_fds();
            }
        }
    }

    fn on_completed(&mut self, completed: CompletedWork) {
        let CompletedWork { tag, work, result } = completed;
        let id = OpId(tag);
        let pending = self.in_flight.remove(&id).expect("an operation completes only once");
        match pending {
            PendingOp::Read(file) => {
                // The file may have been removed since, and another created with the same name.
                if let Some(entry) = self.files.get_mut(&file)
                    && let Operation::Read { fd, .. } = &work
                    && Rc::ptr_eq(fd, &entry.fd)
                {
                    entry.read_count -= 1;
                }
                self.complete(id, result, into_buffer(work));
            }
            PendingOp::Write(file) => {
                let entry = self.files.get_mut(&file).expect("a file outlives its operations");
                entry.write_count -= 1;
                // The file is fully allocated, so only copy-on-write can run out of space here.
                self.is_copy_on_write |= result.as_ref().is_err_and(is_out_of_space);
                self.complete(id, result, into_buffer(work));
            }
            PendingOp::Create(creation) => self.on_creation(id, creation, work, result),
            PendingOp::Unlink(file) => self.on_unlinked(id, file, result),
            PendingOp::SyncUnlinked(file) => self.on_removed(id, file, result),
            PendingOp::Truncate => self.on_truncated(work, &result),
            PendingOp::SyncTruncated | PendingOp::Close => {}
        }
    }

    fn on_creation(
        &mut self,
        id: OpId,
        mut creation: Box<Creation>,
        work: Operation,
        result: io::Result<()>,
    ) {
        let progress = creation.on_completed(work, result);
        if !creation.is_direct {
            self.on_direct_io_rejected();
        }
        match progress {
            Progress::Next(work) => self.submit_step(id, PendingOp::Create(creation), work),
            Progress::Created(fd) => {
                self.files.insert(creation.file, OpenFile::new(fd, creation.bytes));
                self.complete(id, Ok(()), None);
            }
            Progress::Failed(error, fd) => {
                self.pending_close.extend(fd);
                self.complete(id, Err(error), None);
            }
        }
    }

    fn on_unlinked(&mut self, id: OpId, file: FileId, result: io::Result<()>) {
        // Someone else may have removed the file already.
        match result
            .or_else(|it| if it.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(it) })
        {
            Ok(()) => {
                let fd = Rc::clone(&self.directory);
                let work = Operation::Sync { fd, is_data_only: false };
                self.submit_step(id, PendingOp::SyncUnlinked(file), work);
            }
            Err(error) => {
                let entry = self.files.get_mut(&file).expect("a file outlives its operations");
                entry.is_removing = false;
                self.complete(id, Err(error), None);
            }
        }
    }

    fn on_removed(&mut self, id: OpId, file: FileId, result: io::Result<()>) {
        let entry = self.files.remove(&file).expect("a file is removed once");
        assert!(entry.is_removing);
        // A file that is still hard-linked from a snapshot must not be truncated.
        let is_unlinked = rustix::fs::fstat(&entry.fd).is_ok_and(|stat| stat.st_nlink == 0);
        if is_unlinked {
            self.removed.push_back(RemovedFile { fd: entry.fd, remaining_bytes: entry.bytes });
        } else {
            self.pending_close.push(entry.fd);
        }
        self.complete(id, result, None);
    }

    fn on_truncated(&mut self, work: Operation, result: &io::Result<()>) {
        match work {
            Operation::Truncate { fd, .. } if result.is_ok() => {
                let id = self.next_id();
                // Without this sync, the file system would pass many truncation steps to the device
                // in one batch, several seconds later.
                let work = Operation::Sync { fd, is_data_only: false };
                self.submit_step(id, PendingOp::SyncTruncated, work);
            }
            // The kernel is too old to truncate through io_uring, so all space is released at once.
            _ => self.removed.front_mut().expect("the file is being removed").remaining_bytes = 0,
        }
    }

    /// Closes the descriptors that no operation uses. The last close of a removed file frees its
    /// space, which is slow, so the close is submitted asynchronously.
    fn close_unused_fds(&mut self) {
        for fd in std::mem::take(&mut self.pending_close) {
            match Rc::try_unwrap(fd) {
                Ok(fd) => {
                    let id = self.next_id();
                    let work = Operation::Close { fd: Some(fd) };
                    self.submit_step(id, PendingOp::Close, work);
                }
                Err(in_use) => self.pending_close.push(in_use),
            }
        }
    }
}

impl Disk for DirectDisk {
    fn submit(&mut self, op: Op) -> OpId {
        let id = self.next_id();
        let op = match &mut self.watch {
            Some(watch) => watch.defer(id, op),
            None => Some(op),
        };
        if let Some(op) = op {
            self.start(id, op);
        }
        id
    }

    fn poll(&mut self) -> Option<Completion> {
        self.drain_inbox();
        self.completed.pop_front()
    }

    fn wait(&mut self) -> io::Result<()> {
        self.start_deferred();
        loop {
            self.drain_inbox();
            if !self.completed.is_empty() {
                return Ok(());
            }
            self.port.drive(true)?;
        }
    }

    fn read_blocking(&mut self, file: FileId, offset: u64, buffer: &mut Buffer) -> io::Result<()> {
        assert_aligned(offset, buffer);
        let Some(entry) = self.usable_file(file) else { return Err(Errno::NOENT.into()) };
        if !entry.contains_range(offset, buffer.len()) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut read_len = 0;
        while read_len < buffer.len() {
            let rest = &mut buffer[read_len..];
            match rustix::io::pread(&entry.fd, rest, offset + read_len as u64) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => read_len += count,
                Err(Errno::INTR | Errno::AGAIN) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn files(&self) -> Vec<(FileId, u64)> {
        self.initial_files.clone()
    }

    fn set_aside(&mut self, file: FileId) -> io::Result<()> {
        set_aside(&self.path.join(file.name()))?;
        self.files.remove(&file);
        self.initial_files.retain(|(id, _)| *id != file);
        Ok(())
    }

    fn watch(&mut self, now: Instant) {
        self.advance_watch(now);
    }

    fn watch_due_at(&self) -> Option<Instant> {
        self.watch.as_ref().map(Watch::due_at)
    }

    fn has_missing_files(&self) -> bool {
        self.watch.as_ref().is_some_and(Watch::has_missing_files)
    }

    fn restore_missing_files(&mut self) {
        self.restore_missing();
    }

    fn release_space(&mut self, bytes: u64) -> bool {
        assert!(bytes > 0, "a step must free at least one byte");
        let Some(file) = self.removed.front_mut() else { return false };
        // The file is still used by in-flight reads or by the previous truncation step.
        if Rc::strong_count(&file.fd) > 1 {
            return true;
        }
        if file.remaining_bytes > bytes {
            file.remaining_bytes -= bytes;
            let work = Operation::Truncate { fd: Rc::clone(&file.fd), bytes: file.remaining_bytes };
            let id = self.next_id();
            self.submit_step(id, PendingOp::Truncate, work);
            return true;
        }
        self.pending_close.extend(self.removed.pop_front().map(|file| file.fd));
        self.close_unused_fds();
        !self.removed.is_empty()
    }

    fn is_low_on_space(&mut self) -> bool {
        let space = || rustix::fs::fstatvfs(&self.directory);
        let is_low = |it: rustix::fs::StatVfs| it.f_bavail * it.f_frsize < FREE_BYTES_MIN;
        self.is_copy_on_write && space().is_ok_and(is_low)
    }

    fn space(&self) -> Option<(u64, u64)> {
        let space = rustix::fs::fstatvfs(&self.directory).ok()?;
        let bytes = |count: u64| count.saturating_mul(space.f_frsize);
        Some((bytes(space.f_blocks.saturating_sub(space.f_bfree)), bytes(space.f_bavail)))
    }

    fn is_hard_linked(&self, file: FileId) -> bool {
        let open = self.files.get(&file);
        // If the link count is unknown, assume a link, so that the file is not overwritten.
        open.is_some_and(|open| rustix::fs::fstat(&open.fd).map_or(true, |stat| stat.st_nlink > 1))
    }
}

fn into_buffer(work: Operation) -> Option<Buffer> {
    match work {
        Operation::Read { buffer, .. } => Some(buffer),
        Operation::Write { buffer, .. } => Rc::into_inner(buffer),
        _ => None,
    }
}

/// Parses the name of a WAL segment, ledger or checkpoint. Returns `None` for other names.
pub(crate) fn parse_file_name(name: &str) -> Option<FileId> {
    let mut named = FileId::LEDGERS.into_iter().chain([FileId::CHECKPOINT]);
    if let Some(file) = named.find(|it| it.name() == name) {
        return Some(file);
    }
    let file = FileId(name.strip_suffix(".log")?.parse().ok()?);
    // Accept only the canonical spelling of the number.
    (file.name() == name).then_some(file)
}

fn with_path(error: io::Error, path: &Path) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests;
