//! Cores without the membership protocol, their links, and the actions of a schedule.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use gridkv_cluster::leader::{Message, slots};
use gridkv_cluster::model::mutation;
use gridkv_cluster::quorum::{Level, ReplicaState};
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::topology::placement::Placement;
use gridkv_cluster::topology::{Change, Member, Topology};
use gridkv_cluster::wire::message::{self, PeerRequestKind};
use gridkv_cluster::{Instant, MemberId, NodeId, Now, Timestamp, Version};
use gridkv_core::replication::ReplicationOutput;
use gridkv_core::reply_to::LinkId;
use gridkv_core::shard::Layout;
use gridkv_storage::disk::{Faults, SimulatedDisk};
use gridkv_storage::file::FileStorage;
use gridkv_storage::{Durability, MemoryStorage, Storage};

use super::workload::Workload;
use super::{backlog, cache, full_disks, slow_links};
use crate::options::{Backend, Options};
use crate::scarcity::Scarcity;
use crate::workloads::collections;
use crate::workloads::history::wall_at;
use crate::world::driver::{Call, Core, Effect};
use crate::world::effect::Completion;
use crate::world::network::{REPLIES, REQUESTS, first_address, new_member};
use crate::world::stream::stream;
use crate::world::{store, trace};
use crate::{eprint_line, scale, token_secret};

/// Small, because a node issues no versions for twice this time after a restart.
const DRIFT_MAX: Duration = Duration::from_millis(40);

#[derive(Default)]
struct Node {
    core: Option<Core>,
    disk: Option<SimulatedDisk>,
    store: u64,
    run: u64,
    /// The index of the latest topology that the node knows.
    known: usize,
    failing: BTreeSet<NodeId>,
    clock_lead: Duration,
    due_at: Option<Instant>,
}

/// A sender, a receiver, [`REQUESTS`] or [`REPLIES`], and the connection.
pub(super) type Lane = (usize, usize, usize, slots::Lane);

/// Marks the ID of a link for votes.
const VOTES_BIT: u32 = 1 << 7;

pub(super) struct Cluster {
    pub(super) now: Instant,
    pub(super) workload: Workload,
    rng: Rng,
    pub(super) options: Options,
    /// One more than the replication factor. The node with the index `n` has the number `n + 1`.
    nodes: Vec<Node>,
    topologies: Vec<(Arc<Topology>, Arc<Placement>)>,
    /// Has no empty queue.
    lanes: BTreeMap<Lane, VecDeque<(Now, Vec<u8>)>>,
    /// If set, messages pass through these before they reach `lanes`.
    pub(super) slow_links: Option<slow_links::Links>,
    held: BTreeSet<(usize, usize)>,
    /// Like `held`, for all messages except those in the lane for votes.
    congested: BTreeSet<(usize, usize)>,
    lost: Vec<(usize, NodeId)>,
    loss_permille: u32,
    /// Read repair and catch-up hide many bugs, so some runs drop them.
    drops_repairs: bool,
    /// How often a replica misses a plain write, a batch or its commit.
    miss_percent: u8,
    is_traced: bool,
}

fn member(node: usize, store: u64) -> Member {
    Member {
        weight: 1,
        ..new_member(node, (MemberId(node as u64 + 1), first_address(node)), store, 1)
    }
}

fn carries_write(kind: PeerRequestKind, archive: &[u8]) -> bool {
    let value = mutation::access(archive).ok().and_then(|it| it.value).unwrap_or_default();
    let is_write = |(_, _, message)| matches!(message, Message::Accept { .. } | Message::Commit(_));
    kind == PeerRequestKind::Write
        || (kind == PeerRequestKind::Slots && trace::envelope_entries(value).all(is_write))
}

const fn node_id(node: usize) -> NodeId {
    NodeId(node as u16 + 1)
}

