//! A blocking command as a series of ordinary, non-blocking attempts from the client's core.
//!
//! ```text
//!   attempt --no data--> join the queues of its keys --woken--> attempt --data--> reply
//!                                        ^------------no data------+
//! ```
//!
//! [`crate::pubsub::waiters`] holds the queues. The owner of a key knows nothing about waiters, so
//! a failover needs no recovery of its own.
//!
//! # Invariants
//!
//! - At most one request is in flight, and the command never ends while one is. An element that a
//!   request has removed is therefore always in the reply, even after the timeout, or is
//!   [put back](BlockingCommand::put_back).
//! - A wake-up during an attempt causes another attempt, because this one may have missed the change.
//! - In a cluster, keys of several slots are tried one at a time, in the order of the arguments.
//! - As in Valkey, a client that has started to wait gets `WRONGTYPE` only if one of its keys has data
//!   for it. A wake-up does not prove that, so the keys are probed before the error is passed on.

use std::time::Duration;

use gridkv_cluster::model::token::database::name_of;
use gridkv_cluster::{TokenKey, WallTime};

use crate::commands::collections::check_blocking_pop;
use crate::commands::collections::stream_reads::{StreamRead, write_header};
use crate::commands::slot_transaction::routing_key;
use crate::commands::table::resolve;
use crate::exec::key_use::MOVES;
use crate::exec::transaction::Transaction;
use crate::exec::{Command, KeySearch, is_keyword};
use crate::pubsub::waiters::{Interest, Ticket, Turn, Waiter, Waiters};
use crate::resp::reply::encode_error;
use crate::resp::value::{Value, parse_reply};
use crate::resp::{Protocol, Reply};

/// The next step for the driver.
pub enum Action {
    /// Run this request and pass its reply to [`BlockingCommand::on_reply`].
    Send(Transaction),
    /// Like `Send`, for a request that must run although the client has left.
    PutBack(Transaction),
    /// That request was rejected for lack of a resource. Poll again after a delay, to repeat it.
    Postpone,
    /// Join the queues of [`BlockingCommand::keys`]. This happens at most once.
    Join,
    /// An attempt starts. Call [`BlockingCommand::take_turn`].
    Retry,
    /// An attempt has found nothing. Call [`BlockingCommand::report_empty`].
    Empty,
    /// Leave the queues and send this reply. The command is complete.
    Reply(Vec<u8>),
}

#[derive(Debug, PartialEq, Eq)]
enum State {
    /// The next request of an attempt is due.
    Ready,
    InFlight,
    /// An attempt has just found nothing.
    Empty,
    Waiting,
    Complete(Vec<u8>),
    /// This request is due, and returns the popped elements.
    Undelivered(Vec<Vec<u8>>),
    PuttingBack(Vec<Vec<u8>>),
    /// That request has just been rejected.
    Rejected(Vec<Vec<u8>>),
}

/// Decides whether a waiting client gets the error `WRONGTYPE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TypeCheck {
    /// The attempt has had no such error.
    Unneeded,
    /// The next request asks whether the key with this index in `tried` has data.
    Probing(usize),
    /// A key had data, so the attempt is repeated, and its error is final.
    Confirmed,
}

/// One blocking command. After each input, call [`BlockingCommand::poll`] until it returns `None`.
#[derive(Debug)]
pub struct BlockingCommand {
    command: &'static Command,
    args: Vec<Vec<u8>>,
    protocol: Protocol,
    /// The positions of the keys that the command waits for.
    keys: std::ops::Range<usize>,
    interest: Interest,
    timeout: Option<Duration>,
    /// The positions of the `$` arguments that have yet to be replaced by IDs.
    unresolved: Vec<usize>,
    /// The positions of the keys of the current attempt.
    tried: Vec<usize>,
    /// True if some of the other keys are not known to be empty.
    is_partial: bool,
    /// If the keys are tried one at a time, the index of the next in `tried`.
    next_key: Option<usize>,
    type_check: TypeCheck,
    /// The parts of the reply from streams that were read one at a time.
    streams: Vec<Vec<u8>>,
    state: State,
    has_joined: bool,
    is_woken: bool,
    is_paused: bool,
    /// True until all keys have been found empty.
    is_untried: bool,
    /// True if it has joined behind other clients for all keys, which therefore had no other type.
    is_behind_others: bool,
    /// True after a timeout, which is reported only if the keys were empty at some point.
    needs_last_attempt: bool,
    /// The reply to give instead of waiting any longer.
    interruption: Option<Vec<u8>>,
}

