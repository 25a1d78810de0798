//! A suspicion of one member: its timeout and the members that have confirmed it.
//!
//! A `Suspicion` exists from the first failed probe until the member refutes it or is declared
//! dead. With Lifeguard, the timeout starts long and shrinks with each independent confirmation. A
//! node that is itself degraded, and whose suspicions are unconfirmed, is therefore slow to declare
//! others dead.

use std::collections::BTreeSet;
use std::time::Duration;

use super::config::Config;
use crate::model::MemberId;
use crate::model::time::Instant;

#[derive(Debug)]
pub(super) struct Suspicion {
    started_at: Instant,
    timeout_min: Duration,
    /// Number of confirmations that reduce the timeout to its minimum.
    confirmations_expected: usize,
    /// The originator and at most the expected number of confirmers.
    accusers: BTreeSet<MemberId>,
    /// True if this node's own probe failed. It then keeps notifying the suspected member.
    pub(super) is_local: bool,
    /// True if the suspected member has been contacted over its link.
    pub(super) is_contacted: bool,
}

impl Suspicion {
    pub(super) fn new(config: &Config, now: Instant, live_count: usize, accuser: MemberId) -> Self {
        let expected = config.confirmations_expected(live_count);
        let timeout_min = config.suspicion_min(live_count);
        assert!(timeout_min > Duration::ZERO);
        Self {
            started_at: now,
            timeout_min,
            confirmations_expected: expected,
            accusers: [accuser].into(),
            is_local: false,
            is_contacted: false,
        }
    }

    /// Returns true if the confirmation counts, in which case the claim should be disseminated.
    pub(super) fn confirm(&mut self, accuser: MemberId) -> bool {
        assert!(!self.accusers.is_empty(), "a suspicion has an originator");
        self.accusers.len() <= self.confirmations_expected && self.accusers.insert(accuser)
    }

    pub(super) fn any_accuser(&self) -> MemberId {
        *self.accusers.first().expect("a suspicion has an originator")
    }

    pub(super) fn deadline(&self, config: &Config) -> Instant {
        let confirmed = self.accusers.len() - 1;
        assert!(confirmed <= self.confirmations_expected);
        self.started_at
            + config.suspicion_timeout(self.timeout_min, confirmed, self.confirmations_expected)
    }

    /// Extends the timeout, for example by the length of a pause of this node.
    pub(super) fn postpone(&mut self, delay: Duration) {
        self.started_at = self.started_at + delay;
    }

    /// Restarts the timeout because the member was heard from.
    pub(super) fn restart_timer(&mut self, now: Instant) {
        self.started_at = self.started_at.max(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suspicion_counts_each_confirmation_once() {
        let config = Config::lan();
        let mut suspicion = Suspicion::new(&config, Instant::ZERO, 100, MemberId(1));
        let unconfirmed = suspicion.deadline(&config);
        assert!(!suspicion.confirm(MemberId(1)));
        assert_eq!(suspicion.deadline(&config), unconfirmed);
        assert!(suspicion.confirm(MemberId(2)));
        assert!(suspicion.deadline(&config) < unconfirmed);
        assert!(suspicion.confirm(MemberId(3)));
        assert!(suspicion.confirm(MemberId(4)));
        assert!(!suspicion.confirm(MemberId(5)));
        assert_eq!(suspicion.deadline(&config), Instant::ZERO + config.suspicion_min(100));
    }

    #[test]
    fn pause_extends_suspicion_timeout() {
        let config = Config::lan();
        let mut suspicion = Suspicion::new(&config, Instant::ZERO, 3, MemberId(1));
        let before = suspicion.deadline(&config);
        suspicion.postpone(Duration::from_secs(30));
        assert_eq!(suspicion.deadline(&config), before + Duration::from_secs(30));
    }
}
