//! Storage backends whose disks are slow or whose calls panic, as a test directs.

pub mod gated;
pub mod panicking_store;
pub mod slow;
