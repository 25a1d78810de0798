//! GridKV is a replicated, Redis-compatible key-value store for Linux: thread-per-core,
//! shared-nothing, on io_uring.
//!
//! This crate provides the embeddable library and the `gridkv` server binary, which works with any
//! Redis client. Keys are hashed to tokens, and each core owns a range of tokens along with its own
//! records, sockets and timers. A read is served on the calling thread if possible
//! ([`Handle::get`]); other calls are posted to the core that owns the key. Where io_uring is
//! unavailable, as in most containers, the cores use `epoll` ([`config::RuntimeKind`]).
//!
//! ```
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
//! let store = engine.handle().blocking();
//! store.set("greeting", "hello")?;
//! assert_eq!(store.get("greeting")?.as_deref(), Some(&b"hello"[..]));
//! engine.shutdown()?;
//! # Ok(())
//! # }
//! ```
//!
//! | task | API |
//! |---|---|
//! | open an engine | [`Engine::builder`], [`Builder`] |
//! | read and write from any executor, or from a thread | [`Handle`], [`Blocking`] |
//! | store your own types, by key or in order | [`Table`], [`OrderedTable`], [`Codec`] |
//! | change several keys atomically | [`Handle::transaction`] |
//! | run jobs at least once | [`Handle::queue`], [`Queue`], [`Job`] |
//! | send many operations together, or without waiting | [`Batch`], [`Handle::enqueued`] |
//! | use the store as a cache | [`Handle::get_or_try_insert_with`], [`Builder::max_memory`] |
//! | use Redis data types, channels and the change stream | [`collections`], [`changes`] |
//! | run as a cluster node | [`Builder::cluster`], [`Builder::join`], [`Handle::with_consistency`] |
//! | monitor it, and take snapshots | [`Handle::health`], [`Handle::metrics`], [`Handle::snapshot`] |
//! | avoid the cross-thread hop of each write | [`cores`], [`Handle::run_on`], [`Handle::spawn_on`] |
//! | add a custom backend | [`Builder::register_backend`] |
//! | learn how it works | the manual, in the folder `docs` of this package |
//!
//! # Requirements and performance
//!
//! ```toml
//! [dependencies]
//! gridkv = { path = "../gridkv/engine", default-features = false, features = ["embedded"] }
//! ```
//!
//! The `embedded` feature builds the single-process store, in 79 crates. `node` adds the Redis
//! protocol, the admin port and clustering. GridKV runs on Linux, and io_uring requires 6.1. Keys
//! can be up to 256 KiB, and values up to 512 MiB by default.
//!
//! | operation (in memory, on two virtual CPUs) | latency | compared with (us) |
//! |---|---|---|
//! | [`Handle::get`] of any key | 0.4 us | dashmap 0.4, moka 0.6, fjall 1.6, redb 1.7 |
//! | [`Handle::increment`]: a hop to the key's core, while it is awake | 2 to 4 us | Redis GET over a Unix socket 27 |
//! | each `get` or `set` on a [`cores::Shard`] within one [`Handle::run_on`] | 0.3 to 0.4 us | |
//!
//! If you need only a cache, consider moka, or foyer, which spills to disk.
//!
//! # Failures
//!
//! [`Error::outcome`] reports for each [`Error`] if a write may have taken effect. A panic in a
//! closure or task on a core is returned as [`Error::Panicked`], and the store keeps running. A
//! panic in this crate or in a backend stops only the affected core: calls for its keys fail with
//! [`Error::CoreStopped`], and the other cores keep running.
//!
//! # Durability
//!
//! With the default `file` backend, an acknowledged write is on disk and is recovered by the next
//! engine that opens the same directory ([`Builder::data`]). Any value returned by a read is also on
//! disk. [`Builder::durability`] weakens this guarantee for all writes, and
//! [`SetOptions::durability`] for one.
//!
//! If a write to a shard's write-ahead log fails, the shard rejects further writes
//! ([`Error::LogFailed`]) but still serves reads. While the disk is full, writes are rejected
//! ([`Error::DiskFull`]) but deletions are accepted. With the `memory` backend, all data is lost
//! when the engine shuts down or its core stops.

#![deny(unsafe_code)]

