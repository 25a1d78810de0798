//! Observations made while a run goes on.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gridkv_cluster::replication::Level;
use gridkv_cluster::topology::agreement::Failure;
use gridkv_cluster::topology::placement::Placement;
use gridkv_cluster::topology::{Epoch, Topology};
use gridkv_cluster::{Instant, NodeId, Version};

use super::tap::Tap;
use crate::clients::token_of_key;
use crate::event::Event;
use crate::history::Operation;
use crate::process::Held;
use crate::world::{World, node_of};

/// The observations so far.
#[derive(Default)]
pub(crate) struct Watch {
    pub(super) topologies: BTreeMap<u64, Topology>,
    pub(super) placements: BTreeMap<u64, Placement>,
    /// All requests to remove everything, in the order of their times.
    pub(super) flushes: Vec<Flush>,
    /// For each node: the times at which it first had each epoch, or a later one.
    installs: BTreeMap<usize, Vec<Install>>,
    /// The nodes that have sent or got a request to accept a topology, after its epoch.
    pub(crate) voted: BTreeSet<(u64, usize)>,
    pub(super) tap: Tap,
    /// The largest numbers of items that a process has held.
    pub(super) most: Held,
}

/// The arrival of a topology at a node.
struct Install {
    epoch: u64,
    at: Instant,
    /// The last time before it at which the node took writes.
    served_at: Instant,
}

/// A request to remove everything.
pub(super) struct Flush {
    /// The node that was asked; nodes that are not members yet may use the same versions.
    node: usize,
    asked: Version,
    pub(super) begun: Instant,
    /// Time and content of the reply; `None` while there is none, or when the node has died.
    ended: Option<(Instant, Result<Epoch, Failure>)>,
}

impl Flush {
    /// The time of the reply and the epoch, if everything was removed as requested.
    pub(super) fn done(&self) -> Option<(Instant, Epoch)> {
        self.ended.and_then(|(at, result)| Some((at, result.ok()?)))
    }

    /// True when the request may have led to the topology of this epoch, which has a removal by `node`.
    pub(super) fn may_have_led_to(&self, node: NodeId, epoch: u64) -> bool {
        self.asked.node == node
            && match self.ended {
                Some((_, Ok(done))) => done.0 >= epoch,
                Some((_, Err(Failure::Refused(_)))) => false,
                Some((_, Err(Failure::Unknown(_)))) | None => true,
            }
    }
}

/// A topology that has removed everything.
pub(super) struct Removal {
    pub(super) epoch: u64,
    /// The earliest time at which it may have taken effect.
    pub(super) begun: Instant,
    /// Time of the reply to the request that it was for; `None` without a reply: then some keys may have lost
    /// nothing.
    pub(super) replied: Option<Instant>,
    /// Time at which all running nodes had done it.
    pub(super) known: Option<Instant>,
}

impl Watch {
    pub(crate) fn note_held(&mut self, held: &Held) {
        let most = &mut self.most;
        most.ops = most.ops.max(held.ops);
        most.promises = most.promises.max(held.promises);
        most.parked = most.parked.max(held.parked);
        most.answers = most.answers.max(held.answers);
    }
}

impl Watch {
    /// Time at which a node first had an epoch, or a later one.
    pub(super) fn installed(&self, node: usize, epoch: u64) -> Option<Instant> {
        self.install(node, epoch).map(|it| it.at)
    }

    fn install(&self, node: usize, epoch: u64) -> Option<&Install> {
        self.installs.get(&node)?.iter().find(|it| it.epoch >= epoch)
    }
}

impl World {
    /// Time at which all running nodes knew of an epoch; `None` when one does not.
    pub(super) fn known_to_all(&self, epoch: u64) -> Option<Instant> {
        let mut known = self.running().map(|(node, _)| self.watch.installed(node, epoch));
        known.try_fold(Instant::ZERO, |all, it| Some(all.max(it?)))
    }

    /// True when a key may have gone on from its old value beside the flush of `epoch`, which was `begun` then: most of
    /// its replicas were silent, and served an agreed operation on it when clocks may have passed the cut. This is the
    /// one exception that `consistency.md` makes.
    pub(super) fn may_outlive_flush(&self, key: usize, epoch: u64, begun: Instant) -> bool {
        // With silent members the cut is ahead by the drift, and two clocks differ by two thirds of that.
        let passed = begun + self.options.drift_max / 3;
        let replicas = self.watch.placements[&epoch].set(token_of_key(key)).present();
        let served_until = |replica: &NodeId| {
            let node = node_of(self.watch.topologies[&epoch].by_node(*replica)?.id());
            Some(self.watch.install(node, epoch)?.served_at + self.options.mail.delay_max)
        };
        let is_served = |it: &Operation| {
            let silent = replicas.iter().filter_map(served_until);
            let silent = silent.filter(|until| *until >= passed.max(it.invoked));
            it.completed.is_none_or(|at| at >= passed) && silent.count() * 2 > replicas.len()
        };
        let operations = self.ledger.operations.iter();
        operations.filter(|it| it.key == key && it.level == Level::Linearizable).any(is_served)
    }

