//! A model of the values that the soak test's keys may hold, given the replies that clients have
//! received. It does no I/O.
//!
//! A [`Register`] has one client, which uses it at `linearizable`. A [`SharedCounter`] is
//! incremented by all clients.
//!
//! A write with an unknown outcome adds a possible content without removing any. It may become
//! visible after a read has missed it, so a read only rules out the contents that *precede* the one
//! it finds. An acknowledged write that modifies the key rules out all others. For that to hold,
//! the client must not start such a write while the unknown one may still be waiting in a paused
//! node.

use std::collections::{BTreeMap, BTreeSet};

use gridkv_core::resp::Value;

use super::collections::{Action, Element, Kind};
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

/// One command on a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Op {
    Get,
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

/// Commands that take effect atomically.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    Single(Op),
    Transaction(Vec<Op>),
    Script(Vec<Op>),
}

impl Op {
    fn args(&self, key: &str) -> Vec<String> {
        let line = match self {
            Self::Get => format!("GET {key}"),
            Self::GetSet(value) => format!("SET {key} {value} GET"),
            Self::SetIfAbsent(value) => format!("SET {key} {value} NX"),
            Self::SetExpiring(value) => format!("SET {key} {value} EX {LONG_TTL}"),
            Self::Append(suffix) => format!("APPEND {key} {suffix}"),
            Self::GetDelete => format!("GETDEL {key}"),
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
        line.split(' ').map(str::to_owned).collect()
    }
}

impl Request {
    /// Sorts a reply whose order is unspecified.
    fn normalize(&self, mut reply: Value) -> Value {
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
    pub(crate) fn commands(&self, key: &str) -> Vec<Vec<String>> {
        match self {
            Self::Single(op) => vec![op.args(key)],
            Self::Transaction(ops) => {
                let queued = ops.iter().map(|op| op.args(key));
                let (begin, end) = (vec!["MULTI".to_owned()], vec!["EXEC".to_owned()]);
                [begin].into_iter().chain(queued).chain([end]).collect()
            }
            Self::Script(ops) => {
                let mut all = ["EVAL", SCRIPT, "1", key].map(str::to_owned).to_vec();
                for args in ops.iter().map(|op| op.args(key)) {
                    all.push(args.len().to_string());
                    all.extend(args);
                }
                vec![all]
            }
        }
    }
}

/// The content of a key: either a string, hash fields or the elements of another collection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Content {
    string: Option<Vec<u8>>,
    fields: BTreeMap<String, String>,
    elements: Vec<Element>,
    expires: bool,
}

impl Content {
    fn exists(&self) -> bool {
        self.string.is_some() || !self.fields.is_empty() || !self.elements.is_empty()
    }

    /// Returns the content after a request, and the expected reply.
    fn execute(&self, request: &Request) -> (Self, Value) {
        let mut next = self.clone();
        let reply = match request {
            Request::Single(op) => next.apply(op),
            Request::Transaction(ops) | Request::Script(ops) => {
                Value::Array(ops.iter().map(|op| next.apply(op)).collect())
            }
        };
        (next, reply)
    }

    fn apply(&mut self, op: &Op) -> Value {
        let existed = self.exists();
        let old = self.string.as_ref().map_or(Value::Null, bulk);
        let text = |value: &str| Self { string: Some(value.into()), ..Self::default() };
        let (next, reply) = match op {
            Op::Get => return old,
            Op::SetIfAbsent(_) if existed => return Value::Null,
            Op::SetIfAbsent(value) => (text(value), ok()),
            Op::GetSet(value) => (text(value), old),
            Op::SetExpiring(value) => (Self { expires: true, ..text(value) }, ok()),
            Op::GetDelete => (Self::default(), old),
            Op::Delete => (Self::default(), Value::Integer(existed.into())),
            Op::GetFields => {
                let args = self.fields.iter().flat_map(|(name, value)| [bulk(name), bulk(value)]);
                return Value::Array(args.collect());
            }
            Op::Collection(kind, action) => {
                let reply = kind.apply(action, &mut self.elements);
                self.expires &= self.exists();
                return reply;
            }
            _ => return Value::Integer(self.edit(op)),
        };
        *self = next;
        reply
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
                self.expires &= self.exists();
                existed.into()
            }
            Op::Expire => {
                self.expires = self.exists();
                self.expires.into()
            }
            Op::Persist => std::mem::take(&mut self.expires).into(),
            other => unreachable!("{other:?} replaces or reads the whole content"),
        }
    }
}

/// The possible contents of a key. Each one comes after those that it was derived from.
#[derive(Clone, Debug)]
pub(crate) struct Register(Vec<Content>);

impl Default for Register {
    fn default() -> Self {
        Self(vec![Content::default()])
    }
}

impl Register {
    /// Records a request with an unknown outcome.
    pub(crate) fn record_unknown(&mut self, request: &Request) {
        let changed = |old: &Content| Some(old.execute(request).0).filter(|new| new != old);
        let successors: Vec<Content> = self.0.iter().filter_map(changed).collect();
        self.0.extend(successors);
    }

