//! `gridkv import redis://HOST`: attaches to a server as its replica.
//!
//! ```text
//!   each primary --PSYNC--> link --> dump.rdb, stream files --> follower --> target
//!        ^                                                        |   '--> journal
//!        '------------------- offsets, stale keys ----------------'
//! ```
//!
//! A [`link`] writes what it receives to the [`state`] directory, so the source buffers nothing while
//! the dump is loaded or the target fails over. A [`follower`] applies it, as
//! [`crate::aof::follow`] decides, and asks the source through an [`observer`]. This
//! module starts both threads for each primary, and reports when it is safe to switch.
//!
//! # The end
//!
//! The target is declared complete only after these steps, for each primary:
//!
//! 1. No client can write: the writes are paused, or none is connected. No other server is a [`primary`].
//! 2. The offset is read from the primary itself, and the stream is applied up to there. No key is stale.
//! 3. The target has not restarted without syncing or with other data, has evicted nothing, and has a sample of the keys.
//! 4. A later offset shows no further write.

mod follower;
mod link;
mod observer;
mod primary;
mod scan;
mod state;

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use gridkv_core::resp::Value;

use self::primary::Servers;
use self::state::{Directory, dump_path};
use super::client::{Client, RETRY_INTERVAL};
use super::import::import;
use super::loader::{EVICTED, Loader, Report};
use super::topology::{self, Primary, Slots};
use super::{Progress, Result, Stop, log, register_signals, value_memory_bytes};
use crate::aof::follow::Mapping;
use crate::cli::connection::{Address, Connection, Failure};
use crate::cli::{format_bytes, print_line};
use crate::migration::source::Source;

/// The source counts as idle after this long without a write of a client.
const IDLE_TIME: Duration = Duration::from_secs(2);
/// The target has caught up once it lags by less than this.
const CAUGHT_UP_LAG: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The number of copies in a row that may fail before they catch up.
const ATTEMPT_COUNT_MAX: u32 = 5;

pub(super) struct Options {
    pub(super) source: Address,
    pub(super) nodes: Vec<Address>,
    pub(super) mapping: Mapping,
    pub(super) is_partial: bool,
    /// How long the writes of the source are paused in the end.
    pub(super) pause: Option<Duration>,
}

/// What the threads of one primary share.
struct Shard {
    options: Arc<Options>,
    directory: std::path::PathBuf,
    /// The servers that can name the current primary.
    seeds: Vec<Address>,
    servers: Mutex<Servers>,
    slots: Slots,
    is_stopped: AtomicBool,
    /// True once the user wants to finish.
    is_finishing: Arc<AtomicBool>,
    /// True once the last offset is to be read.
    is_ending: AtomicBool,
    /// Held while the follower asks for an offset, which may pause the source.
    pausing: Mutex<()>,
    /// The replication offset up to which the stream is in the directory.
    received: AtomicU64,
    status: Mutex<Status>,
}

#[derive(Clone, Default)]
struct Status {
    dump_bytes: u64,
    /// The replication ID of the stream, once the dump is complete.
    replication_id: Option<String>,
    loaded_count: u64,
    written_count: u64,
    replayed_count: u64,
    skipped_count: u64,
    lag_bytes: u64,
    stale_count: usize,
    /// All writes that the source had at this time have been sent.
    passed_at: Option<Instant>,
    /// The latest `passed_at` at which no key was stale.
    exact_at: Option<Instant>,
    /// The `passed_at` before the latest write of a client, which is therefore later.
    written_after: Option<Instant>,
    /// The first `passed_at` after that write.
    idle_since: Option<Instant>,
    /// When the last offset was asked for.
    ended_at: Option<Instant>,
    /// True if the target has been checked after it reached that offset.
    is_confirmed: bool,
}

impl Shard {
    fn status(&self) -> MutexGuard<'_, Status> {
        self.status.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn servers(&self) -> MutexGuard<'_, Servers> {
        self.servers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Connects to the source, or else to another of its servers.
    fn connect(&self) -> Result<Connection, Failure> {
        let others: Vec<_> =
            self.servers().endpoints().map(|it| self.options.source.at(it)).collect();
        topology::connect(&[&self.seeds[..], &others].concat(), &self.slots)
    }

    fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }
}

