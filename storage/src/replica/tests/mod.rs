//! Tests that use a file store on the simulated disk.

mod comparison;

use std::sync::Arc;
use std::time::Duration;

use gridkv_cluster::quorum::{ReplicaState, View};
use gridkv_cluster::topology::placement::Placement;
use gridkv_cluster::topology::{Member, Topology};
use gridkv_cluster::wire::VERSION;
use gridkv_cluster::wire::message::PeerRequestKind;
use gridkv_cluster::{Instant, NodeId, WallTime};

use super::*;
use crate::backend::Tombstones;
use crate::changes::{Seen, change_log};
use crate::contract::{self, token_of, version};
use crate::disk::{Faults, SharedSpace, SimulatedDisk};
use crate::file::{FileStorage, Setup};

const START: WallTime = WallTime::from_millis(1_700_000_000_000);
const EPOCH: u64 = 1;
/// Size of the cache in bytes, enough for a few dozen of the values that these tests write.
const CACHE_BYTES: u64 = 32 << 10;
const TICK_COUNT_MAX: usize = 100_000;

fn context(view: &View) -> Context<'_> {
    Context {
        started: WallTime::EPOCH,
        view,
        replica_state: ReplicaState::Serving,
        is_complete: &|_| false,
        wall: START,
    }
}

struct World {
    shard: Replicated<u32>,
    disk: SimulatedDisk,
    clock: HybridClock,
    view: View,
    now: Instant,
    /// The replies received, each with the source of its request.
    replies: Vec<(u32, ReplyKind, Option<AlignedVec>)>,
}

impl World {
    fn new(durability: Durability) -> Self {
        Self::with_cache(durability, CACHE_BYTES)
    }

    fn with_cache(durability: Durability, cache_bytes_max: u64) -> Self {
        let disk = SimulatedDisk::new(1, Faults::NONE);
        let setup = Setup {
            cache_bytes_max,
            durability,
            segment_bytes: 1 << 20,
            scrub_interval: Duration::ZERO,
            directory: "simulated".to_owned(),
            space: SharedSpace::default(),
        };
        let options = contract::options(Tombstones::Keep);
        let (store, _) =
            FileStorage::open(disk.clone(), setup, &options, START).expect("the disk is empty");
        let member = Member {
            id: 1,
            node: 1,
            key: [0; 32],
            name: "a".to_owned(),
            address: ([127, 0, 0, 1], 7_000).into(),
            clients: None,
            zone: String::new(),
            weight: 1,
            place: 1,
            shard_count: 1,
            store: 1,
            version: VERSION,
        };
        let topology = Topology::first(1, contract::token_key().secret(), 1, member);
        assert_eq!(topology.epoch, EPOCH);
        let placement = Placement::new(&topology);
        let own = Some(topology.members[0].node());
        Self {
            shard: Replicated::new(Box::new(store), durability),
            disk,
            clock: HybridClock::new(NodeId(1), version(0).timestamp, Duration::from_secs(1)),
            view: View::new(Arc::new(topology), Arc::new(placement), own),
            now: Instant::ZERO,
            replies: Vec::new(),
        }
    }

    fn ask(
        &mut self,
        source: u32,
        kind: PeerRequestKind,
        request: u64,
        key: &[u8],
        value: Option<&[u8]>,
        number: u64,
    ) {
        let context = context(&self.view);
        let mutation = Mutation::new(key, value, version(number));
        let ask = PeerRequest { request, epoch: EPOCH, kind };
        self.shard.ask(&mut self.clock, &context, source, token_of(key), ask, &mutation);
        self.take_replies();
    }

    fn write(&mut self, source: u32, key: &[u8], value: &[u8], number: u64) {
        self.ask(source, PeerRequestKind::Write, 1, key, Some(value), number);
    }

    fn read(&mut self, source: u32, key: &[u8]) {
        self.ask(source, PeerRequestKind::Read, 1, key, None, 0);
    }

    fn take_replies(&mut self) {
        while let Some(Response { source, reply, record, .. }) = self.shard.poll_reply() {
            assert_ne!(reply.request, 0, "a one-way request gets no reply");
            self.replies.push((source, reply.kind, record));
        }
    }

