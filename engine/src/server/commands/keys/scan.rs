//! Commands over all keys: SCAN, CLUSTERSCAN, KEYS, RANDOMKEY, DBSIZE.
//!
//! A scan covers the keys in the connection's database and [scope](crate::server::commands::scope).

use std::ops::RangeInclusive;
use std::time::Instant;

use gridkv_cluster::model::token::database::{Database, name_of};
use gridkv_cluster::model::token::slot_set::SlotSet;
use gridkv_cluster::{ShardRange, Slot, Token};
use gridkv_core::commands::scan::{ScanCommand, StepRequest};
use gridkv_core::error::Error;
use gridkv_core::resp::failure::Failure;
use gridkv_core::scan::{SAMPLE_COUNT, STEP_INDEX_SLOTS, by_database};
use gridkv_core::shard::Shards;
use gridkv_storage::Stats;

use super::reads::{join_all, type_of};
use crate::api::census::{self, CHEAP_COUNT_MAX};
use crate::api::handle::Handle;
use crate::api::scan::step_at;
use crate::peers::redis_view::slot_map::SlotScope;
use crate::peers::scan as replicated;
use crate::runtime::executor::yield_now;
use crate::server::commands::reply::ReplyExt as _;
use crate::server::commands::{Result, TaskCall};

/// The index slots of one step of a scan over a whole cluster. Each step takes a round trip, and its reads wait
/// for the writes of their slots.
const REPLICATED_STEP_SLOTS: usize = 16_384;

/// `SCAN`, `CLUSTERSCAN` and `KEYS`: see [`ScanCommand`].
pub(crate) async fn list_keys(call: TaskCall) -> Result {
    let handle = &call.handle;
    let mut scan = ScanCommand::parse(&call.arguments, handle.node().config.output_limit)?;
    let (database, scope) =
        (call.client.database, slots(&call, slot_scope(&call).filter(|_| !scan.ignores_scope())));
    let next_in_scope = |from| scope.as_ref().map_or(Some(from), |it| it.seek(from));
    // The keys that the replicas have returned and no step has matched yet, and the token after them.
    let (mut fetched, mut resume_at) = (Vec::new().into_iter(), None);
    while let Some(StepRequest { from, budget, pattern }) = scan.poll_step(next_in_scope) {
        check_connected(&call)?;
        let value_type = scan.type_filter();
        let ((mut keys, next), undecided) = if handle.is_replicated() {
            if fetched.len() == 0 {
                let budget = if scan.is_exhaustive() { REPLICATED_STEP_SLOTS } else { budget };
                let is_wanted = |key: &[u8]| database.contains(key);
                let step =
                    replicated::step_by_token(handle, from, budget, scope.as_ref(), is_wanted)
                        .await?;
                (fetched, resume_at) = (step.0.into_iter(), step.1);
            } else {
                yield_now().await;
            }
            let count = if scan.is_exhaustive() { STEP_INDEX_SLOTS } else { usize::MAX };
            let keys = fetched.by_ref().take(count);
            let keys = keys.filter(|key| pattern.matches(key)).collect();
            ((Vec::new(), if fetched.len() == 0 { resume_at } else { Some(from) }), keys)
        } else {
            // A step stays within one shard, and the scope of a port consists of whole shards.
            let step = move |shards: &mut Shards| {
                by_database(shards, (database, value_type), from, budget, |key| {
                    pattern.matches(key)
                })
            };
            step_at(handle, from, step).await?
        };
        keys.extend(filter_by_type(handle, undecided, value_type).await?);
        if let Some(slot) = scan.slot_filter() {
            keys.retain(|key| handle.token_of(key).slot() == slot);
        }
        scan.on_step((keys, next))?;
    }
    let mut chunks = scan.into_reply();
    call.out.replace(chunks.pop().unwrap_or_default());
    call.chunks.replace(chunks);
    Ok(())
}

fn slot_scope(call: &TaskCall) -> Option<SlotScope> {
    call.client.slot_scope(call.handle.node().router())
}

fn database_slot(call: &TaskCall) -> Option<Slot> {
    call.handle.node().token_keys.current().database_slot(call.client.database)
}

