//! The records available to a transaction or script, and the execution of one request on them.

use std::rc::Rc;
use std::time::Duration;

use gridkv_cluster::Token;
use gridkv_cluster::model::token::database::name_of;
use smallvec::SmallVec;

#[cfg(feature = "commands")]
use super::bits::BitAccumulator;
use super::failure::{Failure, Result as CommandResult};
use super::{Command, Flag, KeyOp, ReplySink, Run, events, text};
use crate::account::WorkBudget;
use crate::error::Error;
use crate::pubsub::changed::ChangedKeys;
use crate::pubsub::{Entry, TopicKind, published};
use crate::reply_to::PartOutcome;
use crate::resp::{Protocol, Reply};
use crate::shard::dry_run::Savepoint;
use crate::shard::{Key, Role, Shard};
use crate::shards::Shards;
use crate::time_limit::TimeLimit;

/// Reply size in bytes beyond which a transaction, or a request from a script, reads no more
/// values. A short request can name a large value many times.
const REPLY_BYTES_MAX: usize = 256 << 20;
const SCRIPT_REPLY_BYTES_MAX: usize = 32 << 20;

/// Size of the logged denials of one script, beyond which further ones are not logged.
const DENIAL_BYTES_MAX: usize = 8 << 10;

/// Approximate time per key of a multi-key request.
pub(crate) const PART_TIME: Duration = Duration::from_micros(1);

/// The permissions of the user that runs a script.
pub trait PermissionCheck: std::fmt::Debug + Send + Sync {
    /// Returns the reason why the user may not send this request, if any.
    fn denial(&self, command: &Command, args: &[&[u8]]) -> Option<String>;

    /// Appends the entry for the ACL log, if the user may not send this request.
    fn log_denial(&self, command: &Command, args: &[&[u8]], entries: &mut Vec<u8>);

    /// Returns true if this request may read any key, as the patterns of `SORT` do.
    fn may_read_all_keys(&self, args: &[&[u8]]) -> bool;
}

/// The shards on which a transaction runs.
enum Target<'s> {
    /// All keys belong to one core.
    Core(&'s mut Shards),
    /// This shard holds the records of all keys in its overlay, regardless of which shard owns
    /// them.
    Shard(&'s mut Shard),
}

/// The keys that a script on a standalone node may use without having declared them.
pub(crate) enum Undeclared<'s> {
    None,
    /// Those for which this is true. Any other fails the attempt with [`Error::Busy`].
    Available(&'s dyn Fn(Token) -> bool),
    /// Those in the write set. Others are collected, so that the next attempt has them.
    Copied(&'s mut Attempts),
}

/// The state that a transaction keeps between attempts to run a script.
#[derive(Default)]
pub(crate) struct Attempts {
    pub(crate) missing_keys: Vec<Vec<u8>>,
    /// The result of `TIME` and the seed of `math.random`. They may be part of a key.
    pub(crate) time: Duration,
    pub(crate) seed: u64,
}

/// The shards on which a transaction runs, and the permissions of the running script.
pub struct TxnScope<'s> {
    target: Target<'s>,
    /// `None` grants all permissions.
    permissions: Option<&'s dyn PermissionCheck>,
    /// The command that started the running script.
    script: Option<&'static Command>,
    /// The time limit of the running script. It is also checked within a multi-key request.
    pub(crate) script_time_limit: Option<Rc<TimeLimit>>,
    /// The time limit of a transaction that cannot pause.
    pub(crate) time_limit: Option<Rc<TimeLimit>>,
    /// The first error that [aborts the transaction](Error::aborts_transaction).
    pub(crate) abort_reason: Option<Error>,
    pub(crate) reply_bytes_max: usize,
    /// A key whose token is already known. Most scripts use a single key several times.
    pub(crate) known_key: Option<Key<'s>>,
    pub(crate) undeclared: Undeclared<'s>,
    /// True if a request may pause partway and resume in a later step.
    pub(crate) may_pause: bool,
    pub(crate) progress: Progress,
    /// Encoded entries of the messages that are sent with the reply. See [`published`].
    pub(crate) published: Vec<u8>,
    /// The entries for the denials of the running script. Unlike messages, they survive its failure.
    denials: Vec<u8>,
}

/// The progress of a multi-key request, saved between steps.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The number of completed parts.
    pub(crate) done_count: usize,
    match_count: i64,
    /// The offset at which the request's reply starts.
    reply_start: usize,
    /// The intermediate result of `BITOP`.
    #[cfg(feature = "commands")]
    pub(crate) bitop: BitAccumulator,
}

