//! Calls of the API as commands of clients, which another node can run in their place.
//!
//! In a cluster, changes of one key are best proposed by one node: two nodes that do it at the same
//! time get in each other's way, and may not learn the outcome of their proposals. A client's request
//! is forwarded to that node as it is; a call is forwarded as the command that does the same.
//!
//! Calls without such a command stay here: a closure cannot be sent, and no command returns a
//! version.

use crate::reply_to::Part;
use crate::resp::{Protocol, Value, parse_reply};
use crate::shard::{Condition, Expiry, SetOptions, SetOutcome};

/// A command: its name, and its arguments.
pub type Words = Vec<Vec<u8>>;

/// The protocol of the replies that calls read.
pub(crate) const PROTOCOL: Protocol = Protocol::Resp2;

/// A command that does the same as a call.
pub struct Equivalent<T> {
    /// The command, with its name.
    pub words: Words,
    /// Converts the reply to the call's result; `None` for a reply that the command cannot give.
    pub read: fn(Value) -> Option<T>,
}

fn words<const N: usize>(words: [&[u8]; N]) -> Words {
    words.map(<[u8]>::to_vec).to_vec()
}

/// `INCRBY`
pub fn increment(key: &[u8], delta: i64) -> Words {
    words([b"INCRBY", key, delta.to_string().as_bytes()])
}

/// `APPEND`
pub fn append(key: &[u8], suffix: &[u8]) -> Words {
    words([b"APPEND", key, suffix])
}

/// `DEL`
pub fn delete(key: &[u8]) -> Words {
    words([b"DEL", key])
}

/// `HSET`
pub fn set_fields(key: &[u8], fields: &[(Vec<u8>, Vec<u8>)]) -> Words {
    let pairs = fields.iter().flat_map(|(name, value)| [name.clone(), value.clone()]);
    words([b"HSET", key]).into_iter().chain(pairs).collect()
}

/// `HDEL`
pub fn delete_field(key: &[u8], field: &[u8]) -> Words {
    words([b"HDEL", key, field])
}

/// `HINCRBY`
pub fn increment_field(key: &[u8], field: &[u8], delta: i64) -> Words {
    words([b"HINCRBY", key, field, delta.to_string().as_bytes()])
}

/// `GETDEL`
pub fn take(key: &[u8]) -> Words {
    words([b"GETDEL", key])
}

/// `None` for conditions on versions.
pub fn set(key: &[u8], value: &[u8], options: &SetOptions) -> Option<Words> {
    let mut set = words([b"SET", key, value]);
    match &options.condition {
        Condition::Always => {}
        Condition::Absent => set.push(b"NX".to_vec()),
        Condition::Present => set.push(b"XX".to_vec()),
        Condition::Equals(value) => set.extend([b"IFEQ".to_vec(), value.clone()]),
        Condition::Version(_) => return None,
    }
    match options.expiry {
        Expiry::Never => {}
        Expiry::Keep => set.push(b"KEEPTTL".to_vec()),
        expiry => set.extend(time(expiry, [b"PX", b"PXAT"])?),
    }
    Some(set)
}

/// `None` if the expiry stays as it is.
pub fn get_and_expire(key: &[u8], expiry: Expiry) -> Option<Words> {
    let mut touch = words([b"GETEX", key]);
    match expiry {
        Expiry::Never => touch.push(b"PERSIST".to_vec()),
        expiry => touch.extend(time(expiry, [b"PX", b"PXAT"])?),
    }
    Some(touch)
}

/// `None` for no expiry: PERSIST does not say whether there is a value.
pub fn expire(key: &[u8], expiry: Expiry) -> Option<Words> {
    let [name, time] = time(expiry, [b"PEXPIRE", b"PEXPIREAT"])?;
    Some(vec![name, key.to_vec(), time])
}

/// The time in milliseconds, after the name for relative or for absolute times.
fn time(expiry: Expiry, [relative, absolute]: [&[u8]; 2]) -> Option<[Vec<u8>; 2]> {
    let (name, millis) = match expiry {
        Expiry::Never | Expiry::Keep => return None,
        Expiry::After(duration) => (relative, duration.as_millis()),
        Expiry::At(time) => (absolute, u128::from(time.as_millis())),
    };
    Some([name.to_vec(), millis.to_string().into_bytes()])
}

/// Converts the reply of another node.
pub(crate) fn value_of(part: &Part, bytes: &[u8]) -> Option<Value> {
    match part {
        Part::Count(counts) => Some(Value::Integer((*counts).into())),
        Part::Reply => parse_reply(bytes).ok().flatten().map(|(value, _)| value),
        Part::Failed | Part::Wait => None,
    }
}

/// Reads a reply that is a number; `None` for another.
pub fn integer(reply: Value) -> Option<i64> {
    if let Value::Integer(number) = reply { Some(number) } else { None }
}

/// Reads a reply that is a length; `None` for another.
pub fn length(reply: Value) -> Option<usize> {
    integer(reply).and_then(|length| length.try_into().ok())
}

/// Reads a reply that is 0 or 1; `None` for another.
pub fn flag(reply: Value) -> Option<bool> {
    integer(reply).map(|number| number != 0)
}

/// Reads a reply that is a value or null; `None` for another.
pub fn value(reply: Value) -> Option<Option<Vec<u8>>> {
    match reply {
        Value::Null => Some(None),
        Value::Bulk(value) => Some(Some(value)),
        _ => None,
    }
}

/// The version is reported separately.
pub fn outcome(reply: Value) -> Option<SetOutcome> {
    match reply {
        Value::Null => Some(SetOutcome::ConditionFailed),
        Value::Simple(_) => Some(SetOutcome::Written(gridkv_cluster::Version::ZERO)),
        _ => None,
    }
}