/// Returns the slots of `scope` that can hold keys of the client's database, or `None` for all.
fn slots(call: &TaskCall, scope: Option<SlotScope>) -> Option<SlotSet> {
    let Some(slot) = database_slot(call) else { return scope.map(|it| it.slots) };
    let mut slots = SlotSet::default();
    slots.set(slot, scope.is_none_or(|it| it.slots.contains(slot.first())));
    Some(slots)
}

/// A scan over the keys of the client's database.
struct DatabaseScan<'a> {
    call: &'a TaskCall,
    slots: Option<&'a SlotSet>,
    next: Option<Token>,
    /// No step starts after this token.
    last: Token,
    /// The number of index slots in the next step. It grows, because a caller may need only one key.
    budget: usize,
}

impl<'a> DatabaseScan<'a> {
    const ALL: RangeInclusive<Token> = Token::MIN..=Token::MAX;

    const fn new(
        call: &'a TaskCall,
        slots: Option<&'a SlotSet>,
        tokens: RangeInclusive<Token>,
    ) -> Self {
        Self { call, slots, next: Some(*tokens.start()), last: *tokens.end(), budget: SAMPLE_COUNT }
    }

    /// Returns the stored keys of the next step, or `None` at the end.
    async fn step(&mut self) -> Result<Option<Vec<Vec<u8>>>, Error> {
        let from = self.next.and_then(|from| self.slots.map_or(Some(from), |it| it.seek(from)));
        let Some(from) = from.filter(|it| *it <= self.last) else { return Ok(None) };
        let (handle, database, budget) =
            (&self.call.handle, self.call.client.database, self.budget);
        self.budget = REPLICATED_STEP_SLOTS.min(4 * budget);
        let keys;
        (keys, self.next) = if handle.is_replicated() {
            let (budget, is_wanted) =
                (budget.max(STEP_INDEX_SLOTS), |key: &[u8]| database.contains(key));
            replicated::step_by_token(handle, from, budget, self.slots, is_wanted).await?
        } else {
            let budget = budget.min(STEP_INDEX_SLOTS);
            let step =
                move |it: &mut Shards| by_database(it, (database, None), from, budget, |_| true);
            step_at(handle, from, step).await?.0
        };
        Ok(Some(keys))
    }
}

/// Filters keys by value type, if one is requested. The index does not store types, so each key is
/// read.
async fn filter_by_type(
    handle: &Handle,
    keys: Vec<Vec<u8>>,
    value_type: Option<&str>,
) -> Result<Vec<Vec<u8>>, Error> {
    const READ_CONCURRENCY: usize = 32;
    if value_type.is_none() {
        return Ok(keys);
    }
    let mut matching = Vec::new();
    for keys in keys.chunks(READ_CONCURRENCY) {
        let types = join_all(keys.iter().map(|key| type_of(handle, key)).collect()).await;
        for (key, actual_type) in keys.iter().zip(types) {
            matching.extend((actual_type? == value_type).then(|| key.clone()));
        }
    }
    Ok(matching)
}

/// Aborts a scan whose client has disconnected.
fn check_connected(call: &TaskCall) -> Result {
    if call.client.liveness.is_abandoned(Instant::now()) {
        return Err(Failure::text("ERR the client has closed its connection"));
    }
    Ok(())
}

/// `RANDOMKEY`
pub(crate) async fn random_key(call: TaskCall) -> Result {
    let (database, slots) = (call.client.database, slots(&call, slot_scope(&call)));
    let mut random = None;
    if database == Database::ZERO && !call.handle.is_replicated() {
        random = sample_key(&call.handle, slots.as_ref()).await?.filter(|it| database.contains(it));
    }
    // Sampling is bounded, and can miss a few keys among many other records.
    let (first, last) =
        database_slot(&call).map_or((Token::MIN, Token::MAX), |it| (it.first(), it.last()));
    let start = Token(fastrand::u64(first.0..=last.0));
    let mut candidates = Vec::from_iter(random);
    let wanted_count = if candidates.is_empty() { SAMPLE_COUNT } else { 1 };
    for tokens in [start..=last, first..=start] {
        let mut scan = DatabaseScan::new(&call, slots.as_ref(), tokens);
        while candidates.len() < wanted_count
            && let Some(keys) = scan.step().await?
        {
            candidates.extend(keys);
            // The second range may overlap the first by a step.
            candidates.sort_unstable();
            candidates.dedup();
        }
    }
    let random = fastrand::choice(candidates);
    call.reply(|reply| reply.bulk_or_null(random.as_deref().map(name_of)));
    Ok(())
}

