//! A shard's part in transactions over several logs, and in their recovery. See
//! [`RecoveryPoint`].
//!
//! A shard applies such a transaction at once, and unlocks its keys. From then on its writes are
//! *revocable*, until the [`Sequencer`] reports that transaction and all earlier ones as durable
//! everywhere. A revocable write does not count as durable, so replies wait for it as for a sync.
//!
//! # Invariants
//!
//! - A shard applies transactions in the order of their serials, and skips none.
//! - The lane of a revocable marker is not reused.
//! - If a copy-on-write disk has no space to write a transaction that a shard has appended, the shards
//!   that have it or a later one count as full until it is written.
//! - If a shard fails to log a transaction, the shards that have it or a later one become read-only.
//!   The next start rolls them back, so that no old data is lost.
//! - No shard is cleared while another has a marker that is not below a durable horizon.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use gridkv_cluster::{Instant, Mutation, Timestamp, Token, TokenKey, ValueType, WallTime};
use gridkv_storage::backend::{Marker, RecoveryPoint, Revocable, ShardMarkers};
use gridkv_storage::{Durability, LogPosition};

use super::sequencer::{Decision, Sequencer};
use super::view::write_set::KeyWrite;
use super::{Role, Shard, Store};
use crate::error::{Error, Halt, Result};
use crate::wait::HoldState;

/// A shard syncs its markers after this long or this many, whatever its durability. Once they are
/// irrevocable, it logs a horizon, so that no loss of another shard can roll it far back.
const SYNC_DELAY: Duration = Duration::from_secs(1);
const SYNC_COUNT: usize = 512;

/// A transaction that a shard has applied, and that is still revocable.
struct Applied {
    serial: u64,
    lane: u32,
    timestamp: Timestamp,
    position: LogPosition,
    applied_at: WallTime,
}

#[derive(Default)]
pub(super) struct Markers {
    sequencer: Arc<Sequencer>,
    revocable: VecDeque<Applied>,
    /// The number of those that were reported as synced.
    synced_count: usize,
    free_lanes: BTreeSet<u32>,
    last_serial: u64,
    /// The horizon in lane 0, and the position of that record.
    logged: (u64, LogPosition),
    due_at: Option<Instant>,
    /// True if a reply waits for the log.
    pub(super) is_awaited: bool,
    /// True if the interval of `interval` durability has passed for a revocable write.
    pub(super) is_overdue: bool,
    /// True if its latest writes will be rolled back at the next start. It then accepts no others.
    pub(super) is_condemned: bool,
    /// True if its latest writes stay revocable until the disk has space. It then accepts no others.
    pub(super) is_blocked: bool,
    /// The transaction that it has reported as unwritable.
    blocked_serial: Option<u64>,
    /// True if the store has work to do with writes that have become irrevocable.
    pub(super) needs_tick: bool,
}

impl Markers {
    pub(super) fn new(sequencer: Arc<Sequencer>) -> Self {
        Self { sequencer, ..Self::default() }
    }

    /// Returns the position up to which a log that is `durable` counts as durable.
    #[inline]
    pub(super) fn limit(&self, durable: LogPosition) -> LogPosition {
        self.revocable.front().map_or(durable, |it| durable.min(LogPosition(it.position.0 - 1)))
    }

    pub(super) fn next_tick_at(&self) -> Option<Instant> {
        let is_due = self.needs_tick || (self.is_awaited && !self.revocable.is_empty());
        if is_due { Some(Instant::ZERO) } else { self.due_at.filter(|_| self.has_work()) }
    }

    /// Only then is `due_at` renewed. A flush can end the work before that time.
    fn has_work(&self) -> bool {
        self.logged.0 < self.last_serial || !self.revocable.is_empty()
    }

    fn next_lane(&self) -> u32 {
        self.free_lanes.first().copied().unwrap_or(self.revocable.len() as u32 + 1)
    }
}

/// Returns the write of a marker to the lane with this key, or the deletion of that lane.
pub(super) fn lane_write(token_key: &TokenKey, key: Vec<u8>, marker: Option<&Marker>) -> KeyWrite {
    KeyWrite {
        token: token_key.token(&key),
        key,
        value: marker.map(Marker::encode),
        edits: None,
        value_type: if marker.is_some() { ValueType::Collection } else { ValueType::String },
        // Stores search only the hidden records without an expiry for the owners of collections.
        expires_at: marker.map(|_| WallTime::MAX),
        role: Role::Consumer,
    }
}

impl Shard {
    pub(crate) fn sequencer(&self) -> &Sequencer {
        &self.markers.sequencer
    }