impl BlockingCommand {
    /// Prepares a command with [`Flag::Blocking`](crate::exec::Flag::Blocking). Returns `None`
    /// if the request must run as an ordinary command, because it is invalid or does not block.
    /// `cluster` places the keys, and is `None` on a standalone node.
    pub fn new(
        command: &'static Command,
        args: &[&[u8]],
        protocol: Protocol,
        now: WallTime,
        cluster: Option<&TokenKey>,
    ) -> Option<Self> {
        let (timeout_ms, interest) = if command.keys.search == KeySearch::Streams {
            let StreamRead { timeout_ms, group, .. } = StreamRead::parse(args, now).ok()?;
            (timeout_ms?, group.map_or(Interest::Stream, |(name, _)| Interest::Group(name.into())))
        } else {
            let interest =
                if command.group == "list" { Interest::List } else { Interest::SortedSet };
            (check_blocking_pop(command, args, now).ok()?, interest)
        };
        let (first, names) = (command.key_positions(args).next()?, command.key_args(args));
        let spans_slots =
            cluster.is_some_and(|it| routing_key(it, names.iter().copied()).is_none());
        if spans_slots && is_move(command) {
            return None;
        }
        let keys = first..first + if is_move(command) { 1 } else { names.len() };
        let is_unresolved = |at: &usize| interest == Interest::Stream && args[*at] == b"$";
        Some(Self {
            command,
            args: args.iter().map(|arg| arg.to_vec()).collect(),
            protocol,
            unresolved: (keys.end..args.len()).filter(is_unresolved).collect(),
            tried: keys.clone().collect(),
            is_partial: false,
            keys,
            interest,
            timeout: (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms)),
            next_key: spans_slots.then_some(0),
            type_check: TypeCheck::Unneeded,
            streams: Vec::new(),
            state: State::Ready,
            has_joined: false,
            is_woken: false,
            is_paused: false,
            is_untried: true,
            is_behind_others: false,
            needs_last_attempt: false,
            interruption: None,
        })
    }

    /// Returns the command and its arguments.
    pub fn request(&self) -> (&'static Command, Vec<&[u8]>) {
        (self.command, self.args.iter().map(Vec::as_slice).collect())
    }

    /// Returns the keys to wait for.
    pub fn keys(&self) -> Vec<&[u8]> {
        self.args[self.keys.clone()].iter().map(Vec::as_slice).collect()
    }

    /// Executes [`Action::Retry`]. Returns the clients to wake.
    pub fn take_turn(&mut self, waiters: &mut Waiters, ticket: Ticket) -> Vec<Waiter> {
        let turn = waiters.on_retry(ticket, &self.keys(), &self.interest, self.is_untried);
        self.on_turn(&turn);
        turn.woken
    }

    /// Executes [`Action::Empty`]. Returns the clients to wake.
    pub fn report_empty(&self, waiters: &mut Waiters, ticket: Option<Ticket>) -> Vec<Waiter> {
        let keys: Vec<&[u8]> = self.tried.iter().map(|at| &self.args[*at][..]).collect();
        waiters.on_empty(ticket, &keys, &self.interest)
    }

    fn on_turn(&mut self, turn: &Turn) {
        self.tried = turn.keys.iter().map(|index| self.keys.start + index).collect();
        self.is_partial = turn.is_partial;
        if self.tried.is_empty() {
            self.state = State::Waiting;
            self.is_untried &= self.is_partial;
        }
    }

    /// Returns the change to wait for.
    pub const fn interest(&self) -> &Interest {
        &self.interest
    }

    /// Returns the time after which the driver must call [`BlockingCommand::interrupt`].
    pub const fn timeout(&self) -> Option<Duration> {
        self.timeout
    }

    /// Makes a new command wait for its turn before its first attempt.
    pub fn queue_first(&mut self) {
        self.state = State::Waiting;
    }

    /// Executes [`Action::Join`], apart from the queues. `must_retry` is true unless other clients precede
    /// this one for all keys.
    pub const fn on_joined(&mut self, must_retry: bool) {
        self.is_woken |= must_retry;
        self.is_behind_others = !must_retry;
    }

    /// Reports that a key may have changed.
    pub const fn wake(&mut self) {
        self.is_woken = true;
    }

    /// Ends the wait with an error, or with the reply for a timeout. An attempt in progress
    /// completes first and takes precedence.
    pub fn interrupt(&mut self, error: Option<&str>) {
        if self.interruption.is_none() {
            self.needs_last_attempt = error.is_none();
            self.interruption = Some(error.map_or_else(|| self.header(0), encode_error));
        }
    }

    /// Like [`BlockingCommand::interrupt`], but the reply is empty.
    pub fn cancel(&mut self) {
        self.interruption.get_or_insert_default();
        self.needs_last_attempt = false;
    }

    /// Reports that the client will not read the last reply. If that has popped elements, they are
    /// pushed back to where they came from, and the reply is empty. Takes linear time in its size.
    pub fn put_back(&mut self) {
        if let State::Complete(reply) = &self.state
            && let Some(request) = self.inverse(reply)
        {
            self.state = State::Undelivered(request);
        }
    }

    /// Reports that the client may no longer run the command. No further attempt starts, and the reply
    /// is `error`, or empty. The result of the last attempt is withheld, and [put back](Self::put_back).
    /// Call this before each poll from then on.
    pub fn revoke(&mut self, error: Option<&str>) {
        self.interruption = Some(error.map_or_else(Vec::new, encode_error));
        self.needs_last_attempt = false;
        self.put_back();
        match &mut self.state {
            State::Ready => self.state = State::Waiting,
            // The attempt may have had an effect, which an error would deny.
            State::Complete(reply) => reply.clear(),
            _ => {}
        }
    }

    /// Returns true if the next action is to reply with the result of an attempt.
    pub const fn has_result(&self) -> bool {
        matches!(&self.state, State::Complete(reply) if !reply.is_empty())
    }

    /// Returns true if the request in flight is that of [`Action::PutBack`].
    pub const fn is_putting_back(&self) -> bool {
        matches!(self.state, State::PuttingBack(_))
    }

    /// Returns the request that undoes a pop. Moved elements and the entries of streams are still stored.
    fn inverse(&self, reply: &[u8]) -> Option<Vec<Vec<u8>>> {
        if is_move(self.command) || self.reads_streams() {
            return None;
        }
        let mut words = Vec::new();
        flatten(parse_reply(reply).ok()??.0, &mut words);
        // The first element is pushed last, and each score precedes its member.
        words.reverse();
        let name = words.pop()?;
        let key = self.keys().into_iter().find(|key| name_of(key) == name)?;
        let is_left = is_keyword(self.command.name.as_bytes(), "BLPOP")
            || is_keyword(&self.args[self.keys.end], "LEFT");
        let start: &[&[u8]] = match self.interest {
            Interest::SortedSet => &[b"ZADD", key, b"NX"],
            _ if is_left => &[b"LPUSH", key],
            _ => &[b"RPUSH", key],
        };
        Some(start.iter().map(|it| it.to_vec()).chain(words).collect())
    }

    /// Holds back further requests while `is_delayed` returns true for the command.
    pub fn pause_if(&mut self, is_delayed: impl FnOnce(&Command) -> bool) {
        self.is_paused = is_delayed(self.command);
    }

    /// Returns the next step, or `None` until the next input.
    pub fn poll(&mut self) -> Option<Action> {
        match &mut self.state {
            State::InFlight | State::PuttingBack(_) => return None,
            State::Rejected(words) => {
                self.state = State::Undelivered(std::mem::take(words));
                return Some(Action::Postpone);
            }
            State::Undelivered(words) => {
                let args: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
                let request = request_of(&args);
                self.state = State::PuttingBack(std::mem::take(words));
                return Some(Action::PutBack(request));
            }
            State::Empty => {
                self.state = State::Waiting;
                self.is_untried &= self.is_partial;
                return Some(Action::Empty);
            }
            State::Complete(reply) => return Some(Action::Reply(std::mem::take(reply))),
            // A pause must not delay a timeout.
            State::Ready
                if self.is_paused && self.interruption.is_some() && self.streams.is_empty() =>
            {
                return self.interruption.take().map(Action::Reply);
            }
            State::Waiting if self.needs_last_attempt && self.is_untried => {
                (self.tried, self.is_partial) = (self.keys.clone().collect(), false);
                self.state = State::Ready;
                return self.poll();
            }
            State::Waiting if self.interruption.is_some() => {
                return self.interruption.take().map(Action::Reply);
            }
            State::Waiting if !self.has_joined => {
                self.has_joined = true;
                return Some(Action::Join);
            }
            _ if self.is_paused => return None,
            State::Waiting if !self.is_woken => return None,
            State::Waiting => {
                (self.state, self.is_woken) = (State::Ready, false);
                return Some(Action::Retry);
            }
            State::Ready => {}
        }
        self.state = State::InFlight;
        let mut request = self.next_request();
        request.protocol = self.protocol;
        Some(Action::Send(request))
    }

    fn next_request(&self) -> Transaction {
        if !self.unresolved.is_empty() {
            return self.last_ids_request();
        }
        if let TypeCheck::Probing(index) = self.type_check {
            return self.probe(self.tried[index]);
        }
        let keys = self.next_key.map_or(&self.tried[..], |index| &self.tried[index..=index]);
        if keys.len() == self.keys.len() {
            return Transaction::single(self.command, &self.request().1);
        }
        let mut positions: Vec<usize> = (0..self.keys.start).chain(keys.iter().copied()).collect();
        if self.reads_streams() {
            positions.extend(keys.iter().map(|key| key + self.keys.len()));
        } else {
            positions.extend(self.keys.end..self.args.len());
        }
        let key_count = keys.len().to_string();
        let mut args: Vec<&[u8]> = positions.iter().map(|at| &self.args[*at][..]).collect();
        if let KeySearch::Counted(at) = self.command.keys.search {
            args[at] = key_count.as_bytes();
        }
        Transaction::single(self.command, &args)
    }

    /// Returns the number of `$` arguments that one request resolves. Within a slot, they all mean the same instant.
    const fn resolved_count(&self) -> usize {
        if self.next_key.is_some() { 1 } else { self.unresolved.len() }
    }

    fn last_ids_request(&self) -> Transaction {
        let args = |at: usize| [&b"XINFO"[..], b"STREAM", &self.args[at - self.keys.len()]];
        let first = request_of(&args(self.unresolved[0]));
        if self.resolved_count() == 1 {
            return first;
        }
        let (mut all, command) = (Transaction::multi(), first.command(0));
        self.unresolved.iter().for_each(|at| all.push(command, command, &args(*at)));
        all
    }

    /// Replaces `$` arguments, or completes the command with an error.
    fn on_last_ids(&mut self, reply: &[u8]) {
        let count = self.resolved_count();
        let infos = match parse_reply(reply) {
            Ok(Some((Value::Array(infos), _))) if count > 1 => infos,
            Ok(Some((info, _))) => vec![info],
            _ => Vec::new(),
        };
        let mut infos = infos.into_iter();
        for at in self.unresolved.drain(..count) {
            let mut words = Vec::new();
            match infos.next() {
                Some(Value::Error(error)) if !error.starts_with(b"ERR no such key") => {
                    return self.state = State::Complete([b"-", &error[..], b"\r\n"].concat());
                }
                info => info.into_iter().for_each(|it| flatten(it, &mut words)),
            }
            let id = words.into_iter().skip_while(|it| it != b"last-generated-id").nth(1);
            self.args[at] = id.unwrap_or_else(|| b"0".to_vec());
        }
    }

    /// Returns a read that tells whether the key at position `at` has data for this client.
    fn probe(&self, at: usize) -> Transaction {
        let key = &self.args[at];
        match self.interest {
            Interest::List => request_of(&[b"LLEN", key]),
            Interest::SortedSet => request_of(&[b"ZCARD", key]),
            Interest::Stream | Interest::Group(_) => {
                let id = &self.args[at + self.keys.len()];
                request_of(&[b"XREAD", b"COUNT", b"1", b"STREAMS", key, id])
            }
        }
    }

    fn on_probe_reply(&mut self, index: usize, reply: &[u8]) {
        let has_data = !reply.starts_with(b"-") && reply != b":0\r\n" && !is_null(reply);
        if has_data {
            self.type_check = TypeCheck::Confirmed;
        } else if index + 1 < self.tried.len() {
            self.type_check = TypeCheck::Probing(index + 1);
        } else {
            self.type_check = TypeCheck::Unneeded;
            self.state = State::Empty;
        }
    }

    /// Handles the encoded reply to the request in flight.
    pub fn on_reply(&mut self, reply: &[u8]) {
        if let State::PuttingBack(words) = &mut self.state {
            self.state = if is_temporary_rejection(reply) {
                State::Rejected(std::mem::take(words))
            } else {
                State::Complete(Vec::new())
            };
            return;
        }
        assert_eq!(self.state, State::InFlight, "each request has one reply");
        self.state = State::Ready;
        let is_error = reply.starts_with(b"-");
        if !self.unresolved.is_empty() && (!is_error || reply.starts_with(b"-ERR no such key")) {
            return self.on_last_ids(reply);
        }
        if let TypeCheck::Probing(index) = self.type_check {
            return self.on_probe_reply(index, reply);
        }
        if self.must_probe(reply) {
            self.type_check = TypeCheck::Probing(0);
            self.next_key = self.next_key.and(Some(0));
            return;
        }
        // Entries that were already delivered must reach the client despite a later error.
        let is_ignored = is_error && (!self.streams.is_empty() || self.keeps_waiting(reply));
        if !is_ignored && !is_null(reply) {
            let is_part = self.next_key.is_some() && self.reads_streams();
            match reply.strip_prefix(&self.header(1)[..]).filter(|_| is_part) {
                Some(stream) => self.streams.push(stream.to_vec()),
                None => return self.state = State::Complete(reply.to_vec()),
            }
        }
        if let Some(key) = &mut self.next_key {
            *key += 1;
            if *key < self.tried.len() {
                return;
            }
            *key = 0;
        }
        self.type_check = TypeCheck::Unneeded;
        self.state = match self.streams.len() {
            0 => State::Empty,
            count => State::Complete([self.header(count), self.streams.concat()].concat()),
        };
    }

    /// Returns true if a waiting client ignores an error: the slot is unavailable and nothing has
    /// changed, or its only key has another type for now.
    fn keeps_waiting(&self, error: &[u8]) -> bool {
        let has_one_key = self.keys.len() == 1 && !is_move(self.command);
        (!self.is_untried && error.starts_with(b"-NOQUORUM"))
            || (has_one_key && self.is_doubtful_type_error(error))
    }

    /// Returns true if the keys must be probed before `reply` is passed on.
    fn must_probe(&self, reply: &[u8]) -> bool {
        self.is_doubtful_type_error(reply)
            && self.type_check == TypeCheck::Unneeded
            && self.streams.is_empty()
            && !self.keeps_waiting(reply)
    }

    /// Returns true for `WRONGTYPE` from a retry. Only the reader of a group gets that at once.
    fn is_doubtful_type_error(&self, reply: &[u8]) -> bool {
        (!self.is_untried || self.is_behind_others)
            && !matches!(self.interest, Interest::Group(_))
            && reply.starts_with(b"-WRONGTYPE")
    }

    fn reads_streams(&self) -> bool {
        self.command.keys.search == KeySearch::Streams
    }

    /// Returns the header for `count` streams. For none, that is the reply to any timeout.
    fn header(&self, count: usize) -> Vec<u8> {
        let mut out = Vec::new();
        write_header(&mut Reply::new(&mut out, self.protocol), count);
        out
    }
}

