//! The table of all options.
//!
//! An option is a field of [`Config`] and one row of [`OPTIONS`]. The row provides the default, the
//! parser, the printed value, the flag, the help text and the reference.

use gridkv_cluster::wire::{VERSION, VERSION_MIN};
use gridkv_core::pubsub::events::EventFlags;

use super::Config;
use super::address::{ADDRESS, CLIENT_ADDRESSES};
use super::cluster::{
    CLUSTER_ADDRESS, COLLECTOR_URL, NAME, PUBLIC_KEY, QUORUM, REPLICAS_MAX, TRANSPORT,
};
use super::core_ports::{CORE_PORTS, PORT};
use super::snapshot_target::SnapshotTarget;
use super::syntax::{
    Custom, Keyword, List, Number, OneOf, OptionError, Or, ParseResult, Size, Syntax as _,
};
use super::text::{
    BOOLEAN, CERTIFICATE_POLICIES, CORE_COUNT, CPUS, DIRECTORY, DURABILITY, ENDPOINT, EVENTS,
    EVICTION, IDLE, LOG_FORMATS, PATH, PERMISSIONS, PLACEMENTS, POSITIVE_TIME, QUORUM_TIMEOUT,
    RUNTIMES, SECURITY_MODES, SEGMENT, SHARD_COUNT, SYNC_METHODS, TEXT, TIME, USER_MAPPINGS,
};

/// The description of one option, for help texts and listings.
#[derive(Clone, Copy, Debug)]
pub struct OptionInfo {
    /// The name in the configuration file. The flag uses `-` instead of `_`, and the environment
    /// variable is the upper-case name prefixed with `GRIDKV_`.
    pub name: &'static str,
    /// The syntax of the value.
    pub value: &'static str,
    /// The default value, as text.
    pub default: &'static str,
    /// A description, for help texts.
    pub help: &'static str,
    group: &'static str,
    pub(super) set: fn(&mut Config, &str) -> ParseResult<()>,
    pub(super) format: fn(&Config) -> String,
}

impl OptionInfo {
    /// Returns true if this value of the option must be redacted. The path of a secret file is not
    /// redacted.
    #[must_use]
    pub fn is_secret(&self, text: &str) -> bool {
        match self.name {
            "password" => !text.trim().is_empty(),
            "cluster_secret" => !text.trim().is_empty() && !text.starts_with("file:"),
            "snapshot_to" => SnapshotTarget::may_contain_secret(text),
            _ => false,
        }
    }

    /// Returns the option's group in help texts, such as `Network` or `Storage`.
    #[must_use]
    pub fn group(&self) -> &'static str {
        self.group
    }
}

const TARGET: Custom<SnapshotTarget> =
    Custom(|text| text.parse().map_err(OptionError::Invalid), SnapshotTarget::unredacted);

/// Builds the table from rows of the form `GROUP NAME: VALUE = DEFAULT, FIELD: SYNTAX, HELP;`.
/// `FIELD` is a path within [`Config`], and `SYNTAX` is a [`Syntax`](super::syntax::Syntax).
macro_rules! options {
    ($(
        $group:ident $name:literal: $value:literal = $default:literal,
        $($field:ident).+: $syntax:expr, $help:literal;
    )*) => {
        &[$(OptionInfo {
            name: $name,
            value: $value,
            default: $default,
            help: $help,
            group: stringify!($group),
            set: |config, text| $syntax.set(&mut config$(.$field)+, text),
            format: |config| $syntax.format(&config$(.$field)+),
        }),*]
    };
}

