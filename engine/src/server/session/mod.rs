//! One client connection: parses bytes into requests and executes them into replies.
//!
//! # Invariants
//!
//! - Requests of one connection start and are replied to in order. Those on the same key also
//!   execute in order.
//! - A client may pipeline all its requests before reading a reply. Buffered and outstanding
//!   replies are limited by `output_limit`; beyond it no request is served, and soon none is read.
//!   If all clients together leave too much unread, those above their share pause earlier.
//! - A single reply above `output_limit` closes the connection. `MGET` counts as one reply per key.
//! - A connection's requests are served in steps of bounded work ([`WorkBudget`]).
//! - A malformed request closes the connection, after an error that gives the reason.

mod client;
mod once;
mod reads;
mod refusals;
mod run;
mod subscribing;
mod transaction;

use std::time::Instant;

use gridkv_cluster::Token;
use gridkv_core::account::WorkBudget;
use gridkv_core::commands::failure::Failure;
use gridkv_core::commands::table::command_of;
use gridkv_core::commands::{Command, Flag};
use gridkv_core::pubsub::router::Publisher;
use gridkv_core::replies::shared::Deferred;
use gridkv_core::replies::{Complete, Replies};
use gridkv_core::reply_to::ReplyPart;
use gridkv_core::resp::{Arguments, Limits, Parser, Reply, Step};
use gridkv_core::shard::KEY_BYTES_MAX;
use gridkv_core::wait::DurablePoint;
use gridkv_net::ring::ConnectionId;
use smallvec::SmallVec;

use self::reads::Reads;
use self::run::Piecewise;
use self::transaction::Steps;
use crate::runtime::sockets::tls::Secure;
use crate::server::state::{ServerState, Sizes};
use crate::telemetry::requests::{HeldRequests, RequestStart};

pub(crate) use self::client::{Client, ReplyMode};

/// Number of requests that are parsed, hashed and prefetched before the first is executed.
const BATCH_COUNT: usize = 32;

/// Number of keys, and bytes of keys and values, that a command handles before it yields.
const KEY_COUNT_MAX: usize = 256;
const STEP_BYTES_MAX: usize = 1 << 20;

/// Maximum number of arguments of a command without keys, which runs in one step.
const ARGUMENT_COUNT_MAX: usize = 10_000;
/// The limit for a command that writes atomically. `MSET`, `MGET` and `DEL` run key by key.
const ATOMIC_ARGUMENT_COUNT_MAX: usize = 32_768;
/// The limit for a command on the fields of one hash. A field costs much less than a key.
const HASH_ARGUMENT_COUNT_MAX: usize = 262_144;

/// Initial and maximum number of replies from other cores that one connection may wait for.
const WINDOW_START: usize = 16;
const WINDOW_MAX: usize = 1_024;
/// Maximum expected total size of those replies, in bytes.
const WINDOW_BYTES: usize = 4 << 20;

/// Requests that are parsed together, with their keys' tokens.
#[derive(Default)]
pub(crate) struct ParsedRequests {
    requests: Vec<Parsed>,
}

/// A parsed request and its position in the input.
struct Parsed {
    arguments: Arguments,
    start: usize,
    end: usize,
    command: Option<&'static Command>,
    token: Token,
}

impl ParsedRequests {
    pub(crate) fn new() -> Self {
        let parsed = || Parsed {
            arguments: Arguments::new(),
            start: 0,
            end: 0,
            command: None,
            token: Token::MIN,
        };
        Self { requests: std::iter::repeat_with(parsed).take(BATCH_COUNT).collect() }
    }
}

/// The lifecycle state of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Serving,
    /// No more requests are served; the connection is closed when the replies are sent.
    Finishing,
    /// All replies are sent and the sending side is shut down. Input is discarded until the client
    /// disconnects or this deadline passes.
    Lingering(Instant),
}

/// The reason why [`Session::advance`] stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pause {
    /// All input was served.
    Input,
    /// Replies must first be sent, or arrive from other cores or tasks.
    Replies,
    /// A link to another core is full, the client publishes too fast, or clients are paused.
    Blocked,
    /// Too many requests are waiting in the core.
    Full,
    /// Unread replies exceed the core's limit, and this client has more than its share.
    UnreadLimit,
    /// The session has more to do, and yields to other connections.
    Yield,
}

