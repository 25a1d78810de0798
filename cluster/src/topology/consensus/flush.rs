//! Delays the result of a chosen flush until all clocks have passed its cutoff.
//!
//! A member that was unreachable during the decision keeps accepting writes until it learns of the
//! flush. To cover those writes, the cutoff is set ahead of the clocks
//! ([`Proposal::on_promise_timeout`]), which means that a write accepted shortly afterwards would
//! also be removed. The change request therefore completes only when no clock can issue a version
//! below the cutoff. Any write that starts after the result, on any node, survives.

use std::time::Duration;

use super::proposal::Proposal;
use super::{CHANGE_TIMEOUT, ChangeRequest, Consensus, FREEZE_TIME};
use crate::model::Timestamp;
use crate::model::time::Instant;
use crate::topology::{Epoch, Refusal};

/// A chosen flush whose change request is waiting for the clocks to pass the cutoff.
pub(super) struct PendingFlush {
    request: ChangeRequest,
    epoch: Epoch,
    cutoff: Timestamp,
    /// Earliest time at which every clock may have passed the cutoff.
    check_at: Instant,
}

impl Consensus {
    /// Completes the change requests that a chosen proposal satisfies: immediately, or for a flush,
    /// once all clocks have passed `cutoff`.
    pub(super) fn complete_requests(
        &mut self,
        now: Instant,
        requests: Vec<ChangeRequest>,
        cutoff: Option<Timestamp>,
    ) {
        let epoch = Epoch(self.stamp.epoch);
        for request in requests {
            match cutoff {
                Some(cutoff) if request.tag.is_some() => {
                    self.flushes.push(PendingFlush { request, epoch, cutoff, check_at: now });
                }
                _ => self.finish_request(&request, Ok(epoch)),
            }
        }
        self.complete_flushes(now);
    }

    /// Returns the earliest time at which a pending flush may complete.
    pub(super) fn flush_deadline(&self) -> Option<Instant> {
        self.flushes.iter().map(|flush| flush.check_at).min()
    }

    /// Completes the pending flushes whose cutoff all clocks have passed.
    pub(super) fn complete_flushes(&mut self, now: Instant) {
        let drift_max = self.local.drift_max;
        for flush in std::mem::take(&mut self.flushes) {
            if flush.check_at > now {
                self.flushes.push(flush);
                continue;
            }
            // Until then, a slow clock may issue versions that the flush removes.
            let safe_at = flush.cutoff.wall() + drift_max;
            let remaining = safe_at.saturating_since(self.wall);
            if self.wall > safe_at {
                self.finish_request(&flush.request, Ok(flush.epoch));
            } else if remaining > CHANGE_TIMEOUT + drift_max * 3 {
                // A clock is off by more than the drift limit. Fail instead of waiting, possibly
                // for hours. The flush has taken effect, so it must not be reported as refused.
                let request = ChangeRequest { has_sent_accept: true, ..flush.request };
                self.finish_request(&request, Err(Refusal::ClocksApart));
            } else {
                let check_at = now + remaining + Duration::from_millis(1);
                self.flushes.push(PendingFlush { check_at, ..flush });
            }
        }
    }
}

impl Proposal {
    /// Returns the flush cutoff if members' clocks may not have passed it when the proposal is
    /// chosen.
    pub(super) fn pending_cutoff(&self) -> Option<Timestamp> {
        // A member that has promised accepts no writes until its clock has passed the other
        // members' clocks at the time of the promise.
        let are_all_frozen = !self.has_promise_timed_out
            && self.context.drift_max + self.context.timeout <= FREEZE_TIME;
        let is_pending = self.change.is_flush() && !are_all_frozen;
        is_pending.then_some(Timestamp(self.value.flush_timestamp()))
    }
}
