//! Applies a transaction's writes on one core, where it has locked their keys.
//!
//! If several shards write, each first votes by reserving its space. The cores vote concurrently as long
//! as none has to wait for space. Otherwise all release their reservations and vote again in the order
//! of their shards, because the space of one transaction may be what another waits for.

use std::collections::BTreeSet;
use std::sync::Arc;

use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::model::token::hidden::{is_hidden, is_owner};
use gridkv_cluster::{Mutation, Token};
use gridkv_storage::backend::Reservation;
use smallvec::SmallVec;

use crate::account::WorkBudget;
use crate::error::{Error, Halt, Result, Wait, try_map_all};
use crate::root::Id;
use crate::shard::sequencer::{Decision, ShardIds};
use crate::shard::view::stepped_batch::{SteppedBatch, write_work};
use crate::shard::view::write_set::KeyWrite;
use crate::shard::{Key, Role, Shard, Shards, Store};

/// The number of new pages whose keys are looked up on disk together.
const LOOKAHEAD_COUNT: usize = 1_024;
/// The number of keys whose memory is prefetched together.
pub(super) const PREFETCH_COUNT: usize = 16;
/// The keys of further rounds would displace those of the first from the CPU cache.
const PREFETCH_ROUND_COUNT_MAX: usize = 32;

/// The mutations for each shard of a core.
type ShardMutations<'w> = SmallVec<[Vec<(Token, Mutation<'w>)>; 1]>;

/// The writes of a transaction to one core, and the progress of applying them.
#[derive(Default)]
pub(crate) struct Commit {
    pub(super) writes: Vec<KeyWrite>,
    /// True if the commit removes all keys.
    pub(super) is_flush: bool,
    /// The database that the commit flushes. The writes then record that flush.
    pub(super) flushed_database: Option<Database>,
    /// The number of writes applied, or of shards cleared.
    done_count: usize,
    /// True once this core has voted for the commit.
    is_prepared: bool,
    /// True if no votes were collected because memory had no limit. A new one must not reject the commit.
    pub(super) is_unconditional: bool,
    /// One for each of the first shards of the core.
    reservations: SmallVec<[Reservation; 1]>,
    /// True if no later shard has a reservation, so that the vote may wait for space.
    is_ordered: bool,
    /// All shards of a transaction over several logs, if this core has one of them.
    pub(super) marked: ShardIds,
    pub(crate) decision: Option<Arc<Decision>>,
    /// True if the reply waits for records that were read on this core.
    pub(crate) has_holds: bool,
    /// The pages of new collections that remain to be written, once they have been set apart.
    new_pages: Option<Vec<KeyWrite>>,
    /// The shards that are applying their writes in steps.
    batches: Vec<(u16, SteppedBatch)>,
}

impl Commit {
    /// Returns true if the commit only releases locks.
    pub(crate) fn is_empty(&self) -> bool {
        let is_flush = self.is_flush || self.flushed_database.is_some();
        self.writes.is_empty() && !is_flush && self.marked.is_empty()
    }

    /// Returns true if the client's core waits for a report from this core.
    pub(crate) fn needs_report(&self) -> bool {
        !self.is_empty() || self.has_holds
    }

    pub(crate) const fn is_flush(&self) -> bool {
        self.is_flush
    }

    /// Returns true unless it must wait for an earlier transaction to be applied to one of its shards.
    pub(crate) fn is_due(&self, shards: &Shards) -> bool {
        self.is_next(shards)
            || self.decision.as_ref().is_some_and(|it| shards.sequencer().is_condemned(it.serial))
    }

    fn is_next(&self, shards: &Shards) -> bool {
        self.decision.as_ref().is_none_or(|it| shards.iter().all(|shard| shard.is_turn_of(it)))
    }

    /// Returns true if the core has yet to reserve its space.
    pub(crate) fn needs_vote(&self) -> bool {
        self.lacks_vote() && !self.is_flush
    }

    /// Like [`Commit::needs_vote`], and true for a flush, whose vote reserves nothing.
    pub(crate) fn lacks_vote(&self) -> bool {
        !self.is_empty() && !self.is_prepared
    }

    pub(crate) const fn is_ordered(&self) -> bool {
        self.is_ordered
    }

    /// Withdraws the vote, which is then repeated in the order of the shards.
    pub(crate) fn make_ordered(&mut self) {
        self.withdraw_vote();
        self.is_ordered = true;
    }

    pub(crate) fn withdraw_vote(&mut self) {
        self.release_space();
        self.is_prepared = false;
    }

    pub(crate) fn holds_space(&self) -> bool {
        !self.reservations.is_empty()
    }

    pub(crate) fn release_space(&mut self) {
        self.reservations.clear();
    }

    pub(crate) const fn has_written(&self) -> bool {
        self.done_count > 0
    }

