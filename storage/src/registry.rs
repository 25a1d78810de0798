//! Backends by name: the built-in ones, and those of other crates.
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

/// How long a backend keeps what it has accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// Until it needs the memory for something else.
    Cache,
    /// Until the process ends.
    Process,
    /// Until it is deleted: in files, so its stores are opened with [`Options::disk`].
    Disk,
}

type Open = dyn Fn(&Options) -> Result<Box<dyn Storage>, OpenError> + Send + Sync;

/// A kind of store.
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
    /// A backend whose stores are opened by `open`, on the thread of their core. A store may block while it is
    /// opened, and not after that.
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
    #[error("unknown storage backend `{name}`: one of {known} is needed")]
    Unknown {
        /// The name that was given.
        name: String,
        /// The names of all backends, separated by commas.
        known: String,
    },
    /// The backend has failed to open the store.
    #[error("storage backend failed to open")]
    Backend(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// Backends by name. The built-in ones are present from the start; other crates can add more.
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
    /// The built-in backends whose cargo features are on.
    #[must_use]
    pub fn new() -> Self {
        #[cfg_attr(
            not(any(feature = "memory", feature = "file", feature = "lsm")),
            expect(unused_mut, reason = "without a feature there is nothing to register")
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

    /// How long the backend called `name` keeps what it has accepted.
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
    /// [`OpenError::Unknown`] without a backend of this name, otherwise the backend's error.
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
