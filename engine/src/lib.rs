//! GridKV: a key-value store with a thread per core and nothing shared, on io_uring.
//!
//! This crate is the store as a library, and the program `gridkv`, which any Redis client can talk
//! to. Each core owns a range of the keys' tokens, with its own records, sockets and timers. A call
//! from outside is posted to the core that owns the key.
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
//! | walk over keys | [`Handle::keys`], [`Handle::scan`] |
//! | follow changes | [`Handle::changes`], [`Builder::change_log`] |
//! | observe its state | [`Handle::health`], [`Handle::wait_ready`], [`Handle::members`], [`Handle::metrics`] |
//! | be a node of a cluster | [`Builder::cluster`], [`Builder::join`], [`Handle::at`] |
//! | take a snapshot while it serves | [`Handle::snapshot`] |
//! | add a custom backend | [`Builder::register_backend`] |
//! | read how it works | [`guide`] |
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

mod admin;
mod batch;
mod blocking;
mod changes;
mod closure;
mod cluster;
mod config;
mod cpus;
mod data;
mod error;
mod events;
#[cfg(any(doc, doctest))]
pub mod guide;
mod handle;
mod health;
mod listen;
mod local;
mod local_core;
mod metrics;
mod node;
#[cfg(feature = "otlp")]
mod otlp;
mod spin;
/// Public for the program `gridkv` only.
#[doc(hidden)]
pub use gridkv_core::rdb;
mod runtime;
mod server;
mod settings;
mod snapshot;
mod strangers;
mod tls;
mod token_keys;
mod walk;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use gridkv_net::transport::Transport;
use gridkv_storage::{Backend, Registry};

use crate::admin::Admin;
use crate::node::start::Threads;

/// The executor of the cores, in the version that they use, for tasks that run there ([`Local`]).
pub use glommio;
pub use gridkv_cluster::replication::Level as Consistency;
pub use gridkv_cluster::replication::Why;
pub use gridkv_cluster::topology::Refusal;
pub use gridkv_cluster::topology::endpoint::{Endpoint, ParseError};
pub use gridkv_cluster::{
    Instant, Mutation, NodeId, ShardRange, Timestamp, Token, TokenKey, Version, WallTime,
};
pub use gridkv_net::ring::SetupError;
pub use gridkv_net::transport;
pub use gridkv_storage as storage;
pub use gridkv_storage::directory::DirectoryError;
pub use gridkv_storage::disk::SyncMethod;
pub use gridkv_storage::{Durability, Eviction, LogStats, ReadError, Stats};

