//! The acceptor of a cohort, and the relation between its head and those of its slots (S2, S3, S5).
//!
//! ```text
//!   slot 7   (term, 3, 0) ---------------> (term, 3, 2) -> (term, 4, 0)
//!                          \ attached     /
//!   cohort                  1 -> 2 ------+---> 3 -> 4
//! ```
//!
//! A shared batch only marks its slots. A head is brought up to date when its slot has an event.

use super::acceptor::{DIGEST_ENTRY_COUNT_MAX, MALFORMED, SETTLE_DELAY};
use super::events::MAINTENANCE_INTERVAL;
use super::outbox::Address;
use super::sharing::FIRST_ENTRY_COUNT_MAX;
use super::state::SlotState;
use super::{Host, Request, SlotDriver, Slots, Store};
use crate::anti_entropy::Digest;
use crate::leader::{
    Attachment, Ballot, Base, FirstTerm, Head, HeadState, Instance, LeaderBatch, Message, Receipt,
    SlotList, StoredHead, TENURE, Term,
};
use crate::model::archive::{List, Packed, pack_all};
use crate::quorum::{RecordError, View};
use crate::wire::message::Reason;
use crate::{Instant, Now, Slot, probe};

type Result<T = ()> = std::result::Result<T, RecordError>;

impl<R: Request> SlotState<R> {
    /// Writes the head if it has changed.
    pub(super) fn write_head(&mut self, instance: Instance, store: &mut impl Store) -> Result {
        if self.is_dirty {
            let (state, attached) = (self.head.stored_state(), self.sharing.attached);
            store.put_head(instance, Some(&StoredHead { state, are_deltas: &[], attached }))?;
            self.is_dirty = false;
        }
        Ok(())
    }

    /// Gives the head of `slot` its part of the `shared` head, to which it is attached (S3).
    pub(super) fn follow(&mut self, now: Instant, slot: Slot, shared: &Head) {
        let Some(used_by) = self.sharing.used_by else { return };
        let (own, number) = (self.head.state(), shared.accepted().sequence);
        let is_open = shared.is_open() && used_by == number;
        self.sharing.used_by = is_open.then_some(used_by);
        // The shared batches that do not use the slot count as empty ones.
        let number = if is_open == shared.is_open() { number } else { number - 1 };
        let id = Ballot { shared: number, ..own.accepted };
        if (id, !is_open) <= (own.accepted, !own.is_open) {
            return;
        }
        let (mut history, mut receipts, mut packed) = (Vec::new(), Vec::new(), Vec::new());
        let adopted = Some(own.batch.id).filter(|it| it.term != id.term);
        pack_all(&mut history, own.batch.history.iter().chain(adopted));
        merge_receipts(own.batch.receipts, shared.batch().receipts, slot, is_open, &mut receipts);
        let records = shared.inline_records().filter(|(token, _)| is_open && token.slot() == slot);
        let records: Vec<_> = records.collect();
        pack_all(&mut packed, records.iter().map(|it| it.1));
        let batch = LeaderBatch {
            id,
            time: own.batch.time.max(shared.batch().time),
            history: List::new(&history),
            receipts: List::new(&receipts),
            parts: None,
            records: List::new(&packed),
        };
        let state = HeadState { promised: own.promised, accepted: id, is_open, batch };
        self.head.install(shared.unsettled_since().unwrap_or(now), &state, &records);
        (self.accepted_at, self.is_dirty) = (now, true);
    }
}

/// Packs the later receipt of each origin: its `own`, or the part of a `shared` one that is about `slot`.
fn merge_receipts<'a>(
    own: List<'a, Receipt<'a>>,
    shared: List<'a, Receipt<'a>>,
    slot: Slot,
    is_open: bool,
    out: &mut Vec<u8>,
) {
    let (mut replaced, mut results) = (Vec::new(), Vec::new());
    for receipt in shared.iter() {
        let slots = receipt.slots.iter(receipt.count);
        let count = slots.clone().filter(|it| *it == slot).count();
        if count > 0 && own.iter().all(|it| it.origin != receipt.origin || it.id < receipt.id) {
            let archives = List::<&[u8]>::new(receipt.results.bytes()).iter().zip(slots);
            pack_all(&mut results, archives.filter(|it| it.1 == slot).map(|it| it.0));
            let (results, slots) = (List::new(&results), SlotList::default());
            Receipt { is_new: receipt.is_new && is_open, count, results, slots, ..receipt }
                .pack(out);
            replaced.push(receipt.origin);
        }
    }
    let kept = own.iter().filter(|it| !replaced.contains(&it.origin));
    kept.for_each(|it| Receipt { is_new: false, ..it }.pack(out));
}

