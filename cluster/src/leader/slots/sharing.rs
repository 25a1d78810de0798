//! The origin and the leader of a cohort (S1, S4, S6). Both run the code of a slot, and hand to the
//! slots whatever does not go as planned.

use std::time::Duration;

use super::acceptor::DIGEST_ENTRY_COUNT_MAX;
use super::state::{InFlight, Leader, Phase, SentGroup, SlotState};
use super::{Current, Host, Request, SlotDriver, Slots, Step};
use crate::leader::cohort::Cohorts;
use crate::leader::{
    Attachment, Base, CommandResult, Decline, FirstTerm, Head, Instance, SlotList, Term,
};
use crate::model::archive::{List, Packed};
use crate::model::token::slot_set::SlotSet;
use crate::quorum::{Config, Coordinator, OpError, RecordError};
use crate::wire::message::Reason;
use crate::{Instant, NodeId, Now, Slot, probe};

/// A larger command gains nothing from sharing.
const COMMAND_BYTES_MAX: usize = 16 << 10;
/// How long an origin leaves a cohort alone after a group has failed.
const PAUSE: Duration = Duration::from_secs(1);
/// A shared group waits for the previous one, so the load must grow by its minimum with each such
/// part of a round trip.
const ROUND_TRIP_STEP: Duration = Duration::from_millis(2);
/// How long an origin keeps sharing after a high load, which comes in waves.
const LINGER: Duration = Duration::from_millis(50);
/// The entries that are scanned for the first terms of one request. Further slots hold elections.
pub(super) const FIRST_ENTRY_COUNT_MAX: usize = 8 * DIGEST_ENTRY_COUNT_MAX;

/// What a core knows about its cohorts.
pub(super) struct CoreSharing {
    pub(super) cohorts: Cohorts,
    load_min: usize,
    loaded_until: Instant,
    /// The number of slots with requests in shared groups.
    pub(super) slot_count: usize,
    /// The slots that may still ask for their part of the shared group with that ID (S4).
    doubtful: Vec<(Slot, u64)>,
    /// The slots that wait for a shared batch.
    pub(super) blocked: Vec<Instance>,
    /// That of the last shared term. It starts at a random number, so that no process repeats one.
    counter: u32,
}

impl CoreSharing {
    pub(super) fn new(counter: u32, load_min: usize, shard_count: u16) -> Self {
        let (loaded_until, doubtful, blocked) = Default::default();
        let cohorts = Cohorts::new(shard_count);
        Self { cohorts, load_min, loaded_until, slot_count: 0, doubtful, blocked, counter }
    }
}

/// The relation between a slot and its cohort. The last two fields are used by the cohort.
#[derive(Default)]
pub(super) struct Sharing {
    pub(super) attached: Option<Attachment>,
    /// The number of the last shared batch that has used the slot, until its head reflects the commit.
    pub(super) used_by: Option<u64>,
    /// At an origin: the number of its requests in shared groups, and their cohort.
    pub(super) request_count: u32,
    queued_in: Option<Slot>,
    /// At an origin: true if its next request would probably be skipped.
    pub(super) is_avoided: bool,
    /// At the leader: true if it needs a batch of its own before the next shared one.
    pub(super) is_excluded: bool,
    /// True if the slots must be detached (S5).
    pub(super) has_ended: bool,
    paused_until: Instant,
}

impl Sharing {
    /// Records that the head of the slot no longer depends on a shared one.
    #[inline]
    pub(super) const fn detach(&mut self) {
        (self.attached, self.used_by, self.is_excluded) = (None, None, false);
    }
}

