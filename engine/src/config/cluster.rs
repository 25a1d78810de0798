//! The cluster options of a node.

use std::net::SocketAddr;
use std::time::Duration;

use gridkv_cluster::model::endpoint::Endpoint;
use gridkv_cluster::quorum::QuorumConfig;

use super::address::socket_address;
use super::syntax::{Custom, Number, Or, ParseResult, invalid, parsed};

/// How nodes authenticate each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterSecurity {
    /// Like `Sign` if a secret, password or key is configured; otherwise like `Off`.
    Auto,
    /// No authentication: every host that can reach the cluster addresses is trusted.
    Off,
    /// Nodes sign their messages, and trust peers that know a shared secret or whose keys are
    /// listed or signed by the cluster key.
    Sign,
    /// Like `Sign`, and connections between nodes use TLS. Gossip messages are signed but not
    /// encrypted.
    Tls,
}

/// Maximum replication factor.
pub(super) const REPLICAS_MAX: u8 = 16;

pub(super) const QUORUM: Or<Number<u8>> = Or("majority", Number(1, REPLICAS_MAX));
pub(super) const COLLECTOR_URL: Custom<String> = parsed(collector_url);
pub(super) const CLUSTER_ADDRESS: Custom<SocketAddr> = parsed(cluster_address);
pub(super) const TRANSPORT: Custom<String> = parsed(transport);
pub(super) const NAME: Custom<String> = parsed(short_name);
pub(super) const PUBLIC_KEY: Custom<String> = parsed(public_key);

/// The cluster options, validated.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterConfig {
    /// The TCP and UDP address on which this node listens for peers; `None` for a standalone node.
    pub address: Option<SocketAddr>,
    /// The address advertised to other nodes, if it differs from `address`. A host name is resolved
    /// at startup.
    pub announce: Option<Endpoint>,
    /// Seed nodes through which to join. Host names are resolved for each attempt, and all their
    /// addresses are tried. Without seeds, a node whose directory has never been in a cluster
    /// bootstraps one, unless it discovers an existing cluster of that name.
    pub join: Vec<Endpoint>,
    /// Bootstraps a cluster without first listening for an existing one. With `join`, bootstraps
    /// one if none of the seeds reports that it is in a cluster.
    pub bootstrap: bool,
    /// The name of the cluster. Nodes of other clusters are rejected.
    pub name: String,
    /// A human-readable name for this node; empty to derive one from its identity.
    pub node_name: String,
    /// The node's failure zone. Replicas are placed in different zones if there are enough.
    pub zone: String,
    /// The replication factor. Used only by the node that bootstraps the cluster.
    pub replica_count: u8,
    /// Minimum number of replicas that must acknowledge a write; `None` for a majority. Used only
    /// by the node that bootstraps the cluster.
    pub acks_min: Option<u8>,
    /// Rejects cross-slot MULTI transactions in a cluster, where they are not isolated.
    pub is_multi_strict: bool,
    /// Number of replicas that a write at `quorum` waits for; `None` for a majority.
    pub write_quorum: Option<u8>,
    /// Number of replicas that a read at `quorum` queries; `None` for a majority.
    pub read_quorum: Option<u8>,
    /// Number of the node's positions on the token ring, which is its weight.
    pub virtual_nodes: u16,
    /// Maximum time that an operation waits for replicas.
    pub request_timeout: Duration,
    /// How long a request waits for a majority. Zero fails it as soon as there is none.
    pub quorum_timeout: Duration,
    /// Maximum time by which another node's clock may be ahead of this node's.
    pub clock_drift_max: Duration,
    /// Lets the leader of a slot serve linearizable reads locally under a lease.
    pub has_read_leases: bool,
    /// Number of busy slots on a core from which its commands use shared batches; `None` for never.
    /// With few slots, a shared batch saves less than it waits for its predecessor.
    pub shared_load_min: Option<u16>,
    /// Size per core, in bytes, of the buffer of recent writes from which a peer catches up after
    /// an outage.
    pub sync_log_bytes: usize,
    /// Interval between SWIM probes.
    pub probe_interval: Duration,
    /// Timeout of a direct probe, after which other members probe indirectly.
    pub probe_timeout: Duration,
    /// Interval between exchanges of the full member list with another member.
    pub exchange_interval: Duration,
    /// Interval between full anti-entropy rounds.
    pub repair_interval: Duration,
    /// Limit on the data that each core fetches from other replicas, in bytes per second; `None`
    /// for no limit.
    pub repair_bandwidth: Option<u64>,
    /// Traces operations on one in this many keys; 0 to disable.
    pub trace_sample: u64,
    /// The OTLP/HTTP collector that receives traces; empty to disable.
    pub otlp: String,
    /// Time after which unreachable members are removed; `None` to disable.
    pub auto_remove_after: Option<Duration>,
    /// Time a member may be absent before the status asks an operator to remove or replace it.
    pub absence_max: Duration,
    /// Time for which dead members are remembered.
    pub forget_after: Duration,
    /// The member that this node replaces when it joins; empty for none.
    pub replaces: String,
    /// The highest peer protocol version that this node uses.
    pub protocol: u16,
    /// The transport between nodes, by name.
    pub transport: String,
    /// Timeout for connecting to another node, and for the handshake.
    pub connect_timeout: Duration,
    /// Time that data sent to another node may stay unacknowledged before the connection is closed.
    pub peer_timeout: Duration,
    /// Idle time after which a connection to another node is probed.
    pub keepalive: Duration,
    /// How nodes authenticate each other.
    pub security: ClusterSecurity,
    /// The shared secret that authenticates nodes. During rotation, several secrets separated by
    /// whitespace. `file:PATH` reads them from a file. Empty to use the client password.
    pub secret: String,
    /// Public keys of trusted nodes, in hexadecimal.
    pub trusted_keys: Vec<String>,
    /// The public key that signs the keys of all nodes, in hexadecimal; empty for none.
    pub cluster_key: String,
}

