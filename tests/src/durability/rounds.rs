//! Repeated rounds on one data directory: apply load, kill the node, restart it, and verify it.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use fastrand::Rng;
use gridkv_core::resp::Value;
use rustix::process::Signal;

use super::writer::{Load, Observation, Writer};
use crate::DEADLINE;
use crate::client::{self, Client, encode};
use crate::key_model::{Consistency, KeyModel, Request, Span};
use crate::server::{ServerProcess, command};

/// Time from the start of a load until the node is killed, in milliseconds.
const LOAD_MILLIS: std::ops::Range<u64> = 20..800;
/// Number of keys read per `MGET`.
const BATCH_LEN: usize = 64;
/// Number of node log lines included in a failure report.
const LOG_LINES_SHOWN: usize = 10;

/// The options of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// Number of times to stop the node.
    pub round_count: u32,
    /// The seed of all random choices. It does not control process timing, so the same seed
    /// produces the same load but not the same outcome.
    pub seed: u64,
    /// Path of the `gridkv` binary. Defaults to the one built from this workspace.
    pub program: Option<PathBuf>,
    /// The node's arguments, excluding the data directory and the ports.
    pub arguments: Vec<String>,
    /// The data directory, which must be new or empty.
    pub data: PathBuf,
    /// Number of writing clients.
    pub client_count: u16,
}

/// How a round stops the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StopMode {
    Kill,
    /// `SIGKILL`, followed by a second one during recovery.
    KillTwice,
    /// `SIGTERM`, for a graceful shutdown.
    Terminate,
}

/// The results of all rounds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Number of rounds.
    pub round_count: u32,
    /// Number of processes that were killed.
    pub kill_count: u32,
    /// Number of acknowledged writes.
    pub acknowledged_count: u64,
    /// Number of writes without a reply.
    pub unanswered_count: usize,
    /// Number of keys that were read after a restart.
    pub verified_count: usize,
    /// The longest time from a start to the first reply.
    pub recovery_max: Duration,
}

/// Runs all rounds and reports one line per round.
///
/// # Errors
///
/// Returns the first lost or torn write, or any other failure of the node. The data directory is
/// left unchanged for inspection.
pub fn run(options: &Options, report: &mut dyn FnMut(&str)) -> Result<Summary, String> {
    assert!(options.client_count > 0, "there is at least one writer");
    if std::fs::read_dir(&options.data).is_ok_and(|mut it| it.next().is_some()) {
        let data = options.data.display();
        return Err(format!("{data} is not empty; use a new or empty directory"));
    }
    let mut run = Runner {
        options,
        rng: Rng::with_seed(options.seed),
        writers: (0..options.client_count).map(Writer::new).collect(),
        recovery_time: Duration::ZERO,
        summary: Summary::default(),
    };
    let (mut program, _) = run.start()?;
    for round in 1..=options.round_count {
        let with_round = |text: String| format!("round {round}: {text}");
        let line =
            run.round(&mut program).map_err(|text| with_round(with_log(&mut program, &text)))?;
        report(&with_round(line));
    }
    let status = program.terminate();
    if !status.success() {
        let message = format!("the final graceful shutdown exited with {status}");
        return Err(with_log(&mut program, &message));
    }
    Ok(run.summary)
}

struct Runner<'a> {
    options: &'a Options,
    rng: Rng,
    writers: Vec<Writer>,
    /// The duration of the last recovery.
    recovery_time: Duration,
    summary: Summary,
}

