//! The I/O port between a core's disks and the kernel. It owns the in-flight operations and the
//! memory that they refer to.
//!
//! ```text
//! DirectDisk --- start ---> table, queue --- next_submission ---> the io_uring of the caller
//!     ^                       |   ^                                         |
//!     +------ its inbox <-----+   +---------------- complete ---------------+
//! ```
//!
//! While the core is running, its data ring executes the operations. When a store is opened, closed
//! or checked without a running core, the port uses a private ring ([`IoPort::drive`]). Without
//! io_uring, worker threads replace the data ring, and blocking system calls on the caller's thread
//! replace the private ring.
//!
//! # Invariants
//!
//! - The buffers, names and descriptors that a submission points to do not move until
//!   [`IoPort::complete`] is called for it. If the port is dropped before that, they are leaked:
//!   the kernel may still write to the buffers, or to a descriptor number that has been reused for
//!   another file.
//! - The caller that passes a submission to a ring reports its completion exactly once, and only
//!   after the ring has reported it.
//! - No submission depends on being ordered with another, because the next step of an operation is
//!   issued only after the previous step has completed. Submissions can therefore go to any ring,
//!   in any batch.
//! - After a short transfer, `EINTR` or `EAGAIN`, the remainder of the operation is resubmitted. A
//!   sync that failed with any other error is never retried, because the retry would succeed even
//!   though the data is lost.

mod syscall;
mod workers;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ffi::CString;
use std::fmt;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, IntoRawFd, OwnedFd};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use io_uring::{IoUring, squeue};
use rustix::fs::OFlags;

use self::syscall::Syscall;
use self::workers::Workers;
use super::{Buffer, SyncMethod};

/// Maximum number of bytes transferred by one submission.
const TRANSFER_BYTES_MAX: usize = 1 << 30;

/// Sector size in bytes. Direct I/O can resume a short transfer only at a sector boundary.
const SECTOR_BYTES: usize = 512;

const PRIVATE_RING_ENTRIES: u32 = 64;

/// A token has the index of its slot in this many low bits, and the slot's generation above them.
const SLOT_BITS: u32 = u32::BITS;
/// Limits a slot's generation to 24 bits, so that a token fits in 56 bits.
const GENERATION_MASK: u32 = (1 << 24) - 1;

/// An operation for the kernel, with all memory that it needs.
#[derive(Debug)]
pub(super) enum Operation {
    /// Fills the buffer.
    Read { fd: Rc<OwnedFd>, offset: u64, buffer: Buffer },
    /// Writes the buffer, and makes it durable if a method is given.
    Write { fd: Rc<OwnedFd>, offset: u64, buffer: Rc<Buffer>, durable: Option<SyncMethod> },
    /// Syncs a file. With `is_data_only`, only the metadata needed to read the data back is synced.
    Sync { fd: Rc<OwnedFd>, is_data_only: bool },
    /// Preallocates space from the start of a file.
    Allocate { fd: Rc<OwnedFd>, bytes: u64 },
    /// Truncates a file.
    Truncate { fd: Rc<OwnedFd>, bytes: u64 },
    /// Opens a file in a directory.
    Open { directory: Rc<OwnedFd>, name: CString, flags: OFlags, opened: Option<OwnedFd> },
    /// Removes a name from a directory.
    Unlink { directory: Rc<OwnedFd>, name: CString },
    /// Closes a descriptor.
    Close { fd: Option<OwnedFd> },
}

/// A completed operation, as delivered to the disk that started it.
#[derive(Debug)]
pub(super) struct CompletedWork {
    /// The tag passed when the operation was started.
    pub(super) tag: u64,
    /// The operation with its buffers and descriptors.
    pub(super) work: Operation,
    pub(super) result: io::Result<()>,
}

/// The queue through which a disk receives its completed operations.
pub(super) type Inbox = Rc<RefCell<VecDeque<CompletedWork>>>;

/// An operation for an io_uring. The event loop sets its user data.
#[derive(Debug)]
pub struct Submission {
    /// The submission queue entry. The memory that it refers to stays valid until
    /// [`IoPort::complete`] is called with the token.
    pub entry: squeue::Entry,
    /// Identifies the operation. Always less than 2^56.
    pub token: u64,
}

