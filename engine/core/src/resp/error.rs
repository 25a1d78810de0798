//! Protocol errors in the request stream, with the familiar messages of Redis.

use std::fmt;

/// The input is not valid RESP or exceeds a limit. The rest of the stream cannot be interpreted:
/// send `ERR ` followed by this message, and close the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// The number of arguments is not a 32-bit number.
    #[error("Protocol error: invalid multibulk length")]
    InvalidMultibulkLength,
    /// The number of arguments exceeds the limit.
    #[error("Protocol error: invalid multibulk length (request_memory)")]
    TooManyArguments,
    /// The length of an argument is not a number, or negative.
    #[error("Protocol error: invalid bulk length")]
    InvalidBulkLength,
    /// The length of an argument exceeds the limit.
    #[error("Protocol error: invalid bulk length (max_value, request_memory)")]
    TooBigBulk,
    /// An argument header starts with this byte instead of `$`.
    #[error("Protocol error: expected '$', got '{}'", Printable(*.0))]
    ExpectedBulk(u8),
    /// An argument is not followed by CRLF.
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
    /// The total size of the arguments exceeds the limit.
    #[error("Protocol error: too big request (input_limit)")]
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
