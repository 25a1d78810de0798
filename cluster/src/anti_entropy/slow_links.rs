//! Tracks the writes that reach this core late or never, because a link is slow.
//!
//! Only their coordinator knows which they are. It reports while it is delivering them. If it fails, this
//! core fetches them from the other replicas, instead of waiting for the periodic comparison.

use std::collections::BTreeMap;
use std::time::Duration;

use super::AntiEntropy;
use crate::model::NodeId;
use crate::model::time::{Instant, Now};
use crate::probe;

/// A report of catch-up counts for this long. It is repeated several times meanwhile.
const FEEDING_TIME: Duration = Duration::from_secs(2);
/// The backlog of a link that has stopped moving may remain for this long before the peer is unreachable.
const DETECTION_TIME: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct SlowLinks {
    /// When a slow link with each peer last delivered bytes.
    moved_at: BTreeMap<NodeId, Instant>,
    /// Set while a peer is delivering writes that it has withheld.
    pub(super) fed_until: Option<Instant>,
}

impl AntiEntropy {
    /// Records that a slow link with `node` has delivered bytes, which restarts the timeout of a comparison.
    pub fn on_link_moved(&mut self, now: Instant, node: NodeId) {
        self.slow_links.moved_at.insert(node, now);
        self.passes.iter_mut().filter(|it| it.peer == node).for_each(|it| it.on_link_moved(now));
    }

    /// Records that a peer's catch-up has writes for this core, which is [behind](Self::is_behind) meanwhile.
    pub fn on_feeding(&mut self, now: Instant) {
        self.slow_links.fed_until = self.slow_links.fed_until.max(Some(now + FEEDING_TIME));
    }

    /// Records that this core lacks writes that no catch-up will deliver. It fetches them like dropped ones.
    pub fn on_writes_missed(&mut self, now: Now) {
        self.on_write_dropped(now);
        self.bytes_before_outage.get_or_insert(self.stats.record_bytes);
    }

    /// Handles a peer that has become unreachable, and may have had writes for this core.
    pub(super) fn on_slow_peer_lost(&mut self, now: Now, node: NodeId) {
        if self.slow_links.moved_at.remove(&node).is_some_and(|at| now.at < at + DETECTION_TIME) {
            probe!(true, "a peer with a backlog is lost");
            self.on_writes_missed(now);
        }
    }

    /// Ends a report of catch-up that was not repeated, unless a comparison has yet to take over.
    #[inline]
    pub(super) fn expire_feeding(&mut self, now: Instant) {
        if self.slow_links.fed_until.is_some_and(|at| at <= now) {
            self.slow_links.fed_until = self.dropped.due_at().map(|at| at.max(now) + FEEDING_TIME);
        }
    }
}
