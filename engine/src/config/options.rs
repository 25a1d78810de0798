//! All options, with their defaults.

use super::snapshot_target::SnapshotTarget;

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
        match self.name {
            "listen" | "socket_mode" | "announce" | "sentinel_name" | "admin" | "max_clients"
            | "client_timeout" | "output_timeout" | "output_limit" | "input_limit"
            | "waiting_limit" => "Network",
            "keyspace_events" => "Network",
            name if name.starts_with("core_ports") => "Network",
            "tls_listen" | "tls_cert" | "tls_key" | "tls_ca" | "tls_clients" | "tls_user"
            | "password" | "acl_file" | "protected_mode" | "admin_tls" | "admin_auth"
            | "cluster_security" | "cluster_secret" | "trusted_keys" | "cluster_key" => "Security",
            "cores" | "cpus" | "shards" | "pinned" | "idle" | "runtime" | "script_timeout" => "CPU",
            "storage" | "data" | "durability" | "segment" | "sync" | "scrub_interval" => "Storage",
            name if name == "database_0" || name.starts_with("snapshot_") => "Storage",
            "cache" | "max_memory" | "eviction" | "max_value" | "change_log" | "shared_reads"
            | "ordered_index" => "Memory",
            "log" | "log_format" | "debug_commands" | "slowlog_threshold" | "slowlog_len"
            | "large_request" | "large_reply" | "latency_threshold" | "trace_sample" | "otlp" => {
                "Logging"
            }
            _ => "Cluster",
        }
    }
}

/// Builds a table of options from entries of the form `NAME: SYNTAX = DEFAULT, HELP;`.
macro_rules! options {
    ($($name:literal: $value:literal = $default:literal, $help:literal;)*) => {
        &[$(OptionInfo { name: $name, value: $value, default: $default, help: $help }),*]
    };
}

