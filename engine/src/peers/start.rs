//! Builds a node's cluster components from its configuration and data directory.

use std::fs::File;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use gridkv_cluster::identity::{Credentials, Hello, Identity};
use gridkv_cluster::model::endpoint::Endpoint;
use gridkv_cluster::swim::{self, Swim};
use gridkv_cluster::topology::consensus::{self, BootstrapMode, Consensus, LocalConfig};
use gridkv_cluster::topology::{Member, Topology};
use gridkv_cluster::{Instant, Now, TokenKey, WallTime, member};
use gridkv_core::replication;
use gridkv_net::ring::DataRing;
use gridkv_net::transport::{Datagrams, Registry};
use gridkv_storage::Durability;
use gridkv_storage::atomic_file::replace_with_spare;
use gridkv_storage::directory::{Directory, IDENTITY_KEY, KeptFiles, TOPOLOGY};
use gridkv_storage::disk::is_out_of_space;
use xxhash_rust::xxh3::xxh3_64;

use super::auth::{revoked_keys, trust};
use super::control::seeds::{Seeds, resolve};
use super::control::{Control, ControlSetup};
use super::link::links::{Links, random_bytes};
use super::link::transport::PeerTransport;
use super::{PeerState, coordinator_config};
use crate::config::{ClusterConfig, Config};
use crate::error::{OpenError, invalid_option};
use crate::runtime::identity_files;
use crate::runtime::node::CONTROL_CORE;

/// This file exists while the node may have acknowledged writes that are not on disk. Finding it at
/// startup means that the node was killed in that state.
const DIRTY_MARKER: &str = "unsettled";
/// The name of the same file at all other times. It is renamed instead of deleted, because a full
/// disk may have no space to create it again.
const CLEAN_MARKER: &str = "settled";

/// Counts the times the node was found to have lost acknowledged writes. Each loss gives its data a
/// new store ID.
const LOSSES_FILE: &str = "losses";

/// Slots per anti-entropy section. A node that holds all slots compares 64 sections with each peer.
const SECTION_SLOTS: u16 = 256;
/// Fewer missing records are fetched with random reads in well under a second.
const STREAM_COUNT_MIN: u64 = 2_048;

/// Cluster state shared by all cores of a node.
pub(crate) struct ClusterNode {
    credentials: Arc<Credentials>,
    /// The transport, held for the cores until they have stopped. It listens for peers on the
    /// member's address.
    transport: Mutex<Option<PeerTransport>>,
    /// The token secret to use if this node bootstraps a cluster.
    token_secret: [u8; TokenKey::BYTES],
    hello: Hello,
    member: Member,
    directory: PathBuf,
    pub(super) files: KeptFiles,
    /// The gossip socket, held until the control core takes it.
    datagrams: Mutex<Option<Box<dyn Datagrams>>>,
    /// Set when another process has this node's identity.
    has_conflict: AtomicBool,
    /// Set once the node has left the cluster. It should keep running until then.
    pub(super) lingers_until: Mutex<Option<std::time::Instant>>,
    /// True if another member is reachable and must be notified when this node stops.
    has_live_peers: AtomicBool,
    /// The ID of the node's store. It changes with each data loss, and the losses are counted in
    /// the data directory.
    store_id: AtomicU64,
}

