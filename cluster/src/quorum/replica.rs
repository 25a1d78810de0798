//! The replica of one shard, which acts as the CASPaxos acceptor: it serves coordinators from a
//! store and keeps the promises made to them.
//!
//! # Invariants
//!
//! - No ballot below a promise is accepted from a coordinator.
//! - Every promise is at most [`RecordStore::promise_bound`], which is durable. An individual
//!   promise may be lost in a crash but is still honored through the *floor*, the highest promise
//!   that may have been made.
//!
//! # Why promises are not persisted individually
//!
//! A promise lives only as long as its round, and ballots follow the clock. The store therefore
//! persists an upper bound on all promises once per [`PROMISE_BOUND_MARGIN`], which is one small
//! write for thousands of rounds. After a restart, every ballot up to that bound counts as
//! promised. The clock has passed the bound by then, or will within [`PROMISE_BOUND_MARGIN`].
//!
//! # Accepted and merged records
//!
//! A reader may return the version that a majority agrees on only if each of those replicas has
//! accepted it. A repair also merges records below a promise, because the promised proposer may
//! never return. If it does return, it does not know of the merged record and continues from the
//! previous one. The replica therefore reports such a record as not accepted, and the reader must
//! run a round. The same applies below the floor, where promises may have been lost. An absent
//! record always counts as accepted.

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
use crate::wire::message::{
    NO_REPLY, PeerRequest, PeerRequestKind, Reason, Reply, ReplyKind, RequestId, encode_key,
};

/// How far beyond a new ballot the promise bound is persisted, so that later promises need no
/// write.
pub const PROMISE_BOUND_MARGIN: Duration = Duration::from_millis(250);

/// Maximum number of per-key promises. Beyond it, the oldest are folded into the floor.
pub const PROMISE_COUNT_MAX: usize = 16 << 10;

/// The store operations that a replica needs.
///
/// # Errors
///
/// A method that returns [`RecordError`] leaves the store unchanged. Reads return
/// [`RecordError::Busy`] if the record must first be loaded from disk.
pub trait RecordStore {
    /// Returns the record of a key as it was accepted, or `None` without one. Tombstones are
    /// included, as are expired records, whose value may have been freed.
    fn latest<'a>(
        &'a mut self,
        token: Token,
        key: &'a [u8],
    ) -> Result<Option<Mutation<'a>>, RecordError>;

    /// Returns the version of the key's record, or [`Version::ZERO`] without one.
    fn version(&mut self, token: Token, key: &[u8]) -> Result<Version, RecordError>;

    /// Merges a mutation: the higher version wins.
    fn apply(&mut self, token: Token, mutation: &Mutation<'_>) -> Result<Applied, RecordError>;

    /// Like [`RecordStore::apply`], for a record fetched by anti-entropy. The store may use its
    /// reserved space.
    fn repair(&mut self, token: Token, mutation: &Mutation<'_>) -> Result<Applied, RecordError> {
        self.apply(token, mutation)
    }

    /// Raises the bound up to which promises may be made.
    fn raise_promise_bound(&mut self, through: Version) -> Result<(), RecordError>;

    /// Returns the durable bound set by [`RecordStore::raise_promise_bound`].
    fn promise_bound(&self) -> Version;

    /// Returns the version up to which all records were flushed. Mutations up to it are ignored.
    fn flush_cutoff(&self) -> Version;
}

/// The result of merging a mutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applied {
    /// The mutation is now the key's record.
    Won {
        /// True if it replaced a live value.
        replaced: bool,
    },
    /// The key already has this mutation or a newer one.
    Superseded,
}

/// The reason why a store could not perform an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordError {
    /// The store is waiting for disk I/O. Retry when it reports that it is ready.
    Busy,
    /// The store rejected the operation.
    Refused(Reason),
}

/// The state of a node's replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaState {
    /// The node serves all requests.
    Serving,
    /// The node serves no requests while the topology is changing.
    Frozen,
    /// The node has lost its data.
    Empty,
    /// The node is recovering and may be missing writes that it acknowledged. It accepts writes but
    /// does not count towards read and consensus quorums.
    Recovering,
    /// The node is checking with its peers whether it is missing writes. It accepts writes, but
    /// reads and consensus requests must wait.
    Verifying,
}

