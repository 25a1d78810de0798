//! The messages of slot leaders, as [rkyv archives](crate::model::archive).
//!
//! The messages for one peer form an *envelope*, which is a list of [`SlotMessage`]. It travels as
//! the value of one replication message.

use std::ops::Range;

use rkyv::with::Map;
use rkyv::{Archive, Deserialize, Serialize};

use super::abridgment::Abridgment;
use super::cohort::{Base, FirstTerm, Instance, SlotList};
use super::parts::Parts;
use crate::model::archive::{List, Nested, Packed, Rest, Unaligned, pack_with, packed};
use crate::model::digest::Digest;
use crate::model::mutation::Mutation;
use crate::model::time::WallTime;
use crate::model::token::{Slot, Token};
use crate::model::{NodeId, Timestamp, Version};
use crate::quorum::OpError;
use crate::wire::message::Reason;

/// Records of one slot.
pub type Records<'a> = List<'a, Mutation<'a>>;

/// One node's period of leadership over a slot. The default is lower than every real term.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize,
)]
pub struct Term {
    /// The epoch of the slot's replica set.
    #[rkyv(with = Unaligned)]
    pub epoch: u64,
    /// Counts the elections in that epoch, from 1.
    #[rkyv(with = Unaligned)]
    pub counter: u32,
    /// The candidate.
    pub leader: NodeId,
}

/// Identifies and orders proposals.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize,
)]
pub struct Ballot {
    /// The proposer's term.
    pub term: Term,
    /// Counts the proposals of the term. The opening batch has 0.
    #[rkyv(with = Unaligned)]
    pub sequence: u64,
    /// The number of the shared batch that continues that proposal, or 0 (S2).
    #[rkyv(with = Unaligned)]
    pub shared: u64,
}

impl Ballot {
    /// Returns the ballot of the opening batch of `term`.
    pub const fn opening(term: Term) -> Self {
        Self { term, sequence: 0, shared: 0 }
    }

    /// Returns true for the ballot of an opening batch.
    pub const fn is_opening(self) -> bool {
        self.sequence == 0 && self.shared == 0
    }

    /// Returns the ballot of the next proposal.
    #[must_use]
    pub const fn next(self) -> Self {
        Self { term: self.term, sequence: self.sequence.saturating_add(1), shared: 0 }
    }

    /// Returns a ballot that covers exactly the earlier ones of the term, if there are any.
    pub fn previous(self) -> Option<Self> {
        match self.shared.checked_sub(1) {
            Some(shared) => Some(Self { shared, ..self }),
            None => {
                Some(Self { sequence: self.sequence.checked_sub(1)?, shared: u64::MAX, ..self })
            }
        }
    }

    /// Returns true if `other` must be committed when this ballot is.
    pub fn covers(self, other: Self) -> bool {
        self.term == other.term && other <= self
    }
}

/// The effects of commands that commit atomically.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct LeaderBatch<'a> {
    /// The ballot under which the batch was first proposed.
    pub id: Ballot,
    /// No record is newer than this, and every later batch is.
    pub time: Timestamp,
    /// The ID of the last committed batch of each earlier term that a replica may have open.
    #[rkyv(with = Nested)]
    pub history: List<'a, Ballot>,
    /// The receipts of this and earlier batches.
    #[rkyv(with = Nested)]
    pub receipts: List<'a, Receipt<'a>>,
    /// The new records, if the batch is large.
    #[rkyv(with = Map<Nested>)]
    pub parts: Option<Parts>,
    /// Records with distinct keys: the new ones, whose versions share one millisecond, and witnesses.
    #[rkyv(with = Nested)]
    pub records: Records<'a>,
}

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
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Receipt<'a> {
    /// See [`Group::origin`].
    #[rkyv(with = Unaligned)]
    pub origin: u64,
    /// The ID of the group.
    #[rkyv(with = Unaligned)]
    pub id: u64,
    /// A batch with a later time may omit the receipt.
    pub expires_at: WallTime,
    /// True if the group ran in the batch that carries the receipt.
    pub is_new: bool,
    /// The number of commands that ran.
    #[rkyv(with = Unaligned)]
    pub count: usize,
    /// Their results. Empty if the origin was the leader, and so already has them.
    #[rkyv(with = Nested)]
    pub results: List<'a, CommandResult<'a>>,
    /// The slots of a shared group. A skipped command counts as run, but has no result.
    #[rkyv(with = Nested)]
    pub slots: SlotList<'a>,
}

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
        slots: SlotList(&[]),
    };
}