/// An operation in the table.
struct Job {
    tag: u64,
    work: Operation,
    /// The inbox of the issuing disk, which may have been dropped.
    inbox: Weak<RefCell<VecDeque<CompletedWork>>>,
    /// Number of bytes transferred so far.
    transferred: usize,
    is_submitted: bool,
}

impl Job {
    /// Returns the next system call of this operation.
    fn next_syscall(&mut self) -> Syscall {
        let transferred = self.transferred;
        let len = |buffer: &[u8]| (buffer.len() - transferred).min(TRANSFER_BYTES_MAX) as u32;
        match &mut self.work {
            Operation::Read { fd, offset, buffer } => Syscall::Read {
                fd: fd.as_raw_fd(),
                len: len(buffer),
                bytes: buffer[transferred..].as_mut_ptr(),
                offset: *offset + transferred as u64,
            },
            // Only a write with `SyncMethod::Fdatasync` has a step after its last byte.
            Operation::Write { fd, buffer, .. } if transferred == buffer.len() => {
                Syscall::Sync { fd: fd.as_raw_fd(), is_data_only: true }
            }
            Operation::Write { fd, offset, buffer, durable } => Syscall::Write {
                fd: fd.as_raw_fd(),
                len: len(buffer),
                bytes: buffer[transferred..].as_ptr(),
                offset: *offset + transferred as u64,
                flags: if *durable == Some(SyncMethod::Dsync) { libc::RWF_DSYNC } else { 0 },
            },
            Operation::Sync { fd, is_data_only } => {
                Syscall::Sync { fd: fd.as_raw_fd(), is_data_only: *is_data_only }
            }
            Operation::Allocate { fd, bytes } => Syscall::Allocate(fd.as_raw_fd(), *bytes),
            Operation::Truncate { fd, bytes } => Syscall::Truncate(fd.as_raw_fd(), *bytes),
            Operation::Open { directory, name, flags, .. } => {
                Syscall::Open(directory.as_raw_fd(), name.as_ptr(), flags.bits().cast_signed())
            }
            Operation::Unlink { directory, name } => {
                Syscall::Unlink(directory.as_raw_fd(), name.as_ptr())
            }
            Operation::Close { fd } => {
                Syscall::Close(fd.as_ref().expect("the descriptor is still open").as_raw_fd())
            }
        }
    }

    /// Handles a result from the kernel. Returns `None` if the operation needs another step.
    ///
    /// # Safety
    ///
    /// `result` must be the kernel's result for this job's [`Job::next_syscall`], passed only once.
    unsafe fn on_result(&mut self, result: i32) -> Option<io::Result<()>> {
        if let Operation::Close { fd } = &mut self.work {
            // The kernel closes the descriptor even on error, unless the close was cancelled before
            // it started.
            if result != -libc::ECANCELED {
                let _ = fd.take().map(IntoRawFd::into_raw_fd);
            }
            return Some(Ok(()));
        }
        let count = match usize::try_from(result) {
            Ok(count) => count,
            Err(_) if result == -libc::EINTR || result == -libc::EAGAIN => return None,
            Err(_) => return Some(Err(io::Error::from_raw_os_error(-result))),
        };
        match &mut self.work {
            Operation::Read { buffer, .. } => {
                let stalled = io::ErrorKind::UnexpectedEof;
                advance_transfer(&mut self.transferred, count, buffer.len(), stalled)
            }
            // This is the result of the sync that follows the write.
            Operation::Write { buffer, .. } if self.transferred == buffer.len() => Some(Ok(())),
            Operation::Write { buffer, durable, .. } => {
                let stalled = io::ErrorKind::WriteZero;
                match advance_transfer(&mut self.transferred, count, buffer.len(), stalled)? {
                    Ok(()) if *durable == Some(SyncMethod::Fdatasync) => None,
                    result => Some(result),
                }
            }
            Operation::Open { opened, .. } => {
                // SAFETY: the caller guarantees that the kernel has just opened this descriptor for
                // this operation, so it has no other owner.
                *opened = Some(unsafe { OwnedFd::from_raw_fd(result) });
                Some(Ok(()))
            }
            Operation::Sync { .. }
            | Operation::Allocate { .. }
            | Operation::Truncate { .. }
            | Operation::Unlink { .. }
            | Operation::Close { .. } => Some(Ok(())),
        }
    }
}

