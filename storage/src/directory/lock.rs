//! The lock that restricts a data directory to one process at a time.

use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use super::{DirectoryError, LOCK, io};
use crate::disk::is_out_of_space;

/// Enough for any process id in decimal.
const PROCESS_ID_BYTES_MAX: u64 = 32;

/// Holds the lock of a directory until it is dropped or the process exits.
#[derive(Debug)]
pub(super) struct Lock {
    file: File,
    /// Locked too, because the file can be removed.
    directory: File,
}

impl Lock {
    /// Locks an existing directory, and writes the process id into the lock file. Fails with
    /// [`DirectoryError::Locked`] if the lock is held, even by this process.
    pub(super) fn acquire(directory: &Path) -> Result<Self, DirectoryError> {
        let path = directory.join(LOCK);
        let file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path);
        let file = file.map_err(io("open", &path))?;
        let handle = File::open(directory).map_err(io("open", directory))?;
        let mut lock = Self { file, directory: handle };
        let locked = flock(&lock.file, FlockOperation::NonBlockingLockExclusive).and_then(|()| {
            match flock(&lock.directory, FlockOperation::NonBlockingLockExclusive) {
                Err(Errno::WOULDBLOCK) => Err(Errno::WOULDBLOCK),
                // NFS cannot lock a directory.
                _ => Ok(()),
            }
        });
        let file = &mut lock.file;
        match locked {
            Ok(()) => {}
            Err(Errno::WOULDBLOCK) => {
                let mut text = String::new();
                // The process id is optional: the message is correct without it.
                let _ = file.take(PROCESS_ID_BYTES_MAX).read_to_string(&mut text);
                let process = text.trim().parse().ok();
                return Err(DirectoryError::Locked { path: directory.to_owned(), process });
            }
            Err(error) => return Err(io("lock", &path)(error.into())),
        }
        let written = file.set_len(0).and_then(|()| file.rewind());
        let written = written.and_then(|()| writeln!(file, "{}", std::process::id()));
        match written {
            // The process id is only used in the error message above, so a full disk is not fatal.
            Err(error) if is_out_of_space(&error) => {}
            written => written.map_err(io("write", &path))?,
        }
        Ok(lock)
    }

    /// Returns true if `path` still leads to the locked directory.
    pub(super) fn is_at(&self, path: &Path) -> bool {
        let files = [self.directory.metadata(), path.metadata()];
        matches!(files, [Ok(a), Ok(b)] if (a.dev(), a.ino()) == (b.dev(), b.ino()))
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // Closing the file is not enough: a child forked by another thread shares the lock until it
        // calls exec. Per flock(2), a lock is released when its last descriptor is closed, or when
        // it is explicitly unlocked through any descriptor.
        let _ = flock(&self.directory, FlockOperation::Unlock);
        let _ = flock(&self.file, FlockOperation::Unlock);
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn forked_child_does_not_keep_the_lock() {
        let directory = tempfile::tempdir().unwrap();
        let lock = Lock::acquire(directory.path()).unwrap();
        // A forked child holds a duplicate descriptor like this one until it calls exec.
        let inherited = [&lock.file, &lock.directory].map(|it| it.try_clone().unwrap());
        assert_matches!(Lock::acquire(directory.path()), Err(DirectoryError::Locked { .. }));
        drop(lock);
        Lock::acquire(directory.path()).unwrap();
        drop(inherited);
    }

    #[test]
    fn lock_outlasts_its_file() {
        let directory = tempfile::tempdir().unwrap();
        let lock = Lock::acquire(directory.path()).unwrap();
        std::fs::remove_file(directory.path().join(LOCK)).unwrap();
        assert!(lock.is_at(directory.path()));
        assert_matches!(Lock::acquire(directory.path()), Err(DirectoryError::Locked { .. }));
    }
}
