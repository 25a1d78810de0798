//! A small test cluster and its simulated network.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use rkyv::util::AlignedVec;

use super::*;
use crate::model::hlc::HybridClock;
use crate::model::mutation::{self, Mutation};
use crate::model::time::{Instant, Now};
use crate::model::token::database::DatabaseZero;
use crate::model::{Timestamp, Version};
use crate::topology::tests::topology;
use crate::wire::message::{PeerRequest, Reply};

pub(super) const CONFIG: Config = Config {
    request_timeout: Duration::from_secs(1),
    quorums: QuorumConfig { write: None, read: None },
    drift_max: Duration::from_millis(500),
    quorum_timeout: Duration::ZERO,
    has_read_leases: false,
    op_count_max: 10_000,
    op_bytes_max: 10_000_000,
    reply_bytes_max: REPLY_BYTES_MAX,
};

#[derive(Default)]
pub(super) struct Store {
    pub(super) records: BTreeMap<Vec<u8>, AlignedVec>,
    pub(super) floor: Version,
    pub(super) is_full: bool,
    /// True while the store is waiting for disk I/O.
    pub(super) is_busy: bool,
}

impl RecordStore for Store {
    fn latest<'a>(
        &'a mut self,
        _: Token,
        key: &'a [u8],
    ) -> Result<Option<Mutation<'a>>, RecordError> {
        if self.is_busy {
            return Err(RecordError::Busy);
        }
        Ok(self.records.get(key).map(|bytes| mutation::access(bytes).unwrap()))
    }

    fn version(&mut self, _: Token, key: &[u8]) -> Result<Version, RecordError> {
        let record = self.records.get(key).map(|bytes| mutation::access(bytes).unwrap());
        Ok(record.map_or(Version::ZERO, |it| it.version))
    }

    fn apply(&mut self, token: Token, mutation: &Mutation<'_>) -> Result<Applied, RecordError> {
        let previous = self.latest(token, mutation.key)?;
        if mutation.version <= previous.map_or(Version::ZERO, |it| it.version) {
            return Ok(Applied::Superseded);
        }
        let replaced = previous.is_some_and(|previous| previous.value.is_some());
        if self.is_full {
            return Err(RecordError::Refused(Reason::DiskFull));
        }
        self.records.insert(mutation.key.to_vec(), mutation::encode(mutation));
        Ok(Applied::Won { replaced })
    }

    fn flush_cutoff(&self, _: &[u8]) -> Version {
        self.floor
    }
}

pub(super) struct Node {
    pub(super) coordinator: Coordinator,
    pub(super) store: Store,
    pub(super) log: Vec<Archive>,
}

/// The result of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum OpResult {
    Value(Option<Vec<u8>>),
    Done(Outcome),
    InDoubt,
}

/// A message in flight.
pub(super) enum Packet {
    PeerRequest(PeerRequest, Archive),
    Reply(Reply, Option<Archive>),
}

/// An operation and the node that coordinates it.
type NodeOp = (NodeId, OpId);

pub(super) struct Cluster {
    pub(super) nodes: BTreeMap<NodeId, Node>,
    pub(super) wire: VecDeque<(NodeId, NodeId, Packet)>,
    pub(super) down: BTreeSet<NodeId>,
    /// Age of arriving messages, in milliseconds.
    pub(super) backlog_ms: u64,
    /// The client that subsequent operations belong to.
    pub(super) client: ClientId,
    pub(super) now: Instant,
    /// How far each node's clock is ahead of true time, in milliseconds.
    pub(super) ahead_ms: BTreeMap<NodeId, i64>,
    pub(super) results: BTreeMap<NodeOp, OpResult>,
}

impl Cluster {
    pub(super) fn new(count: u16) -> Self {
        let view = view_of(topology(count, 3));
        let node = |number| {
            let clock = HybridClock::new(NodeId(number), Timestamp::ZERO, CONFIG.drift_max);
            let mut coordinator = Coordinator::new(CONFIG, clock, u64::from(number));
            let view = View { local: Some(NodeId(number)), ..view.clone() };
            coordinator.on_view(Now::new(Instant::ZERO, WallTime::EPOCH), view);

            (NodeId(number), Node { coordinator, store: Store::default(), log: vec![] })
        };
        let mut cluster = Self {
            nodes: (1..=count).map(node).collect(),
            wire: VecDeque::new(),
            down: BTreeSet::new(),
            backlog_ms: 0,
            client: ClientId(0),
            now: Instant::ZERO,
            ahead_ms: BTreeMap::new(),
            results: BTreeMap::new(),
        };
        // The nodes exchange clock requests.
        for number in 1..=count {
            cluster.drain(NodeId(number));
        }
        while cluster.deliver_one() {}
        cluster
    }

