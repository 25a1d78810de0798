//! The control core represents its node in the cluster. It drives the membership state machine
//! ([`gridkv_cluster::member`]), owns the sockets shared by all cores, and accepts peer connections
//! (see [`acceptor`](super::link::acceptor)).
//!
//! Whenever the cluster state changes, it notifies every core, including itself, through the
//! mailboxes.

pub(crate) mod changes;
pub(crate) mod seeds;
mod state_writer;
mod topology_log;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crossbeam_channel::TrySendError;
use gridkv_cluster::identity::{Arrival, Credentials, DatagramAuth, Sender};
use gridkv_cluster::member::{Input, MemberOutput, Membership};
use gridkv_cluster::model::token::SLOT_COUNT;
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::topology::consensus::{Failure, ReplyTo, Request, Response, Tag};
use gridkv_cluster::topology::{Epoch, Topology};
use gridkv_cluster::wire::frame::Kind;
use gridkv_cluster::{Instant, Now, swim};
use gridkv_core::reply_to::LinkId;
use gridkv_net::ring::{DataRing, Interest};
use gridkv_net::transport::Datagrams;
use gridkv_storage::directory::KeptFiles;

use self::seeds::Seeds;
use self::state_writer::StateWriter;
use self::topology_log::describe_changes;
use super::PeerState;
use super::calls::{Calls, survey_cores};
use super::host::{self, PeerHost};
use super::link::Target;
use super::link::acceptor::Acceptor;
use super::link::links::Links;
use super::status::Status;
use crate::api::handle::Handle;
use crate::runtime::executor::Priority;
use crate::runtime::node::{CONTROL_CORE, Node};
use crate::runtime::tasks::Tasks;

/// Ring tokens of the control core's descriptors.
pub(super) const LISTENER_TOKEN: u32 = 1;
const GOSSIP_TOKEN: u32 = 2;

/// Maximum number of connections accepted, and of datagrams read, per event loop iteration.
pub(super) const BATCH_COUNT_MAX: usize = 64;
/// Exceeds the size of any gossip datagram.
const DATAGRAM_BUFFER_BYTES: usize = 2_048;

/// Receives the outcome of a requested topology change.
type OutcomeSender = oneshot::Sender<Result<Epoch, Failure>>;

/// A slot migration in progress.
#[derive(Clone, Copy)]
pub(super) struct Migration {
    pub(super) started_at: Instant,
    /// The number of slots that were migrating at `started_at`.
    pub(super) slot_count: u16,
}

/// The state held only by the control core.
pub(crate) struct Control {
    pub(crate) member: Membership,
    pub(crate) datagram_auth: DatagramAuth,
    pub(super) credentials: Arc<Credentials>,
    datagrams: Box<dyn Datagrams>,
    state_writer: StateWriter,
    seeds: Seeds,
    pub(super) acceptor: Acceptor,
    /// The link on which each pending request arrived.
    reply_links: BTreeMap<ReplyTo, LinkId>,
    next_reply_to: u64,
    proposals: BTreeMap<Tag, OutcomeSender>,
    next_tag: u64,
    /// When to propose the locally revoked keys again, if some are not yet committed to the
    /// topology.
    pub(super) propose_bans_at: Option<Instant>,
    /// Deadline for peers to prove knowledge of a currently valid secret. Links to the other peers
    /// are then closed.
    pub(super) proof_deadline: Option<Instant>,
    /// Cores that have not received the latest cluster state.
    stale_cores: BTreeSet<usize>,
    /// The latest cluster state, to be sent to all cores.
    pub(super) cluster_state: Option<Box<ClusterState>>,
    pub(super) migration: Option<Migration>,
    /// Bytes that anti-entropy had fetched when the migration started.
    fetched_bytes_at_start: Arc<AtomicU64>,
    logged_topology: Option<Arc<Topology>>,
    is_first_iteration: bool,
    pub(super) calls: Calls,
}

