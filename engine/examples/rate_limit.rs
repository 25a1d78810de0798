//! A rate limiter. The same function works on a single node and in a cluster.
//!
//! ```text
//! cargo run --release -p gridkv --example rate_limit
//! ```

#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::net::SocketAddr;
use std::time::Duration;

use gridkv::{Engine, Error, Expiry, Handle, Update};

/// A bucket holds up to ten tokens and gains one per interval.
const BURST: u32 = 10;
const INTERVAL: Duration = Duration::from_secs(60);

/// Takes a token if one is available. The only state of a bucket is the time at which it is full
/// again (the generic cell rate algorithm). That time is stored as the key's expiry, so inactive
/// users use no memory.
async fn try_acquire(store: &Handle, user: &str) -> Result<bool, Error> {
    let take = store.update_with(format!("bucket:{user}"), |bucket| {
        let full_at = bucket.expires_at.unwrap_or(bucket.now) + INTERVAL;
        if full_at > bucket.now + INTERVAL * BURST {
            return (Update::Keep, false);
        }
        (Update::Set(Vec::new(), Expiry::At(full_at)), true)
    });
    take.await
}

/// Sends 30 requests for one user to the nodes, round-robin.
async fn flood(nodes: Vec<Engine>) -> Result<(), Error> {
    let mut allowed_count = 0;
    for node in &nodes {
        node.handle().wait_ready().await?;
    }
    for node in nodes.iter().cycle().take(30) {
        allowed_count += u32::from(try_acquire(&node.handle(), "ada").await?);
    }
    assert_eq!(allowed_count, BURST);
    println!("nodes: {}; allowed: {allowed_count} of 30", nodes.len());
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    flood(vec![Engine::builder().storage("memory").open()?]).await?;

    let root = tempfile::tempdir()?;
    let address = |number: u8| SocketAddr::from(([127, 0, 85, number], 7_380));
    let node = |number: u8| {
        let builder =
            Engine::builder().storage("memory").data(root.path().join(number.to_string()));
        builder.cluster(address(number)).join((number > 1).then(|| address(1))).open()
    };
    Ok(flood(vec![node(1)?, node(2)?, node(3)?]).await?)
}
