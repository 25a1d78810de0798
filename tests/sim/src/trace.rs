//! The event trace of a run: a hash of all events, plus a text log when a failed run is replayed.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;

use gridkv_cluster::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Maximum size of an event log, in bytes.
const BYTES_MAX: usize = 64 << 20;

/// The events of one run.
#[derive(Debug)]
pub(super) struct Trace {
    hash: u64,
    file: Option<BufWriter<File>>,
    bytes_left: usize,
}

impl Trace {
    /// Creates a trace. It always computes the hash, and also writes a log if `path` is given.
    pub(super) fn new(path: Option<&Path>) -> Self {
        let file = path.and_then(|path| {
            std::fs::create_dir_all(path.parent()?).ok()?;
            File::create(path).ok().map(BufWriter::new)
        });
        Self { hash: 0, file, bytes_left: BYTES_MAX }
    }

    /// Adds an event to the hash.
    pub(super) fn record(&mut self, now: Instant, numbers: [u64; 3]) {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&now.as_nanos().to_le_bytes());
        for (index, number) in numbers.iter().enumerate() {
            bytes[8 * (index + 1)..][..8].copy_from_slice(&number.to_le_bytes());
        }
        self.hash = xxh3_64_with_seed(&bytes, self.hash);
    }

    /// Writes a description of an event to the log, if logging is enabled.
    pub(super) fn log(&mut self, now: Instant, describe: impl FnOnce() -> String) {
        if self.bytes_left == 0 {
            return;
        }
        let Some(file) = &mut self.file else { return };
        let nanos = now.as_nanos();
        let line = format!(
            "{:>4}.{:06} {}\n",
            nanos / 1_000_000_000,
            nanos / 1_000 % 1_000_000,
            describe()
        );
        self.bytes_left = self.bytes_left.saturating_sub(line.len());
        // Errors while writing the log are ignored.
        let _ = file.write_all(line.as_bytes());
    }

    /// Returns `true` if logging is enabled.
    pub(super) const fn is_on(&self) -> bool {
        self.file.is_some()
    }

    /// Returns a hash of all events so far.
    pub(super) const fn hash(&self) -> u64 {
        self.hash
    }
}
