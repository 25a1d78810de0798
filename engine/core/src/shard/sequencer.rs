//! Numbers the transactions that write to several logs of a standalone node, and tracks which of
//! them are durable. See [`RecoveryPoint`](gridkv_storage::backend::RecoveryPoint).
//!
//! This is the only state that the cores share for transactions. Work on one shard never uses it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use smallvec::SmallVec;

/// The indexes of shards.
pub(crate) type ShardIds = SmallVec<[u16; 4]>;

/// The decision to commit a transaction.
pub(crate) struct Decision {
    pub(crate) serial: u64,
    /// The core that has made the decision, and sends the writes to the others.
    pub(crate) core: usize,
    /// Its shards, each with the serial of the transaction that precedes it there.
    pub(super) shards: SmallVec<[(u16, u64); 4]>,
}

/// How far the transactions of a node have got, by their serials.
#[derive(Clone, Copy, Default)]
pub(crate) struct Watermarks {
    /// All up to this one are durable in all their shards.
    pub(super) horizon: u64,
    /// Those up to this one are waited for, so their shards sync regardless of the durability.
    pub(super) awaited: u64,
    /// True once a shard has had no space for a horizon before a flush.
    pub(super) is_horizon_missing: bool,
    /// The first that one of its shards has failed to log.
    condemned: Option<u64>,
    /// The first that one of its shards cannot write until the disk has space.
    blocked: Option<u64>,
}

impl Watermarks {
    /// Returns true if this transaction cannot become durable until the disk has space.
    pub(super) fn is_blocked(self, serial: u64) -> bool {
        self.blocked.is_some_and(|first| serial >= first)
    }

    /// Returns true if the next start may roll back this transaction, which never becomes durable.
    pub(super) fn is_condemned(self, serial: u64) -> bool {
        self.condemned.is_some_and(|first| serial >= first)
    }
}

#[derive(Default)]
struct State {
    marks: Watermarks,
    /// The transactions after the horizon, each with those of its shards that have not synced.
    outstanding: VecDeque<(Arc<Decision>, ShardIds)>,
    last_serials: BTreeMap<u16, u64>,
    /// The first unwritten transaction of each shard whose log is blocked.
    blocked: BTreeMap<u16, u64>,
}

impl State {
    fn wake_all(&self, woken: &mut BTreeSet<u16>) {
        woken.extend(self.outstanding.iter().flat_map(|it| &it.0.shards).map(|it| it.0));
    }
}

/// The order of a node's transactions over several shards. All its cores must share one.
///
/// Methods that affect other shards add them to `woken`. Their cores must be notified.
#[derive(Default)]
pub struct Sequencer(Mutex<State>);

impl std::fmt::Debug for Sequencer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sequencer").finish_non_exhaustive()
    }
}

impl Sequencer {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Continues after the serials of an earlier run.
    pub(super) fn resume_after(&self, serial: u64) {
        let marks = &mut self.state().marks;
        marks.horizon = marks.horizon.max(serial);
    }

    pub(super) fn on_horizon_missing(&self) {
        self.state().marks.is_horizon_missing = true;
    }

    /// Returns true if the next start may roll back this transaction.
    pub(crate) fn is_condemned(&self, serial: u64) -> bool {
        self.marks().is_condemned(serial)
    }

    pub(super) fn marks(&self) -> Watermarks {
        self.state().marks
    }

    /// Numbers a transaction that holds all its locks, and its space in all `shards`.
    pub(crate) fn decide(&self, core: usize, shards: &[u16]) -> Arc<Decision> {
        let state = &mut *self.state();
        let serial = state.marks.horizon + state.outstanding.len() as u64 + 1;
        let follow = |it: &u16| (*it, state.last_serials.insert(*it, serial).unwrap_or(0));
        let decision =
            Arc::new(Decision { serial, core, shards: shards.iter().map(follow).collect() });
        state.outstanding.push_back((Arc::clone(&decision), shards.into()));
        decision
    }

    /// Records that these transactions are durable in `shard`.
    pub(super) fn on_synced(
        &self,
        shard: u16,
        serials: impl Iterator<Item = u64>,
        woken: &mut BTreeSet<u16>,
    ) {
        let State { marks, outstanding, .. } = &mut *self.state();
        for index in serials.filter_map(|it| it.checked_sub(marks.horizon + 1)) {
            outstanding[index as usize].1.retain(|it| *it != shard);
        }
        let count = outstanding.iter().take_while(|it| it.1.is_empty()).count();
        for (decision, _) in outstanding.drain(..count) {
            marks.horizon = decision.serial;
            woken.extend(decision.shards.iter().map(|it| it.0));
        }
    }

    /// Has all transactions up to `serial` synced.
    pub(super) fn await_through(&self, serial: u64, woken: &mut BTreeSet<u16>) {
        let State { marks, outstanding, .. } = &mut *self.state();
        let new = outstanding.iter().map(|it| &it.0).filter(|it| it.serial > marks.awaited);
        woken.extend(
            new.take_while(|it| it.serial <= serial).flat_map(|it| &it.shards).map(|it| it.0),
        );
        marks.awaited = marks.awaited.max(serial);
    }

    /// Records that a shard will never log this transaction.
    pub(crate) fn condemn(&self, serial: u64, woken: &mut BTreeSet<u16>) {
        let state = &mut *self.state();
        if serial > state.marks.horizon && !state.marks.is_condemned(serial) {
            gridkv_cluster::probe!(true, "a transaction is condemned");
            state.marks.condemned = Some(serial);
            state.wake_all(woken);
        }
    }

    /// Returns the first transaction for which `is_lost` is true in a shard that has not synced it.
    pub(crate) fn find_unsynced(&self, is_lost: impl Fn(&Decision, u16) -> bool) -> Option<u64> {
        let state = self.state();
        let found = state
            .outstanding
            .iter()
            .find(|(decision, shards)| shards.iter().any(|shard| is_lost(decision, *shard)));
        found.map(|(decision, _)| decision.serial)
    }

    /// Records the first transaction that `shard` cannot write until the disk has space, if any.
    pub(super) fn set_blocked(&self, shard: u16, serial: Option<u64>, woken: &mut BTreeSet<u16>) {
        gridkv_cluster::probe!(serial.is_some(), "a transaction waits for disk space");
        let state = &mut *self.state();
        state.blocked.remove(&shard);
        state.blocked.extend(serial.map(|serial| (shard, serial)));
        state.marks.blocked = state.blocked.values().copied().min();
        state.wake_all(woken);
    }
}
