//! Starts and ends this node's term as the leader of a slot.

use std::time::Duration;

use bytes::Bytes;

use super::outbox::{Address, Sender};
use super::progress::LARGE_HEAD_BYTES;
use super::state::{InFlight, Leader, PendingGroup, Phase};
use super::{Current, Host, SlotDriver};
use crate::leader::route::may_lead;
use crate::leader::{
    Ballot, Changes, Decline, Group, HeadState, LeaderBatch, Message, Receipt, Term,
};
use crate::model::archive::{List, Packed, pack_all};
use crate::quorum::{Level, OpError, RecordError};
use crate::wire::message::Reason;
use crate::{Instant, NodeId, probe};

/// How long a candidate waits for a quorum that does not force it to adopt an outdated or large batch.
const UNWANTED_BATCH_DELAY: Duration = Duration::from_millis(100);

impl<H: Host> SlotDriver<'_, H> {
    /// Queues a group from another node. A `long_command` replaces its commands.
    pub(super) fn on_forward(
        &mut self,
        sender: Sender,
        id: u64,
        group: &Group<'_>,
        long_command: Option<Bytes>,
    ) {
        // A clock that is too far ahead can be ignored: no replica has accepted its versions.
        let _ = self.observe(group.clock);
        let count = long_command.as_deref().map_or(group.commands, List::new).iter().count();
        self.queue_group(sender, id, group, count).long_command = long_command;
    }

    pub(super) fn queue_group(
        &mut self,
        sender: Sender,
        id: u64,
        group: &Group<'_>,
        command_count: usize,
    ) -> &mut PendingGroup<H::Request> {
        let Group {
            origin, deadline, needs_receipt, needs_space, excluded, commands, slots, ..
        } = *group;
        // A batch of its own lets the slot take part in shared ones again.
        let needs_receipt = needs_receipt || self.state.sharing.is_excluded;
        let groups = &mut self.work.groups;
        // The origin no longer waits for its earlier group.
        let mut waiting = self.work.executed_count..groups.len();
        if let Some(index) = waiting.find(|index| groups[*index].origin == origin) {
            groups.remove(index);
        }
        let mut buffer = |is_needed| match (is_needed, self.is_shared) {
            (false, _) => Vec::new(),
            (true, false) => self.slots.buffers.pop().unwrap_or_default(),
            (true, true) => self.slots.outbox.buffer(),
        };
        let (results, mut packed) = (buffer(!commands.is_empty()), buffer(!commands.is_empty()));
        packed.extend_from_slice(commands.bytes());
        groups.push_back(PendingGroup {
            sender,
            origin,
            id,
            deadline,
            is_extended: false,
            reported_at: self.now.at,
            needs_receipt,
            needs_space,
            excluded: excluded.bytes().to_vec(),
            commands: packed,
            long_command: None,
            sent_part_count: 0,
            is_receipt_sent: false,
            command_count,
            slots: slots.0.to_vec(),
            attempt: Default::default(),
            run_count: 0,
            results,
            has_receipt: false,
        });
        groups.back_mut().expect("the group is queued")
    }

    /// Sends the response to a group.
    pub(super) fn respond(&mut self, group: &PendingGroup<H::Request>, response: &Message<'_>) {
        match group.sender.reply_to {
            Address::Local => self.receive(group.sender, group.id, response),
            to => self.send(to, group.id, response),
        }
    }

    /// Declines a group that is not part of a round.
    pub(super) fn decline(&mut self, index: usize, reason: Decline) {
        let group = self.work.groups.remove(index).expect("the group is queued");
        self.respond(&group, &Message::Declined { reason, is_in_doubt: false });
    }

    /// Returns true if the origin of `group` could turn to the other node `node`.
    fn is_alternative(&self, group: &PendingGroup<H::Request>, node: NodeId) -> bool {
        let replicas = self.replicas.current();
        let is_excluded = match group.sender.reply_to {
            Address::Local => self.work.origin.route.excludes(self.view, replicas, node),
            _ => List::<NodeId>::new(&group.excluded).iter().any(|it| it == node),
        };
        node != self.local && !is_excluded && may_lead(self.view, replicas, node)
    }

    /// Returns true if the origin of the first group could turn to any other node.
    pub(super) fn has_alternative(&self) -> bool {
        self.replicas.current().iter().any(|node| self.is_alternative(&self.work.groups[0], *node))
    }

    /// Checks that the clock of this node may issue versions.
    #[inline]
    pub(super) fn check_clock(&mut self) -> Result<(), OpError> {
        let check = || self.node.coordinator.clock_error(self.now).map_or(Ok(()), Err);
        *self.slots.clock_check.get_or_insert_with(check)
    }

    /// Returns true if this node can lead. Otherwise declines all groups.
    pub(super) fn check_eligible(&mut self) -> bool {
        let (clock, current) = (self.check_clock(), self.replicas.current());
        let error = match self.check_voter().map_err(OpError::Refused).and(clock) {
            Err(error) => error,
            Ok(()) if !current.contains(&self.local) => OpError::Refused(Reason::NotReplica),
            Ok(()) if self.node.is_draining && self.has_alternative() => OpError::NoLeader,
            Ok(()) => return true,
        };
        self.resign(Decline::Failed(error));
        false
    }

    /// Redirects the first group while this replica is busy with another leader's parts. Returns true
    /// if it has.
    pub(super) fn redirect_while_busy(&mut self) -> bool {
        let is_busy = self.work.is_fetching() || self.state.head.is_applying();
        let Term { epoch, leader, .. } = self.state.head.promised;
        let has_leader = is_busy
            && self.state.leader.is_none()
            && epoch == self.replicas.epoch()
            && self.work.groups.front().is_some_and(|it| self.is_alternative(it, leader));
        if has_leader {
            self.decline(0, Decline::Redirect(leader));
        }
        has_leader
    }

    /// Handles the first group at a node that does not lead. Always makes progress.
    pub(super) fn redirect_or_campaign(&mut self) -> Result<bool, RecordError> {
        let lack_of_space = self.host.lack_of_space();
        let (promised, epoch, group) =
            (self.state.head.promised, self.replicas.epoch(), &self.work.groups[0]);
        let rank = |node| self.replicas.current().iter().position(|it| *it == node);
        let yields = self.now.at < self.state.tenure_ends_at
            || rank(promised.leader) < rank(self.local)
            || lack_of_space.is_some();
        let (has_leader, needs_space) = (
            promised.epoch == epoch && self.is_alternative(group, promised.leader),
            group.needs_space,
        );
        // This holds even if the origin has excluded that candidate (C7).
        let is_protected = self.state.contest.protects_candidate(self.now.at)
            && promised.epoch == epoch
            && promised.leader != self.local
            && self.view.reachable.contains(&promised.leader);
        probe!(is_protected, "a candidate is left alone");
        if is_protected || (has_leader && (yields || !self.has_caught_up(promised.leader))) {
            self.decline(0, Decline::Redirect(promised.leader));
        } else if let Some(reason) = lack_of_space.filter(|_| needs_space) {
            self.decline(0, Decline::Failed(OpError::Refused(reason)));
        } else if let Err(error) =
            self.node.coordinator.check_reachable(self.slot.first(), Level::Linearizable)
        {
            self.resign(Decline::Failed(error));
        } else if promised.epoch > epoch
            || (promised.epoch == epoch && promised.counter == u32::MAX)
        {
            return Err(RecordError::Refused(Reason::Epoch));
        } else if self.check_eligible() {
            self.campaign();
        }
        Ok(true)
    }

    /// Starts the election for the term that follows this replica's promise.
    pub(super) fn campaign(&mut self) {
        let (promised, epoch) = (self.state.head.promised, self.replicas.epoch());
        let counter = if promised.epoch == epoch { promised.counter + 1 } else { 1 };
        let term = Term { epoch, counter, leader: self.local };
        self.raise_promise(term);
        let first_round = self.new_round(Phase::Prepare(Vec::new()));
        let current = Current::Fetched(Default::default());
        self.state.leader =
            Some(Box::new(Leader { term, first_round, current, ..Leader::default() }));
        self.send_round(false);
        self.on_head_transfer(self.state.head.buffer().len(), self.state.head.batch().parts);
    }

    /// Returns true if this replica has the records that it missed while `leader` led without it.
    /// Otherwise has them fetched.
    pub(super) fn has_caught_up(&mut self, leader: NodeId) -> bool {
        let since = self
            .state
            .lagged_at
            .max(self.node.resumed_at)
            .max(self.node.started_at.unwrap_or_default());
        self.host.ensure_merged(leader, since)
    }

    /// Returns the head from which the candidate must continue, once enough replicas have promised.
    ///
    /// Any quorum will do. One is preferred whose open batches are from this epoch, because an older
    /// one may have been computed by a leader that was cut off and has missed a flush. So is one without a
    /// large open batch, for which the other replicas may have no space.
    pub(super) fn choose_head<'h>(
        &self,
        round: &InFlight,
        heads: &'h [(NodeId, Vec<u8>)],
    ) -> Option<&'h (NodeId, Vec<u8>)> {
        // The candidate's own promise keeps it from using the term again after a restart.
        if !round.votes.has_quorum() || !round.votes.has_voted(self.local) {
            return None;
        }
        let unpack =
            |bytes: &'h [u8]| HeadState::unpack(&mut &*bytes).expect("the head was validated");
        let large_bytes = if self.state.is_short_of_space { 1 } else { LARGE_HEAD_BYTES };
        let is_unwanted = |bytes: &'h [u8]| {
            let head = unpack(bytes);
            let is_large =
                head.batch.parts.is_some() || head.batch.records.bytes().len() >= large_bytes;
            (is_large && !self.has_abandoned(&head) && !self.has_successor(&head))
                || (head.batch.has_records() && head.batch.id.term.epoch < self.replicas.epoch())
        };
        let rank = |bytes: &'h [u8]| (unpack(bytes).accepted, !unpack(bytes).is_open);
        // Only the highest head of a quorum is used, so the lower ones may be of any kind.
        let wanted = heads.iter().filter(|(_, it)| !is_unwanted(it)).map(|(_, it)| rank(it)).max();
        let can_ignore = round.votes.is_quorum(|node| {
            heads.iter().any(|(from, it)| *from == node && Some(rank(it)) <= wanted)
        });
        if !can_ignore
            && round.votes.expects_votes(self.view)
            && self.now.at < round.started.at + UNWANTED_BATCH_DELAY
        {
            return None;
        }
        let counted = heads.iter().filter(|(_, it)| !can_ignore || !is_unwanted(it));
        counted.max_by_key(|(_, it)| rank(it))
    }

    /// Returns true if another promise has a batch that follows that of `head`, which is thus committed.
    fn has_successor(&self, head: &HeadState<'_>) -> bool {
        let Some(InFlight { phase: Phase::Prepare(heads), .. }) = &self.work.round else {
            return false;
        };
        let mut others = heads.iter().filter_map(|(_, it)| HeadState::unpack(&mut &it[..]));
        others.any(|it| it.batch.follows(head.batch.id))
    }

    /// Returns true if only this process has proposed the open batch of `head`, and has not committed it.
    fn has_abandoned(&self, head: &HeadState<'_>) -> bool {
        head.is_open && head.accepted == self.state.abandoned && head.batch.id == head.accepted
    }

    /// Proposes the opening batch (C2), given the head of the replica `from`.
    pub(super) fn open_term(&mut self, from: NodeId, packed: &[u8]) -> Result<(), RecordError> {
        let head @ HeadState { is_open, mut batch, .. } =
            HeadState::unpack(&mut &*packed).expect("the head was validated");
        self.on_head_transfer(packed.len(), batch.parts);
        let ballot = Ballot::opening(self.leader().term);
        let is_abandoned = self.has_abandoned(&head);
        let is_adopted = is_open && !is_abandoned && !self.has_successor(&head);
        probe!(is_abandoned, "a batch is abandoned");
        probe!(is_adopted && batch.has_records(), "a batch is adopted");
        probe!(is_adopted && batch.parts.is_some(), "a large batch is adopted");
        let (mut history, mut receipts) = (Vec::new(), Vec::new());
        if !is_adopted {
            let last = if is_abandoned { batch.id.previous() } else { Some(batch.id) };
            // An opening batch has no records.
            let last = last.filter(|it| !it.is_opening());
            pack_all(&mut history, batch.history.iter().chain(last));
            pack_all(
                &mut receipts,
                batch.receipts.iter().map(|it| {
                    let (count, results) = if is_abandoned && it.is_new {
                        (0, List::EMPTY)
                    } else {
                        (it.count, it.results)
                    };
                    Receipt { is_new: false, count, results, ..it }
                }),
            );
            // A time that is too far ahead is from a wrong clock, and must not block the slot.
            let _ = self.observe(batch.time);
            let time = self.next_version().timestamp;
            batch = LeaderBatch {
                id: ballot,
                time,
                history: List::new(&history),
                receipts: List::new(&receipts),
                parts: None,
                records: List::EMPTY,
            };
        }
        self.leader().has_adopted = is_adopted;
        self.work.witnesses.clear();
        self.propose(
            (from, ballot),
            (&batch, Changes::whole(batch.records)),
            &self.index(batch.records)?,
        )
    }

    pub(super) fn leader(&mut self) -> &mut Leader {
        self.state.leader.as_mut().expect("this node has a term")
    }

    /// Ends the term if it has been superseded (C1), or a shared one has left it an open batch (S5).
    #[inline]
    pub(super) fn check_term(&mut self) {
        let Some(&Leader { term, is_serving, .. }) = self.state.leader.as_deref() else { return };
        let promised = self.state.head.promised;
        if term.epoch != self.replicas.epoch() {
            self.end_term(Decline::Failed(OpError::Refused(Reason::Epoch)));
        } else if term != promised {
            // A candidate may just have missed earlier terms, so it tries once more.
            if !is_serving && !std::mem::replace(&mut self.work.has_lost_election, true) {
                self.end_term(Decline::Redirect(promised.leader));
            } else {
                self.resign(Decline::Redirect(promised.leader));
            }
        } else if self.state.sharing.has_ended {
            self.resign(Decline::Failed(OpError::Refused(Reason::Epoch)));
        } else if is_serving
            && self.state.head.is_open()
            && self.work.round.is_none()
            && self.state.sharing.attached.is_none()
        {
            probe!(true, "a slot settles its part of a shared batch");
            self.end_term(Decline::Redirect(self.local));
        }
    }

    /// Ends the term, and declines the groups of the round in flight.
    pub(super) fn end_term(&mut self, reason: Decline) {
        self.share_lease(None);
        let term = self.state.leader.take().map(|leader| leader.term);
        self.state.sharing.has_ended |= self.is_shared && term.is_some();
        self.work.reservation = None;
        let accepted = self.state.head.accepted();
        if let Some(InFlight { phase: Phase::Accept(_), votes, .. }) = self.work.round.take()
            && Some(accepted.term) == term
            && !votes.has_quorum()
        {
            self.state.abandoned = accepted;
        }
        for _ in 0..std::mem::take(&mut self.work.executed_count) {
            let group = self.work.groups.pop_front().expect("the group is queued");
            self.respond(&group, &Message::Declined { reason, is_in_doubt: group.has_receipt });
        }
        while let Some(index) = self.work.groups.iter().position(|it| it.is_extended) {
            self.decline(index, reason);
        }
        self.state.busy_until = Instant::ZERO;
    }

    /// Ends the term, and declines all groups.
    pub(super) fn resign(&mut self, reason: Decline) {
        self.end_term(reason);
        while !self.work.groups.is_empty() {
            self.decline(0, reason);
        }
    }
}
