//! Write barrier: counts the replicas that have all acknowledged writes of one client, for `WAIT` and
//! `WAITAOF`.
//!
//! A write costs the client's connection only one bit, that of its slot. Every write is in the sync log
//! of its *author*: the client's node for a plain write, and the leader for any other. The author
//! already tracks which replicas have confirmed its log, and resends what they miss. The barrier polls
//! the authors and the replicas, and counts a replica on either of two kinds of evidence:
//!
//! - **Logs.** The replica has confirmed the log of every author, as it was when the barrier began.
//! - **Merges.** The replica has merged, through anti-entropy, from so many others that one of them had
//!   acknowledged each write. This is needed only after a *gap* in the logs: an author is unreachable or
//!   unknown, catch-up has abandoned a write, a member has restarted, or the replicas have changed.
//!
//! # Invariants
//!
//! - A count is a lower bound. Unreachable and recovering members are not counted.
//! - A replica is asked to sync only when it is known to have the writes.
//! - A merge counts only if it began after its source had applied the batches that it had accepted.
//! - A gap matters only until the replica has been counted once after it.
//! - A member has at most one query in flight.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::model::NodeId;
use crate::model::time::Instant;
use crate::model::token::slot_set::SlotSet;
use crate::model::token::{SLOT_COUNT, Slot, Token};
use crate::quorum::{Level, QuorumConfig, View};
use crate::topology::replica_set::{Replicas, majority};
use crate::wire::VERSION_BARRIER;
use crate::wire::barrier::{BarrierQuery, BarrierReport, Merge};

/// The interval between queries is a quarter of the barrier's age, within these bounds.
const POLL_INTERVAL_MIN: Duration = Duration::from_micros(200);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);

/// The state in which a replica must have the writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Persistence {
    /// As durable as its `durability` option makes them.
    Accepted,
    /// On disk.
    Synced,
}

/// A summary of all writes of one client. Its size does not depend on their number.
#[derive(Clone, Debug)]
pub struct ClientWrites {
    slots: SlotSet,
    /// The fewest acknowledgements that a write has needed, unless all have needed a majority.
    ack_count_min: Option<u8>,
    first_at: Instant,
    /// The time at which each replica was last known to have all earlier writes.
    counted_at: BTreeMap<NodeId, Instant>,
}

impl ClientWrites {
    /// Creates the summary for a client whose first write begins at `now`.
    pub fn new(now: Instant) -> Self {
        let (slots, counted_at) = Default::default();
        Self { slots, ack_count_min: None, first_at: now, counted_at }
    }

    /// Records a write to `slot`, or to any slot.
    #[inline]
    pub fn record(&mut self, slot: Option<Slot>, level: Level, quorums: QuorumConfig) {
        match slot {
            Some(slot) => _ = self.slots.set(slot, true),
            None => self.slots.insert_range(0, SLOT_COUNT - 1),
        }
        let ack_count = match level {
            Level::One => Some(1),
            Level::Count(count) => Some(count),
            Level::Quorum => quorums.write,
            Level::All | Level::Linearizable => None,
        };
        if let Some(count) = ack_count {
            self.ack_count_min = Some(self.ack_count_min.map_or(count, |min| min.min(count)));
        }
    }

    /// Returns how many replicas have all writes according to their acknowledgements alone. Any member
    /// that is now unavailable may be one of those that acknowledged.
    pub fn acknowledged_count(&self, view: &View) -> usize {
        let count = |set: &Replicas| {
            let available_count = set.iter().filter(|node| is_available(view, **node)).count();
            if view.topology.version < VERSION_BARRIER {
                // No better evidence can be had, and a rolling upgrade must not block every barrier.
                return self.ack_count(set).min(available_count);
            }
            self.ack_count(set).saturating_sub(set.len() - available_count)
        };
        self.replica_sets(view).iter().map(count).min().unwrap_or(0)
    }

    /// Returns how many of `set` have each write. A migration preserves only a majority.
    fn ack_count(&self, set: &Replicas) -> usize {
        let majority = majority(set.len());
        if self.ack_count_min.is_some_and(|it| usize::from(it) < majority) { 1 } else { majority }
    }

    /// Returns the distinct replica sets of the slots, in time linear in the runs of the placement.
    fn replica_sets(&self, view: &View) -> BTreeSet<Replicas> {
        let mut sets = BTreeSet::new();
        let mut next = self.slots.seek(Token::MIN);
        while let Some(token) = next {
            let mut set = Replicas::from_slice(view.placement.replicas(token));
            set.sort_unstable();
            sets.insert(set);
            next = view.placement.run_end(token).next().and_then(|it| self.slots.seek(it));
        }
        sets
    }
}

