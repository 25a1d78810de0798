//! Removals of everything that are decided, and whose change requests still wait for their results.
//!
//! A member that was silent when the others decided takes writes until it hears of the removal. For its sake the
//! removal lies ahead of the clocks ([`Proposal::press`](super::proposal::Proposal::press)), so that a write which
//! that member takes a moment later would be removed, too. The change request is over once no clock can give a version
//! that is removed: whatever begins after the result, on any node, stays.

use std::time::Duration;

use super::proposal::Proposal;
use super::{ATTEMPT, Agreement, ChangeRequest, FREEZE, WISH};
use crate::model::Timestamp;
use crate::time::Instant;
use crate::topology::{Epoch, Refusal};

/// A change request that everything be removed, which is fulfilled.
pub(super) struct Clearing {
    change_request: ChangeRequest,
    epoch: Epoch,
    cut: Timestamp,
    /// When every clock may have passed the cut.
    look_at: Instant,
}

impl Agreement {
    /// Ends the change requests that an attempt has fulfilled: at once, or when all clocks have passed what it removes.
    pub(super) fn fulfil(
        &mut self,
        now: Instant,
        requested: Vec<ChangeRequest>,
        cut: Option<Timestamp>,
    ) {
        let epoch = Epoch(self.stamp.epoch);
        for change_request in requested {
            match cut.filter(|_| change_request.tag.is_some()) {
                Some(cut) => {
                    self.clearings.push(Clearing { change_request, epoch, cut, look_at: now });
                }
                None => self.end_change_request(&change_request, Ok(epoch)),
            }
        }
        self.end_clearings(now);
    }

    /// Time at which the next of these change requests may be over.
    pub(super) fn clearing_at(&self) -> Option<Instant> {
        self.clearings.iter().map(|clearing| clearing.look_at).min()
    }

    /// Ends the change requests whose removal all clocks have passed.
    pub(super) fn end_clearings(&mut self, now: Instant) {
        let drift_max = self.own.drift_max;
        for clearing in std::mem::take(&mut self.clearings) {
            if clearing.look_at > now {
                self.clearings.push(clearing);
                continue;
            }
            // Until then a clock that is behind may give versions that are removed.
            let clear_at = clearing.cut.wall() + drift_max;
            let left = clear_at.saturating_since(self.wall);
            if self.wall > clear_at {
                self.end_change_request(&clearing.change_request, Ok(clearing.epoch));
            } else if left > WISH + drift_max * 3 {
                // Some clock is wrong by more than the limit: nobody waits for an hour.
                let change_request = ChangeRequest { is_voted_on: true, ..clearing.change_request };
                self.end_change_request(&change_request, Err(Refusal::ClocksApart));
            } else {
                let look_at = now + left + Duration::from_millis(1);
                self.clearings.push(Clearing { look_at, ..clearing });
            }
        }
    }
}

impl Proposal {
    /// The last timestamp that the attempt removes, if clocks of members may not have passed it when it is decided.
    pub(super) fn open_cut(&self) -> Option<Timestamp> {
        // Members that have promised take no writes before their clocks have passed the others' of that time.
        let are_all_still = !self.is_pressed && self.drift_max + ATTEMPT <= FREEZE;
        let is_open = self.change.removes() && !are_all_still;
        is_open.then_some(Timestamp(self.value.cleared_timestamp))
    }
}
