//! The embedded API: [`Handle`](handle::Handle) and the types that its methods return.

#[macro_use]
pub(crate) mod operations;

pub(crate) mod batch;
pub(crate) mod blocking;
#[cfg(feature = "node")]
pub(crate) mod census;
pub(crate) mod changes;
pub(crate) mod database;
pub(crate) mod engine;
pub(crate) mod handle;
pub(crate) mod health;
pub(crate) mod keyspaces;
pub(crate) mod local;
pub(crate) mod local_core;
pub(crate) mod metrics;
pub(crate) mod plugin;
pub(crate) mod pubsub;
pub(crate) mod scan;
pub(crate) mod settings;
pub(crate) mod single_flight;
pub(crate) mod table;
pub(crate) mod transaction;
pub(crate) mod value;
