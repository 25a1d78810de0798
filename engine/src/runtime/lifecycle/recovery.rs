//! Rolls all shards back to their common [`RecoveryPoint`], before any core serves requests.

use std::error::Error;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender};
use gridkv_cluster::Instant;
use gridkv_cluster::topology::Flushes;
use gridkv_core::machine::Core;
use gridkv_core::shard::{Shard, Store};
use gridkv_storage::backend::{RecoveryPoint, ShardMarkers};
use gridkv_storage::disk::IoPort;

use crate::runtime::data::DataDir;
use crate::runtime::node::Node;

/// One core's end of a barrier at which all cores share a value. Dropping it fails the others.
struct Barrier<T> {
    senders: Vec<Sender<T>>,
    receiver: Receiver<T>,
}

impl<T: Clone> Barrier<T> {
    fn for_cores(count: usize) -> Vec<Self> {
        let (senders, receivers): (Vec<_>, Vec<_>) =
            (0..count).map(|_| crossbeam_channel::unbounded()).unzip();
        receivers.into_iter().map(|receiver| Self { senders: senders.clone(), receiver }).collect()
    }

    /// Blocks until it can return the values of all cores.
    fn exchange(&mut self, value: &T) -> Result<Vec<T>, &'static str> {
        let count = self.senders.len();
        // A core that has failed receives nothing.
        self.senders.drain(..).for_each(|sender| _ = sender.send(value.clone()));
        let values: Vec<T> = self.receiver.iter().collect();
        if values.len() == count { Ok(values) } else { Err("another core failed to start") }
    }
}

/// One core's part in the recovery.
pub(super) struct Recovery {
    is_first_core: bool,
    markers: Barrier<Vec<ShardMarkers>>,
    rolled_back: Barrier<()>,
    retired: Barrier<bool>,
}

impl Recovery {
    pub(super) fn for_cores(count: usize) -> impl Iterator<Item = Self> {
        let barriers = Barrier::for_cores(count).into_iter().zip(Barrier::for_cores(count));
        let barriers = barriers.zip(Barrier::for_cores(count));
        barriers.enumerate().map(|(core, ((markers, rolled_back), retired))| Self {
            is_first_core: core == 0,
            markers,
            rolled_back,
            retired,
        })
    }

    /// Blocks until all cores have recovered.
    pub(crate) fn run(
        &mut self,
        core: &mut Core,
        io: &IoPort,
        data: &DataDir,
        node: &Node,
    ) -> Result<(), Box<dyn Error>> {
        let own: Vec<_> = core.shards.stores().map(Store::read_markers).collect();
        let all = self.markers.exchange(&own)?.concat();
        let point = RecoveryPoint::of(&all);
        if self.is_first_core {
            // All stores are open, and none can acknowledge a write before the next barrier.
            data.record_progress();
            // The stored topology may still name a recovery that ended before this loss.
            if let Some(cluster) = node.cluster
                && data.is_member()
                && all.iter().any(|it| it.is_damaged)
            {
                cluster.on_data_loss(node);
            }
        }
        let run_disk = &mut || {
            // A store may wait for a timer or for one of its threads instead of the disk.
            std::thread::sleep(Duration::from_millis(1));
            io.drive(false).map(|_| Instant::ZERO + node.started_at.elapsed())
        };
        for (shard, own) in core.shards.stores().zip(&own) {
            if shard.roll_back(point, own, run_disk)? {
                tracing::info!(
                    shard = own.shard,
                    "rolled back a transaction that a crash had interrupted"
                );
            }
        }
        self.rolled_back.exchange(&())?;
        let is_retired = core
            .shards
            .stores()
            .zip(&own)
            .all(|(it, own)| it.retire_recovered(point, own, run_disk));
        let is_replicated = core.replication.is_some();
        for shard in core.shards.stores() {
            shard.resume_flushes()?;
            if is_replicated {
                shard.complete_flushes(run_disk)?;
            } else if let Some(salvaged) = node.extension::<Flushes>() {
                shard.complete_cluster_flushes(salvaged, run_disk)?;
            }
        }
        io.close_private_ring();
        if !self.retired.exchange(&is_retired)?.contains(&false) {
            core.shards.stores().zip(&own).for_each(|(shard, own)| shard.delete_lanes(own));
        }
        if !data.is_member() {
            // A store with a loss has been opened only because the operator accepts it.
            core.shards.iter_mut().for_each(|shard| shard.accept_loss());
        }
        if point.last_serial > 0 {
            // A standalone node may have been restarted as the first member of a cluster.
            let latest = core.shards.iter().map(Shard::highest_version).max().unwrap_or_default();
            core.advance_clocks(latest.timestamp);
        }
        Ok(())
    }
}
