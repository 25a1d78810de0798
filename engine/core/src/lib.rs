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
//! - [`commands`]: the command table and the key commands; [`scripts`]: Lua scripts; [`acl`]:
//!   permissions
//! - [`shard`], [`shards`]: the stores; [`wait`]: the conditions that a call waits for; [`views`]:
//!   state derived from the stores
//! - [`collections`]: the trees under lists, sets, sorted sets and streams
//! - [`disk_queue`]: work that cannot run yet; [`core_forwarding`]: requests to other cores;
//!   [`job`]: embedded API calls
//! - [`transaction`]: atomic multi-key operations; [`scan`]: incremental key scans
//! - `types`: lists, sets, sorted sets and streams; [`blocking`]: commands that wait for data
//! - [`pubsub`]: messages for subscribers, and invalidations for client-side caches
//! - [`dispatch`]: dispatch of requests to the replicas in a cluster
//! - [`resp`]: the client protocol; [`replies`]: per-client reply ordering; [`rdb`], [`aof`]: Redis
//!   file formats

#![deny(unsafe_code)]
#![cfg_attr(
    not(feature = "commands"),
    allow(dead_code, unused_imports, reason = "only commands use these")
)]

pub mod account;
pub mod clock;
pub mod commands;
#[expect(unsafe_code, reason = "lets any function pause the running coroutine")]
mod coroutine;
pub mod error;
pub mod glob;
pub mod machine;
pub mod pubsub;
pub mod replies;
pub mod reply_to;
pub mod resp;
pub mod scan;
pub mod shard;

pub mod exec;
pub mod replication;
pub mod root;
pub mod transaction;
pub mod types;
pub mod wait;

pub use self::coroutine::IS_IN_CLOSURE;

/// Maximum key length, in bytes.
pub const KEY_BYTES_MAX: usize = 64 << 10;
