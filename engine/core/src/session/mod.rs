//! A client connection: bytes in, replies out. It parses requests, lets `plan` choose their routes, and
//! queues their replies. A [`Host`] supplies the core, the users and the administrative commands.
//!
//! # Invariants
//!
//! - Requests of one connection start and are replied to in order. Those on the same key also
//!   execute in order, and announcements [follow earlier data writes](crate::machine::write_order).
//! - A write that has started completes, whatever happens to its connection.
//! - A client may pipeline all its requests before reading a reply. Buffered and outstanding
//!   replies are limited by `output_limit`; beyond it no request is served, and soon none is read.
//!   If all clients together leave too much unread, those above their share pause earlier.
//! - A single reply above `request_memory` too closes the connection.
//! - A connection's requests are served in steps of bounded work ([`WorkBudget`]).
//! - A malformed request closes the connection, after an error that gives the reason.

mod admission;
mod blocked;
mod deferred;
mod host;
mod lifecycle;
mod merged;
mod once;
mod order;
mod plan;
mod pubsub;
mod receive;
mod run;
mod simple;
mod slot_transaction;
mod split;
mod state;
mod transaction;

use gridkv_cluster::quorum::Level;
use gridkv_cluster::{Slot, Token};
use smallvec::SmallVec;

use self::admission::admission_pause;
use self::merged::Merged;
use self::run::IncrementalCommand;
use self::state::blocked::Blocked;
use self::state::held::{Held, RunningSplit};
use crate::KEY_BYTES_MAX;
use crate::account::WorkBudget;
use crate::commands::table::resolve;
use crate::exec::{Command, Flag, Run};
use crate::machine::affinity::Affinity;
use crate::machine::write_order::DataWrites;
use crate::pubsub::router::Publisher;
use crate::replies::ReplyQueue;
use crate::replies::shared::DeferredPushes;
use crate::resp::failure::Failure;
use crate::resp::{Arguments, Limits, Parser, Reply, Step};
use crate::wait::DurablePoint;

pub use self::admission::parse_level;
pub use self::blocked::TIMEOUT_MAX;
pub use self::deferred::{deliver_owned_part, deliver_part, publish_attached};
pub use self::host::observer::{Counter, Observer, RequestOutcome};
pub use self::host::{Confirmation, HandlerKind, Host, HostTypes, SessionSettings};
pub use self::state::SessionContext;
pub use self::state::blocked::{BlockedClients, FIRST_PART};
pub use self::state::client::{Client, ClientProfile, ReplyMode, Tracking};
pub use self::state::input::Input;
pub use self::state::multi::{Multi, Watches};

/// The share of `request_memory` that an argument takes, apart from its bytes.
const ARGUMENT_BYTES: usize = 64;

/// Number of requests that are parsed, hashed and prefetched before the first is executed.
const BATCH_COUNT_MAX: usize = 32;
/// A longer request ends its batch. It often has to wait, and those behind it would be parsed again.
const BATCHED_ARGUMENTS_MAX: usize = 16;

/// Number of keys, and bytes of keys and values, that a command handles before it yields.
const STEP_KEYS_MAX: usize = 256;
const STEP_BYTES_MAX: usize = 1 << 20;

/// Initial and maximum number of replies from other cores that one connection may wait for.
const WINDOW_INITIAL: usize = 16;
const WINDOW_MAX: usize = 1_024;
/// Maximum expected total size of those replies, in bytes.
const WINDOW_BYTES: usize = 4 << 20;

/// Maximum requests of one client in flight, if the last can return a whole collection.
const COLLECTION_READ_COUNT_MAX: usize = 16;

/// An unauthenticated client is not served while it has this many bytes of unread replies.
const PRE_AUTH_OUTPUT_BYTES: usize = 4 << 10;

/// Requests that are parsed together, with their keys' tokens.
#[derive(Default)]
struct ParsedBatch {
    requests: Vec<ParsedRequest>,
}

/// A parsed request and its position in the input.
struct ParsedRequest {
    arguments: Arguments,
    start: usize,
    end: usize,
    command: Option<&'static Command>,
    token: Token,
}

impl ParsedBatch {
    fn new() -> Self {
        let parsed = || ParsedRequest {
            arguments: Arguments::new(),
            start: 0,
            end: 0,
            command: None,
            token: Token::MIN,
        };
        Self { requests: std::iter::repeat_with(parsed).take(BATCH_COUNT_MAX).collect() }
    }
}

