//! Snapshots of a running node, their upload to remote storage, and restores.

pub mod remote;
#[cfg(feature = "server")]
pub mod restore;
pub(crate) mod snapshot;
