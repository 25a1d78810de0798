//! Shared settings for the microbenchmarks. Measurements are short so that the whole set takes a
//! minute or two.

#![allow(dead_code, reason = "not every bench has keys")]

use std::sync::LazyLock;
use std::time::Duration;

use criterion::Criterion;
use gridkv_cluster::{Token, TokenKey};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Configures 20 samples in half a second per benchmark. Command-line arguments override this.
pub(crate) fn brief() -> Criterion {
    Criterion::default()
        .warm_up_time(Duration::from_millis(200))
        .measurement_time(Duration::from_millis(500))
        .sample_size(20)
        .without_plots()
        .configure_from_args()
}

static TOKEN_KEY: LazyLock<TokenKey> = LazyLock::new(|| TokenKey::new([7; TokenKey::BYTES]));

/// Returns the key that the benchmarks use to compute tokens.
pub(crate) fn token_key() -> TokenKey {
    TOKEN_KEY.clone()
}

pub(crate) fn token_of(key: &[u8]) -> Token {
    TOKEN_KEY.token(key)
}
