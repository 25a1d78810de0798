//! Faults timed for the worst moment. Power fails just after a node has replied, when it may have
//! acknowledged more than is on its disk. A store is lost while a peer has missed the latest
//! writes, so that a majority no longer has them.
//!
//! Randomly timed faults hit such a moment only once in thousands of runs.

use std::time::Duration;

use gridkv_cluster::quorum::Level;

use super::injector::Heal;
use crate::world::World;
use crate::world::event::Event;
use crate::world::network::REPLIES;

/// Maximum number of power failures per run that target a superseded write.
const TARGETED_CUTS_MAX: u64 = 3;

impl World {
    /// Schedules a power failure after the node's next reply. The node is receiving a write that is
    /// superseded by another write, which may not be durable yet.
    pub(crate) fn arm_power_cut(&mut self, node: usize) {
        let counter = "targeted power cuts";
        if self.nodes[node].has_disk_io()
            && self.options.faults.power_cut.is_some()
            && self.report.get(counter) < TARGETED_CUTS_MAX
        {
            self.injector.fails_after_reply = Some(node);
            self.report.count(counter);
        }
    }

    /// Triggers a scheduled power failure if the node has replied while a disk write is in flight.
    /// Half of the time, all machines lose power.
    pub(crate) fn fail_after_reply(&mut self, node: usize) {
        let is_target = self.injector.fails_after_reply == Some(node);
        if !is_target || !self.nodes[node].has_disk_io() || self.injector.is_suspended(self.now) {
            return;
        }
        self.injector.fails_after_reply = None;
        if !self.may_stop(node) || self.nodes[node].process.is_none() {
            return;
        }
        self.deliver_replies(node);
        let is_cluster_wide =
            self.injector.rng.bool() && !(0..self.nodes.len()).any(|it| self.is_volatile(it));
        let running: Vec<usize> = self.running().map(|(it, _)| it).collect();
        for victim in running.into_iter().filter(|it| is_cluster_wide || *it == node) {
            self.crash_machine(victim);
            self.schedule_start(victim, 60);
        }
        self.report.count(if is_cluster_wide { "power cuts of all" } else { "power cuts" });
    }

    /// Delivers a node's in-flight replies, which arrive even though the node is about to fail.
    fn deliver_replies(&mut self, node: usize) {
        for conn in self.network.connections(|_, acceptor| acceptor == node) {
            let to = conn.initiator.node;
            while !self.network.is_cut(node, to) && self.nodes[to].is_available() {
                let link = self.network.links.get_mut(&conn).expect("the link exists");
                let generation = link.generation;
                let Some(sent) = link.lanes[REPLIES].frames.pop_front() else { break };
                self.deliver(conn, REPLIES, generation, &sent);
            }
        }
    }

    /// Partitions one peer away, and schedules the loss of the node's store.
    pub(super) fn isolate_peer_before_loss(&mut self, node: usize) {
        let count = self.options.node_count;
        let peer = (node + self.injector.rng.usize(1..count)) % count;
        let cuts = self.isolate(&[peer]);
        let time = Duration::from_millis(20) + self.injector.random_delay(1_000);
        self.schedule(time, Event::Heal(Heal::MissedWrites { node, peer, cuts }));
        // Use an otherwise unused key. The node acknowledges the write, which then waits for the
        // peer.
        self.write_concurrently(self.options.key_count + 6, Level::All);
    }

    /// Destroys the node's store after the peer has missed the latest writes, and heals the peer's
    /// partition.
    pub(super) fn lose_store_after_missed_writes(
        &mut self,
        node: usize,
        peer: usize,
        cuts: &[(usize, usize)],
    ) {
        if self.nodes[node].process.is_some() && self.may_lose_data(node) {
            self.crash_machine(node);
            self.erase(node);
            self.schedule_start(node, 60);
            self.report.count("stores lost when a peer had missed writes");
            if self.injector.rng.u8(..3) == 0 {
                // Writes that the lost store acknowledged keep waiting for the peer until the new
                // store is known.
                let time = Duration::from_millis(100) + self.injector.random_delay(1_000);
                return self.schedule(time, Event::Heal(Heal::Partition(cuts.to_vec())));
            }
            // Otherwise the peer would immediately receive the writes queued in its connections.
            for from in (0..self.options.node_count).filter(|it| *it != peer) {
                self.break_links(from, peer, Duration::from_millis(200));
            }
        }
        self.heal_partition(cuts);
    }
}
