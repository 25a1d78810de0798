//! `gridkv restore --node`: writes selected keys of a snapshot to a running node or cluster.
//!
//! 1. Restore the keys into a temporary directory, which merges the parts of a cluster's snapshot.
//! 2. Open that directory with an engine in this process, on a socket that only this user can reach.
//! 3. Copy its keys as an import does. They are new writes, so they supersede any deletion.
//!
//! Keys that the snapshot lacks are never deleted.

use std::fs::{DirBuilder, File};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use clap::{Arg, ArgAction, ArgMatches};
use gridkv::Engine;
use gridkv::backup::restore::{KeyFilter, RestoreOptions, Selection, random_bytes, restore_keys};
use gridkv::config::Config;
use gridkv_cluster::model::token::database::Database;
use gridkv_core::error::error_chain;
use gridkv_core::resp::Value;
use gridkv_storage::directory::Directory;
use gridkv_tools::aof::RecoveredKey;
use gridkv_tools::aof::follow::{Key, Mapping};
use gridkv_tools::migration::client::Client;
use gridkv_tools::migration::loader::Loader;
use gridkv_tools::migration::values::read_gridkv;
use gridkv_tools::migration::verify::difference;
use gridkv_tools::migration::{
    INTERRUPTED, Progress, Result, file_error, log, node_addresses, register_signals,
};

use crate::cli::connection::Address;
use crate::cli::{flag, print_line, required, switch};

/// The number of keys that are read at once. Each is held in memory.
const KEYS_PER_READ: usize = 32;
/// The category of the keys that a client has created during the restore.
const CONFLICT: &str = "created meanwhile";
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The last second of the year 9999. Later times cannot be formatted.
const SECONDS_MAX: u64 = 253_402_300_799;

/// Returns the flags of a restore into a running node.
pub(super) fn flags() -> [Arg; 5] {
    let node = "writes the keys to this running node or its cluster, through a directory in TMPDIR; \
                the address is as for `gridkv import`";
    let database = "with --node: only this database, or FROM:TO to restore it as another; can be \
                    repeated [default: all]";
    let pattern = "with --node: only the keys that match this pattern; can be repeated";
    [
        flag("node", "ADDR", node),
        flag("database", "N|FROM:TO", database).action(ArgAction::Append),
        flag("match", "PATTERN", pattern).action(ArgAction::Append),
        switch("replace", "with --node: overwrites keys that exist"),
        switch("keep-existing", "with --node: leaves keys that exist unchanged")
            .conflicts_with("replace"),
    ]
}

pub(super) fn run(
    matches: &ArgMatches,
    selection: Selection<'_>,
    scratch_bytes: Option<u64>,
) -> Result<(), String> {
    let mapping = mapping(matches)?;
    let databases = mapping.pairs().map(|(from, _)| Database::new(from)).collect::<Option<_>>();
    let patterns = matches.get_many::<String>("match").into_iter().flatten();
    let filter = KeyFilter {
        databases: databases.ok_or("--database: a snapshot has the databases 0 to 15")?,
        patterns: patterns.map(String::as_bytes).collect(),
    };
    // A wrong address or password shows before anything is fetched.
    let nodes = node_addresses(required(matches, "node"))?;
    Client::connect(&nodes)?;

    let is_interrupted = register_signals()?;
    let (work_dir, is_partial) = (WorkDir::create()?, selection.allows_partial);
    let destination = &work_dir.path.join("data");
    let options = RestoreOptions {
        selection,
        destination,
        shard_count: Some(1),
        segment_bytes: None,
        scratch_bytes,
    };
    let key_count = work_dir.exit_on_signal(&is_interrupted, || extract(&options, &filter))?;
    // The path of a socket has at most 107 bytes.
    let folder = File::open(&work_dir.path)
        .map_err(|error| format!("{}: {error}", work_dir.path.display()))?;
    let socket = format!("/proc/self/fd/{}/socket", folder.as_raw_fd());
    let (_engine, mut source) = serve(destination, socket.as_ref())?;

    let mut loader = Loader::connect(&nodes, "gridkv-restore", &mapping)?;
    loader.keeps_existing = !matches.get_flag("replace");
    loader.is_interrupted = is_interrupted;
    let expects_absence = loader.keeps_existing && !matches.get_flag("keep-existing");
    if expects_absence {
        check_absent(&mut source, &filter.databases, &mut loader)?;
    }
    let copied =
        copy(&mut source, &filter.databases, &mut loader, expects_absence).map_err(String::from);
    let report = &mut loader.report;
    let copied_count = copied.map_err(|problem| {
        format!("{problem}; {} keys were written before that", report.written_count)
    })?;
    // The engine does not list expired keys.
    report.expired_count += key_count.saturating_sub(copied_count);
    print_line(&report.summary());
    if report.skipped.is_empty() || is_partial {
        return Ok(());
    }
    let remedy = if report.skipped.contains_key(CONFLICT) {
        "to overwrite a key that a client has created, repeat it with --match KEY --replace"
    } else {
        "use --partial to accept the skipped data"
    };
    Err(format!("the restore is incomplete; {remedy}"))
}

