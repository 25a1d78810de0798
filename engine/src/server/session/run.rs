//! Runs one request: on this core, on the cores that own its keys, or as a task.

use std::rc::Rc;
use std::time::{Duration, Instant};

use gridkv_cluster::Token;
use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::quorum::OpError;
use gridkv_core::commands::table::index_of;
use gridkv_core::error::Error;
use gridkv_core::exec::effects::Effects;
use gridkv_core::exec::request::RequestHeader;
use gridkv_core::exec::transaction::Transaction;
use gridkv_core::exec::{Command, Flag, KeyOp, ReplySink, Run, text};
use gridkv_core::machine::{PartRequest, Submission};
use gridkv_core::replies::Gather;
use gridkv_core::reply_to::{PartOutcome, ReplyPosition, ReplyTo};
use gridkv_core::resp::failure::Failure;
use gridkv_core::resp::{Arguments, Reply};
use gridkv_core::wait::{Completed, DurablePoint};
use smallvec::SmallVec;

use super::{
    BATCH_COUNT_MAX, COLLECTION_READ_COUNT_MAX, STEP_BYTES_MAX, STEP_KEYS_MAX, Session, admission,
    merged,
};
use crate::api::handle::Handle;
use crate::runtime::executor::{Priority, sleep};
use crate::server::commands::{Handler, SessionCall, TaskCall};
use crate::server::state::ServerState;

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
fn step_count(command: &Command) -> usize {
    STEP_KEYS_MAX * command.keys.step.max(1)
}

impl Session {
    /// Runs one request, and times it if it can be slow.
    #[inline]
    pub(super) fn run_timed(
        &mut self,
        state: &mut ServerState,
        header: RequestHeader,
        original: &'static Command,
        args: &[&[u8]],
        request_bytes: usize,
    ) {
        let command = header.command;
        if request_bytes < TIMED_REQUEST_BYTES
            && command.has(Flag::Fast)
            && !state.logs_every_request()
        {
            return self.run(state, header, args);
        }
        let start = Instant::now();
        if command.is_script() && !state.is_replicated() {
            self.run_or_merge(state, command, original, args);
        } else {
            self.run(state, header, args);
        }
        let elapsed = start.elapsed();
        state.core.budget().add_time(elapsed);
        state.recorder.stalls.record_command(command.name, elapsed);
        state.log_if_slow(elapsed, args, &self.client);
    }

    /// Dispatches a request by the kind of its command.
    pub(super) fn run(&mut self, state: &mut ServerState, header: RequestHeader, args: &[&[u8]]) {
        let command = header.command;
        match command.run {
            Run::Key(_) => self.run_key(state, header, args),
            Run::PerKey(operation) => self.run_per_key(state, command, operation, args),
            Run::Session if command.has(Flag::Blocking) => self.run_wait(state, command, args),
            Run::Container | Run::Session | Run::Task => self.run_handler(state, command, args),
            Run::Exec => self.exec(state),
            Run::WithLevel => {
                let failure = admission::parse_with_level(args)
                    .expect_err("a valid request has been unwrapped");
                self.reject(state, &failure);
            }
            Run::Once => self.run_once(state, args),
            Run::Subscribe(_) | Run::Unsubscribe(_) => {
                self.run_in_steps(state, command, args, None);
            }
            Run::Publish(kind) => self.publish_in_order(state, kind, args),
            Run::EvalSha => unreachable!("a digest is replaced by its script before it runs"),
            Run::MultiKey(_) if command.has(Flag::Blocking) => {
                self.run_blocking(state, command, args);
            }
            Run::MultiKey(_) => self.run_atomic(state, command, args),
        }
    }

    /// Reserves a slot for a deferred reply to the current request, which arrives in `part_count`
    /// parts. `args` are the arguments of the request or of one of its parts.
    pub(super) fn defer_reply(
        &mut self,
        state: &mut ServerState,
        gather: Gather,
        part_count: u32,
        args: &[&[u8]],
    ) -> ReplyPosition {
        let protocol = self.client.protocol;
        let request_start = state.recorder.requests.defer_reply(args);
        let sequence =
            self.replies.reserve(gather, protocol, part_count, self.is_muted(), request_start);
        self.reply_position(sequence)
    }

