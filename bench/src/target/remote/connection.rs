//! One connection of a load thread: requests are encoded into one buffer, and replies are parsed in
//! another.
//!
//! # Invariants
//!
//! - Replies answer the outstanding requests in order.
//! - No request is pushed before the greeting is answered.
//! - Buffers are reused; they grow to the largest batch and the largest reply.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use gridkv_core::resp::{ReplyKind, ReplyScanner, ScannedReply};
use rustix::io::Errno;
use rustix::net::sockopt;
use socket2::{Socket, Type};

use super::address::{Address, Endpoint, Protocol};
use super::encode::{encode, encode_set, encode_wait};
use super::memcached;
use super::tls::Stream;
use crate::workload::{CommandTemplate, Generator, Operation, Pick};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Initial size of the buffer for replies.
const INPUT_BYTES: usize = 64 * 1024;

/// The kind of request to which a reply belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// A command of the greeting.
    Greeting,
    /// The `ASKING` before a request whose slot is moving.
    Asking,
    /// A whole request.
    Whole,
    /// The read of a read-modify-write.
    Read,
    /// The write of a read-modify-write.
    Write,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Sent {
    /// Its intended start.
    pub(super) started_at: Instant,
    pub(super) sent_at: Instant,
    pub(super) pick: Pick,
    pub(super) stage: Stage,
    /// How often a cluster has sent it to another node.
    pub(super) redirect_count: u8,
}

impl Sent {
    /// A request of the workload, or its first half.
    #[inline]
    pub(super) fn new(pick: Pick, started_at: Instant, sent_at: Instant) -> Self {
        let is_first_half = pick.operation == Operation::ReadModifyWrite;
        let stage = if is_first_half { Stage::Read } else { Stage::Whole };
        Self { started_at, sent_at, pick, stage, redirect_count: 0 }
    }

    /// Whether it is a request of the workload.
    pub(super) fn is_counted(&self) -> bool {
        !matches!(self.stage, Stage::Greeting | Stage::Asking)
    }

    fn is_write(&self) -> bool {
        match self.stage {
            Stage::Greeting | Stage::Asking | Stage::Read => false,
            Stage::Write => true,
            Stage::Whole => !matches!(
                self.pick.operation,
                Operation::Get | Operation::Scan | Operation::Exists | Operation::Command(_)
            ),
        }
    }
}

/// The result of [`Connection::receive`].
pub(super) enum Received {
    /// Some bytes have arrived.
    Bytes,
    /// Nothing has arrived yet.
    Nothing,
    /// The connection has ended, for this reason.
    End(String),
}

pub(super) struct Connection {
    pub(super) stream: Stream,
    pub(super) opened_at: Instant,
    /// The index of the server in the address.
    pub(super) endpoint: usize,
    /// Outstanding requests, the oldest first.
    pub(super) in_flight: VecDeque<Sent>,
    /// Whether the socket is still being connected.
    pub(super) is_connecting: bool,
    /// Whether any reply has come.
    pub(super) has_replied: bool,
    /// Whether the driver knows that there is room for requests.
    pub(super) is_ready: bool,
    /// Whether epoll watches for room in the socket.
    pub(super) awaits_room: bool,
    address: Arc<Address>,
    commands: Arc<[CommandTemplate]>,
    /// Whether the reply to the oldest write has arrived, but not that to its WAIT.
    is_front_written: bool,
    /// Whether the next reply is that to the WAIT after a write that was refused.
    skips_reply: bool,
    output: Vec<u8>,
    written: usize,
    scanner: ReplyScanner,
    input: Vec<u8>,
    /// Bytes of `input` before this position belong to replies that were taken.
    taken: usize,
    /// Bytes of `input` from this position on are free.
    filled: usize,
}

impl Connection {
    /// A connection to one of the servers, whose socket is connected.
    pub(super) fn open(
        address: &Arc<Address>,
        commands: &Arc<[CommandTemplate]>,
        endpoint: usize,
    ) -> io::Result<Self> {
        let socket = address.endpoints[endpoint].connect(CONNECT_TIMEOUT)?;
        socket.set_nonblocking(true)?;
        Self::new(socket, address, commands, endpoint)
    }

