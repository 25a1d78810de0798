//! The configuration of a node.
//!
//! A TOML file, `GRIDKV_*` environment variables and command-line flags set the same options; flags
//! take precedence. Every value is text validated by [`Config::set`], so all three sources produce
//! the same errors. An unknown option is an error.

mod address;
mod backends;
mod cluster;
mod core_ports;
mod memory;
mod options;
pub(crate) mod snapshot_target;
mod syntax;
mod text;
mod tls;
mod uploads;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

pub use gridkv_cluster::model::endpoint::{Endpoint, ParseError};
pub use gridkv_cluster::model::token::database::DatabaseZero;
use gridkv_core::account::RequestLimits;
use gridkv_core::account::working_memory::WorkingLimits;
pub use gridkv_core::pubsub::events::EventFlags;
pub use gridkv_storage::Eviction;
pub use gridkv_storage::disk::SyncMethod;
use gridkv_storage::{Durability, Retention};

pub use self::address::ClientAddress;
pub use self::cluster::{ClusterConfig, ClusterSecurity};
pub use self::core_ports::CorePortsConfig;
pub use self::options::{OPTIONS, OptionInfo};
pub use self::snapshot_target::SnapshotTarget;
use self::syntax::{OptionError, ParseResult};
pub use self::tls::{CertificateUser, ClientCertificates, TlsConfig};
pub use self::uploads::UploadConfig;
use crate::error::OpenError;

/// The behaviour of an idle core.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Idle {
    /// Sleeps, but first spins for a few microseconds after serving an in-process call, so that
    /// back-to-back calls need no thread wakeup. Callers wait for their results in the same way.
    /// This costs nothing without calls, and little when spinning does not pay off.
    ///
    /// While many network clients of a standalone node send pipelines or large values, and there
    /// are no in-process calls, it behaves like [`Idle::Batch`] with 200 microseconds.
    Auto,
    /// Sleeps. A wakeup takes a few microseconds, or up to 50 on a virtual machine.
    Park,
    /// Sleeps, and under heavy client load waits up to this long to batch requests. This saves CPU
    /// time but may delay any work on the core by as much. Behaves like [`Idle::Park`] without
    /// io_uring, before Linux 6.12, on an application thread, and while the core has tasks or disk
    /// I/O in flight.
    Batch(Duration),
    /// Polls for this long before sleeping.
    Spin(Duration),
    /// Never sleeps. This gives the lowest latency at the cost of a whole CPU.
    Poll,
}

/// The I/O interface that the cores use for sockets and disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RuntimeKind {
    /// One system call per event loop iteration. Requires Linux 6.1, some locked memory, and a
    /// seccomp profile that allows io_uring.
    IoUring,
    /// `epoll`, with a thread pool for disk I/O.
    Portable,
}

/// The CPUs that the cores run on.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cores {
    /// All CPUs available to the process, limited by its cgroup quota.
    All,
    /// This many CPUs.
    Count(usize),
    /// These CPUs, by number.
    Cpus(Vec<usize>),
}

/// The number of shards of a new data directory, or of a node without one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ShardCount {
    /// One per core, or with `commit` durability as many as the disk sustains, if those are fewer.
    Auto,
    /// One per core.
    PerCore,
    /// This many. An existing directory must have as many.
    Fixed(u16),
}

impl ShardCount {
    /// Returns the number, unless it depends on the machine.
    pub const fn fixed(self) -> Option<u16> {
        if let Self::Fixed(count) = self { Some(count) } else { None }
    }
}

/// The format of log output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Human,
    /// One JSON object per line.
    Json,
}

