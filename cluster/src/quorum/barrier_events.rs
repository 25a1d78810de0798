//! The events from which a [write barrier](crate::barrier) learns which sync logs have a client's writes,
//! and whether those logs account for all of them.

use std::collections::BTreeMap;

use crate::model::NodeId;
use crate::model::time::Instant;
use crate::wire::barrier::BarrierReport;

/// The latest time of each event in a [`BarrierReport`], on one core.
#[derive(Debug, Default)]
pub(super) struct BarrierEvents {
    placed_at: Instant,
    abandoned_at: BTreeMap<NodeId, Instant>,
    led_at: BTreeMap<NodeId, Instant>,
    doubted_at: Option<Instant>,
}

impl BarrierEvents {
    /// Records the first placement, or a change of any slot's replicas or their stores.
    pub(super) const fn on_placement(&mut self, now: Instant) {
        self.placed_at = now;
    }

    /// Records that catch-up has left a write for `peer` to anti-entropy.
    pub(super) fn on_abandoned(&mut self, now: Instant, peer: NodeId) {
        self.abandoned_at.insert(peer, now);
    }

    /// Records writes that a leader, which may be unknown, has committed for this core.
    #[inline]
    pub(super) fn on_committed(&mut self, now: Instant, leader: Option<NodeId>) {
        match leader {
            Some(leader) => _ = self.led_at.insert(leader, now),
            None => self.doubted_at = Some(now),
        }
    }

    /// Returns a report that has only these events.
    pub(super) fn report(&self, now: Instant) -> BarrierReport {
        let ages = |times: &BTreeMap<NodeId, Instant>| {
            times.iter().map(|(node, at)| (node.0, now.micros_since(*at))).collect()
        };
        BarrierReport {
            abandoned: ages(&self.abandoned_at),
            placement_age_us: now.micros_since(self.placed_at),
            leaders: ages(&self.led_at),
            doubt_age_us: self.doubted_at.map(|at| now.micros_since(at)),
            ..BarrierReport::default()
        }
    }
}
