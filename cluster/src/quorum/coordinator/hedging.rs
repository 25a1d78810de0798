//! Sends a read to only as many replicas as it needs, and to the others if one of those is slow,
//! rejects it or is lost. See Dean and Barroso, "The Tail at Scale" (2013).
//!
//! A peer that has caused a hedge is not chosen again until it replies to another request, so a
//! frozen replica delays only the reads that were already waiting for it.

use std::time::Duration;

use smallvec::SmallVec;

use super::{Coordinator, CoordinatorOutput, OpState, request_id};
use crate::model::NodeId;
use crate::quorum::op::{OpId, Status};
use crate::time::Now;
use crate::wire::message::{PeerRequest, PeerRequestKind};

/// How long a read waits for a replica, in addition to one and a half round trips.
const HEDGE_DELAY: Duration = Duration::from_millis(5);
/// Shorter round trips are too noisy to compare.
const LATENCY_MIN: Duration = Duration::from_millis(4);

impl Coordinator {
    /// Sends a new read of a stable replica set to the nearest replicas that complete its quorum.
    /// Returns false, and sends nothing, if too few replicas are known to be healthy.
    pub(super) fn send_to_nearest(&mut self, now: Now, id: OpId) -> bool {
        let (Some(OpState::Read(read)), Some(view)) = (self.ops.get_mut(id), &self.view) else {
            return false;
        };
        let local = view.local.unwrap_or_default();
        let latency_of = |node: NodeId| {
            if !view.is_responsive(node) {
                return None;
            }
            if node == local {
                return view.serves_reads.then_some(Duration::ZERO);
            }
            self.skew.latency(node).filter(|_| !view.is_recovering(node))
        };
        let (mut to, mut slowest) = (SmallVec::new(), Duration::ZERO);
        for _ in read.targets.ack_count()..read.quorum.current {
            let mut nearest = None;
            for &(node, status) in &read.targets.nodes {
                if status == Status::Unsent
                    && !to.contains(&node)
                    && let Some(latency) = latency_of(node)
                {
                    // Among equals, each node prefers its successor. That spreads the load and fills frames.
                    let cost = (latency.max(LATENCY_MIN), node.0.wrapping_sub(local.0));
                    if nearest.is_none_or(|(least, _, _)| cost < least) {
                        nearest = Some((cost, node, latency));
                    }
                }
            }
            let Some((_, node, latency)) = nearest else { return false };
            to.push(node);
            slowest = slowest.max(latency);
        }
        // Otherwise a hedge might come too late, and would delay the timers behind it.
        let delay = HEDGE_DELAY + slowest + slowest / 2;
        if delay > self.config.request_timeout / 4 {
            return false;
        }
        for node in &to {
            read.targets.set_status(*node, Status::Sent);
        }
        read.may_hedge = read.quorum.current < read.targets.nodes.len();
        if read.may_hedge {
            self.hedge_timers.push_back((now.at + delay, id));
        }
        let request = PeerRequest {
            id: request_id(id, read.attempt),
            epoch: read.targets.epoch(),
            kind: PeerRequestKind::Read,
        };
        let (token, mutation) = (read.meta.token, read.request());
        self.outputs.push_back(CoordinatorOutput::Send { to, token, request, mutation });
        true
    }

    /// Sends the reads that have waited too long to their remaining replicas.
    pub(super) fn expire_hedge_timers(&mut self, now: Now) {
        while let Some(&(_, id)) = self.hedge_timers.front().filter(|(at, _)| *at <= now.at) {
            self.hedge_timers.pop_front();
            if let Some(OpState::Read(read)) = self.ops.get(id)
                && read.may_hedge
            {
                read.targets.pending().for_each(|node| self.skew.mark_overdue(node));
                self.send(now, id);
            }
        }
    }
}
