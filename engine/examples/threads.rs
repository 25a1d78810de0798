//! OS threads share one store through cloned handles and blocking calls. Batches reduce the number
//! of cross-thread hops.
//!
//! ```text
//! cargo run --release -p gridkv --example threads
//! ```

#![expect(clippy::print_stdout, reason = "examples print their results")]

use gridkv::Engine;

const THREAD_COUNT: u64 = 4;
const ROUNDS: u64 = 1_000;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Leaves no files.
    let engine = Engine::builder().storage("memory").open()?;
    let handle = engine.handle();

    std::thread::scope(|scope| {
        let spawn = |thread| {
            let handle = handle.clone();
            scope.spawn(move || {
                (0..ROUNDS).try_for_each(|round| {
                    let batch = handle.batch();
                    batch.increment("rounds", 1);
                    batch.hash("latest").set(format!("{thread}"), round.to_string());
                    batch.run_blocking().check()
                })
            })
        };
        let threads: Vec<_> = (0..THREAD_COUNT).map(spawn).collect();
        threads.into_iter().try_for_each(|it| it.join().expect("a thread has panicked"))
    })?;

    assert_eq!(handle.blocking().increment("rounds", 0)?, i64::try_from(THREAD_COUNT * ROUNDS)?);
    println!("{THREAD_COUNT} threads ran {ROUNDS} rounds each, and no increment was lost");
    engine.shutdown()?;
    Ok(())
}