/// Every option of a node.
pub const OPTIONS: &[OptionInfo] = options! {
    "listen": "ADDR[,ADDR...]|off" = "127.0.0.1:7379",
        "addresses for Redis clients: HOST:PORT, or unix:PATH for a Unix-domain socket";
    "socket_mode": "MODE" = "770",
        "permissions of Unix-domain sockets, in octal";
    "announce": "HOST:PORT|auto" = "auto",
        "address advertised to cluster-aware clients (auto: the one that the client connected to)";
    "core_ports": "PORT|auto|off" = "auto",
        "first of the ports for cluster-aware clients, two per core (auto: 14500 for port 7379)";
    "core_ports_tls": "PORT|auto" = "auto",
        "first of the core ports for TLS clients (auto: derived from the port of tls_listen)";
    "core_ports_max": "N|cores" = "cores",
        "maximum number of masters that this node presents; further cores share their ports";
    "admin": "ADDR|off" = "127.0.0.1:7381",
        "address that serves the status page, /metrics, /healthz and /readyz";
    "tls_listen": "ADDR|off" = "off",
        "address for TLS clients";
    "tls_cert": "FILE" = "",
        "the node's certificate chain (PEM); reloaded when it changes";
    "tls_key": "FILE" = "",
        "the private key of the certificate (PEM)";
    "tls_ca": "FILE" = "",
        "certificate authorities for client certificates (PEM)";
    "tls_clients": "off|optional|required" = "off",
        "client certificate authentication";
    "tls_user": "off|cn|uri" = "off",
        "field of a client certificate that names the user, instead of AUTH";
    "cores": "N|all" = "all",
        "number of cores, one per CPU (all: every CPU, up to the container's CPU limit)";
    "cpus": "LIST|any" = "any",
        "CPUs to run on, such as 0,2-3 (instead of cores)";
    "shards": "N|cores" = "cores",
        "number of shards that partition the keys";
    "database_0": "sharded|single" = "sharded",
        "placement of database 0, fixed when the data is created (sharded: over all cores and \
         nodes; single: in one slot, so that all its keys can be used together in a cluster)";
    "storage": "NAME" = "file",
        "storage backend: file (on disk), lsm (on disk, for more keys than memory can index), \
         memory (lost at shutdown), cache (in memory, with eviction)";
    "data": "DIR" = "./gridkv-data",
        "data directory of an on-disk backend; used by one node at a time";
    "durability": "commit|interval:TIME|none" = "commit",
        "commit: reply once the write is on disk; interval: reply immediately, sync within TIME; \
         none: reply immediately, no guarantee";
    "cache": "SIZE" = "512MiB",
        "size of the record cache of an on-disk backend";
    "segment": "SIZE" = "64MiB",
        "size of WAL segments, a power of two, 1MiB to 64MiB";
    "sync": "auto|fdatasync|dsync" = "auto",
        "WAL sync method (auto: the faster one)";
    "scrub_interval": "TIME|off" = "7days",
        "how often all files are checked for damage, in the background";
    "snapshot_every": "TIME|off" = "off",
        "interval between automatic snapshots";
    "snapshot_keep": "N" = "7",
        "number of automatic snapshots to retain";
    "snapshot_to": "command:PROGRAM|s3://BUCKET/PREFIX|off" = "off",
        "where snapshots are uploaded and verified (s3 requires a build with that feature)";
    "snapshot_to_keep": "N" = "7",
        "number of complete automatic uploads to retain";
    "snapshot_to_timeout": "TIME" = "15m",
        "timeout for uploading or downloading one snapshot file";
    "max_memory": "SIZE|none" = "none",
        "memory limit for records and index";
    "eviction": "POLICY" = "noeviction",
        "policy at the memory limit: noeviction rejects writes; lfu, lru and random evict any key; \
         volatile-lfu, volatile-lru, volatile-random and volatile-ttl evict only keys with an \
         expiry";
    "max_value": "SIZE" = "16MiB",
        "maximum value size, at most 512MiB";
    "script_timeout": "TIME" = "90ms",
        "CPU time after which a script, or a transaction in a cluster, is rolled back; its core \
         serves no other request meanwhile";
    "change_log": "SIZE|off" = "off",
        "buffer of recent changes, for the change stream of the API";
    "keyspace_events": "FLAGS|off" = "off",
        "keyspace events for subscribers, as in notify-keyspace-events of Redis, such as KEA";
    "shared_reads": "true|false" = "false",
        "let the embedded API read records in memory without contacting a core (true when embedded)";
    "ordered_index": "true|false" = "false",
        "keep an in-memory ordered index for range and prefix scans of the embedded API (not \
         needed with lsm)";
    "pinned": "true|false" = "true",
        "pin each core to one CPU (false also allows more cores than CPUs, for tests)";
    "runtime": "auto|io_uring|portable" = "auto",
        "I/O interface (portable: epoll and threads; auto: io_uring if available, otherwise \
         portable)";
    "idle": "auto|park|batch:TIME|spin:TIME|poll" = "auto",
        "behaviour of an idle core (auto: spins briefly after in-process calls, and batches \
         pipelines or large values; batch: under load, waits to batch requests)";
    "max_clients": "N" = "10000",
        "maximum number of concurrent clients";
    "client_timeout": "TIME" = "0s",
        "disconnect clients that are idle for this long (0s: never)";
    "output_timeout": "TIME" = "60s",
        "disconnect clients that leave replies unread for this long";
    "output_limit": "SIZE" = "256MiB",
        "maximum size of unread replies per client";
    "input_limit": "SIZE" = "256MiB",
        "maximum size of incomplete requests per core";
    "waiting_limit": "SIZE" = "256MiB",
        "maximum size of in-flight requests, and of unread replies, per core";
    "password": "TEXT" = "",
        "password that clients must send (empty: none)";
    "sentinel_name": "NAME" = "mymaster",
        "name of the master that Sentinel clients ask for";
    "acl_file": "FILE" = "",
        "file of users and permissions, with lines `user NAME RULE ...` (empty: none)";
    "protected_mode": "yes|no" = "yes",
        "serve only local clients if the node has no password";
    "admin_tls": "true|false" = "false",
        "use TLS on the admin port, with tls_cert and tls_key";
    "admin_auth": "auto|true|false" = "auto",
        "require authentication on the admin port, except for /healthz and /readyz (auto: if \
         clients need a password)";
    "debug_commands": "true|false" = "false",
        "enable the DEBUG command";
    "slowlog_threshold": "TIME|off" = "10ms",
        "commands slower than this are recorded in the slow log";
    "slowlog_len": "N" = "128",
        "number of slow log entries per core";
    "large_request": "SIZE|off" = "1MiB",
        "larger requests are logged (COMMANDLOG)";
    "large_reply": "SIZE|off" = "1MiB",
        "requests with larger replies are logged (COMMANDLOG)";
    "latency_threshold": "TIME|off" = "10ms",
        "work that blocks a core for longer is recorded (LATENCY)";
    "cluster": "ADDR|off" = "off",
        "address for other nodes (TCP and UDP)";
    "cluster_announce": "HOST:PORT|auto" = "auto",
        "address advertised to other nodes, for example behind NAT (auto: the cluster address)";
    "join": "HOST:PORT,..." = "",
        "seed nodes to join through (empty: bootstrap a new cluster, once); names are resolved for \
         each attempt";
    "bootstrap": "true|false" = "false",
        "form a cluster immediately, without first listening for an existing one";
    "replace": "NAME" = "",
        "a permanently lost member that this node replaces when it joins";
    "cluster_name": "NAME" = "gridkv",
        "cluster name; nodes of other clusters are rejected";
    "node_id": "NAME" = "",
        "this node's name (empty: derived from its identity)";
    "zone": "NAME" = "",
        "this node's failure zone; replicas are spread over zones";
    "replicas": "N" = "3",
        "replication factor; used only when the cluster is formed";
    "min_copies": "N|majority" = "majority",
        "minimum number of replicas that must acknowledge a write; used only when the cluster is \
         formed";
    "multi": "any|strict" = "any",
        "cross-slot MULTI in a cluster (any: is atomic for each slot; strict: is rejected)";
    "write_quorum": "N|majority" = "majority",
        "replicas that a write at quorum waits for";
    "read_quorum": "N|majority" = "majority",
        "replicas that a read at quorum queries";
    "virtual_nodes": "N" = "128",
        "this node's positions on the token ring, which is its weight; 1 on all nodes gives each \
         one equal range";
    "request_timeout": "TIME" = "1s",
        "how long an operation may wait for replicas";
    "max_clock_drift": "TIME" = "500ms",
        "how far ahead another node's clock may be";
    "read_leases": "true|false" = "false",
        "let a slot's leader serve linearizable reads without messages; a failover waits for the \
         lease, up to max_clock_drift";
    "sync_log": "SIZE" = "16MiB",
        "buffer of recent writes, from which a reconnected peer catches up";
    "repair_interval": "TIME" = "10min",
        "interval between anti-entropy rounds, which compare all data with the other replicas";
    "move_rate": "SIZE|off" = "off",
        "limit for fetching missing data from other nodes, in bytes per second per core";
    "probe_interval": "TIME" = "350ms",
        "interval between SWIM probes";
    "probe_timeout": "TIME" = "150ms",
        "probe timeout, before probing indirectly";
    "exchange_interval": "TIME" = "10s",
        "interval between member list exchanges";
    "evict_after": "TIME|off" = "off",
        "remove members that are down for this long, but keep at least --replicas members";
    "max_absence": "TIME" = "24h",
        "absence after which `gridkv status` recommends removing or replacing a dead member";
    "forget_after": "TIME" = "1h",
        "how long dead members are remembered";
    "protocol": "N|latest" = "latest",
        "highest peer protocol version to use; pin it during an upgrade to allow a rollback";
    "transport": "NAME" = "tcp",
        "transport between nodes, the same on all: tcp, tls (tcp, encrypted), quic";
    "connect_timeout": "TIME" = "3s",
        "timeout for connecting to another node, and for the handshake";
    "peer_timeout": "TIME" = "3s",
        "how long another node may leave data unacknowledged before the connection is closed";
    "keepalive": "TIME" = "10s",
        "idle time after which a connection between nodes is probed";
    "cluster_security": "auto|off|sign|tls" = "auto",
        "sign: nodes authenticate each other; tls: they also encrypt (auto: sign when there is a \
         secret, a password or a key)";
    "cluster_secret": "TEXT|file:PATH" = "",
        "shared secret that authenticates nodes, the same on all (empty: the password)";
    "trusted_keys": "KEY,..." = "",
        "public keys of the trusted nodes (sign, tls)";
    "cluster_key": "KEY" = "",
        "public key that signed the node certificates (sign)";
    "trace_sample": "N|off" = "off",
        "in a cluster, trace operations on one in N keys, logging their timings on every node \
         involved";
    "otlp": "URL|off" = "off",
        "OTLP/HTTP collector that also receives the traces, such as http://127.0.0.1:4318";
    "log": "LEVEL" = "info",
        "log level: error, warn, info, debug, trace";
    "log_format": "human|json" = "human",
        "log output format";
};
