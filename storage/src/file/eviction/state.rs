//! The eviction policy of a store, and its victims in flight.

use std::collections::BTreeMap;

use gridkv_cluster::{Instant, Token, Version, WallTime};

use super::history::History;
use crate::backend::{Eviction, Ticket};
use crate::file::index::{KeyId, RecordMeta};
use crate::memory::UrgentSweep;

/// The state of a store's eviction.
#[derive(Default)]
pub(in crate::file) struct Evictor {
    /// The policy and the memory limit in bytes, if the store evicts.
    pub(super) setting: Option<(Eviction, u64)>,
    pub(super) history: History,
    /// The limit for which the history was sized.
    history_limit_bytes: u64,
    pub(in crate::file) urgent_sweep: UrgentSweep,
    /// The victims whose keys are being read.
    pub(super) chosen: BTreeMap<KeyId, Victim>,
    pub(super) ready: Vec<(KeyId, Victim)>,
    /// The key that was last proposed.
    pub(super) proposed: Vec<u8>,
    pub(super) resume_at: Instant,
    /// The writes that wait for memory, and the most bytes that one of them needs.
    pub(super) waiters: Vec<Ticket>,
    pub(super) needed_bytes: u64,
    /// True if the last victims could not be read or deleted, so that no write should wait.
    pub(super) has_failed: bool,
}

pub(super) struct Victim {
    pub(super) token: Token,
    pub(super) version: Version,
    pub(super) rank: u64,
    pub(super) key: Vec<u8>,
}

impl Evictor {
    /// The history is kept, unless it is for another policy or too small for `index_bytes`.
    pub(in crate::file) fn configure(
        &mut self,
        limit_bytes: Option<u64>,
        policy: Eviction,
        index_bytes: u64,
    ) {
        let old_policy = self.setting.map(|(policy, _)| policy);
        if old_policy != Some(policy) {
            // They may not be candidates of the new policy.
            self.ready.clear();
        }
        self.setting = limit_bytes.filter(|_| policy != Eviction::Refuse).map(|it| (policy, it));
        let Some((_, bytes)) = self.setting else {
            self.history = History::None;
            return;
        };
        let is_outgrown = index_bytes.min(bytes / 2) > self.history_limit_bytes;
        if old_policy != Some(policy) || is_outgrown {
            self.history = History::new(policy, bytes);
            self.history_limit_bytes = bytes;
        }
    }

    /// Returns true if the policy evicts only keys with an expiry.
    pub(super) fn is_volatile(&self) -> bool {
        self.setting.is_some_and(|(policy, _)| policy.is_volatile())
    }

    /// Returns the setting if the history is much too large for it.
    pub(super) fn lowered_setting(&self) -> Option<(Eviction, u64)> {
        self.setting.filter(|(_, bytes)| *bytes < self.history_limit_bytes / 2)
    }

    /// Replaces such a history. Until the store is within the lower limit, it is needed to rank the keys.
    pub(super) fn shrink_history(&mut self) {
        if let Some((policy, bytes)) = self.lowered_setting() {
            (self.history, self.history_limit_bytes) = (History::new(policy, bytes), bytes);
        }
    }

    #[inline]
    pub(in crate::file) fn record_access(&mut self, token: Token, now: WallTime) {
        self.history.record(token, now);
    }

    /// Returns the size of the history. One that is about to shrink counts with the most that it will take.
    pub(in crate::file) fn memory_bytes(&self) -> u64 {
        self.history.bytes().min(self.lowered_setting().map_or(u64::MAX, |(_, bytes)| bytes / 8))
    }

    /// Returns the value of a record to the policy, or `None` if it must not be evicted.
    pub(super) fn rank(&self, token: Token, meta: &RecordMeta) -> Option<u64> {
        let (policy, _) = self.setting.filter(|_| !meta.is_tombstone && !meta.is_hidden)?;
        match (policy, meta.expires_at) {
            (Eviction::VolatileTtl, Some(at)) => Some(at.as_millis()),
            (_, None) if policy.is_volatile() => None,
            _ => Some(self.history.rank(token, meta.version.timestamp.wall())),
        }
    }
}
