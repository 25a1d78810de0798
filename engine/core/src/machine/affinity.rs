//! Detects a connection whose keys mostly belong to one other core.
//!
//! This is a weighted majority vote (Boyer and Moore, "MJRTY", 1981). A request for the candidate
//! core adds one to its lead, and any other request subtracts three, so the lead grows only while
//! more than three quarters of the requests go to the candidate. A smaller majority may win by
//! chance. After a move, the same workload cannot move the connection back.

const OTHER_REQUEST_WEIGHT: usize = 3;
/// The lead at which forwarding has cost more than a move. With keys that are spread evenly over two
/// cores, it occurs by chance once in 10^9 requests.
const LEAD_NEEDED: usize = 32;

/// The vote of one connection. Each operation takes constant time.
#[derive(Clone, Copy, Debug, Default)]
pub struct Affinity {
    candidate: usize,
    lead: usize,
}

impl Affinity {
    /// Counts a request that was forwarded to `core`.
    #[inline]
    pub fn record_forwarded(&mut self, core: usize) {
        if self.lead == 0 || self.candidate == core {
            *self = Self { candidate: core, lead: (self.lead + 1).min(2 * LEAD_NEEDED) };
        } else {
            self.record_local(1);
        }
    }

    /// Counts requests for keys of the connection's current core.
    #[inline]
    pub const fn record_local(&mut self, count: usize) {
        self.lead = self.lead.saturating_sub(count * OTHER_REQUEST_WEIGHT);
    }

    /// Decides the vote for `core`.
    pub(crate) const fn elect(&mut self, core: usize) {
        *self = Self { candidate: core, lead: LEAD_NEEDED };
    }

    /// Returns the core to which the connection should move, and then starts a new vote.
    #[inline]
    pub fn take_winner(&mut self) -> Option<usize> {
        (self.lead >= LEAD_NEEDED).then(|| std::mem::take(self).candidate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first winner for a connection on core 0 that draws its keys' cores from `cores`.
    fn winner(cores: &[usize]) -> Option<usize> {
        let (mut affinity, mut rng) = (Affinity::default(), fastrand::Rng::with_seed(1));
        (0..100_000).find_map(|_| {
            match cores[rng.usize(..cores.len())] {
                0 => affinity.record_local(1),
                core => affinity.record_forwarded(core),
            }
            affinity.take_winner()
        })
    }

    #[test]
    fn only_a_clear_majority_wins() {
        assert_eq!(winner(&[1]), Some(1));
        assert_eq!(winner(&[0, 1, 2, 2, 2, 2, 2, 2, 2, 2]), Some(2));
        for cores in [&[0, 1][..], &[0, 0, 1], &[1, 2], &[0]] {
            assert_eq!(winner(cores), None, "{cores:?}");
        }
    }
}
