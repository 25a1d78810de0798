//! The state of a core's slots. A slot that has never had a leader takes one pointer, and the
//! buffers for requests in flight are shared among the active slots.

use std::collections::{BTreeMap, VecDeque};

use fastrand::Rng;
use gridkv_cluster::anti_entropy::Digest;
use gridkv_cluster::leader::{Ballot, Head, Hint, Lease, LeaseGrant, Message, Route, Term};
use gridkv_cluster::model::token::slot_set::SlotSet;
use gridkv_cluster::quorum::{Level, OpError, OpId, Round, SlotStatus, View};
use gridkv_cluster::wire::codec::Packed;
use gridkv_cluster::wire::message::Leadership;
use gridkv_cluster::{Instant, NodeId, Now, Slot, Timestamp, Token, Version, WallTime};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use super::outbox::{Address, Outbox, Sender};
use crate::error::Error;
use crate::exec::attempt::Attempt;
use crate::replication::client_order::Path;
use crate::replication::request::ReplicatedRequest;
use crate::shard::view::batch::Current;
use crate::shard::view::write_set::WriteSet;
use crate::wait::Wait;

/// Further messages for a slot that waits for the disk are dropped, as if they were lost.
const PARKED_COUNT_MAX: usize = 256;
/// Larger buffers and queues are freed instead of reused.
pub(super) const SPARE_BYTES_MAX: usize = 256 << 10;
const SPARE_LEN_MAX: usize = 64;

/// The slots of one core.
pub(in crate::replication) struct Slots {
    /// Indexed by slot number. Empty until a slot is first used.
    pub(super) table: Vec<Option<Box<SlotState>>>,
    #[expect(clippy::vec_box, reason = "the boxes move between slots")]
    pub(super) spare: Vec<Box<SlotRequests>>,
    /// Slots to advance in this event, and in the next event loop iteration.
    pub(super) runnable: VecDeque<Slot>,
    pub(super) deferred: Vec<Slot>,
    /// The work done by commands in this iteration, in the units of the work budget.
    pub(super) spent: usize,
    /// The slots that have work in flight.
    pub(super) active: Periodic,
    /// The slots whose heads may need to be settled, written or trimmed.
    pub(super) watched: Periodic,
    pub(super) waits: BTreeMap<Wait, Slot>,
    pub(super) outbox: Outbox,
    /// Identifies this core in its groups.
    pub(super) origin: u64,
    pub(super) rng: Rng,
    pub(in crate::replication) request_count: usize,
    pub(in crate::replication) forwarded_count: u64,
    /// Nodes that have failed as leaders, each with the time until which it is avoided.
    pub(in crate::replication) avoided: BTreeMap<NodeId, Instant>,
    pub(super) has_avoided_changed: bool,
    /// The results for plain writes that have asked for a leader.
    pub(super) found_leaders: Vec<(OpId, Result<(), OpError>)>,
    /// The coordinator's clock error, once it has been computed for the current event.
    pub(super) clock_check: Option<Result<(), OpError>>,
    /// The expiry of the last lease that this core has granted.
    pub(super) leases_expire_at: Instant,
    /// The leases that this core has obtained, oldest first.
    pub(super) renewals: VecDeque<Renewal>,
    /// Plain writes that a quorum is known to hold, and that can thus be read under a lease.
    pub(super) witnessed: FxHashMap<Token, Version>,
    /// The cut of this node's latest snapshot (G3).
    pub(super) snapshot_cut: Timestamp,
    pub(super) scratch: Option<Box<Scratch>>,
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
    slots: SlotSet,
    count: usize,
    pub(super) due_at: Option<Instant>,
}

impl Periodic {
    #[inline]
    pub(super) fn insert(&mut self, slot: Slot, due_at: impl FnOnce() -> Instant) {
        self.count += usize::from(self.slots.set(slot, true));
        self.due_at.get_or_insert_with(due_at);
    }

    #[inline]
    pub(super) fn remove(&mut self, slot: Slot) {
        self.count -= usize::from(self.slots.set(slot, false));
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Slot> {
        self.slots.iter().take(self.count)
    }

    /// Removes and returns all slots if their timer has expired.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<Vec<Slot>> {
        self.due_at.take_if(|at| *at <= now)?;
        let slots: Vec<_> = self.iter().collect();
        slots.iter().for_each(|slot| self.remove(*slot));
        Some(slots)
    }
}

/// Buffers for building a batch.
#[derive(Default)]
pub(super) struct Scratch {
    pub(super) writes: WriteSet,
    pub(super) history: Vec<u8>,
    pub(super) receipts: Vec<u8>,
    pub(super) records: Vec<u8>,
    pub(super) reply: Vec<u8>,
}

