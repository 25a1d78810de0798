//! `latency`: the duration of embedded calls during background work, on a quiet host and with a
//! busy loop for each CPU.
//!
//! Threads call back to back, so the results are service times, not response times at a given
//! rate. They include a clock read and any preemption of the caller. Throughput is measured in a
//! second pass without clock reads.

mod stores;

use std::hint::black_box;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use clap::ValueEnum;
use fastrand::Rng;
use gridkv::{Durability, Engine, Expiry};
use hdrhistogram::Histogram;
use tempfile::TempDir;

use self::stores::{Deadline, EXPIRING, Store};
use crate::options::{LatencyOptions, LatencyPhase as Phase, LatencyStore as Name};
use crate::{interrupt, report};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;
/// The nanoseconds of `get`, `set` and `increment`.
type Latencies = [Histogram<u64>; 3];

const COUNTER_COUNT: u64 = 1_000;
/// The number of expiring keys for each other key, and the time allowed to load one.
const EXPIRING_FACTOR: u64 = 5;
const LOAD_MICROS: u64 = 5;
const SNAPSHOT_COUNT: u32 = 4;
const HEADER: &str = "Latencies are p50 / p99 / p99.9 / maximum, in microseconds.\n\n\
    | phase | host | store | M calls/s | `get` | `set` | `increment` |\n|---|---|---|---:|---|---|---|\n";

fn key(prefix: u8, number: u64) -> [u8; 16] {
    // Hexadecimal digits as letters, so that no key has a hash tag.
    let letters = |word: u64| u128::from(word & 0x0f0f_0f0f_0f0f_0f0f | 0x4040_4040_4040_4040);
    (letters(number >> 4) << 72 | letters(number) << 8 | u128::from(prefix)).to_le_bytes()
}

fn or_all<T: ValueEnum>(chosen: &[T]) -> &[T] {
    if chosen.is_empty() { T::value_variants() } else { chosen }
}

/// Prints a Markdown table, row by row.
pub(crate) fn run(options: &LatencyOptions) -> Result<()> {
    report::print(HEADER)?;
    let cpu_count = std::thread::available_parallelism()?.get();
    for &phase in or_all(&options.phases) {
        for (host, loop_count) in [("quiet", 0), ("busy", cpu_count)] {
            for &name in or_all(&options.stores) {
                if interrupt::flag().load(Ordering::Relaxed) {
                    return Err("interrupted".into());
                }
                let Some(trial) = Trial::open(options, phase, name)? else { continue };
                let cells = trial.measure(loop_count)?;
                report::print(
                    &format!("| {phase:?} | {host} | {name:?} | {cells} |\n").to_lowercase(),
                )?;
            }
        }
    }
    Ok(())
}

/// A freshly loaded store.
struct Trial<'a> {
    options: &'a LatencyOptions,
    phase: Phase,
    store: Store,
    engine: Option<Engine>,
    _directory: TempDir,
}

impl<'a> Trial<'a> {
    /// Returns `None` if the store has no such phase.
    fn open(options: &'a LatencyOptions, phase: Phase, name: Name) -> Result<Option<Self>> {
        let directory =
            tempfile::tempdir_in(options.dir.clone().unwrap_or_else(std::env::temp_dir))?;
        let delay =
            Duration::from_micros(options.keys.saturating_mul((1 + EXPIRING_FACTOR) * LOAD_MICROS));
        let (deadline, expiry) =
            (Instant::now() + delay, Expiry::At((SystemTime::now() + delay).into()));
        let mut engine = None;
        let store = match (name, phase) {
            (Name::Enqueued, Phase::Reads) => return Ok(None),
            (Name::Durable, Phase::Expiry | Phase::Compaction) => return Ok(None),
            (Name::Durable, _) => {
                let opened = Engine::builder().data(directory.path()).open()?;
                Store::Gridkv(engine.insert(opened).handle().blocking())
            }
            (Name::Gridkv | Name::Enqueued, _) => {
                let builder = if matches!(phase, Phase::Compaction | Phase::Snapshot) {
                    let builder =
                        Engine::builder().storage("file").data(directory.path()).max_value(1 << 10);
                    builder
                        .durability(Durability::Interval(Duration::from_secs(1)))
                        .set("segment", "4MiB")?
                } else {
                    Engine::builder().storage("memory")
                };
                let store = engine.insert(builder.open()?).handle().blocking();
                if name == Name::Gridkv { Store::Gridkv(store) } else { Store::Enqueued(store) }
            }
            (Name::Moka, Phase::Expiry) => {
                Store::Moka(moka::sync::Cache::builder().expire_after(Deadline(deadline)).build())
            }
            (_, Phase::Expiry | Phase::Compaction | Phase::Snapshot) => return Ok(None),
            (Name::Dashmap, _) => Store::Dashmap(Default::default()),
            (Name::Moka, _) => Store::Moka(moka::sync::Cache::builder().build()),
            (Name::Papaya, _) => Store::Papaya(Default::default()),
        };
        store.load((0..options.keys).map(|it| key(b'k', it)), Expiry::Never)?;
        if phase == Phase::Compaction {
            let mut rng = Rng::with_seed(0);
            store.load(
                (0..options.keys * 3).map(|_| key(b'k', rng.u64(..options.keys))),
                Expiry::Never,
            )?;
        } else if phase == Phase::Expiry {
            store.load((0..options.keys * EXPIRING_FACTOR).map(|it| key(EXPIRING, it)), expiry)?;
            std::thread::sleep(deadline.saturating_duration_since(Instant::now()));
        }
        Ok(Some(Self { options, phase, store, engine, _directory: directory }))
    }

