//! Inputs, outputs and counters of the membership protocol.

use std::net::SocketAddr;

use super::member::SwimMember;
#[cfg(doc)]
use super::{Config, MEMBERS_MAX, Swim};
use crate::identity::Sender;
use crate::model::MemberId;

/// An input event for the state machine.
#[derive(Clone, Copy, Debug)]
pub enum Input<'a> {
    /// The deadline returned by [`Swim::poll_timeout`] has passed.
    Timeout,
    /// A datagram arrived. Its signature has been removed.
    Datagram {
        /// The sender's address, to which replies are sent.
        from: SocketAddr,
        /// The sender's authenticated identity.
        sender: Sender,
        /// The packet in the datagram.
        bytes: &'a [u8],
    },
    /// An exchange request or reply arrived over TCP. Replies are sent to the address in the
    /// packet.
    Exchange {
        /// The sender's authenticated identity.
        sender: Sender,
        /// The received packet.
        bytes: &'a [u8],
    },
    /// A frame from this member arrived on the link between the two nodes' SWIM drivers. Traffic on
    /// other links proves nothing, because they may work while the SWIM driver is stalled.
    LinkActivity(MemberId),
    /// Sets the seed addresses to join through. They are retried continually while no majority is
    /// known to be live, and occasionally afterwards.
    Join(&'a [SocketAddr]),
    /// Leaves the cluster: notifies other members and then stops sending permanently. The driver
    /// may stop once [`Swim::poll_timeout`] returns `None`.
    Leave,
    /// This node has installed a new topology.
    Topology {
        /// The epoch that packets carry from now on.
        epoch: u64,
        /// Number of members in the topology, including dead ones.
        member_count: usize,
    },
    /// A process at this address appears to have this node's identity. The state machine pings it.
    DuplicateIdentity(SocketAddr),
}

/// An action or notification for the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SwimOutput {
    /// Send a datagram.
    Datagram {
        /// Address of the receiver.
        to: SocketAddr,
        /// The packet, of at most [`Config::datagram_bytes_max`] bytes.
        bytes: Vec<u8>,
    },
    /// Send a packet over TCP.
    Exchange {
        /// Address of the receiver.
        to: SocketAddr,
        /// The packet, which may be longer than a datagram.
        bytes: Vec<u8>,
    },
    /// Another member has joined or changed.
    Changed(SwimMember),
    /// A member that was dead or had left has been removed from the membership list.
    Forgotten(MemberId),
    /// A member has a newer topology. Reported at most once per epoch.
    Epoch {
        /// Address of that member.
        from: SocketAddr,
        /// The epoch of the newer topology.
        epoch: u64,
    },
    /// Another process with this node's identity replied, and it started before this one.
    Conflict {
        /// Address of the other process.
        address: SocketAddr,
    },
}

/// Counters since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Probes started.
    pub probe_count: u64,
    /// Probes that received no ack.
    pub failed_probe_count: u64,
    /// Suspicions raised by this node or by others.
    pub suspicion_count: u64,
    /// Claims about this node that it refuted.
    pub refutation_count: u64,
    /// Late wake-ups after which this node discarded its timers.
    pub pause_count: u64,
    /// Datagrams received.
    pub datagram_in_count: u64,
    /// Bytes of the datagrams received.
    pub datagram_in_bytes: u64,
    /// Datagrams sent.
    pub datagram_out_count: u64,
    /// Bytes of the datagrams sent.
    pub datagram_out_bytes: u64,
    /// Exchanges received, requests and replies.
    pub exchange_in_count: u64,
    /// Exchanges sent, requests and replies.
    pub exchange_out_count: u64,
    /// Packets rejected because they were corrupt or had another version.
    pub bad_packet_count: u64,
    /// Packets rejected because they belonged to another cluster.
    pub foreign_packet_count: u64,
    /// Packets rejected because the sender they name is not the authenticated one.
    pub impostor_packet_count: u64,
    /// Members rejected because [`MEMBERS_MAX`] live members were already known.
    pub refused_member_count: u64,
}
