//! Eviction in a cluster: a replica above its memory limit has keys deleted by their slots' leaders.
//!
//! A replica that merely dropped a record would let a quorum read return an older one from a peer,
//! and anti-entropy would fetch it again. A deletion needs no special case anywhere: repair spreads
//! it, the sweep frees its pages, and garbage collection removes its tombstone.
//!
//! A read reaches only some replicas, and the others would take a popular key for an unused one.
//! Reads are therefore reported to all replicas, in batches that may be lost.
//!
//! # Invariants
//!
//! - A key is evicted only if it has not been written since it was chosen.
//! - All replicas of a write exceed their limits together, so each has only its share of the excess
//!   in flight. One that is alone with its excess removes it in a geometric series of rounds.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use gridkv_cluster::model::archive::Packed as _;
use gridkv_cluster::quorum::Level;
use gridkv_cluster::{Instant, Now, Token};
use rustc_hash::FxHashMap;

use crate::error::{Error, Result};
use crate::exec::equivalent::OwnedArgs;
use crate::exec::job::{Access, Job, JobResults};
use crate::replication::{QueuedRequest, Replication};
use crate::resp::Value;
use crate::shard::eviction::Victim;
use crate::shard::{Shard, Shards};

/// Evictions may use the core's limit of operations divided by this.
const OP_COUNT_DIVISOR: usize = 4;
/// A victim that is still stored after its request has ended counts as in flight for this long. The
/// request has failed, or this replica lags.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// An eviction may need an election, and on disk several syncs, so thousands at once would make
/// leaders time out. Their number grows from these minimums while they meet the latency target.
const DISK_WINDOW_MIN: usize = 16;
const MEMORY_WINDOW_MIN: usize = 512;
const WINDOW_GROWTH_MAX: usize = 1_024;
const LATENCY_TARGET: Duration = Duration::from_millis(100);
/// Reads are reported after this time, or once a shard has this many.
const REPORT_DELAY: Duration = Duration::from_millis(20);
const REPORT_COUNT: usize = 256;

/// The finished requests, each with true if it removed a value.
type Results = JobResults<(Victim, bool)>;

/// The evictions that one core has in flight.
#[derive(Default)]
pub(super) struct Evictor {
    /// Their start times.
    tokens: FxHashMap<Token, Instant>,
    /// How many more than the minimum may be in flight.
    window: usize,
    /// Their bytes, by shard.
    bytes: BTreeMap<u16, u64>,
    results: Results,
    delayed: VecDeque<(Instant, Victim)>,
    report_at: Option<Instant>,
}

impl Evictor {
    #[inline]
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        if !self.tokens.is_empty() && !self.results.lock().is_empty() {
            return Some(Instant::ZERO);
        }
        self.delayed.front().map(|it| it.0).into_iter().chain(self.report_at).min()
    }

    fn collect_results(&mut self, now: Instant, shards: &mut Shards) {
        for (victim, has_removed) in self.results.lock().drain(..) {
            let shard = shards.by_token(victim.token);
            self.window = if now <= self.tokens[&victim.token] + LATENCY_TARGET {
                (self.window + 1).min(WINDOW_GROWTH_MAX)
            } else {
                self.window.saturating_sub(1)
            };
            if has_removed {
                shard.store().shard.on_evicted(&victim.key);
            }
            if shard.store().shard.store_mut().accepted(victim.token, &victim.key).version()
                == Ok(victim.version)
            {
                self.delayed.push_back((now + RETRY_DELAY, victim));
            } else {
                self.delayed.push_front((Instant::ZERO, victim));
            }
        }
        for (_, victim) in self.delayed.drain(..self.delayed.partition_point(|it| it.0 <= now)) {
            self.tokens.remove(&victim.token);
            *self.bytes.entry(shards.shard(victim.token).index()).or_default() -= victim.bytes;
        }
    }
}

impl Replication {
    /// Reports reads, and queues the evictions that are needed.
    pub(super) fn advance_eviction(&mut self, now: Now, shards: &mut Shards) {
        if !self.evictor.tokens.is_empty() {
            self.evictor.collect_results(now.at, shards);
        }
        let is_report_due = self.evictor.report_at.take_if(|at| *at <= now.at).is_some();
        for shard in shards.iter_mut().filter(|it| it.evictions.is_enabled) {
            let reads = &mut shard.evictions.reads;
            if is_report_due || reads.len() >= REPORT_COUNT {
                reads.chunks(REPORT_COUNT).for_each(|tokens| self.report_reads(tokens));
                reads.clear();
            } else if !reads.is_empty() {
                self.evictor.report_at.get_or_insert(now.at + REPORT_DELAY);
            }
            self.start_evictions(now.at, shard);
        }
    }

    fn start_evictions(&mut self, now: Instant, shard: &mut Shard) {
        let Some(view) = self.coordinator.view().filter(|_| !self.is_draining) else { return };
        let replica_count = view.placement.replicas(shard.range().first()).len().max(1);
        let share = shard.excess_bytes().div_ceil(replica_count as u64);
        // In memory, evictions must keep up with the clients' writes, which need half the round trips.
        let client_count = self.request_count().saturating_sub(self.evictor.tokens.len());
        let window_min =
            if shard.has_log() { DISK_WINDOW_MIN } else { MEMORY_WINDOW_MIN + 2 * client_count };
        let Evictor { tokens, bytes, results, window, .. } = &mut self.evictor;
        let bytes = bytes.entry(shard.index()).or_default();
        // Each shard can start one, even if the others have filled the window.
        let count_max = (window_min + *window).max(tokens.len() + usize::from(*bytes == 0));
        let count_max = count_max.min(self.config.op_count_max / OP_COUNT_DIVISOR);
        while *bytes < share
            && tokens.len() < count_max
            && let Some(victim) =
                shard.choose_victim(&|it| tokens.contains_key(&it) || !view.is_replica(it))
        {
            *bytes += victim.bytes;
            tokens.insert(victim.token, now);
            let job = EvictionJob { victim, has_removed: false, results: results.clone() };
            self.queued.push_back(QueuedRequest::job(Box::new(job)));
        }
        shard.evictions.is_active = *bytes > 0;
    }
}

struct EvictionJob {
    victim: Victim,
    has_removed: bool,
    results: Results,
}

impl Job for EvictionJob {
    fn access(&self) -> Access {
        Access::Write
    }

    fn key(&self) -> &[u8] {
        &self.victim.key
    }

    fn level(&self) -> Level {
        Level::Linearizable
    }

    fn token(&self) -> Option<Token> {
        Some(self.victim.token)
    }

    fn is_retryable(&self) -> bool {
        true
    }

    fn run(&mut self, shards: &mut Shards) {
        let shard = shards.by_token(self.victim.token);
        self.has_removed =
            shard.evict(shard.key(&self.victim.key), self.victim.version) == Ok(true);
    }

    fn command(&self) -> Option<OwnedArgs> {
        let mut version = Vec::new();
        self.victim.version.pack(&mut version);
        Some(
            [&b"gridkv"[..], b"evict", &self.victim.key, &version]
                .into_iter()
                .map(Vec::from)
                .collect(),
        )
    }

    fn on_reply(&mut self, reply: Value) -> bool {
        self.has_removed = reply == Value::Integer(1);
        true
    }

    fn finish(self: Box<Self>, outcome: Result<(), Error>) {
        self.results.lock().push((self.victim, self.has_removed && outcome.is_ok()));
    }
}
