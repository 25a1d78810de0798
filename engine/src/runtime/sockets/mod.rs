//! Socket handling shared by the client, admin and cluster ports.

pub(crate) mod listen;
pub(crate) mod pre_auth;
pub(crate) mod tls;
