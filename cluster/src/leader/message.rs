//! The messages of slot leaders, in the [packed encoding](crate::wire::codec).
//!
//! ```text
//!   | slot 2 | id 8 | message | slot 2 | id 8 | message | ...
//! ```
//!
//! The messages for one peer travel as the value of one replication message. A response repeats the
//! ID of its request. [`HeadState`] is also the format of a head on disk.

use std::ops::Range;

use super::parts::Parts;
use crate::model::digest::Digest;
use crate::model::mutation::Mutation;
use crate::model::time::WallTime;
use crate::model::{NodeId, Timestamp, Version};
use crate::quorum::OpError;
use crate::wire::codec::{List, Packed, packed};
use crate::wire::message::Reason;

/// Records of one slot.
pub type Records<'a> = List<'a, Mutation<'a>>;

/// One node's period of leadership over a slot. The default is lower than every real term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Term {
    /// The epoch of the slot's replica set.
    pub epoch: u64,
    /// Counts the elections in that epoch, from 1.
    pub counter: u32,
    /// The candidate.
    pub leader: NodeId,
}
packed!(Term { epoch, counter, leader });

/// Identifies and orders proposals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ballot {
    /// The proposer's term.
    pub term: Term,
    /// Counts the proposals of the term. The opening batch has 0.
    pub sequence: u64,
}
packed!(Ballot { term, sequence });

impl Ballot {
    /// Returns true if `other` must be committed when this ballot is.
    pub fn covers(self, other: Self) -> bool {
        self.term == other.term && other.sequence <= self.sequence
    }
}

/// The effects of commands that commit atomically.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderBatch<'a> {
    /// The ballot under which the batch was first proposed.
    pub id: Ballot,
    /// No record is newer than this, and every later batch is.
    pub time: Timestamp,
    /// The ID of the last committed batch of each earlier term that a replica may have open.
    pub history: List<'a, Ballot>,
    /// The receipts of this and earlier batches.
    pub receipts: List<'a, Receipt<'a>>,
    /// The new records, if the batch is large.
    pub parts: Option<Parts>,
    /// Records with distinct keys: the new ones, whose versions share one millisecond, and witnesses.
    pub records: Records<'a>,
}
packed!(LeaderBatch<'a> { id, time, history, receipts, parts, records });

impl LeaderBatch<'_> {
    /// Returns true if the batch writes anything.
    pub const fn has_records(&self) -> bool {
        !self.records.is_empty() || self.parts.is_some()
    }

    /// Returns true if this batch was computed after the batch `id` had been committed.
    pub fn follows(&self, id: Ballot) -> bool {
        (self.id.covers(id) && self.id != id) || self.history.iter().any(|last| last.covers(id))
    }
}

/// The outcome of a [`Group`], kept for a core that may not have received it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receipt<'a> {
    /// See [`Group::origin`].
    pub origin: u64,
    /// The ID of the group.
    pub id: u64,
    /// A batch with a later time may omit the receipt.
    pub expires_at: WallTime,
    /// True if the group ran in the batch that carries the receipt.
    pub is_new: bool,
    /// The number of commands that ran.
    pub count: usize,
    /// Their results. Empty if the origin was the leader, and so already has them.
    pub results: List<'a, CommandResult<'a>>,
}
packed!(Receipt<'a> { origin, id, expires_at, is_new, count, results });

impl Receipt<'_> {
    /// Returns the parts to which its results refer.
    #[inline]
    pub fn long_reply(&self) -> Option<Parts> {
        match self.results.iter().next()?.outcome {
            CommandOutcome::LongReply { start, .. } => Some(start),
            _ => None,
        }
    }

    /// Marks a batch whose commands work off a backlog, so that full replicas admit it from their
    /// reserve. It answers no group and has expired, so the next batch omits it.
    pub const CONSUMER_MARK: Self = Self {
        origin: u64::MAX,
        id: 0,
        expires_at: WallTime::EPOCH,
        is_new: true,
        count: 0,
        results: List::EMPTY,
    };
}

