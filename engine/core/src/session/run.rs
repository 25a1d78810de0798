//! Runs one request: on this core, on the cores that own its keys, or as a task.

use std::time::Duration;

use gridkv_cluster::Token;
use gridkv_cluster::model::token::database::Database;
use smallvec::SmallVec;

use super::plan::{Placement, Route};
use super::{
    BATCH_COUNT_MAX, COLLECTION_READ_COUNT_MAX, Counter, Host, STEP_BYTES_MAX, STEP_KEYS_MAX,
    Session,
};
use crate::exec::effects::Effects;
use crate::exec::request::RequestHeader;
use crate::exec::transaction::Transaction;
use crate::exec::{Command, Flag, KeyOp, ReplySink, Run, text};
use crate::machine::{PartRequest, Submission};
use crate::replies::Gather;
use crate::reply_to::{PartOutcome, ReplyPosition, ReplyTo};
use crate::resp::failure::Failure;
use crate::resp::{Arguments, Reply};
use crate::wait::{Completed, DurablePoint};

/// Requests of at least this many bytes are timed individually, even if the command is fast.
const TIMED_REQUEST_BYTES: usize = 64 << 10;

/// Amount by which each failed authentication increases the reply delay for the next one on the
/// same connection.
const WRONG_PASSWORD_DELAY: Duration = Duration::from_millis(100);
/// The delay stops growing after this many failures.
const WRONG_PASSWORD_COUNT_MAX: u32 = 20;

/// A command with very many channels, or very many or very large keys, that runs incrementally. The request stays at the
/// front of its connection's input until the command completes.
pub(super) struct IncrementalCommand {
    command: &'static Command,
    /// The offsets of the request's arguments, and the request's length.
    pub(super) request: Arguments,
    pub(super) len: usize,
    /// The index of the next argument.
    next: usize,
    /// The reply that all keys share, or `None` if each key has its own.
    sequence: Option<u64>,
}

impl IncrementalCommand {
    /// Returns the command and the next key, if it has keys. `input` must start with the request.
    pub(super) fn next<'i>(&'i self, input: &'i [u8]) -> (&'static Command, &'i [u8]) {
        (self.command, self.request.get(self.next.min(self.request.len() - 1), input))
    }

    /// Returns whether all keys share a single reply, whose slot is already reserved.
    pub(super) fn has_shared_reply(&self) -> bool {
        self.sequence.is_some()
    }
}

/// Returns the maximum number of arguments that one step of a command processes.
pub(super) fn step_count(command: &Command) -> usize {
    STEP_KEYS_MAX * command.keys.step.max(1)
}

impl<H: Host> Session<H> {
    /// Runs one request, and times it if it can be slow.
    #[inline]
    pub(super) fn run_timed(
        &mut self,
        host: &mut H,
        header: RequestHeader,
        original: &'static Command,
        args: &[&[u8]],
        request_bytes: usize,
    ) {
        let command = header.command;
        if request_bytes < TIMED_REQUEST_BYTES
            && command.has(Flag::Fast)
            && !host.logs_every_request()
        {
            return self.run(host, header, original, args);
        }
        let started_at = host.core().budget().clock().monotonic();
        self.run(host, header, original, args);
        let elapsed = host.core().budget().clock().monotonic().saturating_sub(started_at);
        host.core().budget().add_time(elapsed);
        host.on_timed(&self.client, command, args, elapsed);
    }

    /// Starts a request on its route. `original` is the command that the client sent.
    fn run(
        &mut self,
        host: &mut H,
        header: RequestHeader,
        original: &'static Command,
        args: &[&[u8]],
    ) {
        let route = Placement::of(host).route(header.command, args, header.level);
        self.follow(host, route, header, original, args);
    }

    #[inline]
    pub(super) fn follow(
        &mut self,
        host: &mut H,
        route: Route,
        header: RequestHeader,
        original: &'static Command,
        args: &[&[u8]],
    ) {
        let command = header.command;
        match route {
            Route::Key => self.run_key(host, header, args),
            Route::KeyByKey => self.run_key_by_key(host, command, args),
            Route::Atomic => self.run_atomic(host, command, original, args),
            Route::Transaction => {
                if !command.is_barrier() {
                    host.summarize(&mut self.client, command, args);
                }
                self.run_transaction(host, Transaction::single(command, args));
            }
            Route::Blocking => self.run_blocking(host, header, args),
            Route::Exec => self.exec(host),
            Route::Once => self.run_once(host, args),
            Route::Subscription => self.run_in_steps(host, command, args, None),
            Route::Publish(kind) => self.publish_in_order(host, kind, args),
            Route::Wait => host.start_wait(self, command, args),
            Route::Handler if Placement::of(host).needs_task(host.handler_kind(command)) => {
                let reply_position = self.defer_barrier(host, args);
                host.spawn_task(self, command, args, reply_position);
            }
            Route::Handler => self.run_handler(host, command, args),
            Route::Rejected(failure) => self.reject(host, &failure),
        }
    }

