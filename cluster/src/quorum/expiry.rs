//! Key expiry, which only the coordinator of a request or the leader of its slot evaluates.
//!
//! Expiry is data: a record keeps its version, value and expiry for as long as it exists, and
//! replicas return it as they accepted it. The coordinator evaluates the returned record once, with
//! a single `now`.
//!
//! - Below `linearizable`, a record that has expired by the coordinator's clock is treated as
//!   absent, and nothing is written.
//! - A slot leader that finds an expired record commits a tombstone before it replies. The key
//!   therefore expires once for all clients at `linearizable`.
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

use super::op::Rank;
use crate::model::Version;
use crate::model::mutation::Mutation;
use crate::model::time::WallTime;

/// Returns true if a record has expired at `wall`. A tombstone never expires.
pub(super) fn is_expired(record: &Mutation<'_>, wall: WallTime) -> bool {
    match (record.value, record.expires_at) {
        (_, None) => false,
        (None, Some(_)) => true,
        (Some(_), Some(expires_at)) => expires_at <= wall,
    }
}

/// Returns the rank of a record, which orders the replicas' records for a key.
pub(super) fn rank_of(record: Option<&Mutation<'_>>) -> Rank {
    Rank {
        version: record.map_or(Version::ZERO, |it| it.version),
        has_value: record.is_some_and(|it| it.value.is_some()),
    }
}
