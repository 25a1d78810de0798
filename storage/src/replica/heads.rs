//! Keeps the logged heads with deltas recoverable. See rule D2 of [`gridkv_cluster::leader`].
//!
//! # Invariants
//!
//! - For each delta in a logged head, the store has either its base or its result. A tombstone is
//!   purged only long after its head has been settled and logged without records (G1).

use std::collections::BTreeMap;
use std::collections::hash_map::Entry;
use std::ops::RangeInclusive;

use gridkv_cluster::leader::StoredHead;
use gridkv_cluster::{Mutation, Token, Version, probe};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use crate::backend::{Error, HeadKey, Storage};

/// The token and the version of each delta in a head, in their order.
pub(super) type Deltas = SmallVec<[(Token, Version); 4]>;

/// The heads of one store that have deltas in its write-ahead log.
#[derive(Default)]
pub(super) struct DeltaHeads {
    heads: BTreeMap<HeadKey, (Vec<u8>, Deltas)>,
    /// A slot's own head and a shared one may have the same key.
    by_token: FxHashMap<Token, SmallVec<[(HeadKey, Version); 1]>>,
}

impl DeltaHeads {
    /// Records that `head` has replaced any earlier one with this key in the log.
    #[inline]
    pub(super) fn on_logged(&mut self, key: HeadKey, head: &[u8], deltas: Deltas) {
        let (mut bytes, replaced) = self.heads.remove(&key).unwrap_or_default();
        for (token, _) in replaced {
            if let Entry::Occupied(mut users) = self.by_token.entry(token) {
                users.get_mut().retain(|it| it.0 != key);
                if users.get().is_empty() {
                    users.remove();
                }
            }
        }
        for (token, version) in &deltas {
            self.by_token.entry(*token).or_default().push((key, *version));
        }
        if !deltas.is_empty() {
            head.clone_into(&mut bytes);
            self.heads.insert(key, (bytes, deltas));
        }
    }

    /// Logs the heads in full that a write with this version would leave without a base.
    #[inline]
    pub(super) fn before_write(
        &mut self,
        store: &mut dyn Storage,
        token: Token,
        version: Version,
    ) -> Result<(), Error> {
        while let Some(users) = self.by_token.get(&token)
            && let Some(&(key, _)) = users.iter().find(|it| it.1 != version)
        {
            self.log_whole(store, key)?;
        }
        Ok(())
    }

    /// Logs the heads in full that have a delta for one of these tokens.
    pub(super) fn before_removal(
        &mut self,
        store: &mut dyn Storage,
        tokens: RangeInclusive<Token>,
    ) -> Result<(), Error> {
        let heads =
            self.heads.iter().filter(|(_, it)| it.1.iter().any(|it| tokens.contains(&it.0)));
        let keys: Vec<_> = heads.map(|it| *it.0).collect();
        keys.into_iter().try_for_each(|key| self.log_whole(store, key))
    }

    #[cold]
    fn log_whole(&mut self, store: &mut dyn Storage, key: HeadKey) -> Result<(), Error> {
        probe!(true, "a write replaces the base of a logged delta");
        let (head, deltas) = &self.heads[&key];
        let mut tokens = deltas.iter().map(|it| it.0);
        // If a base is damaged, the head cannot be recovered until its slot writes it again.
        if let Some(whole) = expand(store, head.clone(), |_| tokens.next()) {
            store.put_head(key, Some(&whole))?;
        }
        self.on_logged(key, &[], Deltas::new());
        Ok(())
    }
}

/// Returns a logged head with whole records, given the token of each delta. Blocks if a base has left
/// the cache since the head was logged.
pub(super) fn expand(
    store: &mut dyn Storage,
    head: Vec<u8>,
    mut token_of: impl FnMut(&Mutation<'_>) -> Option<Token>,
) -> Option<Vec<u8>> {
    StoredHead::expand(head, |change, out| {
        let Some(token) = token_of(&change) else { return false };
        let is_on_disk = store.accepted(token, change.key).record(change.key).is_err();
        let pinned = is_on_disk.then(|| store.load_blocking(token, change.key).ok()).flatten();
        let stored = store.accepted(token, change.key).record(change.key);
        let is_recovered = stored.is_ok_and(|it| StoredHead::recover_record(&change, it, out));
        pinned.into_iter().for_each(|ticket| store.release(ticket));
        is_recovered
    })
}
