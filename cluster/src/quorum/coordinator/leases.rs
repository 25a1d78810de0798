//! The coordinator's handling of [read leases](super::super::lease). It serves reads under the
//! leases that its node holds, and parks any reply that names a lease until the holder has also
//! replied. To the operation, a parked reply looks like a slow one.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use smallvec::{SmallVec, smallvec};

use super::super::account::Charge;
use super::super::expiry::rank_of;
use super::super::lease::{self, HeldLeases};
use super::super::op::{Common, Level, OpId, Status, Targets};
use super::super::read::{LeaseUse, QuorumRead};
use super::super::round::Phase;
use super::ops::OperationState;
use super::settle::charge_for;
use super::{Archive, Coordinator, CoordinatorOutput, op_of, request_of};
use crate::model::{NodeId, Version};
use crate::mutation::{self, Mutation};
use crate::probe;
use crate::quorum::thresholds::Quorum;
use crate::time::{Instant, Now};
use crate::wire::message::{Lease, PeerRequest, PeerRequestKind, Reply, ReplyKind, RequestId};

/// The attempt number of a repair that is sent to a lease holder. Other repairs use 0.
const REPAIR_ATTEMPT: u8 = 1;

/// A reply that waits for the lease holder's reply.
#[derive(Debug)]
struct Parked {
    from: NodeId,
    reply: Reply,
    record: Option<Archive>,
    _charge: Option<Rc<Charge>>,
    holder: NodeId,
    until: Instant,
    /// The repair request that sent the record to the holder, if any.
    repair: Option<RequestId>,
}

/// The leases that this core holds, and the replies that are parked because of a lease.
#[derive(Debug, Default)]
pub(super) struct Leases {
    held: HeldLeases,
    parked: BTreeMap<RequestId, SmallVec<[Parked; 2]>>,
    expiries: BTreeSet<(Instant, RequestId, NodeId)>,
    /// Maps each repair of a holder to the request whose parked reply waits for it.
    repairs: BTreeMap<RequestId, RequestId>,
}

impl Leases {
    #[inline]
    pub(super) fn has_parked(&self) -> bool {
        !self.parked.is_empty()
    }

    pub(super) fn due_at(&self) -> Option<Instant> {
        self.expiries.first().map(|(at, ..)| *at)
    }

    /// Drops all parked replies. Their operations must have completed.
    pub(super) fn clear(&mut self) {
        self.parked.clear();
        self.expiries.clear();
        self.repairs.clear();
    }

    /// Drops the parked replies of an unreachable node, because they may describe a store that no
    /// longer exists.
    pub(super) fn discard_node(&mut self, node: NodeId) {
        let requests: Vec<RequestId> = self.parked.keys().copied().collect();
        for request in requests {
            self.take(request, |parked| parked.from == node);
        }
    }

    fn park(&mut self, parked: Parked) {
        let (request, from) = (parked.reply.request, parked.from);
        // A replica replies twice if the request was retransmitted.
        self.take(request, |previous| previous.from == from);
        self.expiries.insert((parked.until, request, from));
        self.parked.entry(request).or_default().push(parked);
    }

    /// Removes the first parked reply to `request` that matches `predicate`.
    fn take(&mut self, request: RequestId, predicate: impl Fn(&Parked) -> bool) -> Option<Parked> {
        let replies = self.parked.get_mut(&request)?;
        let parked = replies.remove(replies.iter().position(predicate)?);
        if replies.is_empty() {
            self.parked.remove(&request);
        }
        self.expiries.remove(&(parked.until, request, parked.from));
        if let Some(repair) = parked.repair {
            self.repairs.remove(&repair);
        }
        Some(parked)
    }
}

impl Coordinator {
    /// Makes a linearizable read local if this core holds a lease for its key. Otherwise the read
    /// requests a lease, if this node may hold one.
    pub(super) fn use_lease(&mut self, now: Now, read: &mut QuorumRead) {
        let view = self.view.as_ref().expect("the view is set");
        let Common { token, key, .. } = &read.common;
        let may_hold = |own: &NodeId| lease::may_hold(view, *own, *token);
        let Some(own) = view.local_replica(*token).filter(may_hold) else { return };
        let set = view.placement.set(*token);
        if let Some(version) = self.leases.held.version(now, *token, key, set.since()) {
            (read.targets, read.quorum) = (Targets::only(own, set), Quorum::of(1));
            read.lease_use = LeaseUse::Holds(version);
        } else {
            self.request_lease(now, read);
        }
    }