/// The node state that a replica needs, passed with each message.
pub struct Context<'a> {
    /// The topology and the reachable members.
    pub view: &'a View,
    /// The state of the node's replicas.
    pub replica_state: ReplicaState,
    /// For a recovering node, returns true if it has caught up on a token.
    pub is_recovered: &'a dyn Fn(Token) -> bool,
    /// The current wall time.
    pub wall: WallTime,
    /// The wall time at which this process started serving. Any data that the node has lost was
    /// written earlier. Ignored in the state [`ReplicaState::Serving`].
    pub started_at: WallTime,
}

impl Context<'_> {
    /// Returns the state of the node's replica of one token.
    fn state_for(&self, token: Token) -> ReplicaState {
        match self.replica_state {
            ReplicaState::Recovering if (self.is_recovered)(token) => ReplicaState::Serving,
            replica_state => replica_state,
        }
    }
}

/// The data that must be durable before a reply may be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hold {
    /// No data.
    Nothing,
    /// The record in the reply.
    Record,
    /// The record in the reply and the promise bound.
    Promise,
    /// Everything appended so far.
    Appended,
}

/// A replica's response to a coordinator's request.
#[derive(Clone, Debug)]
pub struct Response {
    /// The reply; `None` if the coordinator requested none.
    pub reply: Option<Reply>,
    /// The serialized record that accompanies the reply.
    pub record: Option<AlignedVec>,
    /// The data that must be durable first.
    pub hold: Hold,
}

#[derive(Clone, Copy, Debug)]
struct Promise {
    ballot: Version,
    /// True if a repair has since merged a record that the proposer does not know of.
    is_overtaken: bool,
}

/// The acceptor state of one shard: its promises.
#[derive(Debug, Default)]
pub struct Replica {
    by_key: BTreeMap<Box<[u8]>, Promise>,
    by_ballot: BTreeSet<(Version, Box<[u8]>)>,
    /// All versions up to this one count as promised.
    floor: Version,
}

impl Replica {
    /// Creates a replica for an opened store. `promised` is the store's durable promise bound.
    pub const fn new(promised: Version) -> Self {
        Self { by_key: BTreeMap::new(), by_ballot: BTreeSet::new(), floor: promised }
    }

    /// Returns the number of per-key promises.
    pub fn promise_count(&self) -> usize {
        self.by_key.len()
    }

    /// Handles a coordinator's request. `mutation` accompanies the request, and `token` is the
    /// token of its key.
    ///
    /// # Errors
    ///
    /// Returns [`Busy`] if the store must wait for I/O. Nothing has changed, and the call should be
    /// repeated.
    pub fn handle(
        &mut self,
        store: &mut impl RecordStore,
        clock: &mut HybridClock,
        context: &Context<'_>,
        request: PeerRequest,
        token: Token,
        mutation: &Mutation<'_>,
    ) -> Result<Response, Busy> {
        use PeerRequestKind as Kind;
        let (id, kind) = (request.id, request.kind.base_kind());
        if kind == Kind::Clock {
            return Ok(Response::immediate(id, ReplyKind::Clock));
        }
        let refused = |reason| {
            let epoch = context.view.epoch();
            Response::immediate(id, ReplyKind::Refused { epoch, reason })
        };
        if let Some(reason) = refusal_reason(context, PeerRequest { kind, ..request }, token) {
            return Ok(refused(reason));
        }
        let version = if kind == Kind::Read { Version::ZERO } else { mutation.version };
        if clock.observe(version.timestamp, context.wall).is_err() {
            return Ok(refused(Reason::Drift));
        }
        let fence = context.view.topology.gc.fence();
        let result = match kind {
            Kind::Read | Kind::ReadForLease => self.read(store, id, token, mutation.key),
            // Acknowledged writes below the fence are already here or will arrive through
            // anti-entropy.
            Kind::Repair | Kind::Write | Kind::Prepare if version <= fence => {
                probe!(kind == Kind::Repair, "late for the fence");
                let preempted = Response::preempted(id, fence);
                Ok(Response { reply: preempted.reply.filter(|_| id != NO_REPLY), ..preempted })
            }
            Kind::Write => {
                if let Some(reason) = lost_write_refusal(context, clock, token, version) {
                    return Ok(refused(reason));
                }
                let is_within_drift =
                    |newest: Version| clock.check(newest.timestamp, context.wall).is_ok();
                self.write(store, id, token, mutation, is_within_drift)
            }
            Kind::Repair | Kind::Merge => self.repair(store, request, token, mutation),
            // `base_kind` maps a delta to `Accept`, so only the request tells them apart.
            Kind::Accept if kind == request.kind => self.accept(store, id, token, fence, mutation),
            Kind::Accept | Kind::AcceptDelta => {
                self.accept_delta(store, id, token, fence, mutation)
            }
            Kind::Prepare | Kind::PrepareBrief => {
                self.prepare(store, request, token, mutation.key, version)
            }
            // The owner of the store handles anti-entropy, and its driver handles watermarks.
            Kind::Clock | Kind::Compare | Kind::StoreWatermark | Kind::ReadWatermark => {
                return Ok(refused(Reason::NotReplica));
            }
        };
        self.assert_invariants();
        match result {
            Ok(response) => Ok(response),
            Err(RecordError::Busy) => Err(Busy),
            Err(RecordError::Refused(reason)) => Ok(refused(reason)),
        }
    }

