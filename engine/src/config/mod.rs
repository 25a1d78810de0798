//! The configuration of a node.
//!
//! A TOML file, `GRIDKV_*` variables and flags set the same options, flags last; each value is text
//! that [`Config::set`] checks, so all three give the same errors. An option that does not exist is
//! an error.

mod address;
mod cluster;
mod options;
mod text;
mod tls;
mod uploads;

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use bytesize::ByteSize;
use gridkv_cluster::topology::endpoint::Endpoint;
use gridkv_storage::disk::SyncMethod;
use gridkv_storage::{Durability, Eviction, Retention};

pub use self::address::ClientAddress;
use self::address::{addresses, text_of};
pub use self::cluster::{ClusterConfig, ClusterSecurity};
pub use self::options::{OPTIONS, OptionInfo};
use self::text::{
    address, cpu_list, durability, duration, endpoint, eviction, expected, flag, idle, join,
    number, one_of, or_word, permissions, segment, size,
};
pub use self::tls::{CertificateUser, ClientCertificates, TlsConfig};
pub use self::uploads::UploadConfig;
use crate::error::OpenError;

/// What a core does while it has no work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Idle {
    /// It sleeps, but first spins for some microseconds after it has answered a call of this process, so that a
    /// thread that calls back to back is answered without waking any thread. Callers wait for their answers the
    /// same way. This costs nothing while there are no calls, and little when spinning does not pay.
    Auto,
    /// It sleeps; waking it takes some microseconds, on a virtual machine up to 50.
    Park,
    /// It sleeps, and while many clients send many requests, it waits up to this long for several of them. That saves
    /// processor time, and may delay any work of the core by as much. Without io_uring, before Linux 6.12, on a thread of
    /// the service, and while the core has tasks or waits for its disk, it is [`Idle::Park`].
    Batch(Duration),
    /// It looks for work for this long before it sleeps.
    Spin(Duration),
    /// It never sleeps: the fastest answers, for a whole processor.
    Poll,
}

/// How the cores reach sockets and disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RuntimeKind {
    /// One system call a turn. It needs Linux 6.1, some locked memory, and a seccomp profile that allows it.
    IoUring,
    /// `epoll`, and threads for the disk.
    Portable,
}

const RUNTIMES: [(&str, Option<RuntimeKind>); 3] = [
    ("auto", None),
    ("io_uring", Some(RuntimeKind::IoUring)),
    ("portable", Some(RuntimeKind::Portable)),
];

/// The processors that the cores run on.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cores {
    /// All that the process may use, but no more than the quota of its control group.
    All,
    /// This many of them.
    Count(usize),
    /// These, by number.
    Cpus(Vec<usize>),
}

/// Form of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// For people.
    Human,
    /// One JSON object a line.
    Json,
}

