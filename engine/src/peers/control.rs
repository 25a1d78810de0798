//! The control core represents its node in the cluster: it drives the membership
//! ([`gridkv_cluster::member`]), and has the sockets that all cores share. It accepts the connections of
//! peers: see [`arrivals`](super::arrivals).
//!
//! Whenever the state of the cluster changes it informs all cores, including itself, through their
//! mailboxes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crossbeam_channel::TrySendError;
use gridkv_cluster::identity::{Arrival, DatagramSeal, Local, Sender};
use gridkv_cluster::member::{Input, Member, MemberOutput};
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::state::Survey;
use gridkv_cluster::token::SLOT_COUNT;
use gridkv_cluster::topology::agreement::{Answer, Failure, Request, Tag, Via};
use gridkv_cluster::topology::collection::Settled;
use gridkv_cluster::topology::slots::Filled;
use gridkv_cluster::topology::{Change, Epoch, Topology};
use gridkv_cluster::wire::body;
use gridkv_cluster::wire::frame::Kind;
use gridkv_cluster::{Instant, Now, swim};
use gridkv_core::reply_to::LinkId;
use gridkv_net::ring::{DataRing, Interest};
use gridkv_net::transport::Datagrams;

use super::Cluster;
use super::arrivals::Arrivals;
use super::host::{self, PeerHost};
use super::link::Target;
use super::links::Links;
use super::seeds::Seeds;
use super::state_writer::StateWriter;
use super::status::Status;
use super::story::news;
use crate::api::handle::Handle;
use crate::runtime::executor::Urgency;
use crate::runtime::node::CONTROL_CORE;
use crate::runtime::node::Node;
use crate::runtime::tasks::Tasks;

/// Tokens of the control core's descriptors in the ring.
pub(super) const LISTENER: u32 = 1;
const DATAGRAMS: u32 = 2;

/// Largest number of sockets accepted and of datagrams read in one turn.
pub(super) const TURN_COUNT_MAX: usize = 64;

/// Called with the outcome of a requested change of the topology.
pub(crate) type Callback = Box<dyn FnOnce(Result<Epoch, Failure>) + Send>;

/// The state that only the control core has.
pub(crate) struct Control {
    pub(crate) member: Member,
    pub(crate) seal: DatagramSeal,
    pub(super) local: Arc<Local>,
    datagrams: Box<dyn Datagrams>,
    state_writer: StateWriter,
    seeds: Seeds,
    /// Peers that have connected, but have not said yet which shard they want.
    pub(super) arrivals: Arrivals,
    /// The links on which unanswered requests came.
    vias: BTreeMap<Via, LinkId>,
    next_via: u64,
    wishers: BTreeMap<Tag, Callback>,
    pub(super) next_tag: u64,
    /// When to propose the keys again that were revoked here, if the members have not agreed on all.
    pub(super) propose_at: Option<Instant>,
    /// When links end whose peers have not proven that they know a secret that still counts.
    pub(super) prove_until: Option<Instant>,
    /// Cores that do not have the latest state yet.
    stale_cores: BTreeSet<usize>,
    /// The latest state for all cores.
    cluster_state: Option<Box<ClusterState>>,
    /// Since when copies are moving to other members, and the number of their slots at that time.
    pub(super) moving_since: Option<(Instant, u16)>,
    /// Bytes that comparisons had fetched when slots began to move.
    fetched_before: Arc<AtomicU64>,
    /// The latest topology that was told.
    installed: Option<Arc<Topology>>,
    /// Set until the first turn.
    is_new: bool,
    pub(super) calls: super::calls::Calls,
}

/// The parts from which a control is made.
pub(crate) struct ControlSetup {
    pub(crate) member: Member,
    pub(crate) local: Arc<Local>,
    pub(crate) run: u64,
    pub(crate) datagrams: Box<dyn Datagrams>,
    pub(crate) peer_waiting: Arc<OwnedFd>,
    /// Time for a peer to say which shard it wants.
    pub(crate) connect_timeout: Duration,
    pub(crate) file: PathBuf,
    pub(super) seeds: Seeds,
}

