//! The leader's rounds: sends their requests, counts the votes and acts on the result.

use std::time::Duration;

use super::outbox::Address;
use super::state::{InFlight, PendingGroup, Phase};
use super::takeover::OFFER_ID;
use super::transfer::abridge;
use super::{Attempt, Current, Host, SlotDriver};
use crate::leader::{
    Ballot, Changes, Decline, HeadState, LeaderBatch, Message, Records, SlotList, Witnesses,
};
use crate::model::archive::{List, Packed, pack_all};
use crate::quorum::{OpError, RecordError};
use crate::wire::message::Reason;
use crate::{Mutation, NodeId, Token, probe};

/// Larger witnesses are first sent without their values, which most replicas already have.
const INLINE_WITNESS_BYTES_MAX: usize = 256;
/// How long a deletion of nothing waits for the slowest replica before it writes a tombstone.
const UNANIMITY_DELAY: Duration = Duration::from_millis(10);
/// How long a leader sends no deltas after a replica has lacked a record.
const WHOLE_RECORDS_PERIOD: Duration = Duration::from_millis(500);
/// Limits of two caches, which are emptied when they are full.
const FETCHED_COUNT_MAX: usize = 1_024;
const WITNESSED_COUNT_MAX: usize = 100_000;

type Result<T = ()> = std::result::Result<T, RecordError>;

/// Converts the failure to store what other replicas already have. The waiting command itself may need no
/// space, so its origin should try another full replica.
const fn as_lagging(error: RecordError) -> RecordError {
    match error {
        RecordError::Refused(Reason::DiskFull | Reason::OutOfMemory) => {
            RecordError::Refused(Reason::Recovering)
        }
        error => error,
    }
}

/// Packs only the keys and versions of the witnesses into `out`.
fn without_values<'o>(witnesses: Witnesses<'_>, out: &'o mut Vec<u8>) -> Witnesses<'o> {
    pack_all(out, witnesses.records.iter().map(|it| Mutation::new(it.key, None, it.version)));
    Witnesses { has_values: false, records: List::new(out) }
}

