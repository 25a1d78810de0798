//! A replica of one shard: answers coordinators from a store, and keeps the promises made to them.
//!
//! # Invariants
//!
//! - No ballot below a promise is accepted from a coordinator.
//! - Every promise is at most [`Records::promised`], which is durable. A single promise may be
//!   forgotten in a crash, but is still kept by the *floor*: the highest promise that may have been
//!   given.
//!
//! # Why promises are not written one by one
//!
//! A promise is as short-lived as the change that it is for, and ballots follow the clock. Instead
//! the store makes an upper bound of all promises durable, once in [`LEASE`]: one small write for
//! thousands of changes. After a restart everything up to that bound counts as promised. By then
//! the clock has passed it, or does so within [`LEASE`].
//!
//! # When a record is sure
//!
//! A reader may take the version that a majority agrees on only if each of its replicas has
//! accepted it. A repair also merges copies below a promise, since the promised proposer may never
//! come back. If it does, it does not know of that copy, and goes on from the record before it. So
//! the replica returns such a copy as not sure, and the reader needs a round. The same holds below
//! the floor, where promises may be forgotten. The absence of a record is always sure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rkyv::util::AlignedVec;

use super::view::View;
use crate::hash::delta;
use crate::hlc::HybridClock;
use crate::model::{NodeId, Timestamp, Version};
use crate::mutation::{self, Mutation};
use crate::probe;
use crate::time::WallTime;
use crate::token::Token;
use crate::wire::message::{Ask, AskKind, Reason, Reply, ReplyKind, RequestId, encode_key};

/// How far ahead of a new ballot the bound of promises is written, so that later promises need no write.
pub const LEASE: Duration = Duration::from_millis(250);

/// Most promises kept by key. Beyond that, the oldest promises raise the floor.
pub const PROMISE_COUNT_MAX: usize = 16 << 10;

/// The part of a store that a replica needs.
pub trait Records {
    /// The record of a key as it was accepted; `None` without one. Deletions are included, and so
    /// are expired records with their expiry, whose value may have been freed.
    ///
    /// # Errors
    ///
    /// [`Unready::Busy`] when the record has to be read from disk first.
    fn latest<'a>(
        &'a mut self,
        token: Token,
        key: &'a [u8],
    ) -> Result<Option<Mutation<'a>>, Unready>;

    /// The version of the key's record; [`Version::ZERO`] without one.
    ///
    /// # Errors
    ///
    /// [`Unready::Busy`] when only the disk knows it.
    fn version(&mut self, token: Token, key: &[u8]) -> Result<Version, Unready>;

    /// Merges a mutation.
    ///
    /// # Errors
    ///
    /// [`Unready`]; nothing has changed.
    fn apply(&mut self, token: Token, mutation: &Mutation<'_>) -> Result<Applied, Unready>;

    /// As [`Records::apply`], for a record that anti-entropy has fetched. The store may use its reserve.
    ///
    /// # Errors
    ///
    /// [`Unready`]; nothing has changed.
    fn repair(&mut self, token: Token, mutation: &Mutation<'_>) -> Result<Applied, Unready> {
        self.apply(token, mutation)
    }

    /// Raises the bound up to which promises may be given.
    ///
    /// # Errors
    ///
    /// [`Unready`]; nothing has changed.
    fn promise(&mut self, through: Version) -> Result<(), Unready>;

    /// The durable bound set by [`Records::promise`].
    fn promised(&self) -> Version;

    /// The version up to which everything was removed; mutations up to it are not taken.
    fn floor(&self) -> Version;
}

/// The result of merging a mutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applied {
    /// The mutation is the key's record from here on.
    Won {
        /// True when it replaced a live value.
        replaced: bool,
    },
    /// The key has this mutation already, or a newer one.
    Superseded,
}

/// Reason why a store did not do its work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unready {
    /// The store waits for its disk. Try again when it reports that it is ready.
    Busy,
    /// The store cannot do it.
    Refused(Reason),
}

