//! What the slots need from the core that drives them.

use std::cell::OnceCell;

use bytes::Bytes;
use rustc_hash::FxHashSet;
use smallvec::SmallVec;

use crate::anti_entropy::{Stalled, TokenRange};
use crate::leader::{
    Ballot, Command, CommandPacker, CommandResult, Instance, Lease, Records, StoredHead, StoredPart,
};
use crate::model::edits::Edits;
use crate::quorum::{OpError, RecordError};
use crate::wire::message::Reason;
use crate::{Instant, Mutation, NodeId, Slot, Token, Version};

type Result<T = ()> = std::result::Result<T, RecordError>;

/// Keys with their tokens.
pub type KeyList = Vec<(Token, SmallVec<[u8; 64]>)>;

/// A position in the write-ahead log of a shard. A vote is sent once that is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SyncPoint {
    /// The index of the shard.
    pub shard: u16,
    /// The position, in the units of the store.
    pub position: u64,
}

/// The records of one slot on this replica.
///
/// A method that fails with [`RecordError::Busy`] is called again after [`Store::start_waits`].
pub trait Store {
    /// The length of the longest valid key, in bytes.
    const KEY_BYTES_MAX: usize;

    /// Computes the token of a key.
    fn token(&self, key: &[u8]) -> Token;

    /// Returns the record of a key, including a tombstone or an expired record.
    fn stored_record<'a>(&'a mut self, token: Token, key: &'a [u8])
    -> Result<Option<Mutation<'a>>>;

    /// Returns the version of that record without loading its value, or [`Version::ZERO`].
    fn stored_version(&mut self, token: Token, key: &[u8]) -> Result<Version>;

    /// Returns the size of a record for which [`Store::stored_record`] is busy, or 0 if it is unknown.
    fn bytes_on_disk(&mut self, token: Token, key: &[u8]) -> usize;

    /// Returns true if the key has a live value.
    fn has_value(&mut self, token: Token, key: &[u8]) -> Result<bool>;

    /// Visits about `budget` records. Returns the token at which to resume.
    fn scan_versions(
        &mut self,
        range: TokenRange,
        budget: usize,
        visit: &mut dyn FnMut(Token, Version),
    ) -> std::result::Result<Option<Token>, Stalled>;

