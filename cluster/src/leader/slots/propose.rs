//! Turns the groups that wait at a serving leader into a round.

use std::time::Duration;

use super::outbox::{Address, ENVELOPE_BYTES};
use super::state::{PendingGroup, Phase, SPARE_BYTES_MAX, Scratch};
use super::{Attempt, Effects, Host, KeyList, SlotDriver, Writes};
use crate::leader::changes::ChangesWriter;
use crate::leader::{Changes, Decline, LeaderBatch, Message, Parts, Receipt, Records, SlotList};
use crate::model::archive::{List, Packed, pack_all};
use crate::quorum::{OpError, RecordError};
use crate::wire::frame::BODY_BYTES_MAX;
use crate::wire::message::Reason;
use crate::{Mutation, Timestamp, Token, Version, probe};

/// A receipt outlasts the deadline of its group by this much, because versions can lead the clock.
/// All nodes must use the same value.
pub(super) const RECEIPT_MARGIN: Duration = Duration::from_secs(2);
/// A deadline that is further ahead than this, plus the request timeout, is from a wrong clock.
const DEADLINE_LEAD_MAX: Duration = Duration::from_secs(600);
/// A batch must fit into a frame together with the other messages of its envelope.
const BATCH_BYTES_MAX: usize = BODY_BYTES_MAX - 2 * ENVELOPE_BYTES;

/// The parts of a large batch, and the version of its other new records.
type Large = Option<(Parts, Version)>;
type Result<T = ()> = std::result::Result<T, RecordError>;

