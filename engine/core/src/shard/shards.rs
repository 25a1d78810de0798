//! The shards of one core, and the layout of shards over cores.

use std::rc::Rc;

use gridkv_cluster::wire::call::Report;
use gridkv_cluster::{Instant, ShardRange, Token, TokenKey, WallTime};
use gridkv_storage::replica::BACKLOG_BYTES_MAX;
use gridkv_storage::{LogPosition, ReadError, Storage};
use smallvec::SmallVec;

use super::{Shard, ShardOptions, Store, View};
use crate::account::WorkBudget;
use crate::error::Halt;
use crate::pubsub::changed::ChangedKeys;
use crate::wait::{DurablePoint, DurablePoints, HoldState, ShardTicket, ShardTickets};

/// The number of records that are prefetched together.
const PREFETCH_COUNT: usize = 32;

/// The layout of a node's shards over its cores: contiguous runs, as even as possible.
#[derive(Clone, Copy, Debug)]
pub struct Layout {
    /// The number of shards. At least 1.
    pub shard_count: u16,
    /// The number of cores. At least 1. If there are more cores than shards, some cores have none.
    pub core_count: usize,
}

impl Layout {
    /// Returns the core that owns `token`.
    #[inline]
    pub fn core_of(self, token: Token) -> usize {
        self.core_of_shard(self.shard_of(token))
    }

    /// Returns the index of the shard that owns `token`.
    #[inline]
    pub fn shard_of(self, token: Token) -> u16 {
        ShardRange::owner(token, self.shard_count).0
    }

    /// Returns the core that runs `shard`.
    #[inline]
    pub fn core_of_shard(self, shard: u16) -> usize {
        usize::from(shard) * self.core_count / usize::from(self.shard_count)
    }

    /// Returns the cores that own any shard, in order.
    pub(crate) fn cores_with_shards(self) -> impl Iterator<Item = usize> {
        let is_first =
            move |it: &u16| *it == 0 || self.core_of_shard(*it - 1) != self.core_of_shard(*it);
        (0..self.shard_count).filter(is_first).map(move |it| self.core_of_shard(it))
    }

    /// Returns the shards of a core, in order.
    pub fn shards_of(self, core: usize) -> impl Iterator<Item = u16> {
        (0..self.shard_count).filter(move |shard| self.core_of_shard(*shard) == core)
    }
}

/// The shards of one core, in the order of their tokens.
pub struct Shards {
    layout: Layout,
    local_core: usize,
    /// The hash key for computing tokens.
    token_key: TokenKey,
    budget: WorkBudget,
    changed_keys: Rc<ChangedKeys>,
    first_index: u16,
    /// The number of shards, even while they are lent.
    owned_count: u16,
    shards: Vec<View>,
    /// True if the token key has been replaced.
    was_rekeyed: bool,
    next_to_expire: usize,
    /// The actual time, while that of the shards stands still.
    withheld_now: Option<WallTime>,
}

impl Shards {
    /// Returns this core's changed keys, which also give access to the subscription directory.
    #[inline]
    pub const fn changed_keys(&self) -> &Rc<ChangedKeys> {
        &self.changed_keys
    }

    pub(crate) fn new(
        layout: Layout,
        local_core: usize,
        stores: Vec<Box<dyn Storage>>,
        options: ShardOptions,
        budget: WorkBudget,
    ) -> Self {
        let first_index = layout.shards_of(local_core).next().unwrap_or(0);
        assert_eq!(stores.len(), layout.shards_of(local_core).count());
        let owned_count = u16::try_from(stores.len()).expect("at most the shard count");
        let open = |(index, store)| {
            let mut view =
                View::new(index, layout.shard_count, store, options.clone(), budget.clone());
            view.store().shard.set_backlog_limit(BACKLOG_BYTES_MAX / usize::from(owned_count));
            view
        };
        let shards = layout.shards_of(local_core).zip(stores).map(open).collect();
        let ShardOptions { token_key, changed_keys, .. } = options;
        Self {
            changed_keys,
            layout,
            local_core,
            token_key,
            budget,
            first_index,
            owned_count,
            shards,
            was_rekeyed: false,
            next_to_expire: 0,
            withheld_now: None,
        }
    }

    /// Returns the layout of the node's shards and cores.
    pub fn layout(&self) -> Layout {
        self.layout
    }

    /// Returns the hash key for computing tokens.
    #[inline]
    pub fn token_key(&self) -> &TokenKey {
        &self.token_key
    }

    /// Replaces the token key. Returns `false` if a shard is not empty.
    pub fn rekey(&mut self, token_key: &TokenKey) -> bool {
        let is_rekeyed = self.shards.iter_mut().all(|shard| shard.rekey(token_key));
        if is_rekeyed {
            self.token_key = token_key.clone();
            self.was_rekeyed = true;
        }
        is_rekeyed
    }

    pub(crate) fn was_rekeyed(&self) -> bool {
        self.was_rekeyed
    }

