//! Independent random streams. Each part of the simulation draws from its own stream derived from
//! the seed, so adding a draw to one part does not change the others.
//!
//! A stream's name is part of its seed, so renaming a stream changes the events of every seed.

use fastrand::Rng;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(crate) fn stream(seed: u64, name: &str) -> Rng {
    Rng::with_seed(derive_seed(seed, name, 0))
}

/// Derives the seed of a stream from the run's seed, a name and a number.
pub(crate) fn derive_seed(seed: u64, name: &str, number: u64) -> u64 {
    xxh3_64_with_seed(name.as_bytes(), xxh3_64_with_seed(&number.to_le_bytes(), seed))
}
