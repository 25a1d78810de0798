//! The entry points of the slots: requests, messages, timers and the store.

use std::rc::Rc;
use std::time::Duration;

use smallvec::SmallVec;

use super::state::{SlotRequests, SlotState};
use super::{Host, Request, Sender, SlotDriver, Slots};
use crate::leader::{Head, Instance, Lease, Message};
use crate::quorum::{Config, Coordinator, OpId, ReplicaState, View, split_request_id};
use crate::topology::FlushScope;
use crate::{Instant, NodeId, Now, Slot, Token, probe};

/// Interval between checks of the timeouts of slots with work in flight.
const TICK_INTERVAL: Duration = Duration::from_millis(10);
/// Visiting all active slots must not take most of an overloaded core's time.
const OVERLOAD_TICK_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between visits of the heads that need maintenance.
pub(super) const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(250);
/// Time for which a node is not asked to lead after it has failed to. Longer than a link takes to
/// fail.
const AVOIDANCE_PERIOD: Duration = Duration::from_secs(5);
/// A core has a backlog from this many active slots, or bytes of open batches (F7).
const BUSY_SLOT_COUNT: usize = 16;
const BUSY_BYTES: usize = 1 << 20;
const SPARE_WORK_COUNT_MAX: usize = 1_024;

/// What has happened to a slot.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// It has new requests, or may continue in a new event loop iteration.
    Runnable,
    /// Its timeouts must be checked.
    Tick,
    /// Its head may need to be settled, written or trimmed.
    Maintenance,
    /// It may need an election in the background.
    Takeover,
    /// This lease should be renewed.
    Renewal(Lease),
    /// A message with this ID has arrived.
    Message(Sender, u64, &'a Message<'a>),
    /// Messages to or from this node were lost.
    Lost(NodeId),
    /// Like `Lost`, only for the [lane](super::Lane) for votes. Follows [`Slots::on_votes_lost`].
    VotesLost(NodeId),
    /// One of the [waits](super::Store::start_waits) has ended.
    Ready {
        /// True if it has ended with an error.
        has_failed: bool,
    },
}

/// The state of the core that all its slots share.
pub struct Node<'a> {
    /// Has the view, the clock and the round-trip times. It must have a view.
    pub coordinator: &'a mut Coordinator,
    /// The settings.
    pub config: &'a Config,
    /// Determines whether the replicas vote.
    pub replica_state: ReplicaState,
    /// The slots that do not vote in any case.
    pub frozen: FlushScope,
    /// True if the node is about to stop, and leaves leadership to others.
    pub is_draining: bool,
    /// When the first cluster state arrived.
    pub started_at: Option<Instant>,
    /// The end of the last pause of the process.
    pub resumed_at: Instant,
}

impl Node<'_> {
    /// Returns the time until which an earlier process of this node may have granted leases.
    pub(super) fn forgotten_leases_expire_at(&self) -> Instant {
        forgotten_leases_expire_at(self.config, self.started_at)
    }
}

fn forgotten_leases_expire_at(config: &Config, started_at: Option<Instant>) -> Instant {
    started_at.filter(|_| config.has_read_leases).map_or(Instant::ZERO, |at| at + config.drift_max)
}

impl<R: Request> SlotState<R> {
    const fn needs_maintenance(&self) -> bool {
        self.is_dirty
            || self.head.unsettled_since().is_some()
            || self.head.is_large()
            || self.loose.is_some()
            || self.sharing.has_ended
    }
}