    fn read(
        &self,
        store: &mut impl RecordStore,
        id: RequestId,
        token: Token,
        key: &[u8],
    ) -> Result<Response, RecordError> {
        let stored = store.latest(token, key)?;
        let is_accepted = self.is_accepted(key, stored.as_ref());
        probe!(self.is_overtaken(key), "overtaken read");
        let record = stored.as_ref().map(mutation::encode);
        let reply = Some(Reply::new(id, ReplyKind::Found { is_accepted }));
        Ok(Response { reply, record, hold: Hold::Record })
    }

    /// Applies a plain write unless a promise or a flush covers its version.
    fn write(
        &mut self,
        store: &mut impl RecordStore,
        id: RequestId,
        token: Token,
        mutation: &Mutation<'_>,
        is_within_drift: impl Fn(Version) -> bool,
    ) -> Result<Response, RecordError> {
        // A write that a flush covers is not acknowledged. The coordinator retries it with a higher
        // version.
        let bound = self.promised_ballot(mutation.key).max(store.flush_cutoff());
        if mutation.version <= bound {
            return Ok(Response::preempted(id, bound));
        }
        let applied = store.apply(token, mutation)?;
        let (replaced, hold, record) = match applied {
            Applied::Won { replaced } => (replaced, Hold::Appended, None),
            Applied::Superseded => {
                let newest = store.version(token, mutation.key)?;
                if !is_within_drift(newest) {
                    // The record was written while most clocks were wrong. It is not a concurrent
                    // write that may legitimately win, and no node can issue a higher version yet.
                    probe!(true, "a record from the future");
                    return Ok(Response::preempted(id, newest));
                }
                // Only the coordinator can tell whether that record is concurrent or was
                // acknowledged earlier.
                let newer = (newest > mutation.version).then(|| encode_key(&[], newest));
                probe!(newer.is_some(), "write superseded");
                (false, Hold::Record, newer)
            }
        };
        self.release_promise(mutation);
        let reply = Some(Reply::new(id, ReplyKind::Written { replaced }));
        Ok(Response { reply, record, hold })
    }

    /// Merges a record from read repair, catch-up or anti-entropy, even below a promise.
    fn repair(
        &mut self,
        store: &mut impl RecordStore,
        PeerRequest { id, kind, .. }: PeerRequest,
        token: Token,
        mutation: &Mutation<'_>,
    ) -> Result<Response, RecordError> {
        // Only anti-entropy may use the reserve. Catch-up would fill it with writes that have since
        // expired or been overwritten.
        let applied = match kind {
            PeerRequestKind::Merge => store.repair(token, mutation)?,
            _ => store.apply(token, mutation)?,
        };
        match self.by_key.get_mut(mutation.key) {
            Some(promise) if mutation.version < promise.ballot => {
                promise.is_overtaken |= matches!(applied, Applied::Won { .. });
            }
            _ => self.release_promise(mutation),
        }
        let kind = ReplyKind::Written { replaced: false };
        let reply = (id != NO_REPLY).then_some(Reply::new(id, kind));
        Ok(Response { reply, record: None, hold: Hold::Appended })
    }

