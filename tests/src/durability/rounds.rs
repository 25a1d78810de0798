//! Repeated rounds on one data directory: apply load, kill the node, restart it, and verify it.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use fastrand::Rng;
use gridkv_core::resp::Value;
use rustix::process::Signal;

use super::ledger::{CheckReport, Ledger, Span};
use super::write_op::{KeyLayout, key_name};
use super::writer::{Load, Observation, WriterReport, run_writer};
use crate::DEADLINE;
use crate::client::{self, Client, encode};
use crate::program::{Program, command};

/// The keys of each client.
const KEYS: KeyLayout = KeyLayout { text_count: 400, counter_count: 40 };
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
    pub acknowledged_count: usize,
    /// The results of checking all keys.
    pub verified: CheckReport,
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
        started_at: Instant::now(),
        ledgers: (0..options.client_count).map(|client| Ledger::new(client, KEYS)).collect(),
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
    started_at: Instant,
    ledgers: Vec<Ledger>,
    /// The duration of the last recovery.
    recovery_time: Duration,
    summary: Summary,
}

impl Runner<'_> {
    /// Starts the node and waits until it replies. Returns the process and its key count.
    fn start(&mut self) -> Result<(Program, u64), String> {
        let started = Instant::now();
        let mut program = self.launch();
        program.wait_until_ready()?;
        let key_count = self.await_key_count(&program).map_err(|it| with_log(&mut program, &it))?;
        self.recovery_time = started.elapsed();
        self.summary.recovery_max = self.summary.recovery_max.max(self.recovery_time);
        Ok((program, key_count))
    }

    fn launch(&self) -> Program {
        let command = match &self.options.program {
            Some(path) => Command::new(path),
            None => command(&[]),
        };
        let mut arguments: Vec<&str> = self.options.arguments.iter().map(String::as_str).collect();
        let data = self.options.data.display().to_string();
        arguments.extend(["--data", &data]);
        Program::launch(command, &arguments)
    }

    fn await_key_count(&self, program: &Program) -> Result<u64, String> {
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
    fn round(&mut self, program: &mut Program) -> Result<String, String> {
        let stop_mode = match self.rng.u8(..10) {
            0 => StopMode::Terminate,
            1 | 2 => StopMode::KillTwice,
            _ => StopMode::Kill,
        };
        let load_time = Duration::from_millis(self.rng.u64(LOAD_MILLIS));
        let acknowledged_count = self.load(program, stop_mode, load_time)?;
        let status = program.wait();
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
        let verified = self.verify(program)?;
        check_count(reported_count, &verified)?;
        self.summary.round_count += 1;
        self.summary.acknowledged_count += acknowledged_count;
        self.summary.verified.add(&verified);
        Ok(format!(
            "{stop_mode} after {load_time:.0?}: {acknowledged_count} writes acknowledged, {} not \
             ({} kept); answered {:.1?} after its start; {} keys verified",
            verified.pending_count, verified.applied_count, self.recovery_time, verified.key_count,
        ))
    }

    /// Runs the writers for `load_time`, stops the node, and waits until all are disconnected.
    /// Returns the number of acknowledged writes.
    fn load(
        &mut self,
        program: &Program,
        stop_mode: StopMode,
        load_time: Duration,
    ) -> Result<usize, String> {
        let load = Load {
            address: program.address,
            client_count: self.options.client_count,
            started_at: self.started_at,
            is_stopping: AtomicBool::new(false),
        };
        let rng = &mut self.rng;
        let outcomes: Vec<Result<WriterReport, String>> = std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for ledger in &mut self.ledgers {
                let (load, rng) = (&load, rng.fork());
                threads.push(scope.spawn(move || run_writer(load, ledger, rng)));
            }
            std::thread::sleep(load_time);
            load.is_stopping.store(true, Ordering::Release);
            let is_graceful = stop_mode == StopMode::Terminate;
            program.signal(if is_graceful { Signal::TERM } else { Signal::KILL });
            let panicked = || Err("a writer panicked; see the output above".to_owned());
            threads.into_iter().map(|it| it.join().unwrap_or_else(|_| panicked())).collect()
        });
        let now = self.started_at.elapsed();
        let mut acknowledged_count = 0;
        for outcome in outcomes {
            let report = outcome?;
            acknowledged_count += report.acknowledged_count;
            for Observation { key, write } in report.observations {
                self.ledgers[usize::from(write.client)].on_observed(key, write.sequence, now);
            }
        }
        Ok(acknowledged_count)
    }

    /// Verifies every key of every client.
    fn verify(&mut self, program: &Program) -> Result<CheckReport, String> {
        let mut verified = CheckReport::default();
        let connection = Client::try_connect(program.address);
        let mut connection = connection.map_err(|error| format!("cannot connect: {error}"))?;
        for ledger in &mut self.ledgers {
            let from = self.started_at.elapsed();
            let values = read_all(&mut connection, ledger)?;
            verified.add(&ledger.verify(&values, Span { from, to: self.started_at.elapsed() })?);
        }
        Ok(verified)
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

fn read_all(connection: &mut Client, ledger: &Ledger) -> Result<Vec<Option<Vec<u8>>>, String> {
    let keys: Vec<usize> = (0..ledger.keys().count()).collect();
    let mut values = Vec::with_capacity(keys.len());
    for batch in keys.chunks(BATCH_LEN) {
        let mut args = vec![b"MGET".to_vec()];
        args.extend(batch.iter().map(|&key| key_name(ledger.client(), key)));
        match request(connection, &args)? {
            Value::Array(found) if found.len() == batch.len() => {
                for value in found {
                    values.push(match value {
                        Value::Null => None,
                        Value::Bulk(bytes) => Some(bytes),
                        other => return Err(format!("MGET was answered with {other:?}")),
                    });
                }
            }
            other => return Err(format!("MGET was answered with {other:?}")),
        }
    }
    Ok(values)
}

fn request(connection: &mut Client, args: &[Vec<u8>]) -> Result<Value, String> {
    let name = || String::from_utf8_lossy(&args[0]).into_owned();
    let sent = connection.stream().write_all(&encode(args));
    sent.map_err(|error| format!("{} cannot be sent: {error}", name()))?;
    let reply = connection.try_reply_bytes();
    reply.map(|it| client::value(&it)).map_err(|end| format!("{}: {end:?}", name()))
}

/// Checks the node's key count. The count was taken before the keys were read, so keys may have
/// expired in between. Expired keys are counted until they are collected.
fn check_count(reported_count: u64, verified: &CheckReport) -> Result<(), String> {
    let (min, max) = (verified.persistent_count as u64, verified.db_size_max as u64);
    if (min..=max).contains(&reported_count) {
        return Ok(());
    }
    Err(format!("DBSIZE is {reported_count}, but there are {min} to {max} keys"))
}

/// Appends the tail of the node's log to an error message.
fn with_log(program: &mut Program, text: &str) -> String {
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
