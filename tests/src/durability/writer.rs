//! A client that sends pipelined writes until it is disconnected, and records the replies.

use std::io::Write;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use fastrand::Rng;
use gridkv_core::resp::Value;

use super::ledger::Ledger;
use super::mark::Mark;
use super::write_op::{draw, key_name};
use crate::client::{Client, encode};

/// Maximum number of requests in a pipeline.
const PIPELINE_LEN_MAX: usize = 32;

/// State shared by all writers of a round.
#[derive(Debug)]
pub struct Load {
    /// The node's address.
    pub address: SocketAddr,
    /// Number of clients.
    pub client_count: u16,
    /// Start of the run.
    pub started_at: Instant,
    /// Set before the node is stopped. From then on, a disconnection is not a failure.
    pub is_stopping: AtomicBool,
}

/// A write of another client that this client observed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seen {
    /// The key.
    pub key: usize,
    /// The write that the key held.
    pub mark: Mark,
}

/// The results of a writer.
#[derive(Debug, Default)]
pub struct Written {
    /// Number of acknowledged writes.
    pub acknowledged_count: usize,
    /// Observed writes of other clients.
    pub seen: Vec<Seen>,
}

/// An outstanding request.
enum Outstanding {
    Write,
    /// A read of another client's key.
    Read {
        client: u16,
        key: usize,
    },
}

/// Writes until the node stops.
///
/// # Errors
///
/// Returns an error if a reply is wrong or the node stops unexpectedly.
pub fn write_until_cut(load: &Load, ledger: &mut Ledger, mut rng: Rng) -> Result<Written, String> {
    let mut written = Written::default();
    let mut connection = match Client::try_connect(load.address) {
        Ok(connection) => connection,
        Err(_) if load.is_stopping.load(Ordering::Acquire) => return Ok(written),
        Err(error) => return Err(format!("cannot connect to {}: {error}", load.address)),
    };
    loop {
        let (requests, outstanding) = pipeline(load, ledger, &mut rng);
        if connection.stream().write_all(&requests).is_err() {
            return on_disconnect(load, written, "stopped reading");
        }
        for outstanding in outstanding {
            let Ok(bytes) = connection.try_reply_bytes() else {
                return on_disconnect(load, written, "stopped replying");
            };
            let reply = crate::client::value(&bytes);
            if let Value::Error(text) = &reply {
                // The outcome of this write and of all later ones is unknown.
                let symptom = format!("replied with an error: {}", text.escape_ascii());
                return on_disconnect(load, written, &symptom);
            }
            match outstanding {
                Outstanding::Write => {
                    ledger.answer(&reply, load.started_at.elapsed())?;
                    written.acknowledged_count += 1;
                }
                Outstanding::Read { client, key } => {
                    written.seen.extend(check_read(client, key, &reply)?);
                }
            }
        }
    }
}

fn pipeline(load: &Load, ledger: &mut Ledger, rng: &mut Rng) -> (Vec<u8>, Vec<Outstanding>) {
    let mut requests = Vec::new();
    let mut outstanding = Vec::new();
    for _ in 0..rng.usize(1..=PIPELINE_LEN_MAX) {
        let client = rng.u16(..load.client_count);
        if client != ledger.client() && rng.u8(..10) == 0 {
            let key = rng.usize(..ledger.keys().text_count);
            requests.extend(encode(&[b"GET", key_name(client, key).as_slice()]));
            outstanding.push(Outstanding::Read { client, key });
        } else {
            let (key, write_op) = draw(rng, ledger.keys());
            requests.extend(ledger.send(key, write_op, load.started_at.elapsed()));
            outstanding.push(Outstanding::Write);
        }
    }
    (requests, outstanding)
}

/// Checks the reply to a `GET` of another client's key, and returns the write that it contains.
fn check_read(client: u16, key: usize, reply: &Value) -> Result<Option<Seen>, String> {
    let name = || String::from_utf8_lossy(&key_name(client, key)).into_owned();
    match reply {
        Value::Null => Ok(None),
        Value::Bulk(value) => match Mark::read(value) {
            Ok(mark) if mark.client == client => Ok(Some(Seen { key, mark })),
            Ok(mark) => Err(format!("{}: was read as {mark}", name())),
            Err(error) => Err(format!("{}: was read as {error}", name())),
        },
        other => Err(format!("{}: GET was answered with {other:?}", name())),
    }
}

fn on_disconnect(load: &Load, written: Written, symptom: &str) -> Result<Written, String> {
    if load.is_stopping.load(Ordering::Acquire) {
        return Ok(written);
    }
    Err(format!("the node unexpectedly {symptom}"))
}
