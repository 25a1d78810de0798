//! Detects that this node's data directory is older than the one with which it acknowledged writes,
//! as after a VM snapshot rollback or a restored backup. The directory itself cannot reveal this.
//!
//! ```text
//!   while running   shard --- watermark: durable up to this version ---> a core of each peer
//!   at startup      shard --- request for its last watermark ----------> the same core
//!                         <-- the latest watermark that the peer has ---
//! ```
//!
//! A watermark is sent [`SEND_INTERVAL`] after a write and covers only what was durable by then. A
//! store that opens below its watermark has therefore lost data. It then counts as a new store and
//! fetches the missing records: see [`gridkv_cluster::anti_entropy`]. Until all reachable peers
//! have replied, but for no longer than the `timeout` given to [`Watermarks::begin`], the core's
//! replicas accept writes but count for no read and no vote.
//!
//! Two losses go undetected: that of the last second before a stop, and one that no running peer
//! remembers.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use gridkv_cluster::quorum::{Archive, ReplicaState};
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::wire::message::{PeerRequest, PeerRequestKind, Reply, ReplyKind};
use gridkv_cluster::{Instant, Mutation, NodeId, Now, ShardRange, Version, mutation};
use gridkv_storage::LogPosition;

use super::{Replication, ReplicationOutput, place};
use crate::reply_to::LinkId;
use crate::shard::Shard;
use crate::shards::Shards;

/// Delay between a write and sending the watermark to the peers.
const SEND_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which peers that have not replied are queried again.
const QUERY_INTERVAL: Duration = Duration::from_millis(100);

/// The watermark of one shard's store.
#[derive(Clone, Copy, Debug)]
struct StoreWatermark {
    shard: u16,
    store: u64,
    version: Version,
}

/// The watermarks of one of this core's shards.
#[derive(Clone, Copy, Debug)]
struct LocalWatermarks {
    shard: u16,
    /// The durable version when the peers were first queried.
    opened: Version,
    /// The current durable version, initially equal to `at_startup`.
    durable: Version,
    /// The version that is durable once the log is durable up to `position`.
    pending: Version,
    position: LogPosition,
    /// The last version sent to the peers.
    sent: Version,
}

impl LocalWatermarks {
    const fn new(shard: u16, durable: Version, position: LogPosition) -> Self {
        Self { shard, opened: durable, durable, pending: durable, position, sent: Version::ZERO }
    }
}

/// The state of the check that the stores contain all acknowledged writes.
#[derive(Debug, Default)]
enum Check {
    /// Not started, because this core does not know its peers yet.
    #[default]
    Due,
    /// In progress. `awaited` holds the (peer, shard) pairs that have not replied.
    Querying { open: BTreeSet<(NodeId, u16)>, query_at: Instant, until: Instant },
    /// The stores have lost data. The membership protocol is notified repeatedly until the cluster
    /// state reflects it.
    Failed { send_at: Instant },
    /// No peer has reported a higher watermark so far.
    Passed,
    /// The check is unnecessary, because the cluster already knows that the stores may be
    /// incomplete.
    Unnecessary,
}

/// The watermarks of this core's shards, and those received from peers.
#[derive(Debug, Default)]
pub(super) struct Watermarks {
    own: Vec<LocalWatermarks>,
    /// The ID of this node's store in the topology. Every watermark includes it.
    store: Option<u64>,
    check: Check,
    /// By node and shard: the store ID and its latest durable version.
    peers: BTreeMap<(NodeId, u16), (u64, Version)>,
    /// The peers to which the watermarks are sent.
    recipients: BTreeSet<NodeId>,
    send_at: Option<Instant>,
}

impl Watermarks {
    pub(super) fn due_at(&self) -> Option<Instant> {
        let check = match &self.check {
            Check::Querying { query_at, until, .. } => Some(*query_at.min(until)),
            Check::Failed { send_at } => Some(*send_at),
            _ => None,
        };
        let send_at = self.send_at.filter(|_| !self.is_checking());
        [check, send_at].into_iter().flatten().min()
    }

    /// Returns true while the check is in progress. Meanwhile the replicas accept writes but count
    /// for no read and no vote.
    const fn is_checking(&self) -> bool {
        matches!(self.check, Check::Querying { .. })
    }

    /// Returns the state of the local replicas, given the node's state and the result of the check.
    pub(super) const fn effective_state(&self, replica_state: ReplicaState) -> ReplicaState {
        match (&self.check, replica_state) {
            (Check::Failed { .. }, ReplicaState::Serving) => ReplicaState::Empty,
            (Check::Querying { .. }, ReplicaState::Serving) => ReplicaState::Verifying,
            _ => replica_state,
        }
    }

    /// Sets the store's ID in the topology. A change means that another core has detected data
    /// loss, so the watermarks that peers hold for the old store no longer apply.
    fn on_store(&mut self, store: Option<u64>) {
        let previous = std::mem::replace(&mut self.store, store);
        if previous.is_some() && previous != store {
            self.check = Check::Unnecessary;
        }
    }

