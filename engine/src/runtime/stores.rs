//! Keeps the shards supplied with the time, and publishes their changes.

use gridkv_cluster::{Instant, Now};

use super::clock::{since_epoch, wall_time};
use super::state::CoreState;

impl CoreState {
    /// The time of the present turn, as stores count it.
    pub(crate) fn instant(&self) -> Instant {
        let since_start =
            self.now.max(self.mail_at).saturating_duration_since(self.node.started_at);
        Instant::ZERO + since_start
    }

    /// The time of the present turn, for state machines; the wall clock is read anew.
    pub(crate) fn time(&self) -> Now {
        Now::precise(self.instant(), since_epoch())
    }

    /// Tells shards and router the time of the present turn.
    pub(super) fn read_wall_clock(&mut self) {
        self.routing.wall = wall_time();
        self.core.shards.set_now(self.routing.wall);
    }

    /// Shows followers the new changes that a crash cannot take back.
    pub(crate) fn show_changes(&mut self) {
        if let Some(followed) = &self.node.followed {
            // Each shard has its own.
            let shown =
                self.core.shards.iter_mut().filter_map(|it| it.show_changes().then_some(()));
            if shown.count() > 0 {
                followed.announce();
                let node = &self.node;
                followed.cores().for_each(|core| node.ports[core].bell().ring());
            }
        }
    }
}
