//! The simulated world: nodes, network, disks and clocks. Everything runs in one thread, and the
//! seed determines the order of events.
//!
//! # Invariants
//!
//! - Events occur in time order. Simultaneous events occur in the order of their sequence numbers.
//! - A paused node receives no events. It receives the accumulated events when it resumes.
//! - Data in a process's memory is lost when the process stops.

pub(crate) mod driver;
pub(crate) mod effect;
pub(crate) mod event;
mod idle;
mod lifecycle;
pub(crate) mod mail;
pub(crate) mod network;
pub(crate) mod process;
mod scheduling;
pub(crate) mod store;
pub(crate) mod stream;
pub(crate) mod trace;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use gridkv_cluster::identity::Sender;
use gridkv_cluster::member;
use gridkv_cluster::topology::Topology;
use gridkv_cluster::topology::consensus::{Request, Response};
use gridkv_cluster::wire::VERSION;
use gridkv_cluster::{Instant, MemberId, NodeId, Now};
use gridkv_storage::disk::{Faults as DiskFaults, SimulatedDisk};
use xxhash_rust::xxh3::xxh3_64;

use self::effect::{Effect, Frame, Route};
use self::event::{Control, Event};
use self::lifecycle::new_disks;
use self::network::{
    ConnectionId, InFlightFrame, Network, REPLIES, REQUESTS, USER_TIMEOUT, first_address,
};
use self::process::{Endpoint, Process};
use self::stream::stream;
use self::trace::{Trace, describe_messages};
use super::options::Options;
use super::properties::monitor::Monitor;
use super::properties::quorums_count_only_valid_replies;
use super::report::Report;
use crate::faults::injector::{FaultInjector, Heal};
use crate::faults::loss_tracker::LossTracker;
use crate::faults::membership::Departure;
use crate::workloads::backup::Backups;
use crate::workloads::clients::Clients;
use crate::workloads::history::History;
use crate::workloads::scans::Scans;
use crate::workloads::transfers::{self, Bank};

/// Wall clock time at the start of a run, in milliseconds since the Unix epoch.
pub(super) const WALL_START: u64 = 1_700_000_000_000;
/// Maximum number of datagrams queued for a paused node. Further ones are dropped.
const BACKLOG_MAX: usize = 200;
const MILLION: u64 = 1_000_000;

/// A node: the state that outlives its processes.
pub(crate) struct Node {
    pub(super) process: Option<Process>,
    /// Number of processes started so far.
    pub(super) run: u64,
    /// Address of the current or most recent process.
    pub(super) address: SocketAddr,
    /// Distinguishes the successive nodes that have used this machine.
    pub(super) identity: u64,
    /// The node ID that it had when its last process stopped.
    pub(super) node_id: Option<NodeId>,
    pub(super) weight: u16,
    /// The highest protocol version that its release supports.
    pub(super) version: u16,
    /// The name of the member that it replaces, or empty.
    pub(super) replaces: String,
    pub(super) durable_state: Option<Vec<u8>>,
    /// One disk per shard. Empty for the memory backend.
    pub(super) disks: Vec<SimulatedDisk>,
    /// The ID of its current store.
    pub(super) store_id: u64,
    /// Offset of its wall clock from true time, in milliseconds. Positive means ahead.
    pub(super) clock_offset_ms: i64,
    /// Error of its clock's rate, in parts per million.
    pub(super) clock_ppm: i64,
    /// Rate at which its monotonic clock runs fast, in parts per million.
    pub(super) monotonic_ppm: u64,
    pub(super) is_paused: bool,
    pub(super) backlog: Vec<Event>,
    pub(super) wake_at: Option<Instant>,
    /// Its next deadline, as of its last event loop iteration.
    pub(super) due_at: Option<Instant>,
    /// Time of the last iteration in which it accepted writes.
    pub(super) served_at: Instant,
    /// Number of consecutive iterations after which work was still due.
    pub(super) overdue_ticks: u32,
    /// Set if its WAL has failed and its restart is scheduled.
    pub(super) has_failed_wal: bool,
    pub(super) wal_failed_at: Instant,
    /// Set if its disks were rolled back and it has not detected that yet.
    pub(super) is_rolled_back: bool,
    /// Set if data on its disks is corrupted. Any record may be missing until anti-entropy
    /// completes.
    pub(super) is_corrupted: bool,
}

impl Node {
    pub(super) fn id(&self, node: usize) -> MemberId {
        MemberId(node as u64 * 1_000_003 + 17 + (self.identity << 40))
    }

