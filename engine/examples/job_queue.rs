//! A job queue: a worker thread waits for the elements of a list, and counts them in a sorted set.
//!
//! ```text
//! cargo run --release -p gridkv --example job_queue
//! ```

#![expect(clippy::print_stdout, reason = "examples print their results")]

use gridkv::{End, Engine, Error, Handle};

async fn work(store: &Handle) -> Result<(), Error> {
    let mut jobs = store.list("jobs").receiver(End::Front);
    loop {
        match &jobs.recv().await?[..] {
            b"stop" => return Ok(()),
            job => store.sorted_set("done").increment(job, 1.0).await?,
        };
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let engine = Engine::builder().cores(1).storage("memory").open()?;
    let (store, shared) = (engine.handle(), engine.handle());
    let worker = std::thread::spawn(move || shared.blocking().wait(work(&shared)));
    for job in ["resize", "email", "resize", "stop"] {
        store.blocking().wait(store.list("jobs").push(End::Back, job))?;
    }
    worker.join().map_err(|_| "the worker panicked")??;
    for (job, count) in store.blocking().wait(store.sorted_set("done").range(0..10))? {
        println!("{}: {count}", job.escape_ascii());
    }
    engine.shutdown()?;
    Ok(())
}
