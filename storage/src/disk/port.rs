//! The path from a core's disks to the kernel: operations under way, and the memory that they refer to.
//!
//! ```text
//! DirectDisk --- start ---> table, queue --- next_submission ---> the io_uring of the caller
//!     ^                       |   ^                                         |
//!     +------ its inbox <-----+   +---------------- complete ---------------+
//! ```
//!
//! While the core runs, its data ring executes the operations. When a store is opened, closed or
//! checked without a running core, the port uses a ring of its own ([`IoPort::drive`]).
//! Without io_uring, threads take the place of the first ring, and the caller that of the second.
//!
//! # Invariants
//!
//! - Buffers, names and descriptors that a submission points to stay at their place in the table
//!   until [`IoPort::complete`] is called for it. If the port is dropped earlier, they are never
//!   freed: the kernel may still write to the buffers, or to a descriptor whose number then belongs
//!   to another file.
//! - The caller that passes a submission to a ring reports its end exactly once, and not before the ring does.
//! - No submission depends on the order of others: the next step of an operation is handed out
//!   after the end of the last one. So submissions may go into any ring, in any batch.
//! - An operation that was done in part, or ended with `EINTR` or `EAGAIN`, is submitted again for
//!   the rest. A sync that failed with another error is never repeated: the second one would
//!   succeed although the data is lost.

mod call;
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

use self::call::Call;
use self::workers::Workers;
use super::{Buffer, SyncMethod};

/// Most bytes that one submission moves.
const MOVE_BYTES_MAX: usize = 1 << 30;

/// Direct I/O can only continue at the start of a sector, of this size in bytes.
const SECTOR_BYTES: usize = 512;

/// Number of entries in the port's own ring.
const SUBMISSION_COUNT: u32 = 64;

/// Generations wrap after this many uses of a slot, so that a token has 56 bits.
const GENERATION_MASK: u32 = (1 << 24) - 1;

/// An operation for the kernel, with all memory that it needs.
#[derive(Debug)]
pub(super) enum Work {
    /// Fills the buffer.
    Read { descriptor: Rc<OwnedFd>, offset: u64, buffer: Buffer },
    /// Writes the buffer, and makes it durable if a method is given.
    Write { descriptor: Rc<OwnedFd>, offset: u64, buffer: Buffer, durable: Option<SyncMethod> },
    /// Makes data durable; with `is_data_only`, only the metadata needed to read it back.
    Sync { descriptor: Rc<OwnedFd>, is_data_only: bool },
    /// Reserves space from the start of a file.
    Reserve { descriptor: Rc<OwnedFd>, bytes: u64 },
    /// Cuts a file off.
    Truncate { descriptor: Rc<OwnedFd>, bytes: u64 },
    /// Opens a file of a directory.
    Open { directory: Rc<OwnedFd>, name: CString, flags: OFlags, opened: Option<OwnedFd> },
    /// Removes a name from a directory.
    Unlink { directory: Rc<OwnedFd>, name: CString },
    /// Closes a descriptor.
    Close { descriptor: Option<OwnedFd> },
}

#[derive(Debug)]
pub(super) struct Ended {
    /// The tag given at its start.
    pub(super) tag: u64,
    /// The operation with its buffers and descriptors.
    pub(super) work: Work,
    pub(super) result: io::Result<()>,
}

/// The queue in which a disk finds its finished operations.
pub(super) type Inbox = Rc<RefCell<VecDeque<Ended>>>;

/// An operation for an io_uring. The event loop sets its user data.
#[derive(Debug)]
pub struct Submission {
    /// The entry. The memory that it refers to lives until [`IoPort::complete`] is called with the token.
    pub entry: squeue::Entry,
    /// Identifies the operation: less than 2^56.
    pub token: u64,
}

/// An operation in the table.
struct Job {
    tag: u64,
    work: Work,
    /// The inbox of its disk, which may be gone.
    inbox: Weak<RefCell<VecDeque<Ended>>>,
    /// Number of bytes moved so far.
    moved_len: usize,
    is_with_kernel: bool,
}

