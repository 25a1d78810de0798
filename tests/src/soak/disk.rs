//! A small file system for one node that can be filled, frozen and shut down. It requires loop
//! devices, e2fsprogs, Perl and root privileges.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::fs::{FallocateFlags, fallocate, statvfs};

use crate::process::run_tool;

/// Freezes a file system, prints a line, and thaws the file system when standard input is closed.
const FREEZE_SCRIPT: &str = r#"trap '' HUP INT TERM PIPE
fsfreeze --freeze "$0" || exit
echo
read -r line
fsfreeze --unfreeze "$0""#;

/// A mounted image. Dropping it unmounts the image.
#[derive(Debug)]
pub(super) struct Disk(PathBuf);

/// Blocks writes to the disk until it is dropped. Even `kill -9` cannot stop a process that is
/// blocked in the meantime, so a child process thaws the disk even if the test is killed.
#[derive(Debug)]
pub(super) struct FreezeGuard(Child);

impl Disk {
    /// Mounts a new file system of `bytes` bytes on a directory.
    pub(super) fn mount(directory: &Path, bytes: u64) -> Result<Self, String> {
        let image = directory.with_extension("image");
        let sized = File::create(&image).and_then(|file| file.set_len(bytes));
        sized.map_err(|error| format!("{}: {error}", image.display()))?;
        run_tool(&["mkfs.ext4", "-q", "-b", "4096", "-m", "0", &image.to_string_lossy()])?;
        mount_image(directory)?;
        Ok(Self(directory.to_owned()))
    }

    /// Consumes all free space except `spare_bytes`. Call it again to consume space that the node
    /// has freed since.
    pub(super) fn fill(&self, spare_bytes: u64) -> Result<(), String> {
        let file = File::options().create(true).append(true).open(self.0.join("filler"));
        let file = file.map_err(|error| format!("the filler: {error}"))?;
        for len in [256 << 20, 4 << 20, 64 << 10] {
            let end = || file.metadata().map_or(0, |it| it.len());
            let free_bytes = || statvfs(&self.0).map_or(0, |it| it.f_bavail * it.f_frsize);
            while free_bytes() >= spare_bytes + len
                && fallocate(&file, FallocateFlags::empty(), end(), len).is_ok()
            {}
        }
        Ok(())
    }

    /// Releases the space consumed by `fill`.
    pub(super) fn release(&self) -> Result<(), String> {
        std::fs::remove_file(self.0.join("filler")).map_err(|error| format!("the filler: {error}"))
    }

    /// Shuts the file system down: all further I/O fails, and data that is not yet on disk is lost.
    pub(super) fn shut_down(&self) -> Result<(), String> {
        // `EXT4_IOC_SHUTDOWN` without a journal flush. This crate forbids unsafe code, so Perl
        // makes the call.
        let script = "open(D, '<', shift) && ioctl(D, 0x8004587D, $f = pack('L', 2)) or die $!";
        run_tool(&["perl", "-e", script, &self.0.to_string_lossy()]).map(drop)
    }

    /// Unmounts the file system, also in the mount namespaces of the other nodes.
    pub(super) fn unmount(&self) -> Result<(), String> {
        run_tool(&["umount", "--lazy", &self.0.to_string_lossy()])?;
        // Removing a mount point detaches it in all namespaces.
        let recreated = std::fs::remove_dir(&self.0).and_then(|()| std::fs::create_dir(&self.0));
        recreated.map_err(|error| format!("{}: {error}", self.0.display()))
    }

    /// Mounts the image again, which replays its journal. Fails until the kernel has released the
    /// previous mount.
    pub(super) fn remount(&self) -> Result<(), String> {
        let image = self.0.with_extension("image");
        let devices = run_tool(&["losetup", "--associated", &image.to_string_lossy()])?;
        if devices.is_empty() { mount_image(&self.0) } else { Err(devices) }
    }

    pub(super) fn freeze(&self) -> Result<FreezeGuard, String> {
        let describe =
            |error: std::io::Error| format!("cannot freeze {}: {error}", self.0.display());
        let mut command = Command::new("sh");
        command.args(["-c", FREEZE_SCRIPT]).arg(&self.0).process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut guard = FreezeGuard(command.spawn().map_err(describe)?);
        let output = guard.0.stdout.as_mut().expect("the output is piped");
        output.read_exact(&mut [0]).map_err(describe)?;
        Ok(guard)
    }
}

fn mount_image(directory: &Path) -> Result<(), String> {
    let image = directory.with_extension("image");
    run_tool(&["mount", "-o", "loop", &image.to_string_lossy(), &directory.to_string_lossy()])
        .map(drop)
}

impl Drop for FreezeGuard {
    fn drop(&mut self) {
        // Waiting closes the script's standard input. The script prints its own errors.
        let _ = self.0.wait();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Unmount lazily, because a killed node's io_uring keeps its files open for a moment.
        if let Err(error) = run_tool(&["umount", "--lazy", &self.0.to_string_lossy()]) {
            crate::process::eprint_line(&error);
        }
    }
}
