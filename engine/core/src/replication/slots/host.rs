//! A core as the [`Host`] of one slot.

use bytes::Bytes;
use gridkv_cluster::anti_entropy::{AntiEntropy, Stalled, TokenRange};
use gridkv_cluster::leader::slots::{
    self, Attempt as _, Current, Effects, Failure, Host, Ran, Step, SyncPoint, Writes,
};
use gridkv_cluster::leader::{
    Ballot, Changes, Command, CommandPacker, CommandResult, Instance, Lease, Records, StoredHead,
    StoredPart,
};
use gridkv_cluster::model::archive::List;
use gridkv_cluster::model::edits::Edits;
use gridkv_cluster::quorum::{OpError, RecordError};
use gridkv_cluster::wire::message::Reason;
use gridkv_cluster::{Instant, Mutation, NodeId, Slot, Token, Version};
use gridkv_storage::sync_log::SyncLog;
use gridkv_storage::{HeadKey, RESERVED_HEAD_BYTES_MAX, Reserve};
use smallvec::SmallVec;

use super::{HostState, SlotRequest};
use crate::account::WorkBudget;
use crate::error::Error;
use crate::exec::attempt::{Attempt, batch_work};
use crate::replication::LookupStats;
use crate::replication::request::ReplicatedRequest;
use crate::replication::traces::{SpanOutcome, SpanPart, Tracer};
use crate::reply_to::PartOutcome;
use crate::resp::Protocol;
use crate::shard::view::write_set::WriteSet;
use crate::shard::{Key, Role, Shards, Store, View};

/// No command is added to a batch whose values or replies have reached this size.
const BATCH_BYTES: usize = 1 << 20;
/// The buffers of a batch with more values are not reused.
const SPARE_BYTES_MAX: usize = 256 << 10;

type Result<T = ()> = std::result::Result<T, RecordError>;

/// One slot's access to its core, for the duration of one event.
pub(super) struct SlotHost<'a> {
    pub(super) now: Instant,
    pub(super) slot: Slot,
    pub(super) instance: Instance,
    pub(super) shards: &'a mut Shards,
    pub(super) state: &'a mut HostState,
    pub(super) anti_entropy: &'a mut AntiEntropy,
    pub(super) sync_log: &'a mut SyncLog,
    pub(super) traces: &'a mut Tracer,
    pub(super) lookups: &'a mut LookupStats,
    pub(super) allows_direct_reads: bool,
    /// The work budget that was spent before the running batch, and the size of its replies.
    pub(super) spent_before: usize,
    pub(super) reply_bytes: usize,
}

impl SlotHost<'_> {
    #[inline]
    pub(super) fn view(&mut self) -> &mut View {
        self.shards.by_token(self.slot.first())
    }

    #[inline]
    fn store(&mut self) -> &mut Store {
        self.view().store()
    }

    #[inline]
    fn on_forward(&mut self, request: &mut SlotRequest, to: NodeId) {
        self.state.forwarded_count += 1;
        request.attempt = Attempt::default();
        let span = SpanPart::Forwarded(request.op.0, to);
        self.traces.begin(self.now, span, request.request.name(), request.request.key());
    }
}