/// All options, validated. [`Config::default`] has the defaults of the `gridkv` binary.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Config {
    /// The addresses for Redis clients. An embedded engine has none by default.
    pub listen: Vec<ClientAddress>,
    /// Permissions of Unix-domain sockets.
    pub socket_mode: u32,
    /// The address advertised to cluster-aware clients, or `None` for the address that the client
    /// connected to. A host name is passed on unresolved.
    pub announce: Option<Endpoint>,
    /// The address advertised to clients that use TLS, or `None` to derive it from `announce`.
    pub announce_tls: Option<Endpoint>,
    /// The ports on which cluster-aware clients reach individual cores.
    pub core_ports: CorePortsConfig,
    /// The address of the admin port, which serves metrics and health checks.
    pub admin: Option<SocketAddr>,
    /// The CPUs that the cores run on.
    pub cores: Cores,
    /// Number of shards.
    pub shards: ShardCount,
    /// The placement of database 0. It must be that of existing data, and of the cluster.
    pub database_zero: DatabaseZero,
    /// Storage backend, by name.
    pub storage: String,
    /// The data directory of an on-disk backend.
    pub data: PathBuf,
    /// When an on-disk backend acknowledges a write.
    pub durability: Durability,
    /// Size of an on-disk backend's record cache in bytes, for the whole node. `None` is a quarter of
    /// [`Config::machine_memory`].
    pub cache: Option<u64>,
    /// Size of a WAL segment in a new directory, in bytes. Must be a power of two.
    pub segment: u32,
    /// How writes are made durable; `None` to pick the faster method for the disk.
    pub sync: Option<SyncMethod>,
    /// Duration of one background pass that checks all files for damage; `None` to disable.
    pub scrub_interval: Option<Duration>,
    /// Lets a standalone node start although its files may have lost acknowledged writes.
    pub accepts_loss: bool,
    /// Memory limit for records and index, in bytes; `None` for no limit.
    pub max_memory: Option<u64>,
    /// The eviction policy applied when `max_memory` is reached.
    pub eviction: Eviction,
    /// Maximum value size, in bytes.
    pub max_value: usize,
    /// Memory budget of one request or transaction in bytes, or `None` to derive it from
    /// [`Config::max_memory`].
    pub request_memory: Option<usize>,
    /// CPU time limit of a script.
    pub script_timeout: Duration,
    /// CPU time from which a script can be killed.
    pub script_kill_threshold: Duration,
    /// The most entries that trimming a stream with `~` removes or keeps as a unit.
    pub stream_node_entries: u64,
    /// Size of the change stream's buffer of recent changes, in bytes; `None` to disable.
    pub change_log: Option<usize>,
    /// The keyspace events that this node's clients can subscribe to.
    pub keyspace_events: EventFlags,
    /// Lets the embedded API read records in memory on the calling thread.
    pub has_shared_reads: bool,
    /// Pins each core to one CPU.
    pub is_pinned: bool,
    /// The I/O interface; `None` to use io_uring where it is available.
    pub runtime: Option<RuntimeKind>,
    /// The behaviour of an idle core.
    pub idle: Idle,
    /// Maximum number of concurrent clients.
    pub max_clients: usize,
    /// Number of pairs of a key and a client that a core tracks for client-side caches; zero for no limit.
    pub max_tracked_reads: usize,
    /// Number of replicas, apart from the first, that must be reachable for a client's write.
    pub min_replicas: usize,
    /// Time after which an idle client is disconnected; zero to disable.
    pub client_timeout: Duration,
    /// Time after which a client that does not read its replies is disconnected.
    pub output_timeout: Duration,
    /// Maximum bytes of unread replies for one client, beyond which it is disconnected.
    pub output_limit: usize,
    /// Maximum bytes of incomplete requests that a core buffers for all its clients.
    pub input_limit: usize,
    /// Per-core limit in bytes on requests waiting for the disk, other cores or replicas, and on
    /// unread replies. While either exceeds it, the core starts no new requests.
    pub waiting_limit: usize,
    /// TLS for clients.
    pub tls: TlsConfig,
    /// Password that clients must send; empty for none.
    pub password: String,
    /// File of `user NAME RULE ...` lines that define additional users and their permissions.
    pub acl_file: Option<PathBuf>,
    /// The name of the master that Sentinel clients ask for.
    pub sentinel_name: String,
    /// Protected mode: a node without a password serves only local clients.
    pub is_protected: bool,
    /// Requires authentication on the admin port; `None` to do so if clients need a password.
    pub admin_auth: Option<bool>,
    /// Enables TLS on the admin port, with the same certificate as the client port.
    pub admin_tls: bool,
    /// The configuration file, which `CONFIG REWRITE` updates.
    pub file: Option<PathBuf>,
    /// The options that the file cannot change, because a flag or an environment variable sets them.
    pub overridden: BTreeSet<&'static str>,
    /// Enables the `DEBUG` command.
    pub debug_commands: bool,
    /// Commands slower than this go to the slow log; `None` to disable.
    pub slowlog_threshold: Option<Duration>,
    /// Interval between scheduled snapshots; `None` to disable.
    pub snapshot_every: Option<Duration>,
    /// Number of scheduled snapshots to retain.
    pub snapshot_keep: usize,
    /// Uploads of snapshots to a remote store.
    pub uploads: UploadConfig,
    /// Entries per core in the slow log, and in the logs of large requests and replies.
    pub slowlog_len: usize,
    /// Requests larger than this many bytes are logged; `None` to disable.
    pub large_request: Option<usize>,
    /// Requests with replies larger than this many bytes are logged; `None` to disable.
    pub large_reply: Option<usize>,
    /// Work that blocks a core for longer is recorded for `LATENCY`; `None` to disable.
    pub latency_threshold: Option<Duration>,
    /// Reshards a directory that has fewer shards than cores. Not an option: it is set for embedded
    /// engines.
    pub is_resharded: bool,
    /// Lets a node without a cluster address open the data directory of a member.
    pub is_salvaging: bool,
    /// How long the backend retains records. Not an option: it is derived from [`Config::storage`]
    /// when the node opens.
    pub retention: Retention,
    /// The cluster options.
    pub cluster: ClusterConfig,
    /// The log filter: a level, or comma-separated `target=level` pairs.
    pub log: String,
    /// The format of log output.
    pub log_format: LogFormat,
}