/// The threads of one attempt to copy all keys.
struct Attempt {
    shards: Vec<Arc<Shard>>,
    threads: Vec<JoinHandle<()>>,
    stops: (Sender<Stop>, Receiver<Stop>),
    is_finishing: Arc<AtomicBool>,
    has_caught_up: bool,
}

impl Attempt {
    fn new(
        options: &Arc<Options>,
        directory: &Directory,
        primaries: &[Primary],
        is_finishing: &Arc<AtomicBool>,
    ) -> Self {
        let shard = |(index, primary): (usize, &Primary)| {
            let endpoints = [primary].into_iter().chain(primaries).map(|it| &it.endpoint);
            Arc::new(Shard {
                options: Arc::clone(options),
                directory: directory.shard_path(index),
                seeds: endpoints.map(|it| options.source.at(it)).collect(),
                servers: Mutex::new(Servers::load(directory.servers_path())),
                is_ending: AtomicBool::new(false),
                pausing: Mutex::default(),
                slots: primary.slots.clone(),
                is_stopped: AtomicBool::new(false),
                is_finishing: Arc::clone(is_finishing),
                received: AtomicU64::new(0),
                status: Mutex::default(),
            })
        };
        let (shards, is_finishing) =
            (primaries.iter().enumerate().map(shard).collect(), Arc::clone(is_finishing));
        Self { shards, threads: Vec::new(), stops: channel(), is_finishing, has_caught_up: false }
    }

