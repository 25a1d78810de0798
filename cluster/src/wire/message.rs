//! Replication messages between the cores of two nodes.
//!
//! A message consists of a small header, a [`PeerRequest`] or a [`Reply`], usually followed by a
//! serialized mutation. A frame carries many messages back to back:
//!
//! ```text
//!  0              4      5       6      8    16     24
//!  | mutation len | kind | flags | node | id | word | mutation (rkyv), padded to a multiple of 8 |
//! ```
//!
//! Integers are little-endian. A length of 0 means no mutation. A bare key is sent as a mutation
//! without a value. `word` holds an epoch, or forms a version or a term together with `node`. The
//! enclosing frame has a checksum or a MAC, but decoding is safe on arbitrary bytes regardless.

use rkyv::util::AlignedVec;

use super::field;
use crate::model::mutation::{self, Mutation};
use crate::model::{NodeId, Timestamp, Version};

/// A coordinator's request ID. It is unique on its core for the lifetime of the node.
pub type RequestId = u64;

/// The ID of a request that needs no reply. Allowed only for repairs.
pub const NO_REPLY: RequestId = 0;

/// The wire form of a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WireVersion(u64, u16);

impl From<Version> for WireVersion {
    #[inline]
    fn from(version: Version) -> Self {
        Self(version.timestamp.0, version.node.0)
    }
}

impl From<WireVersion> for Version {
    #[inline]
    fn from(WireVersion(timestamp, node): WireVersion) -> Self {
        Self { timestamp: Timestamp(timestamp), node: NodeId(node) }
    }
}

/// The reason why a replica rejects a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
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
    /// The batch exceeds the size limit of the store.
    TooLarge,
}

/// A coordinator's request to a replica. It concerns the key of the accompanying mutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerRequest {
    /// ID echoed in the reply, or [`NO_REPLY`].
    pub id: RequestId,
    /// The epoch that the request refers to.
    pub epoch: u64,
    /// The kind of the request.
    pub kind: PeerRequestKind,
}

/// The kinds of requests to a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerRequestKind {
    /// Apply the mutation.
    Write,
    /// Return the record of the key. If the mutation has a version, the coordinator already has
    /// that record: see [`ReplyKind::Omitted`].
    Read,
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
    /// [`ComparisonRequest`](super::anti_entropy::ComparisonRequest).
    Compare,
    /// Return the [heads](crate::leader::Head) in a token range. Request and reply have the form of a
    /// comparison, and each returned record is a [`carrier`] whose key is a slot's first token.
    Heads,
    /// The mutation is a [`carrier`] of requests about [slot leaders](crate::leader).
    Slots,
    /// Like [`PeerRequestKind::Read`], but the reply is never [`ReplyKind::Long`].
    ReadLong,
}

impl PeerRequestKind {
    /// Returns true for a plain read.
    #[inline]
    pub const fn is_read(self) -> bool {
        matches!(self, Self::Read | Self::ReadLong)
    }
}

/// A replica's reply to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reply {
    /// ID of the request. It includes the attempt number, so late replies can be recognized.
    pub id: RequestId,
    /// The result of the request.
    pub kind: ReplyKind,
}

impl Reply {
    /// Creates a reply.
    pub const fn new(id: RequestId, kind: ReplyKind) -> Self {
        Self { id, kind }
    }
}

/// What a replica knows about the leader of a slot. Terms are given by their counter and leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Leadership {
    /// The replica has never promised a term.
    #[default]
    None,
    /// The replica is recovering, and may have forgotten a promise.
    Unknown,
    /// The replica's promise is from an earlier epoch.
    Outdated,
    /// The replica has promised this term.
    Promised(u32, u16),
    /// The replica is the serving leader of this term.
    Serving(u32, u16),
}

