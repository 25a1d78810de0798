//! Counts the keys of each database on this node.
//!
//! Stores keep only a total. A numbered database that is in use is counted by a scan of its slot,
//! and database 0 is the remainder. Without such databases, nothing is scanned.

use std::ops::RangeInclusive;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures_lite::future;
use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::{ShardRange, Token};
use gridkv_core::error::Error;
use gridkv_core::exec::job::Access;
use gridkv_core::scan::STEP_INDEX_SLOTS;
use gridkv_core::shard::Shards;
use gridkv_storage::Stats;

use crate::api::handle::Handle;
use crate::runtime::caller::Caller;
use crate::runtime::executor::sleep;

/// A scan of this many keys counts as cheap.
pub(crate) const CHEAP_COUNT_MAX: u64 = 20_000;

/// How long [`recent`] waits for a scan.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// The result of an expensive scan is reused for this many times its duration.
const REUSE_FACTOR: u32 = 50;

/// The keys of one shard. Only the counts of keys and expiries are meaningful.
#[derive(Clone)]
pub(crate) struct ShardCounts {
    pub(crate) range: ShardRange,
    /// Indexed by database.
    pub(crate) databases: Vec<Stats>,
    /// The numbered databases that may have keys.
    used: Vec<Database>,
}

/// The last result of [`recent`].
#[derive(Default)]
pub(crate) struct Census(Mutex<Cached>);

#[derive(Default)]
struct Cached {
    shards: Option<Vec<ShardCounts>>,
    expires_at: Option<Instant>,
    /// True while a scan continues in the background.
    is_refreshing: bool,
}

fn cached(handle: &Handle) -> MutexGuard<'_, Cached> {
    handle.node().server().census.0.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the totals of the stores as the counts of database 0. O(1) per shard.
async fn totals(handle: &Handle) -> Result<Vec<ShardCounts>, Error> {
    let counts = handle.on_all_shards(Access::Local, |shard| {
        let mut databases = vec![Stats::default(); Database::COUNT];
        databases[0] = shard.stats();
        let used =
            if databases[0].key_count > 0 { shard.store().shard.databases() } else { Vec::new() };
        ShardCounts { range: shard.range(), databases, used }
    });
    counts.await
}

/// Counts the keys of a database among the `tokens` of one shard.
async fn scan(
    handle: &Handle,
    database: Database,
    tokens: RangeInclusive<Token>,
) -> Result<Stats, Error> {
    let (mut total, mut next) = (Stats::default(), Some(*tokens.start()));
    while let Some(from) = next.filter(|it| tokens.contains(it)) {
        let step = move |shards: &mut Shards| {
            let mut total = total;
            let next = shards.store(from).scan(from, STEP_INDEX_SLOTS, &mut |entry| {
                if database.contains(entry.key) {
                    total.key_count += 1;
                    total.expiring_key_count += u64::from(entry.expires_at.is_some());
                    total.expiry_sum_ms += entry.expires_at.map_or(0, |at| at.as_millis().into());
                }
            })?;
            Ok((total, next))
        };
        (total, next) =
            handle.caller().run_retryable(handle.node().layout.core_of(from), step).await?;
    }
    Ok(total)
}

/// Counts the keys of all shards. Linear in the size of the numbered databases.
pub(crate) async fn current(handle: &Handle) -> Result<Vec<ShardCounts>, Error> {
    let mut shards = totals(handle).await?;
    for ShardCounts { range, databases, used } in &mut shards {
        for (database, slot) in used.clone().into_iter().filter_map(|it| Some((it, it.slot()?))) {
            let found = scan(handle, database, slot.first()..=slot.last()).await?;
            databases[database.index()] = found;
            let rest = &mut databases[0];
            rest.key_count = rest.key_count.saturating_sub(found.key_count);
            rest.expiring_key_count =
                rest.expiring_key_count.saturating_sub(found.expiring_key_count);
            rest.expiry_sum_ms = rest.expiry_sum_ms.saturating_sub(found.expiry_sum_ms);
            if found.key_count == 0 {
                let report = move |shards: &mut Shards| {
                    shards.shard(slot.first()).on_database_empty(database);
                    shards.shard(slot.first()).databases()
                };
                *used = handle
                    .caller()
                    .on_shards(handle.node().layout.core_of(slot.first()), report)
                    .await?;
            }
        }
        // The remainder includes the keys of other databases that have just expired or changed.
        if !used.is_empty() && databases[0].key_count <= CHEAP_COUNT_MAX {
            databases[0] = scan(handle, Database::ZERO, range.first()..=range.last()).await?;
        }
    }
    Ok(shards)
}

/// Like [`current`], for monitoring: if the scan is expensive, slow or fails, the result is that of
/// an earlier one. Before the first, all keys count for database 0. Must be called on a core.
pub(crate) async fn recent(handle: &Handle) -> Result<Vec<ShardCounts>, Error> {
    let totals = totals(handle).await?;
    if totals.iter().all(|it| it.used.is_empty()) {
        *cached(handle) = Cached::default();
        return Ok(totals);
    }
    let Cached { expires_at, is_refreshing, .. } = *cached(handle);
    if !is_refreshing && expires_at.is_none_or(|at| at <= Instant::now()) {
        // The calls of this handle fail at shutdown, which stops the scan.
        let (background, (waiter, released)) =
            (Handle::new(Caller::new(handle.node())), oneshot::async_channel());
        handle.spawn_on("", move |_| refresh(background, waiter)).await?;
        let _ = released.await;
    }
    Ok(cached(handle).shards.clone().unwrap_or(totals))
}

/// Updates the cache. Drops `waiter` when that is done, or after [`WAIT_MAX`].
async fn refresh(handle: Handle, waiter: oneshot::Sender<()>) {
    let (started_at, mut waiter) = (Instant::now(), Some(waiter));
    let release = async {
        sleep(WAIT_MAX).await;
        cached(&handle).is_refreshing = true;
        waiter = None;
        future::pending().await
    };
    let shards = future::or(current(&handle), release).await.ok();
    let numbered = shards.iter().flatten().flat_map(|it| &it.databases[1..]);
    let is_expensive =
        waiter.is_none() || numbered.map(|it| it.key_count).sum::<u64>() > CHEAP_COUNT_MAX;
    let expires_at = is_expensive.then(|| Instant::now() + started_at.elapsed() * REUSE_FACTOR);
    let mut cached = cached(&handle);
    *cached = Cached {
        shards: shards.or_else(|| cached.shards.take()),
        expires_at,
        is_refreshing: false,
    };
}
