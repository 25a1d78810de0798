//! Client commands that one node forwards to another, and their replies.
//!
//! ```text
//!  command:  | id 8 | deadline 8 | protocol 1 | relayed 1 | count 4 | (len 4 | argument) ...
//!  reply:    | id 8 | clock 8 | version 8 + 2 | outcome 1 | len 4 | bytes |
//! ```
//!
//! Integers are little-endian. A [body](super::body) holds one or more commands, or one or more
//! replies. The deadline is a wall-clock time in milliseconds after which the command must not
//! start. The first argument is the name in the command table. The rest are the client's whole
//! request or, for a per-key command, the arguments for one key.

use smallvec::SmallVec;

use super::{Malformed, take, take_prefixed};
use crate::model::{NodeId, Timestamp, Version};
use crate::time::WallTime;

// The fixed fields in the diagram above. Used only to reserve capacity.
const COMMAND_HEADER_BYTES: usize = 8 + 8 + 1 + 1 + 4;
const REPLY_HEADER_BYTES: usize = 8 + 8 + 8 + 2 + 1 + 4;

/// A client command forwarded to another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardedCommand<'a> {
    /// ID chosen by the sender and echoed in the reply.
    pub id: u64,
    /// The command must not start after this time.
    pub deadline: WallTime,
    /// RESP version of the reply: 2 or 3.
    pub protocol: u8,
    /// If true, the receiver must run the command itself: the preferred proposer has relayed it.
    pub is_relayed: bool,
    /// The command name followed by its arguments; never empty.
    pub args: SmallVec<[&'a [u8]; 8]>,
}

/// The outcome of a forwarded command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandOutcome {
    /// The command ran. The bytes are the reply in the client's protocol.
    Reply,
    /// The command was one part of a request that returns a count. True if this part adds to the
    /// count.
    Count(bool),
    /// The command had no effect. The bytes give the reason.
    Failed,
    /// The command may have taken effect, or may still do so. The bytes give the reason.
    Unknown,
    /// The command did not start and never will.
    NotStarted,
}

/// The reply to a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandReply<'a> {
    /// ID of the command.
    pub id: u64,
    /// Clock of the node that ran the command. Later commands must get higher versions.
    pub clock: Timestamp,
    /// The version that the command wrote or read.
    pub version: Version,
    /// Outcome of the command.
    pub outcome: CommandOutcome,
    /// The reply, or the reason for the failure.
    pub bytes: &'a [u8],
}

impl<'a> ForwardedCommand<'a> {
    /// Serializes the command.
    ///
    /// # Panics
    ///
    /// Panics if the command has no name, or an argument is 4 GiB or larger.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        assert!(!self.args.is_empty(), "a command has a name");
        let args_bytes = self.args.iter().map(|arg| 4 + arg.len()).sum::<usize>();
        let mut bytes = Vec::with_capacity(COMMAND_HEADER_BYTES + args_bytes);
        bytes.extend_from_slice(&self.id.to_le_bytes());
        bytes.extend_from_slice(&self.deadline.as_millis().to_le_bytes());
        bytes.extend([self.protocol, self.is_relayed.into()]);
        bytes.extend_from_slice(&encode_len(self.args.len()));
        for arg in &self.args {
            bytes.extend_from_slice(&encode_len(arg.len()));
            bytes.extend_from_slice(arg);
        }
        bytes
    }

    /// Parses one command from the front of `rest` and advances past it.
    ///
    /// # Errors
    ///
    /// Returns [`Malformed`] if the bytes are not a valid command.
    pub fn decode(rest: &mut &'a [u8]) -> Result<Self, Malformed> {
        Self::parse(rest).ok_or(Malformed("malformed forwarded command"))
    }

    fn parse(rest: &mut &'a [u8]) -> Option<Self> {
        let id = take_u64(rest)?;
        let deadline = WallTime::from_millis(take_u64(rest)?);
        let [protocol, is_relayed] = take(rest)?;
        let count = u32::from_le_bytes(take(rest)?);
        // The count is not trusted, so no memory is reserved for it.
        let mut args = SmallVec::new();
        for _ in 0..count {
            args.push(take_prefixed(rest)?);
        }
        let is_valid = matches!((protocol, is_relayed), (2 | 3, 0 | 1)) && !args.is_empty();
        is_valid.then_some(Self { id, deadline, protocol, is_relayed: is_relayed == 1, args })
    }
}

