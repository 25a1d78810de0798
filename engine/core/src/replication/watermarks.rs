//! Checks whether this node's data directory is the one with which it has acknowledged writes, or an older copy
//! of it: a machine set back to a snapshot, or a restored backup. Nothing in the directory itself can tell.
//!
//! ```text
//!   while it runs        shard --- mark: durable up to this version ---> a core of each peer
//!   when it is started   shard --- what was my mark? ------------------> the same
//!                              <-- the latest that it remembers -------
//! ```
//!
//! A mark is sent [`TELL_EVERY`] after a write, and covers only what was durable by then. So a store that is opened
//! with less than its mark has lost data. From then on it counts as a new store, and fetches what it lacks: see
//! [`gridkv_cluster::anti_entropy`]. Until the peers that answer have sent their marks, but no longer than the
//! `patience` given to [`Watermarks::begin`], the core's copies accept writes, and count for no read and no vote.
//!
//! Two losses are not detected: that of the last second before a stop, and one that no running peer
//! remembers.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use gridkv_cluster::replication::{Archive, ReplicaState};
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::wire::message::{Ask, AskKind, Reply, ReplyKind};
use gridkv_cluster::{Instant, Mutation, NodeId, Now, ShardRange, Version, mutation};
use gridkv_storage::LogPosition;

use super::{Replication, ReplicationOutput, place};
use crate::reply_to::LinkId;
use crate::shard::Shard;
use crate::shards::Shards;

/// Delay after a write until the peers get the mark.
const TELL_EVERY: Duration = Duration::from_millis(500);
/// Interval at which peers that have not answered are asked again.
const ASK_EVERY: Duration = Duration::from_millis(100);

/// The watermark of one shard's store.
#[derive(Clone, Copy, Debug)]
struct StoreWatermark {
    shard: u16,
    store: u64,
    version: Version,
}

/// The marks of one of this core's shards.
#[derive(Clone, Copy, Debug)]
struct OwnWatermarks {
    shard: u16,
    /// The durable version when the peers were first asked.
    opened: Version,
    /// The durable version now: at first the same.
    durable: Version,
    /// The version that becomes durable together with this position of the log, up to which the log
    /// was looked at.
    settling: (LogPosition, Version),
    /// The last version sent to the peers.
    told: Version,
}

/// Whether the stores are those with which writes were acknowledged.
#[derive(Debug, Default)]
enum Check {
    /// Still to be checked: this core does not know yet which peers to ask.
    #[default]
    Due,
    /// In progress. `open` holds the peers, by shard, that have not sent their marks.
    Asking { open: BTreeSet<(NodeId, u16)>, ask_at: Instant, until: Instant },
    /// They are not. The node's membership is told until it knows.
    Failed { tell_at: Instant },
    /// No peer has contradicted so far.
    Passed,
    /// The cluster already knows that they may not be.
    Moot,
}

/// The marks of this core's shards, and those that peers have told it.
#[derive(Debug, Default)]
pub(super) struct Watermarks {
    own: Vec<OwnWatermarks>,
    /// The number of this node's store in the topology, which is part of all marks.
    store: Option<u64>,
    check: Check,
    /// By node and shard: the number of the store, and its latest durable version.
    peers: BTreeMap<(NodeId, u16), (u64, Version)>,
    /// Peers that have been sent the marks.
    hearers: BTreeSet<NodeId>,
    tell_at: Option<Instant>,
}

impl Watermarks {
    /// The time of the next work.
    pub(super) fn due_at(&self) -> Option<Instant> {
        let check = match &self.check {
            Check::Asking { ask_at, until, .. } => Some(*ask_at.min(until)),
            Check::Failed { tell_at } => Some(*tell_at),
            _ => None,
        };
        let tell_at = self.tell_at.filter(|_| !self.are_asked());
        [check, tell_at].into_iter().flatten().min()
    }

    /// Whether the check is in progress. The copies accept writes meanwhile, and count for no read and no vote.
    const fn are_asked(&self) -> bool {
        matches!(self.check, Check::Asking { .. })
    }

    /// The standing of the copies, in a node with this standing.
    pub(super) const fn judge(&self, replica_state: ReplicaState) -> ReplicaState {
        match (&self.check, replica_state) {
            (Check::Failed { .. }, ReplicaState::Serving) => ReplicaState::Empty,
            (Check::Asking { .. }, ReplicaState::Serving) => ReplicaState::Doubtful,
            _ => replica_state,
        }
    }

    /// Sets the store's number in the topology. If it changes, another core has found that the stores have lost data,
    /// and the marks that peers still have of the old store do not apply to the new one.
    fn on_store(&mut self, store: Option<u64>) {
        let before = std::mem::replace(&mut self.store, store);
        if before.is_some() && before != store {
            self.check = Check::Moot;
        }
    }