const WEEK: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// All options, checked. [`Config::default`] holds the program's defaults.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Config {
    /// The addresses for Redis clients; none by default in an embedded engine.
    pub listen: Vec<ClientAddress>,
    /// Permissions of Unix-domain sockets.
    pub socket_mode: u32,
    /// The address at which clients of a cluster reach this node; `None` for the address at which a
    /// client has reached it. A host name is passed on as it is.
    pub announce: Option<Endpoint>,
    /// The address that serves metrics and health.
    pub admin: Option<SocketAddr>,
    /// The processors that the cores run on.
    pub cores: Cores,
    /// Number of shards; `None` for one per core.
    pub shards: Option<u16>,
    /// Storage backend, by name.
    pub storage: String,
    /// The directory for the files of a storage backend on disk.
    pub data: PathBuf,
    /// When a write counts as done, for a storage backend on disk.
    pub durability: Durability,
    /// Bound on the memory of the records that such a backend caches, in bytes for the whole node.
    pub cache: u64,
    /// Size in bytes of a log file in a new directory: a power of two.
    pub segment: u32,
    /// How writes are made durable; `None` for the faster method on the disk at hand.
    pub sync: Option<SyncMethod>,
    /// Time in which all files are read once in search of damage, before that begins anew; `None` for never.
    pub scrub_interval: Option<Duration>,
    /// Bound on the memory of records and index, in bytes; `None` for no bound.
    pub max_memory: Option<u64>,
    /// What happens when `max_memory` is reached.
    pub eviction: Eviction,
    /// Longest value, in bytes.
    pub max_value: usize,
    /// Memory for the latest changes, in bytes, for clients that follow them; `None` to keep none.
    pub change_log: Option<usize>,
    /// Memory for copies of records that callers of the API read in their own threads, in bytes; `None` to ask a core for
    /// each read. At most a quarter of `max_memory` is used, in addition to that.
    pub shared_reads: Option<usize>,
    /// Whether all keys are also kept in their order, in memory, so that a walk over a range costs what it finds.
    pub has_ordered_index: bool,
    /// Whether each core stays on one processor.
    pub is_pinned: bool,
    /// How the cores reach sockets and disks; `None` for io_uring where it is allowed.
    pub runtime: Option<RuntimeKind>,
    /// What a core does while it has no work.
    pub idle: Idle,
    /// Largest number of clients at a time.
    pub max_clients: usize,
    /// Time after which a silent client is disconnected; zero for never.
    pub client_timeout: Duration,
    /// Time after which a client that does not read its replies is disconnected.
    pub output_timeout: Duration,
    /// Largest number of unread reply bytes for one client, which is disconnected beyond it.
    pub output_limit: usize,
    /// Largest number of bytes of unfinished requests that a core holds for all of its clients.
    pub input_limit: usize,
    /// Largest number of bytes in a core of requests that wait for a disk, other cores or replicas,
    /// and of replies that its clients have not read. While either exceeds it, no further request is
    /// begun.
    pub waiting_limit: usize,
    /// TLS for clients.
    pub tls: TlsConfig,
    /// Password that clients must send; empty for none.
    pub password: String,
    /// File with lines `user NAME RULE ...`: further users, with their rights; `None` for no
    /// further users.
    pub acl_file: Option<PathBuf>,
    /// Whether a node without a password serves only clients on its own machine.
    pub is_protected: bool,
    /// Whether the admin port asks for a user and password; `None` for as soon as clients need one.
    pub admin_auth: Option<bool>,
    /// Whether the admin port uses TLS, with the certificate for clients.
    pub admin_tls: bool,
    /// The file that options were read from, to which `CONFIG REWRITE` writes.
    pub file: Option<PathBuf>,
    /// Whether the command `DEBUG` is allowed.
    pub debug_commands: bool,
    /// Commands slower than this go to the slow log; `None` for none.
    pub slowlog_threshold: Option<Duration>,
    /// Interval between scheduled snapshots; `None` for none.
    pub snapshot_every: Option<Duration>,
    /// Number of scheduled snapshots that are kept.
    pub snapshot_keep: usize,
    /// Copies of snapshots on other machines.
    pub uploads: UploadConfig,
    /// Number of entries of the slow log per core, and of the logs of large requests and replies.
    pub slowlog_len: usize,
    /// Requests with more bytes are logged; `None` for none.
    pub large_request: Option<usize>,
    /// Requests whose replies have more bytes are logged; `None` for none.
    pub large_reply: Option<usize>,
    /// Work of a core that takes longer than this without a break is recorded for `LATENCY`; `None` for
    /// none.
    pub latency_threshold: Option<Duration>,
    /// Whether a directory with fewer shards than cores gets more: no option, but set for the library.
    pub is_resharded: bool,
    /// How long the backend keeps its records: no option, but set from [`Config::storage`] when the node is opened.
    pub retention: Retention,
    /// The cluster.
    pub cluster: ClusterConfig,
    /// The filter for log messages: a level, or `target=level` pairs with commas.
    pub log: String,
    /// Form of the log.
    pub log_format: LogFormat,
}