    /// A connection whose socket is still being connected.
    pub(super) fn start(
        address: &Arc<Address>,
        commands: &Arc<[CommandTemplate]>,
        endpoint: usize,
    ) -> io::Result<Self> {
        let server = &address.endpoints[endpoint].address;
        let socket = Socket::new(server.domain(), Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        let is_connecting = match socket.connect(server) {
            Ok(()) => false,
            Err(error) if Errno::from_io_error(&error) == Some(Errno::INPROGRESS) => true,
            Err(error) => return Err(error),
        };
        let connection = Self::new(socket, address, commands, endpoint)?;
        Ok(Self { is_connecting, ..connection })
    }

    fn new(
        socket: Socket,
        address: &Arc<Address>,
        commands: &Arc<[CommandTemplate]>,
        endpoint: usize,
    ) -> io::Result<Self> {
        let Endpoint { address: server, host } = &address.endpoints[endpoint];
        if !server.is_unix() {
            socket.set_tcp_nodelay(true)?;
        }
        let now = Instant::now();
        let mut connection = Self {
            opened_at: now,
            stream: Stream::new(socket, address.tls.as_ref(), host)?,
            endpoint,
            in_flight: VecDeque::new(),
            is_connecting: false,
            has_replied: false,
            is_ready: false,
            awaits_room: false,
            address: Arc::clone(address),
            commands: Arc::clone(commands),
            is_front_written: false,
            skips_reply: false,
            output: Vec::new(),
            written: 0,
            scanner: ReplyScanner::new(),
            input: vec![0; INPUT_BYTES],
            taken: 0,
            filled: 0,
        };
        for command in &address.greeting {
            connection.output.extend_from_slice(command);
            connection
                .in_flight
                .push_back(Sent { stage: Stage::Greeting, ..Sent::new(Pick::NONE, now, now) });
        }
        Ok(connection)
    }

    /// Whether requests may be pushed.
    pub(super) fn is_usable(&self) -> bool {
        let is_greeted = self.in_flight.front().is_none_or(|it| it.stage != Stage::Greeting);
        !self.is_connecting && is_greeted
    }

    /// Checks the result of connecting, after epoll has reported its end.
    pub(super) fn finish_connecting(&mut self) -> io::Result<()> {
        self.is_connecting = false;
        sockopt::socket_error(&self.stream.socket)?.map_err(io::Error::from)
    }

    /// Appends a request, to be sent by [`Connection::flush`].
    #[inline(always)]
    pub(super) fn push(&mut self, sent: Sent, requests: &mut Generator) {
        let (request, out) = (requests.request(sent.pick), &mut self.output);
        let (key, value, time_to_live) = (request.key, request.value, request.time_to_live);
        match (self.address.protocol, sent.stage) {
            (_, Stage::Asking) => out.extend_from_slice(b"*1\r\n$6\r\nASKING\r\n"),
            (Protocol::Resp, Stage::Write) => encode_set(out, key, value, time_to_live),
            (Protocol::Memcached, Stage::Write) => {
                memcached::encode_store(out, b"set ", key, value, time_to_live);
            }
            (Protocol::Resp, _) => encode(out, &request, &self.commands),
            (Protocol::Memcached, _) => memcached::encode(out, &request),
        }
        if let Some(replicas) = self.address.wait.filter(|_| sent.is_write()) {
            encode_wait(&mut self.output, replicas);
        }
        self.in_flight.push_back(sent);
    }

    /// Sets the start of the latest `count` requests, which are one batch.
    #[inline]
    pub(super) fn start_batch(&mut self, count: usize, now: Instant) {
        for sent in self.in_flight.iter_mut().rev().take(count) {
            sent.started_at = now;
            sent.sent_at = now;
        }
    }

    /// Whether all output was written.
    #[inline]
    pub(super) fn is_flushed(&self) -> bool {
        self.output.is_empty() && !self.stream.wants_write()
    }

    /// Writes as much as the socket takes. Returns `false` if some is left.
    #[inline]
    pub(super) fn flush(&mut self) -> io::Result<bool> {
        if self.is_connecting {
            return Ok(false);
        }
        self.stream.flush()?;
        while self.written < self.output.len() {
            match self.stream.write(&self.output[self.written..]) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => self.written += written,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.output.clear();
        self.written = 0;
        Ok(!self.stream.wants_write())
    }

    /// Reads once.
    #[inline]
    pub(super) fn receive(&mut self) -> Received {
        self.make_room();
        match self.stream.read(&mut self.input[self.filled..]) {
            Ok(0) => Received::End("closed by the server".to_owned()),
            Ok(read) => {
                self.filled += read;
                Received::Bytes
            }
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                ) =>
            {
                Received::Nothing
            }
            Err(error) => Received::End(error.to_string()),
        }
    }

    #[inline]
    fn make_room(&mut self) {
        if self.taken == self.filled {
            self.taken = 0;
            self.filled = 0;
        } else if self.filled > self.input.len() / 2 {
            self.input.copy_within(self.taken..self.filled, 0);
            self.filled -= self.taken;
            self.taken = 0;
            if self.filled > self.input.len() / 2 {
                self.input.resize(self.input.len() * 2, 0);
            }
        }
    }

    /// The next reply that has arrived in full.
    ///
    /// # Errors
    ///
    /// A description of the bytes, if they are not a valid reply.
    #[inline]
    pub(super) fn take_reply(&mut self) -> Result<Option<ScannedReply>, String> {
        loop {
            let input = &self.input[self.taken..self.filled];
            let scanned = match self.address.protocol {
                Protocol::Resp => self.scanner.scan(input).map_err(|error| error.to_string())?,
                Protocol::Memcached => memcached::scan(input)?,
            };
            let Some(mut reply) = scanned else { return Ok(None) };
            self.taken += reply.len;
            let Some(replicas) = self.address.wait else { return Ok(Some(reply)) };
            if std::mem::take(&mut self.skips_reply) {
                continue;
            }
            if !self.in_flight.front().is_some_and(Sent::is_write) {
                return Ok(Some(reply));
            }
            if !self.is_front_written {
                // WAIT is about earlier writes then, and succeeds.
                if reply.kind == ReplyKind::Error {
                    self.skips_reply = true;
                    return Ok(Some(reply));
                }
                self.is_front_written = true;
                continue;
            }
            self.is_front_written = false;
            let text = self.reply_text(reply);
            let count = text.strip_prefix(':').and_then(|count| count.parse::<u32>().ok());
            if count.is_none_or(|count| count < replicas) {
                reply.kind = ReplyKind::Error;
            }
            return Ok(Some(reply));
        }
    }

    /// The text of the reply that [`Connection::take_reply`] returned last.
    pub(super) fn reply_text(&self, reply: ScannedReply) -> String {
        let bytes = &self.input[self.taken - reply.len..self.taken];
        String::from_utf8_lossy(bytes).trim_start_matches('-').trim_end().to_owned()
    }
}