impl Control {
    pub(crate) fn new(parts: ControlSetup, ring: &mut DataRing) -> Self {
        let ControlSetup {
            member,
            local,
            run,
            datagrams,
            peer_waiting,
            connect_timeout,
            file,
            seeds,
        } = parts;
        ring.watch(peer_waiting, Interest::Readable, LISTENER);
        ring.watch(Arc::clone(datagrams.descriptor()), Interest::Readable, DATAGRAMS);
        Self {
            member,
            seal: DatagramSeal::new(run),
            local,
            datagrams,
            state_writer: StateWriter::new(file),
            seeds,
            arrivals: Arrivals::new(connect_timeout),
            vias: BTreeMap::new(),
            next_via: 1,
            wishers: BTreeMap::new(),
            next_tag: 1,
            propose_at: Some(Instant::ZERO),
            prove_until: None,
            stale_cores: BTreeSet::new(),
            cluster_state: None,
            moving_since: None,
            fetched_before: Arc::default(),
            installed: None,
            is_new: true,
            calls: super::calls::Calls::default(),
        }
    }

    /// The time of the next turn, if no event comes before.
    pub(super) fn due_at(&self) -> Option<Instant> {
        let has_work = self.is_new || !self.stale_cores.is_empty() || self.state_writer.is_done();
        let now = has_work.then_some(Instant::ZERO);
        let timers =
            [self.arrivals.due_at(), self.seeds.due_at(), self.propose_at, self.prove_until];
        let times = [self.member.poll_timeout(), now].into_iter().chain(timers);
        times.flatten().min()
    }
}

/// The parts of the core that the control uses.
pub(super) struct ControlContext<'a> {
    pub(super) now: Now,
    pub(super) core: usize,
    pub(super) links: &'a mut Links,
    pub(super) ring: &'a mut DataRing,
    pub(super) node: &'a Arc<Node>,
    pub(super) tasks: &'a Rc<Tasks>,
}

impl Control {
    /// Handles sockets and timers.
    pub(super) fn turn(&mut self, context: &mut ControlContext<'_>, ready: &[u32]) {
        self.is_new = false;
        for token in ready {
            match *token {
                LISTENER => self.accept(context),
                DATAGRAMS => self.receive(context),
                token => self.on_arrival(context, token),
            }
        }
        self.look_at_arrivals(context);
        self.poll_state_writer(context);
        if self.member.poll_timeout().is_some_and(|at| at <= context.now.at) {
            self.tell_member(context, Input::Timeout);
        }
        self.seeds.turn(context.now.at, context.node, self.member.needs_seeds());
        self.propose_shut_out(context);
        self.end_unproven(context);
        self.expire_calls(context.now.at);
    }

    /// Sends the latest state to the cores that do not have it yet.
    fn tell_cores(&mut self, context: &ControlContext<'_>) {
        let Some(cluster_state) = &self.cluster_state else { return };
        let node = context.node;
        self.stale_cores.retain(|core| {
            let state = cluster_state.clone();
            let message = host::message(move |host| host.on_cluster_state(*state));
            let is_full = |error| matches!(error, TrySendError::Full(_));
            node.ports[*core].try_post(message).is_err_and(is_full)
        });
    }

    /// Passes an event to the node's membership.
    pub(super) fn tell_member(&mut self, context: &mut ControlContext<'_>, input: Input<'_>) {
        self.member.handle(context.now, input);
        self.drain(context);
    }

    /// Tells that a member answers, or does not. Others are told when they join.
    fn tell_change(&self, node: &Node, member: &swim::Member) {
        let known = self.member.state().and_then(|state| state.topology.member(member.id));
        let Some(name) = known.map(|known| &known.name) else {
            tracing::debug!(id = %member.id, state = ?member.state, "a node that is no member");
            return;
        };
        match member.state {
            swim::State::Alive => {
                node.events().note(format!("{name} answers at {}", member.address))
            }
            swim::State::Suspect => tracing::debug!(member = name, "a member is suspected"),
            swim::State::Dead => node.events().warn(format!("{name} does not answer: dead")),
            swim::State::Left => node.events().note(format!("{name} has ended")),
        }
    }

