//! Counts the allocations and messages of requests on three nodes. Faults are covered in `tests/sim`.

mod pages;
mod patience;
mod progress;
mod transactions;

use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use gridkv_cluster::model::archive::List;
use gridkv_cluster::quorum::QuorumConfig;
use gridkv_cluster::topology::placement::Placement;
use gridkv_cluster::topology::{Change, Member, Topology};
use gridkv_cluster::wire::message::{self, Message, PeerRequestKind};
use gridkv_cluster::{Mutation, TokenKey, leader};
use gridkv_storage::{MemoryStorage, Options, Tombstones};

use super::*;
use crate::account::RequestLimits;
use crate::account::working_memory::WorkingLimits;
use crate::clock::ManualClock;
use crate::error::Halt;
use crate::exec::attempt::Attempt;
use crate::exec::job::{Access, JobHeader, ReplicationHooks, retryable_with_key};
use crate::exec::request::RequestHeader;
use crate::exec::requests::KeyRequest;
use crate::machine::Submission;
use crate::machine::tests::{header, parse, store_options, token_key};
use crate::machine::{Core, CoreOutput, CoreSetup};
use crate::reply_to::{LinkId, ReplyPosition};
use crate::resp::Protocol;
use crate::shard::{Layout, ShardOptions, View};

const CONFIG: Config = Config {
    request_timeout: Duration::from_secs(2),
    quorums: QuorumConfig { write: None, read: None },
    drift_max: Duration::from_millis(500),
    quorum_timeout: Duration::ZERO,
    has_read_leases: false,
    op_count_max: 1 << 16,
    op_bytes_max: 1 << 24,
    reply_bytes_max: gridkv_cluster::quorum::REPLY_BYTES_MAX,
};

fn cluster_state() -> ClusterState {
    let member = |id: u16| Member {
        id: id.into(),
        node: 0,
        key: [0; 32],
        client_endpoint: None,
        name: id.to_string(),
        address: ([127, 0, 0, 1], id).into(),
        zone: String::new(),
        weight: 4,
        ring_seed: id.into(),
        shard_count: 1,
        store: 1,
        version: gridkv_cluster::wire::VERSION,
    };
    let first = Topology::bootstrap(7, [1; TokenKey::BYTES], 3, member(1));
    let mut topology =
        (2..=3).fold(first, |it, id| it.apply(&Change::Join(member(id))).unwrap().unwrap());
    for run in &mut topology.slots {
        (run.current, run.next) = ((1..=3).collect(), Default::default());
    }
    ClusterState {
        local: None,
        alive: (1..=3).map(NodeId).collect(),
        suspected: BTreeSet::new(),
        stopping: BTreeSet::new(),
        replica_state: ReplicaState::Serving,
        frozen: gridkv_cluster::topology::FlushScope::NONE,
        has_restarted: false,
        is_collecting: false,
        placement: Arc::new(Placement::new(&topology)),
        topology: Arc::new(topology),
    }
}

/// Nodes 1 to 3. Clients connect to the first.
struct Trio {
    cores: [Core; 3],
    now: Now,
    replies: String,
    /// The number of plain reads that were sent to peers.
    read_count: usize,
    /// The node that receives nothing.
    frozen: Option<u16>,
    /// True if the nodes send in turn. Otherwise the first one goes first.
    takes_turns: bool,
    /// Selects further messages to drop, by their sender, their receiver and their first entry.
    is_lost: fn(u16, u16, &leader::Message<'_>) -> bool,
}

impl Trio {
    fn new() -> Self {
        let now = Now::new(Instant::ZERO + Duration::from_secs(1), WallTime::from_millis(1 << 40));
        let cores = [1, 2, 3].map(|node| {
            let options =
                Options { tombstones: Tombstones::Keep, ..store_options(ShardRange::new(0, 1)) };
            let mut core = Core::new(CoreSetup {
                id: 0,
                layout: Layout { core_count: 1, shard_count: 1 },
                stores: vec![Box::new(MemoryStorage::new(&options))],
                shards: ShardOptions::new(token_key(), 1 << 20),
                waiting_bytes_max: usize::MAX,
                clock: Rc::new(ManualClock::default()),
                replication: Some(ReplicationSetup {
                    config: CONFIG,
                    repair_interval: Duration::from_secs(3_600),
                    section_slots: 16_384,
                    stream_count_min: None,
                    migration_rate: None,
                    shared_load_min: 256,
                    sync_log_bytes: 1 << 20,
                    seed: node.into(),
                }),
            });
            let state = ClusterState { local: Some(NodeId(node)), ..cluster_state() };
            core.with_replication(|it, shards| it.on_state(now, shards, state));
            core
        });
        let mut trio = Self {
            cores,
            now,
            replies: String::new(),
            read_count: 0,
            frozen: None,
            takes_turns: false,
            is_lost: |_, _, _| false,
        };
        (0..100).for_each(|_| trio.advance(20));
        trio
    }

