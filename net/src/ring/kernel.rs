//! The two kernel interfaces that a data ring can use: io_uring and `epoll`.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use io_uring::{IoUring, squeue};
use rustix::event::{EventfdFlags, eventfd};

use super::buffers::Buffers;
use super::enter::{Enter, needs_enter};
use super::epoll::Epoll;
use super::event::Wait;
use super::request::{Completion, Request};

/// The kernel interface that executes a ring's requests.
pub(super) enum Kernel {
    Uring(Box<IoUring>, Enter),
    Epoll(Epoll),
}

impl Kernel {
    pub(super) fn uring(&mut self) -> Option<&mut IoUring> {
        match self {
            Self::Uring(uring, _) => Some(uring),
            Self::Epoll(_) => None,
        }
    }

    /// Queues a request.
    ///
    /// # Safety
    ///
    /// The memory that the request points to must stay valid until its final completion. A listener
    /// must stay open until its request is cancelled.
    #[inline]
    pub(super) unsafe fn push(
        &mut self,
        request: Request,
        user_data: u64,
        buffers: &mut Buffers,
        completions: &mut VecDeque<Completion>,
    ) {
        // SAFETY: guaranteed by the caller.
        unsafe {
            match self {
                Self::Uring(..) => {
                    self.push_entry(&request.to_entry().user_data(user_data), completions);
                }
                Self::Epoll(epoll) => epoll.push(request, user_data, buffers),
            }
        }
    }

    /// Queues a raw entry, flushing the submission queue while it is full. Panics with `epoll`.
    ///
    /// # Safety
    ///
    /// As [`Kernel::push`].
    pub(super) unsafe fn push_entry(
        &mut self,
        entry: &squeue::Entry,
        completions: &mut VecDeque<Completion>,
    ) {
        let Self::Uring(uring, enter) = self else { panic!("raw entries need an io_uring") };
        // SAFETY: guaranteed by the caller.
        while unsafe { uring.submission().push(entry) }.is_err() {
            // Unreaped completions can keep the kernel from accepting submissions.
            completions.extend(uring.completion().map(Completion::from));
            // An error that keeps the kernel from accepting entries is transient, so retry.
            let _ = enter.tick(uring, Wait::No);
        }
    }

    /// Submits the queued requests, waits as `wait` allows, and collects the completions.
    pub(super) fn tick(
        &mut self,
        wait: Wait,
        buffers: &mut Buffers,
        completions: &mut VecDeque<Completion>,
    ) -> io::Result<()> {
        match self {
            Self::Uring(uring, enter) => {
                enter.tick(uring, wait)?;
                completions.extend(uring.completion().map(Completion::from));
            }
            Self::Epoll(epoll) => {
                epoll.tick(wait, buffers)?;
                completions.append(&mut epoll.completions);
            }
        }
        Ok(())
    }

    pub(super) fn has_work(&mut self) -> bool {
        match self {
            Self::Uring(uring, _) => {
                !uring.completion().is_empty()
                    || !uring.submission().is_empty()
                    || needs_enter(uring)
            }
            Self::Epoll(epoll) => !epoll.completions.is_empty(),
        }
    }

    /// Returns a descriptor that signals completions.
    pub(super) fn activity_fd(&mut self) -> io::Result<OwnedFd> {
        match self {
            Self::Uring(uring, _) => {
                let event = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
                uring.submitter().register_eventfd(event.as_raw_fd())?;
                uring.completion().disable_eventfd();
                Ok(event)
            }
            Self::Epoll(epoll) => epoll.descriptor.try_clone(),
        }
    }
}
