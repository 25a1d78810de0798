//! Bounds the time for which a member acts on outdated users.
//!
//! A member holds a lease for [`DURATION`] from the start of its latest [catalog](crate::catalog)
//! exchanges with a majority. A change that a majority has stored is acknowledged once all members
//! have it, or [`DURATION`] later. See Gray and Cheriton, "Leases" (SOSP 1989).
//!
//! # Invariants
//!
//! - A member with a valid lease knows every acknowledged change.
//! - A member without one delays its clients for a bounded time. It then uses the users that it
//!   knows, so that its available slots stay usable, until it reaches a majority again.

use std::time::Duration;

use crate::Instant;

/// How long a lease lasts.
pub const DURATION: Duration = Duration::from_secs(2);
/// The age of an exchange at which it is repeated.
pub const RENEWAL_AGE: Duration = Duration::from_millis(600);
/// How long clients wait for a new lease, while a majority does not or does seem reachable.
const MINORITY_WAIT: Duration = Duration::from_secs(1);
const MAJORITY_WAIT: Duration = Duration::from_secs(5);
/// A member that has just started seems to be in a minority until it has found the others.
const STARTUP_WAIT: Duration = Duration::from_secs(3);

/// Returns the end of a lease, given the start of the latest exchange with each member, including
/// this one. O(n log n).
pub fn expiry(exchanges: impl Iterator<Item = Option<Instant>>) -> Option<Instant> {
    let mut times: Vec<_> = exchanges.collect();
    times.sort_unstable();
    Some(times[times.len().checked_sub(1)? / 2]? + DURATION)
}

/// The members to which a node has connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contact {
    /// At most half of them, including itself.
    Minority,
    /// More than half.
    Majority,
}

/// Whether a member may act on the users that it knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// Its lease is valid, so its clients are served without waiting.
    Current,
    /// Its clients wait for a lease.
    Waiting,
    /// It has stopped waiting, and its users may be outdated.
    Isolated,
}

/// One core's view of the lease.
#[derive(Debug, Default)]
pub struct UserLease {
    expires_at: Option<Instant>,
    waiting_since: Option<Instant>,
    last_update: Option<(Instant, Contact)>,
}

impl UserLease {
    /// Returns true if no [update](Self::update) is needed yet.
    #[inline]
    pub fn is_valid(&self, now: Instant) -> bool {
        Some(now) < self.expires_at
    }

    /// Applies the latest [`expiry`]. Without a lease, call this several times per second.
    pub fn update(
        &mut self,
        now: Instant,
        expires_at: Option<Instant>,
        contact: Contact,
    ) -> Standing {
        self.expires_at = expires_at;
        // After a stall or a partition, a renewal needs time to succeed.
        let is_back = self.last_update.replace((now, contact)).is_some_and(|(at, previous)| {
            now >= at + DURATION || (previous, contact) == (Contact::Minority, Contact::Majority)
        });
        self.waiting_since.take_if(|_| is_back);
        if self.is_valid(now) {
            self.waiting_since = None;
            return Standing::Current;
        }
        let wait = match contact {
            Contact::Majority => MAJORITY_WAIT,
            Contact::Minority if expires_at.is_none() => STARTUP_WAIT,
            Contact::Minority => MINORITY_WAIT,
        };
        if now < *self.waiting_since.get_or_insert(now) + wait {
            Standing::Waiting
        } else {
            Standing::Isolated
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Contact::{Majority, Minority};
    use super::Standing::{Current, Isolated, Waiting};
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(seconds)
    }

    #[test]
    fn lease_needs_a_majority() {
        let times = [Some(at(9)), None, Some(at(5)), Some(at(1))];
        let expiries = [1, 2, 3, 4].map(|count| expiry(times.into_iter().take(count)));
        assert_eq!(expiries, [Some(at(11)), None, Some(at(7)), Some(at(3))]);
    }

    #[test]
    fn starting_member_waits_to_find_the_others() {
        let mut lease = UserLease::default();
        let standings = [0, 1, 2, 3].map(|now| lease.update(at(now), None, Minority));
        assert_eq!(standings, [Waiting, Waiting, Waiting, Isolated]);
    }

    #[test]
    fn clients_wait_again_after_stall_or_partition() {
        let mut lease = UserLease::default();
        for (now, contact, expected) in [
            (1, Minority, Current),
            (2, Minority, Waiting),
            (3, Minority, Isolated),
            (20, Minority, Waiting),
            (21, Minority, Isolated),
        ] {
            assert_eq!(lease.update(at(now), Some(at(2)), contact), expected, "{now}");
        }
        assert!((22..27).all(|now| lease.update(at(now), None, Majority) == Waiting));
        assert_eq!(lease.update(at(27), None, Majority), Isolated);
    }
}
