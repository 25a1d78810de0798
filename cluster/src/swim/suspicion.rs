//! One suspicion: its duration, and the members that share it.
//!
//! A `Suspicion` is a leaf: it lives from the first missed answer to the refutation or the
//! declaration of death. With Lifeguard it starts long and shrinks with each member that missed an
//! answer, too. So a node that is itself in trouble, and alone with its suspicions, is slow to
//! declare others dead.

use std::collections::BTreeSet;
use std::time::Duration;

use super::config::Config;
use crate::model::MemberId;
use crate::time::Instant;

#[derive(Debug)]
pub(super) struct Suspicion {
    started_at: Instant,
    min: Duration,
    wanted: usize,
    by: BTreeSet<MemberId>,
    /// True when this node itself got no answer. It then keeps telling the suspected member.
    pub(super) is_own: bool,
    /// True when the suspected member was asked by its link.
    pub(super) is_asked: bool,
}

impl Suspicion {
    pub(super) fn new(config: &Config, now: Instant, live_count: usize, by: MemberId) -> Self {
        let wanted = config.confirmations_wanted(live_count);
        let min = config.suspicion_min(live_count);
        assert!(min > Duration::ZERO);
        let by = BTreeSet::from([by]);
        Self { started_at: now, min, wanted, by, is_own: false, is_asked: false }
    }

    /// Adds the suspicion of `by`. Returns true when it counts, so that the claim is worth
    /// spreading.
    pub(super) fn confirm(&mut self, by: MemberId) -> bool {
        assert!(!self.by.is_empty(), "a suspicion has a first voice");
        self.by.len() <= self.wanted && self.by.insert(by)
    }

    /// One of the members that share the suspicion.
    pub(super) fn voice(&self) -> MemberId {
        *self.by.first().expect("a suspicion has a first voice")
    }

    pub(super) fn deadline(&self, config: &Config) -> Instant {
        let confirmed = self.by.len() - 1;
        assert!(confirmed <= self.wanted);
        self.started_at + config.suspicion(self.min, confirmed, self.wanted)
    }

    /// Extends the suspicion, as by a time in which this node did not run.
    pub(super) fn postpone(&mut self, late: Duration) {
        self.started_at = self.started_at + late;
    }

    /// Begins the suspicion anew, since the member was heard.
    pub(super) fn begin_anew(&mut self, now: Instant) {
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
        let alone = suspicion.deadline(&config);
        assert!(!suspicion.confirm(MemberId(1)));
        assert_eq!(suspicion.deadline(&config), alone);
        assert!(suspicion.confirm(MemberId(2)));
        assert!(suspicion.deadline(&config) < alone);
        assert!(suspicion.confirm(MemberId(3)));
        assert!(suspicion.confirm(MemberId(4)));
        assert!(!suspicion.confirm(MemberId(5)));
        assert_eq!(suspicion.deadline(&config), Instant::ZERO + config.suspicion_min(100));
    }

    #[test]
    fn time_asleep_does_not_count() {
        let config = Config::lan();
        let mut suspicion = Suspicion::new(&config, Instant::ZERO, 3, MemberId(1));
        let before = suspicion.deadline(&config);
        suspicion.postpone(Duration::from_secs(30));
        assert_eq!(suspicion.deadline(&config), before + Duration::from_secs(30));
    }
}