impl<R: Request> Slots<R> {
    /// Brings the head of a slot up to date with the shared one.
    pub fn refresh(&mut self, now: Instant, slot: Slot) {
        if self.catch_up(now, slot) {
            self.watch(now, slot);
        }
    }

    /// Returns true if the slot had a shared batch to follow.
    fn catch_up(&mut self, now: Instant, slot: Slot) -> bool {
        let is_used = self.get(slot).is_some_and(|it| it.sharing.used_by.is_some());
        if is_used && let Some(mut state) = self.entry(slot).take() {
            self.follow_shared_head(now, slot, &mut state);
            *self.entry(slot) = Some(state);
        }
        is_used
    }

    #[inline]
    pub(super) fn follow_shared_head(&self, now: Instant, slot: Slot, state: &mut SlotState<R>) {
        let attached = state.sharing.used_by.and(state.sharing.attached);
        if let Some(shared) = attached.and_then(|it| self.get(Instance::shared(it.cohort))) {
            state.follow(now, slot, &shared.head);
        }
    }

    fn watch(&mut self, now: Instant, slot: Slot) {
        self.watched.insert(slot.into(), || now + MAINTENANCE_INTERVAL);
    }

    /// Continues the loaded heads with the shared ones, whose terms it ends.
    pub fn recover_shared_heads(&mut self) {
        for slot in Slot::all() {
            if self.get(Instance::shared(slot)).is_some() {
                self.state_mut(Instance::shared(slot)).sharing.has_ended = true;
            }
            let Some(attached) = self.get(slot).and_then(|it| it.sharing.attached) else {
                continue;
            };
            let shared = self.head(Instance::shared(attached.cohort));
            let shared = shared.filter(|it| it.accepted().term.counter == attached.counter);
            let used_by = shared.filter(|it| !it.accepted().is_opening()).map(|head| {
                let new = head.batch().receipts.iter().filter(|it| it.is_new);
                let mut used = new
                    .flat_map(|it| it.slots.iter(it.count))
                    .chain(head.tokens().map(|it| it.slot()));
                if used.any(|it| it == slot) { head.accepted().sequence } else { 0 }
            });
            probe!(used_by.is_some(), "a head is recovered from a shared one");
            let sharing = &mut self.state_mut(slot).sharing;
            (sharing.used_by, sharing.attached) = (used_by, used_by.and(Some(attached)));
            self.catch_up(Instant::ZERO, slot);
        }
    }

    /// Installs the cohorts of a view. If they have changed, all shared terms end.
    pub fn on_view(&mut self, now: Now, view: &View) {
        // The active slots react at once.
        self.active.due_at = self.active.due_at.map(|_| now.at);
        self.plan_takeovers(now.at, view);
        if self.sharing.cohorts.update(view) {
            for cohort in Slot::all().map(Instance::shared) {
                if self.get(cohort).is_some() {
                    self.state_mut(cohort).sharing.has_ended = true;
                    self.watched.insert(cohort, || now.at);
                }
            }
        }
    }
}

