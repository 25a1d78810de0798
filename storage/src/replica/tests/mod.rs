//! Tests that use a file store on the simulated disk.

mod comparison;
mod expiries;
mod heads;

use std::assert_matches;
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
use crate::changes::{ChangeRead, change_log};
use crate::contract::{self, token_of, version};
use crate::disk::{Faults, SharedSpace, SimulatedDisk};
use crate::file::{FileOptions, FileStorage};

const START: WallTime = WallTime::from_millis(1_700_000_000_000);
const EPOCH: u64 = 1;
/// Size of the cache in bytes, enough for a few dozen of the values that these tests write.
const CACHE_BYTES: u64 = 32 << 10;
const TICK_COUNT_MAX: usize = 100_000;

fn context(view: &View) -> Context<'_> {
    Context {
        started_at: WallTime::EPOCH,
        reply_bytes_max: quorum::REPLY_BYTES_MAX,
        view,
        replica_state: ReplicaState::Serving,
        frozen: gridkv_cluster::topology::FlushScope::NONE,
        is_recovered: &|_| false,
        slot_status: &|_| quorum::SlotStatus::default(),
        wall: START,
    }
}

struct Fixture {
    shard: ReplicaStore<u32>,
    disk: SimulatedDisk,
    clock: HybridClock,
    view: View,
    now: Instant,
    /// The replies received, each with the source of its request.
    replies: Vec<(u32, ReplyKind, Option<AlignedVec>)>,
}

impl Fixture {
    fn new(durability: Durability) -> Self {
        Self::with_cache(durability, CACHE_BYTES)
    }

    fn with_cache(durability: Durability, cache_bytes_max: u64) -> Self {
        Self::open(SimulatedDisk::new(1, Faults::NONE), durability, cache_bytes_max)
    }

    fn open(disk: SimulatedDisk, durability: Durability, cache_bytes_max: u64) -> Self {
        let setup = FileOptions {
            cache_bytes_max,
            durability,
            segment_bytes: 1 << 20,
            scrub_interval: Duration::ZERO,
            directory: "simulated".to_owned(),
            space: SharedSpace::default(),
        };
        let options = contract::options(Tombstones::Keep);
        let (store, _) =
            FileStorage::open(disk.clone(), setup, &options, START).expect("the disk is intact");
        let member = Member {
            id: 1,
            node: 1,
            key: [0; 32],
            name: "a".to_owned(),
            address: ([127, 0, 0, 1], 7_000).into(),
            client_endpoint: None,
            zone: String::new(),
            weight: 1,
            ring_seed: 1,
            shard_count: 1,
            store: 1,
            version: VERSION,
        };
        let topology = Topology::bootstrap(1, contract::token_key().secret(), 1, member);
        assert_eq!(topology.epoch, EPOCH);
        let placement = Placement::new(&topology);
        let local = Some(topology.members[0].node());
        Self {
            shard: ReplicaStore::new(Box::new(store), durability),
            disk,
            clock: HybridClock::new(NodeId(1), version(0).timestamp, Duration::from_secs(1)),
            view: View::new(Arc::new(topology), Arc::new(placement), local),
            now: Instant::ZERO,
            replies: Vec::new(),
        }
    }

    fn request(
        &mut self,
        source: u32,
        kind: PeerRequestKind,
        request_id: u64,
        key: &[u8],
        value: Option<&[u8]>,
        timestamp: u64,
    ) {
        let context = context(&self.view);
        let mutation = Mutation::new(key, value, version(timestamp));
        let request = PeerRequest { id: request_id, epoch: EPOCH, kind };
        let response = self.shard.on_request(
            &mut self.clock,
            &context,
            source,
            token_of(key),
            request,
            &mutation,
        );
        self.replies
            .extend(response.map(|it| (it.source, it.reply.kind, it.record.as_deref().cloned())));
        self.take_replies();
    }

