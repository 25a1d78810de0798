//! The origin: submits this core's requests to the leader, one group at a time, and follows
//! failovers until it knows their outcome (F1, F3).

use std::time::Duration;

use super::outbox::{Address, Sender};
use super::state::{Origin, PendingGroup, SentGroup};
use super::{Failure, Host, Request, SlotDriver};
use crate::leader::{
    CommandOutcome, CommandPacker, Decline, Group, Hint, Message, Next, Route, SlotList,
};
use crate::model::archive::{List, pack_all};
use crate::quorum::{Level, OpError, OpId};
use crate::wire::message::Reason;
use crate::{Instant, NodeId, WallTime, probe};

/// Limits of a group. A larger command is sent alone.
const GROUP_COUNT_MAX: usize = 1_024;
const GROUP_BYTES: usize = 1 << 20;
/// Forwarding, an election, a fetch and the batch take this many round trips.
const ROUND_TRIP_COUNT: u32 = 5;
/// The time allowed for replicating one byte, beyond the leader timeout.
pub(super) const NANOS_PER_BYTE: u64 = 30;
const BACKOFF_MILLIS_MAX: u64 = 20;
/// Lengthens the backoff after the request timeout, when many slots may be retrying for seconds.
const STALL_BACKOFF_FACTOR: u32 = 10;
/// The interval at which a request that waits for its caller renews its reservation.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(2);
/// A larger receipt is replaced at once, so that later batches need not carry it.
const RECEIPT_BYTES_MAX: usize = 4 << 10;
/// Reports of progress extend the timeout of a request until this many have ended in a refusal. An election
/// may otherwise be repeated forever, if a replica has no space for the open batch.
const FUTILE_COUNT_MAX: u8 = 8;