/// The result of a request. The request kind determines which results are possible.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyKind {
    /// The mutation was applied or had already been superseded. If a plain write was superseded,
    /// the reply carries a mutation with the newer version and neither key nor value.
    Written {
        /// True if the write replaced a live value.
        replaced: bool,
        /// The state of the slot when the write was applied.
        leadership: Leadership,
    },
    /// The accompanying mutation is the replica's record. No mutation means that the replica has no
    /// record.
    Found {
        /// The key's version in the replica's open batch, or zero.
        pending: WireVersion,
    },
    /// The request was preempted: the replica accepts only higher versions.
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
    /// The accompanying mutation is an [anti-entropy reply](super::anti_entropy::ComparisonReply).
    Compared {
        /// True if the replica is known to hold every write that it acknowledged in the range.
        is_complete: bool,
    },
    /// The accompanying mutation is a [`carrier`] of responses about [slot leaders](crate::leader).
    Slots,
    /// The replica's record is no newer than the version in the read request, and its open batch has
    /// no newer record either.
    Omitted {
        /// The version of the record, or zero.
        version: WireVersion,
    },
    /// Like [`ReplyKind::Found`], for a value above [`PLAIN_BYTES_MAX`](crate::quorum::PLAIN_BYTES_MAX).
    /// The accompanying mutation has only its version.
    Long {
        /// The key's version in the replica's open batch, or zero.
        pending: WireVersion,
    },
}

/// The fields of a header that depend on the kind of the message.
#[derive(Clone, Copy, Debug)]
struct Header {
    kind: u8,
    flags: u8,
    node: u16,
    word: u64,
}

/// The kind of all requests. Their flags are an index into [`REQUEST_KINDS`].
const REQUEST: u8 = 0;

/// In the order of their declaration, like [`REASONS`].
pub(super) const REQUEST_KINDS: [PeerRequestKind; 11] = [
    PeerRequestKind::Write,
    PeerRequestKind::Read,
    PeerRequestKind::Repair,
    PeerRequestKind::Merge,
    PeerRequestKind::Clock,
    PeerRequestKind::StoreWatermark,
    PeerRequestKind::ReadWatermark,
    PeerRequestKind::Compare,
    PeerRequestKind::Heads,
    PeerRequestKind::Slots,
    PeerRequestKind::ReadLong,
];

const REASONS: [Reason; 11] = [
    Reason::Epoch,
    Reason::Frozen,
    Reason::NotReplica,
    Reason::Empty,
    Reason::Recovering,
    Reason::Drift,
    Reason::DiskFull,
    Reason::OutOfMemory,
    Reason::Failed,
    Reason::Overloaded,
    Reason::TooLarge,
];

impl Header {
    #[inline(always)]
    fn of_reply(reply: ReplyKind) -> Self {
        let (kind, flags, node, word) = match reply {
            ReplyKind::Written { replaced, leadership } => {
                let (kind, counter, node) = match leadership {
                    Leadership::None => (1, 0, 0),
                    Leadership::Unknown => (2, 0, 0),
                    Leadership::Outdated => (3, 0, 0),
                    Leadership::Promised(counter, node) => (4, counter, node),
                    Leadership::Serving(counter, node) => (5, counter, node),
                };
                (kind, replaced.into(), node, counter.into())
            }
            ReplyKind::Found { pending } => (6, 0, pending.1, pending.0),
            ReplyKind::Omitted { version } => (7, 0, version.1, version.0),
            ReplyKind::Preempted { by } => (8, 0, by.1, by.0),
            ReplyKind::Refused { epoch, reason } => (9, reason as u8, 0, epoch),
            ReplyKind::Clock => (10, 0, 0, 0),
            ReplyKind::StoredWatermark { mark } => (11, 0, mark.1, mark.0),
            ReplyKind::Compared { is_complete } => (12, is_complete.into(), 0, 0),
            ReplyKind::Slots => (13, 0, 0, 0),
            ReplyKind::Long { pending } => (14, 0, pending.1, pending.0),
        };
        Self { kind, flags, node, word }
    }