/// The state of a node's copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaState {
    /// The node serves its copies.
    Serving,
    /// The node serves nothing while the topology is being changed.
    Frozen,
    /// The node has lost its copies.
    Empty,
    /// The node may lack writes that it has acknowledged: it takes writes, and is not counted for
    /// reads and votes.
    Behind,
    /// The node is asking its peers whether it lacks writes: it takes writes, and reads and votes have to wait.
    Doubtful,
}

/// The surroundings of a replica, passed with each message.
pub struct Context<'a> {
    /// The topology and the reachable members.
    pub view: &'a View,
    /// The state of the node's copies.
    pub replica_state: ReplicaState,
    /// For a node that is behind: true when it has caught up on a token.
    pub is_whole: &'a dyn Fn(Token) -> bool,
    /// The present wall time.
    pub wall: WallTime,
    /// The wall time at which this process began to serve. Data that the node has lost was written before. Ignored
    /// while the state is [`ReplicaState::Serving`].
    pub started: WallTime,
}

impl Context<'_> {
    /// The state of the node's copies of one token.
    fn state_of(&self, token: Token) -> ReplicaState {
        match self.replica_state {
            ReplicaState::Behind if (self.is_whole)(token) => ReplicaState::Serving,
            replica_state => replica_state,
        }
    }
}

/// The data that must be durable before an answer may leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hold {
    /// No data.
    Nothing,
    /// The record in the answer.
    Record,
    /// The record in the answer, and the bound of the promises.
    Promise,
    /// Everything appended so far.
    Appended,
}

/// A replica's answer to a coordinator.
#[derive(Clone, Debug)]
pub struct Answer {
    /// The reply; `None` when the coordinator wants none.
    pub reply: Option<Reply>,
    /// The archived record in the answer.
    pub record: Option<AlignedVec>,
    /// The data that the answer has to wait for.
    pub hold: Hold,
}

/// The promise given for a key.
#[derive(Clone, Copy, Debug)]
struct Promise {
    ballot: Version,
    /// A repair has merged a copy since, of which the proposer does not know.
    is_overtaken: bool,
}

/// The promises of one shard.
#[derive(Debug, Default)]
pub struct Replica {
    by_key: BTreeMap<Box<[u8]>, Promise>,
    by_version: BTreeSet<(Version, Box<[u8]>)>,
    /// All versions up to this one count as promised.
    floor: Version,
}

impl Replica {
    /// A replica on an opened store; `promised` is the store's durable bound.
    #[must_use]
    pub const fn new(promised: Version) -> Self {
        Self { by_key: BTreeMap::new(), by_version: BTreeSet::new(), floor: promised }
    }

    /// Number of promises kept by key.
    #[must_use]
    pub fn promise_count(&self) -> usize {
        self.by_key.len()
    }

    /// Handles a coordinator's request. `mutation` came with the message, and `token` belongs to its key.
    ///
    /// # Errors
    ///
    /// [`Busy`] when the store has to wait: nothing has changed, call again.
    pub fn handle(
        &mut self,
        records: &mut impl Records,
        clock: &mut HybridClock,
        context: &Context<'_>,
        ask: Ask,
        token: Token,
        mutation: &Mutation<'_>,
    ) -> Result<Answer, Busy> {
        let (request, kind, is_brief) =
            (ask.request, ask.kind.in_full(), ask.kind != ask.kind.in_full());
        if kind == AskKind::Clock {
            return Ok(Answer::plain(request, ReplyKind::Clock));
        }
        let refused = |reason| {
            let epoch = context.view.epoch();
            Answer::plain(request, ReplyKind::Refused { epoch, reason })
        };
        if let Some(reason) = unfit(context, Ask { kind, ..ask }, token) {
            return Ok(refused(reason));
        }
        let version = match kind {
            AskKind::Read => Version::ZERO,
            _ => mutation.version,
        };
        if clock.observe(version.timestamp, context.wall).is_err() {
            return Ok(refused(Reason::Drift));
        }
        let fence = context.view.topology.collection.fence();
        let result = match kind {
            AskKind::Read | AskKind::ReadForLease => {
                self.read(records, request, token, mutation.key)
            }
            // Acknowledged writes below the fence are here already, or will arrive by a comparison.
            AskKind::Repair | AskKind::Write | AskKind::Prepare if version <= fence => {
                probe!(kind == AskKind::Repair, "late for the fence");
                let outbid = Answer::plain(request, ReplyKind::Outbid { by: fence.into() });
                Ok(Answer { reply: outbid.reply.filter(|_| request != 0), ..outbid })
            }
            AskKind::Write => {
                if let Some(reason) = may_have_lost_newer(context, clock, token, version) {
                    return Ok(refused(reason));
                }
                let is_possible =
                    |newest: Version| clock.check(newest.timestamp, context.wall).is_ok();
                self.write(records, request, token, mutation, is_possible)
            }
            AskKind::Repair | AskKind::Merge => self.repair(records, ask, token, mutation),
            AskKind::Accept if !is_brief => self.accept(records, request, token, fence, mutation),
            AskKind::Accept | AskKind::AcceptDelta => {
                self.accept_delta(records, request, token, fence, mutation)
            }
            AskKind::Prepare | AskKind::PrepareBrief => {
                self.prepare(records, ask, token, mutation.key, version)
            }
            // Requests about ranges go to the owner of the store: see `comparable`. Marks go to its driver.
            AskKind::Clock | AskKind::Compare | AskKind::Mark | AskKind::ReadWatermark => {
                return Ok(refused(Reason::NotMine));
            }
        };
        self.assert_invariants();
        match result {
            Ok(answer) => Ok(answer),
            Err(Unready::Busy) => Err(Busy),
            Err(Unready::Refused(reason)) => Ok(refused(reason)),
        }
    }

