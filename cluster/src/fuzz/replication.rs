//! Fuzzes coordinators and replicas with arbitrary messages from cluster members.

use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU8;
use std::sync::Arc;
use std::time::Duration;

use rkyv::util::AlignedVec;

use super::{Corpus, Source};
use crate::model::hlc::HybridClock;
use crate::model::mutation::{self, Draft, Mutation};
use crate::model::time::{Instant, Now, WallTime};
use crate::model::token::Token;
use crate::model::token::database::DatabaseZero;
use crate::model::{NodeId, Timestamp, Version};
use crate::quorum::{
    Applied, Archive, ClientId, Config, Context, Coordinator, CoordinatorOutput, Level, LogSlice,
    OpError, OpId, OpKind, QuorumConfig, RecordError, RecordStore, ReplicaState, SlotStatus, View,
    serve,
};
use crate::topology::placement::Placement;
use crate::topology::tests::{member, migrations, topology};
use crate::topology::{Change, Member, Topology};
use crate::wire::message::{
    self, Leadership, Message, PeerRequest, PeerRequestKind, Reason, Reply, ReplyKind,
};

const CONFIG: Config = Config {
    request_timeout: Duration::from_secs(1),
    quorums: QuorumConfig { write: None, read: None },
    drift_max: Duration::from_millis(500),
    quorum_timeout: Duration::from_secs(4),
    has_read_leases: true,
    op_count_max: 32,
    op_bytes_max: 4 << 10,
    reply_bytes_max: crate::quorum::REPLY_BYTES_MAX,
};

const START: WallTime = WallTime::from_millis(1_700_000_000_000);
const KEYS: [&[u8]; 4] = [b"a", b"b", b"{a}c", b""];
const REASONS: [Reason; 5] =
    [Reason::Epoch, Reason::Frozen, Reason::Drift, Reason::Failed, Reason::Overloaded];

fn initial_view(source: &mut Source<'_>) -> View {
    let topology = topology(1 + u16::from(source.byte() % 4), 1 + source.byte() % 4);
    view_with(source, topology)
}

/// Generates a later view with different reachable members or a new topology.
fn next_view(source: &mut Source<'_>, previous: &View) -> View {
    let topology = &previous.topology;
    let number = 1 + u16::from(source.byte() % 6);
    let member = member(number);
    let change = match source.below(8) {
        0 | 1 => Change::Join(member),
        2 => Change::Remove { id: member.id },
        3 => Change::SetReplicas { count: 1 + source.byte() % 4, acks_min: NonZeroU8::new(1) },
        4 => Change::Flush { timestamp: wall_time(source).as_millis(), node: number },
        5 | 6 => Change::Backfilled(
            migrations(topology).map(|(filled, _)| (member.id, filled)).collect(),
        ),
        _ => Change::Noop,
    };
    let next = topology.apply(&change).ok().flatten();
    view_with(source, next.unwrap_or_else(|| Topology::clone(topology)))
}

fn view_with(source: &mut Source<'_>, topology: Topology) -> View {
    let topology = Arc::new(topology);
    let placement = Arc::new(Placement::new(&topology));
    let local = topology.by_node(NodeId(1)).map(Member::node).filter(|_| !source.one_in(8));
    let mut view = View::new(topology, placement, local);
    view.reachable.retain(|_| !source.one_in(4));
    view
}

/// Generates a time in the lower half of the 48-bit range, so that clocks can still advance.
fn wall_time(source: &mut Source<'_>) -> WallTime {
    WallTime::from_millis(source.number() >> 17)
}

fn version(source: &mut Source<'_>, wall: WallTime) -> Version {
    let near = Timestamp::from_wall(wall).0.wrapping_add(source.number() % 7).wrapping_sub(3);
    let timestamp = Timestamp(if source.one_in(4) { source.number() } else { near });
    Version { timestamp, node: NodeId(u16::from(source.byte() % 6)) }
}

