//! A node's membership: composes failure detection ([`swim`]) and topology consensus
//! ([`consensus`]).
//!
//! ```text
//!   datagrams, exchanges ---> Swim -------- a newer epoch ------+
//!                              ^                                v
//!                              +--- epoch, addresses ---- Consensus <--- requests, replies
//!                              |                                |
//!                              +------------> ClusterState <----+
//! ```
//!
//! Each state machine is drained before the other continues. Whenever the topology, the reachable
//! members or this node's replica state change, they are published together as one
//! [`ClusterState`]. A state that freezes writes always precedes a [`MemberOutput::Survey`]. Real
//! nodes and the simulator drive the same state machine.
//!
//! If authentication is enabled, every input from another node carries the sender's identity. A
//! message on behalf of a third node is rejected: a vote, a join request or a liveness signal
//! counts only for its sender.
//!
//! The node keeps serving clients while state is written to disk. Outputs that depend on the write
//! are held until it completes ([`Input::Persisted`]). Datagrams and exchanges are not held,
//! because they promise nothing.

mod addresses;
#[cfg(test)]
mod fuzz;
mod requests;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use self::addresses::AddressBook;
use crate::identity::Sender;
use crate::model::MemberId;
use crate::model::time::{Instant, Now};
use crate::quorum::ReplicaState;
use crate::state::ClusterState;
use crate::swim::{self, Swim, SwimOutput};
use crate::topology::Survey;
use crate::topology::consensus::{
    self, Consensus, ConsensusOutput, Failure, ReplyTo, Request, Response, Tag,
};
use crate::topology::gc::GcReport;
use crate::topology::placement::Placement;
use crate::topology::slots::Backfill;
use crate::topology::{self, Change, Epoch, FlushScope, Refusal, Topology, is_placeholder_address};

/// Time for which a member is presumed alive if it has not been heard from since this node started
/// or since the member joined. One round trip establishes whether it is reachable.
const GRACE_PERIOD: Duration = Duration::from_secs(3);
/// Interval between checks for members to evict.
const EVICTION_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Settings of the membership state machine.
#[derive(Clone, Copy, Debug, Default)]
pub struct Config {
    /// Time for which a member must be unreachable before it is evicted, provided that most voters
    /// cannot reach it either. `None` disables eviction.
    pub auto_remove_after: Option<Duration>,
}

/// The reply address for this node's requests to itself.
const LOOPBACK: ReplyTo = ReplyTo(0);

/// An input event for the state machine.
#[derive(Debug)]
pub enum Input<'a> {
    /// The deadline returned by [`Membership::poll_timeout`] has passed.
    Timeout,
    /// The bytes of [`MemberOutput::Persist`] are durable.
    Persisted,
    /// A datagram arrived. Its signature has been removed.
    Datagram {
        /// The sender's address, to which replies are sent.
        from: SocketAddr,
        /// The sender's authenticated identity.
        sender: Sender,
        /// The SWIM packet.
        bytes: &'a [u8],
    },
    /// A SWIM exchange request or reply arrived on a connection.
    Exchange {
        /// The sender's authenticated identity.
        sender: Sender,
        /// The SWIM packet.
        bytes: &'a [u8],
    },
    /// Any other frame from this member arrived on a link that its control core serves.
    LinkActivity(MemberId),
    /// Another node's topology request. The reply address must be neither [`ReplyTo`] 0 nor
    /// [`ReplyTo::LOCAL_SURVEY`].
    Request(ReplyTo, Sender, Request),
    /// A reply from the node at this address.
    Response(SocketAddr, Sender, Response),
    /// The result of [`MemberOutput::Survey`], sent after every core has stopped accepting writes.
    Surveyed(ReplyTo, Survey),
    /// Propose a topology change.
    ChangeRequest(Tag, Change),
    /// Like [`Input::ChangeRequest`], but proceed even if the change loses acknowledged writes: see
    /// [`Topology::slots_lost_by`].
    ForcedChange(Tag, Change),
    /// The node at this address reports that it belongs to a cluster with this name, in this epoch.
    PeerEpoch(SocketAddr, Epoch),
    /// A process at this address appears to have this node's identity.
    DuplicateIdentity(SocketAddr),
    /// Replaces the seed addresses. A host name may resolve to different addresses over time.
    Seeds(Vec<SocketAddr>),
    /// Announce to the other members that this node is leaving.
    Leave,
    /// A core has merged from enough peers to hold every record that they have.
    Recovered {
        /// Index of the core.
        core: usize,
        /// Number of cores on the node.
        core_count: usize,
    },
    /// This node's store is missing acknowledged writes, so it is treated as a new store with this
    /// identity.
    DataLossSuspected(u64),
    /// A core has backfilled slots that are migrating to this node.
    Backfilled(Vec<Backfill>),
    /// A core has completed its comparisons in a garbage collection round.
    GcReport {
        /// Index of the core.
        core: usize,
        /// Number of cores on the node.
        core_count: usize,
        /// The round, and the time up to which all writes had arrived.
        settled: GcReport,
    },
}

