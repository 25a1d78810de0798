//! Detects the expired values that are overwritten before the store has collected them.
//!
//! A store that keeps tombstones reports an expiry only when it collects the value, which happens
//! some time later. A value is either collected or overwritten, so the store's reports and these
//! together cover each expiry once.

use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::{Mutation, Token, WallTime};

use crate::backend::{Lookup, Storage};

/// Receives the expired values that a write has replaced. It must not access the store.
pub trait ExpiryObserver {
    /// Returns false if no reports are needed at the moment, which saves a lookup for each write.
    fn is_active(&self) -> bool;

    /// Reports that the value of `key`, which had expired at `expired_at`, has been replaced.
    fn on_replaced(&self, token: Token, key: &[u8], expired_at: WallTime);
}

/// Returns the expiry of the stored value if it had expired when `mutation` was written. The time
/// of that write decides, because one that extends an expiry in time may reach a replica after it.
#[cold]
pub(super) fn replaced_expiry(
    store: &dyn Storage,
    token: Token,
    mutation: &Mutation<'_>,
) -> Option<WallTime> {
    let expires_at = match store.peek(token, mutation.key, WallTime::EPOCH) {
        Lookup::Found(record) => record.expires_at?,
        Lookup::OnDisk => store.expiry_on_disk(token, mutation.key)??,
        Lookup::Absent | Lookup::Unknown => return None,
    };
    let has_expired = expires_at <= mutation.version.timestamp.wall();
    (has_expired && !is_hidden(mutation.key)).then_some(expires_at)
}
