//! A shard's part in `FLUSHDB`. Its store hides the flushed values at once, and the
//! sweep reclaims them in steps.
//!
//! In a cluster, the cutoffs are part of the topology. A standalone shard with a write-ahead log records
//! each flush in a [lane](Marker::flush_key), which is written by an ordinary transaction and is deleted
//! after the last flushed value.

use std::io;

use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::topology::Flushes;
use gridkv_cluster::{ShardRange, Timestamp, Token, TokenKey, Version};
use gridkv_storage::backend::Marker;
use gridkv_storage::shared::ReadGate;
use gridkv_storage::{Eviction, LogPosition};

use super::markers::{RunDisk, lane_write};
use super::view::write_set::KeyWrite;
use super::{Shard, Store};
use crate::error::{Halt, Result};

/// The state of a shard's flushes, apart from that of its store.
#[derive(Default)]
pub(super) struct FlushState {
    /// The log position of the latest lane. No client may see the flush before that is durable.
    pub(super) position: LogPosition,
    /// True if the flushes are those of a cluster.
    is_replicated: bool,
    /// True while other threads may not read the store, because they would see flushed values.
    is_gate_locked: bool,
    /// True from the start of a reclamation until the sweep has taken it on.
    needs_sweep: bool,
}

/// Returns the first and the last token in `range` that keys of `database` can have.
fn tokens_in(range: ShardRange, token_key: &TokenKey, database: Database) -> Option<[Token; 2]> {
    match token_key.database_slot(database) {
        None => Some([range.first(), range.last()]),
        Some(slot) => range.contains(slot.first()).then(|| [slot.first(), slot.last()]),
    }
}

/// Returns the write that records a flush in the shard that owns `range`, if it has keys of `database`.
pub(crate) fn flush_write(
    range: ShardRange,
    token_key: &TokenKey,
    database: Database,
) -> Option<KeyWrite> {
    tokens_in(range, token_key, database)?;
    Some(lane_write(token_key, Marker::flush_key(range, database), Some(&Marker::default())))
}

impl Shard {
    /// Returns true while the store may have flushed values.
    #[inline]
    pub const fn is_reclaiming(&self) -> bool {
        self.replica.is_reclaiming()
    }

    /// Returns true if writes may be rejected for lack of the space that flushed values still take.
    pub fn needs_flushed_space(&self) -> bool {
        let evicts = self.memory_limit().is_some_and(|(_, policy)| policy != Eviction::Refuse);
        self.is_reclaiming()
            && !self.has_failed()
            && (self.is_disk_full() || (!evicts && self.is_low_on_space()))
    }

    /// Returns true if a reclamation has started since the last [`Shard::take_reclamation`].
    #[inline]
    pub(crate) const fn has_new_reclamation(&self) -> bool {
        self.flush.needs_sweep
    }

    /// Like [`Shard::has_new_reclamation`]. The caller must then call [`Store::reclaim_flushed`] to its end.
    pub(crate) const fn take_reclamation(&mut self) -> bool {
        std::mem::replace(&mut self.flush.needs_sweep, false)
    }

    /// Keeps other threads from reading the store exactly while it has flushed values.
    pub(super) fn update_flush_gate(&mut self) {
        let must_lock = self.is_shared() && self.is_reclaiming();
        if std::mem::replace(&mut self.flush.is_gate_locked, must_lock) != must_lock {
            self.with_gate(if must_lock { ReadGate::lock_all } else { ReadGate::unlock_all });
        }
    }
}

impl Store {
    /// Removes all keys of `database` from a standalone shard. One with a log must have applied its
    /// [`flush_write`] just before.
    pub(crate) fn flush_database(&mut self, database: Database) {
        let cutoff = self.shard.clock.tick(self.shard.now).timestamp;
        self.shard.flush.position = self.shard.appended;
        self.start_reclamation(database, cutoff).expect("a standalone shard has no heads");
    }

    /// Removes the keys that a cluster has flushed, unless that has been done. All members have reclaimed the
    /// flushes up to the `horizon` of garbage collection. Fails like [`Self::apply`].
    pub(crate) fn apply_flushes(&mut self, flushes: &Flushes, horizon: Version) -> Result<()> {
        self.clear_through(flushes.all())?;
        let flush = |(database, cutoff)| self.flush_database_through(database, cutoff, horizon);
        flushes.databases().iter().try_for_each(flush)
    }

