//! A tokio and axum web service that keeps its sessions in an embedded store. A session and its
//! entry in the index of its user change in one transaction, so a user can log out everywhere.
//!
//! ```text
//! cargo run --release -p gridkv --example session_service -- serve
//! curl -i 127.0.0.1:7401/login/ada        # returns the session ID
//! curl 127.0.0.1:7401/whoami/SESSION
//! curl 127.0.0.1:7401/logout/ada
//! ```

#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::time::{Duration, SystemTime};

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::get;
use gridkv::value::WallTime;
use gridkv::{Engine, Error, Expiry, Handle, SetOptions, Table, Transaction};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// The user of each session.
const SESSIONS: Table<String, String> = Table::new("session");
const SESSION_TTL: Duration = Duration::from_secs(1_800);

type Response = Result<String, (StatusCode, String)>;

fn unavailable(error: Error) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}

fn unauthorized() -> (StatusCode, String) {
    (StatusCode::UNAUTHORIZED, "log in".to_owned())
}

/// Stores a session until it has been unused for [`SESSION_TTL`]. The index of its user is ordered by
/// expiry, and outlives all its sessions.
async fn save(tx: &Transaction, session: &str, user: &str) -> Result<(), Error> {
    let (now, name) = (WallTime::from(SystemTime::now()), format!("sessions:{user}"));
    let (expires_at, index) = (now + SESSION_TTL, tx.sorted_set(&name));
    let options = SetOptions::default().with_expiry(Expiry::At(expires_at));
    SESSIONS.set_with(tx, session, user, options).await?;
    index.remove_by_score(..=now.as_millis() as f64).await?;
    index.insert(session, expires_at.as_millis() as f64).await?;
    tx.expire(&name, Expiry::At(expires_at)).await.map(drop)
}

/// Creates a session and returns its ID.
async fn login(State(store): State<Handle>, Path(user): Path<String>) -> Response {
    // A real service needs a cryptographic generator here.
    let session = format!("{:032x}", fastrand::u128(..));
    store.transaction(async |tx| save(&tx, &session, &user).await).await.map_err(unavailable)?;
    Ok(session)
}

/// Returns the user of a session, and renews it.
async fn whoami(State(store): State<Handle>, Path(session): Path<String>) -> Response {
    let user = store.transaction(async |tx| {
        let Some(user) = SESSIONS.get(&tx, &session).await? else { return Ok(None) };
        save(&tx, &session, &user).await.map(|()| Some(user))
    });
    user.await.map_err(unavailable)?.ok_or_else(unauthorized)
}

/// Ends all sessions of a user, and returns their number.
async fn logout(State(store): State<Handle>, Path(user): Path<String>) -> Response {
    let index = format!("sessions:{user}");
    let count = store.transaction(async |tx| {
        let mut count = 0;
        for (session, _) in tx.sorted_set(&index).range(..).await? {
            count += u64::from(SESSIONS.delete(&tx, &*String::from_utf8_lossy(&session)).await?);
        }
        tx.delete(&index).await.map(|_| count)
    });
    Ok(count.await.map_err(unavailable)?.to_string())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // One core for the store; the rest of the machine is for tokio.
    let engine = Engine::builder().cores(1).storage("memory").open()?;
    let service = Router::new()
        .route("/login/{user}", get(login))
        .route("/whoami/{session}", get(whoami))
        .route("/logout/{user}", get(logout))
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
        http_get(address, "/login/ada").await?;
        assert_eq!(http_get(address, "/logout/ada").await?, "2");
        assert_eq!(http_get(address, &format!("/whoami/{session}")).await?, "log in");
        println!("both sessions of ada have ended");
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