    /// Returns true if this core owns `token`.
    #[inline]
    pub fn owns(&self, token: Token) -> bool {
        self.layout.shard_of(token).wrapping_sub(self.first_index) < self.owned_count
    }

    /// Returns the core that owns `token`.
    #[inline]
    pub fn core_of(&self, token: Token) -> usize {
        // A single core owns everything, so there is nothing to compute.
        if self.layout.core_count == 1 { self.local_core } else { self.layout.core_of(token) }
    }

    /// Returns the work budget of the current event loop iteration.
    #[inline]
    pub const fn budget(&self) -> &WorkBudget {
        &self.budget
    }

    /// Returns the view of the shard that owns `token`. Panics if it belongs to another core.
    #[inline]
    pub fn by_token(&mut self, token: Token) -> &mut View {
        self.by_index(self.layout.shard_of(token))
    }

    /// Returns the first token that this core owns, or `None` if it has no shards.
    pub(crate) fn first_token(&self) -> Option<Token> {
        Some(self.shards.first()?.range().first())
    }

    /// Returns the first and last token that this core owns, or `None` if it has no shards.
    pub fn token_bounds(&self) -> Option<(Token, Token)> {
        Some((self.shards.first()?.range().first(), self.shards.last()?.range().last()))
    }

    /// Returns a shard by its index in the node. Panics if it belongs to another core.
    #[inline]
    pub(crate) fn by_index(&mut self, index: u16) -> &mut View {
        &mut self.shards[usize::from(index - self.first_index)]
    }

    /// Prefetches the memory that lookups will read; tokens of other cores are skipped.
    pub fn prefetch(&self, tokens: &[Token]) {
        if self.layout.core_count == 1
            && let [shard] = &self.shards[..]
        {
            return shard.prefetch(tokens);
        }
        for shard in &self.shards {
            for tokens in tokens.chunks(PREFETCH_COUNT) {
                let (mut owned, mut count) = ([Token::MIN; PREFETCH_COUNT], 0);
                // Ownership is unpredictable, so filter without a branch.
                for token in tokens {
                    owned[count] = *token;
                    count += usize::from(shard.range().contains(*token));
                }
                shard.prefetch(&owned[..count]);
            }
        }
    }

    /// Sets the time used for expiry and for new versions. The driver calls this at the start of
    /// each event loop iteration.
    pub fn set_now(&mut self, now: WallTime) {
        if let Some(withheld) = &mut self.withheld_now {
            *withheld = now;
            return;
        }
        for shard in self.iter_mut() {
            shard.set_now(now);
            shard.with_gate(|gate| gate.set_now(now));
        }
    }

    /// Keeps all keys from expiring until [`Shards::resume_time`]. The caller must prevent other requests.
    pub(crate) fn stop_time(&mut self) {
        self.withheld_now = self.withheld_now.or_else(|| self.shards.first().map(View::now));
    }

    pub(crate) fn resume_time(&mut self) {
        self.withheld_now.take().into_iter().for_each(|now| self.set_now(now));
    }

    /// Advances the time for expiry if the work since the last [`Shards::renew_budget`] may have
    /// taken a millisecond. Requests that follow a slow one would otherwise see expired keys.
    #[inline]
    pub(crate) fn refresh_now(&mut self) {
        const MILLISECOND_WORK: usize = 1_000_000;
        if self.budget().spent() >= MILLISECOND_WORK {
            let now = self.budget().clock().wall();
            if self.shards.iter().all(|shard| shard.now() < now) {
                self.set_now(now);
            }
        }
    }

    /// Starts the next phase of an event loop iteration, with a full work budget and the current
    /// time for expiry.
    #[inline]
    pub fn renew_budget(&mut self) {
        self.refresh_now();
        self.budget().reset();
    }

