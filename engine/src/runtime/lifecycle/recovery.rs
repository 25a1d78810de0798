//! Completes the transactions that a crash interrupted, before any core serves requests. See
//! [`gridkv_core::shard::prepared`].

use std::error::Error;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender};
use gridkv_cluster::Instant;
use gridkv_core::machine::Core;
use gridkv_core::shard::Shard;
use gridkv_core::shard::prepared::CommitId;
use gridkv_storage::disk::IoPort;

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
    committed: Barrier<Vec<CommitId>>,
    done: Barrier<()>,
}

impl Recovery {
    pub(super) fn for_cores(count: usize) -> impl Iterator<Item = Self> {
        let barriers = Barrier::for_cores(count).into_iter().zip(Barrier::for_cores(count));
        barriers.map(|(committed, done)| Self { committed, done })
    }

    /// Blocks until all cores have recovered. `started_at` is the origin of the stores' clock.
    pub(crate) fn run(
        &mut self,
        core: &mut Core,
        io: &IoPort,
        started_at: std::time::Instant,
    ) -> Result<(), Box<dyn Error>> {
        let shards = &mut core.shards;
        let own = shards.iter_mut().flat_map(Shard::read_lanes).collect();
        let committed = self.committed.exchange(&own)?.concat();
        let run_disk = || -> Result<_, Box<dyn Error>> {
            // A store may wait for a timer or for one of its threads instead of the disk.
            std::thread::sleep(Duration::from_millis(1));
            io.drive(false)?;
            Ok(Instant::ZERO + started_at.elapsed())
        };
        let count: Result<usize, _> =
            shards.iter_mut().map(|it| it.recover_prepared(&committed, run_disk)).sum();
        io.close_private_ring();
        if let count @ 1.. = count? {
            tracing::info!(count, "completed transactions that a crash had interrupted");
            // A standalone node may have been restarted as the first member of a cluster.
            let latest = shards.iter().map(Shard::highest_version).max().unwrap_or_default();
            core.advance_clocks(latest.timestamp);
        }
        self.done.exchange(&())?;
        core.shards.iter_mut().for_each(Shard::clear_lanes);
        Ok(())
    }
}
