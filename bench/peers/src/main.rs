//! Compares GridKV with two other replicated embedded stores, d-engine and hiqlite, in interleaved
//! runs.
//!
//! ```text
//! cargo run --release --manifest-path bench/peers/Cargo.toml -- DIR
//! ```
//!
//! The build needs `protoc`. Each run is a child process, `peers DIR STORE`, that hosts three nodes
//! of one store on loopback. It loads all keys and then measures calls on random keys at one node,
//! which is the leader if the store has one. [`Store`] documents the durability of an acknowledged
//! write.
//!
//! # Differences
//!
//! - GridKV has a leader per slot. Only in the rows "at the leader" does each call go to that node;
//!   otherwise, two thirds of the calls are forwarded.
//! - Each GridKV node has one dedicated thread. The other stores share tokio's threads with the
//!   callers.
//! - d-engine serves linearizable reads locally while its lease is valid. It is measured with fewer
//!   keys ([`Store::key_count`]) and with its file store; its default, RocksDB, is not measured.
//! - hiqlite runs SQL, and its linearizable reads go through a socket even on the leader.

#![forbid(unsafe_code)]

mod store;

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use hdrhistogram::Histogram;
use rustix::time::{ClockId, clock_gettime};
use store::{NAMES, Store};
use tokio::task::JoinSet;

const KEYS_PER_LOADER: u32 = 500;
const TASK_COUNTS: [usize; 2] = [1, 50];
const ROUND_COUNT: usize = 3;
const DURATION: Duration = Duration::from_secs(1);
const RUN_DURATION_MAX: Duration = Duration::from_secs(60);
/// Prefix that distinguishes a child's result lines from anything that the store prints.
const RESULT_PREFIX: &str = "result: ";

#[derive(Clone, Copy)]
enum Call {
    Write,
    Read,
}

/// The results of one measurement. Failed requests count only as errors.
struct Measurement {
    requests_per_second: f64,
    p50_us: f64,
    p99_us: f64,
    cpu_us_per_request: f64,
    error_count: usize,
}

impl Measurement {
    fn encode(&self) -> String {
        let Self { requests_per_second, p50_us, p99_us, cpu_us_per_request, error_count } = self;
        format!("{requests_per_second} {p50_us} {p99_us} {cpu_us_per_request} {error_count}")
    }

    fn decode(text: &str) -> Result<Self> {
        let mut values = text.split(' ');
        let mut next = || values.next().context("a result line has too few values");
        Ok(Self {
            requests_per_second: next()?.parse()?,
            p50_us: next()?.parse()?,
            p99_us: next()?.parse()?,
            cpu_us_per_request: next()?.parse()?,
            error_count: next()?.parse()?,
        })
    }
}

/// The measurements of one store, operation and task count.
struct Row {
    label: String,
    rounds: Vec<Measurement>,
}

fn main() -> Result<()> {
    match &std::env::args().skip(1).collect::<Vec<_>>()[..] {
        [dir] => run_rounds(Path::new(dir)).map(|rows| print_table(&rows)),
        [dir, name] => {
            let runtime = tokio::runtime::Runtime::new()?;
            let run = async { tokio::time::timeout(RUN_DURATION_MAX, run_store(name, dir)).await? };
            let result = runtime.block_on(run).inspect_err(|it| eprintln!("{name}: {it:#}"));
            // Exit without waiting for the nodes to stop.
            std::process::exit(result.is_err().into())
        }
        _ => bail!("usage: peers DIR"),
    }
}

/// Runs each store in a child process once per round.
fn run_rounds(dir: &Path) -> Result<Vec<Row>> {
    std::fs::create_dir_all(dir)?;
    let mut rows: Vec<Row> = Vec::new();
    for name in NAMES.repeat(ROUND_COUNT) {
        let run_dir = tempfile::tempdir_in(dir)?;
        let mut child = Command::new(std::env::current_exe()?);
        let output = child.arg(run_dir.path()).arg(name).stderr(Stdio::inherit()).output()?;
        ensure!(output.status.success(), "the run of {name} failed: {}", output.status);
        for line in String::from_utf8(output.stdout)?.lines() {
            let Some(line) = line.strip_prefix(RESULT_PREFIX) else { continue };
            let (label, values) = line.rsplit_once(" | ").context("a result line has no values")?;
            let measurement = Measurement::decode(values)?;
            match rows.iter_mut().find(|row| row.label == label) {
                Some(row) => row.rounds.push(measurement),
                None => rows.push(Row { label: label.to_owned(), rounds: vec![measurement] }),
            }
        }
    }
    Ok(rows)
}

