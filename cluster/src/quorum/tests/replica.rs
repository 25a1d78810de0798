//! Tests of a single replica on its store: its replies and their durability conditions.

use std::assert_matches;
use std::time::Duration;

use super::kit::{Store, value};
use super::script::found;
use super::*;
use crate::model::hlc::HybridClock;
use crate::model::mutation::Mutation;
use crate::model::token::database::DatabaseZero;
use crate::model::{Timestamp, Version};
use crate::topology::tests::topology;
use crate::wire::message::{PeerRequest, Reply};

const REQUEST: u64 = 77;
const WALL: WallTime = WallTime::from_millis(1_000_000);

/// The replica of node 1.
struct Fixture {
    status: SlotStatus,
    store: Store,
    clock: HybridClock,
    view: View,
    replica_state: ReplicaState,
}

impl Fixture {
    fn new() -> Self {
        Self::in_cluster_of(3)
    }

    fn in_cluster_of(members: u16) -> Self {
        Self {
            status: SlotStatus::default(),
            store: Store::default(),
            clock: HybridClock::new(NodeId(1), Timestamp::ZERO, CONFIG.drift_max),
            view: view_of(topology(members, 3)),
            replica_state: ReplicaState::Serving,
        }
    }

    fn handle(&mut self, request: PeerRequest, mutation: &Mutation<'_>) -> Result<Response, Busy> {
        let context = Context {
            slot_status: &|_| self.status,
            ..replica_context(&self.view, self.replica_state, WALL)
        };
        let token = DatabaseZero::Sharded.slot(mutation.key).first();
        serve(&mut self.store, &mut self.clock, &context, request, token, mutation)
    }

    fn response_to(&mut self, kind: PeerRequestKind, mutation: &Mutation<'_>) -> Response {
        let request = PeerRequest { id: REQUEST, epoch: self.view.epoch(), kind };
        self.handle(request, mutation).unwrap()
    }

    /// Returns the reply to a request and the data that must be durable before it is sent.
    fn reply_and_hold(
        &mut self,
        kind: PeerRequestKind,
        mutation: &Mutation<'_>,
    ) -> (ReplyKind, Hold) {
        let response = self.response_to(kind, mutation);
        let Reply { id: request, kind, .. } = response.reply.expect("a request has a reply");
        assert_eq!(request, REQUEST);
        (kind, response.hold)
    }

    fn send(&mut self, kind: PeerRequestKind, mutation: &Mutation<'_>) -> ReplyKind {
        self.reply_and_hold(kind, mutation).0
    }

    fn read(&mut self) -> (ReplyKind, Option<Vec<u8>>) {
        let response = self.response_to(Read, &bare_key(0));
        assert_eq!(response.hold, Hold::Record);
        (response.reply.unwrap().kind, response.record.and_then(|it| value(&it)))
    }
}

fn version(number: u64) -> Version {
    if number == 0 {
        return Version::ZERO;
    }
    Version { timestamp: Timestamp(Timestamp::from_wall(WALL).0 + number), node: NodeId(2) }
}

/// Returns a write of `value` at version `number`.
fn put(value: &[u8], number: u64) -> Mutation<'_> {
    Mutation::new(b"k", Some(value), version(number))
}

fn bare_key(number: u64) -> Mutation<'static> {
    Mutation::new(b"k", None, version(number))
}

fn preempted(number: u64) -> ReplyKind {
    ReplyKind::Preempted { by: version(number) }
}

/// The reply to a write waits for the appended record, or for the newer record that superseded it.
#[test]
fn write_waits_for_its_own_or_newer_record() {
    let mut node = Fixture::new();
    assert_eq!(node.reply_and_hold(Write, &put(b"a", 5)), (WRITTEN, Hold::Appended));
    let replaced = ReplyKind::Written { replaced: true, leadership: Leadership::None };
    assert_eq!(node.reply_and_hold(Write, &put(b"b", 7)), (replaced, Hold::Appended));
    assert_eq!(node.reply_and_hold(Write, &put(b"c", 6)), (WRITTEN, Hold::Record));
    assert_eq!(node.read(), (found(), Some(b"b".to_vec())));
}

/// Most clocks were an hour ahead and were then corrected. A record from that time supersedes all
/// writes for an hour.
#[test]
fn write_losing_to_future_record_is_refused() {
    let mut one = Fixture::new();
    let hour = Duration::from_secs(3_600);
    let timestamp = Timestamp::from_wall(WALL + hour);
    let ahead = Mutation { version: Version { timestamp, node: NodeId(3) }, ..put(b"ahead", 1) };
    let token = DatabaseZero::Sharded.slot(ahead.key).first();
    assert_matches!(one.store.apply(token, &ahead), Ok(Applied::Won { .. }));
    let by = ReplyKind::Preempted { by: ahead.version };
    assert_eq!(one.reply_and_hold(Write, &put(b"a", 5)), (by, Hold::Nothing));
    // A record within the drift limit counts as a concurrent write.
    let mut one = Fixture::new();
    let timestamp = Timestamp::from_wall(WALL + CONFIG.drift_max);
    let ahead = Mutation { version: Version { timestamp, node: NodeId(3) }, ..put(b"ahead", 1) };
    assert_matches!(one.store.apply(token, &ahead), Ok(Applied::Won { .. }));
    assert_eq!(one.reply_and_hold(Write, &put(b"a", 5)), (WRITTEN, Hold::Record));
}

