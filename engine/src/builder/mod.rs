//! The builder that configures and opens an engine.

#[cfg(feature = "node")]
mod node;

use std::path::PathBuf;
use std::sync::Arc;

use gridkv_storage::disk::SyncMethod;
use gridkv_storage::{Backend, Durability, Eviction, RemovalCause};

#[cfg(doc)]
use crate::SetOptions;
use crate::api::engine::Engine;
use crate::api::handle::Handle;
use crate::api::local::Local;
use crate::api::local_core::LocalCore;
use crate::api::plugin::open_resources;
use crate::config::{Config, ConfigError, Cores, Idle};
use crate::error::OpenError;
use crate::runtime::lifecycle::host::HostedCore;
use crate::runtime::lifecycle::startup::{CoreThreads, Extensions, LastCore};
#[cfg(feature = "node")]
use crate::server::{driver::ServerCore as CoreDriver, plugin::ServerPlugin as NodePlugin};
#[cfg(not(feature = "node"))]
use crate::standalone::{Standalone as NodePlugin, StandaloneCore as CoreDriver};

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
            plugin: Default::default(),
            extensions: Extensions::default(),
        }
    }
}

impl Engine {
    /// Returns a builder with the embedded defaults: no listeners, one unpinned core, and files in
    /// `./gridkv-data` ([`Builder::data`]).
    #[must_use]
    pub fn builder() -> Builder {
        Builder::default()
    }
}

impl Builder {
    /// Replaces all options, including the listen addresses, with those in `config`.
    #[must_use]
    pub fn config(mut self, config: Config) -> Self {
        self.config = config;
        self
    }

    /// Sets the number of cores, each of which is one thread. The default is 1.
    #[must_use]
    pub fn cores(mut self, count: usize) -> Self {
        self.config.cores = Cores::Count(count);
        self
    }

    /// Runs one core on each of these CPUs, pinned to it.
    #[must_use]
    pub fn cpus(mut self, cpus: impl Into<Vec<usize>>) -> Self {
        self.config.cores = Cores::Cpus(cpus.into());
        self.pinned(true)
    }

    /// Pins each core to one CPU. The default is false: when other processes compete for the CPUs,
    /// the kernel schedules unpinned cores better.
    #[must_use]
    pub fn pinned(mut self, is_pinned: bool) -> Self {
        self.config.is_pinned = is_pinned;
        self
    }

    /// Fixes the number of shards. This is permanent, and limits the number of cores that can own
    /// data. `gridkv restore` can create a directory with a different shard count.
    ///
    /// The default is one shard per core, because more shards would reduce the number of writes
    /// that share a sync. With the default, if a standalone `file` directory is later opened with
    /// more cores, all records are first copied into that many shards. If the disk has no space for
    /// the copy, the directory keeps its shard count.
    #[must_use]
    pub fn shards(mut self, count: u16) -> Self {
        self.config.shards = crate::config::ShardCount::Fixed(count);
        self
    }

    /// Selects the storage backend: `file` (the default), `lsm`, `memory`, `cache`, or a name
    /// passed to [`Builder::register_backend`].
    #[must_use]
    pub fn storage(mut self, name: &str) -> Self {
        name.clone_into(&mut self.config.storage);
        self
    }

    /// Sets the data directory of an on-disk backend. It is created if missing. Only one engine can
    /// use it at a time.
    #[must_use]
    pub fn data(mut self, directory: impl Into<PathBuf>) -> Self {
        self.config.data = directory.into();
        self
    }

    /// Limits the memory of records and index to `bytes`, which all shards share. The default
    /// is 512 MiB.
    #[must_use]
    pub fn max_memory(mut self, bytes: u64, eviction: Eviction) -> Self {
        self.config.max_memory = Some(bytes);
        self.config.eviction = eviction;
        self
    }

    /// Retains up to `bytes` of recent changes, summed over all shards, for [`Handle::changes`].
    #[must_use]
    pub fn change_log(mut self, bytes: usize) -> Self {
        self.config.change_log = Some(bytes);
        self
    }

    /// Sets whether callers read records in memory on their own threads (see [`Handle::get`]), which
    /// is the default. Otherwise every read goes to a core, and records are overwritten in place.
    #[must_use]
    pub fn shared_reads(mut self, is_enabled: bool) -> Self {
        self.config.has_shared_reads = is_enabled;
        self
    }

