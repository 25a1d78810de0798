//! Tests of a single replica as an acceptor: which requests it accepts or rejects, and which
//! records it reports as accepted.

use super::kit::Store;
use super::script::record;
use super::*;
use crate::hlc::HybridClock;
use crate::model::{Timestamp, Version};
use crate::mutation::Mutation;
use crate::topology::tests::topology;
use crate::wire::message::PeerRequest;

const ACCEPTED: ReplyKind = ReplyKind::Accepted;

struct Acceptor {
    replica: Replica,
    store: Store,
    clock: HybridClock,
    view: View,
}

impl Acceptor {
    fn new() -> Self {
        let view = view_of(topology(3, 3));
        let clock = HybridClock::new(NodeId(1), Timestamp(0), CONFIG.drift_max);
        Self { replica: Replica::new(Version::ZERO), store: Store::default(), clock, view }
    }

    fn restart(&mut self) {
        self.replica = Replica::new(self.store.promised);
    }

    fn send_in_epoch(
        &mut self,
        epoch: u64,
        kind: PeerRequestKind,
        mutation: &Mutation<'_>,
    ) -> ReplyKind {
        let token = self.view.placement.token(mutation.key);
        let wall = WallTime::from_millis(10_000);
        let context = replica_context(&self.view, ReplicaState::Serving, wall);
        let request = PeerRequest { id: 1, epoch, kind };
        let (store, clock) = (&mut self.store, &mut self.clock);
        let response = self.replica.handle(store, clock, &context, request, token, mutation);
        response.unwrap().reply.unwrap().kind
    }

    fn send(&mut self, kind: PeerRequestKind, version: u64) -> ReplyKind {
        let epoch = self.view.epoch();
        self.send_in_epoch(epoch, kind, &record(b"k", &version.to_be_bytes(), version))
    }
}

fn version(number: u64) -> Version {
    record(b"k", b"", number).version
}

fn preempted(by: u64) -> ReplyKind {
    ReplyKind::Preempted { by: version(by).into() }
}

fn found(is_accepted: bool) -> ReplyKind {
    ReplyKind::Found { is_accepted }
}

fn promised(is_accepted: bool) -> ReplyKind {
    ReplyKind::Promised { is_accepted }
}

/// A record merged below a promise is returned, but not as accepted.
#[test]
fn merge_below_a_promise_is_reported_unsure() {
    let mut acceptor = Acceptor::new();
    assert_eq!(acceptor.send(Accept, 5), ACCEPTED);
    assert_eq!(acceptor.send(Read, 0), found(true));
    assert_eq!(acceptor.send(Prepare, 9), promised(true));
    assert_eq!(acceptor.send(Repair, 7), WRITTEN);
    assert_eq!(acceptor.send(Read, 0), found(false));
    assert_eq!(acceptor.send(Prepare, 11), promised(false), "the first may still proceed");
    assert_eq!(acceptor.send(Accept, 11), ACCEPTED);
    assert_eq!(acceptor.send(Read, 0), found(true));
}

#[test]
fn merge_below_a_promise_is_not_accepted() {
    let mut acceptor = Acceptor::new();
    assert_eq!(acceptor.send(Prepare, 9), promised(true));
    assert_eq!(acceptor.send(Repair, 7), WRITTEN);
    // The promised proposer continues from an empty key.
    assert_eq!(acceptor.send(Accept, 7), preempted(9));
    assert_eq!(acceptor.send(Accept, 9), ACCEPTED);
    assert_eq!(acceptor.send(Accept, 9), ACCEPTED, "idempotent");
}

#[test]
fn ballots_below_floor_are_never_accepted() {
    let mut acceptor = Acceptor::new();
    assert_eq!(acceptor.send(Accept, 5), ACCEPTED);
    assert_eq!(acceptor.send(Prepare, 9), promised(true));
    acceptor.restart();
    assert_eq!(acceptor.send(Read, 0), found(false), "a promise may be forgotten");
    let bound = ReplyKind::Preempted { by: acceptor.store.promised.into() };
    for number in [5, 9] {
        assert_eq!(acceptor.send(Accept, number), bound);
        assert_eq!(acceptor.send(Write, number), bound);
    }
    let through = acceptor.store.promised.timestamp.0;
    assert_eq!(acceptor.send(Accept, through + 1), ACCEPTED);
    assert_eq!(acceptor.send(Read, 0), found(true));
}

/// The floor is the highest promise that was evicted.
#[test]
fn ballot_equal_to_the_bound_is_preempted() {
    let mut acceptor = Acceptor::new();
    acceptor.replica = Replica::new(version(9));
    for kind in [Write, Accept, Prepare] {
        assert_eq!(acceptor.send(kind, 9), preempted(9), "{kind:?}");
    }
    assert_eq!(acceptor.send(Accept, 10), ACCEPTED);
}

#[test]
fn proposal_below_a_flush_is_not_accepted() {
    let mut acceptor = Acceptor::new();
    acceptor.store.floor = version(9);
    for kind in [Write, Accept, Prepare] {
        for number in [8, 9] {
            assert_eq!(acceptor.send(kind, number), preempted(9), "{kind:?}");
        }
    }
    assert_eq!(acceptor.send(Accept, 10), ACCEPTED);
}

#[test]
fn another_epoch_is_not_served() {
    let mut acceptor = Acceptor::new();
    let epoch = acceptor.view.epoch();
    let refused = ReplyKind::Refused { epoch, reason: Reason::Epoch };
    for kind in [Read, Write, Prepare, Accept, Repair] {
        for other in [epoch - 1, epoch + 1] {
            let record = record(b"k", b"v", 5);
            assert_eq!(acceptor.send_in_epoch(other, kind, &record), refused, "{kind:?}");
        }
    }
    assert!(acceptor.store.records.is_empty());
    assert_eq!(acceptor.replica.promise_count(), 0);
}
