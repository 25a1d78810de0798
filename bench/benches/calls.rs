//! Measures the latency of each embedded API in each idle mode, compared with maps and stores that
//! run in the caller's thread.
//!
//! ```text
//! cargo bench -p gridkv-benches --bench calls
//! ```
//!
//! One caller makes sequential calls on 100,000 in-memory keys of 16 B with values of 64 B. Each
//! call is timed individually, so latencies include two clock reads. Every variant runs once in
//! each of [`ROUNDS`] rounds. The results are the medians of the per-round percentiles, in
//! nanoseconds. The engine has one core, which gets a dedicated CPU if the machine has two.

use std::hint::black_box;
use std::io::Write as _;
use std::time::{Duration, Instant};

use dashmap::DashMap;
use fjall::{Database, KeyspaceCreateOptions};
use gridkv::{Engine, Error, Idle};
use redb::backends::InMemoryBackend;
use redb::{ReadableDatabase as _, TableDefinition};

const KEY_COUNT: usize = 100_000;
const VALUE: [u8; 64] = [7; 64];
const ROUNDS: usize = 5;
/// Calls per variant and round.
const CALLS: usize = 20_000;
/// Reads per batch.
const BATCH_SIZE: usize = 16;
/// Number of calls after which a task on a core yields.
const YIELD_EVERY: usize = 64;

type Failure = Box<dyn std::error::Error>;
type Latencies = Vec<u64>;
/// Receives the name of a variant and its latencies in one round.
type Record<'a> = &'a mut dyn FnMut(&str, Latencies);

fn main() -> Result<(), Failure> {
    if !std::env::args().any(|argument| argument == "--bench") {
        return Ok(());
    }
    let keys: Vec<Vec<u8>> =
        (0..KEY_COUNT).map(|index| format!("key:{index:012}").into_bytes()).collect();
    let mut rows: Vec<(String, Vec<Latencies>)> = Vec::new();
    for _ in 0..ROUNDS {
        let mut record = |name: String, mut latencies: Latencies| {
            latencies.sort_unstable();
            match rows.iter_mut().find(|(known, _)| *known == name) {
                Some((_, rounds)) => rounds.push(latencies),
                None => rows.push((name, vec![latencies])),
            }
        };
        for (name, idle) in [
            ("auto", Idle::Auto),
            ("park", Idle::Park),
            ("spin:50us", Idle::Spin(Duration::from_micros(50))),
            ("poll", Idle::Poll),
        ] {
            measure_engine(idle, &keys, &mut |api, latencies| {
                record(format!("{api} | {name}"), latencies);
            })?;
        }
        measure_other_stores(&keys, &mut |name, latencies| {
            record(format!("{name} | -"), latencies);
        })?;
    }
    let mut out = std::io::stdout().lock();
    writeln!(out, "| call | idle | p50 | p99 | p99.9 |\n| --- | --- | ---: | ---: | ---: |")?;
    for (name, rounds) in rows {
        let median = |permille: usize| {
            let at_rank = |sorted: &Latencies| sorted[sorted.len() * permille / 1_000];
            let mut values: Vec<u64> = rounds.iter().map(at_rank).collect();
            values.sort_unstable();
            values[values.len() / 2]
        };
        writeln!(out, "| {name} | {} | {} | {} |", median(500), median(990), median(999))?;
    }
    Ok(())
}

/// Measures the latency of each call, using a different key every time.
fn timed<T, E>(
    keys: &[Vec<u8>],
    mut call: impl FnMut(&[u8]) -> Result<T, E>,
) -> Result<Latencies, E> {
    let mut latencies = Vec::with_capacity(CALLS);
    for key in strided(keys) {
        let started = Instant::now();
        black_box(call(key)?);
        latencies.push(elapsed_ns(started));
    }
    Ok(latencies)
}

/// Adapts an infallible call to the signature that `timed` expects.
fn infallible(mut call: impl FnMut(&[u8])) -> impl FnMut(&[u8]) -> Result<(), Error> {
    move |key| {
        call(key);
        Ok(())
    }
}

/// Iterates over the keys with a large stride, so that consecutive keys are far apart.
fn strided(keys: &[Vec<u8>]) -> impl Iterator<Item = &Vec<u8>> {
    (0..CALLS).map(|index| &keys[index * 7_919 % keys.len()])
}

fn elapsed_ns(started: Instant) -> u64 {
    u64::try_from(started.elapsed().as_nanos()).unwrap_or(u64::MAX)
}

