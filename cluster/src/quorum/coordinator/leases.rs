//! The coordinator's handling of [read leases](crate::quorum::lease). It serves reads under the
//! leases that its node holds, and parks any reply that names a lease until the holder has also
//! replied. To the operation, a parked reply looks like a slow one.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use smallvec::{SmallVec, smallvec};

use super::late_replies::charge_for;
use super::ops::OpState;
use super::{Archive, Coordinator, CoordinatorOutput, request_id, split_request_id};
use crate::model::{NodeId, Version};
use crate::mutation::{self, Mutation};
use crate::probe;
use crate::quorum::account::Charge;
use crate::quorum::expiry::rank_of;
use crate::quorum::lease::{self, HeldLeases};
use crate::quorum::op::{Level, OpId, OpMeta, Status, Targets};
use crate::quorum::read::{LeaseUse, QuorumRead};
use crate::quorum::round::Phase;
use crate::quorum::thresholds::JointQuorum;
use crate::time::{Instant, Now};
use crate::wire::message::{Lease, PeerRequest, PeerRequestKind, Reply, ReplyKind, RequestId};

/// The attempt number of a repair that is sent to a lease holder. Other repairs use 0.
const REPAIR_ATTEMPT: u8 = 1;

/// A reply that waits for the lease holder's reply.
#[derive(Debug)]
struct ParkedReply {
    from: NodeId,
    reply: Reply,
    record: Option<Archive>,
    _charge: Option<Rc<Charge>>,
    holder: NodeId,
    deadline: Instant,
    /// The repair request that sent the record to the holder, if any.
    repair: Option<RequestId>,
}

/// The leases that this core holds, and the replies that are parked because of a lease.
#[derive(Debug, Default)]
pub(super) struct Leases {
    held: HeldLeases,
    parked: BTreeMap<RequestId, SmallVec<[ParkedReply; 2]>>,
    expiries: BTreeSet<(Instant, RequestId, NodeId)>,
    /// Maps each repair of a holder to the request whose parked reply waits for it.
    repairs: BTreeMap<RequestId, RequestId>,
}

impl Leases {
    #[inline]
    pub(super) fn has_parked(&self) -> bool {
        !self.parked.is_empty()
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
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

    fn park(&mut self, parked: ParkedReply) {
        let (request, from) = (parked.reply.id, parked.from);
        // A replica replies twice if the request was retransmitted.
        self.take(request, |previous| previous.from == from);
        self.expiries.insert((parked.deadline, request, from));
        self.parked.entry(request).or_default().push(parked);
    }

    /// Removes the first parked reply to `request` that matches `predicate`.
    fn take(
        &mut self,
        request: RequestId,
        predicate: impl Fn(&ParkedReply) -> bool,
    ) -> Option<ParkedReply> {
        let replies = self.parked.get_mut(&request)?;
        let parked = replies.remove(replies.iter().position(predicate)?);
        if replies.is_empty() {
            self.parked.remove(&request);
        }
        self.expiries.remove(&(parked.deadline, request, parked.from));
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
        let OpMeta { token, key, .. } = &read.meta;
        let may_hold = |local: &NodeId| lease::may_hold(view, *local, *token);
        let Some(local) = view.local_replica(*token).filter(may_hold) else { return };
        let set = view.placement.replica_set(*token);
        if let Some(version) = self.leases.held.leased_version(now, *token, key, set.epoch()) {
            read.targets = Targets::single(local, set);
            read.quorum = JointQuorum::stable(1);
            read.lease_use = LeaseUse::Held(version);
        } else {
            self.request_lease(now, read);
        }
    }

    fn request_lease(&mut self, now: Now, read: &mut QuorumRead) {
        // Request no lease just after a restart: the local replica's replies are then parked, which
        // would also delay every coordinator that waits for this node as the holder.
        if read.quorum.current > 1
            && self.is_past_quiet_period(now)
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
            return self.fall_back_to_majority(now, id);
        }
        probe!(true, "read under a lease");
        self.stats.lease_reads += 1;
        if self.report_record(now, id, mutation.map(|it| Rc::new(mutation::encode(it)))) {
            self.ops.remove(id);
        }
    }

    /// Restarts a lease read as a majority read.
    pub(super) fn fall_back_to_majority(&mut self, now: Now, id: OpId) {
        let Some(OpState::Read(lease_read)) = self.ops.remove(id) else {
            unreachable!("the operation is a read")
        };
        let Some(mut read) = self.new_read(id, lease_read.meta) else { return };
        read.attempt = lease_read.attempt.wrapping_add(1);
        let view = self.view.as_ref().expect("the view is set");
        if view.local.is_some_and(|local| lease::may_hold(view, local, read.meta.token)) {
            self.request_lease(now, &mut read);
        }
        self.send_read(now, id, read);
    }

    /// Stores the lease that a read requested, after a majority has agreed on `record`.
    pub(super) fn store_lease(&mut self, id: OpId, record: Option<&Archive>) {
        let Some(OpState::Read(read)) = self.ops.get_mut(id) else { return };
        let LeaseUse::Requesting { sent, term } = read.lease_use else { return };
        let record = record.map(|it| mutation::access_local(it));
        let version = rank_of(record.as_ref()).version;
        let key = (read.meta.token, Rc::clone(&read.meta.key));
        self.leases.held.insert(key, read.targets.epoch(), version, sent, term);
    }