    /// Calls `listener` for each key that is removed by expiry or eviction. In a cluster it is
    /// called on each replica for an expiry, and on one for an eviction.
    /// Use [`Handle::changes`] for writes and deletions.
    ///
    /// The listener runs on the key's core and blocks it, so send the key to a channel and do the
    /// work elsewhere. A panic in the listener is logged. With `file`, a listener makes the engine
    /// keep all keys that have an expiry in memory, and an expiry may be reported again after a
    /// restart.
    #[must_use]
    pub fn on_removal(
        mut self,
        listener: impl Fn(&[u8], RemovalCause) + Send + Sync + 'static,
    ) -> Self {
        self.extensions.on_removal = Some(Arc::new(listener));
        self
    }

    /// Sets the size in bytes of an on-disk backend's record cache, summed over all shards.
    #[must_use]
    pub fn cache(mut self, bytes: u64) -> Self {
        self.config.cache = Some(bytes);
        self
    }

    /// Sets the maximum value size in bytes. The default is 512 MiB.
    #[must_use]
    pub fn max_value(mut self, bytes: usize) -> Self {
        self.config.max_value = bytes;
        self
    }

    /// Sets the method that makes writes durable. By default, both methods are benchmarked when the
    /// engine opens.
    #[must_use]
    pub fn sync(mut self, method: SyncMethod) -> Self {
        self.config.sync = Some(method);
        self
    }

    /// Sets the behaviour of an idle core.
    #[must_use]
    pub fn idle(mut self, idle: Idle) -> Self {
        self.config.idle = idle;
        self
    }

    /// Sets the default durability of writes to an on-disk backend. [`SetOptions::durability`]
    /// overrides it per write.
    #[must_use]
    pub fn durability(mut self, durability: Durability) -> Self {
        self.config.durability = durability;
        self
    }

    /// Sets an option by its name in the configuration file.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError`] that lists the allowed values.
    pub fn set(mut self, name: &str, value: &str) -> Result<Self, ConfigError> {
        self.config.set_from(name, value, "Builder::set")?;
        // Naming CPUs implies pinning, as in `Builder::cpus`.
        self.config.is_pinned |= name == "cpus" && matches!(self.config.cores, Cores::Cpus(_));
        Ok(self)
    }

    /// Adds a storage backend, or replaces the one with this name.
    #[must_use]
    pub fn register_backend(mut self, name: &str, backend: Backend) -> Self {
        self.extensions.registry.register(name, backend);
        self
    }

    /// Spawns an application task on each core while the engine opens, for example to serve sockets
    /// on the core that owns the data. [`Local::stopping`] notifies the task of shutdown, after
    /// which it has a few seconds to finish. A panic ends the task and is logged; the core keeps
    /// running.
    #[must_use]
    pub fn service<F: Future<Output = ()> + 'static>(
        mut self,
        task: impl Fn(Local) -> F + Send + Sync + 'static,
    ) -> Self {
        self.extensions.services.push(Arc::new(move |caller, shard_access| {
            Box::pin(task(Local::new(Handle::new(caller), shard_access)))
        }));
        self
    }

    /// Opens the engine and starts its cores.
    ///
    /// # Errors
    ///
    /// Returns an [`OpenError`] that suggests a remedy. No thread is left running.
    pub fn open(self) -> Result<Engine, OpenError> {
        let admin = self.config.admin;
        let (mut engine, _) = self.start_cores(LastCore::OwnThread)?;
        engine.start_admin(admin)?;
        Ok(engine)
    }

    /// Opens the engine and uses the current thread as its last core. See [`LocalCore`].
    ///
    /// # Errors
    ///
    /// As [`Builder::open`].
    ///
    /// # Panics
    ///
    /// Panics if the thread is already running a `glommio` executor.
    pub fn open_local(self) -> Result<LocalCore, OpenError> {
        let admin = self.config.admin;
        let (engine, hosted) = self.start_cores(LastCore::CallerThread)?;
        let mut core = LocalCore::new(engine, hosted.expect("the hosted core has started"));
        core.engine_mut().start_admin(admin)?;
        Ok(core)
    }

    fn start_cores(self, last_core: LastCore) -> Result<(Engine, Option<HostedCore>), OpenError> {
        let Self { config, plugin, extensions } = self;
        let open = |config: &_, layout, data: Option<&_>, now| {
            open_resources(Box::new(plugin), config, layout, data, now)
        };
        let (threads, hosted) =
            CoreThreads::start::<CoreDriver>(config, open, extensions, last_core)?;
        Ok((Engine { admin: None, threads }, hosted))
    }
}
