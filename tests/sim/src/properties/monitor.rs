//! Observations collected during a run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gridkv_cluster::quorum::Level;
use gridkv_cluster::topology::consensus::Failure;
use gridkv_cluster::topology::placement::Placement;
use gridkv_cluster::topology::{Epoch, Topology};
use gridkv_cluster::{Instant, NodeId, Version};

use super::tap::Tap;
use crate::workloads::clients::token_of_key;
use crate::workloads::history::Operation;
use crate::world::event::Event;
use crate::world::process::Usage;
use crate::world::{World, node_of};

/// The observations so far.
#[derive(Default)]
pub(crate) struct Monitor {
    pub(super) topologies: BTreeMap<u64, Topology>,
    pub(super) placements: BTreeMap<u64, Placement>,
    /// All flush requests, in chronological order.
    pub(super) flushes: Vec<FlushRequest>,
    /// For each node, the topologies that it installed, in increasing epoch order.
    installs: BTreeMap<usize, Vec<Install>>,
    /// The (epoch, node) pairs for which the node sent or received a request to accept that
    /// topology.
    pub(crate) voted: BTreeSet<(u64, usize)>,
    pub(super) tap: Tap,
    /// The peak numbers of items held by any process.
    pub(crate) peak: Usage,
}

/// The installation of a topology on a node.
struct Install {
    epoch: u64,
    at: Instant,
    /// The last time before the installation at which the node accepted writes.
    served_at: Instant,
}

/// A request to remove all data.
pub(super) struct FlushRequest {
    /// The node that received the request. Nodes that are not yet members may use identical
    /// versions.
    node: usize,
    version: Version,
    pub(super) started_at: Instant,
    /// Time and content of the reply. `None` if the reply is pending or the node has died.
    reply: Option<(Instant, Result<Epoch, Failure>)>,
}

impl FlushRequest {
    /// Returns the reply time and the epoch if the flush succeeded.
    pub(super) fn success(&self) -> Option<(Instant, Epoch)> {
        self.reply.and_then(|(at, result)| Some((at, result.ok()?)))
    }

    /// The cutoff of a single database has node 0, whichever node has requested it.
    fn may_be_from(&self, node: NodeId) -> bool {
        self.version.node == node || node == NodeId(0)
    }

    /// Returns `true` if this request may have caused the flush by `node` in the topology of this
    /// epoch.
    pub(super) fn may_have_caused(&self, node: NodeId, epoch: u64) -> bool {
        self.may_be_from(node)
            && match self.reply {
                Some((_, Ok(done))) => done.0 >= epoch,
                Some((_, Err(Failure::Refused(_)))) => false,
                Some((_, Err(Failure::Unknown(_)))) | None => true,
            }
    }
}

/// A topology that carried out a flush.
pub(super) struct AppliedFlush {
    pub(super) epoch: u64,
    /// The earliest time at which it may have taken effect.
    pub(super) started_at: Instant,
    /// Time of the reply to the corresponding request. `None` if there was no reply, in which case
    /// some keys may be unaffected.
    pub(super) replied_at: Option<Instant>,
    /// Time by which all running nodes had applied the flush.
    pub(super) installed_at: Option<Instant>,
}

impl Monitor {
    /// Returns the time at which a node first had this epoch or a later one.
    pub(super) fn installed_at(&self, node: usize, epoch: u64) -> Option<Instant> {
        self.install(node, epoch).map(|it| it.at)
    }

    fn install(&self, node: usize, epoch: u64) -> Option<&Install> {
        self.installs.get(&node)?.iter().find(|it| it.epoch >= epoch)
    }
}

impl World {
    /// Returns the time by which all running nodes knew of an epoch, or `None` if one still does
    /// not.
    pub(super) fn installed_everywhere_at(&self, epoch: u64) -> Option<Instant> {
        let mut installed_at =
            self.running().map(|(node, _)| self.monitor.installed_at(node, epoch));
        installed_at.try_fold(Instant::ZERO, |all, it| Some(all.max(it?)))
    }

    /// Returns `true` if a key's old value may have survived the flush of `epoch`, which was
    /// requested at `started_at`. This happens if a majority of the key's replicas were unreachable
    /// and served a linearizable operation on it after clocks may have passed the cutoff. It is the
    /// only exception that `consistency.md` allows.
    pub(super) fn may_outlive_flush(&self, key: usize, epoch: u64, started_at: Instant) -> bool {
        // If members are unreachable, the cut is set ahead by the maximum drift. Two clocks differ
        // by up to two thirds of that drift.
        let cutoff_passed_at = started_at + self.options.drift_max / 3;
        let replicas = self.monitor.placements[&epoch].replica_set(token_of_key(key)).current();
        let served_until = |replica: &NodeId| {
            let node = node_of(self.monitor.topologies[&epoch].by_node(*replica)?.id());
            Some(self.monitor.install(node, epoch)?.served_at + self.options.mail.delay_max)
        };
        let is_served = |op: &Operation| {
            let uninformed = replicas.iter().filter_map(served_until);
            let uninformed =
                uninformed.filter(|until| *until >= cutoff_passed_at.max(op.invoked_at));
            op.completed_at.is_none_or(|at| at >= cutoff_passed_at)
                && uninformed.count() * 2 > replicas.len()
        };
        let operations = self.history.operations.iter();
        operations.filter(|it| it.key == key && it.level == Level::Linearizable).any(is_served)
    }

