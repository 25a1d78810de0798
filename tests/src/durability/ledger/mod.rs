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

use super::mark::Mark;
use super::write_op::{Keys, WriteOp, key_name};
use crate::client::{encode, ok};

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
    Text(Mark, Option<Span>),
}

/// The result of reading a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Observed {
    Nothing,
    Number(i64),
    Text(Mark),
}

#[derive(Clone, Copy, Debug)]
struct Sent {
    key: usize,
    write_op: WriteOp,
    sequence: u64,
    at: Duration,
}

/// The writes of one client, with their outcomes.
#[derive(Clone, Debug)]
pub struct Ledger {
    client: u16,
    keys: Keys,
    sequence: u64,
    settled: Vec<State>,
    /// Writes without a reply, oldest first.
    unanswered: VecDeque<Sent>,
}

/// The result of checking all keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Verified {
    /// Number of keys that were read.
    pub key_count: usize,
    /// Number of writes without a reply.
    pub unanswered_count: usize,
    /// Number of those writes that were applied.
    pub kept_count: usize,
    /// Number of keys that exist and do not expire.
    pub lasting_count: usize,
    /// Upper bound on the node's key count, which includes expired keys not yet collected.
    pub counted_max: usize,
}

impl Verified {
    /// Adds the result for another client.
    pub fn add(&mut self, other: &Self) {
        self.key_count += other.key_count;
        self.unanswered_count += other.unanswered_count;
        self.kept_count += other.kept_count;
        self.lasting_count += other.lasting_count;
        self.counted_max += other.counted_max;
    }
}

impl Ledger {
    /// Creates the ledger of a client that has written nothing yet.
    #[must_use]
    pub fn new(client: u16, keys: Keys) -> Self {
        let settled = vec![State::Absent; keys.count()];
        Self { client, keys, sequence: 0, settled, unanswered: VecDeque::new() }
    }

    /// Returns the client's ID.
    #[must_use]
    pub fn client(&self) -> u16 {
        self.client
    }

    /// Returns the client's keys.
    #[must_use]
    pub fn keys(&self) -> Keys {
        self.keys
    }

