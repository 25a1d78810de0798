//! The side of an embedded transaction that runs on a core. No code of the application runs here.
//!
//! The application's thread keeps a [`Log`] of the calls that it has made, with their results. A job
//! *replays* the log as one ordinary atomic request, and compares the results. It then either runs one
//! more call and undoes all writes, or commits them. This is validation by value, as in Dalessandro et
//! al., "NOrec" (PPoPP 2010).
//!
//! A transaction that has met a conflict, or whose log is long, uses an [interactive]
//! job instead.
//!
//! # Invariants
//!
//! - All results that an attempt has received are those of one serial execution of its calls.
//! - A call has the same result in each replay of the same data, because it has a [fixed time](Call::made_at).
//! - Only the job that ends an attempt can have an effect. Any other may be repeated or dropped.

#[cfg(feature = "commands")]
pub(super) mod forwarding;
pub mod interactive;

use std::sync::Arc;

use gridkv_cluster::quorum::Level;
use gridkv_cluster::{Token, TokenKey};

use super::strings::{StringRead, StringWrite, Test};
use super::{Call, Effect, Operation, Output};
use crate::error::{Error, Halt, Result};
use crate::exec::job::{
    Access, Job, JobHeader, JobResult, LockPlan, ReplicationHooks, retryable_with_key,
};
use crate::shard::view::task_reads::{Read, Usage};
use crate::shard::{Key, View};

/// The keys of further calls are locked when they are used.
const DECLARED_CALL_COUNT_MAX: usize = 4_096;

/// The calls of one attempt, in order.
pub type Log = Vec<Arc<LoggedCall>>;

/// A call, and what the application knows of its result.
#[derive(Debug)]
pub struct LoggedCall {
    /// The call.
    pub call: Call,
    /// What a replay must find.
    pub expected: Expected,
}

/// What the replay of a call must find.
#[derive(Clone, Debug, PartialEq)]
pub enum Expected {
    /// The call has no result, and has not run yet. If it fails, so does the transaction.
    Success,
    /// The application has received this result.
    Result(Result<Output, Error>),
    /// The result was too large to keep, so every replay is a conflict.
    Forgotten,
}

impl LoggedCall {
    /// Returns the approximate memory of the call and its result, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let result_bytes = match &self.expected {
            Expected::Result(Ok(output)) => output.memory_bytes(),
            _ => 0,
        };
        size_of::<Self>() + self.call.payload_bytes() + result_bytes
    }
}

/// What a job does after it has replayed the log.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "boxing would allocate for each call")]
pub enum Action {
    /// Returns the result of one more call.
    Call(Call),
    /// Applies the writes.
    Commit,
    /// Only confirms the results, and waits until what they were read from is durable.
    Abort,
}

/// The result of a job.
#[derive(Debug, PartialEq)]
pub enum Verdict {
    /// The action is done. Only a call has a result other than [`Output::Unit`].
    Done(Result<Output, Error>),
    /// A result of the log is outdated. Nothing was written.
    Conflict,
    /// An interactive job has stopped waiting for its caller. Nothing was written.
    Expired,
}

/// Where the jobs of a transaction run.
#[derive(Clone, Copy)]
pub struct Placement<'a> {
    /// Computes the tokens of keys.
    pub token_key: &'a TokenKey,
    /// True if all keys have one hash tag, and the leader of its slot runs the job.
    pub is_replicated: bool,
}

impl Placement<'_> {
    /// Returns the header of a job and the token of its core. The job starts by locking the keys of
    /// `calls`, the first of which selects the core.
    fn header<'c>(self, calls: impl Iterator<Item = &'c Call>) -> (JobHeader, Token) {
        let mut calls = calls.peekable();
        let key = calls.peek().expect("a job has a call").key().to_vec();
        let (mut plan, mut payload_bytes) = (LockPlan::default(), 0);
        for (index, call) in calls.enumerate() {
            payload_bytes += call.payload_bytes();
            plan.has_all_keys = !self.is_replicated && index < DECLARED_CALL_COUNT_MAX;
            if plan.has_all_keys {
                let is_blind = *call.operation() == StringWrite::Set.into();
                let usage = if is_blind { Usage::Overwrite } else { Usage::Access };
                plan.keys
                    .extend(call.keys().map(|it| Read::new(Key::new(self.token_key, it), usage)));
            }
        }
        let token = self.token_key.token(&key);
        let header = JobHeader {
            access: if self.is_replicated { Access::Write } else { Access::Any },
            key,
            level: Level::Linearizable,
            payload_bytes,
            ordered_at: None,
            plan: Some(Box::new(plan)),
        };
        (header, token)
    }
}

