//! Socket handling shared by the client, admin and cluster ports.

#[cfg(feature = "node")]
pub(crate) mod listen;
#[cfg(feature = "node")]
pub(crate) mod strangers;
#[cfg(feature = "node")]
pub(crate) mod tls;
