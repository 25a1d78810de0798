//! Starts and stops the servers under test.
//!
//! | module | contents |
//! |---|---|
//! | [`template`] | command lines with placeholders |
//! | [`process`] | the lifecycle of one process and its children |
//! | [`orphans`] | cleanup of processes that leave a server's process group |
//! | [`side`] | one side of a measurement: a target and the processes that serve it |
//!
//! # Invariants
//!
//! - A started process is stopped and reaped when its [`Running`] is dropped, and therefore on
//!   every exit path except `SIGKILL`.
//! - Signals go to the process group, so a server's children exit with it. Processes that leave the
//!   group are killed as orphans. A server that daemonizes is rejected, because its initial process
//!   exits immediately.

pub mod orphans;
pub mod process;
pub mod side;
pub mod template;

use std::collections::BTreeMap;

pub use process::Process;
pub use side::{Layout, Running, Side};
pub use template::{CommandTemplate, TargetTemplate};

/// The values of placeholders, by name.
pub type Values = BTreeMap<String, String>;

/// An error in starting servers. No process is left running.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A command line or a target has an unknown placeholder.
    #[error("`{text}` has the unknown placeholder {{{name}}}; expected {known}")]
    Placeholder {
        /// The text that contains the placeholder.
        text: String,
        /// The placeholder's name.
        name: String,
        /// The known placeholders.
        known: String,
    },
    /// A target is invalid after placeholder substitution.
    #[error("invalid target {text}: {why}")]
    Target {
        /// The target.
        text: String,
        /// The parse error.
        why: String,
    },
    /// Neither a target nor a server command was given.
    #[error(
        "no target given{side}: specify an address, or a command that starts a server ({option})"
    )]
    Nothing {
        /// The name of the side with a leading space, or empty for a single side.
        side: &'static str,
        /// The option that takes a command.
        option: &'static str,
    },
    /// A server command was given for an in-process target.
    #[error("{target} runs in-process and takes no server command")]
    InProcess {
        /// The target.
        target: String,
    },
    /// A port, directory or file could not be allocated.
    #[error("cannot prepare to start a server: {context}: {source}")]
    Prepare {
        /// The operation that failed.
        context: String,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The command could not be executed.
    #[error("cannot start `{command}`: {source}")]
    Spawn {
        /// The command line.
        command: String,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The process exited before it was ready.
    #[error("`{command}` exited before it was ready ({status}); {output}")]
    Exited {
        /// The command line.
        command: String,
        /// The exit status.
        status: std::process::ExitStatus,
        /// The last lines of the process's output.
        output: String,
    },
    /// The process did not become ready in time.
    #[error("`{command}` was not ready within {seconds} s: {why}; {output}")]
    NotReady {
        /// The command line.
        command: String,
        /// The timeout that expired, in seconds.
        seconds: f64,
        /// The error of the last readiness probe.
        why: String,
        /// The last lines of the process's output.
        output: String,
    },
    /// The benchmark was interrupted by a signal.
    #[error("{}", crate::interrupt::REASON)]
    Interrupted,
}