    fn turn(&mut self) {
        self.now = self.now + Duration::from_micros(10);
        self.shard.store_mut().turn(self.now);
        while let Some((ticket, result)) = self.shard.store_mut().poll_ready() {
            if !self.shard.on_ready(&mut self.clock, &context(&self.view), ticket, &result) {
                // The anti-entropy reply was sent without waiting for this ticket.
                self.shard.store_mut().release(ticket);
            }
            self.take_replies();
        }
        self.shard.settle();
        self.take_replies();
    }

    /// Drives the store until nothing is waiting, and returns the new replies in order.
    fn settled(&mut self) -> Vec<(u32, ReplyKind, Option<AlignedVec>)> {
        for _ in 0..TICK_COUNT_MAX {
            if self.shard.is_settled() {
                return std::mem::take(&mut self.replies);
            }
            self.turn();
        }
        panic!("the replica never became idle");
    }

    /// Writes more data than the cache holds, and waits until it is on disk.
    fn with_values_on_disk() -> Self {
        let mut world = Self::new(Durability::Commit);
        for number in 0..500_u32 {
            world.write(0, format!("key:{number}").as_bytes(), &[7; 500], u64::from(number) + 1);
        }
        assert_eq!(world.settled().len(), 500);
        world
    }

    /// Returns the first key whose value is, or is not, in memory.
    fn key(&self, is_in_memory: bool) -> Vec<u8> {
        let mut keys = (0..500).map(|number| format!("key:{number}").into_bytes());
        let store = self.shard.store();
        let is_found = |key: &Vec<u8>| store.peek(token_of(key), key, START).record().is_ok();
        keys.find(|key| is_found(key) == is_in_memory).expect("only some keys are cached")
    }
}

fn value_of(record: Option<&AlignedVec>) -> Option<Vec<u8>> {
    mutation::access(record?).unwrap().value.map(<[u8]>::to_vec)
}

#[test]
fn write_is_answered_only_when_durable() {
    let mut world = World::new(Durability::Commit);
    world.write(1, b"key", b"value", 1);
    world.read(2, b"key");
    assert!(world.replies.is_empty(), "no reply is sent before the write is durable");
    assert_eq!((world.shard.held_count(), world.shard.waiting_count()), (2, 0));
    let appended_at = world.shard.store().appended();
    let replies = world.settled();
    assert!(world.shard.store().durable() >= appended_at);
    assert!(matches!(replies[0], (1, ReplyKind::Written { replaced: false }, None)));
    assert!(matches!(replies[1], (2, ReplyKind::Found { .. }, Some(_))));
    assert_eq!(value_of(replies[1].2.as_ref()), Some(b"value".to_vec()));
}

#[test]
fn promise_reply_waits_for_durable_watermark() {
    let mut world = World::new(Durability::Commit);
    world.ask(1, PeerRequestKind::Prepare, 1, b"key", None, 5);
    assert!(world.replies.is_empty());
    assert!(world.shard.store().promised() >= version(5));
    assert!(matches!(world.settled()[..], [(1, ReplyKind::Promised { .. }, None)]));
    world.ask(2, PeerRequestKind::Prepare, 1, b"other", None, 6);
    // The durable watermark already covers this ballot, so the reply is not held.
    assert!(matches!(world.replies[..], [(2, ReplyKind::Promised { .. }, None)]));
    assert_eq!(world.shard.promise_count(), 2);
}

#[test]
fn weak_durability_holds_no_answer() {
    let mut world = World::new(Durability::None);
    world.write(1, b"key", b"value", 1);
    assert!(matches!(world.replies[..], [(1, ReplyKind::Written { .. }, None)]));
    assert!(world.shard.is_settled());
    (0..1_000).for_each(|_| world.turn());
    let durable = world.shard.store().durable();
    assert!(durable < world.shard.store().appended(), "the commit is deferred");
}

#[test]
fn changed_durability_applies_to_an_open_store() {
    let mut world = World::new(Durability::None);
    world.shard.set_durability(Durability::Commit);
    world.write(1, b"key", b"value", 1);
    assert!(world.replies.is_empty());
    // Without a commit request, the store would write only after a second.
    let started_at = world.now;
    assert_eq!(world.settled().len(), 1);
    assert!(world.now.saturating_since(started_at) < Duration::from_millis(500));
}

