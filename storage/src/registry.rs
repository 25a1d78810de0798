//! A registry of backends by name, including the built-in ones and those of other crates.
//!
//! ```
//! use gridkv_storage::{Backend, MemoryStorage, Registry, Retention};
//!
//! let mut registry = Registry::new();
//! let own = Backend::new(Retention::Process, |options| Ok(Box::new(MemoryStorage::new(options))));
//! registry.register("own", own);
//! assert_eq!(registry.retention("own").unwrap(), Retention::Process);
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use crate::backend::{Options, Storage};

/// How long a backend retains the records that it has accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// Until they are evicted to free memory.
    Cache,
    /// Until the process exits.
    Process,
    /// Until they are deleted. The records are stored in files, so the backend's stores are opened
    /// with [`Options::disk`].
    Disk,
}

type Open = dyn Fn(&Options) -> Result<Box<dyn Storage>, OpenError> + Send + Sync;

/// A factory for one kind of store.
#[derive(Clone)]
pub struct Backend {
    retention: Retention,
    open: Arc<Open>,
}

impl fmt::Debug for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backend").field("retention", &self.retention).finish_non_exhaustive()
    }
}

impl Backend {
    /// Creates a backend whose stores are opened by calling `open` on their core's thread. A store
    /// may block while it is being opened, but not afterwards.
    #[must_use]
    pub fn new(
        retention: Retention,
        open: impl Fn(&Options) -> Result<Box<dyn Storage>, OpenError> + Send + Sync + 'static,
    ) -> Self {
        Self { retention, open: Arc::new(open) }
    }
}

/// A store could not be opened. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// No backend has this name.
    #[error("unknown storage backend `{name}`: expected one of {known}")]
    Unknown {
        /// The requested name.
        name: String,
        /// The names of all backends, separated by commas.
        known: String,
    },
    /// The backend failed to open the store.
    #[error("storage backend failed to open")]
    Backend(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// Maps names to backends. The built-in backends are registered initially, and other crates can add
/// more.
#[derive(Clone, Debug)]
pub struct Registry {
    backends: BTreeMap<String, Backend>,
}

impl Default for Registry {
    fn default() -> Self {
        Self::new()
    }
}

impl Registry {
    /// Creates a registry with the built-in backends whose cargo features are enabled.
    #[must_use]
    pub fn new() -> Self {
        #[cfg_attr(
            not(any(feature = "memory", feature = "file", feature = "lsm")),
            expect(unused_mut, reason = "no backend is registered if all features are disabled")
        )]
        let mut registry = Self { backends: BTreeMap::new() };
        #[cfg(feature = "memory")]
        for (name, retention) in [("memory", Retention::Process), ("cache", Retention::Cache)] {
            let open = move |options: &Options| {
                let mut options = options.clone();
                if retention == Retention::Cache && options.eviction == crate::Eviction::Refuse {
                    options.eviction = crate::Eviction::Lfu;
                }
                Ok(Box::new(crate::MemoryStorage::new(&options)) as Box<dyn Storage>)
            };
            registry.register(name, Backend::new(retention, open));
        }
        #[cfg(feature = "file")]
        registry.register("file", Backend::new(Retention::Disk, crate::file::open_backend));
        #[cfg(feature = "lsm")]
        registry.register("lsm", crate::lsm::backend());
        registry
    }

    /// Adds a backend, or replaces the one with this name.
    pub fn register(&mut self, name: &str, backend: Backend) {
        self.backends.insert(name.to_owned(), backend);
    }

    /// Returns the retention of the backend called `name`.
    ///
    /// # Errors
    ///
    /// [`OpenError::Unknown`].
    pub fn retention(&self, name: &str) -> Result<Retention, OpenError> {
        self.get(name).map(|backend| backend.retention)
    }

    /// Opens a store with the backend called `name`.
    ///
    /// # Errors
    ///
    /// [`OpenError::Unknown`] if no backend has this name; otherwise the backend's error.
    pub fn open(&self, name: &str, options: &Options) -> Result<Box<dyn Storage>, OpenError> {
        (self.get(name)?.open)(options)
    }

    fn get(&self, name: &str) -> Result<&Backend, OpenError> {
        self.backends.get(name).ok_or_else(|| {
            let known = self.backends.keys().cloned().collect::<Vec<_>>().join(", ");
            OpenError::Unknown { name: name.to_owned(), known }
        })
    }
}
