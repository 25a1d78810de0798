//! Counts the keys of each database on this node.
//!
//! That takes constant time, except that the first count after a restart scans the numbered databases.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_lite::future;
use gridkv_cluster::ShardRange;
use gridkv_core::error::Error;
use gridkv_core::exec::job::Access;
use gridkv_core::shard::{DatabaseCounts, Shards};

use crate::api::handle::Handle;
use crate::runtime::caller::Caller;
use crate::runtime::executor::sleep;

/// A scan of this many keys counts as cheap.
pub(crate) const CHEAP_COUNT_MAX: u64 = 20_000;

/// How long [`recent`] waits for a scan.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// The keys of one shard.
pub(crate) struct ShardCounts {
    pub(crate) range: ShardRange,
    pub(crate) databases: Box<DatabaseCounts>,
    /// False if all keys count for database 0, because the scan is incomplete.
    pub(crate) is_divided: bool,
}

/// True while a scan continues in the background.
#[derive(Default)]
pub(crate) struct Census(AtomicBool);

async fn known(handle: &Handle) -> Result<Vec<ShardCounts>, Error> {
    let counts = handle.on_all_shards(Access::Local, |shard| {
        let divided = shard.store().shard.database_counts();
        let mut databases = Box::new(divided.unwrap_or_default());
        if divided.is_none() {
            databases[0] = shard.stats();
        }
        ShardCounts { range: shard.range(), databases, is_divided: divided.is_some() }
    });
    counts.await
}

/// Counts the keys of all shards.
pub(crate) async fn current(handle: &Handle) -> Result<Vec<ShardCounts>, Error> {
    let mut shards = known(handle).await?;
    for shard in &mut shards {
        let first = shard.range.first();
        while !shard.is_divided {
            let step = move |shards: &mut Shards| shards.store(first).count_databases();
            let core = handle.node().layout.core_of(first);
            if let Some(counts) = handle.caller().run_retryable(core, step).await? {
                (*shard.databases, shard.is_divided) = (counts, true);
            }
        }
    }
    Ok(shards)
}

/// Like [`current`], for monitoring: while the scan is slow or fails, all keys count for database 0.
pub(crate) async fn recent(handle: &Handle) -> Result<Vec<ShardCounts>, Error> {
    let shards = known(handle).await?;
    let is_scanning = &handle.node().server().census.0;
    if shards.iter().all(|it| it.is_divided) || is_scanning.load(Ordering::Relaxed) {
        return Ok(shards);
    }
    // The calls of this handle fail at shutdown, which stops the scan.
    let (background, (sender, receiver)) =
        (Handle::new(Caller::new(handle.node())), oneshot::async_channel());
    handle.spawn_on("", move |_| scan(background, sender)).await?;
    Ok(receiver.await.unwrap_or(shards))
}

/// Completes the counts, and sends them unless that takes longer than [`WAIT_MAX`].
async fn scan(handle: Handle, sender: oneshot::Sender<Vec<ShardCounts>>) {
    let (is_scanning, mut sender) = (&handle.node().server().census.0, Some(sender));
    let give_up = async {
        sleep(WAIT_MAX).await;
        is_scanning.store(true, Ordering::Relaxed);
        sender = None;
        future::pending().await
    };
    let shards = future::or(current(&handle), give_up).await;
    is_scanning.store(false, Ordering::Relaxed);
    let _ = sender.zip(shards.ok()).map(|(sender, shards)| sender.send(shards));
}