/// Prints the median results and the total error count of each row.
fn print_table(rows: &[Row]) {
    println!(
        "| store | operation | tasks | requests/s | p50 us | p99 us | CPU us/request | errors |"
    );
    println!("|---|---|---:|---:|---:|---:|---:|---:|");
    for Row { label, rounds } in rows {
        let rate = median(rounds, |it| it.requests_per_second);
        let (p50, p99) = (median(rounds, |it| it.p50_us), median(rounds, |it| it.p99_us));
        let cpu = median(rounds, |it| it.cpu_us_per_request);
        let errors: usize = rounds.iter().map(|it| it.error_count).sum();
        println!("| {label} | {rate:.0} | {p50:.0} | {p99:.0} | {cpu:.1} | {errors} |");
    }
    println!(
        "\nd-engine has a tenth of the keys, and acknowledges writes before they are on disk."
    );
}

fn median(rounds: &[Measurement], metric: fn(&Measurement) -> f64) -> f64 {
    let mut values: Vec<f64> = rounds.iter().map(metric).collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Opens a store, loads all keys, and prints a line for each measurement.
async fn run_store(name: &str, dir: &str) -> Result<()> {
    let store = Store::open(name, Path::new(dir)).await.context("opening")?;
    let starts = (0..store.key_count()).step_by(KEYS_PER_LOADER as usize);
    let loads: JoinSet<_> =
        starts.map(|it| store.clone().into_linearizable().load(it..it + KEYS_PER_LOADER)).collect();
    loads.join_all().await.into_iter().collect::<Result<()>>().context("loading")?;

    let mut operations = Vec::new();
    // Only GridKV has a weaker consistency level, which is its default.
    if name == "GridKV" {
        operations.push(("write, quorum", Call::Write, store.clone()));
    }
    let store = store.into_linearizable();
    operations.push(("write, linearizable", Call::Write, store.clone()));
    operations.push(("read, linearizable", Call::Read, store));
    for (operation, call, store) in operations {
        for task_count in TASK_COUNTS {
            // A warm-up, in which leases are acquired.
            if matches!(call, Call::Read) {
                measure(&store, call, task_count).await?;
            }
            let values = measure(&store, call, task_count).await?.encode();
            println!("{RESULT_PREFIX}{name} | {operation} | {task_count} | {values}");
        }
    }
    Ok(())
}

async fn measure(store: &Store, call: Call, task_count: usize) -> Result<Measurement> {
    let (start, cpu_start) = (Instant::now(), cpu_time()?);
    let callers: JoinSet<_> =
        (0..task_count).map(|_| call_until(store.clone(), call, start + DURATION)).collect();
    let results = callers.join_all().await;
    let (elapsed, cpu) = (start.elapsed(), cpu_time()? - cpu_start);

    let (mut latencies_ns, mut errors) = (Histogram::<u64>::new(3)?, Vec::new());
    for result in results {
        let (task_latencies_ns, task_errors) = result?;
        latencies_ns.add(task_latencies_ns)?;
        errors.extend(task_errors);
    }
    if let Some(first) = errors.first() {
        eprintln!("{} errors, first: {first:#}", errors.len());
    }
    let count = latencies_ns.len() as f64;
    Ok(Measurement {
        requests_per_second: count / elapsed.as_secs_f64(),
        p50_us: latencies_ns.value_at_quantile(0.5) as f64 / 1e3,
        p99_us: latencies_ns.value_at_quantile(0.99) as f64 / 1e3,
        cpu_us_per_request: cpu.as_secs_f64() * 1e6 / count,
        error_count: errors.len(),
    })
}

/// Runs a closed loop until `deadline`. Returns the latencies in nanoseconds and the errors.
async fn call_until(
    store: Store,
    call: Call,
    deadline: Instant,
) -> Result<(Histogram<u64>, Vec<anyhow::Error>)> {
    let (mut latencies_ns, mut errors) = (Histogram::new(3)?, Vec::new());
    while Instant::now() < deadline {
        let start = Instant::now();
        let number = fastrand::u32(..store.key_count());
        let result = match call {
            Call::Write => store.write(number).await,
            Call::Read => store.read(number).await,
        };
        match result {
            Ok(()) => latencies_ns.record(start.elapsed().as_nanos().try_into()?)?,
            Err(error) => errors.push(error),
        }
    }
    Ok((latencies_ns, errors))
}

/// Returns the CPU time of this process, which includes the three nodes and the callers.
fn cpu_time() -> Result<Duration> {
    Ok(clock_gettime(ClockId::ProcessCPUTime).try_into()?)
}