impl<R: Request> Slots<R> {
    /// Returns the cohort if a request should join its next group, and otherwise the slot.
    #[inline]
    pub(super) fn choose_instance(
        &mut self,
        now: Now,
        coordinator: &Coordinator,
        config: &Config,
        request: &R,
    ) -> Instance {
        let (slot, sharing) = (request.slot(), &mut self.sharing);
        let load = self.active.count + self.runnable.len() + sharing.slot_count;
        let steps = || coordinator.base_round_trip().as_micros() / ROUND_TRIP_STEP.as_micros();
        if load >= sharing.load_min && load >= sharing.load_min.saturating_mul(1 + steps() as usize)
        {
            sharing.loaded_until = now.at + LINGER;
        }
        let cohort = (now.at < sharing.loaded_until).then(|| sharing.cohorts.of(slot)).flatten();
        let (Some(cohort), Some(view)) = (cohort, coordinator.view()) else { return slot.into() };
        let leader = view.placement.replicas(slot.first()).first();
        let is_busy = |it: &SlotState<R>| it.work.as_ref().is_some_and(|it| !it.origin.is_idle());
        let shared = Instance::shared(cohort);
        let may_share = (request.may_write() || !config.has_read_leases)
            && request.memory_bytes() <= COMMAND_BYTES_MAX
            && self.get(slot).is_none_or(|it| !it.sharing.is_avoided && !is_busy(it))
            && self.get(shared).is_none_or(|it| it.sharing.paused_until <= now.at)
            && leader.is_some_and(|it| view.is_responsive(*it))
            && !self.is_in_doubt()
            && request.is_command();
        let sharing = &mut self.state_mut(slot).sharing;
        // Its earlier requests may be in the group of another cohort.
        if !may_share || (sharing.request_count > 0 && sharing.queued_in != Some(cohort)) {
            return slot.into();
        }
        (sharing.request_count, sharing.queued_in) = (sharing.request_count + 1, Some(cohort));
        let is_first = sharing.request_count == 1;
        self.sharing.slot_count += usize::from(is_first);
        shared
    }

    fn is_in_doubt(&mut self) -> bool {
        while let Some(&(slot, id)) = self.sharing.doubtful.last() {
            let work = self.get(slot).and_then(|it| it.work.as_ref());
            if work.is_some_and(|it| it.origin.group.is_some_and(|it| it.id == id)) {
                return true;
            }
            self.sharing.doubtful.pop();
        }
        false
    }

    /// Records that a request has left its shared group, and lets those behind it proceed.
    #[inline]
    fn release(&mut self, slot: Slot, progress_at: Instant) {
        let state = self.state_mut(slot);
        state.sharing.request_count -= 1;
        let (is_last, has_work) = (state.sharing.request_count == 0, state.work.is_some());
        self.sharing.slot_count -= usize::from(is_last);
        if has_work {
            let origin = &mut self.schedule_slot(slot.into()).origin;
            origin.progress_at = origin.progress_at.max(progress_at);
        }
    }

    /// Puts requests from a shared group before those that wait in their slots.
    fn hand_to_slots(
        &mut self,
        requests: impl DoubleEndedIterator<Item = R>,
        progress_at: Instant,
    ) {
        for request in requests.rev() {
            let slot = request.slot();
            self.schedule_slot(slot.into()).origin.requests.push_front(request);
            self.state_mut(slot).sharing.is_avoided = true;
            self.release(slot, progress_at);
        }
    }

    pub(super) fn wake_blocked(&mut self) {
        while let Some(slot) = self.sharing.blocked.pop() {
            self.schedule_slot(slot);
        }
    }
}

