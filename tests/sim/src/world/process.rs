//! One process of a node: its membership state machine, its cores, and their driver.
//!
//! A process consumes events and returns [`Effect`]s, which the world executes. Keys are handled by
//! the engine's own per-core code; the process only supplies frames, inter-core messages and the
//! time.
//!
//! # Invariants
//!
//! - Consensus state is persisted before any later effect is executed.
//! - Messages from one core to another arrive in order. Messages from different cores arrive in any
//!   order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use gridkv_cluster::anti_entropy::{PeerProgress, Stats};
use gridkv_cluster::identity::Sender;
use gridkv_cluster::member::{self, MemberOutput, Membership};
use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::quorum::{Level, PeerLag, ReplicaState};
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::topology::consensus::{ReplyTo, Request, Tag};
use gridkv_cluster::topology::placement::Placement;
use gridkv_cluster::topology::{Change, Refusal, Survey, Topology};
use gridkv_cluster::wire::message;
use gridkv_cluster::{
    Instant, MemberId, NodeId, Now, ShardRange, Timestamp, Token, Version, WallTime,
};
use gridkv_core::replication::{PeerShard, Replication, ReplicationOutput};
use gridkv_core::reply_to::LinkId;
use gridkv_core::shard::Layout;
use gridkv_storage::Storage;
use rkyv::util::AlignedVec;

use crate::options::Options;
use crate::world::Node;
use crate::world::driver::{Call, Core, Effect as CoreEffect};
use crate::world::effect::{Completion, Effect, Frame, Route};
use crate::world::idle::IdleState;
use crate::world::mail::{Envelope, Inboxes, MemberUpdate};

/// Maximum number of operations in flight on a core.
pub(crate) const OP_COUNT_MAX: usize = 4_096;

/// One end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Endpoint {
    pub(crate) node: usize,
    /// The core of an initiator, or the shard of an acceptor.
    pub(crate) index: usize,
}

/// Numbers of items that a process holds, either currently or at their peak.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    pub(crate) ops: usize,
    pub(crate) parked: usize,
    pub(crate) held_replies: usize,
}

impl Usage {
    /// Raises each count to at least that of `other`.
    pub(crate) fn raise_to(&mut self, other: Self) {
        self.ops = self.ops.max(other.ops);
        self.parked = self.parked.max(other.parked);
        self.held_replies = self.held_replies.max(other.held_replies);
    }
}

/// A survey of all cores. The same request may start another survey while this one is in progress.
struct PendingSurvey {
    reply_to: ReplyTo,
    pending: usize,
    survey: Survey,
}

pub(crate) struct Process {
    pub(crate) member: Membership,
    cores: Vec<Core>,
    idle: Vec<IdleState>,
    layout: Layout,
    inboxes: Inboxes,
    /// For each core, the peer shards whose connection is known to be broken.
    broken: Vec<BTreeSet<(MemberId, usize)>>,
    unsent: VecDeque<(usize, NodeId)>,
    /// Outgoing request frames, keyed by core, peer address, shard and peer.
    requests: BTreeMap<(usize, SocketAddr, usize, MemberId), Frame>,
    replies: BTreeMap<Route, Frame>,
    /// The connections on which requests have arrived, indexed by link ID.
    routes: Vec<Route>,
    requesters: BTreeMap<ReplyTo, usize>,
    request_count: u64,
    surveys: Vec<PendingSurvey>,
    flushes: BTreeMap<Tag, Version>,
    /// Pending topology changes that this node requested, other than flushes.
    proposals: BTreeSet<Tag>,
    proposal_count: u64,
    effects: Vec<Effect>,
    updates: VecDeque<MemberUpdate>,
    pub(crate) peak: Usage,
    /// Set once the node has left the cluster. A real server would exit at this point.
    pub(crate) has_left: bool,
    /// Set if the stores were opened with their own token key, not yet the cluster's.
    is_joining: bool,
}

