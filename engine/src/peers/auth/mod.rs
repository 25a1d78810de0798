//! Decides which nodes may connect: the trusted keys and secrets, and the revoked keys.

pub(crate) mod revoked_keys;
pub(crate) mod trust;