    /// Applies the writes. Fails like [`Store::admit`]. After [`Halt::Wait`], the next call resumes
    /// where this one stopped.
    pub(crate) fn resume(&mut self, shards: &mut Shards) -> Result<()> {
        if self.is_flush {
            for store in shards.stores().skip(self.done_count) {
                store.clear()?;
                // A crash between the syncs of two shards keeps half of the flush.
                store.shard.request_sync();
                self.done_count += 1;
            }
            return Ok(());
        }
        if self.done_count == 0 {
            // Recovery would take its marker as proof that the shard has the earlier transaction.
            if !self.is_next(shards) {
                return Err(Error::LogFailed.into());
            }
            if !self.is_prepared {
                self.write_new_pages(shards)?;
            }
            (self.done_count, self.batches) = self.admit_and_apply(shards)?;
            self.decision = None;
            self.release_space();
        }
        while let Some((index, batch)) = self.batches.last_mut() {
            batch.step(shards.by_index(*index), &mut self.writes)?;
            self.batches.pop();
        }
        if let Some(database) = self.flushed_database {
            shards.stores().for_each(|store| store.flush_database(database));
        }
        // Without a log, a crash cannot expose a partial commit, so a large one is spread over
        // several event loop iterations.
        if self.done_count < self.writes.len() {
            let rest = &self.writes[self.done_count..];
            let part = &rest[..writes_per_iteration(rest)];
            for store in shards.stores() {
                let mutations = store.shard.assign_versions(part);
                store.apply_all(&mutations);
            }
            self.done_count += part.len();
            shards.budget().add(WorkBudget::PER_ITERATION);
            if part.len() < rest.len() {
                return Err(Wait::Yield.into());
            }
        }
        Ok(())
    }

    /// Reserves the space in all shards of the core, unless that means waiting out of order. Fails like
    /// [`Commit::resume`]. Returns false if it must be repeated after its holds.
    pub(crate) fn prepare(&mut self, shards: &mut Shards) -> Result<bool> {
        if self.is_flush {
            return Ok(!try_map_all(shards.stores(), Store::retire_markers)?.contains(&false));
        }
        if !self.marked.is_empty() {
            shards.iter().take(1).try_for_each(Shard::check_sequencer)?;
        }
        if self.is_ordered {
            self.write_new_pages(shards)?;
        } else if self.may_have_new_pages(shards) {
            return Ok(true);
        }
        let markers = self.markers(shards);
        match self.reserve(shards, &markers) {
            Ok(()) => self.is_prepared = true,
            Err(Halt::Wait(wait)) if self.is_ordered => {
                self.load_keys(shards, &markers)?;
                return Err(wait.into());
            }
            Err(Halt::Wait(_)) => {
                // Reads depend on no other transaction.
                shards.discard_waits();
                self.load_keys(shards, &markers)?;
            }
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    fn reserve(&mut self, shards: &mut Shards, markers: &[KeyWrite]) -> Result<()> {
        let by_shard = assign_versions(shards, markers, &self.writes);
        let role = self.role();
        for (store, mutations) in shards.stores().zip(&by_shard).skip(self.reservations.len()) {
            self.reservations.push(store.reserve(mutations, role)?);
        }
        Ok(())
    }

    fn role(&self) -> Role {
        Role::of_all(self.writes.iter().map(|it| it.role))
    }

    /// Has all shards read together. They keep what they have read until the commit.
    fn load_keys(&self, shards: &mut Shards, markers: &[KeyWrite]) -> Result<()> {
        try_map_all(markers.iter().chain(&self.writes), |write| exists(shards, write)).map(drop)
    }

    fn may_have_new_pages(&self, shards: &mut Shards) -> bool {
        shards.have_logs()
            && self.writes.iter().map(cost).sum::<usize>()
                > shards.views().next().map_or(0, |it| it.slice.step_work / 4)
            && self.writes.iter().any(|it| is_owner(&it.key))
    }

    fn markers(&self, shards: &Shards) -> Vec<KeyWrite> {
        let marked = shards.iter().filter(|it| self.marked.contains(&it.index()));
        marked.map(|it| it.marker_write(&self.marked, self.decision.as_deref())).collect()
    }

    /// Writes the pages of large new collections in steps, during which the shard accepts other
    /// writes. Nothing refers to the pages until then. The sweep waits for the lock of their root, and
    /// deletes them if the commit fails.
    fn write_new_pages(&mut self, shards: &mut Shards) -> Result<()> {
        if self.new_pages.is_none() && self.may_have_new_pages(shards) {
            let owners = self.writes.iter().filter(|it| is_owner(&it.key) && it.value.is_some());
            let ids = try_map_all(owners, |it| {
                Ok(if exists(shards, it)? { None } else { Id::of_key(&it.key) })
            })?;
            let ids: BTreeSet<Id> = ids.into_iter().flatten().collect();
            let is_new = |it: &mut KeyWrite| {
                is_hidden(&it.key) && Id::of_key(&it.key).is_some_and(|id| ids.contains(&id))
            };
            let mut pages: Vec<_> = self.writes.extract_if(.., is_new).collect();
            // They are written from the end, and no page may exist without its owner.
            pages.sort_by_key(|it| is_owner(&it.key));
            self.new_pages = Some(pages);
        }
        while let Some(pages) = &mut self.new_pages
            && let Some(page) = pages.last()
        {
            if matches!(exists(shards, page), Err(Halt::Wait(_))) {
                try_map_all(pages.iter().rev().take(LOOKAHEAD_COUNT), |it| exists(shards, it))?;
            }
            let (token, store) = (page.token, shards.store(page.token));
            let mutations = store.shard.assign_versions(std::slice::from_ref(page));
            store.admit(&mutations, page.role).map(|()| store.apply_all(&mutations))?;
            // The record that follows the pages has a later hold.
            store.take_hold();
            shards.budget().add(cost(page));
            gridkv_cluster::probe!(true, "a page is written before its commit");
            pages.pop();
            if shards.budget().is_spent() {
                return Err(shards.store(token).pause());
            }
        }
        Ok(())
    }

    fn admit<'w>(
        &'w self,
        shards: &mut Shards,
        markers: &'w [KeyWrite],
    ) -> Result<ShardMutations<'w>> {
        let by_shard = assign_versions(shards, markers, &self.writes);
        let role = self.role();
        let is_certain = self.is_prepared || (self.is_unconditional && !shards.have_logs());
        let admitted = shards.stores().zip(&by_shard).try_for_each(|(store, mutations)| {
            if is_certain { store.admit_reserved(mutations) } else { store.admit(mutations, role) }
        });
        if matches!(admitted, Err(Halt::Wait(_))) {
            self.load_keys(shards, markers)?;
        }
        admitted.map(|()| by_shard)
    }