impl Default for Config {
    // The values of the options are placeholders: their defaults come from `OPTIONS` below.
    fn default() -> Self {
        let mut config = Self {
            listen: Vec::new(),
            socket_mode: 0,
            announce: None,
            announce_tls: None,
            core_ports: CorePortsConfig::default(),
            admin: None,
            cores: Cores::All,
            shards: ShardCount::Auto,
            database_zero: DatabaseZero::Sharded,
            storage: String::new(),
            data: PathBuf::new(),
            durability: Durability::Commit,
            cache: None,
            segment: 0,
            sync: None,
            scrub_interval: None,
            accepts_loss: false,
            max_memory: None,
            eviction: Eviction::Refuse,
            max_value: 0,
            request_memory: None,
            script_timeout: Duration::ZERO,
            script_kill_threshold: Duration::ZERO,
            stream_node_entries: 0,
            change_log: None,
            keyspace_events: EventFlags::default(),
            has_shared_reads: false,
            is_pinned: true,
            runtime: None,
            idle: Idle::Auto,
            max_clients: 0,
            max_tracked_reads: 0,
            min_replicas: 0,
            client_timeout: Duration::ZERO,
            output_timeout: Duration::ZERO,
            output_limit: 0,
            input_limit: 0,
            waiting_limit: 0,
            tls: TlsConfig::default(),
            password: String::new(),
            acl_file: None,
            sentinel_name: "mymaster".to_owned(),
            is_protected: true,
            admin_auth: None,
            admin_tls: false,
            file: None,
            overridden: BTreeSet::new(),
            debug_commands: false,
            slowlog_threshold: None,
            snapshot_every: None,
            snapshot_keep: 0,
            uploads: UploadConfig::default(),
            slowlog_len: 0,
            large_request: None,
            large_reply: None,
            latency_threshold: None,
            is_resharded: false,
            is_salvaging: false,
            retention: Retention::Disk,
            cluster: ClusterConfig::placeholder(),
            log: String::new(),
            log_format: LogFormat::Human,
        };
        for option in OPTIONS {
            config.set(option.name, option.default).expect("the defaults are valid");
        }
        config
    }
}

