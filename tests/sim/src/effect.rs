//! What a process wants the world to do.

use std::net::SocketAddr;

use gridkv_cluster::topology::agreement::Failure;
use gridkv_cluster::topology::{Epoch, Topology};
use gridkv_cluster::{MemberId, Version};
use gridkv_core::error::Error;

use crate::driver::Called;
use crate::process::Port;

/// The connection between a coordinator's core and a replica, at the time of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Way {
    /// The coordinator's node and core.
    pub(super) initiator: Port,
    /// The replica's shard.
    pub(super) shard: usize,
    /// Number of the connection between these ends.
    pub(super) generation: u64,
}

/// Data that travels together over a connection.
#[derive(Debug, Default)]
pub(super) struct Frame {
    /// Requests and replies about keys.
    pub(super) messages: Vec<u8>,
    /// Commands for another node, or replies to them.
    pub(super) commands: Vec<u8>,
}

/// An effect for the world to execute.
#[derive(Debug)]
pub(super) enum Effect {
    Datagram {
        to: SocketAddr,
        bytes: Vec<u8>,
    },
    Exchange {
        to: SocketAddr,
        bytes: Vec<u8>,
    },
    Request {
        to: SocketAddr,
        bytes: Vec<u8>,
    },
    Answer {
        to: usize,
        bytes: Vec<u8>,
    },
    /// A frame to a peer's shard.
    Ask {
        core: usize,
        /// The peer, and the address where this node looks for it.
        to: MemberId,
        address: SocketAddr,
        shard: usize,
        frame: Frame,
    },
    /// A frame back to a coordinator's core.
    Reply {
        way: Way,
        frame: Frame,
    },
    /// A client's operation has ended.
    Ended {
        tag: u64,
        end: End,
        /// Epoch of the topology that its core had then; 0 without one.
        epoch: u64,
    },
    /// This topology was installed.
    Installed(Topology),
    /// This node wants all data up to this version removed.
    Flushing(Version),
    /// The request to remove all data up to `asked` has ended.
    Flushed {
        asked: Version,
        result: Result<Epoch, Failure>,
    },
    /// Bytes for the agreement to store in its file.
    Keep(Vec<u8>),
    /// The store with this number has lost data.
    DataLossSuspected(u64),
    /// The members do not let it in, as its program is too old.
    Outdated,
}

impl Effect {
    /// True when it tells a client or another node something that must hold from now on.
    pub(super) fn is_answer(&self) -> bool {
        matches!(self, Self::Answer { .. } | Self::Reply { .. } | Self::Ended { .. })
    }
}

/// The result of an operation.
#[derive(Clone, Debug)]
pub(super) enum End {
    Called(Result<Called, Error>),
    Replied(Result<Vec<u8>, String>),
}
