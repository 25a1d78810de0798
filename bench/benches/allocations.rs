//! Measures allocations and allocated bytes per operation for each storage backend. The counters
//! are process-wide, so they include a backend's background threads and the growth of its caches.
//!
//! ```text
//! cargo bench -p gridkv-benches --bench allocations -- [DIR]    # a directory on a disk
//! ```
//!
//! The workload runs on the engine's single core, with 100,000 keys of 16 B and values of 100 B.
//! Writes become durable within 100 ms.

#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]

use std::alloc::System;

use gridkv::cores::Shard;
use gridkv::{Blocking, Engine, Error};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// `cargo test` only checks that the benchmark runs.
const KEY_COUNT: usize = if cfg!(debug_assertions) { 2_000 } else { 100_000 };
/// Operations per `run_on` call.
const BATCH_SIZE: usize = 500;

type Failure = Box<dyn std::error::Error>;

fn main() -> Result<(), Failure> {
    let parent = std::env::args().skip(1).find(|argument| !argument.starts_with('-'));
    let directory = tempfile::tempdir_in(parent.as_deref().unwrap_or(env!("CARGO_TARGET_TMPDIR")))?;
    println!(
        "| backend | set, new key | set, again | get | get, no such key | enqueued `set` from a thread |"
    );
    println!("| --- | ---: | ---: | ---: | ---: | ---: |");
    for backend in ["memory", "cache", "file", "lsm"] {
        let data = directory.path().join(backend);
        let engine = Engine::builder()
            .cores(1)
            .storage(backend)
            .data(&data)
            .set("max_memory", "1GiB")?
            .set(
                "durability",
                if matches!(backend, "file" | "lsm") { "interval:100ms" } else { "none" },
            )?
            .open()?;
        let store = engine.handle().blocking();
        let set = |shard: &mut Shard, key: &[u8]| shard.set(key, [7; 100]);
        let get = |shard: &mut Shard, key: &[u8]| shard.get(key).map(drop);
        let cells = [
            measure(&store, *b"key:", set)?,
            measure(&store, *b"key:", set)?,
            measure(&store, *b"key:", get)?,
            measure(&store, *b"non:", get)?,
            measure_enqueued(&store)?,
        ];
        println!("| `{backend}` | {} |", cells.join(" | "));
        engine.shutdown()?;
        if data.exists() {
            std::fs::remove_dir_all(&data)?;
        }
    }
    Ok(())
}

/// Runs `operation` on each key and formats the mean allocation count and bytes per operation.
fn measure(
    store: &Blocking,
    prefix: [u8; 4],
    operation: fn(&mut Shard, &[u8]) -> Result<(), Error>,
) -> Result<String, Failure> {
    let region = Region::new(ALLOCATOR);
    let mut done = 0;
    while done < KEY_COUNT {
        let end = (done + BATCH_SIZE).min(KEY_COUNT);
        // The engine has one core with one shard, which owns every key.
        done = store.run_on([""], move |shard| {
            for number in done..end {
                match operation(shard, &make_key(prefix, number)) {
                    Ok(()) => {}
                    // Backpressure: return so that the store can flush, then resume at this key.
                    Err(Error::Busy) => return Ok(number),
                    Err(error) => return Err(error),
                }
            }
            Ok(end)
        })??;
    }
    Ok(format_change(&region))
}

/// Overwrites each key from the calling thread. The result includes the allocations of the core.
fn measure_enqueued(store: &Blocking) -> Result<String, Failure> {
    let region = Region::new(ALLOCATOR);
    for number in 0..KEY_COUNT {
        store.enqueued().set(make_key(*b"key:", number), [7; 100])?.detach();
    }
    store.sync()?;
    Ok(format_change(&region))
}

fn format_change(region: &Region<'_, System>) -> String {
    let change = region.change();
    let count = (change.allocations + change.reallocations) as f64 / KEY_COUNT as f64;
    let bytes = change.bytes_allocated as f64 / KEY_COUNT as f64;
    format!("{count:.2}, {bytes:.0} B")
}

/// Builds a key without allocating.
fn make_key(prefix: [u8; 4], mut number: usize) -> [u8; 16] {
    let mut key = [b'0'; 16];
    key[..4].copy_from_slice(&prefix);
    for digit in key[4..].iter_mut().rev() {
        *digit += u8::try_from(number % 10).expect("a decimal digit fits in a u8");
        number /= 10;
    }
    key
}
