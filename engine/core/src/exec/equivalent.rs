//! The client command that another node runs in place of a job.
//!
//! In a cluster, the leader of a slot runs all read-modify-writes of its keys. A client request is
//! forwarded to it unchanged, and a job as its equivalent command. A closure has none, so it runs
//! on the local node.

use crate::reply_to::PartOutcome;
use crate::resp::{Protocol, Value, parse_reply};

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

/// Decodes the reply from another node.
pub(crate) fn decode_reply(part: &PartOutcome, bytes: &[u8]) -> Option<Value> {
    match part {
        PartOutcome::Count(counts) => Some(Value::Integer((*counts).into())),
        PartOutcome::Reply => parse_reply(bytes).ok().flatten().map(|(value, _)| value),
        PartOutcome::Failed | PartOutcome::Wait => None,
    }
}
