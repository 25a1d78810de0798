//! A registry of backends by name, including the built-in ones and those of other crates.
//!
//! ```
//! use gridkv_storage::{Backend, MemoryStorage, Registry, Retention};
//!
//! let mut registry = Registry::new();
//! let custom = Backend::new(Retention::Process, |it| Ok(Box::new(MemoryStorage::new(it))));
//! registry.register("custom", custom);
//! assert_eq!(registry.get("custom").unwrap().retention(), Retention::Process);
//! ```

use std::fmt;
use std::sync::Arc;

use gridkv_cluster::registry;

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

type OpenFn = dyn Fn(&Options) -> Result<Box<dyn Storage>, OpenError> + Send + Sync;

/// A factory for one kind of store.
#[derive(Clone)]
pub struct Backend {
    retention: Retention,
    open: Arc<OpenFn>,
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

    /// Returns how long the backend retains records.
    #[must_use]
    pub const fn retention(&self) -> Retention {
        self.retention
    }

    /// Opens a store. May block on disk I/O for as long as recovery takes.
    pub fn open(&self, options: &Options) -> Result<Box<dyn Storage>, OpenError> {
        (self.open)(options)
    }
}

/// A store could not be opened. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The backend failed to open the store.
    #[error("storage backend failed to open")]
    Backend(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// Maps names to backends.
pub type Registry = registry::Registry<Backend>;
