//! Errors from opening and shutting down an engine, and the details of an [`Error`](crate::Error).

use std::io;

pub use gridkv_cluster::quorum::OpError as NotAppliedReason;
pub use gridkv_cluster::topology::Refusal as ChangeRefusal;
pub use gridkv_core::error::OnceRefusal;
pub use gridkv_net::ring::SetupError;
pub use gridkv_storage::ReadError;
pub use gridkv_storage::directory::DirectoryError;

/// The engine did not shut down cleanly. Acknowledged writes are as durable as after a crash; calls in
/// flight received no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.describe())]
pub struct ShutdownError {
    /// The indexes of the cores that panicked. Their threads have exited.
    pub panicked: Vec<usize>,
    /// The indexes of the cores that did not stop in time because a closure or a disk operation is
    /// blocked. Their threads keep running, and the data directory stays locked, until the process
    /// exits.
    pub hung: Vec<usize>,
    /// The number of [enqueued writes](crate::Handle::enqueued) that did not finish, because they kept waiting for
    /// a lock, the disk or replicas. Each may or may not have been applied.
    pub abandoned_write_count: usize,
    /// The number of other detached writes that have failed at any time, and that no [`sync`](crate::Handle::sync) has
    /// reported.
    pub failed_write_count: usize,
    /// True if the last writes could not be made durable, because a disk has failed or is full.
    pub has_unsynced_writes: bool,
}

impl ShutdownError {
    fn describe(&self) -> String {
        let list =
            |cores: &[usize]| cores.iter().map(usize::to_string).collect::<Vec<_>>().join(", ");
        let mut parts = Vec::new();
        if !self.panicked.is_empty() {
            parts.push(format!("panicked: core {}", list(&self.panicked)));
        }
        if !self.hung.is_empty() {
            parts.push(format!("did not stop in time: core {}", list(&self.hung)));
        }
        if self.abandoned_write_count > 0 {
            parts.push(format!("{} enqueued writes did not finish", self.abandoned_write_count));
        }
        if self.failed_write_count > 0 {
            parts.push(format!("{} detached writes have failed", self.failed_write_count));
        }
        if self.has_unsynced_writes {
            parts.push("the last writes did not reach the disk".to_owned());
        }
        parts.join("; ")
    }
}

/// The engine could not be opened. No thread is left running. Each error message suggests a remedy.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// An option has an invalid value.
    #[error("{option}: {problem}")]
    Option {
        /// The option's name in the configuration file.
        option: &'static str,
        /// The problem, and the allowed values.
        problem: String,
    },
    /// io_uring cannot be used.
    #[error(transparent)]
    Ring(#[from] SetupError),
    /// The kernel is older than 6.1.
    #[error("Linux {found} is too old: 6.1 or later is required")]
    KernelTooOld {
        /// The running kernel's version.
        found: String,
    },
    /// Too few file descriptors are available for the cores.
    #[error(
        "too few file descriptors: the cores need {needed}, but {left} are available; raise \
         RLIMIT_NOFILE (ulimit -n, or LimitNOFILE in the service)"
    )]
    Descriptors {
        /// Descriptors that the cores need.
        needed: u64,
        /// Descriptors that the process may still open.
        left: u64,
    },
    /// The address is in use by another process.
    #[error("{address} is in use by another process; stop it or choose another `{option}`")]
    AddressInUse {
        /// The address.
        address: String,
        /// The option that sets it.
        option: &'static str,
    },
    /// The node cannot listen on the address.
    #[error("cannot listen on {address} (`{option}`): {source}")]
    Listen {
        /// The address.
        address: String,
        /// The option that sets it.
        option: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// The data directory cannot be used.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The data directory cannot be written to.
    #[error("cannot write to {path} (`data`): {source}")]
    Data {
        /// The directory.
        path: String,
        /// The cause.
        source: io::Error,
    },
    /// The store could not be opened.
    #[error("{0}")]
    Storage(String),
    /// A core's thread or executor could not be started.
    #[error("cannot start core {core}: {reason}")]
    Core {
        /// The index of the core.
        core: usize,
        /// The reason.
        reason: String,
    },
}

pub(crate) fn invalid_option(option: &'static str, problem: &str) -> OpenError {
    OpenError::Option { option, problem: problem.to_owned() }
}
