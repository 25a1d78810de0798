//! Hashes.

pub(crate) mod large;