impl Config {
    /// Returns the limits of one request on a node with `core_count` cores.
    pub(crate) fn request_limits_on(&self, core_count: usize) -> RequestLimits {
        let memory = self.max_memory.and_then(|it| it.try_into().ok()).unwrap_or(usize::MAX);
        let automatic = memory.clamp(256 << 20, RequestLimits::DEFAULT.bytes);
        let bytes = self.request_memory.unwrap_or(automatic);
        RequestLimits {
            bytes,
            script_time: self.script_timeout,
            stream_node_len: self.stream_node_entries.clamp(1, u32::MAX.into()),
            working: WorkingLimits::new(bytes, core_count),
        }
    }

    /// Records the backend's retention and applies its defaults. A cache needs a memory limit.
    pub(crate) fn set_retention(&mut self, retention: Retention) -> Result<(), OpenError> {
        self.retention = retention;
        if retention == Retention::Cache {
            if self.eviction == Eviction::Refuse {
                self.eviction = Eviction::Lfu;
            }
            if self.max_memory.is_none() {
                let problem = "a cache requires a memory limit, such as 1GiB".to_owned();
                return Err(OpenError::Option { option: "max_memory", problem });
            }
        }
        Ok(())
    }

    /// Returns true if the backend stores files in the data directory.
    pub(crate) fn is_on_disk(&self) -> bool {
        self.retention == Retention::Disk
    }
}

/// An invalid option. The configuration is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// No option has this name.
    #[error("unknown option `{name}` in {source_name}: the options are {known}")]
    Unknown {
        /// The name.
        name: String,
        /// The file, variable or flag that named it.
        source_name: String,
        /// The names of all options.
        known: String,
    },
    /// The value is not allowed for the option.
    #[error("{source_name}: `{name} = {value}` is not valid: {expected}")]
    Invalid {
        /// The option.
        name: String,
        /// The value.
        value: String,
        /// The allowed values.
        expected: String,
        /// The file, variable or flag that set it.
        source_name: String,
    },
    /// The file could not be read as TOML.
    #[error("{source_name}: {problem}")]
    File {
        /// The file.
        source_name: String,
        /// The problem, with its line.
        problem: String,
    },
}

impl Config {
    /// Returns the defaults of an embedded engine: those of the `gridkv` binary, but with no
    /// listeners, one unpinned core, and shared reads.
    #[must_use]
    pub fn embedded() -> Self {
        Self {
            listen: Vec::new(),
            admin: None,
            cores: Cores::Count(1),
            is_pinned: false,
            has_shared_reads: true,
            shards: ShardCount::PerCore,
            is_resharded: true,
            cache: Some(memory::SMALL_CACHE_BYTES),
            ..Self::default()
        }
    }

    /// Sets one option from its text.
    ///
    /// # Errors
    ///
    /// [`ConfigError`]; nothing is set.
    pub fn set(&mut self, name: &str, text: &str) -> Result<(), ConfigError> {
        self.set_from(name, text, "Config::set")
    }

    /// Like [`Config::set`], with an error that names neither the option nor its source.
    pub(crate) fn set_option(&mut self, name: &str, text: &str) -> ParseResult<()> {
        if matches!(name, "password" | "cluster_secret")
            && !text.is_empty()
            && text.trim().is_empty()
        {
            return syntax::invalid("it consists only of spaces");
        }
        (find(name).ok_or(OptionError::Unknown)?.set)(self, text.trim())
    }

