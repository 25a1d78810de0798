//! The acceptor: answers the requests of leaders and candidates, and maintains the head.

use std::time::Duration;

use smallvec::SmallVec;

use super::outbox::{Address, Sender};
use super::parts::Contents;
use super::propose::RECEIPT_MARGIN;
use super::{Host, SlotDriver};
use crate::anti_entropy::{Digest, TokenRange};
use crate::leader::route::Contest;
use crate::leader::{
    Ballot, Changes, Head, HeadState, LeaderBatch, Message, Receipt, Records, StoredHead, TENURE,
    Term, Witnesses, changes,
};
use crate::model::archive::{List, Packed};
use crate::quorum::drift_reason;
use crate::quorum::{RecordError, ReplicaState};
use crate::wire::message::Reason;
use crate::{Mutation, NodeId, Slot, Timestamp, Token, Version, WallTime, probe};

/// A slot with more entries gets no digest. Its new leader relies on anti-entropy instead.
pub(super) const DIGEST_ENTRY_COUNT_MAX: usize = 4_096;
/// A response to `Fetch` ends once it has this many keys or bytes.
const FETCH_COUNT_MAX: usize = 8_192;
const FETCH_BYTES_MAX: usize = 1 << 20;
const PAGE_BYTES_GUESS: usize = 2 << 10;
/// A replica asks for a leader if the fate of its batch has been unknown for this long.
pub(super) const SETTLE_DELAY: Duration = Duration::from_millis(500);

pub(super) const MALFORMED: RecordError = RecordError::Refused(Reason::Failed);
const DRIFT: RecordError = RecordError::Refused(Reason::Drift);

type Result<T = ()> = std::result::Result<T, RecordError>;