impl<H: Host> SlotDriver<'_, H> {
    /// Has a batch committed, even without commands. That elects a leader and settles all heads.
    pub(super) fn request_sync(&mut self) {
        self.work.origin.sync_requested_at.get_or_insert(self.now.at);
    }

    /// Returns true if this core still wants its own `group` to run here.
    pub(super) fn awaits_local(&self, group: &PendingGroup<H::Request>) -> bool {
        self.work.origin.group.is_some_and(|sent| {
            sent.id == group.id
                && sent.target == Some(self.local)
                && (!sent.is_in_doubt || group.command_count == 0)
        })
    }

    /// Returns the time at which the first request, or else the sync, times out.
    fn deadline(&self) -> Option<Instant> {
        let (config, origin, silent_since) =
            (self.node.config, &self.work.origin, self.silent_since()?);
        // Attempts that report progress and then fail must not restart the quorum timeout.
        let arrived_at =
            origin.requests.front().map(Request::arrived_at).or(origin.sync_requested_at)?;
        let since = origin.stalled_since.map_or(silent_since, |at| at.max(arrived_at));
        let patient_until = self.is_patient().then(|| since + config.quorum_timeout);
        patient_until.max(Some(
            silent_since + config.request_timeout + self.node.coordinator.overload_allowance(),
        ))
    }

    /// Returns true if clients are waiting, and a majority is all that they lack (F6).
    fn is_patient(&self) -> bool {
        let origin = &self.work.origin;
        !self.node.config.quorum_timeout.is_zero()
            && origin.requests.len() + origin.plain_writes.len() > 0
            && origin.futile_count < FUTILE_COUNT_MAX
            && !origin.error.is_some_and(OpError::is_lack_of_space)
    }

    /// Returns true if the requests should outlast an error that no replica could avoid.
    fn awaits_majority(&self, error: OpError) -> bool {
        let reachable =
            || self.node.coordinator.check_reachable(self.slot.first(), Level::Linearizable);
        self.is_patient()
            && !error.is_lack_of_space()
            && (matches!(error, OpError::TooFew { .. }) || reachable().is_err())
    }

    /// Fails the stalled requests whose clients have left, unless they may have run (F6).
    #[cold]
    fn drop_abandoned(&mut self) {
        let Origin { requests, group, stalled_at, error, .. } = &mut self.work.origin;
        let sent_count = group.map_or(0, |it| it.count);
        let is_stalled = |it: &H::Request| Some(it.arrived_at()) <= *stalled_at;
        if requests.range(sent_count..).any(|it| is_stalled(it) && self.host.is_abandoned(it)) {
            probe!(true, "an abandoned request is dropped");
            for request in requests.split_off(sent_count) {
                if self.host.is_abandoned(&request) {
                    let why = error.filter(|it| matches!(it, OpError::TooFew { .. }));
                    self.host.fail(request, Failure::NotApplied(why.unwrap_or(OpError::NoLeader)));
                } else {
                    requests.push_back(request);
                }
            }
        }
        if !requests.front().is_some_and(is_stalled) {
            *stalled_at = None;
        }
        if self.work.origin.is_idle() {
            self.reset_route();
        }
    }

    /// Returns the time from which the timeout of the first request, or else of the sync, counts.
    fn silent_since(&self) -> Option<Instant> {
        let origin = &self.work.origin;
        let since = origin.requests.front().map(Request::arrived_at).or(origin.sync_requested_at)?;
        let bytes = origin.requests.front().map_or(0, Request::memory_bytes);
        let transfer = Duration::from_nanos(bytes as u64 * NANOS_PER_BYTE);
        Some(since.max(origin.progress_at) + transfer)
    }

    /// Sends the next group, unless a response is awaited.
    pub(super) fn advance_origin(&mut self) {
        loop {
            if self.work.origin.stalled_at.is_some() && self.work.origin.retry_at <= self.now.at {
                self.drop_abandoned();
            }
            let origin = &self.work.origin;
            if origin.is_idle()
                || origin.group.is_some_and(|it| it.target.is_some())
                || origin.retry_at > self.now.at
                // Its earlier requests are in a shared group.
                || self.state.sharing.request_count > 0
            {
                return;
            }
            if self.is_shared {
                return self.send_shared_group();
            }
            let hint = self.state.hint.get(self.now.at);
            match origin.route.next(self.view, self.replicas.current(), hint) {
                _ if self.view.local.is_none() => self.fail_first(OpError::NoCluster),
                Next::Ask(node) => self.send_group(node),
                Next::Fail(error) if origin.group.is_none() && !self.awaits_majority(error) => {
                    // Unless the first command is at fault, the others would fail in the same way.
                    let count =
                        if error.is_lack_of_space() { 1 } else { origin.requests.len().max(1) };
                    (0..count).for_each(|_| self.fail_first(error));
                }
                Next::Fail(_) | Next::BackOff => {
                    let origin = &mut self.work.origin;
                    let factor = if origin.stalled_at.is_some() { STALL_BACKOFF_FACTOR } else { 1 };
                    origin.route.restart();
                    origin.retry_at = self.now.at
                        + Duration::from_millis(self.slots.rng.u64(1..BACKOFF_MILLIS_MAX)) * factor;
                }
            }
        }
    }

    pub(super) fn send_group(&mut self, target: NodeId) {
        // It may have started here in an earlier term.
        self.work.origin.requests.front_mut().into_iter().for_each(Request::release_resources);
        let is_local = target == self.local;
        let mut commands = if is_local { Vec::new() } else { self.slots.outbox.buffer() };
        let (mut sent, is_offered) = match self.work.origin.group {
            Some(sent) => (sent, false),
            None => self.new_group(target, &mut commands),
        };
        (sent.target, sent.was_responsive, sent.sent_at) =
            (Some(target), self.view.is_responsive(target), self.now.at);
        self.work.origin.group = Some(SentGroup { reported_at: None, ..sent });
        self.work.origin.queued_behind.get_or_insert(OpId(sent.id));
        let (mut excluded, mut slots) = (Vec::new(), Vec::new());
        if self.is_shared {
            slots.reserve(sent.count * size_of::<u16>());
            let requests = self.work.origin.requests.iter().take(sent.count);
            requests.for_each(|it| SlotList::push(it.slot(), &mut slots));
        }
        let group = self.sent_group(&mut excluded, &commands, &slots);
        if is_local {
            let count = if sent.is_in_doubt { 0 } else { sent.count };
            self.queue_group(
                Sender { node: target, reply_to: Address::Local },
                sent.id,
                &group,
                count,
            );
        } else if !is_offered {
            let to = Address::of_replica(self.view, target, self.slot);
            self.send(to, sent.id, &Message::Forward(group));
            self.slots.outbox.recycle(commands);
        }
    }

    /// Returns the group in flight as its target receives it.
    #[inline]
    pub(super) fn sent_group<'g>(
        &mut self,
        excluded: &'g mut Vec<u8>,
        commands: &'g [u8],
        slots: &'g [u8],
    ) -> Group<'g> {
        let Origin { group, route, requests, .. } = &self.work.origin;
        let sent = group.expect("a group is in flight");
        if sent.target != Some(self.local) {
            let current = self.replicas.current();
            let is_excluded = |node: &NodeId| route.excludes(self.view, current, *node);
            pack_all(excluded, current.iter().copied().filter(is_excluded));
        }
        Group {
            origin: self.slots.origin,
            deadline: sent.deadline,
            clock: self.node.coordinator.clock_mut().latest(),
            needs_receipt: sent.is_sync || sent.is_in_doubt,
            // Another full replica may still have its reserve for consumers.
            needs_space: route.needs_space()
                && !sent.is_in_doubt
                && !requests.front().is_some_and(|it| it.is_consumer() || !it.may_write()),
            excluded: List::new(excluded),
            commands: List::new(commands),
            slots: SlotList(slots),
        }
    }

    /// Forms a group of the first requests, and packs them if `target` is another node. Also
    /// returns true if it has offered a long command instead.
    fn new_group(&mut self, target: NodeId, commands: &mut Vec<u8>) -> (SentGroup, bool) {
        let remaining =
            self.deadline().expect("a request is waiting").saturating_since(self.now.at);
        // The leader would put off the plain writes again, and their timeouts would run meanwhile (P4).
        let Origin { is_reserved, requests, plain_writes, .. } = &self.work.origin;
        let waits_for_reservation =
            *is_reserved && !requests.is_empty() && !plain_writes.is_empty();
        let mut group = SentGroup {
            id: self.node.coordinator.allocate_id().0,
            count: 0,
            bytes: 0,
            deadline: self.now.wall
                + remaining
                + self.node.coordinator.transit_time(self.now.at, target),
            may_write: false,
            is_sync: self.work.origin.sync_requested_at.is_some() && !waits_for_reservation,
            is_in_doubt: false,
            target: None,
            was_responsive: true,
            sent_at: self.now.at,
            reported_at: None,
        };
        let mut packer = CommandPacker::new(commands);
        let is_offered =
            target != self.local && !self.is_shared && self.offer_command(target, group.id);
        let is_alone = is_offered || self.work.origin.route.needs_space();
        let count_max = if is_alone { 1 } else { GROUP_COUNT_MAX };
        for request in self.work.origin.requests.iter_mut().take(count_max) {
            let bytes = request.memory_bytes();
            if group.count > 0 && group.bytes + bytes > GROUP_BYTES {
                break;
            }
            group.count += 1;
            group.bytes += bytes;
            group.may_write |= request.may_write();
            if target != self.local
                && !is_offered
                && !self.host.forward(request, target, &mut packer)
            {
                break;
            }
        }
        (group, is_offered)
    }

    /// Completes the requests that have run, given the start of the first `reply` if it is long. The
    /// others join the next group.
    pub(super) fn on_done(&mut self, sender: Sender, id: u64, done: &Message<'_>, reply: Vec<u8>) {
        let (&Message::Done { committed, count, results, slots }, from) = (done, sender.node)
        else {
            return;
        };
        // Lets the client read its write from the local replica.
        self.receive(sender, 0, &Message::Commit(committed));
        let first = results.iter().next().map(|it| it.outcome);
        let is_stored = matches!(first, Some(CommandOutcome::LongReply { .. }));
        if let Some(CommandOutcome::LongReply { start, .. }) = first.filter(|_| reply.is_empty()) {
            if self.work.origin.group.is_some_and(|it| it.id == id) {
                self.download_reply(sender, id, start, done);
            }
            return;
        }
        let Some(group) = self.work.origin.group.take_if(|it| it.id == id && count <= it.count)
        else {
            return;
        };
        self.on_writes_committed(from, &group);
        if self.is_shared {
            return self.on_shared_done(from, count, results, slots);
        }
        if group.target == Some(from) {
            self.remember_leader(from);
        }
        if group.is_sync {
            self.finish_sync(Ok(()));
        }
        if let Some(first) =
            self.work.origin.requests.front_mut().filter(|_| count > 0 && !reply.is_empty())
        {
            first.start_reply(reply);
        }
        let queued_count = self.work.origin.requests.len();
        let has_large_receipt =
            is_stored || (group.may_write && results.bytes().len() > RECEIPT_BYTES_MAX);
        let mut is_reserved = false;
        let (mut results, mut repeated) = (results.iter(), Vec::new());
        for _ in 0..count {
            let request = self.work.origin.requests.pop_front().expect("the group is queued");
            let result = results.next();
            // The client's next plain write must be newer.
            let _ = result.map(|it| self.observe(it.version.timestamp));
            repeated.extend(self.host.complete(request, from, result, &mut is_reserved));
        }
        let origin = &mut self.work.origin;
        origin.is_reserved = is_reserved;
        repeated.into_iter().rev().for_each(|request| origin.requests.push_front(request));
        if origin.requests.len() < queued_count {
            (origin.progress_at, origin.stalled_since) = (self.now.at, None);
            origin.completed_at = self.now.at;
        }
        match origin.error {
            // The batch that a majority had no space for is now known not to have committed.
            Some(error) if group.is_in_doubt && count == 0 && error.is_lack_of_space() => {
                self.fail_first(error);
            }
            _ => self.reset_route(),
        }
        // An overloaded core has too few ticks to renew a reservation in time.
        let is_idle = self.work.origin.requests.front().is_some_and(Request::is_idle);
        if is_reserved && is_idle && !self.slots.is_overloaded {
            self.work.origin.retry_at = self.now.at + RENEWAL_INTERVAL;
        }
        if has_large_receipt || (is_reserved && self.work.origin.requests.is_empty()) {
            self.request_sync();
        }
    }

    /// Tells write barriers whose sync log has the writes of a group that `from` has answered.
    fn on_writes_committed(&mut self, from: NodeId, group: &SentGroup) {
        if group.may_write {
            // After a failover, any leader may have committed them.
            let leader = (!group.is_in_doubt).then_some(from);
            self.node.coordinator.on_writes_committed(self.now.at, leader);
        }
    }

    /// Restarts the timeouts, given the group's new deadline and the time for which the leader may be
    /// silent (F4).
    pub(super) fn on_working(
        &mut self,
        from: NodeId,
        id: u64,
        deadline: WallTime,
        patience: Duration,
    ) {
        let origin = &mut self.work.origin;
        let Some(group) = origin.group.as_mut().filter(|it| it.id == id && it.target == Some(from))
        else {
            return;
        };
        (group.sent_at, group.reported_at) = (self.now.at + patience, Some(self.now.at));
        if origin.futile_count < FUTILE_COUNT_MAX {
            origin.progress_at = group.sent_at;
            origin.queued_behind = Some(self.node.coordinator.allocate_id());
        }
        if !group.is_in_doubt {
            group.deadline = group.deadline.max(deadline);
        }
    }

    fn remember_leader(&mut self, node: NodeId) {
        self.state.hint.confirm(self.now.at, node);
        self.predict_sharing(node);
        self.slots.has_avoided_changed |= self.slots.avoided.remove(&node).is_some();
    }

    pub(super) fn on_declined(
        &mut self,
        from: NodeId,
        id: u64,
        reason: Decline,
        is_in_doubt: bool,
    ) {
        let origin = &mut self.work.origin;
        let Some(group) = origin.group.as_mut().filter(|it| it.id == id && it.target == Some(from))
        else {
            return;
        };
        group.target = None;
        if group.reported_at.is_some()
            && matches!(reason, Decline::Failed(OpError::Refused(it)) if it != Reason::Epoch)
        {
            origin.futile_count = origin.futile_count.saturating_add(1);
        }
        let has_become_doubtful = is_in_doubt && group.may_write && !group.is_in_doubt;
        group.is_in_doubt |= has_become_doubtful;
        probe!(has_become_doubtful, "a group is in doubt");
        let expired_in_transit = !group.is_in_doubt
            && group.deadline < self.now.wall
            && (!self.node.config.quorum_timeout.is_zero()
                || self.node.coordinator.is_link_slow(self.now.at, from));
        let has_commands = !group.is_in_doubt && group.count > 0;
        origin.group.take_if(|it| !it.is_in_doubt);
        self.node.coordinator.stats_mut().retries += 1;
        match reason {
            Decline::Failed(OpError::NoLeader) if self.is_shared => self.split(Some(from)),
            _ if self.is_shared => self.split(None),
            Decline::TooLarge(bytes) if has_commands => {
                self.finish_first(Failure::TooLarge(bytes));
                self.reset_route();
            }
            // The next group has more time if the link is slow, or if later requests are waiting.
            Decline::Expired if expired_in_transit => {
                self.state.hint = Hint::new(self.now.at, from);
            }
            // Asking another node would only depose a leader that is not at fault.
            Decline::Expired => {
                let error = self.node.coordinator.clock_error(self.now).or(origin.error);
                self.fail_first(error.unwrap_or(OpError::NoLeader));
            }
            Decline::Redirect(node) => {
                self.state.hint = Hint::new(self.now.at, node);
                if node != from {
                    origin.route.on_declined(from, OpError::NoLeader);
                }
            }
            // Only the leader itself can abandon a batch for which its replicas have no space.
            Decline::Failed(error) if has_become_doubtful && error.is_lack_of_space() => {
                (self.state.hint, origin.error) = (Hint::new(self.now.at, from), Some(error));
            }
            Decline::Failed(error) => {
                origin.error = Some(error).filter(|it| !it.is_lack_of_space()).or(origin.error);
                origin.route.on_declined(from, error);
            }
            Decline::TooLarge(_) => origin.route.on_declined(from, OpError::Overloaded),
        }
    }

    /// Stops waiting for a response from `node`.
    pub(super) fn give_up_on(&mut self, node: NodeId) {
        let Some(SentGroup { id, .. }) = self.work.origin.group else { return };
        let mut executed = self.work.groups.iter().take(self.work.executed_count);
        let may_have_run = node != self.local || executed.any(|it| self.awaits_local(it));
        self.on_declined(node, id, Decline::Failed(OpError::NoLeader), may_have_run);
    }

    /// Replaces an unresponsive leader, and fails the requests whose time is up.
    pub(super) fn check_origin_timeouts(&mut self) {
        if let Origin { group: Some(group), queued_behind: Some(id), progress_at, .. } =
            &mut self.work.origin
            && let Some(node) = group.target
            && let moved_at = self.slots.answers.latest_before(node, *id)
            && moved_at > group.sent_at
        {
            (group.sent_at, *progress_at) = (moved_at, moved_at.max(*progress_at));
        }
        if let Some(SentGroup {
            target: Some(node),
            was_responsive,
            sent_at,
            reported_at,
            bytes,
            ..
        }) = self.work.origin.group
        {
            let timeout = self.node.coordinator.leader_timeout(node, ROUND_TRIP_COUNT)
                + Duration::from_nanos(bytes as u64 * NANOS_PER_BYTE);
            // After a pause of this process, the response may be waiting in a socket.
            let since = sent_at.max(self.node.resumed_at);
            // One slot's timeout must not end the work on which the same leader is still reporting.
            let is_reporting = reported_at.is_some_and(|at| self.now.at < at + timeout);
            if self.now.at >= since + timeout * (1 + self.work.origin.timeout_count) {
                probe!(true, "a leader times out");
                self.work.origin.timeout_count += 1;
                self.slots.avoid(self.now, node);
                self.give_up_on(node);
            } else if !self.view.reachable.contains(&node)
                || (was_responsive && !is_reporting && !self.view.is_responsive(node))
            {
                self.give_up_on(node);
            }
        }
        while self.deadline().is_some_and(|deadline| deadline <= self.now.at) {
            if let Some(node) = self.work.origin.group.and_then(|it| it.target) {
                self.give_up_on(node);
            }
            if self.is_shared {
                return self.split(None);
            }
            self.fail_first(self.work.origin.error.unwrap_or(OpError::NoLeader));
        }
        let timeout = self.node.config.request_timeout;
        if !self.is_shared
            && let Some(since) = self.silent_since().filter(|at| *at + timeout <= self.now.at)
        {
            self.work.origin.stalled_since.get_or_insert(since);
            self.work.origin.stalled_at = Some(self.now.at);
        }
    }

    /// Fails the group that is in doubt, or else the first request, or else the sync.
    fn fail_first(&mut self, mut why: OpError) {
        // These errors speak of "this node", but may have come from another one.
        if matches!(
            why,
            OpError::ClockAhead
                | OpError::ClockBehind
                | OpError::ClocksUnheard
                | OpError::VersionsAhead
        ) {
            why = self.node.coordinator.clock_error(self.now).unwrap_or(OpError::NoLeader);
        }
        let doubtful_count = self.work.origin.group.take().map_or(0, |group| group.count);
        if self.work.origin.requests.is_empty() {
            self.finish_sync(Err(why));
        }
        for _ in 0..doubtful_count.max(1) {
            let may_write = self.work.origin.requests.front().is_some_and(Request::may_write);
            let is_unknown = may_write && doubtful_count > 0;
            self.finish_first(if is_unknown {
                Failure::Unknown(why)
            } else {
                Failure::NotApplied(why)
            });
        }
        if why.is_lack_of_space() {
            self.work.origin.progress_at = self.now.at;
        }
        self.reset_route();
    }

    fn finish_first(&mut self, failure: Failure) {
        if let Some(request) = self.work.origin.requests.pop_front() {
            self.host.fail(request, failure);
        }
    }

    fn finish_sync(&mut self, result: Result<(), OpError>) {
        self.work.origin.sync_requested_at = None;
        self.slots
            .found_leaders
            .extend(self.work.origin.plain_writes.drain(..).map(|op| (op, result)));
    }

    fn reset_route(&mut self) {
        let origin = &mut self.work.origin;
        (origin.route, origin.error, origin.retry_at, origin.timeout_count) =
            (Route::default(), None, Instant::ZERO, 0);
        (origin.queued_behind, origin.futile_count) = (None, 0);
    }
}