    fn lane_write(&self, lane: u32, marker: Option<&Marker>) -> KeyWrite {
        lane_write(&self.token_key, Marker::key(self.range, lane), marker)
    }

    /// Returns the write of the marker for a transaction over `shards`. Without a decision, it only
    /// has the right size.
    pub(crate) fn marker_write(&self, shards: &[u16], decision: Option<&Decision>) -> KeyWrite {
        let (serial, horizon) =
            decision.map_or((0, 0), |it| (it.serial, self.sequencer().marks().horizon));
        let marker = Marker { serial, horizon, undone: None, shards: shards.to_vec() };
        self.lane_write(self.markers.next_lane(), Some(&marker))
    }

    /// Fails if a further transaction over several logs could not become durable.
    pub(crate) fn check_sequencer(&self) -> Result<()> {
        let marks = self.sequencer().marks();
        if marks.is_condemned(u64::MAX) {
            return Err(Error::LogFailed.into());
        }
        if marks.is_blocked(u64::MAX) { Err(Error::DiskFull.into()) } else { Ok(()) }
    }

    /// Fails if the shard accepts no writes because of another one.
    #[inline]
    pub(super) const fn check_writable(&self) -> Result<()> {
        match (self.markers.is_condemned, self.markers.is_blocked) {
            (false, false) => Ok(()),
            (true, _) => Err(Halt::Error(Error::LogFailed)),
            (false, true) => Err(Halt::Error(Error::DiskFull)),
        }
    }

    /// Returns true if no earlier transaction has yet to be applied to this shard.
    pub(crate) fn is_turn_of(&self, decision: &Decision) -> bool {
        let previous = decision.shards.iter().find(|it| it.0 == self.index).map_or(0, |it| it.1);
        self.has_applied(previous)
    }

    /// Returns true if this shard has applied the transaction with this serial, which is one of its own.
    pub(crate) const fn has_applied(&self, serial: u64) -> bool {
        serial <= self.markers.last_serial
    }

    fn update_revocable(&mut self) {
        let first = self.markers.revocable.front();
        let revocable = first
            .map(|it| Revocable { since: it.timestamp, after: LogPosition(it.position.0 - 1) });
        self.replica.store_mut().set_revocable(revocable);
    }

    /// Returns true if [`Store::report_markers`] and [`Store::release_markers`] have work.
    #[inline]
    pub(crate) fn has_markers(&self) -> bool {
        self.markers.has_work()
    }
}

