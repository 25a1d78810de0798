//! One connection to a peer, either dialled or accepted, and its states.
//!
//! ```text
//!   dialled:   Backoff -> Connecting -> Handshaking -> Open -> Backoff ...
//!   accepted:                           Handshaking -> Open -> removed
//! ```

pub(crate) mod acceptor;
mod frame_queue;
pub(crate) mod links;
mod log;
pub(crate) mod metrics;
mod traffic;
pub(crate) mod transport;

use std::borrow::Cow;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use gridkv_cluster::identity::Handshake;
use gridkv_cluster::leader::slots::Lane;
use gridkv_cluster::model::MemberId;
use gridkv_cluster::quorum::SlowStream;
use gridkv_cluster::wire::frame::{FrameReader, FrameWriter, Integrity, Kind};
use gridkv_cluster::wire::preamble::CONTROL;
use gridkv_cluster::{Instant, NodeId};
use gridkv_core::replication::PeerShard;
use gridkv_net::ring::ConnectionId;

use self::frame_queue::FrameQueue;
use crate::peers::link::metrics::Traffic;
use crate::runtime::sockets::tls::TlsConnection;

/// Initial and maximum backoff between connection attempts.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Enough doublings to reach `BACKOFF_MAX`.
const BACKOFF_DOUBLINGS_MAX: u32 = 5;
/// Maximum number of bytes queued on a link. Further messages are dropped.
pub(super) const QUEUED_BYTES_MAX: usize = 64 << 20;

/// The destination of an outgoing link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Target {
    /// The member expected at the address, or `None` for any node.
    pub(crate) node: Option<NodeId>,
    /// The member's last known address.
    pub(crate) address: SocketAddr,
    /// A shard of the peer, or [`gridkv_cluster::wire::preamble::CONTROL`].
    pub(crate) shard: u16,
    pub(crate) lane: Lane,
}

impl Target {
    /// Targets the control core of whichever node is at `address`. Its messages are attributed to
    /// the identity it proves.
    pub(super) const fn any_node_at(address: SocketAddr) -> Self {
        Self { node: None, address, shard: CONTROL, lane: Lane::Data }
    }

    /// Targets a shard of a member, or its control core.
    pub(crate) const fn member(node: NodeId, address: SocketAddr, shard: u16) -> Self {
        Self { node: Some(node), address, shard, lane: Lane::Data }
    }
}

impl From<PeerShard> for Target {
    fn from(peer: PeerShard) -> Self {
        Self { lane: peer.lane, ..Self::member(peer.node, peer.address, peer.shard) }
    }
}

/// The connection state of a link. In `Connecting` and `Handshaking`, the instant is the deadline.
pub(super) enum LinkState {
    /// Waiting until this time to be dialled.
    Backoff(Instant),
    Connecting(Arc<OwnedFd>, Instant),
    Handshaking(ConnectionId, Box<Handshake>, Instant),
    Open(ConnectionId),
}

/// A connection to a peer and its send queues.
pub(crate) struct Link {
    /// The dialled destination, or `None` for an accepted link.
    pub(super) target: Option<Target>,
    /// The shard at the accepting end, or `CONTROL`.
    pub(super) shard: u16,
    /// The remote address, for logging.
    pub(super) address: SocketAddr,
    pub(super) state: LinkState,
    pub(super) reader: FrameReader,
    pub(super) incoming: SlowStream,
    pub(super) writer: FrameWriter,
    /// Queued replication messages.
    messages: FrameQueue,
    /// The bodies of queued frames that are not batched.
    pub(super) other_frames: Vec<(Kind, Vec<u8>)>,
    /// The unsent final handshake message, and the integrity check of the frames that follow it.
    pub(super) final_handshake_message: Option<Vec<u8>>,
    pub(super) next_send_integrity: Option<Integrity>,
    /// The integrity check of the peer's frames after the handshake.
    pub(super) receive_integrity: Integrity,
    /// The peer's authenticated identity.
    pub(super) peer: Option<MemberId>,
    /// The peer's key as authenticated by the transport, if the transport encrypts.
    pub(super) transport_key: Option<[u8; 32]>,
    /// The TLS state, if nodes encrypt their connections themselves.
    pub(super) tls: Option<Box<TlsConnection>>,
    /// Traffic since the link was connected.
    pub(super) traffic: Traffic,
    /// The number of consecutive failed attempts.
    pub(super) failure_count: u32,
}

impl Link {
    pub(super) fn dialled(target: Target, now: Instant) -> Self {
        Self::new(Some(target), target.address, target.shard, LinkState::Backoff(now))
    }

    pub(super) fn accepted(address: SocketAddr, shard: u16, state: LinkState) -> Self {
        Self::new(None, address, shard, state)
    }

    fn new(target: Option<Target>, address: SocketAddr, shard: u16, state: LinkState) -> Self {
        Self {
            target,
            shard,
            address,
            state,
            reader: FrameReader::default(),
            incoming: SlowStream::default(),
            writer: FrameWriter::default(),
            messages: FrameQueue::default(),
            other_frames: Vec::new(),
            final_handshake_message: None,
            next_send_integrity: None,
            receive_integrity: Integrity::Checksum,
            peer: None,
            transport_key: None,
            tls: None,
            traffic: Traffic::default(),
            failure_count: 0,
        }
    }

