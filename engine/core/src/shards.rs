//! The shards of one core, and the layout of shards over cores.

use gridkv_cluster::{Instant, ShardRange, Token, TokenKey, WallTime};
use gridkv_storage::{LogPosition, ReadError, Storage};
use smallvec::SmallVec;
use std::rc::Rc;

use crate::account::Effort;
use crate::error::Error;
use crate::pubsub::changed::ChangedKeys;
use crate::shard::{Shard, ShardOptions};
use crate::wait::{DurablePoint, DurablePoints, HoldState, Wait, Waits};

/// The layout of a node's shards over its cores: contiguous runs, as even as possible.
#[derive(Clone, Copy, Debug)]
pub struct Layout {
    /// At least 1.
    pub shard_count: u16,
    /// At least 1. If there are more cores than shards, some have none.
    pub core_count: usize,
}

impl Layout {
    /// The core that runs the shard of `token`.
    #[inline]
    pub fn core_of(self, token: Token) -> usize {
        self.core_of_shard(self.shard_of(token))
    }

    /// The shard that owns `token`, by its number in the node.
    #[inline]
    pub fn shard_of(self, token: Token) -> u16 {
        ShardRange::owner(token, self.shard_count).0
    }

    #[inline]
    /// The core that runs a shard.
    pub fn core_of_shard(self, shard: u16) -> usize {
        usize::from(shard) * self.core_count / usize::from(self.shard_count)
    }

    /// The shards of a core, in order.
    pub fn shards_of(self, core: usize) -> impl Iterator<Item = u16> {
        (0..self.shard_count).filter(move |shard| self.core_of_shard(*shard) == core)
    }
}

/// The shards of one core, in the order of their tokens.
pub struct Shards {
    layout: Layout,
    own_core: usize,
    /// The key that tokens are computed with.
    token_key: TokenKey,
    effort: Effort,
    changed: Rc<ChangedKeys>,
    first: u16,
    shards: Vec<Shard>,
    /// Whether tokens were computed with another key before.
    was_rekeyed: bool,
    next_to_expire: usize,
}

impl Shards {
    /// The keys that have changed on this core, with the directory of subscriptions.
    #[inline]
    pub const fn changed(&self) -> &Rc<ChangedKeys> {
        &self.changed
    }

    pub(crate) fn new(
        layout: Layout,
        own_core: usize,
        stores: Vec<Box<dyn Storage>>,
        options: ShardOptions,
        effort: Effort,
    ) -> Self {
        let first = layout.shards_of(own_core).next().unwrap_or(0);
        assert_eq!(stores.len(), layout.shards_of(own_core).count());
        let open = |(index, store)| {
            Shard::new(index, layout.shard_count, store, options.clone(), effort.clone())
        };
        let shards = layout.shards_of(own_core).zip(stores).map(open).collect();
        let ShardOptions { token_key, changed, .. } = options;
        Self {
            changed,
            layout,
            own_core,
            token_key,
            effort,
            first,
            shards,
            was_rekeyed: false,
            next_to_expire: 0,
        }
    }

    /// The shards and cores of the node.
    pub fn layout(&self) -> Layout {
        self.layout
    }

    /// The key that tokens are computed with.
    #[inline]
    pub fn token_key(&self) -> &TokenKey {
        &self.token_key
    }

    /// Computes tokens with another key from now on. Returns `false` if a shard is not empty.
    pub fn rekey(&mut self, token_key: &TokenKey) -> bool {
        let is_rekeyed = self.shards.iter_mut().all(|shard| shard.rekey(token_key));
        if is_rekeyed {
            self.token_key = token_key.clone();
            self.was_rekeyed = true;
        }
        is_rekeyed
    }

    /// Whether tokens were computed with another key before.
    pub(crate) fn was_rekeyed(&self) -> bool {
        self.was_rekeyed
    }

    /// Whether `token` belongs to this core.
    #[inline]
    pub fn owns(&self, token: Token) -> bool {
        self.core_of(token) == self.own_core
    }

    #[inline]
    /// The core that owns `token`.
    pub fn core_of(&self, token: Token) -> usize {
        // A single core owns everything, so there is nothing to compute.
        if self.layout.core_count == 1 { self.own_core } else { self.layout.core_of(token) }
    }

