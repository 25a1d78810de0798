//! The kernel's statistics of a TCP connection (`TCP_INFO`).

use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

/// Returns the smoothed round-trip time, or `None` if the descriptor is not a connected TCP socket.
pub(super) fn rtt(socket: BorrowedFd<'_>) -> Option<Duration> {
    let mut info = std::mem::MaybeUninit::<libc::tcp_info>::zeroed();
    let mut len = libc::socklen_t::try_from(size_of::<libc::tcp_info>()).ok()?;
    let (fd, pointer) = (socket.as_raw_fd(), info.as_mut_ptr().cast());
    // SAFETY: the kernel writes at most `len` bytes, which is the size of `info`.
    let result =
        unsafe { libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, pointer, &raw mut len) };
    // SAFETY: a `tcp_info` is made of integers, for which zeros are valid.
    let info = unsafe { info.assume_init() };
    let is_valid = result == 0 && info.tcpi_rtt > 0;
    is_valid.then(|| Duration::from_micros(info.tcpi_rtt.into()))
}
