//! One connection of a load thread, with an output buffer for requests and an input buffer for
//! replies.
//!
//! # Invariants
//!
//! - Replies match the in-flight requests in order. A request has one reply per command.
//! - No request is pushed until all replies to the handshake have arrived.
//! - Buffers are reused, and grow to fit the largest batch and the largest reply.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use gridkv_core::resp::{ReplyKind, ReplyScanner, ScannedReply, parse_reply, scan_reply};
use rustix::io::Errno;
use rustix::net::sockopt;
use socket2::{Socket, Type};

use super::address::{Address, Endpoint, Protocol};
use super::encode::{encode, encode_select, encode_wait};
use super::memcached;
use super::tls::Stream;
use crate::workload::{Generator, Job, Operation, Queue, RequestSpec};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Initial size of the input buffer.
const INPUT_BYTES: usize = 64 * 1024;

/// The kind of request to which a reply belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// A command of the handshake.
    Handshake,
    /// The `ASKING` that precedes a request for a migrating slot.
    Asking,
    /// A request that needs a single round trip.
    Single,
    /// The read of a read-modify-write.
    Read,
    /// The write of a read-modify-write or after a miss, or the acknowledgement of a job.
    Write,
    /// A wait for replicas that is sent after the reply to its write.
    Wait,
}

/// A request that awaits its reply.
#[derive(Clone, Copy, Debug)]
pub(super) struct InFlight {
    /// The intended start time.
    pub(super) started_at: Instant,
    pub(super) sent_at: Instant,
    pub(super) spec: RequestSpec,
    pub(super) stage: Stage,
    /// Number of times that the request has been redirected.
    pub(super) redirect_count: u8,
    /// Number of replies that precede the last one and have not arrived yet.
    pub(super) leading_reply_count: u32,
    /// True if the request has several commands.
    pub(super) is_compound: bool,
    /// True if the last command is a wait for replicas.
    pub(super) ends_with_wait: bool,
}

impl InFlight {
    /// Creates the entry for a workload request, or for the read half of a read-modify-write.
    #[inline]
    pub(super) fn new(spec: RequestSpec, started_at: Instant, sent_at: Instant) -> Self {
        let is_first_half = spec.operation == Operation::ReadModifyWrite;
        let stage = if is_first_half { Stage::Read } else { Stage::Single };
        Self {
            started_at,
            sent_at,
            spec,
            stage,
            redirect_count: 0,
            leading_reply_count: 0,
            is_compound: false,
            ends_with_wait: false,
        }
    }

    /// Returns true if this is a workload request rather than protocol overhead.
    pub(super) fn is_workload(&self) -> bool {
        !matches!(self.stage, Stage::Handshake | Stage::Asking)
    }

    pub(super) fn is_write(&self) -> bool {
        match self.stage {
            Stage::Handshake | Stage::Asking | Stage::Read | Stage::Wait => false,
            Stage::Write => true,
            Stage::Single => !matches!(
                self.spec.operation,
                Operation::Get | Operation::Scan | Operation::Exists | Operation::Command(_)
            ),
        }
    }
}

/// The result of a request whose replies have all arrived.
pub(super) struct Response {
    pub(super) request: InFlight,
    /// The last reply, or the first error among all replies.
    pub(super) result: Result<ScannedReply, String>,
}

/// The result of [`Connection::receive`].
pub(super) enum ReadResult {
    Data,
    WouldBlock,
    /// The connection has closed, for the given reason.
    Closed(String),
}

