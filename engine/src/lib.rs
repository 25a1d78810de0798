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
#![cfg_attr(not(feature = "node"), allow(unused, reason = "clients and clusters use these"))]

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
#[cfg(not(feature = "node"))]
mod without_node;

use std::net::SocketAddr;
use std::sync::atomic::Ordering;

use crate::runtime::startup::Threads;
#[cfg(feature = "node")]
use crate::server::admin::Admin;
#[cfg(not(feature = "node"))]
use crate::without_node::{Admin, server};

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

/// An open store with its cores' threads. One process may open any number of them.
///
/// Dropping it shuts it down, like [`Engine::shutdown`].
pub struct Engine {
    admin: Option<Admin>,
    threads: Threads,
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Engine").field("cores", &self.core_count()).finish_non_exhaustive()
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.stop_admin();
    }
}

impl Engine {
    /// Ends the admin port before the cores, so that it asks none that has ended.
    fn stop_admin(&mut self) {
        let admin = self.admin.take();
        if !self.threads.node.process.is_current() {
            std::mem::forget(admin);
        }
    }

    fn start_admin(&mut self, address: Option<SocketAddr>) -> Result<(), OpenError> {
        let admin = address.map(|address| Admin::start(address, self.handle())).transpose()?;
        self.admin = admin;
        if let Some(address) = self.admin.as_ref().and_then(Admin::address) {
            self.handle().node().admin_address.get_or_init(|| address);
        }
        Ok(())
    }

    /// Options for an engine without listeners, with one core that is not pinned, and with its
    /// files in `./gridkv-data` ([`Builder::data`]).
    #[must_use]
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// A handle to the store, for any thread and any executor.
    #[must_use]
    pub fn handle(&self) -> Handle {
        Handle::new(&self.threads.node)
    }

    /// The number of cores.
    #[must_use]
    pub fn core_count(&self) -> usize {
        self.threads.node.layout.core_count
    }

    /// How the cores reach sockets and disks: [`RuntimeKind::Portable`] if any of them does without io_uring.
    #[must_use]
    pub fn runtime(&self) -> RuntimeKind {
        let is_portable = self.threads.node.is_portable.load(Ordering::Relaxed);
        if is_portable { RuntimeKind::Portable } else { RuntimeKind::IoUring }
    }

    /// The processor of each core. Without [`pinned`](Builder::pinned), the processors that were free for them.
    #[must_use]
    pub fn cpus(&self) -> &[usize] {
        &self.threads.node.places.cpus
    }

    /// The first address and port for Redis clients, with the port that was chosen if 0 was asked for.
    #[must_use]
    #[cfg(feature = "node")]
    pub fn listen_address(&self) -> Option<SocketAddr> {
        self.threads.node.tcp_address()
    }

    /// All addresses for Redis clients that use no TLS.
    #[cfg(feature = "node")]
    pub fn listen_addresses(&self) -> impl Iterator<Item = &ClientAddress> {
        let client_listeners = self.threads.node.client_listeners.iter();
        client_listeners.filter(|it| !it.is_secure).map(|it| &it.address)
    }

    /// The address for Redis clients that use TLS, with the port that was chosen if 0 was asked for.
    #[must_use]
    #[cfg(feature = "node")]
    pub fn tls_address(&self) -> Option<SocketAddr> {
        self.threads.node.tls_listener.as_ref().map(|tls_listener| tls_listener.address)
    }

    /// The address that serves metrics, with the port that was chosen if 0 was asked for.
    #[must_use]
    #[cfg(feature = "node")]
    pub fn admin_address(&self) -> Option<SocketAddr> {
        self.admin.as_ref().and_then(Admin::address)
    }

    /// Whether the node stops because another running process has the same identity, most likely
    /// started from a copy of its data directory.
    #[must_use]
    #[cfg(feature = "node")]
    pub fn has_identity_conflict(&self) -> bool {
        self.threads.node.cluster.as_ref().is_some_and(|cluster| cluster.has_conflict())
    }

    /// Whether a client has sent `SHUTDOWN`. The owner of the engine decides what follows.
    #[must_use]
    #[cfg(feature = "node")]
    pub fn shutdown_requested(&self) -> bool {
        self.threads.node.shutdown_requested.load(Ordering::Acquire)
    }

    /// Stops accepting clients and calls, sends clients their outstanding replies (for at most five
    /// seconds), and ends the cores' threads.
    ///
    /// # Errors
    ///
    /// [`ShutdownError`] names the cores that have panicked or hang. A core hangs if it does not leave
    /// its loop within five more seconds, or does not close its stores within a minute; its thread is
    /// left behind.
    pub fn shutdown(mut self) -> Result<(), ShutdownError> {
        self.stop_admin();
        self.threads.stop()
    }

    /// Like [`Engine::shutdown`], without blocking the executor: a separate thread waits for the cores, even when
    /// the future is dropped.
    ///
    /// # Errors
    ///
    /// As [`Engine::shutdown`].
    ///
    /// # Panics
    ///
    /// When the thread that shuts the engine down has panicked.
    pub async fn shutdown_async(self) -> Result<(), ShutdownError> {
        let (sender, done) = oneshot::async_channel();
        let stop = move || {
            // The receiver may have been dropped.
            let _ = sender.send(self.shutdown());
        };
        std::thread::spawn(stop);
        done.await.expect("the thread tells when it is done")
    }
}
