//! Atomic batches: after a crash, either all of their writes are present or none.

use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::backend::LentEdits;

impl Simulation {
    pub(super) fn write_batch(&mut self) {
        let mut keys: BTreeSet<_> = (0..self.rng.u32(2..12)).map(|_| self.random_key()).collect();
        if self.edits_values {
            // Most writes of a collection change the same few pages.
            keys.extend((4..self.key_count.min(20)).step_by(5).map(numbered_key));
        }
        // A large batch takes several commits, and an oversized segment.
        let is_large = self.rng.u32(..self.large_batch_period) == 0;
        let mut written = Vec::new();
        for key in keys {
            let len = self.rng.usize(..self.value_bytes_max);
            let mut value: Vec<u8> = std::iter::repeat_with(|| self.rng.u8(..)).take(len).collect();
            if self.edits_values && self.rng.u8(..4) > 0 {
                value = self.edited_value(&key);
            }
            if is_large {
                value = [&value[..], &vec![7; self.rng.usize(..200_000)]].concat();
            }
            let version = self.next_version();
            written.push((key, KeyState { version, value: Some(value), expires_at: None }));
        }
        let mutations = written.iter().map(|(key, written)| {
            let (value, version) = (written.value.as_deref(), written.version);
            (contract::token_of(key), Mutation::new(key, value, version))
        });
        let mutations: Vec<_> = mutations.collect();
        let edits: Vec<_> = mutations.iter().map(|(token, it)| self.edits_of(*token, it)).collect();
        let edits: Vec<_> = edits.iter().map(Option::as_ref).collect();
        self.coverage.writes += 1;
        let mut admitted = self.store.admit(&mutations, self.now);
        while let Err(Error::Busy(_)) = admitted
            && self.store.log.is_preparing_oversized()
        {
            self.tick();
            admitted = self.store.admit(&mutations, self.now);
        }
        match admitted {
            Ok(()) if self.rng.bool() && self.store.begin_batch() => {
                for (part, edits) in mutations.chunks(2).zip(edits.chunks(2)) {
                    self.store.apply_edited(part, edits, LentEdits::default(), self.now);
                    self.tick();
                }
                self.store.end_batch();
            }
            Ok(()) if self.edits_values => self.apply_with_lent(&mutations, &edits),
            Ok(()) => self.store.apply_all(&mutations, self.now),
            Err(error) => return self.on_rejected(error),
        }
        let position = self.store.appended();
        let (_, first) = &written[0];
        self.batches.push((first.version, written.iter().map(|(key, _)| key.clone()).collect()));
        for (key, written) in written {
            self.model.entry(key).or_default().pending.push((position, written));
        }
        self.coverage.batches += 1;
    }

    /// Checks that each batch is present completely or not at all, ignoring keys deleted since.
    pub(super) fn check_batches(&mut self, found: &BTreeMap<Vec<u8>, Version>) {
        for (first, keys) in std::mem::take(&mut self.batches) {
            let versions: Vec<_> = keys.iter().filter_map(|key| found.get(key)).collect();
            let present_count = versions.iter().filter(|version| ***version >= first).count();
            assert!(
                present_count == 0 || present_count == versions.len(),
                "{present_count} of {versions:?} from {first}"
            );
        }
    }
}