impl slots::Store for SlotHost<'_> {
    const KEY_BYTES_MAX: usize = crate::KEY_BYTES_MAX;

    fn token(&self, key: &[u8]) -> Token {
        self.shards.token_key().token(key)
    }

    fn stored_record<'a>(
        &'a mut self,
        token: Token,
        bytes: &'a [u8],
    ) -> Result<Option<Mutation<'a>>> {
        self.store().stored_record(Key { bytes, token })
    }

    fn stored_version(&mut self, token: Token, bytes: &[u8]) -> Result<Version> {
        self.store().stored_version(Key { bytes, token })
    }

    fn bytes_on_disk(&mut self, token: Token, key: &[u8]) -> usize {
        self.store().shard.store_mut().bytes_on_disk(token, key)
    }

    fn has_value(&mut self, token: Token, bytes: &[u8]) -> Result<bool> {
        self.store().contains(Key { bytes, token }).map_err(|_| RecordError::Busy)
    }

    fn scan_versions(
        &mut self,
        range: TokenRange,
        budget: usize,
        visit: &mut dyn FnMut(Token, Version),
    ) -> std::result::Result<Option<Token>, Stalled> {
        self.store().shard.scan_versions(range, budget, visit)
    }

    fn admit(&mut self, records: &[(Token, Mutation<'_>)], is_consumer: bool) -> Result {
        self.store().admit_batch(records, if is_consumer { Role::Consumer } else { Role::Producer })
    }

    fn admit_growth(
        &mut self,
        part: &[(Token, Mutation<'_>)],
        earlier: i64,
        is_consumer: bool,
    ) -> Result<i64> {
        self.store().admit_growth(part, earlier, is_consumer)
    }

    fn apply<'m>(
        &mut self,
        records: impl Iterator<Item = (Token, Mutation<'m>)>,
        horizon: Version,
    ) -> Result {
        self.store().merge_all(records, horizon, Reserve::Committed)
    }

    fn repair(&mut self, records: &[(Token, Mutation<'_>)], horizon: Version) -> Result {
        self.store().merge_all(records.iter().copied(), horizon, Reserve::Fetched)
    }

    #[inline]
    fn put_head(
        &mut self,
        Instance { slot, is_shared }: Instance,
        head: Option<&StoredHead<'_>>,
    ) -> Result {
        let part = if is_shared { HeadKey::SHARED } else { 0 };
        let changes =
            head.map(|it| Changes { records: it.state.batch.records, are_deltas: it.are_deltas });
        self.shards.store(self.slot.first()).put_head(HeadKey { part, slot }, head, changes)
    }

    fn put_part(&mut self, number: u16, part: Option<&StoredPart<'_>>) -> Result {
        self.shards.store(self.slot.first()).put_head(
            HeadKey { part: number, slot: self.slot },
            part,
            None,
        )
    }

    #[inline]
    fn exceeds_reserve(&mut self, bytes: usize) -> bool {
        bytes > RESERVED_HEAD_BYTES_MAX && self.store().shard.store_mut().exceeds_reserve(bytes)
    }

    fn has_log(&self) -> bool {
        self.shards.have_logs()
    }

    fn hold_for_key(&mut self, token: Token, bytes: &[u8]) {
        self.store().hold_for_key(Key { bytes, token });
    }

    fn hold_for_log(&mut self) {
        self.store().on_write();
    }

    fn take_hold(&mut self) -> Option<SyncPoint> {
        self.store().take_hold().map(|it| SyncPoint { shard: it.shard, position: it.position.0 })
    }

    fn start_waits(&mut self) -> usize {
        let waits =
            self.shards.take_next_waits(self.state.tickets.entry(self.instance).or_default());
        waits.into_iter().filter(|it| self.state.waits.insert(*it, self.instance).is_none()).count()
    }

    fn pause(&mut self) -> RecordError {
        self.store().pause();
        RecordError::Busy
    }

    fn discard_waits(&mut self) {
        self.store().discard_waits();
    }

    fn is_read_batch_full(&mut self) -> bool {
        self.store().is_read_batch_full()
    }

    fn lack_of_space(&mut self) -> Option<Reason> {
        self.store().shard.lack_of_space()
    }

    fn is_corrupt(&mut self) -> bool {
        self.store().shard.is_corrupt()
    }
}

impl Host for SlotHost<'_> {
    type Request = SlotRequest;
    type Writes = WriteSet;

    fn batch_work(count: usize, bytes: usize) -> usize {
        batch_work(count, bytes)
    }

    fn piece_bytes(&mut self) -> usize {
        self.view().slice.piece_bytes()
    }

    fn is_budget_spent(&self) -> bool {
        self.state.spent >= WorkBudget::PER_ITERATION
    }

    fn begin_batch(&mut self, current: Current, last: Ballot, announced_work: usize) {
        self.view().batch.follow(last, announced_work);
        (self.spent_before, self.reply_bytes) = (self.shards.budget().spent(), 0);
        let writes = std::mem::take(&mut self.state.effects.get_or_insert_default().writes);
        self.shards.by_token(self.slot.first()).begin_batch(self.slot, current, writes);
    }

    fn run_local(&mut self, request: &mut SlotRequest, step: Step) -> Ran {
        self.execute_local(request, step)
    }

    fn resume(&mut self, attempt: &mut Attempt, step: Step) -> bool {
        self.resume_remote(attempt, step)
    }

    fn run_remote<'a, 'r>(
        &mut self,
        command: (Command<'a>, &'a [u8], Option<&Bytes>),
        attempt: &mut Attempt,
        step: Step,
        reply: &'r mut Vec<u8>,
    ) -> (Ran, CommandResult<'r>) {
        self.execute_remote(command, attempt, step, reply)
    }

    fn is_batch_full(&mut self) -> bool {
        self.state.spent + self.shards.budget().spent() - self.spent_before
            >= WorkBudget::PER_ITERATION
            || self.view().batch.is_closed()
            || self.view().write_set_bytes() + self.reply_bytes >= BATCH_BYTES
    }

    fn end_batch(&mut self) -> (Current, Box<Effects<WriteSet>>) {
        self.state.spent += self.shards.budget().spent() - self.spent_before;
        let (mut effects, view) = (self.state.effects.take().unwrap_or_default(), self.view());
        let current;
        (current, effects.writes) = view.end_batch();
        let needs_slot = view.batch.report(&mut effects);
        effects.unannounced_work = effects.unannounced_work.max(view.store().awaited_bytes());
        effects.awaits_catch_up = needs_slot && self.anti_entropy.is_behind();
        if needs_slot {
            self.anti_entropy.expedite_merge(self.now, self.slot.first());
        }
        (current, effects)
    }

    fn recycle(&mut self, mut effects: Box<Effects<WriteSet>>) {
        if effects.writes.memory_bytes() <= SPARE_BYTES_MAX {
            effects.writes.clear();
            self.state.effects = Some(effects);
        }
    }

    fn forward(
        &mut self,
        request: &mut SlotRequest,
        to: NodeId,
        out: &mut CommandPacker<'_>,
    ) -> bool {
        self.on_forward(request, to);
        request.pack(self.shards, out)
    }

    fn forward_in_pieces(&mut self, request: &mut SlotRequest, to: NodeId) -> bool {
        self.on_forward(request, to);
        matches!(&request.request, ReplicatedRequest::Client { request, .. } if request.protocol() == Protocol::Resp3)
    }

    #[inline]
    fn complete(
        &mut self,
        mut request: SlotRequest,
        leader: NodeId,
        result: Option<CommandResult<'_>>,
        is_reserved: &mut bool,
    ) -> Option<SlotRequest> {
        let result = if let Some(result) = result {
            self.traces.end(
                self.now,
                SpanPart::Forwarded(request.op.0, leader),
                SpanOutcome::Answered,
            );
            request.on_result(self.now, self.shards, result, is_reserved)
        } else {
            if let Some(mut reply) = request.attempt.take_reply()
                && let ReplicatedRequest::Client { part: PartOutcome::Reply, out, .. } =
                    &mut request.request
            {
                reply.append(out);
                *out = reply;
            }
            let lost = || Err(Error::Unknown { why: OpError::NoLeader });
            Some(request.local_result.take().map_or_else(lost, |it| it.map_err(|error| *error)))
        };
        let Some(result) = result else { return Some(request) };
        self.state.finished.push((request, result));
        None
    }

    fn is_abandoned(&self, request: &SlotRequest) -> bool {
        self.state.departures.is_abandoned(&request.request)
    }

    fn fail(&mut self, request: SlotRequest, failure: Failure) {
        let error = match failure {
            Failure::NotApplied(why) => Error::not_applied(why),
            Failure::Unknown(why) => Error::Unknown { why },
            Failure::TooLarge(bytes) => {
                Error::TransactionTooLarge { bytes: bytes.try_into().unwrap_or(usize::MAX) }
            }
        };
        self.state.finished.push((request, Err(error)));
    }

    fn log_commit(&mut self, records: Records<'_>) -> usize {
        List::<&[u8]>::new(records.bytes()).iter().map(|it| self.sync_log.push(it)).count()
    }

    fn on_fetched<'k>(&mut self, keys: impl Iterator<Item = &'k [u8]>) {
        self.shards.by_token(self.slot.first()).on_fetched(self.slot, keys);
    }

    fn ensure_merged(&mut self, node: NodeId, since: Instant) -> bool {
        self.anti_entropy.ensure_merged(self.now, self.slot.first(), node, since)
    }

    fn is_recovered(&self) -> bool {
        self.anti_entropy.is_complete(self.slot.first())
    }

    fn is_shared(&mut self) -> bool {
        self.store().shard.is_shared()
    }

    fn share_lease(&mut self, lease: Option<Lease>) {
        let (slot, lease) = (self.slot, lease.filter(|_| self.allows_direct_reads));
        self.store().shard.with_gate(|gate| gate.set_lease(slot, lease));
    }

    fn take_lease_use(&mut self) -> bool {
        let (slot, mut is_used) = (self.slot, false);
        self.store().shard.with_gate(|gate| is_used = gate.take_lease_use(slot));
        is_used
    }
}

impl Writes for WriteSet {
    fn is_empty(&self) -> bool {
        self.is_empty()
    }

    fn contains(&self, token: Token, bytes: &[u8]) -> bool {
        self.contains(Key { bytes, token })
    }

    fn put(&mut self, token: Token, mutation: &Mutation<'_>) {
        self.put(token, mutation);
    }

    fn mutations(&self) -> SmallVec<[(Token, Mutation<'_>); 2]> {
        self.mutations()
    }

    fn edits(&self, token: Token, bytes: &[u8]) -> Option<&Edits> {
        self.edits_of(Key { bytes, token })
    }

    fn is_consumer(&self) -> bool {
        self.role() >= Role::Consumer
    }
}