impl<H: Host> SlotDriver<'_, H> {
    /// Handles a request. After [`RecordError::Busy`], it must be repeated.
    pub(super) fn on_request(&mut self, sender: Sender, id: u64, request: &Message<'_>) -> Result {
        let to = sender.reply_to;
        self.finish_applying()?;
        let term = match *request {
            Message::Commit(_) if self.state.sharing.has_ended => return Ok(()),
            Message::Commit(ballot) => return self.on_commit(ballot),
            Message::Merge(head) if to == Address::AntiEntropy && !self.is_shared => {
                self.merge_head(sender.node, head)?;
                self.vote(to, id, &Message::Accepted);
                return Ok(());
            }
            _ => request.term().ok_or(MALFORMED)?,
        };
        if term.leader != sender.node {
            return Err(MALFORMED);
        }
        if term.epoch != self.replicas.epoch() {
            return Err(RecordError::Refused(Reason::Epoch));
        }
        self.check_voter().map_err(RecordError::Refused)?;
        if self.is_shared && !self.admit_shared_request((to, id), term, request)? {
            return Ok(());
        }
        let mut fetched = Vec::new();
        let response = match *request {
            _ if term < self.state.head.promised => Message::Preempted(self.state.head.promised),
            Message::Confirm { witnesses, .. } if !self.store_witnesses(witnesses)? => {
                Message::ValuesMissing
            }
            // Anti-entropy has delivered a later head.
            Message::Accept { ballot, .. } if ballot < self.state.head.accepted() => {
                return Err(MALFORMED);
            }
            Message::Accept { ballot, batch, are_deltas, bases } => {
                let vote = self.on_accept((sender.node, ballot), batch, are_deltas);
                self.on_shared_batch(ballot, bases);
                vote?
            }
            Message::Confirm { wants_lease, absent, .. } => {
                self.confirm(term, wants_lease, absent)?
            }
            Message::Fetch { history, known, .. } => {
                self.fetch((to, id), term, history, known, &mut fetched)?
            }
            Message::Prepare(_) => return self.prepare(to, id, term),
            _ => return Err(MALFORMED),
        };
        self.vote(to, id, &response);
        Ok(())
    }

    /// Sends a response once the state on which it depends is durable.
    pub(super) fn vote(&mut self, to: Address, id: u64, response: &Message<'_>) {
        let hold = self.host.take_hold();
        self.slots.outbox.push_held(to, hold, self.instance(), id, response);
    }

    /// Checks that this replica counts for the slot's quorums (M1).
    pub(super) fn check_voter(&self) -> std::result::Result<(), Reason> {
        match self.node.replica_state {
            ReplicaState::Frozen | ReplicaState::Verifying => Err(Reason::Frozen),
            ReplicaState::Empty => Err(Reason::Empty),
            _ if self.node.frozen.contains(self.slot) => Err(Reason::Frozen),
            ReplicaState::Recovering if self.is_shared || !self.host.is_recovered() => {
                Err(Reason::Recovering)
            }
            _ if !self.is_replica() => Err(Reason::NotReplica),
            ReplicaState::Serving | ReplicaState::Recovering => Ok(()),
        }
    }

    pub(super) fn is_replica(&self) -> bool {
        self.replicas.nodes().contains(&self.local)
    }

    /// Rejects terms below `term` from now on. The promise is not durable yet.
    pub(super) fn raise_promise(&mut self, term: Term) {
        if term > self.state.head.promised {
            if term.leader != self.state.head.promised.leader {
                self.state.contest.on_candidate(self.now.at);
            }
            self.state.head.promised = term;
            self.state.tenure_ends_at = self.now.at + TENURE;
            self.mark_dirty();
        }
    }

    pub(super) fn mark_dirty(&mut self) {
        self.state.is_dirty = self.host.has_log();
    }

    /// Writes the head if it has changed.
    pub(super) fn write_head(&mut self) -> Result {
        let instance = self.instance();
        self.state.write_head(instance, self.host)
    }

    /// Makes the next vote wait until the head and all applied records are durable.
    fn sync_head(&mut self) -> Result {
        self.write_head().map(|()| self.host.hold_for_log())
    }

    fn prepare(&mut self, to: Address, id: u64, term: Term) -> Result {
        if self.now.at < self.node.forgotten_leases_expire_at()
            || !self.state.grant.admit(self.now.at, term.leader)
        {
            probe!(true, "an election waits for a lease");
            return Err(RecordError::Refused(Reason::Frozen));
        }
        self.raise_promise(term);
        self.sync_head()?;
        let (hold, promise) = (self.host.take_hold(), Message::Promised(self.state.head.state()));
        self.slots.outbox.push_held(to, hold, self.instance(), id, &promise);
        Ok(())
    }

    /// Restores the whole records of a batch, and accepts it (D1).
    fn on_accept(
        &mut self,
        (from, ballot): (NodeId, Ballot),
        batch: LeaderBatch<'_>,
        are_deltas: &[u8],
    ) -> Result<Message<'static>> {
        let changes = Changes { records: batch.records, are_deltas };
        if are_deltas.is_empty() || ballot == self.state.head.accepted() {
            return self.accept((from, ballot), (&batch, changes), &self.index(batch.records)?);
        }
        self.commit_previous(ballot)?;
        let mut whole =
            Vec::with_capacity(are_deltas.len().min(FETCH_COUNT_MAX) * PAGE_BYTES_GUESS);
        let has_bases = changes.expand(&mut whole, |change, out| {
            let token = self.checked_token(change.key);
            let stored = token.and_then(|it| self.host.stored_record(it, change.key));
            changes::apply(&change, stored.ok().flatten(), out)
        });
        self.host.discard_waits();
        probe!(has_bases, "a replica applies deltas");
        probe!(!has_bases, "a replica lacks the base of a delta");
        if !has_bases {
            return Ok(Message::ValuesMissing);
        }
        let batch = LeaderBatch { records: List::new(&whole), ..batch };
        self.accept((from, ballot), (&batch, changes), &self.index(batch.records)?)
    }

    /// Makes `batch` the open batch, and returns the vote. On failure, it is not accepted. `from` has
    /// its parts.
    pub(super) fn accept(
        &mut self,
        (from, ballot): (NodeId, Ballot),
        (batch, changes): (&LeaderBatch<'_>, Changes<'_>),
        records: &[(Token, Mutation<'_>)],
    ) -> Result<Message<'static>> {
        self.raise_promise(ballot.term);
        self.finish_applying()?;
        if ballot != self.state.head.accepted() {
            self.commit_previous(ballot)?;
            if !ballot.is_opening() && self.state.head.accepted().next() != ballot {
                self.state.lagged_at = self.now.at;
            }
            self.observe(batch.time)?;
            let inline = records.iter().map(|(_, it)| it.version);
            let mut versions = inline.chain(batch.parts.map(|it| it.version));
            if versions.clone().any(|it| it.timestamp > batch.time) {
                return Err(MALFORMED);
            }
            // An adopted batch may already be committed, so there is no choice but to accept it.
            let (mut contents, mut is_consumer, mut has_parts) =
                (Contents::Records, false, batch.parts.is_some());
            for receipt in batch.receipts.iter() {
                is_consumer |= receipt == Receipt::CONSUMER_MARK;
                has_parts |= receipt.long_reply().is_some();
            }
            if batch.id == ballot && batch.has_records() {
                let fence = self.view.topology.gc.fence();
                if versions.any(|it| it <= fence && it.is_from_leader()) {
                    return Err(DRIFT);
                }
                if !records.is_empty() {
                    self.host.admit(records, is_consumer)?;
                }
                contents = Contents::NewRecords { is_consumer };
            }
            if has_parts {
                self.ensure_parts(batch, (from, ballot.term), contents)?;
            }
            let state =
                HeadState { promised: ballot.term, accepted: ballot, is_open: true, batch: *batch };
            self.replace_head(&state, changes, records)?;
            if ballot.is_opening() {
                self.predict_sharing(ballot.term.leader);
            }
        }
        self.sync_head()?;
        // A digest omits corrupt records, so it could equal that of a leader that has missed them.
        let has_digest = ballot.is_opening() && !self.host.is_corrupt();
        let digest = if has_digest { self.digest(self.slot, DIGEST_ENTRY_COUNT_MAX) } else { None };
        Ok(digest.map_or(Message::Accepted, Message::Opened))
    }

    /// Installs a head with a higher ballot, after applying the open batch if it was committed (C4).
    fn replace_head(
        &mut self,
        state: &HeadState<'_>,
        changes: Changes<'_>,
        records: &[(Token, Mutation<'_>)],
    ) -> Result {
        if self.state.head.is_open() {
            let is_committed = proves_commit(state, self.state.head.batch().id);
            probe!(is_committed, "the history commits an open batch");
            if is_committed {
                self.apply_open_batch()?;
            }
        }
        let mut stored = StoredHead { state: *state, are_deltas: &[], attached: None };
        let bytes = state.batch.records.bytes().len() + state.batch.receipts.bytes().len();
        if !self.host.exceeds_reserve(bytes) {
            (stored.state.batch.records, stored.are_deltas) = (changes.records, changes.are_deltas);
        } else if self.is_shared {
            return Err(RecordError::Refused(Reason::TooLarge));
        }
        self.host.put_head(self.instance(), Some(&stored))?;
        self.state.sharing.detach();
        self.state.head.install(self.now.at, state, records);
        self.replace_parts(state.batch.parts);
        self.state.accepted_at = self.now.at;
        self.state.is_dirty = false;
        Ok(())
    }

    /// Applies the open batch if it precedes `ballot` in the same term.
    pub(super) fn commit_previous(&mut self, ballot: Ballot) -> Result {
        ballot.previous().map_or(Ok(()), |it| self.on_commit(it))
    }

    /// Applies the open batch if the commit of `ballot` implies its own.
    pub(super) fn on_commit(&mut self, ballot: Ballot) -> Result {
        if self.state.head.is_open()
            && ballot.covers(self.state.head.accepted())
            && self.is_replica()
        {
            self.apply_open_batch()?;
            self.close_batch();
        }
        Ok(())
    }

    /// Drops the records of the applied batch. If a crash undoes this, they are applied again.
    pub(super) fn close_batch(&mut self) {
        self.retire_parts();
        self.state.head.commit();
        self.state.contest = Contest::default();
        self.mark_dirty();
    }

    pub(super) fn apply_open_batch(&mut self) -> Result {
        self.apply_parts()?;
        self.host.apply(self.state.head.inline_records(), self.view.topology.gc.horizon())
    }

    /// Merges records from another replica's store.
    pub(super) fn merge_records(&mut self, records: Records<'_>) -> Result {
        self.merge_indexed(&self.index(records)?)
    }

    fn merge_indexed(&mut self, records: &[(Token, Mutation<'_>)]) -> Result {
        self.observe(records.iter().map(|(_, it)| it.version.timestamp).max().unwrap_or_default())?;
        let horizon = self.view.topology.gc.horizon();
        self.host.repair(records, horizon)
    }

    /// Returns true if this replica has the witnesses or newer records (R2).
    fn store_witnesses(
        &mut self,
        Witnesses { has_values, records }: Witnesses<'_>,
    ) -> Result<bool> {
        if records.is_empty() {
            return Ok(true);
        }
        let records = self.index(records)?;
        if has_values {
            self.merge_indexed(&records)?;
        }
        for (token, witness) in records {
            if !has_values && self.host.stored_version(token, witness.key)? < witness.version {
                return Ok(false);
            }
            self.host.hold_for_key(token, witness.key);
        }
        Ok(true)
    }

    fn confirm<'a>(
        &mut self,
        term: Term,
        wants_lease: bool,
        absent: List<'a, &'a [u8]>,
    ) -> Result<Message<'static>> {
        // Otherwise an earlier leader could take over the grant.
        self.raise_promise(term);
        let mut has_value = false;
        for key in absent.iter() {
            let token = self.checked_token(key)?;
            has_value |= self.host.has_value(token, key)?;
            let state =
                if self.is_shared { self.slots.state_mut(token.slot()) } else { &mut *self.state };
            state.absence_confirmed_at = self.now.wall;
        }
        let duration = self.node.config.drift_max;
        // The leader needs no grant from itself: a higher promise ends its term at once.
        let is_granted = wants_lease
            && self.node.config.has_read_leases
            && !self.view.placement.is_migrating()
            && (term.leader == self.local
                || self.state.grant.extend(self.now.at, term.leader, duration));
        if is_granted {
            self.slots.leases_expire_at = self.now.at + duration;
        }
        let lease_ms =
            if is_granted { duration.as_millis().try_into().unwrap_or(u32::MAX) } else { 0 };
        Ok(Message::Confirmed { lease_ms, has_value })
    }

    fn fetch<'out>(
        &mut self,
        (to, id): (Address, u64),
        term: Term,
        history: List<'_, Ballot>,
        known: Records<'_>,
        out: &'out mut Vec<u8>,
    ) -> Result<Message<'out>> {
        self.raise_promise(term);
        if history.iter().any(|last| last.covers(self.state.head.batch().id)) {
            self.apply_open_batch()?;
        }
        let (mut count, mut is_busy, mut disk_bytes) = (0, false, 0);
        for Mutation { key, version, .. } in known.iter().take(FETCH_COUNT_MAX) {
            let token = self.checked_token(key)?;
            if !self.host.stored_version(token, key).is_ok_and(|it| it <= version) {
                match self.host.stored_record(token, key) {
                    Ok(record) => record.iter().for_each(|record| record.pack(out)),
                    // Continue, so that the records are read concurrently.
                    Err(_) => {
                        is_busy = true;
                        disk_bytes += self.host.bytes_on_disk(token, key);
                    }
                }
            }
            count += 1;
            if out.len() + disk_bytes >= FETCH_BYTES_MAX || self.host.is_read_batch_full() {
                break;
            }
        }
        self.announce_response(to, id, out.len() + disk_bytes);
        if is_busy {
            return Err(RecordError::Busy);
        }
        self.sync_head()?;
        Ok(Message::Fetched { count, records: List::new(out) })
    }

    /// Combines this head with a peer's, as if this replica had cast the votes of both (M2).
    fn merge_head(&mut self, from: NodeId, remote: HeadState<'_>) -> Result {
        probe!(remote.is_open, "an open batch is transferred");
        if remote.promised.epoch > self.replicas.epoch()
            || remote.accepted.term > remote.promised
            || (!remote.is_open && remote.batch.parts.is_some())
        {
            return Err(MALFORMED);
        }
        self.raise_promise(remote.promised);
        self.plan_takeover();
        let (local, local_term) = (self.state.head.state(), self.state.head.promised);
        if (remote.accepted, !remote.is_open) > (local.accepted, !local.is_open) {
            let state = HeadState { promised: local.promised, ..remote };
            if remote.is_open {
                self.observe(remote.batch.time)?;
            }
            self.ensure_parts(&remote.batch, (from, local_term), Contents::Records)?;
            let records = remote.batch.records;
            self.replace_head(&state, Changes::whole(records), &self.index(records)?)?;
        } else if proves_commit(&local, remote.batch.id) {
            if let Some(parts) = remote.batch.parts {
                self.observe(parts.version.timestamp)?;
                self.ensure_list(parts, (from, local_term), Contents::Records)?;
                self.merge_parts(parts)?;
            }
            self.merge_records(remote.batch.records)?;
        }
        self.sync_head()
    }

    /// Does the periodic work for a head that is unsettled, unwritten or large.
    pub(super) fn maintain_head(&mut self) -> Result {
        if self.is_shared && self.end_stale_shared_term() {
            return Ok(());
        }
        if self.view.local.is_some() && !self.is_replica() {
            self.work.fetch.iter_mut().for_each(|it| it.error = Some(Reason::NotReplica));
            self.host.put_head(self.instance(), None)?;
            self.state.sharing.detach();
            let parts = self.state.head.parts.take();
            (self.state.head, self.state.is_dirty) = (Head::default(), false);
            self.state.head.parts = parts;
            self.replace_parts(None);
        }
        if let Some(since) = self.state.head.unsettled_since()
            && since + SETTLE_DELAY + self.node.coordinator.overload_allowance() <= self.now.at
            && self.check_voter().is_ok()
            && !self.is_shared
        {
            self.request_sync();
        }
        // Receipts must have expired by the monotonic clock as well, because the wall clock may jump.
        let accepted_at = self.state.accepted_at.max(self.node.started_at.unwrap_or_default());
        let lifetime = self.node.config.patience()
            + self.node.coordinator.transit_time(self.now.at, self.local);
        let is_old = self.now.at > accepted_at + lifetime + RECEIPT_MARGIN * 2;
        if self.state.head.is_large()
            && self.state.head.trim(if is_old { self.now.wall } else { WallTime::EPOCH })
        {
            let _ = self.observe(self.state.head.batch().time);
            self.mark_dirty();
        }
        self.write_head()?;
        self.maintain_parts()
    }

    /// Advances the clock past `timestamp`, unless it is too far ahead.
    pub(super) fn observe(&mut self, timestamp: Timestamp) -> Result {
        let observed = self.node.coordinator.clock_mut().observe(timestamp, self.now.wall);
        observed.map_err(|_| RecordError::Refused(drift_reason(self.node.frozen)))
    }

    /// Returns the digest of a slot, unless it has more than about `count_max` entries or its store
    /// has stalled.
    pub(super) fn digest(&mut self, slot: Slot, count_max: usize) -> Option<Digest> {
        let range = TokenRange { first: slot.first(), last: slot.last() };
        let mut digest = Digest::default();
        let next = self.host.scan_versions(range, count_max, &mut |token, version| {
            digest.add(token, version);
        });
        next.ok()?.is_none_or(|next| !range.contains(next)).then_some(digest)
    }

    /// Computes the tokens of records from a peer, and checks that they are valid for the slot.
    pub(super) fn index<'m>(
        &self,
        records: Records<'m>,
    ) -> Result<SmallVec<[(Token, Mutation<'m>); 2]>> {
        let count = if self.is_shared { records.iter().count() } else { 0 };
        let mut indexed = SmallVec::with_capacity(count);
        for record in records.iter() {
            if record.version == Version::ZERO {
                return Err(MALFORMED);
            }
            indexed.push((self.checked_token(record.key)?, record));
        }
        Ok(indexed)
    }

    pub(super) fn checked_token(&self, key: &[u8]) -> Result<Token> {
        let token = self.host.token(key);
        let slot = Some(token.slot());
        let slot = if self.is_shared {
            slot.and_then(|it| self.slots.sharing.cohorts.of(it))
        } else {
            slot
        };
        if slot == Some(self.slot) && key.len() <= H::KEY_BYTES_MAX {
            Ok(token)
        } else {
            Err(MALFORMED)
        }
    }
}

/// Returns true if `head` shows that the batch `id` was committed.
fn proves_commit(head: &HeadState<'_>, id: Ballot) -> bool {
    head.batch.follows(id) || (!head.is_open && head.batch.id == id)
}