    fn read(
        &self,
        records: &mut impl Records,
        request: u64,
        token: Token,
        key: &[u8],
    ) -> Result<Answer, Unready> {
        let found = records.latest(token, key)?;
        let is_sure = self.is_sure(key, found.as_ref());
        probe!(self.is_overtaken(key), "overtaken read");
        let record = found.as_ref().map(mutation::encode);
        let reply = Some(Reply::new(request, ReplyKind::Found { is_sure }));
        Ok(Answer { reply, record, hold: Hold::Record })
    }

    fn write(
        &mut self,
        records: &mut impl Records,
        request: u64,
        token: Token,
        mutation: &Mutation<'_>,
        is_possible: impl Fn(Version) -> bool,
    ) -> Result<Answer, Unready> {
        // A write that a removal of everything covers is not acknowledged: the coordinator retries
        // it with a larger version.
        let bound = self.bound(mutation.key).max(records.floor());
        if mutation.version <= bound {
            return Ok(Answer::plain(request, ReplyKind::Outbid { by: bound.into() }));
        }
        let applied = records.apply(token, mutation)?;
        let (replaced, hold, record) = match applied {
            Applied::Won { replaced } => (replaced, Hold::Appended, None),
            Applied::Superseded => {
                let newest = records.version(token, mutation.key)?;
                if !is_possible(newest) {
                    // Most clocks were wrong when it was written. It is no write of the same time, which this one
                    // may lose against, and nobody can give out a version above it yet.
                    probe!(true, "a record from the future");
                    return Ok(Answer::plain(request, ReplyKind::Outbid { by: newest.into() }));
                }
                // Only the coordinator can tell whether that record is concurrent or was acknowledged earlier.
                let newer = (newest > mutation.version).then(|| encode_key(&[], newest));
                probe!(newer.is_some(), "write superseded");
                (false, Hold::Record, newer)
            }
        };
        self.release(mutation);
        let reply = Some(Reply::new(request, ReplyKind::Written { replaced }));
        Ok(Answer { reply, record, hold })
    }

    fn repair(
        &mut self,
        records: &mut impl Records,
        Ask { request, kind, .. }: Ask,
        token: Token,
        mutation: &Mutation<'_>,
    ) -> Result<Answer, Unready> {
        // Catch-up would fill the reserve with writes that have expired or were overwritten since.
        let applied = match kind {
            AskKind::Merge => records.repair(token, mutation)?,
            _ => records.apply(token, mutation)?,
        };
        match self.by_key.get_mut(mutation.key) {
            Some(promise) if mutation.version < promise.ballot => {
                promise.is_overtaken |= matches!(applied, Applied::Won { .. });
            }
            _ => self.release(mutation),
        }
        let kind = ReplyKind::Written { replaced: false };
        let reply = (request != 0).then_some(Reply::new(request, kind));
        Ok(Answer { reply, record: None, hold: Hold::Appended })
    }