pub(crate) struct ControlSetup {
    pub(crate) member: Membership,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) run_id: u64,
    pub(crate) datagrams: Box<dyn Datagrams>,
    pub(crate) listener: Arc<OwnedFd>,
    /// Time allowed for a peer to send its preamble.
    pub(crate) connect_timeout: Duration,
    pub(crate) files: KeptFiles,
    pub(super) seeds: Seeds,
}

/// The parts of the core that `Control` needs.
pub(crate) struct ControlContext<'a> {
    pub(super) now: Now,
    pub(super) core: usize,
    pub(super) links: &'a mut Links,
    pub(super) ring: &'a mut DataRing,
    pub(super) node: &'a Arc<Node>,
    pub(super) tasks: &'a Rc<Tasks>,
}

impl Control {
    pub(crate) fn new(setup: ControlSetup, ring: &mut DataRing) -> Self {
        ring.watch(setup.listener, Interest::Readable, LISTENER_TOKEN);
        ring.watch(Arc::clone(setup.datagrams.descriptor()), Interest::Readable, GOSSIP_TOKEN);
        Self {
            member: setup.member,
            datagram_auth: DatagramAuth::new(setup.run_id),
            credentials: setup.credentials,
            datagrams: setup.datagrams,
            state_writer: StateWriter::new(setup.files),
            seeds: setup.seeds,
            acceptor: Acceptor::new(setup.connect_timeout),
            reply_links: BTreeMap::new(),
            next_reply_to: 1,
            proposals: BTreeMap::new(),
            next_tag: 1,
            propose_bans_at: Some(Instant::ZERO),
            proof_deadline: None,
            stale_cores: BTreeSet::new(),
            cluster_state: None,
            migration: None,
            fetched_bytes_at_start: Arc::default(),
            logged_topology: None,
            is_first_iteration: true,
            calls: Calls::default(),
        }
    }

    /// Returns a new ID for a topology proposal.
    pub(super) fn allocate_tag(&mut self) -> Tag {
        self.next_tag += 1;
        Tag(self.next_tag - 1)
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let has_work =
            self.is_first_iteration || !self.stale_cores.is_empty() || self.state_writer.is_done();
        let timers = [
            has_work.then_some(Instant::ZERO),
            self.member.poll_timeout(),
            self.acceptor.poll_timeout(),
            self.seeds.resolve_at(),
            self.propose_bans_at,
            self.proof_deadline,
        ];
        timers.into_iter().flatten().min()
    }

    /// Handles sockets and timers.
    pub(super) fn tick(&mut self, context: &mut ControlContext<'_>, ready: &[u32]) {
        self.is_first_iteration = false;
        for token in ready {
            match *token {
                LISTENER_TOKEN => self.accept(context),
                GOSSIP_TOKEN => self.receive_gossip(context),
                token => self.on_incoming_readable(context, token),
            }
        }
        self.poll_acceptor(context);
        self.poll_state_writer(context);
        if self.member.poll_timeout().is_some_and(|at| at <= context.now.at) {
            self.notify_member(context, Input::Timeout);
        }
        self.seeds.tick(context.now.at, context.node, self.member.needs_seeds());
        self.propose_bans(context);
        self.close_unproven_links(context);
        self.expire_calls(context);
    }

    /// Sends the latest cluster state to the cores that do not have it yet.
    fn notify_cores(&mut self, context: &ControlContext<'_>) {
        let Some(cluster_state) = &self.cluster_state else { return };
        let node = context.node;
        self.stale_cores.retain(|core| {
            let state = cluster_state.clone();
            let message = host::message(move |host| host.on_cluster_state(*state));
            let is_full = |error| matches!(error, TrySendError::Full(_));
            node.ports[*core].try_post(message).is_err_and(is_full)
        });
    }

    /// Passes an input to the membership state machine and executes its outputs.
    pub(super) fn notify_member(&mut self, context: &mut ControlContext<'_>, input: Input<'_>) {
        self.member.handle(context.now, input);
        self.drain(context);
    }

