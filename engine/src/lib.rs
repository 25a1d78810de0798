//! GridKV is a replicated, Redis-compatible key-value store for Linux: thread-per-core,
//! shared-nothing, on io_uring.
//!
//! This crate provides the embeddable library and the `gridkv` server binary, which works with any
//! Redis client. Keys are hashed to tokens, and each core owns a range of tokens along with its own
//! records, sockets and timers. A read is served on the calling thread if possible
//! ([`Handle::get`]); other calls are posted to the core that owns the key. Where io_uring is
//! unavailable, as in most containers, the cores use `epoll` ([`RuntimeKind`]).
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
//! | open an engine | [`Engine::builder`], [`Builder`], [`Config`] |
//! | read and write from any executor | [`Handle`] |
//! | ... from threads without an executor | [`Blocking`] |
//! | ... in batches, or without waiting | [`Batch`], [`Handle::enqueued`] |
//! | ... without a cross-thread hop per operation | [`Handle::run_on`], [`Shard`] |
//! | write multiple keys atomically | [`Handle::transaction`], [`Shard::transaction`] |
//! | run application tasks on the cores | [`Handle::spawn_on`], [`Builder::service`], [`Local`] |
//! | use an application thread as a core | [`Builder::open_local`], [`LocalCore`] |
//! | atomic read-modify-write | [`Handle::update_with`] |
//! | store typed values | [`Handle::typed`], [`Codec`], [`Handle::get_ref`] |
//! | group keys and drop them atomically | [`Handle::keyspace`], [`Handle::drop_keyspace`] |
//! | use the store as a cache | [`Handle::get_or_try_insert_with`], [`Builder::max_memory`], [`Builder::on_removal`] |
//! | scan keys | [`Handle::keys`], [`Handle::scan`] |
//! | run jobs at least once | [`Handle::queue`], [`Queue`], [`Job`] |
//! | store collections, and wait for elements | [`Handle::hash`], [`Handle::list`], [`Handle::unordered_set`], [`Handle::sorted_set`], [`Handle::stream`], [`Receiver`] |
//! | publish and subscribe, across nodes | [`Handle::publish`], [`Handle::subscribe`] |
//! | consume the change stream | [`Handle::changes`], [`Builder::change_log`] |
//! | monitor health and metrics | [`Handle::health`], [`Handle::wait_ready`], [`Handle::members`], [`Handle::metrics`] |
//! | run as a cluster node | [`Builder::cluster`], [`Builder::join`], [`Handle::with_consistency`] |
//! | take an online snapshot | [`Handle::snapshot`] |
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
//! The `embedded` feature builds the single-process store, in 77 crates. `node` adds the Redis
//! protocol, the admin port and clustering. GridKV runs on Linux, and io_uring requires 6.1. Keys
//! can be up to 256 KiB, and values up to 512 MiB by default.
//!
//! | operation (in memory, on two virtual CPUs) | latency | compared with (us) |
//! |---|---|---|
//! | [`Handle::get`] of any key | 0.4 us | dashmap 0.4, moka 0.6, fjall 1.6, redb 1.7 |
//! | [`Handle::increment`]: a hop to the key's core, while it is awake | 2 to 4 us | Redis GET over a Unix socket 27 |
//! | each `get` or `set` on a [`Shard`] within one [`Handle::run_on`] | 0.3 to 0.4 us | |
//!
//! If you need only a cache, consider moka, or foyer, which spills to disk. For ordered keys with
//! transactions over arbitrary keys, use redb or fjall.
//!
//! # Failures
//!
//! [`Error::outcome`] reports for each [`Error`] if a write may have taken effect. A panic in an
//! application closure or task is returned as [`Error::Panicked`], and the store keeps running. A
//! panic in this crate or in a backend stops only the affected core: calls for its keys fail with
//! [`Error::CoreStopped`], and the other cores keep running.
//!
//! # Durability
//!
//! With the default `file` backend, an acknowledged write is on disk and is recovered by the next
//! engine that opens the same directory ([`Config::data`]). Any value returned by a read is also on
//! disk. [`Config::durability`] weakens this guarantee for all writes, and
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
mod config;
#[cfg(doctest)]
mod doctests;
mod error;
/// Public only for the `gridkv` binary.
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod migration;
#[cfg(feature = "node")]
mod peers;
mod runtime;
#[cfg(feature = "node")]
mod server;
#[cfg(not(feature = "node"))]
mod standalone;
mod telemetry;