impl<R: Request> Slots<R> {
    /// Passes an event to a slot, which then does everything that has become possible. Returns true
    /// if the records that the store has loaded for it must stay in memory.
    #[inline]
    pub fn handle<H: Host<Request = R>>(
        &mut self,
        now: Now,
        node: Node<'_>,
        host: &mut H,
        instance: Instance,
        event: Event<'_>,
    ) -> bool {
        let Instance { slot, is_shared } = instance;
        let view = Rc::clone(node.coordinator.view().expect("slots are used only with a view"));
        let (replicas, local) =
            (view.placement.replica_set(slot.first()), view.local.unwrap_or_default());
        let is_replica = replicas.nodes().contains(&local);
        let is_obsolete = match (event, self.get(instance)) {
            (Event::Tick, state) => state.is_none_or(|it| it.work.is_none()),
            (Event::Maintenance, Some(state)) => is_replica && !state.needs_maintenance(),
            (Event::Renewal(_), state) => state.is_none(),
            _ => false,
        };
        if is_obsolete {
            return self
                .get(instance)
                .and_then(|it| it.work.as_ref())
                .is_some_and(|it| it.needs_loaded());
        }
        let mut state = self.entry(instance).take().unwrap_or_default();
        self.follow_shared_head(now.at, slot, &mut state);
        let mut work = state.work.take().or_else(|| self.spare.pop()).unwrap_or_default();
        work.is_deferred = false;
        self.backlog_bytes -= work.backlog_bytes();
        let (view, slots) = (&*view, &mut *self);
        let mut driver = SlotDriver {
            now,
            slot,
            is_shared,
            view,
            replicas,
            local,
            state: &mut state,
            work: &mut work,
            slots,
            node,
            host,
        };
        let before = probe::checks_protocol().then(|| driver.position());
        driver.check_term();
        driver.on_event(event);
        driver.advance();
        if let Some(before) = before {
            driver.assert_invariants(before);
        }
        // A step that has failed may have left a hold behind.
        host.take_hold();
        if state.needs_maintenance() {
            self.watched.insert(instance, || now.at + MAINTENANCE_INTERVAL);
        } else if is_replica {
            self.watched.remove(instance);
        }
        self.put_back(now, instance, state, work)
    }

    /// Stores the state of a slot after an event. Returns the result of [`Slots::handle`].
    #[inline]
    fn put_back(
        &mut self,
        now: Now,
        instance: Instance,
        mut state: Box<SlotState<R>>,
        mut work: Box<SlotRequests<R>>,
    ) -> bool {
        let needs_loaded = work.needs_loaded();
        work.disk.has_failed &= needs_loaded;
        work.is_runnable = false;
        self.backlog_bytes += work.backlog_bytes();
        if work.is_idle() {
            self.active.remove(instance);
            if instance.is_shared {
                self.outbox.recycle(std::mem::take(&mut work.bases));
                self.outbox.recycle(std::mem::take(&mut work.witnesses));
            }
            if self.spare.len() < SPARE_WORK_COUNT_MAX {
                work.reset();
                self.spare.push(work);
            }
        } else {
            state.work = Some(work);
            let interval = if self.is_overloaded { OVERLOAD_TICK_INTERVAL } else { TICK_INTERVAL };
            self.active.insert(instance, || now.at + interval);
        }
        *self.entry(instance) = Some(state);
        needs_loaded
    }

