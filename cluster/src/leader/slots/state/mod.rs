//! The state of a core's slots. A slot that has never had a leader takes one pointer, and the
//! buffers for requests in flight are shared among the active slots.

mod answers;
mod lanes;
mod retired;
mod status;
mod table;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use fastrand::Rng;
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

pub(super) use self::answers::Answers;
pub use self::lanes::Lane;
pub(super) use self::lanes::Lanes;
use self::retired::RetiredParts;
use self::table::Table;
use super::outbox::{Address, Outbox, Sender};
use super::parts::{LooseParts, PartsFetch};
use super::sharing::{CoreSharing, Sharing};
use super::takeover::Takeovers;
use super::transfer::{Download, Pull, Upload};
use super::{Attempt, Current, Request};
use crate::anti_entropy::Digest;
use crate::leader::changes::ChangesWriter;
use crate::leader::route::Contest;
use crate::leader::{Ballot, Head, Hint, Instance, Lease, LeaseGrant, Message, Route, Term};
use crate::model::archive::Packed;
use crate::model::token::slot_set::SlotSet;
use crate::quorum::{Coordinator, OpError, OpId, Round};
use crate::{Instant, NodeId, Now, Slot, Timestamp, Token, Version, WallTime};

/// Further messages for a slot that waits for the disk are dropped, as if they were lost.
pub(super) const PARKED_COUNT_MAX: usize = 256;
/// One large batch is limited by the budget of its request, and must not hold up those of other slots.
const COUNTED_BATCH_BYTES_MAX: usize = 4 << 20;
/// Larger buffers and queues are freed instead of reused.
pub(super) const SPARE_BYTES_MAX: usize = 256 << 10;
const SPARE_LEN_MAX: usize = 64;
const BUFFER_BYTES_MAX: usize = 512;
const BUFFER_COUNT_MAX: usize = 2_048;

/// The slots of one core.
pub struct Slots<R: Request> {
    pub(super) table: Table<R>,
    #[expect(clippy::vec_box, reason = "the boxes move between slots")]
    pub(super) spare: Vec<Box<SlotRequests<R>>>,
    /// Slots to advance in this event, and in the next event loop iteration.
    pub(super) runnable: Vec<Instance>,
    pub(super) deferred: Vec<Instance>,
    /// The slots that have work in flight.
    pub(super) active: Periodic,
    /// The slots whose heads may need to be settled, written or trimmed.
    pub(super) watched: Periodic,
    /// The messages to send.
    pub outbox: Outbox,
    /// Spare buffers for the commands and results of groups.
    pub(super) buffers: Vec<Vec<u8>>,
    /// Identifies this core in its groups.
    pub(super) origin: u64,
    pub(super) rng: Rng,
    /// Nodes that have failed as leaders, each with the time until which it is avoided.
    pub avoided: BTreeMap<NodeId, Instant>,
    /// Set when `avoided` has gained or lost a node.
    pub has_avoided_changed: bool,
    /// True while most peers reply late. The suspicions of gossip then move no leadership (F7).
    pub is_overloaded: bool,
    /// The results for plain writes that have asked for a leader.
    pub found_leaders: Vec<(OpId, Result<(), OpError>)>,
    /// The coordinator's clock error, once it has been computed for the current event.
    pub(super) clock_check: Option<Result<(), OpError>>,
    /// The expiry of the last lease that this core has granted.
    pub(super) leases_expire_at: Instant,
    /// The leases that this core has obtained, oldest first.
    pub(super) renewals: VecDeque<Renewal>,
    /// Plain writes that a quorum is known to hold, and that can thus be read under a lease.
    pub(super) witnessed: FxHashMap<Token, Version>,
    /// The cut of this node's latest snapshot (G3).
    pub snapshot_cut: Timestamp,
    /// Set when a replica drops a batch that the others may commit. The driver resets it, and tells
    /// anti-entropy.
    pub has_dropped_batch: bool,
    pub(super) answers: Answers,
    pub(super) retired: RetiredParts,
    /// The sum of [`SlotRequests::backlog_bytes`], without the slot that is handling an event.
    pub(super) backlog_bytes: usize,
    /// The size of the pieces that have been sent in this event loop iteration.
    pub(super) sent_piece_bytes: usize,
    pub(super) scratch: Option<Box<Scratch>>,
    pub(super) sharing: CoreSharing,
    pub(super) takeovers: Takeovers,
}

