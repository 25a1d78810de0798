//! Tests of a single replica on its store: its replies, their durability conditions, and the
//! lifetime of its promises.

use std::time::Duration;

use super::kit::{Store, value};
use super::*;
use crate::hlc::HybridClock;
use crate::model::{Timestamp, Version};
use crate::mutation::Mutation;
use crate::token::Slot;
use crate::topology::tests::topology;
use crate::wire::message::{PeerRequest, Reply};

const REQUEST: u64 = 77;
const WALL: WallTime = WallTime::from_millis(1_000_000);

/// The replica of node 1.
struct Fixture {
    replica: Replica,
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
            replica: Replica::new(Version::ZERO),
            store: Store::default(),
            clock: HybridClock::new(NodeId(1), Timestamp::ZERO, CONFIG.drift_max),
            view: view_of(topology(members, 3)),
            replica_state: ReplicaState::Serving,
        }
    }

    /// Restarts the node. Only the data in its store survives.
    fn restart(&mut self) {
        self.replica = Replica::new(self.store.promised);
    }

    fn handle(&mut self, request: PeerRequest, mutation: &Mutation<'_>) -> Result<Response, Busy> {
        let context = replica_context(&self.view, self.replica_state, WALL);
        let token = Slot::for_key(mutation.key).first();
        self.replica.handle(&mut self.store, &mut self.clock, &context, request, token, mutation)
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
        let response = self.response_to(Read, &ballot(0));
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

fn ballot(number: u64) -> Mutation<'static> {
    Mutation::new(b"k", None, version(number))
}

fn preempted(number: u64) -> ReplyKind {
    ReplyKind::Preempted { by: version(number).into() }
}

const FOUND_ACCEPTED: ReplyKind = ReplyKind::Found { is_accepted: true };
const FOUND_MERGED: ReplyKind = ReplyKind::Found { is_accepted: false };
const PROMISED: ReplyKind = ReplyKind::Promised { is_accepted: true };

/// The reply to a write waits for the appended record, or for the newer record that superseded it.
#[test]
fn write_waits_for_its_own_or_newer_record() {
    let mut node = Fixture::new();
    assert_eq!(node.reply_and_hold(Write, &put(b"a", 5)), (WRITTEN, Hold::Appended));
    let replaced = ReplyKind::Written { replaced: true };
    assert_eq!(node.reply_and_hold(Write, &put(b"b", 7)), (replaced, Hold::Appended));
    assert_eq!(node.reply_and_hold(Write, &put(b"c", 6)), (WRITTEN, Hold::Record));
    assert_eq!(node.read(), (FOUND_ACCEPTED, Some(b"b".to_vec())));
}

/// Most clocks were an hour ahead and were then corrected. A record from that time supersedes all
/// writes for an hour.
#[test]
fn write_losing_to_future_record_is_refused() {
    let mut one = Fixture::new();
    let hour = Duration::from_secs(3_600);
    let timestamp = Timestamp::from_wall(WALL + hour);
    let ahead = Mutation { version: Version { timestamp, node: NodeId(3) }, ..put(b"ahead", 1) };
    let token = Slot::for_key(ahead.key).first();
    assert!(matches!(one.store.apply(token, &ahead), Ok(Applied::Won { .. })));
    let by = ReplyKind::Preempted { by: ahead.version.into() };
    assert_eq!(one.reply_and_hold(Write, &put(b"a", 5)), (by, Hold::Nothing));
    // A record within the drift limit counts as a concurrent write.
    let mut one = Fixture::new();
    let timestamp = Timestamp::from_wall(WALL + CONFIG.drift_max);
    let ahead = Mutation { version: Version { timestamp, node: NodeId(3) }, ..put(b"ahead", 1) };
    assert!(matches!(one.store.apply(token, &ahead), Ok(Applied::Won { .. })));
    assert_eq!(one.reply_and_hold(Write, &put(b"a", 5)), (WRITTEN, Hold::Record));
}