impl<H: Host> SlotDriver<'_, H> {
    /// Executes waiting groups and starts their round. Returns false if they have to wait.
    pub(super) fn start_batch(&mut self) -> Result<bool> {
        assert!(self.leader().is_serving, "commands run only after the opening batch (C2)");
        assert_eq!(self.work.executed_count, 0, "a leader has one batch in flight (C3)");
        if !self.check_eligible() {
            return Ok(true);
        }
        if self.state.head.is_open() {
            probe!(true, "a slot waits for a shared batch");
            self.slots.sharing.blocked.push(self.instance());
            return Ok(false);
        }
        self.on_progress(0);
        if self.host.is_budget_spent() {
            self.slots.deferred.push(self.instance());
            self.work.is_deferred = true;
            return Ok(false);
        }
        let version = self.next_version();
        if (0..self.work.groups.len()).any(|index| self.dismiss(index, version.timestamp))
            || (self.is_shared && self.prepare_first_terms())
        {
            return Ok(true);
        }
        if let Some(origin) = self.work.reservation.map(|it| it.origin) {
            let Some(index) = self.work.groups.iter().position(|it| it.origin == origin) else {
                return Ok(false);
            };
            self.work.move_to_front(index);
        }
        let staged = match self.stage_first_command() {
            Ok(staged) => staged,
            Err(error) => return self.on_store_error(error, 0).map(|()| true),
        };
        // The parts must supersede the tombstones that the command's reads have caused.
        let large = staged.map(|parts| (Parts { version: self.next_version(), ..parts }, version));
        let mut scratch = self.slots.scratch.take().unwrap_or_default();
        let mut effects =
            self.execute_batch(large.map_or(version, |it| it.0.version), &mut scratch.reply);
        if effects.is_blocked || effects.unannounced_work > 0 {
            // The report must leave before the iteration that does the work.
            self.on_progress(effects.unannounced_work);
        }
        assert!(large.is_some() || !effects.has_parts, "parts are staged before the last step");
        let large = large.filter(|_| effects.has_parts);
        let result = self.start_round(&mut effects, large, &mut scratch);
        self.host.recycle(effects);
        if scratch.records.capacity() + scratch.receipts.capacity() + scratch.reply.capacity()
            <= SPARE_BYTES_MAX
        {
            self.slots.scratch = Some(scratch);
        }
        if result.is_err() {
            self.work.executed_count = 0;
        }
        result.map(|()| true)
    }

    /// Removes a group that must not run in a batch of `time` (F2). Returns true if it did.
    fn dismiss(&mut self, index: usize, time: Timestamp) -> bool {
        let group = &self.work.groups[index];
        let receipts = self.state.head.batch().receipts;
        let receipt = receipts.iter().find(|it| it.origin == group.origin && it.id >= group.id);
        let is_withdrawn = group.sender.reply_to == Address::Local && !self.awaits_local(group);
        if is_withdrawn || receipt.is_some_and(|it| it.id > group.id) {
            self.work.groups.remove(index);
        } else if let Some(Receipt { count, results, slots, .. }) = receipt {
            probe!(count > 0, "a receipt answers a group");
            let (results, slots) = (results.bytes().to_vec(), slots.0.to_vec());
            let (results, slots) = (List::new(&results), SlotList(&slots));
            let group = self.work.groups.remove(index).expect("the group is queued");
            let committed = self.state.head.accepted();
            self.respond(&group, &Message::Done { committed, count, results, slots });
        } else if self.is_expired(group, time) {
            self.decline(index, Decline::Expired);
        } else {
            return false;
        }
        true
    }

    /// Returns true if a group must not run in a batch of `time` (F2).
    pub(super) fn is_expired(&self, group: &PendingGroup<H::Request>, time: Timestamp) -> bool {
        self.now.wall > group.deadline + self.node.config.drift_max
            || time.wall() > group.deadline + RECEIPT_MARGIN
            || group.deadline > self.now.wall + DEADLINE_LEAD_MAX + self.node.config.request_timeout
    }

    /// Starts the round that the effects of a batch need.
    fn start_round(
        &mut self,
        effects: &mut Effects<H::Writes>,
        large: Large,
        scratch: &mut Scratch,
    ) -> Result {
        if effects.is_blocked && effects.missing.is_empty() {
            return Err(RecordError::Busy);
        }
        self.host.discard_waits();
        if effects.is_blocked && effects.awaits_catch_up && self.has_alternative() {
            // All other commands of the slot would wait too.
            self.resign(Decline::Failed(OpError::NoLeader));
            return Ok(());
        } else if effects.is_blocked {
            std::mem::swap(&mut self.work.keys, &mut effects.missing);
            self.new_round(Phase::Fetch { count: usize::MAX });
            self.send_round(false);
            return Ok(());
        }
        let (absent, writes) = (&effects.absent, &mut effects.writes);
        let has_receipt =
            self.work.groups.iter().take(self.work.executed_count).any(|it| it.has_receipt);
        let needs_tombstones = !absent.is_empty()
            && (self.work.needs_tombstones
                || !self.replicas.nodes().iter().all(|it| self.view.is_responsive(*it)));
        if writes.is_empty() && !has_receipt && !needs_tombstones {
            pack_all(&mut self.work.keys, absent.iter().map(|(_, key)| &key[..]));
            return self
                .collect_witnesses(&mut effects.witnesses, writes)
                .map(|()| self.confirm_reads());
        }
        for (token, key) in absent {
            if !writes.contains(*token, key) {
                writes.put(*token, &Mutation::new(key, None, effects.version));
            }
        }
        self.collect_witnesses(&mut effects.witnesses, writes)?;
        // A later leader may adopt the batch and return its replies, so it needs the witnesses too.
        for witness in Records::new(&self.work.witnesses).iter() {
            writes.put(self.host.token(witness.key), &witness);
        }
        self.work.witnesses.clear();
        self.propose_writes(effects.version.timestamp, writes, large, scratch)
    }

    /// Copies the plain writes that were read and not replaced, unless a quorum has them (R2).
    fn collect_witnesses(&mut self, keys: &mut KeyList, writes: &H::Writes) -> Result {
        self.work.witnesses.clear();
        keys.sort_unstable();
        keys.dedup();
        for (token, key) in keys {
            if !writes.contains(*token, key)
                && let Some(record) = self.host.stored_record(*token, key)?
                && record.version > self.view.topology.gc.horizon()
                && self.slots.witnessed.get(token) != Some(&record.version)
            {
                record.pack(&mut self.work.witnesses);
            }
        }
        Ok(())
    }

    /// Completes commands that have not written, once the term is known to be current (R1).
    fn confirm_reads(&mut self) {
        let now = self.now;
        if self.is_shared && self.work.bases.is_empty() {
            return self.complete_groups();
        }
        if self.leader().lease.is_valid(now)
            && self.work.witnesses.is_empty()
            && self.work.keys.is_empty()
        {
            probe!(true, "read under a lease");
            return self.complete_groups();
        }
        self.new_round(Phase::Confirm { lease_ms: u32::MAX, has_value: false });
        self.send_round(false);
    }

    fn propose_writes(
        &mut self,
        time: Timestamp,
        writes: &H::Writes,
        large: Large,
        scratch: &mut Scratch,
    ) -> Result {
        let Scratch { history, receipts, records, changes, .. } = scratch;
        let mut mutations = writes.mutations();
        if let Some((_, earlier)) = large {
            mutations.iter_mut().for_each(|(_, it)| it.version = it.version.min(earlier));
        }
        pack_all(records, mutations.iter().map(|(_, mutation)| *mutation));
        // This extends deadlines, so it precedes the receipts.
        let results =
            self.work.groups.iter().take(self.work.executed_count).map(|it| it.results.len());
        let receipt_bytes = self.state.head.batch().receipts.bytes().len() + results.sum::<usize>();
        self.on_progress(H::batch_work(mutations.len(), records.len() + receipt_bytes));
        self.pack_history(history);
        self.pack_receipts(time, receipts);
        let write = large.and_then(|_| self.work.first_attempt()?.large_write());
        let has_value = || mutations.iter().any(|(_, it)| it.value.is_some());
        if writes.is_consumer() && write.map_or_else(has_value, |it| it.is_consumer) {
            Receipt::CONSUMER_MARK.pack(receipts);
        }
        let id = self.state.head.accepted().next();
        let batch = LeaderBatch {
            id,
            time,
            history: List::new(history),
            receipts: List::new(receipts),
            parts: large.map(|it| it.0),
            records: List::new(records),
        };
        let bytes = records.len() + receipts.len();
        let result = if bytes > BATCH_BYTES_MAX {
            Err(RecordError::Refused(Reason::TooLarge))
        } else {
            let changes = self
                .find_changes(writes, &mutations, changes)
                .unwrap_or_else(|| Changes::whole(batch.records));
            self.propose((self.local, id), (&batch, changes), &mutations)
        };
        self.work.needs_tombstones &= result.is_err();
        result.or_else(|error| self.on_store_error(error, bytes))
    }

    /// Returns the records with deltas for their long values, unless there are none (D1).
    #[inline]
    fn find_changes<'w>(
        &mut self,
        writes: &H::Writes,
        records: &[(Token, Mutation<'_>)],
        writer: &'w mut ChangesWriter,
    ) -> Option<Changes<'w>> {
        if !records.iter().any(|(_, it)| ChangesWriter::may_be_delta(it))
            || self.state.leader.as_ref().is_some_and(|it| self.now.at < it.sends_deltas_from)
            || (self.replicas.nodes().len() == 1 && !self.host.has_log())
        {
            return None;
        }
        writer.clear();
        for (token, record) in records {
            let is_long = ChangesWriter::may_be_delta(record);
            let edits = is_long.then(|| writes.edits(*token, record.key)).flatten();
            let base = edits.and_then(|_| self.host.stored_record(*token, record.key).ok()?);
            writer.push(record, base.zip(edits));
        }
        self.host.discard_waits();
        writer.changes()
    }

    /// Handles the failure to store a batch of about `bytes`, of which nothing has been sent.
    fn on_store_error(&mut self, error: RecordError, bytes: usize) -> Result {
        let reason = match error {
            // Each slot deals with it.
            _ if self.is_shared => return Err(error),
            RecordError::Refused(Reason::TooLarge) => {
                let work = self.work.first_attempt().map_or(0, Attempt::pending_work);
                Decline::TooLarge(bytes.max(work) as u64)
            }
            RecordError::Refused(reason @ (Reason::DiskFull | Reason::OutOfMemory)) => {
                Decline::Failed(OpError::Refused(reason))
            }
            error => return Err(error),
        };
        // The leader stays, because other commands may free space.
        if self.run_count() <= 1 {
            let (groups, executed_count) = (&self.work.groups, self.work.executed_count);
            let index = match executed_count {
                0 => groups.iter().position(|it| it.command_count > 0),
                _ => groups.iter().take(executed_count).position(|it| it.run_count > 0),
            };
            self.decline(index.unwrap_or(0), reason);
        }
        (self.work.executed_count, self.state.is_short_of_space) = (0, true);
        Ok(())
    }

    /// Packs the history of the next batch (C4, C5). An adopted batch is its last entry.
    fn pack_history(&self, out: &mut Vec<u8>) {
        let leader = self.state.leader.as_ref().expect("this node has a term");
        let previous = self.state.head.batch();
        let history =
            previous.history.iter().chain((previous.id.term != leader.term).then_some(previous.id));
        if leader.is_history_obsolete {
            pack_all(out, history.last().filter(|_| leader.has_adopted));
        } else {
            pack_all(out, history);
        }
    }

    /// Packs the receipts of the executed groups, and the earlier ones that are still needed (F2).
    fn pack_receipts(&self, time: Timestamp, out: &mut Vec<u8>) {
        let groups =
            self.work.groups.iter().take(self.work.executed_count).filter(|it| it.has_receipt);
        let is_needed = |it: &Receipt<'_>| {
            it.expires_at >= time.wall() && groups.clone().all(|group| group.origin != it.origin)
        };
        let kept = self.state.head.batch().receipts.iter().filter(is_needed);
        pack_all(out, kept.map(|it| Receipt { is_new: false, ..it }));
        for group in groups {
            let (expires_at, results) =
                (group.deadline + RECEIPT_MARGIN, List::new(&group.results));
            Receipt {
                origin: group.origin,
                id: group.id,
                expires_at,
                is_new: true,
                count: group.run_count,
                results,
                slots: SlotList(&group.slots),
            }
            .pack(out);
        }
    }
}
