//! Anti-entropy: synchronizes the replicas on one core with their peers after an outage, after data
//! loss, after they have dropped writes or found corruption, to backfill a migrating slot, and periodically.
//!
//! ```text
//!   this core                                        peer core
//!     pass over a section --- request ----------------> compare
//!     local replica <- merge - reply <----------------- records missing on this core
//! ```
//!
//! Synchronization is pull-based. Each node fetches only the records it is missing, and its local
//! replicas merge them like repairs.
//!
//! # Recovery
//!
//! The topology marks a node as *recovering* when it no longer has the store with which it
//! acknowledged writes. A recovering node accepts writes, but it counts towards read and consensus
//! quorums for a section only after it has merged from enough peers to hold every acknowledged
//! write. With N replicas and a write quorum of W, that takes N - W + 1 peers that are not
//! recovering, or all remaining peers. Peers reply only once their topology names the new store, so
//! by then they no longer take part in operations that started under the old topology.
//!
//! # Why digests are computed on demand
//!
//! Stores can be scanned in token order and keep versions in memory, so a digest of 8,192 keys
//! takes a fraction of a millisecond. Maintaining digests incrementally would slow down every write
//! and save only tens of milliseconds per million keys every ten minutes. A Merkle tree also needs
//! a fixed depth, which may have to change. Instead, ranges are split recursively where the
//! replicas differ (Meyer, "Range-Based Set Reconciliation", 2022).
//!
//! When differences are scattered, the digests needed to locate them are larger than the records. A
//! node that returns from an outage therefore first requests the records written since the outage
//! began, and compares digests afterwards. If it lacks many, it begins by reading the peer's
//! write-ahead log in order.

mod corruption;
mod disk_full;
mod dropped_writes;
mod horizon;
mod pass;
mod pipeline;
mod repair;
mod reservations;
mod rounds;
mod section;
mod slow_links;
mod stats;
mod stream;
#[cfg(test)]
mod tests;
mod versions;

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use fastrand::Rng;

use self::corruption::CorruptionRetry;
use self::dropped_writes::DroppedWrites;
pub use self::pass::compare;
use self::pass::{Pass, PassProgress};
use self::pipeline::Pipeline;
use self::repair::Repair;
pub use self::repair::{RepairFailure, RepairProgress};
pub use self::rounds::GarbageStats;
use self::rounds::Round;
use self::section::{MergeState, Peer, Section, build_sections};
use self::slow_links::SlowLinks;
pub use self::stats::{PeerProgress, Stats};
pub use self::versions::Versions;
use self::versions::only_version;
pub use crate::model::digest::{Digest, SUBRANGE_COUNT, Stalled, TokenRange};
use crate::model::mutation::{Archive, Mutation};
use crate::model::time::{Instant, Now};
use crate::model::token::{ShardRange, Token};
use crate::model::{NodeId, Timestamp, Version};
use crate::probe;
use crate::quorum::{OpError, QuorumConfig, View};
use crate::topology::slots::Backfill;
use crate::wire::anti_entropy::{ComparisonReply, Records};
use crate::wire::message::{PeerRequest, PeerRequestKind, Reason, Reply, ReplyKind, RequestId};

/// First request ID used by anti-entropy. Coordinators use the IDs below it.
const REQUEST_ID_MIN: RequestId = 1 << 63;
/// Delay before a failed comparison of a section with a peer is retried.
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// Delay before comparing with a peer that has returned, so that catch-up can deliver the missed
/// writes first.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// Allowance, on top of clock drift, for the age of writes that were in flight when a peer became
/// unreachable.
const IN_FLIGHT_MARGIN: Duration = Duration::from_secs(5);
/// Interval at which completion is reported until the topology reflects it.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Anti-entropy settings of one core.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// Timeout for a peer's reply.
    pub request_timeout: Duration,
    /// Read and write quorum sizes at consistency level `quorum`.
    pub quorums: QuorumConfig,
    /// Maximum tolerated clock offset between nodes.
    pub drift_max: Duration,
    /// Interval between comparisons of the same section with the same peer.
    pub interval: Duration,
    /// Limit on fetched record bytes per second; `None` for no limit.
    pub bytes_per_second: Option<u64>,
    /// Maximum number of slots per section; a power of two. A recovering node rejoins quorums one
    /// section at a time.
    pub section_slots: u16,
    /// A peer's log is read in order if about this many of its records are missing. `None` never does that.
    pub stream_count_min: Option<u64>,
}