    /// Upgrades the node to the latest release. Returns `true` if it had an older one.
    pub(super) fn upgrade(&mut self) -> bool {
        std::mem::replace(&mut self.version, VERSION) < VERSION
    }

    pub(super) const fn is_available(&self) -> bool {
        self.process.is_some() && !self.is_paused
    }

    /// Returns `true` if a disk is working on an operation.
    pub(super) fn has_disk_io(&self) -> bool {
        self.disks.iter().any(|disk| disk.in_flight_count() > 0 && !disk.faults().is_hung)
    }

    /// Assigns a new store ID after data loss. The low bits keep the IDs of nodes distinct.
    pub(super) const fn change_store_id(&mut self) {
        self.store_id += 1 << 20;
    }

    /// Returns the earliest true time at which the node's monotonic clock shows `at`.
    pub(super) fn true_time(&self, at: Instant) -> Instant {
        scaled(at, MILLION, MILLION + self.monotonic_ppm)
    }

    pub(super) fn clear_disk_faults(&self) {
        self.disks.iter().for_each(|disk| disk.set_faults(DiskFaults::NONE));
    }
}

/// Returns the index of the machine that a member ID belongs to.
pub(super) fn node_of(id: MemberId) -> usize {
    ((id.0 & ((1 << 40) - 1)) / 1_000_003) as usize
}

/// The whole simulation.
pub(crate) struct World {
    pub(super) options: Options,
    pub(super) now: Instant,
    pub(super) nodes: Vec<Node>,
    pub(super) network: Network,
    pub(super) clients: Clients,
    pub(super) history: History,
    pub(super) injector: FaultInjector,
    pub(super) backups: Backups,
    pub(super) scans: Scans,
    pub(super) bank: Bank,
    /// The departure in progress.
    pub(super) departure: Option<Departure>,
    /// The nodes of the majority that is currently being tested on its own.
    pub(super) majority: Vec<usize>,
    pub(super) loss_tracker: LossTracker,
    pub(super) monitor: Monitor,
    pub(super) report: Report,
    pub(super) trace: Trace,
    /// Scheduled events, by time and sequence number.
    queue: BTreeMap<(Instant, u64), Event>,
    event_count: u64,
}

impl World {
    pub(super) fn new(options: Options, log: Option<&Path>) -> Self {
        let clocks = &mut stream(options.seed, "clocks");
        let nodes = (0..options.node_count).map(|node| new_node(&options, node, clocks)).collect();
        let network =
            Network::new(options.network, options.node_count, stream(options.seed, "network"));
        Self {
            now: Instant::ZERO + Duration::from_secs(1),
            nodes,
            network,
            clients: Clients::new(&options),
            history: History::default(),
            injector: FaultInjector::new(&options),
            backups: Backups::default(),
            scans: Scans::new(options.seed),
            bank: Bank::new(options.seed),
            departure: None,
            majority: Vec::new(),
            loss_tracker: LossTracker::default(),
            monitor: Monitor::default(),
            report: Report::default(),
            trace: Trace::new(log),
            queue: BTreeMap::new(),
            event_count: 0,
            options,
        }
    }

    pub(super) fn schedule(&mut self, delay: Duration, event: Event) {
        self.schedule_at(self.now + delay, event);
    }

    pub(super) fn schedule_at(&mut self, at: Instant, event: Event) {
        self.event_count += 1;
        self.queue.insert((at.max(self.now), self.event_count), event);
    }

    /// Returns the time according to a node's clocks.
    pub(super) fn node_now(&self, node: usize) -> Now {
        let host = &self.nodes[node];
        let millis = (self.now.as_nanos() / 1_000_000) as i64;
        let wall =
            WALL_START as i64 + millis + millis * host.clock_ppm / 1_000_000 + host.clock_offset_ms;
        let at = scaled(self.now, MILLION + host.monotonic_ppm, MILLION);
        let fraction = Duration::from_nanos(self.now.as_nanos() % 1_000_000);
        Now::precise(at, Duration::from_millis(wall.unsigned_abs()) + fraction)
    }

    pub(super) fn run_for(&mut self, duration: Duration) {
        let deadline = self.now + duration;
        while let Some(next) = self.queue.first_entry()
            && next.key().0 <= deadline
        {
            let ((at, _), event) = next.remove_entry();
            self.now = at;
            self.dispatch(event);
        }
        self.now = deadline;
    }