    /// Returns the cells of a row.
    fn measure(&self, loop_count: usize) -> Result<String> {
        let work_before = self.background_work()?;
        let (_, latencies) = self.pass::<true>(loop_count)?;
        let throughput = match self.phase {
            Phase::Reads | Phase::Mixed => {
                format!("{:.2}", self.pass::<false>(loop_count)?.0 / 1e6)
            }
            _ if work_before.is_some() && work_before == self.background_work()? => {
                "no background work".into()
            }
            _ => String::new(),
        };
        let cells = latencies.map(|it| {
            let micros =
                [0.5, 0.99, 0.999, 1.0].map(|quantile| it.value_at_quantile(quantile) as f64 / 1e3);
            let texts = micros.map(|micros| format!("{micros:.*}", usize::from(micros < 10.0)));
            if it.is_empty() { String::new() } else { texts.join(" / ") }
        });
        Ok(format!("{throughput} | {}", cells.join(" | ")))
    }

    /// Returns a counter of the work that the engine schedules by itself in this phase.
    fn background_work(&self) -> Result<Option<u64>> {
        Ok(match (self.engine.as_ref().map(|it| it.handle().blocking()), self.phase) {
            (Some(store), Phase::Expiry) => Some(store.stats()?.expired_count),
            (Some(store), Phase::Compaction) => store.log_stats()?.map(|it| it.compacted_bytes),
            _ => None,
        })
    }

    /// Returns the calls per second, and their latencies if they are timed.
    fn pass<const IS_TIMED: bool>(&self, loop_count: usize) -> Result<(f64, Latencies)> {
        let (stop, started) = (&AtomicBool::new(false), Instant::now());
        std::thread::scope(|scope| {
            for _ in 0..loop_count {
                scope.spawn(|| while !black_box(stop.load(Ordering::Relaxed)) {});
            }
            let spawn = |seed| scope.spawn(move || self.call::<IS_TIMED>(seed, stop));
            let callers: Vec<_> = (0..self.options.threads).map(spawn).collect();
            let engine = self.engine.as_ref().filter(|_| self.phase == Phase::Snapshot);
            let snapshots = (0..SNAPSHOT_COUNT).try_for_each(|number| {
                let taken =
                    engine.map(|it| it.handle().blocking().snapshot(Some(&format!("s{number}"))));
                std::thread::sleep(self.options.duration / SNAPSHOT_COUNT);
                taken.transpose().map(drop)
            });
            stop.store(true, Ordering::Relaxed);
            snapshots?;
            let (seconds, mut total, mut all) =
                (started.elapsed().as_secs_f64(), 0, new_latencies());
            for caller in callers {
                let (count, latencies) = caller.join().map_err(|_| "a caller panicked")??;
                total += count;
                all.iter_mut().zip(latencies).for_each(|(sum, it)| *sum += it);
            }
            Ok((total as f64 / seconds, all))
        })
    }

    fn call<const IS_TIMED: bool>(&self, seed: u64, stop: &AtomicBool) -> Result<(u64, Latencies)> {
        let store = match (&self.store, &self.engine) {
            // With its own handle, a thread does not wait for the enqueued writes of the others.
            (Store::Gridkv(_), Some(engine)) => Store::Gridkv(engine.handle().blocking()),
            (Store::Enqueued(_), Some(engine)) => Store::Enqueued(engine.handle().blocking()),
            (store, _) => store.clone(),
        };
        let mut rng = Rng::with_seed(seed);
        let (mut count, mut latencies) = (0, new_latencies());
        while !stop.load(Ordering::Relaxed) {
            let (call, key) = match (rng.u8(..100), self.phase) {
                (5.., _) | (_, Phase::Reads) => (0, key(b'k', rng.u64(..self.options.keys))),
                (0, _) => (2, key(b'c', rng.u64(..COUNTER_COUNT))),
                (_, Phase::Growth) => (1, key(b'n', rng.u64(..))),
                _ => (1, key(b'k', rng.u64(..self.options.keys))),
            };
            let started = IS_TIMED.then(Instant::now);
            match call {
                0 => _ = black_box(store.get(&key)?).ok_or("a key is missing")?,
                1 => store.set(&key)?,
                _ => store.increment(&key)?,
            }
            if let Some(started) = started {
                latencies[call].record(started.elapsed().as_nanos().try_into()?)?;
            }
            count += 1;
        }
        Ok((count, latencies))
    }
}

fn new_latencies() -> Latencies {
    [(); 3].map(|()| Histogram::new(2).expect("two significant digits are supported"))
}