    /// Runs `work` and writes all its changes at once, or none if it fails or has to wait. After a crash each
    /// shard has either all of the changes that were written to it, or none.
    ///
    /// # Errors
    ///
    /// The errors of `work`, and those of [`Shard::set`].
    pub(crate) fn in_transaction<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.shards.iter_mut().for_each(Shard::open_write_set);
        let mut result = work(self);
        if let ([shard], true) = (&mut self.shards[..], result.is_ok()) {
            return shard.commit_write_set().and(result);
        }
        for shard in &mut self.shards {
            if result.is_ok()
                && let Err(error) = shard.admit_write_set()
            {
                result = Err(error);
            }
        }
        let applies = result.is_ok();
        self.shards.iter_mut().for_each(|shard| shard.close_write_set(applies));
        result
    }

    /// The work of this turn.
    #[inline]
    pub const fn effort(&self) -> &Effort {
        &self.effort
    }

    /// The shard of a token of this core.
    ///
    /// # Panics
    ///
    /// When the token belongs to another core.
    #[inline]
    pub fn of(&mut self, token: Token) -> &mut Shard {
        let shard = ShardRange::owner(token, self.layout.shard_count);
        &mut self.shards[usize::from(shard.0 - self.first)]
    }

    /// The first and the last token that this core owns; `None` for a core without a shard.
    pub fn ends(&self) -> Option<(Token, Token)> {
        let range = |shard: &Shard| ShardRange::new(shard.index(), self.layout.shard_count);
        let (first, last) = (self.shards.first()?, self.shards.last()?);
        Some((range(first).first(), range(last).last()))
    }

    /// A shard of this core, by its number in the node.
    ///
    /// # Panics
    ///
    /// When the shard belongs to another core.
    pub(crate) fn by_index(&mut self, index: u16) -> &mut Shard {
        &mut self.shards[usize::from(index - self.first)]
    }

    /// Prefetches the memory that lookups will read; tokens of other cores are skipped.
    pub fn prefetch(&self, tokens: &[Token]) {
        if self.layout.core_count == 1
            && let [shard] = &self.shards[..]
        {
            return shard.prefetch(tokens);
        }
        for shard in &self.shards {
            let own: SmallVec<[Token; 32]> =
                tokens.iter().copied().filter(|token| shard.range().contains(*token)).collect();
            shard.prefetch(&own);
        }
    }

    /// Sets the time by which expiries are judged and versions given. A driver calls it when a turn begins.
    pub fn set_now(&mut self, now: WallTime) {
        for shard in &mut self.shards {
            shard.set_now(now);
        }
    }

    /// The reason why some of the shards refuse writes for lack of space, for operators.
    pub fn fullness(&self) -> Option<&'static str> {
        if self.iter().any(Shard::is_full) {
            Some("the disk is full: writes are refused")
        } else {
            let is_full = self.iter().any(Shard::is_out_of_memory);
            is_full.then_some("the memory is full (max_memory): writes are refused")
        }
    }

    /// Removes records that had expired by `until`, with a bounded amount of work. Shards take
    /// turns.
    pub(crate) fn collect_expired(&mut self, budget: usize, until: WallTime) -> usize {
        if self.shards.is_empty() {
            return 0;
        }
        self.next_to_expire = (self.next_to_expire + 1) % self.shards.len();
        self.shards[self.next_to_expire].collect_expired(budget, until)
    }

    /// Gives each store its turn.
    pub(crate) fn turn(&mut self, now: Instant) {
        for shard in &mut self.shards {
            shard.turn(now);
        }
    }

    /// The next ticket that is ready.
    pub(crate) fn poll_ready(&mut self) -> Option<(Wait, Result<(), ReadError>)> {
        self.shards.iter_mut().find_map(|shard| {
            let (ticket, result) = shard.poll_ready()?;
            Some((Wait { shard: shard.index(), ticket }, result))
        })
    }

    /// Releases the values that were read for a ticket.
    pub(crate) fn release(&mut self, wait: Wait) {
        self.by_index(wait.shard).release(wait.ticket);
    }

    /// The tickets that the last job waits for before it is run again; empty if it has ended.
    pub(crate) fn take_waits(&mut self) -> Waits {
        let waits: Waits = self.shards.iter_mut().flat_map(Shard::take_waits).collect();
        if !waits.is_empty() {
            // It has shown nothing of the other shards either.
            self.take_holds();
        }
        waits
    }

    /// Forgets the tickets of a job that is not run again.
    pub(crate) fn forget_waits(&mut self) {
        self.shards.iter_mut().for_each(Shard::forget_wait);
    }

    /// The positions that must be durable before the result of the last job may be sent.
    pub(crate) fn take_holds(&mut self) -> DurablePoints {
        self.shards.iter_mut().filter_map(Shard::take_hold).collect()
    }

    /// The state of a hold, as of the last turn.
    pub fn hold_state(&self, hold: DurablePoint) -> HoldState {
        self.shards[usize::from(hold.shard - self.first)].hold_state(hold.position)
    }

    /// The position up to which the holds of each shard are decided.
    pub(crate) fn decided(&self) -> SmallVec<[(u16, LogPosition); 8]> {
        self.shards.iter().map(|shard| (shard.index(), shard.decided())).collect()
    }

    /// Whether the stores have logs, and so have work in every turn.
    #[inline]
    pub fn have_logs(&self) -> bool {
        self.shards.first().is_some_and(Shard::has_log)
    }

    /// The shards themselves, for a core that lends them.
    pub(crate) const fn all_mut(&mut self) -> &mut Vec<Shard> {
        &mut self.shards
    }

    /// Holds the answer of the current job until `hold` is durable.
    pub fn hold(&mut self, hold: DurablePoint) {
        self.by_index(hold.shard).hold_until(hold.position);
    }

    /// The shards, in order.
    pub fn iter(&self) -> impl Iterator<Item = &Shard> {
        self.shards.iter()
    }

    /// The shards, in order.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Shard> {
        self.shards.iter_mut()
    }
}

