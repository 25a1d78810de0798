//! Messages about keys between the cores of two nodes.
//!
//! A message is a head of a few integers, an [`Ask`] or a [`Reply`], and, mostly, a mutation in its
//! one archived form. A frame carries many, one after the other:
//!
//! ```text
//!  0          4              8                  8 + head, to 8      + mutation, to 8
//!  | head len | mutation len | head (rkyv) .... | mutation (rkyv) .. |
//! ```
//!
//! Both lengths are in bytes, without the padding to a multiple of 8; a mutation of length 0 is
//! none. Keys travel as mutations without a value.
//!
//! The frame around has a checksum, or a code that proves who sent it; reading is safe on arbitrary
//! bytes all the same.

#![allow(missing_docs, reason = "what rkyv derives beside an enum has none")]

use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize, rancor};

use crate::model::{NodeId, Timestamp, Version};
use crate::mutation::{self, Mutation};

/// A coordinator's number for a request; unique on its core for as long as its node runs.
pub type RequestId = u64;

/// A version on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[rkyv(archived = ArchivedStamp, attr(allow(missing_docs, reason = "as in what it archives")))]
pub struct Stamp(u64, u16);

impl From<Version> for Stamp {
    fn from(version: Version) -> Self {
        Self(version.timestamp.0, version.node.0)
    }
}

impl From<Stamp> for Version {
    fn from(stamp: Stamp) -> Self {
        Self { timestamp: Timestamp(stamp.0), node: NodeId(stamp.1) }
    }
}

/// Reason why a replica refuses a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
#[rkyv(archived = ArchivedReason, attr(allow(missing_docs, reason = "as in what it archives")))]
pub enum Reason {
    /// The request is about another topology than the replica's.
    Epoch,
    /// The topology is being changed: try again.
    Frozen,
    /// The replica keeps no copy of the key.
    NotMine,
    /// The replica has lost its data.
    Empty,
    /// The replica may lack writes that it has acknowledged.
    Behind,
    /// The version is further ahead of the replica's clock than the allowed drift.
    Drift,
    /// The disk is full.
    DiskFull,
    /// The replica's memory is full.
    OutOfMemory,
    /// The log or the disk has failed.
    Failed,
    /// The replica has too much to do.
    Overloaded,
}

/// A coordinator's request to a replica, about the key of the mutation that comes with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[rkyv(archived = ArchivedAsk, attr(allow(missing_docs, reason = "as in what it archives")))]
pub struct Ask {
    /// Number for the reply; 0 when no reply is wanted, which only a repair may have.
    pub request: RequestId,
    /// The epoch that the request refers to.
    pub epoch: u64,
    /// The kind of the request.
    pub kind: AskKind,
}

/// The kinds of requests to a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[rkyv(archived = ArchivedAskKind, attr(allow(missing_docs, reason = "as in what it archives")))]
pub enum AskKind {
    /// Apply the mutation.
    Write,
    /// Return the record of the key.
    Read,
    /// Promise to accept nothing for the key below the mutation's version, which is a ballot, and
    /// return the record.
    Prepare,
    /// Accept the mutation, whose version is the ballot.
    Accept,
    /// Merge the mutation: the replica has an older version, or missed this one while it was away.
    Repair,
    /// As [`AskKind::Repair`], for a record found by a comparison, however old it is.
    Merge,
    /// Show the clock, which the frame of the reply contains. The key means nothing.
    Clock,
    /// Remember that the asker's shard, whose number is the key, has this version on disk, in the
    /// store that the value names.
    Mark,
    /// Return the mark remembered for that shard and store.
    ReadWatermark,
    /// Compare the copies of a range. The mutation is a [`Question`](super::comparison::Question).
    Compare,
    /// As [`AskKind::Prepare`], from a node that has a copy itself: the value of a large hash is not returned.
    PrepareBrief,
    /// As [`AskKind::Accept`], with a [delta](crate::hash::delta) in place of the value.
    AcceptDelta,
    /// As [`AskKind::Read`], from the first replica of the key, which asks for a [`Lease`].
    ReadForLease,
}

impl AskKind {
    /// The request of which this one is a variant; any other one itself.
    #[must_use]
    pub const fn in_full(self) -> Self {
        match self {
            Self::PrepareBrief => Self::Prepare,
            Self::AcceptDelta => Self::Accept,
            Self::ReadForLease => Self::Read,
            other => other,
        }
    }
}

