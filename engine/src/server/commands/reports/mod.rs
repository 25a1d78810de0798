//! Commands that report statistics of the node.

pub(crate) mod info;
pub(crate) mod keys;
pub(crate) mod latency;
pub(crate) mod memory;
