//! State that a shard derives from its records: the sorted set of keys, and notifications for the
//! removal listener and for client-side caches.
//!
//! Every change of a record passes through `Views::on_event` before its effect is visible.
//!
//! # Invariants
//!
//! - The key sets contain all keys that they cover, and possibly some that no longer exist, because
//!   a flush reports no keys. Their users check with the store, and an incremental sweep removes
//!   the stale keys.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::rc::Rc;

use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::{Token, WallTime};
use gridkv_storage::{KeyRange, RemovalCause, Stats, StoreEvent};

use crate::pubsub::changed::ChangedKeys;

/// The number of keys per set that one step of the sweep checks.
const SWEEP_BATCH: usize = 128;

/// Receives the keys that have expired or were evicted.
pub type RemovalListener = Box<dyn Fn(&[u8], RemovalCause)>;

/// Selects the views that a shard maintains.
#[derive(Default)]
pub struct ViewOptions {
    /// True to keep the keys sorted, for a store that does not.
    pub is_ordered: bool,
    /// Called from within the store, so it must not panic.
    pub listener: Option<RemovalListener>,
}

#[derive(Default)]
pub(crate) struct Views {
    pub(crate) sorted_keys: Option<BTreeSet<Box<[u8]>>>,
    /// The keys with an expiry, to name the removals of a store that reports only tokens.
    pub(crate) expiring: Option<BTreeMap<Token, Box<[u8]>>>,
    pub(crate) listener: Option<RemovalListener>,
    pub(crate) changed_keys: Option<Rc<ChangedKeys>>,
    /// The positions at which the sweeps resume.
    sweep_key: Vec<u8>,
    sweep_token: Option<Token>,
}

impl Views {
    pub(crate) fn on_event(&mut self, event: StoreEvent<'_>) {
        self.changed_keys.iter().for_each(|changed| changed.on_event(&event));
        match event {
            StoreEvent::Applied(token, mutation) => match mutation.value {
                _ if is_hidden(mutation.key) => {}
                Some(_) => self.insert(token, mutation.key, mutation.expires_at),
                None => self.remove(token, mutation.key),
            },
            StoreEvent::Removed { token, key, cause } => {
                let expiring_key = self.expiring.as_mut().and_then(|keys| keys.remove(&token));
                let Some(key) = key.or(expiring_key.as_deref()) else { return };
                if let (Some(changed), Some(_)) = (&self.changed_keys, &expiring_key) {
                    changed.on_event(&StoreEvent::Removed { token, key: Some(key), cause });
                }
                self.remove(token, key);
                self.listener.iter().for_each(|listener| listener(key, cause));
            }
            StoreEvent::Cleared => {}
        }
    }

    pub(crate) const fn tracks_keys(&self) -> bool {
        self.sorted_keys.is_some() || self.expiring.is_some()
    }

    #[inline]
    pub(crate) fn insert(&mut self, token: Token, key: &[u8], expires_at: Option<WallTime>) {
        if let Some(sorted) = self.sorted_keys.as_mut().filter(|sorted| !sorted.contains(key)) {
            sorted.insert(key.into());
        }
        match (&mut self.expiring, expires_at) {
            (Some(keys), Some(_)) => drop(keys.insert(token, key.into())),
            (Some(keys), None) => drop(keys.remove(&token)),
            (None, _) => {}
        }
    }

    fn remove(&mut self, token: Token, key: &[u8]) {
        if let Some(sorted) = &mut self.sorted_keys {
            sorted.remove(key);
        }
        if let Some(keys) = &mut self.expiring {
            keys.remove(&token);
        }
    }

    /// Visits up to `budget` keys of a range in order, and removes those for which `should_keep`
    /// returns false. Returns the next key.
    pub(crate) fn scan(
        &mut self,
        range: &KeyRange,
        budget: usize,
        mut should_keep: impl FnMut(&[u8]) -> bool,
    ) -> Option<Vec<u8>> {
        let sorted = self.sorted_keys.as_mut()?;
        let from = (Bound::Included(&range.first[..]), Bound::Unbounded);
        let mut keys = sorted.range::<[u8], _>(from).take_while(|key| range.contains(key));
        let stale: Vec<_> =
            keys.by_ref().take(budget.max(1)).filter(|key| !should_keep(key)).cloned().collect();
        let next = keys.next().map(|key| key.to_vec());
        for key in stale {
            sorted.remove(&key);
        }
        next
    }

    /// Removes some keys that are no longer in the store, while more than a ninth of a set is
    /// stale.
    pub(crate) fn sweep(&mut self, stats: &Stats, is_stored: impl Fn(&[u8]) -> bool) {
        let is_stale = |len: usize, count: u64| len as u64 > count + count / 8;
        if self.sorted_keys.as_ref().is_some_and(|sorted| is_stale(sorted.len(), stats.key_count)) {
            let rest = KeyRange { first: std::mem::take(&mut self.sweep_key), end: None };
            self.sweep_key = self.scan(&rest, SWEEP_BATCH, &is_stored).unwrap_or_default();
        }
        if let Some(keys) = &mut self.expiring
            && is_stale(keys.len(), stats.expiring_key_count)
        {
            let first = self.sweep_token.unwrap_or(Token::MIN);
            self.sweep_token = keys.range(first..).nth(SWEEP_BATCH).map(|(token, _)| *token);
            let last = self.sweep_token.unwrap_or(Token::MAX);
            keys.extract_if(first..=last, |_, key| !is_stored(key)).for_each(drop);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sweep_frees_flushed_keys_in_steps() {
        let mut views = Views {
            sorted_keys: Some(BTreeSet::new()),
            expiring: Some(BTreeMap::new()),
            ..Views::default()
        };
        (0..1_000).for_each(|it| views.insert(Token(it), &it.to_be_bytes(), Some(WallTime::MAX)));
        let mut sweep = || {
            views.sweep(&Stats::default(), |key| key[6] == 1);
            [views.sorted_keys.as_ref().unwrap().len(), views.expiring.as_ref().unwrap().len()]
        };
        assert_eq!(sweep(), [872, 871]);
        assert_eq!((0..8).map(|_| sweep()).min(), Some([256; 2]));
    }
}