    /// Checks whether the membership's state is on disk.
    fn poll_state_writer(&mut self, context: &mut ControlContext<'_>) {
        if self.state_writer.take_done() {
            self.tell_member(context, Input::Kept);
        }
    }

    /// Handles the result of resolving a seed's host name.
    fn on_resolved(
        &mut self,
        context: &mut ControlContext<'_>,
        index: usize,
        found: Result<Vec<SocketAddr>, String>,
    ) {
        if let Some(addresses) = self.seeds.resolved(index, found) {
            self.tell_member(context, Input::Seeds(addresses));
        }
    }

    /// Carries out the outputs of the membership.
    fn drain(&mut self, context: &mut ControlContext<'_>) {
        while let Some(output) = self.member.poll_output() {
            match output {
                MemberOutput::Keep(bytes) => self.state_writer.keep(context.node, bytes),
                MemberOutput::Datagram { to, bytes } => {
                    let sealed = self.seal.seal(&self.local, context.now.wall, &bytes);
                    self.datagrams.send(to, &sealed);
                }
                MemberOutput::Exchange { to, bytes } => {
                    let link = context.links.dial(Target::anybody_at(to));
                    context.links.push(link, Kind::Exchange, bytes);
                }
                MemberOutput::Ask(to, request) => {
                    let link = context.links.dial(Target::anybody_at(to));
                    let request = body::tagged(body::ASK, &request.encode());
                    context.links.push(link, Kind::Agreement, request);
                }
                MemberOutput::Answer(via, answer) => {
                    let Some(link) = self.vias.remove(&via) else { continue };
                    let answer = body::tagged(body::ANSWER, &answer.encode());
                    context.links.push(link, Kind::Agreement, answer);
                }
                MemberOutput::Survey(via) => super::calls::survey(context.node, context.core, via),
                MemberOutput::State(state) => self.on_state(context.node, state),
                MemberOutput::Done(tag, result) => {
                    if let Some(callback) = self.wishers.remove(&tag) {
                        callback(result);
                    }
                }
                MemberOutput::Installed(topology) => self.on_installed(context, topology),
                MemberOutput::Lost => tracing::warn!(
                    "this node has another store than the cluster knows: it fetches what it may lack \
                     from the others, and is counted for reads and votes again key by key"
                ),
                MemberOutput::Changed(member) => {
                    self.tell_change(context.node, &member);
                    if self.member.needs_seeds() {
                        self.seeds.seek(context.now.at);
                    }
                }
                MemberOutput::Forgotten(member) => {
                    tracing::info!(%member, "a member that was gone for long is forgotten");
                }
                MemberOutput::Rejected(from, refusal) => {
                    tracing::warn!(%from, %refusal, "this node is not let into the cluster");
                }
                MemberOutput::Left => {
                    tracing::info!("this node has left the cluster: others have what it kept");
                    context.node.stop_for_leaving();
                }
                MemberOutput::Conflict(address) => {
                    tracing::error!(
                        %address,
                        "another process with this node's identity is running there: stopping. Two \
                         nodes must not use copies of one data directory"
                    );
                    context.node.stop_for_conflict();
                }
            }
        }
    }

    /// Takes in the state that all cores are to know.
    fn on_state(&mut self, node: &Node, state: ClusterState) {
        if let Some(cluster) = node.cluster_node() {
            let is_accompanied = state.alive.iter().any(|it| Some(*it) != state.own);
            cluster.set_accompanied(is_accompanied);
        }
        let topology = &state.topology;
        if self.cluster_state.as_ref().is_none_or(|it| !Arc::ptr_eq(&it.topology, topology)) {
            let members = topology.members.iter();
            self.seal.set_members(members.map(|it| (it.id(), it.address)));
        }
        self.cluster_state = Some(Box::new(state));
        self.stale_cores = (0..node.ports.len()).collect();
    }

    fn on_installed(&mut self, context: &ControlContext<'_>, topology: Arc<Topology>) {
        for text in news(self.installed.as_deref(), &topology) {
            context.node.events().note(text);
        }
        tracing::debug!(epoch = topology.epoch, "topology");
        let moving = topology.moving_count();
        let before = self.moving_since.filter(|(_, count)| moving <= *count);
        match (self.moving_since, before, moving) {
            (Some((since, count)), _, 0) => self.tell_move(context, since, count, false),
            (None, _, 1..) => self.tell_move(context, context.now.at, moving, true),
            _ => {}
        }
        self.moving_since = (moving > 0).then_some(before.unwrap_or((context.now.at, moving)));
        self.installed = Some(topology);
    }

