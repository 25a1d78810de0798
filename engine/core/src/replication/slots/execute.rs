//! Runs the commands that wait at a leader, with the same code as on a standalone node.

use bytes::Bytes;
use gridkv_cluster::leader::slots::{Attempt as _, Ran, Step};
use gridkv_cluster::leader::{Argument, Command, CommandOutcome, CommandResult, Records};
use gridkv_cluster::model::archive::{List, Packed};
use gridkv_cluster::{Mutation, Timestamp, Token, Version};
use smallvec::SmallVec;

use super::SlotRequest;
use super::host::SlotHost;
use crate::account::WorkBudget;
use crate::commands::table::resolve;
use crate::coroutine::paced;
use crate::error::{Error, Halt, Result, Wait};
use crate::exec::arguments::Arguments;
use crate::exec::attempt::{Attempt, Detached, Work, batch_work, is_long_reply};
use crate::exec::requests::KeyRequest;
use crate::reply_to::PartOutcome;
use crate::resp::Protocol;
use crate::resp::failure::Failure;
use crate::root::Paging;
use crate::shard::view::task_reads::Usage;
use crate::shard::{Shards, View};

impl SlotHost<'_> {
    /// Runs a command, and keeps or undoes its writes. Returns the version that it has read or
    /// written. The command returns whether it has failed, and the length of its reply.
    #[inline]
    fn run_command(
        &mut self,
        step: Step,
        attempt: &mut Attempt,
        command: impl FnOnce(&mut Shards, &mut Attempt) -> (bool, usize),
    ) -> (Ran, Result<Version>) {
        let view = self.view();
        view.budget().add(WorkBudget::REQUEST);
        view.batch.confine(step.slot);
        view.batch.start_command(step.version);
        let was_paused = view.store().missing.start_command();
        if step.is_lookahead {
            view.batch.begin_lookahead();
        }
        let savepoint = view.savepoint();
        // A later command gets another inline attempt, when the earlier ones have loaded pages.
        let attempt = if step.is_first { attempt } else { &mut Attempt::default() };
        let earlier_bytes = view.write_set_bytes();
        let (has_failed, reply_bytes) =
            if attempt.has_memory(view) { command(self.shards, attempt) } else { (false, 0) };

        let view = self.shards.by_token(self.slot.first());
        let written_bytes = view.write_set_bytes().saturating_sub(earlier_bytes);
        let must_wait = step.is_lookahead
            || view.batch.has_missed()
            || view.store().must_retry()
            || !attempt.charge_result(view, written_bytes + reply_bytes);
        let checked = view.take_write_set_error();
        let keeps_writes = !must_wait && !has_failed && checked.is_ok();
        view.end_savepoint(savepoint, keeps_writes);
        view.batch.end_command(keeps_writes);
        if step.is_lookahead {
            view.store().missing.end_lookahead(was_paused);
        }
        if must_wait {
            return (Ran::Waiting, Ok(Version::ZERO));
        }
        self.reply_bytes += reply_bytes;
        let (hit_count, miss_count) = view.batch.lookup_counts();
        self.lookups.hit_count += hit_count;
        self.lookups.miss_count += miss_count;
        let ran = if view.batch.has_written() { Ran::Wrote } else { Ran::Read };
        (ran, checked.map(|()| view.batch.result_version()).map_err(Halt::from))
    }

    pub(super) fn execute_local(&mut self, request: &mut SlotRequest, step: Step) -> Ran {
        let SlotRequest { request, attempt, local_result, conditional, remote, .. } = request;
        conditional.clear();
        *remote = None;
        let (ran, result) = self.run_command(step, attempt, |shards, it| {
            (request.run_in_batch(shards, it), request.reply_len())
        });
        if ran == Ran::Waiting {
            request.discard_reply();
        }
        *local_result =
            (ran != Ran::Waiting).then(|| result.map_err(|halt| Box::new(halt.into_final_error())));
        ran
    }

    pub(super) fn resume_remote(&mut self, attempt: &mut Attempt, step: Step) -> bool {
        let token = self.slot.first();
        self.run_command(step, attempt, |shards, it| (it.resume(shards, token), 0)).0
            == Ran::Waiting
    }

    pub(super) fn execute_remote<'a, 'r>(
        &mut self,
        (command, commands, buffer): (Command<'a>, &'a [u8], Option<&Bytes>),
        attempt: &mut Attempt,
        step: Step,
        reply: &'r mut Vec<u8>,
    ) -> (Ran, CommandResult<'r>) {
        let (token, mut outcome) = (self.slot.first(), Err(Wait::Yield.into()));
        let (ran, version) = self.run_command(step, attempt, |shards, attempt| {
            outcome = match command {
                Command::Client { is_resp3, args, .. } => {
                    run_client(shards, attempt, is_resp3, (args, commands, buffer), reply)
                }
                Command::Conditional { reads, writes, .. } => {
                    let is_reserved = step.is_reserved;
                    Conditional { token, reads, writes, buffer, is_reserved }
                        .run(shards, attempt, reply)
                }
            };
            let view = shards.by_token(token);
            if is_long_reply(view, reply, view.batch.has_written())
                && !attempt.is_suspended()
                && matches!(outcome, Ok(CommandOutcome::Reply(_)))
            {
                // Only the reply of a task is sent in pieces.
                view.suspend();
                (*attempt, *reply) = (Attempt::after_wait(view), Vec::new());
            }
            (matches!(outcome, Err(_) | Ok(CommandOutcome::Failed(_))), reply.len())
        });
        let result = version.and_then(|version| Ok((version, outcome?)));
        let (version, outcome) = result.unwrap_or_else(|error| {
            if ran != Ran::Waiting {
                *reply = Failure::from(error).to_string().into_bytes();
            }
            (Version::ZERO, CommandOutcome::Failed(&[]))
        });
        // The commands have left the bytes of their outcome in `reply`.
        let outcome = match outcome {
            CommandOutcome::Reply(_) | CommandOutcome::LongReply { .. } => {
                CommandOutcome::Reply(reply)
            }
            CommandOutcome::Count(counts) => CommandOutcome::Count(counts),
            CommandOutcome::Failed(_) => CommandOutcome::Failed(reply),
            CommandOutcome::Current { is_reserved, .. } => {
                CommandOutcome::Current { is_reserved, records: List::new(reply) }
            }
        };
        (ran, CommandResult { version, outcome })
    }
}

