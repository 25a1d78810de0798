//! Carries out the outputs of a core's machine.

use std::collections::VecDeque;

use gridkv_cluster::{NodeId, Now};
use gridkv_storage::ReadError;

use super::control;
use crate::core::replication::{Machine, Output};
use crate::core::reply_to::{Asker, Part};
use crate::core::shard::Shard;
use crate::core::shards::Shards;
use crate::core::wait::Wait;
use crate::runtime::{Runtime, World};

/// A message that could not be sent.
#[derive(Debug, PartialEq, Eq)]
enum Undelivered {
    To(NodeId),
    Command(u64),
}

impl Runtime {
    /// Handles events on links, and runs due work, until there is none left. Returns whether there was
    /// any.
    pub(crate) fn turn_cluster(&mut self) -> bool {
        if !self.world.is_replicated() {
            return false;
        }
        let now = self.world.time();
        let mut has_work = self.turn_links(now);
        // Clients that get their replies may send more requests.
        while self.tell_machine(now, |machine, shards| machine.turn(now, shards)) == Some(true) {
            has_work = true;
        }
        if let Some(cluster) = &mut self.world.cluster {
            cluster.links.flush(&mut self.server.ring, now.wall);
        }
        has_work
    }

    /// Passes an event to the machine, and carries out its outputs. Returns `None` if there is no
    /// machine.
    pub(super) fn tell_machine<T>(
        &mut self,
        now: Now,
        tell: impl FnOnce(&mut Machine, &mut Shards) -> T,
    ) -> Option<T> {
        let machine = self.world.machine.as_mut()?;
        let told = tell(machine, &mut self.world.shards);
        self.drain_machine(now);
        Some(told)
    }

    /// Handles a ticket of a store that is ready. Returns whether the machine has waited for it.
    pub(crate) fn on_replica_ready(&mut self, wait: Wait, result: &Result<(), ReadError>) -> bool {
        if !self.world.is_replicated() {
            return false;
        }
        let now = self.world.time();
        let is_its =
            self.tell_machine(now, |machine, shards| machine.on_ready(now, shards, wait, result));
        is_its.unwrap_or(false)
    }

    /// Lets durable answers leave. Returns whether there were any.
    pub(crate) fn settle_replicas(&mut self) -> bool {
        let is_settled = self.world.shards.iter().all(Shard::is_settled);
        if is_settled || !self.world.is_replicated() {
            return false;
        }
        let now = self.world.time();
        self.tell_machine(now, |machine, shards| machine.settle(now, shards)).unwrap_or(false)
    }

    /// Carries out the outputs of the machine, in order.
    fn drain_machine(&mut self, now: Now) {
        let mut undelivered = VecDeque::new();
        loop {
            while let Some(output) = self.world.machine.as_mut().and_then(|it| it.poll_output()) {
                let failed = self.perform(output);
                undelivered.extend(failed.filter(|it| !undelivered.contains(it)));
            }
            let World { machine: Some(machine), shards, .. } = &mut self.world else { return };
            match undelivered.pop_front() {
                None => return,
                Some(Undelivered::To(node)) => machine.on_lost(now, shards, node),
                Some(Undelivered::Command(id)) => machine.on_unsent(now, shards, id),
            }
        }
    }

    /// Carries out one output. Returns a message that could not be sent, which the machine is told
    /// after all outputs.
    fn perform(&mut self, output: Output) -> Option<Undelivered> {
        let cluster = self.world.cluster.as_mut().expect("the node is in a cluster");
        match output {
            Output::Ask { to, ask, mutation } => {
                let is_sent = cluster.links.send(to, ask, &mutation);
                return (!is_sent).then_some(Undelivered::To(to.node));
            }
            Output::Command { to, id, entry } => {
                let is_sent = cluster.links.send_command(to, &entry);
                return (!is_sent).then_some(Undelivered::Command(id));
            }
            Output::Answer { link, reply, record } => {
                cluster.links.reply(link, reply, record.as_deref().unwrap_or_default());
            }
            Output::CommandReply { link, entry } => cluster.links.reply_command(link, &entry),
            Output::Reply { asker, part, bytes } => self.answer(asker, part, &bytes),
            Output::Finished { job, end } => job.finish(end),
            Output::Traced(span) => self.note_span(&span),
            Output::Filled(filled) => {
                // Repeated if the mailbox is full.
                let _ = control::try_post(&self.world.node, |core| core.on_filled(filled));
            }
            Output::Settled(settled) => {
                let (core, core_count) = (self.world.id, self.world.node.ports.len());
                let told =
                    move |control: &mut Self| control.on_settled((core, core_count), settled);
                // Repeated if the mailbox is full.
                let _ = control::try_post(&self.world.node, told);
            }
            Output::Doubted(store) => {
                // Repeated if the mailbox is full.
                let _ = control::try_post(&self.world.node, move |core| core.on_doubted(store));
            }
            Output::Whole { unsure_count } => {
                if unsure_count > 0 {
                    tracing::warn!(
                        parts = unsure_count,
                        "no replica of these parts of the keys was sure to have all that was \
                         acknowledged: what none of them has is lost"
                    );
                }
                let (core, core_count) = (self.world.id, self.world.node.ports.len());
                // Repeated if the mailbox is full.
                let told = move |control: &mut Self| control.on_whole(core, core_count);
                let _ = control::try_post(&self.world.node, told);
            }
        }
        None
    }

    /// Sends the answer to a part of a request to a client of this core, or to another core.
    pub(crate) fn answer(&mut self, asker: Asker, part: Part, bytes: &[u8]) {
        let Self { world, server } = self;
        match asker {
            Asker::Client(waiter) => server.deliver(world, waiter, part, bytes),
            Asker::Core { core, id } => world.links.answer(core, id, part, bytes),
            Asker::Peer { .. } => unreachable!("its replies go through the cluster's links"),
        }
    }
}
