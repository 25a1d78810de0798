//! Comparisons that run ahead of schedule, for an operator-requested repair or a garbage collection
//! round.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::AntiEntropy;
use super::section::Peer;
use crate::model::NodeId;
use crate::model::time::Instant;
use crate::model::token::Token;
use crate::wire::message::Reason;

/// Number of repairs whose start time is retained.
const REPAIR_COUNT_MAX: usize = 16;
/// Delay of a comparison for a slot leader, which lets many slots share it.
const LEADER_SYNC_DELAY: Duration = Duration::from_secs(1);
/// The same for a peer that had corrupt records, which it may never repair.
const GAP_SYNC_DELAY: Duration = Duration::from_secs(10);
/// A repair abandons a peer when comparisons with it are failing and none has succeeded for this
/// long.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why a replica may still differ from a peer after a repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RepairFailure {
    /// The peer is unreachable.
    Unreachable,
    /// The local store rejects the peer's records.
    Refused(Reason),
    /// The comparison fails repeatedly for another reason.
    Failing,
}

/// Progress of a repair on one core. The repair has succeeded when nothing is pending and
/// `failures` is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RepairProgress {
    /// Number of comparisons that may still succeed.
    pub pending_count: usize,
    /// Peers whose comparisons were abandoned, with the reasons.
    pub failures: BTreeSet<(NodeId, RepairFailure)>,
}

/// An operator-requested repair.
pub(super) struct Repair {
    id: u64,
    started_at: Instant,
}

impl AntiEntropy {
    /// Starts repair `id` unless it has already started, and returns its progress. A repair
    /// compares all sections with all peers. Takes time linear in the number of sections.
    pub fn repair(&mut self, now: Instant, id: u64) -> RepairProgress {
        let existing = self.repairs.iter().find(|it| it.id == id).map(|it| it.started_at);
        let since = existing.unwrap_or(now);
        if existing.is_none() {
            self.repairs.truncate(REPAIR_COUNT_MAX - 1);
            self.repairs.push_front(Repair { id, started_at: now });
            let peers = self.sections.iter_mut().flat_map(|section| &mut section.peers);
            peers.for_each(|peer| peer.failed_count = 0);
        }
        self.sections.iter_mut().flat_map(|it| &mut it.peers).for_each(Peer::require_postponed);
        // Repeated on every call, because a replica set change invalidates earlier comparisons.
        self.require_since(now, since);
        let mut by_node = BTreeMap::<NodeId, Vec<&Peer>>::new();
        for peer in self.sections.iter().flat_map(|it| &it.peers).filter(|peer| !peer.is_gone) {
            by_node.entry(peer.node).or_default().push(peer);
        }
        let mut progress = RepairProgress::default();
        for (node, peers) in by_node {
            let pending_count = peers.iter().filter(|it| !it.is_compared_since(since)).count();
            let is_reachable = self.view.as_ref().is_some_and(|it| it.reachable.contains(&node));
            let succeeded_at =
                peers.iter().filter_map(|it| it.compared_at).fold(since, Instant::max);
            let is_stalled = now.saturating_since(succeeded_at) > STALL_TIMEOUT
                && peers.iter().any(|it| it.failed_count > 0);
            // A comparison can succeed although it skipped tombstones or records too far in the
            // future.
            let attempted =
                peers.iter().filter(|it| it.failed_count > 0 || it.is_compared_since(since));
            let refusal = attempted.filter_map(|it| it.refusal).find(|reason| {
                matches!(reason, Reason::OutOfMemory | Reason::DiskFull | Reason::Drift)
            });
            let failure = match refusal {
                Some(reason) => Some(RepairFailure::Refused(reason)),
                None if pending_count == 0 => None,
                None if !is_reachable => Some(RepairFailure::Unreachable),
                None => is_stalled.then_some(RepairFailure::Failing),
            };
            if let Some(failure) = failure {
                progress.failures.insert((node, failure));
            } else {
                progress.pending_count += pending_count;
            }
        }
        progress
    }

    /// Returns true if this node has all records of the token's slot that `node` had at `since`.
    /// Otherwise schedules a comparison.
    pub fn ensure_merged(
        &mut self,
        now: Instant,
        token: Token,
        node: NodeId,
        since: Instant,
    ) -> bool {
        let index = self.sections.partition_point(|section| section.range.last < token);
        let section = self.sections.get_mut(index).filter(|section| section.range.contains(token));
        let Some(peer) = section.and_then(|it| it.peer_mut(node)) else { return false };
        peer.require_postponed();
        if peer.is_compared_since(since) && !peer.has_gaps {
            return peer.refusal.is_none() && !peer.has_skipped_tombstones;
        }
        let due_at = now + if peer.has_gaps { GAP_SYNC_DELAY } else { LEADER_SYNC_DELAY };
        if peer.due_at > due_at {
            peer.due_at = due_at;
            self.schedule();
        }
        false
    }

    /// Starts the comparisons that [`AntiEntropy::ensure_merged`] has scheduled for the token's slot
    /// without their delay, because a command is waiting for them.
    pub fn expedite_merge(&mut self, now: Instant, token: Token) {
        let index = self.sections.partition_point(|section| section.range.last < token);
        let peers = self.sections.get_mut(index).into_iter().flat_map(|it| &mut it.peers);
        let mut has_changed = false;
        for peer in peers.filter(|it| it.failed_count == 0) {
            if peer.due_at > now && peer.due_at <= now + LEADER_SYNC_DELAY {
                (peer.due_at, has_changed) = (now, true);
            }
        }
        if has_changed {
            self.schedule();
        }
    }

    /// Requires each section to be compared with each peer in a pass that starts at or after
    /// `since`.
    pub(super) fn require_since(&mut self, now: Instant, since: Instant) {
        self.required_since = self.required_since.max(Some(since));
        self.expedite(now);
        self.schedule();
    }

    /// Makes the required comparisons due now, except those that are backing off after a failure.
    /// Once none is left, clears the requirement and lets the garbage collection round report.
    pub(super) fn expedite(&mut self, now: Instant) {
        let Some(since) = self.required_since.take() else { return };
        let peers = self.sections.iter_mut().flat_map(|section| &mut section.peers);
        for peer in peers.filter(|peer| !peer.is_compared_since(since) && !peer.is_gone) {
            self.required_since = Some(since);
            if peer.failed_count == 0 {
                peer.due_at = peer.due_at.min(now);
            }
        }
        if self.required_since.is_none() {
            self.round.check_at = self.round.check_at.map(|at| at.min(now));
        }
    }
}
