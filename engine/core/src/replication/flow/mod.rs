//! Backpressure on clients, and the reports of [slow links](gridkv_cluster::quorum::SlowStream).

pub(super) mod patience;

use std::rc::Rc;

use gridkv_cluster::wire::message::{NO_REPLY, Reply, ReplyKind, encode_key};
use gridkv_cluster::{NodeId, Now, Version};

use super::{Replication, ReplicationOutput};
use crate::reply_to::LinkId;

/// The load that a core may have in flight, and the addition per millisecond of a round trip. Peers
/// work it off well within a leader timeout. Further requests wait in the sockets of their clients.
const LOAD_MAX: usize = 1_024;
const LOAD_PER_MILLISECOND: usize = 32;
/// This many commands for a leader count as one, because they share their slot's rounds.
const COMMANDS_PER_LOAD: usize = 16;

impl Replication {
    /// Returns true if so much is in flight that no new request may start.
    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        self.waiting.has_ready || self.is_overloaded()
    }

    #[inline]
    pub(super) fn is_overloaded(&self) -> bool {
        if self.coordinator.is_window_full()
            || self.coordinator.op_bytes() > self.config.op_bytes_max / 4 * 3
        {
            return true;
        }
        let command_count = self.hosts.request_count;
        let load = self.queued.len()
            + self.coordinator.op_count()
            + self.speculative.count()
            + self.slots.active_count().min(command_count)
            + command_count / COMMANDS_PER_LOAD;
        load >= LOAD_MAX && {
            let millis = self.coordinator.base_round_trip().as_millis() as usize;
            // What was in flight when a majority was lost must leave room for the other requests.
            let factor = 1 + usize::from(self.waiting.lacks_majority);
            load >= (factor * (LOAD_MAX + LOAD_PER_MILLISECOND * millis))
                .min(self.config.op_count_max / 2)
        }
    }

    /// Returns the next output, oldest first, and counts it against the window of its link.
    pub(crate) fn poll_output(&mut self) -> Option<ReplicationOutput> {
        let Some(output) = self.outputs.pop_front().or_else(|| self.batches.pop()) else {
            return self.traces.poll().map(ReplicationOutput::Span);
        };
        let (to, bytes) = match &output {
            ReplicationOutput::PeerRequest { to, mutation, .. } => (*to, mutation.len()),
            ReplicationOutput::PeerRequests { to, messages, .. } => (*to, messages.len()),
            _ => return Some(output),
        };
        if let Some(request) =
            self.coordinator.on_sent(self.last_event_at, (to.node, to.shard), bytes)
        {
            let mutation = Rc::new(encode_key(&[], Version::ZERO));
            self.outputs.push_front(ReplicationOutput::PeerRequest { to, request, mutation });
        }
        Some(output)
    }

    /// Records that bytes from a peer are arriving slowly on `link`, and reports that on the same link.
    /// The report is a reply to no request, which release 0.4.0 ignores.
    pub fn on_slow_stream(&mut self, now: Now, from: NodeId, link: LinkId) {
        self.assert_drained();
        self.on_link_moved(now, from);
        self.send_reply(link, Reply::new(NO_REPLY, ReplyKind::Clock), None);
    }

    pub(super) fn on_link_moved(&mut self, now: Now, peer: NodeId) {
        let ahead = self.coordinator.on_link_moved(now.at, peer);
        self.slots.on_link_moved(now.at, peer, ahead);
        if self.coordinator.is_lagging(now.at, peer) {
            self.slots.avoid(now, peer);
        }
        self.anti_entropy.on_link_moved(now.at, peer);
    }
}
