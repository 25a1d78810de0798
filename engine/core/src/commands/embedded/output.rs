//! The arguments and results of operations.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use gridkv_cluster::{NodeId, Timestamp, Version};

use super::queues::{Attempt, QueueCounts};
use crate::error::Error;
use crate::shard::{SetOutcome, Versioned};
use crate::types::StreamId;

/// An end of a list, sorted set or stream. The front of a sorted set has the lowest score.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "commands", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub enum End {
    /// The left end, at index 0.
    Front,
    /// The right end.
    Back,
}

/// The ID of a stream entry. The default precedes all entries. It is displayed as Redis clients
/// see it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "commands", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub struct EntryId {
    /// The Unix time in milliseconds at which the entry was added, unless a client chose the ID.
    pub millis: u64,
    /// Distinguishes the entries of one millisecond.
    pub sequence: u64,
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.millis, self.sequence)
    }
}

impl From<StreamId> for EntryId {
    fn from(id: StreamId) -> Self {
        Self { millis: id.millis(), sequence: id.sequence() }
    }
}

impl From<EntryId> for StreamId {
    fn from(id: EntryId) -> Self {
        Self::new(id.millis, id.sequence)
    }
}

/// An entry of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "commands", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
#[non_exhaustive]
pub struct StreamEntry {
    /// Its position in the stream.
    pub id: EntryId,
    /// Names and values, in the order in which they were given.
    pub fields: Vec<(Vec<u8>, Vec<u8>)>,
}

/// An entry that a consumer group has delivered, and that has not been acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "commands", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
#[non_exhaustive]
pub struct PendingEntry {
    /// Its position in the stream.
    pub id: EntryId,
    /// The consumer that has received it last.
    pub consumer: Vec<u8>,
    /// The time since that delivery.
    pub idle_time: Duration,
    /// The number of its deliveries.
    pub delivery_count: u64,
}

/// A [`Version`] as part of an operation or its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "commands", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub struct VersionParts(u64, u16);

impl From<Version> for VersionParts {
    fn from(Version { timestamp, node }: Version) -> Self {
        Self(timestamp.0, node.0)
    }
}

impl From<VersionParts> for Version {
    fn from(VersionParts(timestamp, node): VersionParts) -> Self {
        Self { timestamp: Timestamp(timestamp), node: NodeId(node) }
    }
}

/// A member of a sorted set, with its score.
pub type Scored = (Vec<u8>, f64);

/// Names and values of the fields of a hash.
pub type FieldMap = BTreeMap<Vec<u8>, Vec<u8>>;

/// Defines [`Output`] with one variant for each type, and the conversions.
macro_rules! outputs {
    ($($variant:ident($(#[$field:meta])* $type:ty),)+) => {
        /// The result of any [`Operation`](super::Operation). Small ones need no allocation.
        #[derive(Clone, Debug, PartialEq)]
        #[cfg_attr(feature = "commands", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
        pub enum Output {
            $(
                #[doc = concat!("A `", stringify!($type), "`.")]
                $variant($(#[$field])* $type),
            )+
        }

        $(
            impl From<$type> for Output {
                #[inline]
                fn from(value: $type) -> Self {
                    Self::$variant(value)
                }
            }

            impl FromOutput for $type {
                #[inline]
                fn from_output(output: Output) -> Result<Self, Error> {
                    if let Output::$variant(value) = output { Ok(value) } else { Err(MISMATCH) }
                }
            }
        )+
    };
}

outputs! {
    Unit(()),
    Bool(bool),
    Count(u64),
    Integer(i64),
    Score(f64),
    OptionalScore(Option<f64>),
    Rank(Option<(u64, f64)>),
    Written(Option<VersionParts>),
    TimeToLive(Option<Option<Duration>>),
    Versioned(#[cfg_attr(feature = "commands", rkyv(with = rkyv::with::Skip))] Option<Versioned>),
    Value(Option<Vec<u8>>),
    Values(Vec<Vec<u8>>),
    OptionalValues(Vec<Option<Vec<u8>>>),
    MemberPage((Vec<Vec<u8>>, u64)),
    Fields(FieldMap),
    FieldPage((FieldMap, u64)),
    Member(Option<Scored>),
    Members(Vec<Scored>),
    Id(EntryId),
    Entries(Vec<StreamEntry>),
    Pending(Vec<PendingEntry>),
    Attempt(Attempt),
    QueueCounts(QueueCounts),
}

impl Output {
    /// Returns an upper bound on its memory and on the size of its archive, apart from a constant.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        fn sum<'a>(strings: impl IntoIterator<Item = &'a Vec<u8>>) -> usize {
            strings.into_iter().map(|it| 64 + it.len()).sum()
        }
        match self {
            Self::Value(it) => sum(it),
            Self::Versioned(it) => sum(it.iter().map(|it| &it.value)),
            Self::Values(it) | Self::MemberPage((it, _)) => sum(it),
            Self::OptionalValues(it) => 16 * it.len() + sum(it.iter().flatten()),
            Self::Fields(it) | Self::FieldPage((it, _)) => sum(it.keys().chain(it.values())),
            Self::Member(it) => sum(it.iter().map(|it| &it.0)),
            Self::Members(it) => sum(it.iter().map(|it| &it.0)),
            Self::Entries(it) => sum(it.iter().flat_map(|it| &it.fields).flat_map(|(a, b)| [a, b])),
            Self::Pending(it) => sum(it.iter().map(|it| &it.consumer)),
            Self::Attempt(it) => sum(it.job.iter().map(|it| &it.payload)),
            _ => 0,
        }
    }
}

/// Only a faulty node can reply with a result of another type.
const MISMATCH: Error = Error::Unknown { why: gridkv_cluster::quorum::OpError::NoLeader };

/// The result type of an operation.
pub trait FromOutput: Sized + Send + 'static {
    /// Converts the result. Fails if the operation has another type.
    #[doc(hidden)]
    fn from_output(output: Output) -> Result<Self, Error>;
}

impl FromOutput for usize {
    fn from_output(output: Output) -> Result<Self, Error> {
        u64::from_output(output)?.try_into().map_err(|_| MISMATCH)
    }
}

impl FromOutput for SetOutcome {
    fn from_output(output: Output) -> Result<Self, Error> {
        let version = Option::<VersionParts>::from_output(output)?;
        Ok(version.map_or(Self::ConditionFailed, |it| Self::Written(it.into())))
    }
}

impl FromOutput for Output {
    #[inline]
    fn from_output(output: Output) -> Result<Self, Error> {
        Ok(output)
    }
}
