//! The policies of a store at its memory limit.

#[cfg(doc)]
use super::Error;

/// The reaction to a write that does not fit into `memory_bytes_max`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Eviction {
    /// The write is refused with [`Error::OutOfMemory`].
    Refuse,
    /// Seldom used records make room. The latest writes stay, however seldom they were used.
    Lfu,
    /// The records that were not used for longest make room, to the second.
    Lru,
    /// Random records make room.
    Random,
    /// As [`Eviction::Lfu`], among records with an expiry. Without any, the write is refused.
    VolatileLfu,
    /// As [`Eviction::Lru`], among records with an expiry.
    VolatileLru,
    /// As [`Eviction::Random`], among records with an expiry.
    VolatileRandom,
    /// The records that would expire first make room.
    VolatileTtl,
}

impl Eviction {
    /// All policies, with their names in Redis.
    pub const NAMED: [(&str, Self); 8] = [
        ("noeviction", Self::Refuse),
        ("allkeys-lfu", Self::Lfu),
        ("allkeys-lru", Self::Lru),
        ("allkeys-random", Self::Random),
        ("volatile-lfu", Self::VolatileLfu),
        ("volatile-lru", Self::VolatileLru),
        ("volatile-random", Self::VolatileRandom),
        ("volatile-ttl", Self::VolatileTtl),
    ];

    /// The name of the policy in Redis.
    #[must_use]
    pub const fn name(self) -> &'static str {
        Self::NAMED[self as usize].0
    }
}
