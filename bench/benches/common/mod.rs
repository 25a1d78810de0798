//! Shared settings for the microbenchmarks. Measurements are short so that the whole set takes a
//! minute or two.

#![allow(dead_code, reason = "each benchmark uses only some of the helpers")]

use std::sync::LazyLock;
use std::time::Duration;

use criterion::Criterion;
use gridkv::storage::{Eviction, Options, Registry, Storage, Tombstones};
use gridkv_cluster::{NodeId, ShardRange, Timestamp, Token, TokenKey, Version, WallTime};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// A fixed time, so that no benchmark depends on the clock.
pub(crate) const NOW: WallTime = WallTime::from_millis(1_700_000_000_000);

/// Configures 20 samples in half a second per benchmark. Command-line arguments override this.
pub(crate) fn short_runs() -> Criterion {
    Criterion::default()
        .warm_up_time(Duration::from_millis(200))
        .measurement_time(Duration::from_millis(500))
        .sample_size(20)
        .without_plots()
        .configure_from_args()
}

static TOKEN_KEY: LazyLock<TokenKey> = LazyLock::new(|| TokenKey::new([7; TokenKey::BYTES]));

/// Returns options for a store that owns all tokens and has no disk or memory limit.
pub(crate) fn options() -> Options {
    Options {
        token_key: TOKEN_KEY.clone(),
        range: ShardRange::WHOLE,
        disk: None,
        memory_bytes_max: None,
        eviction: Eviction::Refuse,
        tombstones: Tombstones::Drop,
        seed: 1,
    }
}

pub(crate) fn open(backend: &str, options: &Options) -> Box<dyn Storage> {
    let registry = Registry::default();
    registry.get(backend).expect("the backend is built in").open(options).expect("the store opens")
}

pub(crate) fn version(timestamp: u64) -> Version {
    Version { timestamp: Timestamp(timestamp), node: NodeId(1) }
}

pub(crate) fn token_of(key: &[u8]) -> Token {
    TOKEN_KEY.token(key)
}