fn measure_engine(idle: Idle, keys: &[Vec<u8>], record: Record<'_>) -> Result<(), Failure> {
    let engine = Engine::builder().storage("memory").cores(1).idle(idle).open()?;
    let (store, blocking) = (engine.handle(), engine.handle().blocking());
    keys.iter().try_for_each(|key| blocking.set(key, VALUE))?;
    record("`Blocking::get`", timed(keys, |key| blocking.get(key))?);
    record("`Blocking::set`", timed(keys, |key| blocking.set(key, VALUE))?);
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    let awaited = runtime.block_on(async {
        let mut latencies = Vec::with_capacity(CALLS);
        for key in strided(keys) {
            let started = Instant::now();
            black_box(store.get(key).await?);
            latencies.push(elapsed_ns(started));
        }
        Ok::<_, Error>(latencies)
    })?;
    record("`Handle::get`, from tokio", awaited);
    let batches: Vec<Vec<u8>> = strided(keys).cloned().collect();
    let mut latencies = Vec::with_capacity(CALLS / BATCH_SIZE);
    for batch in batches.chunks_exact(BATCH_SIZE) {
        let started = Instant::now();
        black_box(batch.iter().fold(store.batch(), |it, key| it.get(&key[..])).run_blocking());
        latencies.push(elapsed_ns(started));
    }
    record("`Batch` of 16 reads", latencies);
    // Calls made on the core never wait for it to wake, so one idle mode is enough.
    if idle == Idle::Auto {
        let owned_keys: Vec<Vec<u8>> = keys.to_vec();
        let task = |local: gridkv::Local| async move {
            let (mut reads, mut writes) = (Vec::with_capacity(CALLS), Vec::with_capacity(CALLS));
            for (index, key) in strided(&owned_keys).enumerate() {
                let started = Instant::now();
                black_box(local.get(key).await?);
                reads.push(elapsed_ns(started));
                let started = Instant::now();
                local.set(key, VALUE).await?;
                writes.push(elapsed_ns(started));
                if index % YIELD_EVERY == 0 {
                    local.yield_now().await;
                }
            }
            Ok::<_, Error>((reads, writes))
        };
        let (reads, writes) = runtime.block_on(async { store.spawn_on("", task).await?.await? })?;
        record("`Local::get`, on the core", reads);
        record("`Local::set`, on the core", writes);
    }
    engine.shutdown()?;
    if idle == Idle::Auto { measure_local_core(keys, record) } else { Ok(()) }
}

/// Measures calls made by the thread that drives the core.
fn measure_local_core(keys: &[Vec<u8>], record: Record<'_>) -> Result<(), Failure> {
    let mut core = Engine::builder().storage("memory").cores(1).open_local()?;
    let local = core.local().clone();
    let set = |key: &[u8]| local.with(key, |shard| shard.set(key, &VALUE))?;
    keys.iter().try_for_each(|key| set(key))?;
    let get = |key: &[u8]| local.with(key, |shard| shard.get(key).map(|it| it.map(Vec::from)))?;
    record("`LocalCore`: get", timed(keys, get)?);
    record("`LocalCore`: set", timed(keys, set)?);
    record("`LocalCore::poll`, idle", timed(keys, |_| core.poll().map(drop))?);
    drop(local);
    core.shutdown()?;
    Ok(())
}

/// Measures stores that run in the caller's thread. They have no dedicated core and do not order
/// the calls of different threads.
fn measure_other_stores(keys: &[Vec<u8>], record: Record<'_>) -> Result<(), Failure> {
    let map = DashMap::new();
    keys.iter().for_each(|key| drop(map.insert(key.clone(), VALUE.to_vec())));
    let get = |key: &[u8]| drop(black_box(map.get(key).map(|value| value.clone())));
    record("dashmap: get", timed(keys, infallible(get))?);
    let set = |key: &[u8]| drop(map.insert(key.to_vec(), VALUE.to_vec()));
    record("dashmap: set", timed(keys, infallible(set))?);

    let cache = moka::sync::Cache::new(10 * KEY_COUNT as u64);
    keys.iter().for_each(|key| cache.insert(key.clone(), VALUE.to_vec()));
    let get = |key: &[u8]| drop(black_box(cache.get(key)));
    record("moka: get", timed(keys, infallible(get))?);
    let set = |key: &[u8]| cache.insert(key.to_vec(), VALUE.to_vec());
    record("moka: set", timed(keys, infallible(set))?);

    let table: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("items");
    let database = redb::Builder::new().create_with_backend(InMemoryBackend::new())?;
    let transaction = database.begin_write()?;
    {
        let mut items = transaction.open_table(table)?;
        for key in keys {
            items.insert(&key[..], &VALUE[..])?;
        }
    }
    transaction.commit()?;
    let items = database.begin_read()?.open_table(table)?;
    let get = |key: &[u8]| items.get(key).map(|value| value.map(|it| it.value().to_vec()));
    record("redb, in memory: get", timed(keys, get)?);

    let directory = tempfile::tempdir()?;
    let database = Database::builder(directory.path()).open()?;
    let items = database.keyspace("items", KeyspaceCreateOptions::default)?;
    for key in keys {
        items.insert(&key[..], VALUE)?;
    }
    record("fjall, not synced: get", timed(keys, |key| items.get(key))?);
    record("fjall, not synced: set", timed(keys, |key| items.insert(key, VALUE))?);
    Ok(())
}
