//! A client that sends pipelined writes until it is disconnected, and checks the replies.
//!
//! Only this client writes its keys, and its replies arrive in request order. After a restart, a
//! key therefore holds its last acknowledged write, or a later one that was sent but not answered.

use std::collections::VecDeque;
use std::io::Write;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use fastrand::Rng;
use gridkv_core::resp::Value;

use crate::client::{Client, encode};
use crate::key_model::{Consistency, KeyModel, Op, Request, Span, Ttl, WriteId, key_name};

const PREFIX: &str = "client";
/// Number of keys of each client that hold text. They are followed by its counters.
const TEXT_COUNT: usize = 400;
const KEY_COUNT: usize = TEXT_COUNT + 40;
/// Maximum number of requests in a pipeline.
const PIPELINE_LEN_MAX: usize = 32;
/// Maximum difference between the node's clock and the test's, including rounding.
const CLOCK_MARGIN: Duration = Duration::from_millis(200);

/// State shared by all writers of a round.
#[derive(Debug)]
pub(super) struct Load {
    pub(super) address: SocketAddr,
    pub(super) client_count: u16,
    /// Set before the node is stopped. From then on, a disconnection is not a failure.
    pub(super) is_stopping: AtomicBool,
}

/// A key of another client, and the write that it held.
pub(super) type Observation = (usize, WriteId);

/// A request without a reply.
#[derive(Debug)]
enum Outstanding {
    Write {
        key: usize,
        op: Op,
        sent_at: Instant,
    },
    /// A read of another client's key.
    Read {
        client: u16,
        key: usize,
    },
}

/// A client and the model of its keys.
#[derive(Debug)]
pub(super) struct Writer {
    client: u16,
    pub(super) keys: KeyModel,
    outstanding: VecDeque<Outstanding>,
}

impl Writer {
    pub(super) fn new(client: u16) -> Self {
        Self {
            client,
            keys: KeyModel::new(PREFIX, client, KEY_COUNT),
            outstanding: VecDeque::new(),
        }
    }

    /// Writes until the node stops. Returns the writes of other clients that it has read, or an
    /// error if a reply is wrong or the node stops unexpectedly.
    pub(super) fn run(&mut self, load: &Load, mut rng: Rng) -> Result<Vec<Observation>, String> {
        let mut observations = Vec::new();
        let symptom = match Client::try_connect(load.address) {
            Ok(mut connection) => loop {
                let requests = self.pipeline(load.client_count, &mut rng);
                if connection.stream().write_all(&requests).is_err() {
                    break "stopped reading".to_owned();
                }
                if let Some(symptom) = self.receive(&mut connection, &mut observations)? {
                    break symptom;
                }
            },
            Err(error) => format!("refused a connection to {}: {error}", load.address),
        };
        if load.is_stopping.load(Ordering::Acquire) {
            return Ok(observations);
        }
        Err(format!("the node unexpectedly {symptom}"))
    }

    fn pipeline(&mut self, client_count: u16, rng: &mut Rng) -> Vec<u8> {
        let mut requests = Vec::new();
        for _ in 0..rng.usize(1..=PIPELINE_LEN_MAX) {
            let client = rng.u16(..client_count);
            if client != self.client && rng.u8(..10) == 0 {
                let key = rng.usize(..TEXT_COUNT);
                requests.extend(encode(&["GET", &key_name(PREFIX, client, key)]));
                self.outstanding.push_back(Outstanding::Read { client, key });
            } else {
                let (key, op) = self.random_write(rng);
                requests.extend(encode(&op.args(&self.keys.key_name(key))));
                self.outstanding.push_back(Outstanding::Write { key, op, sent_at: Instant::now() });
            }
        }
        requests
    }

    fn random_write(&mut self, rng: &mut Rng) -> (usize, Op) {
        let key = rng.usize(..KEY_COUNT);
        // Some values expire before they are read, some while they are being read, and some outlast
        // the run.
        let ttl_millis = match rng.u8(..100) {
            0..15 => return (key, Op::Delete),
            _ if key >= TEXT_COUNT => return (key, Op::Increment(1)),
            15..20 => Some(rng.u64(1..100)),
            20..25 => Some(rng.u64(500..3_000)),
            25..30 => Some(3_600_000),
            _ => None,
        };
        let filler_len = match rng.u8(..100) {
            0..50 => rng.usize(..100),
            50..85 => rng.usize(100..2_000),
            85..97 => rng.usize(4_000..12_000),
            _ => rng.usize(80_000..200_000),
        };
        let ttl = |millis| Ttl { duration: Duration::from_millis(millis), margin: CLOCK_MARGIN };
        (key, self.keys.unique_set(filler_len, ttl_millis.map(ttl)))
    }

