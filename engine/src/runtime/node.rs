//! The state that all cores of a node share.

use std::any::Any;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;

use event_listener::Event;
use gridkv_cluster::WallTime;
use gridkv_core::account::LongScripts;
use gridkv_core::account::working_memory::WorkingMemory;
use gridkv_core::commands::embedded::transaction::interactive::WastedLocks;
use gridkv_core::shard::Layout;
use gridkv_core::shard::sequencer::Sequencer;
use gridkv_net::ring::Config as RingConfig;
use gridkv_storage::budget::MemoryBudget;
use gridkv_storage::shared::SharedReader;

use crate::config::Config;
use crate::runtime::calls::pending::FailedWrites;
use crate::runtime::calls::undelivered::Undelivered;
use crate::runtime::change_logs::ChangeLogs;
use crate::runtime::closure::OnRemoval;
use crate::runtime::lifecycle::cpus::CpuClaims;
use crate::runtime::lifecycle::fork::ForkGeneration;
use crate::runtime::mailbox::Port;
use crate::runtime::plugin::{BackgroundWork, MemberLifecycle};
use crate::runtime::routing::PubSub;
use crate::runtime::token_keys::TokenKeys;

/// Each core has 128 receive buffers of 16 KiB. A pipeline of small requests fits in one, and an
/// idle client holds none.
pub(super) const RING_CONFIG: RingConfig =
    RingConfig { submission_count: 1_024, buffer_count: 128, buffer_bytes: 16 << 10 };

/// The index of the control core, which represents the node in the cluster.
pub(crate) const CONTROL_CORE: usize = 0;

/// State shared by all cores of a node and all handles to it.
pub(crate) struct Node {
    pub(crate) config: Config,
    pub(crate) process: ForkGeneration,
    /// The state of higher layers, at most one value per type.
    pub(crate) extensions: Vec<Arc<dyn Any + Send + Sync>>,
    pub(crate) background: Vec<Arc<dyn BackgroundWork>>,
    /// `None` outside a cluster.
    pub(crate) cluster: Option<&'static dyn MemberLifecycle>,
    pub(crate) ports: Vec<Port>,
    pub(crate) layout: Layout,
    /// The hash keys from which tokens are computed.
    pub(crate) token_keys: TokenKeys,
    /// The CPU of each core, by core index.
    pub(crate) cpu_claims: CpuClaims,
    pub(crate) started_at: Instant,
    /// Resident set size in bytes once all cores had started, excluding recovered records.
    pub(crate) startup_bytes: AtomicU64,
    /// Memory used by the stores right after recovery, in bytes.
    pub(crate) recovered_bytes: AtomicU64,
    /// The wall clock time at startup.
    pub(crate) start_time: WallTime,
    /// A random identifier that changes at every restart.
    pub(crate) run_id: String,
    /// Length of the longest value written to any shard, but at least the small-value threshold.
    pub(crate) longest_value: Arc<AtomicUsize>,
    pub(crate) sequencer: Arc<Sequencer>,
    /// The number of embedded transactions that hold or await locks between their calls.
    pub(crate) interactive_job_count: AtomicUsize,
    /// The number of unfinished embedded transactions that have lost their locks while the application was running.
    pub(crate) overrun_transaction_count: AtomicUsize,
    pub(crate) wasted_locks: Arc<WastedLocks>,
    pub(crate) failed_writes: Arc<FailedWrites>,
    /// True if a core has closed a log that could not make all of its writes durable.
    pub(crate) has_unsynced_writes: AtomicBool,
    pub(crate) long_scripts: Arc<LongScripts>,
    pub(crate) working_memory: Arc<WorkingMemory>,
    pub(crate) memory_budget: Arc<MemoryBudget>,
    /// True if the latest health check found waiting requests, and no work that they could be waiting for.
    pub(crate) is_deadlocked: AtomicBool,
    /// The change logs, if the change stream is enabled.
    pub(crate) change_logs: Option<ChangeLogs>,
    /// The readers of the shards. Empty without `shared_reads`.
    pub(crate) shared_readers: Vec<OnceLock<SharedReader>>,
    pub(crate) pubsub: PubSub,
    pub(crate) removal_listener: Option<OnRemoval>,
    pub(crate) undelivered: Undelivered,
    /// Notified when a core stops.
    pub(crate) core_stopped: Event,
    /// Once set, new calls are rejected.
    pub(crate) closed: AtomicBool,
    /// Once set, the cores leave their event loops.
    pub(crate) quit: AtomicBool,
    /// True if any core runs without io_uring.
    pub(crate) is_portable: AtomicBool,
    /// True while clients are directed to other nodes in preparation for shutdown.
    pub(crate) draining: AtomicBool,
    /// Asks the owner of the engine to shut it down. The node keeps serving until then.
    pub(crate) shutdown_requested: AtomicBool,
    pub(crate) log_filter: Mutex<String>,
}

impl Node {
    /// Returns the state of type `T` that a higher layer has added.
    pub(crate) fn extension<T: 'static>(&self) -> Option<&T> {
        self.extensions.iter().find_map(|extension| extension.downcast_ref())
    }

    /// Returns the indexes of the cores that have stopped.
    pub(crate) fn stopped_cores(&self) -> Vec<usize> {
        let ports = self.ports.iter().enumerate();
        ports.filter_map(|(core, port)| port.is_stopped().then_some(core)).collect()
    }

    /// Returns true if the node is configured for a cluster.
    #[inline]
    pub(crate) const fn is_replicated(&self) -> bool {
        self.cluster.is_some()
    }

    /// Wakes the core that announces new subscriptions to other nodes.
    pub(crate) fn announce_subscriptions(&self) {
        self.ports[CONTROL_CORE].doorbell().ring();
    }

    /// Returns true if a client of this or another node can use client-side caching.
    pub(crate) const fn may_have_tracking_clients(&self) -> bool {
        self.is_replicated() || !self.config.listen.is_empty() || self.config.tls.address.is_some()
    }
}

/// Returns the size of one core's receive buffers, in bytes.
pub(crate) const fn receive_buffer_bytes() -> u64 {
    RING_CONFIG.buffer_count as u64 * RING_CONFIG.buffer_bytes as u64
}