    /// Called when the state of the cluster has changed. Peers are asked for `patience` at most.
    pub(super) fn begin(
        &mut self,
        now: Now,
        shards: &Shards,
        state: &ClusterState,
        patience: Duration,
    ) {
        if self.own.is_empty() {
            let own = |shard: &Shard| {
                let (durable, position) = (shard.resume_after(), shard.appended());
                let settling = (position, durable);
                OwnWatermarks {
                    shard: shard.index(),
                    opened: durable,
                    durable,
                    settling,
                    told: Version::ZERO,
                }
            };
            self.own = shards.iter().filter(|shard| shard.has_log()).map(own).collect();
        }
        self.on_store(state.own.and_then(|own| state.topology.by_node(own)).map(|it| it.store));
        let others = state.alive.iter().copied().filter(|node| state.own != Some(*node));
        let others: BTreeSet<NodeId> = others.collect();
        if !others.is_subset(&self.hearers) {
            // Peers that were restarted since need the marks again.
            self.own.iter_mut().for_each(|own| own.told = Version::ZERO);
            self.tell_at = self.tell_at.or(Some(now.at + TELL_EVERY));
        }
        match &mut self.check {
            _ if state.own.is_none() => {}
            Check::Due
                if state.replica_state == ReplicaState::Serving
                    && shards.iter().any(Shard::has_lost_records) =>
            {
                self.check = Check::Failed { tell_at: now.at };
            }
            Check::Due if state.replica_state == ReplicaState::Serving => {
                // Marks for writes since the store was opened may have been sent.
                self.own.iter_mut().for_each(|own| own.opened = own.durable);
                // An empty store may have been set back to a time when it was empty.
                let open = self.own.iter().map(|own| own.shard);
                let open = open.flat_map(|shard| others.iter().map(move |node| (*node, shard)));
                let open = open.collect();
                self.check = Check::Asking { open, ask_at: now.at, until: now.at + patience };
            }
            Check::Asking { open, .. } => open.retain(|(node, _)| others.contains(node)),
            Check::Due | Check::Failed { .. }
                if matches!(state.replica_state, ReplicaState::Serving | ReplicaState::Frozen) => {}
            Check::Due | Check::Failed { .. } => self.check = Check::Moot,
            Check::Passed | Check::Moot => {}
        }
        self.hearers = others;
        self.peers.retain(|(node, _), _| state.topology.by_node(*node).is_some());
    }

    /// See [`Replication::on_recalled`].
    fn on_recalled(&mut self, from: NodeId, request: u64, mark: Version) {
        let Some(own) = self.own.iter().find(|own| request == request_of(own.shard)) else {
            return;
        };
        let is_less = match &mut self.check {
            Check::Asking { open, .. } => {
                open.remove(&(from, own.shard));
                mark > own.opened
            }
            // A late answer, perhaps with a mark that was sent since.
            Check::Passed => mark > own.durable,
            _ => false,
        };
        if is_less {
            self.check = Check::Failed { tell_at: Instant::ZERO };
        }
    }
}

impl Replication {
    /// Asks peers for their marks, and sends them this core's, when that is due.
    pub(super) fn go_on_marking(&mut self, now: Now, shards: &Shards) {
        let Some(state) = &self.state else { return };
        let Some(store) = state.own.and_then(|own| state.topology.by_node(own)).map(|it| it.store)
        else {
            // A node that is no member has acknowledged nothing.
            (self.watermarks.tell_at, self.watermarks.check) = (None, Check::Moot);
            return;
        };
        let watermarks = &mut self.watermarks;
        if let Check::Asking { open, ask_at, until } = &mut watermarks.check {
            if open.is_empty() || *until <= now.at {
                watermarks.check = Check::Passed;
            } else if *ask_at <= now.at {
                *ask_at = now.at + ASK_EVERY;
                for (node, shard) in open.iter() {
                    let header = StoreWatermark { shard: *shard, store, version: Version::ZERO };
                    self.outputs.extend(ask(state, *node, AskKind::ReadWatermark, header));
                }
            }
        }
        if let Check::Failed { tell_at } = &mut watermarks.check
            && *tell_at <= now.at
        {
            *tell_at = now.at + TELL_EVERY;
            self.outputs.push_back(ReplicationOutput::DataLossSuspected(store));
        }
        let logs = || shards.iter().filter(|shard| shard.has_log());
        let is_written = |(own, shard): (&OwnWatermarks, &Shard)| shard.appended() > own.settling.0;
        if watermarks.tell_at.is_none() && watermarks.own.iter().zip(logs()).any(is_written) {
            watermarks.tell_at = Some(now.at + TELL_EVERY);
        }
        // Peers that are still asked for an old mark are sent no new one.
        if watermarks.are_asked() || watermarks.tell_at.is_none_or(|at| at > now.at) {
            return;
        }
        watermarks.tell_at = None;
        if watermarks.hearers.is_empty() {
            return;
        }
        for (own, shard) in watermarks.own.iter_mut().zip(logs()) {
            assert_eq!(own.shard, shard.index());
            if shard.is_durable(own.settling.0) {
                own.durable = own.settling.1;
                own.settling = (shard.appended(), shard.resume_after());
            }
            if own.settling.1 > own.durable {
                watermarks.tell_at = Some(now.at + TELL_EVERY);
            }
            if own.durable > own.told {
                own.told = own.durable;
                tracing::debug!(own.shard, "peers are told what is on disk");
                for node in &watermarks.hearers {
                    let header = StoreWatermark { shard: own.shard, store, version: own.durable };
                    self.outputs.extend(ask(state, *node, AskKind::Mark, header));
                }
            }
        }
    }

