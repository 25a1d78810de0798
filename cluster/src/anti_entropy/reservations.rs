//! Postpones the plain writes that a slot's leader has put off (rule P4 of [`crate::leader`]).
//!
//! The other replicas store such a write at once. If the leader fetched it from them, it would invalidate the
//! transaction for which the slot is reserved, and so every attempt that takes longer than a round of
//! [garbage collection](crate::topology::gc).
//!
//! A round needs only the records up to the fence, so its comparisons succeed without newer ones. This core
//! then reports a floor below them, which keeps the fence from passing them. A comparison that anything else
//! waits for postpones nothing.

use std::time::Duration;

use super::pass::Pass;
use super::section::Peer;
use super::{AntiEntropy, Versions};
use crate::model::Timestamp;
use crate::model::mutation::Mutation;
use crate::model::time::Now;
use crate::probe;

/// A write that no coordinator delivers holds up garbage collection for at most this long.
const AGE_MAX: Duration = Duration::from_secs(600);

impl AntiEntropy {
    /// Returns true if `pass` leaves the record to a later one.
    pub(super) fn try_postpone(
        &self,
        now: Now,
        versions: &impl Versions,
        pass: &mut Pass,
        &Mutation { key, version, .. }: &Mutation<'_>,
    ) -> bool {
        let Some(view) = self.view.as_ref().filter(|_| pass.may_postpone) else { return false };
        let is_postponed = version > view.topology.gc.fence()
            && !version.is_from_leader()
            && now.wall < version.timestamp.wall() + AGE_MAX
            && versions.is_reserved(view.placement.token(key));
        if is_postponed {
            probe!(true, "a comparison postpones a write");
            pass.postponed = pass.postponed.into_iter().chain([version.timestamp]).min();
        }
        is_postponed
    }

    /// Lowers the floor of a round below all postponed records.
    pub(super) fn below_postponed(&self, floor: Timestamp) -> Timestamp {
        let postponed = self.sections.iter().flat_map(|it| &it.peers).filter_map(|it| it.postponed);
        postponed.map(|it| Timestamp(it.0.saturating_sub(1))).fold(floor, Timestamp::min)
    }
}

impl Peer {
    /// Returns true if the next comparison only repeats one that is still valid.
    pub(super) fn may_postpone(&self) -> bool {
        self.started_at.is_some() && !self.has_missed_writes()
    }

    /// Invalidates the last comparison if it has postponed a record.
    pub(super) const fn require_postponed(&mut self) {
        if self.postponed.take().is_some() {
            self.started_at = None;
        }
    }
}
