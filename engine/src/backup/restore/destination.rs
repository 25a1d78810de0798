//! The directory that a restore creates, and the places where it works meanwhile.
//!
//! A destination that exists may be a mount point or a symbolic link. It cannot be replaced by a rename, and its
//! parent may be on another disk, so the work is then done inside it. A node refuses it until the manifest has been
//! moved there, which is the last step.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use gridkv_storage::directory::{LOST_AND_FOUND, MANIFEST};

/// The name of the directory for downloads.
pub(super) const FETCHING: &str = "fetching";
/// The name of the directory that is being filled.
pub(super) const RESTORING: &str = "restoring";

fn entry_names(directory: &Path) -> io::Result<Vec<OsString>> {
    std::fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name())).collect()
}

/// Fails unless `destination` is absent, or has nothing but the leftovers of an earlier restore.
pub(super) fn check_unused(destination: &Path) -> Result<(), String> {
    let path = destination.display();
    let is_ignored =
        |name: &OsString| [LOST_AND_FOUND, FETCHING, RESTORING].iter().any(|it| name == it);
    match entry_names(destination) {
        Ok(names) if names.iter().all(is_ignored) => Ok(()),
        Ok(_) => Err(format!("{path} exists and is not empty; restore into a new directory")),
        Err(error) if error.kind() == io::ErrorKind::NotFound && !destination.is_symlink() => {
            Ok(())
        }
        Err(error) => Err(format!("{path}: {error}")),
    }
}

/// Returns the path of a working directory: inside `destination` if that is a directory, and otherwise next to it.
pub(super) fn work_path(destination: &Path, name: &str) -> Result<PathBuf, String> {
    if destination.is_dir() {
        return Ok(destination.join(name));
    }
    let invalid = || format!("{} is not a valid file name", destination.display());
    let mut sibling = destination.file_name().ok_or_else(invalid)?.to_owned();
    sibling.push(format!(".{name}"));
    Ok(destination.with_file_name(sibling))
}

/// Durably moves a complete data directory to its destination.
pub(super) fn publish(filled: &Path, destination: &Path) -> io::Result<()> {
    let sync = |directory: &Path| File::open(directory)?.sync_all();
    if !destination.is_dir() {
        std::fs::rename(filled, destination)?;
        let parent = destination.parent().filter(|it| !it.as_os_str().is_empty());
        return sync(parent.unwrap_or_else(|| Path::new(".")));
    }
    for name in entry_names(filled)?.into_iter().filter(|name| name != MANIFEST) {
        std::fs::rename(filled.join(&name), destination.join(&name))?;
    }
    sync(destination)?;
    std::fs::rename(filled.join(MANIFEST), destination.join(MANIFEST))?;
    std::fs::remove_dir(filled)?;
    sync(destination)
}