    fn request_lease(&mut self, now: Now, read: &mut QuorumRead) {
        // Request no lease just after a restart: the local replica's replies are then parked, which
        // would also delay every coordinator that waits for this node as the holder.
        if read.quorum.present > 1
            && self.is_past_quiet(now)
            && self.leases.held.reclaim_expired(now.at)
        {
            read.lease_use = LeaseUse::Requesting { sent: now, term: self.config.drift_max };
        }
    }

    /// Handles the local replica's reply to a lease read. Falls back to a majority read unless the
    /// replica still has the version `leased`.
    pub(super) fn on_lease_read_reply(
        &mut self,
        now: Now,
        id: OpId,
        leased: Version,
        reply: Reply,
        mutation: Option<&Mutation<'_>>,
    ) {
        let is_found = matches!(reply.kind, ReplyKind::Found { .. });
        if !is_found || rank_of(mutation).version != leased {
            probe!(is_found, "a leased key has changed");
            return self.read_majority(now, id);
        }
        probe!(true, "read under a lease");
        self.stats.lease_reads += 1;
        if self.report_record(now, id, mutation.map(|it| Rc::new(mutation::encode(it)))) {
            self.ops.take(id);
        }
    }

    /// Restarts a lease read as a majority read.
    pub(super) fn read_majority(&mut self, now: Now, id: OpId) {
        let Some(OperationState::Read(lease_read)) = self.ops.take(id) else {
            unreachable!("the operation is a read")
        };
        let Some(mut read) = self.new_read(id, lease_read.common) else { return };
        read.attempt = lease_read.attempt.wrapping_add(1);
        let view = self.view.as_ref().expect("the view is set");
        if view.own.is_some_and(|local| lease::may_hold(view, local, read.common.token)) {
            self.request_lease(now, &mut read);
        }
        self.send_read(now, id, read);
    }

    /// Stores the lease that a read requested, after a majority has agreed on `record`.
    pub(super) fn store_lease(&mut self, id: OpId, record: Option<&Archive>) {
        let Some(OperationState::Read(read)) = self.ops.get(id) else { return };
        let LeaseUse::Requesting { sent, term } = read.lease_use else { return };
        let record = record.map(|it| mutation::access(it).expect("a local archive is valid"));
        let version = rank_of(record.as_ref()).version;
        let key = (read.common.token, Rc::clone(&read.common.key));
        self.leases.held.insert_lease(key, read.targets.since(), version, sent, term);
    }

    /// Handles a reply that names a lease, or that parked replies may be waiting for.
    pub(super) fn on_reply_with_leases(
        &mut self,
        now: Now,
        from: NodeId,
        reply: Reply,
        mutation: Option<&Mutation<'_>>,
    ) {
        let request = reply.request;
        if let Some(waiting) = self.leases.repairs.get(&request).copied() {
            let is_merged = matches!(reply.kind, ReplyKind::Written { .. });
            while let Some(parked) = self.leases.take(waiting, |it| is_merged && it.holder == from)
            {
                self.unpark(now, &parked, parked.reply.kind);
            }
            return self.release(now, waiting);
        }
        if let Some(lease) = reply.lease.filter(|it| self.waits_for(request, it.holder)) {
            let record = mutation.map(|it| Rc::new(mutation::encode(it)));
            let _charge = charge_for(&self.account, record.as_ref());
            // The operation times out by then, however long the peer claims that the lease lasts.
            let until = now.at + time_left(lease).min(self.config.request_timeout);
            let holder = lease.holder;
            self.leases.park(Parked { from, reply, record, _charge, holder, until, repair: None });
        } else {
            self.route_reply(now, from, reply, mutation);
        }
        self.release(now, request);
    }

    /// Delivers the parked replies whose leases have expired.
    pub(super) fn expire_leases(&mut self, now: Now) {
        while let Some((_, request, from)) =
            self.leases.expiries.first().copied().filter(|(at, ..)| *at <= now.at)
        {
            let parked =
                self.leases.take(request, |it| it.from == from).expect("the reply is parked");
            probe!(self.waits_for(request, parked.holder), "a lease was waited out");
            self.unpark(now, &parked, parked.reply.kind);
            self.release(now, request);
        }
    }