impl ClusterNode {
    /// Loads the node's identity and binds its addresses.
    pub(crate) fn open(
        config: &Config,
        transports: &Registry,
        directory: &Directory,
        listen_address: Option<SocketAddr>,
        started_at: WallTime,
    ) -> Result<Option<Self>, OpenError> {
        let shard_count = directory.shard_count();
        let options = &config.cluster;
        let (path, token_secret) = (directory.path(), directory.token_key().secret());
        let Some(bind) = options.address else {
            check_standalone(config)?;
            return Ok(None);
        };
        validate_options(config)?;
        let address = advertised_address(options, bind)?;
        let identity = identity_files::load_or_create(path)
            .map_err(|error| invalid_option("data", &error.to_string()))?;
        let security = trust::load_security(config, &identity, path)?;
        let credentials = Credentials { identity, security, cluster: options.name.clone() };
        credentials
            .validate()
            .map_err(|error| invalid_option("cluster_name", &error.to_string()))?;
        // An in-memory store gets a new ID at each start.
        let store = match config.is_on_disk().then(|| losses_at_startup(path)) {
            Some(Ok(losses)) => {
                identity_files::initial_store_id(directory.id()).wrapping_add(losses)
            }
            // The loss is recorded at a later start. Until then, each start uses a new store ID.
            Some(Err(error)) if is_out_of_space(&error) => random_u64(),
            Some(Err(source)) => return Err(data_error(path, source)),
            None => random_u64(),
        };
        let started_ms = started_at.as_millis();
        let hello = Hello { address, store, epoch: 0, started_ms, cluster_id: 0 };
        let (transport, datagrams) = PeerTransport::open(options, transports, bind, &credentials)?;
        let mut member = local_member(options, &credentials.identity, address, shard_count, store);
        member.client_endpoint = client_endpoint(config, listen_address, address);
        tracing::info!(id = %credentials.identity.id(), name = member.name, %address, "cluster node");
        let node = Self {
            credentials: Arc::new(credentials),
            transport: Mutex::new(Some(transport)),
            hello,
            member,
            token_secret,
            directory: path.to_owned(),
            files: directory.kept_files().clone(),
            datagrams: Mutex::new(Some(datagrams)),
            has_conflict: AtomicBool::new(false),
            lingers_until: Mutex::default(),
            has_live_peers: AtomicBool::new(false),
            store_id: AtomicU64::new(store),
        };
        [IDENTITY_KEY, TOPOLOGY].into_iter().for_each(|name| node.files.keep(name));
        if config.durability != Durability::Commit && config.is_on_disk() {
            let marker = path.join(DIRTY_MARKER);
            node.record_unsynced_writes().map_err(|error| data_error(&marker, error))?;
        }
        Ok(Some(node))
    }

    /// Returns the node's identity and its trust configuration as of startup.
    pub(super) const fn credentials(&self) -> &Arc<Credentials> {
        &self.credentials
    }

    /// Returns the cluster's token secret, if the node has been a member before.
    pub(crate) fn persisted_token_secret(&self) -> Option<[u8; TokenKey::BYTES]> {
        // An invalid file is reported later, when the consensus state is loaded from it.
        token_secret_in(&std::fs::read(self.directory.join(TOPOLOGY)).ok()?)
    }

    /// Records that the node acknowledges writes before they are on disk, so that the next start
    /// detects an unclean shutdown.
    pub(crate) fn record_unsynced_writes(&self) -> std::io::Result<()> {
        let dirty_marker = self.directory.join(DIRTY_MARKER);
        if dirty_marker.exists() {
            return Ok(());
        }
        if std::fs::rename(self.directory.join(CLEAN_MARKER), &dirty_marker).is_err() {
            File::create(&dirty_marker)?.sync_all()?;
        }
        File::open(self.directory())?.sync_all()
    }