/// Returns true if a request has had no effect, and may succeed later.
#[must_use]
pub fn is_temporary_rejection(reply: &[u8]) -> bool {
    [&b"-OOM "[..], b"-DISKFULL ", b"-NOQUORUM "].iter().any(|it| reply.starts_with(it))
}

fn is_null(reply: &[u8]) -> bool {
    matches!(reply, b"*-1\r\n" | b"$-1\r\n" | b"_\r\n")
}

fn request_of(args: &[&[u8]]) -> Transaction {
    let command = resolve(args[0], || args.get(1).copied());
    Transaction::single(command.expect("the command is in the table"), args)
}

/// Appends the strings and scores of a reply.
fn flatten(value: Value, words: &mut Vec<Vec<u8>>) {
    match value {
        Value::Array(items) => items.into_iter().for_each(|it| flatten(it, words)),
        Value::Map(pairs) => {
            pairs.into_iter().flat_map(<[_; 2]>::from).for_each(|it| flatten(it, words));
        }
        Value::Bulk(bytes) => words.push(bytes),
        Value::Double(score) => words.push(format!("{score:e}").into_bytes()),
        _ => {}
    }
}

fn is_move(command: &Command) -> bool {
    command.uses.broadest == MOVES
}

#[cfg(test)]
mod tests;
