//! Sends a read to only as many replicas as it needs, and to the others if one of those is slow,
//! rejects it or is lost. See Dean and Barroso, "The Tail at Scale" (2013).
//!
//! The value is transferred once. If this node has no record yet, the nearest replica returns it and
//! the others only its version. They are asked again in the rare case that theirs is newer.
//!
//! A peer that has caused a hedge is not chosen again until it replies to another request, so a
//! frozen replica delays only the reads that were already waiting for it.

use std::time::Duration;

use smallvec::SmallVec;

use super::skew::ClockSkew;
use super::{Config, Coordinator, CoordinatorOutput, OpState, request_id};
use crate::model::mutation::{self, Mutation};
use crate::model::time::Now;
use crate::model::{NodeId, Version};
use crate::quorum::op::{OpId, Status};
use crate::quorum::view::View;
use crate::wire::message::{PeerRequest, PeerRequestKind};

/// How long a read waits for a replica, in addition to one and a half round trips.
const HEDGE_DELAY: Duration = Duration::from_millis(5);
/// Shorter round trips are too noisy to compare.
const LATENCY_MIN: Duration = Duration::from_millis(4);

impl Config {
    /// Returns how long to wait for a replica with this latency. Returns `None` if a hedge might come too
    /// late, and would delay the timers behind it.
    #[inline]
    pub(super) fn hedge_delay(&self, latency: Duration) -> Option<Duration> {
        Some(HEDGE_DELAY + latency + latency / 2).filter(|delay| *delay <= self.request_timeout / 4)
    }
}

impl ClockSkew {
    /// Returns the healthy replica among `nodes` that has the lowest latency, and that latency.
    #[inline]
    pub(super) fn nearest(
        &self,
        view: &View,
        nodes: impl Iterator<Item = NodeId>,
    ) -> Option<(NodeId, Duration)> {
        let local = view.local.unwrap_or_default();
        let latency_of = |node| {
            if node == local {
                return view.serves_reads.then_some(Duration::ZERO);
            }
            self.latency(node).filter(|_| !view.is_recovering(node))
        };
        let healthy = nodes
            .filter(|node| view.is_responsive(*node))
            .filter_map(|node| Some((node, latency_of(node)?)));
        // Among equals, each node prefers its successor. That spreads the load and fills frames.
        healthy
            .min_by_key(|(node, latency)| (LATENCY_MIN.max(*latency), node.0.wrapping_sub(local.0)))
    }
}

impl Coordinator {
    /// Sends a new read of a stable replica set to the nearest replicas that complete its quorum,
    /// apart from one that was already `asked`. Returns false, and sends nothing, if too few replicas
    /// are known to be healthy.
    pub(super) fn send_to_nearest(&mut self, now: Now, id: OpId, asked: Option<NodeId>) -> bool {
        let (Some(OpState::Read(read)), Some(view)) = (self.ops.get_mut(id), &self.view) else {
            return false;
        };
        asked.into_iter().for_each(|node| read.targets.set_status(node, Status::Sent));
        let (mut to, mut slowest) = (SmallVec::<[_; 5]>::new(), Duration::ZERO);
        for _ in read.targets.count(Status::may_ack)..read.quorum.current {
            let unsent = read
                .targets
                .nodes
                .iter()
                .filter(|(node, status)| *status == Status::Unsent && !to.contains(node));
            let Some((node, latency)) = self.skew.nearest(view, unsent.map(|(node, _)| *node))
            else {
                return false;
            };
            to.push(node);
            slowest = slowest.max(latency);
        }
        let Some(delay) = self.config.hedge_delay(slowest) else { return false };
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
        let token = read.meta.token;
        if to.len() > 1 && read.targets.ack_count() == 0 {
            let to: SmallVec<_> = to.drain(1..).collect();
            read.expect_versions(&to);
            let mutation = mutation::archive(&Mutation::new(&read.key, None, Version::MAX));
            self.outputs.push_back(CoordinatorOutput::Send { to, token, request, mutation });
        }
        if !to.is_empty() {
            self.outputs.push_back(CoordinatorOutput::Send {
                to,
                token,
                request,
                mutation: read.request(),
            });
        }
        true
    }

    /// Sends the reads that have waited too long to their remaining replicas.
    pub(super) fn expire_hedge_timers(&mut self, now: Now) {
        while let Some(&(_, id)) = self.hedge_timers.front().filter(|(at, _)| *at <= now.at) {
            self.hedge_timers.pop_front();
            if let Some(OpState::Read(read)) = self.ops.get(id)
                && read.may_hedge
            {
                read.silent().for_each(|node| self.skew.mark_overdue(node));
                self.send(now, id);
            }
        }
    }
}