impl ClusterConfig {
    pub(crate) const fn quorums(&self) -> QuorumConfig {
        QuorumConfig { write: self.write_quorum, read: self.read_quorum }
    }

    /// Returns invalid values, which `Config::default` overwrites with those of `OPTIONS`.
    pub(super) const fn placeholder() -> Self {
        Self {
            address: None,
            announce: None,
            join: Vec::new(),
            bootstrap: false,
            name: String::new(),
            node_name: String::new(),
            zone: String::new(),
            replica_count: 0,
            acks_min: None,
            is_multi_strict: false,
            write_quorum: None,
            read_quorum: None,
            virtual_nodes: 0,
            request_timeout: Duration::ZERO,
            clock_drift_max: Duration::ZERO,
            quorum_timeout: Duration::ZERO,
            has_read_leases: false,
            shared_load_min: Some(256),
            sync_log_bytes: 0,
            probe_interval: Duration::ZERO,
            probe_timeout: Duration::ZERO,
            exchange_interval: Duration::ZERO,
            repair_interval: Duration::ZERO,
            repair_bandwidth: None,
            trace_sample: 0,
            otlp: String::new(),
            auto_remove_after: None,
            absence_max: Duration::ZERO,
            forget_after: Duration::ZERO,
            replaces: String::new(),
            protocol: 0,
            transport: String::new(),
            connect_timeout: Duration::ZERO,
            peer_timeout: Duration::ZERO,
            keepalive: Duration::ZERO,
            security: ClusterSecurity::Auto,
            secret: String::new(),
            trusted_keys: Vec::new(),
            cluster_key: String::new(),
        }
    }
}

fn collector_url(text: &str) -> ParseResult<String> {
    if !cfg!(feature = "node") {
        return invalid("expected off, because gridkv was built without the node feature");
    }
    match text.strip_prefix("http://").and_then(|rest| rest.split('/').next()) {
        Some(host) if !host.is_empty() => Ok(text.to_owned()),
        _ => invalid("expected a collector URL, such as http://127.0.0.1:4318"),
    }
}

/// Parses the cluster address. Port 0 is rejected, because the address is advertised to peers.
fn cluster_address(text: &str) -> ParseResult<SocketAddr> {
    match socket_address(text)? {
        address if address.port() == 0 => invalid(
            "expected the address at which other nodes reach this one, such as 10.0.0.1:7380",
        ),
        address => Ok(address),
    }
}

fn transport(text: &str) -> ParseResult<String> {
    if text.is_empty() { invalid("expected a name, such as tcp") } else { Ok(text.to_owned()) }
}

/// Parses a name of at most 64 printable ASCII characters.
fn short_name(text: &str) -> ParseResult<String> {
    if text.len() <= 64 && text.bytes().all(|byte| byte.is_ascii_graphic()) {
        Ok(text.to_owned())
    } else {
        invalid("expected at most 64 printable ASCII characters, without spaces")
    }
}

fn public_key(text: &str) -> ParseResult<String> {
    let is_key = text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    if is_key {
        Ok(text.to_ascii_lowercase())
    } else {
        invalid("expected public keys of 64 hexadecimal digits, as printed by `gridkv keygen`")
    }
}
