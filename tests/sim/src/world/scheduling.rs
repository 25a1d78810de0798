//! Scheduling of nodes: when a node runs, and how long it sleeps.

use std::time::Duration;

use gridkv_cluster::quorum::ReplicaState;
use gridkv_storage::disk::SimulatedDisk;

use super::World;
use super::event::Event;

/// Maximum number of consecutive iterations after which work may still be due.
const OVERDUE_TICKS_MAX: u32 = 200;

impl World {
    /// Advances a node that is waiting only for its disks, provided that no disk operation
    /// completes now. Returns `true` if it did. Running full iterations for this would take most of
    /// the simulator's time.
    pub(super) fn wait_for_disks(&mut self, node: usize) -> bool {
        let host = &mut self.nodes[node];
        let is_due = host.due_at.is_some_and(|at| at <= self.now);
        let is_busy = host.has_disk_io();
        let is_running = host.process.is_some();
        if !is_running || is_due || !is_busy || host.disks.iter().any(SimulatedDisk::has_completion)
        {
            return false;
        }
        host.disks.iter().for_each(SimulatedDisk::tick);
        let step = self.now + self.options.disk_step;
        let at = host.due_at.map_or(step, |due| due.min(step));
        host.wake_at = Some(at);
        self.schedule_at(at, Event::Wake { node });
        true
    }

    /// Runs the work that is due in a process, and executes its effects.
    pub(crate) fn run_iteration(&mut self, node: usize) {
        let now = self.node_now(node);
        let Some(process) = &mut self.nodes[node].process else { return };
        let mut has_replied = false;
        for effect in process.run_iteration(now) {
            has_replied |= effect.is_reply();
            self.execute(node, now, effect);
        }
        if has_replied {
            self.fail_after_reply(node);
        }
        let host = &mut self.nodes[node];
        let Some(process) = &host.process else { return };
        if process.member.state().is_some_and(|state| state.replica_state != ReplicaState::Frozen) {
            host.served_at = self.now;
        }
        let is_failed = process.has_failed_wal();
        let step = host.has_disk_io().then(|| self.now + self.options.disk_step);
        let due = process.due_at().map(|at| host.true_time(at));
        host.due_at = due;
        let is_late = due.is_some_and(|at| at <= self.now);
        host.overdue_ticks = if is_late { host.overdue_ticks + 1 } else { 0 };
        let is_spinning = host.overdue_ticks >= OVERDUE_TICKS_MAX;
        assert!(!is_spinning, "n{node} is busy-looping on an expired deadline");
        let due = [due, step].into_iter().flatten().min();
        if let Some(at) = due.map(|at| at.max(self.now + Duration::from_micros(1)))
            && host.wake_at.is_none_or(|set| at < set)
        {
            host.wake_at = Some(at);
            self.schedule_at(at, Event::Wake { node });
        }
        self.check_recovery(node);
        if is_failed && !self.nodes[node].has_failed_wal {
            self.on_wal_failure(node);
        }
    }
}