    /// Sends a pipeline, and returns the replies that arrive within a millisecond.
    fn run(&mut self, level: Level, lines: &[impl AsRef<str>]) -> &str {
        self.replies.clear();
        self.read_count = 0;
        for line in lines {
            let mut parsed = None;
            allocation_counter::opt_out(|| {
                let (command, args) = parse(line.as_ref());
                parsed = Some((
                    RequestHeader { level, ..header(command, args[command.keys.first]) },
                    args,
                ));
            });
            let (header, args) = parsed.unwrap();
            let reply_to = ReplyTo::Client(ReplyPosition { connection: 0, sequence: 0 });
            self.cores[0].submit(Submission::Key { header, args: &args, reply_to });
        }
        self.advance(1);
        &self.replies
    }

    /// Lets time pass, and then delivers messages until there are none.
    fn advance(&mut self, millis: u64) {
        let step = Duration::from_millis(millis);
        self.now = Now::new(self.now.at + step, self.now.wall + step);
        for core in &mut self.cores {
            core.shards.set_now(self.now.wall);
            core.run_iteration(self.now);
            core.with_replication(|it, shards| it.run_iteration(self.now, shards));
        }
        let mut first = 0;
        while let Some((from, output)) = (first..first + 3)
            .map(|it| it % 3)
            .find_map(|it| Some((it as u16 + 1, self.cores[it].poll_output()?)))
        {
            first = if self.takes_turns { from.into() } else { 0 };
            match output {
                CoreOutput::Replication(output) => self.deliver(from, output),
                CoreOutput::ReplyPart(..) if from != 1 => {}
                CoreOutput::ReplyPart(_, _, bytes) => {
                    let (reply, _) = crate::pubsub::published::detach(&bytes);
                    self.replies.push_str(str::from_utf8(reply).unwrap());
                    self.cores[0].recycle_reply(bytes);
                }
                _ => panic!("the output is unexpected"),
            }
        }
    }

    fn deliver(&mut self, from: u16, output: ReplicationOutput) {
        let mut body = Vec::new();
        let (to, body) = match output {
            ReplicationOutput::PeerRequests { to, messages, .. } => (to.node.0, messages),
            ReplicationOutput::PeerReplies { link, messages, .. } => (link.0 as u16, messages),
            ReplicationOutput::PeerRequest { to, request, mutation } => {
                message::push_request(request, &mutation, &mut body);
                (to.node.0, body)
            }
            ReplicationOutput::PeerReply { link, reply, record } => {
                message::push_reply(reply, record.as_deref().unwrap_or_default(), &mut body);
                (link.0 as u16, body)
            }
            _ => return,
        };
        let is_read = |it: &Message<'_>| {
            matches!(it, Message::PeerRequest(PeerRequest { kind: PeerRequestKind::Read, .. }, _))
        };
        self.read_count += message::read(&body).flatten().filter(is_read).count();
        let is_lost = message::read(&body).flatten().any(|message| {
            let Message::PeerRequest(PeerRequest { kind: PeerRequestKind::Slots, .. }, carrier) =
                message
            else {
                return false;
            };
            let envelope = List::<leader::SlotMessage<'_>>::new(carrier.value.unwrap_or_default());
            envelope.iter().any(|it| (self.is_lost)(from, to, &it.message))
        });
        if self.frozen != Some(to) && !is_lost {
            self.cores[usize::from(to) - 1].with_replication(|it, shards| {
                it.on_peer_clock(self.now, NodeId(from), self.now.wall);
                it.on_messages(self.now, shards, NodeId(from), LinkId(from.into()), &body).unwrap();
            });
        }
    }

