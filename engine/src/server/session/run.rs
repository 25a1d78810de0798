//! Runs one request: on this core, on the cores that own its keys, or as a task.

use std::rc::Rc;
use std::time::{Duration, Instant};

use gridkv_cluster::Token;
use gridkv_cluster::quorum::Why;
use gridkv_core::commands::failure::Failure;
use gridkv_core::commands::table::place_of;
use gridkv_core::commands::{Command, Each, Flag, Run, text};
use gridkv_core::error::Error;
use gridkv_core::replies::Gather;
use gridkv_core::reply_to::{ReplyPart, ReplySlot, ReplyTo};
use gridkv_core::request::RequestHeader;
use gridkv_core::resp::{Arguments, Reply};
use gridkv_core::wait::{Done, DurablePoint};
use smallvec::SmallVec;

use super::{BATCH_COUNT, KEY_COUNT_MAX, STEP_BYTES_MAX, Session, reads};
use crate::api::handle::Handle;
use crate::runtime::executor::{Priority, pause};
use crate::server::commands::{Handler, SessionCall, TaskCall};
use crate::server::state::ServerState;

/// Requests of at least this many bytes are timed individually, even if the command is fast.
const TIMED_REQUEST_BYTES: usize = 64 << 10;

/// Amount by which each failed authentication increases the reply delay for the next one on the
/// same connection.
const WRONG_PASSWORD_DELAY: Duration = Duration::from_millis(100);
/// The delay stops growing after this many failures.
const WRONG_PASSWORD_COUNT_MAX: u32 = 20;

/// A command with very many or very large keys that runs incrementally. The request stays at the
/// front of its connection's input until the command completes.
pub(super) struct Piecewise {
    command: &'static Command,
    /// The offsets of the request's arguments, and the request's length.
    pub(super) request: Arguments,
    pub(super) len: usize,
    /// The index of the next argument.
    next: usize,
    /// The reply that all keys share, or `None` if each key has its own.
    sequence: Option<u64>,
}

impl Piecewise {
    /// Returns the command and the next key. `input` must start with the request.
    pub(super) fn next<'i>(&'i self, input: &'i [u8]) -> (&'static Command, &'i [u8]) {
        (self.command, self.request.get(self.next, input))
    }

    /// Returns whether all keys share a single reply, whose slot is already reserved.
    pub(super) fn has_one_reply(&self) -> bool {
        self.sequence.is_some()
    }
}

impl Session {
    /// Runs one request, and times it if it can be slow.
    pub(super) fn begin(
        &mut self,
        state: &mut ServerState,
        header: RequestHeader,
        arguments: &[&[u8]],
        request_bytes: usize,
    ) {
        let command = header.command;
        if request_bytes < TIMED_REQUEST_BYTES && command.has(Flag::Fast) {
            return self.run(state, header, arguments);
        }
        let start = Instant::now();
        self.run(state, header, arguments);
        let took = start.elapsed();
        state.core.effort().add_time(took);
        state.recorder.stalls.record_command(command.name, took);
        state.log_if_slow(took, arguments, &self.client);
    }

    /// Dispatches a request by the kind of its command.
    pub(super) fn run(
        &mut self,
        state: &mut ServerState,
        header: RequestHeader,
        arguments: &[&[u8]],
    ) {
        let command = header.command;
        match command.run {
            Run::Key(_) => self.run_key(state, header, arguments),
            Run::Each(each) => self.run_each(state, command, each, arguments),
            Run::Container | Run::Session | Run::Task => {
                self.run_handler(state, command, arguments);
            }
            Run::Exec => self.exec(state),
            Run::With => self.run_with(state, arguments),
            Run::Once => self.run_once(state, arguments),
            Run::Subscribe(kind) => {
                self.subscribe(state, command, kind, arguments);
            }
            Run::Unsubscribe(kind) => {
                self.unsubscribe(state, command, kind, arguments);
            }
            Run::Publish(kind) => self.publish(state, kind, arguments),
            Run::Digest => unreachable!("a digest is replaced by its script before it runs"),
            Run::MultiKey(_) => self.run_atomic(state, command, arguments),
        }
    }

    /// Reserves a slot for a deferred reply to the current request, which arrives in `part_count`
    /// parts. `args` are the arguments of the request or of one of its parts.
    pub(super) fn wait(
        &mut self,
        state: &mut ServerState,
        gather: Gather,
        part_count: u32,
        args: &[&[u8]],
    ) -> ReplySlot {
        let protocol = self.client.protocol;
        let request_start = state.recorder.requests.defer_reply(args);
        let sequence =
            self.replies.wait(gather, protocol, part_count, self.is_mute(), request_start);
        self.reply_slot(sequence)
    }

