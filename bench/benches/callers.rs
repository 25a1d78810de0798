//! Compares an embedded engine with other stores under many concurrent callers, both on an idle
//! machine and with a busy loop on each CPU.
//!
//! ```text
//! cargo bench -p gridkv-benches --bench callers [-- threads | tasks | core]
//! ```
//!
//! The data set is 100,000 keys of 16 B with values of 64 B, held in memory. Keys are chosen at
//! random, and each read returns a copy of the value. Every store runs once in each of [`ROUNDS`]
//! rounds, and the results are medians. Redis is included if `redis-server` is installed.

#![expect(clippy::print_stdout, reason = "the results are the output")]

use std::hint::black_box;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use fastrand::Rng;
use gridkv::{Engine, Handle, Shard};
use hdrhistogram::Histogram;
use redb::ReadableDatabase as _;
use redb::backends::InMemoryBackend;
use redis::Commands as _;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

const KEY_COUNT: u64 = 100_000;
const VALUE: [u8; 64] = [7; 64];
const ROUNDS: usize = 3;
const DURATION: Duration = Duration::from_millis(400);
/// Calls between clock reads when throughput is measured.
const CLOCK_STRIDE: u32 = 64;
const CALLS_PER_YIELD: usize = 16;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;
/// A per-thread store client. Returns the value for a read and `None` for a write.
type Caller = Box<dyn FnMut(&[u8], Op) -> Result<Option<Vec<u8>>> + Send>;
/// Creates clients of one store.
type Store = Box<dyn Fn() -> Result<Caller> + Sync>;
type Benchmark = fn() -> Result<()>;

#[derive(Clone, Copy, PartialEq)]
enum Op {
    Get,
    Set,
}

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let has = |word: &str| arguments.iter().any(|it| it == word);
    let benchmarks: [(&str, Benchmark); 3] =
        [("threads", threads), ("tasks", tasks), ("core", on_core)];
    let is_selected = |name| has("--bench") && (arguments.len() == 1 || has(name));
    benchmarks.iter().filter(|(name, _)| is_selected(name)).try_for_each(|(_, run)| run())
}

fn key(number: u64) -> [u8; 16] {
    let mut key = *b"session:........";
    key[8..].copy_from_slice(&number.to_be_bytes());
    key
}

fn open(is_shared: bool, key_count: u64) -> Result<Engine> {
    open_with(Engine::builder().shared_reads(is_shared), key_count)
}

fn open_with(builder: gridkv::Builder, key_count: u64) -> Result<Engine> {
    let engine = builder.storage("memory").open()?;
    let store = engine.handle().blocking();
    store
        .run_on("", move |shard| (0..key_count).try_for_each(|it| shard.set(&key(it), &VALUE)))??;
    Ok(engine)
}

/// Builds a store in which each thread uses its own clone of `shared`.
fn store<S: Clone + Send + Sync + 'static>(
    shared: S,
    get: impl Fn(&S, &[u8]) -> Result<Option<Vec<u8>>> + Copy + Send + Sync + 'static,
    set: impl Fn(&S, &[u8]) -> Result<()> + Copy + Send + Sync + 'static,
) -> Store {
    Box::new(move || {
        let client = shared.clone();
        Ok(Box::new(move |key, op| match op {
            Op::Get => get(&client, key),
            Op::Set => set(&client, key).map(|()| None),
        }))
    })
}

fn gridkv(engine: &Engine) -> Store {
    store(engine.handle().blocking(), |it, key| Ok(it.get(key)?), |it, key| Ok(it.set(key, VALUE)?))
}

fn open_peers(directory: &Path) -> Result<Vec<(&'static str, Store)>> {
    const TABLE: redb::TableDefinition<'_, &[u8], &[u8]> = redb::TableDefinition::new("items");
    let dashmap = store(
        Arc::new(dashmap::DashMap::<Vec<u8>, Vec<u8>>::new()),
        |it, key| Ok(it.get(key).map(|value| value.clone())),
        |it, key| {
            it.insert(key.to_vec(), VALUE.to_vec());
            Ok(())
        },
    );
    let moka = store(
        moka::sync::Cache::<Vec<u8>, Vec<u8>>::new(10 * KEY_COUNT),
        |it, key| Ok(it.get(key)),
        |it, key| {
            it.insert(key.to_vec(), VALUE.to_vec());
            Ok(())
        },
    );
    // Each read opens a new transaction so that it sees the latest write, as in the other stores.
    let redb = store(
        Arc::new(redb::Builder::new().create_with_backend(InMemoryBackend::new())?),
        |db, key| Ok(db.begin_read()?.open_table(TABLE)?.get(key)?.map(|it| it.value().to_vec())),
        |db, key| {
            let transaction = db.begin_write()?;
            transaction.open_table(TABLE)?.insert(key, &VALUE[..])?;
            Ok(transaction.commit()?)
        },
    );
    let database = fjall::Database::builder(directory.join("fjall")).open()?;
    let fjall = store(
        (database.keyspace("items", Default::default)?, database),
        |(items, _database), key| Ok(items.get(key)?.map(|value| value.to_vec())),
        |(items, _database), key| Ok(items.insert(key, VALUE)?),
    );
    let mut peers = vec![("dashmap", dashmap), ("moka", moka), ("redb", redb), ("fjall", fjall)];
    peers.extend(start_redis(&directory.join("socket")).map(|store| ("Redis", store)));
    for (_, store) in &peers {
        let mut call = store()?;
        (0..KEY_COUNT).try_for_each(|number| call(&key(number), Op::Set).map(drop))?;
    }
    Ok(peers)
}