/// The durable state of one replica of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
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

/// Plain writes on which replies depend, and which a replica must hold before it votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Witnesses<'a> {
    /// False if the records consist only of keys and versions.
    pub has_values: bool,
    /// The records.
    #[rkyv(with = Nested)]
    pub records: Records<'a>,
}

/// Commands that one core submits to a slot's leader. A prefix of them runs, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Group<'a> {
    /// A random number that identifies the core until its process ends. Its group IDs increase.
    #[rkyv(with = Unaligned)]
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
    #[rkyv(with = Nested)]
    pub excluded: List<'a, NodeId>,
    /// The commands.
    #[rkyv(with = Nested)]
    pub commands: List<'a, Command<'a>>,
    /// Their slots, if the group is shared.
    #[rkyv(with = Nested)]
    pub slots: SlotList<'a>,
}

/// A forwarded command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are documented on the variants")]
pub enum Command<'a> {
    /// A name in the command table, followed by the arguments. If it stands for an API call, a
    /// failure ends the group, because the origin repeats the call to obtain a typed error.
    Client {
        is_resp3: bool,
        is_call: bool,
        #[rkyv(with = Rest)]
        args: List<'a, Argument<'a>>,
    },
    /// The effect of a closure that ran on the origin. If all `reads` still have their versions,
    /// `writes` are applied. Otherwise the current records are returned, which ends the group unless
    /// the closure only reads. [`Version::MAX`] marks a key that the origin has not read yet. A read with a value
    /// ignores the expiry of its key as long as the slot stays reserved.
    Conditional {
        is_read_only: bool,
        #[rkyv(with = Nested)]
        reads: Records<'a>,
        #[rkyv(with = Nested)]
        writes: Records<'a>,
    },
}

/// An argument of a [`Command::Client`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are documented on the variants")]
pub enum Argument<'a> {
    /// The argument itself.
    Bytes(#[rkyv(with = Rest)] &'a [u8]),
    /// A repetition of these bytes of [`Group::commands`].
    Repeated {
        #[rkyv(with = Unaligned)]
        start: usize,
        #[rkyv(with = Unaligned)]
        end: usize,
    },
}

impl<'a> Argument<'a> {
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
        let Self { out, long_arguments } = self;
        pack_with(out, |out| {
            args.iter().for_each(|arg| Self::push_argument(out, long_arguments, arg));
            Command::Client { is_resp3, is_call, args: List::EMPTY }.write(out);
        });
    }

    #[inline]
    fn push_argument(out: &mut Vec<u8>, long_arguments: &mut Vec<Range<usize>>, arg: &[u8]) {
        let is_long = arg.len() >= Self::LONG_BYTES_MIN;
        if is_long
            && let Some(earlier) = long_arguments.iter().find(|it| out[it.start..it.end] == *arg)
        {
            return Argument::Repeated { start: earlier.start, end: earlier.end }.pack(out);
        }
        Argument::Bytes(arg).pack(out);
        if is_long {
            let end = out.len() - size_of::<ArchivedArgument<'_>>();
            long_arguments.push(end - arg.len()..end);
            long_arguments.sort_by_key(|it| std::cmp::Reverse(it.len()));
            long_arguments.truncate(Self::LONG_COUNT_MAX);
        }
    }
}

