//! Starts and stops a node and its cores.

pub(crate) mod build;
pub(crate) mod cpus;
#[expect(unsafe_code, reason = "registers a callback with the C library")]
pub(crate) mod fork;
pub(crate) mod host;
mod recovery;
mod shutdown;
pub(crate) mod startup;
