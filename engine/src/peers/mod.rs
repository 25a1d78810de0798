//! The cluster I/O of a node, which drives the state machines of `gridkv-cluster`.
//!
//! ```text
//!   core 0                                         every core
//!   SWIM, consensus <-- UDP, control links         coordinator, replicas <-- shard links
//!        |                                               ^
//!        +------------- cluster state -------------------+
//! ```
//!
//! - [`replicas`]: executes the outputs of [`gridkv_core::replication`]
//! - [`link`]: peer connections and their frames
//! - [`control`]: membership, failure detection and changes of the topology
//! - [`auth`]: which nodes may connect
//! - [`status`]: the state of the cluster for operators, its events and its traces
//! - [`pubsub`]: published messages, and invalidations for client-side caches
//! - [`redis_view`]: the cluster as presented to Redis clients
//! - [`catalog`]: the users and scripts of the cluster
//! - [`calls`]: other RPCs between nodes
//! - [`operations`], [`scan`], [`export`], [`backup`], [`repair`]: cluster-wide operations
//! - [`start`]: builds all of these from the configuration
//!
//! # Invariants
//!
//! - Only [`Driver::drain`](crate::runtime::plugin::Driver::drain), which runs after each event,
//!   executes the outputs of the state machine. Nothing in this module blocks.

pub(crate) mod auth;
pub(crate) mod backup;
pub(crate) mod barrier;
pub(crate) mod calls;
pub(crate) mod catalog;
pub(crate) mod control;
pub(crate) mod export;
pub(crate) mod host;
// Public only for the `gridkv` binary.
pub(crate) mod link;
pub(crate) mod operations;
mod pubsub;
pub(crate) mod redis_view;
pub(crate) mod repair;
pub(crate) mod replicas;
pub(crate) mod scan;
pub(crate) mod settings;
mod shared;
pub(crate) mod start;
pub(crate) mod status;

use gridkv_cluster::Instant;
use gridkv_cluster::quorum::Config;
use gridkv_core::pubsub::announcer::Announcer;
use gridkv_core::pubsub::directory::Directory;
use gridkv_net::ring::{ConnectionId, Received};

use self::control::Control;
use self::link::links::Links;
use crate::config::ClusterConfig;
use crate::runtime::node::CONTROL_CORE;

/// Maximum number of operations in flight on one core.
const OP_COUNT_MAX: usize = 64 << 10;
/// Maximum total size of their keys and values, in bytes.
const OP_BYTES_MAX: usize = 256 << 20;

/// An event on a peer's connection.
#[derive(Debug)]
pub(crate) enum LinkEvent {
    Received(Received),
    /// The peer closed the connection, or it failed.
    Closed(ConnectionId),
    Sent,
}

/// One core's connections to the cluster.
pub(crate) struct PeerState {
    pub(crate) links: Links,
    /// Present only on the control core.
    pub(crate) control: Option<Box<Control>>,
    /// Announces this node's subscriptions to its peers. Present only on the control core.
    announcer: Option<Announcer>,
    /// True if the announcer has received a peer message since it last ran.
    has_announcer_input: bool,
    streams: pubsub::Streams,
    /// Tokens of the descriptors that the data ring has reported as ready.
    pub(crate) ready_tokens: Vec<u32>,
    pub(crate) events: Vec<LinkEvent>,
}

impl PeerState {
    pub(crate) fn new(core: usize, links: Links) -> Self {
        let announcer = (core == CONTROL_CORE).then(|| Announcer::new(fastrand::u64(..)));
        Self {
            links,
            control: None,
            announcer,
            has_announcer_input: false,
            streams: pubsub::Streams::default(),
            ready_tokens: Vec::new(),
            events: Vec::new(),
        }
    }

    #[inline]
    pub(crate) fn has_announcements(&self, directory: &Directory) -> bool {
        self.announcer
            .as_ref()
            .is_some_and(|it| self.has_announcer_input || it.has_changes(directory))
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let control = self.control.as_ref().and_then(|control| control.poll_timeout());
        [self.links.poll_timeout(), control].into_iter().flatten().min()
    }
}

fn coordinator_config(options: &ClusterConfig) -> Config {
    Config {
        request_timeout: options.request_timeout,
        quorum_timeout: options.quorum_timeout,
        quorums: options.quorums(),
        drift_max: options.clock_drift_max,
        has_read_leases: options.has_read_leases,
        op_count_max: OP_COUNT_MAX,
        op_bytes_max: OP_BYTES_MAX,
        reply_bytes_max: gridkv_cluster::quorum::REPLY_BYTES_MAX,
    }
}
