//! The model of lists, sets, sorted sets and streams.
//!
//! Collections grow to hundreds of elements before they are deleted, so that they span many pages.
//! Some elements are too long to be stored in a page.

use fastrand::Rng;
use gridkv_core::resp::Value;

use crate::client::bulk;

const STREAM_LEN_MAX: usize = 100;

/// A score or a stream ID (zero in lists and sets), and a text.
pub(crate) type Element = (u64, String);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    List,
    Set,
    SortedSet,
    Stream,
}

/// One command on a collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    ReadAll,
    Count,
    /// Adds elements. A stream takes exactly one.
    Add(Vec<Element>),
    /// Removes all elements with this text. Not for streams.
    Remove(String),
    /// Removes the first element. Only for lists and sorted sets.
    Pop,
}

impl Kind {
    pub(crate) fn of_family(family: &str) -> Option<Self> {
        match family {
            "lists" => Some(Self::List),
            "sets" => Some(Self::Set),
            "sorted sets" => Some(Self::SortedSet),
            "streams" => Some(Self::Stream),
            _ => None,
        }
    }

    /// Returns a random command. `serial` must increase with each call.
    pub(crate) fn random_action(self, rng: &mut Rng, serial: u64) -> Action {
        let text = |rng: &mut Rng| {
            let number = rng.usize(..400);
            format!("{number}{}", ".".repeat(if number < 10 { 1_500 } else { number }))
        };
        match (self, rng.u8(..10)) {
            (_, 0) => Action::Count,
            (Self::Stream, _) => Action::Add(vec![(serial, text(rng))]),
            (Self::List | Self::SortedSet, 1..3) => Action::Pop,
            (_, 1..5) => Action::Remove(text(rng)),
            _ => {
                let score_max = if self == Self::SortedSet { 100 } else { 0 };
                let count = rng.usize(1..20);
                Action::Add((0..count).map(|_| (rng.u64(..=score_max), text(rng))).collect())
            }
        }
    }

    /// Returns the command, with its arguments separated by spaces.
    pub(crate) fn command_line(self, action: &Action, key: &str) -> String {
        let choose = |names: [&'static str; 4]| names[self as usize];
        match action {
            Action::ReadAll => {
                let name = choose(["LRANGE", "SMEMBERS", "ZRANGE", "XRANGE"]);
                format!("{name} {key}{}", choose([" 0 -1", "", " 0 -1 WITHSCORES", " - +"]))
            }
            Action::Count => format!("{} {key}", choose(["LLEN", "SCARD", "ZCARD", "XLEN"])),
            Action::Add(elements) => {
                let arguments = elements.iter().map(|(number, text)| match self {
                    Self::List | Self::Set => text.clone(),
                    Self::SortedSet => format!("{number} {text}"),
                    Self::Stream => format!("MAXLEN {STREAM_LEN_MAX} {number}-0 field {text}"),
                });
                let name = choose(["RPUSH", "SADD", "ZADD", "XADD"]);
                format!("{name} {key} {}", arguments.collect::<Vec<_>>().join(" "))
            }
            Action::Remove(text) if self == Self::List => format!("LREM {key} 0 {text}"),
            Action::Remove(text) if self == Self::Set => format!("SREM {key} {text}"),
            Action::Remove(text) => format!("ZREM {key} {text}"),
            Action::Pop if self == Self::List => format!("LPOP {key}"),
            Action::Pop => format!("ZPOPMIN {key}"),
        }
    }

    /// Applies a command, and returns the expected reply. The members of a set are sorted.
    pub(crate) fn apply(self, action: &Action, elements: &mut Vec<Element>) -> Value {
        let old_len = elements.len();
        let count = match (self, action) {
            (_, Action::ReadAll) => return self.reply(elements),
            (_, Action::Count) => old_len,
            (Self::List, Action::Add(added)) => {
                elements.extend_from_slice(added);
                elements.len()
            }
            (Self::Stream, Action::Add(added)) => {
                elements.extend_from_slice(added);
                elements.drain(..elements.len().saturating_sub(STREAM_LEN_MAX));
                return bulk(format!("{}-0", added[0].0));
            }
            (_, Action::Add(added)) => {
                for element in added {
                    elements.retain(|it| it.1 != element.1);
                    elements.insert(elements.partition_point(|it| it < element), element.clone());
                }
                elements.len() - old_len
            }
            (_, Action::Remove(text)) => {
                elements.retain(|it| it.1 != *text);
                old_len - elements.len()
            }
            (Self::List, Action::Pop) if old_len == 0 => return Value::Null,
            (Self::List, Action::Pop) => return bulk(elements.remove(0).1),
            (_, Action::Pop) => return self.reply(elements.drain(..old_len.min(1)).as_slice()),
        };
        Value::Integer(count as i64)
    }

    fn reply(self, elements: &[Element]) -> Value {
        let items = elements.iter().flat_map(|(number, text)| match self {
            Self::List | Self::Set => vec![bulk(text)],
            Self::SortedSet => vec![bulk(text), bulk(number.to_string())],
            Self::Stream => {
                let fields = Value::Array(vec![bulk("field"), bulk(text)]);
                vec![Value::Array(vec![bulk(format!("{number}-0")), fields])]
            }
        });
        Value::Array(items.collect())
    }
}
