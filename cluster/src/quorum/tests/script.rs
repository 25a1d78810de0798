//! A test harness for one coordinator with scripted replica replies.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use rkyv::util::AlignedVec;

use super::kit::{CONFIG, OpResult, value};
use super::*;
use crate::hlc::HybridClock;
use crate::model::{Timestamp, Version};
use crate::mutation::{self, Draft, Mutation};
use crate::time::{Instant, Now, WallTime};
use crate::token::Slot;
use crate::topology::Topology;
use crate::topology::tests::topology;
use crate::wire::message::{PeerRequest, PeerRequestKind, Reason, Reply, ReplyKind};

/// The letters that read-modify-writes append.
const LETTERS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// Maximum number of timeouts handled in one call.
const TICKS_MAX: usize = 10_000;

pub(super) struct Script {
    pub(super) coordinator: Coordinator,
    pub(super) now: Instant,
    /// All requests, oldest first.
    pub(super) asked: Vec<(Vec<NodeId>, PeerRequest, Archive)>,
    pub(super) results: BTreeMap<OpId, OpResult>,
    /// The last value that the driver computed for each read-modify-write.
    pub(super) computed_values: BTreeMap<OpId, Vec<u8>>,
    /// The record that each read has returned.
    pub(super) records: BTreeMap<OpId, Archive>,
    pub(super) logged: Vec<Archive>,
    /// Pending clock requests, as node and request ID. They are answered immediately unless
    /// `clocks_are_silent` is set.
    pub(super) clocks_asked: Vec<(NodeId, u64)>,
    pub(super) clocks_are_silent: bool,
    /// The key of each operation, and its letter.
    letters: BTreeMap<OpId, (Vec<u8>, &'static str)>,
}

impl Script {
    /// Creates a coordinator on node 1 of a cluster of `members` nodes that reply to clock
    /// requests.
    pub(super) fn new(members: u16) -> Self {
        let mut script = Self::empty();
        script.view(topology(members, 3));
        script
    }

    /// Like [`Script::new`], for a node that has used versions up to `past`.
    pub(super) fn of_past(members: u16, past: Timestamp) -> Self {
        let mut script = Self::empty();
        script.coordinator.clock_mut().pass(past);
        script.view(topology(members, 3));
        script
    }

    pub(super) fn empty() -> Self {
        Self::with(CONFIG)
    }

    pub(super) fn with(config: Config) -> Self {
        let clock = HybridClock::new(NodeId(1), Timestamp::ZERO, CONFIG.drift_max);
        Self {
            coordinator: Coordinator::new(config, clock, 1),
            now: Instant::ZERO,
            asked: Vec::new(),
            results: BTreeMap::new(),
            computed_values: BTreeMap::new(),
            records: BTreeMap::new(),
            logged: Vec::new(),
            clocks_asked: Vec::new(),
            clocks_are_silent: false,
            letters: BTreeMap::new(),
        }
    }

    /// Like [`Script::new`], with members that do not reply to clock requests.
    pub(super) fn of_silent_clocks(members: u16) -> Self {
        let mut script = Self::empty();
        script.clocks_are_silent = true;
        script.view(topology(members, 3));
        script
    }

    pub(super) fn now(&self) -> Now {
        let wall = WallTime::from_millis(1_000_000 + self.now.as_nanos() / 1_000_000);
        Now::new(self.now, wall)
    }

    pub(super) fn view(&mut self, topology: Topology) {
        let topology = Arc::new(topology);
        let placement = Arc::new(Placement::new(&topology));
        let now = self.now();
        self.coordinator.on_view(now, View::new(topology, placement, Some(NodeId(1))));
        self.drain();
    }

    /// Makes only these nodes reachable.
    pub(super) fn reach(&mut self, numbers: &[u16]) {
        let mut view = View::clone(self.coordinator.view().unwrap());
        view.reachable = numbers.iter().map(|number| NodeId(*number)).collect();
        let now = self.now();
        self.coordinator.on_view(now, view);
        self.drain();
    }

    /// Makes a node unreachable.
    pub(super) fn lose(&mut self, number: u16) {
        let now = self.now();
        self.coordinator.on_lost(now, NodeId(number));
        self.drain();
    }

    pub(super) fn begin(&mut self, key: &[u8], level: Level, work: OperationKind) -> OpId {
        let now = self.now();
        let op = self.coordinator.begin(now, ClientId(0), Slot::of(key).first(), key, level, work);
        let letter = LETTERS[self.letters.len() % LETTERS.len()];
        self.letters.insert(op, (key.to_vec(), letter));
        self.drain();
        op
    }