/// The state of a slot that outlasts its requests.
#[derive(Default)]
pub(super) struct SlotState {
    pub(super) head: Head,
    pub(super) accepted_at: Instant,
    /// When this replica last noticed that it had missed a batch.
    pub(super) lagged_at: Instant,
    /// True if the head differs from its copy in the write-ahead log.
    pub(super) is_dirty: bool,
    /// The promised leader keeps the slot until then, even if it is not the preferred one.
    pub(super) tenure_ends_at: Instant,
    pub(super) grant: LeaseGrant,
    pub(super) leader: Option<Box<Leader>>,
    /// The last ballot that this process proposed and never declared committed.
    pub(super) abandoned: Ballot,
    pub(super) hint: Hint,
    /// True after a store has rejected a batch. Commands then run alone, to isolate the cause.
    pub(super) is_short_of_space: bool,
    pub(super) work: Option<Box<SlotRequests>>,
}

/// This node's term, as a candidate or as the leader.
#[derive(Default)]
pub(super) struct Leader {
    pub(super) term: Term,
    pub(super) is_serving: bool,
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
}

/// The requests in flight for a slot.
#[derive(Default)]
pub(super) struct SlotRequests {
    pub(super) origin: Origin,
    /// At the leader: the groups of the round in flight, followed by the waiting ones.
    pub(super) groups: VecDeque<PendingGroup>,
    pub(super) executed_count: usize,
    pub(super) round: Option<InFlight>,
    /// The packed witnesses of the round, and the keys that it fetches or expects to be absent.
    pub(super) witnesses: Vec<u8>,
    pub(super) keys: Vec<u8>,
    /// A committed ballot of which the replicas have not been notified.
    pub(super) committed: Option<Ballot>,
    /// The only origin whose commands may run, and until when.
    pub(super) reservation: Option<(u64, Instant)>,
    /// True if deletions that find nothing must write tombstones in the next batch.
    pub(super) needs_tombstones: bool,
    /// Until when the leader counts as making progress, although it sends no response.
    pub(super) busy_until: Instant,
    pub(super) has_lost_election: bool,
    pub(super) is_runnable: bool,
    pub(super) disk: DiskWait,
}

/// A round of the leader.
pub(super) struct InFlight {
    pub(super) votes: Round,
    pub(super) phase: Phase,
    pub(super) started: Now,
}

/// The request of a round, with what the votes have returned so far.
pub(super) enum Phase {
    /// Has the packed head of each replica.
    Prepare(Vec<(NodeId, Vec<u8>)>),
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

/// An owned [`Group`](gridkv_cluster::leader::Group) at the leader.
pub(super) struct PendingGroup {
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
    pub(super) command_count: usize,
    /// The state of the first command of a remote group.
    pub(super) attempt: Attempt,
    /// The outcome of the last execution.
    pub(super) run_count: usize,
    pub(super) results: Vec<u8>,
    pub(super) has_receipt: bool,
}

/// This core's requests for a slot.
#[derive(Default)]
pub(super) struct Origin {
    pub(super) requests: VecDeque<SlotRequest>,
    /// The group made of the first requests.
    pub(super) group: Option<SentGroup>,
    pub(super) route: Route,
    /// The last reason for which a node has declined, unless it was a redirect.
    pub(super) error: Option<OpError>,
    pub(super) retry_at: Instant,
    pub(super) timeout_count: u32,
    /// When a command last completed, or its leader reported progress. Time spent behind other commands counts for no timeout.
    pub(super) progress_at: Instant,

    /// Since when a batch has been needed even without commands, and the writes that wait for it.
    pub(super) sync_requested_at: Option<Instant>,
    pub(super) plain_writes: Vec<OpId>,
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
}

/// A request that runs at the leader of its slot.
pub(in crate::replication) struct SlotRequest {
    /// Its state at this core as the leader. It may hold the closure of the request.
    pub(in crate::replication) attempt: Attempt,
    pub(in crate::replication) request: ReplicatedRequest,
    /// The path under which the request is ordered.
    pub(in crate::replication) path: Path,
    /// The level of a write that needs more replicas than the leader waits for.
    pub(in crate::replication) awaited_level: Option<Level>,
    pub(in crate::replication) op: OpId,
    pub(in crate::replication) arrived_at: Instant,
    /// The outcome of the last execution by this core as the leader.
    pub(in crate::replication) local_result: Option<Result<Version, Box<Error>>>,
    /// The packed effect of the last execution of an API call on another leader's records.
    pub(in crate::replication) conditional: Vec<u8>,
}

/// A slot's wait for its store.
#[derive(Default)]
pub(super) struct DiskWait {
    pub(super) pending_count: usize,
    /// Ready tickets, which keep the loaded records in memory.
    pub(super) tickets: Vec<Wait>,
    pub(super) has_failed: bool,
    pub(super) parked: Vec<(Sender, u64, Vec<u8>)>,
}

impl DiskWait {
    pub(super) const fn is_waiting(&self) -> bool {
        self.pending_count > 0
    }