    /// Admits the writes, and applies them if they must be applied together or fit into this
    /// iteration. Returns their number, and the batches that apply them in steps.
    fn admit_and_apply(&self, shards: &mut Shards) -> Result<(usize, Vec<(u16, SteppedBatch)>)> {
        let markers = self.markers(shards);
        let by_shard = self.admit(shards, &markers)?;
        if !shards.have_logs() && writes_per_iteration(&self.writes) < self.writes.len() {
            return Ok((0, Vec::new()));
        }
        let mut batches = Vec::new();
        for (view, mutations) in shards.views().zip(&by_shard) {
            let index = view.store().shard.index();
            let is_marked = self.marked.contains(&index);
            let (marker, writes) = mutations.split_at(usize::from(is_marked));
            // No other write may come between the record of a flush and its effect.
            let may_pause = self.flushed_database.is_none();
            let batch =
                may_pause.then(|| SteppedBatch::begin(view, &self.writes, writes)).flatten();
            let (mutations, writes) = if batch.is_some() {
                (marker, &[][..])
            } else {
                (&mutations[..], &self.writes[..])
            };
            batches.extend(batch.map(|it| (index, it)));
            match self.decision.as_ref().filter(|_| is_marked) {
                Some(decision) => view.store().apply_marked(decision.serial, mutations, writes),
                None => view.store().apply_writes(mutations, writes),
            }
        }
        shards.budget().add(self.writes.iter().map(cost).sum());
        Ok((self.writes.len(), batches))
    }
}

fn assign_versions<'w>(
    shards: &mut Shards,
    markers: &'w [KeyWrite],
    writes: &'w [KeyWrite],
) -> ShardMutations<'w> {
    for writes in writes.chunks(PREFETCH_COUNT).take(PREFETCH_ROUND_COUNT_MAX) {
        shards
            .prefetch(&writes.iter().map(|it| it.token).collect::<SmallVec<[_; PREFETCH_COUNT]>>());
    }
    let assign =
        |it: &mut Shard| [it.assign_versions(markers), it.assign_versions(writes)].concat();
    shards.iter_mut().map(assign).collect()
}

/// Some stores must read from disk to know whether a key exists, before they can write it.
fn exists(shards: &mut Shards, write: &KeyWrite) -> Result<bool> {
    shards.store(write.token).contains(Key { bytes: &write.key, token: write.token })
}

fn cost(write: &KeyWrite) -> usize {
    write_work(write.value.as_deref())
}

/// Returns the number of writes to apply in one event loop iteration, which is at least one.
fn writes_per_iteration(writes: &[KeyWrite]) -> usize {
    let mut spent = 0;
    let is_last = |write| {
        spent += cost(write);
        spent >= WorkBudget::PER_ITERATION
    };
    writes.iter().position(is_last).map_or(writes.len(), |last| last + 1)
}