    #[inline(always)]
    fn to_reply(self) -> Option<ReplyKind> {
        let Self { kind, flags, node, word } = self;
        let version = WireVersion(word, node);
        let written = |leadership| ReplyKind::Written { replaced: flags != 0, leadership };
        Some(match kind {
            1 => written(Leadership::None),
            2 => written(Leadership::Unknown),
            3 => written(Leadership::Outdated),
            4 => written(Leadership::Promised(word.try_into().ok()?, node)),
            5 => written(Leadership::Serving(word.try_into().ok()?, node)),
            6 => ReplyKind::Found { pending: version },
            7 => ReplyKind::Omitted { version },
            8 => ReplyKind::Preempted { by: version },
            9 => ReplyKind::Refused { epoch: word, reason: *REASONS.get(usize::from(flags))? },
            10 => ReplyKind::Clock,
            11 => ReplyKind::StoredWatermark { mark: version },
            12 => ReplyKind::Compared { is_complete: flags != 0 },
            13 => ReplyKind::Slots,
            14 => ReplyKind::Long { pending: version },
            _ => return None,
        })
    }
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

const HEADER_BYTES: usize = 24;
const ALIGNMENT: usize = 8;

/// Appends a request to a frame body. The length of `body` is a multiple of 8 before and after the
/// call. `mutation` is serialized (see [`mutation::encode`]).
#[inline]
pub fn push_request(header: PeerRequest, mutation: &[u8], body: &mut Vec<u8>) {
    assert!(!mutation.is_empty(), "a request has a key");
    let PeerRequest { id, epoch, kind } = header;
    push(id, Header { kind: REQUEST, flags: kind as u8, node: 0, word: epoch }, mutation, body);
}

/// Appends a reply to a frame body, like [`push_request`]. An empty `record` means no record.
#[inline]
pub fn push_reply(reply: Reply, record: &[u8], body: &mut Vec<u8>) {
    push(reply.id, Header::of_reply(reply.kind), record, body);
}

#[inline(always)]
fn push(
    id: RequestId,
    Header { kind, flags, node, word }: Header,
    mutation: &[u8],
    body: &mut Vec<u8>,
) {
    assert!(body.len().is_multiple_of(ALIGNMENT));
    let len = u32::try_from(mutation.len()).expect("a mutation is below 4 GiB");
    let first =
        u64::from(len) | u64::from(kind) << 32 | u64::from(flags) << 40 | u64::from(node) << 48;
    body.reserve(HEADER_BYTES + mutation.len() + ALIGNMENT);
    for field in [first, id, word] {
        body.extend_from_slice(&field.to_le_bytes());
    }
    if !mutation.is_empty() {
        body.extend_from_slice(mutation);
        let end = body.len().next_multiple_of(ALIGNMENT);
        body.extend_from_slice(&[0; ALIGNMENT]);
        body.truncate(end);
    }
}

/// Iterates over the messages in a frame body. Stops after the first
/// invalid one.
#[inline]
pub fn read(body: &[u8]) -> impl Iterator<Item = Result<Message<'_>, DecodeError>> {
    let mut rest = body;
    let mut has_failed = false;
    std::iter::from_fn(
        #[inline(always)]
        move || {
            if rest.is_empty() || has_failed {
                return None;
            }
            let message = read_one(&mut rest).ok_or(DecodeError);
            has_failed = message.is_err();
            Some(message)
        },
    )
}

