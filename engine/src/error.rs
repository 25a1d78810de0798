//! Errors of opening and closing an engine, each with the state that it leaves behind.

use std::io;

use gridkv_net::ring::SetupError;

/// The engine did not end in order. Acknowledged writes are as durable as was promised; other calls
/// in progress got no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.text())]
pub struct ShutdownError {
    /// Cores that have panicked, by number. Their threads have ended.
    pub panicked: Vec<usize>,
    /// Cores that did not end in time, by number, because a closure or a disk operation does not
    /// return. Their threads go on, and the data directory stays locked, until the process ends.
    pub hung: Vec<usize>,
}

impl ShutdownError {
    fn text(&self) -> String {
        let list =
            |cores: &[usize]| cores.iter().map(usize::to_string).collect::<Vec<_>>().join(", ");
        let mut parts = Vec::new();
        if !self.panicked.is_empty() {
            parts.push(format!("panicked: core {}", list(&self.panicked)));
        }
        if !self.hung.is_empty() {
            parts.push(format!("did not end in time: core {}", list(&self.hung)));
        }
        parts.join("; ")
    }
}

/// The engine could not be opened. Nothing is left running; each variant names its remedy.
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
    #[error("Linux {found} is too old: 6.1 or later is needed")]
    KernelTooOld {
        /// The running kernel's version.
        found: String,
    },
    /// Too few descriptors are left for the cores.
    #[error(
        "too few descriptors: {needed} are needed for the cores, {left} are left; raise \
         RLIMIT_NOFILE (ulimit -n, or LimitNOFILE in the service)"
    )]
    Descriptors {
        /// Descriptors that the cores need.
        needed: u64,
        /// Descriptors that the process may still open.
        left: u64,
    },
    /// The address is in use by another process.
    #[error("{address} is in use by another process: stop it, or choose another `{option}`")]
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
    Directory(#[from] gridkv_storage::directory::DirectoryError),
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
    #[error("core {core} could not be started: {reason}")]
    Core {
        /// The core's number.
        core: usize,
        /// The reason.
        reason: String,
    },
}

/// An option has a value that cannot be used.
pub(crate) fn wrong(option: &'static str, problem: &str) -> OpenError {
    OpenError::Option { option, problem: problem.to_owned() }
}
