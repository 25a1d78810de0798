//! One connection, with its streams and datagrams.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quinn_proto::{Connection, Dir, ReadError, StreamId};

use super::{ERROR_CODE, FAILED, REASON_BYTES_MAX};
use crate::tls::quic_peer_key;
use crate::transport::DATAGRAM_BYTES_MAX;

/// Maximum number of datagrams queued until a connection is open. Further datagrams are dropped.
const QUEUED_COUNT_MAX: usize = 16;

/// The first byte of each dialled stream. It makes the stream visible to the peer before the user
/// has written anything.
pub(super) const GREETING: [u8; 1] = [1];

pub(super) struct Peer {
    pub(super) connection: Connection,
    /// The peer's address, as the node knows it.
    pub(super) address: SocketAddr,
    /// Unique within the endpoint. Unlike a connection handle, it is never reused.
    pub(super) id: u64,
    /// The Ed25519 key that the peer has proven; `None` until the connection is open.
    pub(super) key: Option<[u8; 32]>,
    /// Sockets that wait for a stream.
    dials: VecDeque<OwnedFd>,
    /// Datagrams that wait until the connection is open.
    queued_datagrams: Vec<Vec<u8>>,
    /// The epoll token of each stream's bridge.
    pub(super) bridges: BTreeMap<StreamId, u64>,
    /// Datagrams that arrive as streams.
    partial_datagrams: BTreeMap<StreamId, Vec<u8>>,
    handshake_deadline: Instant,
    /// When to probe the peer, if it stays idle and has streams.
    probe_at: Instant,
    /// The next timer.
    pub(super) due_at: Option<Instant>,
}

impl Peer {
    pub(super) fn new(
        connection: Connection,
        address: SocketAddr,
        id: u64,
        handshake_deadline: Instant,
    ) -> Self {
        Self {
            connection,
            address,
            id,
            key: None,
            dials: VecDeque::new(),
            queued_datagrams: Vec::new(),
            bridges: BTreeMap::new(),
            partial_datagrams: BTreeMap::new(),
            handshake_deadline,
            probe_at: handshake_deadline,
            due_at: None,
        }
    }

    /// Postpones the keepalive probe.
    pub(super) fn on_packet(&mut self, now: Instant, probe_interval: Duration) {
        self.probe_at = now + probe_interval;
    }

    /// Runs the timers that are due. [`Self::update_timer`] must follow.
    pub(super) fn run_timers(&mut self, now: Instant, probe_interval: Duration) {
        if self.connection.poll_timeout().is_some_and(|at| at <= now) {
            self.connection.handle_timeout(now);
        }
        // A connection without streams may time out, unless datagrams keep it alive.
        if !self.bridges.is_empty() && self.probe_at <= now {
            self.connection.ping();
            self.probe_at = now + probe_interval;
        }
    }

    /// Returns true if the handshake has missed its deadline. Without one, a peer could prolong it
    /// indefinitely.
    pub(super) fn is_handshake_overdue(&self, now: Instant) -> bool {
        self.is_handshaking() && self.handshake_deadline <= now
    }

    pub(super) fn is_handshaking(&self) -> bool {
        self.key.is_none() && !self.connection.is_closed()
    }

    pub(super) fn update_timer(&mut self) {
        let probe_at = (!self.bridges.is_empty()).then_some(self.probe_at);
        let handshake_deadline = self.is_handshaking().then_some(self.handshake_deadline);
        let timers = [self.connection.poll_timeout(), probe_at, handshake_deadline];
        self.due_at = timers.into_iter().flatten().min();
    }

    pub(super) fn on_connected(&mut self) {
        self.key = self.connection.crypto_session().peer_identity().and_then(quic_peer_key);
        for bytes in std::mem::take(&mut self.queued_datagrams) {
            self.send_datagram(bytes);
        }
    }

    /// Queues a socket that needs a stream.
    pub(super) fn queue_dial(&mut self, socket: OwnedFd) {
        self.dials.push_back(socket);
    }

    /// Opens a stream for the next queued socket, if that is possible now.
    pub(super) fn open_stream(&mut self) -> Option<(StreamId, OwnedFd)> {
        if self.key.is_none() || self.dials.is_empty() {
            return None;
        }
        let id = self.connection.streams().open(Dir::Bi)?;
        // A new stream accepts one byte unless the connection cannot send at all.
        let _ = self.connection.send_stream(id).write(&GREETING);
        Some((id, self.dials.pop_front()?))
    }

    pub(super) fn fail_dials(&mut self, reason: &str) {
        for socket in self.dials.drain(..) {
            fail_dial(&socket, reason);
        }
    }

    pub(super) fn send_datagram(&mut self, bytes: Vec<u8>) {
        if self.key.is_none() {
            if self.queued_datagrams.len() < QUEUED_COUNT_MAX {
                self.queued_datagrams.push(bytes);
            }
            return;
        }
        let mut datagrams = self.connection.datagrams();
        if datagrams.max_size().is_some_and(|len_max| bytes.len() <= len_max) {
            // If the buffer is full, older datagrams are dropped.
            let _ = datagrams.send(Bytes::from(bytes), true);
            return;
        }
        // If no stream is available, the datagram is dropped.
        let Some(id) = self.connection.streams().open(Dir::Uni) else { return };
        let mut stream = self.connection.send_stream(id);
        if stream.write(&bytes) != Ok(bytes.len()) || stream.finish().is_err() {
            let _ = stream.reset(ERROR_CODE);
        }
    }

    /// Returns the next datagram that has arrived in a packet.
    pub(super) fn receive_datagram(&mut self) -> Option<Vec<u8>> {
        self.connection.datagrams().recv().map(|bytes| bytes.to_vec())
    }

    /// Accepts the streams of long datagrams. Returns those that are complete.
    pub(super) fn accept_stream_datagrams(&mut self) -> Vec<Vec<u8>> {
        let mut complete = Vec::new();
        while let Some(id) = self.connection.streams().accept(Dir::Uni) {
            self.partial_datagrams.insert(id, Vec::new());
            complete.extend(self.read_stream_datagram(id));
        }
        complete
    }

    /// Reads a datagram that arrives as a stream. Returns it when it is complete.
    pub(super) fn read_stream_datagram(&mut self, id: StreamId) -> Option<Vec<u8>> {
        let bytes = self.partial_datagrams.get_mut(&id)?;
        let mut stream = self.connection.recv_stream(id);
        let mut chunks = stream.read(true).ok()?;
        let outcome = loop {
            match chunks.next(DATAGRAM_BYTES_MAX) {
                Ok(Some(chunk)) => bytes.extend_from_slice(&chunk.bytes),
                Ok(None) => break Ok(()),
                Err(error) => break Err(error),
            }
            if bytes.len() > DATAGRAM_BYTES_MAX {
                break Err(ReadError::Reset(ERROR_CODE));
            }
        };
        // The driver transmits in any case.
        let _ = chunks.finalize();
        match outcome {
            Ok(()) => self.partial_datagrams.remove(&id),
            Err(ReadError::Blocked) => None,
            Err(ReadError::Reset(_)) => {
                let _ = stream.stop(ERROR_CODE);
                self.partial_datagrams.remove(&id);
                None
            }
        }
    }
}

/// Reports to a dialling core why its stream could not be connected.
pub(super) fn fail_dial(socket: &OwnedFd, reason: &str) {
    let reason = reason.as_bytes();
    let mut bytes = vec![FAILED];
    bytes.extend_from_slice(&reason[..reason.len().min(REASON_BYTES_MAX)]);
    // The core may have abandoned the attempt.
    let _ = rustix::io::write(socket, &bytes);
}
