//! Requests between nodes about the topology, and their answers, in bytes.

use rkyv::{Archive, Deserialize, Serialize, rancor};

use super::acceptor::Ballot;
use super::news::{News, Stamp};
use crate::identity::{PublicKey, Sender};
use crate::model::MemberId;
use crate::topology::slots::{FILLED_COUNT_MAX, Filled};
use crate::topology::{Change, DecodeError, Member, NAME_BYTES_MAX, Refusal};

/// A request to another node. Every request has one [`Answer`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[rkyv(archived = ArchivedRequest, attr(allow(missing_docs, reason = "as in what it archives")))]
pub enum Request {
    /// Send the latest topology; the sender knows this one.
    Ask(Stamp),
    /// Promise to accept nothing below the ballot, for the epoch after `base`.
    Prepare {
        /// News that lead to `base`, if the receiver lacks it.
        news: News,
        /// The latest topology.
        base: Stamp,
        /// The ballot of the attempt.
        ballot: Ballot,
        /// Stop taking writes, and report the clocks: everything will be removed.
        is_barrier: bool,
    },
    /// Accept a change for the epoch after `base`.
    Accept {
        /// News that lead to `base`, if the receiver lacks it.
        news: News,
        /// The latest topology.
        base: Stamp,
        /// The ballot of the attempt.
        ballot: Ballot,
        /// The proposed change.
        change: Change,
    },
    /// These changes were decided.
    Tell(News),
    /// Admit the sender to the cluster.
    Join {
        /// The sender as a member; its number is 0 if it has none.
        member: Member,
        /// Number of the cluster that the sender knows; 0 for none.
        cluster: u64,
        /// True when the sender holds no keys and no tombstones; matters only if it is no member.
        is_empty: bool,
        /// Name or identity of the member that the sender replaces; empty for none.
        replaces: String,
    },
    /// The members with these identities have filled slots: propose that together with other such reports.
    Filled(Vec<(u64, Filled)>),
}

/// The answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[rkyv(archived = ArchivedAnswer, attr(allow(missing_docs, reason = "as in what it archives")))]
pub enum Answer {
    /// The latest topology that this node knows.
    Told(News),
    /// This node does not know the base of the request; its latest topology is this one.
    Lacks(Stamp),
    /// The promise is given.
    Promised {
        /// Identity of the voter: a newcomer may have the address of a former member.
        voter: u64,
        /// The ballot of the attempt.
        ballot: Ballot,
        /// The last change that the voter has accepted, with its ballot.
        accepted: Option<(Ballot, Change)>,
        /// The latest timestamp of the voter's clocks; 0 when it was not asked for.
        latest: u64,
    },
    /// The change is accepted.
    Accepted {
        /// Identity of the voter.
        voter: u64,
        /// The ballot of the attempt.
        ballot: Ballot,
    },
    /// The voter has promised this larger ballot.
    Refused(Ballot),
    /// The request is being handled: ask again.
    Pending,
    /// The request cannot be granted.
    Rejected(Refusal),
}

macro_rules! bytes_of {
    ($($type:ty),*) => {$(
        impl $type {
            /// The bytes of the value.
            #[must_use]
            pub fn encode(&self) -> Vec<u8> {
                let bytes = rkyv::to_bytes::<rancor::Error>(self);
                bytes.expect("writing into memory does not fail").to_vec()
            }

            /// Parses the bytes, which need no alignment.
            ///
            /// # Errors
            ///
            /// [`DecodeError`] on anything else.
            pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
                let mut aligned: rkyv::util::AlignedVec =
                    rkyv::util::AlignedVec::with_capacity(bytes.len());
                aligned.extend_from_slice(bytes);
                let decoded: Self =
                    rkyv::from_bytes::<_, rancor::Error>(&aligned).map_err(|_| DecodeError)?;
                if decoded.is_valid() { Ok(decoded) } else { Err(DecodeError) }
            }
        }
    )*};
}

bytes_of!(Request, Answer);

impl Request {
    /// True unless the request speaks for another node than its sender. Nodes propose changes, ask to
    /// join, and report what they have filled for themselves only.
    #[must_use]
    pub fn may_come_from(&self, sender: Sender) -> bool {
        match self {
            Self::Ask(_) | Self::Tell(_) => true,
            Self::Prepare { ballot, .. } | Self::Accept { ballot, .. } => {
                sender.may_be(MemberId(ballot.proposer))
            }
            Self::Join { member, .. } => {
                sender.may_be(member.id()) && sender.may_have(PublicKey(member.key))
            }
            Self::Filled(filled) => filled.iter().all(|(id, _)| sender.may_be(MemberId(*id))),
        }
    }

    fn is_valid(&self) -> bool {
        match self {
            Self::Ask(_) => true,
            Self::Join { member, replaces, .. } => {
                crate::topology::is_valid(member) && replaces.len() <= NAME_BYTES_MAX
            }
            // A node without a topology cannot vote on the next one.
            Self::Prepare { news, base, ballot, .. } => {
                news.is_valid() && base.epoch > 0 && ballot.is_valid()
            }
            Self::Accept { news, base, ballot, change } => {
                let are_valid = news.is_valid() && base.epoch > 0 && ballot.is_valid();
                are_valid && change.is_valid()
            }
            Self::Tell(news) => news.is_valid(),
            Self::Filled(filled) => filled.len() <= FILLED_COUNT_MAX,
        }
    }
}

impl Answer {
    /// True unless the answer contains the vote of another node than its sender.
    #[must_use]
    pub fn may_come_from(&self, sender: Sender) -> bool {
        match self {
            Self::Promised { voter, .. } | Self::Accepted { voter, .. } => {
                sender.may_be(MemberId(*voter))
            }
            _ => true,
        }
    }

    fn is_valid(&self) -> bool {
        match self {
            Self::Told(news) => news.is_valid(),
            Self::Promised { ballot, accepted, .. } => {
                let is_valid = |it: &(Ballot, Change)| it.0.is_valid() && it.1.is_valid();
                ballot.is_valid() && accepted.as_ref().is_none_or(is_valid)
            }
            Self::Accepted { ballot, .. } | Self::Refused(ballot) => ballot.is_valid(),
            Self::Lacks(_) | Self::Pending | Self::Rejected(_) => true,
        }
    }
}
