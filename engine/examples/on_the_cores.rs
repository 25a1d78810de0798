//! A service that runs on the engine's cores: each core has its own listener and serves its local
//! data without a cross-thread hop. The protocol is a toy: a client sends a name and a line feed,
//! and receives the number of times that name has been sent.
//!
//! ```text
//! cargo run --release -p gridkv --example on_the_cores
//! ```

#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::sync::mpsc::channel;
use std::time::Instant;

use futures_lite::{AsyncBufReadExt as _, AsyncWriteExt as _, FutureExt as _};
use gridkv::Engine;
use gridkv::cores::Local;
use smol::net::{TcpListener, TcpStream as Socket};

const REQUEST_COUNT: usize = 10_000;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (sender, addresses) = channel();
    let serve = move |local: Local| {
        let sender = sender.clone();
        async move {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
            sender.send(listener.local_addr()).expect("main is waiting for the address");
            loop {
                let stopping = async {
                    local.stopping().await;
                    None
                };
                let accepted = async { listener.accept().await.ok() };
                let Some((socket, _)) = accepted.or(stopping).await else { return };
                // The task ends when its client disconnects.
                local.spawn(serve_client(local.clone(), socket));
            }
        }
    };
    let engine = Engine::builder().cores(1).storage("memory").service(serve).open()?;

    let mut socket = TcpStream::connect(addresses.recv()??)?;
    socket.set_nodelay(true)?;
    let mut lines = BufReader::new(socket.try_clone()?).lines();
    let started_at = Instant::now();
    for _ in 0..REQUEST_COUNT {
        socket.write_all(b"ada\n")?;
        lines.next().ok_or("the service closed the connection")??;
    }
    let latency = started_at.elapsed() / u32::try_from(REQUEST_COUNT)?;
    drop((lines, socket));

    let count = engine.handle().blocking().get("ada")?;
    assert_eq!(count, Some(REQUEST_COUNT.to_string().into_bytes()));
    println!("{REQUEST_COUNT} sequential requests: {latency:?} each, over a socket");
    engine.shutdown()?;
    Ok(())
}

async fn serve_client(local: Local, socket: Socket) {
    let mut socket = futures_lite::io::BufReader::new(socket);
    let mut name = String::new();
    while matches!(socket.read_line(&mut name).await, Ok(1..)) {
        let Ok(count) = local.increment(name.trim_end(), 1).await else { return };
        let reply = format!("{count}\n");
        if socket.get_mut().write_all(reply.as_bytes()).await.is_err() {
            return;
        }
        name.clear();
    }
}