/// The reason why parsing a batch stopped.
enum ParseEnd {
    /// The batch is full, or its last request must run before the next one is parsed.
    BatchFull,
    Incomplete,
    Failed(Failure),
}

/// A batch stopped before its end. The offset is that of the request at which to resume.
enum EarlyStop {
    /// The state of the session determines whether it can continue.
    Recheck(usize),
    Pause(usize, Pause),
}

/// The lifecycle state of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase<Time> {
    /// Requests are served.
    Serving,
    /// No more requests are served; the connection is closed when the replies are sent.
    Closing,
    /// All replies are sent and the sending side is shut down. Input is discarded until the client
    /// disconnects or this deadline passes.
    Lingering(Time),
}

/// The reason why a session has stopped serving its input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pause {
    /// All input was served.
    NeedsInput,
    /// Replies must first be sent, or arrive from other cores or tasks.
    AwaitsReplies,
    /// A link to another core is full, the client publishes too fast, or clients are paused.
    Blocked,
    /// Too many requests are waiting in the core.
    CoreFull,
    /// Unread replies exceed the core's limit, and this client has more than its share.
    UnreadLimit,
    /// The session has more to do, and yields to other connections.
    Yield,
}

/// The protocol state of one client connection. A driver repeats these steps:
///
/// 1. Pass in received bytes ([`Session::receive`]). After a [`Pause`] other than
///    [`Pause::NeedsInput`], call [`Session::serve_buffered`] once its reason has ended.
/// 2. Deliver the outputs of the core and the replies of tasks ([`deliver_part`],
///    [`Session::deliver_chunks`], [`Session::on_remainder`]).
/// 3. Send the output of [`Session::replies`]. If a log holds it back, call [`Session::await_log`].
pub struct Session<H: HostTypes> {
    /// The settings and the transaction of its client.
    pub client: Client<H>,
    /// Identifies the session in the outputs of its core.
    pub connection: H::Connection,
    /// The driver's own state of the connection.
    pub transport: H::Transport,
    /// Whether requests are still served.
    pub phase: Phase<H::Time>,
    /// The bytes that have not been served.
    pub input: Input,
    /// Bytes received on this core, excluding those read directly into a large buffer.
    received_bytes: usize,
    /// True once the input has ended.
    pub is_eof: bool,
    /// True once the connection is closed, while the session completes its work.
    pub is_detached: bool,
    /// True if the client should use another node.
    pub is_dismissed: bool,
    /// The errors that a dismissed client will not see.
    withheld: Vec<(u64, Vec<u8>)>,
    /// True once the cores have been told that it waits for no majority.
    pub has_left: bool,
    /// True if reading is suspended until the buffered input has been served.
    pub is_paused: bool,
    /// Pushes that are waiting for the end of a reply.
    deferred_pushes: DeferredPushes,
    /// Throttles its published messages.
    pub publisher: Publisher,
    /// The messages that its next change of subscriptions must follow.
    earlier_messages: Option<pubsub::EarlierMessages>,
    /// Bytes of the output that is being sent.
    pub sending_bytes: usize,
    /// The part of `sending_bytes` that refers to stored values.
    pub sending_referenced_bytes: usize,
    /// The replies, in the order of their requests.
    pub replies: ReplyQueue<H::Start, H::Held>,
    /// The WAL sync that the session is waiting for, as registered with the core. The driver clears it
    /// when that is resolved.
    pub awaited_hold: Option<DurablePoint>,
    /// Finds the core that owns most of its keys.
    pub affinity: Affinity,
    /// True while the connection is being drained for a move to another core.
    pub is_moving: bool,
    /// The latest request that was forwarded to another core since the driver took this.
    pub last_forwarded: Option<u64>,
    parser: Parser,
    incremental: Option<Box<IncrementalCommand>>,
    /// The client's own level, while a request of `GRIDKV WITH` starts.
    outer_level: Option<Level>,
    /// Requests that are being merged, and those that the core has returned.
    merged: Option<Merged>,
    remainder: Option<Merged>,
    blocked: Option<Box<Blocked<H>>>,
    split: Option<Box<RunningSplit>>,
    /// The data writes that announcements must follow, and the log position of the latest local one.
    writes: DataWrites,
    last_local_write: Option<DurablePoint>,
    held: Option<Box<Held>>,
    /// The reply that must be complete before the next request starts.
    barrier: Option<u64>,
    /// True if all replies must be complete before the next request starts.
    awaits_all: bool,
    /// The slot of all requests in flight, while the next reply has this sequence number.
    pipelined_slot: Option<(Slot, u64)>,
    /// Maximum number of outstanding replies. Grows by one per reply, and shrinks for large ones.
    window: usize,
}