/// A plain write must exceed both the promise and the last flush.
#[test]
fn plain_write_must_exceed_promise_and_flush() {
    let mut node = Fixture::new();
    assert_eq!(node.send(Prepare, &ballot(5)), PROMISED);
    for number in [4, 5] {
        let response = node.reply_and_hold(Write, &put(b"a", number));
        assert_eq!(response, (preempted(5), Hold::Nothing), "{number}");
    }
    assert_eq!(node.send(Write, &put(b"b", 6)), WRITTEN);
    node.store.floor = version(8);
    assert_eq!(node.send(Write, &put(b"c", 8)), preempted(8));
    assert_eq!(node.send(Write, &put(b"d", 9)), ReplyKind::Written { replaced: true });
    assert_eq!(node.read(), (FOUND_ACCEPTED, Some(b"d".to_vec())));
}

/// A promise requires a ballot above everything promised, accepted or flushed.
#[test]
fn promise_needs_the_highest_ballot() {
    let mut node = Fixture::new();
    assert_eq!(node.reply_and_hold(Prepare, &ballot(5)), (PROMISED, Hold::Promise));
    for number in [4, 5] {
        let response = node.reply_and_hold(Prepare, &ballot(number));
        assert_eq!(response, (preempted(5), Hold::Nothing), "{number}");
    }
    assert_eq!(node.send(Prepare, &ballot(6)), PROMISED);
    node.send(Write, &put(b"a", 7));
    assert_eq!(node.send(Prepare, &ballot(7)), preempted(7));
    let response = node.response_to(Prepare, &ballot(8));
    assert_eq!(response.reply.unwrap().kind, PROMISED);
    assert_eq!(response.record.and_then(|it| value(&it)), Some(b"a".to_vec()));
    node.store.floor = version(9);
    assert_eq!(node.send(Prepare, &ballot(9)), preempted(9));
    assert_eq!(node.send(Prepare, &ballot(10)), PROMISED);
}

/// The promise bound is persisted with a margin before the first promise is made.
#[test]
fn promise_bound_is_durable_before_first_promise() {
    let mut one = Fixture::new();
    one.send(Prepare, &ballot(5));
    let bound = one.store.promised;
    assert_eq!(bound.timestamp, Timestamp::last_of(WALL + PROMISE_BOUND_MARGIN));
    assert_eq!(bound.node, NodeId(u16::MAX), "applies to any other node in that time");
    assert_eq!(one.store.promise_count, 1);
    one.send(Prepare, &ballot(6));
    one.send(Prepare, &Mutation { version: bound, ..ballot(0) });
    assert_eq!(one.store.promise_count, 1, "the bound is inclusive");
    let beyond = Version { timestamp: Timestamp(bound.timestamp.0 + 1), node: NodeId(1) };
    one.send(Prepare, &Mutation { version: beyond, ..ballot(0) });
    assert_eq!(one.store.promise_count, 2);
    assert!(one.store.promised > beyond);
}

/// After a restart, every ballot up to the bound counts as promised.
#[test]
fn restart_treats_the_bound_as_promised() {
    let mut one = Fixture::new();
    one.send(Write, &put(b"a", 4));
    one.send(Prepare, &ballot(5));
    let bound = one.store.promised;
    one.restart();
    assert_eq!(one.replica.promise_count(), 0);
    let by_bound = ReplyKind::Preempted { by: bound.into() };
    let at_bound = Mutation { version: bound, ..put(b"b", 0) };
    for mutation in [put(b"b", 5), put(b"b", 9), at_bound] {
        for kind in [Write, Prepare, Accept] {
            assert_eq!(one.send(kind, &mutation), by_bound, "{kind:?}");
        }
    }
    assert_eq!(one.read(), (FOUND_MERGED, Some(b"a".to_vec())), "a promise may be forgotten");
    let beyond = Version { timestamp: Timestamp(bound.timestamp.0 + 1), node: NodeId(2) };
    let beyond_bound = Mutation { version: beyond, ..put(b"c", 0) };
    assert_eq!(one.send(Accept, &beyond_bound), ReplyKind::Accepted);
    assert_eq!(one.read(), (FOUND_ACCEPTED, Some(b"c".to_vec())));
}