/// Kills the server on drop.
struct RedisServer {
    process: Child,
    client: redis::Client,
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

/// Returns `None` if `redis-server` cannot be started.
fn start_redis(socket: &Path) -> Option<Store> {
    let client = redis::Client::open(format!("unix://{}", socket.display())).ok()?;
    let mut command = Command::new("redis-server");
    command.args(["--port", "0", "--save", "", "--unixsocket"]).arg(socket).stdout(Stdio::null());
    let mut server = RedisServer { process: command.spawn().ok()?, client };
    while server.client.get_connection().is_err() && server.process.try_wait().ok()?.is_none() {
        std::thread::sleep(Duration::from_millis(10));
    }
    Some(Box::new(move || {
        let mut connection = server.client.get_connection()?;
        Ok(Box::new(move |key, op| match op {
            Op::Get => Ok(connection.get(key)?),
            Op::Set => Ok(connection.set(key, &VALUE[..]).map(|()| None)?),
        }))
    }))
}

/// Runs `round` once per round and prints a table row with the median of each column.
fn print_row(name: &str, mut round: impl FnMut() -> Result<Vec<f64>>) -> Result<()> {
    let rounds = (0..ROUNDS).map(|_| round()).collect::<Result<Vec<_>>>()?;
    let median = |column: usize| {
        let mut samples: Vec<f64> = rounds.iter().map(|round| round[column]).collect();
        samples.sort_by(f64::total_cmp);
        format!(" {:.0} |", samples[ROUNDS / 2])
    };
    println!("| {name} |{}", (0..rounds[0].len()).map(median).collect::<String>());
    Ok(())
}

fn print_header(title: &str, columns: &[&str]) {
    println!("\n| {title} | {} |\n|---|{}", columns.join(" | "), "---:|".repeat(columns.len()));
}

/// Prints two rows: one on an idle machine, and one with a busy loop pinned to each CPU.
fn run_idle_and_busy(name: &str, mut round: impl FnMut() -> Result<Vec<f64>>) -> Result<()> {
    print_row(name, &mut round)?;
    let stop = &AtomicBool::new(false);
    let allowed = sched_getaffinity(None)?;
    std::thread::scope(|scope| {
        for cpu in (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)) {
            scope.spawn(move || {
                let mut affinity = CpuSet::new();
                affinity.set(cpu);
                sched_setaffinity(None, &affinity).expect("the CPU is in the affinity mask");
                while !black_box(stop.load(Ordering::Relaxed)) {}
            });
        }
        let result = print_row(&format!("{name}, busy"), round);
        stop.store(true, Ordering::Relaxed);
        result
    })
}

#[derive(Clone, Copy)]
struct Load {
    thread_count: u64,
    write_percent: u8,
    key_count: u64,
}

/// Measures throughput in thousands of calls per second.
fn throughput(store: &Store, load: Load) -> Result<f64> {
    let started = Instant::now();
    let run = || -> Result<f64> {
        let (mut call, mut rng, mut count) = (store()?, Rng::new(), 0_u32);
        while count % CLOCK_STRIDE != 0 || started.elapsed() < DURATION {
            let op = if rng.u8(..100) < load.write_percent { Op::Set } else { Op::Get };
            let value = black_box(call(&key(rng.u64(..load.key_count)), op)?);
            assert!(value.is_some() || op == Op::Set);
            count += 1;
        }
        Ok(count.into())
    };
    let count: Result<f64> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..load.thread_count).map(|_| scope.spawn(run)).collect();
        threads.into_iter().map(|thread| thread.join().expect("each key has a value")).sum()
    });
    Ok(count? / started.elapsed().as_secs_f64() / 1e3)
}