    /// Records that all write-ahead logs are closed and synced.
    pub(crate) fn record_clean_shutdown(&self) {
        if let Err(error) = mark_clean(&self.directory)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(
                %error,
                "cannot record the clean shutdown; the next start will assume data loss"
            );
        }
    }

    pub(crate) fn store_id(&self) -> u64 {
        self.store_id.load(Ordering::Acquire)
    }

    /// Called when the store with the ID `lost` has less data than its peers remember, or is partly
    /// unreadable. Returns the new store ID, which persists across restarts, or `None` if the ID
    /// has already changed.
    pub(crate) fn on_data_loss(&self, lost: u64) -> Option<u64> {
        let next = lost.wrapping_add(1);
        self.store_id.compare_exchange(lost, next, Ordering::AcqRel, Ordering::Acquire).ok()?;
        tracing::error!(
            "this node is missing acknowledged writes; its data directory may be an old copy, or \
             its files may be damaged. It is recovering from the other replicas, and rejoins read \
             and consensus quorums key by key"
        );
        if let Err(error) = record_loss(self.directory()) {
            tracing::error!(
                %error,
                "cannot persist the data loss; the next start will not know of it"
            );
        }
        Some(next)
    }

    /// Returns the data directory.
    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the address at which other nodes reach this one.
    pub(crate) const fn address(&self) -> SocketAddr {
        self.member.address
    }

    pub(crate) fn name(&self) -> &str {
        &self.member.name
    }

    pub(crate) fn set_has_live_peers(&self, value: bool) {
        self.has_live_peers.store(value, Ordering::Release);
    }

    pub(crate) fn has_live_peers(&self) -> bool {
        self.has_live_peers.load(Ordering::Acquire)
    }

    pub(crate) fn set_conflict(&self) {
        self.has_conflict.store(true, Ordering::Release);
    }

    pub(crate) fn has_conflict(&self) -> bool {
        self.has_conflict.load(Ordering::Acquire)
    }

    /// Creates the cluster components of one core. Fails if the persisted state is unreadable.
    pub(crate) fn open_core(
        &self,
        config: &Config,
        core: usize,
        ring: &mut DataRing,
    ) -> Result<PeerState, OpenError> {
        let transport = self.transport.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let transport = transport.expect("the transport outlives the cores");
        let listener = Arc::clone(transport.streams.accept_fd());
        let mut cluster = PeerState::new(
            core,
            Links::new(
                Arc::clone(&self.credentials),
                Hello { store: self.store_id(), ..self.hello },
                transport,
            ),
        );
        let revoked = revoked_keys::load(self.directory()).map_err(|error| {
            invalid_option("data", &format!("cannot read the revoked keys: {error}"))
        })?;
        for key in revoked {
            cluster.links.ban(key);
        }
        if core == CONTROL_CORE {
            cluster.control = Some(Box::new(self.open_control(&config.cluster, listener, ring)?));
        }
        Ok(cluster)
    }

    pub(crate) fn replication_setup(options: &ClusterConfig) -> replication::ReplicationSetup {
        replication::ReplicationSetup {
            config: coordinator_config(options),
            sync_log_bytes: options.sync_log_bytes,
            seed: random_u64(),
            repair_interval: options.repair_interval,
            section_slots: SECTION_SLOTS,
            stream_count_min: Some(STREAM_COUNT_MIN),
            shared_load_min: options.shared_load_min.map_or(usize::MAX, usize::from),
            migration_rate: options.repair_bandwidth,
        }
    }

    /// Releases the listening address once the cores have stopped. A handle may keep `self` alive
    /// much longer.
    pub(crate) fn stop_listening(&self) {
        *self.transport.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Creates the control core's state, restoring the consensus state from disk if it exists.
    fn open_control(
        &self,
        options: &ClusterConfig,
        listener: Arc<OwnedFd>,
        ring: &mut DataRing,
    ) -> Result<Control, OpenError> {
        let address = self.hello.address;
        let datagrams = self.datagrams.lock().unwrap_or_else(PoisonError::into_inner).take();
        let swim_local = swim::LocalNode {
            id: self.credentials.identity.id(),
            address,
            started_ms: self.hello.started_ms,
            cluster: xxh3_64(options.name.as_bytes()),
        };
        let swim = Swim::new(swim_config(options), swim_local, random_u64(), Instant::ZERO);
        let seeds = Seeds::new(&options.join);
        let local = LocalConfig {
            member: Member { store: self.store_id(), ..self.member.clone() },
            seeds: seeds.addresses(),
            bootstrap: match (options.bootstrap, options.join.is_empty()) {
                (true, true) => BootstrapMode::Immediately,
                (true, false) | (false, true) => BootstrapMode::AfterListening,
                (false, false) => BootstrapMode::Never,
            },
            replica_count: options.replica_count,
            acks_min: options.acks_min.unwrap_or(0),
            token_secret: self.token_secret,
            replaces: options.replaces.clone(),
            drift_max: options.clock_drift_max,
        };
        let topology_file = self.directory.join(TOPOLOGY);
        let persisted = match std::fs::read(&topology_file) {
            Ok(bytes) => Some(bytes),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            Err(source) => return Err(data_error(&topology_file, source)),
        };
        if let Some(version_in_use) =
            persisted.as_deref().and_then(consensus::persisted_topology).map(|it| it.version)
            && version_in_use > options.protocol
        {
            let problem =
                format!("the cluster already uses version {version_in_use} and cannot downgrade");
            return Err(invalid_option("protocol", &problem));
        }
        // 0 means "no cluster" in the handshake.
        let cluster_id = random_u64().max(1);
        let seed = random_u64();
        let restored = Consensus::new(local, persisted.as_deref(), cluster_id, seed, Instant::ZERO);
        let consensus = restored.map_err(|_| {
            let problem = "is damaged or from another version; restore it, or join as a new node";
            invalid_option("data", &format!("{} {problem}", topology_file.display()))
        })?;
        let now = Now::new(Instant::ZERO, crate::clock::wall_time());
        let config = member::Config { auto_remove_after: options.auto_remove_after };
        let setup = ControlSetup {
            member: member::Membership::new(now, swim, consensus, config),
            credentials: Arc::clone(&self.credentials),
            run_id: self.hello.started_ms,
            datagrams: datagrams.expect("the control core has the gossip socket"),
            listener,
            connect_timeout: options.connect_timeout,
            files: self.files.clone(),
            seeds,
        };
        Ok(Control::new(setup, ring))
    }
}

