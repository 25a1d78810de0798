//! The effects that a simulated process asks the world to perform.

use std::net::SocketAddr;

use gridkv_cluster::topology::consensus::Failure;
use gridkv_cluster::topology::{Epoch, Topology};
use gridkv_cluster::{MemberId, Version};
use gridkv_core::error::Error;

use crate::world::driver::CallResult;
use crate::world::process::Endpoint;

/// The connection between a coordinator's core and a replica, at the time of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Route {
    /// The coordinator's node and core.
    pub(crate) initiator: Endpoint,
    /// The replica's shard.
    pub(crate) shard: usize,
    /// Distinguishes successive connections between the same endpoints.
    pub(crate) generation: u64,
}

/// Data sent as one unit over a connection.
#[derive(Debug, Default)]
pub(crate) struct Frame {
    /// Requests and replies about keys.
    pub(crate) messages: Vec<u8>,
}

#[derive(Debug)]
pub(crate) enum Effect {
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
    Response {
        to: usize,
        bytes: Vec<u8>,
    },
    /// A frame to a peer's shard.
    PeerRequest {
        core: usize,
        /// The peer. `address` is the address that this node has for it.
        to: MemberId,
        address: SocketAddr,
        shard: usize,
        frame: Frame,
    },
    /// A frame back to a coordinator's core.
    Reply {
        route: Route,
        frame: Frame,
    },
    /// A client's operation completed.
    Completed {
        tag: u64,
        end: Completion,
        /// The core's topology epoch at completion, or 0 if it had no topology.
        epoch: u64,
    },
    /// This topology was installed.
    Installed(Topology),
    /// This node requests the removal of all data up to this version.
    FlushRequested(Version),
    /// The request to remove all data up to `version` completed.
    Flushed {
        version: Version,
        result: Result<Epoch, Failure>,
    },
    /// Consensus state to persist to its file.
    Persist(Vec<u8>),
    /// The store with this ID has lost data.
    DataLossSuspected(u64),
    /// The cluster rejected the node because its release is too old.
    Outdated,
}

impl Effect {
    /// Returns `true` if the effect makes a commitment to a client or another node that must hold
    /// from now on.
    pub(super) fn is_reply(&self) -> bool {
        matches!(self, Self::Response { .. } | Self::Reply { .. } | Self::Completed { .. })
    }
}

/// The result of an operation.
#[derive(Clone, Debug)]
pub(crate) enum Completion {
    Call(Result<CallResult, Error>),
    Command(Result<Vec<u8>, String>),
}