    /// Returns the next events that are due: one event, and the slots that must handle it.
    /// `may_renew` is false once the event loop iteration has done enough work.
    pub fn poll_due(
        &mut self,
        now: Instant,
        may_renew: bool,
        slots: &mut Vec<Instance>,
    ) -> Option<Event<'static>> {
        slots.clear();
        if self.active.take_due(now, slots) {
            Some(Event::Tick)
        } else if !self.runnable.is_empty() {
            std::mem::swap(slots, &mut self.runnable);
            Some(Event::Runnable)
        } else if self.watched.take_due(now, slots) {
            Some(Event::Maintenance)
        } else if self.take_due_takeovers(now, slots) {
            Some(Event::Takeover)
        } else {
            let renewal = *self.renewals.front().filter(|it| may_renew && it.due_at <= now)?;
            self.renewals.pop_front();
            slots.push(renewal.slot.into());
            Some(Event::Renewal(renewal.lease))
        }
    }

    /// Starts an event loop iteration: resumes deferred slots, and drops what has expired.
    pub fn start_iteration(&mut self, now: Now, coordinator: &mut Coordinator) {
        let is_busy = self.active_count() >= BUSY_SLOT_COUNT || self.batch_bytes() >= BUSY_BYTES;
        if self.is_overloaded != coordinator.check_overload(now.at, is_busy) {
            (self.is_overloaded, self.has_avoided_changed) = (!self.is_overloaded, true);
        }
        self.runnable.append(&mut self.deferred);
        self.sent_piece_bytes = 0;
        if !coordinator.has_slow_link(now.at) {
            self.retired.expire(now.at);
        }
        let count = self.avoided.len();
        self.avoided.retain(|node, until| {
            let is_reachable = || coordinator.view().is_some_and(|it| it.reachable.contains(node));
            if *until <= now.at && is_reachable() && coordinator.is_slow(now.at, *node) {
                *until = now.at + AVOIDANCE_PERIOD;
            }
            *until > now.at
        });
        self.has_avoided_changed |= self.avoided.len() < count;
    }

    /// Ends the events of one point in time.
    pub const fn end_events(&mut self) {
        self.clock_check = None;
    }

    /// Queues a request for the leader of its slot.
    #[inline]
    pub fn submit(&mut self, now: Now, coordinator: &Coordinator, config: &Config, request: R) {
        let instance = self.choose_instance(now, coordinator, config, &request);
        self.schedule_slot(instance).origin.requests.push_back(request);
    }

    /// Finds a serving leader for the plain write `op` (P1). See [`Slots::found_leaders`].
    pub fn find_leader(&mut self, now: Now, op: OpId, slot: Slot) {
        probe!(true, "a plain write needs a leader");
        let origin = &mut self.schedule_slot(slot.into()).origin;
        origin.plain_writes.push(op);
        origin.sync_requested_at.get_or_insert(now.at);
    }

    /// Returns the work of a slot, which is advanced after all queued requests have been submitted.
    pub(super) fn schedule_slot(&mut self, slot: Instance) -> &mut SlotRequests<R> {
        let mut state = self.entry(slot).take().unwrap_or_default();
        let mut work = state.work.take().or_else(|| self.spare.pop()).unwrap_or_default();
        if !std::mem::replace(&mut work.is_runnable, true) {
            self.runnable.push(slot);
        }
        self.entry(slot).insert(state).work.insert(work)
    }

    /// Records a vote for the round `id` that is not passed to its slot.
    #[inline]
    pub fn on_absorbed_vote(&mut self, now: Instant, node: NodeId, instance: Instance, id: u64) {
        self.outbox.lanes.on_response(node, (instance, id));
        self.answers.record(now, node, split_request_id(id).0);
    }

    /// Leaves to catch-up the committed batches that were in a broken lane for votes.
    pub fn on_votes_lost(&mut self, coordinator: &mut Coordinator, node: NodeId) {
        for id in self.outbox.lanes.take_votes(node) {
            coordinator.on_late_response(node, id, false);
        }
    }

    /// Records that a slow link with `node` has moved, for the requests after `ahead` (F5).
    pub fn on_link_moved(&mut self, now: Instant, node: NodeId, ahead: OpId) {
        self.answers.record(now, node, ahead);
    }

    /// Stops asking `node` to lead, for a few seconds.
    pub fn avoid(&mut self, now: Now, node: NodeId) {
        self.has_avoided_changed |= self.avoided.insert(node, now.at + AVOIDANCE_PERIOD).is_none();
    }

    /// Installs a head and the numbered parts of its slot from the write-ahead log, given the function
    /// that computes tokens. Returns false if the head is invalid or incomplete. After the last one, call
    /// [`Slots::recover_shared_heads`].
    pub fn load_head(
        &mut self,
        slot: Instance,
        head: Option<&[u8]>,
        parts: &[(u16, Vec<u8>)],
        token: impl Fn(&[u8]) -> Token,
    ) -> bool {
        self.entry(slot).insert(Box::default()).load(head, parts, token)
    }

    /// Returns the head of a slot, if it has one. It may lag behind a shared head (see [`Slots::refresh`]).
    pub fn head(&self, slot: impl Into<Instance>) -> Option<&Head> {
        self.get(slot).map(|state| &state.head)
    }

    /// Returns the slots that have work in flight.
    pub fn active(&self) -> Vec<Instance> {
        self.active.iter().collect()
    }

    /// Returns the time by which all leases of this core have expired, also those of an earlier process.
    pub fn leases_expire_at(&self, config: &Config, started_at: Option<Instant>) -> Instant {
        self.leases_expire_at.max(forgotten_leases_expire_at(config, started_at))
    }

    /// Has every head checked against a new placement.
    pub fn watch_all_heads(&mut self, now: Now) {
        for instance in self.table.instances() {
            self.watched.insert(instance, || now.at);
        }
    }

    /// Prefetches the state of a slot, for a request that goes to its leader.
    #[inline]
    pub fn prefetch_state(&self, slot: Slot) {
        self.get(slot).into_iter().for_each(R::prefetch);
    }

    /// Prefetches the state of up to 16 slots, their first requests, and the records
    /// that their open batches replace. Each pass follows the pointers that the previous one loaded.
    pub fn prefetch(
        &self,
        view: &View,
        slots: impl Iterator<Item = Instance>,
        prefetch_records: impl FnOnce(&[Token]),
    ) {
        let mut states = SmallVec::<[_; 16]>::new();
        for slot in slots {
            R::prefetch(view.placement.replica_set(slot.slot.first()));
            states.extend(self.get(slot));
        }
        states.iter().copied().for_each(R::prefetch);
        let mut tokens = SmallVec::<[_; 16]>::new();
        for state in &states {
            R::prefetch(state.head.buffer());
            state.leader.as_deref().into_iter().for_each(R::prefetch);
            state.work.as_deref().into_iter().for_each(R::prefetch);
            tokens.extend(state.head.tokens().next());
        }
        let work = states.iter().filter_map(|state| state.work.as_deref());
        for work in work.clone() {
            work.groups.front().into_iter().for_each(R::prefetch);
            work.origin.requests.front().into_iter().for_each(R::prefetch);
        }
        prefetch_records(&tokens);
        work.filter_map(|it| it.origin.requests.front()).for_each(R::prefetch_buffers);
    }
}

