//! A test harness for one coordinator with scripted replica replies.

use std::collections::{BTreeMap, VecDeque};

use super::kit::{read_log, value};
use super::*;
use crate::model::hlc::HybridClock;
use crate::model::mutation::{self, Mutation};
use crate::model::time::{Instant, Now};
use crate::model::token::database::DatabaseZero;
use crate::model::{Timestamp, Version};
use crate::topology::tests::topology;
use crate::wire::message::{PeerRequest, Reply};

/// Maximum number of timeouts handled in one call.
const TICKS_MAX: usize = 10_000;

/// A request that the coordinator has sent.
pub(super) struct SentRequest {
    pub(super) to: Vec<NodeId>,
    pub(super) id: u64,
    pub(super) kind: PeerRequestKind,
    pub(super) mutation: Archive,
}

impl SentRequest {
    pub(super) fn record(&self) -> Mutation<'_> {
        decode(&self.mutation)
    }
}

pub(super) struct Script {
    pub(super) coordinator: Coordinator,
    pub(super) now: Instant,
    /// All requests, oldest first.
    pub(super) sent: Vec<SentRequest>,
    pub(super) results: BTreeMap<OpId, OpResult>,
    pub(super) logged: Vec<Archive>,
    /// The writes that have asked for a leader, each with the node that it blames.
    pub(super) leader_requests: Vec<(OpId, Option<NodeId>)>,
    /// Pending clock requests, as node and request ID. They are answered immediately unless
    /// `holds_clock_queries` is set.
    pub(super) clock_queries: Vec<(NodeId, u64)>,
    pub(super) holds_clock_queries: bool,
}

impl Script {
    /// Creates a coordinator on node 1 of a cluster of `members` nodes that reply to clock
    /// requests.
    pub(super) fn new(members: u16) -> Self {
        let mut script = Self::empty();
        script.install(topology(members, 3));
        script
    }

    /// Like [`Script::new`], for a node that has used versions up to `past`.
    pub(super) fn restarted(members: u16, past: Timestamp) -> Self {
        let mut script = Self::empty();
        script.coordinator.clock_mut().advance_past(past);
        script.install(topology(members, 3));
        script
    }

    pub(super) fn empty() -> Self {
        Self::with_config(CONFIG)
    }

    pub(super) fn with_config(config: Config) -> Self {
        let clock = HybridClock::new(NodeId(1), Timestamp::ZERO, CONFIG.drift_max);
        Self {
            coordinator: Coordinator::new(config, clock, 1),
            now: Instant::ZERO,
            sent: Vec::new(),
            results: BTreeMap::new(),
            logged: Vec::new(),
            leader_requests: Vec::new(),
            clock_queries: Vec::new(),
            holds_clock_queries: false,
        }
    }

    /// Like [`Script::new`], with members that do not reply to clock requests.
    pub(super) fn without_clock_replies(members: u16) -> Self {
        let mut script = Self::empty();
        script.holds_clock_queries = true;
        script.install(topology(members, 3));
        script
    }

    pub(super) fn now(&self) -> Now {
        let wall = WallTime::from_millis(1_000_000 + self.now.as_nanos() / 1_000_000);
        Now::new(self.now, wall)
    }

    pub(super) fn install(&mut self, topology: Topology) {
        self.coordinator.on_view(self.now(), view_of(topology));
        self.drain();
    }

    /// Makes only these nodes reachable.
    pub(super) fn set_reachable(&mut self, numbers: &[u16]) {
        let mut view = View::clone(self.coordinator.view().unwrap());
        view.reachable = numbers.iter().map(|number| NodeId(*number)).collect();
        self.coordinator.on_view(self.now(), view);
        self.drain();
    }

    /// Fails the outstanding requests to a node, without changing the view.
    pub(super) fn disconnect(&mut self, number: u16) {
        self.coordinator.on_lost(self.now(), NodeId(number));
        self.drain();
    }

    pub(super) fn begin(&mut self, key: &[u8], level: Level, kind: OpKind) -> OpId {
        let op = self.coordinator.begin(
            self.now(),
            ClientId(0),
            DatabaseZero::Sharded.slot(key).first(),
            key,
            level,
            kind,
        );
        self.drain();
        op
    }

    /// Starts a quorum read and waits until it has been sent to all replicas.
    pub(super) fn begin_hedged(&mut self, key: &[u8]) -> OpId {
        let op = self.begin(key, Level::Quorum, OpKind::Read);
        if self.last().to.len() < 3 {
            self.run_until_sent(Read);
        }
        op
    }

