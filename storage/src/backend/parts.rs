//! Prelude for calling or delegating the sub-traits of a store: the traits, the types in their
//! signatures, and the `ambassador` macros.

pub use std::io;
pub use std::ops::RangeInclusive;
pub use std::rc::Rc;
pub use std::sync::Arc;
pub use std::time::Duration;

pub use bytes::Bytes;
pub use gridkv_cluster::anti_entropy::{Stalled, TokenRange};
pub use gridkv_cluster::model::edits::Edits;
pub use gridkv_cluster::wire::stream::{LogCursor, Sample, Survey};
pub use gridkv_cluster::{
    Instant, Mutation, Timestamp, Token, TokenKey, ValueType, Version, WallTime,
};

pub use super::shared::{ReadGate, SharedTable};
pub use super::{
    Accepted, Applied, Entry, Error, Eviction, HeadKey, KeyOrder, KeyRange, Keyspace, LentEdits,
    Log, LogPosition, LogStats, Lookup, Observer, Patch, ReadError, Record, Records, Replicable,
    Reporting, Reservation, Reserve, Revocable, Stats, Step, Ticket, ambassador_impl_Keyspace,
    ambassador_impl_Log, ambassador_impl_Records, ambassador_impl_Replicable,
};
// Keeps the trait methods in scope even if the importer shadows the trait names.
pub use super::{Keyspace as _, Log as _, Records as _, Replicable as _};