    /// Handles the accept phase of a round.
    fn accept(
        &mut self,
        store: &mut impl RecordStore,
        id: RequestId,
        token: Token,
        fence: Version,
        mutation: &Mutation<'_>,
    ) -> Result<Response, RecordError> {
        let ballot = mutation.version;
        let promise = self.key_promise(mutation.key);
        let accepted = store.version(token, mutation.key)?;
        let purged_through = store.flush_cutoff().max(fence);
        let bound = self.promised_ballot(mutation.key).max(accepted).max(purged_through);
        // A record merged by a repair was not accepted, and the promised proposer does not know of
        // it.
        let is_overtaken = self.is_overtaken(mutation.key);
        probe!(is_overtaken && accepted == ballot, "overtaken accept");
        let is_repeated = accepted == ballot && ballot > self.floor && !is_overtaken;
        let may_accept = promise == Some(ballot) || ballot > bound;
        if !is_repeated && (!may_accept || accepted > ballot || purged_through >= ballot) {
            return Ok(Response::preempted(id, bound));
        }
        let applied = store.apply(token, mutation)?;
        // Otherwise the proposer would count a replica that does not hold the value.
        let has_won = matches!(applied, Applied::Won { .. });
        assert!(has_won || accepted == ballot, "the accepted ballot is the key's version");
        probe!(promise.is_none() && !is_repeated, "accept without a promise");
        self.release_promise(mutation);
        let reply = Some(Reply::new(id, ReplyKind::Accepted));
        Ok(Response { reply, record: None, hold: Hold::Appended })
    }

    /// Rebuilds the proposed value from a delta and the stored record, and accepts it.
    fn accept_delta(
        &mut self,
        store: &mut impl RecordStore,
        id: RequestId,
        token: Token,
        fence: Version,
        mutation: &Mutation<'_>,
    ) -> Result<Response, RecordError> {
        let base = store.latest(token, mutation.key)?;
        let value = base.and_then(|base| delta::apply(&base, mutation.value?));
        probe!(value.is_some(), "delta applied");
        probe!(value.is_none(), "delta without its base");
        let Some(value) = value else {
            return Ok(Response::immediate(id, ReplyKind::BaseMissing));
        };
        self.accept(store, id, token, fence, &Mutation { value: Some(&value), ..*mutation })
    }

    /// Handles the prepare phase of a round: promises `ballot` and returns the key's record.
    fn prepare(
        &mut self,
        store: &mut impl RecordStore,
        PeerRequest { id, kind, .. }: PeerRequest,
        token: Token,
        key: &[u8],
        ballot: Version,
    ) -> Result<Response, RecordError> {
        let accepted = store.version(token, key)?;
        let bound = self.promised_ballot(key).max(accepted).max(store.flush_cutoff());
        probe!(ballot <= self.floor, "raised floor");
        if ballot <= bound {
            return Ok(Response::preempted(id, bound));
        }
        let stored = store.latest(token, key)?;
        let is_accepted = self.is_accepted(key, stored.as_ref());
        let is_brief = kind == PeerRequestKind::PrepareBrief
            && stored.as_ref().and_then(delta::large_hash).is_some();
        let record = stored
            .map(|it| mutation::encode(&Mutation { value: it.value.filter(|_| !is_brief), ..it }));
        if ballot > store.promise_bound() {
            let bound_time = ballot.timestamp.wall() + PROMISE_BOUND_MARGIN;
            let through =
                Version { timestamp: Timestamp::last_of(bound_time), node: NodeId(u16::MAX) };
            store.raise_promise_bound(through)?;
        }
        assert!(ballot <= store.promise_bound(), "the durable bound covers every promise");
        self.record_promise(key, ballot);
        let kind = if is_brief {
            ReplyKind::PromisedBrief { is_accepted }
        } else {
            ReplyKind::Promised { is_accepted }
        };
        Ok(Response { reply: Some(Reply::new(id, kind)), record, hold: Hold::Promise })
    }

    /// Returns the version that a plain write to the key must exceed.
    fn promised_ballot(&self, key: &[u8]) -> Version {
        self.key_promise(key).unwrap_or(Version::ZERO).max(self.floor)
    }

    fn key_promise(&self, key: &[u8]) -> Option<Version> {
        self.by_key.get(key).map(|promise| promise.ballot)
    }

    /// Returns true if the key's record was accepted, not merged by a repair.
    fn is_accepted(&self, key: &[u8], stored: Option<&Mutation<'_>>) -> bool {
        let Some(stored) = stored else { return true };
        probe!(stored.version <= self.floor, "unsure below the floor");
        stored.version > self.floor && !self.is_overtaken(key)
    }

