//! A tokio service that keeps its counters in an embedded store. Any task on any thread can await
//! the store's futures.
//!
//! ```text
//! cargo run --release -p gridkv --example tokio_service
//! printf 'apple\npear\napple\n' | nc -q1 127.0.0.1 7400
//! ```

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "examples print their results")]

use gridkv::{Engine, Handle};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // One core for the store; the rest of the machine is for tokio. The counters survive a restart.
    let data = std::env::temp_dir().join("gridkv-tokio-service");
    let engine = Engine::builder().cores(1).data(data).open()?;
    let listener = TcpListener::bind("127.0.0.1:7400").await?;
    println!("counting lines received on {}; press Ctrl-C to stop", listener.local_addr()?);
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let (client, _) = accepted?;
                let store = engine.handle();
                tokio::spawn(async move {
                    if let Err(error) = serve(client, store).await {
                        eprintln!("client connection failed: {error}");
                    }
                });
            }
            _ = tokio::signal::ctrl_c() => break,
        }
    }
    engine.shutdown()?;
    Ok(())
}

/// Replies to each line with the number of times it has been seen.
async fn serve(client: TcpStream, store: Handle) -> Result<(), Box<dyn std::error::Error>> {
    let (read, mut write) = client.into_split();
    let mut lines = BufReader::new(read).lines();
    while let Some(line) = lines.next_line().await? {
        let count = store.increment(&line, 1).await?;
        write.write_all(format!("{line}: {count}\n").as_bytes()).await?;
    }
    Ok(())
}
