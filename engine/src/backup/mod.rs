//! Snapshots of a running node, and their upload to remote storage.

pub mod remote;
pub(crate) mod settle;
pub(crate) mod snapshot;