    pub(super) fn wall(&self) -> WallTime {
        WallTime::from_millis(1_000_000 + self.now.as_nanos() / 1_000_000)
    }

    /// Returns the time on a node's clock.
    pub(super) fn now(&self, at: NodeId) -> Now {
        let ahead = self.ahead_ms.get(&at).copied().unwrap_or(0);
        let millis = self.wall().as_millis().checked_add_signed(ahead).unwrap();
        Now::new(self.now, WallTime::from_millis(millis))
    }

    pub(super) fn stores(&mut self) -> impl Iterator<Item = &mut Store> {
        self.nodes.values_mut().map(|node| &mut node.store)
    }

    pub(super) fn begin(&mut self, at: u16, key: &[u8], level: Level, kind: OpKind) -> NodeOp {
        let at = NodeId(at);
        let now = self.now(at);
        let coordinator = &mut self.nodes.get_mut(&at).unwrap().coordinator;
        let op = coordinator.begin(
            now,
            self.client,
            DatabaseZero::Sharded.slot(key).first(),
            key,
            level,
            kind,
        );
        self.drain(at);
        (at, op)
    }

    /// Executes a coordinator's outputs.
    pub(super) fn drain(&mut self, at: NodeId) {
        let now = self.now(at);
        let node = self.nodes.get_mut(&at).unwrap();
        let mut outputs = VecDeque::new();
        loop {
            // An output may produce new ones, which run after those already queued.
            outputs.extend(std::iter::from_fn(|| node.coordinator.poll_output()));
            let Some(output) = outputs.pop_front() else { break };
            match output {
                CoordinatorOutput::Send { to, request, mutation, .. } => {
                    for to in to {
                        let packet = Packet::PeerRequest(request, Rc::clone(&mutation));
                        self.wire.push_back((at, to, packet));
                    }
                }
                CoordinatorOutput::Record { op, record } => {
                    let value = record.and_then(|it| value(&it));
                    let previous = self.results.insert((at, op), OpResult::Value(value));
                    assert_eq!(previous, None, "an operation completes once");
                }
                CoordinatorOutput::NeedLeader { .. } | CoordinatorOutput::InDoubt(_) => {
                    unreachable!("no slot has a leader")
                }
                CoordinatorOutput::AppendLog { sequence, mutation } => {
                    node.log.push(mutation);
                    assert_eq!(node.log.len() as u64, sequence);
                }
                CoordinatorOutput::ReadLog { peer, from } => {
                    node.coordinator.on_log_read(now, peer, &read_log(&node.log, from));
                }
                CoordinatorOutput::Done { op, outcome } => {
                    let previous = self.results.insert((at, op), OpResult::Done(outcome));
                    assert_eq!(previous, None, "an operation completes once");
                }
            }
        }
    }

    pub(super) fn deliver_one(&mut self) -> bool {
        let Some((from, to, packet)) = self.wire.pop_front() else { return false };
        if self.down.contains(&from) || self.down.contains(&to) {
            return true;
        }
        let backlog = Duration::from_millis(self.backlog_ms);
        let (now, remote) = (self.now(to), self.now(from).wall - backlog);
        let node = self.nodes.get_mut(&to).unwrap();
        if from != to {
            node.coordinator.on_peer_clock(now, from, remote);
        }
        let (request, mutation) = match packet {
            Packet::PeerRequest(request, mutation) => (request, mutation),
            Packet::Reply(reply, record) => {
                let record = record.as_ref().map(|bytes| mutation::access(bytes).unwrap());
                node.coordinator.on_reply(now, from, reply, record.as_ref());
                self.drain(to);
                return true;
            }
        };
        let view = node.coordinator.view().unwrap().clone();
        let context = replica_context(&view, ReplicaState::Serving, now.wall);
        let Node { coordinator, store, .. } = node;
        let mutation = mutation::access(&mutation).unwrap();
        let (clock, token) = (coordinator.clock_mut(), view.placement.token(mutation.key));
        let response = serve(store, clock, &context, request, token, &mutation).unwrap();
        if let Some(reply) = response.reply {
            self.wire.push_back((to, from, Packet::Reply(reply, response.record)));
        }
        true
    }