/// The time at which to renew a lease.
#[derive(Clone, Copy)]
pub(super) struct Renewal {
    pub(super) due_at: Instant,
    pub(super) slot: Slot,
    pub(super) lease: Lease,
}

/// Slots that are visited together by a timer, which runs only while there are any.
#[derive(Default)]
pub(super) struct Periodic {
    /// Indexed by [`Instance::is_shared`].
    slots: [SlotSet; 2],
    pub(super) count: usize,
    pub(super) due_at: Option<Instant>,
}

impl Periodic {
    #[inline]
    pub(super) fn insert(&mut self, instance: Instance, due_at: impl FnOnce() -> Instant) {
        self.count += self.set(instance, true);
        self.due_at.get_or_insert_with(due_at);
    }

    #[inline]
    pub(super) fn remove(&mut self, instance: Instance) {
        self.count -= self.set(instance, false);
    }

    #[inline]
    fn set(&mut self, Instance { slot, is_shared }: Instance, is_member: bool) -> usize {
        self.slots[usize::from(is_shared)].set(slot, is_member).into()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Instance> {
        let [own, shared] = &self.slots;
        shared.iter().map(Instance::shared).chain(own.iter().map(Instance::from)).take(self.count)
    }

    /// Moves all slots to the empty `due` if their timer has expired. Returns true if it has.
    pub(super) fn take_due(&mut self, now: Instant, due: &mut Vec<Instance>) -> bool {
        let is_due = self.due_at.take_if(|at| *at <= now).is_some();
        if is_due {
            due.extend(self.iter());
            due.iter().for_each(|slot| self.remove(*slot));
        }
        is_due
    }
}

/// Buffers for building a batch.
#[derive(Default)]
pub(super) struct Scratch {
    pub(super) history: Vec<u8>,
    pub(super) receipts: Vec<u8>,
    pub(super) records: Vec<u8>,
    pub(super) changes: ChangesWriter,
    pub(super) reply: Vec<u8>,
}

/// The state of a slot that outlasts its requests.
pub(super) struct SlotState<R: Request> {
    pub(super) head: Head,
    pub(super) loose: Option<Box<LooseParts>>,
    pub(super) accepted_at: Instant,
    /// When this replica last noticed that it had missed a batch.
    pub(super) lagged_at: Instant,
    /// See [`crate::quorum::SlotStatus::absence_confirmed_at`].
    pub(super) absence_confirmed_at: WallTime,
    /// True if the head differs from its copy in the write-ahead log.
    pub(super) is_dirty: bool,
    /// The promised leader keeps the slot until then, even if it is not the preferred one.
    pub(super) tenure_ends_at: Instant,
    pub(super) contest: Contest,
    /// The number of attempts to take the slot over in the background.
    pub(super) takeover_attempts: u8,
    pub(super) grant: LeaseGrant,
    pub(super) leader: Option<Box<Leader>>,
    /// The last ballot that this process proposed and never declared committed.
    pub(super) abandoned: Ballot,
    pub(super) hint: Hint,
    /// True after a store has rejected a batch. Commands then run alone, to isolate the cause.
    pub(super) is_short_of_space: bool,
    /// Until when this node counts as making progress, although it sends no response.
    pub(super) busy_until: Instant,
    pub(super) sharing: Sharing,
    pub(super) work: Option<Box<SlotRequests<R>>>,
}

impl<R: Request> Default for SlotState<R> {
    fn default() -> Self {
        Self {
            head: Head::default(),
            loose: None,
            accepted_at: Instant::ZERO,
            lagged_at: Instant::ZERO,
            absence_confirmed_at: WallTime::EPOCH,
            is_dirty: false,
            tenure_ends_at: Instant::ZERO,
            contest: Contest::default(),
            takeover_attempts: 0,
            grant: LeaseGrant::default(),
            leader: None,
            abandoned: Ballot::default(),
            hint: Hint::default(),
            is_short_of_space: false,
            busy_until: Instant::ZERO,
            sharing: Sharing::default(),
            work: None,
        }
    }
}

impl<R: Request> SlotState<R> {
    /// Returns its memory in bytes, without requests in flight and the parts of large batches.
    #[inline]
    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.head.buffer_bytes() + self.leader.as_deref().map_or(0, size_of_val)
    }

