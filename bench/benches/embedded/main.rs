//! Measures the embedded API, each result next to its point of comparison.
//!
//! ```text
//! cargo bench -p gridkv-benches --bench embedded -- DIR [reads|calls|hits|idle|queue|transfers|range|acks]...
//! ```
//!
//! `DIR` must be on a disk. CPU times are those of the whole process, so they include the core.

#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]

mod transactions;

use std::hint::black_box;
use std::path::Path;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use gridkv::Engine;
use gridkv::config::Eviction;
use redb::{ReadableTable, TableDefinition};
use tokio::task::JoinSet;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const VALUE: [u8; 64] = [7; 64];
const DURATION: Duration = Duration::from_secs(2);
const WORKER_COUNT: usize = 16;

fn cpu_nanos() -> f64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    time.tv_sec as f64 * 1e9 + time.tv_nsec as f64
}

/// Returns the CPU time of one of `count` calls, in nanoseconds.
fn cpu_per_call(count: usize, call: impl FnMut(usize) -> Result) -> Result<f64> {
    let before = cpu_nanos();
    (0..count).try_for_each(call)?;
    Ok((cpu_nanos() - before) / count as f64)
}

fn keys(count: usize) -> Vec<Vec<u8>> {
    (0..count).map(|number| format!("key:{number:012}").into()).collect()
}

/// Returns `len` draws from `count` numbers with a Zipf distribution of exponent 0.99.
fn zipfian(count: usize, len: usize) -> Vec<usize> {
    let (mut sum, mut rng) = (0.0, fastrand::Rng::with_seed(7));
    let add = |rank: usize| {
        sum += (rank as f64).powf(-0.99);
        sum
    };
    let sums: Vec<f64> = (1..=count).map(add).collect();
    let draw = |sample: f64| sums.partition_point(|it| *it < sample).min(count - 1);
    (0..len).map(|_| draw(rng.f64() * sum)).collect()
}

/// Reads while another thread writes `rate` times per second. `read` returns true if it had to wait.
/// Returns the percentage of those, and the 99.9th percentile of all reads in microseconds.
fn read_during_writes(
    draws: &[usize],
    rate: u32,
    read: impl Fn(usize) -> Result<bool>,
    write: impl Fn(usize) -> Result + Sync,
) -> Result<(f64, f64)> {
    let (is_done, started_at) = (AtomicBool::new(false), Instant::now());
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let draws = draws.iter().rev().cycle().take_while(|_| !is_done.load(Ordering::Relaxed));
            draws.zip(0..).try_for_each(|(key, number)| {
                std::thread::sleep(
                    (Duration::from_secs(number) / rate).saturating_sub(started_at.elapsed()),
                );
                write(*key)
            })
        });
        let (mut times, mut wait_count) = (Vec::with_capacity(1 << 24), 0);
        let result =
            draws.iter().cycle().take_while(|_| started_at.elapsed() < DURATION).try_for_each(
                |key| {
                    let at = Instant::now();
                    wait_count += u32::from(read(*key)?);
                    times.push(at.elapsed().as_nanos() as u32);
                    Ok(())
                },
            );
        is_done.store(true, Ordering::Relaxed);
        writer.join().map_err(|_| "the writer has panicked")?.and(result)?;
        times.sort_unstable();
        Ok((
            100.0 * f64::from(wait_count) / times.len() as f64,
            f64::from(times[times.len() * 999 / 1_000]) / 1e3,
        ))
    })
}

fn reads(directory: &Path) -> Result {
    for (key_count, rate) in [(10_000, 5_000), (1, 1_000), (10_000, 100_000)] {
        let (keys, draws, data) =
            (keys(key_count), zipfian(key_count, 1 << 20), tempfile::tempdir_in(directory)?);
        let engine = Engine::builder().data(data.path()).open()?;
        let (reader, writer) = (engine.handle(), engine.handle().blocking());
        let write = |key: usize| Ok(writer.enqueued().set(&keys[key], VALUE).map(drop)?);
        (0..key_count).try_for_each(write)?;
        writer.sync()?;
        let read = |key: usize| {
            let mut read = pin!(reader.get(&keys[key]));
            let is_ready =
                black_box(read.as_mut().poll(&mut Context::from_waker(Waker::noop()))).is_ready();
            Ok(!is_ready && writer.wait(read)?.is_some())
        };
        let (percent, tail) = read_during_writes(&draws, rate, read, write)?;
        let map: dashmap::DashMap<_, _> =
            keys.iter().map(|key| (key.clone(), VALUE.to_vec())).collect();
        let read = |key: usize| Ok(black_box(map.get(&keys[key]).map(|it| it.clone())).is_none());
        let write = |key: usize| {
            map.insert(keys[key].clone(), VALUE.to_vec());
            Ok(())
        };
        let (_, other) = read_during_writes(&draws, rate, read, write)?;
        println!(
            "{key_count} keys, {rate} writes/s: {percent:.4} % of reads wait; p99.9 {tail:.2} us, dashmap {other:.2} us"
        );
    }
    Ok(())
}