    /// Reserves a slot for a deferred reply to the current request, which arrives in `part_count`
    /// parts. `args` are the arguments of the request or of one of its parts.
    pub(super) fn defer_reply(
        &mut self,
        host: &mut H,
        gather: Gather,
        part_count: u32,
        args: &[&[u8]],
    ) -> ReplyPosition {
        let protocol = self.client.protocol;
        let request_start = host.on_deferred(args);
        let sequence =
            self.replies.reserve(gather, protocol, part_count, self.is_muted(), request_start);
        self.reply_position(sequence)
    }

    /// Reserves a slot for a deferred reply that acts as a barrier: later requests wait for it.
    pub(super) fn defer_barrier(&mut self, host: &mut H, args: &[&[u8]]) -> ReplyPosition {
        let reply_position = self.defer_reply(host, Gather::One, 1, args);
        self.barrier = Some(reply_position.sequence);
        reply_position
    }

    #[inline]
    pub(super) fn reply_position(&self, sequence: u64) -> ReplyPosition {
        ReplyPosition { connection: self.connection.into(), sequence }
    }

    #[inline]
    pub(super) fn header(&self, command: &'static Command, token: Token) -> RequestHeader {
        RequestHeader {
            command,
            protocol: self.client.protocol,
            token,
            level: self.client.consistency,
            client: self.client.id,
            noloop_client: self.client.noloop_id(),
        }
    }

    /// Replies to a failed authentication, with a delay that grows with each failure.
    fn reject_login(&mut self, host: &mut H, failure: &Failure) {
        let delay =
            WRONG_PASSWORD_DELAY * self.client.wrong_password_count.min(WRONG_PASSWORD_COUNT_MAX);
        self.client.wrong_password_count += 1;
        let protocol = self.client.protocol;
        let reply_position = self.defer_barrier(host, &[]);
        let mut reply = Vec::new();
        Reply::new(&mut reply, protocol).error(failure);
        host.reply_after(delay, reply_position, reply);
    }

    /// Runs a command that has an immediate handler. On failure, replaces its partial reply with the error.
    pub(super) fn run_handler(&mut self, host: &mut H, command: &Command, args: &[&[u8]]) {
        let out = self.replies.buffer();
        let start = out.len();
        let reply = Reply::new(out, self.client.protocol);
        if let Err(failure) =
            host.run_handler(&mut self.client, self.connection, command, args, reply)
        {
            let out = self.replies.buffer();
            out.truncate(start);
            if failure == Failure::WrongPassword {
                return self.reject_login(host, &failure);
            }
            host.count_error(failure.to_string().as_bytes());
            Reply::new(out, self.client.protocol).error(failure);
        }
        if self.is_muted() {
            self.replies.buffer().truncate(start);
        }
    }

    /// Runs a single-key request, or a part of a request that has its own reply.
    #[inline]
    fn run_key(&mut self, host: &mut H, header: RequestHeader, args: &[&[u8]]) {
        let effects = header.command.effects_of(args);
        if self.must_hold(host, effects, header.token) {
            let sequence = self.reserve_for(host, header, args);
            return self.hold(host, (header, effects), args, sequence);
        }
        let mut value = None;
        let shared = (!self.is_muted()).then_some(&mut value);
        let out = self.replies.buffer();
        let start = out.len();
        let sink = ReplySink { out, protocol: header.protocol, value: shared };
        let done = host.core_mut().try_run(PartRequest { header: &header, args, sink });
        let Some(Completed { result, hold }) = done else {
            return self.defer_key(host, (header, effects), args);
        };
        self.record_local_write(host, hold.filter(|_| effects.writes_data()));
        self.affinity.record_local(1);
        match value {
            Some(value) => self.replies.push_value(value),
            None => self.complete_local(host, start, result, hold),
        }
    }

    /// Forwards or queues a single-key request that cannot complete now.
    #[inline(always)]
    pub(super) fn defer_key(
        &mut self,
        host: &mut H,
        (header, effects): (RequestHeader, Effects),
        args: &[&[u8]],
    ) {
        let sequence = self.reserve_for(host, header, args);
        host.on_submitted(&mut self.client, &header);
        host.core_mut().submit(Submission::Key {
            header,
            args,
            reply_to: ReplyTo::Client(self.reply_position(sequence)),
        });
        self.record_owner(host, header.token, sequence);
        if effects.writes_data() {
            self.record_deferred_write(host, header.token, sequence);
        }
    }