pub(super) struct Connection {
    pub(super) stream: Stream,
    pub(super) opened_at: Instant,
    /// The index of the server in the target's address.
    pub(super) endpoint: usize,
    /// The requests in flight, oldest first.
    pub(super) in_flight: VecDeque<InFlight>,
    /// Redirected requests that are sent once the connection is usable.
    pub(super) deferred: Vec<InFlight>,
    /// True while the non-blocking connect is in progress.
    pub(super) is_connecting: bool,
    /// True once any reply has arrived.
    pub(super) has_replied: bool,
    /// True if the connection is in its lane's ready queue.
    pub(super) is_ready: bool,
    /// True if epoll is watching the socket for writability.
    pub(super) awaits_writable: bool,
    address: Arc<Address>,
    /// The database that is selected once all output has been executed.
    database: u16,
    /// The first error among the replies to the oldest request so far.
    first_error: Option<String>,
    /// True if the latest reply was `QUEUED`, so that the next other reply is that of `EXEC`.
    is_queued: bool,
    output: Vec<u8>,
    written: usize,
    scanner: ReplyScanner,
    input: Vec<u8>,
    /// Bytes of `input` before this offset have been consumed.
    consumed: usize,
    /// Bytes of `input` from this offset on are free.
    filled: usize,
}

impl Connection {
    /// Connects to one of the servers, blocking until the connection is established.
    pub(super) fn connect(address: &Arc<Address>, endpoint: usize) -> io::Result<Self> {
        let socket = address.endpoints[endpoint].connect(CONNECT_TIMEOUT)?;
        socket.set_nonblocking(true)?;
        Self::new(socket, address, endpoint)
    }

