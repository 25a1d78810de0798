//! A model of the values that the soak test's keys may hold, given the replies that clients have
//! received. It does no I/O.
//!
//! A [`Key`] has one client, which uses it at `linearizable`. A [`SharedCounter`] is incremented by
//! all clients.
//!
//! A write with an unknown outcome adds a possible content without removing any. It may become
//! visible after a read has missed it, so a read only rules out the contents that *precede* the one
//! it finds. An acknowledged write that modifies the key rules out all others. For that to hold,
//! the client must not start such a write while the unknown one may still be waiting in a paused
//! node.

use std::collections::{BTreeMap, BTreeSet};

use gridkv_core::resp::Value;

use crate::client::{bulk, ok};

/// An expiry time that no run reaches, in seconds.
const FAR: &str = "100000000";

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
pub(super) enum Step {
    Get,
    Swap(String),
    SetIfAbsent(String),
    SetExpiring(String),
    Append(String),
    Take,
    Add(i64),
    SetBit(usize, bool),
    CountBits,
    Fields,
    SetField(String, String),
    AddToField(String, i64),
    DeleteField(String),
    Delete,
    Expire,
    Persist,
}

/// Commands that take effect atomically.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Request {
    Single(Step),
    Transaction(Vec<Step>),
    Script(Vec<Step>),
}

impl Step {
    fn words(&self, key: &str) -> Vec<String> {
        let line = match self {
            Self::Get => format!("GET {key}"),
            Self::Swap(value) => format!("SET {key} {value} GET"),
            Self::SetIfAbsent(value) => format!("SET {key} {value} NX"),
            Self::SetExpiring(value) => format!("SET {key} {value} EX {FAR}"),
            Self::Append(more) => format!("APPEND {key} {more}"),
            Self::Take => format!("GETDEL {key}"),
            Self::Add(number) => format!("INCRBY {key} {number}"),
            Self::SetBit(at, bit) => format!("SETBIT {key} {at} {}", u8::from(*bit)),
            Self::CountBits => format!("BITCOUNT {key}"),
            Self::Fields => format!("HGETALL {key}"),
            Self::SetField(field, value) => format!("HSET {key} {field} {value}"),
            Self::AddToField(field, number) => format!("HINCRBY {key} {field} {number}"),
            Self::DeleteField(field) => format!("HDEL {key} {field}"),
            Self::Delete => format!("DEL {key}"),
            Self::Expire => format!("EXPIRE {key} {FAR}"),
            Self::Persist => format!("PERSIST {key}"),
        };
        line.split(' ').map(str::to_owned).collect()
    }
}

impl Request {
    /// Returns the commands to send. The reply to the last one is the reply to the request.
    pub(super) fn commands(&self, key: &str) -> Vec<Vec<String>> {
        match self {
            Self::Single(step) => vec![step.words(key)],
            Self::Transaction(steps) => {
                let queued = steps.iter().map(|step| step.words(key));
                let (begin, end) = (vec!["MULTI".to_owned()], vec!["EXEC".to_owned()]);
                [begin].into_iter().chain(queued).chain([end]).collect()
            }
            Self::Script(steps) => {
                let mut all = ["EVAL", SCRIPT, "1", key].map(str::to_owned).to_vec();
                for words in steps.iter().map(|step| step.words(key)) {
                    all.push(words.len().to_string());
                    all.extend(words);
                }
                vec![all]
            }
        }
    }
}

/// The content of a key: a string or hash fields, never both.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Content {
    text: Option<Vec<u8>>,
    fields: BTreeMap<String, String>,
    expires: bool,
}

impl Content {
    fn is_there(&self) -> bool {
        self.text.is_some() || !self.fields.is_empty()
    }

    /// Returns the content after a request, and the expected reply.
    fn after(&self, request: &Request) -> (Self, Value) {
        let mut next = self.clone();
        let reply = match request {
            Request::Single(step) => next.apply(step),
            Request::Transaction(steps) | Request::Script(steps) => {
                Value::Array(steps.iter().map(|step| next.apply(step)).collect())
            }
        };
        (next, reply)
    }