/// Records `count` more of `len` bytes as transferred. Returns `None` if bytes remain, or the error
/// `stalled` if the transfer made no progress.
fn advance_transfer(
    transferred: &mut usize,
    count: usize,
    len: usize,
    stalled: io::ErrorKind,
) -> Option<io::Result<()>> {
    assert!(*transferred + count <= len, "the kernel transferred more bytes than requested");
    if *transferred + count == len {
        *transferred = len;
        return Some(Ok(()));
    }
    let count = count - count % SECTOR_BYTES;
    *transferred += count;
    if count == 0 { Some(Err(stalled.into())) } else { None }
}

/// A slot of the table. Its generation changes on reuse, so that stale tokens are detected.
#[derive(Default)]
struct JobEntry {
    generation: u32,
    job: Option<Job>,
}

/// All incomplete operations, and their submission order.
#[derive(Default)]
struct JobTable {
    slots: Vec<JobEntry>,
    free: Vec<u32>,
    queue: VecDeque<u32>,
    in_flight: usize,
}

impl JobTable {
    fn insert(&mut self, job: Job) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(JobEntry::default());
            u32::try_from(self.slots.len() - 1).expect("memory runs out before slots do")
        });
        let entry = &mut self.slots[slot as usize];
        assert!(entry.job.is_none(), "a slot on the free list is free");
        entry.job = Some(job);
        self.queue.push_back(slot);
    }

    fn remove(&mut self, slot: u32) -> Job {
        let entry = &mut self.slots[slot as usize];
        let job = entry.job.take().expect("a job is removed once");
        assert!(!job.is_submitted, "an operation stays in the table while the kernel has it");
        entry.generation = (entry.generation + 1) & GENERATION_MASK;
        self.free.push(slot);
        job
    }

    fn next_submission(&mut self) -> Option<Submission> {
        self.next_syscall().map(|(token, call)| Submission { entry: call.to_sqe(), token })
    }

    /// Executes all queued operations on this thread. Returns true if there were any.
    fn execute_all(&mut self) -> bool {
        let has_work = !self.queue.is_empty();
        while let Some((token, call)) = self.next_syscall() {
            // SAFETY: the table keeps the call's memory alive until completion, which is reported
            // right here.
            unsafe { self.complete(token, call.execute()) };
        }
        has_work
    }

    /// Dequeues the next job, marks it as submitted, and returns its token and its system call.
    fn next_syscall(&mut self) -> Option<(u64, Syscall)> {
        while let Some(slot) = self.queue.pop_front() {
            let entry = &mut self.slots[slot as usize];
            let job = entry.job.as_mut().expect("a queued slot has a job");
            assert!(!job.is_submitted);
            if job.inbox.strong_count() == 0 {
                // The disk has been dropped, so no caller is waiting for the result.
                drop(self.remove(slot));
                continue;
            }
            job.is_submitted = true;
            self.in_flight += 1;
            let token = (u64::from(entry.generation) << SLOT_BITS) | u64::from(slot);
            return Some((token, job.next_syscall()));
        }
        None
    }

    /// Handles the completion of an operation.
    ///
    /// # Safety
    ///
    /// The kernel must have completed the operation of `token` with `result`, and the completion
    /// must be passed only once.
    unsafe fn complete(&mut self, token: u64, result: i32) {
        let (generation, slot) = (token >> SLOT_BITS, token as u32);
        let entry = self.slots.get_mut(slot as usize).expect("the token was issued by this table");
        assert_eq!(u64::from(entry.generation), generation, "an operation completes only once");
        let job = entry.job.as_mut().expect("an operation completes only once");
        assert!(job.is_submitted, "an operation completes only once");
        job.is_submitted = false;
        self.in_flight -= 1;
        // SAFETY: the caller guarantees that this is the kernel's result for this job, passed once.
        match unsafe { job.on_result(result) } {
            None => self.queue.push_back(slot),
            Some(result) => {
                let Job { tag, work, inbox, .. } = self.remove(slot);
                if let Some(inbox) = inbox.upgrade() {
                    inbox.borrow_mut().push_back(CompletedWork { tag, work, result });
                }
            }
        }
    }
}