    fn accept(
        &mut self,
        records: &mut impl Records,
        request: u64,
        token: Token,
        fence: Version,
        mutation: &Mutation<'_>,
    ) -> Result<Answer, Unready> {
        let ballot = mutation.version;
        let promise = self.promise_of(mutation.key);
        let accepted = records.version(token, mutation.key)?;
        let removed = records.floor().max(fence);
        let bound = self.bound(mutation.key).max(accepted).max(removed);
        // A copy merged by a repair was not accepted: the promised proposer does not know of it.
        let is_overtaken = self.is_overtaken(mutation.key);
        probe!(is_overtaken && accepted == ballot, "overtaken accept");
        let is_repeated = accepted == ballot && ballot > self.floor && !is_overtaken;
        let may = promise == Some(ballot) || ballot > bound;
        if !is_repeated && (!may || accepted > ballot || removed >= ballot) {
            return Ok(Answer::plain(request, ReplyKind::Outbid { by: bound.into() }));
        }
        let applied = records.apply(token, mutation)?;
        // Otherwise the proposer would count a copy that does not exist.
        let has_won = matches!(applied, Applied::Won { .. });
        assert!(has_won || accepted == ballot, "the accepted ballot is the key's version");
        probe!(promise.is_none() && !is_repeated, "accept without a promise");
        self.release(mutation);
        let reply = Some(Reply::new(request, ReplyKind::Accepted));
        Ok(Answer { reply, record: None, hold: Hold::Appended })
    }

    fn accept_delta(
        &mut self,
        records: &mut impl Records,
        request: u64,
        token: Token,
        fence: Version,
        mutation: &Mutation<'_>,
    ) -> Result<Answer, Unready> {
        let base = records.latest(token, mutation.key)?;
        let value = base.and_then(|base| delta::apply(&base, mutation.value?));
        probe!(value.is_some(), "delta applied");
        probe!(value.is_none(), "delta without its base");
        let Some(value) = value else { return Ok(Answer::plain(request, ReplyKind::BaseMissing)) };
        self.accept(records, request, token, fence, &Mutation { value: Some(&value), ..*mutation })
    }

    fn prepare(
        &mut self,
        records: &mut impl Records,
        Ask { request, kind, .. }: Ask,
        token: Token,
        key: &[u8],
        ballot: Version,
    ) -> Result<Answer, Unready> {
        let accepted = records.version(token, key)?;
        let bound = self.bound(key).max(accepted).max(records.floor());
        probe!(ballot <= self.floor, "raised floor");
        if ballot <= bound {
            return Ok(Answer::plain(request, ReplyKind::Outbid { by: bound.into() }));
        }
        let found = records.latest(token, key)?;
        let is_sure = self.is_sure(key, found.as_ref());
        let is_brief =
            kind == AskKind::PrepareBrief && found.as_ref().and_then(delta::large_hash).is_some();
        let record = found
            .map(|it| mutation::encode(&Mutation { value: it.value.filter(|_| !is_brief), ..it }));
        if ballot > records.promised() {
            let until = ballot.timestamp.wall() + LEASE;
            let through = Version { timestamp: Timestamp::last_of(until), node: NodeId(u16::MAX) };
            records.promise(through)?;
        }
        assert!(ballot <= records.promised(), "a promise is kept over a restart");
        self.note(key, ballot);
        let kind = if is_brief {
            ReplyKind::PromisedBrief { is_sure }
        } else {
            ReplyKind::Promised { is_sure }
        };
        Ok(Answer { reply: Some(Reply::new(request, kind)), record, hold: Hold::Promise })
    }

    /// The version that a plain write of the key must exceed.
    fn bound(&self, key: &[u8]) -> Version {
        self.promise_of(key).unwrap_or(Version::ZERO).max(self.floor)
    }

    fn promise_of(&self, key: &[u8]) -> Option<Version> {
        self.by_key.get(key).map(|promise| promise.ballot)
    }