fn run_client<'a>(
    shards: &mut Shards,
    attempt: &mut Attempt,
    is_resp3: bool,
    (args, commands, buffer): (List<'a, Argument<'a>>, &'a [u8], Option<&Bytes>),
    reply: &mut Vec<u8>,
) -> Result<CommandOutcome<'static>> {
    let args: Option<SmallVec<[&[u8]; 8]>> = args.iter().map(|it| it.resolve(commands)).collect();
    let Some([name, args @ ..]) = args.as_deref() else {
        return Err(Error::InvalidArgument("the forwarded command is malformed").into());
    };
    // The name may have the form `container|subcommand`.
    let separator = name.iter().position(|byte| *byte == b'|').unwrap_or(name.len());
    let command = resolve(&name[..separator], || name.get(separator + 1..));
    let Some(command) = command.filter(|it| it.can_be_forwarded(args.len())) else {
        return Err(
            Error::InvalidArgument("the leader of the slot does not know the command").into()
        );
    };
    let token = shards.token_key().token(args[command.part_key_index()]);
    if !shards.owns(token) || !shards.by_token(token).is_in_batch() {
        return Err(Error::WrongShard.into());
    }
    let protocol = if is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
    Ok(match (KeyRequest { command, token, args, buffer, protocol }).run(shards, attempt, reply) {
        PartOutcome::Reply => CommandOutcome::Reply(&[]),
        PartOutcome::Count(counts) => CommandOutcome::Count(counts),
        PartOutcome::Failed | PartOutcome::Wait => CommandOutcome::Failed(&[]),
    })
}

/// A [`Command::Conditional`] in the slot of `token`.
struct Conditional<'a> {
    token: Token,
    reads: Records<'a>,
    writes: Records<'a>,
    buffer: Option<&'a Bytes>,
    /// See [`Step::is_reserved`].
    is_reserved: bool,
}

/// Its large writes are made by a task, so that they can be committed in parts.
#[derive(Clone, Copy)]
struct LargeConditional<'a>(&'a Conditional<'a>, Timestamp);