    /// Runs until `is_done` holds. Returns `false` on timeout.
    pub(super) fn run_until(&mut self, timeout: Duration, is_done: impl Fn(&Self) -> bool) -> bool {
        let deadline = self.now + timeout;
        while !is_done(self) {
            if self.now >= deadline {
                return false;
            }
            self.run_for(Duration::from_millis(50));
        }
        true
    }

    pub(super) fn dispatch(&mut self, event: Event) {
        if let Some(node) = event.node()
            && self.nodes[node].is_paused
        {
            let backlog = &mut self.nodes[node].backlog;
            if !matches!(event, Event::Datagram { .. }) || backlog.len() < BACKLOG_MAX {
                backlog.push(event);
            }
            return;
        }
        self.report.count("events");
        match event {
            // Ignore wake-ups that were superseded by an earlier one.
            Event::Wake { node } => {
                if self.nodes[node].wake_at.take_if(|at| *at == self.now).is_some()
                    && !self.wait_for_disks(node)
                {
                    self.run_iteration(node);
                }
            }
            Event::Datagram { from, to, bytes } => self.on_datagram(from, to, &bytes),
            Event::Control { from, to, control } => self.on_control(from, to, &control),
            Event::Deliver { conn, lane, generation } => {
                self.deliver_due_frames(conn, lane, generation);
            }
            Event::Disconnected { conn, generation } => self.on_disconnected(conn, generation),
            Event::Reconnect { conn, generation } => self.on_reconnect(conn, generation),
            Event::Persisted { node, run, bytes } => self.on_persisted(node, run, bytes),
            Event::Client(client) => self.on_client(client),
            Event::WriteLate(node) => self.write_late(node),
            Event::ReadAtExpiry(key) => self.read_at_expiry(key),
            Event::ReadAtLeaseHolders(key) => self.read_at_lease_holders(key),
            Event::Backup => self.advance_backup(),
            Event::Scan => self.advance_scan(),
            Event::Bank => self.use_bank(),
            Event::Start(node) => self.start(node),
            Event::Resume(node) => self.resume(node),
            Event::Fault(fault) => self.on_fault(fault),
            Event::Heal(heal) => self.on_heal(heal),
            Event::Operator => self.advance_departure(),
        }
    }

    fn on_datagram(&mut self, from: usize, to: usize, bytes: &[u8]) {
        let now = self.node_now(to);
        let (sender, source) = (Sender::Verified(self.member_id(from)), self.nodes[from].address);
        let Some(process) = &mut self.nodes[to].process else { return };
        self.trace.record(self.now, [1, to as u64, xxh3_64(bytes)]);
        process.on_member(now, member::Input::Datagram { from: source, sender, bytes });
        self.run_iteration(to);
    }

    fn on_control(&mut self, from: usize, to: usize, control: &Control) {
        let now = self.node_now(to);
        let is_deaf = self.network.control_blocks[from] + self.network.control_blocks[to] > 0;
        let has_timed_out = self.network.has_timed_out(self.now, from, to);
        if self.network.is_cut(from, to) || has_timed_out || is_deaf {
            return;
        }
        let (sender, source) = (Sender::Verified(self.member_id(from)), self.nodes[from].address);
        let Some(process) = &mut self.nodes[to].process else { return };
        match control {
            Control::Exchange(bytes) => {
                self.trace.record(self.now, [2, to as u64, xxh3_64(bytes)]);
                self.trace.log(self.now, || format!("n{to} <- n{from} Exchange"));
                process.on_member(now, member::Input::Exchange { sender, bytes });
            }
            Control::Request(bytes) => {
                self.trace.record(self.now, [3, to as u64, xxh3_64(bytes)]);
                let request = Request::decode(bytes).expect("control messages are intact");
                self.trace.log(self.now, || format!("n{to} <- n{from} {request:?}"));
                if let Request::Accept { base, .. } = &request {
                    self.monitor.voted.extend([from, to].map(|node| (base.epoch + 1, node)));
                }
                process.on_request(now, from, request);
            }
            Control::Response(bytes) => {
                self.trace.record(self.now, [4, to as u64, xxh3_64(bytes)]);
                let response = Response::decode(bytes).expect("control messages are intact");
                self.trace.log(self.now, || format!("n{to} <- n{from} {response:?}"));
                process.on_member(now, member::Input::Response(source, sender, response));
            }
        }
        self.run_iteration(to);
    }

