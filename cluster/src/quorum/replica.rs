//! The replica of one shard: serves plain reads, writes and repairs from a store.

use super::view::View;
use crate::model::hlc::HybridClock;
use crate::model::mutation::{self, Mutation};
use crate::model::time::WallTime;
use crate::model::token::Token;
use crate::model::{Timestamp, Version};
use crate::probe;
use crate::topology::FlushScope;
use crate::wire::message::{
    Leadership, NO_REPLY, PeerRequest, PeerRequestKind, Reason, Reply, ReplyKind, RequestId,
};

/// The size of the longest value of a plain request, in bytes. Longer ones go through the slot's
/// leader, which sends them in pieces and reports its progress.
pub const PLAIN_BYTES_MAX: usize = 8 << 20;
/// The size of the longest value that a node should send for a plain read, in bytes. The coordinator
/// cannot reserve memory for a reply, whereas a leader reads a long value within its budget.
pub const REPLY_BYTES_MAX: usize = 128 << 10;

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

    /// Returns the size of a record for which [`RecordStore::latest`] is busy, or 0 if it is unknown.
    fn bytes_on_disk(&self, _token: Token, _key: &[u8]) -> usize {
        0
    }

    /// Returns the version of the key's record, or [`Version::ZERO`] without one.
    fn version(&mut self, token: Token, key: &[u8]) -> Result<Version, RecordError>;

    /// Merges a mutation: the higher version wins.
    fn apply(&mut self, token: Token, mutation: &Mutation<'_>) -> Result<Applied, RecordError>;

    /// Like [`RecordStore::apply`], for a record fetched by anti-entropy. The store may use its
    /// reserved space.
    fn repair(&mut self, token: Token, mutation: &Mutation<'_>) -> Result<Applied, RecordError> {
        self.apply(token, mutation)
    }

    /// Returns the version up to which the records of `key` were flushed. Values up to it are ignored.
    fn flush_cutoff(&self, key: &[u8]) -> Version;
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
    /// The slots that are frozen nevertheless.
    pub frozen: FlushScope,
    /// For a recovering node, returns true if it has caught up on a token.
    pub is_recovered: &'a dyn Fn(Token) -> bool,
    /// Returns the consensus state of a token's slot.
    pub slot_status: &'a dyn Fn(Token) -> SlotStatus,
    /// The current wall time.
    pub wall: WallTime,
    /// The wall time at which this process started serving. Any data that the node has lost was
    /// written earlier. Ignored in the state [`ReplicaState::Serving`].
    pub started_at: WallTime,
    /// For a longer value, the reply to a plain read is [`ReplyKind::Long`].
    pub reply_bytes_max: usize,
}

/// The part of a slot's consensus state that affects plain requests for one key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SlotStatus {
    /// What the replica knows about the leader.
    pub leadership: Leadership,
    /// The key's version in the open batch, or zero.
    pub pending: Version,
    /// True if writes must wait, because the leader has reserved the slot for another node.
    pub is_reserved: bool,
    /// The cut of this node's latest snapshot, or zero.
    pub snapshot_cut: Timestamp,
    /// When this replica last confirmed that a deletion in the slot had found nothing (P3). That need
    /// not be durable, because no message outlasts a restart.
    pub absence_confirmed_at: WallTime,
}

impl SlotStatus {
    /// Returns true if a record with `version` must wait for the open batch (G3).
    #[inline]
    fn is_cut_between(&self, version: Version) -> bool {
        self.pending > Version::ZERO
            && (self.pending.timestamp..version.timestamp).contains(&self.snapshot_cut)
    }
}