impl<H: Host> Session<H> {
    /// Creates the session of a connection that has no input yet.
    pub fn new(client: Client<H>, connection: H::Connection, transport: H::Transport) -> Self {
        Self {
            client,
            connection,
            phase: Phase::Serving,
            transport,
            input: Input::default(),
            received_bytes: 0,
            affinity: Affinity::default(),
            is_moving: false,
            last_forwarded: None,
            is_eof: false,
            is_detached: false,
            is_dismissed: false,
            has_left: false,
            withheld: Vec::new(),
            is_paused: false,
            deferred_pushes: DeferredPushes::default(),
            publisher: Publisher::default(),
            earlier_messages: None,
            sending_bytes: 0,
            sending_referenced_bytes: 0,
            replies: ReplyQueue::default(),
            awaited_hold: None,
            parser: Parser::new(),
            incremental: None,
            outer_level: None,
            merged: None,
            remainder: None,
            blocked: None,
            split: None,
            writes: DataWrites::default(),
            last_local_write: None,
            held: None,
            barrier: None,
            awaits_all: false,
            pipelined_slot: None,
            window: WINDOW_INITIAL,
        }
    }

    /// Serves as much of `input` as possible. It must start with the bytes left by the previous
    /// call. Returns the number of bytes consumed and the reason for stopping.
    pub(super) fn advance(&mut self, host: &mut H, input: &[u8]) -> (usize, Pause) {
        if self.has_background_work() {
            self.release_held(host);
            self.advance_split(host);
        }
        let (consumed, pause) = self.serve(host, input);
        self.flush_merged(host);
        if self.has_background_work()
            && (host.core().budget().is_spent() || self.split_awaits_messages())
        {
            return (consumed, Pause::Yield);
        }
        (
            consumed,
            if host.context().awaits_users && self.split.is_some() {
                Pause::Blocked
            } else {
                pause
            },
        )
    }

    /// Parses and executes batches of requests from `input`. Returns the same as `advance`.
    fn serve(&mut self, host: &mut H, input: &[u8]) -> (usize, Pause) {
        let mut consumed = 0;
        loop {
            // A command that changes users ends its batch.
            if (self.phase != Phase::Serving || !self.refresh_user(host))
                && !self.has_started_work()
            {
                return (input.len(), Pause::NeedsInput);
            }
            // With no input left, avoid pausing the socket, which costs two ring operations.
            if consumed == input.len()
                && self.remainder.is_none()
                && (self.barrier.is_some() || self.replies.waiting_count() >= self.window)
            {
                return (consumed, Pause::NeedsInput);
            }
            if let Some(pause) = self.pause_reason(host) {
                self.parser = Parser::new();
                return (consumed, pause);
            }
            if let Some(remainder) = self.remainder.take() {
                self.resume_remainder(host, remainder);
                continue;
            }
            if let Some(incremental) = &self.incremental {
                let (command, key) = incremental.next(&input[consumed..]);
                let token = self.token_of(host, key);
                if let Some(pause) = admission_pause(host, command, token) {
                    return (consumed, pause);
                }
                let Some(len) = self.advance_incremental(host, &input[consumed..]) else {
                    return (consumed, Pause::Yield);
                };
                consumed += len;
                self.end_request();
                continue;
            }
            if consumed == input.len() {
                return (consumed, Pause::NeedsInput);
            }
            if let len @ 1.. = self.serve_simple(host, &input[consumed..]) {
                consumed += len;
                continue;
            }
            let mut batch = std::mem::take(&mut host.context_mut().batch);
            let (count, parsed_to, stop) = self.parse(host, input, consumed, &mut batch);
            let early_stop = self.execute(host, input, &mut batch.requests[..count]);
            host.context_mut().batch = batch;
            if let Some(early_stop) = early_stop {
                // Only part of the batch has run. The rest is parsed again when it can proceed.
                self.parser = Parser::new();
                match early_stop {
                    EarlyStop::Pause(offset, pause) => return (offset, pause),
                    EarlyStop::Recheck(offset) => consumed = offset,
                }
                continue;
            }
            consumed = parsed_to;
            match stop {
                ParseEnd::BatchFull => {}
                ParseEnd::Incomplete => return (consumed, Pause::NeedsInput),

                ParseEnd::Failed(failure) => {
                    host.count(Counter::ProtocolErrors);
                    self.fail_connection(&failure);
                }
            }
        }
    }

