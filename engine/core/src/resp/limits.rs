//! Size limits for requests.
//!
//! The limits are passed to every call of the parser, so the request that follows a successful
//! authentication is read with the wider limits. If authentication is required, requests after an
//! `AUTH` must therefore be parsed only once it has been executed.

/// Maximum number of arguments of a request before authentication.
pub(super) const UNAUTHENTICATED_COUNT_MAX: usize = 10;

/// Maximum argument length before authentication, in bytes.
pub(super) const UNAUTHENTICATED_BULK_BYTES_MAX: usize = 16_384;

/// The authentication state of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Authentication {
    /// Only small requests are accepted, just large enough to authenticate.
    Pending,
    /// The client has authenticated, or does not have to.
    Done,
}

/// Limits for one request. The limits on keys and values are enforced separately, by the commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum length of an inline command or header line, in bytes.
    pub inline_bytes_max: usize,
    /// Maximum number of arguments of a request.
    pub multibulk_count_max: usize,
    /// Maximum argument length, in bytes.
    pub bulk_bytes_max: usize,
    /// Maximum request length in bytes, including headers. A limit above 2 GiB has no effect,
    /// because offsets cannot address more.
    pub request_bytes_max: usize,
    /// Selects whether the stricter pre-authentication limits also apply.
    pub authentication: Authentication,
}

impl Limits {
    /// Creates limits with the Redis defaults for lines and counts, and the given argument and
    /// request sizes.
    pub const fn new(bulk_bytes_max: usize, request_bytes_max: usize) -> Self {
        Self {
            inline_bytes_max: 64 * 1024,
            multibulk_count_max: i32::MAX as usize,
            bulk_bytes_max,
            request_bytes_max,
            authentication: Authentication::Done,
        }
    }

    /// Returns the same limits for an unauthenticated client, which as in Redis may send at most 10
    /// arguments of at most 16,384 bytes each.
    pub const fn unauthenticated(self) -> Self {
        Self { authentication: Authentication::Pending, ..self }
    }
}