impl<H: Host> SlotDriver<'_, H> {
    #[inline]
    fn on_event(&mut self, event: Event<'_>) {
        match event {
            Event::Runnable => {}
            Event::Tick => {
                self.work.reservation.take_if(|it| it.until <= self.now.at);
                self.repeat_progress();
                self.check_transfers(None);
                self.check_origin_timeouts();
                self.send_round(true);
            }
            Event::Maintenance => match self.maintain_head() {
                Ok(()) => {}
                // The next visit tries again.
                Err(_) => self.host.discard_waits(),
            },
            Event::Takeover => self.take_over(),
            Event::Renewal(lease) => self.renew(lease),
            Event::Message(sender, id, message) => self.receive(sender, id, message),
            Event::Lost(node) => {
                self.work.round.iter_mut().for_each(|round| round.votes.on_lost(node));
                self.check_transfers(Some(node));
                self.give_up_on(node);
            }
            Event::VotesLost(node) if self.slots.outbox.lanes.is_queued(node, self.instance()) => {}
            Event::VotesLost(node) => {
                self.work.round.iter_mut().for_each(|round| round.votes.on_lost(node));
                self.send_round(true);
            }
            Event::Ready { has_failed } => {
                self.work.disk.has_failed |= has_failed;
                self.work.disk.pending_count -= 1;
                self.slots.answers.record(self.now.at, self.local, self.work.disk.id);
            }
        }
    }
}
