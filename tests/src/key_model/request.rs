//! The requests that the model knows, and their effect on the content of a key.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use gridkv_core::resp::Value;

use super::collections::{Action, Element, Kind};
use super::write_id::WriteId;
use crate::client::{bulk, ok, text};

/// An expiry time that no run reaches, in seconds.
const LONG_TTL: &str = "100000000";

/// A script that runs the commands in its arguments. Each command is preceded by its argument
/// count.
const SCRIPT: &str = "local replies, at = {}, 1
while at <= #ARGV do
    local count = tonumber(ARGV[at])
    replies[#replies + 1] = redis.call(unpack(ARGV, at + 1, at + count))
    at = at + count + 1
end
return replies";

/// The interval within which an event occurred.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) from: Instant,
    pub(crate) to: Instant,
}

impl Span {
    /// Returns the interval that ends now.
    pub(crate) fn since(from: Instant) -> Self {
        Self { from, to: Instant::now() }
    }
}

/// A time to live that may pass during a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ttl {
    pub(crate) duration: Duration,
    /// The key may expire this much early or late, because clocks differ.
    pub(crate) margin: Duration,
}

/// One command on a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Op {
    Get,
    Set(WriteId, Option<Ttl>),
    GetSet(String),
    SetIfAbsent(String),
    SetExpiring(String),
    Append(String),
    GetDelete,
    Increment(i64),
    SetBit(usize, bool),
    CountBits,
    GetFields,
    SetField(String, String),
    IncrementField(String, i64),
    DeleteField(String),
    Collection(Kind, Action),
    Delete,
    Expire,
    Persist,
}

/// The name and the arguments of a command.
pub(crate) type Command = Vec<Vec<u8>>;

/// Commands that take effect atomically.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    Single(Op),
    Transaction(Vec<Op>),
    Script(Vec<Op>),
}

impl Op {
    pub(crate) fn args(&self, key: &str) -> Command {
        let line = match self {
            Self::Get => format!("GET {key}"),
            Self::Set(id, ttl) => {
                let mut args = vec![b"SET".into(), key.into(), id.value()];
                if let Some(ttl) = ttl {
                    args.extend([b"PX".into(), ttl.duration.as_millis().to_string().into()]);
                }
                return args;
            }
            Self::GetSet(value) => format!("SET {key} {value} GET"),
            Self::SetIfAbsent(value) => format!("SET {key} {value} NX"),
            Self::SetExpiring(value) => format!("SET {key} {value} EX {LONG_TTL}"),
            Self::Append(suffix) => format!("APPEND {key} {suffix}"),
            Self::GetDelete => format!("GETDEL {key}"),
            Self::Increment(1) => format!("INCR {key}"),
            Self::Increment(number) => format!("INCRBY {key} {number}"),
            Self::SetBit(offset, bit) => format!("SETBIT {key} {offset} {}", u8::from(*bit)),
            Self::CountBits => format!("BITCOUNT {key}"),
            Self::GetFields => format!("HGETALL {key}"),
            Self::SetField(field, value) => format!("HSET {key} {field} {value}"),
            Self::IncrementField(field, number) => format!("HINCRBY {key} {field} {number}"),
            Self::DeleteField(field) => format!("HDEL {key} {field}"),
            Self::Collection(kind, action) => kind.command_line(action, key),
            Self::Delete => format!("DEL {key}"),
            Self::Expire => format!("EXPIRE {key} {LONG_TTL}"),
            Self::Persist => format!("PERSIST {key}"),
        };
        line.split(' ').map(Vec::from).collect()
    }
}

impl Request {
    pub(crate) const GET: Self = Self::Single(Op::Get);

    /// Returns true if the request only reads the whole content.
    pub(crate) fn is_read(&self) -> bool {
        matches!(self, Self::Single(Op::Get | Op::GetFields | Op::Collection(_, Action::ReadAll)))
    }

    /// Sorts a reply whose order is unspecified.
    pub(super) fn normalize(&self, mut reply: Value) -> Value {
        match (self, &mut reply) {
            (Self::Single(Op::Collection(Kind::Set, _)), Value::Array(members)) => {
                members.sort_by_cached_key(text);
            }
            (Self::Single(Op::GetFields), Value::Array(items)) => {
                items.as_chunks_mut().0.sort_by_cached_key(|[name, _]| text(name));
            }
            _ => {}
        }
        reply
    }

    /// Returns the commands to send. The reply to the last one is the reply to the request.
    pub(crate) fn commands(&self, key: &str) -> Vec<Command> {
        match self {
            Self::Single(op) => vec![op.args(key)],
            Self::Transaction(ops) => {
                let queued = ops.iter().map(|op| op.args(key));
                let (begin, end) = (vec![b"MULTI".into()], vec![b"EXEC".into()]);
                [begin].into_iter().chain(queued).chain([end]).collect()
            }
            Self::Script(ops) => {
                let mut all = ["EVAL", SCRIPT, "1", key].map(Vec::from).to_vec();
                for args in ops.iter().map(|op| op.args(key)) {
                    all.push(args.len().to_string().into());
                    all.extend(args);
                }
                vec![all]
            }
        }
    }
}