impl Drop for JobTable {
    /// Leaks the jobs that the kernel may still access, and frees the rest.
    fn drop(&mut self) {
        for job in self.slots.iter_mut().filter_map(|slot| slot.job.take()) {
            if job.is_submitted {
                std::mem::forget(job);
            }
        }
    }
}

struct PrivateRing {
    uring: IoUring,
    in_flight: usize,
}

impl PrivateRing {
    fn new() -> io::Result<Self> {
        let uring = IoUring::builder().setup_clamp().dontfork().build(PRIVATE_RING_ENTRIES)?;
        Ok(Self { uring, in_flight: 0 })
    }

    /// Queues submissions until the submission queue is full.
    fn fill(&mut self, table: &mut JobTable) {
        while !self.uring.submission().is_full() {
            let Some(Submission { entry, token }) = table.next_submission() else { return };
            let entry = entry.user_data(token);
            // SAFETY: the entry's memory stays in the table until the completion is reported, which
            // happens only when this ring's completions are reaped. A table that is dropped earlier
            // leaks everything that the kernel still uses.
            let pushed = unsafe { self.uring.submission().push(&entry) };
            assert!(pushed.is_ok(), "the submission queue is not full");
            self.in_flight += 1;
        }
    }

    /// Submits the queued entries, waits for a completion if `wait`, and handles all completions.
    fn submit_and_reap(&mut self, table: &RefCell<JobTable>, wait: bool) -> io::Result<()> {
        let min_completions = usize::from(wait && self.uring.completion().is_empty());
        match self.uring.submitter().submit_and_wait(min_completions) {
            Ok(_) => {}
            Err(error) if is_transient(&error) => {}
            Err(error) => return Err(error),
        }
        let mut table = table.borrow_mut();
        for completion in self.uring.completion() {
            self.in_flight -= 1;
            // SAFETY: this ring carries only submissions that `fill` took from this table, and
            // reports each completion once.
            unsafe { table.complete(completion.user_data(), completion.result()) };
        }
        Ok(())
    }
}

/// Returns true if a retry may succeed: after a signal, or while the kernel is short of memory or
/// queue space.
fn is_transient(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EINTR | libc::EAGAIN | libc::EBUSY | libc::ENOMEM))
}

#[derive(Default)]
struct PortState {
    // Must be the first field, so that the ring is closed before the table checks for operations
    // still in flight.
    ring: RefCell<Option<PrivateRing>>,
    workers: Option<RefCell<Workers>>,
    /// True if `drive` makes blocking calls: the port has workers, or a ring could not be created.
    is_ringless: Cell<bool>,
    table: RefCell<JobTable>,
}

/// A shared handle to the I/O operations of a core's disks. Each disk holds one, as does the core's
/// event loop.
#[derive(Clone, Default)]
pub struct IoPort(Rc<PortState>);

impl fmt::Debug for IoPort {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("IoPort").field("in_flight", &self.in_flight()).finish()
    }
}

impl IoPort {
    /// Creates a port with no operations.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a port that uses [worker threads](IoPort::dispatch_to_workers) instead of io_uring.
    /// Each completion is signalled by a write to `eventfd`.
    #[must_use]
    pub fn with_workers(eventfd: OwnedFd) -> Self {
        let workers = Some(RefCell::new(Workers::new(eventfd)));
        Self(Rc::new(PortState { workers, is_ringless: Cell::new(true), ..PortState::default() }))
    }