    /// Starts a non-blocking connect to one of the servers.
    pub(super) fn start_connect(address: &Arc<Address>, endpoint: usize) -> io::Result<Self> {
        let server = &address.endpoints[endpoint].address;
        let socket = Socket::new(server.domain(), Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        let is_connecting = match socket.connect(server) {
            Ok(()) => false,
            Err(error) if Errno::from_io_error(&error) == Some(Errno::INPROGRESS) => true,
            Err(error) => return Err(error),
        };
        Ok(Self { is_connecting, ..Self::new(socket, address, endpoint)? })
    }

    fn new(socket: Socket, address: &Arc<Address>, endpoint: usize) -> io::Result<Self> {
        let Endpoint { address: server, host } = &address.endpoints[endpoint];
        if !server.is_unix() {
            socket.set_tcp_nodelay(true)?;
        }
        let now = Instant::now();
        let handshake =
            InFlight { stage: Stage::Handshake, ..InFlight::new(RequestSpec::NONE, now, now) };
        Ok(Self {
            opened_at: now,
            stream: Stream::new(socket, address.tls.as_ref(), host)?,
            endpoint,
            in_flight: vec![handshake; address.handshake.len()].into(),
            deferred: Vec::new(),
            is_connecting: false,
            has_replied: false,
            is_ready: false,
            awaits_writable: false,
            address: Arc::clone(address),
            database: address.database,
            first_error: None,
            is_queued: false,
            output: address.handshake.concat(),
            written: 0,
            scanner: ReplyScanner::new(),
            input: vec![0; INPUT_BYTES],
            consumed: 0,
            filled: 0,
        })
    }

    /// Returns true if requests may be pushed.
    pub(super) fn is_usable(&self) -> bool {
        let is_handshake_done =
            self.in_flight.front().is_none_or(|it| it.stage != Stage::Handshake);
        !self.is_connecting && is_handshake_done
    }

    /// Checks the result of a non-blocking connect after epoll has reported its completion.
    pub(super) fn finish_connect(&mut self) -> io::Result<()> {
        self.is_connecting = false;
        sockopt::socket_error(&self.stream.socket)?.map_err(io::Error::from)
    }

    /// Appends a request, to be sent by [`Connection::flush`].
    #[inline(always)]
    pub(super) fn push(&mut self, mut entry: InFlight, generator: &mut Generator) {
        if entry.stage == Stage::Wait {
            entry.leading_reply_count = 0;
            return self.push_with_wait(entry);
        }
        let spec = if entry.stage == Stage::Write { entry.spec.to_write() } else { entry.spec };
        let (request, out) = (generator.build_request(spec), &mut self.output);
        entry.leading_reply_count = if entry.is_workload() { request.command_count - 1 } else { 0 };
        entry.is_compound = entry.leading_reply_count > 0;
        if let Some(database) = request.database
            && self.address.protocol == Protocol::Resp
            && std::mem::replace(&mut self.database, database) != database
        {
            encode_select(out, database);
            entry.leading_reply_count += 1;
        }
        match (self.address.protocol, entry.stage) {
            (_, Stage::Asking) => out.extend_from_slice(b"*1\r\n$6\r\nASKING\r\n"),
            (Protocol::Resp, _) => encode(out, &request),
            (Protocol::Memcached, _) => memcached::encode(out, &request),
        }
        if self.address.wait.is_some_and(|it| !it.is_after_reply) && entry.is_write() {
            entry.leading_reply_count += 1;
            return self.push_with_wait(entry);
        }
        self.in_flight.push_back(InFlight { ends_with_wait: false, ..entry });
    }

    fn push_with_wait(&mut self, entry: InFlight) {
        encode_wait(&mut self.output, self.address.wait.expect("the target waits for replicas"));
        self.in_flight.push_back(InFlight { ends_with_wait: true, ..entry });
    }

    /// Appends the acknowledgement of the job that `claim` has delivered.
    pub(super) fn push_acknowledgement(&mut self, claim: InFlight, kind: &Queue, job: &Job) {
        job.encode(kind.acknowledge, claim.spec.queue_and_job().0, &mut self.output);
        self.in_flight.push_back(InFlight { stage: Stage::Write, is_compound: false, ..claim });
    }

    /// Sets the start time of the last `count` requests, which form one batch.
    #[inline]
    pub(super) fn stamp_batch(&mut self, count: usize, now: Instant) {
        for entry in self.in_flight.iter_mut().rev().take(count) {
            entry.started_at = now;
            entry.sent_at = now;
        }
    }

    #[inline]
    pub(super) fn is_flushed(&self) -> bool {
        self.output.is_empty() && !self.stream.wants_write()
    }

    /// Writes as much output as the socket accepts. Returns `false` if some remains.
    #[inline]
    pub(super) fn flush(&mut self) -> io::Result<bool> {
        if self.is_connecting {
            return Ok(false);
        }
        self.stream.flush()?;
        while self.written < self.output.len() {
            match self.stream.write(&self.output[self.written..]) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(written) => self.written += written,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.output.clear();
        self.written = 0;
        Ok(!self.stream.wants_write())
    }

    /// Performs one read from the socket.
    #[inline]
    pub(super) fn receive(&mut self) -> ReadResult {
        self.reserve_input();
        match self.stream.read(&mut self.input[self.filled..]) {
            Ok(0) => ReadResult::Closed("closed by the server".to_owned()),
            Ok(read) => {
                self.filled += read;
                ReadResult::Data
            }
            Err(error) => match error.kind() {
                ErrorKind::WouldBlock | ErrorKind::Interrupted => ReadResult::WouldBlock,
                _ => ReadResult::Closed(error.to_string()),
            },
        }
    }

    /// Compacts or grows the input buffer so that at least half of it is free.
    #[inline]
    fn reserve_input(&mut self) {
        if self.consumed == self.filled {
            self.consumed = 0;
            self.filled = 0;
        } else if self.filled > self.input.len() / 2 {
            self.input.copy_within(self.consumed..self.filled, 0);
            self.filled -= self.consumed;
            self.consumed = 0;
            if self.filled > self.input.len() / 2 {
                self.input.resize(self.input.len() * 2, 0);
            }
        }
    }

    /// Returns the oldest request if all its replies have arrived. Fails on malformed or unsolicited
    /// input.
    #[inline]
    pub(super) fn next_response(&mut self) -> Result<Option<Response>, String> {
        while let Some(reply) = self.next_reply()? {
            if reply.kind == ReplyKind::Push {
                continue;
            }
            let Some(mut request) = self.in_flight.pop_front() else {
                return Err(format!("unsolicited reply: {}", self.reply_text(reply)));
            };
            let error = if request.is_compound { self.transaction_error(reply) } else { None };
            if self.first_error.is_none() {
                self.first_error = reply.is_error().then(|| self.reply_text(reply)).or(error);
            }
            if request.leading_reply_count == 0 {
                if request.ends_with_wait && self.first_error.is_none() {
                    self.first_error = self.wait_error(reply);
                }
                let is_empty =
                    is_empty_aggregate(&self.input[self.consumed - reply.len..self.consumed]);
                let kind = if is_empty { ReplyKind::Null } else { reply.kind };
                let result =
                    self.first_error.take().map_or(Ok(ScannedReply { kind, ..reply }), Err);
                return Ok(Some(Response { request, result }));
            }
            request.leading_reply_count -= 1;
            self.in_flight.push_front(request);
        }
        Ok(None)
    }

    /// Returns the error of a transaction that was aborted or one of whose commands failed, if
    /// `reply` is that of `EXEC`.
    fn transaction_error(&mut self, reply: ScannedReply) -> Option<String> {
        let bytes = &self.input[self.consumed - reply.len..self.consumed];
        if !std::mem::replace(&mut self.is_queued, bytes == b"+QUEUED\r\n") || self.is_queued {
            return None;
        }
        if reply.kind == ReplyKind::Null {
            return Some("the transaction was aborted because a watched key changed".to_owned());
        }
        let mut rest = &bytes[bytes.iter().position(|it| *it == b'\n')? + 1..];
        loop {
            let result = scan_reply(rest).ok()??;
            if result.is_error() {
                return Some(error_text(&rest[..result.len]));
            }
            rest = &rest[result.len..];
        }
    }

    /// Returns an error if the reply to `WAIT` or `WAITAOF` reports too few copies.
    fn wait_error(&self, reply: ScannedReply) -> Option<String> {
        let (wait, text) = (self.address.wait?, self.reply_text(reply));
        let counts = text.lines().filter_map(|line| line.strip_prefix(':')?.parse::<u32>().ok());
        let is_enough = match counts.collect::<Vec<_>>()[..] {
            [replica_count] | [1, replica_count] => replica_count >= wait.replica_count,
            _ => false,
        };
        (!is_enough).then(|| format!("too few copies of a write: {}", text.replace("\r\n", " ")))
    }

    /// Returns the next complete reply, if one has arrived. Fails on malformed input.
    #[inline]
    fn next_reply(&mut self) -> Result<Option<ScannedReply>, String> {
        let input = &self.input[self.consumed..self.filled];
        let reply = match self.address.protocol {
            Protocol::Resp => self.scanner.scan(input).map_err(|error| error.to_string())?,
            Protocol::Memcached => memcached::scan_reply(input)?,
        };
        self.consumed += reply.map_or(0, |it| it.len);
        Ok(reply)
    }

    /// Returns the job in the reply that [`Connection::next_response`] returned last.
    pub(super) fn reply_job(&self, reply: ScannedReply) -> Option<Job> {
        let (value, _) =
            parse_reply(&self.input[self.consumed - reply.len..self.consumed]).ok()??;
        Job::all_in(&value).pop()
    }

    /// Returns the text of the reply that [`Connection::next_reply`] returned last.
    fn reply_text(&self, reply: ScannedReply) -> String {
        error_text(&self.input[self.consumed - reply.len..self.consumed])
    }
}

/// Returns true for an array, a set or a map that has only nulls, if anything.
#[inline]
fn is_empty_aggregate(reply: &[u8]) -> bool {
    matches!(reply.first(), Some(b'*' | b'~' | b'%'))
        && reply
            .split_inclusive(|it| *it == b'\n')
            .skip(1)
            .all(|it| matches!(it, b"$-1\r\n" | b"_\r\n"))
}

fn error_text(reply: &[u8]) -> String {
    String::from_utf8_lossy(reply).trim_start_matches('-').trim_end().to_owned()
}