/// An action for the driver.
#[derive(Clone, Debug)]
pub enum AntiEntropyOutput {
    /// Send a request to the peer's shard that owns the token.
    PeerRequest {
        /// The destination node.
        to: NodeId,
        /// First token of the compared range.
        token: Token,
        /// The request header, with the ID that the reply will carry.
        request: PeerRequest,
        /// The serialized comparison request.
        query: Archive,
    },
    /// Merge a record into this core's local replica and pass the reply to
    /// [`AntiEntropy::on_merged`].
    Merge {
        /// The header of the merge request.
        request: PeerRequest,
        /// The serialized record.
        record: Archive,
    },
    /// Merge the head in this peer's serialized [record](PeerRequestKind::Heads), and pass a reply
    /// with this ID to [`AntiEntropy::on_merged`].
    MergeHead(RequestId, NodeId, Vec<u8>),
    /// Purge the record with this token if it still has this version. The record was deleted, but
    /// this core's store has lost the tombstone.
    Purge(Token, Version),
    /// This node has backfilled slots that are migrating to it. Repeated until the migration
    /// completes.
    Backfilled(Vec<Backfill>),
    /// This core has compared all its sections in this [garbage collection](crate::topology::gc)
    /// round. All writes up to the timestamp had arrived before it. Repeated until the round ends.
    GcReport(u64, Timestamp),
    /// This core's shards hold every record that peers can provide. Repeated until the topology
    /// reflects it.
    Recovered {
        /// Number of sections with too few intact replicas to guarantee that no acknowledged write
        /// was lost.
        unverified_count: usize,
    },
}

/// The anti-entropy state machine of one core.
pub struct AntiEntropy {
    config: Config,
    shards: Vec<ShardRange>,
    view: Option<Rc<View>>,
    /// In token order.
    sections: Vec<Section>,
    /// True while this node is recovering or backfilling slots. Completing either requires a
    /// topology change.
    is_incomplete: bool,
    /// The comparisons in progress, oldest first. Each is of a different section.
    passes: Vec<Pass>,
    pipeline: Pipeline,
    /// ID of the most recent request.
    request_id: RequestId,
    /// For each unreachable peer, a lower bound on the timestamps of the writes missed since it
    /// became unreachable.
    missed_since: BTreeMap<NodeId, Timestamp>,
    /// The [`arrival_horizon`] of the newest record in the stores when they were opened. Peer
    /// records newer than this may have been missed.
    startup_horizon: Timestamp,
    /// Time of the next comparison of a section that has none in progress.
    next_pass_at: Option<Instant>,
    report_at: Option<Instant>,
    round: Round,
    dropped: DroppedWrites,
    corruption: Option<CorruptionRetry>,
    slow_links: SlowLinks,
    /// While set, a comparison is due if its last successful run started before this time.
    required_since: Option<Instant>,
    /// The most recent operator-requested repairs, newest first.
    repairs: VecDeque<Repair>,
    /// True once the first comparisons since startup have ended.
    has_caught_up: bool,
    /// The bytes fetched before this core was cut off or fell behind, until it has what it missed.
    bytes_before_outage: Option<u64>,
    rng: Rng,
    stats: Stats,
    outputs: VecDeque<AntiEntropyOutput>,
}