/// A replica's reply to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[rkyv(archived = ArchivedReply, attr(allow(missing_docs, reason = "as in what it archives")))]
pub struct Reply {
    /// The number of the request, which includes the number of the try: so late replies are recognized.
    pub request: RequestId,
    /// The result of the request.
    pub kind: ReplyKind,
    /// The lease that the replica has granted for the key's slot. It travels beside the reply, whose bytes are older.
    #[rkyv(with = rkyv::with::Skip)]
    pub lease: Option<Lease>,
}

impl Reply {
    /// A reply without a lease.
    #[must_use]
    pub const fn new(request: RequestId, kind: ReplyKind) -> Self {
        Self { request, kind, lease: None }
    }
}

/// A node may answer linearizable reads from its own copy: see [`Grants`](crate::replication::Grants).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// That node; number 0 when the replica has been restarted and does not know it.
    pub holder: NodeId,
    /// Time until the lease ends, in milliseconds.
    pub left_ms: u32,
}

/// The results of requests; the kind of the request determines which of them may come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[rkyv(archived = ArchivedReplyKind, attr(allow(missing_docs, reason = "as in what it archives")))]
pub enum ReplyKind {
    /// The mutation was applied, or was superseded before. If a plain write was superseded, the reply comes with
    /// a mutation that has the newer version, and neither key nor value. Nodes of release 0.2.0 ignore it.
    Written {
        /// True when it replaced a live value.
        replaced: bool,
    },
    /// The mutation that comes with the reply is the replica's record; without one it has none.
    Found {
        /// True when the replica knows that it got the record by a write or an accepted change, in order.
        is_sure: bool,
    },
    /// The replica accepts nothing below the ballot. The mutation that comes with the reply is its record.
    Promised {
        /// As for [`ReplyKind::Found`].
        is_sure: bool,
    },
    /// The ballot is accepted.
    Accepted,
    /// A larger version was promised or accepted before.
    Outbid {
        /// The larger version.
        by: Stamp,
    },
    /// The request was refused.
    Refused {
        /// The epoch of the replica's topology.
        epoch: u64,
        /// Reason of the refusal.
        reason: Reason,
    },
    /// The clock is in the header of the frame.
    Clock,
    /// The last version stored with [`AskKind::Mark`].
    Recalled {
        /// The version; zero when there is none.
        mark: Stamp,
    },
    /// The mutation that comes with the reply is an [`Answer`](super::comparison::ComparisonAnswer).
    Compared {
        /// True when the replica surely has every write that it has acknowledged in the range.
        is_whole: bool,
    },
    /// As [`ReplyKind::Promised`], but the record has a value that was left out.
    PromisedBrief {
        /// As for [`ReplyKind::Found`].
        is_sure: bool,
    },
    /// The replica has another version than the one from which the delta leads. Nothing was accepted.
    BaseMissing,
}

/// A message without its mutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[rkyv(archived = ArchivedHead, attr(allow(missing_docs, reason = "as in what it archives")))]
enum Head {
    Ask(Ask),
    Reply(Reply),
    /// With the fields of a [`Lease`]. They fill the room behind the tag, so that all heads keep their size.
    LeasedReply(u16, u32, Reply),
}

