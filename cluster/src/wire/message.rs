//! Replication messages between the cores of two nodes.
//!
//! A message consists of a small header, a [`PeerRequest`] or a [`Reply`], usually followed by a
//! serialized mutation. A frame carries many messages back to back:
//!
//! ```text
//!  0          4              8                  8 + head, to 8      + mutation, to 8
//!  | head len | mutation len | head (rkyv) .... | mutation (rkyv) .. |
//! ```
//!
//! Both lengths are in bytes and exclude the padding to a multiple of 8. A length of 0 means no
//! mutation. A bare key is sent as a mutation without a value.
//!
//! The enclosing frame has a checksum or a MAC, but decoding is safe on arbitrary bytes regardless.

#![allow(missing_docs, reason = "rkyv generates undocumented items")]

use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize, rancor};

use crate::model::{NodeId, Timestamp, Version};
use crate::mutation::{self, Mutation};

/// A coordinator's request ID. It is unique on its core for the lifetime of the node.
pub type RequestId = u64;

/// The ID of a request that needs no reply. Allowed only for repairs.
pub const NO_REPLY: RequestId = 0;

/// The wire form of a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct WireVersion(u64, u16);

impl From<Version> for WireVersion {
    fn from(version: Version) -> Self {
        Self(version.timestamp.0, version.node.0)
    }
}

impl From<WireVersion> for Version {
    fn from(WireVersion(timestamp, node): WireVersion) -> Self {
        Self { timestamp: Timestamp(timestamp), node: NodeId(node) }
    }
}

/// The reason why a replica rejects a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub enum Reason {
    /// The request refers to a different topology than the replica's.
    Epoch,
    /// A topology change is in progress. The request should be retried.
    Frozen,
    /// The node is not a replica of the key.
    NotReplica,
    /// The replica has lost its data.
    Empty,
    /// The replica is recovering and may be missing writes that it acknowledged.
    Recovering,
    /// The version is ahead of the replica's clock by more than the allowed drift.
    Drift,
    /// The disk is full.
    DiskFull,
    /// The replica's memory is full.
    OutOfMemory,
    /// The write-ahead log or the disk has failed.
    Failed,
    /// The replica is overloaded.
    Overloaded,
}

/// A coordinator's request to a replica. It concerns the key of the accompanying mutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PeerRequest {
    /// ID echoed in the reply, or [`NO_REPLY`].
    pub id: RequestId,
    /// The epoch that the request refers to.
    pub epoch: u64,
    /// The kind of the request.
    pub kind: PeerRequestKind,
}

/// The kinds of requests to a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum PeerRequestKind {
    /// Apply the mutation.
    Write,
    /// Return the record of the key.
    Read,
    /// Paxos phase 1: promise to accept nothing for the key below the ballot, which is the
    /// mutation's version, and return the record.
    Prepare,
    /// Paxos phase 2: accept the mutation, whose version is the ballot.
    Accept,
    /// Merge the mutation, because the replica has an older version or missed this one while
    /// unreachable.
    Repair,
    /// Like [`PeerRequestKind::Repair`], but for a record found by anti-entropy, which is accepted
    /// regardless of age.
    Merge,
    /// Return the clock in the reply's frame header. The key is ignored.
    Clock,
    /// Store a watermark: the requester's shard has this version on disk. The key is the shard
    /// number, and the value identifies the store.
    StoreWatermark,
    /// Return the watermark stored for that shard and store.
    ReadWatermark,
    /// Compare a token range for anti-entropy. The mutation is a
    /// [`ComparisonRequest`](super::comparison::ComparisonRequest).
    Compare,
    /// Like [`PeerRequestKind::Prepare`], but from a node that is itself a replica, so the value of
    /// a large hash is omitted from the reply.
    PrepareBrief,
    /// Like [`PeerRequestKind::Accept`], but with a [delta](crate::hash::delta) in place of the
    /// value.
    AcceptDelta,
    /// Like [`PeerRequestKind::Read`], but from the key's first replica, which also requests a
    /// [`Lease`].
    ReadForLease,
}

