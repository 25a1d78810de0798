//! A single-key request that was copied out of the input buffer because it has to wait.

use gridkv_cluster::Token;
use gridkv_cluster::quorum::Level;
use smallvec::SmallVec;

use crate::account::{Account, ChargeGuard};
use crate::commands::Command;
use crate::job::Access;
use crate::reply_to::{PartOutcome, ReplyTo};
use crate::resp::Protocol;
use crate::shard::Shard;

/// The metadata of a single-key request, without its arguments.
#[derive(Clone, Copy, Debug)]
pub struct RequestHeader {
    /// A single-key command, or a command that runs once per key.
    pub command: &'static Command,
    /// The protocol of the reply.
    pub protocol: Protocol,
    /// The token of the key.
    pub token: Token,
    /// The consistency level, in a cluster.
    pub level: Level,
    /// The connection ID, unique on this node.
    pub client: u64,
    /// The client ID if the client receives no invalidations for its own writes, otherwise 0.
    pub noloop_client: u64,
}

/// A single-key request that owns its arguments.
pub(crate) struct Request {
    pub(crate) reply_to: ReplyTo,
    command: &'static Command,
    protocol: Protocol,
    pub(crate) token: Token,
    pub(crate) client: u64,
    /// The concatenated arguments. `ends` holds the end offset of each.
    bytes: Vec<u8>,
    ends: SmallVec<[usize; 3]>,
    /// Accounts for the request's memory while it waits.
    charge: ChargeGuard,
}

impl Request {
    pub(crate) fn new(
        account: &Account,
        reply_to: ReplyTo,
        header: RequestHeader,
        args: &[&[u8]],
    ) -> Self {
        let RequestHeader { command, protocol, token, client, .. } = header;
        let bytes = args.concat();
        let mut end = 0;
        let mut ends = SmallVec::<[usize; 3]>::with_capacity(args.len());
        for arg in args {
            end += arg.len();
            ends.push(end);
        }
        let charge = account.charge(size_of::<Self>() + bytes.len() + size_of_val(&ends[..]));
        Self { reply_to, command, protocol, token, client, bytes, ends, charge }
    }

    fn arg(&self, index: usize) -> &[u8] {
        let start = index.checked_sub(1).map_or(0, |previous| self.ends[previous]);
        &self.bytes[start..self.ends[index]]
    }

    fn args(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.ends.len()).map(|index| self.arg(index))
    }

    pub(crate) const fn memory_bytes(&self) -> usize {
        self.charge.bytes()
    }

    pub(crate) fn access(&self) -> Access {
        self.command.access()
    }

    pub(crate) fn protocol(&self) -> Protocol {
        self.protocol
    }

    pub(crate) fn name(&self) -> &'static str {
        self.command.name
    }

    /// Returns the command name followed by the arguments of this single-key part.
    pub(crate) fn name_and_args(&self) -> SmallVec<[&[u8]; 8]> {
        let name = std::iter::once(self.command.name.as_bytes());
        name.chain(self.args()).collect()
    }

    pub(crate) fn key(&self) -> &[u8] {
        self.arg(self.command.part_key_index())
    }

    /// Runs the command, and appends the reply to `out`.
    pub(crate) fn run(&self, shard: &mut Shard, out: &mut Vec<u8>) -> PartOutcome {
        let args: SmallVec<[&[u8]; 8]> = self.args().collect();
        self.command.run_part(shard, self.token, &args, out, self.protocol)
    }
}