/// A parsed message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Message<'a> {
    /// A request to a replica.
    Ask(Ask, Mutation<'a>),
    /// A reply to a coordinator, perhaps with a record.
    Reply(Reply, Option<Mutation<'a>>),
}

/// The bytes are not messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a message between nodes")]
pub struct DecodeError;

const LENGTHS_BYTES: usize = 8;
const ALIGNMENT: usize = 8;

/// Appends a request to a frame's body, which begins and ends in `body` at a multiple of 8.
/// `mutation` is an archive (see [`mutation::encode`]).
pub fn push_ask(ask: Ask, mutation: &[u8], body: &mut Vec<u8>) {
    assert!(!mutation.is_empty(), "a request has a key");
    push(Head::Ask(ask), mutation, body);
}

/// Appends a reply to a frame's body, as [`push_ask`]; `record` is empty for none.
pub fn push_reply(reply: Reply, record: &[u8], body: &mut Vec<u8>) {
    let head = match reply.lease {
        None => Head::Reply(reply),
        Some(Lease { holder, left_ms }) => Head::LeasedReply(holder.0, left_ms, reply),
    };
    push(head, record, body);
}

fn push(head: Head, mutation: &[u8], body: &mut Vec<u8>) {
    assert!(body.len().is_multiple_of(ALIGNMENT));
    let start = body.len();
    body.extend_from_slice(&[0; LENGTHS_BYTES]);
    rkyv::api::high::to_bytes_in::<_, rancor::Error>(&head, &mut *body)
        .expect("writing into memory does not fail");
    let head_bytes = body.len() - start - LENGTHS_BYTES;
    pad(body);
    body.extend_from_slice(mutation);
    pad(body);
    let head_bytes = u32::try_from(head_bytes).expect("a head is small");
    let mutation_bytes = u32::try_from(mutation.len()).expect("a mutation is below 4 GiB");
    body[start..start + 4].copy_from_slice(&head_bytes.to_le_bytes());
    body[start + 4..start + 8].copy_from_slice(&mutation_bytes.to_le_bytes());
}

fn pad(body: &mut Vec<u8>) {
    let to = body.len().next_multiple_of(ALIGNMENT);
    body.resize(to, 0);
}

/// The messages in a frame's body, which is aligned to 8 bytes. Ends after the first invalid one.
pub fn read(body: &[u8]) -> impl Iterator<Item = Result<Message<'_>, DecodeError>> {
    let mut rest = body;
    let mut has_failed = false;
    std::iter::from_fn(move || {
        if rest.is_empty() || has_failed {
            return None;
        }
        let message = read_one(&mut rest);
        has_failed = message.is_err();
        Some(message)
    })
}

fn read_one<'a>(rest: &mut &'a [u8]) -> Result<Message<'a>, DecodeError> {
    let (lengths, mut after) = rest.split_at_checked(LENGTHS_BYTES).ok_or(DecodeError)?;
    let len_at = |at: usize| {
        let bytes = [lengths[at], lengths[at + 1], lengths[at + 2], lengths[at + 3]];
        u32::from_le_bytes(bytes) as usize
    };
    let mut take = |len: usize| {
        let (padded, next) = after.split_at_checked(len.next_multiple_of(ALIGNMENT))?;
        after = next;
        Some(&padded[..len])
    };
    let head = take(len_at(0)).ok_or(DecodeError)?;
    let archive = take(len_at(4)).ok_or(DecodeError)?;
    let archived = rkyv::access::<ArchivedHead, rancor::Error>(head).map_err(|_| DecodeError)?;
    let head = rkyv::deserialize::<Head, rancor::Error>(archived).map_err(|_| DecodeError)?;
    let mutation = if archive.is_empty() {
        None
    } else {
        Some(mutation::access(archive).map_err(|_| DecodeError)?)
    };
    *rest = after;
    let reply = match head {
        Head::Ask(ask) => return mutation.map(|it| Message::Ask(ask, it)).ok_or(DecodeError),
        Head::Reply(reply) => reply,
        Head::LeasedReply(holder, left_ms, reply) => {
            Reply { lease: Some(Lease { holder: NodeId(holder), left_ms }), ..reply }
        }
    };
    let is_possible = tells_what_can_be(reply.kind, mutation.as_ref());
    if is_possible { Ok(Message::Reply(reply, mutation)) } else { Err(DecodeError) }
}

/// True when a replica can send this reply: the absence of a record is always sure, and a record
/// has a version above zero.
fn tells_what_can_be(kind: ReplyKind, record: Option<&Mutation<'_>>) -> bool {
    match (kind, record) {
        (ReplyKind::Found { is_sure } | ReplyKind::Promised { is_sure }, None) => is_sure,
        (ReplyKind::PromisedBrief { .. }, None) => false,
        (_, Some(record)) => record.version > Version::ZERO,
        (_, None) => true,
    }
}

