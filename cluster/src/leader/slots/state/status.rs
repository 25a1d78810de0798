//! What a plain request must know about its slot.
//!
//! A state takes several cache lines, and random keys find none of them in the CPU cache. Most slots are
//! idle, so a dense array of [`Summary`] answers for them.

use super::{Attempt, Request, SlotState, Slots};
use crate::leader::{Instance, Term};
use crate::quorum::{SlotStatus, View};
use crate::wire::message::Leadership;
use crate::{NodeId, Slot, Token, Version, WallTime, probe};

/// The part of a state that determines the status of an idle slot.
#[derive(Clone, Copy, Default)]
pub(super) struct Summary {
    /// The promised term.
    epoch: u32,
    counter: u32,
    leader: NodeId,
    is_serving: bool,
    /// True if only the state has the answer.
    is_incomplete: bool,
    /// The cohort whose open batch may write to the slot.
    cohort: Option<Slot>,
}

const _: () = assert!(size_of::<Summary>() == 16);

impl<R: Request> SlotState<R> {
    #[inline]
    pub(super) fn summary(&self) -> Summary {
        let Term { epoch, counter, leader } = self.head.promised;
        let epoch = u32::try_from(epoch);
        Summary {
            epoch: epoch.unwrap_or_default(),
            counter,
            leader,
            is_serving: self.is_serving(),
            is_incomplete: epoch.is_err()
                || self.head.has_records()
                || self.work.is_some()
                || self.absence_confirmed_at != WallTime::EPOCH,
            cohort: self.sharing.used_by.and(self.sharing.attached).map(|it| it.cohort),
        }
    }

    #[inline]
    fn is_serving(&self) -> bool {
        self.leader.as_ref().is_some_and(|it| it.is_serving && it.term == self.head.promised)
    }
}

impl<R: Request> Slots<R> {
    /// Returns what a plain request for `token` must know about its slot.
    #[inline]
    pub fn status(&self, view: &View, token: Token) -> SlotStatus {
        let is_pending = |cohort| {
            let shared = self.get(Instance::shared(cohort));
            shared.is_some_and(|it| it.head.pending_version(token) != Version::ZERO)
        };
        let summary = self.table.summary(token.slot());
        let Some(&Summary { epoch, counter, leader, is_serving, .. }) =
            summary.filter(|it| !it.is_incomplete && !it.cohort.is_some_and(is_pending))
        else {
            return self.full_status(view, token);
        };
        let term = Term { epoch: epoch.into(), counter, leader };
        let status = SlotStatus {
            leadership: leadership(view, token, term, is_serving),
            snapshot_cut: self.snapshot_cut,
            ..SlotStatus::default()
        };
        if probe::checks_protocol() {
            assert_eq!(status, self.full_status(view, token), "a summary agrees with its state");
        }
        status
    }

    /// Prefetches what [`Slots::status`] reads of an idle slot.
    #[inline]
    pub fn prefetch_status(&self, slot: Slot) {
        self.table.summary(slot).into_iter().for_each(R::prefetch);
    }

    #[inline(never)]
    fn full_status(&self, view: &View, token: Token) -> SlotStatus {
        let Some(state @ SlotState { head, work, sharing, .. }) = self.get(token.slot()) else {
            return SlotStatus { snapshot_cut: self.snapshot_cut, ..SlotStatus::default() };
        };
        let is_reserved = work.as_ref().is_some_and(|it| {
            it.reservation.is_some() || it.first_attempt().is_some_and(Attempt::is_strict)
        });
        let attached = sharing.used_by.and(sharing.attached);
        let shared = attached.and_then(|it| self.get(Instance::shared(it.cohort)));
        let shared = shared.filter(|it| sharing.used_by == Some(it.head.accepted().sequence));
        let shared = shared.map_or(Version::ZERO, |it| it.head.pending_version(token));
        SlotStatus {
            leadership: leadership(view, token, head.promised, state.is_serving()),
            pending: head.pending_version(token).max(shared),
            is_reserved,
            snapshot_cut: self.snapshot_cut,
            absence_confirmed_at: state.absence_confirmed_at,
        }
    }
}

#[inline]
fn leadership(view: &View, token: Token, promised: Term, is_serving: bool) -> Leadership {
    if promised.counter == 0 {
        Leadership::None
    } else if promised.epoch != view.slot_epoch(token) {
        Leadership::Outdated
    } else if is_serving {
        Leadership::Serving(promised.counter, promised.leader.0)
    } else {
        Leadership::Promised(promised.counter, promised.leader.0)
    }
}