    fn flush_database_through(
        &mut self,
        database: Database,
        cutoff: Timestamp,
        horizon: Version,
    ) -> Result<()> {
        self.shard.flush.is_replicated = true;
        if cutoff <= horizon.timestamp {
            self.shard.replica.raise_cutoff(database, cutoff);
        } else if cutoff > self.shard.replica.cutoffs().of(database).timestamp {
            self.start_reclamation(database, cutoff)?;
        }
        Ok(())
    }

    fn start_reclamation(&mut self, database: Database, cutoff: Timestamp) -> Result<()> {
        let Shard { replica, range, token_key, .. } = &mut self.shard;
        let Some([first, last]) = tokens_in(*range, token_key, database) else {
            replica.raise_cutoff(database, cutoff);
            return Ok(());
        };
        let was_reclaiming = replica.is_reclaiming();
        let flushed = replica.flush_database(database, cutoff, *range, first..=last);
        flushed.map_err(|error| self.on_store_error(error))?;
        self.shard.flush.needs_sweep |= !was_reclaiming;
        self.shard.owners.on_cleared(first..=last);
        self.shard.update_flush_gate();
        Ok(())
    }

    /// Reclaims a bounded number of flushed values. Fails like [`Self::apply`], and may be repeated after
    /// any error.
    pub(crate) fn reclaim_flushed(&mut self) -> Result<()> {
        self.shard.check_writable()?;
        let Shard { replica, clock, now, flush, .. } = &mut self.shard;
        // Replicas agree on the tombstones without a message. A standalone log is in order of versions.
        let version_for = |cutoff| if flush.is_replicated { cutoff } else { clock.tick(*now) };
        let completed = replica.reclaim(*now, version_for);
        self.shard.refresh_appended();
        let Some(database) = completed.map_err(|error| self.on_store_error(error))? else {
            return Ok(());
        };
        if self.shard.flush.is_replicated {
            // A member that was cut off may have had keys that are newer than the flush.
            self.shard.replica.databases().recount(database);
        } else if self.shard.has_log {
            let key = Marker::flush_key(self.shard.range, database);
            self.write_lane(lane_write(&self.shard.token_key, key, None))?;
        }
        self.shard.replica.end_reclamation();
        // Other threads must not learn of the flush before it is durable either.
        self.shard.with_gate(|gate| gate.hide_all(self.shard.flush.position));
        self.shard.update_flush_gate();
        Ok(())
    }

    /// Repeats the flushes that a standalone shard has not reclaimed. This is the step of recovery that
    /// follows [`Store::retire_recovered`].
    ///
    /// # Errors
    ///
    /// Fails if a lane cannot be read, because the flushed keys would otherwise return.
    pub fn resume_flushes(&mut self) -> io::Result<()> {
        if !self.shard.has_log || self.shard.stats().hidden_count == 0 {
            return Ok(());
        }
        for database in Database::all() {
            let key = Marker::flush_key(self.shard.range, database);
            let version = self.with_blocking_reads(|it| it.version_of(it.shard.key(&key)));
            if let Some(version) = version.map_err(io::Error::other)? {
                self.start_reclamation(database, version.timestamp).map_err(io::Error::other)?;
            }
        }
        self.hold = None;
        Ok(())
    }

    /// Applies and reclaims the flushes of a cluster, for a member that runs without it. Blocks.
    ///
    /// # Errors
    ///
    /// Those of the disk.
    pub fn complete_cluster_flushes(
        &mut self,
        flushes: &Flushes,
        run_disk: RunDisk<'_>,
    ) -> io::Result<()> {
        self.shard.advance_clock(flushes.latest().timestamp);
        self.write_durably(|it| it.apply_flushes(flushes, Version::ZERO), run_disk)?;
        self.complete_flushes(run_disk)?;
        self.shard.flush.is_replicated = false;
        Ok(())
    }

    /// Reclaims the resumed flushes before a standalone node becomes the first member of a cluster, whose
    /// members would replicate the lanes. Blocks.
    ///
    /// # Errors
    ///
    /// Those of the disk.
    pub fn complete_flushes(&mut self, run_disk: RunDisk<'_>) -> io::Result<()> {
        let mut tickets = Vec::new();
        while self.shard.is_reclaiming() {
            match self.with_blocking_reads(Self::reclaim_flushed) {
                Ok(()) => tickets.drain(..).for_each(|ticket| self.shard.release(ticket)),
                Err(Halt::Wait(_)) => loop {
                    self.shard.tick(run_disk()?);
                    if let Some((ticket, result)) = self.shard.poll_ready() {
                        tickets.push(ticket);
                        break result.map_err(io::Error::other)?;
                    }
                },
                Err(Halt::Error(error)) => return Err(io::Error::other(error)),
            }
        }
        self.hold = None;
        Ok(())
    }
}
