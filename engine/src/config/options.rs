//! All options, with their defaults.

use crate::backup::remote::SnapshotTarget;

/// One option, for help texts and listings.
#[derive(Clone, Copy, Debug)]
pub struct OptionInfo {
    /// The option's name in the file. The flag has `-` for `_`; the variable is in capitals after
    /// `GRIDKV_`.
    pub name: &'static str,
    /// The form of a value.
    pub value: &'static str,
    /// Its default, as text.
    pub default: &'static str,
    /// A description, for help texts.
    pub help: &'static str,
}

const fn option(
    name: &'static str,
    value: &'static str,
    default: &'static str,
    help: &'static str,
) -> OptionInfo {
    OptionInfo { name, value, default, help }
}

impl OptionInfo {
    /// Whether the value must not be shown. The path of a file with it may be.
    #[must_use]
    pub fn is_secret(&self, text: &str) -> bool {
        match self.name {
            "password" => !text.trim().is_empty(),
            "cluster_secret" => !text.trim().is_empty() && !text.starts_with("file:"),
            "snapshot_to" => SnapshotTarget::has_secret(text),
            _ => false,
        }
    }

    /// The option's group in help texts: `Network`, `Storage`, ...
    #[must_use]
    pub fn group(&self) -> &'static str {
        match self.name {
            "listen" | "socket_mode" | "announce" | "admin" | "max_clients" | "client_timeout"
            | "output_timeout" | "output_limit" | "input_limit" | "waiting_limit" => "Network",
            "tls_listen" | "tls_cert" | "tls_key" | "tls_ca" | "tls_clients" | "tls_user"
            | "password" | "acl_file" | "protected_mode" | "admin_tls" | "admin_auth"
            | "cluster_security" | "cluster_secret" | "trusted_keys" | "cluster_key" => "Security",
            "cores" | "cpus" | "shards" | "pinned" | "idle" | "runtime" => "Processors",
            "storage"
            | "data"
            | "durability"
            | "segment"
            | "sync"
            | "scrub_interval"
            | "snapshot_every"
            | "snapshot_keep"
            | "snapshot_to"
            | "snapshot_to_keep"
            | "snapshot_to_timeout" => "Storage",
            "cache" | "max_memory" | "eviction" | "max_value" | "change_log" | "shared_reads"
            | "ordered_index" => "Memory",
            "log" | "log_format" | "debug_commands" | "slowlog_threshold" | "slowlog_len"
            | "large_request" | "large_reply" | "latency_threshold" | "trace_sample" | "otlp" => {
                "Log"
            }
            _ => "Cluster",
        }
    }
}

