//! Has the host run the commands that wait at a leader, and decides which of them form a batch.

use std::time::Duration;

use super::outbox::Address;
use super::{Attempt, Current, Effects, Host, Ran, Request, SlotDriver, Step};
use crate::leader::{Command, CommandOutcome, CommandResult};
use crate::model::archive::{List, Packed};
use crate::{Instant, Version, probe};

/// If the first command has to wait for a record, this many more run only to request theirs.
const LOOKAHEAD_COUNT: usize = 256;
/// How long a slot stays reserved, in addition to the round trips.
const RESERVATION: Duration = Duration::from_millis(50);
/// A reservation also lasts half as long as it has been held, up to this time. One late renewal would otherwise
/// undo every attempt of a long transaction on a busy node.
const GRACE_MAX: Duration = Duration::from_millis(500);

/// Keeps a slot for the next group of one origin.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reservation {
    pub(super) origin: u64,
    /// The time of the first group in its series.
    since: Instant,
    pub(super) until: Instant,
}

/// The progress of executing one batch.
struct Execution {
    /// The version of the latest command.
    version: Version,
    /// See [`Effects::is_blocked`].
    is_blocked: bool,
    is_closed: bool,
    /// True if the running command is a step of a task.
    has_task: bool,
    count: usize,
}

impl<H: Host> SlotDriver<'_, H> {
    pub(super) fn next_version(&mut self) -> Version {
        self.node.coordinator.clock_mut().tick_as_leader(self.now.timestamp())
    }

    /// Runs as many commands as fit into a batch, starting with `version`.
    pub(super) fn execute_batch(
        &mut self,
        version: Version,
        reply: &mut Vec<u8>,
    ) -> Box<Effects<H::Writes>> {
        let mut current = std::mem::take(&mut self.leader().current);
        if matches!(current, Current::All) && self.host.has_log() && self.host.is_corrupt() {
            current = Current::Fetched(Default::default());
            self.share_lease(None);
        }
        self.work.bases.clear();
        for buffer in [&mut self.work.bases, &mut self.work.witnesses] {
            if self.is_shared && buffer.capacity() == 0 {
                *buffer = self.slots.outbox.buffer();
            }
        }
        self.host.begin_batch(current, self.state.head.accepted(), self.announced_work());
        let mut execution =
            Execution { version, is_blocked: false, is_closed: false, has_task: false, count: 0 };
        for index in 0..self.work.groups.len() {
            let group = &mut self.work.groups[index];
            (group.run_count, group.has_receipt) = (0, group.needs_receipt);
            group.is_receipt_sent = false;
            group.results.clear();
            if group.sender.reply_to == Address::Local {
                self.execute_local(index, &mut execution);
            } else if index > 0 || !self.resume_task(&mut execution) {
                self.execute_remote(index, &mut execution, reply);
            }
            let group = &self.work.groups[index];
            if !execution.is_blocked && (group.run_count > 0 || group.command_count == 0) {
                self.work.executed_count += 1;
            }
            if execution.is_closed {
                break;
            }
        }
        let (current, mut effects) = self.host.end_batch();
        self.leader().current = if self.is_shared { Current::All } else { current };
        (effects.version, effects.is_blocked) = (execution.version, execution.is_blocked);
        effects
    }

    /// Returns `None` if the batch is full.
    fn start_command(&mut self, execution: &mut Execution, is_suspended: bool) -> Option<Step> {
        if execution.count > 0 {
            let version = self.next_version();
            // A task reads the store, so it must be the first command of its batch.
            execution.is_closed |= is_suspended
                || self.state.is_short_of_space
                || self.host.is_batch_full()
                || (execution.is_blocked && (execution.count > LOOKAHEAD_COUNT || self.host.is_read_batch_full()))
                // Snapshots are cut at the end of a millisecond, and must not split the batch.
                || version.timestamp.wall() != execution.version.timestamp.wall();
            if execution.is_closed {
                return None;
            }
            execution.version = version;
        }
        execution.has_task = is_suspended;
        let Execution { version, is_blocked, count, .. } = *execution;
        let is_first = count == 0 && !self.is_shared;
        let is_reserved = is_first && self.work.reservation.is_some();
        Some(Step { slot: self.slot, version, is_first, is_lookahead: is_blocked, is_reserved })
    }

    /// Counts a command of the group `index`.
    fn end_command(&mut self, index: usize, execution: &mut Execution, ran: Ran) {
        let must_wait = ran == Ran::Waiting && !self.is_shared;
        if ran == Ran::Waiting && self.is_shared {
            self.skip_command(index);
        }
        execution.is_blocked |= must_wait && execution.count == 0 && self.work.executed_count == 0;
        execution.is_closed |= must_wait && (!execution.is_blocked || execution.has_task);
        execution.count += 1;
        let group = &mut self.work.groups[index];
        group.run_count += usize::from(!must_wait);
        group.has_receipt |= ran == Ran::Wrote;
    }

    fn execute_local(&mut self, index: usize, execution: &mut Execution) {
        for position in 0..self.work.groups[index].command_count {
            let is_suspended = self.work.origin.requests[position].attempt().is_suspended();
            let Some(step) = self.start_command(execution, is_suspended) else { return };
            let ran = self.enter_slot(index, step).map_or(Ran::Waiting, |step| {
                self.host.run_local(&mut self.work.origin.requests[position], step)
            });
            self.end_command(index, execution, ran);
        }
    }

    /// Runs a step of the first forwarded command without decoding it. Returns true if it has to wait.
    fn resume_task(&mut self, execution: &mut Execution) -> bool {
        let group = &self.work.groups[0];
        let must_wait = group.command_count > 0
            && group.attempt.is_suspended()
            && (self.start_command(execution, true))
                .is_some_and(|step| self.host.resume(&mut self.work.groups[0].attempt, step));
        if must_wait {
            self.end_command(0, execution, Ran::Waiting);
        }
        must_wait
    }

    fn execute_remote(&mut self, index: usize, execution: &mut Execution, reply: &mut Vec<u8>) {
        let group = &mut self.work.groups[index];
        let (own, origin, node) =
            (std::mem::take(&mut group.commands), group.origin, group.sender.node);
        let long_command = group.long_command.clone();
        let commands = long_command.as_deref().unwrap_or(&own);
        let was_reserved = self.work.reservation.is_some();
        let mut is_reserved = false;
        for command in List::<Command<'_>>::new(commands).iter() {
            let group = &self.work.groups[index];
            let is_suspended = group.run_count == 0 && group.attempt.is_suspended();
            let Some(step) = self.start_command(execution, is_suspended) else { break };
            let may_run = !self.is_shared || matches!(command, Command::Client { .. });
            let Some(step) = self.enter_slot(index, step).filter(|_| may_run) else {
                self.end_command(index, execution, Ran::Waiting);
                continue;
            };
            reply.clear();
            let attempt = &mut self.work.groups[index].attempt;
            let (ran, CommandResult { version, mut outcome }) = self.host.run_remote(
                (command, commands, long_command.as_ref()),
                attempt,
                step,
                reply,
            );
            self.end_command(index, execution, ran);
            if ran == Ran::Waiting {
                continue;
            }
            let is_repeated = match (command, &mut outcome) {
                (Command::Client { is_call, .. }, CommandOutcome::Failed(_)) => is_call,
                (
                    Command::Conditional { is_read_only: false, .. },
                    CommandOutcome::Current { is_reserved: has_conflict, .. },
                ) => {
                    *has_conflict |= was_reserved && execution.count == 1;
                    is_reserved = *has_conflict;
                    true
                }
                _ => false,
            };
            let group = &self.work.groups[index];
            if let CommandOutcome::Reply(end) = outcome
                && (group.has_receipt, group.run_count) == (true, 1)
                && let Some(long) = group.attempt.long_reply()
            {
                let staged = long.id.get().and_then(|id| self.state.staged(*id));
                let start = staged.expect("a reply is staged before the last step").describe();
                outcome = CommandOutcome::LongReply { start, end };
            }
            CommandResult { version, outcome }.pack(&mut self.work.groups[index].results);
            if is_repeated {
                break;
            }
        }
        self.work.groups[index].commands = own;
        if !execution.is_blocked {
            // Without a reservation, a busy key would make the closure fail every time.
            probe!(is_reserved, "a slot is reserved");
            self.work.reservation = is_reserved.then(|| {
                let since = self.work.reservation.map_or(self.now.at, |it| it.since);
                let grace = (self.now.at.saturating_since(since) / 2).min(GRACE_MAX);
                let time = RESERVATION + grace + self.node.coordinator.round_trip(node) * 4;
                Reservation { origin, since, until: self.now.at + time }
            });
            execution.is_closed |= is_reserved;
        }
    }
}
