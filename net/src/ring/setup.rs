//! Sets up a ring with the features that the running kernel supports.

use std::io;

use io_uring::IoUring;

/// The options of a ring.
#[derive(Clone, Debug)]
pub struct Config {
    /// Number of submissions that can be queued before the kernel must be entered; a power of two.
    pub submission_count: u32,
    /// Number of receive buffers; a power of two, at most 32,768.
    pub buffer_count: u16,
    /// Size of a receive buffer in bytes.
    pub buffer_bytes: u32,
}

/// The ring could not be set up. No resources are left behind.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SetupError {
    /// The kernel or a seccomp profile forbids io_uring.
    #[error(
        "io_uring is not permitted here: set kernel.io_uring_disabled=0 with sysctl, and in a \
         container allow io_uring_setup, io_uring_enter and io_uring_register in the seccomp profile"
    )]
    Refused(#[source] io::Error),
    /// The kernel does not support io_uring or a required feature.
    #[error(
        "io_uring is not supported by this kernel: GridKV requires Linux 6.1 or later and, in a \
         container, a seccomp profile that allows it"
    )]
    Unsupported(#[source] io::Error),
    /// The process may not lock enough memory.
    #[error(
        "not enough lockable memory for io_uring: raise RLIMIT_MEMLOCK (ulimit -l, or LimitMEMLOCK \
         in the service) to 64 MiB or more"
    )]
    MemoryLocked(#[source] io::Error),
    /// Any other error.
    #[error("cannot set up io_uring")]
    Other(#[source] io::Error),
}

impl From<io::Error> for SetupError {
    fn from(error: io::Error) -> Self {
        match error.raw_os_error() {
            Some(libc::EPERM | libc::EACCES) => Self::Refused(error),
            Some(libc::ENOSYS | libc::EINVAL) => Self::Unsupported(error),
            Some(libc::ENOMEM) => Self::MemoryLocked(error),
            _ => Self::Other(error),
        }
    }
}

/// Sets up the io_uring with cooperative task running.
///
/// Deferred task running is unsuitable, because a core with tasks sleeps on the ring's eventfd. In
/// that mode, Linux 7.3 signals it only milliseconds after socket input has arrived.
pub(super) fn build(config: &Config) -> io::Result<IoUring> {
    let mut builder = IoUring::builder();
    // A multishot operation produces many completions per submission.
    let completion_count = config.submission_count * 8;
    builder.setup_taskrun_flag().setup_clamp().setup_cqsize(completion_count).dontfork();
    builder.setup_single_issuer().setup_coop_taskrun().setup_submit_all();
    builder.build(config.submission_count)
}