impl Process {
    pub(crate) fn new(
        options: &Options,
        node: &Node,
        core_count: usize,
        member: Membership,
        stores: Vec<Box<dyn Storage>>,
        seed: u64,
    ) -> Self {
        let layout = Layout { shard_count: stores.len() as u16, core_count };
        let mut stores = stores.into_iter();
        let working_memory = Default::default();
        let core = |core: usize| {
            let stores = stores.by_ref().take(layout.shards_of(core).count()).collect();
            let mut core = Core::new(core, layout, stores, options, seed.wrapping_add(core as u64));
            core.set_working_memory(&working_memory);
            core
        };
        let rest = |core| {
            let disks =
                layout.shards_of(core).filter_map(|it| node.disks.get(usize::from(it))).cloned();
            IdleState { is_dirty: true, due_at: None, disks: disks.collect() }
        };
        Self {
            member,
            idle: (0..core_count).map(rest).collect(),
            cores: (0..core_count).map(core).collect(),
            layout,
            inboxes: Inboxes::new(core_count, options.mail, seed),
            broken: vec![BTreeSet::new(); core_count],
            unsent: VecDeque::new(),
            requests: BTreeMap::new(),
            replies: BTreeMap::new(),
            routes: Vec::new(),
            requesters: BTreeMap::new(),
            request_count: 0,
            surveys: Vec::new(),
            flushes: BTreeMap::new(),
            proposals: BTreeSet::new(),
            proposal_count: 0,
            effects: Vec::new(),
            updates: VecDeque::new(),
            peak: Usage::default(),
            has_left: false,
            is_joining: node.durable_state.is_none(),
        }
    }

    pub(crate) fn replications(&self) -> impl Iterator<Item = &Replication> {
        self.cores.iter().map(Core::replication)
    }

    /// Returns the installed topology.
    pub(crate) fn topology(&self) -> Option<&Arc<Topology>> {
        self.member.state().map(|state| &state.topology)
    }

    pub(crate) fn placement(&self) -> Option<&Arc<Placement>> {
        self.member.state().map(|state| &state.placement)
    }

    /// Returns `true` if a change that this node requested is still pending.
    pub(crate) fn has_proposals(&self) -> bool {
        !self.proposals.is_empty()
    }

    pub(crate) fn node_id(&self) -> Option<NodeId> {
        self.member.state()?.local
    }

    pub(crate) fn considers_alive(&self, id: MemberId) -> bool {
        let Some(state) = self.member.state() else { return false };
        state.topology.member(id).is_some_and(|member| state.alive.contains(&member.node()))
    }

    /// Describes which members the node considers alive or suspect.
    pub(crate) fn describe_view(&self) -> String {
        let Some(state) = self.member.state() else { return "no topology".to_owned() };
        let ClusterState { alive, suspected, replica_state, .. } = state;
        format!("alive {alive:?}, suspected {suspected:?}, {replica_state:?}")
    }

    /// Returns the node's replica state, which is `Serving` only if all cores are serving.
    pub(crate) fn replica_state(&self) -> ReplicaState {
        let mut states = self.replications().map(Replication::replica_state);
        let other = states.find(|replica_state| *replica_state != ReplicaState::Serving);
        other.unwrap_or(ReplicaState::Serving)
    }

    pub(crate) fn cluster_state(&self) -> Option<&ClusterState> {
        self.cores[0].state()
    }

    pub(crate) fn shard_range(&self, token: Token) -> ShardRange {
        let shard_count = self.layout.shard_count;
        ShardRange::new(ShardRange::owner(token, shard_count).0, shard_count)
    }

    pub(crate) fn has_failed_wal(&self) -> bool {
        self.cores.iter().any(Core::has_failed)
    }

    /// Returns the store of the shard that owns a token.
    pub(crate) fn store_mut(&mut self, token: Token) -> &mut dyn Storage {
        let core = self.cores.iter().position(|core| core.owns(token));
        self.core_mut(core.expect("one core owns the token")).store_mut(token)
    }

    /// Returns the index and store of every shard.
    pub(crate) fn stores_mut(&mut self) -> Vec<(u16, &mut dyn Storage)> {
        self.idle.iter_mut().for_each(|idle| idle.is_dirty = true);
        self.cores.iter_mut().flat_map(Core::stores_mut).collect()
    }

    #[cfg(test)]
    pub(crate) fn set_backlog_limit(&mut self, bytes: usize) {
        self.cores.iter_mut().for_each(|core| core.set_backlog_limit(bytes));
    }

    /// Makes all later writes newer than `cut`.
    pub(crate) fn advance_clock_past(&mut self, cut: Timestamp) {
        self.cores.iter_mut().for_each(|core| core.advance_clock_past(cut));
    }

    pub(crate) fn announce_cut(&mut self, cut: Timestamp) {
        self.cores.iter_mut().for_each(|core| core.announce_cut(cut));
    }

    pub(crate) fn latest_versions(&self) -> BTreeMap<u16, Version> {
        self.cores.iter().flat_map(Core::latest_versions).collect()
    }