    /// Returns the reason why no request of any kind may start now.
    #[inline]
    fn pause_reason(&self, host: &H) -> Option<Pause> {
        if self.is_within_write() {
            // A command must not wait for its own reply, which is short.
            return None;
        }
        let waiting_count = self.replies.waiting_count();
        let must_wait = if self.remainder.is_some() {
            // The outstanding replies are its own.
            self.unread_bytes() >= host.settings().output_limit
        } else {
            self.barrier.is_some()
                || (self.awaits_all && waiting_count > 0)
                || (self.is_moving && self.incremental.is_none())
                || self.is_full(host)
        };
        if must_wait {
            return Some(if self.client.is_blocked {
                Pause::NeedsInput
            } else {
                Pause::AwaitsReplies
            });
        }
        if host.context().awaits_users {
            return Some(Pause::Blocked);
        }
        let limit = host.settings().waiting_limit;
        let exceeds_share = host.context().unread.must_pause(self.private_bytes(), limit);
        exceeds_share.then_some(Pause::UnreadLimit)
    }

    /// Returns true if a session that paused for its replies can resume.
    pub fn can_resume(&self, host: &H) -> bool {
        self.pause_reason(host).is_none()
    }

    /// Returns true if only the unread replies of the core's clients keep this session paused.
    pub fn awaits_slow_readers(&self, host: &H) -> bool {
        self.pause_reason(host) == Some(Pause::UnreadLimit)
    }

    /// Returns true if the buffered and outstanding replies allow no further request.
    #[inline]
    fn is_full(&self, host: &H) -> bool {
        let expected_bytes = host.expected_bytes(self.replies.waiting_value_count());
        // Until short replies have widened the window, assume that values are large.
        self.replies.waiting_count() >= self.window
            || (self.window <= WINDOW_INITIAL && expected_bytes >= WINDOW_BYTES)
            || self.unread_bytes().saturating_add(expected_bytes) >= host.settings().output_limit
            || (!self.client.is_authenticated && self.unread_bytes() >= PRE_AUTH_OUTPUT_BYTES)
    }

