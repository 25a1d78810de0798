//! Waits for the outcome of the batches that slot leaders have proposed before a snapshot's cut.
//!
//! A cluster-wide snapshot waits for a quorum of each slot before a member rolls its log. Otherwise
//! the only member that logs a delayed batch might already have newer records of some of its keys.
//!
//! Every snapshot also waits until its segments are sealed, so that a shortened one can be recognized.

use std::time::{Duration, Instant};

use futures_lite::future::block_on;
use gridkv_cluster::Timestamp;
use gridkv_core::error::Error;

use crate::runtime::caller::Caller;
use crate::runtime::state::CoreState;

const WAIT_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Returns true if all batches that were open at the given time are applied or discarded. Blocks.
pub(crate) type SettleCheck = fn(&Caller, Instant) -> bool;

/// The parameters of a member's part of a cluster-wide snapshot.
#[derive(Clone, Copy)]
pub(crate) struct ClusterCut {
    pub(crate) cut: Timestamp,
    pub(crate) are_members_settled: SettleCheck,
}

/// Blocks until the batches that are open now pass `check`. Returns `None` on timeout.
pub(crate) fn wait_until_settled(caller: &Caller, check: SettleCheck) -> Option<()> {
    let since = Instant::now();
    while !check(caller, since) {
        if since.elapsed() > WAIT_MAX {
            return None;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Some(())
}

/// The [`SettleCheck`] of this node. If a core has stopped, the snapshot's next step reports it.
pub(super) fn is_node_settled(caller: &Caller, since: Instant) -> bool {
    block_on(is_settled(caller, since.elapsed())).unwrap_or(true)
}

/// Returns true if no batch on this node has been open for `age` or longer.
pub(crate) async fn is_settled(caller: &Caller, age: Duration) -> Result<bool, Error> {
    let age = u64::try_from(age.as_nanos()).unwrap_or(u64::MAX);
    let check = move |state: &mut CoreState| {
        let time =
            gridkv_cluster::Instant::from_nanos(state.instant().as_nanos().saturating_sub(age));
        state.core.replication.as_ref().is_none_or(|it| it.is_settled(time))
    };
    Ok(!caller.on_all_cores(check).await?.contains(&false))
}

/// Blocks until the named segments of each shard of a core are sealed.
pub(super) fn wait_until_sealed(
    caller: &Caller,
    core: usize,
    names: &[Vec<String>],
) -> Result<(), Error> {
    loop {
        let names = names.to_vec();
        let check = caller.run_retryable(core, move |shards| {
            shards.iter().zip(&names).map(|(shard, names)| shard.are_sealed(names)).collect()
        });
        let are_sealed: Vec<bool> = block_on(check)?;
        if !are_sealed.contains(&false) {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
