//! Anti-entropy requests and replies, which find the differences between two replicas in a token
//! range.
//!
//! ```text
//!   request   first | last | newer than | the requester's digest or version list
//!   reply     EQUAL, or TOO_MANY
//!             SUBRANGES | (count 8 | sum 8) ...
//!             RECORDS | next token 8 | deleted count 1 | deleted ... | (len 4 | mutation) ...
//! ```
//!
//! Both are sent as the value of a mutation. A request's key is its first token, so it is routed
//! like a request for a key. Decoding is safe on arbitrary bytes.

#![allow(missing_docs, reason = "rkyv generates undocumented items")]

use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize, rancor};

use super::message::carrier;
use super::{take, take_prefixed};
use crate::model::aligned;
use crate::model::digest::{Digest, SUBRANGE_COUNT, TokenRange};
use crate::model::mutation::{self, Mutation};
use crate::model::token::Token;
use crate::model::{NodeId, Timestamp, Version};

/// Maximum number of versions sent in place of their digest when all records are compared.
pub const VERSION_COUNT_MAX: usize = 64;
/// The corresponding limit when only recent records are compared. Nearly all of those are missing
/// locally, and catch-up has delivered some. Splitting them into ranges of 64 would cost a scan on
/// both nodes per range.
pub const RECENT_COUNT_MAX: usize = 2_048;

/// A request to compare a range of tokens with another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ComparisonRequest {
    /// Range of tokens to compare.
    pub range: TokenRange,
    /// Records up to this timestamp are ignored.
    pub newer_than: Timestamp,
    /// Summary of the requester's records in the range.
    pub summary: Summary,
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
    Equal,
    /// The digests differ. Contains the digests of the [`SUBRANGE_COUNT`] subranges, in order.
    Subranges(Vec<Digest>),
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
    deleted: &'a [[u8; DELETED_BYTES]],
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
enum WireSummary {
    Digest { count: u64, sum: u64 },
    Versions(Vec<WireRecord>),
}

#[derive(Archive, Serialize, Deserialize)]
struct RequestBody {
    last: u64,
    newer_than: u64,
    summary: WireSummary,
}

// The first byte of a reply.
const EQUAL: u8 = 0;
const SUBRANGES: u8 = 1;
const TOO_MANY: u8 = 2;
const RECORDS: u8 = 3;
/// The next token of a complete range. No range resumes at the minimum token.
const NO_NEXT: Token = Token::MIN;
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
        let summary = match &self.summary {
            &Summary::Digest(Digest { count, sum }) => WireSummary::Digest { count, sum },
            Summary::Versions(versions) => {
                WireSummary::Versions(versions.iter().map(to_wire).collect())
            }
        };
        let (last, newer_than) = (self.range.last.0, self.newer_than.0);
        let body = RequestBody { last, newer_than, summary };
        let value =
            rkyv::to_bytes::<rancor::Error>(&body).expect("writing into memory does not fail");
        encode_carrier(self.range.first, &value)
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
        let summary = match body.summary {
            WireSummary::Digest { count, sum } => Summary::Digest(Digest { count, sum }),
            WireSummary::Versions(versions) if versions.len() > RECENT_COUNT_MAX => {
                return Err(DecodeError);
            }
            WireSummary::Versions(versions) => {
                Summary::Versions(versions.iter().map(from_wire).collect())
            }
        };
        let range = TokenRange::new(first, Token(body.last)).ok_or(DecodeError)?;
        Ok(Self { range, newer_than: Timestamp(body.newer_than), summary })
    }
}

/// Returns the first token of a request or reply, which selects the shard.
pub fn first_token(mutation: &Mutation<'_>) -> Option<Token> {
    Some(Token(u64::from_be_bytes(mutation.key.try_into().ok()?)))
}

fn to_wire((token, version): &(Token, Version)) -> WireRecord {
    WireRecord { token: token.0, timestamp: version.timestamp.0, node: version.node.0 }
}

fn from_wire(record: &WireRecord) -> (Token, Version) {
    let WireRecord { token, timestamp, node } = *record;
    (Token(token), Version { timestamp: Timestamp(timestamp), node: NodeId(node) })
}

fn encode_carrier(first: Token, value: &[u8]) -> AlignedVec {
    mutation::encode(&carrier(&first.0.to_be_bytes(), value))
}

