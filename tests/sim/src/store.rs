//! The stores of a node's shards.

use std::time::Duration;

use gridkv_cluster::{TokenKey, WallTime};
use gridkv_storage::disk::{SharedSpace, SimulatedDisk};
use gridkv_storage::file::{FileStorage, OpenFailure, Setup, ShardCopy};
use gridkv_storage::{Durability, Eviction, MemoryStorage, Options, Storage, Tombstones};

use crate::driver::range_of;

/// A shard of a node.
#[derive(Clone, Copy)]
pub(super) struct Shard {
    pub(super) index: u16,
    /// Number of shards of its node.
    pub(super) count: u16,
    /// If set, the store uses the token key of a node that has not joined a cluster yet.
    pub(super) has_own_key: bool,
}

/// Size of a WAL segment, in bytes.
const SEGMENT_BYTES: u32 = 1 << 17;
/// Duration of one complete scrub pass.
pub(super) const SCRUB_INTERVAL: Duration = Duration::from_secs(10);

/// Opens an in-memory store for a shard.
pub(super) fn in_memory(shard: Shard, seed: u64) -> Box<dyn Storage> {
    Box::new(MemoryStorage::new(&options(shard, seed)))
}

/// Opens a disk-backed store for a shard.
pub(super) fn on_disk(
    shard: Shard,
    disk: SimulatedDisk,
    (cache_bytes_max, durability): (u64, Durability),
    seed: u64,
    (now, is_corrupted): (WallTime, bool),
) -> Result<Box<dyn Storage>, OpenFailure> {
    let setup = setup(cache_bytes_max, durability);
    let (store, recovered) = FileStorage::open(disk, setup, &options(shard, seed), now)?;
    assert!(recovered.damages.is_empty() || is_corrupted, "{:?}", recovered.damages);
    Ok(Box::new(store))
}

/// Wraps a copy of a shard's WAL so that it can be restored.
pub(super) fn copy(shard: Shard, disk: SimulatedDisk) -> ShardCopy<SimulatedDisk> {
    ShardCopy { disk, setup: setup(1 << 20, Durability::None), options: options(shard, 0) }
}

pub(super) fn setup(cache_bytes_max: u64, durability: Durability) -> Setup {
    Setup {
        cache_bytes_max,
        durability,
        segment_bytes: SEGMENT_BYTES,
        scrub_interval: SCRUB_INTERVAL,
        directory: "simulated".to_owned(),
        space: SharedSpace::default(),
    }
}

pub(super) fn options(Shard { index, count, has_own_key }: Shard, seed: u64) -> Options {
    Options {
        token_key: if has_own_key {
            TokenKey::new([8; TokenKey::BYTES])
        } else {
            crate::token_key()
        },
        range: range_of(index, count),
        disk: None,
        memory_bytes_max: None,
        eviction: Eviction::Refuse,
        tombstones: Tombstones::Keep,
        seed,
    }
}