    /// Checks the replies to all outstanding requests. Returns a symptom if the node stops first.
    fn receive(
        &mut self,
        connection: &mut Client,
        observations: &mut Vec<Observation>,
    ) -> Result<Option<String>, String> {
        while !self.outstanding.is_empty() {
            let reply = match connection.try_reply_bytes().map(|it| crate::client::value(&it)) {
                Err(_) => return Ok(Some("stopped replying".to_owned())),
                // The outcome of this write and of all later ones is unknown.
                Ok(Value::Error(text)) => {
                    return Ok(Some(format!("replied with an error: {}", text.escape_ascii())));
                }
                Ok(reply) => reply,
            };
            match self.outstanding.pop_front().expect("a request is outstanding") {
                Outstanding::Write { key, op, sent_at } => {
                    let (request, span) = (Request::Single(op), Span::since(sent_at));
                    self.keys.check_reply(key, &request, &reply, span, Consistency::Standalone)?;
                }
                Outstanding::Read { client, key } => {
                    observations.extend(check_read(client, key, &reply)?);
                }
            }
        }
        Ok(None)
    }

    /// Records the writes that the node did not answer before it exited, and returns their number.
    /// If another client has read one, then it and all earlier writes to its key were applied.
    pub(super) fn record_unanswered(&mut self, observations: &[Observation]) -> usize {
        let mut count = 0;
        for outstanding in self.outstanding.drain(..) {
            let Outstanding::Write { key, op, sent_at } = outstanding else { continue };
            let is_observed = matches!(op, Op::Set(id, _) if observations.contains(&(key, id)));
            let register = &mut self.keys.registers[key];
            register.record_unanswered(&Request::Single(op), Span::since(sent_at));
            if is_observed {
                register.confirm_latest();
            }
            count += 1;
        }
        count
    }
}

/// Checks the reply to a `GET` of another client's key, and returns the write that it contains.
fn check_read(client: u16, key: usize, reply: &Value) -> Result<Option<Observation>, String> {
    let name = key_name(PREFIX, client, key);
    match reply {
        Value::Null => Ok(None),
        Value::Bulk(value) => match WriteId::parse(value) {
            Ok(write) if write.client == client => Ok(Some((key, write))),
            Ok(write) => Err(format!("{name}: was read as {write}")),
            Err(error) => Err(format!("{name}: was read as {error}")),
        },
        other => Err(format!("{name}: GET was answered with {other:?}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every kind of write is generated, and only counters are incremented.
    #[test]
    fn every_kind_of_write_occurs() {
        let (mut writer, mut rng) = (Writer::new(0), Rng::with_seed(1));
        let writes: Vec<_> = (0..5_000).map(|_| writer.random_write(&mut rng)).collect();
        for (key, op) in writes.iter().filter(|(_, op)| *op != Op::Delete) {
            assert_eq!(*op == Op::Increment(1), *key >= TEXT_COUNT);
        }
        let occurs = |kind: fn(&Op) -> bool| writes.iter().any(|(_, op)| kind(op));
        assert!(occurs(|it| *it == Op::Increment(1)));
        assert!(occurs(|it| *it == Op::Delete));
        assert!(occurs(|it| matches!(it, Op::Set(_, Some(_)))));
        assert!(occurs(|it| matches!(it, Op::Set(WriteId { filler_len: 100_000.., .. }, _))));
    }

    #[test]
    fn observation_confirms_only_its_write() {
        let mut writer = Writer::new(0);
        let id = |sequence| WriteId { client: 0, sequence, filler_len: 0 };
        for (key, sequence) in [(0, 1), (1, 2)] {
            let op = Op::Set(id(sequence), None);
            writer.outstanding.push_back(Outstanding::Write { key, op, sent_at: Instant::now() });
        }
        assert_eq!(writer.record_unanswered(&[(1, id(2))]), 2);
        assert_eq!([0, 1].map(|key| writer.keys.registers[key].allows(false)), [true, false]);
    }
}
