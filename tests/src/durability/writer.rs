//! A client that sends pipelined writes until it is disconnected, and records the replies.

use std::io::Write;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use fastrand::Rng;
use gridkv_core::resp::Value;

use super::ledger::Ledger;
use super::write_op::{key_name, random_write};
use crate::client::{Client, encode};
use crate::key_model::write_id::WriteId;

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
pub struct Observation {
    /// The key.
    pub key: usize,
    /// The write that the key held.
    pub write: WriteId,
}

/// The results of a writer.
#[derive(Debug, Default)]
pub struct WriterReport {
    /// Number of acknowledged writes.
    pub acknowledged_count: usize,
    /// Observed writes of other clients.
    pub observations: Vec<Observation>,
}

/// An outstanding request.
enum Request {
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
pub fn run_writer(load: &Load, ledger: &mut Ledger, mut rng: Rng) -> Result<WriterReport, String> {
    let mut report = WriterReport::default();
    let mut connection = match Client::try_connect(load.address) {
        Ok(connection) => connection,
        Err(_) if load.is_stopping.load(Ordering::Acquire) => return Ok(report),
        Err(error) => return Err(format!("cannot connect to {}: {error}", load.address)),
    };
    loop {
        let (requests, outstanding) = pipeline(load, ledger, &mut rng);
        if connection.stream().write_all(&requests).is_err() {
            return on_disconnect(load, report, "stopped reading");
        }
        for outstanding in outstanding {
            let Ok(bytes) = connection.try_reply_bytes() else {
                return on_disconnect(load, report, "stopped replying");
            };
            let reply = crate::client::value(&bytes);
            if let Value::Error(text) = &reply {
                // The outcome of this write and of all later ones is unknown.
                let symptom = format!("replied with an error: {}", text.escape_ascii());
                return on_disconnect(load, report, &symptom);
            }
            match outstanding {
                Request::Write => {
                    ledger.on_reply(&reply, load.started_at.elapsed())?;
                    report.acknowledged_count += 1;
                }
                Request::Read { client, key } => {
                    report.observations.extend(check_read(client, key, &reply)?);
                }
            }
        }
    }
}

fn pipeline(load: &Load, ledger: &mut Ledger, rng: &mut Rng) -> (Vec<u8>, Vec<Request>) {
    let mut requests = Vec::new();
    let mut outstanding = Vec::new();
    for _ in 0..rng.usize(1..=PIPELINE_LEN_MAX) {
        let client = rng.u16(..load.client_count);
        if client != ledger.client() && rng.u8(..10) == 0 {
            let key = rng.usize(..ledger.keys().text_count);
            requests.extend(encode(&[b"GET", key_name(client, key).as_slice()]));
            outstanding.push(Request::Read { client, key });
        } else {
            let (key, write_op) = random_write(rng, ledger.keys());
            requests.extend(ledger.send(key, write_op, load.started_at.elapsed()));
            outstanding.push(Request::Write);
        }
    }
    (requests, outstanding)
}

/// Checks the reply to a `GET` of another client's key, and returns the write that it contains.
fn check_read(client: u16, key: usize, reply: &Value) -> Result<Option<Observation>, String> {
    let name = || String::from_utf8_lossy(&key_name(client, key)).into_owned();
    match reply {
        Value::Null => Ok(None),
        Value::Bulk(value) => match WriteId::parse(value) {
            Ok(write) if write.client == client => Ok(Some(Observation { key, write })),
            Ok(write) => Err(format!("{}: was read as {write}", name())),
            Err(error) => Err(format!("{}: was read as {error}", name())),
        },
        other => Err(format!("{}: GET was answered with {other:?}", name())),
    }
}

fn on_disconnect(load: &Load, report: WriterReport, symptom: &str) -> Result<WriterReport, String> {
    if load.is_stopping.load(Ordering::Acquire) {
        return Ok(report);
    }
    Err(format!("the node unexpectedly {symptom}"))
}