/// Parses `--database`. Unlike in an import, a single number keeps its database.
fn mapping(matches: &ArgMatches) -> Result<Mapping, String> {
    let pair = |it: &String| if it.contains(':') { it.clone() } else { format!("{it}:{it}") };
    let pairs: Vec<_> = matches.get_many("database").into_iter().flatten().map(pair).collect();
    Mapping::parse(pairs.iter().map(String::as_str))
        .map_err(|problem| format!("--database: {problem}"))
}

/// A private temporary directory, removed on drop, or by the next run if this one is killed.
struct WorkDir {
    path: PathBuf,
    /// The directory is locked while it is in use.
    lock: File,
}

impl WorkDir {
    const PREFIX: &str = "gridkv-restore-";
    /// This file is created after the lock is taken. No directory without it counts as abandoned.
    const MARKER: &str = "gridkv-temporary";

    fn create() -> Result<Self, String> {
        let name = format!("{}{:08x}", Self::PREFIX, u32::from_le_bytes(random_bytes()?));
        let path = std::env::temp_dir().join(name);
        let created = DirBuilder::new().mode(0o700).create(&path);
        let opened = created.and_then(|()| File::open(&path));
        let lock = opened.map_err(|error| format!("{}; set TMPDIR", file_error(&path, error)))?;
        let work_dir = Self { path, lock };
        if let Err(error) = work_dir.lock_and_remove_abandoned() {
            log(&format!("cannot look for the directories of killed restores: {error}"));
        }
        Ok(work_dir)
    }

    /// Marks this directory as in use, and removes those that killed runs of this user have left.
    fn lock_and_remove_abandoned(&self) -> std::io::Result<()> {
        self.lock.lock()?;
        let owner = File::create(self.path.join(Self::MARKER))?.metadata()?.uid();
        for entry in std::fs::read_dir(std::env::temp_dir())?.flatten() {
            let path = entry.path();
            if entry.file_name().to_string_lossy().starts_with(Self::PREFIX)
                && entry.metadata().is_ok_and(|it| it.is_dir() && it.uid() == owner)
                && path.join(Self::MARKER).exists()
                && let Ok(lock) = File::open(&path)
                && lock.try_lock().is_ok()
            {
                drop(Self { path, lock });
            }
        }
        Ok(())
    }

    /// Runs work that cannot be cancelled. After a signal, removes the directory and ends the process.
    fn exit_on_signal<T: Send>(&self, flag: &AtomicBool, work: impl FnOnce() -> T + Send) -> T {
        std::thread::scope(|scope| {
            let worker = scope.spawn(work);
            while !worker.is_finished() {
                if flag.load(Ordering::Relaxed) {
                    self.remove();
                    log("interrupted; no key was written");
                    std::process::exit(1);
                }
                std::thread::sleep(POLL_INTERVAL);
            }
            worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    fn remove(&self) {
        if let Err(error) = std::fs::remove_dir_all(&self.path) {
            log(&format!("cannot remove {}", file_error(&self.path, error)));
        }
    }
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        self.remove();
    }
}

/// Restores the selected keys into the directory. Returns their number, or 0 if it is unknown.
fn extract(options: &RestoreOptions<'_>, filter: &KeyFilter<'_>) -> Result<u64, String> {
    let restored = match restore_keys(options, filter) {
        Ok(restored) => restored,
        // The directory exists only if the snapshot is damaged.
        Err(problem) if !options.destination.exists() => return Err(problem),
        Err(problem) if options.selection.allows_partial => {
            log(&problem);
            return Ok(0);
        }
        Err(problem) => {
            return Err(format!("{problem}; add --partial to restore the readable keys"));
        }
    };
    let seconds = (restored.taken_at.as_millis() / 1_000).min(SECONDS_MAX);
    let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds));
    let key_count = restored.stats.key_count;
    if key_count == 0 {
        return Err(format!("the snapshot of {time} has no such keys; try an older one"));
    }
    log(&format!("the snapshot of {time} has {key_count} such keys"));
    Ok(key_count)
}

