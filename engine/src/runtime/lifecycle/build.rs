//! Builds the state of one core, on that core's thread.

use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use gridkv_cluster::ShardRange;
use gridkv_core::error::{Outcome, error_chain};
use gridkv_core::machine::{Core, CoreSetup};
use gridkv_core::pubsub::changed::ChangedKeys;
use gridkv_core::shard::indexes::RemovalListener;
use gridkv_core::shard::{Shard, ShardOptions};
use gridkv_net::ring::DataRing;
use gridkv_storage::disk::IoPort;
use gridkv_storage::{Eviction, Options, Registry, Reporting, Storage, Tombstones};

use crate::clock::SystemClock;
use crate::config::RuntimeKind;
use crate::error::{OpenError, invalid_option};
use crate::runtime::closure;
use crate::runtime::data::DataDir;
use crate::runtime::lifecycle::cpus;
use crate::runtime::lifecycle::recovery::Recovery;
use crate::runtime::node::{Node, RING_CONFIG};
use crate::runtime::plugin::Driver;
use crate::runtime::routing::Routing;
use crate::runtime::state::CoreState;
use crate::runtime::tasks::Tasks;
use crate::telemetry::counters::Counters;
use crate::telemetry::recorder::Recorder;

/// Builds everything that a core owns. Must run on the core's thread.
pub(super) fn build_core<D: Driver>(
    id: usize,
    node: &Arc<Node>,
    listeners: Vec<OwnedFd>,
    registry: &Registry,
    data: Option<&DataDir>,
    recovery: &mut Recovery,
) -> Result<D, OpenError> {
    let (mut ring, io) = open_io(id, node)?;
    listeners.into_iter().for_each(|listener| ring.listen(listener));
    let open = |index| open_store(index, node, registry, data, &io);
    let stores = node.layout.shards_of(id).map(open).collect::<Result<_, _>>()?;
    let mut core = new_core(id, node, stores);
    if let Some(data) = data.filter(|_| node.config.is_on_disk()) {
        core.shards.set_now(node.start_time);
        let problem = "cannot roll back an incomplete transaction";
        recovery
            .run(&mut core, &io, data, node)
            .map_err(|error| OpenError::Storage(format!("{problem}: {error}")))?;
    }
    core.shards.iter_mut().try_for_each(|shard| open_indexes(shard, node, &io))?;
    if node.config.has_shared_reads {
        for (shard, reader) in core.share_reads() {
            node.shared_readers[usize::from(shard)].get_or_init(|| reader);
        }
    }
    let now = Instant::now();
    let recorder = Recorder::new(now, node.config.latency_threshold);
    let tasks = Tasks::new(Arc::clone(node.ports[id].doorbell()), Rc::clone(&recorder.stalls));
    let state = CoreState {
        id,
        node: Arc::clone(node),
        routing: Routing::new(id, &core, &node.pubsub),
        core,
        io,
        settings: node.config.clone(),
        counters: Counters::default(),
        tasks: Rc::new(tasks),
        recorder,
        now,
        alarms: Default::default(),
        last_message_at: now,
        iteration_wall: gridkv_cluster::WallTime::EPOCH,
    };
    D::new(state, ring)
}

/// Opens a core's network and disk I/O, falling back to the portable runtime if allowed.
fn open_io(id: usize, node: &Node) -> Result<(DataRing, IoPort), OpenError> {
    let (doorbell, configured) = (node.ports[id].doorbell(), node.config.runtime);
    if configured != Some(RuntimeKind::Portable) {
        let open_ring = |()| Ok(DataRing::new(&RING_CONFIG, Arc::clone(doorbell))?);
        let reason = match cpus::check_kernel().and_then(open_ring) {
            Ok(ring) => return Ok((ring, IoPort::new())),
            Err(error) if configured.is_some() => return Err(error),
            Err(error) => error,
        };
        // Only the first core to fall back warns.
        if !node.is_portable.swap(true, Ordering::Relaxed) {
            tracing::warn!(%reason, "using epoll and disk threads, which are slower");
        }
    }
    node.is_portable.store(true, Ordering::Relaxed);
    let core_error =
        |error: std::io::Error| OpenError::Core { core: id, reason: error.to_string() };
    let ring = DataRing::portable(&RING_CONFIG, Arc::clone(doorbell)).map_err(core_error)?;
    Ok((ring, IoPort::with_workers(doorbell.try_clone_fd().map_err(core_error)?)))
}

