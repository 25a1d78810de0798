//! The simulated network. Datagrams may be lost, duplicated and reordered. Connections deliver in
//! order or break.

use std::collections::{BTreeMap, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use fastrand::Rng;
use gridkv_cluster::topology::Member;
use gridkv_cluster::wire::VERSION;
use gridkv_cluster::{Instant, MemberId, WallTime};

use super::effect::Frame;
use super::process::Endpoint;
use crate::options::Network as Options;

/// The lane of a [`Link`] from its initiator to its acceptor.
pub(crate) const REQUESTS: usize = 0;
/// The lane in the opposite direction.
pub(crate) const REPLIES: usize = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ConnectionId {
    pub(crate) initiator: Endpoint,
    pub(crate) acceptor: Endpoint,
}

impl ConnectionId {
    /// Returns the sending and the receiving node of a lane.
    pub(crate) const fn direction(self, lane: usize) -> (usize, usize) {
        let (initiator, acceptor) = (self.initiator.node, self.acceptor.node);
        if lane == REQUESTS { (initiator, acceptor) } else { (acceptor, initiator) }
    }
}

pub(crate) struct InFlightFrame {
    pub(super) arrives_at: Instant,
    /// The sender's wall clock time when the frame was sent.
    pub(crate) wall: WallTime,
    pub(crate) frame: Frame,
}

/// One direction of a connection.
#[derive(Default)]
pub(crate) struct Lane {
    pub(crate) frames: VecDeque<InFlightFrame>,
    last_arrival: Instant,
    /// If set, frames in this direction are dropped.
    pub(crate) is_muted: bool,
    /// Set while a delivery event is scheduled for this lane.
    pub(super) is_scheduled: bool,
}

/// A connection from a coordinator's core to a replica's shard.
pub(crate) struct Link {
    pub(crate) generation: u64,
    pub(crate) is_up: bool,
    pub(crate) lanes: [Lane; 2],
}

impl Default for Link {
    fn default() -> Self {
        Self { generation: 1, is_up: true, lanes: [Lane::default(), Lane::default()] }
    }
}

impl Link {
    /// Drops all frames in flight.
    pub(crate) fn reset(&mut self) {
        self.generation += 1;
        self.lanes = [Lane::default(), Lane::default()];
    }
}

/// Time after which a connection with unacknowledged data breaks. Matches the setting of real
/// nodes.
pub(super) const USER_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of the network: connections, partitions and delays.
pub(crate) struct Network {
    options: Options,
    rng: Rng,
    /// Number of active faults that block messages, by sender and receiver.
    cuts: Vec<Vec<u32>>,
    /// Time at which each direction became blocked.
    cut_at: Vec<Vec<Instant>>,
    /// Additional delay of a node's messages.
    pub(crate) stalls: Vec<Duration>,
    /// Time until which each node's requests are delayed.
    requests_held_until: Vec<Instant>,
    /// Number of active faults that block each node's incoming and outgoing topology messages.
    pub(crate) control_blocks: Vec<u32>,
    pub(crate) links: BTreeMap<ConnectionId, Link>,
    last_control_at: BTreeMap<(usize, usize), Instant>,
    pub(super) is_reliable: bool,
}

impl Network {
    pub(crate) fn new(options: Options, node_count: usize, rng: Rng) -> Self {
        Self {
            options,
            rng,
            cuts: vec![vec![0; node_count]; node_count],
            cut_at: vec![vec![Instant::ZERO; node_count]; node_count],
            stalls: vec![Duration::ZERO; node_count],
            requests_held_until: vec![Instant::ZERO; node_count],
            control_blocks: vec![0; node_count],
            links: BTreeMap::new(),
            last_control_at: BTreeMap::new(),
            is_reliable: true,
        }
    }

    /// Returns the connections whose initiating and accepting nodes satisfy `filter`.
    pub(crate) fn connections(&self, filter: impl Fn(usize, usize) -> bool) -> Vec<ConnectionId> {
        let all = self.links.keys().copied();
        all.filter(|it| filter(it.initiator.node, it.acceptor.node)).collect()
    }

    /// Disables or re-enables message loss and corruption. Disabling also heals all partitions.
    pub(crate) fn set_reliable(&mut self, is_reliable: bool) {
        self.is_reliable = is_reliable;
        if is_reliable {
            self.stalls.fill(Duration::ZERO);
            self.control_blocks.fill(0);
            self.cuts.iter_mut().for_each(|row| row.fill(0));
        }
    }

    /// Adds a fault that blocks messages from one node to another.
    pub(crate) fn cut(&mut self, now: Instant, from: usize, to: usize) {
        if !self.is_cut(from, to) {
            self.cut_at[from][to] = now;
        }
        self.cuts[from][to] += 1;
    }

    /// Removes one fault added by `cut`.
    pub(crate) fn heal(&mut self, from: usize, to: usize) {
        self.cuts[from][to] = self.cuts[from][to].saturating_sub(1);
    }

    pub(crate) fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cuts[from][to] > 0
    }

    /// Returns `true` if connections between the two nodes have timed out waiting for
    /// acknowledgements.
    pub(super) fn has_timed_out(&self, now: Instant, from: usize, to: usize) -> bool {
        self.is_cut(to, from) && now.saturating_since(self.cut_at[to][from]) > USER_TIMEOUT
    }

    pub(super) fn can_connect(&self, one: usize, other: usize) -> bool {
        !self.is_cut(one, other) && !self.is_cut(other, one)
    }

    fn delay(&mut self, from: usize, to: usize) -> Duration {
        let (min, max) = (self.options.delay_min, self.options.delay_max);
        // Skew the distribution towards short delays.
        let part = self.rng.u32(0..1_000).min(self.rng.u32(0..1_000)).min(self.rng.u32(0..1_000));
        min + (max - min) * part / 1_000 + self.stalls[from].max(self.stalls[to])
    }

    /// Returns the time until which a frame is delayed. A reply is delayed on its own; a request is
    /// delayed together with all other requests of its node.
    fn held_until(&mut self, now: Instant, initiator: usize, lane: usize) -> Instant {
        let permille = if self.is_reliable { 0 } else { self.options.delayed_permille };
        let is_request = lane == REQUESTS;
        let is_free = !is_request || self.requests_held_until[initiator] <= now;
        let mut until =
            if is_request { self.requests_held_until[initiator] } else { Instant::ZERO };
        if permille > 0 && is_free && self.rng.u32(0..1_000) < permille {
            until = now + self.random_delay(self.options.extra_delay_max);
        }
        if is_request {
            self.requests_held_until[initiator] = until;
        }
        until
    }

    /// Returns the arrival times of a datagram: none if it is lost, two if it is duplicated.
    pub(super) fn datagram_arrivals(
        &mut self,
        now: Instant,
        from: usize,
        to: usize,
    ) -> Vec<Instant> {
        let loss = if self.is_reliable { 0 } else { self.options.loss_permille };
        let duplicate = if self.is_reliable { 0 } else { self.options.duplicate_permille };
        if self.rng.u32(0..1_000) < loss || self.is_cut(from, to) {
            return Vec::new();
        }
        let count = if self.rng.u32(0..1_000) < duplicate { 2 } else { 1 };
        (0..count).map(|_| now + self.delay(from, to)).collect()
    }

    /// Returns the arrival time of a message on an ordered connection.
    pub(super) fn control_arrival(&mut self, now: Instant, from: usize, to: usize) -> Instant {
        let at = now + self.delay(from, to);
        let latest = self.last_control_at.entry((from, to)).or_default();
        *latest = at.max(*latest + Duration::from_nanos(1));
        *latest
    }

    /// Queues a frame on a lane of a connection. Returns its arrival time if the caller must
    /// schedule a delivery event.
    pub(crate) fn send(
        &mut self,
        now: Instant,
        conn: ConnectionId,
        lane: usize,
        wall: WallTime,
        frame: Frame,
    ) -> Option<Instant> {
        let arrives_at = now + self.delay(conn.initiator.node, conn.acceptor.node);
        let arrives_at = arrives_at.max(self.held_until(now, conn.initiator.node, lane));
        let link = self.links.entry(conn).or_default();
        assert!(link.is_up);
        let lane = &mut link.lanes[lane];
        if lane.is_muted {
            return None;
        }
        lane.last_arrival = arrives_at.max(lane.last_arrival);
        lane.frames.push_back(InFlightFrame { arrives_at: lane.last_arrival, wall, frame });
        if lane.is_scheduled {
            return None;
        }
        lane.is_scheduled = true;
        lane.frames.front().map(|sent| sent.arrives_at)
    }

    /// Randomly decides whether a frame is corrupted in transit.
    pub(super) fn corrupts_frame(&mut self) -> bool {
        self.rng.u32(0..100_000)
            < if self.is_reliable { 0 } else { self.options.corruption_per_100k }
    }

    pub(crate) fn random_delay(&mut self, max: Duration) -> Duration {
        max * self.rng.u32(0..=1_000) / 1_000
    }
}

/// Returns the address of a node's first process.
pub(crate) fn first_address(node: usize) -> SocketAddr {
    let host = node as u32 + 1;
    SocketAddr::new(Ipv4Addr::from(0x0a00_0000 + host).into(), 7_000)
}

/// Returns a node's entry for the cluster's member list.
pub(crate) fn new_member(
    node: usize,
    (id, address): (MemberId, SocketAddr),
    store: u64,
    shard_count: u16,
) -> Member {
    Member {
        id: id.0,
        node: 0,
        key: [0; 32],
        client_endpoint: None,
        name: format!("n{node}"),
        address,
        zone: String::new(),
        weight: 16,
        ring_seed: id.0,
        shard_count,
        store,
        version: VERSION,
    }
}