    /// Returns the member that a dialled shard link leads to, unless the link is a lane for votes.
    pub(super) fn shard_peer(&self) -> Option<NodeId> {
        self.target.filter(|target| target.shard != CONTROL && target.lane == Lane::Data)?.node
    }

    pub(super) fn connection(&self) -> Option<ConnectionId> {
        match self.state {
            LinkState::Handshaking(id, ..) | LinkState::Open(id) => Some(id),
            LinkState::Backoff(_) | LinkState::Connecting(..) => None,
        }
    }

    pub(super) fn is_open(&self) -> bool {
        matches!(self.state, LinkState::Open(_))
    }

    /// Returns true if the last connection attempt failed, so queued data is unlikely to arrive.
    pub(super) fn is_failing(&self) -> bool {
        self.failure_count > 0 && !self.is_open()
    }

    /// Returns the number of bytes received so far, if they end within a frame.
    pub(super) fn position_in_frame(&self) -> Option<u64> {
        self.reader.has_unread().then_some(self.traffic.bytes_in)
    }

    pub(super) fn is_full(&self) -> bool {
        self.queued_bytes() > QUEUED_BYTES_MAX
    }

    pub(super) fn queued_bytes(&self) -> usize {
        let others: usize = self.other_frames.iter().map(|(_, body)| body.len()).sum();
        self.messages.queued_bytes() + others
    }

    /// Queues `count` messages of about `len` bytes in total, which `write` appends to a frame. Returns
    /// `false` if they are too large for one.
    pub(super) fn push_messages(
        &mut self,
        count: u64,
        len: usize,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> bool {
        let Some(frame) = self.messages.frame_for(len) else { return false };
        write(frame);
        self.traffic.messages_out += count;
        true
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        match self.state {
            LinkState::Backoff(at)
            | LinkState::Connecting(_, at)
            | LinkState::Handshaking(_, _, at) => Some(at),
            LinkState::Open(_) => None,
        }
    }

    /// Resets a failed link and discards all queued data. A dialled link is redialled after a
    /// backoff.
    pub(super) fn fail(&mut self, now: Instant) {
        let backoff = BACKOFF_MIN * (1 << self.failure_count.min(BACKOFF_DOUBLINGS_MAX));
        let state = LinkState::Backoff(now + backoff.min(BACKOFF_MAX));
        *self = Self {
            failure_count: self.failure_count + 1,
            traffic: self.traffic,
            receive_integrity: self.receive_integrity,
            ..Self::new(self.target, self.address, self.shard, state)
        };
    }

    /// Decrypts received bytes if the link uses TLS.
    pub(super) fn decrypt<'b>(&mut self, bytes: &'b [u8]) -> Result<Cow<'b, [u8]>, String> {
        let Some(tls) = &mut self.tls else { return Ok(Cow::Borrowed(bytes)) };
        let mut plaintext = Vec::with_capacity(bytes.len());
        tls.decrypt(bytes, &mut plaintext)?;
        Ok(Cow::Owned(plaintext))
    }

    /// Encrypts outgoing bytes. They are buffered until the TLS handshake completes.
    pub(super) fn encrypt(&mut self, plaintext: Vec<u8>) -> Vec<u8> {
        match &mut self.tls {
            None => plaintext,
            Some(tls) => tls.encrypt(&plaintext),
        }
    }

    /// Returns true if TLS has protocol data of its own to send.
    pub(super) fn has_tls_output(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.has_output())
    }

    /// Writes the queued handshake messages. Other frames stay queued until the handshake
    /// completes.
    pub(super) fn write_handshake(&mut self, wall_ms: u64, out: &mut Vec<u8>) {
        let queued = self.other_frames.extract_if(.., |(kind, _)| *kind == Kind::Handshake);
        for body in queued.map(|(_, body)| body).chain(self.final_handshake_message.take()) {
            self.writer.write(Kind::Handshake, wall_ms, &body, out);
        }
        if let Some(integrity) = self.next_send_integrity.take() {
            self.writer.set_integrity(integrity);
        }
    }

    /// Returns the final output of a failed handshake, which carries the reason for the rejection.
    pub(super) fn take_rejection(&mut self) -> Vec<u8> {
        let mut out = Vec::new();
        if matches!(self.state, LinkState::Handshaking(..)) {
            self.write_handshake(0, &mut out);
        }
        out
    }

    /// Writes all queued frames. If `out` is empty, the first frame of messages, usually the
    /// largest, becomes the send buffer without a copy.
    pub(super) fn write_frames(&mut self, wall_ms: u64, out: &mut Vec<u8>, frame_count: &mut u64) {
        for (kind, body) in std::mem::take(&mut self.other_frames) {
            self.writer.write(kind, wall_ms, &body, out);
            *frame_count += 1;
        }
        for mut frame in self.messages.take() {
            self.writer.finish(Kind::Messages, wall_ms, 0, &mut frame);
            append(out, frame);
            *frame_count += 1;
        }
    }
}

/// Appends `frame` to `out`, without copying if `out` is empty.
fn append(out: &mut Vec<u8>, frame: Vec<u8>) {
    if out.is_empty() {
        *out = frame;
    } else {
        out.extend_from_slice(&frame);
    }
}