    /// Handles a change of the cluster state. Peers are queried for at most `timeout`.
    pub(super) fn begin(
        &mut self,
        now: Now,
        shards: &Shards,
        state: &ClusterState,
        timeout: Duration,
    ) {
        if self.own.is_empty() {
            let logged = shards.iter().filter(|shard| shard.has_log());
            let new =
                |it: &Shard| LocalWatermarks::new(it.index(), it.resume_after(), it.appended());
            self.own = logged.map(new).collect();
        }
        self.on_store(local_store(state));
        let alive_peers = state.alive.iter().copied().filter(|node| state.own != Some(*node));
        let alive_peers: BTreeSet<NodeId> = alive_peers.collect();
        if !alive_peers.is_subset(&self.recipients) {
            // Peers that have restarted need the watermarks again.
            self.own.iter_mut().for_each(|own| own.sent = Version::ZERO);
            self.send_at = self.send_at.or(Some(now.at + SEND_INTERVAL));
        }
        let is_serving = state.replica_state == ReplicaState::Serving;
        match &mut self.check {
            _ if state.own.is_none() => {}
            Check::Due if is_serving && shards.iter().any(Shard::has_lost_records) => {
                self.check = Check::Failed { send_at: now.at };
            }
            Check::Due if is_serving => {
                // Watermarks may already have been sent for writes since the store was opened.
                self.own.iter_mut().for_each(|own| own.opened = own.durable);
                // Check empty stores as well, because one may have been rolled back to a time when
                // it was empty.
                let peers = |shard: u16| alive_peers.iter().map(move |node| (*node, shard));
                let open = self.own.iter().flat_map(|own| peers(own.shard)).collect();
                self.check = Check::Querying { open, query_at: now.at, until: now.at + timeout };
            }
            Check::Querying { open, .. } => open.retain(|(node, _)| alive_peers.contains(node)),
            Check::Due | Check::Failed { .. }
                if is_serving || state.replica_state == ReplicaState::Frozen => {}
            Check::Due | Check::Failed { .. } => self.check = Check::Unnecessary,
            Check::Passed | Check::Unnecessary => {}
        }
        self.recipients = alive_peers;
        self.peers.retain(|(node, _), _| state.topology.by_node(*node).is_some());
    }

    /// Handles a peer's reply with the watermark that it holds for one of this core's shards.
    pub(super) fn on_stored_watermark(&mut self, from: NodeId, request: u64, mark: Version) {
        let Some(own) = self.own.iter().find(|own| request == request_id_of(own.shard)) else {
            return;
        };
        let has_lost_data = match &mut self.check {
            Check::Querying { open, .. } => {
                open.remove(&(from, own.shard));
                mark > own.opened
            }
            // A late reply may carry a watermark that was sent after the check.
            Check::Passed => mark > own.durable,
            _ => false,
        };
        if has_lost_data {
            self.check = Check::Failed { send_at: Instant::ZERO };
        }
    }
}

impl Replication {
    /// Queries peers for this core's old watermarks and sends them the new ones, when due.
    pub(super) fn advance_watermarks(&mut self, now: Now, shards: &Shards) {
        let Some(state) = &self.state else { return };
        let watermarks = &mut self.watermarks;
        let Some(store) = local_store(state) else {
            // A node that is not a member has acknowledged nothing.
            watermarks.send_at = None;
            watermarks.check = Check::Unnecessary;
            return;
        };
        if let Check::Querying { open, query_at, until } = &mut watermarks.check {
            if open.is_empty() || *until <= now.at {
                watermarks.check = Check::Passed;
            } else if *query_at <= now.at {
                *query_at = now.at + QUERY_INTERVAL;
                for (node, shard) in open.iter() {
                    let header = StoreWatermark { shard: *shard, store, version: Version::ZERO };
                    self.outputs.extend(ask(state, *node, PeerRequestKind::ReadWatermark, header));
                }
            }
        }
        if let Check::Failed { send_at } = &mut watermarks.check
            && *send_at <= now.at
        {
            *send_at = now.at + SEND_INTERVAL;
            self.outputs.push_back(ReplicationOutput::DataLossSuspected(store));
        }
        let logs = || shards.iter().filter(|shard| shard.has_log());
        let has_new_writes =
            |(own, shard): (&LocalWatermarks, &Shard)| shard.appended() > own.position;
        if watermarks.send_at.is_none() && watermarks.own.iter().zip(logs()).any(has_new_writes) {
            watermarks.send_at = Some(now.at + SEND_INTERVAL);
        }
        // Send no new watermark while peers are still being queried for the old one.
        if watermarks.is_checking() || watermarks.send_at.is_none_or(|at| at > now.at) {
            return;
        }
        watermarks.send_at = None;
        if watermarks.recipients.is_empty() {
            return;
        }
        for (own, shard) in watermarks.own.iter_mut().zip(logs()) {
            assert_eq!(own.shard, shard.index());
            if shard.is_durable(own.position) {
                own.durable = own.pending;
                own.position = shard.appended();
                own.pending = shard.resume_after();
            }
            if own.pending > own.durable {
                watermarks.send_at = Some(now.at + SEND_INTERVAL);
            }
            if own.durable > own.sent {
                own.sent = own.durable;
                tracing::debug!(own.shard = own.shard, "sending the durable watermark to peers");
                for node in &watermarks.recipients {
                    let header = StoreWatermark { shard: own.shard, store, version: own.durable };
                    self.outputs.extend(ask(state, *node, PeerRequestKind::Mark, header));
                }
            }
        }
    }