    /// Returns the versions that a peer has reported for its shards.
    pub(crate) fn durable_versions_of(&self, peer: NodeId) -> BTreeMap<u16, Version> {
        self.replications().flat_map(|it| it.peer_watermarks(peer)).collect()
    }

    /// Returns the writes that each peer has missed, according to each core.
    pub(crate) fn lags(&self) -> impl Iterator<Item = (NodeId, PeerLag)> {
        self.replications().flat_map(|it| it.coordinator().lags())
    }

    /// Returns `true` if anti-entropy has covered all data with all peers since `at`.
    pub(crate) fn has_compared_since(&self, at: Instant) -> bool {
        let is_since = |it: PeerProgress| {
            it.compared_count == it.section_count
                && it.oldest_compared_at.is_none_or(|since| since >= at)
        };
        self.replications().flat_map(|it| it.anti_entropy_progress(at).into_values()).all(is_since)
    }

    pub(crate) fn start_anti_entropy(&mut self, now: Now) {
        (0..self.cores.len()).for_each(|core| self.core_mut(core).start_anti_entropy(now.at));
    }

    pub(crate) fn anti_entropy_stats(&self) -> Stats {
        let mut stats = Stats::default();
        self.replications().for_each(|it| stats.add(&it.anti_entropy_stats()));
        stats
    }

    /// Returns the number of stored tombstones and expired records.
    pub(crate) fn tombstone_count(&self) -> u64 {
        self.cores.iter().map(Core::tombstone_count).sum()
    }

    /// See [`Replication::is_settled`].
    pub(crate) fn is_settled(&self, time: Instant) -> bool {
        self.replications().all(|it| it.is_settled(time))
    }

    /// Returns the number of commands forwarded to other nodes.
    pub(crate) fn forwarded_count(&self) -> u64 {
        self.replications().map(Replication::forwarded_count).sum()
    }

    pub(crate) fn current_usage(&self) -> Usage {
        let mut usage = Usage::default();
        for core in &self.cores {
            let (parked, held_replies) = core.held_counts();
            usage.ops += core.replication().request_count();
            usage.parked += parked;
            usage.held_replies += held_replies;
        }
        usage
    }

    /// Starts a client's command on a core. Returns `false` if the core has no capacity for it.
    #[must_use]
    pub(crate) fn request(&mut self, core: usize, tag: u64, args: &[&[u8]], level: Level) -> bool {
        self.core_mut(core).request(tag, args, level)
    }

    /// Starts an API call.
    pub(crate) fn call(&mut self, now: Now, tag: u64, key: Vec<u8>, call: Call, level: Level) {
        let token = crate::token_of(&key);
        let core = self.cores.iter().position(|it| it.owns(token)).expect("a core owns the token");
        self.inboxes.post_from_outside(now.at, core, Envelope::Call { tag, key, call, level });
    }

    /// Proposes to remove the keys of `database`, or all data.
    pub(crate) fn flush(&mut self, now: Now, database: Option<Database>) {
        let version = self.core_mut(0).next_version(now);
        let change = Change::flush(version, database);
        // The version is unique among this process's flushes, so it can serve as the tag.
        let tag = Tag(version.timestamp.0);
        self.flushes.insert(tag, version);
        self.effects.push(Effect::FlushRequested(version));
        self.on_member(now, member::Input::ChangeRequest(tag, change));
    }

    /// Proposes a membership change. Unless `accepts_loss` is set, the change is rejected if it
    /// would lose acknowledged writes.
    pub(crate) fn propose(&mut self, now: Now, change: Change, accepts_loss: bool) {
        self.proposal_count += 1;
        let tag = Tag(u64::MAX - self.proposal_count);
        self.proposals.insert(tag);
        let change_request =
            if accepts_loss { member::Input::ForcedChange } else { member::Input::ChangeRequest };
        self.on_member(now, change_request(tag, change));
    }

    /// Passes an input to the node's membership state machine.
    pub(crate) fn on_member(&mut self, now: Now, input: member::Input<'_>) {
        self.drain_member(now);
        self.member.handle(now, input);
        self.drain_member(now);
    }