    /// Delivers all messages and runs timers for five seconds. The limit is needed because catch-up
    /// of an unresponsive peer never completes.
    pub(super) fn run(&mut self) {
        self.run_until(self.now + Duration::from_secs(5));
    }

    /// Delivers the messages in flight and runs the retries that are due soon.
    pub(super) fn run_briefly(&mut self) {
        self.run_until(self.now + Duration::from_millis(70));
    }

    pub(super) fn advance(&mut self, time: Duration) {
        let deadline = self.now + time;
        self.run_until(deadline);
        self.now = deadline;
    }

    pub(super) fn run_until(&mut self, deadline: Instant) {
        for _ in 0..10_000 {
            let mut delivered = 0;
            while self.deliver_one() {
                delivered += 1;
                assert!(delivered < 100_000, "the messages never stop");
            }
            let next = self.nodes.values().filter_map(|it| it.coordinator.poll_timeout()).min();
            let Some(next) = next.filter(|next| *next <= deadline) else { return };
            self.now = self.now.max(next);
            for number in self.nodes.keys().copied().collect::<Vec<_>>() {
                let now = self.now(number);
                self.nodes.get_mut(&number).unwrap().coordinator.handle_timeout(now);
                self.drain(number);
            }
        }
        panic!("the timers never stop");
    }

    pub(super) fn set_down(&mut self, number: u16, is_down: bool) {
        let number = NodeId(number);
        set_membership(&mut self.down, number, is_down);
        for at in self.nodes.keys().copied().collect::<Vec<_>>() {
            let now = self.now(at);
            let node = self.nodes.get_mut(&at).unwrap();
            let mut view = View::clone(node.coordinator.view().unwrap());
            set_membership(&mut view.reachable, number, !is_down);
            node.coordinator.on_view(now, view);
            self.drain(at);
        }
    }

    /// Runs an operation on the key `k`, which must complete within [`Self::run_briefly`].
    pub(super) fn execute(&mut self, at: u16, level: Level, kind: OpKind) -> OpResult {
        let op = self.begin(at, b"k", level, kind);
        self.run_briefly();
        self.results[&op].clone()
    }

    pub(super) fn finish(&mut self, op: NodeOp) -> OpResult {
        self.run();
        self.results[&op].clone()
    }

    pub(super) fn read(&mut self, at: u16, key: &[u8], level: Level) -> OpResult {
        let op = self.begin(at, key, level, OpKind::Read);
        self.finish(op)
    }

    pub(super) fn write(&mut self, at: u16, key: &[u8], value: &[u8], level: Level) -> OpResult {
        let op = self.begin(at, key, level, write_op(key, value));
        self.finish(op)
    }
}

fn set_membership(set: &mut BTreeSet<NodeId>, node: NodeId, is_member: bool) {
    _ = if is_member { set.insert(node) } else { set.remove(&node) };
}

/// Reads one slice of a sync log whose first entry has sequence number 1.
pub(super) fn read_log(log: &[Archive], from: u64) -> LogSlice {
    let rest = &log[usize::try_from(from).unwrap() - 1..];
    let count = rest.len().min(LogSlice::COUNT_MAX);
    let entries = rest[..count].iter().map(|it| AlignedVec::clone(it)).collect();
    LogSlice { entries, next: from + count as u64, lost_count: 0, is_last: count == rest.len() }
}

pub(super) fn value(archive: &AlignedVec) -> Option<Vec<u8>> {
    mutation::access(archive).unwrap().value.map(<[u8]>::to_vec)
}

pub(super) fn is_acknowledged(result: &OpResult) -> bool {
    matches!(result, OpResult::Done(Outcome::Acknowledged { .. }))
}

pub(super) fn text(value: &str) -> OpResult {
    OpResult::Value(Some(value.as_bytes().to_vec()))
}