impl<H: Host> SlotDriver<'_, H> {
    /// Returns the only node that may lead the cohort, if it still exists.
    pub(super) fn shared_leader(&self) -> Option<NodeId> {
        let exists = self.slots.sharing.cohorts.of(self.slot) == Some(self.slot);
        self.replicas.current().first().copied().filter(|_| exists)
    }

    /// Records whether the next request of this slot may join a shared group, given its `leader`.
    pub(super) fn predict_sharing(&mut self, leader: NodeId) {
        self.state.sharing.is_avoided = self.replicas.current().first() != Some(&leader);
    }

    pub(super) fn send_shared_group(&mut self) {
        match self.shared_leader().filter(|it| self.view.is_responsive(*it)) {
            Some(node) if self.view.local.is_some() => self.send_group(node),
            _ => self.split(None),
        }
    }

    /// Completes the first `count` requests, except those that were skipped.
    pub(super) fn on_shared_done<'m>(
        &mut self,
        from: NodeId,
        count: usize,
        results: List<'m, CommandResult<'m>>,
        slots: SlotList<'_>,
    ) {
        let (mut results, mut returned) = (results.iter(), Vec::new());
        slots.iter(count).for_each(|it| self.slots.prefetch_state(it));
        for index in 0..count {
            let request = self.work.origin.requests.pop_front().expect("the group is queued");
            self.work.origin.requests.get(1).into_iter().for_each(Request::prefetch_buffers);
            let slot = request.slot();
            if slots.get(index).is_none() {
                returned.push(request);
                continue;
            }
            let result = results.next();
            let _ = result.map(|it| self.observe(it.version.timestamp));
            match self.host.complete(request, from, result, &mut false) {
                Some(repeated) => returned.push(repeated),
                None => self.slots.release(slot, self.now.at),
            }
        }
        let origin = &mut self.work.origin;
        (origin.progress_at, origin.queued_behind, origin.timeout_count) = (self.now.at, None, 0);
        if !returned.is_empty() {
            probe!(true, "a shared batch skips a command");
            let mut skipped = SlotSet::default();
            returned.iter().for_each(|it| _ = skipped.set(it.slot(), true));
            let queued = std::mem::take(&mut origin.requests).into_iter();
            let (later, others): (Vec<_>, _) =
                queued.partition(|it| skipped.contains(it.slot().first()));
            origin.requests = others.into();
            self.slots.hand_to_slots(returned.into_iter().chain(later), self.now.at);
        }
    }

    /// Hands all requests to their slots. Each gets its part of the group, if that is in doubt (S4).
    /// They do not ask a `faulty` leader again.
    pub(super) fn split(&mut self, faulty: Option<NodeId>) {
        let origin = &mut self.work.origin;
        let (requests, group) = (std::mem::take(&mut origin.requests), origin.group.take());
        probe!(group.is_some(), "a shared group is in doubt");
        let parts = group.into_iter().flat_map(|it| std::iter::repeat_n(it, it.count));
        for (request, group) in requests.iter().zip(parts) {
            let part = SentGroup { count: 0, bytes: 0, may_write: false, ..group };
            let own = &mut self.slots.schedule_slot(request.slot().into()).origin;
            let part = own.group.get_or_insert(part);
            (part.count, part.may_write) = (part.count + 1, part.may_write || request.may_write());
            self.slots.sharing.doubtful.push((request.slot(), group.id));
        }
        for (request, node) in requests.iter().flat_map(|it| faulty.map(|node| (it, node))) {
            let own = &mut self.slots.schedule_slot(request.slot().into()).origin;
            if !own.route.excludes(self.view, self.replicas.current(), node) {
                own.route.on_declined(node, OpError::NoLeader);
            }
        }
        (origin.queued_behind, origin.timeout_count) = (None, 0);
        self.slots.hand_to_slots(requests.into_iter(), origin.progress_at);
        self.state.sharing.paused_until = self.now.at + PAUSE;
    }

    /// Starts a shared term, which needs no election. Always makes progress.
    pub(super) fn start_shared_term(&mut self) -> Result<bool, RecordError> {
        if self.shared_leader() != Some(self.local) {
            self.resign(Decline::Failed(OpError::Refused(Reason::Epoch)));
        } else if self.check_eligible() {
            self.detach_all()?;
            let counter = self.slots.sharing.counter.wrapping_add(1).max(1);
            self.slots.sharing.counter = counter;
            let term = Term { epoch: self.replicas.epoch(), counter, leader: self.local };
            self.state.head = Head::started(term);
            self.state.leader =
                Some(Box::new(Leader { term, is_serving: true, ..Leader::default() }));
        }
        Ok(true)
    }

    /// Confines the next command of the group `index` to its slot, and notes the base. Returns `None`
    /// if a shared batch must skip the command (S1).
    #[inline]
    pub(super) fn enter_slot(&mut self, index: usize, step: Step) -> Option<Step> {
        if !self.is_shared {
            return Some(step);
        }
        let (group, shared) = (&self.work.groups[index], self.state.head.promised);
        let slot = SlotList(&group.slots).get(group.run_count)?;
        self.slots.sharing.cohorts.of(slot).filter(|it| *it == self.slot)?;
        let state = self.slots.entry(slot).as_deref_mut()?;
        if state.head.is_open() {
            state.follow(self.now.at, slot, &self.state.head);
        }
        let SlotState { head, leader, work, sharing, .. } = state;
        let leader = leader.as_deref().filter(|it| it.is_serving && it.term == head.promised)?;
        let (last, attachment) =
            (head.accepted(), Attachment { cohort: self.slot, counter: shared.counter });
        sharing.is_excluded |= sharing.attached.map_or(last.shared > 0, |it| it != attachment);
        let has_receipt = || {
            head.batch().receipts.iter().any(|it| it.origin == group.origin && it.id >= group.id)
        };
        let is_free = work.as_ref().is_none_or(|it| {
            it.groups.is_empty()
                && it.round.is_none()
                && it.reservation.is_none()
                && !it.is_waiting()
        });
        let may_share = is_free
            && !head.is_open()
            && !sharing.is_excluded
            && !self.node.frozen.contains(slot)
            && leader.term.epoch == shared.epoch
            && matches!(leader.current, Current::All)
            && !leader.lease.is_valid(self.now)
            && !has_receipt();
        let (counter, sequence) = (last.term.counter, last.sequence);
        let base = Base { slot, counter, sequence, is_first: leader.is_first && sequence == 0 };
        may_share.then(|| base.pack(&mut self.work.bases)).map(|()| Step { slot, ..step })
    }

    pub(super) fn skip_command(&mut self, index: usize) {
        let group = &mut self.work.groups[index];
        if SlotList(&group.slots).get(group.run_count).is_some() {
            SlotList::skip(&mut group.slots, group.run_count);
        }
        self.host.discard_waits();
    }

    /// Calls `work` with the bases of the batch that has been executed.
    #[inline]
    pub(super) fn with_bases<T>(&mut self, work: impl FnOnce(&mut Self, List<'_, Base>) -> T) -> T {
        let bases = std::mem::take(&mut self.work.bases);
        let result = work(self, List::new(&bases));
        self.work.bases = bases;
        result
    }

    /// Notes the slots whose bases a replica lacks, also after the round.
    pub(super) fn on_excluded(&mut self, slots: List<'_, Slot>) {
        for slot in slots.iter() {
            self.slots.entry(slot).iter_mut().for_each(|it| it.sharing.is_excluded = true);
        }
    }

    /// Asks for first terms for the slots of the waiting groups that have never had one (S6). Returns
    /// true if there are any.
    pub(super) fn prepare_first_terms(&mut self) -> bool {
        let groups = self.work.groups.iter();
        let slots = groups.flat_map(|it| SlotList(&it.slots).iter(it.command_count));
        slots.clone().for_each(|it| self.slots.prefetch_state(it));
        let mut unled = Vec::new();
        for slot in slots {
            if self.slots.sharing.cohorts.of(slot) == Some(self.slot)
                && let state = self.slots.state_mut(slot)
                && state.head.promised.counter == 0
                && !std::mem::replace(&mut state.sharing.is_excluded, true)
            {
                unled.push(slot);
            }
        }
        self.work.bases.clear();
        let mut budget = if self.host.is_corrupt() { 0 } else { FIRST_ENTRY_COUNT_MAX };
        for slot in unled {
            if let Some(digest) = self.digest_within(slot, &mut budget) {
                FirstTerm { slot, digest }.pack(&mut self.work.bases);
            }
        }
        if !self.work.bases.is_empty() {
            self.new_round(Phase::PrepareFirst(SlotSet::default()));
            self.send_round(false);
        }
        !self.work.bases.is_empty()
    }

    /// Ends that round, and serves the slots that no voter has excluded.
    pub(super) fn start_first_terms(&mut self) {
        let Some(InFlight { phase: Phase::PrepareFirst(excluded), votes, .. }) =
            self.work.round.take()
        else {
            unreachable!("first terms are being prepared")
        };
        let term = Term { counter: 1, ..self.state.head.promised };
        for FirstTerm { slot, .. } in List::new(&self.work.bases).iter() {
            let state = self.slots.state_mut(slot);
            if !excluded.contains(slot.first())
                && state.head.promised == term
                && state.leader.is_none()
            {
                probe!(true, "a first term starts");
                (state.head, state.sharing.is_excluded) = (Head::started(term), false);
                state.leader = Some(Box::new(Leader {
                    term,
                    is_serving: true,
                    is_first: true,
                    first_round: votes.id,
                    ..Leader::default()
                }));
                self.node.coordinator.stats_mut().takeovers += 1;
            }
        }
    }
}