    /// Records a write and returns the request to send.
    pub fn send(&mut self, key: usize, write_op: WriteOp, now: Duration) -> Vec<u8> {
        match write_op {
            WriteOp::Increment => assert!(self.keys.is_number(key)),
            WriteOp::Set { .. } => assert!(!self.keys.is_number(key)),
            WriteOp::Delete => {}
        }
        self.sequence += 1;
        let sequence = self.sequence;
        self.unanswered.push_back(Sent { key, write_op, sequence, at: now });
        let name = key_name(self.client, key);
        match write_op {
            WriteOp::Delete => encode(&[b"DEL", name.as_slice()]),
            WriteOp::Increment => encode(&[b"INCR", name.as_slice()]),
            WriteOp::Set { filler_len, ttl } => {
                let value = Mark { client: self.client, sequence, filler_len }.value();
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
    pub fn answer(&mut self, reply: &Value, now: Duration) -> Result<(), String> {
        let sent = self.unanswered.pop_front().expect("a write is outstanding");
        let previous = self.settled[sent.key];
        let applied = Span { from: sent.at, to: now };
        let after = self.state_after(previous, &sent, applied);
        let is_expected = match (sent.write_op, after) {
            (WriteOp::Increment, State::Number(number)) => *reply == Value::Integer(number),
            (WriteOp::Delete, _) => {
                *reply == Value::Integer(1) && previous.may_exist(applied)
                    || *reply == Value::Integer(0) && previous.may_be_absent(applied)
            }
            _ => *reply == ok(),
        };
        self.settled[sent.key] = after;
        if is_expected {
            return Ok(());
        }
        Err(format!(
            "{}: {:?} was answered with {reply:?}, although it held {previous}",
            self.name(sent.key),
            sent.write_op
        ))
    }

    /// Records that another client has read this write, which proves that it and all earlier writes
    /// to the key were applied.
    pub fn see(&mut self, key: usize, sequence: u64, now: Duration) {
        let is_unanswered =
            self.unanswered.iter().any(|it| it.key == key && it.sequence == sequence);
        if !is_unanswered {
            return;
        }
        for sent in std::mem::take(&mut self.unanswered) {
            if sent.key == key && sent.sequence <= sequence {
                let applied = Span { from: sent.at, to: now };
                self.settled[key] = self.state_after(self.settled[key], &sent, applied);
            } else {
                self.unanswered.push_back(sent);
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
    ) -> Result<Verified, String> {
        assert_eq!(values.len(), self.keys.count());
        let mut unanswered = vec![Vec::new(); values.len()];
        let mut verified = Verified {
            key_count: values.len(),
            unanswered_count: self.unanswered.len(),
            ..Verified::default()
        };
        for sent in self.unanswered.drain(..) {
            unanswered[sent.key].push(sent);
        }
        for (key, value) in values.iter().enumerate() {
            let observed = self.read(key, value.as_deref())?;
            let mut states = vec![self.settled[key]];
            for sent in &unanswered[key] {
                let applied = Span { from: sent.at, to: read_span.from };
                states.push(self.state_after(states[states.len() - 1], sent, applied));
            }
            // If several states match, choose the latest.
            let Some(outcome) = states.iter().rposition(|it| it.allows(observed, read_span)) else {
                return Err(self.describe_mismatch(key, &states, observed));
            };
            verified.kept_count += outcome;
            self.settled[key] = match (states[outcome], observed) {
                (State::Text(..), Observed::Nothing) => State::Expired,
                (state, _) => state,
            };
            let is_lasting = matches!(self.settled[key], State::Number(_) | State::Text(_, None));
            verified.lasting_count += usize::from(is_lasting);
            verified.counted_max += usize::from(self.settled[key] != State::Absent);
        }
        Ok(verified)
    }

    fn state_after(&self, previous: State, sent: &Sent, applied: Span) -> State {
        match (sent.write_op, previous) {
            // Deleting an expired value may be a no-op that leaves it to be collected later.
            (WriteOp::Delete, State::Expired) => State::Expired,
            (WriteOp::Delete, State::Text(..)) if previous.may_be_absent(applied) => State::Expired,
            (WriteOp::Delete, _) => State::Absent,
            (WriteOp::Increment, State::Number(number)) => State::Number(number + 1),
            (WriteOp::Increment, _) => State::Number(1),
            (WriteOp::Set { filler_len, ttl }, _) => {
                let mark = Mark { client: self.client, sequence: sent.sequence, filler_len };
                let expiry = ttl.map(|ttl| Span { from: applied.from + ttl, to: applied.to + ttl });
                State::Text(mark, expiry)
            }
        }
    }

    fn read(&self, key: usize, value: Option<&[u8]>) -> Result<Observed, String> {
        let Some(value) = value else { return Ok(Observed::Nothing) };
        let observed = if self.keys.is_number(key) {
            let text = std::str::from_utf8(value).ok();
            let number = text.and_then(|it| it.parse().ok()).map(Observed::Number);
            number.ok_or_else(|| format!("no number: {}", value.escape_ascii()))
        } else {
            Mark::read(value).map(Observed::Text)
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
            (_, Observed::Nothing) => self.may_be_absent(read_span),
            (Self::Number(stored), Observed::Number(number)) => stored == number,
            (Self::Text(stored, _), Observed::Text(mark)) => {
                stored == mark && self.may_exist(read_span)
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
            Self::Text(mark, None) => write!(f, "{mark}"),
            Self::Text(mark, Some(expiry)) => {
                write!(f, "{mark}, which expires between {:?} and {:?},", expiry.from, expiry.to)
            }
        }
    }
}

impl fmt::Display for Observed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nothing => f.write_str("nothing"),
            Self::Number(number) => write!(f, "{number}"),
            Self::Text(mark) => write!(f, "{mark}"),
        }
    }
}

#[cfg(test)]
mod tests;
