//! Decides when a record has expired; only the coordinator of a request does this.
//!
//! Expiry is data: a record is version, value and expiry for as long as it exists, and replicas return
//! it as they accepted it. The coordinator of a request judges the returned record once, with one `now`.
//!
//! - Below `linearizable` a record that has expired by the coordinator's clock is absent, and
//!   nothing is written.
//! - At `linearizable` no client sees that a key has expired before a tombstone was chosen over
//!   exactly that version. So the key expires once, for all clients, and early by at most the
//!   distance of one proposer's clock ahead of the true time. A change treats an expired record as
//!   absent in its own round, which chooses the tombstone if it chooses nothing else.
//! - A coordinator whose clock differs from most others by more than the allowed drift does not
//!   judge keys that expire between the two times: it would end them too soon, or show them too
//!   long.
//!
//! # Values that were freed
//!
//! A replica may free the value of a record that has expired by every clock. The mutation then has
//! an expiry and no value, and counts as expired whatever a clock says. It does not contradict a
//! copy of the same version that still has its value: of equal versions the one with the value
//! counts. So the answer depends on the copies that were asked, not on the order of their answers.

use std::rc::Rc;

use super::op::Rank;
use crate::model::Version;
use crate::mutation::{self, Archive, Draft, Mutation};
use crate::time::WallTime;

/// True when a record has expired by this clock. A deletion never expires.
pub(super) fn is_over(record: &Mutation<'_>, wall: WallTime) -> bool {
    match (record.value, record.expires_at) {
        (_, None) => false,
        (None, Some(_)) => true,
        (Some(_), Some(expires_at)) => expires_at <= wall,
    }
}

/// The expiry of an archived record, past or future.
pub(super) fn expiry_of(record: Option<&Archive>) -> Option<WallTime> {
    mutation::access(record?).expect("a local archive is valid").expires_at
}

/// True when an archived record has expired by this clock; false without a record.
pub(super) fn is_archive_over(record: Option<&Archive>, wall: WallTime) -> bool {
    record.is_some_and(|it| is_over(&mutation::access(it).expect("a local archive is valid"), wall))
}

/// The record as a client may see it: without its value when it has expired.
pub(super) fn judged(record: Option<Archive>, wall: WallTime) -> Option<Archive> {
    if !is_archive_over(record.as_ref(), wall) {
        return record;
    }
    let record = record.expect("an expired record exists");
    let over = mutation::access(&record).expect("a local archive is valid");
    Some(Rc::new(mutation::encode(&Mutation { value: None, ..over })))
}

/// The record that a change proposes: a tombstone if the new value would expire at once.
pub(super) fn proposal(change: &mut Draft, ballot: Version, wall: WallTime) -> Archive {
    if is_over(&change.mutation(), wall) {
        return tombstone(change.mutation().key, ballot);
    }
    change.stamp(ballot)
}

pub(super) fn tombstone(key: &[u8], version: Version) -> Archive {
    Rc::new(mutation::encode(&Mutation::new(key, None, version)))
}

/// The rank of a record, which decides between two copies of a key.
pub(super) fn rank_of(record: Option<&Mutation<'_>>) -> Rank {
    Rank {
        version: record.map_or(Version::ZERO, |it| it.version),
        has_value: record.is_some_and(|it| it.value.is_some()),
    }
}
