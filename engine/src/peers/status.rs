//! The status of the cluster for `gridkv status`, the metrics, and the `CLUSTER` commands.

use std::collections::BTreeMap;
use std::time::Duration;

use gridkv_cluster::Instant;
use gridkv_cluster::anti_entropy::Compared;
use gridkv_cluster::model::NodeId;
use gridkv_cluster::replication::ReplicaState;
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::swim::{self, State};
use gridkv_cluster::topology::Member;
use gridkv_cluster::topology::endpoint::Endpoint;
use gridkv_core::error::Error;
use serde::Serialize;

use super::host::PeerHost;
use super::peers::{Figures, PeerFigures, Traffic};
use super::redis_view::Leaders;
use crate::api::handle::Handle;
use crate::runtime::node::CONTROL_CORE;

/// One member, as this node sees it.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct MemberStatus {
    pub(crate) id: String,
    pub(crate) identity: String,
    /// Its number in the topology; 0 if it is not in it.
    pub(crate) node: u16,
    pub(crate) address: String,
    pub(crate) clients: Option<String>,
    pub(crate) zone: String,
    /// `alive`, `suspect`, `dead`, `left` or `joining`.
    pub(crate) state: &'static str,
    pub(crate) incarnation: u32,
    /// The part of all keys that it keeps a copy of, 0 to 1.
    pub(crate) share: f64,
    pub(crate) is_self: bool,
    /// Milliseconds by which its clock was ahead of this node's when it was last heard.
    pub(crate) clock_skew_ms: Option<i64>,
    /// Seconds for which it has not answered, as far as this node knows.
    pub(crate) silent_seconds: Option<u64>,
    /// Whether it has been away for so long that an operator should remove or replace it.
    pub(crate) is_overdue: bool,
}

/// One of this node's shards.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ShardStatus {
    pub(crate) shard: u16,
    pub(crate) core: usize,
    pub(crate) keys: u64,
    pub(crate) tombstones: u64,
    pub(crate) promises: usize,
    pub(crate) takes_writes: bool,
}

/// Writes coordinated by one core that a peer may have missed.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct LagStatus {
    pub(crate) id: String,
    pub(crate) core: usize,
    /// Number of writes that it may not have.
    pub(crate) writes: u64,
    /// Number of writes that it missed and that cannot be sent again: reads repair them.
    pub(crate) lost: u64,
}

/// The state of comparing this node's copies with those of a member. This node fetches the records
/// that it lacks.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ComparedStatus {
    pub(crate) id: String,
    /// Number of parts of the keys of which both have copies.
    pub(crate) parts: usize,
    /// Parts that were compared since this node was started, or since their replicas have changed.
    pub(crate) compared: usize,
    /// Parts that are due for a comparison.
    pub(crate) waiting: usize,
    /// Seconds since the oldest of the last comparisons.
    pub(crate) seconds_ago: Option<u64>,
    /// The state of the exchange: `away`, `feeding` (the member gets writes that it has missed from the log),
    /// `scanning` (this node asks for writes that it has missed), `comparing`, or `in step`.
    pub(crate) sync: &'static str,
}

/// What this node and a member say to each other.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct PeerStatus {
    pub(crate) id: String,
    /// Connections that are open, in both directions.
    pub(crate) links: u64,
    #[serde(flatten)]
    pub(crate) traffic: Traffic,
    /// Bytes that wait to be sent.
    pub(crate) queued_bytes: u64,
    /// The longest smoothed round trip of a connection, in microseconds.
    pub(crate) round_trip_us: Option<u64>,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Status {
    pub(crate) node: String,
    pub(crate) cluster: Option<String>,
    pub(crate) epoch: u64,
    /// The version of the protocol between nodes that all members speak.
    pub(crate) protocol: u16,
    pub(crate) replicas: u8,
    /// `serving`, `frozen` (the topology is being changed), `empty` (its store is a new one, on which the
    /// cluster has to agree), `behind` (it fetches writes that it may lack), `joining`, `forming` (it listens
    /// for a live cluster of the name before it forms one); `alone` for a node without a cluster.
    pub(crate) standing: &'static str,
    /// The last reason why the cluster refused this node.
    pub(crate) refused: Option<String>,
    pub(crate) members: Vec<MemberStatus>,
    pub(crate) shards: Vec<ShardStatus>,
    pub(crate) lag: Vec<LagStatus>,
    /// The state of the comparisons of this node's copies with those of each member.
    pub(crate) compared: Vec<ComparedStatus>,
    pub(crate) peers: Vec<PeerStatus>,
    /// Number of parts of this node's copies that may lack writes that it had acknowledged.
    pub(crate) lacking: usize,
    /// Number of slots whose copies are moving to other members.
    pub(crate) moving: u16,
    /// Seconds since copies began to move, and the number of slots at that time, as far as this node
    /// knows.
    pub(crate) moving_since: Option<(u64, u16)>,
    /// Members that leave once others have their copies.
    pub(crate) leaving: Vec<String>,
    #[serde(skip)]
    pub(crate) figures: Figures,
    /// The leader of each slot, once there is a topology.
    #[serde(skip)]
    pub(crate) leaders: Option<Leaders>,
}

