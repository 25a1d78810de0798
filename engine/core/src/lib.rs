//! The per-core logic of GridKV as a sans-I/O state machine: events in, outputs out. It uses no
//! clock, socket, file or thread.
//!
//! ```text
//!   requests --+                       +--> shards: commands, transactions, scripts, scans
//!   jobs ------+--> Core --> per-key --+
//!   mail ------+      |      queue     +--> replication, if keys are replicated
//!                     +--> other cores           |
//!   replies <------ commit queue <---------------+
//! ```
//!
//! Start with [`machine::Core`]. The `gridkv` crate drives it with threads and io_uring, and the
//! simulator drives it with generated events. Applications should depend on `gridkv`: anything that
//! it does not re-export may change in any version.
//!
//! Each module imports only from those below it.
//!
//! - `session`: one client connection: bytes in, replies out
//! - [`machine`]: the core, its queues, and forwarding to other cores
//! - [`replication`]: drives the protocols of `gridkv-cluster`
//! - [`transaction`]: locks, and commits over several shards
//! - [`commands`]: the command table and its handlers, and the operations of the embedded API
//! - `lua`: the script runtime; `acl`: users and access rules;
//!   `rdb`: the codec of `DUMP` and of Redis dump files
//! - [`exec`]: the request loop, and suspension
//! - [`types`]: hashes, lists, sets, sorted sets and streams; [`scan`]: incremental key scans
//! - [`shard`]: the stores, and the view that a request has of them
//! - [`pubsub`]: messages for subscribers, and invalidations for client-side caches
//! - [`replies`]: the order of a client's replies
//! - [`resp`]: the client protocol

#![deny(unsafe_code)]
#![cfg_attr(
    not(feature = "commands"),
    allow(dead_code, unused_imports, reason = "only commands use these")
)]

pub mod account;
#[cfg(feature = "commands")]
pub mod acl;
pub mod clock;
pub mod commands;
#[expect(unsafe_code, reason = "lets any function pause the running coroutine")]
mod coroutine;
pub mod error;
pub mod glob;
#[cfg(feature = "scripts")]
pub mod lua;
pub mod machine;
#[cfg(feature = "commands")]
pub mod program;
pub mod pubsub;
#[cfg(feature = "commands")]
pub mod rdb;
pub mod replies;
pub mod reply_to;
pub mod resp;
pub mod scan;
#[cfg(feature = "commands")]
pub mod session;
pub mod shard;

pub mod exec;
pub mod replication;
pub mod root;
pub mod transaction;
pub mod types;
pub mod wait;

pub use self::coroutine::IS_IN_CLOSURE;

/// Maximum key length, in bytes.
pub const KEY_BYTES_MAX: usize = 256 << 10;
