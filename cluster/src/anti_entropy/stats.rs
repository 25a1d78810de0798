//! Anti-entropy statistics for metrics and status output.

use std::collections::BTreeMap;

use super::AntiEntropy;
use crate::model::NodeId;
use crate::model::time::Instant;
use crate::quorum::View;

/// Replicas differ by less than this after a restart of all members, or merely by the writes in flight.
const BEHIND_BYTES_MIN: u64 = 1 << 20;

/// Counters of one core since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Successful comparisons of a section with a peer.
    pub compared: u64,
    /// Comparisons that failed and had to restart.
    pub failed: u64,
    /// Requests sent to peers.
    pub requests: u64,
    /// Records fetched.
    pub records: u64,
    /// Bytes of the records fetched.
    pub record_bytes: u64,
}

impl Stats {
    /// Adds the counters of another core.
    pub const fn add(&mut self, other: &Self) {
        self.compared += other.compared;
        self.failed += other.failed;
        self.requests += other.requests;
        self.records += other.records;
        self.record_bytes += other.record_bytes;
    }
}

/// Progress of the comparison with one peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerProgress {
    /// Sections that are compared with this peer.
    pub section_count: usize,
    /// Sections compared since this node started or since their replica set changed.
    pub compared_count: usize,
    /// Sections that are due for a comparison.
    pub due_count: usize,
    /// Sections that may be missing writes because this node or the peer was unreachable.
    pub lagging_count: usize,
    /// Completion time of the least recently compared section.
    pub oldest_compared_at: Option<Instant>,
}

impl AntiEntropy {
    /// Returns true if a section has yet to be compared with a responsive peer for the first time since
    /// startup. One whose comparison keeps failing, for example on a full disk, does not count.
    pub fn has_first_comparisons(&self) -> bool {
        let Some(view) = self.view.as_ref().filter(|_| !self.has_caught_up && !self.is_incomplete)
        else {
            return false;
        };
        self.sections.iter().flat_map(|it| &it.peers).any(|peer| {
            peer.compared_at.is_none() && peer.failed_count <= 1 && view.is_responsive(peer.node)
        })
    }

    /// Returns true if this core has missed many writes before it started, and is still fetching them.
    pub fn is_catching_up(&self) -> bool {
        self.stats.record_bytes >= BEHIND_BYTES_MIN && self.has_first_comparisons()
    }

    /// Like [`AntiEntropy::is_catching_up`], but also for the writes that it missed while it was cut off,
    /// or behind a slow link.
    pub fn is_behind(&self) -> bool {
        let has_missed_much = |before| self.stats.record_bytes >= before + BEHIND_BYTES_MIN;
        self.is_catching_up()
            || self.slow_links.fed_until.is_some()
            || self.bytes_before_outage.is_some_and(has_missed_much)
    }

    pub(super) fn track_outage(&mut self, view: &View) {
        if view.reachable.len() * 2 <= view.topology.members.len() {
            self.bytes_before_outage = self.has_caught_up.then_some(self.stats.record_bytes);
        } else if self.dropped.due_at().is_none() {
            let mut peers = self.sections.iter().flat_map(|it| &it.peers);
            self.bytes_before_outage = self.bytes_before_outage.filter(|_| {
                peers.any(|it| {
                    it.has_missed_writes()
                        && it.failed_count <= 1
                        && view.reachable.contains(&it.node)
                })
            });
        }
    }

    /// Returns the number of complete sections and the total number of sections.
    pub fn complete_count(&self) -> (usize, usize) {
        (self.sections.iter().filter(|it| it.is_recovered()).count(), self.sections.len())
    }

    /// Returns the progress of the comparisons with each peer.
    pub fn peer_progress(&self, now: Instant) -> BTreeMap<NodeId, PeerProgress> {
        let mut progress = BTreeMap::new();
        for peer in self.sections.iter().flat_map(|section| &section.peers) {
            let entry: &mut PeerProgress = progress.entry(peer.node).or_default();
            entry.section_count += 1;
            entry.due_count += usize::from(peer.due_at <= now);
            entry.lagging_count += usize::from(peer.has_missed_writes());
            if let Some(at) = peer.compared_at {
                entry.compared_count += 1;
                entry.oldest_compared_at = Some(entry.oldest_compared_at.unwrap_or(at).min(at));
            }
        }
        progress
    }
}