    /// Reserves the slot for the deferred reply to a single-key request, and returns its number.
    #[inline(always)]
    pub(super) fn reserve_for(
        &mut self,
        host: &mut H,
        header: RequestHeader,
        args: &[&[u8]],
    ) -> u64 {
        let request_start = host.on_deferred(args);
        let gather = header.command.gather(args);
        let sequence =
            self.replies.reserve(gather, header.protocol, 1, self.is_muted(), request_start);
        if header.command.may_outgrow_values(args)
            || (header.command.may_return_collection()
                && self.replies.waiting_count() >= COLLECTION_READ_COUNT_MAX)
        {
            self.barrier = Some(sequence);
        }
        sequence
    }

    /// Records which core serves a part of the reply `sequence`.
    #[inline]
    fn record_owner(&mut self, host: &mut H, token: Token, sequence: u64) {
        if host.core().shards.owns(token) {
            return self.affinity.record_local(1);
        }
        host.count(Counter::Forwarded);
        self.affinity.record_forwarded(host.core().shards.core_of(token));
        self.last_forwarded = Some(sequence);
    }

    /// Runs one part of the reply `sequence`.
    fn run_part(&mut self, host: &mut H, header: RequestHeader, args: &[&[u8]], sequence: u64) {
        let effects = header.command.effects;
        if self.must_hold(host, effects, header.token) {
            return self.hold(host, (header, effects), args, sequence);
        }
        match self.start_part_of(host, header, args, sequence) {
            _ if !effects.writes_data() => {}
            Some(Completed { hold, .. }) => self.record_local_write(host, hold),
            None => self.record_deferred_write(host, header.token, sequence),
        }
    }

    /// Starts a part of the reply `sequence`, regardless of held requests. Returns its result if it
    /// has run on this core.
    pub(super) fn start_part_of(
        &mut self,
        host: &mut H,
        header: RequestHeader,
        args: &[&[u8]],
        sequence: u64,
    ) -> Option<Completed<PartOutcome>> {
        let reply_to = ReplyTo::Client(self.reply_position(sequence));
        let mut out = Vec::new();
        self.record_owner(host, header.token, sequence);
        host.on_submitted(&mut self.client, &header);
        let sink = ReplySink { out: &mut out, protocol: header.protocol, value: None };
        let Some(done) = host.core_mut().try_run(PartRequest { header: &header, args, sink })
        else {
            host.core_mut().submit(Submission::Key { header, args, reply_to });
            return None;
        };
        if done.hold.is_some() {
            host.core_mut().reply_when_durable(reply_to, &done, &out);
        } else {
            if done.result == PartOutcome::Failed {
                host.count_error(&out);
            }
            self.deliver_queued(host, sequence, done.result, &out);
        }
        Some(done)
    }

    /// Completes the reply of a part that ran on this core. The reply starts at offset `start` in
    /// the buffer.
    #[inline]
    pub(super) fn complete_local(
        &mut self,
        host: &mut H,
        start: usize,
        part: PartOutcome,
        hold: Option<DurablePoint>,
    ) {
        if part == PartOutcome::Failed {
            let out = self.replies.buffer();
            host.count_error(&out[start..]);
            let failure = text(&out[start..]);
            out.truncate(start);
            Reply::new(out, self.client.protocol).error(failure);
        }
        if self.is_muted() {
            self.replies.buffer().truncate(start);
        }
        if let Some(hold) = hold {
            self.replies.hold(start, hold, host.on_held());
        }
    }

    /// Runs a multi-key command as one request for each key.
    fn run_key_by_key(&mut self, host: &mut H, command: &'static Command, args: &[&[u8]]) {
        let Run::PerKey(operation) = command.run else {
            unreachable!("only these commands run key by key")
        };
        let key_count = command.key_indexes(args.len()).count();
        let sequence = match operation {
            KeyOp::Get => {
                self.reply(|reply| reply.array(key_count));
                None
            }
            KeyOp::Count(_) | KeyOp::Set => {
                let gather = match operation {
                    KeyOp::Set => Gather::Ok,
                    _ if command.has(Flag::Write) => Gather::Deleted,
                    _ => Gather::Count,
                };
                let parts = u32::try_from(key_count).expect("bounded by the parser");
                Some(self.defer_reply(host, gather, parts, &args[1..]).sequence)
            }
        };
        self.run_in_steps(host, command, args, sequence);
    }

