//! The function libraries of a node, shared by its cores.
//!
//! A standalone node keeps them in a file of its data directory. A member of a cluster keeps them in
//! the [catalog](gridkv_cluster::catalog), and adopts such a file from its time as a standalone node.
//!
//! # Invariants
//!
//! - A standalone node stores a change before it takes effect.
//! - A damaged file prevents the start.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use gridkv_core::commands::rdb::{dump_libraries, restore_libraries};
use gridkv_core::commands::scripts::functions::{Change, Libraries, Library};
use gridkv_storage::atomic_file::replace_with_spare;
use gridkv_storage::directory::FUNCTIONS;

use crate::error::OpenError;
use crate::runtime::data::DataDir;

#[derive(Default)]
pub(crate) struct Functions {
    current: Mutex<Arc<Libraries>>,
    /// Incremented after each change.
    version: AtomicU64,
    file: Option<PathBuf>,
    /// Set while a client of this node changes the libraries.
    pub(crate) is_changing: AtomicBool,
}

impl Functions {
    /// Loads the file of a data directory, if there is one.
    pub(crate) fn open(data: Option<&DataDir>) -> Result<Self, OpenError> {
        let Some(file) = data.map(|it| it.directory().path().join(FUNCTIONS)) else {
            return Ok(Self::default());
        };
        let damaged =
            || io::Error::other("the file is damaged; remove it and load the libraries again");
        let changes = match std::fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            read => read.and_then(|bytes| decode(&bytes).ok_or_else(damaged)),
        };
        let changes = changes
            .map_err(|source| OpenError::Data { path: file.display().to_string(), source })?;
        let functions = Self { file: Some(file), ..Self::default() };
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

    /// Replaces the file of a standalone node. Blocks until it is durable.
    pub(crate) fn store(&self, libraries: &Libraries) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        replace_with_spare(file, &dump_libraries(libraries.all().map(|it| it.encode())))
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
