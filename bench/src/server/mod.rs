//! Starts and stops the servers under test.
//!
//! | module | contents |
//! |---|---|
//! | `template` | command lines with placeholders |
//! | `process` | the lifecycle of one process and its children |
//! | `orphans` | cleanup of processes that leave a server's process group |
//! | `deployment` | a target and the processes that serve it |
//!
//! # Invariants
//!
//! - A started process is stopped and reaped on drop, and therefore on every exit path except
//!   `SIGKILL`.
//! - Signals go to the process group, so a server's children exit with it. Processes that leave the
//!   group are killed as orphans. A server that daemonizes is rejected, because its initial process
//!   exits immediately.

mod deployment;
pub(crate) mod orphans;
mod process;
mod template;

use std::collections::BTreeMap;

pub(crate) use deployment::{Deployment, RunningServers};
pub(crate) use process::Process;
pub use template::{CommandTemplate, TargetTemplate};

/// The values of placeholders, by name.
pub type Bindings = BTreeMap<String, String>;

/// An error in starting servers. No process is left running.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("`{text}` has the unknown placeholder {{{name}}}; expected {known}")]
    Placeholder { text: String, name: String, known: String },
    #[error("invalid target {text}: {reason}")]
    Target { text: String, reason: String },
    /// `role` is empty, or names a side of a comparison after a space.
    #[error(
        "no target given{role}: specify an address, or a command that starts a server ({option})"
    )]
    NoTarget { role: &'static str, option: &'static str },
    #[error("{target} runs in-process and takes no server command")]
    InProcess { target: String },
    #[error("cannot prepare to start a server: {context}: {source}")]
    Prepare { context: String, source: std::io::Error },
    #[error("cannot start `{command}`: {source}")]
    Spawn { command: String, source: std::io::Error },
    #[error("`{command}` exited before it was ready ({status}); {output}")]
    Exited { command: String, status: std::process::ExitStatus, output: String },
    #[error("`{command}` was not ready within {seconds} s: {reason}; {output}")]
    NotReady { command: String, seconds: f64, reason: String, output: String },
    #[error("{}", crate::interrupt::REASON)]
    Interrupted,
}