    /// Returns the size of the records of its open batch and of its staged parts, in bytes.
    #[inline]
    pub(super) fn batch_bytes(&self) -> usize {
        let staged_bytes = self.loose.as_deref().map_or(0, LooseParts::bytes);
        (self.head.record_bytes() + staged_bytes).min(COUNTED_BATCH_BYTES_MAX)
    }
}

/// This node's term, as a candidate or as the leader.
#[derive(Default)]
pub(super) struct Leader {
    pub(super) term: Term,
    pub(super) is_serving: bool,
    /// True if the term had no opening batch (S6).
    pub(super) is_first: bool,
    /// The ID of the term's first round.
    pub(super) first_round: u64,
    /// The replicas that have accepted a batch of this term, all of them by `voted_at`.
    pub(super) voters: SmallVec<[NodeId; 5]>,
    pub(super) voted_at: Instant,
    /// True if the opening batch was adopted from an earlier term.
    pub(super) has_adopted: bool,
    /// True if the history from before the opening batch can be dropped (C5).
    pub(super) is_history_obsolete: bool,
    pub(super) current: Current,
    pub(super) lease: Lease,
    pub(super) sends_deltas_from: Instant,
}

/// The requests in flight for a slot.
pub(super) struct SlotRequests<R: Request> {
    pub(super) origin: Origin<R>,
    /// At the leader: the groups of the round in flight, followed by the waiting ones.
    pub(super) groups: VecDeque<PendingGroup<R>>,
    pub(super) executed_count: usize,
    pub(super) round: Option<InFlight>,
    /// The packed witnesses of the round, and the keys that it fetches or expects to be absent.
    pub(super) witnesses: Vec<u8>,
    pub(super) keys: Vec<u8>,
    /// The packed bases of a shared round, or its first terms.
    pub(super) bases: Vec<u8>,
    /// A committed ballot of which the replicas have not been notified.
    pub(super) committed: Option<Ballot>,
    /// The only origin whose commands may run, and until when.
    pub(super) reservation: Option<super::execute::Reservation>,
    /// True if deletions that find nothing must write tombstones in the next batch.
    pub(super) needs_tombstones: bool,
    pub(super) has_lost_election: bool,
    pub(super) is_runnable: bool,
    /// True if the next batch has to wait for the next event loop iteration.
    pub(super) is_deferred: bool,
    pub(super) disk: DiskWait,
    pub(super) fetch: Option<Box<PartsFetch>>,
    pub(super) pulls: VecDeque<Pull>,
    pub(super) downloads: Vec<Download>,
    pub(super) uploads: Vec<Upload<R::Attempt>>,
}

impl<R: Request> Default for SlotRequests<R> {
    fn default() -> Self {
        Self {
            origin: Origin::default(),
            groups: VecDeque::new(),
            executed_count: 0,
            round: None,
            witnesses: Vec::new(),
            keys: Vec::new(),
            bases: Vec::new(),
            committed: None,
            reservation: None,
            needs_tombstones: false,
            has_lost_election: false,
            is_runnable: false,
            is_deferred: false,
            disk: DiskWait::default(),
            fetch: None,
            pulls: VecDeque::new(),
            downloads: Vec::new(),
            uploads: Vec::new(),
        }
    }
}

/// A round of the leader.
pub(super) struct InFlight {
    pub(super) votes: Round,
    pub(super) phase: Phase,
    pub(super) started: Now,
    /// The position of its first record in the sync log, once it is committed.
    pub(super) first_logged: Option<u64>,
}

impl InFlight {
    /// Records that further records of its batch have been appended to the sync log.
    #[inline]
    pub(super) fn on_logged(&mut self, coordinator: &mut Coordinator, count: usize) {
        if count > 0 {
            let first = coordinator.on_records_logged(count as u64);
            self.first_logged.get_or_insert(first);
        }
    }
}

/// The request of a round, with what the votes have returned so far.
pub(super) enum Phase {
    /// Has the packed head of each replica.
    Prepare(Vec<(NodeId, Vec<u8>)>),
    /// Has the slots that a voter has excluded from their first terms.
    PrepareFirst(SlotSet),
    /// Has the digests that came with the votes for an opening batch.
    Accept(Vec<(NodeId, Digest)>),
    Confirm {
        lease_ms: u32,
        has_value: bool,
    },
    Fetch {
        count: usize,
    },
}

