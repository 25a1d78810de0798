//! Socket handling shared by the client, admin and cluster ports.

pub(crate) mod listen;
pub(crate) mod strangers;
pub(crate) mod tls;