/// Generates a serialized mutation as it would arrive from the network.
fn archive(source: &mut Source<'_>, wall: WallTime) -> AlignedVec {
    let value = source.flag().then_some(&b"value"[..]);
    let expires_at =
        value.and_then(|_| source.one_in(4).then(|| WallTime::from_millis(source.number())));
    let key = source.pick(&KEYS);
    mutation::encode(&Mutation::new(key, value, version(source, wall)).with_expiry(expires_at))
}

fn peer_request(source: &mut Source<'_>, epoch: u64) -> PeerRequest {
    use PeerRequestKind::{Clock, Heads, Merge, Read, Repair, Write};
    let id = source.number();
    let epoch = if source.one_in(8) { source.number() } else { epoch };
    PeerRequest { id, epoch, kind: source.pick(&[Write, Read, Merge, Heads, Repair, Clock]) }
}

fn leadership(source: &mut Source<'_>) -> Leadership {
    use Leadership::{Outdated, Promised, Serving, Unknown};
    let (counter, node) = (u32::from(source.byte() % 3), u16::from(source.byte() % 6));
    source.pick(&[
        Leadership::None,
        Unknown,
        Outdated,
        Promised(counter, node),
        Serving(counter, node),
    ])
}

fn peer_reply(source: &mut Source<'_>, request: u64, wall: WallTime) -> Reply {
    let kind = match source.below(7) {
        2 => ReplyKind::Omitted { version: version(source, wall) },
        0 => ReplyKind::Written { replaced: source.flag(), leadership: leadership(source) },
        1 => ReplyKind::Found { pending: Version::ZERO },
        3 => ReplyKind::Found { pending: version(source, wall) },
        4 => ReplyKind::Preempted { by: version(source, wall) },
        5 => ReplyKind::Clock,
        _ => ReplyKind::Refused { epoch: source.number(), reason: source.pick(&REASONS) },
    };
    Reply { id: request, kind }
}

/// Possibly corrupts a message body and decodes it. A message that cannot be parsed is dropped.
fn transmit(source: &mut Source<'_>, body: &[u8], deliver: impl FnOnce(Message<'_>)) {
    let mut damaged = body.to_vec();
    source.maybe_corrupt(&mut damaged);
    if let Some(Ok(message)) = message::read(&damaged).next() {
        deliver(message);
    }
}

/// A store that is sometimes busy and sometimes rejects operations.
struct Store {
    records: BTreeMap<Vec<u8>, AlignedVec>,
    fault: Option<RecordError>,
}

impl RecordStore for Store {
    fn latest<'a>(
        &'a mut self,
        _: Token,
        key: &'a [u8],
    ) -> Result<Option<Mutation<'a>>, RecordError> {
        match self.fault {
            Some(RecordError::Busy) => Err(RecordError::Busy),
            _ => Ok(self.records.get(key).map(|it| mutation::access(it).unwrap())),
        }
    }

    fn version(&mut self, _: Token, key: &[u8]) -> Result<Version, RecordError> {
        Ok(self.records.get(key).map_or(Version::ZERO, |it| mutation::access(it).unwrap().version))
    }

    fn apply(&mut self, token: Token, mutation: &Mutation<'_>) -> Result<Applied, RecordError> {
        if let Some(fault) = self.fault {
            return Err(fault);
        }
        if mutation.version <= self.version(token, mutation.key)? {
            return Ok(Applied::Superseded);
        }
        let previous = self.records.insert(mutation.key.to_vec(), mutation::encode(mutation));
        let is_live = |it: &AlignedVec| mutation::access(it).is_ok_and(|it| it.value.is_some());
        Ok(Applied::Won { replaced: previous.as_ref().is_some_and(is_live) })
    }

    fn flush_cutoff(&self, _: &[u8]) -> Version {
        Version::ZERO
    }
}