/// An owned [`Group`](crate::leader::Group) at the leader.
pub(super) struct PendingGroup<R: Request> {
    pub(super) sender: Sender,
    pub(super) origin: u64,
    pub(super) id: u64,
    pub(super) deadline: WallTime,
    /// True if this term has extended the deadline (F4).
    pub(super) is_extended: bool,
    /// When the origin last had a sign of progress.
    pub(super) reported_at: Instant,
    pub(super) needs_receipt: bool,
    pub(super) needs_space: bool,
    /// Packed. Both are empty for a local group, which is read from [`Origin`].
    pub(super) excluded: Vec<u8>,
    pub(super) commands: Vec<u8>,
    /// Replaces `commands` if they have arrived in pieces.
    pub(super) long_command: Option<Bytes>,
    pub(super) command_count: usize,
    /// The number of parts that the origin has been sent once (D3).
    pub(super) sent_part_count: u32,
    /// True if the origin has been sent a batch with the long results of the last execution (D4).
    pub(super) is_receipt_sent: bool,
    /// A [`SlotList`](crate::leader::SlotList).
    pub(super) slots: Vec<u8>,
    /// The state of the first command of a remote group.
    pub(super) attempt: R::Attempt,
    /// The outcome of the last execution.
    pub(super) run_count: usize,
    pub(super) results: Vec<u8>,
    pub(super) has_receipt: bool,
}

/// This core's requests for a slot.
pub(super) struct Origin<R> {
    pub(super) requests: VecDeque<R>,
    /// The group made of the first requests.
    pub(super) group: Option<SentGroup>,
    pub(super) route: Route,
    /// The last reason for which a node has declined, unless it was a redirect.
    pub(super) error: Option<OpError>,
    pub(super) retry_at: Instant,
    pub(super) timeout_count: u32,
    /// How often a leader or candidate has reported progress and then failed.
    pub(super) futile_count: u8,
    /// When a command last completed, or its leader reported progress. Time spent behind other commands counts for no timeout.
    pub(super) progress_at: Instant,
    /// When a command last completed.
    pub(super) completed_at: Instant,
    /// When the requests last stayed only because of the quorum timeout (F6).
    pub(super) stalled_at: Option<Instant>,
    /// The start of the first such silence since a command last completed.
    pub(super) stalled_since: Option<Instant>,
    /// Requests below this ID were ahead when the first group was sent, or its leader last reported (F5).
    /// A retry does not change it, so that one which keeps failing times out.
    pub(super) queued_behind: Option<OpId>,
    /// Since when a batch has been needed even without commands, and the writes that wait for it.
    pub(super) sync_requested_at: Option<Instant>,
    pub(super) plain_writes: Vec<OpId>,
    /// True if the leader has reserved the slot for the next group.
    pub(super) is_reserved: bool,
}

impl<R> Default for Origin<R> {
    fn default() -> Self {
        Self {
            requests: VecDeque::new(),
            group: None,
            route: Route::default(),
            error: None,
            retry_at: Instant::ZERO,
            timeout_count: 0,
            futile_count: 0,
            progress_at: Instant::ZERO,
            completed_at: Instant::ZERO,
            stalled_at: None,
            stalled_since: None,
            queued_behind: None,
            sync_requested_at: None,
            plain_writes: Vec::new(),
            is_reserved: false,
        }
    }
}

/// A group whose outcome its origin does not know yet.
#[derive(Clone, Copy)]
pub(super) struct SentGroup {
    pub(super) id: u64,
    pub(super) count: usize,
    pub(super) bytes: usize,
    pub(super) deadline: WallTime,
    pub(super) may_write: bool,
    pub(super) is_sync: bool,
    /// True if the commands may have run, so that only their receipt may be requested (F3).
    pub(super) is_in_doubt: bool,
    /// The node whose response is awaited.
    pub(super) target: Option<NodeId>,
    pub(super) was_responsive: bool,
    pub(super) sent_at: Instant,
    /// When a leader last reported progress.
    pub(super) reported_at: Option<Instant>,
}

