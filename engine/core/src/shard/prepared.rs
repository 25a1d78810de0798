//! The durable state of two-phase commit between the shards of a standalone node, and its recovery.
//!
//! ```text
//!   key        | hidden prefix of the shard's first slot | "t" | lane, 2 |
//!   prepared   | transaction ID, 16 | the shard's mutations |
//!   committed  | transaction ID, 16 |
//! ```
//!
//! Each shard first logs its writes as a *prepared* record. Once all of these are durable, each
//! applies its writes atomically with a *committed* record. After a crash, prepared writes are
//! applied if any shard has committed, and dropped otherwise. This is presumed abort (Mohan, Lindsay
//! and Obermarck, "Transaction management in the R* distributed database management system", 1986).
//!
//! The records are kept under a fixed number of keys, the *lanes*. The next transaction in a lane
//! overwrites them, so they are deleted only at startup, and recovery finds them without a scan.
//!
//! # Invariants
//!
//! - The keys of a prepared record are locked, so nothing later in the log changes them.
//! - A lane is reused only after its transaction is durable, or has failed, in all shards.
//! - No core serves requests or sweeps until all cores have recovered.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use gridkv_cluster::model::token::hidden::{self, LANE};
use gridkv_cluster::wire::codec::{List, Packed};
use gridkv_cluster::{Instant, Mutation, ValueType, Version, WallTime};
use gridkv_storage::Durability;

use super::overlay::KeyWrite;
use super::{Role, Shard};
use crate::error::{Error, Result};
use crate::shards::try_map_all;
use crate::wait::HoldState;

/// Limits the transactions that a node commits at a time. This is part of the data format.
const LANE_COUNT: u16 = 1_024;

/// Identifies a transaction across the cores and restarts of a node.
pub type CommitId = [u8; hidden::COMMITTED_BYTES];

/// A lane in use. It becomes free when the last branch of its transaction drops it.
pub(crate) struct Lane {
    number: u16,
    id: CommitId,
}

/// One core's share of the lanes.
#[derive(Default)]
pub(crate) struct Lanes(BTreeMap<u16, Weak<Lane>>);

impl Lanes {
    /// Returns the lowest free lane. `serial` must not repeat while the core runs.
    pub(crate) fn acquire(
        &mut self,
        (core, core_count): (usize, usize),
        now: WallTime,
        serial: u64,
    ) -> Option<Arc<Lane>> {
        let mut own = (0..LANE_COUNT).skip(core).step_by(core_count);
        let number = own.find(|it| self.0.get(it).is_none_or(|lane| lane.strong_count() == 0))?;
        let id = u128::from(now.as_millis()) << 80 | u128::from(number) << 64 | u128::from(serial);
        let lane = Arc::new(Lane { number, id: id.to_be_bytes() });
        self.0.insert(number, Arc::downgrade(&lane));
        Some(lane)
    }
}

/// The lanes in which a shard has prepared records.
#[derive(Default)]
pub(super) struct Prepared {
    open: BTreeSet<u16>,
    /// The records of failed transactions that the store has not deleted yet.
    aborted: BTreeSet<u16>,
    /// The records found at startup, each with its packed mutations.
    recovered: Vec<(u16, CommitId, Vec<u8>)>,
}

impl Shard {
    /// Returns true if replies wait for the log. Two-phase commit is pointless otherwise.
    pub(crate) fn waits_for_log(&self) -> bool {
        self.has_log && self.durability == Durability::Commit
    }

    fn lane_write(&self, number: u16, value: Option<Vec<u8>>) -> KeyWrite {
        let [high, low] = number.to_be_bytes();
        let key = hidden::key(self.range.first().slot(), &[LANE, high, low]);
        let value_type = if value.is_some() { ValueType::Collection } else { ValueType::String };
        // Stores search only the hidden records without an expiry for the owners of collections.
        let expires_at = value.is_some().then_some(WallTime::MAX);
        KeyWrite {
            token: self.token_key.token(&key),
            key,
            value,
            value_type,
            expires_at,
            role: Role::Consumer,
        }
    }

    /// Applies writes atomically, using reserved space if necessary.
    fn apply_reserved(&mut self, writes: &[KeyWrite]) -> Result<()> {
        // Some stores must read from disk to know whether a key exists.
        try_map_all(writes, |it| self.contains(self.key(&it.key)))?;
        let mutations = self.assign_versions(writes);
        self.readmit(&mutations).map(|()| self.apply_all(&mutations))
    }

