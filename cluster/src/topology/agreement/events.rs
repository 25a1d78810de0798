//! Inputs and outputs of the agreement.

use std::net::SocketAddr;

use super::request::{Answer, Request};
use crate::model::Timestamp;
use crate::state::Survey;
use crate::topology::slots::Filled;
use crate::topology::{Change, Epoch, Refusal, Topology};

/// The way back for an answer, named by the driver, except for [`Via::OWN_SURVEY`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Via(pub u64);

impl Via {
    /// The survey of a newcomer by itself, which has no way back.
    pub const OWN_SURVEY: Self = Self(u64::MAX);
}

/// Identifies a change whose result is awaited, named by the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tag(pub u64);

/// An event for the machine.
#[derive(Clone, Debug)]
pub enum Input {
    /// The time of [`Agreement::poll_timeout`](super::Agreement::poll_timeout) has come.
    Timeout,
    /// Another node sent a request.
    Request(Via, Request),
    /// The node at this address answers.
    Answer(SocketAddr, Answer),
    /// The answer to [`AgreementOutput::Survey`].
    Surveyed(Via, Survey),
    /// This node wants a change, and waits for the result.
    ChangeRequest(Tag, Change),
    /// As [`Input::ChangeRequest`], even if acknowledged writes are lost by the change.
    ChangeRequestWithLoss(Tag, Change),
    /// This node wants a change, and does not wait for the result.
    Want(Change),
    /// The node at this address has a newer topology.
    Heard(SocketAddr, Epoch),
    /// The seeds from here on: a newcomer asks them to join.
    Seeds(Vec<SocketAddr>),
    /// This node has recovered the writes that it had acknowledged in a lost store.
    CaughtUp,
    /// This node has filled slots that it has to keep.
    Filled(Vec<Filled>),
    /// This node has compared all its copies in a round of the collection; all writes up to the
    /// timestamp had arrived before.
    Settled(u64, Timestamp),
}

/// Reason why the result of a change is not success, and the state that this leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// No vote for the change was requested, or another change was decided in its place: it will
    /// not take effect.
    #[error("{0}")]
    Refused(Refusal),
    /// Votes for the change were requested, and any member that finds one completes the change: it
    /// may hold already, or later.
    #[error("{0}")]
    Unknown(Refusal),
}

/// An action for the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AgreementOutput {
    /// Store these bytes durably before executing any later output.
    Keep(Vec<u8>),
    /// Send a request to the node at this address, which may be this node.
    Ask(SocketAddr, Request),
    /// Send an answer.
    Answer(Via, Answer),
    /// Take no writes until [`AgreementOutput::Thaw`] or [`AgreementOutput::Install`], and report the node's data.
    Survey(Via),
    /// Take writes again.
    Thaw,
    /// Use this topology from here on.
    Install(Topology),
    /// The result of a change that this node wanted.
    Done(Tag, Result<Epoch, Failure>),
    /// A member has refused this node.
    Rejected(SocketAddr, Refusal),
    /// This node has left the topology, as it was told to.
    Left,
}

/// Decides when a node without a cluster forms one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forming {
    /// Never: it joins the cluster of its seeds.
    Never,
    /// After it has listened without hearing of a cluster: see [`LISTEN`](super::LISTEN).
    Unheard,
    /// At once: it was told to, and has no node to ask.
    AtOnce,
}
