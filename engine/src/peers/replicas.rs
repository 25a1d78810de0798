//! Executes the outputs of a core's replication state machine.

use gridkv_cluster::member::Input;
use gridkv_cluster::wire::message::push_request;
use gridkv_cluster::{NodeId, Now};
use gridkv_core::replication::{Replication, ReplicationOutput};
use gridkv_core::shard::Shards;

use super::control;
use super::host::PeerHost;

impl PeerHost {
    /// Handles link events and due replication work until none is left. Returns true if there was
    /// any.
    pub(crate) fn poll_cluster(&mut self) -> bool {
        if !self.state().is_replicated() {
            return false;
        }
        let now = self.state().time();
        let mut has_work = self.poll_links(now);
        // Clients that receive replies may issue more requests.
        while self.drive_replication(now, |it, shards| it.run_iteration(now, shards)) == Some(true)
        {
            has_work = true;
        }
        if let (_, Some(cluster), ring) = self.peer_parts() {
            cluster.links.flush(ring, now.wall);
        }
        has_work
    }

    /// Runs `step` on the replication state machine and executes its outputs. Returns `None` if the
    /// core has no such machine.
    pub(super) fn drive_replication<T>(
        &mut self,
        now: Now,
        step: impl FnOnce(&mut Replication, &mut Shards) -> T,
    ) -> Option<T> {
        let result = self.parts().0.core.with_replication(step);
        self.drain(now);
        result
    }

    /// Executes one output. Returns the peer to which a request could not be sent, which is reported to the
    /// state machine after all outputs.
    ///
    /// Outputs for the control core are dropped if its mailbox is full. They are emitted again.
    pub(crate) fn execute_output(&mut self, output: ReplicationOutput) -> Option<NodeId> {
        let cluster = self.cluster_mut();
        match output {
            ReplicationOutput::PeerRequest { to, request, mutation } => {
                let is_sent = cluster.links.send_requests(to, 1, mutation.len(), |frame| {
                    push_request(request, &mutation, frame);
                });
                return (!is_sent).then_some(to.node);
            }
            ReplicationOutput::PeerReply { link, reply, record } => {
                cluster.links.send_reply(link, reply, record.as_deref().unwrap_or_default());
            }
            ReplicationOutput::PeerRequests { to, messages, count } => {
                let is_sent = cluster
                    .links
                    .send_requests(to, count, messages.len(), |frame| frame.extend(&messages));
                return (!is_sent).then_some(to.node);
            }
            ReplicationOutput::PeerReplies { link, messages, count } => {
                cluster
                    .links
                    .send_replies(link, count, messages.len(), |frame| frame.extend(&messages));
            }
            ReplicationOutput::Span(span) => self.log_span(&span),
            ReplicationOutput::Backfilled(backfills) => {
                control::try_notify(&self.state().node, Input::Backfilled(backfills));
            }
            ReplicationOutput::GcReport(settled) => {
                let (core, core_count) = (self.state().id, self.state().node.ports.len());
                let input = Input::GcReport { core, core_count, settled };
                control::try_notify(&self.state().node, input);
            }
            ReplicationOutput::DataLossSuspected(store) => {
                let node = &self.state().node;
                control::try_post(node, move |host| host.on_data_loss_suspected(store));
            }
            ReplicationOutput::Recovered { unverified_count } => {
                if unverified_count > 0 {
                    tracing::warn!(
                        parts = unverified_count,
                        "no replica of these key ranges is known to have all acknowledged \
                         writes; writes that none of them has are lost"
                    );
                }
                let (core, core_count) = (self.state().id, self.state().node.ports.len());
                control::try_notify(&self.state().node, Input::Recovered { core, core_count });
            }
        }
        None
    }
}