    /// Checks the reply to a linearizable request, and narrows the possible contents accordingly.
    pub(crate) fn check_reply(&mut self, request: &Request, reply: &Value) -> Result<(), String> {
        let reply = &request.normalize(reply.clone());
        let outcomes: Vec<_> = self.0.iter().map(|old| (old, old.execute(request))).collect();
        let matching = || outcomes.iter().filter(|(_, (_, expected))| expected == reply);
        let Some(first) = outcomes.iter().position(|(_, (_, expected))| expected == reply) else {
            let expected: Vec<_> =
                outcomes.iter().map(|(_, (_, reply))| abbreviate(reply)).collect();
            let request: String = format!("{request:?}").chars().take(300).collect();
            return Err(format!("{request} returned {}, not {expected:?}", abbreviate(reply)));
        };
        let has_written = matching().all(|(old, (new, _))| *old != new);
        let remaining = outcomes[first..].iter().filter_map(|(old, (new, expected))| {
            if expected == reply { Some(new) } else { Some(*old).filter(|_| !has_written) }
        });
        let mut possible: Vec<Content> = remaining.cloned().collect();
        possible.dedup();
        self.0 = possible;
        Ok(())
    }

    /// Returns true if some possible content agrees with `exists`.
    pub(crate) fn allows(&self, exists: bool) -> bool {
        self.0.iter().any(|content| content.exists() == exists)
    }
}

/// Abbreviates a reply for an error message.
fn abbreviate(reply: &Value) -> String {
    match reply {
        Value::Bulk(bytes) => {
            format!("{} ({} bytes)", bytes[..bytes.len().min(40)].escape_ascii(), bytes.len())
        }
        Value::Array(all) => {
            format!("[{}]", all.iter().map(abbreviate).collect::<Vec<_>>().join(", "))
        }
        other => format!("{other:?}"),
    }
}

/// A counter that several clients increment concurrently.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedCounter {
    /// Number of increments that were started and not rejected.
    started_count: i64,
    acked_count: i64,
    /// The highest replies received.
    replies: BTreeSet<i64>,
}

impl SharedCounter {
    /// Records an increment before it is sent. Returns the value that its reply must exceed.
    pub(crate) fn begin(&mut self) -> i64 {
        self.started_count += 1;
        self.floor()
    }

    pub(crate) fn on_rejected(&mut self) {
        self.started_count -= 1;
    }

    /// Checks the reply to an increment. `floor` is the value returned by [`SharedCounter::begin`].
    pub(crate) fn check_reply(&mut self, floor: i64, reply: i64) -> Result<(), String> {
        if reply <= floor || reply > self.started_count || !self.replies.insert(reply) {
            let max = self.started_count;
            return Err(format!("INCR gives {reply}, not a new number above {floor}, up to {max}"));
        }
        self.acked_count += 1;
        if self.replies.len() > 1_000 {
            self.replies.pop_first();
        }
        Ok(())
    }

    /// Checks the counter's value while no client is incrementing it.
    pub(crate) fn check(&self, value: i64) -> Result<(), String> {
        let range = self.floor()..=self.started_count;
        range.contains(&value).then_some(()).ok_or_else(|| format!("{value} is not in {range:?}"))
    }

    fn floor(&self) -> i64 {
        self.replies.last().map_or(0, |highest| self.acked_count.max(*highest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GET: Request = Request::Single(Op::Get);

    fn add(number: i64) -> Request {
        Request::Single(Op::Increment(number))
    }

    #[test]
    fn lost_write_is_detected() {
        let mut key = Register::default();
        key.check_reply(&add(1), &Value::Integer(1)).unwrap();
        key.check_reply(&add(2), &Value::Integer(3)).unwrap();
        key.check_reply(&GET, &bulk("1")).unwrap_err();
        key.check_reply(&add(1), &Value::Integer(2)).unwrap_err();
        assert!(!key.allows(false));
    }

    #[test]
    fn unknown_write_may_surface_late_but_once() {
        let mut key = Register::default();
        key.record_unknown(&add(5));
        key.check_reply(&GET, &Value::Null).unwrap();
        key.check_reply(&GET, &bulk("10")).unwrap_err();
        key.check_reply(&GET, &bulk("5")).unwrap();
        key.check_reply(&GET, &Value::Null).unwrap_err();
    }

    /// Deleting a missing key writes nothing, so it does not settle an unknown write.
    #[test]
    fn only_a_change_settles_an_unknown_write() {
        let mut key = Register::default();
        key.record_unknown(&add(5));
        key.check_reply(&Request::Single(Op::Delete), &Value::Integer(0)).unwrap();
        assert!(key.allows(true));
        key.check_reply(&add(1), &Value::Integer(1)).unwrap();
        key.check_reply(&GET, &bulk("5")).unwrap_err();
    }

    #[test]
    fn partial_transaction_is_detected() {
        let set = |field: &str| Op::SetField(field.to_owned(), "v".to_owned());
        let mut key = Register::default();
        key.record_unknown(&Request::Transaction(vec![set("a"), set("b")]));
        let found = |args: &[&str]| Value::Array(args.iter().map(bulk).collect());
        key.check_reply(&Request::Single(Op::GetFields), &found(&["a", "v"])).unwrap_err();
        key.check_reply(&Request::Single(Op::GetFields), &found(&["a", "v", "b", "v"])).unwrap();
    }

    #[test]
    fn duplicate_increment_reply_is_detected() {
        let mut counter = SharedCounter::default();
        let floors = [counter.begin(), counter.begin(), counter.begin()];
        counter.check_reply(floors[0], 2).unwrap();
        counter.check_reply(floors[1], 2).unwrap_err();
        counter.check_reply(floors[1], 1).unwrap();
        let found = [1, 2, 3, 4].map(|value| counter.check(value).is_ok());
        assert_eq!(found, [false, true, true, false], "the third increment is unknown");
    }
}
