//! A small file system for one node that can be filled and frozen. It requires loop devices,
//! e2fsprogs and root privileges.

use std::fs::File;
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate, statvfs};

use crate::process::tool;

/// Size of the sparse image. It is large because `--storage lsm` treats a disk with a few hundred
/// MiB free as full.
const IMAGE_BYTES: u64 = 4 << 30;

/// A mounted image. Dropping it unmounts the image.
#[derive(Debug)]
pub(super) struct Disk(PathBuf);

/// Blocks writes to the disk until it is dropped. Even `kill -9` cannot stop a process that is
/// blocked in the meantime.
#[derive(Debug)]
pub(super) struct Frozen<'a>(&'a Disk);

impl Disk {
    /// Mounts a new file system on a directory.
    pub(super) fn mount(directory: &Path) -> Result<Self, String> {
        let image = directory.with_extension("image");
        let sized = File::create(&image).and_then(|file| file.set_len(IMAGE_BYTES));
        sized.map_err(|error| format!("{}: {error}", image.display()))?;
        let image = image.to_string_lossy();
        tool(&["mkfs.ext4", "-q", "-m", "0", &image])?;
        tool(&["mount", "-o", "loop", &image, &directory.to_string_lossy()])?;
        Ok(Self(directory.to_owned()))
    }

    /// Consumes all free space except `spared_bytes`. Call it again to consume space that the node
    /// has freed since.
    pub(super) fn fill(&self, spared_bytes: u64) -> Result<(), String> {
        let file = File::options().create(true).append(true).open(self.0.join("filler"));
        let file = file.map_err(|error| format!("the filler: {error}"))?;
        for len in [256 << 20, 4 << 20, 64 << 10] {
            let end = || file.metadata().map_or(0, |it| it.len());
            let free_bytes = || statvfs(&self.0).map_or(0, |it| it.f_bavail * it.f_frsize);
            while free_bytes() >= spared_bytes + len
                && fallocate(&file, FallocateFlags::empty(), end(), len).is_ok()
            {}
        }
        Ok(())
    }

    /// Releases the space consumed by `fill`.
    pub(super) fn empty(&self) -> Result<(), String> {
        std::fs::remove_file(self.0.join("filler")).map_err(|error| format!("the filler: {error}"))
    }

    pub(super) fn freeze(&self) -> Result<Frozen<'_>, String> {
        tool(&["fsfreeze", "--freeze", &self.0.to_string_lossy()]).map(|_| Frozen(self))
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        if let Err(error) = tool(&["fsfreeze", "--unfreeze", &self.0.0.to_string_lossy()]) {
            crate::process::say(&error);
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Unmount lazily, because a killed node's io_uring keeps its files open for a moment.
        if let Err(error) = tool(&["umount", "--lazy", &self.0.to_string_lossy()]) {
            crate::process::say(&error);
        }
    }
}
