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
    /// Its shards, each with the serial of the transaction that precedes it there.
    pub(super) shards: SmallVec<[(u16, u64); 4]>,
}

/// How far the transactions of a node have got, by their serials.
#[derive(Clone, Copy, Default)]
pub(crate) struct Watermarks {
    /// All up to this one are durable in all their shards, or abandoned.
    pub(super) horizon: u64,
    /// Those up to this one may never be complete. A shard that has one logs a horizon instead.
    pub(super) abandoned: u64,
    /// Those up to this one are waited for, so their shards sync regardless of the durability.
    pub(super) awaited: u64,
    /// True once a shard has had no space for a horizon before a flush.
    pub(super) is_horizon_missing: bool,
    /// The first that one of its shards has failed to log.
    condemned: Option<u64>,
}

impl Watermarks {
    /// Returns true if the next start may roll back this transaction, which never becomes durable.
    pub(super) fn is_condemned(self, serial: u64) -> bool {
        self.condemned.is_some_and(|first| serial >= first)
    }
}

#[derive(Default)]
struct State {
    marks: Watermarks,
    /// The transactions after the horizon, each with the number of its shards that have not synced.
    outstanding: VecDeque<(Arc<Decision>, usize)>,
    last_serials: BTreeMap<u16, u64>,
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

    pub(super) fn marks(&self) -> Watermarks {
        self.state().marks
    }

    /// Numbers a transaction that holds all its locks, and that all `shards` have admitted.
    pub(crate) fn decide(&self, shards: &[u16]) -> Arc<Decision> {
        let state = &mut *self.state();
        let serial = state.marks.horizon + state.outstanding.len() as u64 + 1;
        let follow = |it: &u16| (*it, state.last_serials.insert(*it, serial).unwrap_or(0));
        let decision = Arc::new(Decision { serial, shards: shards.iter().map(follow).collect() });
        state.outstanding.push_back((Arc::clone(&decision), shards.len()));
        decision
    }

    /// Records that these transactions are durable in one more shard.
    pub(super) fn on_synced(&self, serials: impl Iterator<Item = u64>, woken: &mut BTreeSet<u16>) {
        let State { marks, outstanding, .. } = &mut *self.state();
        for index in serials.filter_map(|it| it.checked_sub(marks.horizon + 1)) {
            outstanding[index as usize].1 -= 1;
        }
        let count = outstanding.iter().take_while(|it| it.1 == 0).count();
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
        let State { marks, outstanding, .. } = &mut *self.state();
        if serial > marks.horizon && !marks.is_condemned(serial) {
            gridkv_cluster::probe!(true, "a transaction is condemned");
            marks.condemned = Some(serial);
            woken.extend(outstanding.iter().flat_map(|it| &it.0.shards).map(|it| it.0));
        }
    }

    /// Lets all outstanding transactions stand, even if one remains incomplete. They would otherwise
    /// delay the replies of healthy shards while a core is stopped or a log is blocked.
    pub(crate) fn abandon(&self, woken: &mut BTreeSet<u16>) {
        let State { marks, outstanding, .. } = &mut *self.state();
        if marks.condemned.is_some() {
            return;
        }
        for (decision, _) in outstanding.drain(..) {
            gridkv_cluster::probe!(true, "a transaction is abandoned");
            (marks.horizon, marks.abandoned) = (decision.serial, decision.serial);
            woken.extend(decision.shards.iter().map(|it| it.0));
        }
    }
}