/// The status of one core.
struct CoreStatus {
    shards: Vec<ShardStatus>,
    lags: Vec<(NodeId, u64, u64)>,
    skews: Vec<(NodeId, i64)>,
    compared: BTreeMap<NodeId, Compared>,
    peers: BTreeMap<NodeId, PeerFigures>,
    lacking: usize,
    now: Instant,
    figures: Figures,
}

/// The status of the control core.
struct ControlStatus {
    cluster_state: Option<ClusterState>,
    leaders: Option<Leaders>,
    refused: Option<String>,
    is_listening: bool,
    members: Vec<swim::Member>,
    /// Seconds for which members have not answered.
    silent: BTreeMap<u64, u64>,
    moving_since: Option<(u64, u16)>,
    own: u64,
    figures: Figures,
}

impl Status {
    pub(crate) async fn collect(handle: &Handle) -> Result<Self, Error> {
        let cores = handle.on_all_cores(core_status).await?;
        let control = handle.on_core(CONTROL_CORE, control_status).await?;
        let node = handle.node();
        let name = node.cluster_node().map_or("", |cluster| cluster.name());
        let mut figures = Figures::default();
        for core in &cores {
            figures.add(&core.figures);
        }
        let mut status = Self {
            node: name.to_owned(),
            cluster: node.cluster_node().map(|_| node.config.cluster.name.clone()),
            epoch: 0,
            protocol: 0,
            replicas: 1,
            standing: "alone",
            refused: None,
            members: Vec::new(),
            shards: cores.iter().flat_map(|core| core.shards.clone()).collect(),
            lag: Vec::new(),
            compared: Vec::new(),
            peers: Vec::new(),
            lacking: cores.iter().map(|core| core.lacking).sum(),
            moving: 0,
            moving_since: None,
            leaving: Vec::new(),
            figures,
            leaders: None,
        };
        let Some(control) = control else { return Ok(status) };
        status.standing = if control.is_listening { "forming" } else { "joining" };
        status.refused.clone_from(&control.refused);
        status.figures.add(&control.figures);
        let mut skews = BTreeMap::new();
        for (node, skew) in cores.iter().flat_map(|core| &core.skews) {
            skews.insert(*node, *skew);
        }
        let absence_max = node.config.cluster.absence_max.as_secs();
        status.add_members(&control, &skews, absence_max);
        status.leaders.clone_from(&control.leaders);
        if let Some(cluster_state) = &control.cluster_state {
            status.epoch = cluster_state.topology.epoch;
            status.protocol = cluster_state.topology.version;
            status.replicas = cluster_state.topology.replica_count;
            status.moving = cluster_state.topology.moving_count();
            let leaving = cluster_state.topology.leaving.iter().map(|node| NodeId(*node));
            let leaving = leaving.filter_map(|node| cluster_state.topology.by_node(node));
            status.leaving = leaving.map(|member| member.name.clone()).collect();
            status.moving_since = control.moving_since.filter(|_| status.moving > 0);
            for (core, known) in cores.iter().enumerate() {
                for (node, writes, lost) in known.lags.iter().copied() {
                    let member = cluster_state.topology.by_node(node);
                    let id = member.map_or_else(|| node.0.to_string(), |it| it.name.clone());
                    status.lag.push(LagStatus { id, core, writes, lost });
                }
            }
            status.compared = status.compared_with(&cores, cluster_state);
            status.peers = peers_of(&cores, cluster_state);
        }
        Ok(status)
    }

