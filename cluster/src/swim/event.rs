//! Inputs, outputs and counters of the membership protocol.

use std::net::SocketAddr;

use super::member::Member;
#[cfg(doc)]
use super::{Config, MEMBERS_MAX, Swim};
use crate::identity::Sender;
use crate::model::MemberId;

/// An event for the machine.
#[derive(Clone, Copy, Debug)]
pub enum Input<'a> {
    /// The time of [`Swim::poll_timeout`] has come.
    Timeout,
    /// A datagram arrived, without its signature.
    Datagram {
        /// The sender's address, to which an answer goes.
        from: SocketAddr,
        /// The identity that the sender has proven.
        sender: Sender,
        /// The packet that the datagram contains.
        bytes: &'a [u8],
    },
    /// An exchange request or reply arrived over TCP. An answer goes to the address that the packet
    /// gives.
    Exchange {
        /// The identity that the sender has proven.
        sender: Sender,
        /// The packet that has arrived.
        bytes: &'a [u8],
    },
    /// A frame of this member arrived on a link between the two processes that run this protocol.
    /// Links of other parts of a node prove nothing: they may work while this one stands still.
    HeardByLink(MemberId),
    /// Sets the seeds, which are addresses to join through. They are tried again and again while no
    /// majority is known to live, and now and then later.
    Join(&'a [SocketAddr]),
    /// Leaves the cluster: the machine tells other members, then falls silent for good. The driver
    /// may stop once [`Swim::poll_timeout`] is `None`.
    Leave,
    /// This node has another topology.
    Topology {
        /// The epoch that packets carry from here on.
        epoch: u64,
        /// Number of its members, dead ones included.
        member_count: usize,
    },
    /// A process at this address seems to have this node's identity; the machine asks it.
    DuplicateIdentity(SocketAddr),
}

/// An action for the driver, or news for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SwimOutput {
    /// Send a datagram.
    Datagram {
        /// Address of the receiver.
        to: SocketAddr,
        /// The packet, of at most [`Config::datagram_bytes_max`] bytes.
        bytes: Vec<u8>,
    },
    /// Send over TCP.
    Exchange {
        /// Address of the receiver.
        to: SocketAddr,
        /// The packet, which may be longer than a datagram.
        bytes: Vec<u8>,
    },
    /// Another member is new, or has changed.
    Changed(Member),
    /// A member that was dead or had left is no longer remembered.
    Forgotten(MemberId),
    /// A member has a newer topology. Reported at most once for an epoch.
    Epoch {
        /// Address of the member that has it.
        from: SocketAddr,
        /// The epoch of the newer topology.
        epoch: u64,
    },
    /// Another process with this node's identity has answered, and it started before this one.
    Conflict {
        /// Address of the other process.
        address: SocketAddr,
    },
}

/// Counters since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Probes begun.
    pub probe_count: u64,
    /// Probes without an answer.
    pub failed_probe_count: u64,
    /// Suspicions begun, by this node or others.
    pub suspicion_count: u64,
    /// Times that this node refuted a claim about itself.
    pub refutation_count: u64,
    /// Late wake-ups after which this node did not trust its own timers.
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
    /// Packets refused because they were damaged, or of another version.
    pub bad_packet_count: u64,
    /// Packets refused because they were of another cluster.
    pub foreign_packet_count: u64,
    /// Packets refused because they name another sender than the one that has proven itself.
    pub impostor_packet_count: u64,
    /// Members refused because [`MEMBERS_MAX`] live ones were known.
    pub refused_member_count: u64,
}