/// The protocol, buffering and scheduling state of one client connection.
pub(crate) struct Session {
    pub(crate) client: Client,
    pub(super) connection: ConnectionId,
    pub(super) phase: Phase,
    pub(super) seal: Option<Box<Secure>>,
    pub(super) input: Vec<u8>,
    pub(super) input_ended: bool,
    /// True if reading is suspended until the buffered input has been served.
    pub(super) is_paused: bool,
    /// Membership in the server's `flush_queue`, `ready` and `stalled` lists.
    pub(super) is_queued: bool,
    pub(super) is_ready: bool,
    pub(super) is_stalled: bool,
    /// True if the session received pushes in this iteration.
    pub(super) is_notified: bool,
    /// Pushes that are waiting for the end of a reply.
    deferred: Deferred,
    pub(super) publisher: Publisher,
    /// Bytes of the output that is being sent.
    pub(super) sending_bytes: usize,
    /// Bytes of unread replies that the core has accounted to this session.
    pub(super) counted_bytes: usize,
    /// Set while it counts as unauthenticated, and the input bytes accounted as such.
    pub(super) is_pre_auth: bool,
    pub(super) pre_auth_bytes: usize,
    /// Bytes of the output being sent that the kernel had not accepted at the last check.
    pub(super) unsent_bytes: usize,
    /// The time when unsent replies last made progress.
    pub(super) output_moved_at: Instant,
    pub(super) replies: Replies<RequestStart, HeldRequests>,
    /// The WAL sync that the output is waiting for, as registered with the core.
    pub(super) held_for: Option<DurablePoint>,
    parser: Parser,
    piecewise: Option<Box<Piecewise>>,
    /// Requests to serve before further input, and a flag set while one of them is being served.
    steps: Option<Steps>,
    is_in_steps: bool,
    reads: Reads,
    /// The reply that must be complete before the next request starts.
    barrier: Option<u64>,
    /// True if all replies must be complete before the next request starts.
    awaits_all: bool,
    /// Maximum number of outstanding replies. Grows by one per reply, and shrinks for large ones.
    window: usize,
}

impl Session {
    pub(super) fn new(
        client: Client,
        connection: ConnectionId,
        seal: Option<Box<Secure>>,
        now: Instant,
    ) -> Self {
        Self {
            client,
            connection,
            phase: Phase::Serving,
            seal,
            input: Vec::new(),
            input_ended: false,
            is_paused: false,
            is_queued: false,
            is_ready: false,
            is_stalled: false,
            is_notified: false,
            deferred: Deferred::default(),
            publisher: Publisher::default(),
            sending_bytes: 0,
            counted_bytes: 0,
            is_pre_auth: false,
            pre_auth_bytes: 0,
            unsent_bytes: 0,
            output_moved_at: now,
            replies: Replies::default(),
            held_for: None,
            parser: Parser::new(),
            piecewise: None,
            steps: None,
            is_in_steps: false,
            reads: Reads::None,
            barrier: None,
            awaits_all: false,
            window: WINDOW_START,
        }
    }

    /// Serves as much of `input` as possible. It must start with the bytes left by the previous
    /// call. Returns the number of bytes consumed and the reason for stopping.
    pub(super) fn advance(&mut self, state: &mut ServerState, input: &[u8]) -> (usize, Pause) {
        let mut consumed = 0;
        loop {
            // The remaining requests of a transaction come before newer input.
            if let Some(mut steps) = self.steps.take() {
                self.is_in_steps = true;
                let level = std::mem::replace(&mut self.client.level, steps.level);
                let (served_bytes, pause) = self.serve(state, &steps.bytes[steps.at..]);
                self.client.level = level;
                self.is_in_steps = false;
                steps.at += served_bytes;
                // The last one may be declined and rerun, and no push may precede its reply.
                if steps.at < steps.bytes.len() || self.barrier.is_some() {
                    self.steps = Some(steps);
                    return (consumed, if self.barrier.is_some() { Pause::Replies } else { pause });
                }
                self.end_request();
            }
            let (served_bytes, pause) = self.serve(state, &input[consumed..]);
            consumed += served_bytes;
            if self.steps.is_none() {
                return (consumed, pause);
            }
        }
    }

