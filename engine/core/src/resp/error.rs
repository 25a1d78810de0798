//! Errors in the stream of requests, with Redis' texts, which clients and people know.

use std::fmt;

use super::inline::UnbalancedQuotes;

/// The bytes are not RESP, or exceed a limit. The bytes after them have no meaning: send `ERR ` and
/// this text, and close the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// The number of arguments is not a number, or exceeds the limit.
    #[error("Protocol error: invalid multibulk length")]
    InvalidMultibulkLength,
    /// The length of an argument is not a number, negative, or exceeds the limit.
    #[error("Protocol error: invalid bulk length")]
    InvalidBulkLength,
    /// There is another byte in place of the header of an argument.
    #[error("Protocol error: expected '$', got '{}'", Printable(*.0))]
    ExpectedBulk(
        /// The byte found.
        u8,
    ),
    /// An argument is not followed by a line end.
    #[error("Protocol error: expected a line end after a bulk of the announced length")]
    UnterminatedBulk,
    /// The line with the number of arguments is too long.
    #[error("Protocol error: too big mbulk count string")]
    TooBigMultibulkCount,
    /// The line with the length of an argument is too long.
    #[error("Protocol error: too big bulk count string")]
    TooBigBulkCount,
    /// An inline command is too long.
    #[error("Protocol error: too big inline request")]
    TooBigInline,
    /// All arguments together exceed the limit.
    #[error("Protocol error: too big request")]
    TooBigRequest,
    /// The quotes of an inline command do not match.
    #[error("Protocol error: unbalanced quotes in request")]
    UnbalancedQuotes,
    /// Too many arguments for a client that has not authenticated yet.
    #[error("Protocol error: unauthenticated multibulk length")]
    UnauthenticatedMultibulkLength,
    /// An argument is too long for a client that has not authenticated yet.
    #[error("Protocol error: unauthenticated bulk length")]
    UnauthenticatedBulkLength,
}

impl From<UnbalancedQuotes> for ProtocolError {
    fn from(UnbalancedQuotes: UnbalancedQuotes) -> Self {
        Self::UnbalancedQuotes
    }
}

/// Shows a byte as itself if it is printable, otherwise as `\xHH`.
struct Printable(u8);

impl fmt::Display for Printable {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            b' '..=b'~' => write!(formatter, "{}", char::from(self.0)),
            byte => write!(formatter, "\\x{byte:02x}"),
        }
    }
}
