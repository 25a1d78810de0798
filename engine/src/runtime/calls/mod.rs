//! The path of a typed [call](gridkv_core::commands::embedded::Call) from its thread to its core.
//!
//! ```text
//!   caller --appends--> group --one message--> core runs it --when durable--> tickets
//! ```
//!
//! A single call, a batch and enqueued writes differ only in how they fill a group. Groups and the
//! buffers of the core are reused, so a call that runs at once allocates nothing.

mod barrier;
pub(crate) mod group;
pub(crate) mod pending;
pub(crate) mod runner;
pub(crate) mod undelivered;