impl<'s> TxnScope<'s> {
    pub(crate) fn for_core(shards: &'s mut Shards) -> Self {
        Self::new(Target::Core(shards))
    }

    pub(crate) fn for_shard(shard: &'s mut Shard) -> Self {
        Self::new(Target::Shard(shard))
    }

    fn new(target: Target<'s>) -> Self {
        Self {
            target,
            permissions: None,
            script: None,
            script_time_limit: None,
            time_limit: None,
            abort_reason: None,
            reply_bytes_max: REPLY_BYTES_MAX,
            known_key: None,
            undeclared: Undeclared::None,
            may_pause: false,
            progress: Progress::default(),
            published: Vec::new(),
            denials: Vec::new(),
        }
    }

    /// Sets the permissions that apply to scripts.
    pub(crate) fn with_permissions(mut self, permissions: Option<&'s dyn PermissionCheck>) -> Self {
        self.permissions = permissions;
        self
    }

    pub(crate) fn with_undeclared(self, undeclared: Undeclared<'s>) -> Self {
        Self { undeclared, ..self }
    }

    fn shards(&self) -> &[Shard] {
        match &self.target {
            Target::Core(shards) => shards.as_slice(),
            Target::Shard(shard) => std::slice::from_ref(&**shard),
        }
    }

    fn shards_mut(&mut self) -> &mut [Shard] {
        match &mut self.target {
            Target::Core(shards) => shards.as_vec_mut().as_mut_slice(),
            Target::Shard(shard) => std::slice::from_mut(&mut **shard),
        }
    }

    /// Fails if the transaction has reached its time limit.
    pub(super) fn check_time(&self) -> CommandResult {
        if self.time_limit.as_ref().is_some_and(|it| it.is_reached(&**self.budget().clock())) {
            return Err(Failure::limit(
                "the transaction exceeded its limit of CPU time and changed nothing (script_timeout)",
            ));
        }
        Ok(())
    }

    /// Writes the error of a request, and records whether it aborts the transaction. Returns
    /// [`Error::Busy`] instead of writing it.
    #[cold]
    pub(crate) fn fail(&mut self, failure: Failure, mut reply: Reply<'_>) -> Result<(), Error> {
        match &failure {
            Failure::Store(Error::Busy) => return Err(Error::Busy),
            Failure::Store(error) if error.aborts_transaction() => {
                self.abort_reason.get_or_insert_with(|| error.clone());
            }
            _ => {}
        }
        reply.error(failure);
        Ok(())
    }

    /// Keeps the running request from becoming a task. With a limit, long commands fail instead.
    pub(crate) fn run_in_one_step(&mut self, limit: Option<&Rc<TimeLimit>>) {
        self.shards_mut().iter_mut().for_each(|shard| shard.steps.set_time_limit(limit));
    }

    pub(crate) const fn is_in_script(&self) -> bool {
        self.script.is_some()
    }

    /// Prepares a key that the running script has not declared. Returns false if the script has to
    /// run again. Meanwhile the key reads as absent, so that one attempt can find many such keys.
    pub(crate) fn claim(&mut self, bytes: &[u8]) -> CommandResult<bool> {
        let key = self.key(bytes);
        let refusal = |reason| {
            let name = text(name_of(&bytes[..bytes.len().min(128)]));
            Failure::Text(format!(
                "ERR Script attempted to access the key '{name}', which is not among its KEYS{reason}"
            ))
        };
        let slot = self.shards().first().and_then(|shard| shard.batch.slot());
        match (&mut self.undeclared, &mut self.target) {
            // The attempt that preceded the task has claimed the key.
            (_, Target::Shard(shard)) if shard.is_in_task() => Ok(true),
            _ if slot == Some(key.token.slot()) => Ok(true),
            _ if slot.is_some() => Err(refusal(
                " and does not hash to their slot: use a hash tag, a numbered database or \
                 --database-0 single",
            )),
            (Undeclared::Available(is_available), _) if is_available(key.token) => Ok(true),
            (Undeclared::Available(_), _) => Err(Error::Busy.into()),
            (Undeclared::Copied(_), Target::Shard(shard)) if shard.is_in_overlay(key) => Ok(true),
            (Undeclared::Copied(attempts), Target::Shard(shard)) => {
                shard.check_sizes(key, &[])?;
                shard.stage(key.token, &crate::shard::collections::mutation(bytes, None))?;
                attempts.missing_keys.push(bytes.to_vec());
                Ok(false)
            }
            _ => Err(refusal("")),
        }
    }