fn threads() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (with, without) = (open(true, KEY_COUNT)?, open(false, KEY_COUNT)?);
    let parked = open_with(Engine::builder().idle(gridkv::Idle::Park), KEY_COUNT)?;
    let mut stores = vec![
        ("GridKV", gridkv(&with)),
        ("`idle = park`", gridkv(&parked)),
        ("without `shared_reads`", gridkv(&without)),
    ];
    stores.extend(open_peers(directory.path())?);
    print_header("1,000 calls/s", &stores.iter().map(|(name, _)| *name).collect::<Vec<_>>());
    for (name, thread_count, write_percent) in
        [("1 thread reads", 1, 0), ("8 threads read", 8, 0), ("8 threads, 5 % writes", 8, 5)]
    {
        let load = Load { thread_count, write_percent, key_count: KEY_COUNT };
        run_idle_and_busy(name, || {
            stores.iter().map(|(_, store)| throughput(store, load)).collect()
        })?;
    }
    Ok(())
}

/// The operation that a task repeats. The other stores are called synchronously.
enum Call {
    Get(Handle),
    Increment(Handle),
    Peer(Caller),
}

/// Records the latency of each call. Each sample includes one clock read.
async fn task(mut call: Call, deadline: Instant) -> Result<Histogram<u32>> {
    let (mut rng, mut latencies) = (Rng::new(), Histogram::new(2)?);
    loop {
        for _ in 0..CALLS_PER_YIELD {
            let (key, started) = (key(rng.u64(..KEY_COUNT)), Instant::now());
            if started > deadline {
                return Ok(latencies);
            }
            match &mut call {
                Call::Get(store) => drop(black_box(store.get(key).await?)),
                // A counter needs a key of its own, because `VALUE` is not a number.
                Call::Increment(store) => drop(store.increment(&key[1..], 1).await?),
                Call::Peer(get) => drop(black_box(get(&key, Op::Get)?)),
            }
            latencies.record(started.elapsed().as_nanos().try_into()?)?;
        }
        tokio::task::yield_now().await;
    }
}

fn tasks() -> Result<()> {
    let engine = open(true, KEY_COUNT)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().build()?;
    print_header("tokio tasks", &["1,000 calls/s", "p50, ns", "p99, ns"]);
    let measure = |name: &str, count: usize, call: &dyn Fn() -> Result<Call>| {
        run_idle_and_busy(&format!("{name} from {count}"), || {
            let calls = (0..count).map(|_| call()).collect::<Result<Vec<_>>>()?;
            let (started, mut latencies) = (Instant::now(), Histogram::<u32>::new(2)?);
            let spawn = |call| runtime.spawn(task(call, started + DURATION));
            for task in calls.into_iter().map(spawn).collect::<Vec<_>>() {
                latencies += runtime.block_on(task)??;
            }
            let [p50, p99] = [0.5, 0.99].map(|it| latencies.value_at_quantile(it) as f64);
            Ok(vec![latencies.len() as f64 / DURATION.as_secs_f64() / 1e3, p50, p99])
        })
    };
    let directory = tempfile::tempdir()?;
    let peers = open_peers(directory.path())?;
    for count in [1, 256] {
        measure("`get`", count, &|| Ok(Call::Get(engine.handle())))?;
        for (name, store) in &peers {
            measure(name, count, &|| store().map(Call::Peer))?;
        }
    }
    let increment = || Ok(Call::Increment(engine.handle()));
    [1, 16].into_iter().try_for_each(|count| measure("`increment`", count, &increment))
}

fn on_core() -> Result<()> {
    const COUNT: u32 = 1_000_000;
    let engines = [open(true, KEY_COUNT)?, open(false, KEY_COUNT)?];
    print_header("on the core, ns", &["with `shared_reads`", "without"]);
    for (name, op) in [("get", Op::Get), ("set", Op::Set)] {
        let run = move |shard: &mut Shard| -> Result<f64> {
            let mut rng = Rng::new();
            let started = Instant::now();
            for key in (0..COUNT).map(|_| key(rng.u64(..KEY_COUNT))) {
                if op == Op::Set {
                    shard.set(&key, &VALUE)?;
                } else {
                    black_box(shard.get(&key)?);
                }
            }
            Ok(started.elapsed().as_secs_f64() * 1e9 / f64::from(COUNT))
        };
        run_idle_and_busy(name, || {
            engines.iter().map(|it| it.handle().blocking().run_on("", run)?).collect()
        })?;
    }
    Ok(())
}
