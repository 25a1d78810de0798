//! Change notifications for components that maintain state derived from a store's records.

use std::rc::Rc;

use gridkv_cluster::{Mutation, Token, Version, WallTime};

/// Callback invoked synchronously for each change, before the call that caused the change returns.
/// It must not access the store.
pub type Observer = Rc<dyn Fn(StoreEvent<'_>)>;

/// A change to a store's records. The store itself emits only [`StoreEvent::Removed`]; the other
/// events originate from its caller.
#[derive(Clone, Copy, Debug)]
pub enum StoreEvent<'a> {
    /// A mutation was applied.
    Applied(Token, &'a Mutation<'a>),
    /// The store removed a value on its own initiative.
    Removed {
        /// Token of the key.
        token: Token,
        /// The key; `None` with [`Reporting::Tokens`].
        key: Option<&'a [u8]>,
        /// The version of its record.
        version: Version,
        /// The expiry of its record.
        expires_at: Option<WallTime>,
        /// Bytes of the key and the value. May lag behind changes that are not yet logged in full.
        payload_bytes: u64,
        /// Reason for the removal.
        cause: RemovalCause,
    },
    /// An unspecified number of records were removed.
    Cleared,
}

/// The reason why a store removed a value on its own initiative.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RemovalCause {
    /// The value expired.
    Expired,
    /// The value was evicted to free memory.
    Evicted,
}

/// The level of detail at which a store reports expirations and evictions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reporting {
    /// No reports.
    Nothing,
    /// Only the tokens of expired values, because the keys are on disk. Such a store does not
    /// evict.
    Tokens,
    /// Tokens and keys.
    Keys,
}
