//! Elects leaders in the background after a restart or a failover, so that no request waits for that (C8).
//!
//! A slot's *preferred* replica is the first one that gossip has not declared failed. Whenever that may have
//! changed, a core visits its slots that have had a leader. It campaigns for those that prefer it, and
//! offers the others that it leads to their preferred replicas. These are ordinary elections. Those of one
//! step share their envelopes and their syncs.
//!
//! # Invariants
//!
//! - A slot without a term in its current epoch stays without one.
//! - A slot holds at most [`ATTEMPT_COUNT_MAX`] elections for each change of the members or offer.
//! - Nothing is due while no slot is pending.

use std::collections::BTreeSet;
use std::time::Duration;

use super::outbox::Address;
use super::state::SlotState;
use super::{Host, Request, SlotDriver, Slots};
use crate::leader::{Instance, Message};
use crate::model::token::slot_set::SlotSet;
use crate::quorum::{Level, View};
use crate::{Instant, NodeId, Slot, Token, probe};

/// The ID of the [`Message::Preempted`] with which a leader offers a slot. No request has it.
pub(super) const OFFER_ID: u64 = u64::MAX;

/// The number of elections in flight. Each has its replicas compute a digest of the slot.
const CANDIDATE_COUNT_MAX: usize = 64;
/// The same in an overloaded cluster (F7). With none, a lasting load would leave all elections to requests.
const OVERLOAD_CANDIDATE_COUNT_MAX: usize = 8;
/// The first attempt may only learn of the terms that this node has missed.
const ATTEMPT_COUNT_MAX: u8 = 3;
const STEP_INTERVAL: Duration = Duration::from_millis(2);
/// The pause between two passes over the pending slots. It doubles while no election starts.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The progress of a core.
#[derive(Default)]
pub(super) struct Takeovers {
    pending: SlotSet,
    /// Where the current pass continues, unless it has ended.
    cursor: Option<Token>,
    /// The slots whose elections may be in flight.
    candidates: Vec<Slot>,
    pause: Duration,
    due_at: Option<Instant>,
    /// [`View::failed`] and [`View::reachable`] of the last view.
    failed: BTreeSet<NodeId>,
    reachable: BTreeSet<NodeId>,
}

impl Takeovers {
    pub(super) const fn due_at(&self) -> Option<Instant> {
        self.due_at
    }

    fn insert(&mut self, now: Instant, slot: Slot) {
        self.pending.set(slot, true);
        self.pause = Duration::ZERO;
        self.due_at = Some(self.due_at.map_or(now, |at| at.min(now + STEP_INTERVAL)));
    }
}

/// What a core has to do for the leadership of a slot.
enum Duty {
    Campaign,
    OfferTo(NodeId),
}

impl<R: Request> SlotState<R> {
    fn duty(&self, view: &View, slot: Slot) -> Option<Duty> {
        let (promised, replicas) = (self.head.promised, view.placement.replica_set(slot.first()));
        if promised.counter == 0 || promised.epoch != replicas.epoch() || replicas.is_migrating() {
            return None;
        }
        let preferred = *replicas.current().iter().find(|it| !view.failed.contains(it))?;
        let is_serving = self.leader.as_ref().is_some_and(|it| it.is_serving);
        match (view.local == Some(preferred), is_serving) {
            (true, false) => Some(Duty::Campaign),
            (false, true) => Some(Duty::OfferTo(preferred)),
            _ => None,
        }
    }
}

impl<R: Request> Slots<R> {
    /// Returns the number of slots whose leadership this core has yet to take or to offer. Takes linear time.
    pub fn takeover_count(&self) -> usize {
        self.takeovers.pending.iter().count()
    }

    /// Returns true while a slot may be pending, in constant time.
    pub const fn has_takeovers(&self) -> bool {
        self.takeovers.due_at.is_some()
    }

    /// Checks all slots if a member has failed or returned. Takes time linear in the number of slots.
    pub(super) fn plan_takeovers(&mut self, now: Instant, view: &View) {
        let Takeovers { failed, reachable, .. } = &mut self.takeovers;
        // A lost link does not count, because the other replicas may still reach the leader.
        let has_changed = *failed != view.failed || !view.reachable.is_subset(reachable);
        failed.clone_from(&view.failed);
        reachable.clone_from(&view.reachable);
        if !has_changed {
            return;
        }
        for slot in Slot::all() {
            if self.get(slot).is_some_and(|it| it.duty(view, slot).is_some()) {
                self.state_mut(slot).takeover_attempts = 0;
                self.takeovers.insert(now, slot);
            }
        }
    }