    /// Logs a change in a member's reachability. Nodes outside the topology are logged when they
    /// join.
    fn log_member_state(&self, node: &Node, member: &swim::SwimMember) {
        let entry = self.member.state().and_then(|state| state.topology.member(member.id));
        let Some(name) = entry.map(|entry| &entry.name) else {
            tracing::debug!(id = %member.id, state = ?member.state, "non-member changed state");
            return;
        };
        match member.state {
            swim::State::Alive => {
                node.events().info(format!("{name} is reachable at {}", member.address));
            }
            swim::State::Suspect => tracing::debug!(member = name, "a member is suspected"),
            swim::State::Dead => node.events().warn(format!("{name} is unreachable: dead")),
            swim::State::Left => node.events().info(format!("{name} has shut down")),
        }
    }

    /// Notifies the membership state machine once its state is durable.
    fn poll_state_writer(&mut self, context: &mut ControlContext<'_>) {
        if self.state_writer.take_done() {
            self.notify_member(context, Input::Persisted);
        }
    }

    /// Executes the outputs of the membership state machine.
    fn drain(&mut self, context: &mut ControlContext<'_>) {
        while let Some(output) = self.member.poll_output() {
            match output {
                MemberOutput::Persist(bytes) => self.state_writer.start_write(context.node, bytes),
                MemberOutput::Datagram { to, bytes } => {
                    let sealed =
                        self.datagram_auth.seal(&self.credentials, context.now.wall, &bytes);
                    self.datagrams.send(to, &sealed);
                }
                MemberOutput::Exchange { to, bytes } => {
                    let link = context.links.dial(Target::any_node_at(to));
                    context.links.send_frame(link, Kind::Exchange, bytes);
                }
                MemberOutput::PeerRequest(to, request) => {
                    let link = context.links.dial(Target::any_node_at(to));
                    context.links.send_frame(link, Kind::Consensus, request.encode());
                }
                MemberOutput::Response(reply_to, response) => {
                    let Some(link) = self.reply_links.remove(&reply_to) else { continue };
                    context.links.send_frame(link, Kind::ConsensusReply, response.encode());
                }
                MemberOutput::Survey(reply_to, scope) => {
                    survey_cores(context.node, reply_to, scope);
                }
                MemberOutput::State(state) => self.on_state(context.node, state),
                MemberOutput::Done(tag, result) => {
                    if let Some(sender) = self.proposals.remove(&tag) {
                        // The receiver may have been dropped.
                        let _ = sender.send(result);
                    }
                }
                MemberOutput::Installed(topology) => self.on_installed(context, topology),
                MemberOutput::DataLost => tracing::warn!(
                    "this node's store differs from the one in the topology; it is recovering its \
                     data from the other replicas, and rejoins read and consensus quorums key by \
                     key"
                ),
                MemberOutput::Changed(member) => {
                    self.log_member_state(context.node, &member);
                    if self.member.needs_seeds() {
                        self.seeds.resolve_soon(context.now.at);
                    }
                }
                MemberOutput::Forgotten(member) => {
                    tracing::info!(%member, "dropped a long-dead node from the member list");
                }
                MemberOutput::Rejected(from, refusal) => {
                    tracing::warn!(%from, %refusal, "this node was not admitted to the cluster");
                }
                MemberOutput::Left => {
                    tracing::info!(
                        "this node has left the cluster; its data has migrated to other members"
                    );
                    context.node.on_left();
                }
                MemberOutput::Conflict(address) => {
                    tracing::error!(
                        %address,
                        "another process with this node's identity is running at this address; \
                         stopping. Two nodes must not use copies of one data directory"
                    );
                    context.node.on_identity_conflict();
                }
            }
        }
    }

    /// Stores a new cluster state and marks all cores as stale.
    fn on_state(&mut self, node: &Node, state: ClusterState) {
        if let Some(cluster) = node.cluster_node() {
            let has_live_peers = state.alive.iter().any(|it| Some(*it) != state.local);
            cluster.set_has_live_peers(has_live_peers);
        }
        let topology = &state.topology;
        if self.cluster_state.as_ref().is_none_or(|it| !Arc::ptr_eq(&it.topology, topology)) {
            let members = topology.members.iter();
            self.datagram_auth.set_members(members.map(|it| (it.id(), it.address)));
        }
        self.cluster_state = Some(Box::new(state));
        self.stale_cores = (0..node.ports.len()).collect();
    }

