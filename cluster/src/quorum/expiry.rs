//! Key expiry, which only the coordinator of a request evaluates.
//!
//! Expiry is data: a record keeps its version, value and expiry for as long as it exists, and
//! replicas return it as they accepted it. The coordinator evaluates the returned record once, with
//! a single `now`.
//!
//! - Below `linearizable`, a record that has expired by the coordinator's clock is treated as
//!   absent, and nothing is written.
//! - At `linearizable`, no client sees a key as expired until a tombstone has been chosen over
//!   exactly that version. The key therefore expires once for all clients, early by at most the
//!   amount that one proposer's clock is ahead of true time. A read-modify-write treats an expired
//!   record as absent in its own round, which chooses the tombstone if it writes nothing else.
//! - A coordinator whose clock differs from most others by more than the allowed drift does not
//!   evaluate keys that expire between the two times, because it would expire them too early or too
//!   late.
//!
//! # Freed values
//!
//! A replica may free the value of a record that has expired on every clock. The mutation then has
//! an expiry but no value, and counts as expired regardless of any clock. It does not conflict with
//! a record of the same version that still has its value: for equal versions, the one with the
//! value wins. The result therefore depends on which replicas were read, but not on the order of
//! their replies.

use std::rc::Rc;

use super::op::Rank;
use crate::model::Version;
use crate::mutation::{self, Archive, Draft, Mutation};
use crate::time::WallTime;

/// Returns true if a record has expired at `wall`. A tombstone never expires.
pub(super) fn is_expired(record: &Mutation<'_>, wall: WallTime) -> bool {
    match (record.value, record.expires_at) {
        (_, None) => false,
        (None, Some(_)) => true,
        (Some(_), Some(expires_at)) => expires_at <= wall,
    }
}

/// Returns the expiry of a serialized record, whether past or future.
pub(super) fn expires_at(record: Option<&Archive>) -> Option<WallTime> {
    mutation::access_local(record?).expires_at
}

/// Returns true if a serialized record has expired at `wall`, and false without a record.
pub(super) fn is_archive_expired(record: Option<&Archive>, wall: WallTime) -> bool {
    record.is_some_and(|it| is_expired(&mutation::access_local(it), wall))
}

/// Returns the record as a client may see it, with the value removed if it has expired.
pub(super) fn apply_expiry(record: Option<Archive>, wall: WallTime) -> Option<Archive> {
    let record = record?;
    let decoded = mutation::access_local(&record);
    if is_expired(&decoded, wall) {
        return Some(Rc::new(mutation::encode(&Mutation { value: None, ..decoded })));
    }
    Some(record)
}

/// Returns the record that a read-modify-write proposes, or a tombstone if the new value has
/// already expired.
pub(super) fn proposal(draft: &mut Draft, ballot: Version, wall: WallTime) -> Archive {
    if is_expired(&draft.mutation(), wall) {
        return tombstone(draft.mutation().key, ballot);
    }
    draft.stamp(ballot)
}

pub(super) fn tombstone(key: &[u8], version: Version) -> Archive {
    Rc::new(mutation::encode(&Mutation::new(key, None, version)))
}

/// Returns the rank of a record, which orders the replicas' records for a key.
pub(super) fn rank_of(record: Option<&Mutation<'_>>) -> Rank {
    Rank {
        version: record.map_or(Version::ZERO, |it| it.version),
        has_value: record.is_some_and(|it| it.value.is_some()),
    }
}
