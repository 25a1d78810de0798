//! Tests in which anti-entropy must converge nodes with different data.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::*;
use crate::mutation;
use crate::token::Slot;
use crate::topology::placement::Placement;
use crate::topology::tests::{member, topology};
use crate::topology::{Change, Topology};
use crate::wire::comparison::{ComparisonReplyWriter, ComparisonRequest, Summary};

const CONFIG: Config = Config {
    request_timeout: Duration::from_secs(1),
    quorums: Quorums { write: None, read: None },
    drift_max: Duration::from_millis(500),
    interval: Duration::from_secs(600),
    rate: None,
    section_slots: 256,
};

/// The records of one node. Each token represents one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ReplicaData(BTreeMap<Token, Version>);

impl Versions for ReplicaData {
    fn walk_versions(
        &self,
        Stretch { first: from, last: to }: Stretch,
        budget: usize,
        visit: &mut dyn FnMut(Token, Version),
    ) -> Option<Token> {
        let mut entries = self.0.range(from..=to);
        entries.by_ref().take(budget).for_each(|(token, version)| visit(*token, *version));
        entries.next().map(|(token, _)| *token)
    }

    fn are_damaged(&self) -> bool {
        self.0.contains_key(&DAMAGE)
    }

    fn is_disk_full(&self) -> bool {
        self.0.contains_key(&FULL)
    }

    fn garbage(&self) -> Garbage {
        let tombstone_count = self.0.contains_key(&TOMBSTONE).into();
        Garbage { key_count: self.0.len() as u64, tombstone_count, is_urgent: false }
    }
}

/// A store that contains this token has a full disk.
const FULL: Token = Token(0xf011);
/// The token that represents a deleted key.
const TOMBSTONE: Token = Token(0xdead);
/// A store that contains this token reports corrupt files.
const DAMAGE: Token = Token(0xbad);

fn version(at: u64) -> Version {
    Version { timestamp: Timestamp(at << 16), node: NodeId(1) }
}

