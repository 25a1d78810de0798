//! A leaderboard in a sorted set: the top players, and the neighbours of one of them.
//!
//! ```text
//! cargo run --release -p gridkv --example leaderboard
//! ```

#![expect(clippy::print_stdout, reason = "examples print their results")]

use gridkv::collections::Scored;
use gridkv::{Engine, Error, Handle};

const BOARD: &str = "scores";

/// Returns the rank of the player above `player`, and the entries from there. The transaction keeps
/// the scores from changing between its two reads.
async fn neighbours(store: &Handle, player: &str) -> Result<(u64, Vec<Scored>), Error> {
    store
        .transaction(async |tx| {
            let board = tx.sorted_set(BOARD);
            let Some((rank, _)) = board.rank_and_score_rev(player).await? else {
                return Ok((0, vec![]));
            };
            let first = rank.saturating_sub(1);
            Ok((first, board.range_rev(first..=rank + 1).await?))
        })
        .await
}

fn print(first_rank: u64, entries: &[Scored]) {
    for (place, (player, score)) in (first_rank + 1..).zip(entries) {
        println!("{place:>4}. {:<12}{score:>6}", String::from_utf8_lossy(player));
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let engine = Engine::builder().storage("memory").open()?;
    let store = engine.handle();
    let board = store.sorted_set(BOARD);
    board.insert_all((1..=1_000).map(|it| (format!("player{it}"), f64::from(it)))).await?;

    // The game does not wait for these writes. Later calls on the same handle see them.
    for points in [400.0, 300.5, 200.0] {
        store.enqueued().sorted_set(BOARD).increment("ada", points).await?.detach();
    }
    board.remove_range_rev(500..).await?;

    print(0, &board.range_rev(..3).await?);
    let (first_rank, entries) = neighbours(&store, "ada").await?;
    print(first_rank, &entries);
    assert_eq!((first_rank, &entries[1]), (99, &("ada".into(), 900.5)));
    Ok(engine.shutdown_async().await?)
}