#[test]
fn absent_record_is_always_certain() {
    let mut node = Fixture::new();
    assert_eq!(node.read(), (FOUND_ACCEPTED, None));
    node.send(Prepare, &ballot(5));
    node.restart();
    assert_eq!(node.read(), (FOUND_ACCEPTED, None));
}

/// The promised ballot is accepted, and lower ballots are not.
#[test]
fn accept_needs_at_least_the_promised_ballot() {
    let mut node = Fixture::new();
    node.send(Prepare, &ballot(5));
    assert_eq!(node.reply_and_hold(Accept, &put(b"a", 4)), (preempted(5), Hold::Nothing));
    assert_eq!(node.reply_and_hold(Accept, &put(b"b", 5)), (ReplyKind::Accepted, Hold::Appended));
    assert_eq!(node.read(), (FOUND_ACCEPTED, Some(b"b".to_vec())));
    // Other replicas promised this ballot, and it is above all versions known here.
    assert_eq!(node.send(Accept, &put(b"c", 6)), ReplyKind::Accepted);
    assert_eq!(node.send(Accept, &put(b"b", 5)), preempted(6), "it comes too late");
    node.send(Prepare, &ballot(7));
    assert_eq!(node.send(Accept, &put(b"d", 8)), ReplyKind::Accepted);
    assert_eq!(node.read(), (FOUND_ACCEPTED, Some(b"d".to_vec())));
}

#[test]
fn accept_is_idempotent() {
    let mut node = Fixture::new();
    node.send(Prepare, &ballot(5));
    node.send(Accept, &put(b"a", 5));
    assert_eq!(node.reply_and_hold(Accept, &put(b"a", 5)), (ReplyKind::Accepted, Hold::Appended));
    // The ballot was already accepted, so a higher promise to another proposer is irrelevant.
    node.send(Prepare, &ballot(9));
    assert_eq!(node.send(Accept, &put(b"a", 5)), ReplyKind::Accepted);
    assert_eq!(node.send(Prepare, &ballot(9)), preempted(9), "the promise still holds");
    node.restart();
    let bound = ReplyKind::Preempted { by: node.store.promised.into() };
    assert_eq!(node.send(Accept, &put(b"a", 5)), bound, "it may have been merged");
}

/// A record that reached the store another way is neither overwritten nor treated as accepted.
#[test]
fn merged_record_is_neither_overwritten_nor_accepted() {
    let mut node = Fixture::new();
    node.send(Prepare, &ballot(5));
    node.store.apply(Slot::for_key(b"k").first(), &put(b"a", 9)).unwrap();
    assert_eq!(node.send(Accept, &put(b"b", 5)), preempted(9));
    // At the floor, the record may have come from a merge that is no longer tracked.
    node.replica = Replica::new(version(9));
    assert_eq!(node.send(Accept, &put(b"a", 9)), preempted(9));
    assert_eq!(node.read(), (FOUND_MERGED, Some(b"a".to_vec())));
}

/// A repair that changes nothing leaves the record marked as accepted.
#[test]
fn redundant_repair_keeps_record_accepted() {
    let mut node = Fixture::new();
    node.send(Write, &put(b"b", 5));
    node.send(Prepare, &ballot(9));
    assert_eq!(node.send(Repair, &put(b"a", 4)), WRITTEN);
    assert_eq!(node.send(Repair, &put(b"b", 5)), WRITTEN);
    assert_eq!(node.read(), (FOUND_ACCEPTED, Some(b"b".to_vec())));
    // Once a repair has changed the record, later repairs do not restore that mark.
    node.send(Repair, &put(b"c", 6));
    node.send(Repair, &put(b"c", 6));
    node.send(Repair, &put(b"d", 7));
    assert_eq!(node.read(), (FOUND_MERGED, Some(b"d".to_vec())));
}