fn is_available(view: &View, node: NodeId) -> bool {
    view.is_responsive(node) && !view.is_recovering(node)
}

/// What a barrier knows about a replica of the written slots, or about the client's node.
#[derive(Debug, Default)]
struct Participant {
    /// The query in flight.
    query: Option<BarrierQuery>,
    log_ends: Vec<u64>,
    /// The latest report and the time of its arrival, unless a later query has failed.
    report: Option<(BarrierReport, Instant)>,
    has_failed: bool,
    /// The time of the first report in which it was settled.
    settled_at: Option<Instant>,
    merged: BTreeSet<NodeId>,
    is_synced: bool,
}

/// What the sync logs show about one replica. A later variant overrides an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum LogEvidence {
    Confirmed,
    /// Another author has yet to report that the replica has confirmed its log.
    Pending,
    /// There is a gap among the writes that leaders have committed on a majority.
    LeaderGap,
    /// There is a gap among writes of any kind.
    Gap,
}

/// One barrier. The driver calls [`Barrier::poll_queries`] at each [`Barrier::poll_interval`], and
/// passes on the outcome of every query, until [`Barrier::count`] is high enough.
#[derive(Debug)]
pub struct Barrier {
    writes: ClientWrites,
    persistence: Persistence,
    started_at: Instant,
    epoch: u64,
    view: View,
    sets: BTreeSet<Replicas>,
    participants: BTreeMap<NodeId, Participant>,
}

impl Barrier {
    /// Starts a barrier. All of the `writes` must be complete.
    pub fn new(now: Instant, view: View, writes: ClientWrites, persistence: Persistence) -> Self {
        let (epoch, sets) = (view.epoch(), writes.replica_sets(&view));
        let participants = BTreeMap::new();
        Self { writes, persistence, started_at: now, epoch, view, sets, participants }
    }

