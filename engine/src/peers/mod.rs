//! A node's part in its cluster: it drives the state machines of `gridkv-cluster`.
//!
//! ```text
//!   core 0                                         every core
//!   SWIM, agreement <-- UDP, control links         coordinator, replicas <-- links to peers' shards
//!        |                                               ^
//!        +------------- what holds now ------------------+
//! ```
//!
//! - [`replicas`]: carries out the outputs of [`gridkv_core::replication`]
//! - [`links`], [`link`], [`batches`], [`traffic`]: connections to peers, and their data; [`transport`]: what carries
//!   them; [`link_log`]: what the log says of them;
//!   [`peers`]: what they have carried
//! - [`arrivals`]: peers that have connected, until they have proven who they are
//! - [`control`]: which nodes are members, and which answer; [`seeds`]: the addresses through which others are
//!   found; [`state_writer`]: writes promises to disk before they are sent
//! - [`pubsub`]: messages for subscribers, and changed keys for near caches
//! - [`redis_view`]: the cluster as Redis' clients see it
//! - [`changes`]: changes that operators request; [`shut_out`]: keys that they revoke
//! - [`spans`]: traced operations in the log, and for OpenTelemetry
//! - [`calls`]: other calls between nodes; [`reports`]: what members say of themselves
//! - [`story`]: what has changed, for people
//!
//! # Invariants
//!
//! - Only [`PeerHost::drain`], which runs after each event, carries out the outputs of the
//!   machine. Nothing in here blocks.

mod arrivals;
pub(crate) mod backup;
mod batches;
mod calls;
pub(crate) mod changes;
pub(crate) mod control;
pub(crate) mod events;
pub(crate) mod host;
pub mod identity_files;
pub(crate) mod link;
mod link_log;
pub(crate) mod links;
pub(crate) mod operations;
mod peers;
mod pubsub;
pub(crate) mod redis_view;
pub(crate) mod repair;
pub(crate) mod replicas;
pub(crate) mod reports;
pub(crate) mod scan;
mod seeds;
mod shared;
mod shut_out;
mod spans;
pub(crate) mod start;
mod state_writer;
pub(crate) mod status;
mod story;
pub(crate) mod traffic;
mod transport;
pub(crate) mod trust;

use gridkv_cluster::Instant;
use gridkv_cluster::replication::{Config, Quorums};
use gridkv_core::pubsub::announcer::Announcer;
use gridkv_core::pubsub::directory::Directory;
use gridkv_net::ring::{ConnectionId, Received};

use self::control::Control;
use self::links::Links;
use crate::config::ClusterConfig;
use crate::runtime::node::CONTROL_CORE;

/// Largest number of unfinished operations on one core.
const OP_COUNT_MAX: usize = 64 << 10;
/// Largest number of bytes of keys and values in them.
const OP_BYTES_MAX: usize = 256 << 20;

/// An event on a peer's connection.
#[derive(Debug)]
pub(crate) enum LinkEvent {
    /// Data has arrived.
    Received(Received),
    /// The peer has closed its end, or is gone.
    Ended(ConnectionId),
    /// Queued data has left.
    Sent,
}

/// One core's connections to the cluster.
pub(crate) struct Cluster {
    pub(crate) links: Links,
    /// Only on the control core.
    pub(crate) control: Option<Box<Control>>,
    /// Likewise, and whether it has heard from a peer since its last turn.
    announcer: Option<Announcer>,
    has_answers: bool,
    /// Descriptors that the data ring has found ready.
    pub(crate) ready: Vec<u32>,
    /// Events on connections to other nodes.
    pub(crate) events: Vec<LinkEvent>,
}

impl Cluster {
    pub(crate) fn new(core: usize, links: Links) -> Self {
        let announcer = (core == CONTROL_CORE).then(|| Announcer::new(fastrand::u64(..)));
        Self {
            links,
            control: None,
            announcer,
            has_answers: false,
            ready: Vec::new(),
            events: Vec::new(),
        }
    }

    /// Whether the announcer needs a turn.
    #[inline]
    pub(crate) fn has_news(&self, directory: &Directory) -> bool {
        self.announcer.as_ref().is_some_and(|it| self.has_answers || it.has_news(directory))
    }

    /// The time of the next turn, if no event comes before.
    pub(crate) fn due_at(&self) -> Option<Instant> {
        let control = self.control.as_ref().and_then(|control| control.due_at());
        [self.links.due_at(), control].into_iter().flatten().min()
    }
}

/// The configuration of a node's coordinators.
fn coordinator_config(options: &ClusterConfig) -> Config {
    Config {
        request_timeout: options.request_timeout,
        quorums: options.quorums(),
        drift_max: options.clock_drift_max,
        has_read_leases: options.has_read_leases,
        op_count_max: OP_COUNT_MAX,
        op_bytes_max: OP_BYTES_MAX,
    }
}

impl ClusterConfig {
    /// The numbers of replicas that `quorum` asks.
    pub(crate) const fn quorums(&self) -> Quorums {
        Quorums { write: self.write_quorum, read: self.read_quorum }
    }
}