impl<H: Host> SlotDriver<'_, H> {
    /// Creates a round without sending it, and returns its ID.
    pub(super) fn new_round(&mut self, phase: Phase) -> u64 {
        let voters = self.state.leader.as_ref().map_or(&[][..], |it| &it.voters);
        let votes = self.node.coordinator.new_round(self.now, self.replicas, voters);
        self.work
            .round
            .insert(InFlight { votes, phase, started: self.now, first_logged: None })
            .votes
            .id
    }

    /// Accepts a batch and sends it to the other replicas, without waiting for the local disk. `from`
    /// has its parts.
    pub(super) fn propose(
        &mut self,
        (from, ballot): (NodeId, Ballot),
        (batch, changes): (&LeaderBatch<'_>, Changes<'_>),
        records: &[(Token, Mutation<'_>)],
    ) -> Result {
        assert_eq!(
            ballot.term, self.state.head.promised,
            "a superseded leader proposes nothing (C1)"
        );
        assert_eq!(
            self.leader().is_serving,
            !ballot.is_opening(),
            "a term starts with its opening batch (C2)"
        );
        let vote = self.with_bases(|driver, bases| {
            driver.attach(ballot.term, bases)?;
            let vote = driver.accept((from, ballot), (batch, changes), records);
            driver.on_shared_batch(ballot, bases);
            vote
        })?;
        // The new batch implies the commit of its predecessor.
        self.work.committed = None;
        let id = self.new_round(Phase::Accept(Vec::new()));
        self.send_request(false, Some(changes));
        match self.host.take_hold() {
            None => return self.on_response(self.local, id, &vote),
            hold => self.slots.outbox.push_held(Address::Local, hold, self.instance(), id, &vote),
        }
        Ok(())
    }

    /// Sends the request of the round to the replicas that need it.
    pub(super) fn send_round(&mut self, is_retry: bool) {
        self.send_request(is_retry, None);
    }

    fn send_request(&mut self, is_retry: bool, changes: Option<Changes<'_>>) {
        self.announce_commit();
        let instance = self.instance();
        let (Some(round), Some(leader)) = (&mut self.work.round, &self.state.leader) else {
            return;
        };
        let saturated = self.node.coordinator.saturated_peers(self.now.at, round.started.at);
        let is_batch = leader.is_serving && matches!(round.phase, Phase::Accept(_));
        let unsent = round.votes.take_unsent(self.view, if is_batch { saturated } else { &[] });
        let (term, head, keys) = (leader.term, &self.state.head, List::new(&self.work.keys));
        let mut witnesses =
            Witnesses { has_values: true, records: List::new(&self.work.witnesses) };
        let (mut versions, mut history, mut known) = (Vec::new(), Vec::new(), Vec::new());
        if !is_retry && self.work.witnesses.len() > INLINE_WITNESS_BYTES_MAX {
            witnesses = without_values(witnesses, &mut versions);
        }
        let wants_lease = self.node.config.has_read_leases && !self.is_shared;
        let bases = List::new(&self.work.bases);
        let (request, skips_local) = match round.phase {
            Phase::Prepare(_) => (Message::Prepare(term), false),
            Phase::PrepareFirst(_) => {
                (Message::PrepareFirst { term, slots: List::new(&self.work.bases) }, false)
            }
            Phase::Accept(_) => {
                let (ballot, batch) = (head.accepted(), head.batch());
                let Changes { records, are_deltas } =
                    changes.unwrap_or_else(|| Changes::whole(batch.records));
                let batch = LeaderBatch { records, ..batch };
                (Message::Accept { ballot, batch, are_deltas, bases }, true)
            }
            Phase::Confirm { .. } => {
                (Message::Confirm { term, wants_lease, witnesses, absent: keys, bases }, false)
            }
            Phase::Fetch { .. } => {
                round.votes.on_vote(self.local);
                pack_all(&mut history, head.batch().history.iter().chain([head.batch().id]));
                // A replica needs neither to read nor to send a record that is intact here.
                let is_intact = !unsent.is_empty() && !self.host.is_corrupt();
                let records = keys.iter().map(|key: &[u8]| {
                    let stored =
                        is_intact.then(|| self.host.stored_version(self.host.token(key), key));
                    Mutation::new(key, None, stored.and_then(|it| it.ok()).unwrap_or_default())
                });
                pack_all(&mut known, records);
                self.host.discard_waits();
                (
                    Message::Fetch { term, history: List::new(&history), known: List::new(&known) },
                    true,
                )
            }
        };
        let id = round.votes.id;
        let is_abridged = changes.is_some() && abridge::is_worthwhile(&request, self.view);
        let has_previous_batch = leader.is_serving && self.now.at >= leader.sends_deltas_from;
        for node in unsent.into_iter().filter(|node| !skips_local || *node != self.local) {
            let to = Address::of_replica(self.view, node, self.slot);
            let link = (to, self.node.coordinator.has_backlog(self.now.at, node));
            let mut send =
                |message: &Message<'_>| self.slots.outbox.push_request(link, instance, id, message);
            if is_abridged {
                let mut groups = self.work.groups.iter_mut().take(self.work.executed_count);
                let group = groups.find(|it| it.sender.node == node).map(|it| (it, instance, to));
                abridge::batch(&request, group, has_previous_batch).finish(send);
            } else {
                send(&request);
            }
        }
    }

    /// Notifies the other replicas of the last commit, unless a new batch has done so.
    #[inline]
    pub(super) fn announce_commit(&mut self) {
        let Some(ballot) = self.work.committed.take() else { return };
        for &node in self.replicas.nodes() {
            if node != self.local && self.view.reachable.contains(&node) {
                let to = Address::of_replica(self.view, node, self.slot);
                let link = (to, self.node.coordinator.has_backlog(self.now.at, node));
                self.slots.outbox.push_request(link, self.instance(), 0, &Message::Commit(ballot));
            }
        }
    }

    /// Handles the response of an acceptor. After [`RecordError::Busy`], it must be repeated.
    pub(super) fn on_response(&mut self, from: NodeId, id: u64, response: &Message<'_>) -> Result {
        let is_current = self.work.round.as_ref().is_some_and(|round| round.votes.id == id);
        let mut response = response;
        match *response {
            Message::Preempted(_) if self.is_shared && is_current => {
                return Err(RecordError::Refused(Reason::Frozen));
            }
            Message::Preempted(_) if self.is_shared => {}
            Message::Preempted(term) if term.epoch == self.replicas.epoch() => {
                self.raise_promise(term);
                if id == OFFER_ID {
                    self.plan_takeover();
                    return Ok(());
                }
            }
            Message::Accepted | Message::Opened(_) => self.count_voter(from, id),
            Message::Excluded(slots) => self.on_excluded(slots),
            // Also after the round, or a replica that lags would never vote again.
            Message::ValuesMissing => {
                let until = self.now.at + WHOLE_RECORDS_PERIOD;
                self.state.leader.iter_mut().for_each(|it| it.sends_deltas_from = until);
            }
            Message::Fetched { records, .. } if is_current => match self.merge_records(records) {
                // The sender has stored a record under a wrong clock.
                Err(RecordError::Refused(Reason::Drift)) => {
                    response = &Message::Refused(Reason::Drift);
                }
                result => result.map_err(as_lagging)?,
            },
            // No replica with a correct clock would accept that batch.
            Message::Promised(head) if head.is_open && self.observe(head.batch.time).is_err() => {
                response = &Message::Refused(Reason::Drift);
            }
            _ => {}
        }
        let Some(InFlight { votes, phase, .. }) = self.work.round.as_mut().filter(|_| is_current)
        else {
            let is_vote = matches!(response, Message::Accepted | Message::Opened(_));
            self.node.coordinator.on_late_response(from, id, is_vote);
            return Ok(());
        };
        match (phase, *response) {
            (Phase::Accept(_), Message::Accepted) => {}
            (Phase::PrepareFirst(excluded), Message::PromisedExcept(slots)) => {
                slots.iter().for_each(|it| _ = excluded.set(it, true));
            }
            (Phase::Accept(digests), Message::Opened(digest)) => digests.push((from, digest)),
            (Phase::Prepare(heads), Message::Promised(head)) => {
                let mut bytes = Vec::new();
                head.pack(&mut bytes);
                heads.push((from, bytes));
            }
            (
                Phase::Confirm { lease_ms: shortest, has_value: any },
                Message::Confirmed { lease_ms, has_value },
            ) => {
                *shortest = lease_ms.min(*shortest);
                *any |= has_value;
            }
            (Phase::Fetch { count: common }, Message::Fetched { count, .. }) => {
                *common = count.min(*common);
            }
            (_, rejection) => return self.on_rejection(from, &rejection),
        }
        votes.on_vote(from);
        Ok(())
    }

    fn on_rejection(&mut self, from: NodeId, response: &Message<'_>) -> Result {
        let Some(InFlight { votes, phase, started, .. }) = &mut self.work.round else {
            return Ok(());
        };
        let config = self.node.config;
        let may_await_lease = matches!(phase, Phase::Prepare(_))
            && config.has_read_leases
            && self.now.at < started.at + config.drift_max;
        match *response {
            // Waiting for the end of a lease is progress (F4).
            Message::Refused(Reason::Frozen) if may_await_lease => {
                votes.on_refusal(from, Reason::Frozen);
                self.on_progress(0);
            }
            Message::Refused(reason) if from == self.local && reason != Reason::Frozen => {
                return Err(RecordError::Refused(reason));
            }
            Message::Excluded(_) => votes.on_refusal(from, Reason::Failed),
            Message::Refused(reason) => votes.on_refusal(from, reason),
            Message::ValuesMissing => {
                votes.on_lost(from);
                self.send_round(true);
            }
            _ => {}
        }
        Ok(())
    }

    fn count_voter(&mut self, from: NodeId, id: u64) {
        if let Some(leader) = &mut self.state.leader
            && id > leader.first_round
            && !leader.voters.contains(&from)
        {
            leader.voters.push(from);
            leader.voted_at = self.now.at;
            leader.is_history_obsolete |=
                self.replicas.nodes().iter().all(|it| leader.voters.contains(it));
        }
    }

    /// Completes or fails the round if its votes allow it. Returns true if it has ended.
    pub(super) fn advance_round(&mut self) -> Result<bool> {
        let round = self.work.round.as_ref().expect("a round is in flight");
        let is_overdue = self.now.at
            >= round.started.at.max(self.state.busy_until)
                + self.node.config.request_timeout
                + self.node.coordinator.overload_allowance();
        let has_quorum = round.votes.has_quorum();
        match &round.phase {
            Phase::Prepare(heads) if has_quorum && !is_overdue => {
                let Some((from, head)) = self.choose_head(round, heads).cloned() else {
                    return Ok(false);
                };
                let is_behind = HeadState::unpack(&mut &head[..])
                    .is_some_and(|it| it.batch.id != self.state.head.batch().id);
                self.open_term(from, &head)
                    .map_err(|it| if is_behind { as_lagging(it) } else { it })?;
            }
            Phase::PrepareFirst(_) if has_quorum && round.votes.has_voted(self.local) => {
                self.start_first_terms();
            }
            Phase::Accept(_) if has_quorum && !self.awaits_own_digest(round) => self.commit()?,
            &Phase::Confirm { lease_ms, has_value } if has_quorum => {
                if self.work.keys.is_empty() || (round.votes.is_unanimous() && !has_value) {
                    self.on_lease(round.started, Duration::from_millis(lease_ms.into()));
                    self.complete_groups();
                } else if has_value
                    || !round.votes.expects_votes(self.view)
                    || self.now.at
                        >= round.started.at
                            + UNANIMITY_DELAY
                            + self.node.coordinator.round_trip(self.local)
                {
                    probe!(has_value, "a deletion supersedes a write that it did not see");
                    self.repeat_with_tombstones();
                } else {
                    return Ok(false);
                }
            }
            &Phase::Fetch { count } if has_quorum => self.complete_fetch(count),
            _ => match round.votes.error() {
                Some(error) => self.fail_round(error),
                None if is_overdue => self.fail_round(OpError::NoLeader),
                None => return Ok(false),
            },
        }
        Ok(true)
    }

    /// Returns true if no request waits for an opening batch, and the candidate's own vote could spare it
    /// the fetching of keys (C6).
    #[inline]
    fn awaits_own_digest(&self, round: &InFlight) -> bool {
        self.work.groups.is_empty()
            && self.state.head.accepted().is_opening()
            && !round.votes.has_voted(self.local)
    }

    /// Discards a round that has written nothing, so that its groups run again.
    fn repeat_with_tombstones(&mut self) {
        (self.work.round, self.work.needs_tombstones) = (None, true);
        let groups = &mut self.work.groups;
        for index in (0..std::mem::take(&mut self.work.executed_count)).rev() {
            // If its origin has since asked for the outcome, the answer is that nothing has run (F3).
            if groups.range(index + 1..).any(|later| later.origin == groups[index].origin) {
                groups.remove(index);
            }
        }
    }

    fn fail_round(&mut self, error: OpError) {
        self.state.is_short_of_space |= error.is_lack_of_space() && !self.is_shared;
        if !error.is_lack_of_space() || self.is_shared || self.work.executed_count == 0 {
            return self.resign(Decline::Failed(error));
        }
        // The next term abandons the batch. Some of its commands may fit when they run alone.
        let was_alone = self.run_count() <= 1;
        // The other groups are not at fault, and may free space.
        let mut executed = self.work.groups.range(..self.work.executed_count);
        let at_fault = was_alone.then(|| executed.position(|it| it.run_count > 0).unwrap_or(0));
        if let Some(group) = at_fault.and_then(|index| self.work.groups.remove(index)) {
            self.work.executed_count -= 1;
            let (reason, is_in_doubt) = (Decline::Failed(error), group.has_receipt);
            self.respond(&group, &Message::Declined { reason, is_in_doubt });
        }
        self.end_term(Decline::Redirect(self.local));
    }

    /// Returns the number of commands in the current batch.
    pub(super) fn run_count(&self) -> usize {
        let count = |it: &PendingGroup<_>| {
            if self.is_shared {
                SlotList(&it.slots).iter(it.run_count).count()
            } else {
                it.run_count
            }
        };
        self.work.groups.iter().take(self.work.executed_count).map(count).sum()
    }

    /// Applies the batch that a quorum has accepted, and replies to its commands.
    fn commit(&mut self) -> Result {
        // Other threads must not see a batch that is applied in part.
        self.apply_open_batch().inspect_err(|_| self.share_lease(None))?;
        let round = self.work.round.as_mut().expect("a round is in flight");
        round.on_logged(
            self.node.coordinator,
            self.host.log_commit(self.state.head.batch().records),
        );
        let leader = self.state.leader.as_mut().expect("this node has a term");
        if !std::mem::replace(&mut leader.is_serving, true) {
            self.node.coordinator.stats_mut().takeovers += 1;
            self.work.has_lost_election = false;
        }
        if let Phase::Accept(digests) = &round.phase
            && let Some(&(_, local)) = digests.iter().find(|(node, _)| *node == self.local)
            && round.votes.is_quorum(|node| digests.contains(&(node, local)))
        {
            (leader.current, leader.is_history_obsolete) = (Current::All, true);
        }
        round.votes.on_vote(self.local);
        if let Some(first) = round.first_logged {
            self.node.coordinator.on_batch_logged(self.now, &round.votes, first);
        }
        self.close_batch();
        if self.is_shared {
            probe!(true, "a shared batch commits");
            self.slots.wake_blocked();
        }
        self.work.committed = Some(self.state.head.accepted());
        self.complete_groups();
        Ok(())
    }

    /// Ends the round, if any, and sends the results of its groups.
    pub(super) fn complete_groups(&mut self) {
        let run_count = self.run_count() as u64;
        self.state.is_short_of_space &= run_count == 0;
        let stats = self.node.coordinator.stats_mut();
        if self.work.round.take().is_some() {
            stats.rounds += u64::from(run_count > 0);
            stats.round_ops += run_count;
            stats.shared_ops += if self.is_shared { run_count } else { 0 };
        } else {
            stats.lease_reads += run_count;
        }
        if self.node.config.has_read_leases {
            let witnessed = &mut self.slots.witnessed;
            if witnessed.len() >= WITNESSED_COUNT_MAX {
                witnessed.clear();
            }
            let witnesses = Records::new(&self.work.witnesses).iter();
            witnessed.extend(witnesses.map(|it| (self.host.token(it.key), it.version)));
            let lease =
                matches!(self.leader().current, Current::All).then_some(self.leader().lease);
            self.share_lease(lease);
        }
        let is_corrupt = !matches!(self.leader().current, Current::All) && self.host.is_corrupt();
        if let Current::Fetched(tokens) = &mut self.leader().current
            && (is_corrupt || tokens.len() > FETCHED_COUNT_MAX)
        {
            *tokens = Default::default();
        }
        let committed = self.state.head.accepted();
        for _ in 0..std::mem::take(&mut self.work.executed_count) {
            let mut group = self.work.groups.pop_front().expect("the group is queued");
            let (count, results) = (group.run_count, List::new(&group.results));
            let done = Message::Done { committed, count, results, slots: SlotList(&group.slots) };
            let staged = group.attempt.long_reply().and_then(|it| it.id.get().copied());
            match (group.attempt.take_reply().filter(|_| count > 0 && !group.has_receipt), staged) {
                (Some(reply), _) => {
                    let attempt = std::mem::take(&mut group.attempt);
                    self.offer_reply(&group, (reply, attempt), &done);
                }
                (None, Some(id)) if count > 0 => {
                    let attempt = std::mem::take(&mut group.attempt);
                    self.await_fetch(&group, id, attempt);
                    self.respond(&group, &done);
                }
                (None, _) if group.is_receipt_sent => self.respond_by_receipt(&group, &done),
                (None, _) => self.respond(&group, &done),
            }
            self.slots.recycle(group.commands);
            self.slots.recycle(group.results);
        }
    }

    /// Marks the fetched keys as current, or all keys if anti-entropy has made them so (C6).
    fn complete_fetch(&mut self, count: usize) {
        let is_corrupt = self.host.is_corrupt();
        let keys = List::<&[u8]>::new(&self.work.keys).iter().take(count);
        self.host.on_fetched(keys);
        let round = self.work.round.take().expect("a round is in flight");
        let leader = self.state.leader.as_mut().expect("this node has a term");
        let mut merged = leader.voters.clone();
        merged.retain(|node| self.host.ensure_merged(*node, leader.voted_at));
        if !is_corrupt && round.votes.is_quorum(|node| node == self.local || merged.contains(&node))
        {
            probe!(true, "anti-entropy completes a leader");
            leader.current = Current::All;
        } else if let Current::Fetched(tokens) = &mut leader.current {
            probe!(true, "a leader fetches keys");
            let keys = List::<&[u8]>::new(&self.work.keys).iter().take(count);
            tokens.extend(keys.map(|key| self.host.token(key)));
        }
    }
}