#[test]
fn repair_at_or_above_promise_releases_it() {
    for number in [5, 6] {
        let mut node = Fixture::new();
        node.send(Prepare, &ballot(5));
        assert_eq!(node.replica.promise_count(), 1);
        assert_eq!(node.reply_and_hold(Repair, &put(b"a", number)), (WRITTEN, Hold::Appended));
        assert_eq!(node.replica.promise_count(), 0, "{number}");
        assert_eq!(node.read(), (FOUND_ACCEPTED, Some(b"a".to_vec())));
        let response = node.send(Accept, &put(b"b", 5));
        if number == 6 {
            assert_eq!(response, preempted(6));
        }
    }
}

/// A repair with request ID 0 is applied without a reply.
#[test]
fn unnumbered_repair_gets_no_answer() {
    let mut node = Fixture::new();
    let request = PeerRequest { id: 0, epoch: node.view.epoch(), kind: Repair };
    assert_eq!(node.handle(request, &put(b"a", 5)).unwrap().reply, None);
    assert_eq!(node.read(), (FOUND_ACCEPTED, Some(b"a".to_vec())));
}

/// A flushed ballot is neither promised nor accepted again.
#[test]
fn flushed_ballots_are_refused() {
    let mut node = Fixture::new();
    node.send(Prepare, &ballot(5));
    node.store.floor = version(5);
    assert_eq!(node.send(Accept, &put(b"a", 5)), preempted(5), "though it was promised");
    assert_eq!(node.send(Accept, &put(b"a", 6)), ReplyKind::Accepted);
    // A version at the flush floor is rejected even without a promise.
    let mut node = Fixture::new();
    node.store.floor = version(8);
    assert_eq!(node.send(Accept, &put(b"a", 8)), preempted(8));
}

/// A promise is dropped exactly when the key's version reaches it.
#[test]
fn promise_lasts_until_a_version_reaches_it() {
    let mut node = Fixture::new();
    node.send(Prepare, &ballot(5));
    node.send(Accept, &put(b"a", 4));
    node.send(Write, &put(b"a", 4));
    assert_eq!(node.replica.promise_count(), 1);
    node.send(Accept, &put(b"a", 5));
    assert_eq!(node.replica.promise_count(), 0);
    node.send(Prepare, &ballot(6));
    node.send(Prepare, &ballot(7));
    assert_eq!(node.replica.promise_count(), 1, "a key has one");
    node.send(Write, &put(b"b", 8));
    assert_eq!(node.replica.promise_count(), 0);
}

/// When the promise limit is exceeded, the floor covers the oldest ones.
#[test]
fn excess_promises_fold_into_the_floor() {
    let mut node = Fixture::new();
    let keys: Vec<String> = (0..=PROMISE_COUNT_MAX).map(|it| format!("k{it}")).collect();
    let at = |index: usize| Mutation { key: keys[index].as_bytes(), ..ballot(index as u64 + 10) };
    node.send(Write, &Mutation { version: version(1), ..put(b"v", 0) });
    for index in 0..PROMISE_COUNT_MAX {
        assert_eq!(node.send(Prepare, &at(index)), PROMISED);
    }
    assert_eq!(node.read(), (FOUND_ACCEPTED, Some(b"v".to_vec())));
    assert_eq!(node.send(Write, &put(b"w", 2)), ReplyKind::Written { replaced: true });
    assert_eq!(node.send(Prepare, &at(PROMISE_COUNT_MAX)), PROMISED);
    assert_eq!(node.replica.promise_count(), PROMISE_COUNT_MAX);
    // The first promise was dropped, and all versions up to it count as promised.
    let first = Mutation { value: Some(b"v"), ..at(0) };
    assert_eq!(node.send(Write, &first), preempted(10));
    assert_eq!(node.send(Write, &put(b"x", 10)), preempted(10));
    assert_eq!(node.read(), (FOUND_MERGED, Some(b"w".to_vec())));
    assert_eq!(node.send(Accept, &Mutation { value: Some(b"v"), ..at(1) }), ReplyKind::Accepted);
}