    /// Writes the key `k` on one node only.
    fn store(&mut self, node: usize, value: Option<&[u8]>) {
        let version = self.cores[0].with_replication(|it, _| it.next_version(self.now)).unwrap();
        let token = token_key().token(b"k");
        let record = (token, Mutation::new(b"k", value, version));
        self.cores[node - 1]
            .shards
            .store(token)
            .merge_all([record].into_iter(), Version::ZERO, gridkv_storage::Reserve::Repair)
            .unwrap();
    }
}

/// Two thirds of the keys have their leader on another node.
#[test]
#[ignore = "slow"]
fn allocations_are_per_frame_not_per_request() {
    let mut trio = Trio::new();
    for (level, pattern) in [
        (Level::Quorum, "SET key# 100"),
        (Level::Quorum, "GET key#"),
        (Level::All, "GET key#"),
        (Level::Linearizable, "GET key#"),
        (Level::Quorum, "INCR key#"),
        (Level::Quorum, "SET key# 100"),
        (Level::Quorum, "INCR a"),
        (Level::Quorum, "INCR {a}#"),
    ] {
        let lines: Vec<_> = (100..500).map(|it| pattern.replace('#', &it.to_string())).collect();
        let mut run =
            || assert_eq!(trio.run(level, &lines).matches(['+', '$', ':']).count(), lines.len());
        let count =
            (0..8).map(|_| allocation_counter::measure(&mut run).count_total).min().unwrap();
        assert!(count < 100, "400 times {pattern} at {level:?}: {count} allocations");
    }
}

#[test]
fn speculative_read_returns_newest_with_one_message() {
    let mut trio = Trio::new();
    for node in [1, 2] {
        for (value, expected) in [(Some(&b"v"[..]), "$1\r\nv\r\n"), (None, "$-1\r\n")] {
            trio.store(node, value);
            assert_eq!(trio.run(Level::Quorum, &["GET k"]), expected);
            assert_eq!(trio.read_count, 1);
            assert_eq!(trio.run(Level::Quorum, &["GET k"]), expected);
        }
    }
    let stats = trio.cores[0].replication.as_ref().unwrap().coordinator.stats();
    assert_eq!((stats.started, stats.read_repairs), (8, 4));
}

#[test]
fn reads_of_large_values_are_not_refused() {
    let mut trio = Trio::new();
    let write = format!("SET k {}", "v".repeat(1_000_000));
    assert_eq!(trio.run(Level::Quorum, &[write]), "+OK\r\n");
    trio.run(Level::Quorum, &["STRLEN k"; 40]);
    (0..40).for_each(|_| trio.advance(1));
    assert_eq!(trio.replies, ":1000000\r\n".repeat(40));
}

#[test]
fn batches_of_large_values_wait_for_memory() {
    let mut trio = Trio::new();
    let working = WorkingLimits { allowance_bytes: 100_000, pool_bytes: 0, read_bytes: usize::MAX };
    for core in &trio.cores {
        core.budget().limits().update(|limits| RequestLimits { working, ..limits });
    }
    let lines: Vec<_> = (0..7).map(|it| format!("SETRANGE key{it} 49999 v")).collect();
    trio.run(Level::Quorum, &lines);
    (0..200).for_each(|_| trio.advance(1));
    assert_eq!(trio.replies, ":50000\r\n".repeat(7));
    assert!(gridkv_cluster::probe::take().contains_key("a batch waits for memory"));
}

#[test]
fn victim_stays_until_its_deletion_is_committed() {
    let mut trio = Trio::new();
    trio.run(Level::All, &["SET k v"]);
    trio.is_lost = |_, _, _| true;
    let token = token_key().token(b"k");
    trio.cores[0].shards.shard(token).set_memory_limit(Some(1), gridkv_storage::Eviction::Lru);
    for (millis, key_count) in [(100, 1), (3_000, 0)] {
        (0..millis / 10).for_each(|_| trio.advance(10));
        assert_eq!(trio.cores[0].shards.shard(token).stats().key_count, key_count);
        trio.is_lost = |_, _, _| false;
    }
}

#[test]
fn frozen_replica_serves_no_other_thread() {
    let (mut trio, token) = (Trio::new(), token_key().token(b"k"));
    trio.cores[0].shards.shard(token).share_reads(true).unwrap();
    for is_serving in [true, false] {
        trio.advance(1);
        assert_eq!(trio.cores[0].replication.as_ref().unwrap().serves_locally(token), is_serving);
        trio.cores[0].with_replication(|it, shards| {
            it.survey(shards, gridkv_cluster::topology::FlushScope::ALL)
        });
    }
}