pub use gridkv_cluster::model::endpoint::{Endpoint, ParseError};
pub use gridkv_cluster::model::token::database::DatabaseZero;
pub use gridkv_cluster::quorum::Level as Consistency;
pub use gridkv_cluster::quorum::OpError as NotAppliedReason;
pub use gridkv_cluster::topology::Refusal as ChangeRefusal;
pub use gridkv_cluster::{
    Mutation, NodeId, ShardRange, Timestamp, Token, TokenKey, ValueType, Version, WallTime,
};
pub use gridkv_net::ring::SetupError;
pub use gridkv_storage as storage;
pub use gridkv_storage::directory::DirectoryError;
pub use gridkv_storage::disk::SyncMethod;
pub use gridkv_storage::{Durability, Eviction, LogStats, ReadError, RemovalCause, Stats};
#[cfg(feature = "node")]
pub use {crate::runtime::identity_files, gridkv_net::transport};

pub use crate::api::batch::{Batch, BatchEntry, BatchResults};
pub use crate::api::blocking::Blocking;
pub use crate::api::changes::{BlockingChanges, Change, ChangeCursor, ChangeCursorError, Changes};
pub use crate::api::engine::Engine;
pub use crate::api::handle::Handle;
pub use crate::api::handle::enqueue::{Enqueued, WriteTicket};
pub use crate::api::handle::once::Once;
pub use crate::api::health::{ClusterMember, Health, HealthVerdict};
pub use crate::api::keyspaces::{Keyspace, KeyspaceEntries};
pub use crate::api::local::{JoinHandle, Local};
pub use crate::api::local_core::LocalCore;
pub use crate::api::operations::hashes::HashHandle;
pub use crate::api::operations::line::Receiver;
pub use crate::api::operations::lists::ListHandle;
pub use crate::api::operations::queues::{Job, Queue};
pub use crate::api::operations::reply::Reply;
pub use crate::api::operations::sets::SetHandle;
pub use crate::api::operations::shard::{InShard, Shard};
pub use crate::api::operations::sorted_sets::SortedSetHandle;
pub use crate::api::operations::streams::StreamHandle;
pub use crate::api::operations::{AsyncStore, Store};
pub use crate::api::pubsub::{Message, Subscription};
pub use crate::api::scan::{BlockingKeys, Entries, Keys, ScanPage};
pub use crate::api::settings::ReloadReport;
pub use crate::api::typed::{Codec, CodecError, Typed, TypedEntries};
pub use crate::api::value::ValueGuard;
pub use crate::backup::snapshot::{SnapshotError, SnapshotInfo, StoredSnapshot};
pub use crate::builder::Builder;
pub use crate::config::snapshot_target::SnapshotTarget;
pub use crate::config::{
    CertificateUser, ClientAddress, ClientCertificates, ClusterConfig, ClusterSecurity, Config,
    ConfigError, CorePortsConfig, Cores, Idle, LogFormat, OPTIONS, OptionInfo, RuntimeKind,
    TlsConfig, UploadConfig,
};
pub use crate::error::{OpenError, ShutdownError};
pub use crate::runtime::tasks::Stopping;
pub use gridkv_core::KEY_BYTES_MAX;
pub use gridkv_core::commands::embedded::output::FromOutput;
pub use gridkv_core::commands::embedded::queues::{QueueCounts, Receipt};
pub use gridkv_core::commands::embedded::{
    Current, End, EntryId, FieldMap, PendingEntry, Scored, StreamEntry, Update,
};
pub use gridkv_core::error::{Error, OnceRefusal, Outcome};
pub use gridkv_core::pubsub::events::EventFlags;
pub use gridkv_core::scan::Cursor;
pub use gridkv_core::shard::{Condition, Expiry, SetOptions, SetOutcome, Versioned};