/// Every option of a node.
pub const OPTIONS: &[OptionInfo] = &[
    option(
        "listen",
        "ADDR[,ADDR...]|off",
        "127.0.0.1:7379",
        "where Redis clients connect: HOST:PORT, or unix:PATH for a socket on this machine",
    ),
    option("socket_mode", "MODE", "770", "permissions of the sockets at unix:PATH, in octal"),
    option(
        "announce",
        "HOST:PORT|auto",
        "auto",
        "where clients of a cluster are told to connect (auto: where they have reached the node)",
    ),
    option(
        "admin",
        "ADDR|off",
        "127.0.0.1:7381",
        "where the status page, /metrics, /healthz and /readyz are served",
    ),
    option("tls_listen", "ADDR|off", "off", "where clients connect through TLS"),
    option(
        "tls_cert",
        "FILE",
        "",
        "the node's certificate chain (PEM); read again when it changes",
    ),
    option("tls_key", "FILE", "", "its private key (PEM)"),
    option("tls_ca", "FILE", "", "certificate authorities for client certificates (PEM)"),
    option("tls_clients", "off|optional|required", "off", "whether clients show certificates"),
    option(
        "tls_user",
        "off|cn|uri",
        "off",
        "field of a client certificate that names the user, in place of AUTH",
    ),
    option(
        "cores",
        "N|all",
        "all",
        "how many processors to use, one core each (all: within the CPU limit of a container)",
    ),
    option("cpus", "LIST|any", "any", "which processors to use, such as 0,2-3 (instead of cores)"),
    option("shards", "N|cores", "cores", "how many shards to divide the keys into"),
    option(
        "storage",
        "NAME",
        "file",
        "where records are kept: file (on disk), lsm (on disk, more keys than memory can index), memory (until the node stops), cache (until the room is needed)",
    ),
    option(
        "data",
        "DIR",
        "./gridkv-data",
        "where a storage backend on disk keeps its files; one node at a time",
    ),
    option(
        "durability",
        "commit|interval:TIME|none",
        "commit",
        "commit: reply when the write is on disk; interval: reply at once, sync within TIME; none: reply at once, no promise",
    ),
    option("cache", "SIZE", "512MiB", "memory for records of a storage backend on disk"),
    option("segment", "SIZE", "64MiB", "size of a new log's files, a power of two, 1MiB to 64MiB"),
    option("sync", "auto|fdatasync|dsync", "auto", "how to make a write durable (auto: measured)"),
    option(
        "scrub_interval",
        "TIME|off",
        "7days",
        "how often all files are checked for damage, in the background",
    ),
    option("snapshot_every", "TIME|off", "off", "how often an automatic snapshot is taken"),
    option("snapshot_keep", "N", "7", "how many automatic snapshots are kept"),
    option(
        "snapshot_to",
        "command:PROGRAM|s3://BUCKET/PREFIX|off",
        "off",
        "where each snapshot is copied to, and checked (s3: in a program built with that feature)",
    ),
    option("snapshot_to_keep", "N", "7", "how many whole automatic snapshots are kept there"),
    option(
        "snapshot_to_timeout",
        "TIME",
        "15m",
        "how long writing or reading one file there may take",
    ),
    option("max_memory", "SIZE|none", "none", "bound on the memory of records and index"),
    option(
        "eviction",
        "POLICY",
        "noeviction",
        "at the bound: noeviction refuses writes; lfu, lru and random evict any key; volatile-lfu, volatile-lru, \
         volatile-random and volatile-ttl only keys with an expiry",
    ),
    option("max_value", "SIZE", "16MiB", "longest value, at most 512MiB"),
    option(
        "change_log",
        "SIZE|off",
        "off",
        "buffer of recent changes, for keyspace notifications and the change stream of the API",
    ),
    option(
        "shared_reads",
        "SIZE|off",
        "off",
        "copies of records that the embedded API reads without asking a core (64MiB in the library)",
    ),
    option(
        "ordered_index",
        "true|false",
        "false",
        "whether keys are also kept sorted in memory, for ranges and prefixes of the embedded API (lsm needs none)",
    ),
    option("pinned", "true|false", "true", "whether each core keeps to one processor"),
    option(
        "runtime",
        "auto|io_uring|portable",
        "auto",
        "how sockets and disks are used (portable: epoll and threads; auto: that, where io_uring is refused)",
    ),
    option(
        "idle",
        "auto|park|batch:TIME|spin:TIME|poll",
        "auto",
        "what a core does when it has nothing to do (auto: waits a moment for calls of its own process; batch: under load, for several requests)",
    ),
    option("max_clients", "N", "10000", "most clients at a time"),
    option(
        "client_timeout",
        "TIME",
        "0s",
        "disconnect clients that are silent for so long (0s: never)",
    ),
    option(
        "output_timeout",
        "TIME",
        "60s",
        "disconnect clients that leave answers unread for so long",
    ),
    option("output_limit", "SIZE", "256MiB", "most bytes of answers waiting for one client"),
    option("input_limit", "SIZE", "256MiB", "most bytes of unfinished requests held by one core"),
    option(
        "waiting_limit",
        "SIZE",
        "256MiB",
        "most bytes of begun requests, and of unread answers, that wait in one core",
    ),
    option("password", "TEXT", "", "password that clients must give (empty: none)"),
    option(
        "acl_file",
        "FILE",
        "",
        "users and what each may do: lines `user NAME RULE ...` (empty: none)",
    ),
    option(
        "protected_mode",
        "yes|no",
        "yes",
        "whether a node without a password serves clients of its own machine only",
    ),
    option(
        "admin_tls",
        "true|false",
        "false",
        "whether the admin address speaks TLS, with tls_cert and tls_key",
    ),
    option(
        "admin_auth",
        "auto|true|false",
        "auto",
        "whether the admin port asks for a user and a password, but for /healthz and /readyz; auto: as soon as \
         clients need a password",
    ),
    option("debug_commands", "true|false", "false", "whether DEBUG is answered"),
    option(
        "slowlog_threshold",
        "TIME|off",
        "10ms",
        "commands slower than this are noted in the slow log",
    ),
    option("slowlog_len", "N", "128", "how many commands the slow log of a core holds"),
    option("large_request", "SIZE|off", "1MiB", "larger requests are noted (COMMANDLOG)"),
    option(
        "large_reply",
        "SIZE|off",
        "1MiB",
        "requests with larger replies are noted (COMMANDLOG)",
    ),
    option(
        "latency_threshold",
        "TIME|off",
        "10ms",
        "work that blocks a core for longer is recorded (LATENCY)",
    ),
    option("cluster", "ADDR|off", "off", "where other nodes reach this one (TCP and UDP)"),
    option(
        "cluster_announce",
        "HOST:PORT|auto",
        "auto",
        "where other nodes are told to reach this one, such as through NAT (auto: as in cluster)",
    ),
    option(
        "join",
        "HOST:PORT,...",
        "",
        "members of the cluster to join (empty: form one, once); names are resolved each time",
    ),
    option(
        "bootstrap",
        "true|false",
        "false",
        "form a cluster at once: otherwise a new node listens first whether one is alive",
    ),
    option(
        "replace",
        "NAME",
        "",
        "a permanently lost member that this node replaces when it joins",
    ),
    option("cluster_name", "NAME", "gridkv", "the cluster's name; nodes of another are refused"),
    option("node_id", "NAME", "", "this node's name (empty: derived from its identity)"),
    option("zone", "NAME", "", "this node's failure zone; replicas are spread over zones"),
    option("replicas", "N", "3", "copies of each key; read only when the cluster is formed"),
    option(
        "min_copies",
        "N|majority",
        "majority",
        "fewest copies of an acknowledged write; read only when the cluster is formed",
    ),
    option(
        "multi",
        "any|strict",
        "any",
        "in a cluster, whether MULTI over several keys runs, though not isolated, or is refused",
    ),
    option("write_quorum", "N|majority", "majority", "replicas that a write at quorum waits for"),
    option("read_quorum", "N|majority", "majority", "replicas that a read at quorum asks"),
    option(
        "virtual_nodes",
        "N",
        "128",
        "places of this node on the ring of tokens: its weight; 1 on all nodes: one even range each",
    ),
    option("request_timeout", "TIME", "1s", "how long an operation may wait for replicas"),
    option("max_clock_drift", "TIME", "500ms", "how far ahead another node's clock may be"),
    option(
        "read_leases",
        "true|false",
        "false",
        "a key's first replica answers repeated linearizable reads alone; writes wait for it, up to max_clock_drift",
    ),
    option(
        "sync_log",
        "SIZE",
        "16MiB",
        "buffer of recent writes, from which a reconnected peer catches up",
    ),
    option(
        "repair_interval",
        "TIME",
        "10min",
        "how often all copies are compared with those of the other replicas",
    ),
    option(
        "move_rate",
        "SIZE|off",
        "off",
        "limit for fetching missing data from other nodes, in bytes a second for each core",
    ),
    option("probe_interval", "TIME", "350ms", "how often a member is probed"),
    option("probe_timeout", "TIME", "150ms", "how long before others are asked to probe it"),
    option("exchange_interval", "TIME", "10s", "how often the list of members is exchanged"),
    option(
        "evict_after",
        "TIME|off",
        "off",
        "remove members that are down for this long, but keep at least --replicas members",
    ),
    option(
        "max_absence",
        "TIME",
        "24h",
        "after so long `gridkv status` asks for a dead member to be removed or replaced",
    ),
    option("forget_after", "TIME", "1h", "how long dead members are remembered"),
    option(
        "protocol",
        "N|latest",
        "latest",
        "highest version of the protocol between nodes; hold it during an upgrade to allow a rollback",
    ),
    option(
        "transport",
        "NAME",
        "tcp",
        "transport between nodes, the same on all: tcp, tls (tcp, encrypted), quic",
    ),
    option(
        "connect_timeout",
        "TIME",
        "3s",
        "timeout for connecting to another node, and for the handshake",
    ),
    option(
        "peer_timeout",
        "TIME",
        "3s",
        "how long another node may leave data unacknowledged before the connection is given up",
    ),
    option(
        "keepalive",
        "TIME",
        "10s",
        "how long a connection between nodes may be silent before it is tested",
    ),
    option(
        "cluster_security",
        "auto|off|sign|tls",
        "auto",
        "sign: nodes authenticate each other; tls: they also encrypt (auto: sign when there is a secret, a password or a key)",
    ),
    option(
        "cluster_secret",
        "TEXT|file:PATH",
        "",
        "the secret by which nodes know each other, the same on all (empty: the password)",
    ),
    option("trusted_keys", "KEY,...", "", "public keys of the nodes that are trusted (sign, tls)"),
    option("cluster_key", "KEY", "", "public key that has signed the nodes' keys (sign)"),
    option(
        "trace_sample",
        "N|off",
        "off",
        "in a cluster, operations on one in N keys are logged with their times on all nodes that take part",
    ),
    option(
        "otlp",
        "URL|off",
        "off",
        "a collector to which traces are also sent, by OTLP over HTTP, such as http://127.0.0.1:4318",
    ),
    option("log", "LEVEL", "info", "what is logged: error, warn, info, debug, trace"),
    option("log_format", "human|json", "human", "form of the log"),
];