/// Encodes a key as a mutation without a value. `version` is the ballot of a prepare; a read
/// ignores it.
#[must_use]
pub fn encode_key(key: &[u8], version: Version) -> AlignedVec {
    mutation::encode(&Mutation::new(key, None, version))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The body with the alignment that a frame's reader gives it.
    fn aligned(body: &[u8]) -> AlignedVec {
        let mut aligned = AlignedVec::with_capacity(body.len());
        aligned.extend_from_slice(body);
        aligned
    }

    fn heads() -> Vec<Head> {
        let (request, epoch) = (u64::MAX, 3);
        let kinds = [
            AskKind::Write,
            AskKind::Read,
            AskKind::Prepare,
            AskKind::Accept,
            AskKind::Repair,
            AskKind::Merge,
            AskKind::Clock,
            AskKind::Mark,
            AskKind::ReadWatermark,
            AskKind::Compare,
            AskKind::PrepareBrief,
            AskKind::AcceptDelta,
            AskKind::ReadForLease,
        ];
        let asks = kinds.map(|kind| Head::Ask(Ask { request, epoch, kind }));
        let kinds = [
            ReplyKind::Written { replaced: true },
            ReplyKind::Found { is_sure: false },
            ReplyKind::Promised { is_sure: true },
            ReplyKind::Accepted,
            ReplyKind::Outbid { by: Stamp(7, 2) },
            ReplyKind::Refused { epoch: 9, reason: Reason::Frozen },
            ReplyKind::Clock,
            ReplyKind::Recalled { mark: Stamp(8, 3) },
            ReplyKind::Compared { is_whole: true },
            ReplyKind::PromisedBrief { is_sure: true },
            ReplyKind::BaseMissing,
        ];
        let replies = kinds.map(|kind| Head::Reply(Reply::new(request, kind)));
        let leased = Head::LeasedReply(3, 500, Reply::new(request, ReplyKind::Accepted));
        asks.into_iter().chain(replies).chain([leased]).collect()
    }

    #[test]
    fn frame_of_messages_comes_back_in_order() {
        let version = Version { timestamp: Timestamp(77), node: NodeId(3) };
        let value = Some(&b"some value"[..]);
        let mutation = Mutation::new(b"key", value, version);
        let (mut body, mut expected) = (Vec::new(), Vec::new());
        for (number, head) in heads().into_iter().enumerate() {
            match head {
                Head::Ask(ask) => {
                    push_ask(ask, &mutation::encode(&mutation), &mut body);
                    expected.push(Message::Ask(ask, mutation));
                }
                Head::Reply(reply) => {
                    let tells_nothing = tells_what_can_be(reply.kind, None) && number % 2 == 0;
                    let record = (!tells_nothing).then_some(mutation);
                    let archive = record.as_ref().map(mutation::encode).unwrap_or_default();
                    push_reply(reply, &archive, &mut body);
                    expected.push(Message::Reply(reply, record));
                }
                Head::LeasedReply(holder, left_ms, reply) => {
                    let lease = Some(Lease { holder: NodeId(holder), left_ms });
                    push_reply(Reply { lease, ..reply }, &[], &mut body);
                    expected.push(Message::Reply(Reply { lease, ..reply }, None));
                }
            }
        }
        let body = aligned(&body);
        let messages: Vec<_> = read(&body).map(Result::unwrap).collect();
        assert_eq!(messages, expected);
    }

    #[test]
    fn request_without_a_key_is_malformed() {
        let mut body = Vec::new();
        push(heads()[0], &[], &mut body);
        assert_eq!(read(&aligned(&body)).collect::<Vec<_>>(), [Err(DecodeError)]);
    }

    /// A coordinator that trusted such a reply would propose a record that does not exist.
    #[test]
    fn impossible_record_is_malformed() {
        let kinds = |is_sure| [ReplyKind::Found { is_sure }, ReplyKind::Promised { is_sure }];
        let read_one = |kind, record: &[u8]| {
            let mut body = Vec::new();
            push_reply(Reply::new(1, kind), record, &mut body);
            read(&aligned(&body)).next().expect("there is one").is_ok()
        };
        let written = Version { timestamp: Timestamp(1), node: NodeId(1) };
        for is_sure in [true, false] {
            for kind in kinds(is_sure) {
                assert_eq!(read_one(kind, &[]), is_sure, "nothing is sure");
                assert!(
                    !read_one(kind, &encode_key(b"key", Version::ZERO)),
                    "it was never written"
                );
                assert!(read_one(kind, &encode_key(b"key", written)));
            }
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_read_without_a_panic(bytes: Vec<u8>) {
            prop_assert!(read(&aligned(&bytes)).count() <= bytes.len() / LENGTHS_BYTES + 1);
        }

        #[test]
        fn damaged_messages_are_read_without_a_panic(at: prop::sample::Index, flip in 1_u8..) {
            let mut body = Vec::new();
            for head in heads() {
                push(head, &encode_key(b"some key", Version::ZERO), &mut body);
            }
            let at = at.index(body.len());
            body[at] ^= flip;
            prop_assert!(read(&aligned(&body)).count() <= heads().len() + 1);
        }
    }
}