/// Rule P2.
#[test]
fn plain_write_yields_to_batch_and_flush() {
    let mut node = Fixture::new();
    node.status.pending = version(5);
    assert_eq!(node.reply_and_hold(Write, &put(b"a", 4)), (preempted(5), Hold::Nothing));
    assert_eq!(node.send(Write, &put(b"b", 5)), WRITTEN, "the batch has it as a witness");
    node.store.floor = version(8);
    assert_eq!(node.send(Write, &put(b"c", 8)), preempted(8));
    assert_eq!(
        node.send(Write, &put(b"d", 9)),
        ReplyKind::Written { replaced: true, leadership: Leadership::None }
    );
    assert_eq!(node.read(), (ReplyKind::Found { pending: version(5) }, Some(b"d".to_vec())));
}

/// A repair with request ID 0 is applied without a reply.
#[test]
fn unnumbered_repair_gets_no_answer() {
    let mut node = Fixture::new();
    let request = PeerRequest { id: 0, epoch: node.view.epoch(), kind: Repair };
    assert_eq!(node.handle(request, &put(b"a", 5)).unwrap().reply, None);
    assert_eq!(node.read(), (found(), Some(b"a".to_vec())));
}

/// A replica serves requests only in a serving state and in its own epoch.
#[test]
fn replica_serves_only_its_slots_and_epoch() {
    let (epoch, mutation) = (Fixture::new().view.epoch(), put(b"a", 5));
    let refused = |reason| ReplyKind::Refused { epoch, reason };
    for kind in [Read, Write, Repair] {
        let mut node = Fixture::new();
        for replica_state in [ReplicaState::Frozen, ReplicaState::Empty, ReplicaState::Recovering] {
            node.replica_state = replica_state;
            let reason = match replica_state {
                ReplicaState::Frozen => Reason::Frozen,
                ReplicaState::Empty => Reason::Empty,
                _ if matches!(kind, Write | Repair) => continue,
                _ => Reason::Recovering,
            };
            let response = node.reply_and_hold(kind, &mutation);
            assert_eq!(response, (refused(reason), Hold::Nothing), "{kind:?}");
        }
        let request = PeerRequest { id: REQUEST, epoch: epoch + 1, kind };
        let other = node.handle(request, &mutation).unwrap().reply.unwrap().kind;
        assert_eq!(other, refused(Reason::Epoch), "{kind:?}");
        assert!(node.store.records.is_empty());
    }
    let mut node = Fixture::new();
    node.replica_state = ReplicaState::Recovering;
    assert_eq!(
        node.send(Write, &mutation),
        written(Leadership::Unknown),
        "it may have lost a promise"
    );
    assert_eq!(node.send(Repair, &put(b"b", 6)), written(Leadership::Unknown));
}

#[test]
fn replica_rejects_keys_it_does_not_own() {
    let mut node = Fixture::in_cluster_of(4);
    let epoch = node.view.epoch();
    let is_foreign = |it: &Vec<u8>| !node.view.is_replica(DatabaseZero::Sharded.slot(it).first());
    let key = (0..1_000).map(|it| format!("k{it}").into_bytes()).find(is_foreign).unwrap();
    for replica_state in [ReplicaState::Serving, ReplicaState::Recovering] {
        node.replica_state = replica_state;
        let refused = ReplyKind::Refused { epoch, reason: Reason::NotReplica };
        assert_eq!(node.send(Write, &Mutation { key: &key, ..put(b"a", 5) }), refused);
    }
    assert!(node.store.records.is_empty());
}

#[test]
fn clock_request_is_always_served() {
    let mut node = Fixture::new();
    node.replica_state = ReplicaState::Empty;
    let request = PeerRequest { id: REQUEST, epoch: 0, kind: PeerRequestKind::Clock };
    let response = node.handle(request, &bare_key(0)).unwrap();
    assert_eq!(response.reply, Some(Reply::new(REQUEST, ReplyKind::Clock)));
    assert_eq!((response.record.is_none(), response.hold), (true, Hold::Nothing));
}

/// A version too far in the future is rejected. Any other version advances the clock.
#[test]
fn versions_advance_the_clock_unless_too_far() {
    let far = Timestamp::from_wall(WALL + CONFIG.drift_max + Duration::from_millis(1));
    let far = Version { timestamp: far, node: NodeId(2) };
    for kind in [Write, Repair] {
        let mut node = Fixture::new();
        let drift = ReplyKind::Refused { epoch: node.view.epoch(), reason: Reason::Drift };
        assert_eq!(node.send(kind, &Mutation { version: far, ..put(b"a", 0) }), drift, "{kind:?}");
        assert!(node.store.records.is_empty());
        node.send(kind, &put(b"a", 5));
        assert_eq!(node.clock.latest(), version(5).timestamp, "{kind:?}");
    }
    let mut node = Fixture::new();
    assert_eq!(
        node.send(Read, &Mutation { version: far, ..bare_key(0) }),
        ReplyKind::Omitted { version: Version::ZERO }
    );
    assert_eq!(node.clock.latest(), Timestamp::ZERO, "a read does not advance the clock");
}