/// Maximum number of outputs held for the disk. Beyond it, requesters are told to retry.
const DEFERRED_COUNT_MAX: usize = 1_024;

/// An action for the driver. Actions must be executed in order.
#[derive(Clone, Debug)]
pub enum MemberOutput {
    /// Durably replace the persisted state with these bytes, then send [`Input::Persisted`].
    /// Outputs that depend on them are held until then.
    Persist(Vec<u8>),
    /// Send a datagram.
    Datagram {
        /// Address of the receiver.
        to: SocketAddr,
        /// The packet; the driver adds the signature, if any.
        bytes: Vec<u8>,
    },
    /// Send an exchange over a connection.
    Exchange {
        /// Address of the receiver.
        to: SocketAddr,
        /// The SWIM packet.
        bytes: Vec<u8>,
    },
    /// Send a request to another node.
    PeerRequest(SocketAddr, Request),
    /// Send a reply.
    Response(ReplyTo, Response),
    /// Send [`Input::Surveyed`] once all cores have stopped accepting writes to these slots.
    Survey(ReplyTo, FlushScope),
    /// The new cluster state.
    State(ClusterState),
    /// A topology was installed. The next state contains it.
    Installed(Arc<Topology>),
    /// The installed topology names a different store for this node, so the old data is lost.
    DataLost,
    /// Another member has joined or changed.
    Changed(swim::SwimMember),
    /// A long-dead member has been removed from the SWIM membership list.
    Forgotten(MemberId),
    /// Another process with this node's identity is running at this address, and it started before
    /// this one.
    Conflict(SocketAddr),
    /// The result of a change request.
    Done(Tag, Result<Epoch, Failure>),
    /// The member at this address refuses to admit this node. Reported when the reason changes.
    Rejected(SocketAddr, Refusal),
    /// This node has left the topology as requested.
    Left,
}

/// The membership state machine of one node.
pub struct Membership {
    swim: Swim,
    consensus: Consensus,
    /// The latest installed topology, exactly as it was chosen.
    committed: Option<Arc<Topology>>,
    addresses: AddressBook,
    /// The most recently built state. Its output may still be held for the disk.
    state: Option<ClusterState>,
    /// The most recent state that the driver has polled.
    published: Option<ClusterState>,
    /// Pending updates from consensus to the failure detector.
    new_epoch: Option<u64>,
    new_peer_addresses: Option<Vec<SocketAddr>>,
    /// This node's requests to itself.
    loopback: VecDeque<Request>,
    /// Dead members that [`Swim`] has forgotten. Unlike members not heard from yet, they are not
    /// presumed alive.
    forgotten: BTreeSet<MemberId>,
    config: Config,
    /// Unreachable members, with the time at which they became unreachable.
    unreachable: BTreeMap<MemberId, Instant>,
    /// Time at which the next member that was never heard from stops being presumed alive.
    grace_deadline: Option<Instant>,
    /// Time of the next check for members to evict.
    evict_at: Option<Instant>,
    /// The last time at which that check has found no majority. Earlier absences do not count.
    outage_at: Instant,
    /// The last reported reason why this node is not admitted.
    reported_refusal: Option<Refusal>,
    /// The next timeout of [`Swim`], cached because it is expensive to compute.
    swim_deadline: Option<Instant>,
    recovered_cores: BTreeSet<usize>,
    /// Reports of the cores that have completed their comparisons in the current garbage collection
    /// round.
    gc_reports: BTreeMap<usize, GcReport>,
    outputs: VecDeque<MemberOutput>,
    /// Outputs held for the disk; `None` while no write is in flight.
    deferred: Option<VecDeque<MemberOutput>>,
}

impl MemberOutput {
    /// Returns true if the output must wait for a pending disk write.
    const fn depends_on_disk(&self) -> bool {
        !matches!(
            self,
            Self::Datagram { .. }
                | Self::Exchange { .. }
                | Self::Changed(_)
                | Self::Forgotten(_)
                | Self::Conflict(_)
        )
    }
}

