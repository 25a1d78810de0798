//! Detects gaps in the invalidations from other nodes. Whenever one may have been missed,
//! client-side caches are flushed.
//!
//! Each core of each peer sends a numbered series of batches, and an empty batch at least every
//! [`HEARTBEAT_INTERVAL`]. A gap is a batch that does not follow its predecessor, or a core without
//! a recent batch. A batch is dated by its send time, so a slow link also causes a gap.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gridkv_cluster::wire::pubsub::{ChangesHeader, Position};
use gridkv_cluster::{NodeId, WallTime};

/// Maximum interval between two batches from a core.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum time for which the changes of a core may be unknown.
pub const STALENESS_MAX: Duration = Duration::from_millis(1_500);
/// Interval between reported gaps while a peer stays unreachable. Values read in the meantime may
/// have come from that peer.
const GAP_INTERVAL: Duration = Duration::from_millis(500);

/// The last batch from one core of a peer.
#[derive(Debug)]
struct LastBatch {
    position: Position,
    /// The time up to which the core's changes are known.
    known_until: WallTime,
}

#[derive(Debug)]
struct Peer {
    watched_since: WallTime,
    core_count: u32,
    cores: BTreeMap<u32, LastBatch>,
}

impl Peer {
    const fn new(now: WallTime) -> Self {
        Self { watched_since: now, core_count: 1, cores: BTreeMap::new() }
    }

    fn is_overdue(&self, now: WallTime) -> bool {
        let missing_since =
            (self.cores.len() < self.core_count as usize).then_some(self.watched_since);
        let known_until = self.cores.values().map(|last| last.known_until);
        known_until.chain(missing_since).any(|at| differ_by(at, now, STALENESS_MAX))
    }
}

/// Returns true if `a` and `b` differ by at least `distance` in either direction, which covers a
/// clock that was set back.
fn differ_by(a: WallTime, b: WallTime, distance: Duration) -> bool {
    a.saturating_since(b).max(b.saturating_since(a)) >= distance
}

/// The invalidation series that a node receives while it has tracking clients.
#[derive(Debug, Default)]
pub struct GapDetector {
    peers: BTreeMap<NodeId, Peer>,
    last_gap_at: Option<WallTime>,
}

impl GapDetector {
    /// Records a batch. Returns true if earlier changes may have been missed.
    pub fn on_batch(&mut self, now: WallTime, from: NodeId, header: ChangesHeader) -> bool {
        let peer = self.peers.entry(from).or_insert_with(|| Peer::new(now));
        if std::mem::replace(&mut peer.core_count, header.core_count) != header.core_count {
            peer.cores.clear();
        }
        let known_until = WallTime::from_millis(header.wall_ms.min(now.as_millis()));
        let batch = LastBatch { position: header.position, known_until };
        let Some(LastBatch { position: last, .. }) = peer.cores.insert(header.core, batch) else {
            return true;
        };
        header.position != Position { sequence: last.sequence.wrapping_add(1), ..last }
    }

    /// Returns true if changes may have been missed. `alive` lists the peers whose replicas may
    /// serve reads. Call this every 100 ms.
    pub fn poll_gap(&mut self, now: WallTime, alive: &BTreeSet<NodeId>) -> bool {
        let has_lost_peer = self.peers.extract_if(.., |node, _| !alive.contains(node)).count() > 0;
        for node in alive {
            self.peers.entry(*node).or_insert_with(|| Peer::new(now));
        }
        let is_due = self.last_gap_at.is_none_or(|at| differ_by(at, now, GAP_INTERVAL));
        let has_gap = has_lost_peer || (is_due && self.peers.values().any(|it| it.is_overdue(now)));
        if has_gap {
            self.last_gap_at = Some(now);
        }
        has_gap
    }
}
