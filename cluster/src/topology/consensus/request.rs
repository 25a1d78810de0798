//! Topology consensus requests and replies, and their wire encoding.

use rkyv::{Archive, Deserialize, Serialize, rancor};

use super::acceptor::Ballot;
use super::update::{Stamp, TopologyUpdate};
use crate::identity::{PublicKey, Sender};
use crate::model::MemberId;
use crate::topology::slots::{BACKFILL_COUNT_MAX, Backfill};
use crate::topology::{Change, DecodeError, Member, NAME_BYTES_MAX, Refusal, decode_checked};

/// A request to another node. Every request has exactly one [`Response`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Request {
    /// Requests the latest topology. The stamp identifies the sender's.
    Fetch(Stamp),
    /// Phase 1a: promise to accept nothing below the ballot for the epoch after `base`.
    Prepare {
        /// The update that brings a lagging receiver to `base`.
        update: TopologyUpdate,
        /// The proposer's latest topology.
        base: Stamp,
        /// The ballot of the proposal.
        ballot: Ballot,
        /// If true, freeze writes and report the clocks, in preparation for a flush.
        must_freeze: bool,
        /// The complement of the [`FlushScope`](crate::topology::FlushScope) to freeze. In protocol 26, this
        /// is zeroed padding.
        spared: u16,
        /// The number of the member that the proposer wants to evict, or 0. A voter that can reach it promises
        /// nothing. In protocol 26, this is zeroed padding.
        evicted: u16,
    },
    /// Phase 2a: accept a change for the epoch after `base`.
    Accept {
        /// The update that brings a lagging receiver to `base`.
        update: TopologyUpdate,
        /// The proposer's latest topology.
        base: Stamp,
        /// The ballot of the proposal.
        ballot: Ballot,
        /// The proposed change.
        change: Change,
    },
    /// Announces chosen changes to a learner.
    Learn(TopologyUpdate),
    /// Requests admission of the sender to the cluster.
    Join {
        /// The sender's member record. Its number is 0 if it has none.
        member: Member,
        /// ID of the sender's cluster; 0 for none.
        cluster: u64,
        /// True if the sender holds no keys and no tombstones. Relevant only for non-members.
        is_empty: bool,
        /// Name or identity of the member that the sender replaces; empty for none.
        replaces: String,
    },
    /// Reports that the members with these identities have backfilled slots. The receiver batches
    /// the reports into one proposal.
    Backfilled(Vec<(u64, Backfill)>),
}

/// The reply to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Response {
    /// The update that brings the requester to this node's latest topology.
    Update(TopologyUpdate),
    /// This node is lagging behind the request's base. The stamp identifies its latest topology.
    Lagging(Stamp),
    /// Phase 1b: the acceptor has promised.
    Promised {
        /// Identity of the voter. The address is not enough, because a joining node may reuse a
        /// former member's.
        voter: u64,
        /// The ballot of the proposal.
        ballot: Ballot,
        /// The last change that the voter has accepted, with its ballot.
        accepted: Option<(Ballot, Change)>,
        /// The voter's latest clock timestamp; 0 if it was not requested.
        latest: u64,
    },
    /// Phase 2b: the acceptor has accepted the change.
    Accepted {
        /// Identity of the voter.
        voter: u64,
        /// The ballot of the proposal.
        ballot: Ballot,
    },
    /// The acceptor declined a prepare or accept request. Carries the highest ballot that it has
    /// promised.
    Nack(Ballot),
    /// The request is being processed and should be repeated.
    Pending,
    /// The request cannot be granted.
    Rejected(Refusal),
}

macro_rules! impl_codec {
    ($($type:ty),*) => {$(
        impl $type {
            /// Serializes the message.
            #[must_use]
            pub fn encode(&self) -> Vec<u8> {
                let bytes = rkyv::to_bytes::<rancor::Error>(self);
                bytes.expect("writing into memory does not fail").to_vec()
            }

            /// Parses a message. The bytes need not be aligned.
            ///
            /// # Errors
            ///
            /// Returns [`DecodeError`] if the bytes are malformed or a field is out of range.
            pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
                decode_checked(bytes, Self::is_valid)
            }
        }
    )*};
}

impl_codec!(Request, Response);

impl Request {
    /// Returns false if the request acts on behalf of a node other than its sender. A node may
    /// propose, join and report backfills only for itself.
    #[must_use]
    pub fn may_come_from(&self, sender: Sender) -> bool {
        match self {
            Self::Fetch(_) | Self::Learn(_) => true,
            Self::Prepare { ballot, .. } | Self::Accept { ballot, .. } => {
                sender.may_claim(MemberId(ballot.proposer))
            }
            Self::Join { member, .. } => {
                sender.may_claim(member.id()) && sender.may_claim_key(PublicKey(member.key))
            }
            Self::Backfilled(reports) => {
                reports.iter().all(|(id, _)| sender.may_claim(MemberId(*id)))
            }
        }
    }

    fn is_valid(&self) -> bool {
        match self {
            Self::Fetch(_) => true,
            Self::Join { member, replaces, .. } => {
                member.is_valid() && replaces.len() <= NAME_BYTES_MAX
            }
            // A node without a topology cannot vote on the next one.
            Self::Prepare { update, base, ballot, .. } => {
                update.is_valid() && base.epoch > 0 && ballot.is_valid()
            }
            Self::Accept { update, base, ballot, change } => {
                update.is_valid() && base.epoch > 0 && ballot.is_valid() && change.is_valid()
            }
            Self::Learn(update) => update.is_valid(),
            Self::Backfilled(reports) => reports.len() <= BACKFILL_COUNT_MAX,
        }
    }
}

impl Response {
    /// Returns false if the reply contains the vote of a node other than its sender.
    #[must_use]
    pub fn may_come_from(&self, sender: Sender) -> bool {
        match self {
            Self::Promised { voter, .. } | Self::Accepted { voter, .. } => {
                sender.may_claim(MemberId(*voter))
            }
            _ => true,
        }
    }

    fn is_valid(&self) -> bool {
        match self {
            Self::Update(update) => update.is_valid(),
            Self::Promised { ballot, accepted, .. } => {
                let is_valid = |it: &(Ballot, Change)| it.0.is_valid() && it.1.is_valid();
                ballot.is_valid() && accepted.as_ref().is_none_or(is_valid)
            }
            Self::Accepted { ballot, .. } | Self::Nack(ballot) => ballot.is_valid(),
            Self::Lagging(_) | Self::Pending | Self::Rejected(_) => true,
        }
    }
}