impl Conditional<'_> {
    fn run(
        &self,
        shards: &mut Shards,
        attempt: &mut Attempt,
        reply: &mut Vec<u8>,
    ) -> Result<CommandOutcome<'static>> {
        let view = shards.by_token(self.token);
        // A small record costs several times its bytes.
        let is_large = self.writes.bytes().len() > view.slice.piece_work() / 4;
        if is_large {
            let mut work = LargeConditional(self, view.batch.version().timestamp);
            match attempt.run(shards, self.token, &mut work, reply)? {
                PartOutcome::Reply => return Ok(CommandOutcome::Reply(&[])),
                PartOutcome::Wait => return Err(Wait::Yield.into()),
                // The current records are needed.
                _ => {}
            }
        }
        // Large writes that have failed as a task must not be made in one step.
        let command = Self { is_reserved: self.is_reserved && !is_large, ..*self };
        run_conditional(shards.by_token(self.token), &command, reply)
    }
}

impl Work for LargeConditional<'_> {
    fn run_inline(&mut self, shards: &mut Shards, _: &mut Vec<u8>) -> PartOutcome {
        shards.by_token(self.0.token).suspend();
        PartOutcome::Wait
    }

    fn detach(&mut self) -> Option<Detached> {
        let (Self(command, time), mut lists) = (*self, Arguments::default());
        lists.set(&[command.reads.bytes(), command.writes.bytes()], command.buffer);
        let is_reserved = command.is_reserved;
        let run = move |view: &mut View| -> Result<PartOutcome> {
            let [reads, writes] = [0, 1].map(|it| Records::new(lists.get(it).unwrap_or_default()));
            let mut have_expired = Vec::new();
            for read in paced(reads.iter()) {
                let ignores_expiry = is_reserved && read.value.is_some();
                have_expired.push(
                    ignores_expiry
                        && view.expired_version(view.key(read.key))? == Some(read.version),
                );
            }
            // The expired keys are read too, so that the task starts over if they are written.
            view.read_ahead_keys(reads.iter().map(|it| (it.key, Usage::Version)))?;
            for (read, has_expired) in paced(reads.iter().zip(have_expired)) {
                let current = view.version_of(view.key(read.key))?;
                if current.unwrap_or_default() != read.version
                    && !(has_expired && current.is_none())
                {
                    return Ok(PartOutcome::Failed);
                }
            }
            for write in writes.iter() {
                view.charge_work(batch_work(1, write.value.map_or(0, <[u8]>::len)))?;
                write_backdated(view, write, time, View::apply)?;
            }
            Ok(PartOutcome::Reply)
        };
        Some(Box::new(move |view, _| run(view).unwrap_or(PartOutcome::Failed)))
    }
}

/// The origin's clock may be ahead of `time`. A flush that removes the pages must also cover their root.
fn write_backdated(
    view: &mut View,
    write: Mutation<'_>,
    time: Timestamp,
    apply: fn(&mut View, Token, Mutation<'_>) -> Result<()>,
) -> Result<()> {
    let root = Paging::backdate(&write, time);
    apply(
        view,
        view.key(write.key).token,
        Mutation { value: root.as_deref().or(write.value), ..write },
    )
}

/// Runs a [`Command::Conditional`] in one step. A conflict is reported as a reservation.
fn run_conditional(
    view: &mut View,
    &Conditional { reads, writes, is_reserved, .. }: &Conditional<'_>,
    reply: &mut Vec<u8>,
) -> Result<CommandOutcome<'static>> {
    let keys = reads.iter().map(|it| (it.key, Usage::Value));
    view.load_for_batch(keys.chain(writes.iter().map(|it| (it.key, Usage::Version))))?;
    let (mut is_current, mut has_conflict) = (true, false);
    for Mutation { key, value, version: expected, .. } in reads.iter() {
        let ignores_expiry = is_reserved && value.is_some();
        let held = if ignores_expiry { view.expired_version(view.key(key))? } else { None };
        let current = match held.filter(|it| [*it, Version::MAX].contains(&expected)) {
            Some(version) => Mutation::new(key, None, version),
            None => {
                // An expired value keeps its version, so an absent key must not be compared by that.
                let absent = Mutation::new(key, None, Version::ZERO);
                view.read_in_batch(view.key(key), true)?.map_or(absent, |it| it.mutation(key))
            }
        };
        current.pack(reply);
        is_current &= current.version == expected;
        has_conflict |= current.version != expected && expected != Version::MAX;
        view.check_transaction_bytes(reply.len())?;
    }
    view.budget().add(reply.len() + writes.bytes().len());
    if !is_current {
        return Ok(CommandOutcome::Current { is_reserved: has_conflict, records: List::EMPTY });
    }
    reply.clear();
    for write in writes.iter() {
        write_backdated(view, write, view.batch.version().timestamp, View::write_overlay)?;
    }
    Ok(CommandOutcome::Reply(&[]))
}
