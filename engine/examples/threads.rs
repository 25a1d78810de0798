//! OS threads share one store through cloned handles and blocking calls. Batches reduce the number
//! of cross-thread hops.
//!
//! ```text
//! cargo run --release -p gridkv --example threads
//! ```

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "examples print their results")]

use gridkv::{BatchResult, Engine};

const THREAD_COUNT: u64 = 4;
const ROUNDS: u64 = 1_000;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Leaves no files.
    let engine = Engine::builder().storage("memory").open()?;
    let handle = engine.handle();

    std::thread::scope(|scope| {
        for thread in 0..THREAD_COUNT {
            let handle = handle.clone();
            scope.spawn(move || {
                for round in 0..ROUNDS {
                    let results = handle
                        .batch()
                        .increment("rounds", 1)
                        .set(format!("latest:{thread}"), round.to_string())
                        .get(format!("latest:{}", (thread + 1) % THREAD_COUNT))
                        .run_blocking();
                    for error in results.into_iter().filter_map(Result::err) {
                        eprintln!("thread {thread}: {error}");
                    }
                }
            });
        }
    });

    let results = handle.batch().increment("rounds", 0).run_blocking();
    assert_eq!(results[0], Ok(BatchResult::Sum(i64::try_from(THREAD_COUNT * ROUNDS)?)));
    println!("{THREAD_COUNT} threads ran {ROUNDS} rounds each, and no increment was lost");
    engine.shutdown()?;
    Ok(())
}