/// Returns the number of keys in each shard of a standalone node, or 0 for one outside `scope`.
async fn shard_key_counts(handle: &Handle, scope: Option<&SlotSet>) -> Result<Vec<u64>, Error> {
    let shards = handle.run_on_all(|shard| shard.stats().key_count).await?;
    let count = |(key_count, shard)| {
        let first = ShardRange::new(shard, handle.node().layout.shard_count).first();
        if scope.is_none_or(|slots| slots.contains(first)) { key_count } else { 0 }
    };
    Ok(shards.into_iter().zip(0..).map(count).collect())
}

/// Returns a random key from a shard that is chosen in proportion to its number of keys.
async fn sample_key(handle: &Handle, scope: Option<&SlotSet>) -> Result<Option<Vec<u8>>, Error> {
    let counts = shard_key_counts(handle, scope).await?;
    let total: u64 = counts.iter().sum();
    if total == 0 {
        return Ok(None);
    }
    let mut rank = fastrand::u64(0..total);
    let mut chosen = 0;
    while rank >= counts[chosen] {
        rank -= counts[chosen];
        chosen += 1;
    }
    let layout = handle.node().layout;
    let shard = u16::try_from(chosen).expect("shard indexes fit in 16 bits");
    let first = ShardRange::new(shard, layout.shard_count).first();
    let work = move |shards: &mut Shards| shards.store(first).random_key();
    handle.caller().run_retryable(layout.core_of(first), work).await
}

/// A cluster with at most this many records counts its keys by a scan of a quorum.
const EXACT_RECORD_COUNT_MAX: u64 = 2_000;

/// `DBSIZE`
pub(crate) async fn db_size(call: TaskCall) -> Result {
    let (handle, scope) = (&call.handle, slot_scope(&call));
    let key_count = if handle.is_replicated() && database_slot(&call).is_some() {
        count_keys(&call, scope).await?
    } else if handle.is_replicated() {
        // The estimate includes replicas that lag. As a share, the results of all masters add up.
        let Stats { key_count, hidden_count, tombstone_count, .. } = handle.stats().await?;
        let is_small = key_count + hidden_count + tombstone_count <= EXACT_RECORD_COUNT_MAX;
        match replicated::key_count(handle).await? {
            ..=EXACT_RECORD_COUNT_MAX if is_small => count_keys(&call, scope).await?,
            ..=CHEAP_COUNT_MAX if scope.is_some() => count_keys(&call, scope).await?,
            total => scope.map_or(total, |it| it.share(total)),
        }
    } else {
        let mut shards = census::current(handle).await?;
        shards
            .retain(|shard| scope.as_ref().is_none_or(|it| it.slots.contains(shard.range.first())));
        shards.iter().map(|it| it.databases[call.client.database.index()].key_count).sum()
    };
    call.reply(|reply| reply.number(key_count));
    Ok(())
}

async fn count_keys(call: &TaskCall, scope: Option<SlotScope>) -> Result<u64> {
    let slots = slots(call, scope);
    let (mut scan, mut count) = (DatabaseScan::new(call, slots.as_ref(), DatabaseScan::ALL), 0);
    while let Some(keys) = scan.step().await? {
        check_connected(call)?;
        count += keys.len() as u64;
    }
    Ok(count)
}

/// Deletes the keys of the client's database one by one.
pub(super) async fn delete_keys(call: &TaskCall) -> Result {
    let slots = slots(call, None);
    let mut scan = DatabaseScan::new(call, slots.as_ref(), DatabaseScan::ALL);
    let partly = |error| Error::Partly(Box::new(error));
    let mut step = scan.step().await?;
    while let Some(keys) = step {
        for keys in keys.chunks(STEP_INDEX_SLOTS) {
            let batch = call.handle.batch();
            keys.iter().for_each(|key| _ = batch.delete(key));
            batch.run().await.check().map_err(partly)?;
        }
        step = scan.step().await.map_err(partly)?;
    }
    Ok(())
}
