//! Runs the commands that wait at a leader, with the same code as on a standalone node.

use std::time::Duration;

use gridkv_cluster::leader::{Argument, Command, CommandOutcome, CommandResult, Records};
use gridkv_cluster::wire::codec::{List, Packed};
use gridkv_cluster::{Mutation, Version, probe};
use smallvec::SmallVec;

use super::outbox::Address;
use super::{SlotDriver, SlotRequest};
use crate::account::WorkBudget;
use crate::commands::table::resolve;
use crate::error::{Error, Result};
use crate::exec::attempt::Attempt;
use crate::exec::requests::KeyRequest;
use crate::reply_to::PartOutcome;
use crate::resp::Protocol;
use crate::resp::failure::Failure;
use crate::root::Paging;
use crate::shard::view::dry_run::Savepoint;
use crate::shard::view::task_reads::Usage;
use crate::shard::{Shards, View};

/// No command is added to a batch whose values or replies have reached this size.
const BATCH_BYTES: usize = 1 << 20;
/// If the first command has to wait for a record, this many more run only to request theirs.
const LOOKAHEAD_COUNT: usize = 256;
/// How long a slot stays reserved, in addition to the round trips.
const RESERVATION: Duration = Duration::from_millis(50);

/// The progress of executing one batch.
pub(super) struct Execution {
    /// The version of the latest command.
    pub(super) version: Version,
    /// True if the first command has to wait. Nothing that was executed counts in that case.
    pub(super) is_blocked: bool,
    is_closed: bool,
    /// True if the running command is a step of a task.
    has_task: bool,
    count: usize,
    reply_bytes: usize,
    /// The work budget that was spent before the batch.
    spent_before: usize,
}

impl SlotDriver<'_> {
    pub(super) fn next_version(&mut self) -> Version {
        self.node.coordinator.clock_mut().tick_as_leader(self.now.timestamp())
    }

    /// Runs as many commands as fit into the shard's open batch, starting with `version`.
    pub(super) fn execute_groups(&mut self, version: Version, reply: &mut Vec<u8>) -> Execution {
        let spent_before = self.shards.budget().spent();
        let mut execution = Execution {
            version,
            is_blocked: false,
            is_closed: false,
            has_task: false,
            count: 0,
            reply_bytes: 0,
            spent_before,
        };
        for index in 0..self.work.groups.len() {
            let group = &mut self.work.groups[index];
            (group.run_count, group.has_receipt) = (0, group.needs_receipt);
            group.results.clear();

            if group.sender.reply_to == Address::Local {
                self.execute_local(index, &mut execution);
            } else {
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
        self.node.slots.spent += self.shards.budget().spent() - spent_before;
        execution
    }

    /// Prepares the shard for a command. Returns `None` if the batch is full.
    fn start_command(
        &mut self,
        execution: &mut Execution,
        is_suspended: bool,
    ) -> Option<Savepoint> {
        if execution.count > 0 {
            let spent =
                self.node.slots.spent + self.shards.budget().spent() - execution.spent_before;
            let version = self.next_version();
            // A task reads the store, so it must be the first command of its batch.
            execution.is_closed |= is_suspended || spent >= WorkBudget::PER_ITERATION
                || self.state.is_short_of_space
                || self.shard().write_set_bytes() + execution.reply_bytes >= BATCH_BYTES
                || (execution.is_blocked && (execution.count > LOOKAHEAD_COUNT || self.shard().store().is_read_batch_full()))
                // Snapshots are cut at the end of a millisecond, and must not split the batch.
                || version.timestamp.wall() != execution.version.timestamp.wall();
            if execution.is_closed {
                return None;
            }
            execution.version = version;
        }
        let shard = self.shard();
        shard.budget().add(WorkBudget::REQUEST);
        shard.batch.start_command(execution.version);
        shard.batch.is_lookahead = execution.is_blocked;
        execution.has_task = is_suspended;
        Some(shard.savepoint())
    }

    /// Keeps or undoes the writes of a command of the group `index`. Returns its version, or `None`
    /// if it has to wait.
    fn end_command(
        &mut self,
        index: usize,
        execution: &mut Execution,
        savepoint: Savepoint,
        has_failed: bool,
    ) -> Option<Result<Version>> {
        let shard = self.shards.by_token(self.slot.first());
        let must_wait =
            execution.is_blocked || shard.batch.has_missed || shard.store().must_retry();
        let checked = shard.take_write_set_error();
        let keeps_writes = !must_wait && !has_failed && checked.is_ok();
        shard.end_savepoint(savepoint, keeps_writes);
        shard.batch.has_written &= keeps_writes;
        shard.batch.is_lookahead = false;
        execution.is_blocked |= must_wait && execution.count == 0 && self.work.executed_count == 0;
        execution.is_closed |= must_wait && (!execution.is_blocked || execution.has_task);
        execution.count += 1;
        if must_wait {
            return None;
        }
        let group = &mut self.work.groups[index];
        group.run_count += 1;
        self.node.lookups.hit_count += shard.batch.hit_count;
        self.node.lookups.miss_count += shard.batch.miss_count;
        group.has_receipt |= shard.batch.has_written;
        Some(checked.map(|()| shard.batch.result_version()))
    }

    fn execute_local(&mut self, index: usize, execution: &mut Execution) {
        for position in 0..self.work.groups[index].command_count {
            let is_suspended = self.work.origin.requests[position].attempt.is_suspended();
            let Some(savepoint) = self.start_command(execution, is_suspended) else { return };
            let SlotRequest { request, attempt, .. } = &mut self.work.origin.requests[position];
            // A later command gets another inline attempt, when the earlier ones have loaded pages.
            let attempt = if execution.count == 0 { attempt } else { &mut Attempt::default() };
            let has_failed = request.run_in_batch(self.shards, attempt);
            execution.reply_bytes += request.reply_len();
            let result = self.end_command(index, execution, savepoint, has_failed);
            let request = &mut self.work.origin.requests[position];
            request.local_result = result.map(|result| result.map_err(Box::new));
            request.conditional.clear();
        }
    }

    fn execute_remote(&mut self, index: usize, execution: &mut Execution, reply: &mut Vec<u8>) {
        let group = &mut self.work.groups[index];
        let (commands, origin, node) =
            (std::mem::take(&mut group.commands), group.origin, group.sender.node);
        let was_reserved = self.work.reservation.is_some();
        let mut is_reserved = false;
        for command in List::<Command<'_>>::new(&commands).iter() {
            let group = &self.work.groups[index];
            let is_suspended = group.run_count == 0 && group.attempt.is_suspended();
            let Some(savepoint) = self.start_command(execution, is_suspended) else { break };
            let attempt = if execution.count == 0 {
                &mut self.work.groups[index].attempt
            } else {
                &mut Attempt::default()
            };
            reply.clear();
            let outcome = match command {
                Command::Client { is_resp3, args, .. } => {
                    run_client(self.shards, attempt, is_resp3, (args, &commands), reply)
                }
                Command::Conditional { reads, writes, .. } => {
                    run_conditional(self.shard(), reads, writes, reply)
                }
            };
            let has_failed = matches!(outcome, Err(_) | Ok(CommandOutcome::Failed(_)));
            let Some(version) = self.end_command(index, execution, savepoint, has_failed) else {
                continue;
            };
            let result = version
                .and_then(|version| Ok((version, outcome?)))
                .map_err(|error| Failure::Store(error).to_string());
            let (version, mut outcome) = match &result {
                Ok(result) => *result,
                Err(text) => (Version::ZERO, CommandOutcome::Failed(text.as_bytes())),
            };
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
            CommandResult { version, outcome }.pack(&mut self.work.groups[index].results);
            execution.reply_bytes += reply.len();
            if is_repeated {
                break;
            }
        }
        self.work.groups[index].commands = commands;
        if !execution.is_blocked {
            // Without a reservation, a busy key would make the closure fail every time.
            probe!(is_reserved, "a slot is reserved");
            let until = || self.now.at + RESERVATION + self.node.coordinator.round_trip(node) * 4;
            self.work.reservation = is_reserved.then(|| (origin, until()));
            execution.is_closed |= is_reserved;
        }
    }
}