/// The durable state of one replica of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeadState<'a> {
    /// Lower terms are rejected.
    pub promised: Term,
    /// The ballot under which `batch` was accepted.
    pub accepted: Ballot,
    /// False once that ballot is known to be committed. The records are then in the store instead.
    pub is_open: bool,
    /// The latest accepted batch.
    pub batch: LeaderBatch<'a>,
}
packed!(HeadState<'a> { promised, accepted, is_open, batch });

/// Plain writes on which replies depend, and which a replica must hold before it votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Witnesses<'a> {
    /// False if the records consist only of keys and versions.
    pub has_values: bool,
    /// The records.
    pub records: Records<'a>,
}
packed!(Witnesses<'a> { has_values, records });

/// Commands that one core submits to a slot's leader. A prefix of them runs, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Group<'a> {
    /// A random number that identifies the core until its process ends. Its group IDs increase.
    pub origin: u64,
    /// No command starts after this time.
    pub deadline: WallTime,
    /// The origin's clock. Writes get higher versions.
    pub clock: Timestamp,
    /// True if the leader must commit a receipt even if no command writes.
    pub needs_receipt: bool,
    /// True if another replica lacked the space for the first command.
    pub needs_space: bool,
    /// Replicas to which the origin must not be redirected.
    pub excluded: List<'a, NodeId>,
    /// The commands.
    pub commands: List<'a, Command<'a>>,
}
packed!(Group<'a> { origin, deadline, clock, needs_receipt, needs_space, excluded, commands });

/// A forwarded command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are documented on the variants")]
pub enum Command<'a> {
    /// A name in the command table, followed by the arguments. If it stands for an API call, a
    /// failure ends the group, because the origin repeats the call to obtain a typed error.
    Client { is_resp3: bool, is_call: bool, args: List<'a, Argument<'a>> },
    /// The effect of a closure that ran on the origin. If all `reads` still have their versions,
    /// `writes` are applied. Otherwise the current records are returned, which ends the group unless
    /// the closure only reads. [`Version::MAX`] marks a key that the origin has not read yet.
    Conditional { is_read_only: bool, reads: Records<'a>, writes: Records<'a> },
}
packed!(enum Command<'a> {
    0 => Client { is_resp3, is_call, args },
    1 => Conditional { is_read_only, reads, writes },
});