    /// Delivers the frames that have arrived on one lane of a connection.
    fn deliver_due_frames(&mut self, conn: ConnectionId, lane: usize, generation: u64) {
        let (from, to) = conn.direction(lane);
        loop {
            let is_cut = self.network.is_cut(from, to);
            let link = self.network.links.get_mut(&conn).expect("the link exists");
            if link.generation != generation {
                return;
            }
            let frames = &mut link.lanes[lane];
            if frames.frames.is_empty() || is_cut {
                // Frames blocked by a partition are retransmitted if it heals soon enough.
                frames.is_scheduled = false;
                if is_cut && !frames.frames.is_empty() {
                    self.schedule(USER_TIMEOUT, Event::Heal(Heal::UserTimeout(conn, generation)));
                }
                return;
            }
            let arrives = frames.frames[0].arrives_at;
            if arrives > self.now {
                return self.schedule_at(arrives, Event::Deliver { conn, lane, generation });
            }
            let sent = frames.frames.pop_front().expect("the lane has a frame");
            if self.nodes[to].process.is_none() || self.network.corrupts_frame() {
                self.report.count("connections broken");
                return self.break_link(conn, Duration::from_millis(100));
            }
            self.deliver(conn, lane, generation, &sent);
        }
    }

    /// Breaks a connection whose data has been blocked by a partition for too long.
    pub(super) fn time_out_link(&mut self, conn: ConnectionId, generation: u64) {
        let link = &self.network.links[&conn];
        let is_blocked = |lane: usize| {
            let (from, to) = conn.direction(lane);
            !link.lanes[lane].frames.is_empty() && self.network.is_cut(from, to)
        };
        if link.generation == generation && (is_blocked(REQUESTS) || is_blocked(REPLIES)) {
            self.break_link(conn, Duration::ZERO);
        }
    }

    pub(super) fn deliver(
        &mut self,
        conn: ConnectionId,
        lane: usize,
        generation: u64,
        sent: &InFlightFrame,
    ) {
        let (from, to) = conn.direction(lane);
        let InFlightFrame { frame, wall, .. } = sent;
        let hash = xxh3_64(&frame.messages);
        self.trace.record(self.now, [5 + lane as u64, to as u64, hash]);
        self.report.count("frames");
        self.trace
            .log(self.now, || format!("n{to} <- n{from} {}", describe_messages(&frame.messages)));
        self.tap(conn, &frame.messages);
        let now = self.node_now(to);
        let remote = (self.member_id(from), *wall);
        let process = self.process_mut(to);
        if lane == REQUESTS {
            let route = Route { initiator: conn.initiator, shard: conn.acceptor.index, generation };
            process.on_requests(now, route, remote, frame);
        } else {
            process.on_replies(now, conn.initiator.index, remote, frame);
            self.end_tap(to);
        }
        self.run_iteration(to);
    }

    /// Breaks a connection. The initiator detects that within `detection_max`.
    pub(super) fn break_link(&mut self, conn: ConnectionId, detection_max: Duration) {
        let delay = self.network.random_delay(detection_max);
        let link = self.network.links.entry(conn).or_default();
        link.reset();
        if std::mem::replace(&mut link.is_up, false) {
            let generation = link.generation;
            self.trace.log(self.now, || format!("{conn:?} breaks"));
            self.schedule(delay, Event::Disconnected { conn, generation });
        } else {
            // The connection was already down, so keep its scheduled events valid.
            link.generation -= 1;
        }
    }

    fn on_disconnected(&mut self, conn: ConnectionId, generation: u64) {
        let ConnectionId { initiator, acceptor } = conn;
        if self.network.links[&conn].generation != generation {
            return;
        }
        let now = self.node_now(initiator.node);
        let peer = self.member_id(acceptor.node);
        let Some(process) = &mut self.nodes[initiator.node].process else { return };
        self.trace.record(self.now, [7, initiator.node as u64, acceptor.node as u64]);
        self.trace.log(self.now, || format!("{conn:?} is detected as broken"));
        process.on_link(now, initiator.index, (peer, acceptor.index), false);
        self.run_iteration(initiator.node);
        let pause = self.network.random_delay(self.options.network.reconnect_delay_max);
        self.schedule(pause, Event::Reconnect { conn, generation });
    }

