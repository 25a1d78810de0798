//! A client with failover: after a failure, it connects to the next of its nodes.
//!
//! It never retries a request. Instead it reports whether a failed write may have taken effect.

use std::io::Write as _;
use std::time::Duration;

use gridkv_core::resp::Value;

use super::member::Endpoint;
use crate::client::{Client, encode, ok, value};

/// Time after which a client abandons a connection that has not replied. This is longer than a node
/// needs to report that its peers are unreachable.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(4);

/// Error codes which guarantee that nothing was written.
const REFUSALS: [&str; 4] = ["NOQUORUM", "LOADING", "DISKFULL", "TRYAGAIN"];

/// The failure reason if no connection could be established.
pub const NO_CONNECTION: &str = "no connection";
/// The failure reason if the connection closed or the reply timed out.
pub const NO_REPLY: &str = "no reply";

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq)]
pub enum CallOutcome {
    /// A reply other than an error.
    Value(Value),
    /// The request had no effect, for the given reason.
    Refused(String),
    /// The request may have taken effect, or may still do so.
    Unknown(String),
}

/// A client that fails over between several nodes and has at most one open connection.
#[derive(Debug)]
pub struct FailoverClient {
    endpoints: Vec<Endpoint>,
    level: Option<&'static str>,
    failover_count: usize,
    connection: Option<Client>,
}

impl FailoverClient {
    /// Creates a client that starts with the first node and uses the given consistency level, or
    /// the default.
    pub fn new(endpoints: Vec<Endpoint>, level: Option<&'static str>) -> Self {
        Self { endpoints, level, failover_count: 0, connection: None }
    }

    /// Returns a number that identifies the current connection.
    pub fn connection_number(&self) -> usize {
        self.failover_count
    }

    /// Closes the connection. The next request goes to the next node.
    pub fn fail_over(&mut self) {
        self.failover_count += 1;
        self.connection = None;
    }

    /// Sends one request. Returns a description of the outcome unless the reply is `OK`.
    pub(crate) fn try_call_ok(&mut self, args: &[&str]) -> Result<(), String> {
        match self.call(args) {
            CallOutcome::Value(reply) if reply == ok() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    }

    /// Sends one request. Returns its reply, or the reason for its failure.
    pub(crate) fn try_call<T: AsRef<[u8]>>(&mut self, args: &[T]) -> Result<Value, String> {
        match self.call(args) {
            CallOutcome::Value(reply) => Ok(reply),
            CallOutcome::Refused(error) | CallOutcome::Unknown(error) => Err(error),
        }
    }

    /// Sends one request.
    pub fn call<T: AsRef<[u8]>>(&mut self, args: &[T]) -> CallOutcome {
        self.pipeline(&encode(args), 1)
    }

    /// Sends `count` pipelined requests, such as a `MULTI`/`EXEC` transaction. Returns the last
    /// reply or the first error.
    pub fn pipeline(&mut self, requests: &[u8], count: usize) -> CallOutcome {
        let outcome = match self.connection() {
            None => CallOutcome::Refused(NO_CONNECTION.to_owned()),
            Some(connection) => exchange(connection, requests, count),
        };
        if !matches!(outcome, CallOutcome::Value(_)) {
            self.fail_over();
        }
        outcome
    }

    fn connection(&mut self) -> Option<&mut Client> {
        if self.connection.is_none() {
            let mut connection =
                connect(&self.endpoints[self.failover_count % self.endpoints.len()])?;
            if let Some(level) = self.level {
                let request = encode(&["GRIDKV", "CONSISTENCY", level]);
                if exchange(&mut connection, &request, 1) != CallOutcome::Value(ok()) {
                    return None;
                }
            }
            self.connection = Some(connection);
        }
        self.connection.as_mut()
    }
}

/// Opens a connection whose reads time out after [`REPLY_TIMEOUT`]. Returns `None` if the node is
/// down.
pub fn connect(endpoint: &Endpoint) -> Option<Client> {
    let connection = Client::try_connect(endpoint.address()?).ok()?;
    connection.stream().set_read_timeout(Some(REPLY_TIMEOUT)).ok()?;
    Some(connection)
}

fn exchange(connection: &mut Client, requests: &[u8], count: usize) -> CallOutcome {
    if connection.stream().write_all(requests).is_err() {
        return CallOutcome::Unknown(NO_REPLY.to_owned());
    }
    let mut last = Value::Null;
    for _ in 0..count {
        last = match connection.try_reply_bytes().map(|bytes| value(&bytes)) {
            Ok(Value::Error(text)) => return classify_error(&String::from_utf8_lossy(&text)),
            Ok(reply) => reply,
            Err(_) => return CallOutcome::Unknown(NO_REPLY.to_owned()),
        };
    }
    CallOutcome::Value(last)
}

/// Returns the outcome that an error reply stands for.
pub(crate) fn classify_error(text: &str) -> CallOutcome {
    let text = text.trim_start_matches("EXECABORT Transaction discarded because of: ");
    if REFUSALS.iter().any(|code| text.starts_with(code)) {
        CallOutcome::Refused(text.to_owned())
    } else {
        CallOutcome::Unknown(text.to_owned())
    }
}
