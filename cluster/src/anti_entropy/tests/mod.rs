//! Tests in which anti-entropy must converge nodes with different data.

mod distant;
mod streams;

use std::assert_matches;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::*;
use crate::model::mutation;
use crate::model::token::Slot;
use crate::topology::placement::Placement;
use crate::topology::tests::{member, topology};
use crate::topology::{Change, Topology};
use crate::wire::anti_entropy::{ComparisonRequest, RecordsWriter, Summary};
use crate::wire::message::Leadership;

const CONFIG: Config = Config {
    request_timeout: Duration::from_secs(1),
    quorums: QuorumConfig { write: None, read: None },
    drift_max: Duration::from_millis(500),
    interval: Duration::from_secs(600),
    bytes_per_second: None,
    section_slots: 256,
    stream_count_min: None,
};

/// The records of one node. Each token represents one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ReplicaData(BTreeMap<Token, Version>);

impl Versions for ReplicaData {
    fn scan_versions(
        &self,
        TokenRange { first: from, last: to }: TokenRange,
        budget: usize,
        visit: &mut dyn FnMut(Token, Version),
    ) -> Result<Option<Token>, Stalled> {
        if STALL_COUNTDOWN.replace(STALL_COUNTDOWN.get().wrapping_sub(1)) == 0 {
            return Err(Stalled);
        }
        let mut entries = self.0.range(from..=to);
        entries.by_ref().take(budget).for_each(|(token, version)| visit(*token, *version));
        Ok(entries.next().map(|(token, _)| *token))
    }

    fn is_damaged(&self) -> bool {
        self.0.contains_key(&CORRUPT)
    }

    fn is_disk_full(&self) -> bool {
        self.0.contains_key(&DISK_FULL)
    }

    fn has_backlog(&self) -> bool {
        self.0.contains_key(&BACKLOG)
    }

    fn garbage(&self) -> GarbageStats {
        let tombstone_count = self.0.contains_key(&TOMBSTONE).into();
        GarbageStats { key_count: self.0.len() as u64, tombstone_count, is_urgent: false }
    }
}

thread_local! {
    /// The number of scans that succeed before one stalls.
    static STALL_COUNTDOWN: Cell<u64> = const { Cell::new(u64::MAX) };
}

/// A store that contains this token has a full disk.
const DISK_FULL: Token = Token(0xf011);
/// A store that contains this token is behind with its writes.
const BACKLOG: Token = Token(0x510);
/// The token that represents a deleted key.
const TOMBSTONE: Token = Token(0xdead);
/// A store that contains this token reports corrupt files.
const CORRUPT: Token = Token(0xbad);

fn version(millis: u64) -> Version {
    Version { timestamp: Timestamp(millis << 16), node: NodeId(1) }
}

