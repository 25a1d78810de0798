//! Backpressure on clients, and the reports of [slow links](gridkv_cluster::quorum::SlowStream).

pub(super) mod patience;

use std::rc::Rc;

use gridkv_cluster::leader::Message;
use gridkv_cluster::leader::slots::{Address, Lane};
use gridkv_cluster::wire::VERSION_MISSED;
use gridkv_cluster::wire::message::{NO_REPLY, Reply, ReplyKind, encode_key};
use gridkv_cluster::{Instant, NodeId, Now, ShardRange, Version};

use super::{PeerShard, Replication, ReplicationOutput};
use crate::reply_to::LinkId;
use crate::shard::Shards;

/// The load that a core may have in flight, and the addition per millisecond of a round trip. Peers
/// work it off well within a leader timeout. Further requests wait in the sockets of their clients.
const LOAD_MAX: usize = 1_024;
const LOAD_PER_MILLISECOND: usize = 32;
/// This many commands for a leader count as one, because they share their slot's rounds.
const COMMANDS_PER_LOAD: usize = 16;
/// The requests of one event loop iteration may overfill the windows by their size, or else by this much.
const ADMITTED_BYTES_MAX_IF_CONGESTED: usize = 256 << 10;
/// Busy pub/sub channels may fill a slow link for this many seconds.
const MESSAGE_BACKLOG_SECONDS: usize = 2;

/// The traffic that the windows do not include yet.
#[derive(Default)]
pub(super) struct Uncounted {
    /// The size of the requests that have arrived since the outputs were polled.
    pub(super) admitted_bytes: usize,
    published: Vec<(PeerShard, usize)>,
}

impl Replication {
    /// Returns true if so much is in flight that no new request may start.
    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        self.waiting.has_ready || self.is_overloaded()
    }

    /// Returns true if the peers must receive more of what was sent before anything is added.
    pub fn is_window_full(&self) -> bool {
        self.coordinator.is_window_full()
    }

    /// Returns true if the link to a peer is too slow for the messages of busy channels.
    pub fn is_too_slow_for_messages(&self, now: Instant, node: NodeId) -> bool {
        self.coordinator.has_growing_backlog(now, node, MESSAGE_BACKLOG_SECONDS)
    }

    /// Returns true if background work should send no further messages for now.
    pub fn has_message_backlog(&self, now: Instant) -> bool {
        self.coordinator.has_message_backlog(now)
    }

    /// Counts `bytes` of pub/sub messages against the window of their link.
    pub fn on_published(&mut self, to: PeerShard, bytes: usize) {
        self.uncounted.published.push((to, bytes));
    }

    #[inline]
    pub(super) fn is_overloaded(&self) -> bool {
        let bytes = self.uncounted.admitted_bytes;
        if self.coordinator.is_window_full()
            || (bytes >= ADMITTED_BYTES_MAX_IF_CONGESTED
                && (bytes >= self.coordinator.base_window_bytes()
                    || self.coordinator.is_congested(self.last_event_at)))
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
            self.uncounted.admitted_bytes = 0;
            while let Some((to, bytes)) = self.uncounted.published.pop() {
                self.coordinator.on_messages_sent((to.node, to.shard), bytes);
                if let mark @ Some(_) = self.count_sent(to, bytes) {
                    return mark;
                }
            }
            return self.traces.poll().map(ReplicationOutput::Span);
        };
        let (to, bytes) = match &output {
            // The lane for votes has a limit of its own.
            ReplicationOutput::PeerRequest { to, mutation, .. } if to.lane == Lane::Data => {
                (*to, mutation.len())
            }
            ReplicationOutput::PeerRequests { to, messages, .. } => (*to, messages.len()),
            _ => return Some(output),
        };
        if let Some(mark) = self.count_sent(to, bytes) {
            self.outputs.push_front(mark);
        }
        Some(output)
    }

    /// Returns the request whose reply acknowledges these bytes, if one is due.
    #[inline]
    fn count_sent(&mut self, to: PeerShard, bytes: usize) -> Option<ReplicationOutput> {
        let request = self.coordinator.on_sent(self.last_event_at, (to.node, to.shard), bytes)?;
        let mutation = Rc::new(encode_key(&[], Version::ZERO));
        Some(ReplicationOutput::PeerRequest { to, request, mutation })
    }

    /// Reads a slice of the sync log for the catch-up of `peer`. If a peer on a slow link has fallen out of
    /// that log, it must start anti-entropy. Others do so when they reconnect.
    pub(super) fn read_log(&mut self, now: Now, shards: &Shards, peer: NodeId, from: u64) {
        let slice = self.sync_reader.slice(from);
        self.coordinator.on_log_read(now, peer, &slice);
        if slice.lost_count > 0 && self.coordinator.is_link_slow(now.at, peer) {
            self.notify(shards, (peer, Lane::Data), &Message::Missed);
        }
    }

    /// Sends a message about catch-up to the shards of `peer` that overlap this core's.
    fn notify(&mut self, shards: &Shards, (peer, lane): (NodeId, Lane), message: &Message<'_>) {
        if let Some(view) = self.coordinator.view()
            && view.topology.version >= VERSION_MISSED
            && let Some((member, (first, last))) =
                view.topology.by_node(peer).zip(shards.token_bounds())
        {
            for shard in ShardRange::owners(first, last, member.shard_count) {
                let slot = ShardRange::new(shard, member.shard_count).first().slot();
                self.slots.outbox.push(Address::Peer(peer, shard, lane), slot.into(), 0, message);
            }
        }
    }

    /// Handles a peer's report that this core's bytes are arriving slowly.
    pub(super) fn on_slow_link_reported(&mut self, now: Now, shards: &Shards, peer: NodeId) {
        self.on_link_moved(now, peer);
        if self.coordinator.poll_feeding(now.at, peer) {
            self.notify(shards, (peer, Lane::Votes), &Message::Feeding);
        }
    }

    /// Records that bytes from a peer are arriving slowly on `link`, and reports that on the same link.
    /// The report is a reply to no request, which release 0.4.0 ignores.
    pub fn on_slow_stream(&mut self, now: Now, from: NodeId, link: LinkId) {
        self.assert_drained();
        self.on_link_moved(now, from);
        self.send_reply(link, Reply::new(NO_REPLY, ReplyKind::Clock), None);
    }

    fn on_link_moved(&mut self, now: Now, peer: NodeId) {
        let ahead = self.coordinator.on_link_moved(now.at, peer);
        self.slots.on_link_moved(now.at, peer, ahead);
        if self.coordinator.is_lagging(now.at, peer) {
            self.slots.avoid(now, peer);
        }
        self.anti_entropy.on_link_moved(now.at, peer);
    }
}