fn run_client<'a, 'r>(
    shards: &mut Shards,
    attempt: &mut Attempt,
    is_resp3: bool,
    (args, commands): (List<'a, Argument<'a>>, &'a [u8]),
    reply: &'r mut Vec<u8>,
) -> Result<CommandOutcome<'r>> {
    let args: Option<SmallVec<[&[u8]; 8]>> = args.iter().map(|it| it.resolve(commands)).collect();
    let Some([name, args @ ..]) = args.as_deref() else {
        return Ok(CommandOutcome::Failed(b"ERR the forwarded command is malformed"));
    };
    // The name may have the form `container|subcommand`.
    let separator = name.iter().position(|byte| *byte == b'|').unwrap_or(name.len());
    let command = resolve(&name[..separator], || name.get(separator + 1..));
    let Some(command) = command.filter(|it| it.can_be_forwarded(args.len())) else {
        return Ok(CommandOutcome::Failed(b"ERR the leader of the slot does not know the command"));
    };
    let token = shards.token_key().token(args[command.part_key_index()]);
    if !shards.owns(token) || !shards.by_token(token).is_in_batch() {
        return Err(Error::WrongShard);
    }
    let protocol = if is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
    Ok(match (KeyRequest { command, token, args, protocol }).run(shards, attempt, reply) {
        PartOutcome::Reply => CommandOutcome::Reply(reply),
        PartOutcome::Count(counts) => CommandOutcome::Count(counts),
        PartOutcome::Failed | PartOutcome::Wait => CommandOutcome::Failed(reply),
    })
}

/// Runs a [`Command::Conditional`]. A conflict is reported as a reservation.
fn run_conditional<'r>(
    shard: &mut View,
    reads: Records<'_>,
    writes: Records<'_>,
    reply: &'r mut Vec<u8>,
) -> Result<CommandOutcome<'r>> {
    let keys = reads.iter().map(|it| (it.key, Usage::Value));
    shard.load_for_batch(keys.chain(writes.iter().map(|it| (it.key, Usage::Version))))?;
    let (mut is_current, mut has_conflict) = (true, false);
    for Mutation { key, version: expected, .. } in reads.iter() {
        // An expired value keeps its version, so an absent key must not be compared by that.
        let absent = Mutation::new(key, None, Version::ZERO);
        let found = shard.read_in_batch(shard.key(key), true)?;
        let current = found.map_or(absent, |record| record.mutation(key));
        current.pack(reply);
        is_current &= current.version == expected;
        has_conflict |= current.version != expected && expected != Version::MAX;
        shard.check_transaction_bytes(reply.len())?;
    }
    shard.budget().add(reply.len() + writes.bytes().len());
    if !is_current {
        return Ok(CommandOutcome::Current {
            is_reserved: has_conflict,
            records: List::new(reply),
        });
    }
    for write in writes.iter() {
        // The origin's clock may be ahead. A flush that removes the pages must also cover their root.
        let root = Paging::backdate(&write, shard.batch.version.timestamp);
        let write = Mutation { value: root.as_deref().or(write.value), ..write };
        shard.write_in_batch(shard.key(write.key).token, write)?;
    }
    Ok(CommandOutcome::Reply(&[]))
}