/// When a key expires.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Expiry {
    #[default]
    Never,
    /// After the end of any run.
    Distant,
    Within(Span),
    /// The key is absent, but the node may still count it until it is collected.
    Passed,
}

/// The content of a key: either a string, hash fields or the elements of another collection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Content {
    string: Option<Vec<u8>>,
    fields: BTreeMap<String, String>,
    elements: Vec<Element>,
    pub(super) expiry: Expiry,
}

impl Content {
    pub(super) fn expired() -> Self {
        Self { expiry: Expiry::Passed, ..Self::default() }
    }

    pub(super) fn exists(&self) -> bool {
        self.string.is_some() || !self.fields.is_empty() || !self.elements.is_empty()
    }

    /// Returns the content after a request that ran within `span`, and the expected reply.
    pub(super) fn execute(&self, request: &Request, span: Span) -> (Self, Value) {
        let mut next = self.clone();
        let reply = match request {
            Request::Single(op) => next.apply(op, span),
            Request::Transaction(ops) | Request::Script(ops) => {
                Value::Array(ops.iter().map(|op| next.apply(op, span)).collect())
            }
        };
        (next, reply)
    }

    fn apply(&mut self, op: &Op, span: Span) -> Value {
        let existed = self.exists();
        let old = self.string.as_ref().map_or(Value::Null, bulk);
        let text = |value: &str| Self { string: Some(value.into()), ..Self::default() };
        let (next, reply) = match op {
            Op::Get => return old,
            Op::Set(id, ttl) => {
                let expiry = ttl.map_or(Expiry::Never, |Ttl { duration, margin }| {
                    let (from, to) = (span.from + duration - margin, span.to + duration + margin);
                    Expiry::Within(Span { from, to })
                });
                (Self { string: Some(id.value()), expiry, ..Self::default() }, ok())
            }
            Op::SetIfAbsent(_) if existed => return Value::Null,
            Op::SetIfAbsent(value) => (text(value), ok()),
            Op::GetSet(value) => (text(value), old),
            Op::SetExpiring(value) => (Self { expiry: Expiry::Distant, ..text(value) }, ok()),
            Op::GetDelete => (Self::default(), old),
            // Deleting an expired value may be a no-op that leaves it to be collected later.
            Op::Delete if !existed => return Value::Integer(0),
            Op::Delete => (Self::default(), Value::Integer(1)),
            Op::GetFields => {
                let args = self.fields.iter().flat_map(|(name, value)| [bulk(name), bulk(value)]);
                return Value::Array(args.collect());
            }
            Op::Collection(kind, action) => {
                let reply = kind.apply(action, &mut self.elements);
                self.clear_expiry_if_absent();
                return reply;
            }
            _ => return Value::Integer(self.edit(op)),
        };
        *self = next;
        reply
    }

    fn clear_expiry_if_absent(&mut self) {
        if !self.exists() {
            self.expiry = Expiry::Never;
        }
    }

    /// Applies a step that modifies only part of the content and has an integer reply.
    fn edit(&mut self, op: &Op) -> i64 {
        let parse = |text: &[u8]| String::from_utf8_lossy(text).parse::<i64>().unwrap_or(0);
        match op {
            Op::Append(operand) => {
                let text = self.string.get_or_insert_default();
                text.extend(operand.bytes());
                text.len() as i64
            }
            Op::Increment(operand) => {
                let sum = self.string.as_deref().map_or(0, parse) + operand;
                self.string = Some(sum.to_string().into());
                sum
            }
            Op::SetBit(offset, bit) => {
                let text = self.string.get_or_insert_default();
                let mask = 0x80 >> (offset % 8);
                text.resize(text.len().max(offset / 8 + 1), 0);
                let old = text[offset / 8];
                text[offset / 8] = if *bit { old | mask } else { old & !mask };
                (old & mask != 0).into()
            }
            Op::CountBits => {
                self.string.iter().flatten().map(|it| i64::from(it.count_ones())).sum()
            }
            Op::SetField(name, value) => {
                self.fields.insert(name.clone(), value.clone()).is_none().into()
            }
            Op::IncrementField(name, operand) => {
                let sum = self.fields.get(name).map_or(0, |it| parse(it.as_bytes())) + operand;
                self.fields.insert(name.clone(), sum.to_string());
                sum
            }
            Op::DeleteField(name) => {
                let existed = self.fields.remove(name).is_some();
                self.clear_expiry_if_absent();
                existed.into()
            }
            Op::Expire => {
                self.expiry = Expiry::Distant;
                self.clear_expiry_if_absent();
                self.exists().into()
            }
            Op::Persist => (std::mem::take(&mut self.expiry) == Expiry::Distant).into(),
            other => unreachable!("{other:?} replaces or reads the whole content"),
        }
    }
}