/// An argument of a [`Command::Client`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are documented on the variants")]
pub enum Argument<'a> {
    /// The argument itself.
    Bytes(&'a [u8]),
    /// A repetition of these bytes of [`Group::commands`].
    Repeated { start: usize, end: usize },
}
packed!(enum Argument<'a> { 0 => Bytes(bytes), 1 => Repeated { start, end }, });

impl<'a> Argument<'a> {
    /// The size of a packed [`Argument::Bytes`], without the bytes.
    pub(super) const HEADER_BYTES: usize = 1 + size_of::<u32>();

    /// Packs an [`Argument::Bytes`], without the bytes.
    pub(super) fn pack_header(bytes: &[u8], out: &mut Vec<u8>) {
        out.push(0);
        bytes.len().pack(out);
    }

    /// Returns the argument, or `None` if it refers to bytes beyond the `commands` of its group.
    #[inline]
    pub fn resolve(self, commands: &'a [u8]) -> Option<&'a [u8]> {
        match self {
            Self::Bytes(bytes) => Some(bytes),
            Self::Repeated { start, end } => commands.get(start..end),
        }
    }
}

/// Packs the commands of one [`Group`]. A long argument that recurs is sent only once: the source of
/// a script is often a hundred times as long as its other arguments.
#[derive(Debug)]
pub struct CommandPacker<'o> {
    out: &'o mut Vec<u8>,
    long_arguments: Vec<Range<usize>>,
}

impl<'o> CommandPacker<'o> {
    const LONG_BYTES_MIN: usize = 256;
    /// Bounds the comparisons for each argument.
    const LONG_COUNT_MAX: usize = 8;

    /// Creates a packer that appends to `out`, all of which becomes [`Group::commands`].
    pub const fn new(out: &'o mut Vec<u8>) -> Self {
        Self { out, long_arguments: Vec::new() }
    }

    /// Appends a command that is already packed.
    pub fn push_packed(&mut self, command: &[u8]) {
        self.out.extend_from_slice(command);
    }

    /// Appends a [`Command::Client`], in time linear in its size.
    ///
    /// # Panics
    ///
    /// If the commands exceed 4 GiB.
    pub fn push_client(&mut self, is_resp3: bool, is_call: bool, args: &[&[u8]]) {
        Command::Client { is_resp3, is_call, args: List::EMPTY }.pack(self.out);
        let start = self.out.len();
        args.iter().for_each(|arg| self.push_argument(arg));
        let len = u32::try_from(self.out.len() - start).expect("a length fits u32");
        self.out[start - size_of::<u32>()..start].copy_from_slice(&len.to_le_bytes());
    }

    #[inline]
    fn push_argument(&mut self, arg: &[u8]) {
        let Self { out, long_arguments } = self;
        let is_long = arg.len() >= Self::LONG_BYTES_MIN;
        if is_long
            && let Some(earlier) = long_arguments.iter().find(|it| out[it.start..it.end] == *arg)
        {
            return Argument::Repeated { start: earlier.start, end: earlier.end }.pack(out);
        }
        Argument::Bytes(arg).pack(out);
        if is_long {
            long_arguments.push(out.len() - arg.len()..out.len());
            long_arguments.sort_by_key(|it| std::cmp::Reverse(it.len()));
            long_arguments.truncate(Self::LONG_COUNT_MAX);
        }
    }
}

/// The result of a [`Command`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandResult<'a> {
    /// The version that the command wrote, or else the last one that it read.
    pub version: Version,
    /// The reply.
    pub outcome: CommandOutcome<'a>,
}
packed!(CommandResult<'a> { version, outcome });

/// The reply to a [`Command`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are documented on the variants")]
pub enum CommandOutcome<'a> {
    /// The reply in the client's protocol.
    Reply(&'a [u8]),
    /// True if this key adds to the count that a multi-key command returns.
    Count(bool),
    /// The command had no effect, for this reason.
    Failed(&'a [u8]),
    /// A condition did not hold. After a conflict, the slot is reserved for the origin's next group.
    Current { is_reserved: bool, records: Records<'a> },
    /// Like `Reply`, for the first command of a receipt. The reply starts with these parts (L5).
    LongReply { start: Parts, end: &'a [u8] },
}
packed!(enum CommandOutcome<'a> {
    0 => Reply(bytes),
    1 => Count(counts),
    2 => Failed(text),
    3 => Current { is_reserved, records },
    4 => LongReply { start, end },
});

/// The reason why a node did not complete a [`Group`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decline {
    /// This other node leads the slot.
    Redirect(NodeId),
    /// The node cannot lead, or cannot store the effect of the first command.
    Failed(OpError),
    /// The first command writes this many bytes, which do not fit into a batch.
    TooLarge(u64),
    /// By the leader's clock, the deadline has passed or is implausibly far ahead.
    Expired,
}
packed!(enum Decline {
    0 => Redirect(node),
    1 => Failed(error),
    2 => TooLarge(bytes),
    3 => Expired,
});

/// A request or response about one slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are documented on the variants")]
pub enum Message<'a> {
    /// Paxos phase 1: promise the term and return the head.
    Prepare(Term),
    /// Paxos phase 2: make this the open batch. See [`Changes`](super::Changes) for its records.
    Accept { ballot: Ballot, batch: LeaderBatch<'a>, are_deltas: &'a [u8] },
    /// The ballot is committed. There is no response.
    Commit(Ballot),
    /// Confirm that no higher term is promised, and that the `absent` keys have no value.
    Confirm { term: Term, wants_lease: bool, witnesses: Witnesses<'a>, absent: List<'a, &'a [u8]> },
    /// Promise the term, apply the open batch if `history` covers it, and return the records that
    /// are newer than the `known` ones, which have no values.
    Fetch { term: Term, history: List<'a, Ballot>, known: Records<'a> },
    /// Merge a peer's head. Valid only from the replica's own anti-entropy.
    Merge(HeadState<'a>),
    /// Run these commands as the leader.
    Forward(Group<'a>),

    /// The response to `Prepare`.
    Promised(HeadState<'a>),
    /// The response to `Accept` or `Merge`.
    Accepted,
    /// The response to `Accept` for the opening batch of a small slot, with a digest of the slot.
    Opened(Digest),
    /// The response to `Confirm`. A lease of 0 milliseconds means that none was granted.
    Confirmed { lease_ms: u32, has_value: bool },
    /// The response to `Fetch`: the records among the first `count` keys.
    Fetched { count: usize, records: Records<'a> },
    /// The replica needs the whole values of the witnesses, or of the batch.
    ValuesMissing,
    /// The replica has promised this higher term.
    Preempted(Term),
    /// The replica rejects the request.
    Refused(Reason),
    /// The response to `Forward`, as in a [`Receipt`], with the leader's last committed ballot.
    Done { committed: Ballot, count: usize, results: List<'a, CommandResult<'a>> },
    /// The group did not complete. It is in doubt if it is part of a batch that may yet commit.
    Declined { reason: Decline, is_in_doubt: bool },
    /// The request is waiting for work that takes many steps. A response follows.
    Working,
    /// Clients have read the keys with these tokens, of any slots. There is no response.
    Accessed(List<'a, u64>),
    /// Like `Working`, also for a group. Its deadline is now this one (F4), and the sender may be silent for
    /// this much longer than usual.
    Extended { deadline: WallTime, patience_ms: u32 },
    /// The commands of a group, or the first reply to one, have about this size and must be pulled (L4).
    Offer { transfer: u64, bytes: u64 },
    /// Send a piece of an offer, or a part of the batch with this [`Parts::id`].
    Pull { transfer: u64, index: u32 },
    /// The response to `Pull`. The last piece of an offer has its packed `Forward` or `Done`. Both
    /// fields are empty if the sender no longer has the data.
    Piece { transfer: u64, index: u32, bytes: &'a [u8], message: &'a [u8] },
}
packed!(enum Message<'a> {
    0 => Prepare(term),
    1 => Accept { ballot, batch, are_deltas },
    2 => Commit(ballot),
    3 => Confirm { term, wants_lease, witnesses, absent },
    4 => Fetch { term, history, known },
    5 => Merge(head),
    6 => Forward(group),
    7 => Promised(head),
    8 => Accepted,
    9 => Opened(digest),
    10 => Confirmed { lease_ms, has_value },
    11 => Fetched { count, records },
    12 => ValuesMissing,
    13 => Preempted(term),
    14 => Refused(reason),
    15 => Done { committed, count, results },
    16 => Declined { reason, is_in_doubt },
    17 => Working,
    18 => Accessed(tokens),
    19 => Extended { deadline, patience_ms },
    20 => Offer { transfer, bytes },
    21 => Pull { transfer, index },
    22 => Piece { transfer, index, message, bytes },
});

impl Message<'_> {
    /// Returns the term of a leader's or candidate's request.
    pub const fn term(&self) -> Option<Term> {
        match *self {
            Self::Prepare(term)
            | Self::Confirm { term, .. }
            | Self::Fetch { term, .. }
            | Self::Accept { ballot: Ballot { term, .. }, .. } => Some(term),
            _ => None,
        }
    }
}

packed!(Digest { count, sum });
packed!(enum Reason {
    0 => Epoch,
    1 => Frozen,
    2 => NotReplica,
    3 => Empty,
    4 => Recovering,
    5 => Drift,
    6 => DiskFull,
    7 => OutOfMemory,
    8 => Failed,
    9 => Overloaded,
    10 => TooLarge,
});
packed!(enum OpError {
    0 => TooFew { reachable, needed },
    1 => TimedOut { answered, needed },
    2 => Refused(reason),
    3 => Contended,
    4 => NoCluster,
    5 => ClockAhead,
    6 => ClocksUnheard,
    7 => VersionsAhead,
    8 => ClockBehind,
    9 => Overloaded,
    10 => NoLeader,
    11 => LongCommand,
});