/// Opens a data directory in this process, and connects to it.
fn serve(data: &Path, socket: &Path) -> Result<(Engine, Client), String> {
    let directory = Directory::open(data).map_err(|error| error_chain(&error))?;
    let database_zero = directory.token_key().database_zero().name();
    drop(directory);
    let endpoint = format!("unix:{}", socket.display());
    let mut config = Config::default();
    for (name, value) in [
        ("storage", "file"),
        ("database_0", database_zero),
        ("listen", &endpoint),
        ("admin", "off"),
        ("core_ports", "off"),
    ] {
        config.set_from(name, value, "TMPDIR").map_err(|error| error.to_string())?;
    }
    let builder = Engine::builder().config(config).data(data).cores(1).pinned(false);
    let engine = builder.open().map_err(|error| error_chain(&error))?;
    Ok((engine, Client::connect(&[Address::without_login(endpoint)])?))
}

/// Calls `visit` with the names of all keys of the databases, some at a time.
fn scan(
    source: &mut Client,
    databases: &[Database],
    mut visit: impl FnMut(&mut Client, u64, &[&[u8]]) -> Result,
) -> Result {
    for database in databases.iter().map(|it| it.index() as u64) {
        let mut cursor = Some(b"0".to_vec());
        while let Some(from) = cursor {
            let reply = source.require(database, &[b"SCAN", &from, b"COUNT", b"1000"])?;
            let malformed = || "the reply to SCAN is malformed".to_owned();
            let Value::Array(page) = reply else { return Err(malformed().into()) };
            let [Value::Bulk(next), Value::Array(keys)] = &page[..] else {
                return Err(malformed().into());
            };
            let names = keys.iter().filter_map(|it| match it {
                Value::Bulk(name) => Some(&name[..]),
                _ => None,
            });
            visit(source, database, &names.collect::<Vec<_>>())?;
            cursor = (next != b"0").then(|| next.clone());
        }
    }
    Ok(())
}

/// Fails if any key exists on the target, because only the operator knows which value is right.
fn check_absent(source: &mut Client, databases: &[Database], loader: &mut Loader) -> Result {
    let mut count = 0;
    scan(source, databases, |_, database, names| {
        check_interrupt(loader)?;
        loader.count_existing(database, names).map(|it| count += it)
    })?;
    if count > 0 {
        let remedy = "add --replace to overwrite them, or --keep-existing";
        return Err(format!("{count} of the keys exist, so nothing was written; {remedy}").into());
    }
    Ok(())
}

/// Writes all keys, and returns their number.
fn copy(
    source: &mut Client,
    databases: &[Database],
    loader: &mut Loader,
    expects_absence: bool,
) -> Result<u64> {
    let (mut progress, mut count) = (Progress::default(), 0);
    scan(source, databases, |source, database, names| {
        for names in names.chunks(KEYS_PER_READ) {
            check_interrupt(loader)?;
            for (name, state) in names.iter().zip(read_gridkv(source, database, names)?) {
                let (value, expires_at) = match state {
                    Ok(Some(state)) => (Ok(state.value), state.expires_at),
                    Ok(None) => continue,
                    Err(problem) => (Err(problem), None),
                };
                loader.write(RecoveredKey { database, key: name.to_vec(), value, expires_at })?;
                count += 1;
            }
        }
        loader.flush()?;
        for key in std::mem::take(&mut loader.kept_keys) {
            if expects_absence {
                report_conflict(source, loader, key)?;
            }
        }
        loader.skipped_keys.clear();
        progress.show(|| format!("processed {count} keys"));
        Ok(())
    })?;
    loader.confirm().map(|()| count)
}

/// Reports a key that has appeared since [`check_absent`] as skipped, unless it has the snapshot's
/// value. A write that is repeated after an unknown outcome finds its own key.
fn report_conflict(source: &mut Client, loader: &mut Loader, key: Key) -> Result {
    let target = loader.target(key.database).unwrap_or(0);
    let expected = read_gridkv(source, key.database, &[&key.name])?.remove(0);
    let actual = read_gridkv(&mut loader.client, target, &[&key.name])?.remove(0);
    loader.report.kept_count -= 1;
    if difference(&expected, &actual, false).is_some() {
        loader.skip_key(key, CONFLICT, "a client has created it during the restore");
    } else {
        loader.report.written_count += 1;
    }
    Ok(())
}

fn check_interrupt(loader: &Loader) -> Result {
    if loader.is_interrupted.load(Ordering::Relaxed) {
        return Err(INTERRUPTED.to_owned().into());
    }
    Ok(())
}