/// Returns `count` keys spread over the token space.
fn dataset(count: u64) -> ReplicaData {
    let token = |index: u64| Token(index.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    ReplicaData((0..count).map(|index| (token(index), version(100_000 + index))).collect())
}

/// Returns a replica's reply with at most `count` records.
fn respond(
    replicas: &ReplicaData,
    query: &ComparisonRequest,
    count: usize,
) -> rkyv::util::AlignedVec {
    let ComparisonRequest { range, newer_than, summary: local } = query;
    match local {
        Summary::Digest(digest) => {
            let countdown = STALL_COUNTDOWN.replace(u64::MAX);
            let reply = compare(replicas, *range, *newer_than, *digest).unwrap();
            STALL_COUNTDOWN.set(countdown);
            reply.encode()
        }
        Summary::Versions(known) => {
            let mut deleted = known.clone();
            deleted.retain(|(token, _)| !replicas.0.contains_key(token));
            let mut writer = RecordsWriter::new(&deleted);
            let is_new = |(token, version): &(&Token, &Version)| {
                version.timestamp > *newer_than && !known.contains(&(**token, **version))
            };
            let mut rest = replicas.0.range(range.first..=range.last).filter(is_new);
            for (token, version) in rest.by_ref().take(count) {
                let key = token.0.to_be_bytes();
                let value = (*token != TOMBSTONE).then_some(&b"value"[..]);
                writer.push(&Mutation::new(&key, value, *version));
            }
            writer.finish(rest.next().map(|(token, _)| *token))
        }
    }
}

struct Cluster {
    number: u16,
    topology: Topology,
    local: AntiEntropy,
    now: Now,
    replicas: BTreeMap<u16, ReplicaData>,
    bytes: usize,
    /// The heads of each peer, and the IDs of the merges of heads, which tests must complete.
    heads: ReplicaData,
    head_merges: Vec<u64>,
    /// Members whose replies report that they may be incomplete.
    recovering: Vec<u16>,
    has_recovered: bool,
    /// If true, the local replica rejects records as too new.
    rejects_merges: bool,
    clock_error: Option<OpError>,
    settled: Vec<(u64, Timestamp)>,
    filled: Vec<Backfill>,
    streams: streams::Streams,
}

impl Cluster {
    /// Creates node 1 and its peers with these records.
    fn new(topology: Topology, replicas: &[ReplicaData]) -> Self {
        Self::with_config(CONFIG, topology, replicas, Timestamp::ZERO)
    }

    fn with_config(
        config: Config,
        topology: Topology,
        replicas: &[ReplicaData],
        opened_at: Timestamp,
    ) -> Self {
        let wall = crate::model::time::WallTime::from_millis(2_000_000);
        let mut cluster = Self {
            number: 1,
            topology,
            local: AntiEntropy::new(config, vec![ShardRange::WHOLE], opened_at, 7),
            now: Now::new(Instant::ZERO + Duration::from_secs(1), wall),
            replicas: (1..).zip(replicas.iter().cloned()).collect(),
            bytes: 0,
            heads: ReplicaData::default(),
            head_merges: Vec::new(),
            recovering: Vec::new(),
            has_recovered: false,
            rejects_merges: false,
            clock_error: None,
            filled: Vec::new(),
            settled: Vec::new(),
            streams: Default::default(),
        };
        cluster.set_unreachable(&[]);
        cluster
    }

    fn set_unreachable(&mut self, unreachable: &[u16]) {
        let placement = Arc::new(Placement::new(&self.topology));
        let topology = Arc::new(self.topology.clone());
        let mut view = View::new(topology, placement, Some(NodeId(self.number)));
        view.reachable.retain(|node| !unreachable.contains(&node.0));
        self.local.on_view(self.now, &Rc::new(view));
    }

    /// Runs everything that is due now.
    fn run(&mut self) {
        loop {
            self.local.advance(self.now, &self.replicas[&self.number]);
            let Some(output) = self.local.poll_output() else { return };
            self.perform(output);
            while let Some(output) = self.local.poll_output() {
                self.perform(output);
            }
        }
    }

    fn perform(&mut self, output: AntiEntropyOutput) {
        match output {
            AntiEntropyOutput::PeerRequest { to, request, query, .. }
                if request.kind == PeerRequestKind::Stream =>
            {
                self.serve_stream(to, request.id, &mutation::access(&query).unwrap());
            }
            AntiEntropyOutput::PeerRequest { to, request, query, .. } => {
                let mutation = mutation::access(&query).unwrap();
                let query = ComparisonRequest::decode(&mutation).unwrap();
                let is_heads = request.kind == PeerRequestKind::Heads;
                let response = respond(
                    if is_heads { &self.heads } else { &self.replicas[&to.0] },
                    &query,
                    100,
                );
                self.bytes += mutation.value.unwrap().len() + response.len();
                let is_complete = !self.recovering.contains(&to.0);
                let reply = Reply::new(request.id, ReplyKind::Compared { is_complete });
                let response = mutation::access(&response).unwrap();
                let local_data = &self.replicas[&self.number];
                self.local.on_reply(self.now, local_data, to, reply, Some(&response));
            }
            AntiEntropyOutput::Merge { request, .. } if self.rejects_merges => {
                let kind = ReplyKind::Refused { epoch: 1, reason: Reason::Drift };
                let reply = Reply::new(request.id, kind);
                self.local.on_merged(self.now, reply, self.clock_error);
            }
            AntiEntropyOutput::Merge { request, record } => {
                let record = mutation::access(&record).unwrap();
                let token = Token(u64::from_be_bytes(record.key.try_into().unwrap()));
                let local =
                    self.replicas.get_mut(&self.number).unwrap().0.entry(token).or_default();
                *local = (*local).max(record.version);
                let kind = ReplyKind::Written { replaced: false, leadership: Leadership::Unknown };
                self.local.on_merged(self.now, Reply::new(request.id, kind), None);
            }
            AntiEntropyOutput::MergeHead(id, ..) => self.head_merges.push(id),
            AntiEntropyOutput::Recovered { .. } => self.has_recovered = true,
            AntiEntropyOutput::Purge(token, version) => {
                let removed = self.replicas.get_mut(&self.number).unwrap().0.remove(&token);
                assert_eq!(removed, Some(version));
            }
            AntiEntropyOutput::Backfilled(filled) => self.filled.extend(filled),
            AntiEntropyOutput::GcReport(round, floor) => self.settled.push((round, floor)),
        }
    }

    fn advance(&mut self, time: Duration) {
        self.now = Now::new(self.now.at + time, self.now.wall + time);
        self.run();
    }
}

/// Returns the topology after member `number` has rejoined with a new store.
fn lose_store(topology: &Topology, number: u16) -> Topology {
    let rejoined = crate::topology::Member { store: 99, ..member(number) };
    topology.apply(&Change::Join(rejoined)).unwrap().unwrap()
}

/// Returns three members, of which the first is recovering.
fn recovering() -> Topology {
    lose_store(&topology(3, 3), 1)
}

/// Returns the data of an empty node and of two peers with `count` keys.
fn first_empty(count: u64) -> [ReplicaData; 3] {
    [ReplicaData::default(), dataset(count), dataset(count)]
}

#[test]
fn empty_node_recovers_and_resync_is_cheap() {
    let mut cluster = Cluster::new(recovering(), &first_empty(20_000));
    cluster.run();
    assert_eq!(cluster.replicas[&1], dataset(20_000));
    assert!(cluster.has_recovered);
    let records = 20_000 * 40;
    assert!(cluster.bytes < records * 3 / 2, "{} bytes", cluster.bytes);
    assert_eq!(cluster.local.stats().records, 20_000, "no record is fetched twice");

    // Another round finds no difference and costs one digest per section.
    cluster.bytes = 0;
    cluster.advance(CONFIG.interval);
    assert!(cluster.local.stats().compared >= 4 * 64);
    assert!(cluster.bytes < 2 * 64 * 200, "{} bytes", cluster.bytes);
}

#[test]
fn differences_are_found_wherever_they_are() {
    let data = dataset(50_000);
    let mut diverged = data.clone();
    let tokens: Vec<Token> = data.0.keys().copied().collect();
    for at in (0..tokens.len()).step_by(997) {
        if at % 2 == 0 {
            diverged.0.remove(&tokens[at]);
        } else {
            diverged.0.insert(tokens[at], version(1));
        }
    }
    let mut cluster = Cluster::new(topology(2, 3), &[diverged, data.clone()]);
    cluster.run();
    assert_eq!(cluster.replicas[&1], data);
    assert_eq!(cluster.local.stats().records, 51);
}

/// A returning node first requests recent records, which are barely more than those it missed.
#[test]
fn returning_node_fetches_missed_writes() {
    let mut data = dataset(50_000);
    let stale = data.clone();
    let tokens: Vec<Token> = data.0.keys().copied().collect();
    let missed = 1_000;
    for at in 0..missed {
        data.0.insert(tokens[at * 49], version(1_500_000 + at as u64));
    }
    let opened_at = version(1_400_000).timestamp;
    let mut cluster =
        Cluster::with_config(CONFIG, topology(2, 3), &[stale, data.clone()], opened_at);
    cluster.run();
    assert_eq!(cluster.replicas[&1], data);
    assert_eq!(cluster.local.stats().records, missed as u64);
    let records = missed * 40;
    assert!(cluster.bytes < records * 2, "{} bytes for {records}", cluster.bytes);
}

#[test]
fn returning_peer_is_compared_after_a_delay() {
    let data = dataset(1_000);
    let mut cluster = Cluster::new(topology(2, 3), &[data.clone(), data]);
    cluster.run();
    let compared = cluster.local.stats().compared;
    cluster.set_unreachable(&[2]);
    cluster.advance(Duration::from_secs(60));
    assert_eq!(cluster.local.stats().compared, compared, "the peer is unreachable");
    let written = cluster.now.wall.as_millis();
    cluster.replicas.get_mut(&2).unwrap().0.insert(Token(77), version(written));
    cluster.set_unreachable(&[]);
    cluster.run();
    assert_eq!(cluster.local.stats().compared, compared, "catch-up runs first");
    cluster.advance(RECONNECT_DELAY);
    assert_eq!(cluster.replicas[&1], cluster.replicas[&2]);
}

/// Two of three replicas acknowledged each write, and this node may have been one of them.
#[test]
fn recovering_node_merges_from_enough_peers() {
    let mut cluster = Cluster::new(recovering(), &first_empty(100));
    cluster.set_unreachable(&[3]);
    cluster.run();
    assert_eq!(cluster.replicas[&1], cluster.replicas[&2]);
    assert!(!cluster.has_recovered && !cluster.local.is_complete(Token(5)));
    cluster.set_unreachable(&[]);
    cluster.advance(RECONNECT_DELAY);
    assert!(cluster.has_recovered && cluster.local.is_complete(Token(5)));
}

#[test]
fn recovery_waits_for_enough_complete_peers() {
    let (mut one, mut other) = (dataset(100), dataset(100));
    one.0.insert(Token(5), version(7));
    other.0.insert(Token(6), version(8));
    let five = [ReplicaData::default(), one, other.clone(), other.clone(), other];
    let mut cluster = Cluster::new(lose_store(&topology(5, 5), 1), &five);
    cluster.recovering = vec![2, 3];
    cluster.set_unreachable(&[4]);
    cluster.run();
    assert!(!cluster.has_recovered, "an unreachable peer may have more writes");
    // The incomplete peers have recovered by now, and three complete peers are enough.
    cluster.recovering = vec![];
    cluster.advance(REPORT_INTERVAL);
    assert!(cluster.has_recovered);
    assert_eq!(cluster.replicas[&1].0.len(), 102);
}

#[test]
fn unresponsive_peer_is_retried_later() {
    let mut cluster = Cluster::new(topology(2, 3), &[ReplicaData::default(), dataset(10)]);
    cluster.local.advance(cluster.now, &cluster.replicas[&1]);
    assert_matches!(cluster.local.poll_output(), Some(AntiEntropyOutput::PeerRequest { .. }));
    cluster.advance(CONFIG.request_timeout * 2 - REPORT_INTERVAL / 2);
    assert_eq!(cluster.local.poll_timeout(), Some(cluster.now.at + REPORT_INTERVAL / 2));
    assert_eq!(cluster.local.stats().failed, 0);
    cluster.advance(REPORT_INTERVAL / 2);
    assert_eq!(cluster.local.stats().failed, 1);
    cluster.advance(RETRY_DELAY);
    assert_eq!(cluster.replicas[&1], cluster.replicas[&2]);
}

#[test]
fn round_is_early_only_when_needed() {
    for (has_tombstone, is_joined) in [(false, false), (true, false), (false, true)] {
        let mut data = dataset(10);
        data.0.extend(has_tombstone.then_some((TOMBSTONE, version(1))));
        let mut cluster = Cluster::new(topology(2, 3), &[data.clone(), data]);
        cluster.run();
        cluster.advance(REPORT_INTERVAL / 2);
        cluster.topology.epoch += 1;
        cluster.topology.gc.round += 1;
        cluster.set_unreachable(&[]);
        if is_joined {
            cluster.local.join_round(cluster.now.at);
        }
        (0..3).for_each(|_| cluster.advance(REPORT_INTERVAL));
        assert_eq!(!cluster.settled.is_empty(), has_tombstone || is_joined);
    }
}

/// Tombstones are purged after a garbage collection round.
#[test]
fn round_ends_when_all_replicas_were_compared() {
    let data = dataset(300);
    let mut cluster = Cluster::new(topology(3, 3), &[data.clone(), data.clone(), data]);
    cluster.set_unreachable(&[3]);
    for _ in 0..4 {
        cluster.advance(CONFIG.interval);
    }
    assert!(cluster.settled.is_empty(), "the round waits for an unreachable peer");
    cluster.set_unreachable(&[]);
    for _ in 0..2 {
        cluster.advance(CONFIG.interval);
    }
    let started_at = Timestamp::from_wall(crate::model::time::WallTime::from_millis(2_000_000));
    let (round, floor) = cluster.settled[0];
    assert_eq!((round, floor < started_at), (cluster.topology.gc.round, true));
}

/// Returns a topology in which all members have purged the tombstones up to `through`.
fn collected(topology: Topology, through: Version) -> Topology {
    (0..4).fold(topology, |topology, _| {
        let (round, members) = (topology.gc.round, topology.members.clone());
        members.iter().fold(topology, |topology, member| {
            let settled = Change::GcReport { id: member.id, round, floor: through.timestamp.0 };
            topology.apply(&settled).unwrap().unwrap()
        })
    })
}

/// Node 2 has a tombstone, and the last node may have an older value.
#[test]
fn full_disk_skips_tombstones_and_rechecks() {
    let run = |count: u16, has_old_value: bool| {
        let mut data = vec![ReplicaData([(DISK_FULL, version(1))].into()); usize::from(count)];
        data[1].0.insert(TOMBSTONE, version(200));
        data[usize::from(count) - 1].0.extend(has_old_value.then_some((Token(7), version(50))));
        let topology = collected(topology(count, count.try_into().unwrap()), version(100));
        let mut cluster = Cluster::new(topology, &data);
        cluster.run();
        (cluster.replicas[&1].0.contains_key(&TOMBSTONE), cluster.local.stats().compared)
    };
    let (is_stored, compared) = run(3, false);
    assert!(!is_stored);
    assert_eq!(run(3, true), (false, compared + 1));
    assert!(run(4, false).0, "four replicas never skip tombstones");
}

/// Seed 0x6b0f7b: a tombstone was corrupted on disk, and the store recovered the deleted record at
/// its next start.
#[test]
fn lost_tombstone_revives_no_key() {
    let data = dataset(300);
    let mut damaged = data.clone();
    damaged.0.extend([(Token(5), version(7)), (Token(6), version(9))]);
    let topology = collected(topology(3, 3), version(8));
    let three = [damaged.clone(), data.clone(), data.clone()];
    let mut cluster = Cluster::new(lose_store(&topology, 1), &three);
    cluster.run();
    assert!(cluster.has_recovered);
    assert!(!cluster.replicas[&1].0.contains_key(&Token(5)), "the deleted key is purged");
    assert!(cluster.replicas[&1].0.contains_key(&Token(6)), "a recent write survives");

    // Meanwhile the complete peers do not fetch the record.
    let mut cluster = Cluster::new(topology, &[data.clone(), damaged, data]);
    cluster.recovering = vec![2];
    cluster.run();
    assert!(!cluster.replicas[&1].0.contains_key(&Token(5)));
    assert!(cluster.replicas[&1].0.contains_key(&Token(6)));
}

#[test]
fn stalled_scan_fails_its_comparison() {
    let (data, topology) = (dataset(300), collected(topology(3, 3), version(8)));
    let mut damaged = data.clone();
    damaged.0.insert(Token(5), version(7));
    for stalled_scan in 0..8 {
        STALL_COUNTDOWN.set(stalled_scan);
        let three = [damaged.clone(), data.clone(), data.clone()];
        let mut cluster = Cluster::new(lose_store(&topology, 1), &three);
        (0..5).for_each(|_| cluster.advance(RETRY_DELAY));
        assert_eq!(cluster.local.stats().failed, 1, "scan {stalled_scan}");
        assert!(cluster.has_recovered && cluster.replicas[&1] == data, "scan {stalled_scan}");
    }
}

#[test]
fn comparison_waits_for_the_backlog() {
    let slow = ReplicaData([(BACKLOG, version(1))].into());
    let mut cluster = Cluster::new(topology(3, 3), &[slow, dataset(10), dataset(10)]);
    cluster.advance(RECONNECT_DELAY);
    assert_eq!(cluster.local.stats().requests, 0);
    cluster.replicas.insert(1, ReplicaData::default());
    cluster.advance(RETRY_DELAY);
    assert_eq!(cluster.replicas[&1], dataset(10));
}

#[test]
fn dropped_writes_are_fetched_after_the_shortage() {
    let mut cluster = Cluster::new(topology(3, 3), &[dataset(10), dataset(10), dataset(10)]);
    cluster.advance(RECONNECT_DELAY);
    cluster.replicas.insert(2, dataset(20));
    cluster.replicas.get_mut(&1).unwrap().0.insert(DISK_FULL, version(1));
    cluster.local.on_write_dropped(cluster.now);
    cluster.advance(RECONNECT_DELAY);
    cluster.replicas.get_mut(&1).unwrap().0.remove(&DISK_FULL);
    for _ in 0..5 {
        cluster.local.on_write_dropped(cluster.now);
        cluster.advance(RECONNECT_DELAY / 2);
    }
    assert_eq!(cluster.replicas[&1], dataset(10));
    assert_eq!(cluster.local.poll_timeout(), Some(cluster.now.at + RECONNECT_DELAY / 2));
    cluster.advance(RECONNECT_DELAY / 2);
    assert_eq!(cluster.replicas[&1], dataset(20));
}

/// A joining node backfills while a rolled-back store holds records that all others have deleted.
#[test]
#[ignore = "slow"]
fn old_records_need_a_source_knowing_deletions() {
    let data = dataset(300);
    let deleted = Slot::all().map(|slot| (slot.first(), version(7)));
    let mut rolled_back = data.clone();
    rolled_back.0.extend(deleted);
    let topology = lose_store(&collected(topology(3, 3), version(8)), 3);
    let topology = topology.apply(&Change::Join(member(4))).unwrap().unwrap();
    let four = [data.clone(), data, rolled_back, ReplicaData::default()];
    let mut cluster = Cluster::new(topology, &four);
    cluster.recovering = vec![3];
    cluster.number = 4;
    cluster.local = AntiEntropy::new(CONFIG, vec![ShardRange::WHOLE], Timestamp::ZERO, 7);
    cluster.set_unreachable(&[]);
    cluster.advance(RECONNECT_DELAY * 3);
    let deleted_count =
        |cluster: &Cluster| cluster.replicas[&4].0.values().filter(|it| **it == version(7)).count();
    assert!(!cluster.filled.is_empty());
    assert_eq!(deleted_count(&cluster), 0, "intact peers prevent resurrection");

    // The other nodes also lose their stores, so any remaining record may be the last one.
    cluster.topology = lose_store(&lose_store(&cluster.topology, 1), 2);
    cluster.recovering = vec![1, 2, 3];
    cluster.set_unreachable(&[]);
    cluster.advance(RECONNECT_DELAY * 3);
    assert!(deleted_count(&cluster) > 1_000);
}

#[test]
fn fetching_keeps_its_rate_limit() {
    let rate = 100_000;
    let config = Config { bytes_per_second: Some(rate), ..CONFIG };
    let data = first_empty(20_000);
    let mut cluster = Cluster::with_config(config, recovering(), &data, Timestamp::ZERO);
    let started = cluster.now.at;
    cluster.run();
    while !cluster.has_recovered {
        let elapsed = cluster.now.at.saturating_since(started);
        assert!(elapsed < Duration::from_secs(60), "recovery timed out");
        cluster.advance(Duration::from_millis(50));
    }
    assert_eq!(cluster.replicas[&1], data[1]);
    let elapsed = cluster.now.at.saturating_since(started).as_secs();
    let secs_min = cluster.local.stats().record_bytes / rate;
    assert!(secs_min >= 5 && elapsed >= secs_min - 1, "took {elapsed} s, expected {secs_min} s");
}

/// Seed 0x43e7d2: slots that shrink from four replicas to three migrate once the first remaining
/// replicas have merged from the others. One of those was unreachable, and the next one had already
/// compared for another reason.
#[test]
#[ignore = "slow"]
fn next_replica_takes_over_stalled_backfill() {
    let mut cluster = Cluster::new(topology(4, 4), &vec![dataset(1_000); 4]);
    cluster.number = 3;
    cluster.local = AntiEntropy::new(CONFIG, vec![ShardRange::WHOLE], Timestamp::ZERO, 7);
    cluster.set_unreachable(&[]);
    cluster.advance(RECONNECT_DELAY);
    cluster.topology =
        cluster.topology.apply(&Change::SetReplicas { count: 3, acks_min: None }).unwrap().unwrap();
    cluster.set_unreachable(&[]);
    cluster.advance(RECONNECT_DELAY);
    // Earlier comparisons are invalidated, but this node is not required to repeat them.
    cluster.topology =
        cluster.topology.apply(&Change::Flush { timestamp: 77, node: 1 }).unwrap().unwrap();
    cluster.set_unreachable(&[]);
    cluster.advance(RECONNECT_DELAY);
    let count = cluster.filled.len();
    cluster.set_unreachable(&[1]);
    cluster.advance(RECONNECT_DELAY * 3);
    let mut migrations = crate::topology::tests::migrations(&cluster.topology);
    let (slots, _) = migrations.find(|(_, next)| *next == [1, 2, 3]).unwrap();
    let covers = |it: &Backfill| (it.first..=it.last).contains(&slots.first);
    assert!(!cluster.filled[..count].iter().any(covers));
    assert!(cluster.filled.iter().any(covers));
}

/// Seed 0x44abe1: a clock had been set back by an hour, and its node rejected all other nodes'
/// records as too new.
#[test]
fn lagging_clock_does_not_fake_catching_up() {
    for clock_error in [None, Some(OpError::ClockBehind), Some(OpError::VersionsAhead)] {
        let mut cluster = Cluster::new(recovering(), &first_empty(100));
        cluster.rejects_merges = true;
        cluster.clock_error = clock_error;
        for _ in 0..10 {
            cluster.advance(RECONNECT_DELAY);
        }
        assert_eq!(cluster.has_recovered, clock_error.is_none());
    }
}

/// The node's clock is correct again, and it is not missing any write that it acknowledged.
#[test]
fn versions_ahead_stop_no_routine_comparison() {
    for (error, succeeds) in [(OpError::VersionsAhead, true), (OpError::ClockBehind, false)] {
        let mut cluster = Cluster::new(topology(3, 3), &first_empty(100));
        cluster.rejects_merges = true;
        cluster.clock_error = Some(error);
        for _ in 0..10 {
            cluster.advance(RECONNECT_DELAY);
        }
        assert_eq!(cluster.local.stats().failed == 0, succeeds, "{error:?}");
    }
}

/// Splitting into ranges of few versions would cost a scan on both nodes per range.
#[test]
fn caught_up_records_split_no_missing_range() {
    let local = dataset(1_000);
    let mut section = Cluster::new(topology(2, 3), &[]).local.sections.remove(0);
    section.range = TokenRange { first: Token::MIN, last: Token::MAX };
    let first_summary = |newer_than| {
        let peer = Peer { node: NodeId(2), newer_than, ..Peer::default() };
        let mut pass = Pass::new(0, &section, &peer, 1, Instant::ZERO, CONFIG.request_timeout);
        pass.next_request(Instant::ZERO, 1, &local).unwrap().summary
    };
    let recent = first_summary(version(5).timestamp);
    assert_matches!(recent, Summary::Versions(known) if known.len() == 1_000);
    assert_matches!(first_summary(Timestamp::ZERO), Summary::Digest(_));
}

/// Seed 0x5385b: long after its corruption was repaired, a node fetched a deleted record from a
/// rolled-back peer.
#[test]
fn damaged_store_prefers_peers_that_lost_nothing() {
    for (count, is_fetched) in [(3, false), (2, true)] {
        let mut data = vec![dataset(300); usize::from(count)];
        data[0].0.insert(CORRUPT, version(9));
        data[1].0.insert(Token(5), version(7));
        let topology = collected(topology(count.into(), count), version(8));
        let mut cluster = Cluster::new(topology, &data);
        cluster.recovering = vec![2];
        cluster.run();
        assert_eq!(cluster.replicas[&1].0.contains_key(&Token(5)), is_fetched, "{count} replicas");
    }
}

/// Rule M2 of [`crate::leader`].
#[test]
fn recovering_node_merges_heads_before_records() {
    for (topology, is_recovering) in [(recovering(), true), (topology(3, 3), false)] {
        let mut cluster = Cluster::new(topology, &first_empty(1));
        cluster.heads = dataset(1);
        cluster.run();
        assert_eq!(cluster.head_merges.len(), usize::from(is_recovering));
        assert_eq!(cluster.replicas[&1].0.is_empty(), is_recovering);
        while let Some(id) = cluster.head_merges.pop() {
            assert!(!cluster.has_recovered);
            let kind = ReplyKind::Written { replaced: false, leadership: Leadership::Unknown };
            cluster.local.on_merged(cluster.now, Reply::new(id, kind), None);
            cluster.run();
        }
        assert_eq!((&cluster.replicas[&1], cluster.has_recovered), (&dataset(1), is_recovering));
    }
}

#[test]
fn backlog_of_a_lost_peer_is_fetched_elsewhere() {
    for is_slow in [false, true] {
        let mut cluster = Cluster::new(topology(3, 3), &[dataset(10), dataset(10), dataset(10)]);
        cluster.advance(RECONNECT_DELAY);
        cluster.replicas.insert(2, dataset(20));
        if is_slow {
            cluster.local.on_link_moved(cluster.now.at, NodeId(3));
            cluster.local.on_feeding(cluster.now.at);
        }
        assert_eq!(cluster.local.is_behind(), is_slow);
        cluster.set_unreachable(&[3]);
        cluster.advance(RECONNECT_DELAY);
        assert_eq!(cluster.replicas[&1], dataset(if is_slow { 20 } else { 10 }));
        cluster.advance(3 * RECONNECT_DELAY);
        assert!(!cluster.local.is_behind());
    }
}
