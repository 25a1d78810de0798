//! Options of `latency`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};
use humantime::parse_duration;

/// Options of `latency`.
#[derive(Clone, Debug, Args)]
pub struct LatencyOptions {
    /// Number of keys, of 16 bytes each, with values of 64 bytes.
    #[arg(long, default_value_t = 100_000, value_parser = value_parser!(u64).range(1..))]
    pub keys: u64,
    /// Number of calling threads.
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u64).range(1..=1_024))]
    pub threads: u64,
    /// Duration of each measurement.
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_duration)]
    pub duration: Duration,
    /// The phases to measure [default: all].
    #[arg(long, value_delimiter = ',')]
    pub phases: Vec<LatencyPhase>,
    /// The stores to measure [default: all].
    #[arg(long, value_delimiter = ',')]
    pub stores: Vec<LatencyStore>,
    /// Directory for the phases on disk [default: the temporary directory].
    #[arg(long)]
    pub dir: Option<PathBuf>,
}

/// What happens during a measurement. Except in `reads`, 5 % of the calls are writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LatencyPhase {
    /// No background work.
    Mixed,
    /// Only reads.
    Reads,
    /// Every `set` adds a key.
    Growth,
    /// Five times as many other keys expire at once.
    Expiry,
    /// Small segments of the write-ahead log are compacted.
    Compaction,
    /// Snapshots are taken.
    Snapshot,
}

/// A store in the benchmark's own process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LatencyStore {
    /// GridKV with the default options, waiting until each write is on disk.
    Durable,
    /// GridKV in memory, waiting for each write.
    Gridkv,
    /// GridKV in memory, with enqueued writes.
    Enqueued,
    /// A sharded map with locks.
    Dashmap,
    /// A concurrent cache.
    Moka,
    /// A map with lock-free reads.
    Papaya,
}
