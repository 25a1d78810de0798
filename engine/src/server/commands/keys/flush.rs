//! `FLUSHALL` and `FLUSHDB` outside transactions. The keys disappear in one step, and their space is freed
//! incrementally so that no core stalls.
//!
//! The connection's scope does not apply. A cluster-aware client sends the command to every master. The
//! first one flushes all keys, and the others only those that were written in between.

use std::time::Duration;

use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::quorum::Level;
use gridkv_cluster::wire::VERSION_FLUSHDB;
use gridkv_core::commands::listing::check_flush_mode;
use gridkv_core::exec::job::Access;

use super::scan::delete_keys;
use crate::api::handle::Handle;
use crate::peers::calls::clear_cluster;
use crate::peers::scan as replicated;
use crate::runtime::executor::sleep;
use crate::server::commands::{Result, TaskCall};

const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// `FLUSHALL [ASYNC | SYNC]`
pub(crate) async fn flush_all(call: TaskCall) -> Result {
    check_flush_mode(&call.arguments)?;
    flush(&call, None).await?;
    call.reply_ok();
    Ok(())
}

/// `FLUSHDB [ASYNC | SYNC]`
pub(crate) async fn flush_database(mut call: TaskCall) -> Result {
    check_flush_mode(&call.arguments)?;
    let handle = &call.handle;
    if handle.is_replicated()
        && handle.caller().cluster_state().await?.topology.version < VERSION_FLUSHDB
    {
        call.handle = handle.with_consistency(Level::Quorum);
        delete_keys(&call).await?;
    } else {
        flush(&call, Some(call.client.database)).await?;
    }
    call.reply_ok();
    Ok(())
}

async fn flush(call: &TaskCall, database: Option<Database>) -> Result {
    let handle = &call.handle;
    if !handle.is_replicated() {
        handle.flush_node(database).await?;
        await_space(handle).await?;
    } else if !replicated::is_empty(handle).await? {
        clear_cluster(handle, database, || call.client.liveness.is_connected()).await?;
    }
    Ok(())
}

/// Waits while flushed values fill a store, because the client may write next.
async fn await_space(handle: &Handle) -> Result {
    let needs_space =
        || handle.on_all_shards(Access::Local, |it| it.store().shard.needs_flushed_space());
    while needs_space().await?.contains(&true) {
        sleep(SPACE_POLL_INTERVAL).await;
    }
    Ok(())
}
