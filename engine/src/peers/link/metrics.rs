//! Per-member link statistics, for metrics and status output.

use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::time::Duration;

use gridkv_cluster::quorum::Stats;
use gridkv_cluster::{NodeId, anti_entropy, swim};
use gridkv_net::ring::DataRing;
use serde::Serialize;

use super::links::Links;

/// Traffic counters of one or more links.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Traffic {
    pub(crate) bytes_in: u64,
    pub(crate) bytes_out: u64,
    /// Message counts. One frame can carry many messages.
    pub(crate) messages_in: u64,
    pub(crate) messages_out: u64,
}

impl AddAssign for Traffic {
    fn add_assign(&mut self, other: Self) {
        self.bytes_in += other.bytes_in;
        self.bytes_out += other.bytes_out;
        self.messages_in += other.messages_in;
        self.messages_out += other.messages_out;
    }
}

/// Metrics of the links between this node and one member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PeerMetrics {
    pub(crate) traffic: Traffic,
    /// Number of open links.
    pub(crate) link_count: u64,
    pub(crate) queued_bytes: u64,
    /// The highest smoothed round-trip time of any link.
    pub(crate) round_trip: Option<Duration>,
}

impl AddAssign for PeerMetrics {
    fn add_assign(&mut self, other: Self) {
        self.traffic += other.traffic;
        self.link_count += other.link_count;
        self.queued_bytes += other.queued_bytes;
        self.round_trip = self.round_trip.max(other.round_trip);
    }
}

impl Links {
    /// Returns the metrics of this core's links, by member.
    pub(crate) fn metrics(&self, ring: &mut DataRing) -> BTreeMap<NodeId, PeerMetrics> {
        let closed = self.closed_link_traffic.iter().map(|(node, traffic)| {
            (*node, PeerMetrics { traffic: *traffic, ..PeerMetrics::default() })
        });
        let mut by_member: BTreeMap<NodeId, PeerMetrics> = closed.collect();
        for (id, link) in self.iter() {
            let Some(node) = self.node_of(id).or_else(|| link.target?.node) else { continue };
            let connection = link.connection();
            let socket = connection.and_then(|it| ring.socket(it));
            let round_trip = socket.and_then(|it| self.transport.streams.rtt(it));
            let unsent = connection.map_or(0, |it| ring.unsent_bytes(it));
            *by_member.entry(node).or_default() += PeerMetrics {
                traffic: link.traffic,
                link_count: link.is_open().into(),
                queued_bytes: (link.queued_bytes() + unsent) as u64,
                round_trip,
            };
        }
        by_member
    }
}

/// Cluster counters, summed over all cores.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ClusterMetrics {
    pub(crate) replication: Stats,
    pub(crate) op_count: u64,
    pub(crate) led_slot_count: u64,
    pub(crate) takeover_count: u64,
    /// Writes that can no longer be resent to the peers that missed them.
    pub(crate) dropped_hint_count: u64,
    pub(crate) bytes_in: u64,
    pub(crate) bytes_out: u64,
    pub(crate) frames_in: u64,
    pub(crate) frames_out: u64,
    pub(crate) refused_count: u64,
    /// Connections evicted before they authenticated.
    pub(crate) evicted_count: u64,
    pub(crate) swim: swim::Stats,
    pub(crate) forwarded_count: u64,
    pub(crate) waiting_count: u64,
    pub(crate) local_health: u32,
    pub(crate) datagrams_refused: u64,
    pub(crate) anti_entropy: anti_entropy::Stats,
}

impl ClusterMetrics {
    pub(crate) fn merge(&mut self, other: &Self) {
        self.replication.add(&other.replication);
        self.op_count += other.op_count;
        self.led_slot_count += other.led_slot_count;
        self.takeover_count += other.takeover_count;
        self.dropped_hint_count += other.dropped_hint_count;
        self.bytes_in += other.bytes_in;
        self.bytes_out += other.bytes_out;
        self.frames_in += other.frames_in;
        self.frames_out += other.frames_out;
        self.refused_count += other.refused_count;
        self.waiting_count += other.waiting_count;
        self.forwarded_count += other.forwarded_count;
        self.datagrams_refused += other.datagrams_refused;
        self.evicted_count += other.evicted_count;
        self.anti_entropy.add(&other.anti_entropy);
        // Only the control core runs SWIM.
        if other.swim != swim::Stats::default() {
            self.swim = other.swim;
            self.local_health = other.local_health;
        }
    }
}