#[test]
fn speculative_read_survives_a_silent_peer() {
    for is_noticed in [false, true] {
        let mut trio = Trio::new();
        // This measures the current round trips.
        trio.run(Level::All, &["GET k"]);
        trio.store(3, Some(b"v"));
        trio.frozen = Some(2);
        assert_eq!(trio.run(Level::Quorum, &["GET k"]), "");
        assert!(!trio.cores[0].is_idle());
        assert!(trio.cores[0].poll_timeout().unwrap() <= trio.now.at + Duration::from_millis(5));
        if is_noticed {
            trio.cores[0].with_replication(|it, shards| it.on_lost(trio.now, shards, NodeId(2)));
        }
        trio.advance(if is_noticed { 0 } else { 5 });
        assert_eq!((&*trio.replies, trio.read_count), ("$1\r\nv\r\n", 2));
    }
}

#[test]
fn error_does_not_blame_a_correct_clock() {
    let mut trio = Trio::new();
    let (now, replica_state) = (trio.now, ReplicaState::Empty);
    let state = ClusterState { local: Some(NodeId(1)), replica_state, ..cluster_state() };
    trio.cores[0].with_replication(|it, shards| it.on_state(now, shards, state));
    for peer in &mut trio.cores[1..] {
        peer.with_replication(|it, _| {
            it.advance_clock(Timestamp::from_wall(now.wall + Duration::from_secs(60)));
        });
    }
    let errors = trio.run(Level::Quorum, &["INCR a", "INCR b", "INCR c", "INCR d"]);
    assert!(errors.contains("no leader") && !errors.contains("this node"), "{errors}");
}

#[test]
fn leader_fetches_lost_pages_from_replicas() {
    let mut trio = Trio::new();
    trio.run(Level::Quorum, &[format!("HSET h f {}", "v".repeat(9_000))]);
    let token = token_key().token(b"h");
    let id = crate::root::Id { token: token.0, serial: 0 };
    let page = token_key().token(&id.page_key(0));
    for core in &mut trio.cores {
        if core.replication.as_ref().unwrap().leads(token) {
            core.shards.shard(token).purge_range(page, page, 100);
        }
    }
    let hidden_count = |trio: &Trio| -> u64 {
        trio.cores.iter().flat_map(|it| it.shards.iter()).map(|it| it.stats().hidden_count).sum()
    };
    assert_eq!(hidden_count(&trio), 5);
    assert_eq!(trio.run(Level::One, &["HSTRLEN h f"]), ":9000\r\n");
    assert_eq!(hidden_count(&trio), 6);
}

impl Trio {
    /// Returns a hash tag whose replicas are preferred in this order.
    fn tag(&self, order: [u16; 3]) -> String {
        let view = self.cores[0].replication.as_ref().unwrap().coordinator.view().unwrap();
        let is_match = |tag: &String| {
            view.placement.replicas(token_key().token(tag.as_bytes())) == order.map(NodeId)
        };
        (0..1_000).map(|it| format!("{{{it}}}")).find(is_match).unwrap()
    }

    /// Sends a request, and lets time pass until it has its reply.
    fn call(&mut self, line: &str) -> &str {
        self.run(Level::Linearizable, &[line]);
        for _ in 0..10_000 {
            if !self.replies.is_empty() {
                break;
            }
            self.advance(1);
        }
        self.replies.trim_end()
    }

    fn takeover_count(&self) -> u64 {
        self.cores
            .iter()
            .map(|it| it.replication.as_ref().unwrap().coordinator.stats().takeovers)
            .sum()
    }
}