    fn add_members(
        &mut self,
        control: &ControlStatus,
        skews: &BTreeMap<NodeId, i64>,
        absence_max: u64,
    ) {
        let seen: BTreeMap<u64, &swim::Member> =
            control.members.iter().map(|member| (member.id.0, member)).collect();
        if let Some(cluster_state) = &control.cluster_state {
            let standing = match cluster_state.replica_state {
                ReplicaState::Serving | ReplicaState::Doubtful => "serving",
                ReplicaState::Frozen => "frozen",
                ReplicaState::Empty => "empty",
                ReplicaState::Behind => "behind",
            };
            self.standing = if cluster_state.own.is_some() { standing } else { "joining" };
            for member in &cluster_state.topology.members {
                let known = seen.get(&member.id);
                let silent_seconds = control.silent.get(&member.id).copied();
                self.members.push(MemberStatus {
                    id: member.name.clone(),
                    identity: member.id().to_string(),
                    node: member.node,
                    address: member.address.to_string(),
                    clients: member.clients.as_ref().map(Endpoint::to_string),
                    zone: member.zone.clone(),
                    // A member that was never heard of since the start.
                    state: known.map_or("dead", |known| state_name(known.state)),
                    incarnation: known.map_or(0, |known| known.incarnation),
                    share: cluster_state.placement.share(member.node()),
                    is_self: member.id == control.own,
                    clock_skew_ms: skews.get(&member.node()).copied(),
                    silent_seconds,
                    is_overdue: silent_seconds.is_some_and(|seconds| seconds >= absence_max),
                });
            }
        }
        for (id, member) in seen {
            let cluster_state = control.cluster_state.as_ref();
            if cluster_state
                .is_none_or(|cluster_state| cluster_state.topology.member(member.id).is_none())
            {
                let is_live = matches!(member.state, State::Alive | State::Suspect);
                self.members.push(MemberStatus {
                    id: member.id.to_string(),
                    identity: member.id.to_string(),
                    node: 0,
                    address: member.address.to_string(),
                    clients: None,
                    zone: String::new(),
                    state: if is_live { "joining" } else { state_name(member.state) },
                    incarnation: member.incarnation,
                    share: 0.0,
                    is_self: id == control.own,
                    clock_skew_ms: None,
                    silent_seconds: None,
                    is_overdue: false,
                });
            }
        }
    }
}

impl Status {
    /// The comparisons of all cores, by member.
    fn compared_with(
        &self,
        cores: &[CoreStatus],
        cluster_state: &ClusterState,
    ) -> Vec<ComparedStatus> {
        let others =
            cluster_state.topology.members.iter().filter(|it| Some(it.node()) != cluster_state.own);
        let of_member = |member: &Member| {
            let of_core = |core: &CoreStatus| Some((*core.compared.get(&member.node())?, core.now));
            let known: Vec<(Compared, Instant)> = cores.iter().filter_map(of_core).collect();
            let age =
                |(it, now): &(Compared, Instant)| Some(now.saturating_since(it.since?).as_secs());
            let sum = |count: fn(&Compared) -> usize| known.iter().map(|(it, _)| count(it)).sum();
            let (parts, compared): (usize, usize) =
                (sum(|it| it.section_count), sum(|it| it.compared_count));
            let (waiting, scanned): (usize, usize) =
                (sum(|it| it.waiting_count), sum(|it| it.scan_count));
            let is_away = !cluster_state.alive.contains(&member.node());
            let is_fed = self.lag.iter().any(|lag| lag.id == member.name && lag.writes > 0);
            let sync = match () {
                () if is_away => "away",
                () if is_fed => "feeding",
                () if scanned > 0 => "scanning",
                () if waiting > 0 || compared < parts => "comparing",
                () => "in step",
            };
            let seconds_ago = known.iter().filter_map(age).max();
            ComparedStatus { id: member.name.clone(), parts, compared, waiting, seconds_ago, sync }
        };
        others.map(of_member).collect()
    }
}

/// What the links of all cores carry, by member.
fn peers_of(cores: &[CoreStatus], cluster_state: &ClusterState) -> Vec<PeerStatus> {
    let mut all = BTreeMap::<NodeId, PeerFigures>::new();
    for (node, figures) in cores.iter().flat_map(|core| &core.peers) {
        *all.entry(*node).or_default() += *figures;
    }
    let status = |(node, figures): (NodeId, PeerFigures)| {
        let PeerFigures { traffic, link_count, queued_bytes, round_trip } = figures;
        let micros = |it: Duration| u64::try_from(it.as_micros()).unwrap_or(u64::MAX);
        let round_trip_us = round_trip.map(micros);
        let id = cluster_state.topology.by_node(node)?.name.clone();
        Some(PeerStatus { id, links: link_count, traffic, queued_bytes, round_trip_us })
    };
    all.into_iter().filter_map(status).collect()
}

const fn state_name(state: State) -> &'static str {
    match state {
        State::Alive => "alive",
        State::Suspect => "suspect",
        State::Dead => "dead",
        State::Left => "left",
    }
}

