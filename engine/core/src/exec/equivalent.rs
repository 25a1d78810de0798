//! Translates embedded API calls into equivalent client commands that another node can run.
//!
//! In a cluster, a single node should propose all read-modify-writes of a key. Concurrent proposers
//! preempt each other and may not learn the outcome of their proposals. A client request is
//! forwarded to the proposer unchanged, and an API call is forwarded as its equivalent command.
//!
//! Calls without an equivalent command run on the local node: a closure cannot be sent, and no
//! command returns a version.

use crate::reply_to::PartOutcome;
use crate::resp::{Protocol, Value, parse_reply};
use crate::shard::{Condition, Expiry, SetOptions, SetOutcome};

/// A command name followed by its arguments.
pub type OwnedArgs = Vec<Vec<u8>>;

/// The protocol of the replies to equivalent commands.
pub(crate) const PROTOCOL: Protocol = Protocol::Resp2;

/// A command that is equivalent to an API call.
pub struct EquivalentCommand<T> {
    /// The command name and arguments.
    pub args: OwnedArgs,
    /// Converts the reply to the call's result. Returns `None` for a reply that the command cannot
    /// produce.
    pub decode: fn(Value) -> Option<T>,
}

fn to_args<const N: usize>(args: [&[u8]; N]) -> OwnedArgs {
    args.map(<[u8]>::to_vec).to_vec()
}

/// `INCRBY`
pub fn increment(key: &[u8], delta: i64) -> OwnedArgs {
    to_args([b"INCRBY", key, delta.to_string().as_bytes()])
}

/// `APPEND`
pub fn append(key: &[u8], suffix: &[u8]) -> OwnedArgs {
    to_args([b"APPEND", key, suffix])
}

/// `DEL`
pub fn delete(key: &[u8]) -> OwnedArgs {
    to_args([b"DEL", key])
}

/// `HSET`
pub fn set_fields(key: &[u8], fields: &[(Vec<u8>, Vec<u8>)]) -> OwnedArgs {
    let pairs = fields.iter().flat_map(|(name, value)| [name.clone(), value.clone()]);
    to_args([b"HSET", key]).into_iter().chain(pairs).collect()
}

/// `HDEL`
pub fn delete_field(key: &[u8], field: &[u8]) -> OwnedArgs {
    to_args([b"HDEL", key, field])
}

/// `HINCRBY`
pub fn increment_field(key: &[u8], field: &[u8], delta: i64) -> OwnedArgs {
    to_args([b"HINCRBY", key, field, delta.to_string().as_bytes()])
}

/// `GETDEL`
pub fn take(key: &[u8]) -> OwnedArgs {
    to_args([b"GETDEL", key])
}

/// `SET`. Returns `None` for a version condition, which no command can express.
pub fn set(key: &[u8], value: &[u8], options: &SetOptions) -> Option<OwnedArgs> {
    let mut command = to_args([b"SET", key, value]);
    match &options.condition {
        Condition::Always => {}
        Condition::Absent => command.push(b"NX".to_vec()),
        Condition::Present => command.push(b"XX".to_vec()),
        Condition::Equals(value) => command.extend([b"IFEQ".to_vec(), value.clone()]),
        Condition::Version(_) => return None,
    }
    match options.expiry {
        Expiry::Never => {}
        Expiry::Keep => command.push(b"KEEPTTL".to_vec()),
        expiry => command.extend(expiry_args(expiry, [b"PX", b"PXAT"])?),
    }
    Some(command)
}

/// `GETEX`. Returns `None` if the expiry is to stay unchanged.
pub fn get_and_expire(key: &[u8], expiry: Expiry) -> Option<OwnedArgs> {
    let mut command = to_args([b"GETEX", key]);
    match expiry {
        Expiry::Never => command.push(b"PERSIST".to_vec()),
        expiry => command.extend(expiry_args(expiry, [b"PX", b"PXAT"])?),
    }
    Some(command)
}

/// `PEXPIRE` or `PEXPIREAT`. Returns `None` if no expiry is set, because `PERSIST` does not report
/// whether the key exists.
pub fn expire(key: &[u8], expiry: Expiry) -> Option<OwnedArgs> {
    let [name, time] = expiry_args(expiry, [b"PEXPIRE", b"PEXPIREAT"])?;
    Some(vec![name, key.to_vec(), time])
}

/// Returns the `relative` or `absolute` keyword, followed by the time in milliseconds.
fn expiry_args(expiry: Expiry, [relative, absolute]: [&[u8]; 2]) -> Option<[Vec<u8>; 2]> {
    let (name, millis) = match expiry {
        Expiry::Never | Expiry::Keep => return None,
        Expiry::After(duration) => (relative, duration.as_millis()),
        Expiry::At(time) => (absolute, u128::from(time.as_millis())),
    };
    Some([name.to_vec(), millis.to_string().into_bytes()])
}

/// Decodes the reply from another node.
pub(crate) fn decode_reply(part: &PartOutcome, bytes: &[u8]) -> Option<Value> {
    match part {
        PartOutcome::Count(counts) => Some(Value::Integer((*counts).into())),
        PartOutcome::Reply => parse_reply(bytes).ok().flatten().map(|(value, _)| value),
        PartOutcome::Failed | PartOutcome::Wait => None,
    }
}

/// Converts an integer reply. Returns `None` for any other reply.
pub fn to_integer(reply: Value) -> Option<i64> {
    if let Value::Integer(number) = reply { Some(number) } else { None }
}

/// Converts a length reply. Returns `None` for any other reply.
pub fn to_len(reply: Value) -> Option<usize> {
    to_integer(reply).and_then(|length| length.try_into().ok())
}

/// Converts a reply of 0 or 1. Returns `None` if the reply is not an integer.
pub fn to_bool(reply: Value) -> Option<bool> {
    to_integer(reply).map(|number| number != 0)
}

/// Converts a bulk or null reply. Returns `None` for any other reply.
pub fn to_value(reply: Value) -> Option<Option<Vec<u8>>> {
    match reply {
        Value::Null => Some(None),
        Value::Bulk(value) => Some(Some(value)),
        _ => None,
    }
}

/// Converts the reply to `SET`. The version is reported separately.
pub fn to_set_outcome(reply: Value) -> Option<SetOutcome> {
    match reply {
        Value::Null => Some(SetOutcome::ConditionFailed),
        Value::Simple(_) => Some(SetOutcome::Written(gridkv_cluster::Version::ZERO)),
        _ => None,
    }
}