    /// Returns an error if the replies so far exceed the size limit.
    pub(super) fn size_error(&self, reply_bytes: usize) -> Option<Failure> {
        let (max, subject) = match self.script {
            Some(_) => (SCRIPT_REPLY_BYTES_MAX, "a script's request"),
            None => (self.reply_bytes_max, "a transaction"),
        };
        let message = || format!("the reply to {subject} exceeds the limit of {max} bytes");
        (reply_bytes > max).then(message).map(Failure::limit)
    }

    pub(super) fn may_read_all_keys(&self, args: &[&[u8]]) -> bool {
        self.permissions.is_none_or(|it| it.may_read_all_keys(args))
    }

    pub(super) fn now(&self) -> gridkv_cluster::WallTime {
        self.shards().first().map_or(gridkv_cluster::WallTime::EPOCH, Shard::now)
    }

    /// Returns true if the user may send this request.
    #[cfg(feature = "scripts")]
    pub(crate) fn is_permitted(&self, command: &Command, args: &[&[u8]]) -> bool {
        self.permissions.is_none_or(|permissions| permissions.denial(command, args).is_none())
    }

    /// Returns the size in bytes of the values that the transaction buffers until it commits.
    #[cfg(feature = "scripts")]
    pub(crate) fn write_set_bytes(&self) -> usize {
        self.shards().iter().map(Shard::write_set_bytes).sum()
    }

    #[cfg(feature = "scripts")]
    pub(crate) fn value_bytes_max(&self) -> usize {
        self.shards().first().map_or(0, Shard::value_bytes_max)
    }

    /// Returns an error if the running script may not send this request.
    pub(crate) fn script_denial(&mut self, command: &Command, args: &[&[u8]]) -> Option<Failure> {
        if self.script?.has(Flag::ReadOnly) && command.has(Flag::Write) {
            let text = "ERR Write commands are not allowed from read-only scripts.";
            return Some(Failure::text(text));
        }
        let reason = self.permissions?.denial(command, args)?;
        if self.denials.len() < DENIAL_BYTES_MAX {
            self.permissions?.log_denial(command, args, &mut self.denials);
        }
        Some(Failure::text(format!("ERR ACL failure in script: {reason}")))
    }

