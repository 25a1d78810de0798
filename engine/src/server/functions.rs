//! The function libraries of a node, shared by its cores.
//!
//! A standalone node keeps them in a file of its data directory. A member of a cluster keeps them in
//! the [catalog](gridkv_cluster::catalog), and adopts such a file from its time as a standalone node.
//!
//! # Invariants
//!
//! - A standalone node stores a change before it takes effect.
//! - A lost or damaged file prevents its start, until the operator accepts the loss.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use gridkv_core::commands::scripts::functions::{Change, Libraries, Library};
use gridkv_core::rdb::{dump_libraries, restore_libraries};
use gridkv_storage::directory::FUNCTIONS;

use crate::config::Config;
use crate::error::OpenError;
use crate::runtime::data::DataDir;

#[derive(Default)]
pub(crate) struct Functions {
    current: Mutex<Arc<Libraries>>,
    /// Incremented after each change.
    version: AtomicU64,
    /// Weak, so that the directory is unlocked at shutdown.
    data: Option<Weak<DataDir>>,
    /// Set while a client of this node changes the libraries.
    pub(crate) is_changing: AtomicBool,
}

impl Functions {
    /// Loads the file of a data directory, if there is one.
    pub(crate) fn open(config: &Config, data: Option<&Arc<DataDir>>) -> Result<Self, OpenError> {
        let Some(data) = data else { return Ok(Self::default()) };
        let functions = Self { data: Some(Arc::downgrade(data)), ..Self::default() };
        let file = data.directory().path().join(FUNCTIONS);
        let changes = match std::fs::read(&file).map(|bytes| decode(&bytes)) {
            Ok(Some(changes)) => Ok(changes),
            Ok(None) if config.accepts_loss || data.is_member() => {
                tracing::warn!(path = %file.display(), "discarding a damaged file of functions");
                functions.store(&Libraries::default()).map(|()| Vec::new())
            }
            Ok(None) => Err(io::Error::other(
                "the file is damaged; start once with `--accept-loss`, and load the libraries again",
            )),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(error),
        };
        let changes = changes
            .map_err(|source| OpenError::Data { path: file.display().to_string(), source })?;
        functions.install(&changes);
        Ok(functions)
    }

    pub(crate) fn current(&self) -> Arc<Libraries> {
        Arc::clone(&self.current.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Puts changes into effect on all cores. The caller excludes concurrent calls.
    pub(crate) fn install(&self, changes: &[Change]) {
        let next = Arc::new(self.current().with(changes));
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = next;
        self.version.fetch_add(1, Ordering::Release);
    }

    /// Returns true if the catalog of a former cluster would override the file of this standalone node.
    pub(crate) fn is_salvaged(&self) -> bool {
        self.data.as_ref().and_then(Weak::upgrade).is_some_and(|it| it.directory().is_member())
    }

    /// Replaces the file of a standalone node. Blocks until it is durable.
    pub(crate) fn store(&self, libraries: &Libraries) -> io::Result<()> {
        let Some(data) = &self.data else { return Ok(()) };
        let data = data.upgrade().ok_or(io::ErrorKind::Interrupted)?;
        let bytes = dump_libraries(libraries.all().map(|it| it.encode()));
        data.directory().replace_functions(&bytes).map_err(io::Error::other)
    }
}

fn decode(file: &[u8]) -> Option<Vec<Change>> {
    // A payload may lack its checksum, but this file never does.
    let stored = restore_libraries(file, usize::MAX).ok().filter(|_| !file.ends_with(&[0; 8]))?;
    let change = |library: Library| (library.name.clone(), Some(Arc::new(library)));
    stored.iter().map(|bytes| Library::decode(bytes).map(change)).collect()
}

/// One core's reference to the libraries, so that a call takes no lock.
#[derive(Default)]
pub(crate) struct FunctionCache {
    version: u64,
    libraries: Arc<Libraries>,
}

impl FunctionCache {
    pub(crate) fn libraries(&mut self, functions: &Functions) -> &Libraries {
        let version = functions.version.load(Ordering::Acquire);
        if self.version != version {
            *self = Self { version, libraries: functions.current() };
        }
        &self.libraries
    }
}
