//! The requests and completions of a data ring, independent of the kernel interface.

use std::os::fd::RawFd;

use io_uring::types::Fd;
use io_uring::{cqueue, opcode, squeue};

use super::buffers::BUFFER_GROUP;
use super::event::Interest;

/// An I/O operation that either backend can execute.
#[derive(Clone, Copy)]
pub(super) enum Request {
    /// A multishot accept.
    Accept(RawFd),
    /// A multishot receive into provided buffers.
    Receive(RawFd),
    Send(RawFd, *const u8, u32),
    SendMessage(RawFd, *const libc::msghdr),
    /// Reads the counter of an eventfd.
    ReadEventFd(RawFd, *mut u64),
    Poll(RawFd, Interest),
    /// Cancels the request with this user data.
    Cancel(u64),
    Nop,
}

impl Request {
    #[inline]
    pub(super) fn to_entry(self) -> squeue::Entry {
        match self {
            Self::Accept(fd) => opcode::AcceptMulti::new(Fd(fd)).flags(libc::SOCK_CLOEXEC).build(),
            Self::Receive(fd) => opcode::RecvMulti::new(Fd(fd), BUFFER_GROUP).build(),
            Self::Send(fd, bytes, len) => {
                opcode::Send::new(Fd(fd), bytes, len).flags(libc::MSG_NOSIGNAL).build()
            }
            Self::SendMessage(fd, header) => {
                opcode::SendMsg::new(Fd(fd), header).flags(libc::MSG_NOSIGNAL as u32).build()
            }
            Self::ReadEventFd(fd, count) => opcode::Read::new(Fd(fd), count.cast(), 8).build(),
            Self::Poll(fd, interest) => {
                let flags =
                    if interest == Interest::Readable { libc::POLLIN } else { libc::POLLOUT };
                opcode::PollAdd::new(Fd(fd), flags.cast_unsigned().into()).build()
            }
            Self::Cancel(target) => opcode::AsyncCancel::new(target).build(),
            Self::Nop => opcode::Nop::new().build(),
        }
    }
}

/// A result of a request. A multishot request produces several.
#[derive(Clone, Copy)]
pub(super) struct Completion {
    pub(super) user_data: u64,
    /// A count or a descriptor, or a negative error number.
    pub(super) result: i32,
    /// The provided buffer that was used.
    pub(super) buffer: Option<u16>,
    /// True if the request stays active.
    pub(super) has_more: bool,
}

impl From<cqueue::Entry> for Completion {
    #[inline]
    fn from(entry: cqueue::Entry) -> Self {
        let buffer = cqueue::buffer_select(entry.flags());
        let has_more = cqueue::more(entry.flags());
        Self { user_data: entry.user_data(), result: entry.result(), buffer, has_more }
    }
}
