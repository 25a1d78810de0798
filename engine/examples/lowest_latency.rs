//! Lowest latency: cores poll instead of sleeping, and closures run on the core that owns the keys,
//! so many operations cost one cross-thread hop.
//!
//! ```text
//! cargo run --release -p gridkv --example lowest_latency
//! ```

#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::time::Instant;

use gridkv::Engine;
use gridkv::config::Idle;

const KEY_COUNT: usize = 100_000;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // A polling core needs a dedicated CPU. In-memory storage never waits for a disk.
    let engine = Engine::builder().cores(1).idle(Idle::Poll).storage("memory").open()?;
    let store = engine.handle().blocking();

    // One call per key: each call is a round trip to the core.
    let started_at = Instant::now();
    for index in 0..1_000 {
        store.set(key(index), "value")?;
    }
    let one_by_one = started_at.elapsed() / 1_000;

    // One closure per shard, run on the core of that shard. Each closure writes only the keys that
    // its shard owns.
    let started_at = Instant::now();
    let written: usize = store
        .run_on_all(|shard| {
            let owned: Vec<String> =
                (0..KEY_COUNT).map(key).filter(|key| shard.owns(key.as_bytes())).collect();
            owned.iter().filter(|key| shard.set(key.as_bytes(), b"value").is_ok()).count()
        })
        .map(|counts| counts.into_iter().sum())?;
    let on_core = started_at.elapsed() / u32::try_from(written)?;

    // Batched reads prefetch their records into the CPU cache together.
    let found = store.run_on([key(0)], |shard| {
        let owned: Vec<String> =
            (0..KEY_COUNT).map(key).filter(|key| shard.owns(key.as_bytes())).take(16).collect();
        let keys: Vec<&[u8]> = owned.iter().map(String::as_bytes).collect();
        let mut found = 0;
        shard.get_many(&keys, |_, value| found += usize::from(value.is_some())).map(|()| found)
    })??;
    println!("one call per key: {one_by_one:?} each; on the core: {on_core:?} each; {found} found");
    engine.shutdown()?;
    Ok(())
}

fn key(index: usize) -> String {
    format!("key:{index:012}")
}
