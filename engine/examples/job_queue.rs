//! A durable job queue with tokio workers that stop gracefully. A job that fails is retried later, and
//! set aside after its third delivery. If the process is killed, the next run finishes the jobs.
//!
//! ```text
//! cargo run --release -p gridkv --example job_queue
//! ```

#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::time::Duration;

use gridkv::{Engine, Error, Handle, Job};
use tokio::sync::watch;
use tokio::task::JoinSet;

const DELIVERIES_MAX: u64 = 3;

async fn send_mail(address: &str) -> Result<(), &'static str> {
    tokio::time::sleep(Duration::from_millis(5)).await;
    if address.contains('@') { Ok(()) } else { Err("invalid address") }
}

async fn process(job: Job) -> Result<(), Error> {
    let address: String = job.value()?;
    match send_mail(&address).await {
        Ok(()) => {
            println!("sent to {address}");
            job.ack().await?;
        }
        // Dropping the job schedules its next delivery.
        Err(reason) => println!("delivery {} to {address} has failed: {reason}", job.deliveries()),
    }
    Ok(())
}

async fn work(store: Handle, mut stop: watch::Receiver<()>) -> Result<(), Error> {
    let queue = store
        .queue("mail")
        .with_timeout(Duration::from_secs(5))
        .with_delivery_limit(DELIVERIES_MAX);
    loop {
        tokio::select! {
            // Cancelling a claim loses nothing.
            job = queue.claim() => process(job?).await?,
            _ = stop.changed() => return Ok(()),
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let data = std::env::temp_dir().join("gridkv-job-queue");
    let engine = Engine::builder().data(&data).open()?;
    let (store, (stop, stopped)) = (engine.handle(), watch::channel(()));
    let workers: JoinSet<_> = (0..4).map(|_| work(store.clone(), stopped.clone())).collect();

    let queue = store.queue("mail");
    queue.push("ada@example.com").await?;
    queue.push("nobody").await?;
    queue.push_after(Duration::from_millis(100), "later@example.com").await?;
    // Either the user and the job both exist, or neither does.
    store
        .transaction(async |tx| {
            tx.hash("user:bob").set("mail", "bob@example.com").await?;
            tx.queue("mail").push("bob@example.com").await
        })
        .await?;

    while queue.counts().await?.total > 0 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    stop.send(())?;
    workers.join_all().await.into_iter().collect::<Result<(), _>>()?;
    assert_eq!(queue.dead_letters().claim().await?.payload(), b"nobody");
    engine.shutdown_async().await?;
    Ok(std::fs::remove_dir_all(data)?)
}