/// Every option of a node.
pub const OPTIONS: &[OptionInfo] = options! {
    Network "listen": "ADDR[,ADDR...]|off" = "127.0.0.1:7379",
        listen: Keyword("off", Vec::new(), CLIENT_ADDRESSES),
        "addresses for Redis clients: HOST:PORT, or unix:PATH for a Unix-domain socket";
    Network "socket_mode": "MODE" = "770", socket_mode: PERMISSIONS,
        "permissions of Unix-domain sockets, in octal";
    Network "announce": "HOST:PORT|auto" = "auto", announce: Or("auto", ENDPOINT),
        "address advertised to cluster-aware clients (auto: the one that the client connected to)";
    Network "announce_tls": "HOST:PORT|auto" = "auto", announce_tls: Or("auto", ENDPOINT),
        "the same for TLS clients (auto: the host of announce, with the port of tls_listen)";
    Network "core_ports": "PORT|auto|off" = "auto", core_ports: CORE_PORTS,
        "first of the ports for cluster-aware clients, two per core (auto: 14500 for port 7379)";
    Network "core_ports_tls": "PORT|auto" = "auto", core_ports.first_tls: PORT,
        "first of the core ports for TLS clients (auto: derived from the port of tls_listen)";
    Network "core_ports_max": "N|cores" = "cores",
        core_ports.master_count_max: Or("cores", Number(1, 1_024)),
        "maximum number of masters that this node presents; further cores share their ports";
    Network "admin": "ADDR|off" = "127.0.0.1:7381", admin: Or("off", ADDRESS),
        "address that serves the status page, /metrics, /healthz and /readyz";
    Security "tls_listen": "ADDR|off" = "off", tls.address: Or("off", ADDRESS),
        "address for TLS clients";
    Security "tls_cert": "FILE" = "", tls.certificate: PATH,
        "the node's certificate chain (PEM); reloaded when it changes";
    Security "tls_key": "FILE" = "", tls.key: PATH,
        "the private key of the certificate (PEM)";
    Security "tls_ca": "FILE" = "", tls.clients: Or("", PATH),
        "certificate authorities for client certificates (PEM)";
    Security "tls_clients": "off|optional|required" = "off",
        tls.client_certificates: CERTIFICATE_POLICIES,
        "client certificate authentication";
    Security "tls_user": "off|cn|uri" = "off", tls.user: USER_MAPPINGS,
        "field of a client certificate that names the user, instead of AUTH";
    CPU "cores": "N|all" = "all", cores: CORE_COUNT,
        "number of cores, one per CPU (all: every CPU, up to the container's CPU limit)";
    CPU "cpus": "LIST|any" = "any", cores: CPUS,
        "CPUs to run on, such as 0,2-3 (instead of cores)";
    CPU "shards": "N|cores|auto" = "auto", shards: SHARD_COUNT,
        "number of shards that partition the keys (auto: one per core, or as many as the disk sustains)";
    Storage "database_0": "sharded|single" = "sharded", database_zero: PLACEMENTS,
        "placement of database 0, fixed when the data is created (sharded: over all cores and \
         nodes; single: in one slot, so that all its keys can be used together in a cluster)";
    Storage "storage": "NAME" = "file", storage: TEXT,
        "storage backend: file (on disk), lsm (on disk, for more keys than memory can index), \
         memory (lost at shutdown), cache (in memory, with eviction)";
    Storage "data": "DIR" = "./gridkv-data", data: DIRECTORY,
        "data directory of an on-disk backend; used by one node at a time";
    Storage "durability": "commit|interval:TIME|none" = "commit", durability: DURABILITY,
        "commit: reply once the write is on disk; interval: reply immediately, sync within TIME; \
         none: reply immediately, no guarantee";
    Memory "cache": "SIZE|auto" = "auto", cache: Or("auto", Size(1 << 20, u64::MAX)),
        "size of the record cache of an on-disk backend; auto is a quarter of the memory of the \
         machine or control group";
    Storage "segment": "SIZE" = "64MiB", segment: SEGMENT,
        "size of WAL segments, a power of two, 1MiB to 64MiB";
    Storage "sync": "auto|fdatasync|dsync" = "auto", sync: Or("auto", SYNC_METHODS),
        "WAL sync method (auto: the faster one)";
    Storage "scrub_interval": "TIME|off" = "7days", scrub_interval: Or("off", POSITIVE_TIME),
        "how often all files are checked for damage, in the background";
    Storage "accept_loss": "true|false" = "false", accepts_loss: BOOLEAN,
        "start a standalone node although files are missing or damaged; set it for one start only";
    Storage "snapshot_every": "TIME|off" = "off", snapshot_every: Or("off", TIME),
        "interval between automatic snapshots";
    Storage "snapshot_keep": "N" = "7", snapshot_keep: Number(1, 100_000),
        "number of automatic snapshots to retain";
    Storage "snapshot_to": "command:PROGRAM|s3://BUCKET/PREFIX|off" = "off",
        uploads.target: Or("off", TARGET),
        "where snapshots are uploaded and verified";
    Storage "snapshot_to_keep": "N" = "7", uploads.keep: Number(1, 100_000),
        "number of complete automatic uploads to retain";
    Storage "snapshot_to_timeout": "TIME" = "15m", uploads.timeout: POSITIVE_TIME,
        "timeout for uploading or downloading one snapshot file";
    Memory "max_memory": "SIZE|none" = "none", max_memory: Or("none", Size(1, u64::MAX)),
        "memory limit for records and index";
    Memory "request_memory": "SIZE|auto" = "auto", request_memory: Or("auto", Size(1 << 20, 2 << 30)),
        "memory for the reply, the writes or the Lua values of one request or transaction; auto is \
         `max_memory`, but between 256MiB and 1GiB";
    Memory "eviction": "POLICY" = "noeviction", eviction: EVICTION,
        "policy at the memory limit: noeviction rejects writes; lfu, lru and random evict any key; \
         volatile-lfu, volatile-lru, volatile-random and volatile-ttl evict only keys with an \
         expiry";
    Memory "max_value": "SIZE" = "512MiB", max_value: Size(1, 512 << 20),
        "maximum value size; above 16MiB, a value must also fit into half of `request_memory`";
    CPU "script_timeout": "TIME" = "5s", script_timeout: POSITIVE_TIME,
        "CPU time after which a script is rolled back; other keys are served meanwhile";
    CPU "script_kill_threshold": "TIME" = "0s", script_kill_threshold: TIME,
        "SCRIPT KILL and FUNCTION KILL spare the scripts that have used less CPU time";
    CPU "stream_node_entries": "N" = "100", stream_node_entries: Number(1, 1_000_000),
        "trimming a stream with `~` removes this many entries at a time, or about 4KiB if that is less";
    Memory "change_log": "SIZE|off" = "off", change_log: Or("off", Size(64 << 10, 16 << 30)),
        "buffer of recent changes, for the change stream of the API";
    Network "keyspace_events": "FLAGS|off" = "off",
        keyspace_events: Keyword("off", EventFlags::default(), EVENTS),
        "keyspace events for subscribers, as in notify-keyspace-events of Redis, such as KEA";
    Memory "shared_reads": "true|false" = "false", has_shared_reads: BOOLEAN,
        "let the embedded API read records in memory without contacting a core (true when embedded)";
    CPU "pinned": "true|false" = "true", is_pinned: BOOLEAN,
        "pin each core to one CPU (false also allows more cores than CPUs, for tests)";
    CPU "runtime": "auto|io_uring|portable" = "auto", runtime: RUNTIMES,
        "I/O interface (portable: epoll and threads; auto: io_uring if available, otherwise \
         portable)";
    CPU "idle": "auto|park|batch:TIME|spin:TIME|poll" = "auto", idle: IDLE,
        "behaviour of an idle core (auto: spins briefly after in-process calls, and batches \
         pipelines or large values; batch: under load, waits to batch requests)";
    Network "max_clients": "N" = "10000", max_clients: Number(1, 10_000_000),
        "maximum number of concurrent clients";
    Memory "max_tracked_reads": "N" = "1000000", max_tracked_reads: Number(0, 1_000_000_000),
        "pairs of a key and a client that a core tracks before it invalidates all client-side caches \
         (0: no limit)";
    Cluster "min_replicas": "N" = "0", min_replicas: Number(0, 16),
        "clients get NOREPLICAS for a write unless this many replicas are reachable, apart from the first";
    Network "client_timeout": "TIME" = "0s", client_timeout: TIME,
        "disconnect clients that are idle for this long (0s: never)";
    Network "output_timeout": "TIME" = "60s", output_timeout: TIME,
        "disconnect clients that leave replies unread for this long";
    Network "output_limit": "SIZE" = "256MiB", output_limit: Size(64 << 10, u64::MAX),
        "size of its unread replies at which a client is paused, or a subscriber disconnected";
    Network "input_limit": "SIZE" = "256MiB", input_limit: Size(1 << 20, u64::MAX),
        "maximum size of incomplete requests per core";
    Network "waiting_limit": "SIZE" = "256MiB", waiting_limit: Size(1 << 20, u64::MAX),
        "maximum size of in-flight requests, and of unread replies, per core";
    Security "password": "TEXT" = "", password: TEXT,
        "password that clients must send (empty: none)";
    Network "sentinel_name": "NAME" = "mymaster", sentinel_name: TEXT,
        "name of the master that Sentinel clients ask for";
    Security "acl_file": "FILE" = "", acl_file: Or("", PATH),
        "file of users and permissions, with lines `user NAME RULE ...` (empty: none)";
    Security "protected_mode": "yes|no" = "yes",
        is_protected: OneOf(&[("yes", true), ("no", false)]),
        "serve only local clients if the node has no password";
    Security "admin_tls": "true|false" = "false", admin_tls: BOOLEAN,
        "use TLS on the admin port, with tls_cert and tls_key";
    Security "admin_auth": "auto|true|false" = "auto", admin_auth: Or("auto", BOOLEAN),
        "require authentication on the admin port, except for /healthz and /readyz (auto: if \
         clients need a password)";
    Logging "debug_commands": "true|false" = "false", debug_commands: BOOLEAN,
        "enable the DEBUG command";
    Logging "slowlog_threshold": "TIME|off" = "10ms", slowlog_threshold: Or("off", TIME),
        "commands slower than this are recorded in the slow log";
    Logging "slowlog_len": "N" = "128", slowlog_len: Number(0, 1_000_000),
        "number of slow log entries per core";
    Logging "large_request": "SIZE|off" = "1MiB", large_request: Or("off", Size(0, u64::MAX)),
        "larger requests are logged (COMMANDLOG)";
    Logging "large_reply": "SIZE|off" = "1MiB", large_reply: Or("off", Size(0, u64::MAX)),
        "requests with larger replies are logged (COMMANDLOG)";
    Logging "latency_threshold": "TIME|off" = "10ms", latency_threshold: Or("off", TIME),
        "work that blocks a core for longer is recorded (LATENCY)";
    Cluster "cluster": "ADDR|off" = "off", cluster.address: Or("off", CLUSTER_ADDRESS),
        "address for other nodes (TCP and UDP)";
    Cluster "cluster_announce": "HOST:PORT|auto" = "auto", cluster.announce: Or("auto", ENDPOINT),
        "address advertised to other nodes, for example behind NAT (auto: the cluster address)";
    Cluster "join": "HOST:PORT,..." = "", cluster.join: List(ENDPOINT),
        "seed nodes to join through (empty: bootstrap a new cluster, once); names are resolved for \
         each attempt";
    Cluster "bootstrap": "true|false" = "false", cluster.bootstrap: BOOLEAN,
        "form a cluster immediately, without first listening for an existing one";
    Cluster "salvage": "true|false" = "false", is_salvaging: BOOLEAN,
        "open the data of a member without `cluster`, to take a snapshot after the cluster is lost";
    Cluster "replace": "NAME" = "", cluster.replaces: NAME,
        "a permanently lost member that this node replaces when it joins";
    Cluster "cluster_name": "NAME" = "gridkv", cluster.name: NAME,
        "cluster name; nodes of other clusters are rejected";
    Cluster "node_id": "NAME" = "", cluster.node_name: NAME,
        "this node's name (empty: derived from its identity)";
    Cluster "zone": "NAME" = "", cluster.zone: NAME,
        "this node's failure zone; replicas are spread over zones";
    Cluster "replicas": "N" = "3", cluster.replica_count: Number(1, REPLICAS_MAX),
        "replication factor; used only when the cluster is formed";
    Cluster "min_acks": "N|majority" = "majority", cluster.acks_min: QUORUM,
        "minimum number of replicas that must acknowledge a write; used only when the cluster is \
         formed";
    Cluster "multi": "any|strict" = "any",
        cluster.is_multi_strict: OneOf(&[("any", false), ("strict", true)]),
        "cross-slot MULTI in a cluster (any: is atomic for each slot; strict: is rejected)";
    Cluster "write_quorum": "N|majority" = "majority", cluster.write_quorum: QUORUM,
        "replicas that a write at quorum waits for";
    Cluster "read_quorum": "N|majority" = "majority", cluster.read_quorum: QUORUM,
        "replicas that a read at quorum queries";
    Cluster "virtual_nodes": "N" = "128", cluster.virtual_nodes: Number(1, 4_096),
        "this node's positions on the token ring, which is its weight; 1 on all nodes gives each \
         one equal range";
    Cluster "request_timeout": "TIME" = "1s", cluster.request_timeout: POSITIVE_TIME,
        "how long replicas may show no sign of progress before an attempt fails";
    Cluster "quorum_timeout": "TIME" = "20s", cluster.quorum_timeout: QUORUM_TIMEOUT,
        "how long a request waits for a majority of its replicas, at most 5min; with 0s, it fails \
         with its first attempt";
    Cluster "max_clock_drift": "TIME" = "500ms", cluster.clock_drift_max: POSITIVE_TIME,
        "how far ahead another node's clock may be";
    Cluster "read_leases": "true|false" = "false", cluster.has_read_leases: BOOLEAN,
        "let a slot's leader serve linearizable reads without messages; a failover waits for the \
         lease, up to max_clock_drift";
    Cluster "shared_batches": "N|off" = "256", cluster.shared_load_min: Or("off", Number(0, 16_384)),
        "number of busy slots on a core from which its commands for different slots are replicated \
         together; 0 for always";
    Cluster "sync_log": "SIZE" = "16MiB", cluster.sync_log_bytes: Size(64 << 10, 16 << 30),
        "buffer of recent writes, from which a reconnected peer catches up";
    Cluster "repair_interval": "TIME" = "10min", cluster.repair_interval: POSITIVE_TIME,
        "interval between anti-entropy rounds, which compare all data with the other replicas";
    Cluster "repair_bandwidth": "SIZE|off" = "off", cluster.repair_bandwidth: Or("off", Size(64 << 10, 1 << 40)),
        "limit for fetching missing data from other nodes, in bytes per second per core";
    Cluster "probe_interval": "TIME" = "350ms", cluster.probe_interval: POSITIVE_TIME,
        "interval between SWIM probes";
    Cluster "probe_timeout": "TIME" = "150ms", cluster.probe_timeout: POSITIVE_TIME,
        "probe timeout, before probing indirectly";
    Cluster "exchange_interval": "TIME" = "10s", cluster.exchange_interval: POSITIVE_TIME,
        "interval between member list exchanges";
    Cluster "auto_remove_after": "TIME|off" = "off", cluster.auto_remove_after: Or("off", POSITIVE_TIME),
        "remove members that are down for this long, but keep at least --replicas members";
    Cluster "max_absence": "TIME" = "24h", cluster.absence_max: POSITIVE_TIME,
        "absence after which `gridkv status` recommends removing or replacing a dead member";
    Cluster "forget_after": "TIME" = "1h", cluster.forget_after: POSITIVE_TIME,
        "how long dead members are remembered";
    Cluster "protocol": "N|latest" = "latest",
        cluster.protocol: Keyword("latest", VERSION, Number(VERSION_MIN, VERSION)),
        "highest peer protocol version to use; pin it during an upgrade to allow a rollback";
    Cluster "transport": "NAME" = "tcp", cluster.transport: TRANSPORT,
        "transport between nodes, the same on all: tcp, tls (tcp, encrypted), quic";
    Cluster "connect_timeout": "TIME" = "3s", cluster.connect_timeout: POSITIVE_TIME,
        "timeout for connecting to another node, and for the handshake";
    Cluster "peer_timeout": "TIME" = "3s", cluster.peer_timeout: POSITIVE_TIME,
        "how long another node may leave data unacknowledged before the connection is closed";
    Cluster "keepalive": "TIME" = "10s", cluster.keepalive: POSITIVE_TIME,
        "idle time after which a connection between nodes is probed";
    Security "cluster_security": "auto|off|sign|tls" = "auto", cluster.security: SECURITY_MODES,
        "sign: nodes authenticate each other; tls: they also encrypt (auto: sign when there is a \
         secret, a password or a key)";
    Security "cluster_secret": "TEXT|file:PATH" = "", cluster.secret: TEXT,
        "shared secret that authenticates nodes, the same on all (empty: the password)";
    Security "trusted_keys": "KEY,..." = "", cluster.trusted_keys: List(PUBLIC_KEY),
        "public keys of the trusted nodes (sign, tls)";
    Security "cluster_key": "KEY" = "", cluster.cluster_key: Keyword("", String::new(), PUBLIC_KEY),
        "public key that signed the node certificates (sign)";
    Logging "trace_sample": "N|off" = "off",
        cluster.trace_sample: Keyword("off", 0, Number(1, u64::MAX)),
        "in a cluster, trace operations on one in N keys, logging their timings on every node \
         involved";
    Logging "otlp": "URL|off" = "off", cluster.otlp: Keyword("off", String::new(), COLLECTOR_URL),
        "OTLP/HTTP collector that also receives the traces, such as http://127.0.0.1:4318";
    Logging "log": "LEVEL" = "info", log: TEXT,
        "log level: error, warn, info, debug, trace";
    Logging "log_format": "human|json" = "human", log_format: LOG_FORMATS,
        "log output format";
};