    /// Logs this shard's part of the admitted `writes`, and adds the committed record to them. Does
    /// nothing if it is called again. Fails like [`Shard::set`].
    pub(crate) fn prepare(&mut self, lane: &Lane, writes: &mut Vec<KeyWrite>) -> Result<()> {
        let mut own = writes.iter().filter(|it| self.range.contains(it.token)).peekable();
        if own.peek().is_none() || self.prepared.open.contains(&lane.number) {
            return Ok(());
        }
        let mut record = lane.id.to_vec();
        own.for_each(|write| write.mutation(Version::ZERO).pack(&mut record));
        let bytes = record.len();
        self.budget.add(bytes);
        match self.apply_reserved(&[self.lane_write(lane.number, Some(record))]) {
            Err(Error::ValueTooLarge { .. }) => return Err(Error::TransactionTooLarge { bytes }),
            result => result?,
        }
        self.prepared.open.insert(lane.number);
        self.prepared.aborted.remove(&lane.number);
        writes.push(self.lane_write(lane.number, Some(lane.id.to_vec())));
        Ok(())
    }

    /// Records that the writes of a lane were applied.
    pub(crate) fn on_committed(&mut self, lane: &Lane) {
        self.prepared.open.remove(&lane.number);
    }

    /// Deletes the prepared record of a lane, if any, before its keys are unlocked. Another shard
    /// may have committed, and recovery would then overwrite later changes.
    pub(crate) fn abort(&mut self, lane: &Lane) {
        self.prepared.aborted.extend(self.prepared.open.take(&lane.number));
        self.delete_aborted();
    }

    /// A store that rejects a deletion rejects all writes. This is called again after each of its
    /// ticks, and so precedes the next write that succeeds.
    #[inline]
    pub(super) fn delete_aborted(&mut self) {
        while let Some(&number) = self.prepared.aborted.first() {
            let write = self.lane_write(number, None);
            let deletion = write.mutation(self.clock.tick(self.now));
            if self.replica.store_mut().apply(write.token, &deletion, self.now).is_err() {
                return;
            }
            self.prepared.aborted.remove(&number);
        }
    }
}

#[doc(hidden)] // For drivers only; not part of the embedded API.
impl Shard {
    /// Reads the lanes of a freshly opened store, and returns the transactions that it has
    /// committed. Blocks. A damaged record counts as lost, like any other.
    pub fn read_lanes(&mut self) -> Vec<CommitId> {
        let mut committed = Vec::new();
        let lane_count = if self.stats().hidden_count > 0 { LANE_COUNT } else { 0 };
        for number in 0..lane_count {
            let key = self.lane_write(number, None).key;
            let record = self
                .with_blocking_reads(|it| Ok(it.peek(it.key(&key))?.map(|it| it.value.to_vec())));
            let record = record.unwrap_or_else(|error: Error| {
                tracing::error!(%error, "cannot read the state of a transaction; it may be partially applied");
                None
            });
            if let Some((id, writes)) = record.as_deref().and_then(<[u8]>::split_first_chunk) {
                committed.extend(writes.is_empty().then_some(*id));
                self.prepared.recovered.push((number, *id, writes.to_vec()));
            }
        }
        committed
    }

    /// Resolves the prepared transactions, given the results of [`Shard::read_lanes`] for all shards.
    /// Returns the number applied, once they are durable. `run_disk` executes the store's disk
    /// operations and returns the time.
    pub fn recover_prepared<E: From<Error>>(
        &mut self,
        committed: &[CommitId],
        mut run_disk: impl FnMut() -> Result<Instant, E>,
    ) -> Result<usize, E> {
        let mut count = 0;
        for (number, id, packed) in
            self.prepared.recovered.clone().into_iter().filter(|it| !it.2.is_empty())
        {
            if !committed.contains(&id) {
                continue;
            }
            let to_write = |Mutation { key, value, value_type, expires_at, .. }| KeyWrite {
                key: key.to_vec(),
                token: self.token_key.token(key),
                value: value.map(<[u8]>::to_vec),
                value_type,
                expires_at,
                role: Role::Consumer,
            };
            let mut writes: Vec<_> = List::new(&packed).iter().map(to_write).collect();
            writes.retain(|it| self.range.contains(it.token));
            writes.push(self.lane_write(number, Some(id.to_vec())));
            while let Err(error) = self.with_blocking_reads(|it| it.apply_reserved(&writes)) {
                if error != Error::Busy {
                    return Err(error.into());
                }
                self.tick(run_disk()?);
            }
            count += 1;
        }
        if count > 0 {
            self.sync_and_hold();
        }
        while let Some(position) = self.hold {
            self.tick(run_disk()?);
            match self.hold_state(position) {
                HoldState::Waiting => {}
                HoldState::Durable => self.hold = None,
                HoldState::Lost => return Err(Error::NotDurable.into()),
            }
        }
        Ok(count)
    }

    /// Deletes the records of all lanes, once all shards have recovered. Blocks. They would otherwise
    /// be replicated if the node starts a cluster.
    pub fn clear_lanes(&mut self) {
        self.with_blocking_reads(|shard| {
            for (number, ..) in std::mem::take(&mut shard.prepared.recovered) {
                // This loads the record. After an error, the deletion is retried.
                let _ = shard.contains(shard.key(&shard.lane_write(number, None).key));
                shard.prepared.aborted.insert(number);
            }
            shard.delete_aborted();
        });
    }
}
