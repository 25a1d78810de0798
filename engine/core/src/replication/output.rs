//! The actions that replication asks of its driver.

use std::net::SocketAddr;

use gridkv_cluster::NodeId;
use gridkv_cluster::replication::Archive;
use gridkv_cluster::topology::collection::Settled;
use gridkv_cluster::topology::slots::Filled;
use gridkv_cluster::wire::message::{Ask, Reply};
use rkyv::util::AlignedVec;

use super::traces::Span;
use crate::reply_to::LinkId;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
/// A shard of a peer.
pub struct Place {
    /// The peer's number.
    pub node: NodeId,
    /// The peer's present address.
    pub address: SocketAddr,
    /// The shard's number in the peer.
    pub shard: u16,
}

/// An action for the driver.
#[expect(missing_docs, reason = "each variant's text explains its fields")]
pub enum ReplicationOutput {
    /// Send a message to a peer's replica. If it cannot be sent, call [`on_lost`](super::Replication::on_lost) after
    /// all outputs.
    Ask { to: Place, ask: Ask, mutation: Archive },
    /// Send an answer to a peer's coordinator.
    Answer { link: LinkId, reply: Reply, record: Option<AlignedVec> },
    /// Send a command to a peer, which runs it. If it cannot be sent, call [`on_unsent`](super::Replication::on_unsent).
    Command { to: Place, id: u64, entry: Vec<u8> },
    /// Send the reply to a peer's command.
    CommandReply { link: LinkId, entry: Vec<u8> },
    /// Tell the node's membership that this core has caught up with its peers. `unsure_count`
    /// is the number of parts of which all replicas may have lacked something.
    CaughtUp { unsure_count: usize },
    /// Tell the membership that this core has filled slots that are moving here.
    Filled(Vec<Filled>),
    /// Tell the membership that this core has compared all its copies in a round of the collection.
    Settled(Settled),
    /// Tell the membership that the store of that number has lost acknowledged writes.
    DataLossSuspected(u64),
    /// Log a part of a traced operation.
    Traced(Span),
}
