//! Keeps the logged heads with deltas recoverable. See rule D2 of [`gridkv_cluster::leader`]. When a head is
//! applied, the store logs the same deltas.
//!
//! # Invariants
//!
//! - For each delta in a logged head, the store has either its base or its result. A tombstone is
//!   purged only long after its head has been settled and logged without records (G1).

use std::collections::BTreeMap;
use std::collections::hash_map::Entry;
use std::ops::RangeInclusive;

use gridkv_cluster::leader::{Changes, StoredHead};
use gridkv_cluster::model::archive::Packed as _;
use gridkv_cluster::{Mutation, Token, Version, probe};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use crate::backend::{Error, HeadKey, Storage};

/// The token and the version of each delta in a head, in their order.
type Deltas = SmallVec<[(Token, Version); 4]>;

/// A delta in a logged head.
struct Logged {
    head: HeadKey,
    version: Version,
    key_len: usize,
    /// The key and the delta.
    bytes: DeltaBytes,
}

/// Holds most deltas without an allocation.
pub(super) type DeltaBytes = SmallVec<[u8; 128]>;

/// The heads of one store that have deltas in its write-ahead log.
#[derive(Default)]
pub(super) struct DeltaHeads {
    heads: BTreeMap<HeadKey, (Vec<u8>, Deltas)>,
    /// A slot's own head and a shared one may have the same key.
    by_token: FxHashMap<Token, SmallVec<[Logged; 1]>>,
}

impl DeltaHeads {
    /// Records that `head` has replaced any earlier one with this key in the log. The values of its
    /// `changes` are deltas.
    #[inline]
    pub(super) fn on_logged<'c>(
        &mut self,
        key: HeadKey,
        head: &[u8],
        changes: impl IntoIterator<Item = (Token, Mutation<'c>)>,
    ) {
        let (mut bytes, replaced) = self.heads.remove(&key).unwrap_or_default();
        for (token, _) in replaced {
            if let Entry::Occupied(mut users) = self.by_token.entry(token) {
                users.get_mut().retain(|it| it.head != key);
                if users.get().is_empty() {
                    users.remove();
                }
            }
        }
        let mut deltas = Deltas::new();
        for (token, change @ Mutation { version, .. }) in changes {
            let mut bytes = DeltaBytes::from_slice(change.key);
            bytes.extend_from_slice(change.value.unwrap_or_default());
            let logged = Logged { head: key, version, key_len: change.key.len(), bytes };
            self.by_token.entry(token).or_default().push(logged);
            deltas.push((token, version));
        }
        if !deltas.is_empty() {
            head.clone_into(&mut bytes);
            self.heads.insert(key, (bytes, deltas));
        }
    }

    /// See [`ReplicaStore::recover_head`](super::ReplicaStore::recover_head).
    pub(super) fn recover(
        &mut self,
        store: &mut dyn Storage,
        key: HeadKey,
        head: &[u8],
        token_of: impl Fn(&[u8]) -> Option<Token>,
    ) -> Option<Vec<u8>> {
        let whole = expand(store, head.to_vec(), |change| token_of(change.key))?;
        // A head of release 0.3.0 has no deltas.
        let changes = StoredHead::read(head)
            .map(|it| Changes { records: it.state.batch.records, are_deltas: it.are_deltas });
        let deltas = changes.into_iter().flat_map(Changes::deltas);
        self.on_logged(key, head, deltas.filter_map(|it| Some((token_of(it.key)?, it))));
        probe!(self.heads.contains_key(&key), "a head with deltas is recovered");
        Some(whole)
    }

    /// Returns the delta of a record of a logged head, if it was logged as one.
    #[inline]
    pub(super) fn delta_of(&self, token: Token, record: &Mutation<'_>) -> Option<DeltaBytes> {
        let mut logged =
            self.by_token.get(&token)?.iter().filter(|it| it.version == record.version);
        let (_, delta) = logged.find_map(|it| {
            Some(it.bytes.split_at(it.key_len)).filter(|(key, _)| *key == record.key)
        })?;
        Some(DeltaBytes::from_slice(delta))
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
            && let Some(&Logged { head: key, .. }) = users.iter().find(|it| it.version != version)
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
        self.on_logged(key, &[], []);
        Ok(())
    }
}

/// Returns a logged head with whole records, given the token of each delta. Blocks if a base has left
/// the cache since the head was logged.
fn expand(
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