/// A store error causes a rejection, and a busy store causes a retry.
#[test]
fn store_errors_refuse_and_busy_stores_retry() {
    for kind in [Write, Repair] {
        let mut node = Fixture::new();
        node.store.is_full = true;
        let full = ReplyKind::Refused { epoch: node.view.epoch(), reason: Reason::DiskFull };
        assert_eq!(node.reply_and_hold(kind, &put(b"a", 6)), (full, Hold::Nothing), "{kind:?}");
        assert_eq!(node.read(), (found(), None));
    }
    for kind in [Write, Repair, Read] {
        let mut node = Fixture::new();
        node.store.is_busy = true;
        let request = PeerRequest { id: REQUEST, epoch: node.view.epoch(), kind };
        assert_eq!(
            node.handle(request, &put(b"a", if kind == Read { 0 } else { 5 })).unwrap_err(),
            Busy,
            "{kind:?}"
        );
    }
}

/// The sender has learned of the flush of another database first.
#[test]
fn early_version_is_deferred_during_a_flush() {
    let flush = crate::topology::Change::FlushDatabase { timestamp: 1, database: 1 };
    let mut node = Fixture::new();
    let timestamp = Timestamp::from_wall(WALL + CONFIG.drift_max * 2);
    let mutation = Mutation { version: Version { timestamp, node: NodeId(2) }, ..put(b"a", 0) };
    let context = Context {
        frozen: crate::topology::FlushScope::of(&flush, &node.view.topology),
        ..replica_context(&node.view, node.replica_state, WALL)
    };
    let (epoch, token) = (node.view.epoch(), DatabaseZero::Sharded.slot(b"a").first());
    assert!(!context.frozen.contains(token.slot()));
    let request = PeerRequest { id: REQUEST, epoch, kind: Write };
    let response = serve(&mut node.store, &mut node.clock, &context, request, token, &mutation);
    let frozen = ReplyKind::Refused { epoch, reason: Reason::Frozen };
    assert_eq!(response.unwrap().reply, Some(Reply::new(REQUEST, frozen)));
}

#[test]
fn reservation_defers_writes_and_repairs() {
    let mut node = Fixture::new();
    node.status.leadership = Leadership::Promised(1, 2);
    assert_eq!(node.send(Write, &put(b"a", 1)), written(Leadership::Promised(1, 2)));
    (node.status.is_reserved, node.status.pending) = (true, version(5));
    let frozen = ReplyKind::Refused { epoch: node.view.epoch(), reason: Reason::Frozen };
    assert_eq!(node.send(Write, &put(b"b", 9)), frozen);
    assert_eq!(node.send(Repair, &put(b"b", 9)), frozen);
    node.status.is_reserved = false;
    assert_eq!(node.reply_and_hold(Repair, &put(b"c", 2)).1, Hold::Appended);
    assert_eq!(node.read().1, Some(b"c".to_vec()));
}

#[test]
fn record_is_omitted_unless_something_is_newer() {
    let mut node = Fixture::new();
    node.send(Write, &put(b"a", 5));
    let omitted = ReplyKind::Omitted { version: version(5) };
    for (known, pending, is_omitted) in [(4, 0, false), (5, 0, true), (6, 5, true), (5, 6, false)] {
        node.status.pending = version(pending);
        let Response { reply, record, hold } = node.response_to(Read, &bare_key(known));
        assert_eq!(
            (reply.unwrap().kind == omitted, record.is_none(), hold),
            (is_omitted, is_omitted, Hold::Record)
        );
    }
}

#[test]
fn long_value_is_sent_only_on_request() {
    let (mut node, value) = (Fixture::new(), vec![0; REPLY_BYTES_MAX + 1]);
    node.send(Write, &put(&value, 5));
    let lengths = [Read, PeerRequestKind::ReadLong].map(|kind| {
        let Response { reply, record, .. } = node.response_to(kind, &bare_key(0));
        let record = record.unwrap();
        let record = crate::model::mutation::access(&record).unwrap();
        assert_eq!(record.version, version(5));
        (matches!(reply.unwrap().kind, ReplyKind::Long { .. }), record.value.map(<[u8]>::len))
    });
    assert_eq!(lengths, [(true, None), (false, Some(value.len()))]);
}

/// Rule G3.
#[test]
fn record_above_cut_waits_for_batch_below() {
    for kind in [Write, Repair, PeerRequestKind::Merge] {
        for (pending, cut, waits) in
            [(Some(5), 4, false), (Some(5), 5, true), (Some(5), 7, false), (None, 5, false)]
        {
            let mut node = Fixture::new();
            node.status.pending = pending.map(version).unwrap_or_default();
            node.status.snapshot_cut = version(cut).timestamp;
            let reply = node.send(kind, &put(b"a", 7));
            assert_eq!(matches!(reply, ReplyKind::Refused { reason: Reason::Frozen, .. }), waits);
        }
    }
}
