//! The data directory of a node with an on-disk backend, or of a member of a cluster.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{RecvTimeoutError, Sender};
use gridkv_cluster::TokenKey;
use gridkv_storage::directory::{Directory, DirectorySettings, FUNCTIONS};
use gridkv_storage::disk::{IoPort, SharedSpace, SyncMethod, probe, sustained_log_count};
use gridkv_storage::{DiskOptions, Durability, LossPolicy};

use crate::config::{Config, ShardCount};
use crate::error::OpenError;

/// Interval at which the manifest follows the progress of the shards.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Finds the token secret in the file of the topology.
type SecretDecoder = fn(&[u8]) -> Option<[u8; TokenKey::BYTES]>;

/// A data directory locked by this node, and the properties of its disk.
pub(crate) struct DataDir {
    directory: Directory,
    sync_method: SyncMethod,
    space: SharedSpace,
    is_member: bool,
    is_standalone: bool,
    /// Set if the node may join a cluster. See [`Directory::record_membership`].
    pub(crate) secret_decoder: OnceLock<SecretDecoder>,
    /// See [`DataDir::problem`].
    problem: Mutex<Option<String>>,
}

impl DataDir {
    /// Opens the configured directory, creating it with up to `shard_count` shards if missing.
    /// Fails if it conflicts with the option `shards` or `database_0`.
    pub(crate) fn open(config: &Config, shard_count: u16) -> Result<Self, OpenError> {
        let token_secret = config.database_zero.secret(random_secret());
        let settings = || DirectorySettings {
            shard_count: new_shard_count(config, shard_count),
            segment_bytes: config.segment,
            token_secret,
        };
        #[cfg_attr(not(feature = "file"), expect(unused_mut, reason = "only `file` reshards"))]
        let mut directory = Directory::open_or_create_with(&config.data, settings)?;
        check_membership(config, &directory)?;
        check_settings(config, &directory)?;
        let is_member = config.cluster.address.is_some() && directory.is_member();
        if config.accepts_loss {
            directory.zero_unreadable_blocks()?;
        }
        if is_member || config.accepts_loss {
            directory.replace_missing_shards()?;
        } else {
            directory.verify_shards()?;
            directory.verify_node_files()?;
        }
        let method = select_sync_method(config, &directory)?;
        #[cfg(feature = "file")]
        if config.is_resharded
            && config.shards != ShardCount::Auto
            && config.storage == "file"
            && config.cluster.address.is_none()
        {
            reshard(&mut directory, shard_count, method)?;
        }
        if let Err(error) = directory.record_node_files() {
            tracing::warn!(%error, "the loss of functions or restored users would go unnoticed");
        }
        // The catalog of a cluster replaces that file.
        if config.cluster.address.is_none() {
            directory.kept_files().keep(FUNCTIONS);
        }
        tracing::info!(
            path = %config.data.display(), shards = directory.shard_count(), sync = ?method,
            "data directory"
        );
        let ((space, secret_decoder, problem), is_standalone) =
            (Default::default(), config.cluster.address.is_none());
        Ok(Self {
            directory,
            sync_method: method,
            space,
            is_member,
            is_standalone,
            secret_decoder,
            problem,
        })
    }

    pub(crate) fn shard_count(&self) -> u16 {
        self.directory.shard_count()
    }

    pub(crate) fn directory(&self) -> &Directory {
        &self.directory
    }

    pub(crate) fn shared_space(&self) -> &SharedSpace {
        &self.space
    }

    /// Returns the free and the total bytes of the file system.
    pub(crate) fn disk_space(&self) -> Option<[u64; 2]> {
        let space = rustix::fs::statvfs(self.directory.path()).ok()?;
        Some([space.f_bavail, space.f_blocks].map(|it| it.saturating_mul(space.f_frsize)))
    }

    pub(crate) fn disk_options(&self, config: &Config, shard: u16, io: &IoPort) -> DiskOptions {
        DiskOptions {
            directory: self.directory.shard_path(shard),
            io: io.clone(),
            cache_bytes_max: config.cache_bytes() / u64::from(self.shard_count()),
            durability: config.durability,
            segment_bytes: self.directory.segment_bytes(),
            sync_method: self.sync_method,
            scrub_interval: config.scrub_interval.unwrap_or_default(),
            space: self.space.clone(),
            loss: LossPolicy {
                lineage: self.directory.lineage(shard),
                is_fatal: !self.is_member && !config.accepts_loss,
            },
        }
    }

    /// Returns true if the node starts as a member, which recovers lost writes from its peers.
    pub(crate) const fn is_member(&self) -> bool {
        self.is_member
    }

    /// Records the progress of the shards in the manifest, and restores removed files. Blocks on disk I/O.
    pub(crate) fn record_progress(&self) {
        let record = |directory: &Directory| {
            directory.record_progress()?;
            directory.kept_files().restore()?;
            self.secret_decoder.get().map(|it| directory.record_membership(it)).transpose()?;
            if self.is_standalone { directory.verify_restored_users() } else { Ok(()) }
        };
        let problem = record(&self.directory).err().map(|error| error.to_string());
        let mut reported = self.problem.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(problem) = problem.as_ref().filter(|_| reported.is_none()) {
            tracing::error!(problem, "the next start may refuse the directory, or miss a loss");
        }
        *reported = problem;
    }

