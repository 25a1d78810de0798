//! Anti-entropy requests and replies, which find the differences between two replicas in a token
//! range.
//!
//! Both are [rkyv archives](crate::model::archive), and are sent as the value of a mutation. A
//! request's key is its first token, so it is routed like a request for a key.

use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};

use super::message::carrier;
use crate::model::archive::{List, Nested, Packed, pack_all, packed};
use crate::model::digest::{Digest, SUBRANGE_COUNT, TokenRange};
use crate::model::mutation::{self, Mutation};
use crate::model::token::Token;
use crate::model::{Timestamp, Version};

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
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "a reply is never stored")]
pub enum ComparisonReply<'a> {
    /// The digests are equal.
    Equal,
    /// The digests differ. Contains those of the subranges, in order.
    Subranges(#[rkyv(with = Nested)] [Digest; SUBRANGE_COUNT]),
    /// The range has too many keys for one digest. The requester must compare the subranges.
    TooMany,
    /// Reply to a version list: the records that the requester is missing.
    Records(Records<'a>),
}

/// Records that the requester is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Records<'a> {
    /// First token of the next request; `None` if the range is complete.
    pub next: Option<Token>,
    #[rkyv(with = Nested)]
    deleted: List<'a, (Token, Version)>,
    #[rkyv(with = Nested)]
    records: List<'a, Mutation<'a>>,
}

/// A [`ComparisonRequest`] without its first token.
#[derive(Archive, Serialize, Deserialize)]
struct EncodedRequest<'a> {
    last: Token,
    newer_than: Timestamp,
    digest: Option<Digest>,
    #[rkyv(with = Nested)]
    versions: List<'a, (Token, Version)>,
}

packed!(ComparisonReply<'a>, EncodedRequest<'a>, (Token, Version), [Digest; SUBRANGE_COUNT]);

/// The bytes are not a valid anti-entropy request or reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed anti-entropy message")]
pub struct DecodeError;

impl ComparisonRequest {
    /// Serializes the request as a mutation.
    #[must_use]
    pub fn encode(&self) -> AlignedVec {
        let (mut digest, mut versions) = (None, Vec::new());
        match &self.summary {
            Summary::Digest(own) => digest = Some(*own),
            Summary::Versions(own) => pack_all(&mut versions, own.iter().copied()),
        }
        let (last, newer_than, versions) = (self.range.last, self.newer_than, List::new(&versions));
        encode_carrier(self.range.first, &EncodedRequest { last, newer_than, digest, versions })
    }

    /// Parses the output of [`ComparisonRequest::encode`].
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] for any other input.
    pub fn decode(mutation: &Mutation<'_>) -> Result<Self, DecodeError> {
        let EncodedRequest { last, newer_than, digest, versions } =
            mutation.value.and_then(Packed::read).ok_or(DecodeError)?;
        let range = first_token(mutation).and_then(|first| TokenRange::new(first, last));
        let range = range.filter(|_| versions.iter().count() <= RECENT_COUNT_MAX);
        let list = || Summary::Versions(versions.iter().collect());
        let summary = digest.map_or_else(list, Summary::Digest);
        Ok(Self { range: range.ok_or(DecodeError)?, newer_than, summary })
    }
}

/// Returns the first token of a request or reply, which selects the shard.
pub fn first_token(mutation: &Mutation<'_>) -> Option<Token> {
    Some(Token(u64::from_be_bytes(mutation.key.try_into().ok()?)))
}

pub(super) fn encode_carrier<'a>(first: Token, message: &impl Packed<'a>) -> AlignedVec {
    let mut value = Vec::new();
    message.write(&mut value);
    mutation::encode(&carrier(&first.0.to_be_bytes(), &value))
}

/// Builds a [`ComparisonReply::Records`].
#[derive(Debug, Default)]
pub struct RecordsWriter {
    deleted: Vec<u8>,
    records: Vec<u8>,
}

impl RecordsWriter {
    /// Starts a reply without records. The `deleted` versions come from the request.
    pub fn new(deleted: &[(Token, Version)]) -> Self {
        let mut writer = Self::default();
        pack_all(&mut writer.deleted, deleted.iter().copied());
        writer
    }

    /// Appends a record.
    pub fn push(&mut self, record: &Mutation<'_>) {
        record.pack(&mut self.records);
    }

    /// Returns the size of the records, in bytes.
    pub const fn len(&self) -> usize {
        self.records.len()
    }

    /// Returns true if there are no records.
    pub const fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Serializes the reply as a mutation. `next` is the first token of the next request.
    #[must_use]
    pub fn finish(self, next: Option<Token>) -> AlignedVec {
        let (deleted, records) = (List::new(&self.deleted), List::new(&self.records));
        ComparisonReply::Records(Records { next, deleted, records }).encode()
    }
}

impl<'a> ComparisonReply<'a> {
    /// Serializes the reply as a mutation.
    #[must_use]
    pub fn encode(&self) -> AlignedVec {
        encode_carrier(Token::MIN, self)
    }

    /// Reads the output of [`ComparisonReply::encode`] in place.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] for any other input.
    pub fn decode(mutation: &Mutation<'a>) -> Result<Self, DecodeError> {
        match mutation.value.and_then(Self::read) {
            Some(Self::Records(it)) if it.iter().any(|it| it.1.version == Version::ZERO) => {
                Err(DecodeError)
            }
            reply => reply.ok_or(DecodeError),
        }
    }
}

impl<'a> Records<'a> {
    /// Returns the requester's versions that were deleted everywhere, and whose tombstones are
    /// already purged.
    pub fn deleted(&self) -> impl Iterator<Item = (Token, Version)> {
        self.deleted.iter()
    }

    /// Iterates over the records, each with its archive.
    pub fn iter(&self) -> impl Iterator<Item = (&'a [u8], Mutation<'a>)> {
        List::<&[u8]>::new(self.records.bytes()).iter().zip(self.records.iter())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::model::NodeId;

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
        let subranges = [Digest { count: 1, sum: 2 }; SUBRANGE_COUNT];
        for reply in [
            ComparisonReply::Equal,
            ComparisonReply::TooMany,
            ComparisonReply::Subranges(subranges),
        ] {
            let bytes = reply.encode();
            assert_eq!(ComparisonReply::decode(&mutation::access(&bytes).unwrap()), Ok(reply));
        }
        let mut writer = RecordsWriter::new(&versions(2));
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
        let found: Vec<_> = records.iter().map(|it| it.1).collect();
        assert_eq!(found, [record(b"a"), record(b"bc")]);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_read_without_a_panic(key: Vec<u8>, value: Vec<u8>) {
            let mutation = Mutation::new(&key, Some(&value), carrier(&[], &[]).version);
            drop(ComparisonRequest::decode(&mutation));
            if let Ok(ComparisonReply::Records(records)) = ComparisonReply::decode(&mutation) {
                prop_assert!(records.iter().count() <= value.len());
            }
        }
    }
}