pub use crate::batch::{Batch, BatchResult};
pub use crate::blocking::Blocking;
pub use crate::changes::{BlockingChanges, Change, ChangeCursor, ChangeCursorError, Changes};
/// Public for the program `gridkv` only.
#[doc(hidden)]
pub use crate::cluster::identity_files;
pub use crate::config::{
    CertificateUser, ClientAddress, ClientCertificates, ClusterConfig, ClusterSecurity, Config,
    ConfigError, Cores, Idle, LogFormat, OPTIONS, OptionInfo, TlsConfig,
};
pub use crate::error::{OpenError, ShutdownError};
pub use crate::handle::Handle;
pub use crate::health::{ClusterMember, Health, Verdict};
pub use crate::local::{Local, Spawned};
pub use crate::local_core::LocalCore;
pub use crate::runtime::tasks::Stopping;
pub use crate::settings::Reloaded;
pub use crate::snapshot::{SnapshotError, SnapshotInfo};
pub use crate::walk::{BlockingKeys, Keys, Page};
pub use gridkv_core::error::{Error, Outcome};
pub use gridkv_core::shard::{
    Condition, Current, Expiry, KEY_BYTES_MAX, SetOptions, SetOutcome, Shard, Update, Versioned,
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
        if let Some(address) = self.admin_address() {
            self.handle().node().admin_address.get_or_init(|| address);
        }
        Ok(())
    }

    /// Options for an engine without listeners, on all processors that the process may use, with its
    /// files in `./gridkv-data` ([`Builder::data`]).
    #[must_use]
    pub fn builder() -> Builder {
        Builder {
            config: Config::embedded(),
            registry: Registry::default(),
            transports: transport::Registry::default(),
            services: Vec::new(),
        }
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

    /// The processor of each core. Without [`pinned`](Builder::pinned), the processors that were free for them.
    #[must_use]
    pub fn cpus(&self) -> &[usize] {
        &self.threads.node.places.cpus
    }

    /// The first address and port for Redis clients, with the port that was chosen if 0 was asked for.
    #[must_use]
    pub fn listen_address(&self) -> Option<SocketAddr> {
        self.threads.node.tcp_address()
    }

    /// All addresses for Redis clients that use no TLS.
    pub fn listen_addresses(&self) -> impl Iterator<Item = &ClientAddress> {
        let client_listeners = self.threads.node.client_listeners.iter();
        client_listeners.filter(|it| !it.is_secure).map(|it| &it.address)
    }

    /// The address for Redis clients that use TLS, with the port that was chosen if 0 was asked for.
    #[must_use]
    pub fn tls_address(&self) -> Option<SocketAddr> {
        self.threads.node.tls_listener.as_ref().map(|tls_listener| tls_listener.address)
    }

    /// The address that serves metrics, with the port that was chosen if 0 was asked for.
    #[must_use]
    pub fn admin_address(&self) -> Option<SocketAddr> {
        self.admin.as_ref().and_then(Admin::address)
    }

    /// Whether the node stops because another running process has the same identity, most likely
    /// started from a copy of its data directory.
    #[must_use]
    pub fn has_identity_conflict(&self) -> bool {
        self.threads.node.cluster.as_ref().is_some_and(|cluster| cluster.has_conflict())
    }

    /// Whether a core has stopped after a panic. Its keys are not served; the others are.
    #[must_use]
    pub fn has_stopped_core(&self) -> bool {
        self.threads.has_stopped_core()
    }

    /// Whether a client has sent `SHUTDOWN`. The owner of the engine decides what follows.
    #[must_use]
    pub fn is_shutdown_asked(&self) -> bool {
        self.threads.node.shutdown_asked.load(Ordering::Acquire)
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

/// The task that the embedding service runs on each core.
type Service = Arc<dyn Fn(Local) -> Pin<Box<dyn Future<Output = ()>>> + Send + Sync>;

/// Options for opening an engine.
pub struct Builder {
    config: Config,
    registry: Registry,
    transports: transport::Registry,
    services: Vec<Service>,
}

impl std::fmt::Debug for Builder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Builder").field("config", &self.config).finish_non_exhaustive()
    }
}

impl Builder {
    /// Takes all options from `config`, listeners included.
    #[must_use]
    pub fn config(mut self, config: Config) -> Self {
        self.config = config;
        self
    }

    /// Uses this number of processors.
    #[must_use]
    pub fn cores(mut self, count: usize) -> Self {
        self.config.cores = Cores::Count(count);
        self
    }

    /// Uses these processors, by number.
    #[must_use]
    pub fn cpus(mut self, cpus: impl Into<Vec<usize>>) -> Self {
        self.config.cores = Cores::Cpus(cpus.into());
        self
    }

    /// Sets whether each core stays on one processor; true by default. Where other programs need the processors as
    /// much, the kernel places unpinned cores better.
    #[must_use]
    pub fn pinned(mut self, is_pinned: bool) -> Self {
        self.config.is_pinned = is_pinned;
        self
    }

    /// Divides the keys into this many shards; by default one per core.
    #[must_use]
    pub fn shards(mut self, count: u16) -> Self {
        self.config.shards = Some(count);
        self
    }

    /// Uses the backend of this name: `file` (the default), `memory`, `cache`, or one given to
    /// [`Builder::register_backend`].
    #[must_use]
    pub fn storage(mut self, name: &str) -> Self {
        name.clone_into(&mut self.config.storage);
        self
    }

    /// Keeps the files of a backend on disk in this directory, which is created if missing. Only
    /// one engine at a time can use it.
    #[must_use]
    pub fn data(mut self, directory: impl Into<PathBuf>) -> Self {
        self.config.data = directory.into();
        self
    }

    /// Bounds the memory of records and index to `bytes`, over all shards.
    #[must_use]
    pub fn max_memory(mut self, bytes: u64, eviction: Eviction) -> Self {
        self.config.max_memory = Some(bytes);
        self.config.eviction = eviction;
        self
    }

