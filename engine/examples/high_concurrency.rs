//! High concurrency: 10,000 tokio tasks use one store concurrently.
//!
//! ```text
//! cargo run --release -p gridkv --example high_concurrency
//! ```

#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::time::Instant;

use gridkv::{Engine, Error};

const TASK_COUNT: i64 = 10_000;
const ROUNDS: i64 = 10;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let engine = Engine::builder().storage("memory").open()?;
    let started_at = Instant::now();
    let mut tasks = tokio::task::JoinSet::new();
    for task in 0..TASK_COUNT {
        let store = engine.handle();
        tasks.spawn(async move {
            for round in 0..ROUNDS {
                let session = format!("session:{task}");
                store.set(&session, round.to_string()).await?;
                assert_eq!(store.get(&session).await?, Some(round.to_string().into_bytes()));
                store.increment("requests", 1).await?;
            }
            Ok::<_, Error>(())
        });
    }
    while let Some(result) = tasks.join_next().await {
        result??;
    }
    let elapsed = started_at.elapsed();
    assert_eq!(engine.handle().increment("requests", 0).await?, TASK_COUNT * ROUNDS);
    println!(
        "{TASK_COUNT} tasks each ran {ROUNDS} rounds of set, get and increment in {elapsed:?}"
    );
    engine.shutdown_async().await?;
    Ok(())
}