mod api;
/// Public only for the `gridkv` binary.
#[doc(hidden)]
pub mod backup;
mod builder;
mod clock;
pub mod config;
#[cfg(doctest)]
mod doctests;
pub mod error;
#[cfg(feature = "node")]
mod peers;
mod runtime;
#[cfg(feature = "node")]
mod server;
#[cfg(not(feature = "node"))]
mod standalone;
mod telemetry;

pub use gridkv_cluster::quorum::Level as Consistency;
pub use gridkv_core::commands::embedded::{End, Update};
pub use gridkv_core::error::{Error, Outcome};
pub use gridkv_core::shard::{Condition, Expiry, SetOptions, SetOutcome};
pub use gridkv_storage as storage;
pub use gridkv_storage::Durability;
#[cfg(feature = "node")]
pub use {crate::runtime::identity_files, gridkv_net::transport};

pub use crate::api::batch::Batch;
pub use crate::api::blocking::Blocking;
pub use crate::api::engine::Engine;
pub use crate::api::handle::Handle;
pub use crate::api::operations::Store;
pub use crate::api::operations::queues::{Job, Queue};
#[cfg(feature = "serde")]
pub use crate::api::table::cbor::Serde;
pub use crate::api::table::codec::Codec;
pub use crate::api::table::{OrderedTable, Table};
pub use crate::api::transaction::Transaction;
pub use crate::builder::Builder;

/// The other ways of calling operations, and what they return. See [`Store`].
pub mod calls {
    pub use gridkv_core::commands::embedded::output::FromOutput;

    pub use crate::api::batch::{BatchEntry, BatchResults};
    pub use crate::api::database::Database;
    pub use crate::api::handle::enqueue::{Enqueued, Enqueuing, WriteTicket};
    pub use crate::api::handle::once::Once;
    pub use crate::api::operations::reply::Reply;
    pub use crate::api::operations::{AsyncStore, DirectStore};
}

/// The change stream, and messages on channels.
pub mod changes {
    pub use gridkv_storage::RemovalCause;

    pub use crate::api::changes::{Change, ChangeCursor, ChangeCursorError, Changes};
    pub use crate::api::pubsub::{Message, Subscription};
}

/// Hashes, lists, sets, sorted sets and streams, and the details of a [`Queue`].
pub mod collections {
    pub use gridkv_core::commands::embedded::queues::{QueueCounts, Receipt};
    pub use gridkv_core::commands::embedded::{
        EntryId, FieldMap, PendingEntry, Scored, StreamEntry,
    };

    pub use crate::api::operations::hashes::HashHandle;
    pub use crate::api::operations::line::Receiver;
    pub use crate::api::operations::lists::ListHandle;
    pub use crate::api::operations::sets::SetHandle;
    pub use crate::api::operations::sorted_sets::SortedSetHandle;
    pub use crate::api::operations::streams::StreamHandle;
}

/// Application code that runs on the engine's cores, and the placement of keys on them.
pub mod cores {
    pub use gridkv_cluster::{ShardRange, Token, TokenKey};

    pub use crate::api::local::{JoinHandle, Local};
    pub use crate::api::local_core::LocalCore;
    pub use crate::api::operations::shard::{InShard, Shard};
    pub use crate::runtime::tasks::Stopping;
}

/// The health, statistics, members and snapshots of a running node.
pub mod node {
    pub use gridkv_cluster::NodeId;
    pub use gridkv_storage::{LogStats, Stats};

    pub use crate::api::health::{ClusterMember, Health, HealthVerdict};
    pub use crate::api::settings::ReloadReport;
    pub use crate::backup::snapshot::{SnapshotError, SnapshotInfo, StoredSnapshot};
}

/// Scans over all keys.
pub mod scan {
    pub use gridkv_core::scan::Cursor;

    pub use crate::api::scan::{Entries, Keys, ScanPage};
}

/// The arguments and the ranges of a [`Table`].
pub mod table {
    pub use crate::api::table::codec::{CodecError, Encode};
    pub use crate::api::table::ordered::Range;
}

/// Stored values, with their versions and times.
pub mod value {
    pub use gridkv_cluster::{Mutation, Timestamp, ValueType, Version, WallTime};
    pub use gridkv_core::KEY_BYTES_MAX;
    pub use gridkv_core::commands::embedded::Current;
    pub use gridkv_core::shard::Versioned;

    pub use crate::api::value::ValueGuard;
}
