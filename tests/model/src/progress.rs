//! Checks that the rules cannot deadlock: a fault-free schedule makes progress from any state.

use crate::history::Invariant;
use crate::state::{NodeId, Set, World};

impl World {
    /// On a copy of the state, requires a serving leader while `dead` is down, if a quorum remains.
    /// Once `dead` is back, every recovery and migration must complete.
    pub(crate) fn check_progress(&mut self, dead: NodeId) {
        let mut copy = self.clone();
        let all = self.topology.replicas();
        all.iter().for_each(|it| copy.learn_topology(it));
        let alive = all.filter(|it| it != dead);
        let voters = alive.filter(|it| self.can_vote(it));
        let has_quorum = voters.iter().any(|it| copy.is_quorum(it, voters));
        self.history.check(Invariant::ProgressIsPossible, !has_quorum || copy.elect(alive));

        (0..self.nodes.len()).for_each(|it| copy.learn_topology(it));
        for _ in 0..3 {
            let replicas = copy.topology.replicas();
            copy.elect(replicas);
            replicas.iter().for_each(|it| copy.report_backfill(it));
            replicas.iter().for_each(|it| copy.learn_topology(it));
        }
        self.history.check(Invariant::ProgressIsPossible, copy.is_stable());
        self.history.violated = self.history.violated.or(copy.history.violated);
    }

    /// Runs anti-entropy and takeovers among `alive`. Returns true if a leader is then serving.
    fn elect(&mut self, alive: Set) -> bool {
        self.network.clear();
        for me in alive.iter() {
            self.nodes[me].leader = None;
            alive.iter().for_each(|peer| self.compare_all(me, peer));
        }
        alive.iter().any(|me| self.take_over(me, alive))
    }

    /// Runs a takeover without interruption. Returns true if `me` is then serving.
    pub(crate) fn take_over(&mut self, me: NodeId, connected: Set) -> bool {
        self.now += 1;
        self.campaign(me);
        self.deliver_all(connected);
        self.ready_leader(me);
        self.deliver_all(connected);
        self.is_serving(me)
    }

    /// Delivers messages, oldest first, until none is in flight between `nodes`.
    pub(crate) fn deliver_all(&mut self, nodes: Set) {
        while let Some(index) =
            self.network.iter().position(|it| nodes.has(it.from) && nodes.has(it.to))
        {
            let message = self.network.remove(index);
            self.deliver(message);
        }
    }
}