    fn spawn(&mut self, index: usize, work: impl FnOnce(&Shard) -> Result + Send + 'static) {
        let (shard, stops) = (Arc::clone(&self.shards[index]), self.stops.0.clone());
        self.threads.push(std::thread::spawn(move || {
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| work(&shard)));
            if let Err(stop) =
                result.unwrap_or_else(|_| Err("a thread has panicked".to_owned().into()))
            {
                // The receiver is gone once the attempt has ended for another reason.
                let _ = stops.send(stop);
            }
        }));
    }

    /// Waits briefly, and returns the status of each primary.
    fn poll(&self) -> Result<Vec<Status>> {
        match self.stops.1.recv_timeout(POLL_INTERVAL) {
            Ok(stop) => Err(stop),
            Err(_) => Ok(self.shards.iter().map(|it| it.status().clone()).collect()),
        }
    }

    /// Records the replicas of a source outside a Redis Cluster, from now until its stream is applied. One of them
    /// may be promoted during the copy.
    fn watch_replicas(&mut self) -> Result {
        if !self.shards[0].slots.is_empty() {
            return Ok(());
        }
        let mut connection = primary::record_servers(&self.shards[0], None)?;
        self.spawn(0, move |shard| {
            while !shard.is_stopped() && shard.status().passed_at.is_none() {
                std::thread::sleep(RETRY_INTERVAL);
                connection = primary::record_servers(shard, connection)?;
            }
            Ok(())
        });
        Ok(())
    }

    /// Starts the links, and waits until all dumps are complete and valid.
    fn receive_dumps(&mut self, follows: bool) -> Result<Vec<Source>> {
        if follows {
            self.watch_replicas()?;
        }
        (0..self.shards.len())
            .for_each(|index| self.spawn(index, move |shard| link::run(shard, follows)));
        let mut progress = Progress::default();
        loop {
            let statuses = self.poll()?;
            if statuses.iter().all(|it| it.replication_id.is_some()) {
                let open =
                    |it: &Arc<Shard>| Source::open(&dump_path(&it.directory), value_memory_bytes());
                let sources: Result<Vec<_>, String> = self.shards.iter().map(open).collect();
                return Ok(sources
                    .map_err(|problem| format!("the source sent an invalid dump: {problem}"))?);
            }
            if self.is_finishing.load(Ordering::Relaxed) {
                return Err(interrupted());
            }
            progress.show(|| match statuses.iter().map(|it| it.dump_bytes).sum() {
                0 => "waiting for the source to start its dump".to_owned(),
                bytes => format!("received {} of the dump", format_bytes(bytes)),
            });
        }
    }

    /// Reports the progress until the user has asked to finish and the target is complete.
    fn supervise(&mut self, directory: &Directory, key_count: u64) -> Result<Report> {
        let (mut progress, mut finish_at, mut was_safe) = (Progress::default(), None, false);
        loop {
            let statuses = self.poll()?;
            let sum = |field: fn(&Status) -> u64| statuses.iter().map(field).sum::<u64>();
            let earliest =
                |field: fn(&Status) -> Option<Instant>| statuses.iter().map(field).min().flatten();
            let (lag, exact_at) =
                (earliest(|it| it.passed_at).map(|at| at.elapsed()), earliest(|it| it.exact_at));
            let is_idle =
                |it: &Status| it.idle_since.is_some_and(|at| exact_at >= Some(at + IDLE_TIME));
            let is_current = lag.is_some_and(|it| it < CAUGHT_UP_LAG);
            let is_safe = is_current && statuses.iter().all(is_idle);
            if is_current && !std::mem::replace(&mut self.has_caught_up, true) {
                print_line("caught up: stop the writers of the source when you want to switch");
            }
            if is_safe != was_safe && (is_safe || !statuses.iter().all(is_idle)) {
                directory.set_safe(is_safe)?;
            }
            match (std::mem::replace(&mut was_safe, is_safe), is_safe) {
                (false, true) => {
                    print_line("safe to switch: the source is idle; interrupt this command first");
                }
                (true, false) => {
                    print_line("not safe to switch: the source is not known to be idle");
                }
                _ => {}
            }
            progress.show(|| match lag {
                None if sum(|it| it.loaded_count) < key_count => {
                    format!("imported {} of {key_count} keys", sum(|it| it.loaded_count))
                }
                _ => format!(
                    "applied {} commands; lag {}{}; {} keys to copy again",
                    sum(|it| it.replayed_count),
                    format_bytes(sum(|it| it.lag_bytes)),
                    lag.map(|it| format!(", {} s", it.as_secs())).unwrap_or_default(),
                    sum(|it| it.stale_count as u64)
                ),
            });
            if !self.is_finishing.load(Ordering::Relaxed) {
                continue;
            }
            if sum(|it| it.loaded_count) < key_count {
                return Err(interrupted());
            }
            let finish_at = Some(*finish_at.get_or_insert_with(Instant::now));
            if self.shards[0].options.pause.is_some() {
                // The pause is shortest if it begins when the target has caught up.
                if is_current {
                    return self.end(directory);
                }
            } else if statuses.iter().any(|it| it.written_after >= finish_at) {
                return Err(still_written());
            } else if is_safe && exact_at >= finish_at {
                return self.end(directory);
            }
        }
    }

    /// Takes the steps of [the end](self#the-end).
    fn end(&mut self, directory: &Directory) -> Result<Report> {
        let (began_at, pause) = (Instant::now(), self.shards[0].options.pause);
        if pause.is_some() {
            log("pausing the writes of the source; `CLIENT UNPAUSE` ends that early");
        }
        self.shards.iter().for_each(|it| it.is_ending.store(true, Ordering::Relaxed));
        let mut confirmed_at = None;
        loop {
            let statuses = self.poll()?;
            if pause.is_some_and(|time| began_at.elapsed() >= time) {
                return Err("not safe to switch: the pause has ended; make --pause longer"
                    .to_owned()
                    .into());
            }
            if statuses.iter().any(|it| it.ended_at.is_some() && it.written_after >= it.ended_at) {
                return Err(still_written());
            }
            if statuses.iter().all(|it| it.is_confirmed)
                && let at = Some(*confirmed_at.get_or_insert_with(Instant::now))
                && statuses.iter().all(|it| it.exact_at >= at)
            {
                directory.set_safe(true)?;
                if let Some(time) = pause {
                    let rest = time.saturating_sub(began_at.elapsed());
                    if let Err(failure) = primary::pause_replicas(&self.shards[0], rest) {
                        log(&format!(
                            "warning: a replica is not paused, so stop its Sentinels now: {}",
                            String::from(failure)
                        ));
                    }
                    let seconds = rest.as_secs();
                    print_line(&format!(
                        "the source accepts writes again in {seconds} s; stop it before then"
                    ));
                }
                let sum = |field: fn(&Status) -> u64| statuses.iter().map(field).sum::<u64>();
                let (written_count, replayed_count) =
                    (sum(|it| it.written_count), sum(|it| it.replayed_count));
                let skipped = Some(("named above".to_owned(), sum(|it| it.skipped_count)))
                    .filter(|it| it.1 > 0);
                let skipped = skipped.into_iter().collect();
                return Ok(Report { written_count, replayed_count, skipped, ..Report::default() });
            }
        }
    }

    /// Lets the clients of the source write again, after the end has failed.
    fn unpause(&self) {
        let is_paused = |it: &&Arc<Shard>| {
            it.options.pause.is_some() && it.is_ending.swap(false, Ordering::Relaxed)
        };
        for shard in self.shards.iter().filter(is_paused) {
            // The follower must not pause it again.
            let _guard = shard.pausing.lock();
            let result =
                primary::connect(shard).and_then(|mut it| it.require(&[b"CLIENT", b"UNPAUSE"]));
            if let Err(failure) = result {
                log(&format!("the source may still be paused: {}", String::from(failure)));
            }
        }
    }

    fn stop(&mut self) {
        self.shards.iter().for_each(|it| it.is_stopped.store(true, Ordering::Relaxed));
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

fn still_written() -> Stop {
    let remedy = "stop its writers or add --pause, and run the same command again to resume";
    Stop::Failed(format!("not safe to switch: the source is still being written; {remedy}"))
}

fn interrupted() -> Stop {
    Stop::Failed("interrupted before the copy was complete; run the same command again".to_owned())
}

fn discover(options: &Options) -> Result<Vec<Primary>> {
    if Client::connect(std::slice::from_ref(&options.source))?.is_gridkv()? {
        return Err("the source is a GridKV node; use `gridkv export`, and import the file"
            .to_owned()
            .into());
    }
    Ok(topology::discover(&options.source)?)
}

/// Copies the keys that the source has now. The dumps are kept below `parent` meanwhile.
pub(super) fn copy_once(options: Options, parent: Option<&Path>) -> Result<Report> {
    let mut loader = Loader::connect(&options.nodes, "gridkv-import", &options.mapping)?;
    let (options, name) = (Arc::new(options), format!("gridkv-import-{:016x}", fastrand::u64(..)));
    let directory =
        Directory::open(&parent.map_or_else(std::env::temp_dir, Path::to_owned).join(name))?;
    let mut attempt_count = 0;
    let sources = loop {
        let result = discover(&options).and_then(|primaries| {
            directory.reset(primaries.len())?;
            let mut attempt = Attempt::new(&options, &directory, &primaries, &Arc::default());
            let result = attempt.receive_dumps(false);
            attempt.stop();
            // A key that moved between two dumps would be in both, or in neither.
            attempt
                .shards
                .iter()
                .try_for_each(|it| topology::connect(&it.seeds, &it.slots).map(drop))?;
            result
        });
        attempt_count += 1;
        match result {
            Err(Stop::CopyAgain(reason)) if attempt_count < ATTEMPT_COUNT_MAX => retry(&reason),
            result => break result,
        }
    };
    // The files stay readable, and leave nothing behind if the process is killed.
    directory.remove();
    match sources {
        Err(Stop::Failed(problem)) if problem.contains("refused PSYNC") => {
            log(&format!(
                "{problem}; reading the keys one by one, which gives no point-in-time copy"
            ));
            scan::copy(&options, &mut loader)?;
        }
        sources => sources?.iter().try_for_each(|source| import(source, &mut loader, None))?,
    }
    Ok(loader.report)
}

fn retry(reason: &str) {
    log(&format!("copying all keys again: {reason}"));
    std::thread::sleep(Duration::from_secs(1));
}

/// Copies the keys of the source and applies its writes, until a signal arrives.
pub(super) fn follow(options: Options, path: &Path) -> Result<Report> {
    let (options, is_finishing) = (Arc::new(options), register_signals()?);
    let identity = format!("{} {:?}", options.source.endpoint, options.mapping);
    let directory = Directory::open(path)?;
    let endpoints: Vec<&str> = options.nodes.iter().map(|it| &it.endpoint[..]).collect();
    let is_claimed = || directory.is_claimed(&identity, &endpoints);
    let mut target = prepare_target(&options, &directory, is_claimed()?)?;
    let (mut failure_count, mut may_have_switched) = (0, directory.was_safe());
    loop {
        let saved = directory.plan(&mut target)?;
        let primaries = saved.clone().map_or_else(|| discover(&options), Ok)?;
        let mut attempt = Attempt::new(&options, &directory, &primaries, &is_finishing);
        let mut run = || {
            if saved.is_none() {
                directory.reset(primaries.len())?;
            }
            let sources = attempt.receive_dumps(true)?;
            let key_count = sources.iter().map(|it| it.key_count).sum();
            if saved.is_none() {
                target.reconnect_writer()?;
                let refusal = if !is_claimed()? {
                    Some("another client has written to the target")
                } else if key_count == 0 {
                    Some("the source has lost all its keys")
                } else {
                    may_have_switched.then_some("clients may have been switched to the target")
                };
                clear_target(&mut target, &options.mapping, &directory, refusal)?;
                directory.claim(&identity, &endpoints, &primaries, &mut target)?;
            }
            for (index, source) in sources.into_iter().enumerate() {
                let (name, stamp) = (directory.connection_name(), target.data_stamp.clone());
                attempt.spawn(index, move |shard| follower::run(shard, &source, &name, &stamp));
            }
            attempt.supervise(&directory, key_count)
        };
        let result = run().inspect_err(|_| attempt.unpause());
        may_have_switched &= !attempt.has_caught_up;
        failure_count = if attempt.has_caught_up { 0 } else { failure_count + 1 };
        match result {
            Ok(report) => {
                attempt.stop();
                directory.remove();
                print_line("the target is complete: switch the clients now");
                return Ok(report);
            }
            Err(Stop::CopyAgain(reason)) if is_finishing.load(Ordering::Relaxed) => {
                directory.forget_plan();
                directory.set_safe(may_have_switched)?;
                let remedy = "run the same command again for a new copy";
                return Err(format!("not safe to switch: {reason}; {remedy}").into());
            }
            Err(Stop::CopyAgain(reason)) if failure_count < ATTEMPT_COUNT_MAX => {
                attempt.stop();
                directory.forget_plan();
                retry(&reason);
            }
            Err(stop) => {
                let problem = String::from(stop);
                if problem.contains(topology::RESHARDED) || problem.contains(EVICTED) {
                    directory.forget_plan();
                }
                if !is_claimed()? {
                    directory.remove();
                }
                return Err(problem.into());
            }
        }
    }
}

/// Connects to a target that must be empty, unless this import resumes.
fn prepare_target(options: &Options, directory: &Directory, resumes: bool) -> Result<Client> {
    let mut target = Client::connect_writer(&options.nodes, &directory.connection_name())?;
    if resumes {
        log("resuming an earlier import");
        target.await_predecessor()?;
    } else if let Some(database) = filled_database(&mut target, &options.mapping)? {
        directory.remove();
        let remedy = "--follow needs empty databases; choose others with --database";
        return Err(format!("database {database} of the target has keys; {remedy}").into());
    }
    Ok(target)
}

/// Returns a database of the target that has keys.
fn filled_database(target: &mut Client, mapping: &Mapping) -> Result<Option<u64>> {
    for database in mapping.pairs().map(|it| it.1.index() as u64) {
        if target.require(database, &[b"RANDOMKEY"])? != Value::Null {
            return Ok(Some(database));
        }
    }
    Ok(None)
}

fn delete_library(target: &mut Client, name: &str) -> Result {
    match target.call(0, &[b"FUNCTION", b"DELETE", name.as_bytes()])? {
        Err(error) if !error.contains("not found") => {
            Err(format!("cannot delete the function library {name:?}: {error}").into())
        }
        _ => Ok(()),
    }
}

/// Removes the keys and libraries of an earlier attempt, unless there is a reason to refuse that.
fn clear_target(
    target: &mut Client,
    mapping: &Mapping,
    directory: &Directory,
    refusal: Option<&str>,
) -> Result {
    while let Some(database) = filled_database(target, mapping)? {
        if let Some(reason) = refusal {
            let remedy =
                "flush the target if its keys are not needed, and run the same command again";
            return Err(format!("a new copy would replace all keys, but {reason}; {remedy}").into());
        }
        target.require(database, &[b"FLUSHDB"])?;
    }
    directory.libraries().iter().try_for_each(|name| delete_library(target, name))
}
