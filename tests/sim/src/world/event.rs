//! Events in the simulated world.

use super::network::ConnectionId;
use crate::faults::injector::{Fault, Heal};

/// A consensus message, or a state exchange of the membership protocol.
#[derive(Debug)]
pub(crate) enum Control {
    Exchange(Vec<u8>),
    Request(Vec<u8>),
    Response(Vec<u8>),
}

#[derive(Debug)]
pub(crate) enum Event {
    Wake {
        node: usize,
    },
    Datagram {
        from: usize,
        to: usize,
        bytes: Vec<u8>,
    },
    Control {
        from: usize,
        to: usize,
        control: Control,
    },
    /// Delivers the frames that have arrived on a lane of a connection.
    Deliver {
        conn: ConnectionId,
        lane: usize,
        generation: u64,
    },
    /// A node detects that its connection is broken.
    Disconnected {
        conn: ConnectionId,
        generation: u64,
    },
    /// A node tries to reconnect.
    Reconnect {
        conn: ConnectionId,
        generation: u64,
    },
    /// A node has finished persisting its membership state.
    Persisted {
        node: usize,
        run: u64,
        bytes: Vec<u8>,
    },
    Client(usize),
    /// A client writes through a node that has not yet learned of a completed flush.
    WriteLate(usize),
    /// A key is read through a random node at about its expiry time.
    ReadAtExpiry(usize),
    /// A key is read on the nodes that may hold a lease for it.
    ReadAtLeaseHolders(usize),
    /// The cluster-wide backup takes its next step.
    Backup,
    /// The scan of all keys takes its next step.
    Scan,
    /// The next transfer or audit starts.
    Bank,
    Start(usize),
    Resume(usize),
    /// A fault begins.
    Fault(Fault),
    /// A fault ends.
    Heal(Heal),
    /// The operator checks the progress of a membership change.
    Operator,
}

impl Event {
    /// Returns the node that the event is addressed to.
    pub(crate) fn node(&self) -> Option<usize> {
        match *self {
            Self::Wake { node } | Self::Persisted { node, .. } | Self::WriteLate(node) => {
                Some(node)
            }
            Self::Datagram { to, .. } | Self::Control { to, .. } => Some(to),
            Self::Deliver { conn, lane, .. } => Some(conn.direction(lane).1),
            Self::Disconnected { conn, .. } | Self::Reconnect { conn, .. } => {
                Some(conn.initiator.node)
            }
            Self::Client(_) | Self::Start(_) | Self::Resume(_) | Self::ReadAtExpiry(_) => None,
            Self::ReadAtLeaseHolders(_) => None,
            Self::Fault(_)
            | Self::Heal(_)
            | Self::Operator
            | Self::Backup
            | Self::Scan
            | Self::Bank => None,
        }
    }
}
