//! The subcommands that take, list and restore snapshots.

pub(crate) mod plan;
pub(crate) mod restore;
mod restore_live;
pub(crate) mod snapshot;
pub(crate) mod snapshots;
