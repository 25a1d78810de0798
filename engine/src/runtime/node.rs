//! The state that all cores of a node share.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;

use event_listener::Event;
use gridkv_cluster::WallTime;
use gridkv_core::replication::ReplicationSetup;
#[cfg(feature = "node")]
use gridkv_core::scripts::cache::ScriptRegistry;
use gridkv_core::shards::Layout;
use gridkv_net::ring::Config as RingConfig;
use gridkv_storage::read_index::IndexReader;

use crate::api::changes::Followed;
use crate::api::closure::OnRemoval;
use crate::api::keyspaces::Keyspaces;
use crate::api::loads::Loads;
use crate::backup::snapshot::Snapshots;
use crate::config::Config;
#[cfg(feature = "node")]
use crate::config::rewrite::Changed;
#[cfg(feature = "node")]
use crate::peers::control::CONTROL_CORE;
#[cfg(feature = "node")]
use crate::peers::events::Events;
#[cfg(feature = "node")]
use crate::peers::reports::Reports;
#[cfg(feature = "node")]
use crate::peers::start::ClusterNode;
use crate::runtime::cpus::Places;
use crate::runtime::fork::Process;
use crate::runtime::mailbox::Port;
use crate::runtime::routing::PubSub;
#[cfg(feature = "node")]
use crate::runtime::sockets::listen::ClientListener;
use crate::runtime::token_keys::TokenKeys;
#[cfg(feature = "node")]
use crate::server::commands::Handler;
#[cfg(feature = "node")]
use crate::server::secure::TlsListener;
#[cfg(feature = "node")]
use crate::server::users::Users;

/// Each core has 128 receive buffers of 16 KiB: a pipeline of small requests fits into one, and a
/// client that is silent holds none.
pub(super) const RING: RingConfig =
    RingConfig { submission_count: 1_024, buffer_count: 128, buffer_bytes: 16 << 10 };

/// State shared by all cores of a node and all handles to it.
pub(crate) struct Node {
    pub(crate) config: Config,
    #[cfg(feature = "node")]
    pub(crate) changed: Changed,
    pub(crate) process: Process,
    /// The node's part in a cluster, if it is in one.
    #[cfg(feature = "node")]
    pub(crate) cluster: Option<ClusterNode>,
    pub(crate) ports: Vec<Port>,
    pub(crate) layout: Layout,
    /// The keys that tokens are computed with.
    pub(crate) token_keys: TokenKeys,
    /// The processor of each core, by its number.
    pub(crate) places: Places,
    /// Where clients connect, in the order of each data ring's listeners.
    #[cfg(feature = "node")]
    pub(crate) client_listeners: Vec<ClientListener>,
    /// The listener for clients that use TLS.
    #[cfg(feature = "node")]
    pub(crate) tls_listener: Option<TlsListener>,
    pub(crate) started_at: Instant,
    /// Resident bytes of the process when all cores had started, without those of recovered
    /// records.
    pub(crate) startup_bytes: AtomicU64,
    /// The address of the admin port, once it is open.
    pub(crate) admin_address: OnceLock<SocketAddr>,
    /// Memory of the stores after they had been opened, in bytes.
    pub(crate) recovered_bytes: AtomicU64,
    pub(crate) started_wall: WallTime,
    pub(crate) run_id: String,
    pub(crate) next_client_id: AtomicU64,
    /// Length of the longest value that any shard was ever given, unless all were small.
    pub(crate) longest_value: Arc<AtomicUsize>,
    pub(crate) snapshots: Snapshots,
    #[cfg(feature = "node")]
    pub(crate) events: Events,
    /// What the other members of the cluster say of themselves.
    #[cfg(feature = "node")]
    pub(crate) reports: Reports,
    /// The latest changes, if the engine keeps them.
    pub(crate) followed: Option<Followed>,
    /// By shard; empty without `shared_reads`.
    pub(crate) index_readers: Vec<OnceLock<IndexReader>>,
    pub(crate) pubsub: PubSub,
    pub(crate) on_removal: Option<OnRemoval>,
    pub(crate) loads: Loads,
    pub(crate) keyspaces: Keyspaces,
    /// Notified when a core stops.
    pub(crate) core_stops: Event,
    /// Calls are refused once this is set.
    pub(crate) closed: AtomicBool,
    /// The cores leave their loops once this is set.
    pub(crate) quit: AtomicBool,
    /// Whether some core does without io_uring.
    pub(crate) is_portable: AtomicBool,
    /// Clients are sent to other nodes, because this one is about to stop.
    pub(crate) draining: AtomicBool,
    pub(crate) shutdown_requested: AtomicBool,
    /// By the places of their commands in the table.
    #[cfg(feature = "node")]
    pub(crate) handlers: Vec<Option<Handler>>,
    #[cfg(feature = "node")]
    pub(crate) scripts: ScriptRegistry,
    /// The users with their passwords and rights, and the log of refused commands. A change applies to all cores at
    /// once.
    #[cfg(feature = "node")]
    pub(crate) users: Users,
    /// The filter for log messages.
    pub(crate) log: Mutex<String>,
}

#[cfg(feature = "node")]
impl Node {
    /// Whether keys have copies on other nodes.
    #[inline]
    pub(crate) const fn is_replicated(&self) -> bool {
        self.cluster.is_some()
    }

    pub(crate) fn replication(&self) -> Option<ReplicationSetup> {
        self.is_replicated().then(|| ClusterNode::replication(&self.config.cluster))
    }

    /// Wakes the core that tells other nodes of new subscriptions.
    pub(crate) fn announce_interest(&self) {
        self.ports[CONTROL_CORE].bell().ring();
    }

    /// Whether a client of this node or another can have a near cache.
    pub(crate) const fn may_have_near_caches(&self) -> bool {
        self.is_replicated() || !self.client_listeners.is_empty()
    }

    /// Makes the node stop after it has left its cluster.
    pub(crate) fn stop_for_leaving(&self) {
        self.shutdown_requested.store(true, Ordering::Release);
    }

    /// The first address for clients without TLS, with the port that was chosen.
    pub(crate) fn tcp_address(&self) -> Option<SocketAddr> {
        self.client_listeners.iter().filter(|it| !it.is_secure).find_map(|it| it.address.tcp())
    }

    /// Makes the node stop because another process has its identity.
    pub(crate) fn stop_for_conflict(&self) {
        if let Some(cluster) = &self.cluster {
            cluster.set_conflict();
        }
        self.shutdown_requested.store(true, Ordering::Release);
    }
}

/// Memory of one core's receive buffers, in bytes.
pub(crate) const fn ring_bytes() -> u64 {
    RING.buffer_count as u64 * RING.buffer_bytes as u64
}
