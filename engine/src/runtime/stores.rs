//! Gives the [`Core`](gridkv_core::machine::Core) its turn, and carries out its outputs.

use std::collections::VecDeque;
use std::time::Duration;

use gridkv_cluster::{Instant, Now};
use gridkv_core::machine::CoreOutput;
use gridkv_core::views::SAMPLED_ONE_IN;

use super::clock::{since_epoch, wall_time};
use super::{CoreState, Runtime};
#[cfg(feature = "node")]
use crate::peers::replicas::Undelivered;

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

    /// Lets eviction and the report of hot keys know of reads in other threads.
    pub(crate) fn take_samples(&mut self) {
        for shard in self.core.shards.iter_mut() {
            shard.take_samples(|key| {
                self.hot_keys.note_sample(key.token, key.bytes, SAMPLED_ONE_IN.into());
            });
        }
    }

    /// The longest time that the core may sleep before its stores need a turn; `None` for no limit.
    pub(crate) fn store_sleep_max(&self) -> Option<Duration> {
        let due_at = self.core.poll_timeout().into_iter();
        #[cfg(feature = "node")]
        let due_at = due_at.chain(self.cluster.as_ref().and_then(|cluster| cluster.due_at()));
        let due_at = due_at.min()?;
        // The clock of the loop has moved on since the turn began.
        Some(due_at.saturating_since(self.instant()))
    }
}

impl Runtime {
    /// Called once a turn, after its commands. Returns whether the stores may have more to do at
    /// once.
    pub(crate) fn turn_stores(&mut self) -> bool {
        let now = self.state.time();
        let has_run = self.state.core.turn(now) || self.state.core.has_work();
        self.drain(now);
        if has_run {
            self.server.wake_stalled(&mut self.state);
        }
        has_run
    }

    /// Shows followers the new changes that a crash cannot take back.
    pub(crate) fn show_changes(&mut self) {
        if let Some(followed) = &self.state.node.followed {
            // Each shard has its own.
            let shown =
                self.state.core.shards.iter_mut().filter_map(|it| it.show_changes().then_some(()));
            if shown.count() > 0 {
                followed.announce();
                let node = &self.state.node;
                followed.cores().for_each(|core| node.ports[core].bell().ring());
            }
        }
    }

    /// Carries out the outputs of the core, in order. Clients that are answered go on with their next requests.
    #[cfg(feature = "node")]
    pub(crate) fn drain(&mut self, now: Now) {
        let mut undelivered = VecDeque::new();
        loop {
            while let Some(output) = self.state.core.poll_output() {
                let Self { state, server } = self;
                match output {
                    CoreOutput::Part(reply_slot, part, bytes) => {
                        server.deliver(state, reply_slot, part, &bytes);
                    }
                    CoreOutput::Reply(reply_slot, mut reply) => {
                        reply.truncate(server.publish_attached(state, reply_slot, &reply).len());
                        server.deliver_pieces(state, reply_slot, vec![reply]);
                    }
                    CoreOutput::Declined(reply_slot, reads) => {
                        server.on_declined(state, reply_slot, &reads);
                    }
                    CoreOutput::Decided(connection) => server.release(connection.into()),
                    CoreOutput::Cluster(output) => {
                        let failed = self.perform(output);
                        undelivered.extend(failed.filter(|it| !undelivered.contains(it)));
                    }
                }
            }
            let Some(message) = undelivered.pop_front() else { return };
            self.state.core.replicate(|replication, shards| match message {
                Undelivered::To(node) => replication.on_lost(now, shards, node),
                Undelivered::Command(id) => replication.on_unsent(now, shards, id),
            });
        }
    }
}