    pub(super) fn park(&mut self, sender: Sender, id: u64, message: &Message<'_>) {
        if self.parked.len() < PARKED_COUNT_MAX {
            let mut bytes = Vec::new();
            message.pack(&mut bytes);
            self.parked.push((sender, id, bytes));
        }
    }
}

impl Origin {
    pub(super) fn is_idle(&self) -> bool {
        self.requests.is_empty() && self.sync_requested_at.is_none()
    }
}

impl SlotRequests {
    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.origin.is_idle()
            && self.groups.is_empty()
            && self.round.is_none()
            && self.reservation.is_none()
            && !self.disk.is_waiting()
    }

    /// Returns the state of the command that the leader runs next.
    pub(super) fn first_attempt(&self) -> Option<&Attempt> {
        match self.groups.front()? {
            group if group.sender.reply_to != Address::Local => Some(&group.attempt),
            _ => self.origin.requests.front().map(|it| &it.attempt),
        }
    }

    /// Prepares idle work for use by another slot.
    #[inline]
    pub(super) fn reset(&mut self) {
        (self.needs_tombstones, self.has_lost_election) = (false, false);
        (self.busy_until, self.origin.progress_at) = (Instant::ZERO, Instant::ZERO);
        // Both are empty. This makes the next slot use the same cache lines.
        self.origin.requests.clear();
        self.groups.clear();
        self.origin.requests.shrink_to(SPARE_LEN_MAX);
        if self.witnesses.capacity() + self.keys.capacity() > SPARE_LEN_MAX * SPARE_LEN_MAX {
            (self.witnesses, self.keys) = (Vec::new(), Vec::new());
        }
    }
}

impl Slots {
    pub(in crate::replication) fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        Self {
            table: Vec::new(),
            spare: Vec::new(),
            runnable: VecDeque::new(),
            deferred: Vec::new(),
            spent: 0,
            active: Periodic::default(),
            watched: Periodic::default(),
            waits: BTreeMap::new(),
            outbox: Outbox::default(),
            origin: rng.u64(..),
            rng,
            request_count: 0,
            forwarded_count: 0,
            avoided: BTreeMap::new(),
            has_avoided_changed: false,
            found_leaders: Vec::new(),
            clock_check: None,
            leases_expire_at: Instant::ZERO,
            renewals: VecDeque::new(),
            witnessed: FxHashMap::default(),
            snapshot_cut: Timestamp::ZERO,
            scratch: None,
        }
    }

    #[inline]
    pub(super) fn get(&self, slot: Slot) -> Option<&SlotState> {
        self.table.get(usize::from(slot.number()))?.as_deref()
    }

    #[inline]
    pub(super) fn entry(&mut self, slot: Slot) -> &mut Option<Box<SlotState>> {
        if self.table.is_empty() {
            self.table.extend(Slot::all().map(|_| None));
        }
        &mut self.table[usize::from(slot.number())]
    }

    /// Returns the heads whose batches have an unknown fate.
    pub(in crate::replication) fn unsettled(&self) -> impl Iterator<Item = &Head> {
        let heads = self.watched.iter().filter_map(|slot| Some(&self.get(slot)?.head));
        heads.filter(|head| head.unsettled_since().is_some())
    }

    /// Returns true if no client of any node waits for this core.
    pub(in crate::replication) fn is_idle(&self) -> bool {
        let mut work = self.active.iter().filter_map(|slot| self.get(slot)?.work.as_ref());
        self.request_count == 0 && work.all(|it| it.groups.iter().all(|it| it.command_count == 0))
    }

    /// Returns the number of slots that have work in flight.
    pub(in crate::replication) const fn active_count(&self) -> usize {
        self.active.count
    }

    /// Returns true if a vote is waiting for a write-ahead log.
    pub(in crate::replication) fn has_held_votes(&self) -> bool {
        self.outbox.has_held()
    }

    pub(in crate::replication) fn next_deadline(&self) -> Option<Instant> {
        let deferred = (!self.deferred.is_empty()).then_some(Instant::ZERO);
        let deadlines = [
            deferred,
            self.active.due_at,
            self.watched.due_at,
            self.renewals.front().map(|it| it.due_at),
        ];
        deadlines.into_iter().flatten().chain(self.avoided.values().copied()).min()
    }

    /// Returns what a plain request for `token` must know about its slot.
    #[inline]
    pub(in crate::replication) fn status(&self, view: &View, token: Token) -> SlotStatus {
        let Some(SlotState { head, leader, work, .. }) = self.get(token.slot()) else {
            return SlotStatus::default();
        };
        let term = head.promised;
        let leadership = if term.counter == 0 {
            Leadership::None
        } else if term.epoch != view.slot_epoch(token) {
            Leadership::Outdated
        } else if leader.as_ref().is_some_and(|it| it.is_serving && it.term == term) {
            Leadership::Serving(term.counter, term.leader.0)
        } else {
            Leadership::Promised(term.counter, term.leader.0)
        };
        let is_reserved = work.as_ref().is_some_and(|it| {
            it.reservation.is_some() || it.first_attempt().is_some_and(Attempt::has_restarted)
        });
        SlotStatus {
            leadership,
            pending: head.pending_version(token),
            is_reserved,
            snapshot_cut: self.snapshot_cut,
        }
    }
}