impl Job {
    /// The next step for the kernel.
    fn call(&mut self) -> Call {
        let moved_len = self.moved_len;
        let len = |buffer: &[u8]| {
            u32::try_from((buffer.len() - moved_len).min(MOVE_BYTES_MAX))
                .expect("the length is bounded")
        };
        match &mut self.work {
            Work::Read { descriptor, offset, buffer } => Call::Read {
                fd: descriptor.as_raw_fd(),
                len: len(buffer),
                bytes: buffer[moved_len..].as_mut_ptr(),
                offset: *offset + moved_len as u64,
            },
            Work::Write { descriptor, buffer, .. } if moved_len == buffer.len() => {
                Call::Sync { fd: descriptor.as_raw_fd(), is_data_only: true }
            }
            Work::Write { descriptor, offset, buffer, durable } => Call::Write {
                fd: descriptor.as_raw_fd(),
                len: len(buffer),
                bytes: buffer[moved_len..].as_ptr(),
                offset: *offset + moved_len as u64,
                flags: if *durable == Some(SyncMethod::Dsync) { libc::RWF_DSYNC } else { 0 },
            },
            Work::Sync { descriptor, is_data_only } => {
                Call::Sync { fd: descriptor.as_raw_fd(), is_data_only: *is_data_only }
            }
            Work::Reserve { descriptor, bytes } => Call::Reserve(descriptor.as_raw_fd(), *bytes),
            Work::Truncate { descriptor, bytes } => Call::Truncate(descriptor.as_raw_fd(), *bytes),
            Work::Open { directory, name, flags, .. } => {
                Call::Open(directory.as_raw_fd(), name.as_ptr(), flags.bits().cast_signed())
            }
            Work::Unlink { directory, name } => Call::Unlink(directory.as_raw_fd(), name.as_ptr()),
            Work::Close { descriptor } => {
                Call::Close(descriptor.as_ref().expect("the descriptor is still open").as_raw_fd())
            }
        }
    }

    /// Handles a result from the kernel; `None` when there is more to do.
    ///
    /// # Safety
    ///
    /// The kernel has returned this result for the job's [`Job::call`], and it is passed here once.
    unsafe fn on_result(&mut self, result: i32) -> Option<io::Result<()>> {
        if let Work::Close { descriptor } = &mut self.work {
            // The descriptor is closed even after an error, unless the kernel has not begun.
            if result != -libc::ECANCELED {
                let _ = descriptor.take().map(IntoRawFd::into_raw_fd);
            }
            return Some(Ok(()));
        }
        match usize::try_from(result) {
            // SAFETY: as the caller vouches.
            Ok(count) => unsafe { self.on_success(result, count) },
            Err(_) if result == -libc::EINTR || result == -libc::EAGAIN => None,
            Err(_) => Some(Err(io::Error::from_raw_os_error(-result))),
        }
    }

    /// As [`Job::on_result`], for a success.
    ///
    /// # Safety
    ///
    /// As there.
    unsafe fn on_success(&mut self, result: i32, count: usize) -> Option<io::Result<()>> {
        match &mut self.work {
            Work::Read { buffer, .. } => {
                let end = move_on(&mut self.moved_len, count, buffer.len());
                end.map(|it| it.map_err(|()| io::ErrorKind::UnexpectedEof.into()))
            }
            // The sync after the write.
            Work::Write { buffer, .. } if self.moved_len == buffer.len() => Some(Ok(())),
            Work::Write { buffer, durable, .. } => {
                match move_on(&mut self.moved_len, count, buffer.len())? {
                    Ok(()) if *durable == Some(SyncMethod::Fdatasync) => None,
                    Ok(()) => Some(Ok(())),
                    Err(()) => Some(Err(io::ErrorKind::WriteZero.into())),
                }
            }
            Work::Open { opened, .. } => {
                // SAFETY: the caller vouches that the kernel has just made this descriptor for this
                // operation; nobody else knows it.
                *opened = Some(unsafe { OwnedFd::from_raw_fd(result) });
                Some(Ok(()))
            }
            Work::Sync { .. }
            | Work::Reserve { .. }
            | Work::Truncate { .. }
            | Work::Unlink { .. } => Some(Ok(())),
            Work::Close { .. } => panic!("a close was dealt with before"),
        }
    }
}

/// Counts `count` bytes as moved. `None` when there is more to move; an error when nothing moves.
fn move_on(moved_len: &mut usize, count: usize, len: usize) -> Option<Result<(), ()>> {
    assert!(*moved_len + count <= len, "the kernel moves no more than it was asked to");
    if *moved_len + count == len {
        *moved_len = len;
        return Some(Ok(()));
    }
    let count = count - count % SECTOR_BYTES;
    *moved_len += count;
    if count == 0 { Some(Err(())) } else { None }
}

#[derive(Default)]
struct OperationSlot {
    generation: u32,
    job: Option<Job>,
}

/// All operations that have not ended, and their order of submission.
#[derive(Default)]
struct Table {
    slots: Vec<OperationSlot>,
    free: Vec<u32>,
    queue: VecDeque<u32>,
    in_flight: usize,
}