    /// Returns a message for operators if any shard rejects writes for lack of space.
    pub fn capacity_warning(&self) -> Option<&'static str> {
        if self.iter().any(Shard::is_disk_full) {
            Some(Report::DISK_FULL)
        } else {
            let is_full = self.iter().any(Shard::is_out_of_memory);
            is_full.then_some(Report::MEMORY_FULL)
        }
    }

    /// Removes records that had expired by `cutoff`, with bounded work. Successive calls
    /// visit the shards round-robin.
    pub(crate) fn collect_expired(&mut self, budget: usize, cutoff: WallTime) -> usize {
        if self.shards.is_empty() || self.withheld_now.is_some() {
            return 0;
        }
        self.next_to_expire = (self.next_to_expire + 1) % self.shards.len();
        self.shards[self.next_to_expire].store().shard.collect_expired(budget, cutoff)
    }

    /// Lets each store do its pending work.
    pub(crate) fn tick(&mut self, now: Instant) {
        for view in self.views() {
            view.store().shard.tick(now);
            view.joined.current = None;
        }
    }

    /// Returns the next ticket that is ready.
    pub(crate) fn poll_ready(&mut self) -> Option<(ShardTicket, Result<(), ReadError>)> {
        self.iter_mut().find_map(|shard| {
            let (ticket, result) = shard.poll_ready()?;
            Some((ShardTicket { shard: shard.index(), ticket }, result))
        })
    }

    /// Releases the values that were read for a ticket.
    pub(crate) fn release(&mut self, wait: ShardTicket) {
        if !wait.is_pause() {
            self.by_index(wait.shard).store().shard.release(wait.ticket);
        }
    }

    /// Like [`Shards::take_waits`], for work that has waited before. If it has paused, this releases
    /// its `tickets`, so that a long command does not pin everything that it reads.
    pub(crate) fn take_next_waits(&mut self, tickets: &mut Vec<ShardTicket>) -> ShardTickets {
        let waits = self.take_waits();
        if waits.iter().any(ShardTicket::is_pause) {
            tickets.drain(..).for_each(|ticket| self.release(ticket));
        }
        waits
    }

    /// Takes the tickets that the last job must wait for before it is retried. They are empty if it
    /// has completed.
    pub(crate) fn take_waits(&mut self) -> ShardTickets {
        let waits: ShardTickets = self.stores().flat_map(Store::take_waits).collect();
        if !waits.is_empty() {
            // The job has not returned data from the other shards either.
            self.take_holds();
        }
        waits
    }

    /// Discards the waits of a job that will not be retried.
    pub(crate) fn discard_waits(&mut self) {
        self.stores().for_each(Store::discard_waits);
    }

    /// Takes the positions that must be durable before the last job's result may be sent.
    pub(crate) fn take_holds(&mut self) -> DurablePoints {
        self.stores().filter_map(Store::take_hold).collect()
    }

    /// Returns the state of a hold as of the last event loop iteration.
    pub fn hold_state(&self, hold: DurablePoint) -> HoldState {
        let shard = self.shards[usize::from(hold.shard - self.first_index)].shard();
        shard.expect("a core has no task among its views").hold_state(hold.position)
    }

    /// Returns, for each shard, the position up to which holds are either durable or lost.
    pub(crate) fn resolved_positions(&self) -> SmallVec<[(u16, LogPosition); 8]> {
        self.iter().map(|shard| (shard.index(), shard.resolved_position())).collect()
    }

    /// Returns true if the stores have write-ahead logs, and therefore work in every iteration. A core without
    /// shards has none, whatever the backend.
    #[inline]
    pub fn have_logs(&self) -> bool {
        self.iter().next().is_some_and(Shard::has_log)
    }

    /// Returns the vector of shards, so that the core can lend it.
    pub(crate) const fn as_vec_mut(&mut self) -> &mut Vec<View> {
        &mut self.shards
    }

    /// Holds the result of the current job until `hold` is durable.
    pub fn hold(&mut self, hold: DurablePoint) {
        self.by_index(hold.shard).store().hold_until(hold.position);
    }

    /// Returns the shards in order.
    pub fn iter(&self) -> impl Iterator<Item = &Shard> {
        self.shards.iter().filter_map(View::shard)
    }

    /// Returns the shards in order.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Shard> {
        self.stores().map(|it| &mut it.shard)
    }

    /// Returns the stores in order.
    pub fn stores(&mut self) -> impl Iterator<Item = &mut Store> {
        self.shards.iter_mut().map(View::store)
    }

    /// Returns the views in order.
    pub fn views(&mut self) -> impl Iterator<Item = &mut View> {
        self.shards.iter_mut()
    }

    /// Returns the store of the shard that owns `token`. Panics if it belongs to another core.
    #[inline]
    pub fn store(&mut self, token: Token) -> &mut Store {
        self.by_token(token).store()
    }

    /// Returns the shard that owns `token`. Panics if it belongs to another core.
    #[inline]
    pub fn shard(&mut self, token: Token) -> &mut Shard {
        &mut self.store(token).shard
    }

    /// Returns the order of the node's transactions. Panics if the core has no shard.
    pub(crate) fn sequencer(&self) -> &super::sequencer::Sequencer {
        self.iter().next().expect("the core has a shard").sequencer()
    }
}

/// The rolled write-ahead logs of a core, ready for a snapshot.
#[derive(Debug)]
pub struct RolledLogs {
    /// The names of each shard's immutable files, or `None` if the stores have no files.
    pub files: Option<Vec<Vec<String>>>,
    /// The sum of [`Shard::change_count`].
    pub change_count: u64,
}

/// Returns the work of a job that rolls a core's logs. The job completes when all earlier writes
/// are durable.
pub fn roll_logs() -> impl FnMut(&mut Shards) -> Result<RolledLogs, Halt> + Send {
    let mut rolled_count = 0;
    // The job is retried if a log has no space to roll. Logs that were already rolled are skipped.
    move |shards: &mut Shards| {
        for shard in shards.stores().skip(rolled_count) {
            shard.roll_log()?;
            rolled_count += 1;
        }
        let change_count = shards.iter().map(Shard::change_count).sum();
        let files = shards.stores().map(Store::sealed_files).collect();
        Ok(RolledLogs { files, change_count })
    }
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