/// Returns a job that replays `log` and then takes `action`, at the cost of all those calls. There must
/// be at least one. The job fails if a call lacks a resource, or if one without a result fails.
#[must_use]
pub fn replay_job(
    log: Log,
    action: Action,
    placement: Placement<'_>,
) -> (Box<dyn Job>, JobResult<Verdict>) {
    let (mut header, token) = placement.header(calls(&log, &action));
    if placement.is_replicated && !has_writes(&log, &action) {
        header.access = Access::Read;
    }
    let is_replicated = placement.is_replicated;
    let hooks = ReplicationHooks {
        #[cfg(feature = "commands")]
        equivalent: is_replicated.then(|| forwarding::command(&log, &action)).flatten(),
        ..ReplicationHooks::default()
    };
    let work = move |view: &mut View| {
        let first = calls(&log, &action).next().expect("a job has a call");
        in_scope(view, is_replicated.then(|| first.key()), |view| run(view, &log, &action))
    };
    retryable_with_key(header, token, work, hooks)
}

fn calls<'a>(log: &'a Log, action: &'a Action) -> impl Iterator<Item = &'a Call> {
    let last = if let Action::Call(call) = action { Some(call) } else { None };
    log.iter().map(|it| &it.call).chain(last)
}

fn has_writes(log: &Log, action: &Action) -> bool {
    calls(log, action).any(|call| call.operation().effect() != Effect::Read)
}

/// Runs `work` on the keys that share the hash tag of `tag_key`, or else on any keys.
fn in_scope<T>(view: &mut View, tag_key: Option<&[u8]>, work: impl FnOnce(&mut View) -> T) -> T {
    match tag_key {
        Some(key) => view.with_hash_tag(key, work),
        None => view.with_any_key(work),
    }
}

fn run(view: &mut View, log: &Log, action: &Action) -> Result<Verdict> {
    let work = |view: &mut View| {
        let mut replay = Replay::default();
        if !replay.matches(view, log)? {
            return Ok(Ending::Undo(Verdict::Conflict));
        }
        Ok(match action {
            Action::Call(call) => {
                Ending::Undo(replay.run(view, call)?.map_or(Verdict::Conflict, Verdict::Done))
            }
            Action::Commit => Ending::Commit,
            Action::Abort => Ending::Undo(DONE),
        })
    };
    if has_writes(log, action) {
        return atomically(view, work);
    }
    // A leader deletes the expired records that it reads, and that must not be undone.
    let ending = work(view);
    view.suspend_if_waiting();
    Ok(if let Ending::Undo(verdict) = ending? { verdict } else { DONE })
}

const DONE: Verdict = Verdict::Done(Ok(Output::Unit(())));

/// What becomes of the writes of a job.
enum Ending {
    Commit,
    Undo(Verdict),
}

/// The reason why [`View::transaction`] has undone the writes.
struct Undone(Result<Verdict>);

impl From<Halt> for Undone {
    fn from(error: Halt) -> Self {
        Self(Err(error))
    }
}

fn atomically(view: &mut View, work: impl FnOnce(&mut View) -> Result<Ending>) -> Result<Verdict> {
    let had_written = view.batch.has_written();
    let result = view.transaction(|view| match work(view)? {
        Ending::Commit => Ok(DONE),
        Ending::Undo(verdict) => Err(Undone(Ok(verdict))),
    });
    result.or_else(|Undone(result)| {
        view.batch.on_undo(had_written);
        result
    })
}

/// One execution of the calls of an attempt.
#[derive(Default)]
struct Replay {
    /// True if a write has received another version than the application was told.
    has_new_version: bool,
}

impl Replay {
    /// Runs the calls. Returns false if one has a different result than before.
    fn matches(&mut self, view: &mut View, log: &[Arc<LoggedCall>]) -> Result<bool> {
        for LoggedCall { call, expected } in log.iter().map(Arc::as_ref) {
            let Some(result) = self.run(view, call)? else { return Ok(false) };
            match (expected, result) {
                (Expected::Success, result) => drop(result?),
                (Expected::Result(expected), result) if *expected == result => {}
                (Expected::Result(Ok(Output::Written(Some(_)))), Ok(Output::Written(Some(_)))) => {
                    self.has_new_version = true;
                }
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Returns the result of a call, unless it may depend on a version that has changed. The outer
    /// error does not follow from the data, so another execution may not have it.
    fn run(&self, view: &mut View, call: &Call) -> Result<Option<Result<Output, Error>>> {
        if self.has_new_version && uses_version(call.operation()) {
            return Ok(None);
        }
        match view.run_paced(|view| call.run(view)) {
            Ok(output) => Ok(Some(Ok(output))),
            Err(Halt::Error(
                error @ (Error::WrongType
                | Error::NotAnInteger
                | Error::Overflow
                | Error::InvalidArgument(_)),
            )) => Ok(Some(Err(error))),
            Err(halt) => Err(halt),
        }
    }
}

const fn uses_version(operation: &Operation) -> bool {
    matches!(
        operation,
        Operation::StringRead(StringRead::GetVersioned)
            | Operation::StringWrite(
                StringWrite::DeleteVersion(_) | StringWrite::SetWith(Test::Version(_), ..)
            )
    )
}