/// Messages about one key are processed in order, while messages about other keys overtake them.
#[test]
fn messages_keep_their_order_per_key() {
    let mut world = World::with_values_on_disk();
    let (key, cached) = (world.key(false), world.key(true));
    world.read(1, &key);
    world.write(2, &key, b"new", 1_000);
    world.read(3, &key);
    assert_eq!((world.shard.waiting_count(), world.replies.len()), (3, 0));
    assert!(world.shard.waiting_bytes() > 0);
    world.read(4, &cached);
    assert_eq!(world.replies.len(), 1, "a cached read does not wait");
    let replies = world.settled();
    let sources: Vec<u32> = replies.iter().map(|(source, ..)| *source).collect();
    assert_eq!(sources, [4, 1, 2, 3]);
    assert_eq!(value_of(replies[1].2.as_ref()), Some(vec![7; 500]));
    assert_eq!(value_of(replies[3].2.as_ref()), Some(b"new".to_vec()));
    assert_eq!((world.shard.waiting_count(), world.shard.waiting_bytes()), (0, 0));
}

#[test]
fn repeated_waits_for_space_keep_order() {
    const COUNT: u32 = 400;
    let mut world = World::new(Durability::Commit);
    for source in 0..COUNT {
        world.write(source, b"key", &[7; 200 << 10], u64::from(source) + 1);
    }
    let waiting_count = world.shard.waiting_count();
    assert!(waiting_count > 100, "the WAL applies backpressure");
    let value_bytes = waiting_count * (200 << 10);
    assert!((value_bytes..value_bytes * 2).contains(&world.shard.waiting_bytes()));
    let sources: Vec<u32> = world.settled().iter().map(|(source, ..)| *source).collect();
    assert_eq!(sources, (0..COUNT).collect::<Vec<_>>());
}

#[test]
fn queue_reads_its_record_once() {
    let mut world = World::new(Durability::Commit);
    world.write(0, b"larger than the cache", &[7; 2 * CACHE_BYTES as usize], 1);
    world.settled();
    let before = world.disk.counts().read_count;
    (0..100).for_each(|source| world.read(source, b"larger than the cache"));
    assert_eq!(world.shard.waiting_count(), 100);
    assert_eq!(world.settled().len(), 100);
    assert_eq!(world.disk.counts().read_count, before + 1);
}

/// A write that waits for space retains the records loaded for the messages before it.
#[test]
fn loaded_record_is_released_after_its_waiters() {
    let mut world = World::new(Durability::Commit);
    let (key, value) = (b"larger than the cache", [7; 2 * CACHE_BYTES as usize]);
    world.write(0, key, &value, 1);
    world.settled();
    for number in 0..300_u64 {
        world.write(0, &number.to_be_bytes(), &[7; 200 << 10], number + 2);
    }
    world.read(1, key);
    world.write(2, key, &value, 1_000);
    world.settled();
    world.read(3, key);
    assert_eq!(value_of(world.settled()[0].2.as_ref()), Some(value.to_vec()));
    assert!(world.shard.store().peek(token_of(key), key, START).record().is_err());
}

/// A message whose record cannot be read is rejected, and the next message proceeds.
#[test]
fn unreadable_record_fails_one_message() {
    let mut world = World::with_values_on_disk();
    world.disk.set_faults(Faults { read_failure: 1.0, ..Faults::NONE });
    let key = world.key(false);
    world.read(1, &key);
    world.write(2, &key, b"new", 1_000);
    world.ask(3, PeerRequestKind::Repair, 0, &key, Some(b"old"), 1);
    let replies = world.settled();
    let refused = ReplyKind::Refused { epoch: EPOCH, reason: Reason::Failed };
    assert_eq!((replies[0].0, replies[0].1), (1, refused));
    assert!(matches!(replies[1..], [(2, ReplyKind::Written { .. }, None)]), "a repair is one-way");
}