impl Cluster {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = stream(seed, "cluster");
        let count = if rng.u8(..4) == 0 { 5 } else { 3 };
        let workload = Workload::new(seed);
        let has_disks = (rng.u8(..3) == 0 && workload.cache.is_none())
            || workload.backlog.is_some()
            || workload.replies.is_some();
        let options = Options {
            backend: if has_disks { Backend::File } else { Backend::Memory },
            durability: Durability::Commit,
            drift_max: DRIFT_MAX,
            section_slots: 16_384,
            sync_log_bytes: 64 << 10,
            ..Options::fault_free(seed, count + 1)
        };
        let first = Topology::bootstrap(7, token_secret(), count as u8, member(0, 1));
        let mut cluster = Self {
            now: Instant::ZERO + Duration::from_secs(1),
            workload,
            options,
            nodes: (0..=count).map(|_| Node { store: 1, ..Node::default() }).collect(),
            topologies: Vec::new(),
            lanes: BTreeMap::new(),
            slow_links: None,
            held: BTreeSet::new(),
            congested: BTreeSet::new(),
            lost: Vec::new(),
            loss_permille: [0, 0, 10, 50][rng.usize(..4)],
            drops_repairs: rng.u8(..4) > 0,
            miss_percent: [0, 15, 40][rng.usize(..3)],
            is_traced: std::env::var_os("TRACE").is_some(),
            rng,
        };
        cluster.install(scale::with_members(first, (1..count).map(|node| member(node, 1))));
        (0..count).for_each(|node| cluster.start(node));
        cluster
    }

    pub(super) const fn node_count(&self) -> usize {
        self.nodes.len()
    }

    pub(super) fn disks(&self) -> impl Iterator<Item = &SimulatedDisk> {
        self.nodes.iter().flat_map(|it| &it.disk)
    }

    pub(super) fn log(&self, describe: impl FnOnce() -> String) {
        if self.is_traced {
            eprint_line(&format!("{} {:.2000}", self.now.as_nanos() / 1_000, describe()));
        }
    }

    fn topology(&self) -> &Topology {
        &self.topologies.last().expect("the cluster has a topology").0
    }

    fn members(&self) -> Vec<usize> {
        self.topology().members.iter().map(|it| usize::from(it.node().0) - 1).collect()
    }

    fn install(&mut self, topology: Topology) {
        let placement = Arc::new(Placement::new(&topology));
        self.topologies.push((Arc::new(topology), placement));
    }

    fn change(&mut self, change: &Change) {
        if let Ok(Some(next)) = self.topology().apply(change) {
            self.log(|| format!("epoch {}: {change:?}", next.epoch));
            self.install(next);
        }
    }

    /// Passes an event to a running node, and executes its effects.
    pub(super) fn drive(&mut self, node: usize, event: impl FnOnce(&mut Core, Now, &mut Workload)) {
        let now = Now::new(self.now, wall_at(self.now) + self.nodes[node].clock_lead);
        let Some(core) = &mut self.nodes[node].core else { return };
        core.set_now(now);
        event(core, now, &mut self.workload);
        self.workload.queue.advance(now.at, node, core);
        core.run_iteration(now);
        self.nodes[node].due_at = core.poll_timeout();
        while let Some(effect) = self.nodes[node].core.as_mut().and_then(Core::poll_effect) {
            let (tag, completion) = match effect {
                Effect::Replied { tag, reply } => (tag, Completion::Command(reply)),
                Effect::CallCompleted { tag, result } => (tag, Completion::Call(result)),
                Effect::Replication(output) => {
                    unbatch(output).into_iter().for_each(|it| self.execute(node, now, it));
                    continue;
                }
            };
            self.log(|| format!("n{node} completes {tag} {completion:?}"));
            self.workload.complete(self.now, tag, completion);
        }
    }

    fn execute(&mut self, node: usize, now: Now, output: ReplicationOutput) {
        let (id, store, mut body) = (node as u64 + 1, self.nodes[node].store, Vec::new());
        let lane = match output {
            ReplicationOutput::PeerRequest { request, .. }
                if self.drops_repairs && request.kind == PeerRequestKind::Repair =>
            {
                return;
            }
            ReplicationOutput::PeerRequest { to, request, mutation }
                if self.rng.u8(..100) < self.miss_percent
                    && carries_write(request.kind, &mutation) =>
            {
                // The sender notices, so it need not wait for a timeout.
                self.lost.push((node, to.node));
                return;
            }
            ReplicationOutput::PeerRequest { to, request, mutation } => {
                message::push_request(request, &mutation, &mut body);
                (node, usize::from(to.node.0) - 1, REQUESTS, to.lane)
            }
            ReplicationOutput::PeerReply { link, reply, record } => {
                let (run, to) = (link.0 >> u8::BITS, (link.0 % VOTES_BIT) as usize);
                if u64::from(run) != self.nodes[to].run {
                    return;
                }
                message::push_reply(reply, record.as_deref().unwrap_or_default(), &mut body);
                let is_for_votes = link.0 & VOTES_BIT != 0;
                (
                    node,
                    to,
                    REPLIES,
                    if is_for_votes { slots::Lane::Votes } else { slots::Lane::Data },
                )
            }
            ReplicationOutput::PeerRequests { .. } | ReplicationOutput::PeerReplies { .. } => {
                unreachable!("batches are split")
            }
            ReplicationOutput::Recovered { .. } => {
                return self.change(&Change::Recovered { id, store });
            }
            ReplicationOutput::Backfilled(all) => {
                return self
                    .change(&Change::Backfilled(all.into_iter().map(|it| (id, it)).collect()));
            }
            ReplicationOutput::GcReport(it) => {
                return self.change(&Change::GcReport { id, round: it.round, floor: it.floor.0 });
            }
            ReplicationOutput::DataLossSuspected(_) => panic!("n{node} has lost durable writes"),
            ReplicationOutput::Span(_) => return,
        };
        if let Some(links) = &mut self.slow_links {
            links.push(lane, now, body);
        } else if self.rng.u32(..1_000) >= self.loss_permille {
            self.lanes.entry(lane).or_default().push_back((now, body));
        }
    }

    /// Delivers one message, or else waits for a timer.
    pub(super) fn step(&mut self) {
        self.step_up_to(Duration::from_millis(10));
    }

    fn step_up_to(&mut self, mut wait_max: Duration) {
        self.now = self.now + Duration::from_micros(self.rng.u64(1..200));
        if let Some(links) = self.slow_links.as_mut().filter(|it| it.is_busy()) {
            wait_max = slow_links::READ_INTERVAL;
            let deliver = |lane, message| self.lanes.entry(lane).or_default().push_back(message);
            for (from, to, _, connection) in links.read(self.now, deliver) {
                let link = self.link_of(from, connection);
                self.drive(to, |core, now, _| core.on_slow_stream(now, node_id(from), link));
            }
        }
        if self.lanes.is_empty()
            && let Some((node, peer)) = self.lost.pop()
        {
            self.drive(node, |core, now, _| core.on_peer_lost(now, peer));
        }
        let open: Vec<Lane> = self.lanes.keys().copied().filter(|it| !self.is_held(*it)).collect();
        let has_io = |node: &Node| node.disk.as_ref().is_some_and(|disk| !disk.is_idle());
        if let Some(lane) = self.rng.choice(open) {
            self.deliver(lane);
        } else if !self.nodes.iter().any(has_io) {
            self.now = self
                .nodes
                .iter()
                .filter_map(|it| it.due_at)
                .fold(self.now + wait_max, Instant::min)
                .max(self.now);
        }
        for node in 0..self.nodes.len() {
            if has_io(&self.nodes[node])
                || self.workload.queue.is_due(self.now, node)
                || self.nodes[node].due_at.is_some_and(|at| at <= self.now)
            {
                self.drive(node, |_, _, _| {});
            }
        }
    }

    fn is_held(&self, (from, to, _, connection): Lane) -> bool {
        self.held.contains(&(from, to))
            || (connection == slots::Lane::Data && self.congested.contains(&(from, to)))
    }

    fn link_of(&self, sender: usize, connection: slots::Lane) -> LinkId {
        let votes_bit = if connection == slots::Lane::Votes { VOTES_BIT } else { 0 };
        LinkId((self.nodes[sender].run as u32) << u8::BITS | votes_bit | sender as u32)
    }

    fn deliver(&mut self, lane @ (from, to, _, connection): Lane) {
        let queue = self.lanes.get_mut(&lane).expect("the lane exists");
        let (sent, body) = queue.pop_front().expect("the lane has a message");
        if queue.is_empty() {
            self.lanes.remove(&lane);
        }
        if self.topologies[self.nodes[to].known].0.by_node(node_id(from)).is_some() {
            self.log(|| format!("n{to} <- n{from} {}", trace::describe_messages(&body)));
            let link = self.link_of(from, connection);
            self.drive(to, |core, now, _| {
                core.on_messages(now, node_id(from), link, sent.wall, &body);
            });
        }
    }

    fn start(&mut self, node: usize) {
        self.log(|| format!("n{node} starts"));
        self.lanes
            .retain(|(from, to, kind, _), _| *to != node && (*from != node || *kind == REPLIES));
        let (host, mut seed) = (&mut self.nodes[node], self.rng.u64(..));
        // Short time slices would divide each large value into thousands of messages.
        while self.workload.replies.is_some() && Scarcity::from_seed(seed).step_work.is_some() {
            seed = self.rng.u64(..);
        }
        host.disk.iter().for_each(SimulatedDisk::crash);
        (host.core, host.failing, host.run) = (None, BTreeSet::new(), host.run + 1);
        host.clock_lead = DRIFT_MAX / 2 * self.rng.u32(..100) / 100;
        let options =
            store::options(store::Shard { index: 0, count: 1, has_local_key: false }, seed);
        let store: Box<dyn Storage> = if self.options.backend == Backend::File {
            let disk = host.disk.get_or_insert_with(|| SimulatedDisk::new(seed, Faults::NONE));
            let mut setup = store::setup(1 << 20, Durability::Commit);
            if self.workload.backlog.is_some() {
                setup.segment_bytes = backlog::SEGMENT_BYTES;
            } else if self.workload.replies.is_some() {
                setup.segment_bytes = full_disks::segment_bytes(self.options.seed);
            }
            let opened = FileStorage::open(disk.clone(), setup, &options, wall_at(self.now));
            Box::new(opened.expect("the store opens").0)
        } else {
            Box::new(MemoryStorage::new(&options))
        };
        host.core = Some(Core::new(
            0,
            Layout { shard_count: 1, core_count: 1 },
            vec![store],
            &self.options,
            seed,
        ));
        if let Some((core, cache)) = host.core.as_mut().zip(self.workload.cache.as_ref()) {
            core.set_memory_limit(cache::limit(node), cache.policy);
        }
        self.send_state(node);
        for peer in (0..self.nodes.len()).filter(|peer| *peer != node) {
            self.drive(peer, |core, now, _| core.on_peer_lost(now, node_id(node)));
        }
    }

    fn send_state(&mut self, node: usize) {
        let (topology, placement) = self.topologies[self.nodes[node].known].clone();
        self.log(|| format!("n{node} learns of epoch {}", topology.epoch));
        let is_recovering = topology.recovering.contains(&node_id(node).0);
        let state = ClusterState {
            local: topology.by_node(node_id(node)).map(Member::node),
            alive: topology.members.iter().map(Member::node).collect(),
            suspected: BTreeSet::new(),
            stopping: BTreeSet::new(),
            frozen: gridkv_cluster::topology::FlushScope::NONE,
            replica_state: if is_recovering {
                ReplicaState::Recovering
            } else {
                ReplicaState::Serving
            },
            has_restarted: self.nodes[node].run > 1,
            is_collecting: !topology.gc.reported.is_empty(),
            topology,
            placement,
        };
        self.drive(node, |core, now, _| core.on_state(now, state));
    }

    pub(super) fn start_operation(&mut self, node: usize) {
        self.drive(node, |core, now, workload| workload.start(now.at, node, core));
    }

    pub(super) fn use_cache(&mut self, node: usize) {
        self.drive(node, |core, now, workload| {
            workload.cache.iter_mut().for_each(|it| it.start(now, core));
        });
    }

    /// Checks that all members get within their limits and lose their tombstones. That takes several
    /// rounds of anti-entropy, which therefore cannot be restoring evicted keys.
    pub(super) fn settle_cache(&mut self, timeout: Duration) {
        let end = self.now + timeout;
        loop {
            self.run_until(self.now + Duration::from_secs(1), |_| false);
            let mut unsettled = Vec::new();
            for node in self.members() {
                for (_, store) in self.nodes[node].core.iter_mut().flat_map(Core::stores_mut) {
                    let (stats, is_over) =
                        (store.stats(), store.charged_bytes() > Some(cache::limit(node)));
                    unsettled
                        .extend((is_over || stats.tombstone_count > 0).then_some((node, stats)));
                }
            }
            if unsettled.is_empty() {
                return;
            }
            assert!(self.now < end, "a cache does not settle: {unsettled:?}");
        }
    }

    pub(super) fn use_queue(&mut self, node: usize) {
        self.drive(node, |core, now, workload| workload.queue.start(now, node, core));
    }

    /// Adds consumers until some stay blocked although they have had time to recheck.
    /// Then pushes one more element.
    pub(super) fn drain_queue(&mut self) {
        for _ in 0..50 {
            let count = self.workload.queue.consumer_count();
            self.run_until(self.now + Duration::from_secs(3), |_| false);
            let node = self.members()[0];
            if count > 0
                && count == self.workload.queue.consumer_count()
                && self.has_member_with_consumers()
            {
                self.drive(node, |core, _, it| it.queue.push_silently(core));
                return self.run_until(self.now + Duration::from_secs(5), |_| false);
            }
            if !self.has_member_with_consumers() {
                self.drive(node, |_, now, it| {
                    (0..100).for_each(|_| it.queue.start_consumer(now, node));
                });
            }
        }
        panic!("the queue is never drained");
    }

    fn has_member_with_consumers(&self) -> bool {
        self.members().into_iter().any(|node| self.workload.queue.has_consumers(node))
    }

    pub(super) fn use_collection(&mut self, node: usize) {
        self.call_collection(node, |rng| Call::Collection(rng.u64(..)));
    }

    fn call_collection(&mut self, node: usize, draw: fn(&mut Rng) -> Call) {
        let call = draw(&mut self.rng);
        self.drive(node, |core, _, _| {
            core.call(collections::TAG, &collections::KEY, call, Level::Quorum);
        });
    }

    /// Flushes up to a recent time. Each node applies that when it learns of the topology.
    pub(super) fn flush(&mut self, _: usize) {
        if self.topologies.iter().all(|it| it.0.recovering.is_empty()) {
            let version =
                Version { timestamp: Timestamp::last_of(wall_at(self.now)), node: NodeId(1) };
            self.change(&Change::flush(version, crate::flushed_database(self.options.seed)));
        }
    }

    /// Deletes the collection, and checks that no member keeps any page.
    pub(super) fn reclaim_pages(&mut self, timeout: Duration) {
        let end = self.now + timeout;
        self.drops_repairs = false;
        loop {
            let members = self.members();
            self.call_collection(members[0], |_| Call::Delete);
            self.run_until(self.now + Duration::from_secs(1), |_| false);
            let mut count = 0;
            for node in members {
                self.drive(node, |core, now, _| {
                    count += core.stores_mut().map(|(_, it)| it.stats().hidden_count).sum::<u64>();
                    core.start_anti_entropy(now.at);
                });
            }
            if count == 0 {
                return;
            }
            assert!(self.now < end, "{count} pages are never reclaimed");
        }
    }

    pub(super) fn learn_topology(&mut self, node: usize) {
        if std::mem::replace(&mut self.nodes[node].known, self.topologies.len() - 1)
            != self.nodes[node].known
        {
            self.send_state(node);
        }
    }

    fn other_than(&mut self, node: usize) -> usize {
        (node + self.rng.usize(1..self.nodes.len())) % self.nodes.len()
    }

    /// Delays all messages from a node to one peer.
    pub(super) fn hold_link(&mut self, node: usize) {
        let peer = self.other_than(node);
        self.held.insert((node, peer));
    }

    /// Delays all messages from a node to one peer, except that votes and their requests pass.
    pub(super) fn congest_link(&mut self, node: usize) {
        let peer = self.other_than(node);
        self.congested.insert((node, peer));
        let link = self.link_of(peer, slots::Lane::Data);
        self.drive(node, |core, now, _| core.on_slow_stream(now, node_id(peer), link));
    }

    /// Makes a node consider one peer unreachable.
    pub(super) fn suspect_peer(&mut self, node: usize) {
        let peer = self.other_than(node);
        self.set_failing(node, BTreeSet::from([node_id(peer)]));
    }

    fn set_failing(&mut self, node: usize, failing: BTreeSet<NodeId>) {
        if self.nodes[node].failing != failing {
            self.log(|| format!("n{node} cannot reach {failing:?}"));
            self.nodes[node].failing.clone_from(&failing);
            self.drive(node, |core, now, _| core.on_links(now, failing));
        }
    }

    /// Cuts off only this node. The others notice at once, but it does not.
    pub(super) fn isolate(&mut self, node: usize) {
        self.held.clear();
        for peer in (0..self.nodes.len()).filter(|peer| *peer != node) {
            self.held.extend([(node, peer), (peer, node)]);
            self.set_failing(peer, BTreeSet::from([node_id(node)]));
            if self.rng.bool() {
                self.lanes.retain(|it, _| (it.0, it.1, it.2) != (node, peer, REQUESTS));
            }
        }
    }

    pub(super) fn heal(&mut self, _: usize) {
        self.held.clear();
        self.congested.clear();
        (0..self.nodes.len()).for_each(|node| self.set_failing(node, BTreeSet::new()));
    }

    pub(super) fn reset_link(&mut self, node: usize) {
        self.reset(node, slots::Lane::Data);
    }

    pub(super) fn reset_lane_for_votes(&mut self, node: usize) {
        self.reset(node, slots::Lane::Votes);
    }

    fn reset(&mut self, node: usize, connection: slots::Lane) {
        let peer = self.other_than(node);
        self.lanes.remove(&(node, peer, REQUESTS, connection));
        self.lanes.remove(&(peer, node, REPLIES, connection));
        self.drive(node, |core, now, _| match connection {
            slots::Lane::Data => core.on_peer_lost(now, node_id(peer)),
            slots::Lane::Votes => core.on_votes_lost(now, node_id(peer)),
        });
    }

    pub(super) fn restart(&mut self, node: usize) {
        if self.nodes[node].disk.is_some() {
            self.workload.abandon(node);
            self.start(node);
        }
    }

    pub(super) fn lose_disk(&mut self, node: usize) {
        // A node that has not learned of an earlier loss may still count the lost store's votes.
        let oldest =
            self.nodes.iter().filter(|it| it.core.is_some()).map(|it| it.known).min().unwrap_or(0);
        let is_tolerated = self.topologies[oldest..].iter().all(|it| it.0.recovering.is_empty());
        if is_tolerated && self.topology().by_node(node_id(node)).is_some() {
            self.nodes[node].disk.take().inspect(SimulatedDisk::crash);
            self.workload.abandon(node);
            self.join(node);
        }
    }

    fn join(&mut self, node: usize) {
        self.nodes[node].store += 1;
        self.change(&Change::Join(member(node, self.nodes[node].store)));
        self.nodes[node].known = self.topologies.len() - 1;
        self.start(node);
    }

    /// Adds the spare node, makes a member leave, or cancels that.
    pub(super) fn change_members(&mut self, node: usize) {
        let (spare, id) = (self.nodes.len() - 1, node as u64 + 1);
        if self.nodes[spare].core.is_none() {
            self.join(spare);
        }
        let is_leaving = self.topology().leaving.contains(&node_id(node).0);
        self.change(&if is_leaving {
            Change::CancelLeave { id }
        } else {
            Change::Leave { id, is_forced: false }
        });
    }

    /// Has a disk lost and recovered while the last batch is open, and then cuts off one node.
    pub(super) fn recover_idle_slot(&mut self, node: usize) {
        self.lose_disk(node);
        self.heal(node);
        self.run_until(self.now + Duration::from_millis(400), |it| {
            it.topology().recovering.is_empty()
        });
        let peer = self.other_than(node);
        self.isolate(peer);
    }

    /// Lets leases, tenures and requests expire, and occasionally lets tombstones be collected.
    pub(super) fn let_time_pass(&mut self, _: usize) {
        let is_connected = self.held.is_empty() && self.congested.is_empty();
        let millis = if is_connected && self.rng.u8(..4) == 0 { 12_000 } else { 700 };
        let end = self.now + Duration::from_millis(self.rng.u64(..millis));
        self.run_until(end, |_| false);
    }

    pub(super) fn run_until(&mut self, end: Instant, is_done: impl Fn(&Self) -> bool) {
        while self.now < end && !is_done(self) {
            (0..self.nodes.len()).for_each(|node| self.learn_topology(node));
            self.step_up_to(Duration::from_millis(100));
        }
    }

    /// Runs `phase` on a network that loses no message.
    pub(super) fn without_loss<T>(&mut self, phase: impl FnOnce(&mut Self) -> T) -> T {
        let saved = (self.loss_permille, self.miss_percent, self.drops_repairs);
        (self.loss_permille, self.miss_percent, self.drops_repairs) = (0, 0, false);
        let result = phase(self);
        (self.loss_permille, self.miss_percent, self.drops_repairs) = saved;
        result
    }

    /// Lets membership changes complete, and restarts all members. Returns them once they can write.
    pub(super) fn restart_members(&mut self, timeout: Duration) -> Vec<usize> {
        let is_stable = |it: &Self| {
            let topology = it.topology();
            topology.migrating_count() == 0
                && topology.recovering.is_empty()
                && topology.leaving.is_empty()
        };
        self.run_until(self.now + timeout, is_stable);
        assert!(is_stable(self), "a membership change never completes");
        self.members().into_iter().for_each(|node| self.restart(node));
        self.run_until(self.now + 3 * DRIFT_MAX, |_| false);
        self.members()
    }

    /// Ends all faults. Every request must then complete, and all keys must become readable.
    pub(super) fn recover(&mut self, timeout: Duration) {
        self.heal(0);
        (self.loss_permille, self.miss_percent) = (0, 0);
        let end = self.now + timeout;
        let is_idle = |it: &Self| it.nodes.iter().flat_map(|node| &node.core).all(Core::is_idle);
        self.run_until(end, is_idle);
        loop {
            assert!(self.now < end, "the slot does not recover");
            let node = self.rng.usize(..self.nodes.len());
            self.drive(node, |core, now, workload| workload.read_all(now.at, node, core));
            self.run_until(end, is_idle);
            if self.workload.has_final_reads() {
                return;
            }
            self.run_until(self.now + Duration::from_millis(100), |_| false);
        }
    }
}

/// Splits a batch, so that each message can be delayed or lost by itself.
fn unbatch(output: ReplicationOutput) -> Vec<ReplicationOutput> {
    use ReplicationOutput::{PeerReplies, PeerReply, PeerRequest, PeerRequests};
    use gridkv_cluster::model::mutation::{archive, encode};
    let (PeerRequests { messages, .. } | PeerReplies { messages, .. }) = &output else {
        return vec![output];
    };
    let single = |message| match (&output, message) {
        (&PeerRequests { to, .. }, Ok(message::Message::PeerRequest(request, mutation))) => {
            PeerRequest { to, request, mutation: archive(&mutation) }
        }
        (&PeerReplies { link, .. }, Ok(message::Message::Reply(reply, record))) => {
            PeerReply { link, reply, record: record.as_ref().map(encode) }
        }
        _ => unreachable!("a batch has valid messages of one direction"),
    };
    message::read(messages).map(single).collect()
}

#[cfg(test)]
mod tests;