/// A slot's wait for its store.
#[derive(Default)]
pub(super) struct DiskWait {
    /// Orders it among the requests of the core.
    pub(super) id: OpId,
    pub(super) pending_count: usize,
    pub(super) has_failed: bool,
    pub(super) parked: VecDeque<(Sender, u64, Vec<u8>)>,
    pub(super) parked_bytes: usize,
}

impl DiskWait {
    pub(super) const fn is_waiting(&self) -> bool {
        self.pending_count > 0
    }

    /// Queues a message. Returns false if there is no room, and it is lost.
    pub(super) fn park(&mut self, sender: Sender, id: u64, message: &Message<'_>) -> bool {
        let has_room = self.parked.len() < PARKED_COUNT_MAX;
        if has_room {
            let mut bytes = Vec::new();
            message.pack(&mut bytes);
            self.parked_bytes += bytes.len();
            self.parked.push_back((sender, id, bytes));
        }
        has_room
    }
}

impl<R> Origin<R> {
    pub(super) fn is_idle(&self) -> bool {
        self.requests.is_empty() && self.sync_requested_at.is_none()
    }
}

impl<R: Request> SlotRequests<R> {
    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.origin.is_idle()
            && self.groups.is_empty()
            && self.round.is_none()
            && self.reservation.is_none()
            && !self.is_waiting()
            && self.pulls.is_empty()
            && self.downloads.is_empty()
            && self.uploads.is_empty()
    }

    /// Returns true if what the store has loaded for the slot is still to be used.
    pub(super) const fn needs_loaded(&self) -> bool {
        self.disk.is_waiting() || self.is_deferred
    }

    #[inline]
    pub(super) fn is_fetching(&self) -> bool {
        self.fetch.as_ref().is_some_and(|it| it.error.is_none())
    }

    /// Returns true if the acceptor and the leader wait for the store or for parts.
    #[inline]
    pub(super) fn is_waiting(&self) -> bool {
        self.disk.is_waiting() || self.is_fetching()
    }

    /// Returns the size of the messages and parts that have been received or requested, and not stored.
    #[inline]
    pub(super) fn backlog_bytes(&self) -> usize {
        self.disk.parked_bytes + self.fetch.as_ref().map_or(0, |it| it.window.bytes())
    }

    /// Returns the group of the command that the leader runs next.
    pub(super) fn first_group(&self) -> Option<&PendingGroup<R>> {
        self.groups.iter().find(|it| it.command_count > 0)
    }

    /// Returns the state of that command.
    pub(super) fn first_attempt(&self) -> Option<&R::Attempt> {
        match self.first_group()? {
            group if group.sender.reply_to != Address::Local => Some(&group.attempt),
            _ => self.origin.requests.front().map(R::attempt),
        }
    }

    /// Lets a group pass the earlier ones, which must then hold nothing that it may wait for.
    pub(super) fn move_to_front(&mut self, index: usize) {
        for group in self.groups.range_mut(..index) {
            group.attempt.release_resources();
            if group.sender.reply_to == Address::Local {
                self.origin.requests.front_mut().into_iter().for_each(R::release_resources);
            }
        }
        self.groups.make_contiguous()[..=index].rotate_right(1);
    }

    /// Prepares idle work for use by another slot.
    #[inline]
    pub(super) fn reset(&mut self) {
        (self.needs_tombstones, self.has_lost_election) = (false, false);
        (self.origin.progress_at, self.origin.queued_behind) = (Instant::ZERO, None);
        (self.origin.stalled_at, self.origin.stalled_since) = (None, None);
        // Both are empty. This makes the next slot use the same cache lines.
        self.origin.requests.clear();
        self.groups.clear();
        self.origin.requests.shrink_to(SPARE_LEN_MAX);
        if self.witnesses.capacity() + self.keys.capacity() > SPARE_LEN_MAX * SPARE_LEN_MAX {
            (self.witnesses, self.keys) = (Vec::new(), Vec::new());
        }
    }
}