    /// The marks that a peer has sent.
    pub fn marks_of(&self, peer: NodeId) -> impl Iterator<Item = (u16, Version)> {
        let its = self.watermarks.peers.iter().filter(move |((node, _), _)| *node == peer);
        its.map(|((_, shard), (_, version))| (*shard, *version))
    }

    /// Handles a peer's mark, or its request for one.
    pub(super) fn on_mark(
        &mut self,
        from: NodeId,
        link: LinkId,
        ask: Ask,
        mutation: &Mutation<'_>,
    ) {
        let Some((shard, store)) = read(mutation) else { return };
        let known = self.watermarks.peers.get(&(from, shard)).filter(|(known, _)| *known == store);
        let known = known.map_or(Version::ZERO, |(_, version)| *version);
        if ask.kind == AskKind::Mark {
            let latest = known.max(mutation.version);
            self.watermarks.peers.insert((from, shard), (store, latest));
            return;
        }
        let kind = ReplyKind::Recalled { mark: known.into() };
        let reply = Reply::new(ask.request, kind);
        self.outputs.push_back(ReplicationOutput::Answer { link, reply, record: None });
    }

    /// Handles a peer's answer with the mark that it has for a shard of this core's.
    pub(super) fn on_recalled(&mut self, from: NodeId, request: u64, mark: Version) {
        self.watermarks.on_recalled(from, request, mark);
    }
}

/// Sends a peer's core a mark of a shard of this node's, or asks for it.
fn ask(
    state: &ClusterState,
    node: NodeId,
    kind: AskKind,
    StoreWatermark { shard, store, version }: StoreWatermark,
) -> Option<ReplicationOutput> {
    let own = state.topology.by_node(state.own?)?;
    let to = place(state, node, ShardRange::new(shard, own.shard_count).first())?;
    let (key, value) = (shard.to_le_bytes(), store.to_le_bytes());
    let mutation = Mutation::new(&key, Some(&value), version);
    let ask = Ask { request: request_of(shard), epoch: state.topology.epoch, kind };
    let mutation: Archive = Rc::new(mutation::encode(&mutation));
    Some(ReplicationOutput::Ask { to, ask, mutation })
}

fn request_of(shard: u16) -> u64 {
    u64::from(shard) + 1
}

/// The shard and the store of a mark.
fn read(mutation: &Mutation<'_>) -> Option<(u16, u64)> {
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

    /// A core of one shard that has asked a peer for its mark.
    fn asking() -> Watermarks {
        let (durable, told) = (version(5), Version::ZERO);
        let settling = (LogPosition(0), durable);
        let mut watermarks = Watermarks::default();
        watermarks.own.push(OwnWatermarks { shard: 0, opened: durable, durable, settling, told });
        watermarks.on_store(Some(1));
        let (ask_at, until) = (Instant::ZERO, Instant::ZERO + Duration::from_secs(1));
        watermarks.check = Check::Asking { open: BTreeSet::from([(PEER, 0)]), ask_at, until };
        watermarks
    }

    /// A store with less than a peer remembers is not what it was.
    #[test]
    fn store_below_its_watermark_is_suspect() {
        for (mark, is_failed) in [(5, false), (6, true)] {
            let mut watermarks = asking();
            watermarks.on_store(Some(1));
            watermarks.on_recalled(PEER, request_of(0), version(mark));
            assert_eq!(matches!(watermarks.check, Check::Failed { .. }), is_failed, "{mark}");
        }
    }

    /// Seed 0x484837: the node filled its stores, and then all over again.
    #[test]
    fn predecessors_watermark_spares_a_new_store() {
        let mut watermarks = asking();
        watermarks.on_store(Some(2));
        watermarks.on_recalled(PEER, request_of(0), version(6));
        assert!(matches!(watermarks.check, Check::Moot), "{:?}", watermarks.check);
    }
}