    /// Logs a newly installed topology and tracks the start and completion of slot migration.
    fn on_installed(&mut self, context: &ControlContext<'_>, topology: Arc<Topology>) {
        for text in describe_changes(self.logged_topology.as_deref(), &topology) {
            context.node.events().info(text);
        }
        let old_count = self.logged_topology.as_ref().map(|it| it.replica_count);
        if topology.replica_count == 2 && old_count != Some(2) {
            tracing::warn!(
                "a replication factor of 2 tolerates no failure: a majority is both replicas, so a \
                 lost member makes twice as many keys unavailable as with 1; use 3"
            );
        }
        tracing::debug!(epoch = topology.epoch, "topology");
        let migrating_count = topology.migrating_count();
        let now = context.now.at;
        let current = Migration { started_at: now, slot_count: migrating_count };
        self.migration = match (self.migration, migrating_count) {
            (None, 0) => None,
            (None, _) => {
                self.log_migration(context, migrating_count, None);
                Some(current)
            }
            (Some(Migration { started_at, slot_count }), 0) => {
                self.log_migration(context, slot_count, Some(now.saturating_since(started_at)));
                None
            }
            // Progress is measured from the last time that the count exceeded its starting value.
            (Some(previous), _) if migrating_count > previous.slot_count => Some(current),
            (previous, _) => previous,
        };
        self.logged_topology = Some(topology);
    }

    /// Logs that a migration of `count` slots has started or, given `elapsed`, completed.
    fn log_migration(&self, context: &ControlContext<'_>, count: u16, elapsed: Option<Duration>) {
        let handle = Handle::for_command(context.node);
        let baseline = Arc::clone(&self.fetched_bytes_at_start);
        context.tasks.spawn_detached(Priority::Background, async move {
            // Fails only when a core has stopped.
            let Ok(status) = Status::collect(&handle).await else { return };
            let fetched = status.metrics.anti_entropy.record_bytes;
            let bytes = fetched.saturating_sub(baseline.swap(fetched, Ordering::Relaxed));
            let text = if let Some(elapsed) = elapsed {
                let millis = u64::try_from(elapsed.as_millis()).unwrap_or(0);
                let elapsed = humantime::format_duration(Duration::from_millis(millis));
                let bytes = bytesize::ByteSize::b(bytes).display().iec();
                format!("migrated {count} slots in {elapsed}; this node fetched {bytes}")
            } else {
                format!("migrating {count} of {SLOT_COUNT} slots")
            };
            handle.node().events().info(text);
        });
    }

    /// Reads a batch of gossip datagrams. Drops those that fail authentication or come from a
    /// banned node.
    fn receive_gossip(&mut self, context: &mut ControlContext<'_>) {
        let mut buffer = [0; DATAGRAM_BUFFER_BYTES];
        for _ in 0..BATCH_COUNT_MAX {
            let Some((len, from)) = self.datagrams.receive(&mut buffer) else { break };
            let local = Arc::clone(&self.credentials);
            let arrival = Arrival { wall: context.now.wall, from };
            let Ok((sender, bytes)) = self.datagram_auth.open(&local, arrival, &buffer[..len])
            else {
                continue;
            };
            if matches!(sender, Sender::Verified(id) if context.links.is_revoked(id)) {
                continue;
            }
            self.notify_member(context, Input::Datagram { from, sender, bytes });
        }
        let descriptor = Arc::clone(self.datagrams.descriptor());
        context.ring.watch(descriptor, Interest::Readable, GOSSIP_TOKEN);
    }