    /// Keeps the latest changes for [`Handle::changes`], up to this many bytes over all shards.
    #[must_use]
    pub fn change_log(mut self, bytes: usize) -> Self {
        self.config.change_log = Some(bytes);
        self
    }

    /// Sets what a core does while it has no work.
    #[must_use]
    pub fn idle(mut self, idle: Idle) -> Self {
        self.config.idle = idle;
        self
    }

    /// Sets when a write counts as done, unless it has its own [`SetOptions::durability`]. For backends on disk.
    #[must_use]
    pub fn durability(mut self, durability: Durability) -> Self {
        self.config.durability = durability;
        self
    }

    /// Makes the engine a node of a cluster, where other nodes reach it at this address. The first node forms the
    /// cluster; the others [`join`](Builder::join) it. [`Handle::wait_ready`] returns when the node serves.
    #[must_use]
    pub fn cluster(mut self, address: SocketAddr) -> Self {
        self.config.cluster.address = Some(address);
        self
    }

    /// Joins the cluster of one of these nodes.
    #[must_use]
    pub fn join(mut self, nodes: impl IntoIterator<Item = SocketAddr>) -> Self {
        let endpoint = |it: SocketAddr| Endpoint { host: it.ip().to_string(), port: it.port() };
        self.config.cluster.join = nodes.into_iter().map(endpoint).collect();
        self
    }

    /// Keeps this many copies of each key, 1 to 16, in a cluster that this node forms; by default three.
    #[must_use]
    pub fn replicas(mut self, count: u8) -> Self {
        self.config.cluster.replica_count = count;
        self
    }

    /// Serves Redis clients at this address; port 0 chooses a free one. The option `listen` takes several, and
    /// paths of Unix-domain sockets: see [`Builder::set`].
    #[must_use]
    pub fn listen(mut self, address: SocketAddr) -> Self {
        self.config.listen = vec![address.into()];
        self
    }

    /// Sets an option by its name in the configuration file.
    ///
    /// # Errors
    ///
    /// [`ConfigError`], which names the allowed values.
    pub fn set(mut self, name: &str, value: &str) -> Result<Self, ConfigError> {
        self.config.set_from(name, value, "Builder::set")?;
        Ok(self)
    }

    /// Adds a storage backend, or replaces the one with this name.
    #[must_use]
    pub fn register_backend(mut self, name: &str, backend: Backend) -> Self {
        self.registry.register(name, backend);
        self
    }

    /// Adds a transport between nodes, or replaces the one with this name. The option `transport` chooses it.
    #[must_use]
    pub fn register_transport(mut self, name: &str, transport: Transport) -> Self {
        self.transports.register(name, transport);
        self
    }

    /// Starts a task of the service on each core before the engine is open, for example one that serves sockets beside
    /// the data. [`Local::stopping`] tells the task that the engine stops; it then has some seconds to end. A panic in
    /// the task ends it, is logged, and leaves the core running.
    #[must_use]
    pub fn service<F: Future<Output = ()> + 'static>(
        mut self,
        task: impl Fn(Local) -> F + Send + Sync + 'static,
    ) -> Self {
        self.services.push(Arc::new(move |local| Box::pin(task(local))));
        self
    }

    /// Starts the cores.
    ///
    /// # Errors
    ///
    /// [`OpenError`], with a remedy for each case; nothing is left running.
    pub fn open(self) -> Result<Engine, OpenError> {
        let admin = self.config.admin;
        let (threads, _) =
            Threads::start(self.config, self.registry, self.transports, self.services, false)?;
        let mut engine = Engine { admin: None, threads };
        engine.start_admin(admin)?;
        Ok(engine)
    }

    /// Starts the cores and makes the present thread the last of them: see [`LocalCore`].
    ///
    /// # Errors
    ///
    /// As [`Builder::open`].
    ///
    /// # Panics
    ///
    /// When the thread already has an executor of [`glommio`], as with a second `LocalCore`.
    pub fn open_local(self) -> Result<LocalCore, OpenError> {
        let admin = self.config.admin;
        let (threads, hosted) =
            Threads::start(self.config, self.registry, self.transports, self.services, true)?;
        let engine = Engine { admin: None, threads };
        let mut core = LocalCore::new(engine, hosted.expect("the hosted core has started"));
        core.engine_mut().start_admin(admin)?;
        Ok(core)
    }
}
