//! Tells the origins of waiting groups that their leader is making progress (F4, F5), so that
//! timeouts detect only silence.

use std::time::Duration;

use super::outbox::{Address, Sender};
use super::state::InFlight;
use super::{Attempt, Host, SlotDriver};
use crate::leader::{Message, Parts};
use crate::quorum::{OpId, PLAIN_BYTES_MAX, split_request_id};
use crate::{Instant, NodeId, WallTime, probe};

/// The interval between reports, which is well below any leader timeout.
const REPORT_INTERVAL: Duration = Duration::from_millis(20);
/// Lengthens that interval on slow links and under overload, to which the reports of many slots would add.
const SLOW_LINK_FACTOR: u32 = 6;
/// The time allowed for each unit of [`Attempt::pending_work`], which is
/// written twice on each replica.
const NANOS_PER_UNIT: u64 = 100;
/// An election with smaller heads reports no progress.
pub(super) const LARGE_HEAD_BYTES: usize = 256 << 10;
/// Bounds the pause if a leader fails with a very large batch.
const PATIENCE_MAX: Duration = Duration::from_secs(60);

const fn patience_for(work: usize) -> Duration {
    Duration::from_nanos((work as u64).saturating_mul(NANOS_PER_UNIT))
}

impl<H: Host> SlotDriver<'_, H> {
    /// Records that the leader or candidate has done a step, and is about to exchange this much `work`.
    /// The allowance also covers the next rounds, because replicas apply a batch after their vote.
    pub(super) fn on_progress(&mut self, work: usize) {
        let work = work.max(self.work.first_attempt().map_or(0, Attempt::pending_work));
        self.extend_patience(patience_for(work));
    }

    /// Allows for a silence of this length, of the leader or of a replica for which it waits.
    pub(super) fn extend_patience(&mut self, patience: Duration) {
        let patience = patience.min(PATIENCE_MAX);
        let is_long = patience > REPORT_INTERVAL;
        let until = self.now.at + if is_long { patience } else { Duration::ZERO };
        self.state.busy_until = self.state.busy_until.max(until);
        self.report_progress(if is_long { Duration::ZERO } else { REPORT_INTERVAL });
    }

    /// Tells the leader of the round `id` to wait for a response of this size, if that is long.
    pub(super) fn announce_response(&mut self, to: Address, id: u64, bytes: usize) {
        if bytes > PLAIN_BYTES_MAX {
            let patience_ms = patience_for(bytes).as_millis().try_into().unwrap_or(u32::MAX);
            self.send(to, id, &Message::Extended { deadline: WallTime::EPOCH, patience_ms });
        }
    }

    /// Returns the work for which the origins will still wait.
    #[inline]
    pub(super) fn announced_work(&self) -> usize {
        let nanos = self.state.busy_until.as_nanos().saturating_sub(self.now.at.as_nanos());
        (nanos / NANOS_PER_UNIT).try_into().unwrap_or(usize::MAX)
    }

    /// Allows for the time that a large head takes to reach a candidate or its replicas.
    pub(super) fn on_head_transfer(&mut self, bytes: usize, parts: Option<Parts>) {
        let bytes = bytes + parts.map_or(0, |it| usize::from(it.count) * it.largest_bytes);
        if bytes >= LARGE_HEAD_BYTES {
            self.on_progress(H::batch_work(0, bytes));
        }
    }

    /// Records a message that shows that `from` has served the request `id` (F5).
    #[inline]
    pub(super) fn record_answer(&mut self, from: NodeId, id: u64, message: &Message<'_>) {
        self.slots.outbox.lanes.on_response(from, (self.instance(), id));
        let request = match message {
            Message::Accepted
            | Message::Opened(_)
            | Message::Promised(_)
            | Message::PromisedExcept(_)
            | Message::Confirmed { .. }
            | Message::Fetched { .. } => split_request_id(id).0,
            Message::Done { .. } => OpId(id),
            // Release 0.4.0 does not return the ID of a `Pull`.
            Message::Piece { .. } if id != 0 => OpId(id),
            _ => return,
        };
        self.slots.answers.record(self.now.at, from, request);
    }

    /// Returns when a request was last served that is ahead of what this slot waits for (F5).
    fn queue_moved_at(&self) -> Instant {
        let (work, answers) = (&*self.work, &self.slots.answers);
        if work.disk.is_waiting() {
            answers.latest_before(self.local, work.disk.id)
        } else if let Some(fetch) = &work.fetch {
            answers.latest_before(fetch.window.from, fetch.window.pull_id)
        } else if let Some(InFlight { votes, started, .. }) = &work.round {
            let id = split_request_id(votes.id).0;
            let times = votes.pending().map(|node| answers.latest_before(node, id));
            times.filter(|at| *at > started.at).max().unwrap_or_default()
        } else {
            Instant::ZERO
        }
    }

    /// Reports while the slot moves up in a queue, and repeats the reports while a large batch is
    /// replicated, for groups that have arrived since. A replica that is moving up, or making steps
    /// with parts, reports to the leaders whose requests are queued.
    pub(super) fn repeat_progress(&mut self) {
        let is_moving = self.queue_moved_at() > self.state.busy_until;
        if is_moving {
            probe!(true, "a slot moves up in a queue");
            self.extend_patience(Duration::ZERO);
        } else if self.now.at < self.state.busy_until {
            self.report_progress(REPORT_INTERVAL);
        }
        let loose = self.state.loose.as_ref();
        if is_moving || loose.is_some_and(|it| self.now.at < it.used_at + REPORT_INTERVAL) {
            for &(Sender { reply_to, .. }, id, _) in &self.work.disk.parked {
                if id != 0 && matches!(reply_to, Address::Link(_)) {
                    self.slots.outbox.push(reply_to, self.instance(), id, &Message::Working);
                }
            }
        }
    }

    /// Reports to the origins that have heard nothing for `interval`.
    fn report_progress(&mut self, interval: Duration) {
        let patience = self.state.busy_until.saturating_since(self.now.at);
        let is_slow = self.slots.is_overloaded || self.node.coordinator.has_slow_link(self.now.at);
        let interval = if is_slow { interval * SLOW_LINK_FACTOR } else { interval };
        for index in 0..self.work.groups.len() {
            if self.now.at < self.work.groups[index].reported_at + interval {
                continue;
            }
            let deadline = self.now.wall + patience + self.node.config.patience();
            let patience_ms = patience.as_millis().try_into().unwrap_or(u32::MAX);
            let report = Message::Extended { deadline: self.extend(index, deadline), patience_ms };
            let group = &mut self.work.groups[index];
            group.reported_at = self.now.at;
            match (group.sender, group.id) {
                (sender, id) if sender.reply_to == Address::Local => {
                    self.receive(sender, id, &report);
                }
                (sender, id) => self.send(sender.reply_to, id, &report),
            }
        }
    }

    /// Extends the deadline of a group that could still run. Returns the deadline.
    fn extend(&mut self, index: usize, deadline: WallTime) -> WallTime {
        let (group, batch) = (&self.work.groups[index], self.state.head.batch());
        let has_receipt =
            batch.receipts.iter().any(|it| it.origin == group.origin && it.id >= group.id);
        // A candidate may lack the receipt that a group without commands asks for. Without a term,
        // nothing would decline the group after another leader has committed its receipt.
        let is_known =
            self.state.leader.as_ref().is_some_and(|it| group.command_count > 0 || it.is_serving);
        if is_known
            && !has_receipt
            && !self.is_expired(group, batch.time)
            && deadline > group.deadline
        {
            let group = &mut self.work.groups[index];
            (group.deadline, group.is_extended) = (deadline, true);
        }
        self.work.groups[index].deadline
    }
}