    /// Runs `work` atomically. If it fails, its writes and messages are rolled back.
    pub(crate) fn atomically<T, E>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, E>,
    ) -> Result<T, E> {
        let mut savepoints = SmallVec::<[Savepoint; 2]>::new();
        savepoints.extend(self.shards_mut().iter_mut().map(Shard::savepoint));
        let published_len = self.published.len();
        let result = work(self);
        if result.is_err() {
            self.published.truncate(published_len);
        }
        for (shard, savepoint) in self.shards_mut().iter_mut().zip(savepoints.drain(..)) {
            shard.end_savepoint(savepoint, result.is_ok());
        }
        result
    }

    /// Like [`Shard::with_role`], for all shards of the transaction.
    pub(crate) fn with_role<T>(&mut self, role: Role, work: impl FnOnce(&mut Self) -> T) -> T {
        let outer = self.shards().first().map_or(role, |shard| shard.role);
        self.shards_mut().iter_mut().for_each(|shard| shard.role = outer.max(role));
        let result = work(self);
        self.shards_mut().iter_mut().for_each(|shard| shard.role = outer);
        result
    }

    /// Buffers a message until the writes commit. Returns the number of its subscribers on this
    /// node.
    fn publish(&mut self, kind: TopicKind, channel: &[u8], payload: &[u8]) -> CommandResult<usize> {
        super::check_channel(channel)?;
        if self.published.len() + channel.len() + payload.len() > published::BYTES_MAX {
            let text = format!("a transaction may publish at most {} bytes", published::BYTES_MAX);
            return Err(Failure::limit(text));
        }
        Entry::Message { kind, channel, payload }.encode(&mut self.published);
        let (audience, steps) = self.changed_keys().directory().audience(kind, channel);
        self.budget().add_time(Duration::from_nanos(steps));
        Ok(audience.count)
    }

    /// Fails if a write has exceeded the transaction's memory limit, in which case it cannot
    /// commit.
    pub(crate) fn check_writes(&self) -> Result<(), Error> {
        self.shards().iter().try_for_each(Shard::check_write_set)
    }

    /// Returns true if the work budget is exhausted and the transaction can resume in a later event
    /// loop iteration.
    pub(crate) fn must_pause(&self) -> bool {
        self.may_pause && self.script.is_none() && self.budget().is_spent()
    }

    fn changed_keys(&self) -> &ChangedKeys {
        match &self.target {
            Target::Core(shards) => shards.changed_keys(),
            Target::Shard(shard) => shard.changed_keys(),
        }
    }

    pub(crate) fn budget(&self) -> &WorkBudget {
        match &self.target {
            Target::Core(shards) => shards.budget(),
            Target::Shard(shard) => shard.budget(),
        }
    }

    /// Takes the progress that the current request saved in its previous step. Scripts run in a
    /// single step.
    pub(crate) fn take_progress(&mut self) -> Progress {
        if self.script.is_some() { Progress::default() } else { std::mem::take(&mut self.progress) }
    }

    /// Saves the progress that [`TxnScope::take_progress`] returns in the next step.
    pub(crate) fn save_progress(&mut self, progress: Progress) {
        if self.script.is_none() {
            self.progress = progress;
        }
    }

    /// Runs the parts of a request from its saved position up to `count`. Stops early if `part`
    /// returns false. After [`Error::Busy`], the retried request resumes at the same position.
    pub(crate) fn run_parts(
        &mut self,
        progress: &mut Progress,
        count: usize,
        mut part: impl FnMut(&mut Self, &mut Progress, usize) -> CommandResult<bool>,
    ) -> CommandResult {
        let first = progress.done_count;
        while progress.done_count < count {
            let time_limit = self.script_time_limit.as_ref();
            if time_limit.is_some_and(|it| it.is_reached(&**self.budget().clock())) {
                return Err(Failure::limit("the script exceeded its time limit"));
            }
            self.check_time()?;
            // Each step runs at least one part, so that the request makes progress.
            let outcome = if progress.done_count > first && self.must_pause() {
                Err(Failure::Store(Error::Busy))
            } else {
                part(self, progress, progress.done_count)
            };
            self.budget().add_time(PART_TIME);
            crate::coroutine::pause();
            match outcome {
                Ok(true) => progress.done_count += 1,
                Ok(false) => return Ok(()),
                Err(failure) => {
                    if failure == Failure::Store(Error::Busy) {
                        self.save_progress(std::mem::take(progress));
                    }
                    return Err(failure);
                }
            }
        }
        Ok(())
    }

    pub(crate) fn shard_mut(&mut self, token: Token) -> &mut Shard {
        match &mut self.target {
            Target::Core(shards) => shards.by_token(token),
            Target::Shard(shard) => shard,
        }
    }

    pub(crate) fn key<'k>(&self, bytes: &'k [u8]) -> Key<'k> {
        if let Some(known) = self.known_key.filter(|known| known.bytes == bytes) {
            return Key { bytes, token: known.token };
        }
        match &self.target {
            Target::Core(shards) => Key::new(shards.token_key(), bytes),
            Target::Shard(shard) => shard.key(bytes),
        }
    }
}

/// Like [`run_request`]. If the transaction may pause, a long command runs
/// [in steps](crate::shard::steps). That can also fail with an error that aborts the transaction.
pub(crate) fn run_in_steps(
    command: &'static Command,
    args: &[&[u8]],
    scope: &mut TxnScope<'_>,
    protocol: Protocol,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    if !scope.may_pause {
        return run_request(command, args, scope, protocol, out);
    }
    let handler = move |shard: &mut Shard, args: &[&[u8]], out: &mut Vec<u8>| {
        let mut scope = TxnScope::for_shard(shard);
        let result = run_request(command, args, &mut scope, protocol, out);
        published::attach(out, &scope.published);
        if let Some(error) = scope.abort_reason.take() {
            shard.fail_write_set(error);
        }
        result.map_or(PartOutcome::Wait, |()| PartOutcome::Reply)
    };
    let start_len = out.len();
    if let Target::Shard(shard) = &mut scope.target
        && let Some(result) = shard.resume_task(args, out, handler)
    {
        let (reply, events) = published::detach(&out[start_len..]);
        scope.published.extend_from_slice(events);
        out.truncate(start_len + reply.len());
        return result.map(drop);
    }
    scope.shards_mut().iter_mut().for_each(|shard| shard.steps.start_limit());
    let result = run_request(command, args, scope, protocol, out);
    match &mut scope.target {
        // The transaction must first take its locks.
        Target::Core(shards) => shards.iter_mut().for_each(|shard| shard.steps.end_limit()),
        Target::Shard(shard) => shard.steps.end_attempt(args),
    }
    result
}

