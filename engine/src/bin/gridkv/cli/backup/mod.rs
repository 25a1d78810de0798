//! The subcommands that take, list and restore snapshots.

pub(crate) mod plan;
pub(crate) mod restore;
pub(crate) mod snapshot;
pub(crate) mod snapshots;