/// Returns the token secret in the file of the topology.
pub(crate) fn token_secret_in(persisted: &[u8]) -> Option<[u8; TokenKey::BYTES]> {
    Some(consensus::persisted_topology(persisted)?.token_secret)
}

/// Returns the last topology of a member that runs without its cluster. Its records have the tokens of that
/// cluster, and may have been flushed there.
pub(crate) fn salvaged_topology(directory: &Directory) -> Option<Topology> {
    let path = directory.path().join(TOPOLOGY);
    let topology = consensus::persisted_topology(&std::fs::read(path).unwrap_or_default());
    if topology.is_none() {
        tracing::warn!("the topology is unreadable; flushed keys may return");
    }
    topology
}

pub(super) fn data_error(path: &Path, source: std::io::Error) -> OpenError {
    OpenError::Data { path: path.display().to_string(), source }
}

fn mark_clean(directory: &Path) -> std::io::Result<()> {
    std::fs::rename(directory.join(DIRTY_MARKER), directory.join(CLEAN_MARKER))
}

fn read_losses(directory: &Path) -> std::io::Result<u64> {
    match std::fs::read_to_string(directory.join(LOSSES_FILE)) {
        Ok(text) => text.trim().parse().map_err(std::io::Error::other),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(0),
        Err(error) => Err(error),
    }
}

/// Durably increments the number of data losses and returns it.
fn record_loss(directory: &Path) -> std::io::Result<u64> {
    let losses = read_losses(directory)? + 1;
    replace_with_spare(&directory.join(LOSSES_FILE), losses.to_string().as_bytes())?;
    Ok(losses)
}

/// Returns the number of data losses, first recording one if the node was killed before its WAL was
/// synced.
fn losses_at_startup(directory: &Path) -> std::io::Result<u64> {
    let recorded = read_losses(directory)?;
    if !directory.join(DIRTY_MARKER).exists() {
        return Ok(recorded);
    }
    tracing::error!(
        "this node was killed before its WAL was synced and may have lost acknowledged writes; it \
         is recovering from the other replicas, and rejoins read and consensus quorums key by key"
    );
    let losses = record_loss(directory)?;
    mark_clean(directory)?;
    Ok(losses)
}

fn swim_config(options: &ClusterConfig) -> swim::Config {
    swim::Config {
        probe_interval: options.probe_interval,
        probe_timeout: options.probe_timeout,
        exchange_interval: options.exchange_interval,
        forget_after: options.forget_after,
        ..swim::Config::lan()
    }
}

/// Checks that a standalone node has no cluster options set.
pub(crate) fn check_standalone(config: &Config) -> Result<(), OpenError> {
    let options = &config.cluster;
    assert_eq!(options.address, None);
    let problem = "needs `cluster`, the address at which other nodes reach this one";
    let configured = [
        ("join", !options.join.is_empty()),
        ("bootstrap", options.bootstrap),
        ("cluster_announce", options.announce.is_some()),
    ];
    let configured = configured.into_iter().find(|(_, is_set)| *is_set);
    configured.map_or(Ok(()), |(option, _)| Err(invalid_option(option, problem)))
}

