//! Generates the values to write.
//!
//! A value is identified by a seed and a length, so it does not have to be stored if it is sent
//! later, as in the second half of a read-modify-write. By default it is a slice at a random offset
//! in a pool of random bytes. This is nearly free, and a single value is incompressible. A store
//! that deduplicates *across* values can still find repetition; with `distinct`, the bytes of every
//! value are generated separately.

use fastrand::Rng;

use super::stream_rng;

/// Number of offsets in the pool at which a value can start.
const POOL_OFFSETS: usize = 1 << 20;

/// The random number stream of the pool.
const POOL_STREAM: u64 = 1 << 33;

/// Identifies a value, whose bytes can be regenerated at any time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ValueId {
    pub(super) seed: u64,
    pub(super) len: u32,
}

#[derive(Clone, Debug)]
pub(super) struct ValuePool {
    pool: Vec<u8>,
    is_distinct: bool,
}

impl ValuePool {
    pub(super) fn new(seed: u64, bytes_max: usize, is_distinct: bool) -> Self {
        let mut pool = vec![0; if is_distinct { bytes_max } else { POOL_OFFSETS + bytes_max }];
        if !is_distinct && bytes_max > 0 {
            stream_rng(seed, POOL_STREAM).fill(&mut pool);
        }
        Self { pool, is_distinct }
    }

    /// Returns the bytes of a value, whose length must not exceed the workload's maximum.
    #[inline]
    pub(super) fn bytes(&mut self, id: ValueId) -> &[u8] {
        let len = id.len as usize;
        if self.is_distinct {
            Rng::with_seed(id.seed).fill(&mut self.pool[..len]);
            return &self.pool[..len];
        }
        // The remainder is small, so the cast is lossless.
        let start = (id.seed % POOL_OFFSETS as u64) as usize;
        &self.pool[start..start + len]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_determines_the_bytes() {
        for is_distinct in [false, true] {
            let mut values = ValuePool::new(1, 100, is_distinct);
            let id = ValueId { seed: 77, len: 100 };
            let first = values.bytes(id).to_vec();
            let other = values.bytes(ValueId { seed: 78, len: 40 }).to_vec();
            assert_eq!(values.bytes(id), first);
            assert_ne!(other, first[..40]);
        }
    }

    #[test]
    fn distinct_values_have_no_eight_bytes_in_common() {
        let mut values = ValuePool::new(1, 64, true);
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..2_000 {
            for window in values.bytes(ValueId { seed, len: 64 }).windows(8) {
                assert!(seen.insert(window.to_vec()), "{seed}");
            }
        }
    }
}
