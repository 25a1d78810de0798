//! Keeps file descriptors in reserve, so that clients cannot stop the logs, and the logs cannot lock out the operator.
//!
//! Linux assigns the lowest free number to a new descriptor. That number therefore bounds how many are left,
//! without counting them.

use std::os::fd::{AsRawFd as _, BorrowedFd};

use rustix::process::{Resource, getrlimit};

/// The purpose of a new descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DescriptorUse {
    /// Leaves a quarter of the process' limit to other uses, but at most 1,024.
    Client,
    /// Leaves an eighth, but at most 64.
    LogFile,
}

impl DescriptorUse {
    /// Returns the number of descriptors outside the reserve for other uses. Makes one system call.
    #[must_use]
    pub fn count_max(self) -> u64 {
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let reserve = match self {
            Self::Client => (limit / 4).min(1_024),
            Self::LogFile => (limit / 8).min(64),
        };
        limit - reserve
    }

    /// Returns true if the newly opened `descriptor` is in that reserve. Makes one system call.
    #[must_use]
    pub fn is_in_reserve(self, descriptor: BorrowedFd<'_>) -> bool {
        u64::from(descriptor.as_raw_fd().unsigned_abs()) >= self.count_max()
    }
}