    /// Tells that slots begin to move, or have moved, and then how much this node has fetched meanwhile.
    fn tell_move(&self, context: &ControlContext<'_>, since: Instant, count: u16, is_begun: bool) {
        let took = context.now.at.saturating_since(since);
        let (handle, before) = (Handle::of_command(context.node), Arc::clone(&self.fetched_before));
        context.tasks.spawn_quietly(Urgency::Background, async move {
            // Fails only when a core has stopped.
            let Ok(status) = Status::collect(&handle).await else { return };
            let fetched = status.figures.comparisons.record_bytes;
            let before = before.swap(fetched, Ordering::Relaxed);
            let text = if is_begun {
                format!("{count} of {SLOT_COUNT} slots begin to move")
            } else {
                let took = Duration::from_millis(u64::try_from(took.as_millis()).unwrap_or(0));
                let (took, bytes) =
                    (humantime::format_duration(took), fetched.saturating_sub(before));
                let bytes = bytesize::ByteSize::b(bytes).display().iec();
                format!("{count} slots have moved in {took}; this node has fetched {bytes}")
            };
            handle.node().events().note(text);
        });
    }

    fn receive(&mut self, context: &mut ControlContext<'_>) {
        let mut buffer = [0; 2_048];
        for _ in 0..TURN_COUNT_MAX {
            let Some((len, from)) = self.datagrams.receive(&mut buffer) else { break };
            let local = Arc::clone(&self.local);
            let arrival = Arrival { wall: context.now.wall, from };
            let Ok((sender, bytes)) = self.seal.open(&local, arrival, &buffer[..len]) else {
                continue;
            };
            if matches!(sender, Sender::Proven(id) if context.links.is_revoked(id)) {
                continue;
            }
            self.tell_member(context, Input::Datagram { from, sender, bytes });
        }
        let descriptor = Arc::clone(self.datagrams.descriptor());
        context.ring.watch(descriptor, Interest::Readable, DATAGRAMS);
    }

    /// Handles a frame about membership or topology.
    pub(super) fn take_frame(
        &mut self,
        context: &mut ControlContext<'_>,
        link: LinkId,
        kind: Kind,
        body: &[u8],
    ) -> Result<(), &'static str> {
        let peer = context.links.get(link).and_then(|link| link.peer);
        let peer = peer.ok_or("the peer has not identified itself")?;
        let is_proven = self.local.security.is_signing();
        let sender = if is_proven { Sender::Proven(peer) } else { Sender::Unproven };
        self.tell_member(context, Input::HeardByLink(peer));
        if kind == Kind::Exchange {
            self.tell_member(context, Input::Exchange { sender, bytes: body });
            return Ok(());
        }
        if kind == Kind::Command {
            return self.take_call_frame(context, link, body);
        }
        let malformed = "the peer sent a malformed topology message";
        let (tag, bytes) = body.split_first().ok_or(malformed)?;
        if *tag == body::ANSWER {
            let Some(target) = context.links.get(link).and_then(|link| link.target) else {
                return Err("the peer sent an unexpected answer");
            };
            let answer = Answer::decode(bytes).map_err(|_| malformed)?;
            self.tell_member(context, Input::Answer(target.address, sender, answer));
        } else {
            let request = Request::decode(bytes).map_err(|_| malformed)?;
            let via = Via(self.next_via);
            self.next_via += 1;
            self.vias.insert(via, link);
            self.tell_member(context, Input::Request(via, sender, request));
        }
        Ok(())
    }
}

