//! Command errors, formatted as Redis clients expect them.

use std::fmt;

use gridkv_cluster::quorum::OpError;
use gridkv_cluster::wire::message::Reason;

use crate::error::{Error, Halt, Outcome, Wait};

pub(crate) type Result<T = ()> = std::result::Result<T, Failure>;

/// The reason why a command failed. Errors that Redis also has use the same text.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "`Display` documents each variant")]
pub enum Failure {
    Syntax,
    NotAnInteger,
    NotAFloat,
    NoSuchKey,
    Arity(String),
    InvalidExpire(String),
    WrongPassword,
    CrossSlot,
    CrossDatabase,
    Store(Error),
    /// The command is retried, so no client receives this.
    Wait(Wait),
    /// A message that includes its error code.
    Text(String),
}

impl Failure {
    /// Creates an error from a message that starts with its code, such as `ERR`.
    pub fn text(text: impl Into<String>) -> Self {
        Self::Text(text.into())
    }

    /// Creates the error for a valid request that exceeds a limit, which aborts its transaction.
    /// The message has no code.
    #[cold]
    pub fn limit(message: impl Into<Box<str>>) -> Self {
        Self::Store(Error::Limit(message.into()))
    }

    /// Returns true if a valid command has failed for lack of a resource.
    pub const fn aborts_transaction(&self) -> bool {
        matches!(self, Self::Store(error) if error.aborts_transaction())
    }

    /// Returns the reply to an `EXEC` that has failed as a whole for this reason.
    #[must_use]
    pub fn for_exec(self) -> Self {
        match self.to_string() {
            text if is_unknown(text.as_bytes()) => self,
            text => Self::Text(format!("EXECABORT Transaction discarded because of: {text}")),
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}

impl From<Wait> for Failure {
    fn from(wait: Wait) -> Self {
        Self::Wait(wait)
    }
}

impl From<Halt> for Failure {
    fn from(halt: Halt) -> Self {
        match halt {
            Halt::Wait(wait) => Self::Wait(wait),
            Halt::Error(error) => Self::Store(error),
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Syntax => f.write_str("ERR syntax error"),
            Self::NotAnInteger => f.write_str("ERR value is not an integer or out of range"),
            Self::NotAFloat => f.write_str("ERR value is not a valid float"),
            Self::NoSuchKey => f.write_str("ERR no such key"),
            Self::Arity(name) => write!(f, "ERR wrong number of arguments for '{name}' command"),
            Self::InvalidExpire(name) => write!(f, "ERR invalid expire time in '{name}' command"),
            Self::WrongPassword => {
                f.write_str("WRONGPASS invalid username-password pair or user is disabled.")
            }
            Self::CrossSlot => f.write_str(
                "CROSSSLOT Keys in request don't hash to the same slot: use one hash tag, one of \
                 the databases 1 to 15, or a cluster with --database-0 single",
            ),
            Self::CrossDatabase => f.write_str(
                "CROSSSLOT Keys of two databases don't hash to the same slot: use RENAME or COPY with \
                 one hash tag, within one of the databases 1 to 15, or with --database-0 single",
            ),
            Self::Store(error) => write_store_error(error, f),
            Self::Wait(wait) => write_store_error(&Halt::Wait(*wait).into_final_error(), f),
            Self::Text(text) => f.write_str(text),
        }
    }
}

/// Returns true if an error message says that its request may have taken effect.
pub(crate) fn is_unknown(message: &[u8]) -> bool {
    message.starts_with(b"UNKNOWN ")
}

/// Returns the error of a write of which one part has failed with `message`, while another may have
/// taken effect.
pub(crate) fn partly_applied(message: &[u8]) -> String {
    let cause = String::from_utf8_lossy(message);
    if is_unknown(message) {
        return cause.into_owned();
    }
    format!("UNKNOWN the operation was only partially applied: {cause}")
}

/// Writes the error code and message that a client receives for an error of the store.
fn write_store_error(error: &Error, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match error {
        Error::CoreStopped { .. } => f.write_str("ERR the core that owns the key has stopped"),
        Error::OutOfMemory { .. }
        | Error::NotApplied { why: OpError::Refused(Reason::OutOfMemory) } => {
            f.write_str("OOM command not allowed when used memory > 'maxmemory'.")
        }
        Error::RequestMemory { .. } => write!(f, "OOM {error}"),
        Error::WrongType => {
            f.write_str("WRONGTYPE Operation against a key holding the wrong kind of value")
        }
        Error::ValueTooLarge { .. } => {
            f.write_str("ERR string exceeds maximum allowed size (max_value, request_memory)")
        }
        Error::DiskFull => write!(f, "DISKFULL {error}"),
        // Use the Redis error code, so that clients recognize it.
        Error::LogFailed => write!(f, "MISCONF {error}"),
        // LOADING is the only code that clients retry automatically.
        Error::NotApplied { why: OpError::NoCluster } => write!(f, "LOADING {error}"),
        Error::NotApplied { .. } | Error::TopologyRefused { .. } => write!(f, "NOQUORUM {error}"),
        Error::Interrupted => {
            f.write_str("UNKNOWN the core stopped while the command was in flight")
        }
        // These belong to the embedded API and have no code of their own.
        Error::TimedOut { .. } | Error::Panicked { .. } => write!(f, "ERR {error}"),
        _ if error.outcome() == Outcome::Unknown => write!(f, "UNKNOWN {error}"),
        _ => write!(f, "ERR {error}"),
    }
}

#[cfg(test)]
mod tests {
    use gridkv_cluster::topology::Refusal;

    use super::*;

    /// A client receives UNKNOWN if and only if the request may have taken effect.
    #[test]
    fn unknown_is_sent_only_for_possible_effects() {
        let refusal = Refusal::NoMajority;
        let errors = [
            Error::TopologyRefused { refusal },
            Error::TopologyUnknown { refusal },
            Error::NotApplied { why: OpError::NoCluster },
            Error::Unknown { why: OpError::NoCluster },
            Error::NotDurable,
            Error::Interrupted,
            Error::DiskFull,
            Error::LogFailed,
            Error::Replicated,
            Error::Closed,
        ];
        for error in errors {
            let text = Failure::from(error.clone()).to_string();
            let is_unknown = error.outcome() == Outcome::Unknown;
            assert_eq!(text.starts_with("UNKNOWN "), is_unknown, "{text}");
        }
    }
}