fn core_status(host: &mut PeerHost) -> CoreStatus {
    let (state, cluster, ring) = host.peer_parts();
    let shards = state.core.shards.iter().map(|shard| {
        let stats = shard.stats();
        ShardStatus {
            shard: shard.index(),
            core: state.id,
            keys: stats.key_count,
            tombstones: stats.tombstone_count,
            promises: shard.promise_count(),
            takes_writes: !shard.has_failed() && !shard.is_full() && !shard.is_out_of_memory(),
        }
    });
    let shards: Vec<ShardStatus> = shards.collect();
    let mut status = CoreStatus {
        figures: Figures {
            promise_count: shards.iter().map(|shard| shard.promises as u64).sum(),
            ..Figures::default()
        },
        shards,
        lags: Vec::new(),
        skews: Vec::new(),
        compared: BTreeMap::new(),
        peers: BTreeMap::new(),
        lacking: 0,
        now: state.instant(),
    };
    let (Some(replication), Some(cluster)) = (&state.core.replication, cluster) else {
        return status;
    };
    let coordinator = replication.coordinator();
    let next = coordinator.next_sequence();
    status.lags = coordinator
        .lags()
        .map(|(node, missed)| (node, next.saturating_sub(missed.from), missed.lost_count))
        .collect();
    status.skews = coordinator.skews().collect();
    status.compared = replication.compared(status.now);
    let (whole_count, count) = replication.whole_count();
    status.lacking = if replication.is_behind() { count - whole_count } else { 0 };
    let figures = &mut status.figures;
    figures.replication = coordinator.stats();
    figures.op_count = coordinator.op_count() as u64;
    figures.lost_count = coordinator.lost_count();
    figures.handed_over = replication.handed_count();
    figures.comparisons = replication.comparison_stats();
    cluster.links.count(figures);
    status.peers = cluster.links.figures(ring);
    status
}

fn control_status(host: &mut PeerHost) -> Option<ControlStatus> {
    let cluster = host.cluster()?;
    let control = cluster.control.as_ref()?;
    let datagrams = control.seal.stats();
    let impostors = control.member.swim().stats().impostor_packet_count;
    let mut own = control.member.swim().members();
    let own = own.next().map_or(0, |own| own.id.0);
    let cluster_state = control.member.state().cloned();
    let now = host.state().instant();
    let seconds = |since: Instant| now.saturating_since(since).as_secs();
    let heard = host.state().core.replication.as_ref().map(|replication| replication.heard());
    Some(ControlStatus {
        leaders: cluster_state
            .as_ref()
            .zip(heard)
            .map(|(cluster_state, heard)| Leaders::new(cluster_state, heard)),
        cluster_state,
        refused: control.member.refusal().map(|refusal| refusal.to_string()),
        is_listening: control.member.is_listening(),
        members: control.member.swim().members().copied().collect(),
        silent: control.member.silent().map(|(id, since)| (id.0, seconds(since))).collect(),
        moving_since: control.moving_since.map(|(since, count)| (seconds(since), count)),
        own,
        figures: Figures {
            swim: *control.member.swim().stats(),
            local_health: control.member.swim().local_health(),
            refused: control.arrivals.refused_count + control.arrivals.turned_away_count(),
            turned_away: control.arrivals.turned_away_count(),
            datagrams_refused: datagrams.refused() + impostors,
            ..Figures::default()
        },
    })
}

/// The reason why this node, which should be in a cluster, is not in it.
pub(crate) fn why_no_member(host: &mut PeerHost) -> Option<String> {
    let control = host.cluster()?.control.as_ref()?;
    let member = &control.member;
    if let Some(refusal) = member.refusal() {
        return Some(format!("not let into the cluster: {refusal}"));
    }
    if member.is_listening() {
        return Some("listening for a live cluster before one is formed".to_owned());
    }
    let is_member = member.state().is_some_and(|state| state.own.is_some());
    let trouble = host.cluster().and_then(|cluster| cluster.links.trouble());
    (!is_member).then(|| match trouble {
        Some(trouble) => format!("not a member of the cluster yet: {trouble}"),
        None => "not a member of the cluster yet".to_owned(),
    })
}