    /// Returns what was wrong with the node's own files when the progress was last recorded.
    pub(crate) fn problem(&self) -> Option<String> {
        self.problem.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// A thread that records the progress of the shards periodically, and once more when it is stopped.
pub(crate) struct ProgressRecorder {
    stop: Sender<()>,
    thread: JoinHandle<()>,
}

impl ProgressRecorder {
    pub(crate) fn start(data: Arc<DataDir>) -> std::io::Result<Self> {
        let (stop, stopped) = crossbeam_channel::bounded(0);
        let run = move || {
            while stopped.recv_timeout(PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                data.record_progress();
            }
            data.record_progress();
        };
        let thread = std::thread::Builder::new().name("gridkv-manifest".to_owned()).spawn(run)?;
        Ok(Self { stop, thread })
    }

    /// Waits for the last write of the manifest. Dropping the value stops the thread without waiting.
    pub(crate) fn finish(self) {
        drop(self.stop);
        // A panic has been logged, and the previous manifest remains valid.
        let _ = self.thread.join();
    }
}

/// Returns the number of shards for a new directory, of the `wanted` ones.
fn new_shard_count(config: &Config, wanted: u16) -> u16 {
    let syncs_often = config.is_on_disk() && config.durability == Durability::Commit;
    if config.shards != ShardCount::Auto || !syncs_often {
        return wanted;
    }
    // The creation of the shards reports a disk that does not work.
    let count = sustained_log_count(&config.data, wanted).unwrap_or(wanted);
    if count < wanted {
        tracing::info!(
            "the disk sustains the syncs of {count} shards, so the other cores only serve connections; if \
             reads or scripts matter more than writes, create the directory with --shards cores"
        );
    }
    count
}

/// Fails if an option contradicts the settings with which the directory was created.
fn check_settings(config: &Config, directory: &Directory) -> Result<(), OpenError> {
    if let Some(configured) = config.shards.fixed()
        && configured != directory.shard_count()
    {
        let found = directory.shard_count();
        return Err(OpenError::Option {
            option: "shards",
            problem: format!(
                "{} was created with {found} shards and cannot have {configured}; omit the \
                     option, or restore a snapshot into a new directory",
                config.data.display()
            ),
        });
    }
    let stored = directory.token_key().database_zero();
    if stored != config.database_zero {
        let (path, stored) = (config.data.display(), stored.name());
        let problem = format!(
            "{path} was created with `--database-0 {stored}`; use that value, or move the keys \
                 to a new directory with `gridkv export` and `gridkv import`"
        );
        return Err(OpenError::Option { option: "database_0", problem });
    }
    let found = directory.segment_bytes();
    if config.storage == "file" && ![found, Config::default().segment].contains(&config.segment) {
        tracing::warn!(
            bytes = found,
            "the option segment has no effect: a directory keeps its segment size"
        );
    }
    Ok(())
}

/// Fails if the records of a member would be served without its cluster. They may be incomplete, and
/// new writes would later reach the other members without a quorum having ordered them.
fn check_membership(config: &Config, directory: &Directory) -> Result<(), OpenError> {
    if config.cluster.address.is_some() {
        return Ok(directory.verify_membership()?);
    }
    if !config.is_on_disk() || !directory.is_member() {
        return Ok(());
    }
    let path = config.data.display();
    if config.is_salvaging {
        tracing::warn!(%path, "salvaging a member's data; after a write, never let it rejoin");
        return Ok(());
    }
    let problem = format!(
        "is required, because {path} belongs to a member of a cluster; if that cluster is \
         permanently lost, start with `--salvage` and take a snapshot"
    );
    Err(OpenError::Option { option: "cluster", problem })
}

/// Returns the configured sync method, or benchmarks the disk to find the faster one.
fn select_sync_method(config: &Config, directory: &Directory) -> Result<SyncMethod, OpenError> {
    if let Some(method) = config.sync {
        return Ok(method);
    }
    if !config.is_on_disk() {
        // The directory holds only the identity and the topology.
        return Ok(SyncMethod::Fdatasync);
    }
    let path = config.data.display();
    let data_error = |source| OpenError::Data { path: path.to_string(), source };
    let probed = probe(directory.path()).map_err(data_error)?;
    if probed.latency.is_none() {
        tracing::warn!(
            %path,
            "the disk is full; serving only reads and deletions, and skipping the sync benchmark"
        );
    }
    Ok(probed.method)
}

/// Reshards a `file` directory to `count` shards if it has fewer. If the copy fails, the engine
/// runs with the existing shards.
#[cfg(feature = "file")]
fn reshard(directory: &mut Directory, count: u16, method: SyncMethod) -> Result<(), OpenError> {
    use gridkv_storage::file::{RestoreWindow, is_file_backend, restore};

    // A cluster member's records use other tokens, and its tombstones are still needed.
    if count <= directory.shard_count() || directory.is_member() || !is_file_backend(directory) {
        return Ok(());
    }
    let from = directory.shard_count();
    tracing::info!(from, to = count, "copying all records into more shards");
    let copy = |from: &Directory, to: &Directory| -> Result<(), Box<dyn std::error::Error>> {
        let window = RestoreWindow::up_to(gridkv_cluster::Version::MAX.timestamp);
        let restored = restore(std::slice::from_ref(from), window, to, method)?;
        if restored.has_damage() {
            return Err("some records cannot be read; see `gridkv check`".into());
        }
        Ok(())
    };
    if let Err(error) = directory.reshard(count, copy)? {
        tracing::warn!(%error, "resharding failed; some cores will have no keys");
    }
    Ok(())
}

/// Returns a random secret for computing tokens.
pub(crate) fn random_secret() -> [u8; TokenKey::BYTES] {
    let mut secret = [0; TokenKey::BYTES];
    // Ignore errors: a predictable secret is still functional.
    let _ = rustix::rand::getrandom(&mut secret, rustix::rand::GetRandomFlags::NONBLOCK);
    secret
}