    fn on_reconnect(&mut self, conn: ConnectionId, generation: u64) {
        let ConnectionId { initiator, acceptor } = conn;
        if self.network.links[&conn].generation != generation {
            return;
        }
        let is_reachable = self.network.can_connect(initiator.node, acceptor.node)
            && self.nodes[acceptor.node].is_available();
        let now = self.node_now(initiator.node);
        let (peer, address) = (self.member_id(acceptor.node), self.nodes[acceptor.node].address);
        let Some(process) = &mut self.nodes[initiator.node].process else { return };
        if !is_reachable || !process.has_address(initiator.index, peer, address) {
            let pause = self.options.network.reconnect_delay_max * 2 / 5;
            return self.schedule(pause, Event::Reconnect { conn, generation });
        }
        self.trace.record(self.now, [8, initiator.node as u64, acceptor.node as u64]);
        self.network.links.get_mut(&conn).expect("the link exists").is_up = true;
        process.on_link(now, initiator.index, (peer, acceptor.index), true);
        self.run_iteration(initiator.node);
    }

    /// Schedules delivery of the frames that were blocked by partitions that have healed.
    pub(super) fn resume_delivery(&mut self) {
        let mut events = Vec::new();
        for (&conn, link) in &mut self.network.links {
            for (index, lane) in link.lanes.iter_mut().enumerate() {
                if !lane.is_scheduled && !lane.frames.is_empty() {
                    lane.is_scheduled = true;
                    events.push(Event::Deliver { conn, lane: index, generation: link.generation });
                }
            }
        }
        for event in events {
            let delay = self.network.random_delay(Duration::from_millis(300));
            self.schedule(delay, event);
        }
    }

    /// Schedules a membership state write. It may be slow, or it may fail and stop the process.
    fn persist(&mut self, node: usize, bytes: Vec<u8>) {
        let run = self.nodes[node].run;
        let time = self.draw_persist_time();
        self.schedule(time, Event::Persisted { node, run, bytes });
    }

    fn on_persisted(&mut self, node: usize, run: u64, bytes: Vec<u8>) {
        let now = self.node_now(node);
        if self.nodes[node].run != run || self.nodes[node].process.is_none() {
            // The process died before the write completed.
            return;
        }
        let may_fail = self.may_stop(node);
        if may_fail && self.injector.persist_fails(self.options.persist_failure_percent) {
            self.report.count("failed membership writes");
            self.kill_process(node);
            return self.schedule_start(node, 2_000);
        }
        self.nodes[node].durable_state = Some(bytes);
        self.process_mut(node).on_member(now, member::Input::Persisted);
        self.run_iteration(node);
    }

    /// Executes an effect that a node's process has requested.
    pub(super) fn execute(&mut self, node: usize, now: Now, effect: Effect) {
        match effect {
            Effect::Datagram { to, bytes } => {
                let Some(to) = self.node_at(to) else { return };
                self.report.count("datagrams");
                self.report.add("bytes sent", bytes.len() as u64);
                for at in self.network.datagram_arrivals(self.now, node, to) {
                    self.schedule_at(at, Event::Datagram { from: node, to, bytes: bytes.clone() });
                }
            }
            Effect::Exchange { to, bytes } => {
                let Some(to) = self.node_at(to) else { return };
                self.send_control(node, to, Control::Exchange(bytes));
            }
            Effect::Request { to, bytes } => {
                let Some(to) = self.node_at(to) else { return };
                self.send_control(node, to, Control::Request(bytes));
            }
            Effect::Response { to, bytes } => self.send_control(node, to, Control::Response(bytes)),
            Effect::PeerRequest { core, to, address, shard, frame } => {
                let to = node_of(to);
                let initiator = Endpoint { node, index: core };
                let conn =
                    ConnectionId { initiator, acceptor: Endpoint { node: to, index: shard } };
                if !self.network.links.entry(conn).or_default().is_up {
                    return;
                }
                if self.nodes[to].address == address {
                    self.send_frame(conn, REQUESTS, now, frame);
                } else {
                    // The handshake at that address reaches a different node, or none.
                    self.report.count("connections to stale addresses");
                    self.break_link(conn, Duration::from_millis(50));
                }
            }
            Effect::Reply { route, frame } => {
                let acceptor = Endpoint { node, index: route.shard };
                let conn = ConnectionId { initiator: route.initiator, acceptor };
                let link = self.network.links.entry(conn).or_default();
                if link.is_up && link.generation == route.generation {
                    self.send_frame(conn, REPLIES, now, frame);
                }
            }
            Effect::Completed { tag, end, epoch } => {
                self.trace.log(self.now, || format!("n{node} completes {tag} {end:?}"));
                if tag >= transfers::FIRST_TAG {
                    self.bank.complete(self.now, tag, end);
                } else if let Some(index) = self.history.complete(tag, self.now, end) {
                    quorums_count_only_valid_replies(self, index, epoch);
                    self.on_completed(index);
                }
            }
            Effect::Installed(topology) => self.on_installed(node, &topology),
            Effect::FlushRequested(version) => self.on_flush_requested(node, version),
            Effect::Flushed { version, result } => self.on_flushed(node, version, result),
            Effect::Persist(bytes) => self.persist(node, bytes),
            Effect::DataLossSuspected(store) => self.on_data_loss_suspected(node, store),
            // The operator upgrades the node.
            Effect::Outdated => {
                self.nodes[node].version = VERSION;
                self.kill_process(node);
                self.schedule_start(node, 2_000);
            }
        }
    }