    /// Reserves a slot for a deferred reply that acts as a barrier: later requests wait for it.
    pub(super) fn defer_barrier(
        &mut self,
        state: &mut ServerState,
        args: &[&[u8]],
    ) -> ReplyPosition {
        let reply_position = self.defer_reply(state, Gather::One, 1, args);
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

    /// Runs a session command directly, or spawns the task for a task command.
    fn run_handler(&mut self, state: &mut ServerState, command: &'static Command, args: &[&[u8]]) {
        state.audit(&self.client, command, args);
        match state.shared.handlers[index_of(command)] {
            Some(Handler::Session(run)) => self.run_session(state, args, run),
            Some(Handler::Shared(run, _)) if !state.is_replicated() => {
                self.run_session(state, args, run);
            }
            _ => {
                let reply_position = self.defer_barrier(state, args);
                self.spawn_task(state, command, args, reply_position);
            }
        }
    }

    /// Spawns the task of a command that has one.
    pub(super) fn spawn_task(
        &mut self,
        state: &mut ServerState,
        command: &'static Command,
        args: &[&[u8]],
        reply_position: ReplyPosition,
    ) {
        let (run, priority) = match state.shared.handlers[index_of(command)] {
            Some(Handler::Task(run, priority)) => (run, priority),
            Some(Handler::Shared(_, run)) => (run, Priority::Client),
            _ => unreachable!("the command has a task"),
        };
        self.client.record_task(state, command);
        let protocol = self.client.protocol;
        let call = TaskCall {
            reply_position,
            core: state.id,
            arguments: args.iter().map(|argument| argument.to_vec()).collect(),
            protocol,
            client_id: self.client.id,
            client: self.client.for_task(state.accounts_for(&self.client.user)),
            handle: Handle::for_command(&state.node).with_level(self.client.consistency),
            out: Rc::default(),
            chunks: Rc::default(),
        };
        state.tasks.spawn(reply_position, priority, command.name, call.execute(run));
    }

    /// Replies to a failed authentication, with a delay that grows with each failure.
    fn reject_login(&mut self, state: &mut ServerState, failure: &Failure) {
        let delay =
            WRONG_PASSWORD_DELAY * self.client.wrong_password_count.min(WRONG_PASSWORD_COUNT_MAX);
        self.client.wrong_password_count += 1;
        let protocol = self.client.protocol;
        let reply_position = self.defer_barrier(state, &[]);
        let mut reply = Vec::new();
        Reply::new(&mut reply, protocol).error(failure);
        state.tasks.spawn(reply_position, Priority::Client, "auth", async move {
            sleep(delay).await;
            vec![reply]
        });
    }

    /// Runs a session command. On failure, replaces its partial reply with the error.
    pub(super) fn run_session(
        &mut self,
        state: &mut ServerState,
        args: &[&[u8]],
        run: impl FnOnce(&mut SessionCall<'_, '_>) -> Result<(), Failure>,
    ) {
        let out = self.replies.buffer();
        let start = out.len();
        let reply = Reply::new(out, self.client.protocol);
        let call = &mut SessionCall { client: &mut self.client, state, arguments: args, reply };
        if let Err(failure) = run(call) {
            let out = self.replies.buffer();
            out.truncate(start);
            if failure == Failure::WrongPassword {
                return self.reject_login(state, &failure);
            }
            state.counters.errors.count(failure.to_string());
            Reply::new(out, self.client.protocol).error(failure);
        }
        if self.is_muted() {
            self.replies.buffer().truncate(start);
        }
        if self.client.is_monitor {
            state.feed.add_monitor(self.client.id, self.connection);
        }
    }

    /// Runs a single-key request, or a part of a request that has its own reply.
    #[inline]
    fn run_key(&mut self, state: &mut ServerState, header: RequestHeader, args: &[&[u8]]) {
        let effects = header.command.effects_of(args);
        if self.must_hold(state, effects, header.token) {
            let sequence = self.reserve_for(state, header, args);
            return self.hold(state, (header, effects), args, sequence);
        }
        let mut value = None;
        let shared = (!self.is_muted()).then_some(&mut value);
        let out = self.replies.buffer();
        let start = out.len();
        let sink = ReplySink { out, protocol: header.protocol, value: shared };
        let done = state.core.try_run(PartRequest { header: &header, args, sink });
        let Some(Completed { result, hold }) = done else {
            return self.defer_key(state, (header, effects), args);
        };
        self.record_local_write(state, hold.filter(|_| effects.writes_data()));
        self.affinity.record_local(1);
        match value {
            Some(value) => self.replies.push_value(value),
            None => self.complete_local(state, start, result, hold),
        }
    }

    /// Forwards or queues a single-key request that cannot complete now.
    #[inline(always)]
    pub(super) fn defer_key(
        &mut self,
        state: &mut ServerState,
        (header, effects): (RequestHeader, Effects),
        args: &[&[u8]],
    ) {
        let sequence = self.reserve_for(state, header, args);
        self.client.record_request(state, &header);
        state.core.submit(Submission::Key {
            header,
            args,
            reply_to: ReplyTo::Client(self.reply_position(sequence)),
        });
        self.record_owner(state, header.token, sequence);
        if effects.writes_data() {
            self.record_deferred_write(state, header.token, sequence);
        }
    }

    /// Reserves the slot for the deferred reply to a single-key request, and returns its number.
    #[inline(always)]
    pub(super) fn reserve_for(
        &mut self,
        state: &mut ServerState,
        header: RequestHeader,
        args: &[&[u8]],
    ) -> u64 {
        let request_start = state.recorder.requests.defer_reply(args);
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
    fn record_owner(&mut self, state: &mut ServerState, token: Token, sequence: u64) {
        if state.core.shards.owns(token) {
            return self.affinity.record_local(1);
        }
        state.counters.forwarded += 1;
        self.affinity.record_forwarded(state.core.shards.core_of(token));
        self.last_forwarded = Some(sequence);
    }

    /// Runs one part of the reply `sequence`.
    fn run_part(
        &mut self,
        state: &mut ServerState,
        header: RequestHeader,
        args: &[&[u8]],
        sequence: u64,
    ) {
        let effects = header.command.effects;
        if self.must_hold(state, effects, header.token) {
            return self.hold(state, (header, effects), args, sequence);
        }
        match self.start_part_of(state, header, args, sequence) {
            _ if !effects.writes_data() => {}
            Some(Completed { hold, .. }) => self.record_local_write(state, hold),
            None => self.record_deferred_write(state, header.token, sequence),
        }
    }

    /// Starts a part of the reply `sequence`, regardless of held requests. Returns its result if it
    /// has run on this core.
    pub(super) fn start_part_of(
        &mut self,
        state: &mut ServerState,
        header: RequestHeader,
        args: &[&[u8]],
        sequence: u64,
    ) -> Option<Completed<PartOutcome>> {
        let reply_to = ReplyTo::Client(self.reply_position(sequence));
        let mut out = Vec::new();
        self.record_owner(state, header.token, sequence);
        self.client.record_request(state, &header);
        let sink = ReplySink { out: &mut out, protocol: header.protocol, value: None };
        let Some(done) = state.core.try_run(PartRequest { header: &header, args, sink }) else {
            state.core.submit(Submission::Key { header, args, reply_to });
            return None;
        };
        if done.hold.is_some() {
            state.core.reply_when_durable(reply_to, &done, &out);
        } else {
            if done.result == PartOutcome::Failed {
                state.counters.errors.count(&out);
            }
            self.deliver_queued(state, sequence, done.result, &out);
        }
        Some(done)
    }

    /// Completes the reply of a part that ran on this core. The reply starts at offset `start` in
    /// the buffer.
    #[inline]
    pub(super) fn complete_local(
        &mut self,
        state: &mut ServerState,
        start: usize,
        part: PartOutcome,
        hold: Option<DurablePoint>,
    ) {
        if part == PartOutcome::Failed {
            let out = self.replies.buffer();
            state.counters.errors.count(&out[start..]);
            let failure = text(&out[start..]);
            out.truncate(start);
            Reply::new(out, self.client.protocol).error(failure);
        }
        if self.is_muted() {
            self.replies.buffer().truncate(start);
        }
        if let Some(hold) = hold {
            self.replies.hold(start, hold, state.recorder.requests.held());
        }
    }

    /// Runs a multi-key command: as a transaction if possible, and otherwise key by key.
    fn run_per_key(
        &mut self,
        state: &mut ServerState,
        command: &'static Command,
        operation: KeyOp,
        args: &[&[u8]],
    ) {
        if merged::is_isolated(state, command, args) {
            return self.run_or_merge(state, command, command, args);
        }
        let key_count = command.key_indexes(args.len()).count();
        if matches!(operation, KeyOp::Set) && args.len().is_multiple_of(2) {
            return self.reject(state, &Failure::Arity(command.name.to_owned()));
        }
        if state.is_replicated() && self.is_slot_transaction(state, command, args) {
            state.summarize(&mut self.client, command, args);
            return self.run_at_leader(state, Transaction::single(command, args), args[1], None);
        }
        let sequence = match operation {
            // Clients retry after this error, but not after an array of such errors.
            KeyOp::Get if state.is_joining() => {
                return self.reject(state, &Error::NotApplied { why: OpError::NoCluster }.into());
            }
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
                Some(self.defer_reply(state, gather, parts, &args[1..]).sequence)
            }
        };
        self.run_in_steps(state, command, args, sequence);
    }

    /// Runs the first step of a command, and makes it incremental unless that completes it.
    fn run_in_steps(
        &mut self,
        state: &mut ServerState,
        command: &'static Command,
        args: &[&[u8]],
        sequence: Option<u64>,
    ) {
        let rest = &args[1..];
        let step = &rest[..rest.len().min(step_count(command))];
        let Some(count) = self.run_step(state, command, step, rest.len(), sequence) else { return };
        let next = 1 + count;
        // `execute` fills these in from the parsed request.
        let (request, len) = (Arguments::new(), 0);
        self.incremental =
            Some(Box::new(IncrementalCommand { command, request, len, next, sequence }));
    }

    /// Processes the next keys of an incremental command, whose request is at the front of `input`.
    /// Returns the length of the request once all keys are done.
    pub(super) fn advance_incremental(
        &mut self,
        state: &mut ServerState,
        input: &[u8],
    ) -> Option<usize> {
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
        let processed = self.run_step(state, command, &args, remaining, sequence);
        if command.has(Flag::Write) {
            state.report_progress();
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
        state: &mut ServerState,
        command: &'static Command,
        args: &[&[u8]],
        remaining: usize,
        sequence: Option<u64>,
    ) -> Option<usize> {
        let count = match command.run {
            Run::Subscribe(kind) => {
                self.subscribe(state, command, kind, args).then_some(args.len())?
            }
            Run::Unsubscribe(kind) if self.unsubscribe(state, command, kind, args) => args.len(),
            Run::Unsubscribe(_) => return Some(0),
            _ => self.process_keys(state, command, args, sequence),
        };
        (count < remaining).then_some(count)
    }

    /// Processes keys, each with its value if it has one, on this core or on the cores that own
    /// them. Returns the number of arguments consumed. Stops early when the budget of this event
    /// loop iteration is spent or when replies must be sent first.
    fn process_keys(
        &mut self,
        state: &mut ServerState,
        command: &'static Command,
        args: &[&[u8]],
        sequence: Option<u64>,
    ) -> usize {
        let step = command.keys.step;
        let (mut next, mut bytes) = (0, 0);
        for keys in args.chunks(step * BATCH_COUNT_MAX) {
            let tokens: SmallVec<[Token; BATCH_COUNT_MAX]> =
                keys.chunks(step).map(|it| state.token_key().token(it[0])).collect();
            state.core.shards.prefetch(&tokens);
            for (token, part) in tokens.into_iter().zip(keys.chunks(step)) {
                // The first key is always processed, because the caller has already checked the
                // limits.
                let core = state.core.shards.core_of(token);
                let must_yield = bytes >= STEP_BYTES_MAX
                    || state.core.budget().is_spent()
                    || state.is_full()
                    || !state.core.has_capacity_for(core);
                if next > 0 && (must_yield || (sequence.is_none() && self.is_full(state))) {
                    return next;
                }
                next += part.len();
                bytes += part.iter().map(|it| it.len()).sum::<usize>();
                let header = self.header(command, token);
                if let Some(sequence) = sequence {
                    self.run_part(state, header, part, sequence);
                } else {
                    self.replies.begin();
                    self.run_key(state, header, part);
                }
            }
        }
        next
    }
}
