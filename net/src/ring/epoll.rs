//! Carries out the requests of a data ring with `epoll` and ordinary system calls, where io_uring is refused.
//!
//! Requests complete as they do with io_uring, so the ring above is the same.
//!
//! # Invariants
//!
//! - A descriptor is registered exactly while requests wait for it, and is open for as long.
//! - No call blocks, except the wait of a turn.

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

/// Most descriptors that a turn serves, and most clients or buffers that it takes from one of them.
const EVENT_COUNT_MAX: usize = 128;
const REPEAT_COUNT_MAX: usize = 16;

pub(super) struct Epoll {
    pub(super) descriptor: OwnedFd,
    /// By descriptor and user data.
    waiting: BTreeMap<(RawFd, u64), Request>,
    /// The descriptors of these, by user data.
    targets: BTreeMap<u64, RawFd>,
    /// Those that the next turn reports.
    pub(super) completions: VecDeque<Completion>,
}

impl Epoll {
    pub(super) fn new() -> io::Result<Self> {
        let descriptor = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        Ok(Self {
            descriptor,
            waiting: BTreeMap::new(),
            targets: BTreeMap::new(),
            completions: VecDeque::new(),
        })
    }

    /// # Safety
    ///
    /// The descriptor and the bytes of the request stay valid until its last completion, or until it is cancelled.
    pub(super) unsafe fn push(&mut self, request: Request, user_data: u64, buffers: &mut Buffers) {
        match request {
            Request::Nop => self.end(user_data, Ok(0)),
            Request::Cancel(target) => {
                if self.targets.contains_key(&target) {
                    self.end(target, Err(Errno::CANCELED));
                }
                self.end(user_data, Ok(0));
            }
            // Most sockets have room.
            Request::Send(..) if self.attempt(request, user_data, buffers) => {}
            Request::Accept(fd)
            | Request::Receive(fd)
            | Request::Send(fd, ..)
            | Request::ReadCount(fd, _)
            | Request::Poll(fd, _) => {
                if let Err(error) = self.begin_waiting(fd, request, user_data) {
                    self.end(user_data, Err(error));
                }
            }
        }
    }

    fn begin_waiting(&mut self, fd: RawFd, request: Request, user_data: u64) -> Result<(), Errno> {
        if let Request::Accept(_) = request {
            // Another ring may take the client first.
            rustix::io::ioctl_fionbio(borrow(fd), true)?;
        }
        let before = self.interest(fd);
        self.waiting.insert((fd, user_data), request);
        assert!(self.targets.insert(user_data, fd).is_none(), "user data names one request");
        self.register(fd, before)
    }

    fn interest(&self, fd: RawFd) -> EventFlags {
        self.waiting
            .range((fd, 0)..=(fd, u64::MAX))
            .map(|(_, request)| interest(*request))
            .collect()
    }

    fn register(&self, fd: RawFd, before: EventFlags) -> Result<(), Errno> {
        let (flags, data) = (self.interest(fd), EventData::new_u64(fd.cast_unsigned().into()));
        if flags.is_empty() {
            epoll::delete(&self.descriptor, borrow(fd))
        } else if before.is_empty() {
            epoll::add(&self.descriptor, borrow(fd), data, flags)
        } else {
            epoll::modify(&self.descriptor, borrow(fd), data, flags)
        }
    }

    fn end(&mut self, user_data: u64, result: Result<i32, Errno>) {
        if let Some(fd) = self.targets.remove(&user_data) {
            let before = self.interest(fd);
            self.waiting.remove(&(fd, user_data));
            // It fails only where the descriptor could not be registered.
            let _ = self.register(fd, before);
        }
        self.completions
            .push_back(Completion::last(user_data, result.unwrap_or_else(|it| -it.raw_os_error())));
    }

    pub(super) fn turn(&mut self, wait: Wait, buffers: &mut Buffers) -> io::Result<()> {
        let mut limit = Timespec::default();
        if let (Wait::AtMost(time) | Wait::Several { limit: time, .. }, true) =
            (wait, self.completions.is_empty())
        {
            limit = Timespec::try_from(time.min(Duration::from_secs(3_600))).expect("an hour fits");
            // `epoll` rounds up to whole milliseconds, and a log waits for less.
            if time < Duration::from_millis(2) {
                let _ = rustix::event::poll(
                    &mut [PollFd::new(&self.descriptor, PollFlags::IN)],
                    Some(&limit),
                );
                limit = Timespec::default();
            }
        }
        let mut events = [MaybeUninit::uninit(); EVENT_COUNT_MAX];
        let events = match epoll::wait(&self.descriptor, &mut events, Some(&limit)) {
            Err(Errno::INTR) => return Ok(()),
            other => other?.0,
        };
        for &mut epoll::Event { flags, data, .. } in events {
            let (fd, mut from) = (data.u64() as RawFd, 0);
            while let Some((&(_, user_data), &request)) =
                self.waiting.range((fd, from)..=(fd, u64::MAX)).next()
            {
                if flags.intersects(interest(request) | EventFlags::ERR | EventFlags::HUP) {
                    self.attempt(request, user_data, buffers);
                }
                from = user_data + 1;
            }
        }
        Ok(())
    }

    /// Carries out a request as far as that needs no wait. Returns whether it has ended.
    fn attempt(&mut self, request: Request, user_data: u64, buffers: &mut Buffers) -> bool {
        let mut report = |result, buffer| {
            self.completions.push_back(Completion { user_data, result, buffer, has_more: true });
        };
        // `AGAIN` stands for each request that goes on.
        let mut once = || match request {
            Request::Accept(fd) => {
                report(
                    rustix::net::accept_with(borrow(fd), SocketFlags::CLOEXEC)?.into_raw_fd(),
                    None,
                );
                Ok(None)
            }
            Request::Receive(fd) => {
                let room = buffers.next_free().ok_or(Errno::NOBUFS)?;
                let (len, _) = rustix::net::recv(borrow(fd), &mut *room, RecvFlags::DONTWAIT)?;
                let is_full = len == room.len();
                if len == 0 {
                    return Ok(Some(0));
                }
                report(len as i32, Some(buffers.use_next()));
                if is_full { Ok(None) } else { Err(Errno::AGAIN) }
            }
            Request::Send(fd, bytes, len) => {
                // SAFETY: the caller of `push` keeps the bytes until the request has ended.
                let bytes = unsafe { std::slice::from_raw_parts(bytes, len as usize) };
                Ok(Some(rustix::net::send(
                    borrow(fd),
                    bytes,
                    SendFlags::DONTWAIT | SendFlags::NOSIGNAL,
                )? as i32))
            }
            Request::ReadCount(fd, _) => {
                report(rustix::io::read(borrow(fd), &mut [0; 8])? as i32, None);
                Err(Errno::AGAIN)
            }
            Request::Poll(..) | Request::Cancel(_) | Request::Nop => Ok(Some(0)),
        };
        let end = (0..REPEAT_COUNT_MAX).find_map(|_| once().transpose());
        end.filter(|end| *end != Err(Errno::AGAIN)).map(|end| self.end(user_data, end)).is_some()
    }
}

const fn interest(request: Request) -> EventFlags {
    match request {
        Request::Send(..) | Request::Poll(_, Interest::Writable) => EventFlags::OUT,
        _ => EventFlags::IN,
    }
}

/// The descriptor of a request that has not ended, for one call.
const fn borrow<'a>(fd: RawFd) -> BorrowedFd<'a> {
    // SAFETY: the caller of `push` keeps it open for as long.
    unsafe { BorrowedFd::borrow_raw(fd) }
}