impl PeerHost {
    /// Runs `work` with the control, on the control core.
    pub(super) fn with_control<T>(
        &mut self,
        work: impl FnOnce(&mut Control, &mut ControlContext<'_>) -> T,
    ) -> Option<T> {
        let now = self.state().time();
        let (state, cluster, ring) = self.peer_parts();
        let Cluster { links, control, .. } = cluster?;
        let control = control.as_deref_mut()?;
        let (node, tasks) = (&state.node, &state.tasks);
        let mut context = ControlContext { now, core: state.id, links, ring, node, tasks };
        // Outputs of a node that starts.
        control.drain(&mut context);
        let result = work(control, &mut context);
        control.tell_cores(&context);
        Some(result)
    }

    /// Called when all cores have stopped accepting writes, and have reported whether they hold any
    /// data.
    pub(crate) fn surveyed(&mut self, via: Via, survey: Survey) {
        self.with_control(|control, context| {
            control.tell_member(context, Input::Surveyed(via, survey));
        });
    }

    /// Checks whether the membership's state is on disk, or could not be written.
    pub(super) fn poll_state_writer(&mut self) {
        self.with_control(Control::poll_state_writer);
    }

    /// Called when a core has fetched everything that peers have and it lacked.
    pub(super) fn on_caught_up(&mut self, core: usize, core_count: usize) {
        self.with_control(|control, context| {
            control.tell_member(context, Input::CaughtUp { core, core_count });
        });
    }

    /// Called when a store has lost data that was acknowledged under the number `store`.
    pub(super) fn on_data_loss_suspected(&mut self, store: u64) {
        let cluster = self.state().node.cluster_node();
        let Some(store) = cluster.and_then(|cluster| cluster.lose_store(store)) else { return };
        self.with_control(|control, context| {
            control.tell_member(context, Input::DataLossSuspected(store));
        });
    }

    /// Called when a core has filled slots that are moving to this node.
    pub(super) fn on_filled(&mut self, filled: Vec<Filled>) {
        self.with_control(|control, context| control.tell_member(context, Input::Filled(filled)));
    }

    /// Called when a core has compared all its copies in a round of the collection.
    pub(super) fn on_settled(&mut self, core: usize, core_count: usize, settled: Settled) {
        self.with_control(|control, context| {
            control.tell_member(context, Input::Settled { core, core_count, settled });
        });
    }

    /// Requests a change of the topology from the members; `callback` is called with the outcome.
    pub(crate) fn change_request(&mut self, change: Change, callback: Callback) {
        self.want(|tag| Input::ChangeRequest(tag, change), callback);
    }

    /// As [`PeerHost::change_request`], even if acknowledged writes are lost by the change.
    pub(crate) fn request_with_loss(&mut self, change: Change, callback: Callback) {
        self.want(|tag| Input::ChangeRequestWithLoss(tag, change), callback);
    }

    fn want(&mut self, input: impl FnOnce(Tag) -> Input<'static>, callback: Callback) {
        self.with_control(|control, context| {
            let tag = Tag(control.next_tag);
            control.next_tag += 1;
            control.wishers.insert(tag, callback);
            control.tell_member(context, input(tag));
        });
    }

    /// Called with the addresses of a seed, or with the reason why its host name could not be
    /// resolved.
    pub(super) fn seed_resolved(&mut self, index: usize, found: Result<Vec<SocketAddr>, String>) {
        self.with_control(|control, context| control.on_resolved(context, index, found));
    }

    /// Asks which node is at an address where this node's own key was seen.
    pub(super) fn ask_duplicate(&mut self, address: SocketAddr) {
        self.with_control(|control, context| {
            control.tell_member(context, Input::DuplicateIdentity(address));
        });
    }

    /// Called when a node of a cluster has connected, while this one belongs to none.
    pub(super) fn hear_of_cluster(&mut self, from: SocketAddr, epoch: Epoch) {
        self.with_control(|control, context| {
            control.tell_member(context, Input::Heard(from, epoch));
        });
    }

    /// Tells the other members that this node leaves.
    pub(crate) fn leave(&mut self) {
        self.with_control(|control, context| control.tell_member(context, Input::Leave));
    }
}

/// Posts work to the control core. Returns `false` if its mailbox is full.
pub(crate) fn try_post(node: &Node, work: impl FnOnce(&mut PeerHost) + Send + 'static) -> bool {
    let message = host::message(work);
    // For a core that has stopped there is no point in trying again.
    !matches!(node.ports[CONTROL_CORE].try_post(message), Err(TrySendError::Full(_)))
}
