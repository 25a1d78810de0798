//! The stores of a node's shards.

use std::time::Duration;

use gridkv_cluster::{ShardRange, TokenKey};
use gridkv_storage::disk::{SharedSpace, SimulatedDisk};
use gridkv_storage::file::{FileOptions, ShardCopy};
use gridkv_storage::{Durability, Eviction, Options, Tombstones};

/// A shard of a node.
#[derive(Clone, Copy)]
pub(crate) struct Shard {
    pub(crate) index: u16,
    /// Number of shards of its node.
    pub(crate) count: u16,
    /// If set, the store uses the token key of a node that has not joined a cluster yet.
    pub(crate) has_local_key: bool,
}

/// Token secret of a node that has not joined a cluster yet.
const LOCAL_SECRET: [u8; TokenKey::BYTES] = [8; TokenKey::BYTES];
/// Size of a WAL segment, in bytes.
const SEGMENT_BYTES: u32 = 1 << 17;
/// Duration of one complete scrub pass.
pub(crate) const SCRUB_INTERVAL: Duration = Duration::from_secs(10);

/// Wraps a copy of a shard's WAL so that it can be restored.
pub(crate) fn shard_copy(shard: Shard, disk: SimulatedDisk) -> ShardCopy<SimulatedDisk> {
    ShardCopy { disk, setup: setup(1 << 20, Durability::None), options: options(shard, 0) }
}

pub(crate) fn setup(cache_bytes_max: u64, durability: Durability) -> FileOptions {
    FileOptions {
        cache_bytes_max,
        durability,
        segment_bytes: SEGMENT_BYTES,
        scrub_interval: SCRUB_INTERVAL,
        directory: "simulated".to_owned(),
        space: SharedSpace::default(),
    }
}

pub(crate) fn options(Shard { index, count, has_local_key }: Shard, seed: u64) -> Options {
    Options {
        token_key: if has_local_key {
            TokenKey::new(crate::with_placement(LOCAL_SECRET))
        } else {
            crate::token_key()
        },
        range: ShardRange::new(index, count),
        disk: None,
        memory_bytes_max: None,
        eviction: Eviction::Refuse,
        tombstones: Tombstones::Keep,
        seed,
    }
}