    /// Parses and executes batches of requests from `input`. Returns the same as `advance`.
    fn serve(&mut self, state: &mut ServerState, input: &[u8]) -> (usize, Pause) {
        let mut consumed = 0;
        loop {
            if self.steps.is_some() {
                return (consumed, Pause::Yield);
            }
            // A command that changes users ends its batch.
            if self.phase != Phase::Serving || !self.refresh_user(state) {
                return (input.len(), Pause::Input);
            }
            // With no input left, avoid pausing the socket, which costs two ring operations.
            if consumed == input.len() && self.barrier.is_some() {
                return (consumed, Pause::Input);
            }
            if let Some(pause) = self.pause_reason(state) {
                self.parser = Parser::new();
                return (consumed, pause);
            }
            if let Some(piecewise) = &self.piecewise {
                let (command, key) = piecewise.next(&input[consumed..]);
                let token = state.core.shards.token_key().token(key);
                if let Some(pause) = state.admission_pause(command, token) {
                    return (consumed, pause);
                }
                let Some(len) = self.advance_piecewise(state, &input[consumed..]) else {
                    return (consumed, Pause::Yield);
                };
                consumed += len;
                self.end_request();
                continue;
            }
            let mut batch = std::mem::take(&mut state.batch);
            let (count, parsed_to, stop) = self.parse(state, input, consumed, &mut batch);
            let served = self.execute(state, input, &mut batch.requests[..count]);
            state.batch = batch;
            self.send_reads(state);
            if let Some((served_to, pause)) = served {
                // Only part of the batch has run. The rest is parsed again when it can proceed.
                self.parser = Parser::new();
                consumed = served_to;
                match pause {
                    Some(pause) => return (consumed, pause),
                    None => continue,
                }
            }
            consumed = parsed_to;
            match stop {
                Stop::BatchFull => {}
                Stop::Incomplete => return (consumed, Pause::Input),
                Stop::Failed(failure) => {
                    state.counters.protocol_errors += 1;
                    self.fail_connection(&failure);
                }
            }
        }
    }

    /// Returns the reason why no request of any kind may start now.
    #[inline]
    fn pause_reason(&self, state: &ServerState) -> Option<Pause> {
        if self.piecewise.as_ref().is_some_and(|it| it.has_one_reply()) {
            // A command must not wait for its own reply, which is short.
            return None;
        }
        let waiting_count = self.replies.waiting_count();
        let must_wait = self.barrier.is_some() || (self.awaits_all && waiting_count > 0);
        if must_wait || self.is_full(state) {
            return Some(Pause::Replies);
        }
        let limit = state.settings.waiting_limit;
        let exceeds_share = state.unread.must_pause(self.private_bytes(), limit);
        exceeds_share.then_some(Pause::UnreadLimit)
    }

    /// Returns true if a session that paused for its replies can resume.
    pub(super) fn can_resume(&self, state: &ServerState) -> bool {
        self.pause_reason(state).is_none()
    }

    /// Returns true if the buffered and outstanding replies allow no further request.
    #[inline]
    fn is_full(&self, state: &ServerState) -> bool {
        let expected_bytes = state.bytes_of_values(self.replies.waiting_value_count());
        self.replies.waiting_count() >= self.window
            || self.unread_bytes().saturating_add(expected_bytes) >= state.settings.output_limit
    }