/// Builds the reply to an anti-entropy request.
#[derive(Debug)]
pub struct ReplyWriter {
    value: Vec<u8>,
}

impl ReplyWriter {
    /// Encodes [`ComparisonReply::Equal`], [`ComparisonReply::TooMany`] or
    /// [`ComparisonReply::Subranges`].
    ///
    /// # Panics
    ///
    /// Panics if given records, which must be added one by one, or the wrong number of subranges.
    pub fn digests(reply: &ComparisonReply<'_>) -> Self {
        let mut value = Vec::new();
        match reply {
            ComparisonReply::Equal => value.push(EQUAL),
            ComparisonReply::TooMany => value.push(TOO_MANY),
            ComparisonReply::Subranges(subranges) => {
                assert_eq!(subranges.len(), SUBRANGE_COUNT);
                value.push(SUBRANGES);
                for part in subranges {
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
    pub fn records(deleted: &[(Token, Version)]) -> Self {
        assert!(deleted.len() <= VERSION_COUNT_MAX);
        let mut value = vec![RECORDS];
        value.extend_from_slice(&NO_NEXT.0.to_le_bytes());
        value.push(u8::try_from(deleted.len()).expect("a reply has under 256 deleted versions"));
        for (token, version) in deleted {
            value.extend_from_slice(&token.0.to_le_bytes());
            value.extend_from_slice(&version.timestamp.0.to_le_bytes());
            value.extend_from_slice(&version.node.0.to_le_bytes());
        }
        Self { value }
    }

    /// Appends a record to a reply that [`ReplyWriter::records`] started.
    pub fn push(&mut self, record: &Mutation<'_>) {
        let archive = mutation::encode(record);
        let len = u32::try_from(archive.len()).expect("a mutation is below 4 GiB");
        self.value.extend_from_slice(&len.to_le_bytes());
        self.value.extend_from_slice(&archive);
    }

    /// Returns the length of the reply so far, in bytes.
    pub const fn len(&self) -> usize {
        self.value.len()
    }

    /// Returns false, because even the shortest reply has a tag byte.
    pub const fn is_empty(&self) -> bool {
        self.value.is_empty()
    }

    /// Serializes the reply as a mutation. `next` is the first token of the next request.
    #[must_use]
    pub fn finish(mut self, next: Option<Token>) -> AlignedVec {
        if let ([RECORDS, fields @ ..], Some(next)) = (self.value.as_mut_slice(), next) {
            fields[..size_of::<Token>()].copy_from_slice(&next.0.to_le_bytes());
        }
        encode_carrier(Token::MIN, &self.value)
    }
}

impl<'a> ComparisonReply<'a> {
    /// Parses a mutation produced by a [`ReplyWriter`].
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] for any other input.
    pub fn decode(mutation: &Mutation<'a>) -> Result<Self, DecodeError> {
        let (kind, rest) = mutation.value.and_then(<[u8]>::split_first).ok_or(DecodeError)?;
        match (*kind, rest.len()) {
            (EQUAL, 0) => Ok(Self::Equal),
            (TOO_MANY, 0) => Ok(Self::TooMany),
            (SUBRANGES, len) if len == SUBRANGE_COUNT * DIGEST_BYTES => {
                let digests = rest.chunks(DIGEST_BYTES).map(decode_digest);
                digests.collect::<Option<_>>().map(Self::Subranges).ok_or(DecodeError)
            }
            (RECORDS, _) => Records::decode(rest).map(Self::Records).ok_or(DecodeError),
            _ => Err(DecodeError),
        }
    }
}

fn decode_digest(mut bytes: &[u8]) -> Option<Digest> {
    let count = u64::from_le_bytes(take(&mut bytes)?);
    let sum = u64::from_le_bytes(take(&mut bytes)?);
    Some(Digest { count, sum })
}

fn decode_deleted(mut bytes: &[u8]) -> Option<(Token, Version)> {
    let token = Token(u64::from_le_bytes(take(&mut bytes)?));
    let timestamp = Timestamp(u64::from_le_bytes(take(&mut bytes)?));
    let node = NodeId(u16::from_le_bytes(take(&mut bytes)?));
    Some((token, Version { timestamp, node }))
}

impl<'a> Records<'a> {
    fn decode(mut rest: &'a [u8]) -> Option<Self> {
        let next = Token(u64::from_le_bytes(take(&mut rest)?));
        let [deleted_count] = take(&mut rest)?;
        let (deleted, bytes) = rest.split_at_checked(usize::from(deleted_count) * DELETED_BYTES)?;
        let (deleted, _) = deleted.as_chunks();
        Some(Self { next: (next != NO_NEXT).then_some(next), deleted, bytes })
    }

    /// Returns the requester's versions that were deleted everywhere.
    pub fn deleted(&self) -> impl Iterator<Item = (Token, Version)> {
        self.deleted.iter().map(|entry| decode_deleted(entry).expect("an entry has all its fields"))
    }

    /// Iterates over the records, each in serialized and parsed form. Stops after the first invalid
    /// one.
    pub fn iter(&self) -> impl Iterator<Item = Result<(&'a [u8], Mutation<'a>), DecodeError>> {
        let mut rest = self.bytes;
        std::iter::from_fn(move || {
            if rest.is_empty() {
                return None;
            }
            let record = take_record(&mut rest);
            if record.is_err() {
                rest = &[];
            }
            Some(record)
        })
    }
}

fn take_record<'a>(rest: &mut &'a [u8]) -> Result<(&'a [u8], Mutation<'a>), DecodeError> {
    let archive = take_prefixed(rest).ok_or(DecodeError)?;
    let mutation = mutation::access(archive).map_err(|_| DecodeError)?;
    if mutation.version == Version::ZERO { Err(DecodeError) } else { Ok((archive, mutation)) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn range() -> TokenRange {
        TokenRange::new(Token(5), Token(5 << 40)).unwrap()
    }

    fn versions(count: u64) -> Vec<(Token, Version)> {
        let version = |at| Version { timestamp: Timestamp(at + 1), node: NodeId(3) };
        (0..count).map(|at| (Token(at + 5), version(at))).collect()
    }

    #[test]
    fn requests_round_trip_and_limit_version_count() {
        let digest = Summary::Digest(Digest { count: 3, sum: u64::MAX });
        for summary in [digest, Summary::Versions(versions(0)), Summary::Versions(versions(9))] {
            let request = ComparisonRequest { range: range(), newer_than: Timestamp(7), summary };
            let bytes = request.encode();
            let mutation = mutation::access(&bytes).unwrap();
            assert_eq!(first_token(&mutation), Some(Token(5)));
            assert_eq!(ComparisonRequest::decode(&mutation), Ok(request));
        }
        let summary = Summary::Versions(versions(RECENT_COUNT_MAX as u64 + 1));
        let bytes =
            ComparisonRequest { range: range(), newer_than: Timestamp(7), summary }.encode();
        assert_eq!(ComparisonRequest::decode(&mutation::access(&bytes).unwrap()), Err(DecodeError));
    }

    #[test]
    fn replies_round_trip() {
        let subranges = vec![Digest { count: 1, sum: 2 }; SUBRANGE_COUNT];
        for reply in [
            ComparisonReply::Equal,
            ComparisonReply::TooMany,
            ComparisonReply::Subranges(subranges),
        ] {
            let bytes = ReplyWriter::digests(&reply).finish(None);
            assert_eq!(ComparisonReply::decode(&mutation::access(&bytes).unwrap()), Ok(reply));
        }
        let mut writer = ReplyWriter::records(&versions(2));
        let record = |key| Mutation::new(key, Some(b"v"), carrier(&[], &[]).version);
        writer.push(&record(b"a"));
        writer.push(&record(b"bc"));
        let bytes = writer.finish(Some(Token(9)));
        let Ok(ComparisonReply::Records(records)) =
            ComparisonReply::decode(&mutation::access(&bytes).unwrap())
        else {
            panic!("expected a reply with records");
        };
        assert_eq!(records.next, Some(Token(9)));
        assert!(records.deleted().eq(versions(2)));
        let found: Vec<_> = records.iter().map(|it| it.unwrap().1).collect();
        assert_eq!(found, [record(b"a"), record(b"bc")]);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_read_without_a_panic(key: Vec<u8>, value: Vec<u8>, kind in 0_u8..5) {
            let value: Vec<u8> = std::iter::once(kind).chain(value).collect();
            let mutation = Mutation::new(&key, Some(&value), carrier(&[], &[]).version);
            drop(ComparisonRequest::decode(&mutation));
            if let Ok(ComparisonReply::Records(records)) = ComparisonReply::decode(&mutation) {
                prop_assert!(records.iter().count() <= value.len());
            }
        }
    }
}