    /// Runs the first step of a command, and makes it incremental unless that completes it.
    fn run_in_steps(
        &mut self,
        host: &mut H,
        command: &'static Command,
        args: &[&[u8]],
        sequence: Option<u64>,
    ) {
        let rest = &args[1..];
        let step = &rest[..rest.len().min(step_count(command))];
        let Some(count) = self.run_step(host, command, step, rest.len(), sequence) else { return };
        let next = 1 + count;
        // `execute` fills these in from the parsed request.
        let (request, len) = (Arguments::new(), 0);
        self.incremental =
            Some(Box::new(IncrementalCommand { command, request, len, next, sequence }));
    }

    /// Processes the next keys of an incremental command, whose request is at the front of `input`.
    /// Returns the length of the request once all keys are done.
    pub(super) fn advance_incremental(&mut self, host: &mut H, input: &[u8]) -> Option<usize> {
        let mut incremental = self.incremental.take()?;
        let IncrementalCommand { command, next, sequence, len, .. } = *incremental;
        let remaining = incremental.request.len() - next;
        let count = remaining.min(step_count(command));
        let mut args: Vec<&[u8]> =
            (next..next + count).map(|index| incremental.request.get(index, input)).collect();
        let (database, step) = (self.client.next_database(), command.keys.step.max(1));
        let has_prefix = database != Database::ZERO && command.keys.first > 0;
        let names = args.iter().step_by(step).take_while(|_| has_prefix);
        let keys: Vec<_> = names.map(|name| database.key(name)).collect();
        args.iter_mut().step_by(step).zip(&keys).for_each(|(arg, key)| *arg = key);
        // A client can delay the rest of an `MGET` for any time by not reading its reply.
        if sequence.is_none()
            && !self.client.user.is_unrestricted()
            && let Err(denial) =
                self.client.user.check(command, &[&[command.name.as_bytes()], &args[..]].concat())
        {
            self.fail_connection(&denial.failure(&self.client.user));
            return Some(len);
        }
        let processed = self.run_step(host, command, &args, remaining, sequence);
        if command.has(Flag::Write) {
            host.report_progress();
        }
        let Some(processed) = processed else { return Some(len) };
        incremental.next += processed;
        self.incremental = Some(incremental);
        None
    }

    /// Processes some of `args`, which are the first of the `remaining` arguments of a command.
    /// Returns how many, or `None` if the command is complete.
    fn run_step(
        &mut self,
        host: &mut H,
        command: &'static Command,
        args: &[&[u8]],
        remaining: usize,
        sequence: Option<u64>,
    ) -> Option<usize> {
        let count = match command.run {
            Run::Subscribe(_) | Run::Unsubscribe(_) => {
                self.run_subscription_step(host, command, args, args.len() == remaining)?
            }
            _ => self.process_keys(host, command, args, sequence),
        };
        // Without names, `UNSUBSCRIBE` continues while subscriptions remain.
        (count < remaining || remaining == 0).then_some(count)
    }

    /// Processes keys, each with its value if it has one, on this core or on the cores that own
    /// them. Returns the number of arguments consumed. Stops early when the budget of this event
    /// loop iteration is spent or when replies must be sent first.
    fn process_keys(
        &mut self,
        host: &mut H,
        command: &'static Command,
        args: &[&[u8]],
        sequence: Option<u64>,
    ) -> usize {
        let step = command.keys.step;
        let (mut next, mut bytes) = (0, 0);
        for keys in args.chunks(step * BATCH_COUNT_MAX) {
            let tokens: SmallVec<[Token; BATCH_COUNT_MAX]> =
                keys.chunks(step).map(|it| host.token_key().token(it[0])).collect();
            host.core().shards.prefetch(&tokens);
            for (token, part) in tokens.into_iter().zip(keys.chunks(step)) {
                // The first key is always processed, because the caller has already checked the
                // limits.
                let core = host.core().shards.core_of(token);
                let must_yield = bytes >= STEP_BYTES_MAX
                    || host.core().budget().is_spent()
                    || host.is_full()
                    || !host.core().has_capacity_for(core);
                if next > 0 && (must_yield || (sequence.is_none() && self.is_full(host))) {
                    return next;
                }
                next += part.len();
                bytes += part.iter().map(|it| it.len()).sum::<usize>();
                let header = self.header(command, token);
                if let Some(sequence) = sequence {
                    self.run_part(host, header, part, sequence);
                } else {
                    self.replies.begin();
                    self.run_key(host, header, part);
                }
            }
        }
        next
    }
}
