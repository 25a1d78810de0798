//! Anti-entropy requests and replies, which find the differences between two replicas in a token
//! range.
//!
//! ```text
//!   request   first | last | newer than | the requester's digest or version list
//!   reply     equal | subrange digests | records to purge, and records that are missing
//! ```
//!
//! Both are sent as the value of a mutation. A request's key is its first token, so it is routed
//! like a request for a key. Decoding is safe on arbitrary bytes.

#![allow(missing_docs, reason = "rkyv generates undocumented items")]

use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize, rancor};

use super::{aligned, take_prefixed};
use crate::anti_entropy::{Digest, NEWER_COUNT_MAX, PART_COUNT, Stretch, VERSION_COUNT_MAX};
use crate::model::{NodeId, Timestamp, Version};
use crate::mutation::{self, Mutation};
use crate::token::Token;

/// A request to compare a range of tokens with another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ComparisonRequest {
    /// Range of tokens to compare.
    pub stretch: Stretch,
    /// Records up to this timestamp are ignored.
    pub newer_than: Timestamp,
    /// Summary of the requester's records in the range.
    pub own: Summary,
}

/// A summary of the requester's records in a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Summary {
    /// A digest. The peer replies whether its own digest is equal.
    Digest(Digest),
    /// All versions in token order. The peer replies with the records that the requester is
    /// missing.
    Versions(Vec<(Token, Version)>),
}

/// The reply to a [`ComparisonRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ComparisonReply<'a> {
    /// The digests are equal.
    Same,
    /// The digests differ. Contains the digests of the [`PART_COUNT`] subranges, in order.
    Parts(Vec<Digest>),
    /// The range has too many keys for one digest. The requester must compare the subranges.
    TooMany,
    /// Reply to a version list: the records that the requester is missing.
    Records(Records<'a>),
}

/// Records that the requester is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Records<'a> {
    /// First token of the next request; `None` if the range is complete.
    pub next: Option<Token>,
    /// The requester's versions that were deleted everywhere and whose tombstones are already
    /// purged.
    gone: &'a [[u8; DELETED_BYTES]],
    /// Length-prefixed serialized mutations.
    bytes: &'a [u8],
}

#[derive(Archive, Serialize, Deserialize)]
struct WireRecord {
    token: u64,
    timestamp: u64,
    node: u16,
}

#[derive(Archive, Serialize, Deserialize)]
enum Body {
    Digest(u64, u64),
    Versions(Vec<WireRecord>),
}

#[derive(Archive, Serialize, Deserialize)]
struct RequestBody {
    last: u64,
    newer_than: u64,
    own: Body,
}

// The first byte of a reply.
const SAME: u8 = 0;
const PARTS: u8 = 1;
const TOO_MANY: u8 = 2;
const RECORDS: u8 = 3;
const DIGEST_BYTES: usize = 16;
/// Size of one deleted version: token, timestamp and node.
const DELETED_BYTES: usize = 18;

/// The bytes are not a valid anti-entropy request or reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed anti-entropy message")]
pub struct DecodeError;

impl ComparisonRequest {
    /// Serializes the request as a mutation.
    #[must_use]
    pub fn encode(&self) -> AlignedVec {
        let own = match &self.own {
            Summary::Digest(digest) => Body::Digest(digest.count, digest.sum),
            Summary::Versions(versions) => Body::Versions(versions.iter().map(known).collect()),
        };
        let (last, newer_than) = (self.stretch.last.0, self.newer_than.0);
        let body = RequestBody { last, newer_than, own };
        let value =
            rkyv::to_bytes::<rancor::Error>(&body).expect("writing into memory does not fail");
        encode(self.stretch.first, &value)
    }

    /// Parses the output of [`ComparisonRequest::encode`].
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] for any other input.
    pub fn decode(mutation: &Mutation<'_>) -> Result<Self, DecodeError> {
        let first = first_token(mutation).ok_or(DecodeError)?;
        let value = aligned(mutation.value.ok_or(DecodeError)?);
        let body: RequestBody =
            rkyv::from_bytes::<_, rancor::Error>(&value).map_err(|_| DecodeError)?;
        let own = match body.own {
            Body::Digest(count, sum) => Summary::Digest(Digest { count, sum }),
            Body::Versions(versions) if versions.len() > NEWER_COUNT_MAX => {
                return Err(DecodeError);
            }
            Body::Versions(versions) => Summary::Versions(versions.iter().map(version).collect()),
        };
        let stretch = Stretch::new(first, Token(body.last)).ok_or(DecodeError)?;
        Ok(Self { stretch, newer_than: Timestamp(body.newer_than), own })
    }
}

/// Returns the first token of a request or reply, which selects the shard.
#[must_use]
pub fn first_token(mutation: &Mutation<'_>) -> Option<Token> {
    Some(Token(u64::from_be_bytes(mutation.key.try_into().ok()?)))
}