/// A replica serves requests only in a serving state and in its own epoch.
#[test]
fn replica_serves_only_its_slots_and_epoch() {
    let (epoch, mutation) = (Fixture::new().view.epoch(), put(b"a", 5));
    let refused = |reason| ReplyKind::Refused { epoch, reason };
    for kind in [Read, Write, Repair, Prepare, Accept] {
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
        assert_eq!(node.replica.promise_count(), 0);
    }
    let mut node = Fixture::new();
    node.replica_state = ReplicaState::Recovering;
    assert_eq!(node.send(Write, &mutation), WRITTEN, "writes are accepted");
    assert_eq!(node.send(Repair, &put(b"b", 6)), WRITTEN);
}

#[test]
fn replica_rejects_keys_it_does_not_own() {
    let mut node = Fixture::in_cluster_of(4);
    let epoch = node.view.epoch();
    let is_foreign = |it: &Vec<u8>| !node.view.is_replica(Slot::for_key(it).first());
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
    let response = node.handle(request, &ballot(0)).unwrap();
    assert_eq!(response.reply, Some(Reply::new(REQUEST, ReplyKind::Clock)));
    assert_eq!((response.record.is_none(), response.hold), (true, Hold::Nothing));
}

/// A version too far in the future is rejected. Any other version advances the clock.
#[test]
fn versions_advance_the_clock_unless_too_far() {
    let far = Timestamp::from_wall(WALL + CONFIG.drift_max + Duration::from_millis(1));
    let far = Version { timestamp: far, node: NodeId(2) };
    for kind in [Write, Repair, Prepare, Accept] {
        let mut node = Fixture::new();
        let drift = ReplyKind::Refused { epoch: node.view.epoch(), reason: Reason::Drift };
        assert_eq!(node.send(kind, &Mutation { version: far, ..put(b"a", 0) }), drift, "{kind:?}");
        assert!(node.store.records.is_empty() && node.store.promised == Version::ZERO);
        node.send(kind, &put(b"a", 5));
        assert_eq!(node.clock.latest(), version(5).timestamp, "{kind:?}");
    }
    let mut node = Fixture::new();
    assert_eq!(node.send(Read, &Mutation { version: far, ..ballot(0) }), FOUND_ACCEPTED);
    assert_eq!(node.clock.latest(), Timestamp::ZERO, "a read does not advance the clock");
}

/// A store error causes a rejection, and a busy store causes a retry.
#[test]
fn store_errors_refuse_and_busy_stores_retry() {
    for kind in [Write, Repair, Accept] {
        let mut node = Fixture::new();
        node.send(Prepare, &ballot(5));
        node.store.is_full = true;
        let full = ReplyKind::Refused { epoch: node.view.epoch(), reason: Reason::DiskFull };
        assert_eq!(node.reply_and_hold(kind, &put(b"a", 6)), (full, Hold::Nothing), "{kind:?}");
        assert_eq!(node.replica.promise_count(), 1, "{kind:?}");
        assert_eq!(node.read(), (FOUND_ACCEPTED, None));
    }
    for kind in [Write, Repair, Accept, Prepare, Read] {
        let mut node = Fixture::new();
        node.store.is_busy = true;
        let request = PeerRequest { id: REQUEST, epoch: node.view.epoch(), kind };
        assert_eq!(node.handle(request, &put(b"a", 5)).unwrap_err(), Busy, "{kind:?}");
        assert_eq!((node.replica.promise_count(), node.store.promised), (0, Version::ZERO));
    }
}