    fn apply(&mut self, step: &Step) -> Value {
        let was_there = self.is_there();
        let old = self.text.as_ref().map_or(Value::Null, bulk);
        let text = |value: &str| Self { text: Some(value.into()), ..Self::default() };
        let (next, reply) = match step {
            Step::Get => return old,
            Step::SetIfAbsent(_) if was_there => return Value::Null,
            Step::SetIfAbsent(value) => (text(value), ok()),
            Step::Swap(value) => (text(value), old),
            Step::SetExpiring(value) => (Self { expires: true, ..text(value) }, ok()),
            Step::Take => (Self::default(), old),
            Step::Delete => (Self::default(), Value::Integer(was_there.into())),
            Step::Fields => {
                let words = self.fields.iter().flat_map(|(name, value)| [bulk(name), bulk(value)]);
                return Value::Array(words.collect());
            }
            _ => return Value::Integer(self.edit(step)),
        };
        *self = next;
        reply
    }

    /// Applies a step that modifies only part of the content and has an integer reply.
    fn edit(&mut self, step: &Step) -> i64 {
        let number = |text: &[u8]| String::from_utf8_lossy(text).parse::<i64>().unwrap_or(0);
        match step {
            Step::Append(more) => {
                let text = self.text.get_or_insert_default();
                text.extend(more.bytes());
                text.len() as i64
            }
            Step::Add(more) => {
                let sum = self.text.as_deref().map_or(0, number) + more;
                self.text = Some(sum.to_string().into());
                sum
            }
            Step::SetBit(at, bit) => {
                let text = self.text.get_or_insert_default();
                let mask = 0x80 >> (at % 8);
                text.resize(text.len().max(at / 8 + 1), 0);
                let old = text[at / 8];
                text[at / 8] = if *bit { old | mask } else { old & !mask };
                (old & mask != 0).into()
            }
            Step::CountBits => {
                self.text.iter().flatten().map(|it| i64::from(it.count_ones())).sum()
            }
            Step::SetField(name, value) => {
                self.fields.insert(name.clone(), value.clone()).is_none().into()
            }
            Step::AddToField(name, more) => {
                let sum = self.fields.get(name).map_or(0, |it| number(it.as_bytes())) + more;
                self.fields.insert(name.clone(), sum.to_string());
                sum
            }
            Step::DeleteField(name) => {
                let was_there = self.fields.remove(name).is_some();
                self.expires &= self.is_there();
                was_there.into()
            }
            Step::Expire => {
                self.expires = self.is_there();
                self.expires.into()
            }
            Step::Persist => std::mem::take(&mut self.expires).into(),
            other => unreachable!("{other:?} replaces or reads the whole content"),
        }
    }
}

/// The possible contents of a key. Each one comes after those that it was derived from.
#[derive(Clone, Debug)]
pub(super) struct Key(Vec<Content>);

impl Default for Key {
    fn default() -> Self {
        Self(vec![Content::default()])
    }
}

impl Key {
    /// Records a request with an unknown outcome.
    pub(super) fn record_unknown(&mut self, request: &Request) {
        let changed = |old: &Content| Some(old.after(request).0).filter(|new| new != old);
        let more: Vec<Content> = self.0.iter().filter_map(changed).collect();
        self.0.extend(more);
    }

    /// Checks the reply to a linearizable request, and narrows the possible contents accordingly.
    pub(super) fn answered(&mut self, request: &Request, reply: &Value) -> Result<(), String> {
        let outcomes: Vec<_> = self.0.iter().map(|old| (old, old.after(request))).collect();
        let fitting = || outcomes.iter().filter(|(_, (_, expected))| expected == reply);
        let Some(first) = outcomes.iter().position(|(_, (_, expected))| expected == reply) else {
            let expected: Vec<_> = outcomes.iter().map(|(_, (_, reply))| shown(reply)).collect();
            let request: String = format!("{request:?}").chars().take(300).collect();
            return Err(format!("{request} returned {}, not {expected:?}", shown(reply)));
        };
        let has_written = fitting().all(|(old, (new, _))| *old != new);
        let kept = outcomes[first..].iter().filter_map(|(old, (new, expected))| {
            if expected == reply { Some(new) } else { Some(*old).filter(|_| !has_written) }
        });
        let mut possible: Vec<Content> = kept.cloned().collect();
        possible.dedup();
        self.0 = possible;
        Ok(())
    }

    /// Returns true if some possible content agrees with `exists`.
    pub(super) fn allows(&self, is_there: bool) -> bool {
        self.0.iter().any(|content| content.is_there() == is_there)
    }
}