/// Creates the state machine of a core from its stores.
fn new_core(id: usize, node: &Node, stores: Vec<Box<dyn Storage>>) -> Core {
    let config = &node.config;
    let shard_options = ShardOptions {
        token_key: node.token_keys.current().clone(),
        durability: config.durability,
        value_bytes_max: config.max_value,
        longest_value: Arc::clone(&node.longest_value),
        sequencer: Arc::clone(&node.sequencer),
        memory_budget: Arc::clone(&node.memory_budget),
        changed_keys: Rc::new(ChangedKeys::new(Arc::clone(&node.pubsub.directory))),
    };
    let mut core = Core::new(CoreSetup {
        id,
        layout: node.layout,
        stores,
        shards: shard_options,
        waiting_bytes_max: config.waiting_limit,
        clock: Rc::new(SystemClock),
        replication: node.cluster.map(|cluster| cluster.replication_setup(config)),
    });
    core.budget().limits().set(config.request_limits_on(node.layout.core_count));
    core.budget().working_memory().replace(Arc::clone(&node.working_memory));
    core.budget().long_scripts().replace(Arc::clone(&node.long_scripts));
    core.with_replication(|replication, _| {
        replication.set_trace_sample(config.cluster.trace_sample);
        node.recovered_bytes.fetch_add(replication.slot_bytes() as u64, Ordering::Relaxed);
    });
    for shard in core.shards.iter_mut() {
        shard.set_memory_limit(config.max_memory, config.eviction);
        shard.set_cache_limit(config.cache_bytes());
        node.recovered_bytes.fetch_add(shard.stats().memory_bytes, Ordering::Relaxed);
        if let (Some(change_logs), Some(bytes)) = (&node.change_logs, config.change_log) {
            shard.set_change_log(change_logs.open(shard.index(), bytes));
        }
    }
    core
}

/// Attaches the removal listener to a shard, as configured.
fn open_indexes(shard: &mut Shard, node: &Node, io: &IoPort) -> Result<(), OpenError> {
    let config = &node.config;
    let has_observers = node.removal_listener.is_some() || node.may_have_tracking_clients();
    if !has_observers {
        return Ok(());
    }
    let listener = node.removal_listener.clone().map(|listener| -> RemovalListener {
        Box::new(move |key, cause| {
            if let Err(error) = closure::catch_panic(Outcome::NotApplied, || listener(key, cause)) {
                tracing::error!(%error, "the removal listener panicked");
            }
        })
    });
    let reporting = shard.open_indexes(listener);
    if reporting == Reporting::Nothing && node.removal_listener.is_some() {
        let problem = "`on_removal` needs a backend with `Records::observe`";
        return Err(invalid_option("storage", problem));
    }
    if config.keyspace_events.has(b'x') {
        shard.keep_expiring_keys();
    }
    let loaded: Result<(), Box<dyn std::error::Error>> =
        shard.load_keys(|| Ok(io.drive(io.has_submissions() || io.in_flight() > 0)?));
    io.close_private_ring();
    let problem = "cannot read all keys for `on_removal`";
    loaded.map_err(|error| OpenError::Storage(format!("{problem}: {error}")))
}

/// Opens the store of the shard `index` with the configured backend.
fn open_store(
    index: u16,
    node: &Node,
    registry: &Registry,
    data: Option<&DataDir>,
    io: &IoPort,
) -> Result<Box<dyn Storage>, OpenError> {
    let shard_count = node.layout.shard_count;
    let config = &node.config;
    let options = Options {
        range: ShardRange::new(index, shard_count),
        token_key: node.token_keys.current().clone(),
        disk: data.filter(|_| config.is_on_disk()).map(|data| data.disk_options(config, index, io)),
        memory_bytes_max: config.max_memory.map(|bytes| bytes / u64::from(shard_count)),
        // The shard may have borrowed more than an equal share. It gets its policy with its lease.
        eviction: Eviction::Refuse,
        tombstones: if node.is_replicated() { Tombstones::Keep } else { Tombstones::Drop },
        seed: node.start_time.as_millis() ^ u64::from(index),
    };
    let backend = registry.get(&config.storage).map_err(|it| OpenError::Storage(it.to_string()))?;
    backend.open(&options).map_err(|error| OpenError::Storage(error_chain(&error)))
}
