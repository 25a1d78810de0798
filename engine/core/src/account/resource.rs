//! The order in which a request acquires the resources of a node.

/// Something that a request can hold while other requests wait for it.
///
/// A request waits only for a resource that is listed after all those that it holds, so waits form no
/// cycle (Havender, "Avoiding deadlock in multitasking systems", 1968). It may take any resource that
/// is free. Where it would have to wait out of order, it does this instead:
///
/// | it holds | and needs | so it |
/// |---|---|---|
/// | a lock, or anything later | a lock that is not on a later core | releases all, and starts over |
/// | the overdraft of memory | a permit | runs without one |
/// | log space | log space that is not in a later shard | releases all, and reserves it in order |
///
/// A write may also wait for record memory that other shards [owe](gridkv_storage::budget) to its own.
/// Their eviction needs none of these resources, and that wait ends if they make no progress.
///
/// An exclusive transaction stops the writes of requests that may hold any of these except log space.
/// It does so only once it has all its locks, and it needs neither a task slot, a permit nor memory.
/// A node runs one such transaction at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Resource {
    /// The lock of a key, or the first place in the queue of a key or slot. Ordered by core.
    Lock,
    /// The right to start a task on a shard.
    TaskSlot,
    /// The right to run for longer than a time slice.
    Permit,
    /// The overdraft of the [working memory](super::working_memory), or a place in its queue.
    Memory,
    /// A reservation in a write-ahead log. Ordered by shard.
    LogSpace,
}

impl Resource {
    /// Panics unless a request that holds this resource may wait for `wanted`.
    pub(crate) fn assert_precedes(self, wanted: Self) {
        assert!(self < wanted, "a request that holds {self:?} must not wait for {wanted:?}");
    }
}