    /// Delivers the parked replies to `request` that no longer need to wait.
    fn release(&mut self, now: Now, request: RequestId) {
        let mut at = 0;
        while let Some(parked) =
            self.leases.parked.get(&request).and_then(|replies| replies.get(at))
        {
            let (from, holder, kind) = (parked.from, parked.holder, parked.reply.kind);
            let is_promise =
                matches!(kind, ReplyKind::Promised { .. } | ReplyKind::PromisedBrief { .. });
            let kind = match self.status_of(request, holder) {
                None | Some(Some(Status::Yes)) => kind,
                // A new attempt is faster than waiting for the lease to expire.
                Some(Some(Status::Preempted)) if is_promise => {
                    ReplyKind::Preempted { by: Version::ZERO.into() }
                }
                status => {
                    if status == Some(Some(Status::Preempted)) {
                        self.repair_holder(request, at);
                    }
                    at += 1;
                    continue;
                }
            };
            let parked =
                self.leases.take(request, |it| it.from == from).expect("the reply is parked");
            self.unpark(now, &parked, kind);
            at = 0;
        }
    }

    /// Sends a record that another replica has accepted to a holder that has promised a higher
    /// ballot. Any change to the holder's record stops it from serving reads under its lease.
    fn repair_holder(&mut self, request: RequestId, at: usize) {
        let parked = &mut self.leases.parked.get_mut(&request).expect("the reply is parked")[at];
        if parked.repair.is_some() {
            return;
        }
        let (to, id) = (smallvec![parked.holder], op_of(request).0);
        let (epoch, mutation) = match (self.rounds.get(&id), self.ops.get(id)) {
            (Some(round), _) => (round.targets.since(), round.proposed.clone()),
            (_, Some(OperationState::Write(write))) => {
                (write.targets.since(), Some(write.proposed()))
            }
            _ => return,
        };
        let Some(mutation) = mutation else { return };
        probe!(true, "the holder of a lease is repaired");
        // Use a separate request ID: the holder merges the record without accepting it, so its
        // reply must not count towards a quorum.
        let repair = request_of(self.ops.add(), REPAIR_ATTEMPT);
        parked.repair = Some(repair);
        self.leases.repairs.insert(repair, request);
        let ask = PeerRequest { request: repair, epoch, kind: PeerRequestKind::Repair };
        self.outputs.push_back(CoordinatorOutput::Send { to, ask, mutation, brief: None });
    }

    fn unpark(&mut self, now: Now, parked: &Parked, kind: ReplyKind) {
        let record = parked.record.as_ref();
        let record = record.map(|it| mutation::access(it).expect("a local archive is valid"));
        self.route_reply(now, parked.from, Reply { kind, ..parked.reply }, record.as_ref());
    }

    fn waits_for(&self, request: RequestId, holder: NodeId) -> bool {
        self.status_of(request, holder).is_some_and(|it| it != Some(Status::Yes))
    }

    /// Returns the status of `node` in a request, or `Some(None)` if it is not a replica. Returns
    /// `None` if the request ignores leases, because it is already decided or gives no guarantee to
    /// linearizable reads.
    fn status_of(&self, request: RequestId, node: NodeId) -> Option<Option<Status>> {
        let (id, attempt) = op_of(request);
        let (targets, present, honors_leases) = match (self.rounds.get(&id), self.ops.get_ref(id)) {
            (Some(round), _) => {
                let is_in_flight = matches!(round.phase, Phase::Preparing | Phase::Accepting);
                (&round.targets, round.attempt, is_in_flight)
            }
            (_, Some(OperationState::Write(write))) => {
                (&write.targets, write.attempt, write.common.level != Level::One)
            }
            (_, Some(OperationState::Read(read))) => {
                let is_lease_read = matches!(read.lease_use, LeaseUse::Holds(_));
                (
                    &read.targets,
                    read.attempt,
                    read.common.level == Level::Linearizable && !is_lease_read,
                )
            }
            _ => return None,
        };
        // A holder that has a newer record cannot serve the older one under its lease either.
        let as_yes = |status| if status == Status::Superseded { Status::Yes } else { status };
        (honors_leases && present == attempt).then(|| targets.status(node).map(as_yes))
    }
}

pub(super) fn time_left(lease: Lease) -> Duration {
    Duration::from_millis(lease.left_ms.into())
}
