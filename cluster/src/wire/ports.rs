//! The ports on which a node accepts clients, as announced to the other members.
//!
//! They are not part of the topology, because they belong to one process: a node may restart with
//! another number of cores while no majority is available.

#![allow(missing_docs, reason = "rkyv generates undocumented items")]

use rkyv::{Archive, Deserialize, Serialize};

use crate::model::endpoint::Endpoint;
use crate::model::token::SLOT_COUNT;

/// A node's ports for one kind of client, either with or without TLS.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PortSet {
    /// The port that serves every key, and the host of all ports.
    pub main: Endpoint,
    /// The master port of each core group. Empty if core ports are disabled.
    pub masters: Vec<u16>,
    /// The replica port of each core group. Empty if the node has none.
    pub replicas: Vec<u16>,
}

/// All client ports of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct NodePorts {
    /// The first slot of each core group (the cores that share a port), ascending from 0. Empty if
    /// core ports are disabled.
    pub first_slots: Vec<u16>,
    /// The ports without TLS.
    pub plain: Option<PortSet>,
    /// The ports with TLS.
    pub tls: Option<PortSet>,
}

impl NodePorts {
    /// Returns true if the core groups partition the slots, and each has a usable address.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let slots = &self.first_slots;
        let is_complete = |set: &PortSet| {
            set.main.is_valid()
                && set.masters.len() == slots.len()
                && [0, slots.len()].contains(&set.replicas.len())
        };
        slots.first().is_none_or(|first| *first == 0)
            && slots.last().is_none_or(|last| *last < SLOT_COUNT)
            && slots.is_sorted_by(|a, b| a < b)
            && self.plain.iter().chain(&self.tls).all(is_complete)
    }
}

/// A node's ports, and a summary of the slot map that it presents to clients.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PortAnnouncement {
    /// Identifies the sending process.
    pub run_id: u64,
    /// Orders the announcements of one process.
    pub sequence: u64,
    /// A hash of the master node of every slot.
    pub map_digest: u64,
    /// The sender's ports.
    pub ports: NodePorts,
    /// What the sender's clients mean for the other members.
    pub clients: ClientState,
}

/// The part of an announcement that changes while a process runs, other than its map.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ClientState {
    /// True if no client should be sent to the node.
    pub is_draining: bool,
    /// True if the node has answered Sentinel discovery, and so may have named any member.
    pub serves_discovery: bool,
}
