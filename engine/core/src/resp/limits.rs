//! Limits for the size of requests.
//!
//! Each call of the parser gets the limits, so that a client's next request after it has
//! authenticated is read with wider ones. If authentication is required, requests behind an `AUTH`
//! are therefore parsed after it was executed.

/// Largest number of arguments of a request before authentication.
pub(super) const UNAUTHENTICATED_COUNT_MAX: usize = 10;

/// Longest argument before authentication, in bytes.
pub(super) const UNAUTHENTICATED_BULK_BYTES_MAX: usize = 16_384;

/// Whether the client has authenticated, if that is required.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Authentication {
    /// Only small requests are accepted: large enough to authenticate.
    Pending,
    /// The client has authenticated, or does not have to.
    Done,
}

/// Limits for one request. Those of commands (for keys and values) are separate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Longest inline command, and longest header line.
    pub inline_bytes_max: usize,
    /// Largest number of arguments of a request.
    pub multibulk_count_max: usize,
    /// Longest argument.
    pub bulk_bytes_max: usize,
    /// Longest request, including its headers. A limit above 2 GiB has no effect, because offsets
    /// end there.
    pub request_bytes_max: usize,
    /// Whether the stricter limits before authentication apply, too.
    pub authentication: Authentication,
}

impl Limits {
    /// Redis' limits of lines and counts, with the given sizes of an argument and of a request.
    #[must_use]
    pub const fn new(bulk_bytes_max: usize, request_bytes_max: usize) -> Self {
        Self {
            inline_bytes_max: 64 * 1024,
            multibulk_count_max: 1024 * 1024,
            bulk_bytes_max,
            request_bytes_max,
            authentication: Authentication::Done,
        }
    }

    /// The same limits for a client that has not authenticated yet: as in Redis at most 10
    /// arguments of at most 16,384 bytes.
    #[must_use]
    pub const fn unauthenticated(self) -> Self {
        Self { authentication: Authentication::Pending, ..self }
    }
}