    /// Dispatches the queued operations to the port's worker threads, if it has any.
    #[inline]
    pub fn dispatch_to_workers(&self) {
        let Some(workers) = &self.0.workers else { return };
        let mut table = self.0.table.borrow_mut();
        while let Some((token, call)) = table.next_syscall() {
            // SAFETY: the table keeps the call's memory alive until `reap_workers` reports the
            // completion, and otherwise leaks it.
            unsafe { workers.borrow_mut().start(token, call, table.in_flight) };
        }
    }

    /// Handles the operations that the worker threads have completed.
    #[inline]
    pub fn reap_workers(&self) {
        let Some(workers) = &self.0.workers else { return };
        while let Some((token, result)) = workers.borrow().poll() {
            // SAFETY: the workers receive only this port's calls, and report each completion once.
            unsafe { self.complete(token, result) };
        }
    }

    /// Returns the eventfd that wakes the core, if the port uses worker threads.
    pub(super) fn eventfd(&self) -> Option<Arc<OwnedFd>> {
        self.0.workers.as_ref().map(|workers| Arc::clone(&workers.borrow().eventfd))
    }

    /// Returns the next operation for the kernel. The caller submits it to an io_uring and calls
    /// [`IoPort::complete`] with its token when the ring reports the completion.
    #[must_use]
    pub fn next_submission(&self) -> Option<Submission> {
        self.0.table.borrow_mut().next_submission()
    }

    /// Returns true if [`IoPort::next_submission`] may return an operation.
    #[must_use]
    pub fn has_submissions(&self) -> bool {
        !self.0.table.borrow().queue.is_empty()
    }

    /// Handles the completion of an operation. This may queue further submissions.
    ///
    /// # Safety
    ///
    /// `token` must come from this port's [`IoPort::next_submission`], the kernel must have
    /// completed that operation with `result`, and this function must be called only once for it.
    /// The operation's buffers may be freed, and the result of an open is taken to be a descriptor
    /// with no other owner.
    ///
    /// # Panics
    ///
    /// Panics if no operation with this token is in flight.
    pub unsafe fn complete(&self, token: u64, result: i32) {
        // SAFETY: the caller's guarantees are exactly those that the table requires.
        unsafe { self.0.table.borrow_mut().complete(token, result) };
    }

    /// Returns the number of submitted operations that have not completed.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.0.table.borrow().in_flight
    }

    /// Runs operations on the port's private ring: submits them, waits for one completion if `wait`
    /// is true, and handles all available completions. Must not be used while the core's ring
    /// serves the port.
    ///
    /// # Errors
    ///
    /// Fails if the kernel rejects the submissions, or if `wait` is true and no operation is in
    /// flight.
    pub fn drive(&self, wait: bool) -> io::Result<()> {
        let mut ring = self.0.ring.borrow_mut();
        if ring.is_none() && !self.0.is_ringless.get() {
            *ring = PrivateRing::new().ok();
            self.0.is_ringless.set(ring.is_none());
        }
        let idle_error = || io::Error::other("cannot wait for I/O: no operation is in flight");
        let Some(ring) = &mut *ring else {
            let had_work = self.0.table.borrow_mut().execute_all();
            return if wait && !had_work { Err(idle_error()) } else { Ok(()) };
        };
        ring.fill(&mut self.0.table.borrow_mut());
        if wait && ring.in_flight == 0 {
            return Err(idle_error());
        }
        ring.submit_and_reap(&self.0.table, wait)
    }

    /// Waits for the operations on the private ring to complete, and closes that ring. Later
    /// operations go through [`IoPort::next_submission`].
    pub fn close_private_ring(&self) {
        let Some(mut ring) = self.0.ring.borrow_mut().take() else { return };
        while ring.in_flight > 0 {
            if let Err(error) = ring.submit_and_reap(&self.0.table, true) {
                tracing::error!(%error, "I/O polling failed; abandoning in-flight disk operations");
                break;
            }
        }
    }

    /// Queues an operation whose completion is delivered to `inbox`.
    pub(super) fn start(&self, inbox: &Inbox, tag: u64, work: Operation) {
        let inbox = Rc::downgrade(inbox);
        let job = Job { tag, work, inbox, transferred: 0, is_submitted: false };
        self.0.table.borrow_mut().insert(job);
    }
}

#[cfg(test)]
mod tests;
