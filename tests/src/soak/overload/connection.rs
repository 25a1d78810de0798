//! A connection for which a missing reply is a failure of the run, because no node is faulty.

use std::net::SocketAddr;
use std::time::Duration;

use gridkv_core::resp::Value;

use crate::client::{Client, ReadEnd, encode, text, value, variadic};
use crate::cluster::failover::{CallOutcome, classify_error};
use crate::soak::monitor::{LIVENESS_TIMEOUT, Monitor};

/// The interval at which a waiting client checks whether the run has failed.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// A database of a node.
#[derive(Clone, Copy)]
pub(super) struct Destination<'a> {
    pub(super) monitor: &'a Monitor,
    pub(super) address: SocketAddr,
    pub(super) database: u8,
}

impl<'a> Destination<'a> {
    /// Opens a connection whose requests are counted under `family`.
    pub(super) fn connect(self, family: &'static str) -> Result<Connection<'a>, String> {
        Ok(self.connect_many(family, 1)?.remove(0))
    }

    /// Opens connections concurrently, because each round trip to an overloaded node takes long.
    pub(super) fn connect_many(
        self,
        family: &'static str,
        count: usize,
    ) -> Result<Vec<Connection<'a>>, String> {
        let describe = |error| format!("cannot connect: {error}");
        let settings = [
            variadic("SELECT", [self.database.to_string()]),
            variadic("GRIDKV CONSISTENCY", ["linearizable"]),
        ];
        let mut connections = Vec::new();
        for _ in 0..count {
            let client = Client::try_connect(self.address).map_err(describe)?;
            client.stream().set_read_timeout(Some(READ_TIMEOUT)).map_err(describe)?;
            client.stream().set_write_timeout(Some(LIVENESS_TIMEOUT)).map_err(describe)?;
            let mut connection =
                Connection { monitor: self.monitor, family: "connections", client };
            connection.send(&settings);
            connections.push(connection);
        }
        for connection in &mut connections {
            if !matches!(connection.receive(settings.len())?, CallOutcome::Value(_)) {
                connection.retry(&settings)?;
            }
            connection.family = family;
        }
        Ok(connections)
    }
}

pub(super) struct Connection<'a> {
    monitor: &'a Monitor,
    family: &'static str,
    client: Client,
}

impl Connection<'_> {
    pub(super) fn send<T: AsRef<[u8]>>(&mut self, commands: &[Vec<T>]) {
        let encoded: Vec<_> = commands.iter().map(|args| encode(args)).collect();
        self.client.send_raw(&encoded.concat());
    }

    /// Reads `count` replies. Returns the first error among them, or else the last reply.
    pub(super) fn receive(&mut self, count: usize) -> Result<CallOutcome, String> {
        let what = format!("a reply to {}", self.family);
        let mut outcome = CallOutcome::Value(Value::Null);
        for _ in 0..count {
            let bytes =
                self.monitor.wait_for(&what, || match self.client.try_reply_bytes() {
                    Err(ReadEnd::TimedOut) => Err("the request hangs".to_owned()),
                    result => Ok(result.map_err(|end| format!("{end:?} instead of {what}"))),
                })??;
            outcome = match (outcome, value(&bytes)) {
                (CallOutcome::Value(_), error @ Value::Error(_)) => classify_error(&text(&error)),
                (CallOutcome::Value(_), reply) => CallOutcome::Value(reply),
                (failure, _) => failure,
            };
        }
        self.monitor.record(self.family, outcome)
    }

    pub(super) fn call<T: AsRef<[u8]>>(&mut self, args: &[T]) -> Result<CallOutcome, String> {
        self.client.send(args);
        self.receive(1)
    }

    /// Repeats idempotent commands until they succeed, and returns the last reply.
    pub(super) fn retry<T: AsRef<[u8]>>(&mut self, commands: &[Vec<T>]) -> Result<Value, String> {
        self.monitor.wait_for(self.family, || {
            self.send(commands);
            match self.receive(commands.len()) {
                Ok(CallOutcome::Refused(error) | CallOutcome::Unknown(error)) => Err(error),
                Ok(CallOutcome::Value(reply)) => Ok(Ok(reply)),
                Err(failure) => Ok(Err(failure)),
            }
        })?
    }
}