/// The logs of a core, ready for a snapshot.
#[derive(Debug)]
pub struct Rolled {
    /// For each shard, the names of files that do not change any more; `None` when the stores have none.
    pub files: Option<Vec<Vec<String>>>,
    /// Records that were appended to the logs.
    pub record_count: u64,
}

/// The work of a job that rolls a core's logs. The job ends when all earlier writes are durable.
pub fn roll_logs() -> impl FnMut(&mut Shards) -> Result<Rolled, Error> + Send {
    let mut rolled_count = 0;
    // Run again when a log has no room to roll; logs that were rolled already are skipped.
    move |shards: &mut Shards| {
        for shard in shards.iter_mut().skip(rolled_count) {
            shard.roll()?;
            rolled_count += 1;
        }
        let logs = shards.iter().filter_map(Shard::log_stats);
        let record_count = logs.map(|log| log.record_count).sum();
        let files = shards.iter_mut().map(Shard::settled_files).collect();
        Ok(Rolled { files, record_count })
    }
}

/// Runs `work` for each item, also after one that has to wait: so all that is missing is read at the same time.
///
/// # Errors
///
/// The first error of `work`; [`Error::Busy`] only if there is no other.
pub fn for_all<I, T>(
    items: impl IntoIterator<Item = I>,
    mut work: impl FnMut(I) -> Result<T, Error>,
) -> Result<Vec<T>, Error> {
    let (mut results, mut must_wait) = (Vec::new(), false);
    for item in items {
        match work(item) {
            Ok(result) => results.push(result),
            Err(Error::Busy) => must_wait = true,
            Err(error) => return Err(error),
        }
    }
    if must_wait { Err(Error::Busy) } else { Ok(results) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cores_own_contiguous_runs_of_shards() {
        for core_count in 1..9 {
            for shard_count in 1..20 {
                let layout = Layout { shard_count, core_count };
                let all: Vec<u16> =
                    (0..core_count).flat_map(|core| layout.shards_of(core)).collect();
                assert_eq!(all, (0..shard_count).collect::<Vec<_>>());
                for core in 0..core_count {
                    for shard in layout.shards_of(core) {
                        let first = ShardRange::new(shard, shard_count).first();
                        assert_eq!(layout.core_of(first), core);
                    }
                }
            }
        }
    }
}