impl Figures {
    fn add(&mut self, other: &Self) {
        self.replication.add(&other.replication);
        self.op_count += other.op_count;
        self.promise_count += other.promise_count;
        self.lost_count += other.lost_count;
        self.bytes_in += other.bytes_in;
        self.bytes_out += other.bytes_out;
        self.frames_in += other.frames_in;
        self.frames_out += other.frames_out;
        self.refused += other.refused;
        self.handed_over += other.handed_over;
        self.datagrams_refused += other.datagrams_refused;
        self.turned_away += other.turned_away;
        self.comparisons.add(&other.comparisons);
        if other.swim != swim::Stats::default() {
            self.swim = other.swim;
            self.local_health = other.local_health;
        }
    }
}

/// One metric: name, kind, help, value.
pub(crate) type Row = (&'static str, &'static str, &'static str, u64);

impl Status {
    /// The metrics for Prometheus.
    pub(crate) fn rows(&self) -> Vec<Row> {
        // Without nodes that were replaced, or have not joined yet.
        let members = || self.members.iter().filter(|it| it.node != 0);
        let count = |state: &str| members().filter(|it| it.state == state).count() as u64;
        let (figures, stats) = (&self.figures, &self.figures.replication);
        let skew = self.members.iter().filter_map(|it| it.clock_skew_ms).map(i64::unsigned_abs);
        let lag = self.lag.iter().map(|lag| lag.writes);
        let uncompared = self.compared.iter().filter(|it| it.compared < it.parts).count() as u64;
        let comparisons = &figures.comparisons;
        vec![
            ("epoch", "gauge", "Number of the topology.", self.epoch),
            ("protocol_version", "gauge", "Protocol that all members speak.", self.protocol.into()),
            ("members_alive", "gauge", "Members that answer.", count("alive")),
            ("members_suspect", "gauge", "Members that are suspected.", count("suspect")),
            ("members_dead", "gauge", "Members that do not answer.", count("dead")),
            ("operations", "gauge", "Operations under way.", figures.op_count),
            ("promises", "gauge", "Promises kept by key.", figures.promise_count),
            ("lag_writes", "gauge", "Most writes a peer may have missed.", lag.max().unwrap_or(0)),
            ("uncompared", "gauge", "Members not compared with since a start.", uncompared),
            ("moving_slots", "gauge", "Slots on their way to others.", u64::from(self.moving)),
            ("lacking", "gauge", "Parts of the copies that may lack writes.", self.lacking as u64),
            ("compared_total", "counter", "Comparisons with peers.", comparisons.compared),
            ("fetched_total", "counter", "Records fetched by them.", comparisons.records),
            ("fetched_bytes_total", "counter", "Their bytes.", comparisons.record_bytes),
            ("clock_skew_ms", "gauge", "Largest clock difference.", skew.max().unwrap_or(0)),
            ("local_health", "gauge", "0 is good.", u64::from(figures.local_health)),
            ("begun_total", "counter", "Operations begun.", stats.begun),
            ("not_applied_total", "counter", "Operations refused.", stats.not_applied),
            ("unknown_total", "counter", "Operations without a known end.", stats.unknown),
            ("repairs_total", "counter", "Stale copies mended by reads.", stats.repairs),
            ("caught_up_total", "counter", "Writes fed to peers.", stats.caught_up),
            ("lost_writes_total", "counter", "Writes peers cannot be fed.", figures.lost_count),
            ("rounds_total", "counter", "Rounds of agreed changes.", stats.rounds),
            ("changes_total", "counter", "Agreed changes.", stats.changes),
            ("handed_over_total", "counter", "Changes proposed elsewhere.", figures.handed_over),
            ("retries_total", "counter", "Further tries of changes.", stats.retries),
            ("lease_reads_total", "counter", "Reads under a lease.", stats.lease_reads),
            ("long_reads_total", "counter", "Reads that took two rounds.", stats.long_reads),
            ("link_bytes_in_total", "counter", "Bytes from peers.", figures.bytes_in),
            ("link_bytes_out_total", "counter", "Bytes to peers.", figures.bytes_out),
            ("link_frames_in_total", "counter", "Frames from peers.", figures.frames_in),
            ("link_frames_out_total", "counter", "Frames to peers.", figures.frames_out),
            ("links_refused_total", "counter", "Connections refused.", figures.refused),
            ("strangers_turned_away_total", "counter", "Without proof.", figures.turned_away),
            ("datagrams_refused_total", "counter", "Datagrams refused.", figures.datagrams_refused),
            ("probes_total", "counter", "Members probed.", figures.swim.probe_count),
            ("probes_failed_total", "counter", "Without answer.", figures.swim.failed_probe_count),
            ("suspicions_total", "counter", "Suspicions begun.", figures.swim.suspicion_count),
            ("refutations_total", "counter", "Refuted by us.", figures.swim.refutation_count),
        ]
    }
}