/// Returns `count` keys spread over the token space.
fn replicas(count: u64) -> ReplicaData {
    let token = |at: u64| Token(at.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    ReplicaData((0..count).map(|at| (token(at), version(100_000 + at))).collect())
}

/// Returns a replica's reply with at most `count` records.
fn answer(
    replicas: &ReplicaData,
    query: &ComparisonRequest,
    count: usize,
) -> rkyv::util::AlignedVec {
    let ComparisonRequest { stretch, newer_than, own } = query;
    match own {
        Summary::Digest(digest) => {
            ComparisonReplyWriter::digests(&compare(replicas, *stretch, *newer_than, *digest))
                .finish(None)
        }
        Summary::Versions(known) => {
            let mut gone = known.clone();
            gone.retain(|(token, _)| !replicas.0.contains_key(token));
            let mut writer = ComparisonReplyWriter::records(&gone);
            let is_new = |(token, version): &(&Token, &Version)| {
                version.timestamp > *newer_than && !known.contains(&(**token, **version))
            };
            let mut rest = replicas.0.range(stretch.first..=stretch.last).filter(is_new);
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
    own: AntiEntropy,
    now: Now,
    replicas: BTreeMap<u16, ReplicaData>,
    bytes: usize,
    /// Members whose replies report that they may be incomplete.
    recovering: Vec<u16>,
    has_caught_up: bool,
    /// If true, the local replica rejects records as too new.
    rejects_merges: bool,
    clock_error: Option<Why>,
    settled: Vec<(u64, Timestamp)>,
    filled: Vec<Filled>,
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
        let wall = crate::time::WallTime::from_millis(2_000_000);
        let mut cluster = Self {
            number: 1,
            topology,
            own: AntiEntropy::new(config, vec![ShardRange::WHOLE], opened_at, 7),
            now: Now::new(Instant::ZERO + Duration::from_secs(1), wall),
            replicas: (1..).zip(replicas.iter().cloned()).collect(),
            bytes: 0,
            recovering: Vec::new(),
            has_caught_up: false,
            rejects_merges: false,
            clock_error: None,
            filled: Vec::new(),
            settled: Vec::new(),
        };
        cluster.view(&[]);
        cluster
    }

    fn view(&mut self, unreachable: &[u16]) {
        let placement = Arc::new(Placement::new(&self.topology));
        let topology = Arc::new(self.topology.clone());
        let mut view = View::new(topology, placement, Some(NodeId(self.number)));
        view.reachable.retain(|node| !unreachable.contains(&node.0));
        self.own.on_view(self.now, &Rc::new(view));
    }

    /// Runs everything that is due now.
    fn run(&mut self) {
        loop {
            self.own.advance(self.now, &self.replicas[&self.number]);
            let Some(output) = self.own.poll_output() else { return };
            self.perform(output);
            while let Some(output) = self.own.poll_output() {
                self.perform(output);
            }
        }
    }

    fn perform(&mut self, output: AntiEntropyOutput) {
        match output {
            AntiEntropyOutput::PeerRequest { to, ask, query, .. } => {
                let mutation = mutation::access(&query).unwrap();
                let query = ComparisonRequest::decode(&mutation).unwrap();
                let answer = answer(&self.replicas[&to.0], &query, 100);
                self.bytes += mutation.value.unwrap().len() + answer.len();
                let is_complete = !self.recovering.contains(&to.0);
                let reply = Reply::new(ask.request, ReplyKind::Compared { is_complete });
                let answer = mutation::access(&answer).unwrap();
                self.own.on_reply(self.now, &self.replicas[&self.number], to, reply, Some(&answer));
            }
            AntiEntropyOutput::Merge { ask, .. } if self.rejects_merges => {
                let kind = ReplyKind::Refused { epoch: 1, reason: Reason::Drift };
                let reply = Reply::new(ask.request, kind);
                self.own.on_merged(self.now, reply, self.clock_error);
            }
            AntiEntropyOutput::Merge { ask, record } => {
                let record = mutation::access(&record).unwrap();
                let token = Token(u64::from_be_bytes(record.key.try_into().unwrap()));
                let own = self.replicas.get_mut(&self.number).unwrap().0.entry(token).or_default();
                *own = (*own).max(record.version);
                let kind = ReplyKind::Written { replaced: false };
                self.own.on_merged(self.now, Reply::new(ask.request, kind), None);
            }
            AntiEntropyOutput::CaughtUp { .. } => self.has_caught_up = true,
            AntiEntropyOutput::Forget(token, version) => {
                let removed = self.replicas.get_mut(&self.number).unwrap().0.remove(&token);
                assert_eq!(removed, Some(version));
            }
            AntiEntropyOutput::Filled(filled) => self.filled.extend(filled),
            AntiEntropyOutput::Settled(round, floor) => self.settled.push((round, floor)),
        }
    }

    fn pass_time(&mut self, time: Duration) {
        self.now = Now::new(self.now.at + time, self.now.wall + time);
        self.run();
    }
}

/// Returns the topology after member `number` has rejoined with a new store.
fn lose_store(topology: &Topology, number: u16) -> Topology {
    let rejoined = crate::topology::Member { store: 99, ..member(number) };
    topology.after(&Change::Join(rejoined)).unwrap().unwrap()
}

/// Returns three members, of which the first is recovering.
fn recovering() -> Topology {
    lose_store(&topology(3, 3), 1)
}

/// Returns the data of an empty node and of two peers with `count` keys.
fn first_empty(count: u64) -> [ReplicaData; 3] {
    [ReplicaData::default(), replicas(count), replicas(count)]
}

#[test]
fn empty_node_recovers_and_resync_is_cheap() {
    let mut cluster = Cluster::new(recovering(), &first_empty(20_000));
    cluster.run();
    assert_eq!(cluster.replicas[&1], replicas(20_000));
    assert!(cluster.has_caught_up);
    let records = 20_000 * 40;
    assert!(cluster.bytes < records * 3 / 2, "{} bytes", cluster.bytes);
    assert_eq!(cluster.own.stats().records, 20_000, "no record is fetched twice");

    // Another round finds no difference and costs one digest per section.
    cluster.bytes = 0;
    cluster.pass_time(CONFIG.interval);
    assert!(cluster.own.stats().compared >= 4 * 64);
    assert!(cluster.bytes < 2 * 64 * 200, "{} bytes", cluster.bytes);
}

#[test]
fn differences_are_found_wherever_they_are() {
    let all = replicas(50_000);
    let mut diverged = all.clone();
    let tokens: Vec<Token> = all.0.keys().copied().collect();
    for at in (0..tokens.len()).step_by(997) {
        if at % 2 == 0 {
            diverged.0.remove(&tokens[at]);
        } else {
            diverged.0.insert(tokens[at], version(1));
        }
    }
    let mut cluster = Cluster::new(topology(2, 3), &[diverged, all.clone()]);
    cluster.run();
    assert_eq!(cluster.replicas[&1], all);
    assert_eq!(cluster.own.stats().records, 51);
}

/// A returning node first requests recent records, which are barely more than those it missed.
#[test]
fn returning_node_fetches_missed_writes() {
    let mut all = replicas(50_000);
    let stale = all.clone();
    let tokens: Vec<Token> = all.0.keys().copied().collect();
    let missed = 1_000;
    for at in 0..missed {
        all.0.insert(tokens[at * 49], version(1_500_000 + at as u64));
    }
    let opened_at = version(1_400_000).timestamp;
    let mut cluster =
        Cluster::with_config(CONFIG, topology(2, 3), &[stale, all.clone()], opened_at);
    cluster.run();
    assert_eq!(cluster.replicas[&1], all);
    assert_eq!(cluster.own.stats().records, missed as u64);
    let records = missed * 40;
    assert!(cluster.bytes < records * 2, "{} bytes for {records}", cluster.bytes);
}

#[test]
fn returning_peer_is_compared_after_a_delay() {
    let all = replicas(1_000);
    let mut cluster = Cluster::new(topology(2, 3), &[all.clone(), all]);
    cluster.run();
    let compared = cluster.own.stats().compared;
    cluster.view(&[2]);
    cluster.pass_time(Duration::from_secs(60));
    assert_eq!(cluster.own.stats().compared, compared, "the peer is unreachable");
    let written = cluster.now.wall.as_millis();
    cluster.replicas.get_mut(&2).unwrap().0.insert(Token(77), version(written));
    cluster.view(&[]);
    cluster.run();
    assert_eq!(cluster.own.stats().compared, compared, "catch-up runs first");
    cluster.pass_time(RECONNECT_DELAY);
    assert_eq!(cluster.replicas[&1], cluster.replicas[&2]);
}

/// Two of three replicas acknowledged each write, and this node may have been one of them.
#[test]
fn recovering_node_merges_from_enough_peers() {
    let mut cluster = Cluster::new(recovering(), &first_empty(100));
    cluster.view(&[3]);
    cluster.run();
    assert_eq!(cluster.replicas[&1], cluster.replicas[&2]);
    assert!(!cluster.has_caught_up && !cluster.own.is_complete(Token(5)));
    cluster.view(&[]);
    cluster.pass_time(RECONNECT_DELAY);
    assert!(cluster.has_caught_up && cluster.own.is_complete(Token(5)));
}

#[test]
fn recovery_waits_for_enough_complete_peers() {
    let (mut one, mut other) = (replicas(100), replicas(100));
    one.0.insert(Token(5), version(7));
    other.0.insert(Token(6), version(8));
    let five = [ReplicaData::default(), one, other.clone(), other.clone(), other];
    let mut cluster = Cluster::new(lose_store(&topology(5, 5), 1), &five);
    cluster.recovering = vec![2, 3];
    cluster.view(&[4]);
    cluster.run();
    assert!(!cluster.has_caught_up, "an unreachable peer may have more writes");
    // The incomplete peers have recovered by now, and three complete peers are enough.
    cluster.recovering = vec![];
    cluster.pass_time(REPORT_INTERVAL);
    assert!(cluster.has_caught_up);
    assert_eq!(cluster.replicas[&1].0.len(), 102);
}

#[test]
fn unresponsive_peer_is_retried_later() {
    let mut cluster = Cluster::new(topology(2, 3), &[ReplicaData::default(), replicas(10)]);
    cluster.own.advance(cluster.now, &cluster.replicas[&1]);
    assert!(matches!(cluster.own.poll_output(), Some(AntiEntropyOutput::PeerRequest { .. })));
    cluster.pass_time(CONFIG.request_timeout * 2 - REPORT_INTERVAL / 2);
    assert_eq!(cluster.own.poll_timeout(), Some(cluster.now.at + REPORT_INTERVAL / 2));
    assert_eq!(cluster.own.stats().failed, 0);
    cluster.pass_time(REPORT_INTERVAL / 2);
    assert_eq!(cluster.own.stats().failed, 1);
    cluster.pass_time(RETRY_DELAY);
    assert_eq!(cluster.replicas[&1], cluster.replicas[&2]);
}

#[test]
fn round_is_early_only_when_needed() {
    for (has_tombstone, is_joined) in [(false, false), (true, false), (false, true)] {
        let mut all = replicas(10);
        all.0.extend(has_tombstone.then_some((TOMBSTONE, version(1))));
        let mut cluster = Cluster::new(topology(2, 3), &[all.clone(), all]);
        cluster.run();
        cluster.pass_time(REPORT_INTERVAL / 2);
        cluster.topology.epoch += 1;
        cluster.topology.collection.round += 1;
        cluster.view(&[]);
        if is_joined {
            cluster.own.join_round(cluster.now.at);
        }
        (0..3).for_each(|_| cluster.pass_time(REPORT_INTERVAL));
        assert_eq!(!cluster.settled.is_empty(), has_tombstone || is_joined);
    }
}

/// Tombstones are purged after a garbage collection round.
#[test]
fn round_ends_when_all_replicas_were_compared() {
    let all = replicas(300);
    let mut cluster = Cluster::new(topology(3, 3), &[all.clone(), all.clone(), all]);
    cluster.view(&[3]);
    for _ in 0..4 {
        cluster.pass_time(CONFIG.interval);
    }
    assert!(cluster.settled.is_empty(), "the round waits for an unreachable peer");
    cluster.view(&[]);
    for _ in 0..2 {
        cluster.pass_time(CONFIG.interval);
    }
    let started_at = Timestamp::from_wall(crate::time::WallTime::from_millis(2_000_000));
    let (round, floor) = cluster.settled[0];
    assert_eq!((round, floor < started_at), (cluster.topology.collection.round, true));
}

/// Returns a topology in which all members have purged the tombstones up to `through`.
fn collected(topology: Topology, through: Version) -> Topology {
    (0..4).fold(topology, |topology, _| {
        let (round, members) = (topology.collection.round, topology.members.clone());
        members.iter().fold(topology, |topology, member| {
            let settled = Change::Settled { id: member.id, round, floor: through.timestamp.0 };
            topology.after(&settled).unwrap().unwrap()
        })
    })
}

/// Node 2 has a tombstone, and the last node may have an older value.
#[test]
fn full_disk_skips_tombstones_and_rechecks() {
    let run = |count: u16, has_old_value: bool| {
        let mut all = vec![ReplicaData([(FULL, version(1))].into()); usize::from(count)];
        all[1].0.insert(TOMBSTONE, version(200));
        all[usize::from(count) - 1].0.extend(has_old_value.then_some((Token(7), version(50))));
        let topology = collected(topology(count, count.try_into().unwrap()), version(100));
        let mut cluster = Cluster::new(topology, &all);
        cluster.run();
        (cluster.replicas[&1].0.contains_key(&TOMBSTONE), cluster.own.stats().compared)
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
    let all = replicas(300);
    let mut damaged = all.clone();
    damaged.0.extend([(Token(5), version(7)), (Token(6), version(9))]);
    let topology = collected(topology(3, 3), version(8));
    let three = [damaged.clone(), all.clone(), all.clone()];
    let mut cluster = Cluster::new(lose_store(&topology, 1), &three);
    cluster.run();
    assert!(cluster.has_caught_up);
    assert!(!cluster.replicas[&1].0.contains_key(&Token(5)), "the deleted key is purged");
    assert!(cluster.replicas[&1].0.contains_key(&Token(6)), "a recent write survives");

    // Meanwhile the complete peers do not fetch the record.
    let mut cluster = Cluster::new(topology, &[all.clone(), damaged, all]);
    cluster.recovering = vec![2];
    cluster.run();
    assert!(!cluster.replicas[&1].0.contains_key(&Token(5)));
    assert!(cluster.replicas[&1].0.contains_key(&Token(6)));
}

/// A joining node backfills while a rolled-back store holds records that all others have deleted.
#[test]
fn old_records_need_a_source_knowing_deletions() {
    let all = replicas(300);
    let deleted = Slot::all().map(|slot| (slot.first(), version(7)));
    let mut rolled_back = all.clone();
    rolled_back.0.extend(deleted);
    let topology = lose_store(&collected(topology(3, 3), version(8)), 3);
    let topology = topology.after(&Change::Join(member(4))).unwrap().unwrap();
    let four = [all.clone(), all, rolled_back, ReplicaData::default()];
    let mut cluster = Cluster::new(topology, &four);
    cluster.recovering = vec![3];
    cluster.number = 4;
    cluster.own = AntiEntropy::new(CONFIG, vec![ShardRange::WHOLE], Timestamp::ZERO, 7);
    cluster.view(&[]);
    cluster.pass_time(RECONNECT_DELAY * 3);
    let deleted_count =
        |cluster: &Cluster| cluster.replicas[&4].0.values().filter(|it| **it == version(7)).count();
    assert!(!cluster.filled.is_empty());
    assert_eq!(deleted_count(&cluster), 0, "intact peers prevent resurrection");

    // The other nodes also lose their stores, so any remaining record may be the last one.
    cluster.topology = lose_store(&lose_store(&cluster.topology, 1), 2);
    cluster.recovering = vec![1, 2, 3];
    cluster.view(&[]);
    cluster.pass_time(RECONNECT_DELAY * 3);
    assert!(deleted_count(&cluster) > 1_000);
}

#[test]
fn fetching_keeps_its_rate_limit() {
    let rate = 100_000;
    let config = Config { rate: Some(rate), ..CONFIG };
    let all = first_empty(20_000);
    let mut cluster = Cluster::with_config(config, recovering(), &all, Timestamp::ZERO);
    let started = cluster.now.at;
    cluster.run();
    while !cluster.has_caught_up {
        let elapsed = cluster.now.at.saturating_since(started);
        assert!(elapsed < Duration::from_secs(60), "recovery timed out");
        cluster.pass_time(Duration::from_millis(50));
    }
    assert_eq!(cluster.replicas[&1], all[1]);
    let elapsed = cluster.now.at.saturating_since(started).as_secs();
    let secs_min = cluster.own.stats().record_bytes / rate;
    assert!(secs_min >= 5 && elapsed >= secs_min - 1, "took {elapsed} s, expected {secs_min} s");
}

/// Seed 0x43e7d2: slots that shrink from four replicas to three migrate once the first remaining
/// replicas have merged from the others. One of those was unreachable, and the next one had already
/// compared for another reason.
#[test]
fn next_replica_takes_over_stalled_backfill() {
    let mut cluster = Cluster::new(topology(4, 4), &vec![replicas(1_000); 4]);
    cluster.number = 3;
    cluster.own = AntiEntropy::new(CONFIG, vec![ShardRange::WHOLE], Timestamp::ZERO, 7);
    cluster.view(&[]);
    cluster.pass_time(RECONNECT_DELAY);
    cluster.topology = cluster.topology.after(&Change::Replicas(3, 0)).unwrap().unwrap();
    cluster.view(&[]);
    cluster.pass_time(RECONNECT_DELAY);
    // Earlier comparisons are invalidated, but this node is not required to repeat them.
    cluster.topology = cluster.topology.after(&Change::Clear(77, 1)).unwrap().unwrap();
    cluster.view(&[]);
    cluster.pass_time(RECONNECT_DELAY);
    let count = cluster.filled.len();
    cluster.view(&[1]);
    cluster.pass_time(RECONNECT_DELAY * 3);
    let mut migrations = crate::topology::tests::moving(&cluster.topology);
    let (slots, _) = migrations.find(|(_, next)| *next == [1, 2, 3]).unwrap();
    let covers = |it: &Filled| (it.first..=it.last).contains(&slots.first);
    assert!(!cluster.filled[..count].iter().any(covers));
    assert!(cluster.filled.iter().any(covers));
}

/// Seed 0x44abe1: a clock had been set back by an hour, and its node rejected all other nodes'
/// records as too new.
#[test]
fn lagging_clock_does_not_fake_catching_up() {
    for clock_error in [None, Some(Why::ClockBehind), Some(Why::VersionsAhead)] {
        let mut cluster = Cluster::new(recovering(), &first_empty(100));
        cluster.rejects_merges = true;
        cluster.clock_error = clock_error;
        for _ in 0..10 {
            cluster.pass_time(RECONNECT_DELAY);
        }
        assert_eq!(cluster.has_caught_up, clock_error.is_none());
    }
}

/// The node's clock is correct again, and it is not missing any write that it acknowledged.
#[test]
fn versions_ahead_stop_no_routine_comparison() {
    for (error, succeeds) in [(Why::VersionsAhead, true), (Why::ClockBehind, false)] {
        let mut cluster = Cluster::new(topology(3, 3), &first_empty(100));
        cluster.rejects_merges = true;
        cluster.clock_error = Some(error);
        for _ in 0..10 {
            cluster.pass_time(RECONNECT_DELAY);
        }
        assert_eq!(cluster.own.stats().failed == 0, succeeds, "{error:?}");
    }
}

/// Splitting into ranges of few versions would cost a scan on both nodes per range.
#[test]
fn caught_up_records_split_no_missing_range() {
    let own = replicas(1_000);
    let mut section = Cluster::new(topology(2, 3), &[]).own.sections.remove(0);
    section.stretch = Stretch { first: Token::MIN, last: Token::MAX };
    let first_summary = |newer_than| {
        let peer = Peer { node: NodeId(2), newer_than, ..Peer::default() };
        let mut pass = Pass::new(&section, &peer, 1, Instant::ZERO, CONFIG.request_timeout);
        pass.ask(Instant::ZERO, &own).own
    };
    let recent = first_summary(version(5).timestamp);
    assert!(matches!(recent, Summary::Versions(known) if known.len() == 1_000));
    assert!(matches!(first_summary(Timestamp::ZERO), Summary::Digest(_)));
}

/// Seed 0x5385b: long after its corruption was repaired, a node fetched a deleted record from a
/// rolled-back peer.
#[test]
fn damaged_store_prefers_peers_that_lost_nothing() {
    for (count, is_fetched) in [(3, false), (2, true)] {
        let mut all = vec![replicas(300); usize::from(count)];
        all[0].0.insert(DAMAGE, version(9));
        all[1].0.insert(Token(5), version(7));
        let topology = collected(topology(count.into(), count), version(8));
        let mut cluster = Cluster::new(topology, &all);
        cluster.recovering = vec![2];
        cluster.run();
        assert_eq!(cluster.replicas[&1].0.contains_key(&Token(5)), is_fetched, "{count} replicas");
    }
}
