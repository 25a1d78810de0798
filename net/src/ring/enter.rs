//! Entering the kernel: the one system call of a turn.

use std::io;

use io_uring::types::{SubmitArgs, Timespec};
use io_uring::{EnterFlags, IoUring};

use super::Wait;

/// The options for entering a ring on this kernel.
pub(super) struct Enter {
    /// Flags for each call that waits.
    waiting: EnterFlags,
}

impl Enter {
    pub(super) fn new(uring: &IoUring) -> Self {
        let mut waiting = EnterFlags::GETEVENTS | EnterFlags::EXT_ARG;
        if uring.params().is_feature_no_iowait() {
            // A core that waits for clients is idle, not held up by a disk.
            waiting |= EnterFlags::NO_IOWAIT;
        }
        Self { waiting }
    }

    /// Submits, runs deferred work, and waits for completions if asked to and none is there.
    pub(super) fn turn(&self, uring: &mut IoUring, wait: Wait) -> io::Result<()> {
        let queued = uring.submission().len();
        let idle = uring.completion().is_empty();
        let result = match wait {
            Wait::AtMost(limit) | Wait::Several { limit, .. } if idle => {
                let to_submit = u32::try_from(queued).expect("a ring has at most 32,768 entries");
                let time = Timespec::from(limit);
                let (mut args, mut wanted) = (SubmitArgs::new().timespec(&time), 1);
                // To the kernel no microseconds mean no bound.
                if let Wait::Several { count, within, .. } = wait
                    && let Ok(micros @ 1..) = u32::try_from(within.as_micros())
                    && within < limit
                    && uring.params().is_feature_min_timeout()
                {
                    (args, wanted) = (args.min_wait_usec(micros), to_submit + count);
                }
                let flags = self.waiting.bits();
                // SAFETY: `args` and the time it points to outlive the call; the flags say that it
                // is of this type.
                unsafe { uring.submitter().enter(to_submit, wanted, flags, Some(&args)) }
            }
            // With nothing queued, the kernel is only entered if it has announced deferred work, or
            // completions for which the queue had no room.
            _ if queued == 0 && !is_wanted(uring) => return Ok(()),
            _ => {
                let to_submit = u32::try_from(queued).expect("a ring has at most 32,768 entries");
                let flags = EnterFlags::GETEVENTS.bits();
                // SAFETY: no argument is passed.
                unsafe { uring.submitter().enter::<libc::sigset_t>(to_submit, 0, flags, None) }
            }
        };
        match result {
            Ok(_) => Ok(()),
            Err(error) if is_passing(&error) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Submits the queued entries, so that the submission queue has room.
    pub(super) fn make_room(&self, uring: &mut IoUring) {
        // An error that keeps the kernel from taking entries is temporary; `push` tries again until
        // it is over.
        let _ = self.turn(uring, Wait::No);
    }
}

/// Whether the kernel has work or completions that it only hands over when it is entered.
pub(super) fn is_wanted(uring: &mut IoUring) -> bool {
    let submission = uring.submission();
    submission.taskrun() || submission.cq_overflow()
}

/// Whether the next attempt may succeed, after a signal, the end of the wait, or a lack of kernel
/// memory or of room for completions.
fn is_passing(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::EINTR | libc::ETIME | libc::EAGAIN | libc::EBUSY | libc::ENOMEM)
    )
}