#[test]
fn failed_log_releases_no_answer() {
    let mut world = World::new(Durability::Commit);
    world.disk.set_faults(Faults { sync_failure: 1.0, ..Faults::NONE });
    world.write(1, b"key", b"value", 1);
    world.read(2, b"key");
    assert!(world.settled().is_empty());
    assert!(world.shard.store().has_failed());
    world.write(3, b"key", b"later", 2);
    let refused = ReplyKind::Refused { epoch: EPOCH, reason: Reason::Failed };
    assert_eq!(world.replies.pop().map(|(source, kind, _)| (source, kind)), Some((3, refused)));
}

/// Only a node without any data may join a cluster.
#[test]
fn empty_store_has_neither_values_nor_tombstones() {
    let mut world = World::new(Durability::None);
    assert!(world.shard.is_empty());
    for (value, number) in [(Some(&b"value"[..]), 1), (None, 2)] {
        world.ask(1, PeerRequestKind::Write, 1, b"key", value, number);
        assert!(!world.shard.is_empty());
    }
    for (through, is_empty) in [(1, false), (2, true)] {
        world.shard.clear_through(version(through)).unwrap();
        assert_eq!(world.shard.is_empty(), is_empty);
    }
}

#[test]
fn new_versions_exceed_writes_promises_and_flushes() {
    let mut world = World::new(Durability::None);
    world.write(1, b"key", b"value", 5);
    assert_eq!(world.shard.resume_after(), version(5));
    world.ask(1, PeerRequestKind::Prepare, 1, b"key", None, 7);
    let promised = world.shard.store().promised();
    assert!(promised >= version(7));
    assert_eq!(world.shard.resume_after(), promised);
    let later = version(promised.timestamp.0 + 1);
    world.shard.clear(later).unwrap();
    assert_eq!(world.shard.resume_after(), later);
}

/// Otherwise consensus could choose a write that is immediately removed.
#[test]
fn promises_exceed_accepted_and_flushed_versions() {
    let mut world = World::new(Durability::None);
    world.write(1, b"key", b"value", 5);
    world.shard.clear(version(3)).unwrap();
    let ballots =
        [(&b"key"[..], 5, false), (b"key", 6, true), (b"other", 3, false), (b"other", 4, true)];
    for (key, ballot, is_above) in ballots {
        world.replies.clear();
        world.ask(1, PeerRequestKind::Prepare, 1, key, None, ballot);
        let [(1, kind, _)] = world.replies[..] else { panic!("{:?}", world.replies) };
        assert_eq!(matches!(kind, ReplyKind::Promised { .. }), is_above, "{kind:?}");
    }
}

/// Followers see a change under the same durability rule by which clients are acknowledged.
#[test]
fn followers_see_changes_at_their_durability() {
    for durability in [Durability::None, Durability::Commit] {
        let mut world = World::new(durability);
        let (log, reader) = change_log(0);
        let mut next = reader.next();
        assert!(!world.shard.publish_changes(), "there are no followers");
        world.shard.set_changes(log);
        let set =
            |key, number| (token_of(key), Mutation::new(key, Some(b"value"), version(number)));
        world.write(1, b"a", b"value", 3);
        for (token, mutation) in [set(b"a", 2), set(b"b", 4)] {
            world.shard.apply(token, &mutation, START).unwrap();
        }
        let joined = [set(b"c", 5), set(b"d", 6)];
        world.shard.store_mut().admit(&joined, START).unwrap();
        world.shard.apply_all(&joined, START);
        world.shard.clear(version(9)).unwrap();
        assert_eq!(world.shard.publish_changes(), durability == Durability::None);
        while world.shard.store().durable() < world.shard.store().appended() {
            world.shard.store_mut().request_commit();
            world.turn();
        }
        assert_eq!(world.shard.publish_changes(), durability == Durability::Commit);
        let (mut seen, mut buffer) = (Vec::new(), AlignedVec::new());
        while next < reader.next() {
            seen.push(match reader.read(next, &mut buffer) {
                Seen::Changed(mutation) => mutation.version,
                Seen::Cleared(through) => through,
                other => panic!("{other:?}"),
            });
            next = next.next();
        }
        assert_eq!(seen, [3, 4, 5, 6, 9].map(version), "a superseded write is not logged");
    }
}