fn run_arbitrary_requests(source: &mut Source<'_>) {
    use ReplicaState::{Empty, Frozen, Serving};
    let mut wall = START;
    let mut clock = HybridClock::new(NodeId(1), Timestamp::ZERO, CONFIG.drift_max);
    let mut store = Store { records: BTreeMap::new(), fault: None };
    let mut view = initial_view(source);
    while !source.is_empty() {
        if source.one_in(16) {
            view = next_view(source, &view);
        }
        wall = if source.one_in(32) { wall_time(source) } else { wall + source.delay() };
        store.fault = match source.below(16) {
            0 => Some(RecordError::Busy),
            1 => Some(RecordError::Refused(Reason::DiskFull)),
            _ => None,
        };
        let status = SlotStatus {
            leadership: leadership(source),
            pending: version(source, wall),
            is_reserved: source.one_in(8),
            ..SlotStatus::default()
        };
        let context = Context {
            slot_status: &|_| status,
            started_at: WallTime::EPOCH,
            reply_bytes_max: crate::quorum::REPLY_BYTES_MAX,
            view: &view,
            replica_state: source.pick(&[Serving, Serving, Frozen, Empty]),
            frozen: crate::topology::FlushScope::NONE,
            is_recovered: &|_| false,
            wall,
        };
        let mut body = Vec::new();
        let header = peer_request(source, view.epoch());
        message::push_request(header, &archive(source, wall), &mut body);
        transmit(source, &body, |message| {
            let Message::PeerRequest(request, mutation) = message else { return };
            let token = view.placement.token(mutation.key);
            let response = serve(&mut store, &mut clock, &context, request, token, &mutation);
            let reply = response.ok().and_then(|response| response.reply);
            assert!(reply.is_none_or(|it| it.id == request.id));
        });
    }
}

/// A coordinator with a fake driver.
struct Harness {
    coordinator: Coordinator,
    now: Now,
    requests: Vec<u64>,
    log: Vec<Archive>,
    /// The writes that wait for a leader.
    leaderless: Vec<OpId>,
    started_count: usize,
    completed_count: usize,
}

impl Harness {
    fn new(source: &mut Source<'_>) -> Self {
        let clock = HybridClock::new(NodeId(0), Timestamp::ZERO, CONFIG.drift_max);
        Self {
            coordinator: Coordinator::new(CONFIG, clock, source.number()),
            now: Now::new(Instant::ZERO, START),
            requests: Vec::new(),
            log: Vec::new(),
            leaderless: Vec::new(),
            started_count: 0,
            completed_count: 0,
        }
    }

    fn step(&mut self, source: &mut Source<'_>) {
        let delay = source.delay();
        self.now = Now::new(self.now.at + delay, self.now.wall + delay);
        if source.one_in(32) {
            self.now.wall = wall_time(source);
        }
        let now = self.now;
        let node = NodeId(1 + u16::from(source.byte() % 5));
        match source.below(12) {
            0 => {
                let due = self.coordinator.poll_timeout();
                self.now.at = due.map_or(now.at, |due| due.max(now.at));
                self.coordinator.handle_timeout(self.now);
            }
            1..=3 => self.start_operation(source),
            4..=7 => self.deliver_reply(source, node),
            8 => self.coordinator.on_lost(now, node),
            9 => self.coordinator.on_peer_clock(now, node, wall_time(source)),
            10 => {
                let previous = self.coordinator.view().cloned();
                let next = match previous {
                    Some(previous) => next_view(source, &previous),
                    None => initial_view(source),
                };
                self.coordinator.on_view(now, next);
            }
            _ => {
                if let Some(op) = self.leaderless.pop() {
                    let result = source.pick(&[Ok(()), Err(OpError::NoLeader)]);
                    self.coordinator.on_leader_found(now, op, result);
                }
            }
        }
        self.drain();
    }