impl<'a> CommandReply<'a> {
    /// Serializes the reply.
    ///
    /// # Panics
    ///
    /// Panics if the reply is 4 GiB or larger.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(REPLY_HEADER_BYTES + self.bytes.len());
        bytes.extend_from_slice(&self.id.to_le_bytes());
        bytes.extend_from_slice(&self.clock.0.to_le_bytes());
        bytes.extend_from_slice(&self.version.timestamp.0.to_le_bytes());
        bytes.extend_from_slice(&self.version.node.0.to_le_bytes());
        bytes.push(match self.outcome {
            CommandOutcome::Reply => 0,
            CommandOutcome::Count(false) => 1,
            CommandOutcome::Count(true) => 2,
            CommandOutcome::Failed => 3,
            CommandOutcome::NotStarted => 4,
            CommandOutcome::Unknown => 5,
        });
        bytes.extend_from_slice(&encode_len(self.bytes.len()));
        bytes.extend_from_slice(self.bytes);
        bytes
    }

    /// Parses one reply from the front of `rest` and advances past it.
    ///
    /// # Errors
    ///
    /// Returns [`Malformed`] if the bytes are not a valid reply.
    pub fn decode(rest: &mut &'a [u8]) -> Result<Self, Malformed> {
        Self::parse(rest).ok_or(Malformed("malformed reply to a forwarded command"))
    }

    fn parse(rest: &mut &'a [u8]) -> Option<Self> {
        let id = take_u64(rest)?;
        let clock = Timestamp(take_u64(rest)?);
        let timestamp = Timestamp(take_u64(rest)?);
        let version = Version { timestamp, node: NodeId(u16::from_le_bytes(take(rest)?)) };
        let outcome = match u8::from_le_bytes(take(rest)?) {
            0 => CommandOutcome::Reply,
            1 => CommandOutcome::Count(false),
            2 => CommandOutcome::Count(true),
            3 => CommandOutcome::Failed,
            4 => CommandOutcome::NotStarted,
            5 => CommandOutcome::Unknown,
            _ => return None,
        };
        Some(Self { id, clock, version, outcome, bytes: take_prefixed(rest)? })
    }
}

fn encode_len(len: usize) -> [u8; 4] {
    u32::try_from(len).expect("the length fits u32").to_le_bytes()
}

fn take_u64(rest: &mut &[u8]) -> Option<u64> {
    take(rest).map(u64::from_le_bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const OUTCOMES: [CommandOutcome; 6] = [
        CommandOutcome::Reply,
        CommandOutcome::Count(false),
        CommandOutcome::Count(true),
        CommandOutcome::Failed,
        CommandOutcome::NotStarted,
        CommandOutcome::Unknown,
    ];

    /// Returns a distinct version for each pair of numbers.
    const fn version(clock: u64, id: u64) -> Version {
        Version { timestamp: Timestamp(clock ^ id), node: NodeId(id as u16) }
    }

    proptest! {
        #[test]
        fn commands_round_trip_in_order(
            commands in proptest::collection::vec(
                (any::<u64>(), 0_u64..1 << 40, (2_u8..=3, any::<bool>()), proptest::collection::vec(any::<Vec<u8>>(), 1..4)),
                0..4,
            ),
        ) {
            let mut body = Vec::new();
            let commands: Vec<ForwardedCommand<'_>> = commands.iter().map(|(id, at, protocol, words)| ForwardedCommand {
                id: *id,
                deadline: WallTime::from_millis(*at),
                protocol: protocol.0,
                is_relayed: protocol.1,
                args: words.iter().map(Vec::as_slice).collect(),
            }).collect();
            body.extend(commands.iter().flat_map(ForwardedCommand::encode));
            let mut rest = &body[..];
            for command in commands {
                prop_assert_eq!(ForwardedCommand::decode(&mut rest), Ok(command));
            }
            prop_assert!(rest.is_empty());
        }

        #[test]
        fn replies_round_trip_in_order(
            replies in proptest::collection::vec(
                (any::<u64>(), any::<u64>(), 0_usize..6, any::<Vec<u8>>()),
                0..4,
            ),
        ) {
            let replies = replies.iter().map(|(id, clock, index, bytes)| {
                let version = version(*clock, *id);
                let clock = Timestamp(*clock);
                CommandReply { id: *id, clock, version, outcome: OUTCOMES[*index], bytes }
            });
            let body: Vec<u8> = replies.clone().flat_map(|it| it.encode()).collect();
            let mut rest = &body[..];
            for reply in replies {
                prop_assert_eq!(CommandReply::decode(&mut rest), Ok(reply));
            }
            prop_assert!(rest.is_empty());
        }
    }
}
