//! The requests and replies with which anti-entropy [streams](crate::anti_entropy) a peer's write-ahead log.
//!
//! They are sent like those of a [comparison](super::anti_entropy), and concern one shard of the peer.

use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};

use super::anti_entropy::{DecodeError, encode_carrier};
use crate::model::Version;
use crate::model::archive::{List, Nested, Packed, Unaligned, packed};
use crate::model::mutation::Mutation;
use crate::model::token::Token;

/// A place in the write-ahead log of one shard. Only its store can interpret it. Later places are greater, and
/// the default is the start.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize,
)]
pub struct LogCursor(#[rkyv(with = Unaligned)] pub u64);

/// Tokens whose records are wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct WantedRange {
    /// The first token.
    pub first: Token,
    /// The last token.
    pub last: Token,
    /// The epoch in which the replicas of their slots last changed.
    #[rkyv(with = Unaligned)]
    pub epoch: u64,
}

/// Returns the one among ascending `ranges` that contains `token`, in logarithmic time.
pub fn find_range(ranges: &[WantedRange], token: Token) -> Option<&WantedRange> {
    ranges.get(ranges.partition_point(|it| it.last < token)).filter(|it| it.first <= token)
}

/// What a [`StreamRequest`] asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum StreamAction {
    /// A [`Survey`]. It is empty if the store has fewer records than this.
    Survey(#[rkyv(with = Unaligned)] u64),
    /// The next records from the first cursor on, up to the second.
    Read(LogCursor, LogCursor),
}

/// A request about the records in the log of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct StreamRequest<'a> {
    /// Selects a survey or records. The cursors of a read are valid only in the log of the shard that issued them.
    pub action: StreamAction,
    /// The tokens to include, in ascending order.
    #[rkyv(with = Nested)]
    pub ranges: List<'a, WantedRange>,
}

/// A record that was chosen at random.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Sample {
    /// The token of its key.
    pub token: Token,
    /// Its version.
    pub version: Version,
    /// Its place in the log.
    pub cursor: LogCursor,
    /// The size of the log before it, in bytes.
    #[rkyv(with = Unaligned)]
    pub preceding_bytes: u64,
}

/// The size of a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Survey {
    /// The approximate number of wanted records that are the newest of their keys.
    #[rkyv(with = Unaligned)]
    pub record_count: u64,
    /// The bytes of all records.
    #[rkyv(with = Unaligned)]
    pub bytes: u64,
    /// The place after the last record.
    pub end: LogCursor,
}

/// The reply to a [`StreamRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum StreamReply<'a> {
    /// The size of the log, and samples of the wanted records in log order.
    Survey(Survey, #[rkyv(with = Nested)] List<'a, Sample>),
    /// The place at which to continue, and the records before it. There may be none.
    Records(LogCursor, #[rkyv(with = Nested)] List<'a, Mutation<'a>>),
}

packed!(WantedRange, Sample, StreamRequest<'a>, StreamReply<'a>);

impl<'a> StreamRequest<'a> {
    /// Serializes the request as a mutation for the shard of `token`.
    #[must_use]
    pub fn encode(&self, token: Token) -> AlignedVec {
        encode_carrier(token, self)
    }

    /// Reads the output of [`StreamRequest::encode`] in place.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] for any other input.
    pub fn decode(mutation: &Mutation<'a>) -> Result<Self, DecodeError> {
        mutation.value.and_then(Self::read).ok_or(DecodeError)
    }
}

impl<'a> StreamReply<'a> {
    /// Serializes the reply as a mutation.
    #[must_use]
    pub fn encode(&self) -> AlignedVec {
        encode_carrier(Token::MIN, self)
    }

    /// Reads the output of [`StreamReply::encode`] in place.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] for any other input.
    pub fn decode(mutation: &Mutation<'a>) -> Result<Self, DecodeError> {
        match mutation.value.and_then(Self::read) {
            Some(Self::Records(_, it)) if it.iter().any(|it| it.version == Version::ZERO) => {
                Err(DecodeError)
            }
            reply => reply.ok_or(DecodeError),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::wire::message::carrier;

    proptest! {
        #[test]
        fn arbitrary_bytes_are_read_without_a_panic(value: Vec<u8>) {
            let mutation = carrier(&[], &value);
            if let Ok(request) = StreamRequest::decode(&mutation) {
                prop_assert!(request.ranges.iter().count() <= value.len());
            }
            if let Ok(StreamReply::Survey(_, samples)) = StreamReply::decode(&mutation) {
                prop_assert!(samples.iter().count() <= value.len());
            }
        }
    }
}