    /// Returns the flushes that took effect, in order. A node removes nothing until it has
    /// installed the flush's topology, and its cores learn of that topology slightly later.
    pub(super) fn applied_flushes(&self) -> Vec<AppliedFlush> {
        let mut applied = Vec::new();
        let mut last_cutoff = Version::ZERO;
        for (epoch, topology) in &self.monitor.topologies {
            let cutoff = topology.flushes.latest();
            if cutoff <= last_cutoff {
                continue;
            }
            last_cutoff = cutoff;
            let flushes = &self.monitor.flushes;
            let done = flushes
                .iter()
                .filter(|it| it.success().is_some_and(|(_, chosen)| chosen.0 == *epoch));
            let candidates = flushes.iter().filter(|it| it.may_have_caused(cutoff.node, *epoch));
            // A single flush serves all requests that preceded it.
            let started_at = done.clone().map(|it| it.started_at).max();
            let started_at = started_at.or_else(|| candidates.map(|it| it.started_at).min());
            // A request may be executed again after its reply if its node did not know that it had
            // completed.
            let from_node = flushes.iter().filter(|it| it.may_be_from(cutoff.node));
            let started_at = started_at.or_else(|| from_node.map(|it| it.started_at).min());
            let propagation_delay = self.options.mail.delay_max + Duration::from_millis(1);
            applied.push(AppliedFlush {
                epoch: *epoch,
                started_at: started_at.expect("the operation was requested"),
                replied_at: done.filter_map(|it| Some(it.success()?.0)).min(),
                installed_at: self.installed_everywhere_at(*epoch).map(|at| at + propagation_delay),
            });
        }
        applied
    }

    /// Records that a node has installed a topology.
    pub(crate) fn on_installed(&mut self, node: usize, topology: &Topology) {
        self.trace.record(self.now, [13, node as u64, topology.epoch]);
        self.trace.log(self.now, || format!("n{node} installs {topology:?}"));
        self.report.count("topologies installed");
        super::rejected_flush_has_no_effect::check(&self.monitor, topology);
        if !self.monitor.topologies.contains_key(&topology.epoch) {
            super::tombstones_outlast_late_writes::check(&self.monitor, topology);
            if self.options.is_within_tolerance {
                super::removals_preserve_a_majority::check(&self.monitor, topology);
            }
            super::migrations_keep_zones_distinct::check(&self.monitor, topology);
            super::new_voters_are_consulted::check(&self.monitor, topology);
        }
        super::each_epoch_has_one_topology::check(&mut self.monitor, topology);
        let installs = self.monitor.installs.entry(node).or_default();
        if installs.last().is_none_or(|last| last.epoch < topology.epoch) {
            let served_at = self.nodes[node].served_at;
            installs.push(Install { epoch: topology.epoch, at: self.now, served_at });
        }
        let placements = &mut self.monitor.placements;
        placements.entry(topology.epoch).or_insert_with(|| Placement::new(topology));
        self.report.count("checked: topologies");
    }

    /// Treats a topology that the nodes have on disk from the start as already decided.
    pub(crate) fn assume_committed(&mut self, topology: Topology) {
        self.monitor.topologies.insert(topology.epoch, topology);
    }

    /// Records that a node has requested a flush.
    pub(crate) fn on_flush_requested(&mut self, node: usize, version: Version) {
        let request = FlushRequest { node, version, started_at: self.now, reply: None };
        self.monitor.flushes.push(request);
    }

    /// Records the result of a flush request.
    pub(crate) fn on_flushed(
        &mut self,
        node: usize,
        version: Version,
        result: Result<Epoch, Failure>,
    ) {
        self.report.count(match result {
            Ok(_) => "flushes done",
            Err(Failure::Unknown(_)) => "flushes of unknown outcome",
            Err(Failure::Refused(_)) => "flushes refused",
        });
        let is_match =
            |it: &&mut FlushRequest| (it.node, it.version) == (node, version) && it.reply.is_none();
        let flush =
            self.monitor.flushes.iter_mut().rfind(is_match).expect("the flush was requested");
        flush.reply = Some((self.now, result));
        for node in 0..self.options.node_count {
            if self.network.control_blocks[node] > 0 {
                self.schedule(Duration::from_millis(1), Event::WriteLate(node));
            }
        }
    }
}
