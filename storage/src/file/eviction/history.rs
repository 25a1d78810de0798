//! Remembers the reads of keys for LRU and LFU, because an index entry has no bits to spare.

use gridkv_cluster::{Token, WallTime};

use crate::backend::Eviction;
use crate::lfu::Sketch;

/// The read times take a sixteenth of the memory limit, up to this many cells.
const CELL_COUNT_MAX: u64 = 1 << 28;

/// An approximate history. Collisions can make a key appear more valuable, but never less.
#[derive(Default)]
pub(super) enum History {
    #[default]
    None,
    /// Unix times in seconds. A read sets two cells, and the earlier of them is the estimate.
    Recency(Box<[u32]>),
    Frequency(Sketch),
}

impl History {
    pub(super) fn new(policy: Eviction, limit_bytes: u64) -> Self {
        match policy {
            Eviction::Lru | Eviction::VolatileLru => {
                Self::Recency(vec![0; (limit_bytes / 64).clamp(1, CELL_COUNT_MAX) as usize].into())
            }
            // An index holds more keys than a table of the same size.
            Eviction::Lfu | Eviction::VolatileLfu => {
                Self::Frequency(Sketch::new(Some(limit_bytes.saturating_mul(2))))
            }
            _ => Self::None,
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        match self {
            Self::None => 0,
            Self::Recency(times) => size_of_val(&**times) as u64,
            Self::Frequency(sketch) => sketch.bytes(),
        }
    }

    #[inline]
    pub(super) fn record(&mut self, token: Token, now: WallTime) {
        match self {
            Self::None => {}
            Self::Recency(times) => {
                for cell in cells(token, times.len()) {
                    times[cell] = (now.as_millis() / 1_000 + 1).try_into().unwrap_or(u32::MAX);
                }
            }
            Self::Frequency(sketch) => sketch.record(token),
        }
    }

    /// Returns the value of a key to the policy. The lowest is evicted first.
    pub(super) fn rank(&self, token: Token, written_at: WallTime) -> u64 {
        match self {
            Self::None => 0,
            Self::Recency(times) => {
                let [one, other] = cells(token, times.len()).map(|cell| times[cell]);
                written_at.as_millis().max(u64::from(one.min(other)) * 1_000)
            }
            Self::Frequency(sketch) => sketch.frequency(token).into(),
        }
    }
}

fn cells(token: Token, count: usize) -> [usize; 2] {
    // The tokens of a shard share their leading bits.
    [0x9e37_79b9_7f4a_7c15, 0xc2b2_ae3d_27d4_eb4f]
        .map(|factor| (((token.0.wrapping_mul(factor) >> 32) * count as u64) >> 32) as usize)
}