fn known((token, version): &(Token, Version)) -> WireRecord {
    WireRecord { token: token.0, timestamp: version.timestamp.0, node: version.node.0 }
}

fn version(known: &WireRecord) -> (Token, Version) {
    let WireRecord { token, timestamp, node } = *known;
    (Token(token), Version { timestamp: Timestamp(timestamp), node: NodeId(node) })
}

/// Placeholder version for the carrier mutation, because every valid record has a nonzero version.
const CARRIER_VERSION: Version = Version { timestamp: Timestamp(1), node: NodeId(0) };

fn encode(first: Token, value: &[u8]) -> AlignedVec {
    let key = first.0.to_be_bytes();
    mutation::encode(&Mutation::new(&key, Some(value), CARRIER_VERSION))
}

/// Builds the reply to an anti-entropy request.
#[derive(Debug)]
pub struct ComparisonReplyWriter {
    value: Vec<u8>,
}

impl ComparisonReplyWriter {
    /// Encodes [`ComparisonReply::Same`], [`ComparisonReply::TooMany`] or
    /// [`ComparisonReply::Parts`].
    ///
    /// # Panics
    ///
    /// Panics if given records, which must be added one by one, or the wrong number of subranges.
    #[must_use]
    pub fn digests(reply: &ComparisonReply<'_>) -> Self {
        let mut value = Vec::new();
        match reply {
            ComparisonReply::Same => value.push(SAME),
            ComparisonReply::TooMany => value.push(TOO_MANY),
            ComparisonReply::Parts(parts) => {
                assert_eq!(parts.len(), PART_COUNT);
                value.push(PARTS);
                for part in parts {
                    value.extend_from_slice(&part.count.to_le_bytes());
                    value.extend_from_slice(&part.sum.to_le_bytes());
                }
            }
            ComparisonReply::Records(_) => unreachable!("records are added one by one"),
        }
        Self { value }
    }

    /// Starts an empty [`ComparisonReply::Records`] reply. The `deleted` versions come from the
    /// request.
    ///
    /// # Panics
    ///
    /// Panics if there are more than [`VERSION_COUNT_MAX`] of them.
    #[must_use]
    pub fn records(gone: &[(Token, Version)]) -> Self {
        assert!(gone.len() <= VERSION_COUNT_MAX);
        let mut value = vec![RECORDS];
        value.extend_from_slice(&[0; 8]);
        value.push(u8::try_from(gone.len()).expect("a reply has under 256 deleted versions"));
        for (token, version) in gone {
            value.extend_from_slice(&token.0.to_le_bytes());
            value.extend_from_slice(&version.timestamp.0.to_le_bytes());
            value.extend_from_slice(&version.node.0.to_le_bytes());
        }
        Self { value }
    }

    /// Appends a record.
    pub fn push(&mut self, record: &Mutation<'_>) {
        let archive = mutation::encode(record);
        let len = u32::try_from(archive.len()).expect("a mutation is below 4 GiB");
        self.value.extend_from_slice(&len.to_le_bytes());
        self.value.extend_from_slice(&archive);
    }

    /// Returns the length of the reply so far, in bytes.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.value.len()
    }

    /// Returns false, because even the shortest reply has a tag byte.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.value.is_empty()
    }

    /// Serializes the reply as a mutation. `next` is the first token of the next request.
    #[must_use]
    pub fn finish(mut self, next: Option<Token>) -> AlignedVec {
        if self.value[0] == RECORDS {
            // Zero marks the end, because no range resumes at the minimum token.
            self.value[1..9].copy_from_slice(&next.map_or(0, |next| next.0).to_le_bytes());
        }
        encode(Token::MIN, &self.value)
    }
}

impl<'a> ComparisonReply<'a> {
    /// Parses a mutation produced by a [`ComparisonReplyWriter`].
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] for any other input.
    pub fn decode(mutation: &Mutation<'a>) -> Result<Self, DecodeError> {
        let (kind, rest) = mutation.value.and_then(<[u8]>::split_first).ok_or(DecodeError)?;
        match (*kind, rest.len()) {
            (SAME, 0) => Ok(Self::Same),
            (TOO_MANY, 0) => Ok(Self::TooMany),
            (PARTS, len) if len == PART_COUNT * DIGEST_BYTES => {
                let (parts, _) = rest.as_chunks::<DIGEST_BYTES>();
                Ok(Self::Parts(parts.iter().map(digest).collect()))
            }
            (RECORDS, 9..) => {
                let (next, rest) = rest.split_first_chunk::<8>().ok_or(DecodeError)?;
                let next = u64::from_le_bytes(*next);
                let (count, rest) = rest.split_first().ok_or(DecodeError)?;
                let gone = rest.split_at_checked(usize::from(*count) * DELETED_BYTES);
                let (gone, bytes) = gone.ok_or(DecodeError)?;
                let (gone, _) = gone.as_chunks();
                Ok(Self::Records(Records { next: (next != 0).then_some(Token(next)), gone, bytes }))
            }
            _ => Err(DecodeError),
        }
    }
}