    /// Executes the coordinator's outputs.
    pub(super) fn drain(&mut self) {
        let now = self.now();
        let mut outputs = VecDeque::new();
        loop {
            outputs.extend(std::iter::from_fn(|| self.coordinator.poll_output()));
            let Some(output) = outputs.pop_front() else { break };
            match output {
                CoordinatorOutput::Send { to, request, .. }
                    if request.kind == PeerRequestKind::Clock =>
                {
                    self.clock_queries.extend(to.iter().map(|node| (*node, request.id)));
                }
                CoordinatorOutput::Send { to, request, mutation, .. } => {
                    let PeerRequest { id, kind, .. } = request;
                    self.sent.push(SentRequest { to: to.to_vec(), id, kind, mutation });
                }
                CoordinatorOutput::Record { op, record } => {
                    self.results.insert(op, OpResult::Value(record.and_then(|it| value(&it))));
                }
                CoordinatorOutput::NeedLeader { op, faulty, .. } => {
                    self.leader_requests.push((op, faulty));
                }
                CoordinatorOutput::InDoubt(op) => _ = self.results.insert(op, OpResult::InDoubt),
                CoordinatorOutput::AppendLog { mutation, .. } => self.logged.push(mutation),
                CoordinatorOutput::ReadLog { peer, from } => {
                    self.coordinator.on_log_read(now, peer, &read_log(&self.logged, from));
                }
                CoordinatorOutput::Done { op, outcome } => {
                    self.results.insert(op, OpResult::Done(outcome));
                }
            }
        }
        if !self.holds_clock_queries {
            for (node, id) in std::mem::take(&mut self.clock_queries) {
                self.reply_clock(node, id, now.wall);
            }
        }
    }

    pub(super) fn reply_clock(&mut self, node: NodeId, id: u64, wall: WallTime) {
        self.coordinator.on_peer_clock(self.now(), node, wall);
        self.reply_to(node.0, id, ReplyKind::Clock, None);
    }

    pub(super) fn last(&self) -> &SentRequest {
        self.sent.last().unwrap()
    }

    /// Checks the kind and the receivers of the latest request.
    #[track_caller]
    pub(super) fn assert_sent(&self, kind: PeerRequestKind, to: &[u16]) {
        let receivers: Vec<u16> = self.last().to.iter().map(|node| node.0).collect();
        assert_eq!((self.last().kind, &receivers[..]), (kind, to));
    }

    /// Returns the first sync log entry that a peer has missed.
    pub(super) fn lag(&self, peer: u16) -> Option<u64> {
        self.coordinator.lags().find(|(node, _)| node.0 == peer).map(|(_, lag)| lag.first_missed)
    }

    /// Replies to a request on behalf of a node.
    pub(super) fn reply_to(
        &mut self,
        from: u16,
        id: u64,
        kind: ReplyKind,
        record: Option<&Mutation<'_>>,
    ) {
        self.coordinator.on_reply(self.now(), NodeId(from), Reply::new(id, kind), record);
        self.drain();
    }

    /// Replies to the latest request on behalf of a node.
    pub(super) fn reply(&mut self, from: u16, kind: ReplyKind, record: Option<&Mutation<'_>>) {
        self.reply_to(from, self.last().id, kind, record);
    }

    /// Sends the same reply to the latest request from nodes 1 and 2.
    pub(super) fn reply_majority(&mut self, kind: ReplyKind, record: Option<&Mutation<'_>>) {
        (1..=2).for_each(|from| self.reply(from, kind, record));
    }

    pub(super) fn refuse(&mut self, from: u16, reason: Reason) {
        self.reply(from, ReplyKind::Refused { epoch: 0, reason }, None);
    }

    fn tick(&mut self, at: Instant) {
        self.now = self.now.max(at);
        self.coordinator.handle_timeout(self.now());
        self.drain();
    }

    /// Runs timers until the coordinator sends a request of this kind.
    pub(super) fn run_until_sent(&mut self, kind: PeerRequestKind) {
        let before = self.sent.len();
        let mut ticks = 0;
        while !self.sent[before..].iter().any(|sent| sent.kind == kind) {
            ticks += 1;
            assert!(ticks < TICKS_MAX, "no {kind:?} request was sent");
            self.tick(self.coordinator.poll_timeout().expect("an operation is in flight"));
        }
    }

    pub(super) fn run_for(&mut self, time: std::time::Duration) {
        let deadline = self.now + time;
        let mut ticks = 0;
        while let Some(at) = self.coordinator.poll_timeout().filter(|at| *at <= deadline) {
            ticks += 1;
            assert!(ticks < TICKS_MAX, "a timeout stays due after it was handled");
            self.tick(at);
        }
        self.now = deadline;
    }
}

pub(super) fn found() -> ReplyKind {
    ReplyKind::Found { pending: Version::ZERO }
}

/// A record of a key, with a small version number.
pub(super) fn record<'a>(key: &'a [u8], value: &'a [u8], version: u64) -> Mutation<'a> {
    let version = Version { timestamp: Timestamp(version), node: NodeId(7) };
    Mutation::new(key, Some(value), version)
}

pub(super) fn decode(archive: &Archive) -> Mutation<'_> {
    mutation::access(archive).unwrap()
}