    /// Checks that there is space for a new batch. That of a consumer may use the reserve.
    fn admit(&mut self, records: &[(Token, Mutation<'_>)], is_consumer: bool) -> Result;

    /// Checks that there is memory for an admitted part together with the earlier ones, none of which
    /// is applied yet. `earlier` is the result for the previous part, or 0.
    fn admit_growth(
        &mut self,
        part: &[(Token, Mutation<'_>)],
        earlier: i64,
        is_consumer: bool,
    ) -> Result<i64>;

    /// Stores the records of a committed batch that are above `horizon` and newer than the stored ones.
    fn apply<'m>(
        &mut self,
        records: impl Iterator<Item = (Token, Mutation<'m>)>,
        horizon: Version,
    ) -> Result;

    /// Like [`Store::apply`], for the records of another replica. They may be rejected for lack of space.
    fn repair(&mut self, records: &[(Token, Mutation<'_>)], horizon: Version) -> Result;

    /// Appends a head of this shard to the write-ahead log, if there is one. `None` removes the head.
    fn put_head(&mut self, instance: Instance, head: Option<&StoredHead<'_>>) -> Result;

    /// Like [`Store::put_head`], for the part with a `number` above 0.
    fn put_part(&mut self, number: u16, part: Option<&StoredPart<'_>>) -> Result;

    /// Returns true if the store must set space aside for a batch of about `bytes` bytes. For that, the
    /// batch must be logged with whole records, in the head of its own slot.
    fn exceeds_reserve(&mut self, bytes: usize) -> bool;

    /// Returns true if there is a write-ahead log.
    fn has_log(&self) -> bool;

    /// Makes the next hold cover the record of a key.
    fn hold_for_key(&mut self, token: Token, key: &[u8]);

    /// Makes the next hold cover everything that has been written.
    fn hold_for_log(&mut self);

    /// Takes the hold, unless all that it covers is durable.
    fn take_hold(&mut self) -> Option<SyncPoint>;

    /// Starts what the busy calls have to wait for. Returns the number of
    /// [`Event::Ready`](super::Event::Ready) that will follow.
    fn start_waits(&mut self) -> usize;

    /// Returns the error with which a step waits for the next event loop iteration.
    fn pause(&mut self) -> RecordError;

    /// Forgets what the busy calls have to wait for.
    fn discard_waits(&mut self);

    /// Returns true if no further records should be requested before [`Store::start_waits`].
    fn is_read_batch_full(&mut self) -> bool;

    /// Returns the reason why new values are rejected, if they are.
    fn lack_of_space(&mut self) -> Option<Reason>;

    /// Returns true while records are known to be damaged.
    fn is_corrupt(&mut self) -> bool;
}

/// A core as the host of one slot: its store, its commands, and its other protocols.
pub trait Host: Store {
    /// A request of one of its clients.
    type Request: Request;
    /// The writes of a batch.
    type Writes: Writes;

    /// Returns the cost of committing `count` records of `bytes` in total, in bytes or their equivalent.
    fn batch_work(count: usize, bytes: usize) -> usize;

    /// Returns the number of bytes to copy in one step. Longer commands and replies are sent in pieces.
    fn piece_bytes(&mut self) -> usize;

    /// Returns true if no further batch should start in this event loop iteration.
    fn is_budget_spent(&self) -> bool;

    /// Makes the following commands write to an empty batch, and read only `current` keys.
    /// Until the `last` ballot changes, only plain writes can change those. The origins
    /// will wait for `announced_work`, in the units of [`Host::batch_work`].
    fn begin_batch(&mut self, current: Current, last: Ballot, announced_work: usize);

    /// Runs a request of this core, which keeps its result.
    fn run_local(&mut self, request: &mut Self::Request, step: Step) -> Ran;

    /// Runs the next step of a suspended forwarded command, if that needs no arguments. Returns true if
    /// the command has to wait. Otherwise [`Host::run_remote`] follows.
    fn resume(&mut self, attempt: &mut <Self::Request as Request>::Attempt, step: Step) -> bool;

    /// Runs a forwarded command, given the commands of its group, and their buffer if it can be
    /// shared. The result borrows `reply`.
    fn run_remote<'a, 'r>(
        &mut self,
        command: (Command<'a>, &'a [u8], Option<&Bytes>),
        attempt: &mut <Self::Request as Request>::Attempt,
        step: Step,
        reply: &'r mut Vec<u8>,
    ) -> (Ran, CommandResult<'r>);

    /// Returns true if the batch has used its share of memory or time.
    fn is_batch_full(&mut self) -> bool;

    /// Ends the batch without applying its writes.
    fn end_batch(&mut self) -> (Current, Box<Effects<Self::Writes>>);

    /// Takes back the buffers of a batch.
    fn recycle(&mut self, effects: Box<Effects<Self::Writes>>);

    /// Packs a request for the leader `to`. Returns false if it should end its group.
    fn forward(
        &mut self,
        request: &mut Self::Request,
        to: NodeId,
        out: &mut CommandPacker<'_>,
    ) -> bool;

    /// Like [`Host::forward`], for a request that is sent in pieces.
    /// Returns true if its client uses RESP3.
    fn forward_in_pieces(&mut self, request: &mut Self::Request, to: NodeId) -> bool;

    /// Completes a request that has run at `leader`, or returns it if it must be sent again. There is
    /// no `result` if it has run on this core. Sets `is_reserved` if the leader waits for its next group.
    fn complete(
        &mut self,
        request: Self::Request,
        leader: NodeId,
        result: Option<CommandResult<'_>>,
        is_reserved: &mut bool,
    ) -> Option<Self::Request>;

    /// Returns true if the client of a request no longer waits for it.
    fn is_abandoned(&self, _request: &Self::Request) -> bool {
        false
    }

    /// Completes a request without a result.
    fn fail(&mut self, request: Self::Request, failure: Failure);

    /// Passes the records of a committed batch to catch-up. Returns their number.
    fn log_commit(&mut self, records: Records<'_>) -> usize;

    /// Records that these keys have been fetched from a quorum.
    fn on_fetched<'k>(&mut self, keys: impl Iterator<Item = &'k [u8]>);

    /// Returns true if the store has all that `node` had at `since`. Otherwise has that fetched.
    fn ensure_merged(&mut self, node: NodeId, since: Instant) -> bool;

    /// Returns true if a recovering node has fetched this slot again.
    fn is_recovered(&self) -> bool;

    /// Returns true if other threads read the store.
    fn is_shared(&mut self) -> bool;

    /// Lets those threads serve linearizable reads under a lease, or stops them.
    fn share_lease(&mut self, lease: Option<Lease>);

    /// Returns true if they have used the lease since the last call.
    fn take_lease_use(&mut self) -> bool;
}

/// A request that runs at the leader of its slot.
pub trait Request {
    /// The state of a command between its steps at the leader.
    type Attempt: Attempt;

    /// Returns the time from which its timeout counts.
    fn arrived_at(&self) -> Instant;

    /// Returns the slot of its keys.
    fn slot(&self) -> Slot;

    /// Returns true if it is a command, and not a closure, so that it may run in a shared batch.
    fn is_command(&self) -> bool;

    /// Returns false if it only reads.
    fn may_write(&self) -> bool;

    /// Returns true if it is known to only delete, or to work off a backlog.
    fn is_consumer(&self) -> bool {
        false
    }

    /// Returns the size of its arguments, in bytes.
    fn memory_bytes(&self) -> usize;

    /// Returns the name of its command for index 0, and then the arguments. An API call has none.
    fn argument(&self, index: usize) -> Option<&[u8]>;

    /// Returns the packed command of an API call that has run on this core, or nothing.
    fn packed(&self) -> &[u8] {
        &[]
    }

    /// Returns true if its next command would only renew the reservation of its slot.
    fn is_idle(&self) -> bool {
        false
    }

    /// Supplies the start of its reply, which the next [`Host::complete`] continues.
    fn start_reply(&mut self, bytes: Vec<u8>);

    /// Returns its state at this core as the leader.
    fn attempt(&self) -> &Self::Attempt;

    /// Calls [`Attempt::release_resources`] on that state.
    fn release_resources(&mut self) {}

    /// Prefetches the memory that is needed to complete it.
    fn prefetch_buffers(&self) {}

    /// Prefetches `value` into the CPU cache.
    fn prefetch<T: ?Sized>(_value: &T) {}
}

/// The state of a command between its steps. The default is that of a command that has not run.
pub trait Attempt: Default {
    /// Returns true if it runs in several steps.
    fn is_suspended(&self) -> bool;

    /// Returns true if plain writes must wait for it, because they have made it start over, or it cannot.
    fn is_strict(&self) -> bool;

    /// Releases everything for which other commands may wait, because it is about to queue behind
    /// them. A result must be kept, since its batch may have been committed.
    fn release_resources(&mut self) {}

    /// Returns the [`Host::batch_work`] of its result, once that is known, and otherwise 0.
    fn pending_work(&self) -> usize;

    /// Describes its writes, once they are known, if they are too large for one step. Its last step
    /// then sets [`Effects::has_parts`].
    fn large_write(&self) -> Option<&LargeWrite>;

    /// Packs the records of a part of its [`LargeWrite`], with any versions.
    fn pack_part(&self, index: u16, out: &mut Vec<u8>);

    /// Returns the start of its reply, once that is known, if it is long. Its result then has only the rest.
    fn long_reply(&self) -> Option<LongReply<'_>>;

    /// Takes the bytes of that start.
    fn take_reply(&mut self) -> Option<Vec<u8>>;
}

/// The start of a long reply.
#[derive(Debug)]
pub struct LongReply<'a> {
    /// Assigned by the leader if a receipt refers to it.
    pub id: &'a OnceCell<u64>,
    /// The bytes.
    pub bytes: &'a [u8],
    /// True if the command writes.
    pub has_writes: bool,
}

/// The writes of a command that are committed in [parts](crate::leader::Parts).
#[derive(Debug)]
pub struct LargeWrite {
    /// Assigned by the leader.
    pub id: OnceCell<u64>,
    /// From 1 to [`Parts::COUNT_MAX`](crate::leader::Parts::COUNT_MAX).
    pub part_count: u16,
    /// See [`Writes::is_consumer`].
    pub is_consumer: bool,
}

/// The writes of a batch, with one record for each key.
pub trait Writes {
    /// Returns true if there are none.
    fn is_empty(&self) -> bool;

    /// Returns true if the key is written.
    fn contains(&self, token: Token, key: &[u8]) -> bool;

    /// Adds a write that no command has requested.
    fn put(&mut self, token: Token, mutation: &Mutation<'_>);

    /// Returns the writes in the order of their versions.
    fn mutations(&self) -> SmallVec<[(Token, Mutation<'_>); 2]>;

    /// Returns how the value of a key differs from the stored one, if its commands have recorded that.
    fn edits(&self, _token: Token, _key: &[u8]) -> Option<&Edits> {
        None
    }

    /// Returns true if their commands only work off a backlog.
    fn is_consumer(&self) -> bool;
}

/// The keys for which a store has every acknowledged write.
#[derive(Debug, Default)]
pub enum Current {
    /// All keys of the slot.
    #[default]
    All,
    /// The keys that a new leader has fetched from a quorum (C6).
    Fetched(FxHashSet<Token>),
    /// This node does not lead the slot. The write set holds the records that the leader has sent.
    None,
}

/// The place of a command in its batch.
#[derive(Clone, Copy, Debug)]
pub struct Step {
    /// The slot to which it is confined.
    pub slot: Slot,
    /// The version of its writes.
    pub version: Version,
    /// True for the first command, the only one whose [`Attempt`] is kept.
    pub is_first: bool,
    /// True if it only requests its records, because an earlier command has to wait.
    pub is_lookahead: bool,
    /// True if the slot has been reserved for this command, so that no other has run since its origin's last.
    pub is_reserved: bool,
}

/// The effect of a command on its batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ran {
    /// None, because it has to wait for the disk or for other replicas.
    Waiting,
    /// It has a result, and no writes.
    Read,
    /// It has a result and writes.
    Wrote,
}

/// What the commands of a batch have done.
#[derive(Debug, Default)]
pub struct Effects<W> {
    /// The version of the last command.
    pub version: Version,
    /// True if the first command has to wait. Only `missing` counts in that case.
    pub is_blocked: bool,
    /// Their writes.
    pub writes: W,
    /// The work of a step that a command has put off until it is announced.
    pub unannounced_work: usize,
    /// True if the first command has made its [`LargeWrite`] in addition.
    pub has_parts: bool,
    /// The packed keys that they need but are not [`Current`].
    pub missing: Vec<u8>,
    /// True if they need all keys of the slot, while this replica is far behind the others.
    pub awaits_catch_up: bool,
    /// The keys whose records were read and are plain writes (R2).
    pub witnesses: KeyList,
    /// The keys that a deletion did not find. A minority may hold a plain write of them.
    pub absent: KeyList,
}

/// The reason why a request has no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// It has had no effect.
    NotApplied(OpError),
    /// It may have been applied.
    Unknown(OpError),
    /// Its writes of this many bytes do not fit into a batch.
    TooLarge(u64),
}
