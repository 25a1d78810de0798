//! Encodes the plain requests and replies of one event into one batch for each destination.
//!
//! A large message is passed to the driver by itself, which saves a copy. The messages for one
//! destination keep their order.

use std::net::SocketAddr;

use gridkv_cluster::leader::slots::Lane;
use gridkv_cluster::topology::gc::GcReport;
use gridkv_cluster::topology::slots::Backfill;
use gridkv_cluster::wire::message::{self, PeerRequest, PeerRequestKind, Reply};
use rkyv::util::AlignedVec;

use gridkv_cluster::model::mutation::{self, Archive};
use gridkv_cluster::{NodeId, Now, ShardRange, Token};

use super::traces::Span;
use super::{Replication, peer_shard};
use crate::reply_to::{LinkId, ReplicaReplyTo};
use crate::shard::Shards;

/// The destination of a message: one shard of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerShard {
    /// The peer's node ID.
    pub node: NodeId,
    /// The peer's current address.
    pub address: SocketAddr,
    /// The index of the shard in the peer.
    pub shard: u16,
    /// The connection to that shard.
    pub lane: Lane,
}

/// An action for the driver.
#[expect(missing_docs, reason = "the fields are documented on the variants")]
pub enum ReplicationOutput {
    /// Send a request to a peer's replica. If it cannot be sent, call
    /// [`on_lost`](super::Replication::on_lost) after handling all outputs.
    PeerRequest { to: PeerShard, request: PeerRequest, mutation: Archive },
    /// Send a reply to a peer's coordinator.
    PeerReply { link: LinkId, reply: Reply, record: Option<AlignedVec> },
    /// Like `PeerRequest`, for `count` encoded messages.
    PeerRequests { to: PeerShard, messages: Vec<u8>, count: u64 },
    /// Like `PeerReply`, for `count` encoded messages.
    PeerReplies { link: LinkId, messages: Vec<u8>, count: u64 },
    /// Notify the membership protocol that this core has caught up with its peers.
    /// `unverified_count` is the number of ranges for which every replica may have been missing
    /// writes.
    Recovered { unverified_count: usize },
    /// Notify the membership protocol that this core has fetched slots that are migrating to this
    /// node.
    Backfilled(Vec<Backfill>),
    /// Notify the membership protocol that this core has compared all its replicas in a round of
    /// tombstone garbage collection.
    GcReport(GcReport),
    /// Notify the membership protocol that the store with this ID has lost acknowledged writes.
    DataLossSuspected(u64),
    /// Log a span of a traced operation.
    Span(Span),
}

/// A mutation of more bytes is not batched.
const BATCHED_BYTES_MAX: usize = 4 << 10;
/// A batch of this many bytes takes no further messages.
const BATCH_BYTES: usize = 64 << 10;

#[derive(Clone, Copy)]
enum Destination {
    /// A shard of a peer, and the shard count of that peer.
    Replica(PeerShard, u16),
    Coordinator(LinkId),
}

struct OutgoingBatch {
    to: Destination,
    messages: Vec<u8>,
    count: u64,
}

/// The batches that take further messages.
#[derive(Default)]
pub(super) struct Batches {
    open: Vec<OutgoingBatch>,
    /// The size of recent batches, which a new one reserves.
    typical_bytes: usize,
}

impl Batches {
    fn start(&mut self, to: Destination) -> usize {
        self.open.push(OutgoingBatch {
            to,
            messages: Vec::with_capacity(self.typical_bytes),
            count: 0,
        });
        self.open.len() - 1
    }

    fn close(&mut self, index: usize) -> ReplicationOutput {
        let OutgoingBatch { to, messages, count } = self.open.swap_remove(index);
        self.typical_bytes = (messages.len() * 9 / 8).max(self.typical_bytes * 15 / 16);
        match to {
            Destination::Replica(to, _) => ReplicationOutput::PeerRequests { to, messages, count },
            Destination::Coordinator(link) => {
                ReplicationOutput::PeerReplies { link, messages, count }
            }
        }
    }

    pub(super) fn pop(&mut self) -> Option<ReplicationOutput> {
        (!self.open.is_empty()).then(|| self.close(0))
    }
}

impl Replication {
    /// Sends a request of the coordinator to peers, and serves it if this node is among `nodes`.
    #[inline]
    pub(super) fn send(
        &mut self,
        now: Now,
        shards: &mut Shards,
        nodes: &[NodeId],
        token: Token,
        request: PeerRequest,
        archive: &Archive,
    ) {
        let decode = || mutation::access(archive).expect("a local archive is valid");
        let token = match request.kind {
            // A message without a key goes to the peer's shard that this core already has a link to.
            PeerRequestKind::Clock => shards.first_token().unwrap_or(token),
            PeerRequestKind::Read | PeerRequestKind::ReadLong | PeerRequestKind::Write => token,
            _ => shards.token_key().token(decode().key),
        };
        if self.traces.is_enabled() {
            self.traces.begin_requests(now.at, nodes, request, decode().key);
        }
        for &node in nodes {
            if self.local_node() == Some(node) {
                self.submit_to_replica(
                    now,
                    shards,
                    ReplicaReplyTo::Local,
                    request,
                    token,
                    &decode(),
                );
            } else {
                self.send_request(node, token, request, archive);
            }
        }
    }

    #[inline]
    pub(super) fn send_request(
        &mut self,
        node: NodeId,
        token: Token,
        request: PeerRequest,
        archive: &Archive,
    ) {
        let open = self.batches.open.iter().position(|batch| match batch.to {
            Destination::Replica(to, count) => {
                to.node == node && ShardRange::owner(token, count).0 == to.shard
            }
            Destination::Coordinator(_) => false,
        });
        let index = if let Some(index) = open.filter(|_| archive.len() <= BATCHED_BYTES_MAX) {
            index
        } else {
            let Some(state) = &self.state else { return };
            let Some((to, member)) =
                peer_shard(state, node, token).zip(state.topology.by_node(node))
            else {
                return;
            };
            if archive.len() > BATCHED_BYTES_MAX {
                self.outputs.extend(open.map(|index| self.batches.close(index)));
                let mutation = Archive::clone(archive);
                return self.outputs.push_back(ReplicationOutput::PeerRequest {
                    to,
                    request,
                    mutation,
                });
            }
            self.batches.start(Destination::Replica(to, member.shard_count))
        };
        message::push_request(request, archive, &mut self.batches.open[index].messages);
        self.count_message(index);
    }

    #[inline(always)]
    pub(super) fn send_reply(&mut self, link: LinkId, reply: Reply, record: Option<Archive>) {
        let open = self
            .batches
            .open
            .iter()
            .position(|batch| matches!(batch.to, Destination::Coordinator(it) if it == link));
        let bytes = record.as_ref().map_or(&[][..], |record| record);
        if bytes.len() > BATCHED_BYTES_MAX {
            self.outputs.extend(open.map(|index| self.batches.close(index)));
            let record = record.map(Archive::unwrap_or_clone);
            return self.outputs.push_back(ReplicationOutput::PeerReply { link, reply, record });
        }
        let index = open.unwrap_or_else(|| self.batches.start(Destination::Coordinator(link)));
        message::push_reply(reply, bytes, &mut self.batches.open[index].messages);
        self.count_message(index);
        if let Some(record) = record {
            mutation::recycle(record);
        }
    }

    #[inline]
    fn count_message(&mut self, index: usize) {
        let batch = &mut self.batches.open[index];
        batch.count += 1;
        if batch.messages.len() >= BATCH_BYTES {
            self.outputs.push_back(self.batches.close(index));
        }
    }
}