/// The result of a [`Command`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct CommandResult<'a> {
    /// The version that the command wrote, or else the last one that it read.
    pub version: Version,
    /// The reply.
    pub outcome: CommandOutcome<'a>,
}

/// The reply to a [`Command`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are documented on the variants")]
pub enum CommandOutcome<'a> {
    /// The reply in the client's protocol.
    Reply(#[rkyv(with = Nested)] &'a [u8]),
    /// True if this key adds to the count that a multi-key command returns.
    Count(bool),
    /// The command had no effect, for this reason.
    Failed(#[rkyv(with = Nested)] &'a [u8]),
    /// A condition did not hold. After a conflict, the slot is reserved for the origin's next group.
    Current {
        is_reserved: bool,
        #[rkyv(with = Nested)]
        records: Records<'a>,
    },
    /// Like `Reply`, for the first command of a receipt. The reply starts with these parts (L5).
    LongReply {
        #[rkyv(with = Nested)]
        start: Parts,
        #[rkyv(with = Nested)]
        end: &'a [u8],
    },
}

/// The reason why a node did not complete a [`Group`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Decline {
    /// This other node leads the slot.
    Redirect(NodeId),
    /// The node cannot lead, or cannot store the effect of the first command.
    Failed(OpError),
    /// The first command writes this many bytes, which do not fit into a batch.
    TooLarge(#[rkyv(with = Unaligned)] u64),
    /// By the leader's clock, the deadline has passed or is implausibly far ahead.
    Expired,
}

/// A request or response about one slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are documented on the variants")]
pub enum Message<'a> {
    /// Paxos phase 1: promise the term and return the head.
    Prepare(Term),
    /// Paxos phase 2: make this the open batch. See [`Changes`](super::Changes) for its records.
    Accept {
        ballot: Ballot,
        #[rkyv(with = Nested)]
        batch: LeaderBatch<'a>,
        #[rkyv(with = Nested)]
        are_deltas: &'a [u8],
        #[rkyv(with = Nested)]
        bases: List<'a, Base>,
    },
    /// The ballot is committed. There is no response.
    Commit(Ballot),
    /// Confirm that no higher term is promised, and that the `absent` keys have no value.
    Confirm {
        term: Term,
        wants_lease: bool,
        witnesses: Witnesses<'a>,
        #[rkyv(with = Nested)]
        absent: List<'a, &'a [u8]>,
        #[rkyv(with = Nested)]
        bases: List<'a, Base>,
    },
    /// Promise the term, apply the open batch if `history` covers it, and return the records that
    /// are newer than the `known` ones, which have no values.
    Fetch {
        term: Term,
        #[rkyv(with = Nested)]
        history: List<'a, Ballot>,
        #[rkyv(with = Nested)]
        known: Records<'a>,
    },
    /// Merge a peer's head. Valid only from the replica's own anti-entropy.
    Merge(#[rkyv(with = Nested)] HeadState<'a>),
    /// Promise a first term of the leader of this shared term for each slot (S6).
    PrepareFirst {
        term: Term,
        #[rkyv(with = Nested)]
        slots: List<'a, FirstTerm>,
    },
    /// Run these commands as the leader.
    Forward(Group<'a>),

    /// The response to `Prepare`.
    Promised(#[rkyv(with = Nested)] HeadState<'a>),
    /// The response to `Accept` or `Merge`.
    Accepted,
    /// The response to `Accept` for the opening batch of a small slot, with a digest of the slot.
    Opened(Digest),
    /// The response to `Confirm`. A lease of 0 milliseconds means that none was granted.
    Confirmed {
        #[rkyv(with = Unaligned)]
        lease_ms: u32,
        has_value: bool,
    },
    /// The response to `Fetch`: the records among the first `count` keys.
    Fetched {
        #[rkyv(with = Unaligned)]
        count: usize,
        #[rkyv(with = Nested)]
        records: Records<'a>,
    },
    /// The replica needs the whole values of the witnesses, or of the batch.
    ValuesMissing,
    /// The response to `PrepareFirst`.
    PromisedExcept(#[rkyv(with = Nested)] List<'a, Slot>),
    /// The replica rejects a shared request because of these slots (S2).
    Excluded(#[rkyv(with = Nested)] List<'a, Slot>),
    /// The replica has promised this higher term.
    Preempted(Term),
    /// The replica rejects the request.
    Refused(Reason),
    /// The response to `Forward`, as in a [`Receipt`], with the leader's last committed ballot.
    Done {
        committed: Ballot,
        #[rkyv(with = Unaligned)]
        count: usize,
        #[rkyv(with = Nested)]
        results: List<'a, CommandResult<'a>>,
        #[rkyv(with = Nested)]
        slots: SlotList<'a>,
    },
    /// The group did not complete. It is in doubt if it is part of a batch that may yet commit.
    Declined { reason: Decline, is_in_doubt: bool },
    /// The request is waiting for work that takes many steps. A response follows.
    Working,
    /// Clients have read the keys with these tokens, of any slots. There is no response.
    Accessed(#[rkyv(with = Nested)] List<'a, Token>),
    /// Like `Working`, also for a group. Its deadline is now this one (F4), and the sender may be silent for
    /// this much longer than usual.
    Extended {
        deadline: WallTime,
        #[rkyv(with = Unaligned)]
        patience_ms: u32,
    },
    /// The commands of a group, or the first reply to one, have about this size and must be pulled (L4).
    Offer {
        #[rkyv(with = Unaligned)]
        transfer: u64,
        #[rkyv(with = Unaligned)]
        bytes: u64,
    },
    /// Send a piece of an offer, or a part of the batch with this [`Parts::id`].
    Pull {
        #[rkyv(with = Unaligned)]
        transfer: u64,
        #[rkyv(with = Unaligned)]
        index: u32,
    },
    /// The response to `Pull`. The last piece of an offer has its packed `Forward` or `Done`. Both
    /// fields are empty if the sender no longer has the data.
    Piece {
        #[rkyv(with = Unaligned)]
        transfer: u64,
        #[rkyv(with = Unaligned)]
        index: u32,
        #[rkyv(with = Nested)]
        bytes: &'a [u8],
        #[rkyv(with = Nested)]
        message: &'a [u8],
    },
    /// Stands for an `Accept`, a `Piece` or a `Done` (D3, D4). Needs [`VERSION_ABRIDGED`](crate::wire::VERSION_ABRIDGED).
    Abridged(#[rkyv(with = Nested)] Abridgment<'a>),
    /// The receiver has missed writes, of any slots, that catch-up can no longer deliver. There is no
    /// response. Needs [`VERSION_MISSED`](crate::wire::VERSION_MISSED).
    Missed,
    /// The sender's catch-up has yet to deliver writes that a slow link has not carried. It is repeated
    /// meanwhile, and is otherwise like `Missed`.
    Feeding,
}

/// A message in an envelope.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct SlotMessage<'a> {
    /// The slot or cohort that it is about.
    pub instance: Instance,
    /// The ID of a request, which its response repeats.
    #[rkyv(with = Unaligned)]
    pub id: u64,
    /// The message.
    pub message: Message<'a>,
}

packed!(Ballot, LeaderBatch<'a>, Receipt<'a>, HeadState<'a>, Message<'a>, SlotMessage<'a>);
packed!(Command<'a>, Argument<'a>, CommandResult<'a>);

impl Message<'_> {
    /// Returns the term of a leader's or candidate's request.
    pub const fn term(&self) -> Option<Term> {
        match *self {
            Self::Prepare(term)
            | Self::PrepareFirst { term, .. }
            | Self::Confirm { term, .. }
            | Self::Fetch { term, .. }
            | Self::Accept { ballot: Ballot { term, .. }, .. } => Some(term),
            _ => None,
        }
    }
}