    pub(super) fn send_frame(&mut self, conn: ConnectionId, lane: usize, now: Now, frame: Frame) {
        self.report.add("bytes sent", frame.messages.len() as u64);
        if let Some(at) = self.network.send(self.now, conn, lane, now.wall, frame) {
            let generation = self.network.links[&conn].generation;
            self.schedule_at(at, Event::Deliver { conn, lane, generation });
        }
    }

    fn send_control(&mut self, from: usize, to: usize, control: Control) {
        self.report.count("control messages");
        let (Control::Exchange(bytes) | Control::Request(bytes) | Control::Response(bytes)) =
            &control;
        self.report.add("bytes sent", bytes.len() as u64);
        let at = self.network.control_arrival(self.now, from, to);
        self.schedule_at(at, Event::Control { from, to, control });
    }

    fn resume(&mut self, node: usize) {
        if !std::mem::take(&mut self.nodes[node].is_paused) {
            return;
        }
        self.trace.log(self.now, || format!("n{node} resumes"));
        let backlog = std::mem::take(&mut self.nodes[node].backlog);
        // Its wake-up time may have passed during the pause.
        self.nodes[node].wake_at = None;
        self.run_iteration(node);
        for event in backlog {
            self.dispatch(event);
        }
    }

    /// Returns the running processes and their node indices.
    pub(super) fn running(&self) -> impl Iterator<Item = (usize, &Process)> {
        self.nodes.iter().enumerate().filter_map(|(node, it)| Some((node, it.process.as_ref()?)))
    }

    pub(super) fn process_mut(&mut self, node: usize) -> &mut Process {
        self.nodes[node].process.as_mut().expect("the node is running")
    }

    pub(super) fn member_id(&self, node: usize) -> MemberId {
        self.nodes[node].id(node)
    }

    /// Returns the topology with the highest epoch among the running nodes.
    pub(super) fn newest_topology(&self) -> Option<&Arc<Topology>> {
        self.running().filter_map(|(_, process)| process.topology()).max_by_key(|it| it.epoch)
    }

    /// Returns the topology epoch of each running node.
    pub(super) fn epochs(&self) -> BTreeMap<usize, u64> {
        let epoch = |process: &Process| process.topology().map_or(0, |it| it.epoch);
        self.running().map(|(node, process)| (node, epoch(process))).collect()
    }
}

fn new_node(options: &Options, node: usize, clocks: &mut Rng) -> Node {
    let spread = options.clock_spread.as_millis() as i64;
    let ppm = i64::from(options.drift_ppm);
    let store = node as u64 + 1;
    Node {
        process: None,
        run: 0,
        address: first_address(node),
        identity: 0,
        node_id: None,
        weight: options.weight,
        version: if options.has_upgrades { VERSION - 1 } else { VERSION },
        replaces: String::new(),
        durable_state: None,
        disks: new_disks(options, node, store),
        store_id: store,
        clock_offset_ms: clocks.i64(-spread..=spread),
        clock_ppm: clocks.i64(-ppm..=ppm),
        monotonic_ppm: stream(options.seed ^ node as u64, "monotonic")
            .u64(..=options.monotonic_ppm),
        is_paused: false,
        backlog: Vec::new(),
        wake_at: None,
        due_at: None,
        served_at: Instant::ZERO,
        overdue_ticks: 0,
        has_failed_wal: false,
        wal_failed_at: Instant::ZERO,
        is_rolled_back: false,
        is_corrupted: false,
    }
}

/// Scales a time by a fraction. Rounds up, so that a node is never woken before its deadline.
fn scaled(at: Instant, numerator: u64, denominator: u64) -> Instant {
    let nanos = (u128::from(at.as_nanos()) * u128::from(numerator)).div_ceil(denominator.into());
    Instant::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}