fn calls(directory: &Path) -> Result {
    for storage in ["memory", "file"] {
        let (keys, data) = (keys(100_000), tempfile::tempdir_in(directory)?);
        let engine = Engine::builder().storage(storage).data(data.path()).open()?;
        let store = engine.handle().blocking();
        let enqueue = |it: usize| {
            Ok(store.enqueued().set(&keys[it * 7_919 % keys.len()], VALUE).map(drop)?)
        };
        cpu_per_call(keys.len(), enqueue)?;
        let enqueue = cpu_per_call(1_000_000, enqueue)?;
        store.sync()?;
        let set = cpu_per_call(1_000, |it| Ok(store.set(&keys[it], VALUE)?))?;
        let hashes = Vec::from_iter((0..1_000).map(|it| store.hash(format!("hash:{it}"))));
        let sorted = Vec::from_iter((0..1_000).map(|it| store.sorted_set(format!("sorted:{it}"))));
        for (hash, sorted) in hashes.iter().zip(&sorted) {
            hash.set_all(keys[..10].iter().map(|key| (key, VALUE)))?;
            sorted.insert_all(keys[..10].iter().map(|key| (key, 1.0)))?;
        }
        let time = |read: &dyn Fn(usize, &[u8]) -> Result<bool>| {
            cpu_per_call(2_000_000, |it| {
                if read(it % 1_000, &keys[it % 10])? { Ok(()) } else { Err("missing".into()) }
            })
        };
        let get = time(&|it, _| Ok(black_box(store.get(&keys[it])?).is_some()))?;
        let field = time(&|it, name| Ok(black_box(hashes[it].get(name)?).is_some()))?;
        let score = time(&|it, name| Ok(sorted[it].score(name)?.is_some()))?;
        println!(
            "{storage}, ns of CPU: enqueued set {enqueue:.0}, set {set:.0}, get {get:.0}, hash.get {field:.0}, score {score:.0}"
        );
    }
    Ok(())
}

/// Sets a key after each miss. moka is limited to the number of keys that fit into the engine.
fn hits(_: &Path) -> Result {
    let (keys, draws, value) = (keys(200_000), zipfian(200_000, 1_000_000), [7; 400]);
    let percent = |request: &dyn Fn(&Vec<u8>) -> Result<bool>| -> Result<f64> {
        let hits = draws.iter().map(|it| request(&keys[*it])).collect::<Result<Vec<_>>>()?;
        Ok(200.0 * hits[hits.len() / 2..].iter().filter(|it| **it).count() as f64
            / hits.len() as f64)
    };
    let engine = Engine::builder().storage("memory").max_memory(8 << 20, Eviction::Lfu).open()?;
    let store = engine.handle().blocking();
    let own = percent(&|key| Ok(store.exists(key)? || store.set(key, value).map(|()| false)?))?;
    let moka = moka::sync::Cache::new(store.stats()?.key_count);
    let other = percent(&|key| {
        Ok(moka.get(key).or_else(|| (moka.insert(key.clone(), ()), None).1).is_some())
    })?;
    println!("hit rate of Lfu: {own:.2} %, moka {other:.2} %");
    Ok(())
}