    /// Returns the delay before the next call of [`Barrier::poll_queries`].
    pub fn poll_interval(&self, now: Instant) -> Duration {
        (now.saturating_since(self.started_at) / 4).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)
    }

    /// Takes the current view, and returns the queries to send.
    pub fn poll_queries(&mut self, now: Instant, view: View) -> Vec<(NodeId, BarrierQuery)> {
        if !view.topology.has_same_replicas(&self.view.topology) {
            self.sets = self.writes.replica_sets(&view);
            self.epoch = view.epoch();
            for participant in self.participants.values_mut() {
                // The reply to a query in flight is ignored, and its member is then asked again.
                let query = participant.query.take().map(|_| BarrierQuery::default());
                *participant = Participant { query, ..Participant::default() };
            }
        }
        self.view = view;
        if self.view.topology.version < VERSION_BARRIER {
            return Vec::new();
        }
        let nodes: BTreeSet<_> =
            self.sets.iter().flatten().copied().chain(self.view.local).collect();
        let mut queries = Vec::new();
        for node in nodes {
            let is_idle = self.participants.entry(node).or_default().query.is_none();
            if is_idle && self.view.reachable.contains(&node) {
                let query = self.query_for(now, node);
                self.participants.entry(node).or_default().query = Some(query.clone());
                queries.push((node, query));
            }
        }
        queries
    }

    fn query_for(&self, now: Instant, node: NodeId) -> BarrierQuery {
        let participant = &self.participants[&node];
        let needs_merges = self.log_evidence(node) >= Some(LogEvidence::LeaderGap);
        let sources = self.participants.iter().filter(|it| needs_merges && *it.0 != node);
        let merges = sources.filter_map(|(source, it)| {
            let age_us = now.micros_since(it.settled_at?);
            let is_shared = |slot: &Slot| {
                let replicas = self.view.placement.replicas(slot.first());
                replicas.contains(&node) && replicas.contains(source)
            };
            let slots = self.writes.slots.iter().filter(is_shared).map(Slot::number).collect();
            Some(Merge { source: source.0, age_us, slots })
        });
        BarrierQuery {
            epoch: self.epoch,
            age_us: now.micros_since(self.started_at),
            log_ends: participant.log_ends.clone(),
            merges: merges.collect(),
            needs_sync: self.persistence == Persistence::Synced
                && !participant.is_synced
                && self.has_writes(node),
        }
    }

    /// Handles the reply to a query, or its failure.
    pub fn on_report(&mut self, now: Instant, node: NodeId, report: Option<BarrierReport>) {
        let participant = self.participants.get_mut(&node).expect("the member was queried");
        let query = participant.query.take().expect("a query has one outcome");
        if query.epoch != self.epoch {
            return;
        }
        let Some(report) = report else {
            (participant.report, participant.has_failed) = (None, true);
            return;
        };
        let sources = query.merges.iter().map(|merge| merge.source);
        participant.merged =
            sources.filter(|it| !report.unmerged.contains(it)).map(NodeId).collect();
        let is_synced = participant.is_synced || report.is_synced;
        let is_source = report.is_serving && report.is_settled;
        participant.settled_at = is_source.then(|| participant.settled_at.unwrap_or(now));
        participant.log_ends.clone_from(&report.log_ends);
        (participant.report, participant.has_failed) = (Some((report, now)), false);
        // It may have restarted just before the sync.
        let is_synced = is_synced && self.has_writes(node);
        self.participants.entry(node).or_default().is_synced = is_synced;
    }

    /// Returns the number of replicas that have all writes, in the slot that has the fewest.
    pub fn count(&self) -> usize {
        let is_counted = |(node, it): &(&NodeId, &Participant)| {
            self.has_writes(**node) && (it.is_synced || self.persistence == Persistence::Accepted)
        };
        let counted: BTreeSet<_> =
            self.participants.iter().filter(is_counted).map(|it| it.0).collect();
        let count = |set: &Replicas| set.iter().filter(|node| counted.contains(node)).count();
        let count = self.sets.iter().map(count).min().unwrap_or(0);
        match self.persistence {
            Persistence::Accepted => count.max(self.writes.acknowledged_count(&self.view)),
            Persistence::Synced => count,
        }
    }

    /// Ends the barrier. Returns the summary of the writes, for the client's next barrier.
    pub fn finish(mut self) -> ClientWrites {
        let counted: Vec<_> =
            self.participants.keys().copied().filter(|node| self.has_writes(*node)).collect();
        self.writes.counted_at.extend(counted.into_iter().map(|node| (node, self.started_at)));
        self.writes
    }

    fn report(&self, node: NodeId) -> Option<&(BarrierReport, Instant)> {
        self.participants
            .get(&node)?
            .report
            .as_ref()
            .filter(|_| self.view.reachable.contains(&node))
    }

    /// Returns true if `node` is known to have all writes to the slots that it stores.
    fn has_writes(&self, node: NodeId) -> bool {
        if !self.report(node).is_some_and(|it| it.0.is_serving) || self.view.is_recovering(node) {
            return false;
        }
        let has_merged = |ack_count: &dyn Fn(&Replicas) -> usize| {
            let merged = &self.participants[&node].merged;
            self.sets.iter().filter(|set| set.contains(&node)).all(|set| {
                1 + set.iter().filter(|it| merged.contains(it)).count() + ack_count(set) > set.len()
            })
        };
        match self.log_evidence(node) {
            None | Some(LogEvidence::Pending) => false,
            Some(LogEvidence::Confirmed) => true,
            Some(LogEvidence::LeaderGap) => has_merged(&|set| majority(set.len())),
            Some(LogEvidence::Gap) => has_merged(&|set| self.writes.ack_count(set)),
        }
    }

    /// Returns `None` until `node` has reported, and has confirmed the log of the client's node.
    fn log_evidence(&self, node: NodeId) -> Option<LogEvidence> {
        let since = self.writes.counted_at.get(&node).copied().unwrap_or(self.writes.first_at);
        // An age is counted from the arrival of its report, which can only make the event seem later.
        let is_recent = |age_us, arrived_at: &Instant| arrived_at.minus_micros(age_us) >= since;
        let has_gap = |(report, at): &(BarrierReport, Instant)| {
            is_recent(report.placement_age_us, at)
                || report.abandoned.iter().any(|it| it.0 == node.0 && is_recent(it.1, at))
        };
        let (own, local) = (self.report(node)?, self.report(self.view.local?)?);
        if local.0.lagging.contains(&node.0) {
            return None;
        }
        if has_gap(local) || is_recent(own.0.placement_age_us, &own.1) {
            return Some(LogEvidence::Gap);
        }
        if local.0.doubt_age_us.is_some_and(|it| is_recent(it, &local.1)) {
            return Some(LogEvidence::LeaderGap);
        }
        let recent = local.0.leaders.iter().filter(|(_, age_us)| is_recent(*age_us, &local.1));
        // A leader that is no participant has led only other slots.
        let authors = recent.filter_map(|it| self.participants.get_key_value(&NodeId(it.0)));
        let evidence = authors.map(|(author, participant)| match self.report(*author) {
            Some(report) if has_gap(report) => LogEvidence::LeaderGap,
            Some((report, _)) if !report.lagging.contains(&node.0) => LogEvidence::Confirmed,
            _ if participant.has_failed || !self.view.is_responsive(*author) => {
                LogEvidence::LeaderGap
            }
            _ => LogEvidence::Pending,
        });
        Some(evidence.max().unwrap_or(LogEvidence::Confirmed))
    }
}