    /// Reserves a slot for a deferred reply that acts as a barrier: later requests wait for it.
    pub(super) fn wait_with_barrier(
        &mut self,
        state: &mut ServerState,
        args: &[&[u8]],
    ) -> ReplySlot {
        let reply_slot = self.wait(state, Gather::One, 1, args);
        self.barrier = Some(reply_slot.sequence);
        reply_slot
    }

    #[inline]
    pub(super) fn reply_slot(&self, sequence: u64) -> ReplySlot {
        ReplySlot { connection: self.connection.into(), sequence }
    }

    #[inline]
    pub(super) const fn header(&self, command: &'static Command, token: Token) -> RequestHeader {
        let writer = match &self.client.tracking {
            Some(tracking) if tracking.skips_own_writes => self.client.id,
            _ => 0,
        };
        RequestHeader {
            command,
            protocol: self.client.protocol,
            token,
            level: self.client.level,
            client: self.client.id,
            writer,
        }
    }

    /// Runs a session command directly, or spawns the task for a task command.
    pub(super) fn run_handler(
        &mut self,
        state: &mut ServerState,
        command: &'static Command,
        arguments: &[&[u8]],
    ) {
        let handler = state.shared.handlers[place_of(command)];
        let (run, priority) = match handler.expect("every session or task command has a handler") {
            Handler::Session(run) => return self.run_session(state, arguments, run),
            Handler::Task(run, priority) => (run, priority),
        };
        let protocol = self.client.protocol;
        let reply_slot = self.wait_with_barrier(state, arguments);
        let call = TaskCall {
            reply_slot,
            core: state.id,
            arguments: arguments.iter().map(|argument| argument.to_vec()).collect(),
            protocol,
            client_id: self.client.id,
            client: self.client.caller(state.owner(&self.client.user)),
            handle: Handle::for_command(&state.node).at_level(self.client.level),
            out: Rc::default(),
            pieces: Rc::default(),
        };
        state.tasks.spawn(reply_slot, priority, command.name, call.reply_of(run));
    }

    /// Replies to a failed authentication, with a delay that grows with each failure.
    fn refuse_later(&mut self, state: &mut ServerState, failure: &Failure) {
        let delay =
            WRONG_PASSWORD_DELAY * self.client.wrong_password_count.min(WRONG_PASSWORD_COUNT_MAX);
        self.client.wrong_password_count += 1;
        let protocol = self.client.protocol;
        let reply_slot = self.wait_with_barrier(state, &[]);
        let mut reply = Vec::new();
        Reply::new(&mut reply, protocol).error(failure);
        state.tasks.spawn(reply_slot, Priority::Client, "auth", async move {
            pause(delay).await;
            vec![reply]
        });
    }

    /// Runs a session command. On failure, replaces its partial reply with the error.
    fn run_session(
        &mut self,
        state: &mut ServerState,
        arguments: &[&[u8]],
        run: impl FnOnce(&mut SessionCall<'_, '_>) -> Result<(), Failure>,
    ) {
        let out = self.replies.buffer();
        let start = out.len();
        let reply = Reply::new(out, self.client.protocol);
        let call = &mut SessionCall { client: &mut self.client, state, arguments, reply };
        if let Err(failure) = run(call) {
            let out = self.replies.buffer();
            out.truncate(start);
            if failure == Failure::WrongPassword {
                return self.refuse_later(state, &failure);
            }
            state.counters.errors.count(failure.to_string());
            Reply::new(out, self.client.protocol).error(failure);
        }
        if self.is_mute() {
            self.replies.buffer().truncate(start);
        }
    }

    /// Runs a single-key request, or a part of a request that has its own reply.
    #[inline]
    fn run_key(&mut self, state: &mut ServerState, header: RequestHeader, arguments: &[&[u8]]) {
        let reply_slot = self.reply_slot(self.replies.next_sequence());
        let out = self.replies.buffer();
        let start = out.len();
        if let Some(Done { result, hold }) =
            state.core.run(header, arguments, ReplyTo::Client(reply_slot), out)
        {
            return self.end_local(state, start, result, hold);
        }
        state.counters.forwarded += u64::from(!state.core.shards.owns(header.token));
        let reserved = self.wait(state, header.command.gather_of(arguments), 1, arguments);
        assert_eq!(reserved, reply_slot, "a deferred reply uses the slot passed to the core");
        if header.command.may_outgrow_values(arguments) {
            self.barrier = Some(reserved.sequence);
        }
    }