/// Runs one request of a transaction and appends its reply, which may be an error, to `out`.
/// Fails only with [`Error::Busy`], if the transaction must be retried.
pub(crate) fn run_request(
    command: &'static Command,
    args: &[&[u8]],
    scope: &mut TxnScope<'_>,
    protocol: Protocol,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    let start_len = out.len();
    let refusal = scope.script_denial(command, args).or_else(|| scope.size_error(start_len));
    if let Some(refusal) = refusal {
        return scope.fail(refusal, Reply::new(out, protocol));
    }
    match command.run {
        Run::Key(_) => {
            let token = scope.key(args[command.keys.first]).token;
            run_part(command, scope, token, args, protocol, out)?;
        }
        Run::PerKey(op) => return run_per_key(command, op, args, scope, protocol, out),
        Run::MultiKey(run) => {
            let outer_script = scope.script;
            scope.script = if command.is_script() { Some(command) } else { outer_script };
            let has_events = events::start(scope.changed_keys(), command);
            let result =
                scope.with_role(command.role(), |it| run(it, args, &mut Reply::new(out, protocol)));
            if has_events {
                // A request that pauses between its parts keeps their writes.
                let keeps_writes = result.is_ok() || scope.progress.done_count > 0;
                let reply = keeps_writes.then(|| &out[start_len..]);
                scope.published.extend(events::finish(scope.changed_keys(), command, args, reply));
            }
            scope.script = outer_script;
            if command.is_script() {
                let denials = std::mem::take(&mut scope.denials);
                if result != Err(Failure::Store(Error::Busy)) {
                    scope.published.extend(denials);
                }
            }
            if let Err(failure) = result {
                out.truncate(start_len);
                scope.fail(failure, Reply::new(out, protocol))?;
            }
        }
        Run::Publish(kind) => match scope.publish(kind, args[1], args[2]) {
            Ok(count) => Reply::new(out, protocol).integer(count.try_into().unwrap_or(i64::MAX)),
            Err(failure) => scope.fail(failure, Reply::new(out, protocol))?,
        },
        _ => unreachable!("the command cannot run in a transaction"),
    }
    Ok(())
}

/// Runs the part of a request that concerns one key.
fn run_part(
    command: &Command,
    scope: &mut TxnScope<'_>,
    token: Token,
    args: &[&[u8]],
    protocol: Protocol,
    out: &mut Vec<u8>,
) -> Result<PartOutcome, Error> {
    let start_len = out.len();
    let has_events = events::start(scope.changed_keys(), command);
    let sink = ReplySink { out, protocol, value: None };
    let result = command.try_part(scope.shard_mut(token), token, args, sink);
    if has_events {
        let reply = result.is_ok().then(|| &out[start_len..]);
        scope.published.extend(events::finish(scope.changed_keys(), command, args, reply));
    }
    result.or_else(|failure| {
        out.truncate(start_len);
        scope.fail(failure, Reply::new(out, protocol)).map(|()| PartOutcome::Failed)
    })
}

fn run_per_key(
    command: &'static Command,
    op: KeyOp,
    args: &[&[u8]],
    scope: &mut TxnScope<'_>,
    protocol: Protocol,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    if matches!(op, KeyOp::Set) && args.len().is_multiple_of(2) {
        Reply::new(out, protocol).error(Failure::Arity(command.name.to_owned()));
        return Ok(());
    }
    let step = command.keys.step;
    let key_count = (args.len() - 1) / step;
    let mut progress = scope.take_progress();
    if progress.done_count == 0 {
        progress.reply_start = out.len();
        if matches!(op, KeyOp::Get) {
            Reply::new(out, protocol).array(key_count);
        }
    }
    let outcome = scope.run_parts(&mut progress, key_count, |scope, progress, index| {
        if let Some(size_error) = scope.size_error(out.len()) {
            return Err(size_error);
        }
        let args = &args[1 + index * step..][..step];
        let token = scope.key(args[0]).token;
        match run_part(command, scope, token, args, protocol, out)? {
            PartOutcome::Count(counts) => progress.match_count += i64::from(counts),
            // One key failed, so the remaining keys of this request are skipped.
            PartOutcome::Failed if !matches!(op, KeyOp::Get) => return Ok(false),
            _ => {}
        }
        Ok(true)
    });
    match (outcome, op) {
        (Err(Failure::Store(Error::Busy)), _) => return Err(Error::Busy),
        (Err(failure), _) => {
            out.truncate(progress.reply_start);
            scope.fail(failure, Reply::new(out, protocol))?;
        }
        // A key failed, and its error is the reply.
        (Ok(()), _) if progress.done_count < key_count => {}
        (Ok(()), KeyOp::Count(_)) => Reply::new(out, protocol).integer(progress.match_count),
        (Ok(()), KeyOp::Set) => Reply::new(out, protocol).ok(),
        (Ok(()), KeyOp::Get) => {}
    }
    Ok(())
}