impl AntiEntropy {
    /// Creates the state machine for `shards`, whose stores had no record newer than `opened_at`.
    pub fn new(config: Config, shards: Vec<ShardRange>, opened_at: Timestamp, seed: u64) -> Self {
        Self {
            config,
            shards,
            view: None,
            sections: Vec::new(),
            is_incomplete: false,
            passes: Vec::new(),
            pipeline: Pipeline::new(config.bytes_per_second),
            request_id: REQUEST_ID_MIN,
            missed_since: BTreeMap::new(),
            startup_horizon: arrival_horizon(opened_at, config.drift_max),
            next_pass_at: None,
            report_at: None,
            round: Round::default(),
            dropped: DroppedWrites::default(),
            corruption: None,
            slow_links: SlowLinks::default(),
            required_since: None,
            repairs: VecDeque::new(),
            has_caught_up: false,
            bytes_before_outage: None,
            rng: Rng::with_seed(seed),
            stats: Stats::default(),
            outputs: VecDeque::new(),
        }
    }

    /// Returns true if replies with this request ID belong to [`AntiEntropy::on_reply`] or
    /// [`AntiEntropy::on_merged`].
    #[inline]
    pub const fn owns_request(request: RequestId) -> bool {
        request >= REQUEST_ID_MIN
    }

    /// Returns the counters since startup. A record that was fetched twice counts twice.
    pub const fn stats(&self) -> Stats {
        self.stats
    }

    /// Returns true if this node has every surviving acknowledged write for the token.
    pub fn is_complete(&self, token: Token) -> bool {
        let index = self.sections.partition_point(|section| section.range.last < token);
        let section = self.sections.get(index).filter(|section| section.range.contains(token));
        section.is_none_or(Section::is_recovered)
    }

    /// Returns the next output, oldest first.
    #[must_use]
    pub fn poll_output(&mut self) -> Option<AntiEntropyOutput> {
        self.outputs.pop_front()
    }

