//! Tracks the possible values of each key of one client.
//!
//! Only this client writes its keys, and its replies arrive in request order. A key therefore holds
//! the value of its last *acknowledged* write, or of a later write that was sent but not
//! acknowledged before the node was killed. Once the key has been read after a restart, its value
//! is known again.
//!
//! This module does no I/O and reads no clock. The `now` argument is the time since the start of
//! the run.

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use gridkv_core::resp::Value;

use super::write_op::{KeyLayout, WriteOp, key_name};
use crate::client::{encode, ok};
use crate::key_model::write_id::WriteId;

/// Maximum difference between the node's clock and the test's, including rounding.
const CLOCK_SLACK: Duration = Duration::from_millis(200);

/// The interval within which an event occurred.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The earliest possible time.
    pub from: Duration,
    /// The latest possible time.
    pub to: Duration,
}

/// The value of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Absent,
    /// Expired, but possibly not yet collected.
    Expired,
    Number(i64),
    /// A text value and its expiry interval.
    Text(WriteId, Option<Span>),
}

/// The result of reading a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Observed {
    Absent,
    Number(i64),
    Text(WriteId),
}

#[derive(Clone, Copy, Debug)]
struct PendingWrite {
    key: usize,
    write_op: WriteOp,
    sequence: u64,
    sent_at: Duration,
}

/// The writes of one client, with their outcomes.
#[derive(Clone, Debug)]
pub struct Ledger {
    client: u16,
    keys: KeyLayout,
    sequence: u64,
    known: Vec<State>,
    /// Writes without a reply, oldest first.
    pending: VecDeque<PendingWrite>,
}

/// The result of checking all keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckReport {
    /// Number of keys that were read.
    pub key_count: usize,
    /// Number of writes without a reply.
    pub pending_count: usize,
    /// Number of those writes that were applied.
    pub applied_count: usize,
    /// Number of keys that exist and do not expire.
    pub persistent_count: usize,
    /// Upper bound on the node's key count, which includes expired keys not yet collected.
    pub db_size_max: usize,
}

impl CheckReport {
    /// Adds the result for another client.
    pub fn add(&mut self, other: &Self) {
        self.key_count += other.key_count;
        self.pending_count += other.pending_count;
        self.applied_count += other.applied_count;
        self.persistent_count += other.persistent_count;
        self.db_size_max += other.db_size_max;
    }
}

impl Ledger {
    /// Creates the ledger of a client that has written nothing yet.
    pub fn new(client: u16, keys: KeyLayout) -> Self {
        let known = vec![State::Absent; keys.count()];
        Self { client, keys, sequence: 0, known, pending: VecDeque::new() }
    }

    /// Returns the client's ID.
    pub fn client(&self) -> u16 {
        self.client
    }

    /// Returns the client's keys.
    pub fn keys(&self) -> KeyLayout {
        self.keys
    }

    /// Records a write and returns the request to send.
    pub fn send(&mut self, key: usize, write_op: WriteOp, now: Duration) -> Vec<u8> {
        match write_op {
            WriteOp::Increment => assert!(self.keys.is_counter(key)),
            WriteOp::Set { .. } => assert!(!self.keys.is_counter(key)),
            WriteOp::Delete => {}
        }
        self.sequence += 1;
        let sequence = self.sequence;
        self.pending.push_back(PendingWrite { key, write_op, sequence, sent_at: now });
        let name = key_name(self.client, key);
        match write_op {
            WriteOp::Delete => encode(&[b"DEL", name.as_slice()]),
            WriteOp::Increment => encode(&[b"INCR", name.as_slice()]),
            WriteOp::Set { filler_len, ttl } => {
                let value = WriteId { client: self.client, sequence, filler_len }.value();
                let Some(ttl) = ttl else { return encode(&[b"SET", name.as_slice(), &value]) };
                let millis = ttl.as_millis().to_string();
                encode(&[b"SET", name.as_slice(), &value, b"PX", millis.as_bytes()])
            }
        }
    }

    /// Handles the reply to the oldest outstanding write, which marks that write as applied.
    ///
    /// # Errors
    ///
    /// Returns a description of the mismatch if the reply is wrong.
    ///
    /// # Panics
    ///
    /// Panics if no write is outstanding.
    pub fn on_reply(&mut self, reply: &Value, now: Duration) -> Result<(), String> {
        let write = self.pending.pop_front().expect("a write is outstanding");
        let previous = self.known[write.key];
        let applied = Span { from: write.sent_at, to: now };
        let after = self.state_after(previous, &write, applied);
        let is_expected = match (write.write_op, after) {
            (WriteOp::Increment, State::Number(number)) => *reply == Value::Integer(number),
            (WriteOp::Delete, _) => {
                *reply == Value::Integer(1) && previous.may_exist(applied)
                    || *reply == Value::Integer(0) && previous.may_be_absent(applied)
            }
            _ => *reply == ok(),
        };
        self.known[write.key] = after;
        if is_expected {
            return Ok(());
        }
        let (name, op) = (self.name(write.key), write.write_op);
        Err(format!("{name}: {op:?} was answered with {reply:?}, although it held {previous}"))
    }

    /// Records that another client has read this write, which proves that it and all earlier writes
    /// to the key were applied.
    pub fn on_observed(&mut self, key: usize, sequence: u64, now: Duration) {
        let is_pending = self.pending.iter().any(|it| it.key == key && it.sequence == sequence);
        if !is_pending {
            return;
        }
        for write in std::mem::take(&mut self.pending) {
            if write.key == key && write.sequence <= sequence {
                let applied = Span { from: write.sent_at, to: now };
                self.known[key] = self.state_after(self.known[key], &write, applied);
            } else {
                self.pending.push_back(write);
            }
        }
    }