    /// Parses requests from `consumed` on, hashes their keys, and prefetches their records.
    /// Returns the number of requests, the offset after the last, and the reason for stopping.
    fn parse(
        &mut self,
        host: &H,
        input: &[u8],
        mut consumed: usize,
        batch: &mut ParsedBatch,
    ) -> (usize, usize, ParseEnd) {
        let limits = self.limits(host);
        let mut count = 0;
        let mut tokens: SmallVec<[Token; BATCH_COUNT_MAX]> = SmallVec::new();
        let stop = loop {
            if count == BATCH_COUNT_MAX {
                break ParseEnd::BatchFull;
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
                    parsed.command = resolve(arguments.get(0, request), subcommand);
                    let Some(command) = parsed.command.filter(|it| !it.is_barrier()) else {
                        break ParseEnd::BatchFull;
                    };
                    if command.accepts_arity(arguments.len()) {
                        parsed.token =
                            self.token_of(host, arguments.get(command.keys.first, request));
                        tokens.push(parsed.token);
                        if arguments.len() > BATCHED_ARGUMENTS_MAX {
                            break ParseEnd::BatchFull;
                        }
                    }
                }
                Ok(Step::Empty { consumed: len }) => consumed += len,
                Ok(Step::Incomplete { .. }) => {
                    let rest = &input[consumed..];
                    break self.oversized_key(rest).map_or(ParseEnd::Incomplete, ParseEnd::Failed);
                }
                Err(error) => break ParseEnd::Failed(Failure::text(format!("ERR {error}"))),
            }
        };
        // A transaction prefetches its own records when it runs.
        if tokens.len() > 1 && self.client.multi.is_none() {
            host.core().shards.prefetch(&tokens);
        }
        (count, consumed, stop)
    }

    fn limits(&self, host: &H) -> Limits {
        let bulk_bytes_max = host.value_bytes_max().max(KEY_BYTES_MAX);
        let limits = Limits {
            multibulk_count_max: (host.request_bytes_max() / ARGUMENT_BYTES).max(1 << 20),
            ..Limits::new(bulk_bytes_max, host.settings().input_limit)
        };
        if self.client.is_authenticated { limits } else { limits.unauthenticated() }
    }

    /// Returns an error if an incomplete request announces a key that is too long.
    fn oversized_key(&self, rest: &[u8]) -> Option<Failure> {
        let (index, len, name) = self.parser.pending_argument(rest)?;
        if len <= KEY_BYTES_MAX || index == 0 {
            return None;
        }
        let command = resolve(name, || None)?;
        // Assume more arguments than any request has, so that every key position is listed.
        let mut key_indexes = command.key_indexes(usize::MAX / 2).take_while(|it| *it <= index);
        let message =
            || format!("ERR key of {len} bytes is longer than the {KEY_BYTES_MAX} allowed");
        key_indexes.any(|it| it == index).then(|| Failure::text(message()))
    }

    /// Executes requests. Returns `None` if all were started, or if the session is closing.
    fn execute(
        &mut self,
        host: &mut H,
        input: &[u8],
        requests: &mut [ParsedRequest],
    ) -> Option<EarlyStop> {
        for parsed in requests {
            if self.phase != Phase::Serving {
                return None;
            }
            if self.pause_reason(host).is_some() {
                return Some(EarlyStop::Recheck(parsed.start));
            }
            let request = &input[parsed.start..parsed.end];
            let is_wrapper = parsed.command.is_some_and(|it| matches!(it.run, Run::WithLevel));
            let level = is_wrapper.then(|| self.unwrap_level(host, parsed, request)).flatten();
            if let Some(pause) = self.backpressure(host, parsed) {
                return Some(EarlyStop::Pause(parsed.start, pause));
            }
            let mut keys = Vec::new();
            let mut arguments: SmallVec<[&[u8]; 8]> = parsed.arguments.iter(request).collect();
            let qualified = parsed
                .command
                .map_or(Ok(()), |it| self.qualify(host, it, &mut arguments, &mut keys));
            let valid = parsed.command.filter(|_| qualified.is_ok());
            self.awaits_all = !self.merge_or_flush(host, valid, &arguments)
                && self.must_await_all(host, parsed.command, &arguments, level.is_some());
            if self.awaits_all || self.barrier.is_some() {
                return Some(EarlyStop::Recheck(parsed.start));
            }
            let overtaking = valid.filter(|it| it.may_overtake());
            if overtaking.is_some_and(|it| self.must_await_log(host, it, &arguments)) {
                return Some(EarlyStop::Pause(parsed.start, Pause::AwaitsReplies));
            }
            if let Some(command) = overtaking.filter(|it| it.changes_subscriptions())
                && self.client.multi.is_none()
                && let Some(pause) = self.await_earlier_messages(host, command)
            {
                return Some(EarlyStop::Pause(parsed.start, pause));
            }
            if overtaking.is_some_and(|it| self.must_move_to_wait(host, it, &arguments)) {
                return Some(EarlyStop::Pause(parsed.start, Pause::Yield));
            }
            host.count(Counter::Requests);
            host.core().budget().add(WorkBudget::REQUEST + request.len());
            self.replies.begin();
            let Some(command) = parsed.command.filter(|it| !it.has(Flag::Internal)) else {
                self.reject_unknown(host, &arguments);
                self.end_request();
                continue;
            };
            self.outer_level = level.map(|it| std::mem::replace(&mut self.client.consistency, it));
            self.start(host, (command, parsed.token), &arguments, qualified, request.len());
            if let Some(incremental) = &mut self.incremental {
                // The request stays at the front of the input until it is complete.
                drop(arguments);
                incremental.request = std::mem::take(&mut parsed.arguments);
                incremental.len = parsed.end - parsed.start;
                return Some(EarlyStop::Recheck(parsed.start));
            }
            self.end_request();
        }
        None
    }

    /// Starts a request of `request_bytes` unless its keys are not `qualified`, and records it.
    #[inline(always)]
    fn start(
        &mut self,
        host: &mut H,
        (command, token): (&'static Command, Token),
        arguments: &[&[u8]],
        qualified: Result<(), Failure>,
        request_bytes: usize,
    ) {
        self.client.last_command = Some(command);
        host.on_received(&mut self.client, command, arguments);
        let (bytes_before, errors_before) = (self.replies.len(), host.error_count());
        match qualified {
            Ok(()) => self.check_and_admit(host, (command, token), arguments, request_bytes),
            Err(failure) => self.reject(host, &failure),
        }
        let outcome = RequestOutcome {
            request_bytes,
            reply_bytes: self.replies.len().saturating_sub(bytes_before),
            has_failed: host.error_count() > errors_before,
        };
        host.on_started(&self.client, command, token, arguments, outcome);
    }

    /// Returns the reason why the core cannot take this request now.
    #[inline]
    fn backpressure(&mut self, host: &mut H, parsed: &ParsedRequest) -> Option<Pause> {
        if host.core().budget().is_spent() {
            return Some(Pause::Yield);
        }
        let command = parsed.command?;
        let resets = command.has(Flag::Resets) && command.accepts_arity(parsed.arguments.len());
        if self.client.subscription_counts != [0; _]
            && (resets || command.name == "quit")
            && let Some(pause) = self.await_earlier_messages(host, command)
        {
            return Some(pause);
        }
        if resets && host.subscriptions().unsubscribe_some(self.client.id) {
            return Some(Pause::Yield);
        }
        if matches!(command.run, Run::Exec) && self.has_paused_request(host) {
            return Some(Pause::Blocked);
        }
        admission_pause(host, command, parsed.token).or_else(|| {
            let is_congested = host.router().is_congested();
            (is_congested && self.is_throttled(host, command)).then_some(Pause::Blocked)
        })
    }

    /// Called when all parts of a request have started.
    fn end_request(&mut self) {
        if let Some(level) = self.outer_level.take() {
            self.client.consistency = level;
        }
        if !self.deferred_pushes.is_empty() {
            self.deferred_pushes.release(&mut self.replies);
        }
        if let Some(tracking) = &mut self.client.tracking {
            // `CLIENT CACHING` applies to the next request, or to all requests of a transaction.
            tracking.has_caching_override &= self.client.multi.is_some()
                || self.client.profile.last_command.is_some_and(|it| it.has(Flag::SetsCaching));
        }
        match self.client.reply_mode {
            ReplyMode::SkipNext => self.client.reply_mode = ReplyMode::Skip,
            ReplyMode::Skip => self.client.reply_mode = ReplyMode::On,
            ReplyMode::On | ReplyMode::Off => {}
        }
        if self.client.wants_close && self.phase == Phase::Serving {
            self.phase = Phase::Closing;
        }
    }

    /// Reloads the client's user if the user table has changed. Returns `false` if the client is
    /// being disconnected.
    #[inline]
    pub fn refresh_user(&mut self, host: &H) -> bool {
        if host.users_version() != self.client.users_version {
            self.reload_user(host);
        }
        self.phase == Phase::Serving
    }

    #[cold]
    fn reload_user(&mut self, host: &H) {
        self.client.users_version = host.users_version();
        match host.current_user(&self.client.user) {
            Some(user) => {
                self.client.user = user;
                if let Some(reason) = host.feed_denial(&self.client) {
                    self.fail_connection(&Failure::text(reason));
                }
            }
            _ if !self.client.is_authenticated => {}
            _ => {
                self.fail_connection(&Failure::text("ERR the user of this connection was removed"));
            }
        }
    }

    /// Returns true if `CLIENT REPLY` suppresses the reply to the current request.
    pub fn is_muted(&self) -> bool {
        matches!(self.client.reply_mode, ReplyMode::Off | ReplyMode::Skip)
    }

    /// Writes a reply, unless `CLIENT REPLY` suppresses it.
    #[inline]
    pub fn reply(&mut self, write: impl FnOnce(&mut Reply<'_>)) {
        if !self.is_muted() {
            write(&mut Reply::new(self.replies.buffer(), self.client.protocol));
        }
    }
}