#[inline(always)]
fn read_one<'a>(rest: &mut &'a [u8]) -> Option<Message<'a>> {
    let (bytes, after) = rest.split_first_chunk::<HEADER_BYTES>()?;
    let len = u32::from_le_bytes(field(bytes, 0)) as usize;
    let (id, word) = (u64::from_le_bytes(field(bytes, 8)), u64::from_le_bytes(field(bytes, 16)));
    let header =
        Header { kind: bytes[4], flags: bytes[5], node: u16::from_le_bytes(field(bytes, 6)), word };
    *rest = after.get(len.checked_next_multiple_of(ALIGNMENT)?..)?;
    let mutation = if len == 0 { None } else { Some(mutation::access(&after[..len]).ok()?) };
    if header.kind == REQUEST {
        let kind = *REQUEST_KINDS.get(usize::from(header.flags))?;
        return Some(Message::PeerRequest(PeerRequest { id, epoch: word, kind }, mutation?));
    }
    let is_plausible = mutation.is_none_or(|record| record.version > Version::ZERO);
    is_plausible.then_some(Message::Reply(Reply::new(id, header.to_reply()?), mutation))
}

/// Encodes a key and a version as a mutation without a value.
pub fn encode_key(key: &[u8], version: Version) -> AlignedVec {
    mutation::encode(&Mutation::new(key, None, version))
}

/// Wraps bytes other than a record in a mutation, so that a message can carry them.
pub const fn carrier<'a>(key: &'a [u8], value: &'a [u8]) -> Mutation<'a> {
    // Every valid record has a nonzero version.
    Mutation::new(key, Some(value), Version { timestamp: Timestamp(1), node: NodeId(0) })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::model::aligned;
    use crate::wire::samples::reply_kinds;

    /// Returns a body with messages of every kind, and those messages.
    fn sample() -> (Vec<u8>, Vec<Message<'static>>) {
        let (id, epoch, mutation) = (u64::MAX, 3, carrier(b"key", b"some value"));
        let (mut body, mut messages, archive) =
            (Vec::new(), Vec::new(), mutation::encode(&mutation));
        for request in REQUEST_KINDS.map(|kind| PeerRequest { id, epoch, kind }) {
            push_request(request, &archive, &mut body);
            messages.push(Message::PeerRequest(request, mutation));
        }
        let refusals = REASONS.map(|reason| ReplyKind::Refused { epoch, reason });
        for reply in reply_kinds().into_iter().chain(refusals).map(|kind| Reply::new(id, kind)) {
            push_reply(reply, &archive, &mut body);
            push_reply(reply, &[], &mut body);
            messages.extend([Message::Reply(reply, Some(mutation)), Message::Reply(reply, None)]);
        }
        (body, messages)
    }

    #[test]
    fn messages_round_trip_in_order() {
        let (body, expected) = sample();
        let messages: Vec<_> = read(&body).map(Result::unwrap).collect();
        assert_eq!(messages, expected);
    }

    #[test]
    fn request_without_a_key_is_malformed() {
        let mut body = Vec::new();
        push(1, Header { kind: REQUEST, flags: 0, node: 0, word: 0 }, &[], &mut body);
        assert_eq!(read(&aligned(&body)).collect::<Vec<_>>(), [Err(DecodeError)]);
    }

    /// A coordinator that trusted such a reply would return a record that does not exist.
    #[test]
    fn impossible_record_is_malformed() {
        let is_valid = |kind, record: &[u8]| {
            let mut body = Vec::new();
            push_reply(Reply::new(1, kind), record, &mut body);
            read(&aligned(&body)).next().unwrap().is_ok()
        };
        let written = Version { timestamp: Timestamp(1), node: NodeId(1) };
        let kind = ReplyKind::Found { pending: Version::ZERO.into() };
        assert!(is_valid(kind, &[]) && is_valid(kind, &encode_key(b"key", written)));
        assert!(!is_valid(kind, &encode_key(b"key", Version::ZERO)));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_read_without_a_panic(bytes: Vec<u8>) {
            prop_assert!(read(&aligned(&bytes)).count() <= bytes.len() / HEADER_BYTES + 1);
        }

        #[test]
        fn damaged_messages_are_read_without_a_panic(at: prop::sample::Index, flip in 1_u8..) {
            let (mut body, _) = sample();
            let at = at.index(body.len());
            body[at] ^= flip;
            prop_assert!(read(&aligned(&body)).count() <= sample().1.len() + 1);
        }
    }
}
