//! Executes the requests of a data ring with `epoll` and ordinary system calls, where io_uring is
//! unavailable.
//!
//! Requests complete as they do with io_uring, so the ring on top is the same for both.
//!
//! # Invariants
//!
//! - A descriptor is registered exactly while requests wait for it, and stays open for that time.
//! - No call blocks, except the wait for events.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, IntoRawFd, OwnedFd, RawFd};
use std::time::Duration;

use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, SocketFlags};

use super::buffers::Buffers;
use super::event::{Interest, Wait};
use super::request::{Completion, Request};

/// Maximum number of descriptors served per iteration.
const EVENT_COUNT_MAX: usize = 128;
/// Maximum number of accepts or receives per descriptor and iteration.
const REPEAT_COUNT_MAX: usize = 16;
const WAIT_MAX: Duration = Duration::from_secs(3_600);

/// The `epoll` backend of a data ring.
pub(super) struct Epoll {
    pub(super) descriptor: OwnedFd,
    /// The pending requests with their user data, indexed by descriptor.
    pending: Vec<Vec<(u64, Request)>>,
    /// The descriptors of the pending requests, by user data.
    descriptors: BTreeMap<u64, RawFd>,
    /// The completions that the next iteration reports.
    pub(super) completions: VecDeque<Completion>,
}