/// Only node 3 has the first write, in its open batch. Node 1 adopts the batch after it.
#[test]
fn fetch_sees_a_batch_before_the_adopted_one() {
    use leader::Message::{Accept, Commit, Fetch, Forward, Prepare};
    let mut trio = Trio::new();
    let tag = trio.tag([2, 1, 3]);
    trio.call(&format!("INCR {tag}a"));
    trio.is_lost = |_, to, it| matches!((to, it), (1, Accept { .. }) | (_, Commit(_)));
    assert_eq!(trio.call(&format!("INCR {tag}a")), ":2");
    trio.is_lost = |_, to, it| matches!((to, it), (3, Accept { .. }) | (_, Commit(_)));
    trio.frozen = Some(2);
    let (command, args) = parse(format!("INCR {tag}b").leak());
    let reply_to = ReplyTo::Client(ReplyPosition { connection: 0, sequence: 0 });
    trio.cores[1].submit(Submission::Key {
        header: header(command, args[1]),
        args: &args,
        reply_to,
    });
    trio.advance(1);
    trio.frozen = None;
    trio.is_lost = |from, to, it| {
        matches!(
            (from, to, it),
            (_, _, Forward(_))
                | (_, 2, Fetch { .. })
                | (_, 3, Prepare(_))
                | (1 | 2, 3, Accept { .. })
                | (2, _, Commit(_))
        )
    };
    // A write would be in doubt, and its receipt would take a batch before the fetch.
    assert_eq!(trio.call(&format!("GET {tag}a")), "$1\r\n2");
}

/// Only the leader has the write that replaced the hash.
#[test]
fn sweep_replicates_the_write_that_replaced_a_root() {
    let mut trio = Trio::new();
    trio.call(&format!("HSET k f {}", "v".repeat(9_000)));
    let token = token_key().token(b"k");
    let leader = trio.cores.iter().position(|it| it.replication.as_ref().unwrap().leads(token));
    trio.advance(5);
    trio.store(leader.unwrap() + 1, Some(b"v"));
    (0..20).for_each(|_| trio.advance(1));
    for shard in trio.cores.iter_mut().flat_map(|it| it.shards.views()) {
        assert_eq!((shard.stats().hidden_count, shard.get(b"k")), (0, Ok(Some(&b"v"[..]))));
    }
}

#[test]
#[ignore = "slow"]
fn leader_that_makes_progress_is_not_timed_out() {
    for order in [[1, 2, 3], [2, 1, 3]] {
        let mut trio = Trio::new();
        let tag = trio.tag(order);
        trio.cores.iter_mut().flat_map(|it| it.shards.views()).for_each(|it| it.set_step_work(1));
        // This takes a step for each request, and so twice the request timeout.
        let started_at = trio.now.at;
        let reply = trio
            .call(&format!("GRIDKV BLOCK {tag} multi{}", format!(" 2 INCR {tag}").repeat(4_000)));
        assert!(reply.ends_with(":4000"), "{reply}");
        assert!(trio.now.at > started_at + CONFIG.request_timeout);
        assert_eq!(trio.takeover_count(), 1);
    }
}

#[test]
#[ignore = "slow"]
fn new_leader_fetches_undeclared_keys_together() {
    let mut trio = Trio::new();
    let tag = trio.tag([2, 1, 3]);
    let script = |count| {
        let source = format!(
            "local\ts=0;for\ti=1,{count}\tdo\ts=s+redis.call('incr',KEYS[1]..i)end;return\ts"
        );
        format!("GRIDKV BLOCK {tag} one 4 EVAL {source} 1 {tag}")
    };
    assert_eq!(trio.call(&script(5_000)), ":5000");
    trio.frozen = Some(2);
    let _ = gridkv_cluster::probe::take();
    assert_eq!(trio.call(&script(1_000)), ":2000");
    let probes = gridkv_cluster::probe::take();
    let count = |name| probes.iter().find(|it| *it.0 == name).map_or(0, |it| *it.1);
    assert!((1..=3).contains(&count("a leader fetches keys")), "{probes:?}");
    assert_eq!((count("a task starts over"), trio.takeover_count()), (0, 2));
}