    /// Runs one part of the reply `sequence`.
    fn run_part(
        &mut self,
        state: &mut ServerState,
        header: RequestHeader,
        arguments: &[&[u8]],
        sequence: u64,
    ) {
        let reply_to = ReplyTo::Client(self.reply_slot(sequence));
        let mut out = Vec::new();
        match state.core.run(header, arguments, reply_to, &mut out) {
            None => state.counters.forwarded += u64::from(!state.core.shards.owns(header.token)),
            Some(Done { result, hold: None }) => {
                if let Some((start, reply_bytes)) = self.replies.deliver(sequence, result, &out) {
                    state.complete(start, reply_bytes, &self.client);
                }
            }
            Some(done) => state.core.reply_when_durable(reply_to, &done, &out),
        }
    }

    /// Completes the reply of a part that ran on this core. The reply starts at offset `start` in
    /// the buffer.
    #[inline]
    pub(super) fn end_local(
        &mut self,
        state: &mut ServerState,
        start: usize,
        part: ReplyPart,
        hold: Option<DurablePoint>,
    ) {
        if part == ReplyPart::Failed {
            let out = self.replies.buffer();
            state.counters.errors.count(&out[start..]);
            let failure = text(&out[start..]);
            out.truncate(start);
            Reply::new(out, self.client.protocol).error(failure);
        }
        if self.is_mute() {
            self.replies.buffer().truncate(start);
        }
        if let Some(hold) = hold {
            self.replies.hold(start, hold, state.recorder.requests.held());
        }
    }

    /// Runs a multi-key command: immediately if it has few keys, otherwise incrementally.
    fn run_each(
        &mut self,
        state: &mut ServerState,
        command: &'static Command,
        each: Each,
        arguments: &[&[u8]],
    ) {
        if reads::is_isolated(state, command, arguments.len())
            && self.read_isolated(state, command, arguments)
        {
            return;
        }
        let key_count = command.key_indexes(arguments.len()).count();
        if matches!(each, Each::Set) && arguments.len().is_multiple_of(2) {
            return self.refuse(state, &Failure::Arity(command.name.to_owned()));
        }
        let sequence = match each {
            // Clients retry after this error, but not after an array of such errors.
            Each::Values if state.is_joining() => {
                return self.refuse(state, &Error::NotApplied { why: Why::NoCluster }.into());
            }
            Each::Values => {
                self.reply(|reply| reply.array(key_count));
                None
            }
            Each::Count(_) | Each::Set => {
                let gather = if matches!(each, Each::Set) { Gather::Done } else { Gather::Count };
                let parts = u32::try_from(key_count).expect("bounded by the parser");
                Some(self.wait(state, gather, parts, &arguments[1..]).sequence)
            }
        };
        let mut next = 1;
        if key_count <= KEY_COUNT_MAX {
            next += self.process_keys(state, command, &arguments[1..], sequence);
            if next == arguments.len() {
                return;
            }
        }
        // `execute` fills these in from the parsed request.
        let (request, len) = (Arguments::new(), 0);
        self.piecewise = Some(Box::new(Piecewise { command, request, len, next, sequence }));
    }

    /// Processes the next keys of an incremental command, whose request is at the front of `input`.
    /// Returns the length of the request once all keys are done.
    pub(super) fn advance_piecewise(
        &mut self,
        state: &mut ServerState,
        input: &[u8],
    ) -> Option<usize> {
        let mut piecewise = self.piecewise.take()?;
        let Piecewise { command, next, sequence, len, .. } = *piecewise;
        let keys = piecewise.request.len() - next;
        let count = keys.min(KEY_COUNT_MAX * command.keys.step);
        let arguments: Vec<&[u8]> =
            (next..next + count).map(|index| piecewise.request.get(index, input)).collect();
        let processed = self.process_keys(state, command, &arguments, sequence);
        if processed == keys {
            return Some(len);
        }
        piecewise.next += processed;
        self.piecewise = Some(piecewise);
        None
    }

    /// Processes keys, each with its value if it has one, on this core or on the cores that own
    /// them. Returns the number of arguments consumed. Stops early when the budget of this event
    /// loop iteration is spent or when replies must be sent first.
    fn process_keys(
        &mut self,
        state: &mut ServerState,
        command: &'static Command,
        arguments: &[&[u8]],
        sequence: Option<u64>,
    ) -> usize {
        let step = command.keys.step;
        let (mut next, mut bytes) = (0, 0);
        for keys in arguments.chunks(step * BATCH_COUNT) {
            let tokens: SmallVec<[Token; BATCH_COUNT]> =
                keys.chunks(step).map(|it| state.core.shards.token_key().token(it[0])).collect();
            state.core.shards.prefetch(&tokens);
            for (token, part) in tokens.into_iter().zip(keys.chunks(step)) {
                // The first key is always processed, because the caller has already checked the
                // limits.
                let core = state.core.shards.core_of(token);
                let must_yield = bytes >= STEP_BYTES_MAX
                    || state.core.effort().is_spent()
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