impl Default for Config {
    fn default() -> Self {
        let mut config = Self {
            listen: Vec::new(),
            socket_mode: 0,
            announce: None,
            admin: None,
            cores: Cores::All,
            shards: None,
            storage: String::new(),
            data: PathBuf::new(),
            durability: Durability::Commit,
            cache: 0,
            segment: 0,
            sync: None,
            scrub_interval: Some(WEEK),
            max_memory: None,
            eviction: Eviction::Refuse,
            max_value: 0,
            change_log: None,
            shared_reads: None,
            has_ordered_index: false,
            is_pinned: true,
            runtime: None,
            idle: Idle::Auto,
            max_clients: 0,
            client_timeout: Duration::ZERO,
            output_timeout: Duration::ZERO,
            output_limit: 0,
            input_limit: 0,
            waiting_limit: 0,
            tls: TlsConfig::default(),
            password: String::new(),
            acl_file: None,
            is_protected: true,
            admin_auth: None,
            admin_tls: false,
            file: None,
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
            retention: Retention::Disk,
            cluster: ClusterConfig::empty(),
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
    /// Takes over how long the backend keeps its records.
    ///
    /// # Errors
    ///
    /// [`OpenError`] for a cache without a bound.
    pub(crate) fn set_retention(&mut self, retention: Retention) -> Result<(), OpenError> {
        self.retention = retention;
        if retention == Retention::Cache {
            if self.eviction == Eviction::Refuse {
                self.eviction = Eviction::Lfu;
            }
            if self.max_memory.is_none() {
                let problem = "a cache needs a bound, such as 1GiB".to_owned();
                return Err(OpenError::Option { option: "max_memory", problem });
            }
        }
        Ok(())
    }

    /// Whether the backend keeps files in the node's data directory.
    pub(crate) fn is_on_disk(&self) -> bool {
        self.retention == Retention::Disk
    }
}

/// An option was not understood. Nothing was set.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// There is no option of that name.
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
    /// The embedded engine's defaults: those of the program, but without listeners, with one core that is not
    /// pinned, and with 64 MiB for shared reads.
    #[must_use]
    pub fn embedded() -> Self {
        Self {
            listen: Vec::new(),
            admin: None,
            cores: Cores::Count(1),
            is_pinned: false,
            shared_reads: Some(64 << 20),
            is_resharded: true,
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

    /// The error describes the allowed values; it is `None` for an unknown name.
    pub(crate) fn parse(&mut self, name: &str, text: &str) -> Result<(), Option<String>> {
        let (text, buffer) = (text.trim(), |text: &str| size(text, 64 << 10, 16 << 30));
        match name {
            "listen" => self.listen = addresses(text)?,
            "socket_mode" => self.socket_mode = permissions(text)?,
            "announce" => self.announce = or_word(text, "auto", endpoint)?,
            "admin" => self.admin = address(text)?,
            "cores" if text == "all" => {
                if !matches!(self.cores, Cores::Cpus(_)) {
                    self.cores = Cores::All;
                }
            }
            "cores" => self.cores = Cores::Count(number(text, 1, 1_024)?),
            "cpus" if text == "any" => {
                if matches!(self.cores, Cores::Cpus(_)) {
                    self.cores = Cores::All;
                }
            }
            "cpus" => self.cores = Cores::Cpus(cpu_list(text)?),
            "shards" => self.shards = or_word(text, "cores", |text| number(text, 1, 4_096))?,
            "storage" => self.storage = text.to_owned(),
            "data" if text.is_empty() => return expected("a directory is needed"),
            "data" => self.data = PathBuf::from(text),
            "durability" => self.durability = durability(text)?,
            "cache" => self.cache = size(text, 1 << 20, u64::MAX)?,
            "segment" => self.segment = segment(text)?,
            "sync" => {
                let methods = [("fdatasync", SyncMethod::Fdatasync), ("dsync", SyncMethod::Dsync)];
                self.sync = or_word(text, "auto", |text| one_of(text, &methods))?;
            }
            "scrub_interval" => {
                self.scrub_interval = or_word(text, "off", cluster::some_time)?;
            }
            "max_memory" => {
                let least = 1 << 20;
                self.max_memory = or_word(text, "none", |text| size(text, least, u64::MAX))?;
            }
            "eviction" => self.eviction = eviction(text)?,
            "max_value" => self.max_value = size(text, 1, 512 << 20)?,
            "change_log" => self.change_log = or_word(text, "off", buffer)?,
            "shared_reads" => self.shared_reads = or_word(text, "off", buffer)?,
            "ordered_index" => self.has_ordered_index = flag(text)?,
            "pinned" => self.is_pinned = flag(text)?,
            "runtime" => self.runtime = one_of(text, &RUNTIMES)?,
            "idle" => self.idle = idle(text)?,
            name => return self.set_of_clients(name, text),
        }
        Ok(())
    }

    /// Sets an option about clients, or passes it on.
    fn set_of_clients(&mut self, name: &str, text: &str) -> Result<(), Option<String>> {
        match name {
            "max_clients" => self.max_clients = number(text, 1, 10_000_000)?,
            "client_timeout" => self.client_timeout = duration(text)?,
            "output_timeout" => self.output_timeout = duration(text)?,
            "output_limit" => self.output_limit = size(text, 64 << 10, u64::MAX)?,
            "input_limit" => self.input_limit = size(text, 1 << 20, u64::MAX)?,
            "waiting_limit" => self.waiting_limit = size(text, 1 << 20, u64::MAX)?,
            "password" => text.clone_into(&mut self.password),
            "acl_file" => self.acl_file = (!text.is_empty()).then(|| PathBuf::from(text)),
            "protected_mode" => {
                self.is_protected = one_of(text, &[("yes", true), ("no", false)])?;
            }
            "admin_auth" => self.admin_auth = or_word(text, "auto", flag)?,
            "admin_tls" => self.admin_tls = flag(text)?,
            "debug_commands" => self.debug_commands = flag(text)?,
            name if name.starts_with("tls_") => return self.tls.set(name, text),
            name if name.starts_with("snapshot_to") => return self.uploads.set(name, text),
            "slowlog_threshold" | "slowlog_len" | "large_request" | "large_reply"
            | "latency_threshold" | "snapshot_every" | "snapshot_keep" | "log" | "log_format" => {
                return self.set_noted(name, text);
            }
            name => return self.cluster.set(name, text),
        }
        Ok(())
    }

    /// Sets an option about records for operators: logs of requests, and snapshots.
    fn set_noted(&mut self, name: &str, text: &str) -> Result<(), Option<String>> {
        let bytes = |text: &str| or_word(text, "off", |text| size(text, 0, u64::MAX));
        match name {
            "slowlog_threshold" => self.slowlog_threshold = or_word(text, "off", duration)?,
            "slowlog_len" => self.slowlog_len = number(text, 0, 1_000_000)?,
            "log" => text.clone_into(&mut self.log),
            "log_format" => {
                self.log_format =
                    one_of(text, &[("human", LogFormat::Human), ("json", LogFormat::Json)])?;
            }
            "snapshot_every" => self.snapshot_every = or_word(text, "off", duration)?,
            "snapshot_keep" => self.snapshot_keep = number(text, 1, 100_000)?,
            "large_request" => self.large_request = bytes(text)?,
            "large_reply" => self.large_reply = bytes(text)?,
            "latency_threshold" => self.latency_threshold = or_word(text, "off", duration)?,
            _ => return Err(None),
        }
        Ok(())
    }

    /// Sets options from a TOML document; `source_name` is named in errors.
    ///
    /// # Errors
    ///
    /// [`ConfigError`]; options before the faulty one may have been set.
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
                        expected: "a string, a number or a boolean is needed".to_owned(),
                        source_name: source_name.to_owned(),
                    });
                }
            };
            self.set_from(&name, &text, source_name)?;
        }
        Ok(())
    }

    /// Sets options from `GRIDKV_*` variables. Other variables are ignored, and so is
    /// `GRIDKV_CONFIG`, which names the file.
    ///
    /// # Errors
    ///
    /// [`ConfigError`]; options before the faulty one may have been set.
    pub fn set_from_environment(
        &mut self,
        variables: impl Iterator<Item = (String, String)>,
    ) -> Result<(), ConfigError> {
        // In order of their names, so that the same environment gives the same error.
        for (variable, text) in variables.collect::<BTreeMap<_, _>>() {
            let Some(name) = variable.strip_prefix("GRIDKV_") else { continue };
            if name != "CONFIG" {
                self.set_from(&name.to_ascii_lowercase(), &text, &variable)?;
            }
        }
        Ok(())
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
        self.parse(name, text).map_err(|expected| match expected {
            Some(expected) => ConfigError::Invalid {
                name: name.to_owned(),
                value: if is_secret(name, text) { "***".to_owned() } else { text.to_owned() },
                expected,
                source_name,
            },
            None => ConfigError::Unknown {
                name: name.to_owned(),
                source_name,
                known: OPTIONS.iter().map(|option| option.name).collect::<Vec<_>>().join(", "),
            },
        })
    }

    /// The text of an option's value. [`Config::set`] with this text gives the same value.
    #[must_use]
    pub fn text(&self, name: &str) -> Option<String> {
        let address = |address: Option<SocketAddr>| {
            address.map_or_else(|| "off".to_owned(), |address| address.to_string())
        };
        Some(match name {
            "listen" => text_of(&self.listen),
            "socket_mode" => format!("{:03o}", self.socket_mode),
            "announce" => {
                self.announce.as_ref().map_or_else(|| "auto".to_owned(), Endpoint::to_string)
            }
            "admin" => address(self.admin),
            "cores" => match &self.cores {
                Cores::All | Cores::Cpus(_) => "all".to_owned(),
                Cores::Count(count) => count.to_string(),
            },
            "cpus" => match &self.cores {
                Cores::Cpus(cpus) => join(cpus.iter()),
                Cores::All | Cores::Count(_) => "any".to_owned(),
            },
            "shards" => self.shards.map_or_else(|| "cores".to_owned(), |count| count.to_string()),
            "storage" => self.storage.clone(),
            "data" => self.data.display().to_string(),
            "durability" => match self.durability {
                Durability::Commit => "commit".to_owned(),
                Durability::Interval(duration) => format!("interval:{}", time(duration)),
                Durability::None => "none".to_owned(),
            },
            "cache" => bytes(self.cache),
            "segment" => bytes(u64::from(self.segment)),
            "sync" => match self.sync {
                None => "auto".to_owned(),
                Some(SyncMethod::Fdatasync) => "fdatasync".to_owned(),
                Some(SyncMethod::Dsync) => "dsync".to_owned(),
            },
            "scrub_interval" => self.scrub_interval.map_or_else(|| "off".to_owned(), time),
            "max_memory" => self.max_memory.map_or_else(|| "none".to_owned(), bytes),
            "eviction" => self.eviction.name().trim_start_matches("allkeys-").to_owned(),
            "max_value" => bytes(self.max_value as u64),
            "change_log" => {
                self.change_log.map_or_else(|| "off".to_owned(), |size| bytes(size as u64))
            }
            "shared_reads" => {
                self.shared_reads.map_or_else(|| "off".to_owned(), |size| bytes(size as u64))
            }
            "ordered_index" => self.has_ordered_index.to_string(),
            "pinned" => self.is_pinned.to_string(),
            "runtime" => RUNTIMES.iter().find(|it| it.1 == self.runtime)?.0.to_owned(),
            "idle" => match self.idle {
                Idle::Auto => "auto".to_owned(),
                Idle::Park => "park".to_owned(),
                Idle::Spin(duration) => format!("spin:{}", time(duration)),
                Idle::Batch(duration) => format!("batch:{}", time(duration)),
                Idle::Poll => "poll".to_owned(),
            },
            "debug_commands" => self.debug_commands.to_string(),
            name => {
                let text = self.text_of_clients(name).or_else(|| self.text_of_noted(name));
                let text = text.or_else(|| self.tls.text(name)).or_else(|| self.uploads.text(name));
                return text.or_else(|| self.cluster.text(name));
            }
        })
    }

    /// The text of an option about records for operators.
    fn text_of_noted(&self, name: &str) -> Option<String> {
        let size =
            |size: Option<usize>| size.map_or_else(|| "off".to_owned(), |size| bytes(size as u64));
        let limit = |limit: Option<Duration>| limit.map_or_else(|| "off".to_owned(), time);
        Some(match name {
            "slowlog_threshold" => limit(self.slowlog_threshold),
            "log" => self.log.clone(),
            "log_format" => match self.log_format {
                LogFormat::Human => "human".to_owned(),
                LogFormat::Json => "json".to_owned(),
            },
            "slowlog_len" => self.slowlog_len.to_string(),
            "snapshot_every" => limit(self.snapshot_every),
            "snapshot_keep" => self.snapshot_keep.to_string(),
            "large_request" => size(self.large_request),
            "large_reply" => size(self.large_reply),
            "latency_threshold" => limit(self.latency_threshold),
            _ => return None,
        })
    }

    /// The text of an option that limits clients.
    fn text_of_clients(&self, name: &str) -> Option<String> {
        Some(match name {
            "max_clients" => self.max_clients.to_string(),
            "client_timeout" => time(self.client_timeout),
            "output_timeout" => time(self.output_timeout),
            "output_limit" => bytes(self.output_limit as u64),
            "input_limit" => bytes(self.input_limit as u64),
            "waiting_limit" => bytes(self.waiting_limit as u64),
            "password" => self.password.clone(),
            "acl_file" => {
                self.acl_file.as_ref().map_or_else(String::new, |file| file.display().to_string())
            }
            "admin_auth" => self.admin_auth.map_or_else(|| "auto".to_owned(), |it| it.to_string()),
            "admin_tls" => self.admin_tls.to_string(),
            "protected_mode" => if self.is_protected { "yes" } else { "no" }.to_owned(),
            _ => return None,
        })
    }
}

fn time(time: Duration) -> String {
    humantime::format_duration(time).to_string()
}

fn bytes(bytes: u64) -> String {
    ByteSize::b(bytes).display().iec().to_string().replace(' ', "")
}

/// Whether the value of an option must not be shown.
pub(crate) fn is_secret(name: &str, text: &str) -> bool {
    OPTIONS.iter().any(|option| option.name == name && option.is_secret(text))
}

impl fmt::Display for Config {
    /// The effective configuration as a TOML file, without passwords and secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for option in OPTIONS {
            let mut text = self.text(option.name).unwrap_or_default();
            if option.is_secret(&text) {
                "***".clone_into(&mut text);
            }
            // One of the two has no effect: leave it out, so that the listing can be read back.
            let is_by_number = matches!(self.cores, Cores::Cpus(_));
            let silent = if is_by_number { "cores" } else { "cpus" };
            if option.name != silent {
                writeln!(f, "{} = {}  # {}", option.name, toml::Value::from(text), option.help)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
