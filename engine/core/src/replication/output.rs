//! The actions that replication requests from its driver.

use std::net::SocketAddr;

use gridkv_cluster::NodeId;
use gridkv_cluster::quorum::Archive;
use gridkv_cluster::topology::gc::GcReport;
use gridkv_cluster::topology::slots::Backfill;
use gridkv_cluster::wire::message::{PeerRequest, Reply};
use rkyv::util::AlignedVec;

use super::traces::Span;
use crate::reply_to::LinkId;

/// The destination of a message: one shard of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerShard {
    /// The peer's node ID.
    pub node: NodeId,
    /// The peer's current address.
    pub address: SocketAddr,
    /// The index of the shard in the peer.
    pub shard: u16,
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