    /// Handles a reply that names a lease, or that parked replies may be waiting for.
    pub(super) fn on_reply_with_leases(
        &mut self,
        now: Now,
        from: NodeId,
        reply: Reply,
        mutation: Option<&Mutation<'_>>,
    ) {
        let request = reply.id;
        if let Some(waiting) = self.leases.repairs.get(&request).copied() {
            let is_merged = matches!(reply.kind, ReplyKind::Written { .. });
            while let Some(parked) = self.leases.take(waiting, |it| is_merged && it.holder == from)
            {
                self.unpark(now, &parked, parked.reply.kind);
            }
            return self.release_parked(now, waiting);
        }
        if let Some(lease) = reply.lease.filter(|it| self.waits_for(request, it.holder)) {
            let record = mutation.map(|it| Rc::new(mutation::encode(it)));
            let _charge = charge_for(&self.account, record.as_ref());
            // The operation times out by then, however long the peer claims that the lease lasts.
            let deadline = now.at + time_left(lease).min(self.config.request_timeout);
            let holder = lease.holder;
            let parked =
                ParkedReply { from, reply, record, _charge, holder, deadline, repair: None };
            self.leases.park(parked);
        } else {
            self.route_reply(now, from, reply, mutation);
        }
        self.release_parked(now, request);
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
            self.release_parked(now, request);
        }
    }

    /// Delivers the parked replies to `request` that no longer need to wait.
    fn release_parked(&mut self, now: Now, request: RequestId) {
        let mut index = 0;
        while let Some(parked) =
            self.leases.parked.get(&request).and_then(|replies| replies.get(index))
        {
            let (from, holder, kind) = (parked.from, parked.holder, parked.reply.kind);
            let is_promise =
                matches!(kind, ReplyKind::Promised { .. } | ReplyKind::PromisedBrief { .. });
            let kind = match self.holder_status(request, holder) {
                None | Some(Some(Status::Acked)) => kind,
                // A new attempt is faster than waiting for the lease to expire.
                Some(Some(Status::Preempted)) if is_promise => {
                    ReplyKind::Preempted { by: Version::ZERO.into() }
                }
                status => {
                    if status == Some(Some(Status::Preempted)) {
                        self.repair_holder(request, index);
                    }
                    index += 1;
                    continue;
                }
            };
            let parked =
                self.leases.take(request, |it| it.from == from).expect("the reply is parked");
            self.unpark(now, &parked, kind);
            // Delivering a reply may release one that was skipped.
            index = 0;
        }
    }

    /// Sends a record that another replica has accepted to a holder that has promised a higher
    /// ballot. Any change to the holder's record stops it from serving reads under its lease.
    fn repair_holder(&mut self, parked_id: RequestId, index: usize) {
        let parked =
            &mut self.leases.parked.get_mut(&parked_id).expect("the reply is parked")[index];
        if parked.repair.is_some() {
            return;
        }
        let (to, id) = (smallvec![parked.holder], split_request_id(parked_id).0);
        let (epoch, mutation) = match (self.rounds.get(&id), self.ops.get_mut(id)) {
            (Some(round), _) => (round.targets.epoch(), round.proposed.clone()),
            (_, Some(OpState::Write(write))) => (write.targets.epoch(), Some(write.stamped())),
            _ => return,
        };
        let Some(mutation) = mutation else { return };
        probe!(true, "the holder of a lease is repaired");
        // Use a separate request ID: the holder merges the record without accepting it, so its
        // reply must not count towards a quorum.
        let repair = request_id(self.ops.allocate(), REPAIR_ATTEMPT);
        parked.repair = Some(repair);
        self.leases.repairs.insert(repair, parked_id);
        let request = PeerRequest { id: repair, epoch, kind: PeerRequestKind::Repair };
        self.outputs.push_back(CoordinatorOutput::Send { to, request, mutation, brief: None });
    }

    fn unpark(&mut self, now: Now, parked: &ParkedReply, kind: ReplyKind) {
        let record = parked.record.as_ref().map(|it| mutation::access_local(it));
        self.route_reply(now, parked.from, Reply { kind, ..parked.reply }, record.as_ref());
    }

    fn waits_for(&self, request: RequestId, holder: NodeId) -> bool {
        self.holder_status(request, holder).is_some_and(|it| it != Some(Status::Acked))
    }

    /// Returns the status of `node` in a request, or `Some(None)` if it is not a replica. Returns
    /// `None` if the request ignores leases, because it is already decided or gives no guarantee to
    /// linearizable reads.
    fn holder_status(&self, request: RequestId, node: NodeId) -> Option<Option<Status>> {
        let (id, attempt) = split_request_id(request);
        let (targets, current_attempt, honors_leases) =
            match (self.rounds.get(&id), self.ops.get(id)) {
                (Some(round), _) => {
                    let is_in_flight = matches!(round.phase, Phase::Preparing | Phase::Accepting);
                    (&round.targets, round.phase_sequence, is_in_flight)
                }
                (_, Some(OpState::Write(write))) => {
                    (&write.targets, write.attempt, write.meta.level != Level::One)
                }
                (_, Some(OpState::Read(read))) => {
                    let is_lease_read = matches!(read.lease_use, LeaseUse::Held(_));
                    (
                        &read.targets,
                        read.attempt,
                        read.meta.level == Level::Linearizable && !is_lease_read,
                    )
                }
                _ => return None,
            };
        // A holder that has a newer record cannot serve the older one under its lease either.
        let as_acked = |status| if status == Status::Superseded { Status::Acked } else { status };
        (honors_leases && current_attempt == attempt).then(|| targets.status(node).map(as_acked))
    }
}

pub(super) fn time_left(lease: Lease) -> Duration {
    Duration::from_millis(lease.remaining_ms.into())
}