    /// Executes the coordinator's outputs. A read-modify-write appends its letter.
    pub(super) fn drain(&mut self) {
        let now = self.now();
        let mut outputs = VecDeque::new();
        loop {
            outputs.extend(std::iter::from_fn(|| self.coordinator.poll_output()));
            let Some(output) = outputs.pop_front() else { break };
            match output {
                CoordinatorOutput::Send { to, ask, .. } if ask.kind == PeerRequestKind::Clock => {
                    self.clocks_asked.extend(to.iter().map(|node| (*node, ask.request)));
                }
                CoordinatorOutput::Send { to, ask, mutation, .. } => {
                    self.asked.push((to.to_vec(), ask, mutation));
                }
                CoordinatorOutput::Record { op, record } => {
                    self.records.extend(record.clone().map(|record| (op, record)));
                    self.results.insert(op, OpResult::Value(record.and_then(|it| value(&it))));
                }
                CoordinatorOutput::Compute { op, record, .. } => {
                    let mut bytes = record.and_then(|it| value(&it)).unwrap_or_default();
                    let (key, letter) = &self.letters[&op];
                    bytes.extend_from_slice(letter.as_bytes());
                    self.computed_values.insert(op, bytes.clone());
                    let computed = Computed::Put(Draft::new(key, Some(&bytes), None));
                    self.coordinator.computed(now, op, computed);
                }
                CoordinatorOutput::Log { mutation, .. } => self.logged.push(mutation),
                CoordinatorOutput::CatchUp { peer, from } => {
                    let at = usize::try_from(from).unwrap() - 1;
                    let entries: Vec<_> =
                        self.logged[at..].iter().take(LogSlice::COUNT_MAX).collect();
                    let next = from + entries.len() as u64;
                    let is_last = at + entries.len() == self.logged.len();
                    let entries = entries.into_iter().map(|it| AlignedVec::clone(it)).collect();
                    let slice = LogSlice { entries, next, lost_count: 0, is_last };
                    self.coordinator.on_log_read(now, peer, &slice);
                }
                CoordinatorOutput::Done { op, outcome } => {
                    self.results.insert(op, OpResult::Done(outcome));
                }
            }
        }
        if !self.clocks_are_silent {
            for (node, request) in std::mem::take(&mut self.clocks_asked) {
                self.reply_clock(node, request, now.wall);
            }
        }
    }

    /// Replies to a clock request.
    pub(super) fn reply_clock(&mut self, node: NodeId, request: u64, wall: WallTime) {
        let (now, kind) = (self.now(), ReplyKind::Clock);
        self.coordinator.on_heard(now, node, wall);
        self.coordinator.on_reply(now, node, Reply::new(request, kind), None);
        self.drain();
    }

    /// Returns the latest request.
    pub(super) fn last(&self) -> &(Vec<NodeId>, PeerRequest, Archive) {
        self.asked.last().unwrap()
    }

    /// Replies to a request on behalf of a node.
    pub(super) fn answer(
        &mut self,
        from: u16,
        request: u64,
        kind: ReplyKind,
        record: Option<&Mutation<'_>>,
    ) {
        let now = self.now();
        self.coordinator.on_reply(now, NodeId(from), Reply::new(request, kind), record);
        self.drain();
    }

    /// Replies to the latest request on behalf of a node.
    pub(super) fn reply(&mut self, from: u16, kind: ReplyKind, record: Option<&Mutation<'_>>) {
        let request = self.last().1.request;
        self.answer(from, request, kind, record);
    }

    /// Preempts the latest attempt with a higher promise.
    pub(super) fn preempted(&mut self, from: u16) {
        let by = mutation::access(&self.last().2).unwrap().version;
        self.reply(from, ReplyKind::Preempted { by: by.into() }, None);
    }

    pub(super) fn refuse(&mut self, from: u16, reason: Reason) {
        self.reply(from, ReplyKind::Refused { epoch: 0, reason }, None);
    }

    /// Runs timers until the coordinator sends a request of this kind.
    pub(super) fn run_until_sent(&mut self, kind: PeerRequestKind) {
        let before = self.asked.len();
        let mut ticks = 0;
        while !self.asked[before..].iter().any(|(_, ask, _)| ask.kind == kind) {
            ticks += 1;
            assert!(ticks < TICKS_MAX, "it is asked at some time");
            let at = self.coordinator.poll_timeout().expect("an operation is in flight");
            self.now = self.now.max(at);
            let now = self.now();
            self.coordinator.handle_timeout(now);
            self.drain();
        }
    }

    pub(super) fn run_for(&mut self, time: std::time::Duration) {
        let until = self.now + time;
        let mut ticks = 0;
        while let Some(at) = self.coordinator.poll_timeout().filter(|at| *at <= until) {
            ticks += 1;
            assert!(ticks < TICKS_MAX, "what is due is done");
            self.now = self.now.max(at);
            let now = self.now();
            self.coordinator.handle_timeout(now);
            self.drain();
        }
        self.now = until;
    }
}

pub(super) fn promised() -> ReplyKind {
    ReplyKind::Promised { is_in_order: true }
}

pub(super) fn found() -> ReplyKind {
    ReplyKind::Found { is_in_order: true }
}

/// A record of a key, with a small version number.
pub(super) fn record<'a>(key: &'a [u8], value: &'a [u8], version: u64) -> Mutation<'a> {
    let version = Version { timestamp: Timestamp(version), node: NodeId(7) };
    Mutation::new(key, Some(value), version)
}

pub(super) fn proposed(archive: &Archive) -> Mutation<'_> {
    mutation::access(archive).unwrap()
}