    /// Checks that `values`, indexed by key, are all possible. `read_span` is the interval in which
    /// they were read. Afterwards, the outcome of every write is known.
    ///
    /// # Errors
    ///
    /// Returns a description of the first key with an impossible value.
    pub fn verify(
        &mut self,
        values: &[Option<Vec<u8>>],
        read_span: Span,
    ) -> Result<CheckReport, String> {
        assert_eq!(values.len(), self.keys.count());
        let mut pending = vec![Vec::new(); values.len()];
        let mut report = CheckReport {
            key_count: values.len(),
            pending_count: self.pending.len(),
            ..CheckReport::default()
        };
        for write in self.pending.drain(..) {
            pending[write.key].push(write);
        }
        for (key, value) in values.iter().enumerate() {
            let observed = self.parse_value(key, value.as_deref())?;
            let mut states = vec![self.known[key]];
            for write in &pending[key] {
                let applied = Span { from: write.sent_at, to: read_span.from };
                states.push(self.state_after(states[states.len() - 1], write, applied));
            }
            // If several states match, choose the latest.
            let Some(outcome) = states.iter().rposition(|it| it.allows(observed, read_span)) else {
                return Err(self.describe_mismatch(key, &states, observed));
            };
            report.applied_count += outcome;
            self.known[key] = match (states[outcome], observed) {
                (State::Text(..), Observed::Absent) => State::Expired,
                (state, _) => state,
            };
            let is_persistent = matches!(self.known[key], State::Number(_) | State::Text(_, None));
            report.persistent_count += usize::from(is_persistent);
            report.db_size_max += usize::from(self.known[key] != State::Absent);
        }
        Ok(report)
    }

    fn state_after(&self, previous: State, write: &PendingWrite, applied: Span) -> State {
        match (write.write_op, previous) {
            // Deleting an expired value may be a no-op that leaves it to be collected later.
            (WriteOp::Delete, State::Expired) => State::Expired,
            (WriteOp::Delete, State::Text(..)) if previous.may_be_absent(applied) => State::Expired,
            (WriteOp::Delete, _) => State::Absent,
            (WriteOp::Increment, State::Number(number)) => State::Number(number + 1),
            (WriteOp::Increment, _) => State::Number(1),
            (WriteOp::Set { filler_len, ttl }, _) => {
                let id = WriteId { client: self.client, sequence: write.sequence, filler_len };
                let expiry = ttl.map(|ttl| Span { from: applied.from + ttl, to: applied.to + ttl });
                State::Text(id, expiry)
            }
        }
    }

    fn parse_value(&self, key: usize, value: Option<&[u8]>) -> Result<Observed, String> {
        let Some(value) = value else { return Ok(Observed::Absent) };
        let observed = if self.keys.is_counter(key) {
            let text = std::str::from_utf8(value).ok();
            let number = text.and_then(|it| it.parse().ok()).map(Observed::Number);
            number.ok_or_else(|| format!("no number: {}", value.escape_ascii()))
        } else {
            WriteId::parse(value).map(Observed::Text)
        };
        observed.map_err(|error| format!("{}: torn write: holds {error}", self.name(key)))
    }

    fn describe_mismatch(&self, key: usize, states: &[State], observed: Observed) -> String {
        let mut text = format!("{}: holds {observed}, but {} ", self.name(key), states[0]);
        text += "was acknowledged";
        for state in &states[1..] {
            text += &format!(", then {state} sent without an answer");
        }
        text
    }

    fn name(&self, key: usize) -> String {
        String::from_utf8_lossy(&key_name(self.client, key)).into_owned()
    }
}

impl State {
    fn allows(self, observed: Observed, read_span: Span) -> bool {
        match (self, observed) {
            (_, Observed::Absent) => self.may_be_absent(read_span),
            (Self::Number(stored), Observed::Number(number)) => stored == number,
            (Self::Text(stored, _), Observed::Text(id)) => {
                stored == id && self.may_exist(read_span)
            }
            _ => false,
        }
    }

    /// Returns `true` if a read within the interval may find the value.
    fn may_exist(self, read_span: Span) -> bool {
        match self {
            Self::Absent | Self::Expired => false,
            Self::Text(_, Some(expiry)) => read_span.from <= expiry.to + CLOCK_SLACK,
            Self::Number(_) | Self::Text(_, None) => true,
        }
    }

    /// Returns `true` if a read within the interval may find nothing.
    fn may_be_absent(self, read_span: Span) -> bool {
        match self {
            Self::Absent | Self::Expired => true,
            Self::Text(_, Some(expiry)) => read_span.to + CLOCK_SLACK >= expiry.from,
            Self::Number(_) | Self::Text(_, None) => false,
        }
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Absent => f.write_str("nothing"),
            Self::Expired => f.write_str("nothing, as it had expired,"),
            Self::Number(number) => write!(f, "{number}"),
            Self::Text(id, None) => write!(f, "{id}"),
            Self::Text(id, Some(expiry)) => {
                write!(f, "{id}, which expires between {:?} and {:?},", expiry.from, expiry.to)
            }
        }
    }
}

impl fmt::Display for Observed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Absent => f.write_str("nothing"),
            Self::Number(number) => write!(f, "{number}"),
            Self::Text(id) => write!(f, "{id}"),
        }
    }
}

#[cfg(test)]
mod tests;
