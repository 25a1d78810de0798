//! Slots that migrate away from a store and later return, possibly with older records.

use super::*;

impl Simulation {
    /// Purges a random token range, then rewrites some of its keys with older versions.
    pub(super) fn purge(&mut self) {
        let (one, other) = (self.random_key(), self.random_key());
        let (one, other) = (contract::token_of(&one), contract::token_of(&other));
        let (first, last) = (one.min(other), one.max(other));
        let budget = self.rng.usize(1..20);
        let mut from = Some(first);
        while let Some(at) = from {
            from = self.store.purge_range(at, last, budget);
            if from == Some(at) {
                // The WAL is out of space, so only part of the range was purged.
                break;
            }
        }
        let end = from.map_or(last, |next| Token(next.0.saturating_sub(1)));
        if end < first {
            return;
        }
        // A purge may remove part of a batch.
        self.batches.clear();
        let position = self.store.appended();
        let floor = self.store.floor();
        let mut rewritten = Vec::new();
        for (key, history) in &mut self.model {
            if !(first..=end).contains(&contract::token_of(key)) {
                continue;
            }
            let previous = history.possible().pop().flatten();
            let version = previous.as_ref().map_or(Version::ZERO, |previous| previous.version);
            history.pending.push((position, KeyState { version, value: None, expires_at: None }));
            self.coverage.purged += 1;
            let is_above_floor = |it: &KeyState| it.version.timestamp.0 > floor.timestamp.0 + 1;
            rewritten
                .extend(previous.filter(is_above_floor).map(|previous| (key.clone(), previous)));
        }
        for (key, previous) in rewritten {
            if self.rng.bool() {
                let mut version = previous.version;
                version.timestamp.0 -= 1;
                version.node.0 += 1;
                let value = Some(b"back".to_vec());
                self.apply(key, KeyState { version, value, expires_at: None });
            }
        }
    }
}