impl Epoll {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self {
            descriptor: epoll::create(epoll::CreateFlags::CLOEXEC)?,
            pending: Vec::new(),
            descriptors: BTreeMap::new(),
            completions: VecDeque::new(),
        })
    }

    /// Queues a request.
    ///
    /// # Safety
    ///
    /// The request's descriptor and bytes must stay valid until its final completion or its
    /// cancellation.
    pub(super) unsafe fn push(&mut self, request: Request, user_data: u64, buffers: &mut Buffers) {
        match request {
            Request::Nop => self.complete(user_data, Ok(0)),
            Request::Cancel(target) => {
                if self.descriptors.contains_key(&target) {
                    self.complete(target, Err(Errno::CANCELED));
                }
                self.complete(user_data, Ok(0));
            }
            // Most sockets have buffer space, so try to send immediately.
            Request::Send(..) | Request::SendMessage(..)
                if self.try_execute(request, user_data, buffers) => {}
            Request::Accept(fd)
            | Request::Receive(fd)
            | Request::Send(fd, ..)
            | Request::SendMessage(fd, _)
            | Request::ReadEventFd(fd, _)
            | Request::Poll(fd, _) => {
                if let Err(error) = self.add_pending(fd, request, user_data) {
                    self.complete(user_data, Err(error));
                }
            }
        }
    }

    fn add_pending(&mut self, fd: RawFd, request: Request, user_data: u64) -> Result<(), Errno> {
        if let Request::Accept(_) = request {
            // Another ring may accept the client first, so the accept must not block.
            rustix::io::ioctl_fionbio(borrow(fd), true)?;
        }
        self.pending.resize_with(self.pending.len().max(index(fd) + 1), Vec::new);
        let previous = self.interest(fd);
        self.pending[index(fd)].push((user_data, request));
        let replaced = self.descriptors.insert(user_data, fd);
        assert!(replaced.is_none(), "user data identifies a single request");
        self.register(fd, previous)
    }

    fn interest(&self, fd: RawFd) -> EventFlags {
        self.pending[index(fd)].iter().map(|(_, request)| interest(*request)).collect()
    }

    /// Updates the registration of `fd` from the previous flags to those its pending requests need.
    fn register(&self, fd: RawFd, previous: EventFlags) -> Result<(), Errno> {
        let (flags, data) = (self.interest(fd), EventData::new_u64(fd.cast_unsigned().into()));
        if flags.is_empty() {
            epoll::delete(&self.descriptor, borrow(fd))
        } else if previous.is_empty() {
            epoll::add(&self.descriptor, borrow(fd), data, flags)
        } else {
            epoll::modify(&self.descriptor, borrow(fd), data, flags)
        }
    }

    /// Removes a request and queues its final completion.
    fn complete(&mut self, user_data: u64, result: Result<i32, Errno>) {
        if let Some(fd) = self.descriptors.remove(&user_data) {
            let previous = self.interest(fd);
            self.pending[index(fd)].retain(|(other, _)| *other != user_data);
            // This fails only if the descriptor was never registered.
            let _ = self.register(fd, previous);
        }
        let result = result.unwrap_or_else(|errno| -errno.raw_os_error());
        self.completions.push_back(Completion { user_data, result, buffer: None, has_more: false });
    }

    /// Waits for readiness as `wait` allows, and attempts the requests of the ready descriptors.
    pub(super) fn tick(&mut self, wait: Wait, buffers: &mut Buffers) -> io::Result<()> {
        let mut limit = Timespec::default();
        if let Wait::AtMost(timeout) | Wait::Batch { timeout, .. } = wait
            && self.completions.is_empty()
        {
            limit = Timespec::try_from(timeout.min(WAIT_MAX)).expect("an hour fits");
            // `epoll` rounds up to whole milliseconds, but a write-ahead log needs shorter waits.
            if timeout < Duration::from_millis(2) {
                let mut fds = [PollFd::new(&self.descriptor, PollFlags::IN)];
                // An error only ends the wait early.
                let _ = rustix::event::poll(&mut fds, Some(&limit));
                limit = Timespec::default();
            }
        }
        let mut events = [MaybeUninit::uninit(); EVENT_COUNT_MAX];
        let events = match epoll::wait(&self.descriptor, &mut events, Some(&limit)) {
            Err(Errno::INTR) => return Ok(()),
            other => other?.0,
        };
        for &mut epoll::Event { flags, data, .. } in events {
            let fd = data.u64() as RawFd;
            // A request that completes is removed, and the next one takes its position.
            let mut position = 0;
            while let Some(&(user_data, request)) = self.pending[index(fd)].get(position) {
                let is_ready =
                    flags.intersects(interest(request) | EventFlags::ERR | EventFlags::HUP);
                if !(is_ready && self.try_execute(request, user_data, buffers)) {
                    position += 1;
                }
            }
        }
        Ok(())
    }

    /// Executes a request as far as possible without blocking. Returns true if it has completed.
    fn try_execute(&mut self, request: Request, user_data: u64, buffers: &mut Buffers) -> bool {
        let mut report = |result, buffer| {
            self.completions.push_back(Completion { user_data, result, buffer, has_more: true });
        };
        // `Some` is the final result, `None` means repeat, and `AGAIN` leaves the request pending.
        let mut try_once = || match request {
            Request::Accept(fd) => {
                let socket = rustix::net::accept_with(borrow(fd), SocketFlags::CLOEXEC)?;
                report(socket.into_raw_fd(), None);
                Ok(None)
            }
            Request::Receive(fd) => {
                let free_buffer = buffers.next_free().ok_or(Errno::NOBUFS)?;
                let (len, _) =
                    rustix::net::recv(borrow(fd), &mut *free_buffer, RecvFlags::DONTWAIT)?;
                let is_full = len == free_buffer.len();
                if len == 0 {
                    return Ok(Some(0));
                }
                report(len as i32, Some(buffers.consume_next()));
                if is_full { Ok(None) } else { Err(Errno::AGAIN) }
            }
            Request::Send(fd, bytes, len) => {
                // SAFETY: the caller of `push` keeps the bytes valid until the request has
                // completed.
                let bytes = unsafe { std::slice::from_raw_parts(bytes, len as usize) };
                let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
                Ok(Some(rustix::net::send(borrow(fd), bytes, flags)? as i32))
            }
            Request::SendMessage(fd, header) => {
                // SAFETY: as above, for the header and everything that it points to.
                match unsafe { libc::sendmsg(fd, header, libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL) }
                {
                    -1 => {
                        Err(Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::IO))
                    }
                    len => Ok(Some(len as i32)),
                }
            }
            Request::ReadEventFd(fd, _) => {
                report(rustix::io::read(borrow(fd), &mut [0; 8])? as i32, None);
                Err(Errno::AGAIN)
            }
            Request::Poll(..) | Request::Cancel(_) | Request::Nop => Ok(Some(0)),
        };
        let result = (0..REPEAT_COUNT_MAX).find_map(|_| try_once().transpose());
        let Some(result) = result.filter(|it| *it != Err(Errno::AGAIN)) else { return false };
        self.complete(user_data, result);
        true
    }
}

const fn index(fd: RawFd) -> usize {
    fd.cast_unsigned() as usize
}

const fn interest(request: Request) -> EventFlags {
    match request {
        Request::Send(..) | Request::SendMessage(..) | Request::Poll(_, Interest::Writable) => {
            EventFlags::OUT
        }
        _ => EventFlags::IN,
    }
}

/// Borrows the descriptor of a pending request for one call.
const fn borrow<'a>(fd: RawFd) -> BorrowedFd<'a> {
    // SAFETY: the caller of `push` keeps the descriptor open while the request is pending.
    unsafe { BorrowedFd::borrow_raw(fd) }
}