/// Each run of a closure costs as much as its reads, so their number must not depend on the keys. The
/// two closures conflict, which costs one of them a further run.
#[test]
fn closures_at_followers_wait_for_records() {
    let mut trio = Trio::new();
    let tag = trio.tag([2, 1, 3]);
    (0..40).for_each(|it| _ = trio.call(&format!("INCR {tag}{it}")));
    trio.takes_turns = true;
    let run_count = Arc::new(AtomicUsize::new(0));
    let results = [0, 2].map(|follower| {
        let (key, counter) = (tag.clone(), Arc::clone(&run_count));
        let sum = move |view: &mut View| {
            counter.fetch_add(1, Ordering::Relaxed);
            let increment = |it| view.increment(format!("{key}{it}").as_bytes(), 1);
            (0..40).map(increment).sum::<Result<i64, Halt>>()
        };
        let (key, level) = (tag.clone().into_bytes(), Level::Linearizable);
        let token = trio.cores[follower].shards.token_key().token(&key);
        let header = JobHeader { access: Access::Write, key, level, ..JobHeader::ANY_KEY };
        let (job, result) = retryable_with_key(header, token, sum, ReplicationHooks::default());
        trio.cores[follower].submit(Submission::Job(job));
        result
    });
    (0..100).for_each(|_| trio.advance(1));
    let sums =
        results.map(|mut it| Pin::new(&mut it).poll(&mut Context::from_waker(Waker::noop())));
    for sum in [80, 120] {
        assert!(sums.contains(&Poll::Ready(Ok(Ok(sum)))), "{sums:?}");
    }
    assert_eq!((run_count.load(Ordering::Relaxed), trio.takeover_count()), (3 + 4, 1));
}

/// Returns a transaction that increments `first`, and then 100 keys with the hash tag of `k`.
fn large_transaction(first: &str) -> String {
    let others: String = (0..100).map(|it| format!(" 2 INCR {{k}}{it}")).collect();
    format!("GRIDKV BLOCK k multi 2 INCR {first}{others}")
}

/// Returns a trio in which a step writes four small records, and validates eight reads.
fn trio_with_short_steps() -> Trio {
    let mut trio = Trio::new();
    trio.call(&large_transaction("k"));
    trio.cores.iter_mut().flat_map(|it| it.shards.views()).for_each(|it| it.set_step_work(5 << 10));
    trio
}

#[test]
fn replicas_apply_a_large_batch_in_steps() {
    let mut trio = trio_with_short_steps();
    let counts = |trio: &mut Trio| {
        trio.cores.each_mut().map(|core| {
            let view = core.shards.views().next().unwrap();
            (0..100)
                .filter(|it| view.get(format!("{{k}}{it}").as_bytes()) == Ok(Some(b"2")))
                .count()
        })
    };
    trio.run(Level::Linearizable, &[large_transaction("k")]);
    for _ in 0..1_000 {
        let before = counts(&mut trio);
        trio.advance(1);
        assert!(counts(&mut trio).iter().zip(before).all(|(new, old)| *new <= old + 8));
    }
    assert_eq!((counts(&mut trio), trio.takeover_count()), ([100; 3], 1));
    assert_eq!(trio.replies, format!("*101\r\n{}", ":2\r\n".repeat(101)));
}

#[test]
#[ignore = "slow"]
fn large_batch_sees_a_write_between_steps() {
    let mut outcomes = BTreeSet::new();
    for delay in (0..300).step_by(3) {
        let mut trio = trio_with_short_steps();
        trio.run(Level::Linearizable, &[large_transaction("k")]);
        (0..delay).for_each(|_| trio.advance(1));
        (1..=3).for_each(|node| trio.store(node, Some(b"50")));
        (0..600).for_each(|_| trio.advance(1));
        let first = trio.replies.lines().nth(1).unwrap().to_owned();
        outcomes.insert(format!("{first} {}", trio.call("INCR k")));
    }
    assert!(outcomes.iter().eq([":2 :51", ":51 :52"]), "{outcomes:?}");
}

/// The deletion of nothing writes a tombstone, because a minority may have a value.
#[test]
fn parts_supersede_the_tombstones_of_their_batch() {
    let mut trio = trio_with_short_steps();
    assert_eq!(trio.call("GRIDKV BLOCK k one 2 DEL k"), ":1");
    trio.is_lost = |_, _, message| {
        if let leader::Message::Accept { batch, .. } = message
            && let Some(parts) = batch.parts
        {
            let records = batch.records.iter().map(|it| (it.key, it.version < parts.version));
            assert_eq!(records.collect::<Vec<_>>(), [(&b"k"[..], true)]);
        }
        false
    };
    trio.call(&large_transaction("k").replace("multi", "multi 2 DEL k"));
    assert_eq!(trio.call("INCR k"), ":2");
}

