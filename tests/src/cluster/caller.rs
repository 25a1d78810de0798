//! A client that outlives its connections: after a failure it goes to the next of its nodes.
//!
//! It repeats nothing. The caller is told whether a write that has failed may have taken effect.

use std::io::Write as _;
use std::time::Duration;

use gridkv_core::resp::Value;

use super::member::Endpoint;
use crate::client::{Client, encode, ok, value};

/// Time after which a client without an answer gives its connection up. It is longer than a node
/// needs to report that the others do not answer.
pub const PATIENCE: Duration = Duration::from_secs(4);

/// Codes of the errors which promise that nothing was written.
const REFUSALS: [&str; 4] = ["NOQUORUM", "LOADING", "DISKFULL", "TRYAGAIN"];
/// Ends of the errors for transactions and scripts that a slow machine has not run in time.
const TOO_SLOW: [&str; 2] =
    ["took longer, and changed nothing", "too long: nothing of it was done"];

/// The reason when no connection could be made.
pub const NO_CONNECTION: &str = "no connection";
/// The reason when the connection has ended, or stayed silent.
pub const NO_REPLY: &str = "no reply";

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Told {
    /// A reply that is no error.
    Value(Value),
    /// It has had no effect, for this reason.
    Refused(String),
    /// It may have had an effect, or have it yet.
    Unknown(String),
}

/// A client of several nodes, with at most one connection.
#[derive(Debug)]
pub struct Caller {
    endpoints: Vec<Endpoint>,
    level: Option<&'static str>,
    /// Number of times that it has gone to the next node.
    move_count: usize,
    connection: Option<Client>,
}

impl Caller {
    /// A client that begins with the first node, at a consistency level or the default one.
    #[must_use]
    pub fn new(endpoints: Vec<Endpoint>, level: Option<&'static str>) -> Self {
        Self { endpoints, level, move_count: 0, connection: None }
    }

    /// A number that differs for each of its connections.
    #[must_use]
    pub fn connection_number(&self) -> usize {
        self.move_count
    }

    /// Closes its connection. The next request goes to the next node.
    pub fn move_on(&mut self) {
        self.move_count += 1;
        self.connection = None;
    }

    /// Sends one request.
    pub fn ask<T: AsRef<[u8]>>(&mut self, words: &[T]) -> Told {
        self.ask_all(&encode(words), 1)
    }

    /// Sends `count` requests at once, such as those from `MULTI` to `EXEC`. Returns the last reply, or the first error.
    pub fn ask_all(&mut self, requests: &[u8], count: usize) -> Told {
        let told = match self.connection() {
            None => Told::Refused(NO_CONNECTION.to_owned()),
            Some(connection) => exchange(connection, requests, count),
        };
        if !matches!(told, Told::Value(_)) {
            self.move_on();
        }
        told
    }

    fn connection(&mut self) -> Option<&mut Client> {
        if self.connection.is_none() {
            let mut connection = connect(&self.endpoints[self.move_count % self.endpoints.len()])?;
            if let Some(level) = self.level {
                let request = encode(&["GRIDKV", "CONSISTENCY", level]);
                if exchange(&mut connection, &request, 1) != Told::Value(ok()) {
                    return None;
                }
            }
            self.connection = Some(connection);
        }
        self.connection.as_mut()
    }
}

/// A connection that waits for [`PATIENCE`] at most; `None` if the node is down.
#[must_use]
pub fn connect(endpoint: &Endpoint) -> Option<Client> {
    let connection = Client::try_connect(endpoint.address()?).ok()?;
    connection.stream().set_read_timeout(Some(PATIENCE)).ok()?;
    Some(connection)
}

fn exchange(connection: &mut Client, requests: &[u8], count: usize) -> Told {
    if connection.stream().write_all(requests).is_err() {
        return Told::Unknown(NO_REPLY.to_owned());
    }
    let mut last = Value::Null;
    for _ in 0..count {
        last = match connection.try_reply_bytes().map(|bytes| value(&bytes)) {
            Ok(Value::Error(text)) => return failure(&String::from_utf8_lossy(&text)),
            Ok(reply) => reply,
            Err(_) => return Told::Unknown(NO_REPLY.to_owned()),
        };
    }
    Told::Value(last)
}

fn failure(text: &str) -> Told {
    let text = text.trim_start_matches("EXECABORT Transaction discarded because of: ");
    if REFUSALS.iter().any(|code| text.starts_with(code))
        || TOO_SLOW.iter().any(|end| text.contains(end))
    {
        Told::Refused(text.to_owned())
    } else {
        Told::Unknown(text.to_owned())
    }
}