    /// The removals of everything, in order. A node removes nothing before it has the topology that says
    /// so, and its cores hear of that a moment later.
    pub(super) fn removals(&self) -> Vec<Removal> {
        let mut removals = Vec::new();
        let mut before = Version::ZERO;
        for (epoch, topology) in &self.watch.topologies {
            let cleared = topology.cleared();
            if cleared <= before {
                continue;
            }
            before = cleared;
            let flushes = &self.watch.flushes;
            let done = flushes.iter().filter(|it| it.done().is_some_and(|(_, of)| of.0 == *epoch));
            let may_be = flushes.iter().filter(|it| it.may_have_led_to(cleared.node, *epoch));
            // One removal is for all requests that came before it.
            let begun = done.clone().map(|it| it.begun).max();
            let begun = begun.or_else(|| may_be.map(|it| it.begun).min());
            // A request may be done once more after its reply, when its node did not know that it was done.
            let by_it = flushes.iter().filter(|it| it.asked.node == cleared.node);
            let begun = begun.or_else(|| by_it.map(|it| it.begun).min());
            let moment = self.options.mail.delay_max + Duration::from_millis(1);
            removals.push(Removal {
                epoch: *epoch,
                begun: begun.expect("somebody has asked for it"),
                replied: done.filter_map(|it| Some(it.done()?.0)).min(),
                known: self.known_to_all(*epoch).map(|at| at + moment),
            });
        }
        removals
    }

    /// Notes that a node has installed a topology.
    pub(crate) fn on_installed(&mut self, node: usize, topology: &Topology) {
        self.trace.note(self.now, [13, node as u64, topology.epoch]);
        self.trace.say(self.now, || format!("n{node} installs {topology:?}"));
        self.report.count("topologies installed");
        super::a_refused_flush_never_happens::a_refused_flush_never_happens(&self.watch, topology);
        if !self.watch.topologies.contains_key(&topology.epoch) {
            super::deletions_outlast_late_writes::deletions_outlast_late_writes(
                &self.watch,
                topology,
            );
            if self.options.is_within_promise {
                super::no_majority_is_given_up::no_majority_is_given_up(&self.watch, topology);
            }
            super::moves_keep_zones_apart::moves_keep_zones_apart(&self.watch, topology);
            super::new_voters_have_a_say::new_voters_have_a_say(&self.watch, topology);
        }
        super::one_topology_an_epoch::one_topology_an_epoch(&mut self.watch, topology);
        let installs = self.watch.installs.entry(node).or_default();
        if installs.last().is_none_or(|last| last.epoch < topology.epoch) {
            let served_at = self.nodes[node].served_at;
            installs.push(Install { epoch: topology.epoch, at: self.now, served_at });
        }
        let placements = &mut self.watch.placements;
        placements.entry(topology.epoch).or_insert_with(|| Placement::new(topology));
        self.report.count("checked: topologies");
    }

    /// Takes a topology that the nodes have on their disks from the start as one that was voted on.
    pub(crate) fn assume_agreed(&mut self, topology: Topology) {
        self.watch.topologies.insert(topology.epoch, topology);
    }

    /// Notes that a node has requested to remove everything.
    pub(crate) fn on_flushing(&mut self, node: usize, asked: Version) {
        self.watch.flushes.push(Flush { node, asked, begun: self.now, ended: None });
    }

    /// Notes the result of such a request.
    pub(crate) fn on_flushed(
        &mut self,
        node: usize,
        asked: Version,
        result: Result<Epoch, Failure>,
    ) {
        self.report.count(match result {
            Ok(_) => "flushes done",
            Err(Failure::Unknown(_)) => "flushes of unknown outcome",
            Err(Failure::Refused(_)) => "flushes refused",
        });
        let is_it = |it: &&mut Flush| (it.node, it.asked) == (node, asked) && it.ended.is_none();
        let flush = self.watch.flushes.iter_mut().rfind(is_it).expect("it was begun");
        flush.ended = Some((self.now, result));
        for node in 0..self.options.node_count {
            if self.network.deaf[node] > 0 {
                self.after(Duration::from_millis(1), Event::WriteLate(node));
            }
        }
    }
}