impl<R: Request> Slots<R> {
    /// Creates slots without heads. `seed` must differ for each core and process. Commands use
    /// shared batches while at least `shared_load_min` slots have work in flight. `shard_count` is that
    /// of the whole node.
    pub fn new(seed: u64, shared_load_min: usize, shard_count: u16) -> Self {
        let mut rng = Rng::with_seed(seed);
        let origin = rng.u64(..);
        Self {
            table: Table::new(),
            spare: Vec::new(),
            runnable: Vec::new(),
            deferred: Vec::new(),
            active: Periodic::default(),
            watched: Periodic::default(),
            outbox: Outbox::default(),
            buffers: Vec::new(),
            origin,
            sharing: CoreSharing::new(origin as u32, shared_load_min, shard_count),
            rng,
            avoided: BTreeMap::new(),
            has_avoided_changed: false,
            is_overloaded: false,
            found_leaders: Vec::new(),
            clock_check: None,
            leases_expire_at: Instant::ZERO,
            renewals: VecDeque::new(),
            witnessed: FxHashMap::default(),
            snapshot_cut: Timestamp::ZERO,
            has_dropped_batch: false,
            answers: Answers::default(),
            retired: RetiredParts::default(),
            backlog_bytes: 0,
            sent_piece_bytes: 0,
            scratch: None,
            takeovers: Takeovers::default(),
        }
    }

    #[inline]
    pub(super) fn get(&self, instance: impl Into<Instance>) -> Option<&SlotState<R>> {
        self.table.get(instance.into())
    }

    #[inline]
    pub(super) fn entry(
        &mut self,
        instance: impl Into<Instance>,
    ) -> &mut Option<Box<SlotState<R>>> {
        self.table.entry(instance.into())
    }

    /// Like [`Slots::entry`], and creates the state if there is none.
    #[inline]
    pub(super) fn state_mut(&mut self, instance: impl Into<Instance>) -> &mut SlotState<R> {
        self.entry(instance).get_or_insert_default()
    }

    pub(super) fn recycle(&mut self, mut buffer: Vec<u8>) {
        if buffer.capacity() > BUFFER_BYTES_MAX {
            self.outbox.recycle(buffer);
        } else if buffer.capacity() > 0 && self.buffers.len() < BUFFER_COUNT_MAX {
            buffer.clear();
            self.buffers.push(buffer);
        }
    }

    /// Returns the heads whose batches have an unknown fate.
    pub fn unsettled(&self) -> impl Iterator<Item = &Head> {
        let heads = self.watched.iter().filter_map(|slot| Some(&self.get(slot)?.head));
        heads.filter(|head| head.unsettled_since().is_some())
    }

    /// Returns true if no command of any node waits at this core as its leader.
    pub fn is_idle(&self) -> bool {
        let mut work = self.active.iter().filter_map(|slot| self.get(slot)?.work.as_ref());
        work.all(|it| it.groups.iter().all(|it| it.command_count == 0))
    }

    /// Returns this core's first request for each slot or cohort that has any, and the time at which it became the
    /// first. Takes linear time.
    pub fn first_requests(&self) -> impl Iterator<Item = (&R, Instant)> {
        self.active.iter().filter_map(|slot| {
            let origin = &self.get(slot)?.work.as_ref()?.origin;
            origin.requests.front().map(|it| (it, it.arrived_at().max(origin.completed_at)))
        })
    }

    /// Returns the number of slots that have work in flight. One in a shared group counts half.
    pub const fn active_count(&self) -> usize {
        self.active.count + self.sharing.slot_count / 2
    }

    /// Returns the bytes that the slots keep between requests, in constant time. They grow with the
    /// number of slots that have been used, even if these no longer have keys.
    pub fn memory_bytes(&self) -> usize {
        self.table.memory_bytes()
    }

    /// Returns the size of the batches that this core has accepted as a leader or replica and not yet
    /// applied, in bytes and in constant time. They can outlast the requests that have caused them.
    /// A slot counts with at most 4 MiB.
    #[inline]
    pub fn batch_bytes(&self) -> usize {
        self.table.states_usage().batch_bytes
    }

    /// Returns when [`Slots::poll_due`] has work next.
    pub fn next_deadline(&self) -> Option<Instant> {
        let deferred = (!self.deferred.is_empty()).then_some(Instant::ZERO);
        let deadlines = [
            deferred,
            self.active.due_at,
            self.watched.due_at,
            self.takeovers.due_at(),
            self.renewals.front().map(|it| it.due_at),
        ];
        deadlines.into_iter().flatten().chain(self.avoided.values().copied()).min()
    }
}