    /// Parses requests from `consumed` on, hashes their keys, and prefetches their records.
    /// Returns the number of requests, the offset after the last, and the reason for stopping.
    fn parse(
        &mut self,
        state: &ServerState,
        input: &[u8],
        mut consumed: usize,
        batch: &mut ParsedRequests,
    ) -> (usize, usize, Stop) {
        let limits = self.limits(state);
        let token_key = state.core.shards.token_key();
        let mut count = 0;
        let mut tokens: SmallVec<[Token; BATCH_COUNT]> = SmallVec::new();
        let stop = loop {
            if count == BATCH_COUNT {
                break Stop::BatchFull;
            }
            let parsed = &mut batch.requests[count];
            match self.parser.parse(&input[consumed..], &limits, &mut parsed.arguments) {
                Ok(Step::Request { consumed: len }) => {
                    let request = &input[consumed..consumed + len];
                    parsed.start = consumed;
                    consumed += len;
                    parsed.end = consumed;
                    count += 1;
                    let arguments = &parsed.arguments;
                    let subcommand = || (arguments.len() > 1).then(|| arguments.get(1, request));
                    parsed.command = command_of(arguments.get(0, request), subcommand);
                    match parsed.command {
                        Some(command) if !command.is_barrier() => {
                            let argument_count = parsed.arguments.len();
                            if !command.takes(argument_count) {
                                continue;
                            }
                            let key = parsed.arguments.get(command.keys.first, request);
                            parsed.token = token_key.token(key);
                            tokens.push(parsed.token);
                            if argument_count > KEY_COUNT_MAX {
                                break Stop::BatchFull;
                            }
                        }
                        _ => break Stop::BatchFull,
                    }
                }
                Ok(Step::Empty { consumed: len }) => consumed += len,
                Ok(Step::Incomplete { .. }) => {
                    let rest = &input[consumed..];
                    break self.oversized_key(rest).map_or(Stop::Incomplete, Stop::Failed);
                }
                Err(error) => break Stop::Failed(Failure::text(format!("ERR {error}"))),
            }
        };
        if tokens.len() > 1 {
            state.core.shards.prefetch(&tokens);
        }
        (count, consumed, stop)
    }

    /// See [`Parser::announced_len`].
    pub(super) fn announced_len(&self) -> usize {
        self.parser.announced_len()
    }

    fn limits(&self, state: &ServerState) -> Limits {
        let bulk_bytes_max = state.settings.max_value.max(KEY_BYTES_MAX);
        let limits = Limits::new(bulk_bytes_max, state.settings.input_limit);
        if self.client.is_authenticated { limits } else { limits.unauthenticated() }
    }

    /// Returns an error if an incomplete request announces a key that is too long.
    fn oversized_key(&self, rest: &[u8]) -> Option<Failure> {
        let (index, len, name) = self.parser.pending(rest)?;
        if len <= KEY_BYTES_MAX || index == 0 {
            return None;
        }
        let command = command_of(name, || None)?;
        let is_key =
            command.key_indexes(usize::MAX / 2).take_while(|it| *it <= index).any(|it| it == index);
        is_key.then(|| {
            Failure::text(format!(
                "ERR key of {len} bytes is longer than the {KEY_BYTES_MAX} allowed"
            ))
        })
    }

    /// Executes requests. Returns `None` if all were started. Otherwise returns the offset of the
    /// first that was not, and the reason to pause unless it is one of this connection's replies.
    fn execute(
        &mut self,
        state: &mut ServerState,
        input: &[u8],
        requests: &mut [Parsed],
    ) -> Option<(usize, Option<Pause>)> {
        for parsed in requests {
            if self.phase != Phase::Serving {
                return None;
            }
            let joins_reads = self.joins_reads(state, parsed.command, parsed.arguments.len());
            if self.pause_reason(state).is_some() {
                return Some((parsed.start, None));
            }
            if state.core.effort().is_spent() {
                return Some((parsed.start, Some(Pause::Yield)));
            }
            if let Some(command) = parsed.command
                && let Some(pause) = state.admission_pause(command, parsed.token)
            {
                return Some((parsed.start, Some(pause)));
            }
            if state.routing.router.is_congested()
                && parsed.command.is_some_and(|it| self.is_throttled(state, it))
            {
                return Some((parsed.start, Some(Pause::Blocked)));
            }
            self.awaits_all = !joins_reads && self.must_await_all(state, parsed);
            if self.awaits_all {
                return Some((parsed.start, None));
            }
            let request = &input[parsed.start..parsed.end];
            let arguments: SmallVec<[&[u8]; 8]> = parsed.arguments.iter(request).collect();
            state.counters.commands += 1;
            state.core.effort().add(WorkBudget::REQUEST + request.len());
            self.replies.begin();
            let Some(command) = parsed.command.filter(|it| !it.has(Flag::Internal)) else {
                self.refuse_unknown(state, &arguments);
                self.end_request();
                continue;
            };
            self.client.last_command = command.name;
            let (bytes_before, errors_before) = (self.replies.len(), state.counters.errors.total);
            self.check_and_admit(state, (command, parsed.token), &arguments, request.len());
            let reply_bytes = self.replies.len().saturating_sub(bytes_before);
            let has_failed = state.counters.errors.total > errors_before;
            state.recorder.requests.end(request.len(), reply_bytes, has_failed);
            let sizes = Sizes { request_bytes: request.len(), reply_bytes };
            state.log_if_large(sizes, &arguments, &self.client);
            if let Some(key) = arguments.get(command.keys.first).filter(|_| command.keys.first > 0)
            {
                state.recorder.requests.hot_keys.record(
                    parsed.token,
                    key,
                    reply_bytes.max(request.len()),
                );
            }
            if let Some(piecewise) = &mut self.piecewise {
                // The request stays at the front of the input until it is complete.
                drop(arguments);
                piecewise.request = std::mem::take(&mut parsed.arguments);
                piecewise.len = parsed.end - parsed.start;
                return Some((parsed.start, None));
            }
            self.end_request();
        }
        None
    }

