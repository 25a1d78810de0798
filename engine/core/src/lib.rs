//! The decisions of one core about its keys: events in, outputs out. No clock, socket, file or thread.
//!
//! ```text
//!   requests --+                        +--> shards: commands, transactions, scripts, walks
//!   jobs ------+--> Core --> its key's -+
//!   mail ------+      |      queue      +--> replication, where keys have copies on other nodes
//!                     +--> other cores            |
//!   answers <------ commit queue <----------------+
//! ```
//!
//! Begin with [`machine::Core`]. The package `gridkv` drives it with threads and rings, the simulator with values.
//! Services use `gridkv`: what that does not re-export may change with any version.
//!
//! - [`commands`]: the table of all commands, and those on keys; [`scripts`]; [`acl`]: the rights to send them
//! - [`shard`], [`shards`]: the stores, and what a call has to [`wait`] for; [`views`]: what is derived from them
//! - [`disk_queue`]: work that cannot run yet; [`forward`]: work for other cores; [`job`]: calls of the embedded API
//! - [`transaction`]: several keys as one; [`walk`]: all keys, step by step
//! - [`pubsub`]: messages for subscribers, and invalidations for near caches
//! - [`replication`]: one core's part in a cluster
//! - [`resp`]: the protocol of clients; [`replies`]: the order of one client's replies; [`rdb`], [`aof`]: Redis' files

#![forbid(unsafe_code)]
#![cfg_attr(
    not(feature = "commands"),
    allow(dead_code, unused_imports, reason = "only commands use these")
)]

pub mod account;
#[cfg(feature = "commands")]
pub mod acl;
#[cfg(feature = "commands")]
pub mod aof;
pub mod clock;
pub mod commands;
mod commit_queue;
pub mod disk_queue;
pub mod equivalent;
pub mod error;
pub mod forward;
pub mod glob;
pub mod job;
mod locks;
pub mod machine;
pub mod pubsub;
#[cfg(feature = "commands")]
pub mod rdb;
pub mod replication;
pub mod replies;
pub mod reply_to;
pub mod request;
pub mod resp;
#[cfg(feature = "commands")]
pub mod scripts;
pub mod shard;
pub mod shards;
pub mod transaction;
pub mod views;
pub mod wait;
pub mod walk;