    /// Executes the outputs of the membership state machine.
    fn drain_member(&mut self, now: Now) {
        while let Some(output) = self.member.poll_output() {
            let effect = match output {
                MemberOutput::Persist(bytes) => Effect::Persist(bytes),
                MemberOutput::Datagram { to, bytes } => Effect::Datagram { to, bytes },
                MemberOutput::Exchange { to, bytes } => Effect::Exchange { to, bytes },
                MemberOutput::PeerRequest(to, request) => {
                    Effect::Request { to, bytes: request.encode() }
                }
                MemberOutput::Response(reply_to, response) => {
                    let to = self.requesters.remove(&reply_to).expect("a request has one response");
                    Effect::Response { to, bytes: response.encode() }
                }
                MemberOutput::Survey(reply_to, scope) => {
                    let number = self.surveys.len();
                    let survey = Survey { is_empty: true, latest: 0 };
                    let pending = self.cores.len();
                    self.surveys.push(PendingSurvey { reply_to, pending, survey });
                    self.post_to_all(now, &|| Envelope::Survey(number, scope));
                    continue;
                }
                MemberOutput::State(state) => {
                    self.post_to_all(now, &|| Envelope::State(Box::new(state.clone())));
                    continue;
                }
                MemberOutput::Installed(topology) => Effect::Installed((*topology).clone()),
                MemberOutput::Done(tag, _) if self.proposals.remove(&tag) => continue,
                MemberOutput::Done(tag, result) => {
                    let version = self.flushes.remove(&tag).expect("a flush completes only once");
                    Effect::Flushed { version, result }
                }
                MemberOutput::Rejected(_, Refusal::Outdated) => Effect::Outdated,
                MemberOutput::Left => {
                    self.has_left = true;
                    continue;
                }
                MemberOutput::Changed(_)
                | MemberOutput::Forgotten(_)
                | MemberOutput::DataLost
                | MemberOutput::Conflict(_)
                | MemberOutput::Rejected(..) => continue,
            };
            self.effects.push(effect);
        }
    }

    fn post_to_all(&mut self, now: Now, item: &dyn Fn() -> Envelope) {
        for core in 0..self.cores.len() {
            self.inboxes.post(now.at, 0, core, item());
        }
    }

    pub(super) fn on_request(&mut self, now: Now, from: usize, request: Request) {
        self.request_count += 1;
        let reply_to = ReplyTo(self.request_count);
        self.requesters.insert(reply_to, from);
        // Simulated nodes have no signing keys with which a joining node could prove its identity.
        self.on_member(now, member::Input::Request(reply_to, Sender::Unverified, request));
    }

    /// Handles a frame from the coordinator of another node.
    pub(super) fn on_requests(
        &mut self,
        now: Now,
        route: Route,
        remote: (MemberId, WallTime),
        frame: &Frame,
    ) {
        let link = self.routes.iter().position(|it| *it == route).unwrap_or_else(|| {
            self.routes.push(route);
            self.routes.len() - 1
        });
        let link = LinkId(link as u32);
        let shard = route.shard as u16;
        if shard >= self.layout.shard_count {
            return;
        }
        let core = self.layout.core_of_shard(shard);
        self.on_messages(now, core, link, remote, &frame.messages);
    }

    /// Handles a frame of replies for a core of this node.
    pub(super) fn on_replies(
        &mut self,
        now: Now,
        core: usize,
        remote: (MemberId, WallTime),
        frame: &Frame,
    ) {
        self.on_messages(now, core, LinkId(0), remote, &frame.messages);
    }

    fn on_messages(
        &mut self,
        now: Now,
        core: usize,
        link: LinkId,
        (from, wall): (MemberId, WallTime),
        body: &[u8],
    ) {
        // As on a real link, frames from non-members are ignored.
        let Some(node) = self.node_id_of(core, from) else { return };
        // Align the body as the real frame reader does.
        let mut aligned: AlignedVec = AlignedVec::with_capacity(body.len());
        aligned.extend_from_slice(body);
        self.core_mut(core).on_messages(now, node, link, wall, &aligned);
        self.drain_core(core);
    }

    /// Returns a member's node ID according to a core's topology.
    fn node_id_of(&self, core: usize, id: MemberId) -> Option<NodeId> {
        let topology = &self.cores[core].state()?.topology;
        topology.member(id).map(|member| member.node())
    }

    /// Returns the member ID of a node to which a core is sending.
    fn member_id_of(&self, core: usize, node: NodeId) -> MemberId {
        let state = self.cores[core].state().expect("a sending core has a topology");
        state.topology.by_node(node).expect("the receiver is a member").id()
    }