impl Table {
    fn insert(&mut self, job: Job) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(OperationSlot::default());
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
        assert!(!job.is_with_kernel, "an operation stays in the table while the kernel has it");
        entry.generation = (entry.generation + 1) & GENERATION_MASK;
        self.free.push(slot);
        job
    }

    fn next_submission(&mut self) -> Option<Submission> {
        self.next_call().map(|(token, call)| Submission { entry: call.entry(), token })
    }

    /// Carries out all queued operations in this thread. Returns whether there were any.
    fn execute_all(&mut self) -> bool {
        let has_any = !self.queue.is_empty();
        while let Some((token, call)) = self.next_call() {
            // SAFETY: the table keeps what the call points to until it is told of the end, which is here.
            unsafe { self.complete(token, call.execute()) };
        }
        has_any
    }

    fn next_call(&mut self) -> Option<(u64, Call)> {
        while let Some(slot) = self.queue.pop_front() {
            let entry = &mut self.slots[slot as usize];
            let job = entry.job.as_mut().expect("a queued slot has a job");
            assert!(!job.is_with_kernel);
            if job.inbox.strong_count() == 0 {
                // Its disk is gone, so no caller waits for it.
                drop(self.remove(slot));
                continue;
            }
            job.is_with_kernel = true;
            self.in_flight += 1;
            let token = (u64::from(entry.generation) << 32) | u64::from(slot);
            return Some((token, job.call()));
        }
        None
    }

    /// Handles the end of an operation.
    ///
    /// # Safety
    ///
    /// The kernel has ended the operation of this token with this result, which is passed here once.
    unsafe fn complete(&mut self, token: u64, result: i32) {
        let slot = u32::try_from(token & u64::from(u32::MAX)).expect("the token is masked");
        let entry = self.slots.get_mut(slot as usize).expect("a token is one handed out");
        assert_eq!(u64::from(entry.generation), token >> 32, "an operation ends once");
        let job = entry.job.as_mut().expect("an operation ends once");
        assert!(job.is_with_kernel, "an operation ends once");
        job.is_with_kernel = false;
        self.in_flight -= 1;
        // SAFETY: the caller vouches that the kernel has said so of this job, and that it is said once.
        match unsafe { job.on_result(result) } {
            None => self.queue.push_back(slot),
            Some(result) => {
                let Job { tag, work, inbox, .. } = self.remove(slot);
                if let Some(inbox) = inbox.upgrade() {
                    inbox.borrow_mut().push_back(Ended { tag, work, result });
                }
            }
        }
    }
}

impl Drop for Table {
    /// Frees only memory that the kernel does not use.
    fn drop(&mut self) {
        for job in self.slots.iter_mut().filter_map(|slot| slot.job.take()) {
            if job.is_with_kernel {
                std::mem::forget(job);
            }
        }
    }
}

/// The port's own ring.
struct Driver {
    uring: IoUring,
    in_flight: usize,
}

impl Driver {
    fn new() -> io::Result<Self> {
        let uring = IoUring::builder().setup_clamp().dontfork().build(SUBMISSION_COUNT)?;
        Ok(Self { uring, in_flight: 0 })
    }

    /// Queues submissions while there is room.
    fn fill(&mut self, table: &mut Table) {
        while !self.uring.submission().is_full() {
            let Some(Submission { entry, token }) = table.next_submission() else { return };
            let entry = entry.user_data(token);
            // SAFETY: what the entry points to stays in the table until the table is told of the
            // end of the operation, which it is by `reap` alone; a table that is dropped before
            // frees nothing that the kernel uses.
            let pushed = unsafe { self.uring.submission().push(&entry) };
            assert!(pushed.is_ok(), "there is room");
            self.in_flight += 1;
        }
    }

    /// Submits the queued entries, waits for a completion if `wait`, and handles all completions.
    fn turn(&mut self, table: &RefCell<Table>, wait: bool) -> io::Result<()> {
        let wanted = usize::from(wait && self.uring.completion().is_empty());
        match self.uring.submitter().submit_and_wait(wanted) {
            Ok(_) => {}
            Err(error) if is_passing(&error) => {}
            Err(error) => return Err(error),
        }
        let mut table = table.borrow_mut();
        for completion in self.uring.completion() {
            self.in_flight -= 1;
            // SAFETY: this ring carries what `fill` has taken from this table, and names the end of each
            // once.
            unsafe { table.complete(completion.user_data(), completion.result()) };
        }
        Ok(())
    }
}

/// True when a retry may succeed: after a signal, or while the kernel lacks memory or room.
fn is_passing(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EINTR | libc::EAGAIN | libc::EBUSY | libc::ENOMEM))
}

#[derive(Default)]
struct Shared {
    // The first field, so that the ring is closed before the table checks for operations still under way.
    driver: RefCell<Option<Driver>>,
    workers: Option<RefCell<Workers>>,
    /// Whether the port does without a ring of its own.
    is_ringless: Cell<bool>,
    table: RefCell<Table>,
}

/// A handle to the operations of a core's disks. Each disk has one, and so has the core's event
/// loop.
#[derive(Clone)]
pub struct IoPort(Rc<Shared>);

