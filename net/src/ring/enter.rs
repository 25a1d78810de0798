//! `io_uring_enter`, the single system call of an event loop iteration.

use std::io;

use io_uring::types::{SubmitArgs, Timespec};
use io_uring::{EnterFlags, IoUring};

use super::Wait;

/// The options for entering a ring on this kernel.
pub(super) struct Enter {
    /// Flags for each call that waits.
    wait_flags: EnterFlags,
}

impl Enter {
    pub(super) fn new(uring: &IoUring) -> Self {
        let mut wait_flags = EnterFlags::GETEVENTS | EnterFlags::EXT_ARG;
        if uring.params().is_feature_no_iowait() {
            // A core that waits for clients is idle and must not be accounted as iowait.
            wait_flags |= EnterFlags::NO_IOWAIT;
        }
        Self { wait_flags }
    }

    /// Submits the queued entries and runs deferred work. Waits for completions if `wait` allows it
    /// and none is ready.
    pub(super) fn tick(&self, uring: &mut IoUring, wait: Wait) -> io::Result<()> {
        let to_submit = u32::try_from(uring.submission().len()).expect("the ring size fits u32");
        let is_idle = uring.completion().is_empty();
        let result = match wait {
            Wait::AtMost(timeout) | Wait::Batch { timeout, .. } if is_idle => {
                let timespec = Timespec::from(timeout);
                let (mut args, mut min_complete) = (SubmitArgs::new().timespec(&timespec), 1);
                // The kernel treats a minimum wait of zero microseconds as unbounded.
                if let Wait::Batch { count, window, .. } = wait
                    && let Ok(micros @ 1..) = u32::try_from(window.as_micros())
                    && window < timeout
                    && uring.params().is_feature_min_timeout()
                {
                    args = args.min_wait_usec(micros);
                    min_complete = to_submit + count;
                }
                let flags = self.wait_flags.bits();
                // SAFETY: `args` and the timespec that it points to outlive the call, and the flags
                // declare an argument of this type.
                unsafe { uring.submitter().enter(to_submit, min_complete, flags, Some(&args)) }
            }
            // With nothing queued, enter the kernel only if it has signalled deferred work or a
            // completion queue overflow.
            _ if to_submit == 0 && !needs_enter(uring) => return Ok(()),
            _ => {
                let flags = EnterFlags::GETEVENTS.bits();
                // SAFETY: no argument is passed.
                unsafe { uring.submitter().enter::<libc::sigset_t>(to_submit, 0, flags, None) }
            }
        };
        match result {
            Err(error) if !is_transient(&error) => Err(error),
            _ => Ok(()),
        }
    }
}

/// Returns true if the kernel has deferred work or overflowed completions, which it delivers at the
/// latest on entry.
pub(super) fn needs_enter(uring: &mut IoUring) -> bool {
    let submission = uring.submission();
    submission.taskrun() || submission.cq_overflow()
}

/// Returns true for a transient error: a signal, a timeout, or a shortage of kernel memory or
/// completion queue space.
fn is_transient(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::EINTR | libc::ETIME | libc::EAGAIN | libc::EBUSY | libc::ENOMEM)
    )
}
