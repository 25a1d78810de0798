//! The values that a client's keys may have, given the replies that it has received. The
//! durability, cluster and soak tests all check their replies with this model.
//!
//! | module | contents |
//! |---|---|
//! | `request`, `collections` | the requests, and their effect on the content of a key |
//! | `register` | the possible contents of a key that one client writes |
//! | `counter` | a counter whose increments may be concurrent |
//! | `write_id` | values that identify their write and reveal whether they are intact |
//!
//! The reply determines the outcome of a write:
//!
//! | reply | the write |
//! |---|---|
//! | a value | was applied: the key holds it or a later write |
//! | a rejection, such as `NOQUORUM` | was not applied and never will be |
//! | any other error, or none | may have been applied, or may be applied later |

mod collections;
mod counter;
mod register;
mod request;
#[cfg(test)]
mod tests;
mod write_id;

use std::time::Instant;

use gridkv_core::resp::Value;

pub(crate) use self::collections::{Action, Kind};
pub(crate) use self::counter::Counter;
pub(crate) use self::register::{Consistency, Register};
pub(crate) use self::request::{Command, Op, Request, Span, Ttl};
pub(crate) use self::write_id::WriteId;
use crate::cluster::failover::CallOutcome;

/// Keys that only one client writes, and the outcomes of its writes.
#[derive(Clone, Debug)]
pub struct KeyModel {
    prefix: String,
    client: u16,
    sequence: u64,
    /// The possible contents of each key.
    pub(crate) registers: Vec<Register>,
    /// Number of acknowledged writes.
    pub applied_count: u64,
    /// Number of writes with an unknown outcome.
    pub unknown_count: u64,
    /// Number of rejected writes.
    pub refused_count: u64,
}

/// Returns the name of a client's key.
pub(crate) fn key_name(prefix: &str, client: u16, key: usize) -> String {
    format!("{prefix}:{client}:{key}")
}

impl KeyModel {
    /// Creates the model of a client that has written nothing yet.
    pub(crate) fn new(prefix: &str, client: u16, key_count: usize) -> Self {
        Self {
            prefix: prefix.to_owned(),
            client,
            sequence: 0,
            registers: vec![Register::default(); key_count],
            applied_count: 0,
            unknown_count: 0,
            refused_count: 0,
        }
    }

    pub(crate) fn key_name(&self, key: usize) -> String {
        key_name(&self.prefix, self.client, key)
    }

    /// Returns a `SET` of a value that no other write has.
    pub(crate) fn unique_set(&mut self, filler_len: usize, ttl: Option<Ttl>) -> Op {
        self.sequence += 1;
        Op::Set(WriteId { client: self.client, sequence: self.sequence, filler_len }, ttl)
    }

    /// Sends a request with `send`, and records and checks its outcome.
    pub(crate) fn call(
        &mut self,
        key: usize,
        request: &Request,
        consistency: Consistency,
        send: impl FnOnce(&[Command]) -> Result<CallOutcome, String>,
    ) -> Result<CallOutcome, String> {
        let sent_at = Instant::now();
        let outcome = send(&request.commands(&self.key_name(key)))?;
        let span = Span::since(sent_at);
        match &outcome {
            CallOutcome::Value(reply) => {
                self.check_reply(key, request, reply, span, consistency)?;
            }
            _ if request.is_read() => {}
            CallOutcome::Refused(_) => self.refused_count += 1,
            CallOutcome::Unknown(_) => {
                self.registers[key].record_unknown(request, span);
                self.unknown_count += 1;
            }
        }
        Ok(outcome)
    }

    /// Checks the reply to a request that ran within `span`.
    pub(crate) fn check_reply(
        &mut self,
        key: usize,
        request: &Request,
        reply: &Value,
        span: Span,
        consistency: Consistency,
    ) -> Result<(), String> {
        self.applied_count += u64::from(!request.is_read());
        let checked = self.registers[key].check_reply(request, reply, span, consistency);
        checked.map_err(|error| format!("{}: {error}", self.key_name(key)))
    }
}