impl<H: Host> SlotDriver<'_, H> {
    /// Makes `term` the shared term, and checks the slots of its request (S2). Returns false if that
    /// has answered the request.
    pub(super) fn admit_shared_request(
        &mut self,
        (to, id): (Address, u64),
        term: Term,
        request: &Message<'_>,
    ) -> Result<bool> {
        let is_new = self.state.sharing.has_ended || term != self.state.head.promised;
        if self.shared_leader() != Some(term.leader) {
            return Err(RecordError::Refused(Reason::Epoch));
        } else if is_new && term.leader == self.local {
            return Err(RecordError::Refused(Reason::Frozen));
        } else if is_new {
            self.detach_all()?;
            self.state.head = Head::started(term);
        }
        let mut excluded = Vec::new();
        match *request {
            Message::PrepareFirst { slots, .. } => {
                self.promise_first_terms(Term { counter: 1, ..term }, slots, &mut excluded)?;
                self.vote(to, id, &Message::PromisedExcept(List::new(&excluded)));
                return Ok(false);
            }
            Message::Confirm { bases, .. } => {
                let bases = bases.iter().filter(|it| !self.has_promised(term, *it));
                pack_all(&mut excluded, bases.map(|it| it.slot));
            }
            Message::Accept { ballot, batch, .. } if !is_plain(ballot, &batch) => {
                return Err(MALFORMED);
            }
            Message::Accept { ballot, .. } if ballot <= self.state.head.accepted() => {}
            Message::Accept { ballot, bases, .. } => {
                bases.iter().for_each(|it| self.slots.prefetch_state(it.slot));
                self.commit_previous(ballot)?;
                let lacking = bases.iter().filter(|it| !self.has_base(ballot, *it));
                pack_all(&mut excluded, lacking.map(|it| it.slot));
                if excluded.is_empty() {
                    self.attach(term, bases)?;
                }
            }
            _ => return Err(MALFORMED),
        }
        probe!(!excluded.is_empty(), "a replica lacks the base of a shared batch");
        if let Message::Accept { bases, .. } | Message::Confirm { bases, .. } = *request
            && !excluded.is_empty()
        {
            self.reject((to, id), term, bases, List::new(&excluded));
        }
        Ok(excluded.is_empty())
    }

    /// Rejects a request of the shared `term`. A higher promise ends that term and the slot's own at
    /// once, so that the leader does not wait for a replica that it may be cut off from.
    fn reject(
        &mut self,
        (to, id): (Address, u64),
        term: Term,
        bases: List<'_, Base>,
        slots: List<'_, Slot>,
    ) {
        let mut response = Message::Excluded(slots);
        for Base { slot, counter, .. } in bases.iter() {
            let promised = self.slots.head(slot).map(|it| it.promised);
            if let Some(promised) = promised.filter(|it| *it > Term { counter, ..term }) {
                response = Message::Preempted(promised);
                self.slots.outbox.push(to, slot.into(), 0, &response);
            }
        }
        self.send(to, id, &response);
    }

    /// Returns true if the slot is in this cohort, votes, and has promised no higher term than that of its base.
    fn has_promised(&self, shared: Term, Base { slot, counter, .. }: Base) -> bool {
        self.slots.sharing.cohorts.of(slot) == Some(self.slot)
            && !self.node.frozen.contains(slot)
            && self.slots.head(slot).is_none_or(|it| it.promised <= Term { counter, ..shared })
    }

    /// Returns true if the shared batch `ballot` can continue the head of a slot.
    fn has_base(&mut self, ballot: Ballot, base: Base) -> bool {
        if !self.has_promised(ballot.term, base) {
            return false;
        }
        let state = self.slots.state_mut(base.slot);
        if state.sharing.attached.is_some_and(|it| it.cohort != self.slot) {
            return false;
        } else if state.head.is_open() {
            state.follow(self.now.at, base.slot, &self.state.head);
        }
        let (last, term) = (state.head.accepted(), Term { counter: base.counter, ..ballot.term });
        if last == Ballot::default() {
            return base.is_first && base.sequence == 0;
        }
        !state.head.is_open()
            && (last.term, last.sequence) == (term, base.sequence)
            && last.shared < ballot.sequence
    }

    /// Durably attaches the slots of a batch of the shared `term` that are not attached yet (S3).
    #[inline]
    pub(super) fn attach(&mut self, term: Term, bases: List<'_, Base>) -> Result {
        let attachment = Attachment { cohort: self.slot, counter: term.counter };
        for Base { slot, counter, .. } in bases.iter().filter(|_| self.is_shared) {
            let state = self.slots.state_mut(slot);
            if state.sharing.attached.is_none() {
                if state.head.accepted() == Ballot::default() {
                    state.head = Head::started(Term { counter, ..term });
                }
                (state.sharing.attached, state.is_dirty) = (Some(attachment), true);
                state
                    .write_head(slot.into(), self.host)
                    .inspect_err(|_| state.sharing.attached = None)?;
            }
        }
        Ok(())
    }

    /// Marks the slots of a shared batch if it has become the open one.
    #[inline]
    pub(super) fn on_shared_batch(&mut self, ballot: Ballot, bases: List<'_, Base>) {
        if self.is_shared && self.state.head.accepted() == ballot && self.state.head.is_open() {
            for Base { slot, .. } in bases.iter() {
                let Some(SlotState { sharing, .. }) = self.slots.entry(slot).as_deref_mut() else {
                    continue;
                };
                if sharing.attached.is_some_and(|it| it.cohort == self.slot) {
                    sharing.used_by = Some(ballot.sequence);
                }
            }
        }
    }

    /// Promises `term` for the slots that have promised nothing and have the candidate's records (S6).
    fn promise_first_terms(
        &mut self,
        term: Term,
        slots: List<'_, FirstTerm>,
        excluded: &mut Vec<u8>,
    ) -> Result {
        let mut budget = if self.host.is_corrupt() { 0 } else { FIRST_ENTRY_COUNT_MAX };
        for FirstTerm { slot, digest } in slots.iter() {
            let is_first = self.slots.sharing.cohorts.of(slot) == Some(self.slot)
                && self.slots.head(slot).is_none_or(|it| it.promised.counter == 0);
            if !is_first || self.digest_within(slot, &mut budget) != Some(digest) {
                slot.pack(excluded);
                continue;
            }
            let state = self.slots.state_mut(slot);
            (state.head.promised, state.is_dirty) = (term, true);
            state.tenure_ends_at = self.now.at + TENURE;
            let written = state.write_head(slot.into(), self.host);
            written.inspect_err(|_| self.slots.watch(self.now.at, slot))?;
        }
        self.host.hold_for_log();
        Ok(())
    }

    /// Returns the digest of a slot if `budget` suffices, from which it subtracts the entries.
    pub(super) fn digest_within(&mut self, slot: Slot, budget: &mut usize) -> Option<Digest> {
        let count_max = Some(DIGEST_ENTRY_COUNT_MAX.min(*budget)).filter(|it| *it > 0)?;
        let digest = self.digest(slot, count_max);
        *budget = budget.saturating_sub(digest.map_or(count_max, |it| it.count as usize));
        digest
    }

    /// Ends the shared term if its batch has stayed unsettled. Returns true if it has ended.
    pub(super) fn end_stale_shared_term(&mut self) -> bool {
        let SlotState { head, leader, sharing, .. } = &mut *self.state;
        let delay = SETTLE_DELAY + self.node.coordinator.overload_allowance();
        let is_stale = head.unsettled_since().is_some_and(|it| it + delay <= self.now.at);
        sharing.has_ended |= (is_stale && leader.is_none())
            || (head.promised.counter > 0 && !self.replicas.nodes().contains(&self.local));
        self.check_term();
        self.state.sharing.has_ended
    }

    /// Writes the heads of the attached slots, and removes the shared one (S5). Takes time linear in
    /// the number of slots. After an error, it must be repeated.
    pub(super) fn detach_all(&mut self) -> Result {
        let shared = &self.state.head;
        if shared.promised != Term::default() {
            self.state.sharing.has_ended = true;
            for slot in Slot::all() {
                let is_attached = |it: &&mut SlotState<_>| {
                    it.sharing.attached.is_some_and(|it| it.cohort == self.slot)
                };
                let Some(state) = self.slots.entry(slot).as_deref_mut().filter(is_attached) else {
                    continue;
                };
                state.follow(self.now.at, slot, shared);
                if state.sharing.used_by.is_some() && self.state.abandoned == shared.accepted() {
                    state.abandoned = state.head.accepted();
                }
                // If the same term returned, a restart would close the batch without applying it.
                state.is_dirty |= state.head.is_open();
                let attached = state.sharing.attached.take();
                let written = state.write_head(slot.into(), self.host);
                written.inspect_err(|_| state.sharing.attached = attached)?;
                state.sharing.used_by = None;
                probe!(state.head.is_open(), "a slot is detached with an open batch");
                if state.head.is_open() {
                    self.slots.watched.due_at = Some(self.now.at);
                }
                self.slots.watch(self.now.at, slot);
            }
            self.host.put_head(self.instance(), None)?;
        }
        (self.state.head, self.state.is_dirty) = (Head::default(), false);
        self.state.sharing.has_ended = false;
        self.slots.wake_blocked();
        Ok(())
    }
}

/// Returns true if a batch is new and has no parts, as every shared one.
fn is_plain(ballot: Ballot, batch: &LeaderBatch<'_>) -> bool {
    (batch.id, ballot.shared, batch.parts) == (ballot, 0, None)
        && ballot.sequence > 0
        && batch.receipts.iter().all(|it| it.long_reply().is_none())
}
