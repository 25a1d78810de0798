//! Small changes, which the store logs as deltas.

use gridkv_cluster::Token;
use gridkv_cluster::model::edits::Edits;
use gridkv_cluster::model::mutation::payload_bytes;

use super::*;
use crate::backend::{LentEdit, LentEdits};

impl Simulation {
    /// Returns the latest value of a key with a few bytes replaced, or a new one.
    pub(super) fn edited_value(&mut self, key: &[u8]) -> Vec<u8> {
        let latest = self.model.get(key).and_then(|it| it.possible().pop()??.value);
        let latest = latest.filter(|it| it.len() > 300);
        let len = if self.rng.u8(..20) == 0 { 20_000 } else { 1_000 };
        let mut value = latest.unwrap_or_else(|| (0..len).map(|_| self.rng.u8(..)).collect());
        let (start, len) = (self.rng.usize(..value.len() - 20), self.rng.usize(..20));
        let removed = if self.rng.bool() { len } else { self.rng.usize(..20) };
        value.splice(start..start + removed, (0..len).map(|_| self.rng.u8(..)));
        value
    }

    /// Describes how a write differs from the stored value, if that is in memory.
    pub(super) fn edits_of(&self, token: Token, write: &Mutation<'_>) -> Option<Edits> {
        let old = self.store.peek(token, write.key, self.now).record().ok()??;
        let mut edits = Edits::default();
        edits.set_opaque(old.value, write.value?);
        (self.edits_values && edits.has_base()).then_some(edits)
    }

    /// Applies an admitted batch. Its first write is that of a lent record, if the store allows it.
    pub(super) fn apply_with_lent(
        &mut self,
        batch: &[(Token, Mutation<'_>)],
        edits: &[Option<&Edits>],
    ) {
        let (token, Mutation { key, value, version, .. }) = batch[0];
        let bytes = batch.iter().map(|(_, it)| payload_bytes(it)).sum();
        let may_lend = batch.len() > 1
            && self.store.lend(token, key).is_some()
            && self.store.has_room_for_lent(batch.len(), bytes);
        let Some((first, value)) = edits[0].zip(value).filter(|_| may_lend) else {
            return self.store.apply_edited(batch, edits, LentEdits::default(), self.now);
        };
        self.coverage.lent_edits += 1;
        let records = &[LentEdit { token, edits: first, len: value.len() }];
        self.store.apply_edited(&batch[1..], &edits[1..], LentEdits { version, records }, self.now);
    }

    fn random_expiry(&mut self) -> Option<WallTime> {
        (self.rng.u8(..6) == 0).then(|| self.now + Duration::from_millis(self.rng.u64(1..300)))
    }

    pub(super) fn edit(&mut self) {
        let key = self.random_key();
        for _ in 0..self.rng.u8(1..4) {
            let (value, expires_at) = (Some(self.edited_value(&key)), self.random_expiry());
            let version = self.next_version();
            self.apply(key.clone(), KeyState { version, value, expires_at });
        }
    }

    pub(super) fn patch(&mut self) {
        let (key, version, expires_at) =
            (self.random_key(), self.next_version(), self.random_expiry());
        let token = contract::token_of(&key);
        let Lookup::Found(old) = self.store.peek(token, &key, self.now) else { return };
        let (mut value, at) = (old.value.to_vec(), self.rng.usize(..old.value.len() + 50));
        let (changed, byte) = (at..at + 3, self.rng.u8(..));
        let apply = &|value: &mut [u8]| value[changed.clone()].fill(byte);
        value.resize(value.len().max(changed.end), 0);
        apply(&mut value);
        let (value_len, changed) = (value.len(), std::slice::from_ref(&changed));
        let patch = Patch { version, value_len, expires_at, changed, apply };
        if self.store.patch(token, &key, patch, self.now).is_some() {
            let written = KeyState { version, value: Some(value), expires_at };
            self.model.entry(key).or_default().pending.push((self.store.appended(), written));
        }
    }
}