/// Returns the address advertised to other nodes. Blocks if a host name must be resolved.
fn advertised_address(options: &ClusterConfig, bind: SocketAddr) -> Result<SocketAddr, OpenError> {
    let Some(endpoint) = &options.announce else {
        if bind.ip().to_canonical().is_unspecified() {
            let problem = "other nodes cannot connect to a wildcard address; specify a reachable \
                           one here or in `cluster_announce`";
            return Err(invalid_option("cluster", problem));
        }
        return Ok(bind);
    };
    let unresolved =
        |reason: &str| invalid_option("cluster_announce", &format!("{endpoint}: {reason}"));
    let resolved = resolve(endpoint).map_err(|error| unresolved(&error.to_string()))?;
    let resolved = resolved.into_iter().filter(|it| !it.ip().to_canonical().is_unspecified());
    let resolved: Vec<SocketAddr> = resolved.collect();
    // A socket bound to an IPv4 address accepts only IPv4.
    let is_same_family = |it: &&SocketAddr| it.is_ipv4() == bind.is_ipv4();
    let address = resolved.iter().find(is_same_family).or_else(|| resolved.first());
    address.copied().ok_or_else(|| unresolved("it resolves to no reachable address"))
}

/// Returns the client address advertised for this node, or `None` if it accepts no clients.
fn client_endpoint(
    config: &Config,
    listen: Option<SocketAddr>,
    address: SocketAddr,
) -> Option<Endpoint> {
    let listen = listen?;
    let host = if listen.ip().to_canonical().is_unspecified() { address.ip() } else { listen.ip() };
    let reachable = SocketAddr::new(host, listen.port());
    Some(config.announce.clone().unwrap_or_else(|| reachable.into()))
}

/// Validates options that depend on each other.
fn validate_options(config: &Config) -> Result<(), OpenError> {
    let options = &config.cluster;
    if options.has_read_leases && options.request_timeout <= options.clock_drift_max {
        let problem = "a write may wait up to `max_clock_drift` for a lease, so `request_timeout` \
                       must be longer";
        return Err(invalid_option("read_leases", problem));
    }
    if options.probe_timeout * 2 > options.probe_interval {
        return Err(invalid_option("probe_timeout", "must be at most half of `probe_interval`"));
    }
    if options.exchange_interval < options.probe_interval {
        return Err(invalid_option("exchange_interval", "must be at least `probe_interval`"));
    }
    for (option, quorum) in [
        ("min_acks", options.acks_min),
        ("write_quorum", options.write_quorum),
        ("read_quorum", options.read_quorum),
    ] {
        if quorum.is_some_and(|quorum| quorum > options.replica_count) {
            return Err(invalid_option(option, "must be at most `replicas`"));
        }
    }
    let majority = options.replica_count / 2 + 1;
    let write = options.write_quorum.unwrap_or(majority);
    let read = options.read_quorum.unwrap_or(majority);
    if write + read <= options.replica_count {
        let problem = "plus `read_quorum` must be greater than `replicas`, or quorum reads miss \
                       acknowledged writes; use consistency level `one` for weaker reads";
        return Err(invalid_option("write_quorum", problem));
    }
    Ok(())
}

/// Builds this node's topology entry. The node ID and the client address are set later.
fn local_member(
    options: &ClusterConfig,
    identity: &Identity,
    address: SocketAddr,
    shard_count: u16,
    store: u64,
) -> Member {
    let name = if options.node_name.is_empty() {
        identity.id().to_string()[..8].to_owned()
    } else {
        options.node_name.clone()
    };
    Member {
        id: identity.id().0,
        node: 0,
        key: identity.public().0,
        name,
        address,
        client_endpoint: None,
        zone: options.zone.clone(),
        weight: options.virtual_nodes,
        ring_seed: identity.id().0,
        shard_count,
        store,
        version: options.protocol,
    }
}

fn random_u64() -> u64 {
    u64::from_le_bytes(*random_bytes().first_chunk().expect("32 bytes contain a u64"))
}
