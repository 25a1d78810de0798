//! Copies in memory of the small files that a running node restores if they are removed.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::DirectoryError;
use crate::atomic_file::replace_with_spare;

/// Writes small private files of a data directory, and remembers their contents. Clones share the copies.
/// All methods block on disk I/O, and wait for each other, so no outdated version is ever restored.
#[derive(Clone)]
pub struct KeptFiles {
    directory: PathBuf,
    contents: Arc<Mutex<BTreeMap<&'static str, Vec<u8>>>>,
}

/// The contents are secret.
impl std::fmt::Debug for KeptFiles {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_tuple("KeptFiles").field(&self.directory).finish()
    }
}

impl KeptFiles {
    pub(super) fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), contents: Arc::default() }
    }

    /// Returns the path of the file with this name.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Remembers a file as it is now. Does nothing if it cannot be read.
    pub fn keep(&self, name: &'static str) {
        let mut contents = self.lock();
        contents.extend(std::fs::read(self.path(name)).map(|bytes| (name, bytes)));
    }

    /// Durably replaces a file, and remembers it.
    ///
    /// # Errors
    ///
    /// Those of [`replace_with_spare`].
    pub fn replace(&self, name: &'static str, bytes: &[u8]) -> io::Result<()> {
        let mut contents = self.lock();
        replace_with_spare(&self.path(name), bytes)?;
        contents.insert(name, bytes.to_vec());
        Ok(())
    }

    /// Writes the files again that have been removed. Reads no file.
    ///
    /// # Errors
    ///
    /// [`DirectoryError`] for the first file that cannot be written.
    pub fn restore(&self) -> Result<(), DirectoryError> {
        for (name, bytes) in &*self.lock() {
            let path = self.path(name);
            if matches!(path.try_exists(), Ok(false)) {
                replace_with_spare(&path, bytes).map_err(super::io("write", &path))?;
                tracing::error!(path = %path.display(), "a file in use was removed, and has been restored");
            }
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<&'static str, Vec<u8>>> {
        self.contents.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
