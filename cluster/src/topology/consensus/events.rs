//! Inputs and outputs of the consensus state machine.

use std::net::SocketAddr;

use super::request::{Request, Response};
use crate::model::Timestamp;
use crate::topology::slots::Backfill;
use crate::topology::{Change, Epoch, Refusal, Survey, Topology};

/// Identifies where to send a reply. Assigned by the driver, except for [`ReplyTo::LOCAL_SURVEY`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplyTo(pub u64);

impl ReplyTo {
    /// Marks a joining node's survey of its own data, which needs no reply.
    pub const LOCAL_SURVEY: Self = Self(u64::MAX);
}

/// Identifies a change request whose result is awaited. Assigned by the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tag(pub u64);

/// An input event for the state machine.
#[derive(Clone, Debug)]
pub enum Input {
    /// The deadline returned by [`Consensus::poll_timeout`](super::Consensus::poll_timeout) has
    /// passed.
    Timeout,
    /// Another node sent a request.
    Request(ReplyTo, Request),
    /// The node at this address replied.
    Response(SocketAddr, Response),
    /// The result of [`ConsensusOutput::Survey`].
    Surveyed(ReplyTo, Survey),
    /// Propose a change and report the result.
    ChangeRequest(Tag, Change),
    /// Like [`Input::ChangeRequest`], but proceed even if the change loses acknowledged writes.
    ForcedChange(Tag, Change),
    /// Propose a change without reporting the result.
    Propose(Change),
    /// The node at this address has a newer topology.
    NewerEpoch(SocketAddr, Epoch),
    /// Replaces the seeds that a joining node contacts.
    Seeds(Vec<SocketAddr>),
    /// This node has recovered the writes that it had acknowledged in a lost store.
    Recovered,
    /// This node has backfilled slots that are migrating to it.
    Backfilled(Vec<Backfill>),
    /// This node has completed anti-entropy in this garbage collection round. All writes up to the
    /// timestamp had arrived before the round.
    GcReport(u64, Timestamp),
}

/// The reason why a change request failed, and whether the change can still take effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The change will never take effect: no accept request was sent for it, or another change was
    /// chosen instead.
    #[error("{0}")]
    Refused(Refusal),
    /// Accept requests were sent, and any proposer that finds the accepted change completes it. The
    /// change may already have taken effect or may do so later.
    #[error("{0}")]
    Unknown(Refusal),
}

/// An action for the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConsensusOutput {
    /// Persist these bytes durably before executing any later output.
    Persist(Vec<u8>),
    /// Send a request to the node at this address, which may be this node.
    PeerRequest(SocketAddr, Request),
    /// Send a reply.
    Response(ReplyTo, Response),
    /// Stop accepting writes until [`ConsensusOutput::Thaw`] or [`ConsensusOutput::Install`], and
    /// report the state of the node's data.
    Survey(ReplyTo),
    /// Resume accepting writes.
    Thaw,
    /// Use this topology from now on.
    Install(Topology),
    /// The result of a change that this node requested.
    Done(Tag, Result<Epoch, Failure>),
    /// A member has rejected this node.
    Rejected(SocketAddr, Refusal),
    /// This node has left the topology as requested.
    Left,
}

/// Determines when a node without a cluster bootstraps a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BootstrapMode {
    /// Never. The node joins the cluster of its seeds.
    Never,
    /// After listening without detecting an existing cluster: see
    /// [`LISTEN_TIME`](super::LISTEN_TIME).
    AfterListening,
    /// Immediately. The node is configured to bootstrap and has no other node to contact.
    Immediately,
}
