//! Read leases: a quorum promises not to elect another leader for a time, during which the leader
//! serves linearizable reads without messages (Gray and Cheriton, 1989).
//!
//! Only durations are transmitted, so wall clocks may be arbitrarily wrong. A replica's monotonic
//! clock may run up to 25% faster than the leader's. Grants are not durable, so a replica that has
//! just started promises nothing for the duration of one lease.

use std::time::Duration;

use crate::model::NodeId;
use crate::model::time::{Instant, Now, WallTime};

/// A leader's lease. The default has expired.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lease {
    expires_at: Instant,
    /// Checked as well, because the monotonic clock of a suspended machine stops.
    wall_expires_at: WallTime,
}

impl Lease {
    /// Creates the lease that a quorum granted for `duration`, in response to a request at `sent`.
    pub fn new(sent: Now, duration: Duration) -> Self {
        let usable = duration * 4 / 5;
        Self { expires_at: sent.at + usable, wall_expires_at: sent.wall + usable }
    }

    /// Returns the two deadlines as numbers, for storage in atomic variables.
    pub const fn to_words(self) -> [u64; 2] {
        [self.expires_at.as_nanos(), self.wall_expires_at.as_millis()]
    }

    /// The inverse of [`Lease::to_words`].
    pub const fn from_words([nanos, millis]: [u64; 2]) -> Self {
        Self {
            expires_at: Instant::from_nanos(nanos),
            wall_expires_at: WallTime::from_millis(millis),
        }
    }

    /// Returns true if no other leader can have been elected by `now`.
    pub fn is_valid(self, now: Now) -> bool {
        now.at < self.expires_at && now.wall < self.wall_expires_at
    }
}

/// The lease that one replica has granted for a slot. The default has expired.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeaseGrant {
    holder: NodeId,
    expires_at: Instant,
    /// True if a candidate is waiting for the lease to expire.
    is_contested: bool,
}

impl LeaseGrant {
    /// Grants or extends the lease. Returns false if that would starve a candidate.
    pub fn extend(&mut self, now: Instant, holder: NodeId, duration: Duration) -> bool {
        let is_free = !self.is_contested || now >= self.expires_at + duration;
        if is_free {
            *self = Self { holder, expires_at: now + duration, is_contested: false };
        }
        is_free
    }

    /// Returns true if the replica may promise a term of `candidate`.
    pub fn admit(&mut self, now: Instant, candidate: NodeId) -> bool {
        let is_admitted = now >= self.expires_at || candidate == self.holder;
        self.is_contested |= !is_admitted;
        is_admitted
    }
}