/// Pushes each job once the previous one has been acknowledged.
async fn idle(_: &Path) -> Result {
    const JOB_COUNT: u32 = 5_000;
    for worker_count in [1, 1_024, 1, 1_024] {
        let engine = Engine::builder().storage("memory").open()?;
        let (queue, (done, mut finished)) =
            (engine.handle().queue("jobs"), tokio::sync::mpsc::unbounded_channel());
        let work = |(queue, done): (gridkv::Queue, tokio::sync::mpsc::UnboundedSender<_>)| async move {
            while let Ok(job) = queue.claim().await {
                let _ = done.send(job.ack().await);
            }
        };
        let _workers: JoinSet<_> =
            vec![(queue.clone(), done); worker_count].into_iter().map(work).collect();
        tokio::task::yield_now().await;
        let before = cpu_nanos();
        for _ in 0..JOB_COUNT {
            queue.push(VALUE).await?;
            finished.recv().await.ok_or("the workers have stopped")??;
        }
        println!(
            "{worker_count} workers: {:.1} us of CPU per job",
            (cpu_nanos() - before) / f64::from(JOB_COUNT) / 1e3
        );
    }
    Ok(())
}

/// Each worker pushes a job, claims one and acknowledges it, all three durably.
async fn queue(directory: &Path) -> Result {
    let data = tempfile::tempdir_in(directory)?;
    let engine = Engine::builder().data(data.path().join("gridkv")).open()?;
    let started_at = Instant::now();
    let work = |queue: gridkv::Queue| async move {
        let mut count = 0;
        while started_at.elapsed() < DURATION {
            queue.push(VALUE).await?;
            count += u32::from(queue.claim().await?.ack().await?);
        }
        Result::Ok(count)
    };
    let workers: JoinSet<_> =
        vec![engine.handle().queue("jobs"); WORKER_COUNT].into_iter().map(work).collect();
    let count = workers.join_all().await.into_iter().sum::<Result<u32>>()?;
    let own = f64::from(count) / started_at.elapsed().as_secs_f64();

    let database = redb::Database::create(data.path().join("redb"))?;
    let started_at = Instant::now();
    let count = std::thread::scope(|scope| {
        let workers = Vec::from_iter(
            (0..WORKER_COUNT).map(|_| scope.spawn(|| redb_worker(&database, started_at))),
        );
        workers
            .into_iter()
            .map(|it| it.join().map_err(|_| "a worker has panicked")?)
            .sum::<Result<u32>>()
    })?;
    println!(
        "jobs per second: {own:.0}, redb {:.0}",
        f64::from(count) / started_at.elapsed().as_secs_f64()
    );
    Ok(())
}

fn redb_worker(database: &redb::Database, started_at: Instant) -> Result<u32> {
    const READY: TableDefinition<'_, u128, &[u8]> = TableDefinition::new("ready");
    const CLAIMED: TableDefinition<'_, u128, &[u8]> = TableDefinition::new("claimed");
    let mut count = 0;
    while started_at.elapsed() < DURATION {
        let push = database.begin_write()?;
        push.open_table(READY)?.insert(started_at.elapsed().as_nanos(), &VALUE[..])?;
        push.commit()?;
        let claim = database.begin_write()?;
        let first =
            claim.open_table(READY)?.first()?.map(|(id, job)| (id.value(), job.value().to_vec()));
        let (id, job) = first.ok_or("a job is missing")?;
        claim.open_table(READY)?.remove(id)?;
        claim.open_table(CLAIMED)?.insert(id, &job[..])?;
        claim.commit()?;
        let ack = database.begin_write()?;
        ack.open_table(CLAIMED)?.remove(id)?;
        ack.commit()?;
        count += 1;
    }
    Ok(count)
}

fn main() -> Result {
    let args = Vec::from_iter(std::env::args().skip(1).filter(|it| !it.starts_with('-')));
    let Some((directory, names)) = args.split_first() else {
        println!("embedded: skipped because no directory was given");
        return Ok(());
    };
    let (directory, runtime) =
        (Path::new(directory), tokio::runtime::Builder::new_current_thread().build()?);
    let all =
        ["reads", "calls", "hits", "idle", "queue", "transfers", "range", "acks"].map(String::from);
    for name in if names.is_empty() { &all } else { names } {
        match &name[..] {
            "reads" => reads(directory),
            "calls" => calls(directory),
            "hits" => hits(directory),
            "idle" => runtime.block_on(idle(directory)),
            "queue" => runtime.block_on(queue(directory)),
            "transfers" => runtime.block_on(transactions::transfers(directory)),
            "range" => transactions::range(directory),
            "acks" => runtime.block_on(transactions::acks(directory)),
            other => Err(format!("unknown measurement: {other}").into()),
        }?;
    }
    Ok(())
}