    /// Returns the time at which to call [`AntiEntropy::advance`] if no other event occurs first.
    pub fn poll_timeout(&self) -> Option<Instant> {
        [
            self.passes.iter().filter_map(Pass::deadline).min(),
            self.next_request_at(),
            self.report_at,
            self.round.check_at,
            self.dropped.due_at(),
            self.slow_links.fed_until,
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Handles a change of the topology or of the set of reachable members.
    pub fn on_view(&mut self, now: Now, view: &Rc<View>) {
        assert!(self.outputs.is_empty(), "outputs are polled before the next event");
        let previous = self.view.replace(Rc::clone(view));
        if previous.as_ref().is_none_or(|it| it.epoch() != view.epoch()) {
            let is_unchanged = |it: &Rc<View>| it.topology.has_same_replicas(&view.topology);
            self.rebuild_sections(now.at, view, previous.as_ref().is_some_and(is_unchanged));
            self.adopt_round(now, view.topology.gc.round);
            self.expedite(now.at);
        }
        for node in previous.iter().flat_map(|it| it.reachable.difference(&view.reachable)) {
            let newer_than = arrival_horizon(Timestamp::from_wall(now.wall), self.config.drift_max);
            self.missed_since.entry(*node).or_insert(newer_than);
            self.on_slow_peer_lost(now, *node);
        }
        let was_reachable =
            |node: &NodeId| previous.as_ref().is_some_and(|it| it.reachable.contains(node));
        for node in view.reachable.iter().filter(|node| !was_reachable(node)) {
            let newer_than = self.missed_since.remove(node).unwrap_or(self.startup_horizon);
            let delay = if self.is_recovering() { Duration::ZERO } else { RECONNECT_DELAY };
            self.schedule_comparison(*node, now.at + delay, newer_than);
        }
        if let Some(previous) = &previous {
            self.schedule_new_backfills(now.at, previous, view);
        }
        self.passes.iter_mut().filter(|it| !view.reachable.contains(&it.peer)).for_each(Pass::fail);
        let was_incomplete = self.is_incomplete;
        self.is_incomplete =
            self.is_recovering() || self.sections.iter().any(|it| it.needs_backfill(view));
        if self.is_incomplete && !was_incomplete {
            self.pipeline.expect_long_replies();
        }
        self.report_at = self.is_incomplete.then_some(now.at);
        self.track_outage(view);
        self.schedule();
    }

    /// Immediately schedules the sections that this node must now backfill because another member
    /// became unreachable.
    fn schedule_new_backfills(&mut self, now: Instant, previous: &View, view: &View) {
        for section in &mut self.sections {
            if section.needs_backfill(view) && !section.needs_backfill(previous) {
                let unmerged =
                    section.peers.iter_mut().filter(|peer| peer.merged == MergeState::Pending);
                unmerged.for_each(|peer| peer.due_at = peer.due_at.min(now));
            }
        }
    }

    /// Schedules a comparison of all sections with a peer.
    fn schedule_comparison(&mut self, node: NodeId, due_at: Instant, newer_than: Timestamp) {
        self.pipeline.expect_long_replies();
        self.sections.iter_mut().for_each(|section| section.is_surveyed &= !section.is_peer(node));
        let peers = self.sections.iter_mut().flat_map(|section| &mut section.peers);
        for peer in peers.filter(|peer| peer.node == node) {
            peer.due_at = peer.due_at.min(due_at);
            peer.newer_than =
                if peer.has_missed_writes() { peer.newer_than.min(newer_than) } else { newer_than };
        }
    }

    /// Recomputes the sections for a new topology. Sections with unchanged replicas keep their
    /// state.
    fn rebuild_sections(&mut self, now: Instant, view: &View, has_same_replicas: bool) {
        let rebuilt =
            build_sections(view, &self.shards, self.config.quorums, self.config.section_slots, now);
        let previous = std::mem::replace(&mut self.sections, rebuilt);
        let mut previous = previous.into_iter().peekable();
        let is_recovering = self.is_recovering();
        for section in &mut self.sections {
            section.peers.iter_mut().for_each(|it| it.newer_than = self.startup_horizon);
            let is_before = |it: &Section| it.range.first < section.range.first;
            while previous.next_if(is_before).is_some() {}
            let is_needed = is_recovering || section.needs_backfill(view);
            let is_reusable = |it: &Section| it.epoch == section.epoch || !is_needed;
            let is_same = |it: &Section| it.range == section.range && is_reusable(it);
            if let Some(same) = previous.next_if(is_same) {
                section.inherit_from(same, has_same_replicas);
            }
        }
        self.sections.iter_mut().for_each(|section| section.retry_comparisons(view, now));
        self.passes.retain(|pass| {
            let section = self.sections.get(pass.section_index);
            section.is_some_and(|it| it.epoch == pass.epoch && it.range == pass.section_range)
        });
    }

    /// Handles a peer's reply to a request of a comparison or a stream.
    pub fn on_reply(
        &mut self,
        now: Now,
        versions: &impl Versions,
        from: NodeId,
        reply: Reply,
        mutation: Option<&Mutation<'_>>,
    ) {
        let find = |(index, pass): (usize, &mut Pass)| {
            Some((index, pass.end_request(now.at, from, reply.id)?))
        };
        let Some((index, range)) = self.passes.iter_mut().enumerate().find_map(find) else {
            return;
        };
        let mut pass = self.passes.remove(index);
        self.passes.iter_mut().for_each(|it| it.on_other_reply(now.at, from, reply.id));
        match (reply.kind, &pass.stream) {
            (ReplyKind::Streamed, Some(_)) => {
                self.on_stream_reply(now, versions, &mut pass, mutation);
            }
            (
                ReplyKind::Compared { is_complete } | ReplyKind::ComparedWithGaps { is_complete },
                None,
            ) => {
                pass.has_gaps |= matches!(reply.kind, ReplyKind::ComparedWithGaps { .. });
                match mutation.map(ComparisonReply::decode) {
                    Some(Ok(response)) => {
                        let merge_count = pass.on_reply(range, versions, is_complete, &response);
                        self.pipeline.on_reply(now.at, mutation, merge_count > 0);
                        if let ComparisonReply::Records(records) = response {
                            self.on_records(now, versions, &mut pass, is_complete, records);
                        }
                    }
                    _ => pass.fail(),
                }
            }
            _ => pass.fail(),
        }
        self.passes.insert(index, pass);
    }

    /// Merges the records of a reply, except those that are unwanted or have to wait.
    fn on_records(
        &mut self,
        now: Now,
        versions: &impl Versions,
        pass: &mut Pass,
        is_complete: bool,
        records: Records<'_>,
    ) {
        let section = &self.sections[pass.section_index];
        let purged_through = self.purged_through();
        let trusted_through = self.trusted_deletions_through(section);
        // An incomplete peer may have lost tombstones.
        let distrusts_old =
            !is_complete && !self.needs_old_records_from(section, pass.peer, versions);
        let ignored_up_to = if is_complete { Version::ZERO } else { self.ignored_through(section) };
        let may_skip = self.may_skip_tombstones(section, versions);
        if is_complete {
            for (token, version) in records.deleted().filter(|it| it.1 <= trusted_through) {
                let Ok(stored) = only_version(versions, token) else { return pass.fail() };
                if stored == Some(version) {
                    probe!(true, "deletions that were forgotten, and lost");
                    self.outputs.push_back(AntiEntropyOutput::Purge(token, version));
                }
            }
        }
        let request =
            PeerRequest { id: pass.merge_id, epoch: pass.epoch, kind: PeerRequestKind::Merge };
        if pass.is_fetching_heads {
            let merge = |(head, _): (&[u8], _)| {
                AntiEntropyOutput::MergeHead(request.id, pass.peer, head.to_vec())
            };
            self.outputs.extend(records.iter().map(merge));
            return;
        }
        for (archive, mutation) in records.iter() {
            // A tombstone or expired record may already be purged here but not yet on the peer.
            let is_expired = mutation.expires_at.is_some_and(|at| at <= now.wall);
            let is_purged = mutation.version <= purged_through
                && (mutation.value.is_none() || is_expired || distrusts_old);
            let is_ignored = mutation.version <= ignored_up_to;
            let is_unwanted =
                is_purged || is_ignored || self.try_postpone(now, versions, pass, &mutation);
            if is_unwanted || may_skip && self.try_skip(now, versions, pass, &mutation) {
                // A skipped value is fetched again until it has become a tombstone.
                pass.on_merged(now.at, is_unwanted || mutation.value.is_none());
                self.sections[pass.section_index].has_ignored_old |= is_ignored;
                continue;
            }
            if let Some(view) = &self.view {
                self.sections[pass.section_index].record_old_value(pass.peer, &mutation, view);
            }
            self.merge(request, archive);
        }
    }

    fn merge(&mut self, request: PeerRequest, archive: &[u8]) {
        self.stats.records += 1;
        self.stats.record_bytes += archive.len() as u64;
        let record = Rc::new(crate::model::archive::aligned(archive));
        self.outputs.push_back(AntiEntropyOutput::Merge { request, record });
    }

    /// Handles the local replica's reply to a merge. `clock_error` is the reason why this node
    /// cannot issue versions, if any.
    pub fn on_merged(&mut self, now: Now, reply: Reply, clock_error: Option<OpError>) {
        let Some(pass) = self.passes.iter_mut().find(|it| it.merge_id == reply.id) else { return };
        let section = &self.sections[pass.section_index];
        let replica_count = section.peers.len() + usize::from(section.is_replica);
        // Versions that are ahead of a correct clock date from a time when it was wrong. A majority
        // of clocks may have been wrong and acknowledged such records, so a comparison may succeed
        // without them, but a recovery or backfill may not (seed 0x7cd47).
        let trusts_clock =
            clock_error.is_none_or(|error| error == OpError::VersionsAhead && !self.is_incomplete);
        let is_merged = match reply.kind {
            ReplyKind::Written { .. } => true,
            // The record was written by a clock that was far ahead, and replicas reject it until
            // real time catches up. It can have been acknowledged only with a single replica, and
            // the node holding that replica stays. A slow local clock, however, rejects records
            // that all other replicas have.
            ReplyKind::Refused { reason: Reason::Drift, .. } => replica_count > 1 && trusts_clock,
            _ => false,
        };
        if let ReplyKind::Refused { reason, .. } = reply.kind {
            pass.refusal = Some(reason);
        }
        pass.on_merged(now.at, is_merged);
    }

    /// Fails the comparisons with a peer that has been lost and will not reply.
    pub fn on_peer_lost(&mut self, node: NodeId) {
        self.passes.iter_mut().filter(|it| it.peer == node).for_each(Pass::fail);
    }

    /// Starts comparisons that are due and sends the next requests.
    pub fn advance(&mut self, now: Now, versions: &impl Versions) {
        self.expire_feeding(now.at);
        self.fetch_dropped_writes(now.at, versions);
        if !self.passes.is_empty() || self.next_pass_at.is_some_and(|at| at <= now.at) {
            self.advance_passes(now.at, versions);
        }
        if self.report_at.is_some_and(|at| at <= now.at) {
            self.report_progress(now.at);
        }
        if self.round.check_at.is_some_and(|at| at <= now.at) {
            self.fetch_corrupt_records(now.at, versions);
            self.advance_round(now, versions);
        }
    }

    /// Reports backfilled sections and completed recovery. Repeated until the topology reflects
    /// them.
    fn report_progress(&mut self, now: Instant) {
        let Some(view) = self.view.clone() else { return };
        self.report_at = self.is_incomplete.then_some(now + REPORT_INTERVAL);
        let is_recovering = self.is_recovering();
        let mut backfills: Vec<Backfill> = Vec::new();
        let is_filled = |it: &&Section| it.needs_backfill(&view) && it.is_backfilled(is_recovering);
        for &Section { range, epoch, .. } in self.sections.iter().filter(is_filled) {
            let (first, last) = (range.first.slot().number(), range.last.slot().number());
            match backfills.last_mut() {
                Some(previous) if previous.last + 1 == first && previous.epoch == epoch => {
                    previous.last = last;
                }
                _ => backfills.push(Backfill { first, last, epoch }),
            }
        }
        if !backfills.is_empty() {
            self.outputs.push_back(AntiEntropyOutput::Backfilled(backfills));
        }
        let mut current = self.sections.iter().filter(|it| it.is_replica);
        if is_recovering && current.all(Section::is_recovered) {
            let unverified_count = self.sections.iter().filter(|it| it.is_unverified()).count();
            self.outputs.push_back(AntiEntropyOutput::Recovered { unverified_count });
        }
    }

    /// Returns true if this node is recovering, and so may be missing writes that it acknowledged.
    fn is_recovering(&self) -> bool {
        let Some(view) = &self.view else { return false };
        view.local.is_some_and(|local| view.is_recovering(local))
    }

    /// Starts the next comparison. Incomplete sections go first, then the most overdue.
    fn start_pass(&mut self, now: Instant, versions: &impl Versions) {
        let Some(view) = self.view.clone() else { return };
        let is_recovering = self.is_recovering();
        let mut next: Option<(_, &Peer)> = None;
        for (index, section) in self.idle_sections() {
            let is_incomplete = self.is_incomplete && !section.is_caught_up(&view, is_recovering);
            for peer in section.peers.iter().filter(|peer| peer.due_at <= now) {
                let rank = (!is_incomplete, peer.due_at, index);
                if next.is_none_or(|(previous, _)| rank < previous) && view.is_responsive(peer.node)
                {
                    next = Some((rank, peer));
                }
            }
        }
        let Some(((.., index), peer)) = next else { return self.schedule() };
        let Some(member) = view.topology.by_node(peer.node) else { return };
        let timeout = self.config.request_timeout * 2;
        let section = &self.sections[index];
        let mut pass = Pass::new(index, section, peer, member.shard_count, now, timeout);
        pass.is_fetching_heads = is_recovering || !section.is_stable();
        pass.may_postpone = !self.is_incomplete && peer.may_postpone();
        pass.stream = self.plan_stream(&pass, versions);
        self.request_id += 1;
        pass.merge_id = self.request_id;
        self.passes.push(pass);
        self.schedule();
    }

    /// Completes a comparison and schedules the next one.
    fn finish_pass(&mut self, now: Instant, pass: &Pass, outcome: PassProgress) {
        let Pass { peer: node, started_at, .. } = *pass;
        let Some(view) = self.view.clone() else { return };
        let is_recovering = self.is_recovering();
        let section = &mut self.sections[pass.section_index];
        let is_incomplete = is_recovering || section.needs_backfill(&view);
        // A record that cannot be stored may belong to another section, and must not hold up this one.
        section.is_surveyed |=
            pass.refusal.is_some_and(|it| !matches!(it, Reason::Epoch | Reason::Frozen));
        let peer = section.peer_mut(node);
        let peer = peer.expect("the compared peer is in its section");
        peer.refusal = pass.refusal;
        if let PassProgress::Done { is_complete } = outcome {
            self.stats.compared += 1;
            self.round.record_work(started_at, now);
            peer.failed_count = 0;
            let jitter = self.config.interval.mul_f64(self.rng.f64() / 5.0);
            peer.due_at = now + (self.config.interval - jitter);
            peer.newer_than = Timestamp::ZERO;
            peer.compared_at = Some(now);
            (peer.started_at, peer.has_gaps) = (Some(started_at), pass.has_gaps);
            peer.postponed = pass.postponed;
            // The peer may have received missing writes since the request.
            peer.merged = match peer.merged {
                MergeState::Complete => MergeState::Complete,
                _ if is_complete => MergeState::Complete,
                _ => MergeState::Incomplete,
            };
            section.recheck_skipped(node, now);
            if is_incomplete && !section.is_complete(is_recovering) {
                let incomplete =
                    section.peers.iter_mut().filter(|it| it.merged == MergeState::Incomplete);
                incomplete.for_each(|it| it.due_at = it.due_at.min(now + REPORT_INTERVAL));
            }
            if let Some(report_at) = &mut self.report_at {
                // Report immediately when all sections are done, otherwise once per second.
                let is_done = self.sections.iter().all(|it| it.is_caught_up(&view, is_recovering));
                *report_at = if is_done { now } else { (*report_at).min(now + REPORT_INTERVAL) };
            }
        } else {
            self.stats.failed += 1;
            peer.failed_count = peer.failed_count.saturating_add(1);
            peer.due_at = now + RETRY_DELAY;
        }
        self.has_caught_up = !self.has_first_comparisons();
        self.track_outage(&view);
        self.expedite(now);
        self.schedule();
    }

    /// Returns the sections that are not being compared, with their indexes.
    fn idle_sections(&self) -> impl Iterator<Item = (usize, &Section)> {
        let is_idle = |index| self.passes.iter().all(|it| it.section_index != index);
        self.sections.iter().enumerate().filter(move |it| is_idle(it.0))
    }

    /// Sets the time of the next comparison.
    fn schedule(&mut self) {
        let Some(view) = &self.view else { return };
        let peers = self.idle_sections().flat_map(|(_, section)| &section.peers);
        let reachable = peers.filter(|peer| view.is_responsive(peer.node));
        self.next_pass_at = reachable.map(|peer| peer.due_at).min();
    }
}

/// Returns `timestamp` minus the drift and a safety margin. All writes up to the result had arrived
/// by `timestamp`.
fn arrival_horizon(timestamp: Timestamp, drift_max: Duration) -> Timestamp {
    let margin = u64::try_from((IN_FLIGHT_MARGIN + drift_max).as_millis())
        .expect("the margin fits 64 bits of milliseconds");
    Timestamp(timestamp.0.saturating_sub(margin << Timestamp::FRACTION_BITS))
}