    /// Returns `true` unless the core has a different address for the member.
    pub(super) fn has_address(&self, core: usize, id: MemberId, address: SocketAddr) -> bool {
        let member = self.cores[core].state().and_then(|state| state.topology.member(id));
        member.is_none_or(|member| member.address == address)
    }

    /// Records that a core's connection to a peer's shard has broken or recovered.
    pub(super) fn on_link(
        &mut self,
        now: Now,
        core: usize,
        (peer, shard): (MemberId, usize),
        is_up: bool,
    ) {
        if is_up {
            self.broken[core].remove(&(peer, shard));
        } else {
            self.broken[core].insert((peer, shard));
            if let Some(node) = self.node_id_of(core, peer) {
                self.core_mut(core).on_peer_lost(now, node);
                self.drain_core(core);
            }
        }
        self.report_failing_links(now, core);
    }

    fn report_failing_links(&mut self, now: Now, core: usize) {
        let failing = self.broken[core].iter().filter_map(|(peer, _)| self.node_id_of(core, *peer));
        let failing = failing.collect();
        self.core_mut(core).on_links(now, failing);
        self.drain_core(core);
    }

    /// Runs all work that is due, and returns its effects.
    pub(crate) fn run_iteration(&mut self, now: Now) -> Vec<Effect> {
        // Drain the initial outputs of a node that has just started.
        self.drain_member(now);
        if self.member.poll_timeout().is_some_and(|at| at <= now.at) {
            self.on_member(now, member::Input::Timeout);
        }
        loop {
            let mut has_worked = false;
            while let Some((core, item)) = self.inboxes.poll(now.at) {
                has_worked = true;
                self.on_item(now, core, item);
            }
            for core in 0..self.cores.len() {
                self.run_core_iteration(now, core);
            }
            while let Some((core, unsent)) = self.unsent.pop_front() {
                has_worked = true;
                self.core_mut(core).on_peer_lost(now, unsent);
                self.drain_core(core);
            }
            while let Some(update) = self.updates.pop_front() {
                self.inboxes.post(now.at, 0, 0, Envelope::MemberUpdate(update));
            }
            if !has_worked {
                break;
            }
        }
        for ((core, address, shard, to), frame) in std::mem::take(&mut self.requests) {
            self.effects.push(Effect::PeerRequest { core, to, address, shard, frame });
        }
        let replies = std::mem::take(&mut self.replies).into_iter();
        self.effects.extend(replies.map(|(route, frame)| Effect::Reply { route, frame }));
        let usage = self.current_usage();
        self.peak.raise_to(usage);
        std::mem::take(&mut self.effects)
    }

    fn on_item(&mut self, now: Now, core: usize, item: Envelope) {
        match item {
            Envelope::Mail(mail) => self.core_mut(core).on_mail(now, mail),
            Envelope::State(state) => {
                if self.is_joining && self.cores[core].state().is_none() {
                    for (_, store) in self.cores[core].stores_mut() {
                        assert!(store.rekey(state.placement.token_key()), "joined with data");
                    }
                }
                self.core_mut(core).on_state(now, *state);
                self.drain_core(core);
                return self.report_failing_links(now, core);
            }
            Envelope::Call { tag, key, call, level } => {
                let may_use_lease = matches!((&call, level), (Call::Get, Level::Linearizable));
                if !(may_use_lease && self.core_mut(core).read_leased(now, tag, &key)) {
                    self.core_mut(core).call(tag, &key, call, level);
                }
            }
            Envelope::Survey(number, scope) => {
                let local = self.core_mut(core).survey(scope);
                let PendingSurvey { reply_to, pending, survey } = &mut self.surveys[number];
                *pending -= 1;
                survey.is_empty &= local.is_empty;
                survey.latest = survey.latest.max(local.latest);
                if *pending == 0 {
                    let surveyed = Envelope::SurveyResult(*reply_to, *survey);
                    self.inboxes.post(now.at, core, 0, surveyed);
                }
            }
            Envelope::MemberUpdate(update) => {
                let core_count = self.cores.len();
                let input = match update {
                    MemberUpdate::Backfilled(filled) => member::Input::Backfilled(filled),
                    MemberUpdate::CaughtUp { core } => {
                        member::Input::Recovered { core, core_count }
                    }
                    MemberUpdate::Settled { core, settled } => {
                        member::Input::GcReport { core, core_count, settled }
                    }
                };
                return self.on_member(now, input);
            }
            Envelope::SurveyResult(reply_to, survey) => {
                return self.on_member(now, member::Input::Surveyed(reply_to, survey));
            }
        }
        self.drain_core(core);
    }