    fn write(&mut self, source: u32, key: &[u8], value: &[u8], timestamp: u64) {
        self.request(source, PeerRequestKind::Write, 1, key, Some(value), timestamp);
    }

    fn read(&mut self, source: u32, key: &[u8]) {
        self.request(source, PeerRequestKind::Read, 1, key, None, 0);
    }

    fn take_replies(&mut self) {
        while let Some(Response { source, reply, record, .. }) = self.shard.poll_reply() {
            assert_ne!(reply.id, 0, "a one-way request gets no reply");
            self.replies.push((source, reply.kind, record.as_deref().cloned()));
        }
    }

    fn tick(&mut self) {
        self.now = self.now + Duration::from_micros(10);
        self.shard.store_mut().tick(self.now);
        while let Some((ticket, result)) = self.shard.store_mut().poll_ready() {
            if !self.shard.on_ready(&mut self.clock, &context(&self.view), ticket, &result) {
                // The anti-entropy reply was sent without waiting for this ticket.
                self.shard.store_mut().release(ticket);
            }
            self.take_replies();
        }
        self.shard.release_durable();
        self.take_replies();
    }

    /// Drives the store until nothing is waiting, and returns the new replies in order.
    fn run_until_idle(&mut self) -> Vec<(u32, ReplyKind, Option<AlignedVec>)> {
        for _ in 0..TICK_COUNT_MAX {
            if self.shard.is_idle() {
                return std::mem::take(&mut self.replies);
            }
            self.tick();
        }
        panic!("the replica never became idle");
    }