    /// Adds the slots of the next step to `due`. Returns true if there are any.
    pub(super) fn take_due_takeovers(&mut self, now: Instant, due: &mut Vec<Instance>) -> bool {
        if self.takeovers.due_at.is_none_or(|at| now < at) {
            return false;
        }
        let mut candidates = std::mem::take(&mut self.takeovers.candidates);
        candidates.retain(|slot| {
            self.get(*slot).and_then(|it| it.leader.as_ref()).is_some_and(|it| !it.is_serving)
        });
        let count_max =
            if self.is_overloaded { OVERLOAD_CANDIDATE_COUNT_MAX } else { CANDIDATE_COUNT_MAX };
        let takeovers = &mut self.takeovers;
        takeovers.candidates = candidates;
        let mut delay = STEP_INTERVAL;
        if takeovers.cursor.is_none() && takeovers.candidates.is_empty() {
            takeovers.cursor = Some(Token::MIN);
            delay = takeovers.pause.max(STEP_INTERVAL);
            takeovers.pause = (takeovers.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        } else {
            while takeovers.candidates.len() + due.len() < count_max
                && let Some(cursor) = takeovers.cursor
            {
                let next = takeovers.pending.seek(cursor).map(Token::slot);
                takeovers.cursor = next.and_then(|it| it.last().next());
                due.extend(next.map(Instance::from));
            }
        }
        takeovers.due_at = takeovers.pending.seek(Token::MIN).map(|_| now + delay);
        !due.is_empty()
    }
}

impl<H: Host> SlotDriver<'_, H> {
    /// Has this slot checked, because another replica has told it about a term.
    pub(super) fn plan_takeover(&mut self) {
        if !self.is_shared {
            self.state.takeover_attempts = 0;
            self.slots.takeovers.insert(self.now.at, self.slot);
        }
    }

    /// Visits a pending slot. It stays pending after an election has started, in case that fails.
    pub(super) fn take_over(&mut self) {
        let is_pending = match self.state.duty(self.view, self.slot) {
            Some(Duty::Campaign) => self.try_campaign(),
            Some(Duty::OfferTo(node)) => !self.try_offer(node),
            None => false,
        };
        self.slots.takeovers.pending.set(self.slot, is_pending);
    }

    /// Returns false if the slot is left to the next request.
    fn try_campaign(&mut self) -> bool {
        let quorum = self.node.coordinator.check_reachable(self.slot.first(), Level::Linearizable);
        if self.state.takeover_attempts == ATTEMPT_COUNT_MAX
            || self.state.head.promised.counter == u32::MAX
            || self.node.is_draining
            || self.host.lack_of_space().is_some()
            || quorum.is_err()
        {
            return false;
        }
        if !self.is_ready_to_lead() {
            return true;
        }
        self.state.takeover_attempts += 1;
        // The requests of a busy slot move its leadership themselves.
        if self.work.is_idle() && self.state.leader.is_none() {
            probe!(true, "a slot is taken over in the background");
            self.campaign();
            self.slots.takeovers.candidates.push(self.slot);
            self.slots.takeovers.pause = Duration::ZERO;
        }
        true
    }

    /// Returns true if an election would probably succeed, and leave nothing to fetch (C6).
    fn is_ready_to_lead(&mut self) -> bool {
        let (view, local) = (self.view, self.local);
        let mut others = self.replicas.current().iter().filter(|it| **it != local);
        self.check_voter().is_ok()
            && self.check_clock().is_ok()
            && self.now.at >= self.node.forgotten_leases_expire_at()
            && !self.state.contest.protects_candidate(self.now.at)
            && others.all(|node| !view.is_responsive(*node) || self.has_caught_up(*node))
    }

    /// Tells the preferred replica about this term. It may not know the slot, or believe that it still leads.
    fn try_offer(&mut self, node: NodeId) -> bool {
        let is_responsive = self.view.is_responsive(node);
        if is_responsive {
            probe!(true, "a slot is offered to its preferred replica");
            let to = Address::of_replica(self.view, node, self.slot);
            self.send(to, OFFER_ID, &Message::Preempted(self.state.head.promised));
        }
        is_responsive
    }
}