fn digest(bytes: &[u8; DIGEST_BYTES]) -> Digest {
    let [count, sum] = [0, 1].map(|index| u64::from_le_bytes(bytes.as_chunks().0[index]));
    Digest { count, sum }
}

fn gone(bytes: &[u8; DELETED_BYTES]) -> (Token, Version) {
    let [token, timestamp] = [0, 1].map(|index| u64::from_le_bytes(bytes.as_chunks().0[index]));
    let node = NodeId(u16::from_le_bytes([bytes[16], bytes[17]]));
    (Token(token), Version { timestamp: Timestamp(timestamp), node })
}

impl<'a> Records<'a> {
    /// Returns the requester's versions that were deleted everywhere.
    pub fn gone(&self) -> impl Iterator<Item = (Token, Version)> {
        self.gone.iter().map(gone)
    }

    /// Iterates over the records, each in serialized and parsed form. Stops after the first invalid
    /// one.
    pub fn iter(&self) -> impl Iterator<Item = Result<(&'a [u8], Mutation<'a>), DecodeError>> {
        let mut rest = self.bytes;
        std::iter::from_fn(move || {
            if rest.is_empty() {
                return None;
            }
            let record = take(&mut rest);
            if record.is_err() {
                rest = &[];
            }
            Some(record)
        })
    }
}

fn take<'a>(rest: &mut &'a [u8]) -> Result<(&'a [u8], Mutation<'a>), DecodeError> {
    let archive = take_prefixed(rest).ok_or(DecodeError)?;
    let mutation = mutation::access(archive).map_err(|_| DecodeError)?;
    if mutation.version == Version::ZERO { Err(DecodeError) } else { Ok((archive, mutation)) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn stretch() -> Stretch {
        Stretch::new(Token(5), Token(5 << 40)).unwrap()
    }

    fn versions(count: u64) -> Vec<(Token, Version)> {
        let version = |at| Version { timestamp: Timestamp(at + 1), node: NodeId(3) };
        (0..count).map(|at| (Token(at + 5), version(at))).collect()
    }

    #[test]
    fn requests_round_trip_and_limit_version_count() {
        let digest = Summary::Digest(Digest { count: 3, sum: u64::MAX });
        for own in [digest, Summary::Versions(versions(0)), Summary::Versions(versions(9))] {
            let request = ComparisonRequest { stretch: stretch(), newer_than: Timestamp(7), own };
            let bytes = request.encode();
            let mutation = mutation::access(&bytes).unwrap();
            assert_eq!(first_token(&mutation), Some(Token(5)));
            assert_eq!(ComparisonRequest::decode(&mutation), Ok(request));
        }
        let own = Summary::Versions(versions(NEWER_COUNT_MAX as u64 + 1));
        let bytes =
            ComparisonRequest { stretch: stretch(), newer_than: Timestamp(7), own }.encode();
        assert_eq!(ComparisonRequest::decode(&mutation::access(&bytes).unwrap()), Err(DecodeError));
    }

    #[test]
    fn replies_round_trip() {
        let parts = vec![Digest { count: 1, sum: 2 }; PART_COUNT];
        for reply in
            [ComparisonReply::Same, ComparisonReply::TooMany, ComparisonReply::Parts(parts)]
        {
            let bytes = ComparisonReplyWriter::digests(&reply).finish(None);
            assert_eq!(ComparisonReply::decode(&mutation::access(&bytes).unwrap()), Ok(reply));
        }
        let mut writer = ComparisonReplyWriter::records(&versions(2));
        let record = |key| Mutation::new(key, Some(b"v"), CARRIER_VERSION);
        writer.push(&record(b"a"));
        writer.push(&record(b"bc"));
        let bytes = writer.finish(Some(Token(9)));
        let Ok(ComparisonReply::Records(records)) =
            ComparisonReply::decode(&mutation::access(&bytes).unwrap())
        else {
            panic!("expected a reply with records");
        };
        assert_eq!(records.next, Some(Token(9)));
        assert!(records.gone().eq(versions(2)));
        let found: Vec<_> = records.iter().map(|it| it.unwrap().1).collect();
        assert_eq!(found, [record(b"a"), record(b"bc")]);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_read_without_a_panic(key: Vec<u8>, value: Vec<u8>, kind in 0_u8..5) {
            let value: Vec<u8> = std::iter::once(kind).chain(value).collect();
            let mutation = Mutation::new(&key, Some(&value), CARRIER_VERSION);
            drop(ComparisonRequest::decode(&mutation));
            if let Ok(ComparisonReply::Records(records)) = ComparisonReply::decode(&mutation) {
                prop_assert!(records.iter().count() <= value.len());
            }
        }
    }
}
