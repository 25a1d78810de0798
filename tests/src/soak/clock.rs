//! An adjustable wall clock for one node. It requires libfaketime, because Linux has no namespaces
//! for the wall clock.

use std::path::{Path, PathBuf};

/// Directories in which distributions install the library.
const LIBRARY_DIRS: [&str; 5] = [
    "/usr/lib/x86_64-linux-gnu/faketime",
    "/usr/lib/aarch64-linux-gnu/faketime",
    "/usr/lib64/faketime",
    "/usr/lib/faketime",
    "/usr/local/lib/faketime",
];

/// The file from which a node reads its clock offset once per second.
#[derive(Debug)]
pub(super) struct FakeClock {
    file: PathBuf,
    library: PathBuf,
}

impl FakeClock {
    /// Creates a clock with no offset.
    pub(super) fn new(file: PathBuf) -> Result<Self, String> {
        let mut libraries = LIBRARY_DIRS.iter().map(|it| Path::new(it).join("libfaketimeMT.so.1"));
        let library = libraries.find(|it| it.exists()).ok_or("libfaketime is not installed")?;
        let clock = Self { file, library };
        clock.set(0).map(|()| clock)
    }

    /// Returns the command prefix that runs a process with this clock.
    pub(super) fn wrapper(&self) -> Vec<String> {
        vec![
            "env".to_owned(),
            format!("LD_PRELOAD={}", self.library.display()),
            format!("FAKETIME_TIMESTAMP_FILE={}", self.file.display()),
            "FAKETIME_CACHE_DURATION=1".to_owned(),
            "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned(),
            "NO_FAKE_STAT=1".to_owned(),
        ]
    }

    /// Sets the offset from true time, which may be negative.
    pub(super) fn set(&self, offset_ms: i32) -> Result<(), String> {
        // Use a rename so that the node never reads a partially written file.
        let temp_path = self.file.with_extension("next");
        let written = std::fs::write(&temp_path, format!("{:+.3}\n", f64::from(offset_ms) / 1e3));
        written.and_then(|()| std::fs::rename(temp_path, &self.file)).map_err(|it| it.to_string())
    }

    /// Removes the files that the library leaves behind when its process is killed. They would
    /// block a later process with the same ID.
    pub(super) fn clean_up_after(pid: u32) {
        for name in ["faketime_shm", "sem.faketime_sem"] {
            // The file does not exist after a clean exit.
            let _ = std::fs::remove_file(format!("/dev/shm/{name}_{pid}"));
        }
    }
}