    /// Writes more data than the cache holds, and waits until it is on disk.
    fn with_values_on_disk() -> Self {
        let mut fixture = Self::new(Durability::Commit);
        for number in 0..500_u32 {
            fixture.write(0, format!("key:{number}").as_bytes(), &[7; 500], u64::from(number) + 1);
        }
        assert_eq!(fixture.run_until_idle().len(), 500);
        fixture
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
    mutation::access(record?).expect("a valid archive").value.map(<[u8]>::to_vec)
}

#[test]
fn write_is_acknowledged_only_when_durable() {
    let mut fixture = Fixture::new(Durability::Commit);
    fixture.write(1, b"key", b"value", 1);
    fixture.read(2, b"key");
    assert!(fixture.replies.is_empty(), "no reply is sent before the write is durable");
    assert_eq!((fixture.shard.held_count(), fixture.shard.waiting_count()), (2, 0));
    let appended_at = fixture.shard.store().appended();
    let replies = fixture.run_until_idle();
    assert!(fixture.shard.store().durable() >= appended_at);
    assert_matches!(replies[0], (1, ReplyKind::Written { replaced: false, .. }, None));
    assert_matches!(replies[1], (2, ReplyKind::Found { .. }, Some(_)));
    assert_eq!(value_of(replies[1].2.as_ref()), Some(b"value".to_vec()));
}

#[test]
fn weak_durability_holds_no_reply() {
    let mut fixture = Fixture::new(Durability::None);
    fixture.write(1, b"key", b"value", 1);
    assert_matches!(fixture.replies[..], [(1, ReplyKind::Written { .. }, None)]);
    assert!(fixture.shard.is_idle());
    (0..1_000).for_each(|_| fixture.tick());
    let durable = fixture.shard.store().durable();
    assert!(durable < fixture.shard.store().appended(), "the commit is deferred");
}

#[test]
fn changed_durability_applies_to_an_open_store() {
    let mut fixture = Fixture::new(Durability::None);
    fixture.shard.set_durability(Durability::Commit);
    fixture.write(1, b"key", b"value", 1);
    assert!(fixture.replies.is_empty());
    // Without a commit request, the store would write only after a second.
    let started_at = fixture.now;
    assert_eq!(fixture.run_until_idle().len(), 1);
    assert!(fixture.now.saturating_since(started_at) < Duration::from_millis(500));
}

/// Messages about one key are processed in order, while messages about other keys overtake them.
#[test]
fn messages_keep_their_order_per_key() {
    let mut fixture = Fixture::with_values_on_disk();
    let (key, cached) = (fixture.key(false), fixture.key(true));
    fixture.read(1, &key);
    fixture.write(2, &key, b"new", 1_000);
    fixture.read(3, &key);
    assert_eq!((fixture.shard.waiting_count(), fixture.replies.len()), (3, 0));
    assert!(fixture.shard.waiting_bytes() > 0);
    fixture.read(4, &cached);
    assert_eq!(fixture.replies.len(), 1, "a cached read does not wait");
    let replies = fixture.run_until_idle();
    let sources: Vec<u32> = replies.iter().map(|(source, ..)| *source).collect();
    assert_eq!(sources, [4, 1, 2, 3]);
    assert_eq!(value_of(replies[1].2.as_ref()), Some(vec![7; 500]));
    assert_eq!(value_of(replies[3].2.as_ref()), Some(b"new".to_vec()));
    assert_eq!((fixture.shard.waiting_count(), fixture.shard.waiting_bytes()), (0, 0));
}

#[test]
fn repeated_waits_for_space_keep_order() {
    const COUNT: u32 = 300;
    let mut fixture = Fixture::new(Durability::Commit);
    for source in 0..COUNT {
        fixture.write(source, b"key", &[7; 200 << 10], u64::from(source) + 1);
    }
    let waiting_count = fixture.shard.waiting_count();
    assert!(waiting_count > 100, "the WAL applies backpressure");
    let value_bytes = waiting_count * (200 << 10);
    assert!((value_bytes..value_bytes * 2).contains(&fixture.shard.waiting_bytes()));
    let sources: Vec<u32> = fixture.run_until_idle().iter().map(|(source, ..)| *source).collect();
    assert_eq!(sources, (0..COUNT).collect::<Vec<_>>());
}

#[test]
fn backlog_of_a_hung_disk_is_bounded() {
    for (write_count, read_count) in [(1_000, 0), (1, 1_000)] {
        let mut fixture = Fixture::new(Durability::Commit);
        fixture.shard.set_backlog_limit(1 << 20);
        (1..=write_count).for_each(|time| fixture.write(1, b"key", &[7; 100 << 10], time));
        (0..read_count).for_each(|_| fixture.read(1, b"key"));
        assert!(fixture.shard.waiting_bytes() + fixture.shard.held_bytes < 2 << 20);
        let postponed = ReplyKind::Refused { epoch: EPOCH, reason: Reason::Frozen };
        assert!(fixture.replies.len() > 100 && fixture.replies.iter().all(|it| it.1 == postponed));
        fixture.run_until_idle();
        fixture.read(2, b"key");
        assert_matches!(fixture.run_until_idle()[..], [(2, ReplyKind::Found { .. }, Some(_))]);
    }
}

#[test]
fn queue_reads_its_record_once() {
    let mut fixture = Fixture::new(Durability::Commit);
    fixture.write(0, b"larger than the cache", &[7; 2 * CACHE_BYTES as usize], 1);
    fixture.run_until_idle();
    let before = fixture.disk.counts().read_count;
    (0..100).for_each(|source| fixture.read(source, b"larger than the cache"));
    assert_eq!(fixture.shard.waiting_count(), 100);
    assert_eq!(fixture.run_until_idle().len(), 100);
    assert_eq!(fixture.disk.counts().read_count, before + 1);
}

/// A write that waits for space retains the records loaded for the messages before it.
#[test]
#[ignore = "slow"]
fn loaded_record_is_released_after_its_waiters() {
    let mut fixture = Fixture::new(Durability::Commit);
    let (key, value) = (b"larger than the cache", [7; 2 * CACHE_BYTES as usize]);
    fixture.write(0, key, &value, 1);
    fixture.run_until_idle();
    for number in 0..300_u64 {
        fixture.write(0, &number.to_be_bytes(), &[7; 200 << 10], number + 2);
    }
    fixture.read(1, key);
    fixture.write(2, key, &value, 1_000);
    fixture.run_until_idle();
    fixture.read(3, key);
    assert_eq!(value_of(fixture.run_until_idle()[0].2.as_ref()), Some(value.to_vec()));
    assert!(fixture.shard.store().peek(token_of(key), key, START).record().is_err());
}

/// A message whose record cannot be read is rejected, and the next message proceeds.
#[test]
fn unreadable_record_fails_one_message() {
    let mut fixture = Fixture::with_values_on_disk();
    fixture.disk.set_faults(Faults { read_failure: 1.0, ..Faults::NONE });
    let key = fixture.key(false);
    fixture.read(1, &key);
    fixture.write(2, &key, b"new", 1_000);
    fixture.request(3, PeerRequestKind::Repair, 0, &key, Some(b"old"), 1);
    let replies = fixture.run_until_idle();
    let refused = ReplyKind::Refused { epoch: EPOCH, reason: Reason::Failed };
    assert_eq!((replies[0].0, replies[0].1), (1, refused));
    assert_matches!(replies[1..], [(2, ReplyKind::Written { .. }, None)], "a repair is one-way");
}

#[test]
fn failed_wal_releases_no_reply() {
    let mut fixture = Fixture::new(Durability::Commit);
    fixture.disk.set_faults(Faults { sync_failure: 1.0, ..Faults::NONE });
    fixture.write(1, b"key", b"value", 1);
    fixture.read(2, b"key");
    assert!(fixture.run_until_idle().is_empty());
    assert!(fixture.shard.store().has_failed());
    fixture.write(3, b"key", b"later", 2);
    let refused = ReplyKind::Refused { epoch: EPOCH, reason: Reason::Failed };
    assert_eq!(fixture.replies.pop().map(|(source, kind, _)| (source, kind)), Some((3, refused)));
}

/// Only a node without any data may join a cluster.
#[test]
fn empty_store_has_neither_values_nor_tombstones() {
    let mut fixture = Fixture::new(Durability::None);
    assert!(fixture.shard.is_empty());
    for (value, number) in [(Some(&b"value"[..]), 1), (None, 2)] {
        fixture.request(1, PeerRequestKind::Write, 1, b"key", value, number);
        assert!(!fixture.shard.is_empty());
    }
    for (through, is_empty) in [(1, false), (2, true)] {
        fixture.shard.clear_through(version(through)).unwrap();
        assert_eq!(fixture.shard.is_empty(), is_empty);
    }
}

#[test]
fn new_versions_exceed_writes_and_flushes() {
    let mut fixture = Fixture::new(Durability::None);
    fixture.write(1, b"key", b"value", 5);
    assert_eq!(fixture.shard.version_watermark(), version(5));
    let later = version(8);
    fixture.shard.clear(later).unwrap();
    assert_eq!(fixture.shard.version_watermark(), later);
}

/// Otherwise a write could be acknowledged and immediately removed.
#[test]
fn writes_must_exceed_the_flushed_version() {
    let mut fixture = Fixture::new(Durability::None);
    fixture.shard.clear(version(3)).unwrap();
    (3..=4).for_each(|number| fixture.write(1, b"key", b"value", number));
    assert_matches!(fixture.replies[0].1, ReplyKind::Preempted { .. });
    assert_matches!(fixture.replies[1].1, ReplyKind::Written { .. });
}

/// Followers see a change under the same durability rule by which clients are acknowledged.
#[test]
fn followers_see_changes_at_their_durability() {
    for durability in [Durability::None, Durability::Commit] {
        let mut fixture = Fixture::new(durability);
        let (log, reader) = change_log(0);
        let mut next = reader.next();
        assert!(!fixture.shard.publish_changes(), "there are no followers");
        fixture.shard.set_change_log(log);
        let set =
            |key, number| (token_of(key), Mutation::new(key, Some(b"value"), version(number)));
        fixture.write(1, b"a", b"value", 3);
        for (token, mutation) in [set(b"a", 2), set(b"b", 4)] {
            fixture.shard.apply(token, &mutation, START).unwrap();
        }
        let batch = [set(b"c", 5), set(b"d", 6)];
        fixture.shard.store_mut().admit(&batch, START).unwrap();
        fixture.shard.apply_all(&batch, &[], LentEdits::default(), START);
        fixture.shard.clear(version(9)).unwrap();
        assert_eq!(fixture.shard.publish_changes(), durability == Durability::None);
        while fixture.shard.store().durable() < fixture.shard.store().appended() {
            fixture.shard.store_mut().request_commit();
            fixture.tick();
        }
        assert_eq!(fixture.shard.publish_changes(), durability == Durability::Commit);
        let (mut seen, mut buffer) = (Vec::new(), AlignedVec::new());
        while next < reader.next() {
            seen.push(match reader.read(next, &mut buffer) {
                ChangeRead::Changed(mutation) => mutation.version,
                ChangeRead::Cleared(through) => through,
                other => panic!("{other:?}"),
            });
            next = next.next();
        }
        assert_eq!(seen, [3, 4, 5, 6, 9].map(version), "a superseded write is not logged");
    }
}

#[test]
fn direct_read_declines_whatever_must_wait() {
    let mut fixture = Fixture::with_values_on_disk();
    let (on_disk, cached) = (fixture.key(false), fixture.key(true));
    fixture.write(1, b"not durable", b"value", 1_000);
    let Fixture { shard, clock, view, .. } = &mut fixture;
    let is_served = |key| shard.try_read(clock, &context(view), token_of(key), key).is_some();
    assert_eq!([&cached[..], &on_disk, b"not durable"].map(is_served), [true, false, false]);
}

#[test]
fn observer_learns_of_every_change() {
    let changes: [fn(&mut Fixture, Token, Mutation<'_>); 6] = [
        |it, _, write| it.write(1, write.key, b"value", 2),
        |it, token, write| assert!(it.shard.apply(token, &write, START).is_ok()),
        |it, token, write| it.shard.merge(token, &write, START, Reserve::Repair).unwrap(),
        |it, token, write| it.shard.apply_all(&[(token, write)], &[], LentEdits::default(), START),
        |it, _, write| it.shard.clear(write.version).unwrap(),
        |it, _, _| assert_eq!(it.shard.store_mut().collect_expired(1_000, WallTime::MAX), 1),
    ];
    for (change, is_in_memory) in changes.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let (mut fixture, token) = (Fixture::new(Durability::None), token_of(b"key"));
        if is_in_memory {
            let store = crate::MemoryStorage::new(&contract::options(Tombstones::Keep));
            fixture.shard = ReplicaStore::new(Box::new(store), Durability::Commit);
        }
        let write = |number| Mutation::new(b"key", Some(b"value"), version(number));
        fixture.write(1, b"other", b"value", 1);
        fixture.run_until_idle();
        fixture.shard.apply(token, &write(1).with_expiry(Some(START)), START).unwrap();
        let (sender, events) = crossbeam_channel::unbounded();
        fixture.shard.set_observer(Rc::new(move |_| sender.send(()).unwrap()));
        change(&mut fixture, token, write(2));
        assert_eq!(events.len(), 1);
    }
}

#[test]
fn purge_of_an_empty_range_is_not_reported() {
    let (mut fixture, token) = (Fixture::new(Durability::None), token_of(b"key"));
    fixture.write(1, b"key", b"value", 1);
    let (sender, events) = crossbeam_channel::unbounded();
    fixture.shard.set_observer(Rc::new(move |_| sender.send(()).unwrap()));
    for _ in 0..2 {
        assert_eq!((fixture.shard.purge_range(token, token, 1), events.len()), (None, 1));
    }
}