    /// Sets options from a TOML document. Errors name `source_name`.
    ///
    /// # Errors
    ///
    /// [`ConfigError`]; options before the invalid one may have been set.
    pub fn set_from_toml(&mut self, document: &str, source_name: &str) -> Result<(), ConfigError> {
        let table = document.parse::<toml::Table>().map_err(|error| ConfigError::File {
            source_name: source_name.to_owned(),
            problem: error.to_string().trim_end().to_owned(),
        })?;
        for (name, value) in table {
            let text = match value {
                toml::Value::String(text) => text,
                toml::Value::Integer(_) | toml::Value::Boolean(_) | toml::Value::Float(_) => {
                    value.to_string()
                }
                _ => {
                    return Err(ConfigError::Invalid {
                        name,
                        value: value.to_string(),
                        expected: "expected a string, a number or a boolean".to_owned(),
                        source_name: source_name.to_owned(),
                    });
                }
            };
            self.set_from(&name, &text, source_name)?;
        }
        Ok(())
    }

    /// Sets options from `GRIDKV_*` environment variables. Ignores other variables, the
    /// benchmark's `GRIDKV_BENCH_*`, `GRIDKV_CONFIG`, which names the configuration file, and the
    /// variables that Kubernetes sets for a Service whose name starts with `gridkv`.
    ///
    /// # Errors
    ///
    /// [`ConfigError`]; options before the invalid one may have been set.
    pub fn set_from_environment(
        &mut self,
        variables: impl Iterator<Item = (String, String)>,
    ) -> Result<(), ConfigError> {
        // Sort by name, so that the same environment always gives the same error.
        for (variable, text) in variables.collect::<BTreeMap<_, _>>() {
            let Some(name) = variable.strip_prefix("GRIDKV_") else { continue };
            if name != "CONFIG"
                && !name.starts_with("BENCH_")
                && !name.starts_with("CLI_")
                && !text::is_service_link(name, &text)
            {
                let name = name.to_ascii_lowercase();
                self.set_from(&name, &text, &variable)?;
                self.overridden.extend(find(&name).map(|option| option.name));
            }
        }
        Ok(())
    }

    /// Returns the option that decides the address for clients with or without TLS, if it is set.
    #[must_use]
    pub fn announced(&self, is_tls: bool) -> Option<&Endpoint> {
        self.announce_tls.as_ref().filter(|_| is_tls).or(self.announce.as_ref())
    }

    /// Sets one option; `source_name` is named in the error.
    ///
    /// # Errors
    ///
    /// [`ConfigError`]; nothing is set.
    pub fn set_from(
        &mut self,
        name: &str,
        text: &str,
        source_name: &str,
    ) -> Result<(), ConfigError> {
        let source_name = source_name.to_owned();
        self.set_option(name, text).map_err(|error| match error {
            OptionError::Invalid(expected) => ConfigError::Invalid {
                name: name.to_owned(),
                value: if is_secret(name, text) { "***".to_owned() } else { text.to_owned() },
                expected,
                source_name,
            },
            OptionError::Unknown => ConfigError::Unknown {
                name: name.to_owned(),
                source_name,
                known: OPTIONS.iter().map(|option| option.name).collect::<Vec<_>>().join(", "),
            },
        })
    }

    /// Returns an option's value as text that [`Config::set`] parses back to the same value.
    #[must_use]
    pub fn text(&self, name: &str) -> Option<String> {
        find(name).map(|option| (option.format)(self))
    }
}

fn find(name: &str) -> Option<&'static OptionInfo> {
    OPTIONS.iter().find(|option| option.name == name)
}

/// Returns true if an option's value must be redacted.
pub(crate) fn is_secret(name: &str, text: &str) -> bool {
    find(name).is_some_and(|option| option.is_secret(text))
}

impl fmt::Display for Config {
    /// Formats the effective configuration as TOML, with passwords and secrets redacted.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for option in OPTIONS {
            let mut text = (option.format)(self);
            if option.is_secret(&text) {
                "***".clone_into(&mut text);
            }
            // Omit whichever of the two has no effect, so that the output can be read back.
            let has_cpu_list = matches!(self.cores, Cores::Cpus(_));
            let omitted = if has_cpu_list { "cores" } else { "cpus" };
            if option.name != omitted {
                writeln!(f, "{} = {}  # {}", option.name, toml::Value::from(text), option.help)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