    fn is_overtaken(&self, key: &[u8]) -> bool {
        self.by_key.get(key).is_some_and(|it| it.is_overtaken)
    }

    fn record_promise(&mut self, key: &[u8], ballot: Version) {
        let previous = self.by_key.get(key).copied();
        // The key stays overtaken, because another proposer may still continue from the earlier
        // promise.
        let is_overtaken = previous.is_some_and(|previous| previous.is_overtaken);
        self.by_key.insert(key.into(), Promise { ballot, is_overtaken });
        if let Some(previous) = previous {
            assert!(previous.ballot < ballot, "a promise only grows");
            self.by_ballot.remove(&(previous.ballot, key.into()));
        }
        self.by_ballot.insert((ballot, key.into()));
        if self.by_key.len() > PROMISE_COUNT_MAX {
            let (version, key) = self.by_ballot.pop_first().expect("the table is full");
            self.by_key.remove(&key);
            self.floor = self.floor.max(version);
        }
    }

    /// Drops a key's promise once the key's version has reached it.
    fn release_promise(&mut self, mutation: &Mutation<'_>) {
        if let Some(promise) = self.key_promise(mutation.key)
            && promise <= mutation.version
        {
            self.by_key.remove(mutation.key);
            self.by_ballot.remove(&(promise, mutation.key.into()));
        }
    }

    fn assert_invariants(&self) {
        assert_eq!(self.by_key.len(), self.by_ballot.len());
        assert!(self.by_key.len() <= PROMISE_COUNT_MAX);
        let lowest = self.by_ballot.first().map(|(version, _)| *version);
        assert!(lowest.is_none_or(|it| it >= self.floor), "no promise is below the floor");
    }
}

/// Checks that the replica can serve an anti-entropy request. Returns true if it is known to hold
/// every write that it acknowledged.
///
/// # Errors
///
/// Returns the rejection to send if the replica cannot serve the request.
pub fn admit_anti_entropy(
    context: &Context<'_>,
    request: PeerRequest,
    token: Token,
) -> Result<bool, ReplyKind> {
    match refusal_reason(context, request, token) {
        None => Ok(context.state_for(token) == ReplicaState::Serving),
        Some(reason) => Err(ReplyKind::Refused { epoch: context.view.epoch(), reason }),
    }
}

/// The store must wait for I/O. Nothing has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Busy;

/// Returns the reason why this node cannot serve the request, regardless of its store's contents.
fn refusal_reason(context: &Context<'_>, request: PeerRequest, token: Token) -> Option<Reason> {
    if request.epoch != context.view.slot_epoch(token) {
        return Some(Reason::Epoch);
    }
    match context.state_for(token) {
        ReplicaState::Empty => Some(Reason::Empty),
        ReplicaState::Frozen => Some(Reason::Frozen),
        ReplicaState::Recovering
            if matches!(
                request.kind,
                PeerRequestKind::Read | PeerRequestKind::Prepare | PeerRequestKind::Accept
            ) =>
        {
            Some(Reason::Recovering)
        }
        ReplicaState::Verifying
            if matches!(
                request.kind,
                PeerRequestKind::Read | PeerRequestKind::Prepare | PeerRequestKind::Accept
            ) =>
        {
            Some(Reason::Frozen)
        }
        ReplicaState::Serving | ReplicaState::Recovering | ReplicaState::Verifying => {
            (!context.view.is_replica(token)).then_some(Reason::NotReplica)
        }
    }
}

/// Returns the reason to reject a plain write if this node may have lost a newer acknowledged one.
/// Confirming it would let the later write lose to the earlier. Lost versions are at most the
/// allowed drift ahead of the start time.
fn lost_write_refusal(
    context: &Context<'_>,
    clock: &HybridClock,
    token: Token,
    version: Version,
) -> Option<Reason> {
    let reason = match context.state_for(token) {
        ReplicaState::Recovering => Reason::Recovering,
        ReplicaState::Verifying => Reason::Frozen,
        _ => return None,
    };
    clock.check(version.timestamp, context.started_at).is_ok().then_some(reason)
}

impl Response {
    fn preempted(id: RequestId, by: Version) -> Self {
        Self::immediate(id, ReplyKind::Preempted { by: by.into() })
    }

    const fn immediate(id: RequestId, kind: ReplyKind) -> Self {
        Self { reply: Some(Reply::new(id, kind)), record: None, hold: Hold::Nothing }
    }
}