impl Store {
    /// Applies the admitted mutations of a transaction, the first of which is its marker. See
    /// [`Store::apply_writes`].
    pub(crate) fn apply_marked(
        &mut self,
        serial: u64,
        mutations: &[(Token, Mutation<'_>)],
        writes: &[KeyWrite],
    ) {
        let timestamp = mutations[0].1.version.timestamp;
        let is_first = self.shard.markers.revocable.is_empty();
        if is_first {
            self.shard
                .replica
                .store_mut()
                .set_revocable(Some(Revocable { since: timestamp, after: self.shard.durable }));
        }
        self.apply_writes(mutations, writes);
        let (lane, markers) = (self.shard.markers.next_lane(), &mut self.shard.markers);
        markers.free_lanes.remove(&lane);
        assert!(serial > markers.last_serial, "a shard applies transactions in order");
        markers.last_serial = serial;
        markers.revocable.push_back(Applied {
            serial,
            lane,
            timestamp,
            position: self.shard.appended,
            applied_at: self.shard.now,
        });
        markers.is_awaited |= markers.revocable.len().is_multiple_of(SYNC_COUNT);
        if is_first {
            self.shard.update_revocable();
        }
    }

    /// Writes lane 0, using reserved space if necessary. Fails like [`Self::apply`].
    fn log_horizon(
        &mut self,
        horizon: u64,
        undone: Option<RangeInclusive<Timestamp>>,
    ) -> Result<()> {
        self.write_lane(
            self.shard.lane_write(0, Some(&Marker { horizon, undone, ..Marker::default() })),
        )?;
        self.shard.markers.logged = (horizon, self.shard.appended);
        self.shard.replica.store_mut().request_commit();
        Ok(())
    }

    pub(super) fn write_lane(&mut self, write: KeyWrite) -> Result<()> {
        // Some stores must read from disk to know whether a key exists.
        self.contains(self.shard.key(&write.key))?;
        let writes = [write];
        let mutations = self.shard.assign_versions(&writes);
        self.commit(&mutations, Role::Consumer)
    }

    /// Makes this shard's markers irrelevant, before shards are cleared. The call is held until that
    /// is durable. Returns false if it must then be repeated. No transaction may be in progress.
    pub(crate) fn retire_markers(&mut self) -> Result<bool> {
        if !self.shard.markers.revocable.is_empty() {
            self.await_markers();
            return Ok(false);
        }
        if self.shard.markers.logged.0 < self.shard.markers.last_serial {
            match self.log_horizon(self.shard.markers.last_serial, None) {
                // A flush must be able to free the disk. The shards that it clears log a horizon instead.
                Err(Halt::Error(Error::DiskFull)) => self.shard.sequencer().on_horizon_missing(),
                result => result?,
            }
        }
        self.hold_until(self.shard.markers.logged.1);
        Ok(true)
    }

    /// Replaces the markers that a clear has removed, if another shard still depends on them.
    pub(super) fn on_markers_cleared(&mut self) {
        if self.shard.sequencer().marks().is_horizon_missing {
            self.try_log_horizon();
        }
    }

    /// Holds the current call until the transactions that this shard has applied are irrevocable.
    pub fn await_markers(&mut self) {
        self.hold_until(
            self.shard.markers.revocable.back().map_or(self.shard.durable, |it| it.position),
        );
    }

    /// Tells the sequencer what the store has done in its last tick.
    pub(crate) fn report_markers(&mut self, now: Instant, woken: &mut BTreeSet<u16>) {
        let (markers, durable) = (&mut self.shard.markers, self.shard.replica.store().durable());
        let synced =
            markers.revocable.range(markers.synced_count..).take_while(|it| it.position <= durable);
        if let count @ 1.. = synced.clone().count() {
            markers.sequencer.on_synced(self.shard.index, synced.map(|it| it.serial), woken);
            markers.synced_count += count;
        }
        let unsynced = markers.revocable.get(markers.synced_count).map(|it| it.serial);
        if let Some(serial) = unsynced
            && self.shard.replica.store().has_failed()
        {
            markers.sequencer.condemn(serial, woken);
        }
        let blocked_serial = unsynced.filter(|_| self.shard.replica.store().is_blocked());
        if blocked_serial != markers.blocked_serial {
            markers.blocked_serial = blocked_serial;
            markers.sequencer.set_blocked(self.shard.index, blocked_serial, woken);
        }
        let is_due = markers.due_at.take_if(|at| *at <= now).is_some();
        let is_awaited = std::mem::take(&mut markers.is_awaited) || is_due;
        if is_awaited
            && !markers.revocable.is_empty()
            && self.shard.store_durability != Durability::Commit
        {
            markers.sequencer.await_through(markers.last_serial, woken);
        } else if is_due && markers.revocable.is_empty() && self.shard.has_markers() {
            self.try_log_horizon();
        }
        if self.shard.has_markers() && !self.shard.is_failed {
            self.shard.markers.due_at.get_or_insert(now + SYNC_DELAY);
        }
    }

    /// Logs the current horizon, outside any call. A failure is retried in a later iteration.
    fn try_log_horizon(&mut self) {
        let _ = self
            .with_blocking_reads(|it| it.log_horizon(it.shard.sequencer().marks().horizon, None));
        self.hold = None;
    }

    /// Follows the sequencer: syncs what others wait for, and makes writes irrevocable.
    pub(crate) fn release_markers(&mut self) {
        if self.shard.markers.revocable.is_empty() {
            return;
        }
        let (marks, durable) =
            (self.shard.sequencer().marks(), self.shard.replica.store().durable());
        self.shard.markers.is_condemned |= marks.is_condemned(self.shard.markers.last_serial);
        self.shard.is_failed |= self.shard.markers.is_condemned;
        let unsynced = self.shard.markers.revocable.get(self.shard.markers.synced_count);
        if unsynced.is_some_and(|it| it.serial <= marks.awaited) {
            self.shard.replica.store_mut().request_commit();
        }
        let count = self.shard.markers.revocable.len();
        while let Some(&Applied { serial, lane, .. }) = self.shard.markers.revocable.front()
            && serial <= marks.horizon
        {
            self.shard.markers.revocable.pop_front();
            self.shard.markers.free_lanes.insert(lane);
            self.shard.markers.synced_count = self.shard.markers.synced_count.saturating_sub(1);
        }
        if self.shard.markers.revocable.len() < count {
            self.shard.update_revocable();
            (self.shard.durable, self.shard.markers.needs_tick) =
                (self.shard.markers.limit(durable), true);
            self.shard.reveal();
        }
        let last = self.shard.markers.revocable.back();
        self.shard.markers.is_blocked = last.is_some_and(|it| marks.is_blocked(it.serial));
        self.shard.is_log_full =
            self.shard.replica.store().is_blocked() || self.shard.markers.is_blocked;
        let oldest = self.shard.markers.revocable.front().map(|it| it.applied_at);
        self.shard.markers.is_overdue = matches!((self.shard.durability, oldest),
            (Durability::Interval(interval), Some(at)) if at + interval <= self.shard.now);
    }
}

/// Executes the disk operations of a store that is not served yet, and returns the time.
pub(super) type RunDisk<'a> = &'a mut dyn FnMut() -> io::Result<Instant>;

/// The steps of recovery. All shards of a node must complete each before any starts the next. They
/// block, and precede all requests.
impl Store {
    /// Reads the markers of a freshly opened store.
    pub fn read_markers(&mut self) -> ShardMarkers {
        let has_lanes = self.shard.has_log && self.shard.stats().hidden_count > 0;
        let mut markers = ShardMarkers::read((self.shard.index, self.shard.range), |key| {
            let read = |it: &mut Self| {
                let record = if has_lanes { it.lookup::<false>(it.shard.key(key))? } else { None };
                Ok::<_, Halt>(record.map(|it| (it.version.timestamp, it.value.to_vec())))
            };
            self.with_blocking_reads(read)
        });
        markers.is_damaged |= self.shard.has_lost_records();
        markers
    }

    /// Rolls back to the recovery point, durably. Returns true if that has undone any writes.
    pub fn roll_back(
        &mut self,
        point: RecoveryPoint,
        own: &ShardMarkers,
        run_disk: RunDisk<'_>,
    ) -> io::Result<bool> {
        self.shard.sequencer().resume_after(point.last_serial);
        self.shard.replica.store_mut().set_revocable(Some(Revocable::ALL));
        let Some(cut) = point.cut(own) else { return Ok(false) };
        let (undone, horizon) = (cut..=self.shard.clock.latest(), own.lanes[0].1.horizon);

        self.write_durably(|it| it.log_horizon(horizon, Some(undone.clone())), run_disk)?;
        match self.shard.replica.store_mut().roll_back(undone) {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                tracing::warn!(
                    "the backend cannot roll back, so a transaction is partially applied"
                );
            }
            result => result?,
        }
        self.shard.replica.databases().reset(self.shard.replica.store());
        self.shard.advance_clock(self.shard.replica.store().version_max().timestamp);
        self.write_durably(|it| it.log_horizon(horizon, None), run_disk)?;

        Ok(true)
    }

    /// Makes the remaining markers irrelevant. Returns false if the disk does not allow that.
    pub fn retire_recovered(
        &mut self,
        point: RecoveryPoint,
        own: &ShardMarkers,
        run_disk: RunDisk<'_>,
    ) -> bool {
        let is_retired = own.lanes.len() == 1
            || self.write_durably(|it| it.log_horizon(point.last_serial, None), run_disk).is_ok();
        self.shard.replica.store_mut().set_revocable(None);
        is_retired
    }

    /// Deletes the lanes, if all shards have retired their markers. They would otherwise be
    /// replicated if the node starts a cluster.
    pub fn delete_lanes(&mut self, own: &ShardMarkers) {
        let count = if own.lanes == [Default::default()] { 0 } else { own.lanes.len() as u32 };
        // After an error or a crash, the remaining lanes must be the lowest.
        let _ = self.with_blocking_reads(|it| {
            (0..count).rev().try_for_each(|lane| it.write_lane(it.shard.lane_write(lane, None)))
        });
        self.hold = None;
    }

    pub(super) fn write_durably(
        &mut self,
        write: impl Fn(&mut Self) -> Result<()>,
        run_disk: RunDisk<'_>,
    ) -> io::Result<()> {
        while let Err(error) = self.with_blocking_reads(&write) {
            match error {
                Halt::Wait(_) => self.shard.tick(run_disk()?),
                Halt::Error(Error::DiskFull) => return Err(io::ErrorKind::StorageFull.into()),
                Halt::Error(error) => return Err(io::Error::other(error)),
            }
        }
        self.hold = None;
        loop {
            self.shard.tick(run_disk()?);
            match self.shard.hold_state(self.shard.markers.logged.1) {
                HoldState::Waiting => {}
                HoldState::Durable => return Ok(()),
                HoldState::Lost => return Err(io::Error::other(Error::NotDurable)),
            }
        }
    }
}