impl Membership {
    /// Composes the two state machines at startup. Outputs may be available immediately.
    pub fn new(now: Now, swim: Swim, consensus: Consensus, config: Config) -> Self {
        let mut machine = Self {
            new_peer_addresses: Some(consensus.local().seeds.clone()),
            swim_deadline: swim.poll_timeout(),
            swim,
            consensus,
            committed: None,
            addresses: AddressBook::default(),
            state: None,
            published: None,
            new_epoch: None,
            loopback: VecDeque::new(),
            forgotten: BTreeSet::new(),
            config,
            unreachable: BTreeMap::new(),
            grace_deadline: None,
            outage_at: now.at,
            evict_at: config.auto_remove_after.map(|_| now.at + EVICTION_CHECK_INTERVAL),
            reported_refusal: None,
            recovered_cores: BTreeSet::new(),
            gc_reports: BTreeMap::new(),
            outputs: VecDeque::new(),
            deferred: None,
        };
        machine.drain(now);
        machine.defer_outputs();
        machine.assert_invariants();
        machine
    }

    /// Handles one event.
    ///
    /// # Panics
    ///
    /// Panics if outputs have not been drained.
    pub fn handle(&mut self, now: Now, input: Input<'_>) {
        assert!(self.outputs.is_empty(), "outputs are polled before the next input");
        match input {
            Input::Timeout => self.handle_timeout(now),
            Input::Persisted => self.on_persisted(),
            Input::Datagram { from, sender, bytes } => {
                self.send_to_swim(now, swim::Input::Datagram { from, sender, bytes });
            }
            Input::Exchange { sender, bytes } => {
                self.send_to_swim(now, swim::Input::Exchange { sender, bytes });
            }
            Input::LinkActivity(id) => self.send_to_swim(now, swim::Input::LinkActivity(id)),
            Input::DuplicateIdentity(address) => {
                self.send_to_swim(now, swim::Input::DuplicateIdentity(address));
            }
            Input::Leave => self.send_to_swim(now, swim::Input::Leave),
            Input::Seeds(seeds) => self.on_seeds(now, seeds),
            Input::Request(reply_to, sender, request) => {
                self.on_request(now, reply_to, sender, request);
            }
            Input::Response(from, sender, reply) => {
                if reply.may_come_from(sender) {
                    self.send_to_consensus(now, consensus::Input::Response(from, reply));
                }
            }
            Input::PeerEpoch(from, epoch) => {
                self.send_to_consensus(now, consensus::Input::NewerEpoch(from, epoch));
            }
            Input::Surveyed(reply_to, survey) => {
                self.send_to_consensus(now, consensus::Input::Surveyed(reply_to, survey));
            }
            Input::ChangeRequest(tag, change) => {
                self.send_to_consensus(now, consensus::Input::ChangeRequest(tag, change));
            }
            Input::ForcedChange(tag, change) => {
                self.send_to_consensus(now, consensus::Input::ForcedChange(tag, change));
            }
            Input::DataLossSuspected(store) => {
                self.recovered_cores.clear();
                self.consensus.on_data_loss_suspected(now.at, store);
            }
            Input::Recovered { core, core_count } => self.on_recovered(now, core, core_count),
            Input::Backfilled(backfills) => {
                self.send_to_consensus(now, consensus::Input::Backfilled(backfills));
            }
            Input::GcReport { core, core_count, settled } => {
                self.on_gc_report(now, core, core_count, settled);
            }
        }
        self.drain(now);
        self.defer_outputs();
        self.assert_invariants();
    }

    /// Holds the outputs that depend on a pending disk write.
    fn defer_outputs(&mut self) {
        for output in std::mem::take(&mut self.outputs) {
            match &mut self.deferred {
                Some(deferred) if output.depends_on_disk() => deferred.push_back(output),
                Some(_) => self.outputs.push_back(output),
                None => {
                    self.deferred = matches!(output, MemberOutput::Persist(_)).then(VecDeque::new);
                    self.outputs.push_back(output);
                }
            }
        }
    }

    /// Releases the held outputs up to the next write. Of several queued writes, only the last is
    /// performed, because it supersedes the others.
    fn on_persisted(&mut self) {
        let is_persist = |output: &MemberOutput| matches!(output, MemberOutput::Persist(_));
        let mut deferred = self.deferred.take().expect("outputs are held during a write");
        if let Some(first) = deferred.iter().position(is_persist) {
            let last =
                deferred.iter().rposition(is_persist).and_then(|index| deferred.remove(index));
            let mut waiting = deferred.split_off(first);
            waiting.retain(|output| !is_persist(output));
            deferred.extend(last);
            deferred.append(&mut waiting);
        }
        self.outputs.append(&mut deferred);
    }