    /// True when the key's record was accepted, and not merged by a repair.
    fn is_sure(&self, key: &[u8], found: Option<&Mutation<'_>>) -> bool {
        let Some(found) = found else { return true };
        probe!(found.version <= self.floor, "unsure below the floor");
        found.version > self.floor && !self.is_overtaken(key)
    }

    fn is_overtaken(&self, key: &[u8]) -> bool {
        self.by_key.get(key).is_some_and(|it| it.is_overtaken)
    }

    fn note(&mut self, key: &[u8], ballot: Version) {
        let before = self.by_key.get(key).copied();
        // The key stays overtaken: another proposer may still go on from the promise before.
        let is_overtaken = before.is_some_and(|before| before.is_overtaken);
        self.by_key.insert(key.into(), Promise { ballot, is_overtaken });
        if let Some(before) = before {
            assert!(before.ballot < ballot, "a promise only grows");
            self.by_version.remove(&(before.ballot, key.into()));
        }
        self.by_version.insert((ballot, key.into()));
        if self.by_key.len() > PROMISE_COUNT_MAX {
            let (version, key) = self.by_version.pop_first().expect("a promise is kept");
            self.by_key.remove(&key);
            self.floor = self.floor.max(version);
        }
    }

    /// Drops the promise of a key when its version has reached it.
    fn release(&mut self, mutation: &Mutation<'_>) {
        if let Some(promise) = self.promise_of(mutation.key)
            && promise <= mutation.version
        {
            self.by_key.remove(mutation.key);
            self.by_version.remove(&(promise, mutation.key.into()));
        }
    }

    fn assert_invariants(&self) {
        assert_eq!(self.by_key.len(), self.by_version.len());
        assert!(self.by_key.len() <= PROMISE_COUNT_MAX);
        let lowest = self.by_version.first().map(|(version, _)| *version);
        assert!(lowest.is_none_or(|it| it >= self.floor), "the floor has the oldest promises");
    }
}

/// True when a replica that is compared with another surely has every write that it has acknowledged.
///
/// # Errors
///
/// The refusal, when the replica cannot be compared.
pub fn comparable(context: &Context<'_>, ask: Ask, token: Token) -> Result<bool, ReplyKind> {
    match unfit(context, ask, token) {
        None => Ok(context.state_of(token) == ReplicaState::Serving),
        Some(reason) => Err(ReplyKind::Refused { epoch: context.view.epoch(), reason }),
    }
}

/// The store has to wait; nothing has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Busy;

/// The reason why this node cannot serve the message, whatever its store holds.
fn unfit(context: &Context<'_>, ask: Ask, token: Token) -> Option<Reason> {
    if ask.epoch != context.view.since(token) {
        return Some(Reason::Epoch);
    }
    match context.state_of(token) {
        ReplicaState::Empty => Some(Reason::Empty),
        ReplicaState::Frozen => Some(Reason::Frozen),
        ReplicaState::Behind
            if matches!(ask.kind, AskKind::Read | AskKind::Prepare | AskKind::Accept) =>
        {
            Some(Reason::Behind)
        }
        ReplicaState::Doubtful
            if matches!(ask.kind, AskKind::Read | AskKind::Prepare | AskKind::Accept) =>
        {
            Some(Reason::Frozen)
        }
        ReplicaState::Serving | ReplicaState::Behind | ReplicaState::Doubtful => {
            (!context.view.is_mine(token)).then_some(Reason::NotMine)
        }
    }
}

/// The reason to refuse a plain write if this node may have lost a newer, acknowledged one: confirming it
/// would let the later write lose to the earlier. Lost versions are at most the allowed drift ahead of the start.
fn may_have_lost_newer(
    context: &Context<'_>,
    clock: &HybridClock,
    token: Token,
    version: Version,
) -> Option<Reason> {
    let reason = match context.state_of(token) {
        ReplicaState::Behind => Reason::Behind,
        ReplicaState::Doubtful => Reason::Frozen,
        _ => return None,
    };
    clock.check(version.timestamp, context.started).is_ok().then_some(reason)
}

impl Answer {
    const fn plain(request: RequestId, kind: ReplyKind) -> Self {
        Self { reply: Some(Reply::new(request, kind)), record: None, hold: Hold::Nothing }
    }
}
