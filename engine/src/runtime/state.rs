//! The state of one core that does not depend on the plugin: its shards, settings and metrics.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use gridkv_core::machine::Core;
use gridkv_core::shard::Shard;
use gridkv_storage::disk::IoPort;
use gridkv_storage::{LogStats, Stats};

use super::mailbox::Port;
use super::routing::Routing;
use super::tasks::{ShardAccess, Tasks};
use crate::config::Config;
use crate::runtime::node::Node;
use crate::telemetry::counters::Counters;
use crate::telemetry::recorder::{PerSecond, Recorder};
use crate::telemetry::stalls::LongestStalls;

/// The state of one core that every build has, with or without the server.
pub(crate) struct CoreState {
    pub(crate) id: usize,
    pub(crate) node: Arc<Node>,
    pub(crate) core: Core,
    /// Runs the stores' disk operations.
    pub(crate) io: IoPort,
    /// The configuration, including changes made by `CONFIG SET` on all cores.
    pub(crate) settings: Config,
    pub(crate) routing: Routing,
    pub(crate) counters: Counters,
    pub(crate) recorder: Recorder,
    pub(crate) tasks: Rc<Tasks>,
    /// Closures that run once their time has come.
    pub(crate) alarms: BTreeMap<Instant, Vec<Box<dyn FnOnce()>>>,
    /// The time at which the current iteration started.
    pub(crate) now: Instant,
    /// The time at which the latest mailbox message was received. Updated only with read leases,
    /// because a lease may expire between the start of the iteration and the message.
    pub(crate) last_message_at: Instant,
    /// The wall clock just before `now` was read.
    pub(crate) iteration_wall: gridkv_cluster::WallTime,
}

impl CoreState {
    /// Returns the sending end of this core's own mailbox.
    #[inline]
    pub(crate) fn port(&self) -> &Port {
        &self.node.ports[self.id]
    }

    /// Returns shard access for an application task.
    pub(crate) fn shard_access(&self) -> ShardAccess {
        ShardAccess::new(&self.tasks, self.id)
    }
}

/// A snapshot of a core's metrics, for `INFO` and Prometheus.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct CoreMetrics {
    pub(crate) counters: Counters,
    pub(crate) per_second: PerSecond,
    pub(crate) store: Stats,
    /// `None` if the stores have no WAL.
    pub(crate) log: Option<LogStats>,
    /// The number of shards that reject writes at their memory limit.
    pub(crate) memory_full_count: u64,
    /// See [`Shard::change_count`].
    pub(crate) change_count: u64,
    pub(crate) client_count: u64,
    /// The number of clients that have used keys or channels.
    pub(crate) data_client_count: u64,
    /// The number of subscribed clients.
    pub(crate) subscriber_count: usize,
    /// The number of clients with tracking on.
    pub(crate) tracking_client_count: usize,
    pub(crate) tracked_key_count: usize,
    pub(crate) tracked_read_count: usize,
    pub(crate) tracked_prefix_count: usize,
    /// Bytes of client buffers.
    pub(crate) client_bytes: u64,
    /// Bytes of waiting requests. A request may be counted both on the core that sent it and on the
    /// core where it waits.
    pub(crate) waiting_bytes: u64,
    /// The part of `waiting_bytes` that was copied on this core.
    pub(crate) copied_bytes: u64,
    /// Bytes of the consensus state of slots.
    pub(crate) slot_bytes: u64,
    /// Bytes of replies that clients have not read.
    pub(crate) unread_bytes: u64,
    /// The longest event loop iteration.
    pub(crate) longest: LongestStalls,
}

impl CoreState {
    /// Collects the metrics of the core and its shards. The driver adds those of the clients.
    pub(crate) fn metrics(&self) -> CoreMetrics {
        let (mut store, mut log) = (Stats::default(), None);
        for shard in self.core.shards.iter() {
            store.add(&shard.stats());
            if let Some(stats) = shard.log_stats() {
                log.get_or_insert_with(LogStats::default).add(&stats);
            }
        }
        if let Some(replication) = &self.core.replication {
            store.hit_count += replication.lookups.hit_count;
            store.miss_count += replication.lookups.miss_count;
        }
        CoreMetrics {
            counters: self.counters,
            per_second: self.recorder.per_second(),
            store,
            log,
            memory_full_count: self.core.shards.iter().filter(|it| it.is_out_of_memory()).count()
                as u64,
            change_count: self.core.shards.iter().map(Shard::change_count).sum(),
            waiting_bytes: self.core.waiting_bytes() as u64,
            copied_bytes: self.core.copied_bytes() as u64,
            slot_bytes: self.core.replication.as_ref().map_or(0, |it| it.slot_bytes() as u64),
            longest: self.recorder.stalls.longest(),
            ..CoreMetrics::default()
        }
    }
}