    /// Returns the unreachable members, with the time at which they became unreachable.
    pub fn unreachable(&self) -> impl Iterator<Item = (MemberId, Instant)> {
        self.unreachable.iter().map(|(id, since)| (*id, *since))
    }

    /// Proposes to evict a member that has been unreachable for too long. Only the first live voter
    /// does this.
    fn evict_unreachable(&mut self, now: Now) {
        self.evict_at = self.config.auto_remove_after.map(|_| now.at + EVICTION_CHECK_INTERVAL);
        let (Some(timeout), Some(state)) = (self.config.auto_remove_after, &self.state) else {
            return;
        };
        let topology = &state.topology;
        if 2 * topology.voters().filter(|it| state.alive.contains(it)).count()
            <= topology.voters().count()
        {
            self.outage_at = now.at;
        }
        let first = topology.voters().find(|node| state.alive.contains(node));
        if first.is_none() || first != state.local || !topology.leaving.is_empty() {
            return;
        }
        let Some((id, since)) = self.unreachable().min_by_key(|(_, since)| *since) else { return };
        let change = Change::Evict { id: id.0 };
        if now.at.saturating_since(since.max(self.outage_at)) >= timeout
            && matches!(topology.apply(&change), Ok(Some(_)))
            && topology.slots_lost_by(&change) == 0
        {
            self.send_to_consensus(now, consensus::Input::Propose(change));
        }
    }

    /// Returns the next output, oldest first.
    pub fn poll_output(&mut self) -> Option<MemberOutput> {
        let output = self.outputs.pop_front();
        if let Some(MemberOutput::State(state)) = &output {
            self.published = Some(state.clone());
        }
        output
    }