/// Abbreviates a reply for an error message.
fn shown(reply: &Value) -> String {
    match reply {
        Value::Bulk(bytes) => {
            format!("{} ({} bytes)", bytes[..bytes.len().min(40)].escape_ascii(), bytes.len())
        }
        Value::Array(all) => format!("[{}]", all.iter().map(shown).collect::<Vec<_>>().join(", ")),
        other => format!("{other:?}"),
    }
}

/// A counter that several clients increment concurrently.
#[derive(Clone, Debug, Default)]
pub(super) struct SharedCounter {
    /// Number of increments that were started and not rejected.
    begun: i64,
    done: i64,
    /// The highest replies received.
    given: BTreeSet<i64>,
}

impl SharedCounter {
    /// Records an increment before it is sent. Returns the value that its reply must exceed.
    pub(super) fn begin(&mut self) -> i64 {
        self.begun += 1;
        self.floor()
    }

    pub(super) fn refused(&mut self) {
        self.begun -= 1;
    }

    /// Checks the reply to an increment. `floor` is the value returned by [`SharedCounter::begin`].
    pub(super) fn answered(&mut self, floor: i64, reply: i64) -> Result<(), String> {
        if reply <= floor || reply > self.begun || !self.given.insert(reply) {
            let most = self.begun;
            return Err(format!(
                "INCR gives {reply}, not a new number above {floor}, up to {most}"
            ));
        }
        self.done += 1;
        if self.given.len() > 1_000 {
            self.given.pop_first();
        }
        Ok(())
    }

    /// Checks the counter's value while no client is incrementing it.
    pub(super) fn check(&self, value: i64) -> Result<(), String> {
        let range = self.floor()..=self.begun;
        range.contains(&value).then_some(()).ok_or_else(|| format!("{value} is not in {range:?}"))
    }

    fn floor(&self) -> i64 {
        self.given.last().map_or(0, |highest| self.done.max(*highest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GET: Request = Request::Single(Step::Get);

    fn add(number: i64) -> Request {
        Request::Single(Step::Add(number))
    }

    #[test]
    fn lost_write_is_detected() {
        let mut key = Key::default();
        key.answered(&add(1), &Value::Integer(1)).unwrap();
        key.answered(&add(2), &Value::Integer(3)).unwrap();
        key.answered(&GET, &bulk("1")).unwrap_err();
        key.answered(&add(1), &Value::Integer(2)).unwrap_err();
        assert!(!key.allows(false));
    }

    #[test]
    fn unknown_write_may_surface_late_but_once() {
        let mut key = Key::default();
        key.record_unknown(&add(5));
        key.answered(&GET, &Value::Null).unwrap();
        key.answered(&GET, &bulk("10")).unwrap_err();
        key.answered(&GET, &bulk("5")).unwrap();
        key.answered(&GET, &Value::Null).unwrap_err();
    }

    /// Deleting a missing key writes nothing, so it does not settle an unknown write.
    #[test]
    fn only_a_change_settles_an_unknown_write() {
        let mut key = Key::default();
        key.record_unknown(&add(5));
        key.answered(&Request::Single(Step::Delete), &Value::Integer(0)).unwrap();
        assert!(key.allows(true));
        key.answered(&add(1), &Value::Integer(1)).unwrap();
        key.answered(&GET, &bulk("5")).unwrap_err();
    }

    #[test]
    fn partial_transaction_is_detected() {
        let set = |field: &str| Step::SetField(field.to_owned(), "v".to_owned());
        let mut key = Key::default();
        key.record_unknown(&Request::Transaction(vec![set("a"), set("b")]));
        let found = |words: &[&str]| Value::Array(words.iter().map(bulk).collect());
        key.answered(&Request::Single(Step::Fields), &found(&["a", "v"])).unwrap_err();
        key.answered(&Request::Single(Step::Fields), &found(&["a", "v", "b", "v"])).unwrap();
    }

    #[test]
    fn duplicate_increment_reply_is_detected() {
        let mut counter = SharedCounter::default();
        let floors = [counter.begin(), counter.begin(), counter.begin()];
        counter.answered(floors[0], 2).unwrap();
        counter.answered(floors[1], 2).unwrap_err();
        counter.answered(floors[1], 1).unwrap();
        let found = [1, 2, 3, 4].map(|value| counter.check(value).is_ok());
        assert_eq!(found, [false, true, true, false], "the third increment is unknown");
    }
}