impl Default for IoPort {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for IoPort {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("IoPort").field("in_flight", &self.in_flight()).finish()
    }
}

impl IoPort {
    /// A port without operations.
    #[must_use]
    pub fn new() -> Self {
        Self(Rc::default())
    }

    /// A port that uses no io_uring: see [`IoPort::run_threads`]. The end of an operation is announced by a write to
    /// `bell`, an event descriptor.
    #[must_use]
    pub fn with_threads(bell: OwnedFd) -> Self {
        let workers = Some(RefCell::new(Workers::new(bell)));
        Self(Rc::new(Shared { workers, is_ringless: Cell::new(true), ..Shared::default() }))
    }

    /// Hands the queued operations to the port's threads, if it has any.
    #[inline]
    pub fn run_threads(&self) {
        let Some(workers) = &self.0.workers else { return };
        let mut table = self.0.table.borrow_mut();
        while let Some((token, call)) = table.next_call() {
            // SAFETY: the table keeps what the call points to until `reap_threads` reports its end, or else for ever.
            unsafe { workers.borrow_mut().start(token, call, table.in_flight) };
        }
    }

    /// Handles the operations that these threads have ended.
    #[inline]
    pub fn reap_threads(&self) {
        while let Some((token, result)) = self.0.workers.as_ref().and_then(|it| it.borrow().poll())
        {
            // SAFETY: the workers get only this port's calls, and report the end of each once.
            unsafe { self.complete(token, result) };
        }
    }

    /// The descriptor that wakes the core of a port with threads.
    pub(super) fn bell(&self) -> Option<Arc<OwnedFd>> {
        self.0.workers.as_ref().map(|workers| Arc::clone(&workers.borrow().bell))
    }

    /// The next operation for the kernel. The caller submits it to an io_uring, and calls
    /// [`IoPort::complete`] with its token when the ring reports its end.
    #[must_use]
    pub fn next_submission(&self) -> Option<Submission> {
        self.0.table.borrow_mut().next_submission()
    }

    /// True when [`IoPort::next_submission`] may return an operation.
    #[must_use]
    pub fn has_submissions(&self) -> bool {
        !self.0.table.borrow().queue.is_empty()
    }

    /// Handles the end of an operation, after which there may be more to submit.
    ///
    /// # Safety
    ///
    /// The kernel has ended the operation of this token, which [`IoPort::next_submission`] of this
    /// port has handed out, with this result, and this is called for it once: the buffers of the
    /// operation are freed, and the result of an open is taken for a descriptor that nobody else has.
    ///
    /// # Panics
    ///
    /// When no operation of this token is with the kernel.
    pub unsafe fn complete(&self, token: u64, result: i32) {
        // SAFETY: the caller vouches for what the table asks.
        unsafe { self.0.table.borrow_mut().complete(token, result) };
    }

    /// Number of operations handed out that have not ended.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.0.table.borrow().in_flight
    }

    /// Runs operations on the port's own ring: submits them, waits for one to end if `wait`, and
    /// handles all that have ended. Must not be used while the core's ring serves the port.
    ///
    /// # Errors
    ///
    /// When the kernel accepts no submissions, or when `wait` finds no operation
    /// under way.
    pub fn drive(&self, wait: bool) -> io::Result<()> {
        let mut driver = self.0.driver.borrow_mut();
        if driver.is_none() && !self.0.is_ringless.get() {
            *driver = Driver::new().ok();
            self.0.is_ringless.set(driver.is_none());
        }
        let idle = || io::Error::other("no operation is under way");
        let Some(driver) = &mut *driver else {
            return if self.0.table.borrow_mut().execute_all() || !wait {
                Ok(())
            } else {
                Err(idle())
            };
        };
        driver.fill(&mut self.0.table.borrow_mut());
        if wait && driver.in_flight == 0 {
            return Err(idle());
        }
        driver.turn(&self.0.table, wait)
    }

    /// Closes the port's own ring after its operations have ended. Later operations go through
    /// [`IoPort::next_submission`].
    pub fn stop_driving(&self) {
        let Some(mut driver) = self.0.driver.borrow_mut().take() else { return };
        while driver.in_flight > 0 {
            if let Err(error) = driver.turn(&self.0.table, true) {
                tracing::error!(%error, "operations of a disk are given up");
                break;
            }
        }
    }

    /// Queues an operation, whose end goes to `inbox`.
    pub(super) fn start(&self, inbox: &Inbox, tag: u64, work: Work) {
        let inbox = Rc::downgrade(inbox);
        let job = Job { tag, work, inbox, moved_len: 0, is_with_kernel: false };
        self.0.table.borrow_mut().insert(job);
    }
}

#[cfg(test)]
mod tests;
