//! Eviction policies for a store that has reached its memory limit.

#[cfg(doc)]
use super::Error;

/// The policy for a write that would exceed `memory_bytes_max`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Eviction {
    /// Rejects the write with [`Error::OutOfMemory`].
    Refuse,
    /// Evicts the least frequently used records. The most recent writes are retained regardless of
    /// their frequency.
    Lfu,
    /// Evicts the least recently used records, at a resolution of one second.
    Lru,
    /// Evicts random records.
    Random,
    /// Like [`Eviction::Lfu`], but evicts only records with an expiry. If none exist, the write is
    /// rejected.
    VolatileLfu,
    /// Like [`Eviction::Lru`], but evicts only records with an expiry.
    VolatileLru,
    /// Like [`Eviction::Random`], but evicts only records with an expiry.
    VolatileRandom,
    /// Evicts the records with the earliest expiry.
    VolatileTtl,
}

impl Eviction {
    /// Returns true if the policy evicts only records with an expiry.
    pub(crate) const fn is_volatile(self) -> bool {
        !matches!(self, Self::Refuse | Self::Lfu | Self::Lru | Self::Random)
    }

    /// All policies with their Redis names, in declaration order, which [`Self::name`] relies on.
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

    /// Returns the Redis name of the policy.
    #[must_use]
    pub const fn name(self) -> &'static str {
        Self::NAMED[self as usize].0
    }
}
