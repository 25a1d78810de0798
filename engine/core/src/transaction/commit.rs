//! Applies a transaction's writes on one core, where it has locked their keys.

use gridkv_cluster::{Mutation, Token};
use smallvec::SmallVec;

use crate::account::WorkBudget;
use crate::error::{Error, Result};
use crate::shard::overlay::KeyWrite;
use crate::shard::{Key, Shard};
use crate::shards::{Shards, try_map_all};

/// The mutations for each shard of a core.
type ShardMutations<'w> = SmallVec<[Vec<(Token, Mutation<'w>)>; 1]>;

/// The writes of a transaction to one core, and the progress of applying them.
#[derive(Default)]
pub(crate) struct Commit {
    pub(super) writes: Vec<KeyWrite>,
    /// True if the commit removes all keys.
    pub(super) is_flush: bool,
    /// The number of writes applied, or of shards cleared.
    done_count: usize,
    is_prepared: bool,
}

impl Commit {
    /// Returns true if the commit only releases locks.
    pub(crate) const fn is_empty(&self) -> bool {
        self.writes.is_empty() && !self.is_flush
    }

    pub(crate) const fn has_written(&self) -> bool {
        self.done_count > 0
    }

    /// Applies the writes. Fails like [`Shard::set`]. After [`Error::Busy`], the next call resumes
    /// where this one stopped.
    pub(crate) fn resume(&mut self, shards: &mut Shards) -> Result<()> {
        if self.is_flush {
            for shard in shards.iter_mut().skip(self.done_count) {
                shard.clear()?;
                self.done_count += 1;
            }
            return Ok(());
        }
        if self.done_count == 0 {
            self.done_count = self.admit_and_apply(shards)?;
        }
        // Without a log, a crash cannot expose a partial commit, so a large one is spread over
        // several event loop iterations.
        if self.done_count < self.writes.len() {
            let rest = &self.writes[self.done_count..];
            let part = &rest[..writes_per_iteration(rest)];
            for shard in shards.iter_mut() {
                let mutations = shard.assign_versions(part);
                shard.apply_all(&mutations);
            }
            self.done_count += part.len();
            shards.budget().add(WorkBudget::PER_ITERATION);
            if part.len() < rest.len() {
                return Err(Error::Busy);
            }
        }
        Ok(())
    }

    /// Checks that all shards would accept their writes. Fails like [`Commit::resume`].
    pub(crate) fn prepare(&mut self, shards: &mut Shards) -> Result<()> {
        self.admit(shards)?;
        self.is_prepared = true;
        Ok(())
    }

    fn admit(&self, shards: &mut Shards) -> Result<ShardMutations<'_>> {
        if shards.have_logs() {
            // Some stores must read from disk to know whether a key exists.
            try_map_all(&self.writes, |write| {
                shards.by_token(write.token).contains(Key { bytes: &write.key, token: write.token })
            })?;
        }
        let by_shard: ShardMutations<'_> =
            shards.iter_mut().map(|it| it.assign_versions(&self.writes)).collect();
        let admit = if self.is_prepared { Shard::readmit } else { Shard::admit };
        for (shard, mutations) in shards.iter_mut().zip(&by_shard) {
            admit(shard, mutations)?;
        }
        Ok(by_shard)
    }

    /// Admits the writes, and applies them if they must be applied together or fit into this
    /// iteration. Returns the number applied.
    fn admit_and_apply(&self, shards: &mut Shards) -> Result<usize> {
        let by_shard = self.admit(shards)?;
        if !shards.have_logs() && writes_per_iteration(&self.writes) < self.writes.len() {
            return Ok(0);
        }
        for (shard, mutations) in shards.iter_mut().zip(&by_shard) {
            shard.apply_all(mutations);
        }
        shards.budget().add(self.writes.iter().map(cost).sum());
        Ok(self.writes.len())
    }
}

fn cost(write: &KeyWrite) -> usize {
    WorkBudget::REQUEST + write.value.as_ref().map_or(0, Vec::len)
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