impl Context<'_> {
    /// Returns the state of the node's replica of one token.
    #[inline]
    fn state_for(&self, token: Token) -> ReplicaState {
        match self.replica_state {
            ReplicaState::Empty => ReplicaState::Empty,
            _ if self.frozen.contains(token.slot()) => ReplicaState::Frozen,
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
    /// Everything appended so far.
    Appended,
}

/// A replica's response to a coordinator's request.
#[derive(Clone, Debug)]
pub struct Response {
    /// The reply; `None` if the coordinator requested none.
    pub reply: Option<Reply>,
    /// The serialized record that accompanies the reply.
    pub record: Option<mutation::Archive>,
    /// The data that must be durable first.
    pub hold: Hold,
}

/// Handles a coordinator's request. `mutation` accompanies the request, and `token` is the token of
/// its key.
///
/// # Errors
///
/// Returns [`Busy`] if the store must wait for I/O. Nothing has changed, and the call should be
/// repeated.
#[inline(always)]
pub fn serve(
    store: &mut impl RecordStore,
    clock: &mut HybridClock,
    context: &Context<'_>,
    request: PeerRequest,
    token: Token,
    mutation: &Mutation<'_>,
) -> Result<Response, Busy> {
    use PeerRequestKind as Kind;
    let PeerRequest { id, kind, .. } = request;
    if kind == Kind::Clock {
        return Ok(Response::immediate(id, ReplyKind::Clock));
    }
    let refused = |reason| {
        let epoch = context.view.epoch();
        Response::immediate(id, ReplyKind::Refused { epoch, reason })
    };
    if let Some(reason) = refusal_reason(context, request, token) {
        return Ok(refused(reason));
    }
    let version = if kind.is_read() { Version::ZERO } else { mutation.version };
    if clock.observe(version.timestamp, context.wall).is_err() {
        return Ok(refused(drift_reason(context.frozen)));
    }
    let fence = context.view.topology.gc.fence();
    let merged = |_| {
        let kind = ReplyKind::Written { replaced: false, leadership: Leadership::Unknown };
        let reply = (id != NO_REPLY).then_some(Reply::new(id, kind));
        Response { reply, record: None, hold: Hold::Appended }
    };
    let result = match kind {
        Kind::Read => read(store, context, (id, context.reply_bytes_max), token, mutation),
        Kind::ReadLong => read(store, context, (id, usize::MAX), token, mutation),
        // Acknowledged writes below the fence are already here or will arrive through anti-entropy.
        Kind::Repair | Kind::Write if version <= fence => {
            probe!(kind == Kind::Repair, "late for the fence");
            let preempted = Response::preempted(id, fence);
            Ok(Response { reply: preempted.reply.filter(|_| id != NO_REPLY), ..preempted })
        }
        Kind::Write => write(store, clock, context, id, token, mutation),
        Kind::Repair | Kind::Merge if (context.slot_status)(token).is_cut_between(version) => {
            Ok(refused(Reason::Frozen))
        }
        // Catch-up would otherwise deliver the writes that this leader has just deferred.
        Kind::Repair if (context.slot_status)(token).is_reserved => Ok(refused(Reason::Frozen)),
        // Only anti-entropy may use the reserve. Catch-up would fill it with writes that have since
        // expired or been overwritten.
        Kind::Repair => store.apply(token, mutation).map(merged),
        Kind::Merge => store.repair(token, mutation).map(merged),
        // The owner of the store or its driver handles these.
        Kind::Clock
        | Kind::Compare
        | Kind::Stream
        | Kind::Heads
        | Kind::Slots
        | Kind::StoreWatermark
        | Kind::ReadWatermark => Ok(refused(Reason::NotReplica)),
    };
    match result {
        Ok(response) => Ok(response),
        Err(RecordError::Busy) => Err(Busy),
        Err(RecordError::Refused(reason)) => Ok(refused(reason)),
    }
}

/// Returns the key's record, unless the coordinator has no use for it or its value is too long.
#[inline(always)]
fn read(
    store: &mut impl RecordStore,
    context: &Context<'_>,
    (id, bytes_max): (RequestId, usize),
    token: Token,
    known: &Mutation<'_>,
) -> Result<Response, RecordError> {
    let pending = (context.slot_status)(token).pending;
    let (kind, record) = if known.version > Version::ZERO
        && let version = store.version(token, known.key)?
        && (pending..=known.version).contains(&version)
    {
        (ReplyKind::Omitted { version }, None)
    } else {
        let key = known.key;
        let is_short = |it: &Mutation<'_>| it.value.is_none_or(|value| value.len() <= bytes_max);
        let stored = store
            .latest(token, key)
            .map(|it| it.as_ref().is_none_or(is_short).then(|| it.as_ref().map(mutation::archive)));
        match stored {
            Ok(Some(record)) => (ReplyKind::Found { pending }, record),
            Err(error)
                if store.bytes_on_disk(token, key).saturating_sub(key.len()) <= bytes_max =>
            {
                return Err(error);
            }
            _ => {
                let version = Mutation::new(&[], None, store.version(token, key)?);
                (ReplyKind::Long { pending }, Some(mutation::archive(&version)))
            }
        }
    };
    Ok(Response { reply: Some(Reply::new(id, kind)), record, hold: Hold::Record })
}

/// Applies a plain write unless an open batch or a flush covers its version.
#[inline(always)]
fn write(
    store: &mut impl RecordStore,
    clock: &HybridClock,
    context: &Context<'_>,
    id: RequestId,
    token: Token,
    mutation: &Mutation<'_>,
) -> Result<Response, RecordError> {
    if let Some(reason) = lost_write_refusal(context, clock, token, mutation.version) {
        return Err(RecordError::Refused(reason));
    }
    let status @ SlotStatus { mut leadership, pending, .. } = (context.slot_status)(token);
    if status.is_reserved || status.is_cut_between(mutation.version) {
        return Err(RecordError::Refused(Reason::Frozen));
    }
    if leadership == Leadership::None && context.state_for(token) != ReplicaState::Serving {
        leadership = Leadership::Unknown;
    }
    // The coordinator retries such a write with a higher version.
    let cutoff = store.flush_cutoff(mutation.key);
    if mutation.version < pending || mutation.version <= cutoff {
        return Ok(Response::preempted(id, pending.max(cutoff)));
    }
    // The clock may have been corrected since. The margin keeps frequent deletions from starving writes.
    let deleted_at = status.absence_confirmed_at.min(context.wall);
    if mutation.version.timestamp.wall() + clock.drift_max() < deleted_at {
        probe!(true, "a write arrives after a later deletion");
        let timestamp = Timestamp::from_wall(deleted_at);
        return Ok(Response::preempted(id, Version { timestamp, ..Version::ZERO }));
    }
    let (replaced, hold, record) = match store.apply(token, mutation)? {
        Applied::Won { replaced } => (replaced, Hold::Appended, None),
        Applied::Superseded => {
            let newest = store.version(token, mutation.key)?;
            if clock.check(newest.timestamp, context.wall).is_err() {
                // The record was written while most clocks were wrong. It is not a concurrent write
                // that may legitimately win, and no node can issue a higher version yet.
                probe!(true, "a record from the future");
                return Ok(Response::preempted(id, newest));
            }
            // Only the coordinator can tell whether that record is concurrent or was acknowledged
            // earlier.
            let newer = (newest > mutation.version)
                .then(|| mutation::archive(&Mutation::new(&[], None, newest)));
            probe!(newer.is_some(), "write superseded");
            (false, Hold::Record, newer)
        }
    };
    let reply = Some(Reply::new(id, ReplyKind::Written { replaced, leadership }));
    Ok(Response { reply, record, hold })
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
#[inline]
fn refusal_reason(context: &Context<'_>, request: PeerRequest, token: Token) -> Option<Reason> {
    if request.epoch != context.view.slot_epoch(token) {
        return Some(Reason::Epoch);
    }
    match context.state_for(token) {
        ReplicaState::Empty => Some(Reason::Empty),
        ReplicaState::Frozen => Some(Reason::Frozen),
        ReplicaState::Recovering if request.kind.is_read() => Some(Reason::Recovering),
        ReplicaState::Verifying if request.kind.is_read() => Some(Reason::Frozen),
        ReplicaState::Serving | ReplicaState::Recovering | ReplicaState::Verifying => {
            (!context.view.is_replica(token)).then_some(Reason::NotReplica)
        }
    }
}

/// Returns the reason to reject a version that is too far ahead. While this node votes on a flush, the sender may
/// already follow its cutoff, and should try again.
pub(crate) fn drift_reason(frozen: FlushScope) -> Reason {
    if frozen == FlushScope::NONE { Reason::Drift } else { Reason::Frozen }
}

/// Returns the reason to reject a plain write if this node may have lost a newer acknowledged one.
/// Confirming it would let the later write lose to the earlier. Lost versions are at most the
/// allowed drift ahead of the start time.
#[inline]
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
        Self::immediate(id, ReplyKind::Preempted { by })
    }

    const fn immediate(id: RequestId, kind: ReplyKind) -> Self {
        Self { reply: Some(Reply::new(id, kind)), record: None, hold: Hold::Nothing }
    }
}