    /// Returns the latest watermark that a peer has sent for each of its shards.
    pub fn marks_of(&self, peer: NodeId) -> impl Iterator<Item = (u16, Version)> {
        let of_peer = self.watermarks.peers.iter().filter(move |((node, _), _)| *node == peer);
        of_peer.map(|((_, shard), (_, version))| (*shard, *version))
    }

    /// Stores a peer's watermark, or replies to its query for one.
    pub(super) fn on_watermark(
        &mut self,
        from: NodeId,
        link: LinkId,
        ask: PeerRequest,
        mutation: &Mutation<'_>,
    ) {
        let Some((shard, store)) = decode_watermark(mutation) else { return };
        let stored =
            self.watermarks.peers.get(&(from, shard)).filter(|(stored, _)| *stored == store);
        let stored = stored.map_or(Version::ZERO, |(_, version)| *version);
        if ask.kind == PeerRequestKind::Mark {
            let latest = stored.max(mutation.version);
            self.watermarks.peers.insert((from, shard), (store, latest));
            return;
        }
        let kind = ReplyKind::StoredWatermark { mark: stored.into() };
        let reply = Reply::new(ask.request, kind);
        self.outputs.push_back(ReplicationOutput::Response { link, reply, record: None });
    }
}

/// Returns the ID of this node's store in the topology, if the node is a member.
fn local_store(state: &ClusterState) -> Option<u64> {
    Some(state.topology.by_node(state.own?)?.store)
}

/// Builds the message that sends a shard's watermark to a peer or queries it. The key holds the
/// shard index and the value holds the store ID, both little-endian.
fn ask(
    state: &ClusterState,
    node: NodeId,
    kind: PeerRequestKind,
    StoreWatermark { shard, store, version }: StoreWatermark,
) -> Option<ReplicationOutput> {
    let own = state.topology.by_node(state.own?)?;
    let to = place(state, node, ShardRange::new(shard, own.shard_count).first())?;
    let (key, value) = (shard.to_le_bytes(), store.to_le_bytes());
    let mutation = Mutation::new(&key, Some(&value), version);
    let ask = PeerRequest { request: request_id_of(shard), epoch: state.topology.epoch, kind };
    let mutation: Archive = Rc::new(mutation::encode(&mutation));
    Some(ReplicationOutput::PeerRequest { to, ask, mutation })
}

/// Avoids ID 0, which asks for no reply.
fn request_id_of(shard: u16) -> u64 {
    u64::from(shard) + 1
}

/// Decodes the shard and store ID of a watermark message.
fn decode_watermark(mutation: &Mutation<'_>) -> Option<(u16, u64)> {
    let shard = mutation.key.try_into().ok().map(u16::from_le_bytes)?;
    Some((shard, mutation.value?.try_into().ok().map(u64::from_le_bytes)?))
}

#[cfg(test)]
mod tests {
    use gridkv_cluster::Timestamp;

    use super::*;

    const PEER: NodeId = NodeId(2);

    const fn version(timestamp: u64) -> Version {
        Version { timestamp: Timestamp(timestamp), node: NodeId(1) }
    }

    /// Returns the state of a one-shard core that has queried a peer for its watermark.
    fn querying() -> Watermarks {
        let mut watermarks = Watermarks::default();
        watermarks.own.push(LocalWatermarks::new(0, version(5), LogPosition(0)));
        watermarks.on_store(Some(1));
        let (query_at, until) = (Instant::ZERO, Instant::ZERO + Duration::from_secs(1));
        watermarks.check = Check::Querying { open: BTreeSet::from([(PEER, 0)]), query_at, until };
        watermarks
    }

    /// A store below the watermark that a peer remembers has lost data.
    #[test]
    fn store_below_its_watermark_is_suspect() {
        for (mark, is_failed) in [(5, false), (6, true)] {
            let mut watermarks = querying();
            watermarks.on_store(Some(1));
            watermarks.on_stored_watermark(PEER, request_id_of(0), version(mark));
            assert_eq!(matches!(watermarks.check, Check::Failed { .. }), is_failed, "{mark}");
        }
    }

    /// Seed 0x484837: the node refilled its stores twice.
    #[test]
    fn predecessors_watermark_spares_a_new_store() {
        let mut watermarks = querying();
        watermarks.on_store(Some(2));
        watermarks.on_stored_watermark(PEER, request_id_of(0), version(6));
        assert!(matches!(watermarks.check, Check::Unnecessary), "{:?}", watermarks.check);
    }
}
