//! A durable job queue with tokio workers that stop gracefully. A job that fails is retried later, and
//! set aside after its third delivery. If the process is killed, the next run finishes the jobs.
//!
//! ```text
//! cargo run --release -p gridkv --example job_queue
//! ```

#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::time::Duration;

use gridkv::{End, Engine, Error, Handle, Job};
use tokio::sync::watch;
use tokio::task::JoinSet;

const DELIVERIES_MAX: u64 = 3;

async fn send_mail(address: &str) -> Result<(), &'static str> {
    tokio::time::sleep(Duration::from_millis(5)).await;
    if address.contains('@') { Ok(()) } else { Err("invalid address") }
}

async fn process(store: &Handle, job: Job) -> Result<(), Error> {
    let address = String::from_utf8_lossy(job.payload()).into_owned();
    match send_mail(&address).await {
        Ok(()) => println!("sent to {address}"),
        Err(_) if job.deliveries() < DELIVERIES_MAX => {
            let backoff = Duration::from_millis(10 << job.deliveries());
            return job.retry_after(backoff).await.map(drop);
        }
        Err(reason) => {
            println!("giving up on {address}: {reason}");
            store.list("mail:failed").push(End::Back, address).await?;
        }
    }
    job.ack().await.map(drop)
}

async fn work(store: Handle, mut stop: watch::Receiver<()>) -> Result<(), Error> {
    let queue = store.queue("mail").with_timeout(Duration::from_secs(5));
    loop {
        tokio::select! {
            // Cancelling a claim loses nothing.
            job = queue.claim() => process(&store, job?).await?,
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
        .transaction("user:bob", |shard| {
            shard.hash("user:bob").set("mail", "bob@example.com")?;
            shard.queue("mail").push("bob@example.com")
        })
        .await?;

    while queue.counts().await?.total > 0 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    stop.send(())?;
    workers.join_all().await.into_iter().collect::<Result<(), _>>()?;
    assert_eq!(store.list("mail:failed").pop(End::Back).await?, Some("nobody".into()));
    engine.shutdown_async().await?;
    Ok(std::fs::remove_dir_all(data)?)
}