    /// Checks a request's preconditions and permissions, and starts it if they are met.
    #[inline]
    fn check_and_admit(
        &mut self,
        state: &mut ServerState,
        (command, token): (&'static Command, Token),
        arguments: &[&[u8]],
        request_bytes: usize,
    ) {
        if let Some(failure) = self.precheck(command, arguments.len()) {
            self.refuse(state, &failure);
        } else if (!self.client.user.is_free() || command.has_channels())
            && let Err(denied) = self.client.user.check(command, arguments)
        {
            self.deny(state, denied);
        } else {
            state.recorder.requests.begin(command);
            let header = self.header(command, token);
            if self.client.tracking.is_none() {
                self.admit(state, header, command, arguments, request_bytes);
            } else {
                self.admit_tracked(state, header, arguments, request_bytes);
            }
        }
    }

    /// Returns true if all earlier requests must complete first. Tasks and transactions reach other
    /// cores by separate paths and could otherwise overtake them.
    #[inline]
    fn must_await_all(&self, state: &ServerState, parsed: &Parsed) -> bool {
        let may_overtake = |command: &Command| {
            command.may_overtake() || reads::is_isolated(state, command, parsed.arguments.len())
        };
        self.replies.waiting_count() > 0
            && (self.is_in_steps || parsed.command.is_some_and(may_overtake))
    }

    /// Called when all parts of a request have started.
    fn end_request(&mut self) {
        if matches!(self.reads, Reads::Declined) {
            self.reads = Reads::None;
        }
        // To the client, all replayed requests are one request.
        if self.is_in_steps || self.steps.is_some() {
            return;
        }
        if !self.deferred.is_empty() {
            self.deferred.release(&mut self.replies);
        }
        if let Some(tracking) = &mut self.client.tracking {
            tracking.is_exception &=
                self.client.multi.is_some() || self.client.last_command == "client|caching";
        }
        match self.client.reply_mode {
            ReplyMode::SkipNext => self.client.reply_mode = ReplyMode::Skip,
            ReplyMode::Skip => self.client.reply_mode = ReplyMode::On,
            ReplyMode::On | ReplyMode::Off => {}
        }
        if self.client.wants_close && self.phase == Phase::Serving {
            self.phase = Phase::Finishing;
        }
    }

    /// Delivers part of a reply from another core, the disk or a task.
    pub(super) fn deliver(
        &mut self,
        sequence: u64,
        part: ReplyPart,
        bytes: &[u8],
    ) -> Option<Complete<RequestStart>> {
        let expected = WINDOW_BYTES / bytes.len().max(1);
        self.window = (self.window + 1).min(WINDOW_MAX).min(expected.max(1));
        let complete = self.replies.deliver(sequence, part, bytes);
        if complete.is_some() && self.barrier == Some(sequence) {
            self.barrier = None;
        }
        complete
    }

    /// Delivers the complete reply of a task.
    pub(super) fn deliver_pieces(
        &mut self,
        sequence: u64,
        pieces: Vec<Vec<u8>>,
    ) -> Complete<RequestStart> {
        if self.barrier == Some(sequence) {
            self.barrier = None;
        }
        self.replies.deliver_pieces(sequence, pieces)
    }

    /// Reloads the client's user if the user table has changed. Returns `false` if the client is
    /// being disconnected.
    #[inline]
    pub(super) fn refresh_user(&mut self, state: &ServerState) -> bool {
        if state.shared.users.version() != self.client.users_version {
            self.look_up_user(state);
        }
        self.phase == Phase::Serving
    }

    #[cold]
    fn look_up_user(&mut self, state: &ServerState) {
        self.client.users_version = state.shared.users.version();
        match state.shared.users.get(&self.client.user.name) {
            Some(user) if user.is_on => {
                self.client.user = user;
                if !state.feed.permits_subscriptions(&self.client) {
                    let message = "NOPERM the user no longer has access to a channel";
                    self.fail_connection(&Failure::text(message));
                }
            }
            _ if !self.client.is_authenticated => {}
            _ => {
                self.fail_connection(&Failure::text("ERR the user of this connection was removed"));
            }
        }
    }

    fn is_mute(&self) -> bool {
        matches!(self.client.reply_mode, ReplyMode::Off | ReplyMode::Skip)
    }

    /// Writes a reply, unless `CLIENT REPLY` suppresses it.
    #[inline]
    fn reply(&mut self, write: impl FnOnce(&mut Reply<'_>)) {
        if !self.is_mute() {
            write(&mut Reply::new(self.replies.buffer(), self.client.protocol));
        }
    }

    /// Stops starting new requests. A multi-step request in progress completes first.
    pub(super) fn finish(&mut self) {
        self.client.wants_close = true;
        if self.phase == Phase::Serving && self.steps.is_none() && self.piecewise.is_none() {
            self.phase = Phase::Finishing;
        }
    }

    /// Sends an error and then closes the connection.
    pub(super) fn fail_connection(&mut self, failure: &Failure) {
        Reply::new(self.replies.buffer(), self.client.protocol).error(failure);
        self.parser = Parser::new();
        // An incomplete reply could never be sent, and would block the error behind it.
        let is_stuck = self.piecewise.take().is_some_and(|it| it.has_one_reply());
        self.steps = None;
        self.phase =
            if is_stuck { Phase::Lingering(self.client.active_at) } else { Phase::Finishing };
    }

    /// Returns true if no request is running and all output has been sent.
    pub(super) fn is_finished(&self) -> bool {
        self.piecewise.is_none() && self.steps.is_none() && self.replies.is_drained()
    }

    /// Returns the time since which the client has neither read nor sent anything. Sending counts
    /// because a pipelining client may read no replies until it has sent everything.
    pub(super) fn inactive_since(&self) -> Instant {
        self.output_moved_at.max(self.client.active_at)
    }

    /// Returns the bytes of replies that the client has not read.
    pub(crate) fn unread_bytes(&self) -> usize {
        self.queued_bytes() + self.sending_bytes
    }

    /// Returns the unread bytes that are not being sent yet.
    pub(super) fn queued_bytes(&self) -> usize {
        self.replies.len() + self.deferred.len()
    }

    /// Like [`Session::unread_bytes`], excluding frames shared with other subscribers.
    pub(super) fn private_bytes(&self) -> usize {
        self.replies.private_bytes() + self.deferred.private_bytes() + self.sending_bytes
    }

    /// Returns the memory held for the client, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let steps_bytes = self.steps.as_ref().map_or(0, |steps| steps.bytes.len());
        let session_bytes =
            size_of::<Self>() + self.input.capacity() + self.deferred.private_bytes() + steps_bytes;
        session_bytes + self.replies.memory_bytes() + self.sending_bytes
    }
}

/// The reason why parsing a batch stopped.
enum Stop {
    BatchFull,
    Incomplete,
    Failed(Failure),
}
