//! The options with which an engine is opened.

use std::path::PathBuf;
use std::sync::Arc;

use gridkv_storage::disk::SyncMethod;
use gridkv_storage::{Backend, Durability, Eviction, RemovalCause};

use crate::api::engine::Engine;
use crate::api::local::Local;
use crate::api::local_core::LocalCore;
use crate::config::{Config, ConfigError, Cores, Idle};
use crate::error::OpenError;
#[cfg(not(feature = "node"))]
use crate::runtime::standalone::{Standalone as NodePlugin, StandaloneCore as CoreDriver};
use crate::runtime::startup::{Extensions, Threads};
#[cfg(feature = "node")]
use crate::server::{driver::ServerCore as CoreDriver, plugin::ServerPlugin as NodePlugin};
#[cfg(doc)]
use crate::{Handle, SetOptions};

/// Options for opening an engine.
pub struct Builder {
    pub(crate) config: Config,
    pub(crate) plugin: NodePlugin,
    extensions: Extensions,
}

impl std::fmt::Debug for Builder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Builder").field("config", &self.config).finish_non_exhaustive()
    }
}

impl Default for Builder {
    fn default() -> Self {
        Self {
            config: Config::embedded(),
            plugin: NodePlugin::default(),
            extensions: Extensions::default(),
        }
    }
}

impl Engine {
    /// Options for an engine without listeners, with one core that is not pinned, and with its
    /// files in `./gridkv-data` ([`Builder::data`]).
    #[must_use]
    pub fn builder() -> Builder {
        Builder::default()
    }
}

impl Builder {
    /// Takes all options from `config`, listeners included.
    #[must_use]
    pub fn config(mut self, config: Config) -> Self {
        self.config = config;
        self
    }

    /// Runs this number of cores, each a thread; by default one.
    #[must_use]
    pub fn cores(mut self, count: usize) -> Self {
        self.config.cores = Cores::Count(count);
        self
    }

    /// Pins a core to each of these processors, by number.
    #[must_use]
    pub fn cpus(mut self, cpus: impl Into<Vec<usize>>) -> Self {
        self.config.cores = Cores::Cpus(cpus.into());
        self.pinned(true)
    }

    /// Sets whether each core stays on one processor; false by default. Where other programs need the processors as
    /// much, the kernel places unpinned cores better.
    #[must_use]
    pub fn pinned(mut self, is_pinned: bool) -> Self {
        self.config.is_pinned = is_pinned;
        self
    }

    /// Divides the keys into this many shards, for good: no more cores than that can share them. `gridkv restore` makes a
    /// directory with another number.
    ///
    /// By default there is one for each core, since more would divide the writes that share a sync. When a directory of
    /// `file` is later opened with more cores, and is in no cluster, all records are first copied into that many shards;
    /// without room for the copy it keeps its number.
    #[must_use]
    pub fn shards(mut self, count: u16) -> Self {
        self.config.shards = Some(count);
        self
    }

    /// Uses the backend of this name: `file` (the default), `lsm`, `memory`, `cache`, or one given to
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

    /// Sets the memory for copies of records that callers read in their own threads: see [`Handle::get`]. By default
    /// 64 MiB, which are taken as they are needed, in huge pages where the kernel has them; 0 turns it off.
    #[must_use]
    pub fn shared_reads(mut self, bytes: usize) -> Self {
        self.config.shared_reads = (bytes > 0).then_some(bytes.min(16 << 30));
        self
    }

    /// Also keeps all keys in their order, so that [`Keys::range`](crate::Keys::range) costs what it finds. That takes a
    /// second copy of each key in memory, outside of `max_memory`; with `file`, all keys are read when the engine is opened.
    #[must_use]
    pub fn ordered_index(mut self, is_kept: bool) -> Self {
        self.config.has_ordered_index = is_kept;
        self
    }

    /// Calls `listener` with each key whose value is freed because it has expired or is evicted; in a cluster, on each
    /// node with a copy. Writes and deletions are in [`Handle::changes`].
    ///
    /// It runs on the key's core, which does nothing else meanwhile: send the key to a channel, and do the work elsewhere.
    /// A panic in it is logged. With `file`, the keys that have an expiry are kept in memory for it, and an expiry may be
    /// reported again after a restart.
    #[must_use]
    pub fn on_removal(
        mut self,
        listener: impl Fn(&[u8], RemovalCause) + Send + Sync + 'static,
    ) -> Self {
        self.extensions.on_removal = Some(Arc::new(listener));
        self
    }

    /// Lets a backend on disk cache up to this many bytes of records, over all shards.
    #[must_use]
    pub fn cache(mut self, bytes: u64) -> Self {
        self.config.cache = bytes;
        self
    }

    /// Refuses longer values; by default 16 MiB.
    #[must_use]
    pub fn max_value(mut self, bytes: usize) -> Self {
        self.config.max_value = bytes;
        self
    }

    /// Sets how writes are made durable; by default both ways are timed when the engine is opened.
    #[must_use]
    pub fn sync(mut self, method: SyncMethod) -> Self {
        self.config.sync = Some(method);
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

    /// Sets an option by its name in the configuration file.
    ///
    /// # Errors
    ///
    /// [`ConfigError`], which names the allowed values.
    pub fn set(mut self, name: &str, value: &str) -> Result<Self, ConfigError> {
        self.config.set_from(name, value, "Builder::set")?;
        self.config.is_pinned |= name == "cpus" && matches!(self.config.cores, Cores::Cpus(_));
        Ok(self)
    }

    /// Adds a storage backend, or replaces the one with this name.
    #[must_use]
    pub fn register_backend(mut self, name: &str, backend: Backend) -> Self {
        self.extensions.registry.register(name, backend);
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
        self.extensions.services.push(Arc::new(move |local| Box::pin(task(local))));
        self
    }

    /// Starts the cores.
    ///
    /// # Errors
    ///
    /// [`OpenError`], with a remedy for each case; nothing is left running.
    pub fn open(self) -> Result<Engine, OpenError> {
        let admin = self.config.admin;
        let (threads, _) = Threads::start::<CoreDriver>(
            self.config,
            Box::new(self.plugin),
            self.extensions,
            false,
        )?;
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
    /// When the thread runs an executor of `glommio`.
    pub fn open_local(self) -> Result<LocalCore, OpenError> {
        let admin = self.config.admin;
        let (threads, hosted) = Threads::start::<CoreDriver>(
            self.config,
            Box::new(self.plugin),
            self.extensions,
            true,
        )?;
        let engine = Engine { admin: None, threads };
        let mut core = LocalCore::new(engine, hosted.expect("the hosted core has started"));
        core.engine_mut().start_admin(admin)?;
        Ok(core)
    }
}