    /// Returns the time at which [`Input::Timeout`] is due.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let consensus = self.consensus.poll_timeout();
        let timers = [self.swim_deadline, consensus, self.evict_at, self.grace_deadline];
        timers.into_iter().flatten().min()
    }

    /// Returns the most recently polled cluster state, which is durable, or `None` without a
    /// topology. A host whose member is absent from it can safely be decommissioned.
    pub const fn state(&self) -> Option<&ClusterState> {
        self.published.as_ref()
    }

    /// Returns this node's failure detector.
    pub const fn swim(&self) -> &Swim {
        &self.swim
    }

    /// Returns true while this node listens for an existing cluster before bootstrapping one.
    pub fn is_listening(&self) -> bool {
        self.consensus.is_listening()
    }

    /// Returns the last reason why this node was refused admission, or `None` once it is a member.
    pub fn refusal(&self) -> Option<Refusal> {
        self.reported_refusal.filter(|_| self.consensus.must_join())
    }

    /// Returns true while the node accepts no writes because the topology is changing.
    pub fn is_frozen(&self) -> bool {
        self.consensus.is_frozen()
    }

    /// Returns true while the node keeps trying its seeds, because no majority is known to be live
    /// or it has not been admitted.
    pub fn needs_seeds(&self) -> bool {
        self.consensus.must_join() || self.swim.needs_contact()
    }

    fn on_recovered(&mut self, now: Now, core: usize, core_count: usize) {
        assert!(core < core_count);
        self.recovered_cores.insert(core);
        if self.recovered_cores.len() == core_count {
            self.send_to_consensus(now, consensus::Input::Recovered);
        }
    }

    fn on_gc_report(&mut self, now: Now, core: usize, core_count: usize, core_report: GcReport) {
        assert!(core < core_count);
        self.gc_reports.retain(|_, report| report.round == core_report.round);
        self.gc_reports.insert(core, core_report);
        if self.gc_reports.len() == core_count {
            let is_alone = self.state.as_ref().is_some_and(|it| it.topology.members.len() == 1);
            let floor = GcReport::combined_floor(self.gc_reports.values().copied(), is_alone);
            self.send_to_consensus(now, consensus::Input::GcReport(core_report.round, floor));
        } else if self.state.as_ref().is_some_and(|state| !state.is_collecting) {
            self.republish_state(now);
        }
    }

    fn handle_timeout(&mut self, now: Now) {
        if self.swim_deadline.is_some_and(|at| at <= now.at) {
            self.send_to_swim(now, swim::Input::Timeout);
        }
        self.drain(now);
        if self.consensus.poll_timeout().is_some_and(|at| at <= now.at) {
            self.send_to_consensus(now, consensus::Input::Timeout);
        }
        if self.grace_deadline.is_some_and(|at| at <= now.at) {
            self.republish_state(now);
        }
        if self.evict_at.is_some_and(|at| at <= now.at) {
            self.evict_unreachable(now);
        }
    }

    fn send_to_swim(&mut self, now: Now, input: swim::Input<'_>) {
        self.swim.handle(now.at, input);
        self.swim_deadline = self.swim.poll_timeout();
    }

    fn send_to_consensus(&mut self, now: Now, input: consensus::Input) {
        self.consensus.handle(now.at, now.wall, input);
    }

    /// Passes each state machine's outputs to the other until none remain.
    fn drain(&mut self, now: Now) {
        loop {
            self.drain_swim(now);
            self.drain_consensus(now);
            if let Some(epoch) = self.new_epoch.take() {
                let member_count = self.committed.as_ref().map_or(0, |it| it.members.len());
                self.send_to_swim(now, swim::Input::Topology { epoch, member_count });
            } else if let Some(members) = self.new_peer_addresses.take() {
                self.send_to_swim(now, swim::Input::Join(&members));
            } else {
                break;
            }
        }
        if let Some(state) = &self.state
            && (state.replica_state != self.replica_state(&state.topology)
                || state.frozen != self.consensus.frozen())
        {
            self.republish_state(now);
        }
    }

    fn drain_swim(&mut self, now: Now) {
        let (mut has_changed, mut has_moved) = (false, false);
        while let Some(output) = self.swim.poll_output() {
            let output = match output {
                SwimOutput::Datagram { to, bytes } => MemberOutput::Datagram { to, bytes },
                SwimOutput::Exchange { to, bytes } => MemberOutput::Exchange { to, bytes },
                SwimOutput::Changed(member) => {
                    has_changed = true;
                    has_moved |= self.record_address(&member);
                    self.forgotten.remove(&member.id);
                    if member.state.is_live() {
                        self.unreachable.remove(&member.id);
                    } else {
                        self.unreachable.entry(member.id).or_insert(now.at);
                    }
                    MemberOutput::Changed(member)
                }
                SwimOutput::Forgotten(member) => {
                    has_changed = true;
                    self.remove_address(member);
                    self.forgotten.insert(member);
                    MemberOutput::Forgotten(member)
                }
                SwimOutput::Conflict { address } => MemberOutput::Conflict(address),
                SwimOutput::Epoch { from, epoch } => {
                    self.send_to_consensus(now, consensus::Input::NewerEpoch(from, Epoch(epoch)));
                    continue;
                }
            };
            self.outputs.push_back(output);
        }
        if has_moved {
            self.publish_addresses(now);
        } else if has_changed {
            self.republish_state(now);
        }
    }

    fn drain_consensus(&mut self, now: Now) {
        loop {
            while let Some(output) = self.consensus.poll_output() {
                self.on_consensus_output(now, output);
            }
            let Some(request) = self.loopback.pop_front() else { return };
            self.send_to_consensus(now, consensus::Input::Request(LOOPBACK, request));
        }
    }

    fn on_consensus_output(&mut self, now: Now, output: ConsensusOutput) {
        let local_address = self.consensus.local().member.address;
        let output = match output {
            ConsensusOutput::Persist(bytes) => MemberOutput::Persist(bytes),
            ConsensusOutput::PeerRequest(to, request) if to == local_address => {
                return self.loopback.push_back(request);
            }
            ConsensusOutput::PeerRequest(to, _) if is_placeholder_address(to) => return,
            ConsensusOutput::PeerRequest(to, request) => MemberOutput::PeerRequest(to, request),
            ConsensusOutput::Response(LOOPBACK, reply) => {
                return self
                    .send_to_consensus(now, consensus::Input::Response(local_address, reply));
            }
            ConsensusOutput::Response(reply_to, reply) => MemberOutput::Response(reply_to, reply),
            ConsensusOutput::Survey(reply_to) => {
                self.republish_state(now);
                let is_joining = reply_to == ReplyTo::LOCAL_SURVEY;
                let scope = if is_joining { FlushScope::ALL } else { self.consensus.frozen() };
                MemberOutput::Survey(reply_to, scope)
            }
            // The new replica state is published after all outputs have been handled.
            ConsensusOutput::Thaw => return,
            ConsensusOutput::Install(topology) => return self.install(now, topology),
            ConsensusOutput::Done(tag, result) => MemberOutput::Done(tag, result),
            ConsensusOutput::Left => MemberOutput::Left,
            ConsensusOutput::Rejected(from, refusal) => {
                // The node retries its request, but each reason is reported only once.
                if self.reported_refusal.replace(refusal) == Some(refusal) {
                    return;
                }
                MemberOutput::Rejected(from, refusal)
            }
        };
        self.outputs.push_back(output);
    }

    fn install(&mut self, now: Now, topology: Topology) {
        self.new_epoch = Some(topology.epoch);
        self.reported_refusal = None;
        self.forgotten.retain(|id| topology.member(*id).is_some());
        self.unreachable.retain(|id, _| topology.member(*id).is_some());
        let local = self.consensus.local().member.id();
        for member in topology.members.iter().filter(|member| member.id() != local) {
            // A member that was never heard from may have been down since before this node started.
            if self.swim.member(member.id()).is_none() {
                self.unreachable.entry(member.id()).or_insert(now.at);
            }
        }
        let placement = Arc::new(Placement::new(&topology));
        let topology = self.set_committed(topology);
        self.outputs.extend(self.committed.clone().map(MemberOutput::Installed));
        self.publish_state(now, topology, placement);
        self.new_peer_addresses = Some(self.peer_addresses());
        if self.state.as_ref().is_some_and(|state| state.replica_state == ReplicaState::Empty) {
            self.outputs.push_back(MemberOutput::DataLost);
        }
    }

    /// Like [`Membership::publish_state`], for the current topology.
    fn republish_state(&mut self, now: Now) {
        if let Some(state) = &self.state {
            let (topology, placement) = (Arc::clone(&state.topology), Arc::clone(&state.placement));
            self.publish_state(now, topology, placement);
        }
    }

    fn publish_state(&mut self, now: Now, topology: Arc<Topology>, placement: Arc<Placement>) {
        let mut alive = BTreeSet::new();
        let mut suspected = BTreeSet::new();
        let mut stopping = BTreeSet::new();
        let mut deadlines = Vec::new();
        for member in &topology.members {
            let (id, node) = (member.id(), member.node());
            if let Some(swim::SwimMember { state, .. }) = self.swim.member(id) {
                alive.extend(state.is_live().then_some(node));
                suspected.extend((*state == swim::State::Suspect).then_some(node));
                stopping.extend((*state == swim::State::Left).then_some(node));
                continue;
            }
            // A member that SWIM does not know is presumed alive during the grace period.
            let deadline = self.unreachable.get(&id).map(|since| *since + GRACE_PERIOD);
            deadlines.extend(deadline.filter(|it| *it > now.at));
            let is_gone = self.forgotten.contains(&id) || topology.gone.contains(&member.node);
            if !is_gone && deadline.is_none_or(|it| it > now.at) {
                alive.insert(node);
            }
        }
        let replica_state = self.replica_state(&topology);
        let state = ClusterState {
            local: topology.member(self.consensus.local().member.id()).map(topology::Member::node),
            alive,
            suspected,
            stopping,
            replica_state,
            frozen: self.consensus.frozen(),
            has_restarted: self.consensus.has_restarted() || replica_state == ReplicaState::Empty,
            is_collecting: !topology.gc.reported.is_empty()
                || self.gc_reports.values().any(|it| it.round == topology.gc.round),
            topology,
            placement,
        };
        self.grace_deadline = deadlines.into_iter().min();
        self.state = Some(state.clone());
        self.outputs.push_back(MemberOutput::State(state));
    }

    fn replica_state(&self, topology: &Topology) -> ReplicaState {
        let local = &self.consensus.local().member;
        match topology.member(local.id()) {
            Some(member) if member.store != local.store => ReplicaState::Empty,
            _ if self.consensus.frozen() == FlushScope::ALL => ReplicaState::Frozen,
            Some(member) if topology.recovering.contains(&member.node) => ReplicaState::Recovering,
            _ => ReplicaState::Serving,
        }
    }

    fn assert_invariants(&self) {
        assert!(
            self.loopback.is_empty()
                && self.new_epoch.is_none()
                && self.new_peer_addresses.is_none()
        );
        let installed = self.consensus.current().map(|it| it.epoch);
        let published = self.state.as_ref().map(|it| it.topology.epoch);
        assert_eq!(installed, published, "the cores have the installed topology");
        if let Some(state) = &self.state {
            assert_eq!(state.replica_state, self.replica_state(&state.topology));
        }
    }
}
