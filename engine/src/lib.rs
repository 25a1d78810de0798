//! GridKV: a key-value store with a thread per core and nothing shared, on io_uring.
//!
//! This crate is the store as a library, and the program `gridkv`, which any Redis client can talk
//! to. Each core owns a range of the keys' tokens, with its own records, sockets and timers. A read
//! is answered in the calling thread if it can be ([`Handle::get`]); other calls are posted to the core that owns the key.
//! Where io_uring is refused, as in most containers, the cores use `epoll` ([`RuntimeKind`]).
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
//! | to | use |
//! |---|---|
//! | open an engine | [`Engine::builder`], [`Builder`], [`Config`] |
//! | read and write from any executor | [`Handle`] |
//! | ... from plain threads | [`Blocking`] |
//! | ... many keys at once | [`Batch`] |
//! | ... without a hop for each operation | [`Handle::run_on`], [`Shard`] |
//! | write several keys as one | [`Handle::transaction`], [`Shard::transaction`] |
//! | run the service's own tasks beside the data | [`Handle::spawn_on`], [`Builder::service`], [`Local`] |
//! | make a thread of the service a core | [`Builder::open_local`], [`LocalCore`] |
//! | read, change and write in one step | [`Handle::update_with`] |
//! | store its own types | [`Handle::typed`], [`Codec`], [`Handle::get_ref`] |
//! | keep keys apart, and drop them at once | [`Handle::keyspace`], [`Handle::drop_keyspace`] |
//! | use it as a cache | [`Handle::get_or_try_insert_with`], [`Builder::max_memory`], [`Builder::on_removal`] |
//! | walk over keys | [`Handle::keys`], [`Handle::scan`] |
//! | keep fields under one key | [`Handle::hash`], [`Shard::hash`] |
//! | send messages, also to other nodes | [`Handle::publish`], [`Handle::subscribe`] |
//! | follow changes | [`Handle::changes`], [`Builder::change_log`] |
//! | observe its state | [`Handle::health`], [`Handle::wait_ready`], [`Handle::members`], [`Handle::metrics`] |
//! | be a node of a cluster | [`Builder::cluster`], [`Builder::join`], [`Handle::with_consistency`] |
//! | take a snapshot while it serves | [`Handle::snapshot`] |
//! | add a custom backend | [`Builder::register_backend`] |
//! | read how it works | [`guide`] |
//!
//! # What it costs and needs
//!
//! ```toml
//! [dependencies]
//! gridkv = { path = "../gridkv/engine", default-features = false, features = ["embedded"] }
//! ```
//!
//! `embedded` is the store for one process, in 69 crates. `node` adds Redis' clients, the admin port and clusters. It runs on
//! Linux; io_uring needs 6.1. Keys have up to 64 KiB, values by default up to 16 MiB.
//!
//! | in memory, on two virtual processors | takes | beside |
//! |---|---|---|
//! | [`Handle::get`] of a key that was used recently | 0.4 us | dashmap 0.4, moka 0.6, fjall 1.6, redb 1.7 |
//! | [`Handle::increment`]: a hop to the key's core, while that is awake | 2 to 4 us | a GET of Redis over a Unix socket 27 |
//! | each `get` or `set` of a [`Shard`] within one [`Handle::run_on`] | 0.3 to 0.4 us | |
//!
//! For a cache alone, look at moka, or at foyer, which spills to disk; for ordered keys with transactions over any of them, take redb or fjall.
//!
//! # Failures
//!
//! Each [`Error`] says with [`Error::outcome`] whether a write may have taken effect. A panic in a closure or
//! a task of the service comes back as [`Error::Panicked`], and the store goes on. A panic in this crate or in a
//! backend ends only its core: calls for its keys fail with [`Error::CoreStopped`], while the others go on.
//!
//! # Durability
//!
//! With the backend `file`, the default, an acknowledged write is on disk, and the next engine on
//! the same directory ([`Config::data`]) has it. A value that a read returns is on disk too.
//! [`Config::durability`], or [`SetOptions::durability`] for one write, asks for less. When a write
//! to the log of a shard fails, the shard refuses further writes ([`Error::LogFailed`]) and serves
//! reads. When the disk is full, writes are refused ([`Error::DiskFull`]) until there is room;
//! deletions are accepted. With the backend `memory` all data is lost when the engine is shut down
//! or its core stops.

#![deny(unsafe_code)]

mod api;
mod backup;
mod builder;
mod config;
mod error;
#[cfg(any(doc, doctest))]
pub mod guide;
#[cfg(feature = "node")]
mod peers;
mod telemetry;
/// Public for the program `gridkv` only.
#[doc(hidden)]
#[cfg(feature = "node")]
pub use gridkv_core::rdb;
mod runtime;
#[cfg(feature = "node")]
mod server;

pub use gridkv_cluster::replication::Level as Consistency;
pub use gridkv_cluster::replication::Why as NotAppliedReason;
pub use gridkv_cluster::topology::Refusal as ChangeRefusal;
pub use gridkv_cluster::topology::endpoint::{Endpoint, ParseError};
pub use gridkv_cluster::{
    Mutation, NodeId, ShardRange, Timestamp, Token, TokenKey, ValueType, Version, WallTime,
};
pub use gridkv_net::ring::SetupError;
#[cfg(feature = "node")]
pub use gridkv_net::transport;
pub use gridkv_storage as storage;
pub use gridkv_storage::directory::DirectoryError;
pub use gridkv_storage::disk::SyncMethod;
pub use gridkv_storage::{Durability, Eviction, LogStats, ReadError, RemovalCause, Stats};

pub use crate::api::batch::{Batch, BatchResult};
pub use crate::api::blocking::Blocking;
pub use crate::api::changes::{BlockingChanges, Change, ChangeCursor, ChangeCursorError, Changes};
pub use crate::api::engine::Engine;
pub use crate::api::handle::Handle;
pub use crate::api::handle::hashes::HashHandle;
pub use crate::api::handle::once::Once;
pub use crate::api::health::{ClusterMember, Health, HealthVerdict};
pub use crate::api::keyspaces::{Keyspace, KeyspaceEntries};
pub use crate::api::local::{JoinHandle, Local};
pub use crate::api::local_core::LocalCore;
pub use crate::api::pubsub::{Message, Subscription};
pub use crate::api::scan::{BlockingKeys, Entries, Keys, ScanPage};
pub use crate::api::settings::ReloadReport;
pub use crate::api::typed::{Codec, CodecError, Typed, TypedEntries};
pub use crate::api::value::ValueGuard;
/// Public for the program `gridkv` only.
#[doc(hidden)]
pub use crate::backup::remote;
pub use crate::backup::remote::SnapshotTarget;
pub use crate::backup::snapshot::{SnapshotError, SnapshotInfo};
pub use crate::builder::Builder;
pub use crate::config::{
    CertificateUser, ClientAddress, ClientCertificates, ClusterConfig, ClusterSecurity, Config,
    ConfigError, Cores, Idle, LogFormat, OPTIONS, OptionInfo, RuntimeKind, TlsConfig, UploadConfig,
};
pub use crate::error::{OpenError, ShutdownError};
/// Public for the program `gridkv` only.
#[doc(hidden)]
#[cfg(feature = "node")]
pub use crate::peers::identity_files;
pub use crate::runtime::tasks::Stopping;
pub use gridkv_core::error::{Error, OnceRefusal, Outcome};
pub use gridkv_core::shard::{
    Condition, Current, Expiry, FieldMap, KEY_BYTES_MAX, SetOptions, SetOutcome, Shard, ShardHash,
    Update, Versioned,
};
pub use gridkv_core::walk::Cursor;