impl PeerRequestKind {
    /// Returns the basic request kind that this kind is a variant of, or `self` if it is already
    /// basic.
    pub const fn base_kind(self) -> Self {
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
pub struct Reply {
    /// ID of the request. It includes the attempt number, so late replies can be recognized.
    pub id: RequestId,
    /// The result of the request.
    pub kind: ReplyKind,
    /// The lease that the replica has granted for the key's slot. It is encoded outside the reply,
    /// whose wire format predates leases.
    #[rkyv(with = rkyv::with::Skip)]
    pub lease: Option<Lease>,
}

impl Reply {
    /// Creates a reply without a lease.
    pub const fn new(id: RequestId, kind: ReplyKind) -> Self {
        Self { id, kind, lease: None }
    }
}

/// Permission for a node to serve linearizable reads from its local replica: see
/// [`LeaseGrants`](crate::quorum::LeaseGrants).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The lease holder; 0 if the replica has restarted and does not know the holder.
    pub holder: NodeId,
    /// Remaining duration of the lease, in milliseconds.
    pub remaining_ms: u32,
}

/// The result of a request. The request kind determines which results are possible.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum ReplyKind {
    /// The mutation was applied or had already been superseded. If a plain write was superseded,
    /// the reply carries a mutation with the newer version and neither key nor value. Nodes running
    /// release 0.2.0 ignore it.
    Written {
        /// True if the write replaced a live value.
        replaced: bool,
    },
    /// The accompanying mutation is the replica's record. No mutation means that the replica has no
    /// record.
    Found {
        /// True if the record is known to come from a write or a proposal, not from a repair below
        /// a promise.
        is_accepted: bool,
    },
    /// The replica promises to accept nothing below the ballot. The accompanying mutation is its
    /// record.
    Promised {
        /// As for [`ReplyKind::Found`].
        is_accepted: bool,
    },
    /// The ballot is accepted.
    Accepted,
    /// The request was preempted: the replica has already promised or accepted a higher version.
    Preempted {
        /// The higher version.
        by: WireVersion,
    },
    /// The request was rejected.
    Refused {
        /// The epoch of the replica's topology.
        epoch: u64,
        /// The reason for the rejection.
        reason: Reason,
    },
    /// The replica's clock is in the frame header.
    Clock,
    /// The last version stored with [`PeerRequestKind::StoreWatermark`].
    StoredWatermark {
        /// The watermark; zero if none is stored.
        mark: WireVersion,
    },
    /// The accompanying mutation is an [anti-entropy reply](super::comparison::ComparisonReply).
    Compared {
        /// True if the replica is known to hold every write that it acknowledged in the range.
        is_complete: bool,
    },
    /// Like [`ReplyKind::Promised`], but the record's value is omitted.
    PromisedBrief {
        /// As for [`ReplyKind::Found`].
        is_accepted: bool,
    },
    /// The replica's version is not the base of the delta. Nothing was accepted.
    BaseMissing,
}

/// The header of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
enum Header {
    PeerRequest(PeerRequest),
    Reply(Reply),
    /// A reply with the fields of a [`Lease`]. They fit in the padding after the tag, so the header
    /// size is unchanged.
    LeasedReply(u16, u32, Reply),
}

/// A parsed message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Message<'a> {
    /// A request to a replica.
    PeerRequest(PeerRequest, Mutation<'a>),
    /// A reply to a coordinator, optionally with a record.
    Reply(Reply, Option<Mutation<'a>>),
}

/// The bytes are not valid replication messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed replication message")]
pub struct DecodeError;

const LENGTHS_BYTES: usize = 8;
const ALIGNMENT: usize = 8;

/// Appends a request to a frame body. The length of `body` is a multiple of 8 before and after the
/// call. `mutation` is serialized (see [`mutation::encode`]).
pub fn push_request(header: PeerRequest, mutation: &[u8], body: &mut Vec<u8>) {
    assert!(!mutation.is_empty(), "a request has a key");
    push(Header::PeerRequest(header), mutation, body);
}

/// Appends a reply to a frame body, like [`push_request`]. An empty `record` means no record.
pub fn push_reply(reply: Reply, record: &[u8], body: &mut Vec<u8>) {
    let head = match reply.lease {
        None => Header::Reply(reply),
        Some(Lease { holder, remaining_ms }) => Header::LeasedReply(holder.0, remaining_ms, reply),
    };
    push(head, record, body);
}

fn push(head: Header, mutation: &[u8], body: &mut Vec<u8>) {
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
    super::put(body, start, head_bytes.to_le_bytes());
    super::put(body, start + size_of::<u32>(), mutation_bytes.to_le_bytes());
}

fn pad(body: &mut Vec<u8>) {
    body.resize(body.len().next_multiple_of(ALIGNMENT), 0);
}

/// Iterates over the messages in a frame body, which must be 8-byte aligned. Stops after the first
/// invalid one.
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

fn take_padded<'a>(rest: &mut &'a [u8], len: usize) -> Option<&'a [u8]> {
    Some(&rest.split_off(..len.next_multiple_of(ALIGNMENT))?[..len])
}

