//! A tokio and axum web service that keeps its sessions in an embedded store. Sessions expire
//! automatically, and each use renews the expiry.
//!
//! ```text
//! cargo run --release -p gridkv --example session_service -- serve
//! curl -i 127.0.0.1:7401/login/ada        # returns the session ID
//! curl 127.0.0.1:7401/whoami/SESSION
//! ```

#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::get;
use gridkv::{Condition, Engine, Expiry, Handle, SetOptions, SetOutcome};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const SESSION_TTL: Expiry = Expiry::After(Duration::from_secs(1_800));

type Response = Result<String, (StatusCode, String)>;

fn unavailable(error: gridkv::Error) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}

fn unauthorized() -> (StatusCode, String) {
    (StatusCode::UNAUTHORIZED, "log in".to_owned())
}

/// Creates a session and returns its ID.
async fn login(State(store): State<Handle>, Path(user): Path<String>) -> Response {
    let options = SetOptions::default().with_expiry(SESSION_TTL).with_condition(Condition::Absent);
    loop {
        let session = format!("{:032x}", fastrand::u128(..));
        let set = store.set_with(format!("session:{session}"), user.clone(), options.clone());
        if let SetOutcome::Written(_) = set.await.map_err(unavailable)? {
            return Ok(session);
        }
    }
}

/// Returns the user of a session, and renews its expiry.
async fn whoami(State(store): State<Handle>, Path(session): Path<String>) -> Response {
    let user = store.get_and_expire(format!("session:{session}"), SESSION_TTL).await;
    let user = user.map_err(unavailable)?.ok_or_else(unauthorized)?;
    Ok(String::from_utf8_lossy(&user).into_owned())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // One core for the store; the rest of the machine is for tokio.
    let engine = Engine::builder().cores(1).storage("memory").open()?;
    let service = Router::new()
        .route("/login/{user}", get(login))
        .route("/whoami/{session}", get(whoami))
        .with_state(engine.handle());
    let should_serve = std::env::args().nth(1).as_deref() == Some("serve");
    let listener =
        TcpListener::bind(if should_serve { "127.0.0.1:7401" } else { "127.0.0.1:0" }).await?;
    let address = listener.local_addr()?;
    let server = tokio::spawn(async { axum::serve(listener, service).await });
    if should_serve {
        println!("serving sessions on {address}; press Ctrl-C to stop");
        tokio::signal::ctrl_c().await?;
    } else {
        let session = http_get(address, "/login/ada").await?;
        assert_eq!(http_get(address, &format!("/whoami/{session}")).await?, "ada");
        assert_eq!(http_get(address, "/whoami/nobody").await?, "log in");
        println!("session {session} is ada's");
    }
    server.abort();
    engine.shutdown_async().await?;
    Ok(())
}

/// Sends a GET request and returns the response body.
async fn http_get(address: std::net::SocketAddr, path: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: example\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut text = String::new();
    stream.read_to_string(&mut text).await?;
    Ok(text.split_once("\r\n\r\n").map_or(String::new(), |(_, body)| body.to_owned()))
}