#[test]
fn long_reply_arrives_through_any_node() {
    for order in [[1, 2, 3], [2, 1, 3]] {
        let mut trio = trio_with_short_steps();
        let (tag, value) = (trio.tag(order), "v".repeat(3_000));
        trio.call(&format!("SET {tag} {value}"));
        let reply =
            trio.call(&format!("GRIDKV BLOCK_RO {tag} multi{}", format!(" 2 GET {tag}").repeat(9)));
        assert_eq!(reply, format!("*9{}", format!("\r\n$3000\r\n{value}").repeat(9)));
    }
}

/// A request keeps its task if its node loses the slot and leads it again.
#[test]
fn task_is_validated_again_after_another_batch() {
    let (mut trio, line) = (trio_with_short_steps(), large_transaction("k"));
    let ((command, args), token) = (parse(&line), token_key().token(b"k"));
    let request =
        KeyRequest { command, token, args: &args, buffer: None, protocol: Protocol::Resp2 };
    let mut attempt = Attempt::default();
    for (sequence, expected) in [(1, ":2"), (2, ":3")] {
        let (mut part, mut reply) = (PartOutcome::Wait, Vec::new());
        while part == PartOutcome::Wait {
            trio.advance(1);
            let shards = &mut trio.cores[0].shards;
            let view = shards.by_token(token);
            view.begin_batch(token.slot(), leader::slots::Current::All, Default::default());
            view.batch.start_command(Version::MAX);
            view.batch.follow(leader::Ballot { sequence, ..view.batch.last() }, 0);
            part = request.run(shards, &mut attempt, &mut reply);
            shards.by_token(token).end_batch();
            shards.store(token).discard_waits();
        }
        assert_eq!(str::from_utf8(&reply).unwrap().lines().nth(2), Some(expected));
        trio.call("INCR {k}0");
    }
}

/// The two closures conflict, so one of them is validated in vain.
#[test]
fn closures_at_followers_commit_in_parts() {
    let mut trio = trio_with_short_steps();
    let tag = trio.tag([2, 1, 3]);
    trio.call(&format!("INCR {tag}"));
    trio.takes_turns = true;
    let _ = gridkv_cluster::probe::take();
    let results = [0, 2].map(|follower| {
        let key = tag.clone();
        let fill = move |view: &mut View| {
            let number = view.increment(key.as_bytes(), 1)?;
            (0..100).try_for_each(|it| {
                view.set(format!("{key}{it}").as_bytes(), number.to_string().as_bytes()).map(drop)
            })
        };
        let (key, level) = (tag.clone().into_bytes(), Level::Linearizable);
        let token = token_key().token(&key);
        let header = JobHeader { access: Access::Write, key, level, ..JobHeader::ANY_KEY };
        let (job, result) = retryable_with_key(header, token, fill, ReplicationHooks::default());
        trio.cores[follower].submit(Submission::Job(job));
        result
    });
    (0..900).for_each(|_| trio.advance(1));
    for mut result in results {
        assert_eq!(
            Pin::new(&mut result).poll(&mut Context::from_waker(Waker::noop())),
            Poll::Ready(Ok(Ok(())))
        );
    }
    let probes = gridkv_cluster::probe::take();
    assert!(
        probes["a command is sent in pieces"] >= 2 && probes["parts are fetched"] == 4,
        "{probes:?}"
    );
    for key in [&tag, &format!("{tag}0"), &format!("{tag}99")] {
        assert_eq!(trio.call(&format!("GET {key}")), "$1\r\n3");
    }
}

#[test]
fn long_reply_of_a_write_is_stored_apart() {
    for order in [[1, 2, 3], [2, 1, 3]] {
        let mut trio = Trio::new();
        let tag = trio.tag(order);
        (0..5).for_each(|it| _ = trio.call(&format!("SETRANGE {tag}{it} 999999 v")));
        trio.is_lost = |_, _, message| {
            assert!(
                !matches!(message, leader::Message::Accept { batch, .. } if batch.receipts.bytes().len() > 1_000)
            );
            false
        };
        let pops: String = (0..5).map(|it| format!(" 2 GETDEL {tag}{it}")).collect();
        let reply = trio.call(&format!("GRIDKV BLOCK {tag} multi{pops}"));
        assert!(
            reply
                == format!("*5{}", format!("\r\n$1000000\r\n{}v", "\0".repeat(999_999)).repeat(5))
        );
        assert_eq!(trio.call(&format!("GET {tag}4")), "$-1");
    }
}