impl Runner<'_> {
    /// Starts the node and waits until it replies. Returns the process and its key count.
    fn start(&mut self) -> Result<(ServerProcess, u64), String> {
        let started = Instant::now();
        let mut program = self.launch();
        program.wait_until_ready()?;
        let key_count = self.await_key_count(&program).map_err(|it| with_log(&mut program, &it))?;
        self.recovery_time = started.elapsed();
        self.summary.recovery_max = self.summary.recovery_max.max(self.recovery_time);
        Ok((program, key_count))
    }

    fn launch(&self) -> ServerProcess {
        let command = match &self.options.program {
            Some(path) => Command::new(path),
            None => command(&[]),
        };
        let mut arguments: Vec<&str> = self.options.arguments.iter().map(String::as_str).collect();
        let data = self.options.data.display().to_string();
        arguments.extend(["--data", &data]);
        ServerProcess::launch(command, &arguments)
    }

    fn await_key_count(&self, program: &ServerProcess) -> Result<u64, String> {
        let deadline = Instant::now() + DEADLINE;
        loop {
            let reply = Client::try_connect(program.address)
                .map_err(|error| error.to_string())
                .and_then(|mut it| request(&mut it, &[b"DBSIZE".to_vec()]));
            match reply {
                Ok(Value::Integer(count)) if count >= 0 => return Ok(count.unsigned_abs()),
                other if Instant::now() > deadline => return Err(format!("no answer: {other:?}")),
                _ => std::thread::sleep(Duration::from_millis(1)),
            }
        }
    }

    /// Runs one round: load, stop, restart, and verification of all keys.
    fn round(&mut self, program: &mut ServerProcess) -> Result<String, String> {
        let stop_mode = match self.rng.u8(..10) {
            0 => StopMode::Terminate,
            1 | 2 => StopMode::KillTwice,
            _ => StopMode::Kill,
        };
        let load_time = Duration::from_millis(self.rng.u64(LOAD_MILLIS));
        let observations = self.load(program, stop_mode, load_time)?;
        let status = program.wait();
        let unanswered_count: usize =
            self.writers.iter_mut().map(|it| it.record_unanswered(&observations)).sum();
        if stop_mode == StopMode::Terminate && !status.success() {
            return Err(format!("graceful shutdown exited with {status}"));
        }
        if stop_mode == StopMode::KillTwice {
            let mut second = self.launch();
            let recovery_nanos = u64::try_from(self.recovery_time.as_nanos()).unwrap_or(u64::MAX);
            std::thread::sleep(Duration::from_nanos(self.rng.u64(..=recovery_nanos)));
            second.signal(Signal::KILL);
            second.wait();
        }
        self.summary.kill_count += match stop_mode {
            StopMode::Kill => 1,
            StopMode::KillTwice => 2,
            StopMode::Terminate => 0,
        };
        let (restarted, reported_count) = self.start()?;
        *program = restarted;
        let verified_count = self.verify(program, reported_count)?;
        let total: u64 = self.writers.iter().map(|it| it.keys.applied_count).sum();
        let acknowledged_count = total - self.summary.acknowledged_count;
        self.summary.round_count += 1;
        self.summary.acknowledged_count = total;
        self.summary.unanswered_count += unanswered_count;
        self.summary.verified_count += verified_count;
        Ok(format!(
            "{stop_mode} after {load_time:.0?}: {acknowledged_count} writes acknowledged, \
             {unanswered_count} not; answered {:.1?} after its start; {verified_count} keys \
             verified",
            self.recovery_time,
        ))
    }

    /// Runs the writers for `load_time`, stops the node, and waits until all are disconnected.
    fn load(
        &mut self,
        program: &ServerProcess,
        stop_mode: StopMode,
        load_time: Duration,
    ) -> Result<Vec<Observation>, String> {
        let load = Load {
            address: program.address,
            client_count: self.options.client_count,
            is_stopping: AtomicBool::new(false),
        };
        let rng = &mut self.rng;
        let outcomes: Result<Vec<_>, String> = std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for writer in &mut self.writers {
                let (load, rng) = (&load, rng.fork());
                threads.push(scope.spawn(move || writer.run(load, rng)));
            }
            std::thread::sleep(load_time);
            load.is_stopping.store(true, Ordering::Release);
            let is_graceful = stop_mode == StopMode::Terminate;
            program.signal(if is_graceful { Signal::TERM } else { Signal::KILL });
            let panicked = || Err("a writer panicked; see the output above".to_owned());
            threads.into_iter().map(|it| it.join().unwrap_or_else(|_| panicked())).collect()
        });
        Ok(outcomes?.concat())
    }

    /// Verifies every key of every client, and the node's key count. Returns the number of keys.
    fn verify(&mut self, program: &ServerProcess, reported_count: u64) -> Result<usize, String> {
        let connection = Client::try_connect(program.address);
        let mut connection = connection.map_err(|error| format!("cannot connect: {error}"))?;
        self.writers.iter_mut().try_for_each(|it| verify_keys(&mut connection, &mut it.keys))?;
        // The count was taken before the keys were read, so keys may have expired in between.
        let registers = || self.writers.iter().flat_map(|it| &it.keys.registers);
        let min = registers().filter(|it| it.is_persistent()).count() as u64;
        let max = registers().filter(|it| it.may_be_counted()).count() as u64;
        if !(min..=max).contains(&reported_count) {
            return Err(format!("DBSIZE is {reported_count}, but there are {min} to {max} keys"));
        }
        Ok(registers().count())
    }
}

impl std::fmt::Display for StopMode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Kill => "killed",
            Self::KillTwice => "killed, and again during recovery,",
            Self::Terminate => "shut down gracefully",
        })
    }
}

fn verify_keys(connection: &mut Client, model: &mut KeyModel) -> Result<(), String> {
    let keys: Vec<usize> = (0..model.registers.len()).collect();
    for batch in keys.chunks(BATCH_LEN) {
        let mut args = vec![b"MGET".to_vec()];
        args.extend(batch.iter().map(|&key| model.key_name(key).into_bytes()));
        let sent_at = Instant::now();
        let values = match request(connection, &args)? {
            Value::Array(values) if values.len() == batch.len() => values,
            other => return Err(format!("MGET was answered with {other:?}")),
        };
        let span = Span::since(sent_at);
        for (&key, value) in batch.iter().zip(&values) {
            model.check_reply(key, &Request::GET, value, span, Consistency::Standalone)?;
        }
    }
    Ok(())
}

fn request(connection: &mut Client, args: &[Vec<u8>]) -> Result<Value, String> {
    let name = || String::from_utf8_lossy(&args[0]).into_owned();
    let sent = connection.stream().write_all(&encode(args));
    sent.map_err(|error| format!("{} cannot be sent: {error}", name()))?;
    let reply = connection.try_reply_bytes();
    reply.map(|it| client::value(&it)).map_err(|end| format!("{}: {end:?}", name()))
}

/// Appends the tail of the node's log to an error message.
fn with_log(program: &mut ServerProcess, text: &str) -> String {
    let ended =
        program.try_wait().map_or_else(String::new, |status| format!(" (exited: {status})"));
    program.read_log();
    let first_line = program.lines.len().saturating_sub(LOG_LINES_SHOWN);
    let lines = program.lines[first_line..].join("\n    ");
    format!("{text}\n  end of the node's log{ended}:\n    {lines}")
}

/// Returns the node's arguments except the data directory. They select a disk-backed store with
/// durable commits, and segments small enough that many of them fill up.
pub fn arguments(storage: &str, cores: usize) -> Vec<String> {
    let fixed = ["--durability", "commit", "--segment", "1MiB", "--storage", storage, "--cores"];
    fixed.map(str::to_owned).into_iter().chain([cores.to_string()]).collect()
}

/// Returns a new path in the temporary directory.
pub fn directory() -> PathBuf {
    std::env::temp_dir().join(format!("gridkv-kill-rounds-{}", std::process::id()))
}