fn read_one<'a>(rest: &mut &'a [u8]) -> Result<Message<'a>, DecodeError> {
    let head_len = u32::from_le_bytes(super::take(rest).ok_or(DecodeError)?) as usize;
    let archive_len = u32::from_le_bytes(super::take(rest).ok_or(DecodeError)?) as usize;
    let head = take_padded(rest, head_len).ok_or(DecodeError)?;
    let archive = take_padded(rest, archive_len).ok_or(DecodeError)?;
    let head = rkyv::from_bytes::<Header, rancor::Error>(head).map_err(|_| DecodeError)?;
    let mutation = if archive.is_empty() {
        None
    } else {
        Some(mutation::access(archive).map_err(|_| DecodeError)?)
    };
    let reply = match head {
        Header::PeerRequest(header) => {
            return mutation.map(|it| Message::PeerRequest(header, it)).ok_or(DecodeError);
        }
        Header::Reply(reply) => reply,
        Header::LeasedReply(holder, remaining_ms, reply) => {
            Reply { lease: Some(Lease { holder: NodeId(holder), remaining_ms }), ..reply }
        }
    };
    let is_plausible = is_plausible_reply(reply.kind, mutation.as_ref());
    if is_plausible { Ok(Message::Reply(reply, mutation)) } else { Err(DecodeError) }
}

/// Returns true if a correct replica could have sent this reply: an absent record always has
/// `is_accepted` set, and a record has a nonzero version.
fn is_plausible_reply(kind: ReplyKind, record: Option<&Mutation<'_>>) -> bool {
    match (kind, record) {
        (ReplyKind::Found { is_accepted } | ReplyKind::Promised { is_accepted }, None) => {
            is_accepted
        }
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
    use crate::wire::aligned;
    use crate::wire::samples::{REQUEST_KINDS, reply_kinds};

    fn headers() -> Vec<Header> {
        let (id, epoch) = (u64::MAX, 3);
        let requests =
            REQUEST_KINDS.map(|kind| Header::PeerRequest(PeerRequest { id, epoch, kind }));
        let kinds = reply_kinds().into_iter().chain([ReplyKind::Found { is_accepted: false }]);
        let replies = kinds.map(|kind| Header::Reply(Reply::new(id, kind)));
        let leased = Header::LeasedReply(3, 500, Reply::new(id, ReplyKind::Accepted));
        requests.into_iter().chain(replies).chain([leased]).collect()
    }

    #[test]
    fn messages_round_trip_in_order() {
        let version = Version { timestamp: Timestamp(77), node: NodeId(3) };
        let value = Some(&b"some value"[..]);
        let mutation = Mutation::new(b"key", value, version);
        let (mut body, mut expected) = (Vec::new(), Vec::new());
        for (number, head) in headers().into_iter().enumerate() {
            match head {
                Header::PeerRequest(header) => {
                    push_request(header, &mutation::encode(&mutation), &mut body);
                    expected.push(Message::PeerRequest(header, mutation));
                }
                Header::Reply(reply) => {
                    let omits_record = is_plausible_reply(reply.kind, None) && number % 2 == 0;
                    let record = (!omits_record).then_some(mutation);
                    let archive = record.as_ref().map(mutation::encode).unwrap_or_default();
                    push_reply(reply, &archive, &mut body);
                    expected.push(Message::Reply(reply, record));
                }
                Header::LeasedReply(holder, remaining_ms, reply) => {
                    let lease = Some(Lease { holder: NodeId(holder), remaining_ms });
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
        push(headers()[0], &[], &mut body);
        assert_eq!(read(&aligned(&body)).collect::<Vec<_>>(), [Err(DecodeError)]);
    }

    /// A coordinator that trusted such a reply would propose a record that does not exist.
    #[test]
    fn impossible_record_is_malformed() {
        let kinds =
            |is_accepted| [ReplyKind::Found { is_accepted }, ReplyKind::Promised { is_accepted }];
        let is_valid = |kind, record: &[u8]| {
            let mut body = Vec::new();
            push_reply(Reply::new(1, kind), record, &mut body);
            read(&aligned(&body)).next().unwrap().is_ok()
        };
        let written = Version { timestamp: Timestamp(1), node: NodeId(1) };
        for is_accepted in [true, false] {
            for kind in kinds(is_accepted) {
                assert_eq!(is_valid(kind, &[]), is_accepted, "an absent record is in order");
                assert!(!is_valid(kind, &encode_key(b"key", Version::ZERO)));
                assert!(is_valid(kind, &encode_key(b"key", written)));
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
            for head in headers() {
                push(head, &encode_key(b"some key", Version::ZERO), &mut body);
            }
            let at = at.index(body.len());
            body[at] ^= flip;
            prop_assert!(read(&aligned(&body)).count() <= headers().len() + 1);
        }
    }
}
