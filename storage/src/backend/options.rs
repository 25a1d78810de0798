//! The options with which a store is opened.

use std::path::PathBuf;
use std::time::Duration;

use gridkv_cluster::{ShardRange, TokenKey};

use super::eviction::Eviction;
use crate::disk::{IoPort, SharedSpace, SyncMethod};
use crate::lineage::Lineage;

/// Determines what a store retains of a deleted or expired record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tombstones {
    /// The record's memory is freed. The store retains only the highest removed version, its
    /// *floor*, and rejects older mutations of keys that it does not hold. For unreplicated data.
    Drop,
    /// A tombstone retains the version, and the expiry of an expired record. For replicated data.
    Keep,
}

/// Options of a store.
#[derive(Clone, Debug)]
pub struct Options {
    /// Range of tokens that the store holds.
    pub range: ShardRange,
    /// Hash key used to compute tokens.
    pub token_key: TokenKey,
    /// Options for a disk-backed store; `None` for an in-memory store.
    pub disk: Option<DiskOptions>,
    /// Memory limit for records and index, in bytes; `None` for no limit.
    pub memory_bytes_max: Option<u64>,
    /// Policy for writes that would exceed the memory limit.
    pub eviction: Eviction,
    /// Tombstone policy for deleted records.
    pub tombstones: Tombstones,
    /// Seed for random choices (eviction victims, random keys), so that runs can be replayed.
    pub seed: u64,
}

/// Options of a disk-backed store.
#[derive(Clone, Debug)]
pub struct DiskOptions {
    /// The shard's directory, which must exist.
    pub directory: PathBuf,
    /// I/O port that executes the shard's reads and writes.
    pub io: IoPort,
    /// Memory limit of the record cache, in bytes.
    pub cache_bytes_max: u64,
    /// Determines when a write is acknowledged.
    pub durability: Durability,
    /// Size of a WAL segment in bytes. Applies only to a new directory.
    pub segment_bytes: u32,
    /// Method used to make a write durable.
    pub sync_method: SyncMethod,
    /// Duration of one scrub pass, which checks the whole WAL for corruption. Zero disables it.
    pub scrub_interval: Duration,
    /// Free space accounting shared by the WALs of all shards on the same disk.
    pub space: SharedSpace,
    /// Determines how the store detects and handles lost writes when it is opened.
    pub loss: LossPolicy,
}

/// Determines how a store detects and handles the loss of durable writes when it is opened.
#[derive(Clone, Debug, Default)]
pub struct LossPolicy {
    /// Identifies the files that the built-in backends must find.
    pub lineage: Lineage,
    /// True if a store with a loss fails to open, with [`DataLoss`](super::DataLoss). Otherwise it
    /// reports the loss in [`LogStats::lost_count`](super::LogStats::lost_count).
    pub is_fatal: bool,
}

/// Determines when a write is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// After the write is on disk.
    Commit,
    /// Immediately. The write reaches the disk within this interval.
    Interval(Duration),
    /// Immediately. The write reaches the disk when the operating system or the store flushes it.
    None,
}