    /// Handles a membership, topology or call frame.
    pub(super) fn on_frame(
        &mut self,
        context: &mut ControlContext<'_>,
        link: LinkId,
        kind: Kind,
        body: &[u8],
    ) -> Result<(), &'static str> {
        let peer = context.links.get_mut(link).and_then(|link| link.peer);
        let peer = peer.ok_or("the peer has not identified itself")?;
        let is_proven = self.credentials.security.is_signing();
        let sender = if is_proven { Sender::Verified(peer) } else { Sender::Unverified };
        self.notify_member(context, Input::LinkActivity(peer));
        if kind == Kind::Exchange {
            self.notify_member(context, Input::Exchange { sender, bytes: body });
            return Ok(());
        }
        if matches!(kind, Kind::Call | Kind::CallReply) {
            return self.on_call_frame(context, link, kind, body);
        }
        let malformed = "the peer sent a malformed topology message";
        if kind == Kind::ConsensusReply {
            let Some(target) = context.links.get_mut(link).and_then(|link| link.target) else {
                return Err("the peer sent an unexpected reply");
            };
            let response = Response::decode(body).map_err(|_| malformed)?;
            self.notify_member(context, Input::Response(target.address, sender, response));
        } else {
            let request = Request::decode(body).map_err(|_| malformed)?;
            let reply_to = ReplyTo(self.next_reply_to);
            self.next_reply_to += 1;
            self.reply_links.insert(reply_to, link);
            self.notify_member(context, Input::Request(reply_to, sender, request));
        }
        Ok(())
    }
}

impl PeerHost {
    /// Runs `work` with the control state. Returns `None` on any core but the control core.
    pub(super) fn with_control<T>(
        &mut self,
        work: impl FnOnce(&mut Control, &mut ControlContext<'_>) -> T,
    ) -> Option<T> {
        let now = self.state().time();
        let (state, cluster, ring) = self.peer_parts();
        let PeerState { links, control, .. } = cluster?;
        let control = control.as_deref_mut()?;
        let (node, tasks) = (&state.node, &state.tasks);
        let mut context = ControlContext { now, core: state.id, links, ring, node, tasks };
        // Execute the outputs that were queued at startup.
        control.drain(&mut context);
        let result = work(control, &mut context);
        control.notify_cores(&context);
        Some(result)
    }

    fn notify_member(&mut self, input: Input<'_>) {
        self.with_control(|control, context| control.notify_member(context, input));
    }

    /// Checks if the write of the membership state has completed or failed.
    pub(super) fn poll_state_writer(&mut self) {
        self.with_control(Control::poll_state_writer);
    }

    /// Called when the store with the ID `store` has lost acknowledged data.
    pub(super) fn on_data_loss_suspected(&mut self, store: u64) {
        let cluster = self.state().node.cluster_node();
        let Some(store) = cluster.and_then(|cluster| cluster.on_data_loss(store)) else { return };
        self.notify_member(Input::DataLossSuspected(store));
    }

    /// Proposes the topology change that `input` builds. `sender` receives the outcome.
    pub(super) fn propose(
        &mut self,
        input: impl FnOnce(Tag) -> Input<'static>,
        sender: OutcomeSender,
    ) {
        self.with_control(|control, context| {
            let tag = control.allocate_tag();
            control.proposals.insert(tag, sender);
            control.notify_member(context, input(tag));
        });
    }

    /// Called with the addresses of a seed, or with the error from resolving its host name.
    pub(super) fn on_seed_resolved(
        &mut self,
        index: usize,
        resolution: Result<Vec<SocketAddr>, String>,
    ) {
        self.with_control(|control, context| {
            if let Some(addresses) = control.seeds.on_resolved(index, resolution) {
                control.notify_member(context, Input::Seeds(addresses));
            }
        });
    }
}

/// Posts an input to the membership state machine. Returns `false` if the mailbox is full.
pub(super) fn try_notify(node: &Node, input: Input<'static>) -> bool {
    try_post(node, move |host| host.notify_member(input))
}

/// Posts work to the control core. Returns `false` if its mailbox is full.
pub(crate) fn try_post(node: &Node, work: impl FnOnce(&mut PeerHost) + Send + 'static) -> bool {
    let message = host::message(work);
    // A stopped core counts as success, because retrying would not help.
    !matches!(node.ports[CONTROL_CORE].try_post(message), Err(TrySendError::Full(_)))
}