    /// Runs one event loop iteration of a core, unless the core is idle. Most events concern only
    /// one core of one node.
    fn run_core_iteration(&mut self, now: Now, core: usize) {
        if !self.idle[core].has_work(now.at) {
            return self.cores[core].set_now(now);
        }
        self.cores[core].run_iteration(now);
        self.drain_core(core);
        let inboxes = &mut self.inboxes;
        let is_blocked = self.cores[core].post(|to, mail| inboxes.try_post(now.at, core, to, mail));
        self.idle[core].is_dirty = is_blocked;
        self.idle[core].due_at = self.cores[core].poll_timeout();
    }

    /// Returns a core for modification and marks it as having work.
    fn core_mut(&mut self, core: usize) -> &mut Core {
        self.idle[core].is_dirty = true;
        &mut self.cores[core]
    }

    /// Executes the outputs of a core.
    fn drain_core(&mut self, core: usize) {
        while let Some(effect) = self.cores[core].poll_effect() {
            match effect {
                CoreEffect::Replication(output) => self.on_replication_output(core, output),
                CoreEffect::Replied { tag, reply } => {
                    self.complete(core, tag, Completion::Command(reply));
                }
                CoreEffect::CallCompleted { tag, result } => {
                    self.complete(core, tag, Completion::Call(result));
                }
            }
        }
    }

    fn on_replication_output(&mut self, core: usize, output: ReplicationOutput) {
        match output {
            ReplicationOutput::PeerRequest { to, request: ask, mutation } => {
                let mut messages = Vec::new();
                message::push_request(ask, &mutation, &mut messages);
                self.on_replication_output(
                    core,
                    ReplicationOutput::PeerRequests { to, messages, count: 1 },
                );
            }
            ReplicationOutput::PeerRequests { to, messages, .. } => {
                let unsent = (core, to.node);
                if let Some(frame) = self.request_frame(core, to) {
                    frame.messages.extend(messages);
                } else if !self.unsent.contains(&unsent) {
                    self.unsent.push_back(unsent);
                }
            }
            ReplicationOutput::PeerReplies { link, messages, .. } => {
                self.reply_frame(link).messages.extend(messages);
            }
            ReplicationOutput::PeerReply { link, reply, record } => {
                let record = record.as_deref().unwrap_or_default();
                message::push_reply(reply, record, &mut self.reply_frame(link).messages);
            }
            ReplicationOutput::Recovered { .. } => {
                self.updates.push_back(MemberUpdate::CaughtUp { core });
            }
            ReplicationOutput::Backfilled(filled) => {
                self.updates.push_back(MemberUpdate::Backfilled(filled));
            }
            ReplicationOutput::GcReport(settled) => {
                self.updates.push_back(MemberUpdate::Settled { core, settled });
            }
            ReplicationOutput::DataLossSuspected(store) => {
                self.effects.push(Effect::DataLossSuspected(store));
            }
            ReplicationOutput::Span(_) => {}
        }
    }

    fn complete(&mut self, core: usize, tag: u64, end: Completion) {
        let view = self.cores[core].replication().coordinator().view();
        let epoch = view.map_or(0, |it| it.topology.epoch);
        self.effects.push(Effect::Completed { tag, end, epoch });
    }

    /// Returns the outgoing frame for a peer's shard, or `None` if the connection is broken.
    fn request_frame(&mut self, core: usize, to: PeerShard) -> Option<&mut Frame> {
        let (peer, shard) = (self.member_id_of(core, to.node), usize::from(to.shard));
        if self.broken[core].contains(&(peer, shard)) {
            return None;
        }
        Some(self.requests.entry((core, to.address, shard, peer)).or_default())
    }

    fn reply_frame(&mut self, link: LinkId) -> &mut Frame {
        self.replies.entry(self.routes[link.0 as usize]).or_default()
    }

    /// Returns when work is next due if no event arrives first. Disk work is not included.
    pub(crate) fn due_at(&self) -> Option<Instant> {
        let cores = self.idle.iter().filter_map(|idle| idle.due_at);
        let others = [self.member.poll_timeout(), self.inboxes.due_at()];
        cores.chain(others.into_iter().flatten()).min()
    }

    /// Returns `true` if no operation or message is pending in this process.
    pub(crate) fn is_idle(&self) -> bool {
        self.inboxes.is_empty() && self.cores.iter().all(Core::is_idle)
    }
}