    fn start_operation(&mut self, source: &mut Source<'_>) {
        let count = 1 + source.byte() % 6;
        let levels =
            [Level::One, Level::Quorum, Level::Count(count), Level::All, Level::Linearizable];
        let (key, level) = (source.pick(&KEYS), source.pick(&levels));
        let value = source.flag().then_some(&b"some value"[..]);
        let kind = match source.below(4) {
            0 => OpKind::Read,
            2 => OpKind::Verify {
                asked: None,
                pending: Version::ZERO,
                record: source.flag().then(|| archive(source, self.now.wall).into()),
            },
            1 => OpKind::Write(Draft::new(key, value, None)),
            _ => OpKind::Await(version(source, self.now.wall)),
        };
        let token = DatabaseZero::Sharded.slot(key).first();
        self.coordinator.begin(self.now, ClientId(0), token, key, level, kind);
        self.started_count += 1;
    }

    fn deliver_reply(&mut self, source: &mut Source<'_>, node: NodeId) {
        let known = !self.requests.is_empty() && !source.one_in(8);
        let request = if known { source.pick(&self.requests) } else { source.number() };
        let (now, wall) = (self.now, self.now.wall);
        let archive = if source.flag() { archive(source, wall) } else { AlignedVec::new() };
        let mut body = Vec::new();
        message::push_reply(peer_reply(source, request, wall), &archive, &mut body);
        let coordinator = &mut self.coordinator;
        transmit(source, &body, |message| {
            if let Message::Reply(reply, record) = message {
                coordinator.on_reply(now, node, reply, record.as_ref());
            }
        });
    }

    /// Executes the coordinator's outputs in order.
    fn drain(&mut self) {
        let (mut count, mut catch_ups) = (0, VecDeque::new());
        loop {
            while let Some(output) = self.coordinator.poll_output() {
                count += 1;
                assert!(count <= 5_000, "one event caused too many outputs");
                match output {
                    CoordinatorOutput::Send { request, .. } => self.requests.push(request.id),
                    CoordinatorOutput::Record { .. }
                    | CoordinatorOutput::Done { .. }
                    | CoordinatorOutput::InDoubt(_) => {
                        self.completed_count += 1;
                    }
                    CoordinatorOutput::NeedLeader { op, .. } => self.leaderless.push(op),
                    CoordinatorOutput::AppendLog { sequence, mutation } => {
                        self.log.push(mutation);
                        assert_eq!(self.log.len() as u64, sequence);
                    }
                    CoordinatorOutput::ReadLog { peer, from } => catch_ups.push_back((peer, from)),
                }
            }
            if let Some((peer, from)) = catch_ups.pop_front() {
                let slice = self.read_log(from);
                self.coordinator.on_log_read(self.now, peer, &slice);
            } else {
                break;
            }
        }
        self.requests.drain(..self.requests.len().saturating_sub(64));
        assert!(self.completed_count <= self.started_count, "an operation ends once");
        // Bounded by the client operations plus one catch-up batch per peer.
        assert!(self.coordinator.op_count() <= CONFIG.op_count_max + 6 * LogSlice::COUNT_MAX);
    }

    fn read_log(&self, from: u64) -> LogSlice {
        let from = usize::try_from(from).unwrap() - 1;
        let entries = self.log[from..].iter().take(LogSlice::COUNT_MAX);
        let entries: Vec<_> = entries.map(|it| AlignedVec::clone(it)).collect();
        let end = from + entries.len();
        let is_last = end == self.log.len();
        LogSlice { entries, next: end as u64 + 1, lost_count: 0, is_last }
    }
}

#[test]
#[cfg_attr(not(fuzzing), ignore = "slow")]
fn fuzz_replica_answers_arbitrary_requests() {
    super::run!(Corpus::None, 150, 1_500, run_arbitrary_requests);
}

#[test]
#[cfg_attr(not(fuzzing), ignore = "slow")]
fn fuzz_coordinator_operations_end_once() {
    super::run!(Corpus::None, 150, 1_500, |source| {
        let mut harness = Harness::new(source);
        while !source.is_empty() {
            harness.step(source);
        }
    });
}
