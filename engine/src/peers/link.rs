//! One connection to a peer: dialled or accepted, then the handshake, then open.
//!
//! ```text
//!   dialled:   Waiting -> Connecting -> Shaking -> Open -> Waiting ...
//!   accepted:                           Shaking -> Open -> gone
//! ```

use std::borrow::Cow;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use gridkv_cluster::identity::Handshake;
use gridkv_cluster::model::MemberId;
use gridkv_cluster::wire::body;
use gridkv_cluster::wire::frame::{FrameReader, FrameWriter, Kind, Seal};
use gridkv_cluster::wire::message::{self, Ask, Reply};
use gridkv_cluster::wire::preamble::CONTROL;
use gridkv_cluster::{Instant, NodeId};
use gridkv_core::replication::Place;
use gridkv_net::ring::ConnectionId;

use super::batches::Batches;
use super::peers::Traffic;
use crate::runtime::sockets::tls::Secure;

/// Pauses between attempts: the first, and the longest.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A peer with more waiting bytes than this is given up.
pub(super) const WAITING_BYTES_MAX: usize = 64 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Target {
    /// The member that has to answer; `None` for any node.
    pub(crate) node: Option<NodeId>,
    /// The address where it probably is.
    pub(crate) address: SocketAddr,
    /// The number of a shard of the peer, or [`gridkv_cluster::wire::preamble::CONTROL`].
    pub(crate) shard: u16,
}

impl Target {
    /// The control core of whatever node is at an address. What it says is judged by the identity that it proves.
    pub(super) const fn anybody_at(address: SocketAddr) -> Self {
        Self { node: None, address, shard: CONTROL }
    }
}

impl From<Place> for Target {
    /// The link that leads to a shard of a member.
    fn from(place: Place) -> Self {
        Self { node: Some(place.node), address: place.address, shard: place.shard }
    }
}

pub(super) enum LinkState {
    /// To be dialled at this time.
    Waiting(Instant),
    Connecting(Arc<OwnedFd>, Instant),
    Shaking(ConnectionId, Box<Handshake>, Instant),
    Open(ConnectionId),
}

pub(super) struct Link {
    /// The destination that was dialled; `None` for an accepted link.
    pub(super) target: Option<Target>,
    /// The shard at the accepting end, or `CONTROL`.
    pub(super) shard: u16,
    /// The address of the other end, for the log.
    pub(super) address: SocketAddr,
    pub(super) state: LinkState,
    pub(super) reader: FrameReader,
    pub(super) writer: FrameWriter,
    /// Messages that wait to be sent.
    messages: Batches,
    /// Commands for the peer that wait to be sent, and replies to its own.
    commands: Batches,
    command_replies: Batches,
    /// Other frames that wait.
    pub(super) others: Vec<(Kind, Vec<u8>)>,
    /// The end of the handshake, still to be sent, and the seal of the frames after it.
    pub(super) last_of_handshake: Option<Vec<u8>>,
    pub(super) seal_after_handshake: Option<Seal>,
    /// The seal of the other end's frames after the handshake.
    pub(super) receive_seal: Seal,
    /// The identity that the other end has proven.
    pub(super) peer: Option<MemberId>,
    /// The key that the other end has proven to the transport, if that encrypts.
    pub(super) proven_key: Option<[u8; 32]>,
    /// The TLS state, if nodes encrypt their connections themselves.
    pub(super) secure: Option<Box<Secure>>,
    /// What it has carried since it was connected.
    pub(super) traffic: Traffic,
    /// The number of consecutive failed attempts.
    pub(super) failures: u32,
}

impl Link {
    pub(super) fn dialled(target: Target, now: Instant) -> Self {
        Self::new(Some(target), target.address, target.shard, LinkState::Waiting(now))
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
            writer: FrameWriter::default(),
            messages: Batches::of_messages(),
            commands: Batches::of_bodies(body::ASK),
            command_replies: Batches::of_bodies(body::ANSWER),
            others: Vec::new(),
            last_of_handshake: None,
            seal_after_handshake: None,
            receive_seal: Seal::Checksum,
            peer: None,
            proven_key: None,
            secure: None,
            traffic: Traffic::default(),
            failures: 0,
        }
    }

    pub(super) fn connection(&self) -> Option<ConnectionId> {
        match self.state {
            LinkState::Shaking(connection, ..) | LinkState::Open(connection) => Some(connection),
            LinkState::Waiting(_) | LinkState::Connecting(..) => None,
        }
    }

    pub(super) fn is_open(&self) -> bool {
        matches!(self.state, LinkState::Open(_))
    }

    /// Whether data for the link would probably not arrive.
    pub(super) fn is_failing(&self) -> bool {
        self.failures > 0 && !self.is_open()
    }

    pub(super) fn waiting_bytes(&self) -> usize {
        let commands = self.commands.waiting_bytes() + self.command_replies.waiting_bytes();
        self.messages.waiting_bytes()
            + commands
            + self.others.iter().map(|(_, body)| body.len()).sum::<usize>()
    }

    /// Queues a message to a replica. Returns `false` if it fits into no frame.
    pub(super) fn push_ask(&mut self, ask: Ask, archive: &[u8]) -> bool {
        let Some(frame) = self.messages.frame_for(archive.len()) else { return false };
        message::push_ask(ask, archive, frame);
        self.traffic.messages_out += 1;
        true
    }

    /// Queues the reply of a replica. Returns `false` if it fits into no frame.
    pub(super) fn push_reply(&mut self, reply: Reply, record: &[u8]) -> bool {
        let Some(frame) = self.messages.frame_for(record.len()) else { return false };
        message::push_reply(reply, record, frame);
        self.traffic.messages_out += 1;
        true
    }

    /// Queues a command, or the reply to one. Returns `false` if it fits into no frame.
    pub(super) fn push_command(&mut self, entry: &[u8], is_reply: bool) -> bool {
        let batches = if is_reply { &mut self.command_replies } else { &mut self.commands };
        let Some(frame) = batches.frame_for(entry.len()) else { return false };
        frame.extend_from_slice(entry);
        self.traffic.messages_out += 1;
        true
    }

    pub(super) fn due_at(&self) -> Option<Instant> {
        match self.state {
            LinkState::Waiting(at)
            | LinkState::Connecting(_, at)
            | LinkState::Shaking(_, _, at) => Some(at),
            LinkState::Open(_) => None,
        }
    }

    /// Called when the link has failed, or was lost: nothing that waited will arrive. A dialled
    /// link is dialled again.
    pub(super) fn fail(&mut self, now: Instant) {
        let pause = PAUSE_MIN * (1 << self.failures.min(5));
        self.failures += 1;
        self.state = LinkState::Waiting(now + pause.min(PAUSE_MAX));
        self.reader = FrameReader::default();
        self.writer = FrameWriter::default();
        self.messages = Batches::of_messages();
        self.commands = Batches::of_bodies(body::ASK);
        self.command_replies = Batches::of_bodies(body::ANSWER);
        self.others.clear();
        self.last_of_handshake = None;
        self.seal_after_handshake = None;
        self.peer = None;
        self.proven_key = None;
        self.secure = None;
    }

    /// Decrypts received bytes, if nodes encrypt their connections.
    ///
    /// # Errors
    ///
    /// The reason why they cannot be decrypted.
    pub(super) fn unseal<'b>(&mut self, bytes: &'b [u8]) -> Result<Cow<'b, [u8]>, String> {
        let Some(secure) = &mut self.secure else { return Ok(Cow::Borrowed(bytes)) };
        let mut plain = Vec::with_capacity(bytes.len());
        secure.open(bytes, &mut plain)?;
        Ok(Cow::Owned(plain))
    }

    /// Encrypts bytes to send. Until the TLS handshake is over, they are kept and sent after it.
    pub(super) fn seal(&mut self, plain: Vec<u8>) -> Vec<u8> {
        match &mut self.secure {
            None => plain,
            Some(secure) => secure.seal(&plain),
        }
    }

    /// Whether TLS has output of its own to send.
    pub(super) fn has_sealed_output(&self) -> bool {
        self.secure.as_ref().is_some_and(|secure| secure.has_output())
    }

    /// Writes the messages of the handshake; other frames wait until it is over.
    pub(super) fn write_handshake(&mut self, wall_ms: u64, out: &mut Vec<u8>) {
        let others = std::mem::take(&mut self.others);
        let (said, rest) = others.into_iter().partition(|(kind, _)| *kind == Kind::Handshake);
        self.others = rest;
        let said: Vec<(Kind, Vec<u8>)> = said;
        let last = self.last_of_handshake.take();
        for body in said.into_iter().map(|(_, body)| body).chain(last) {
            body::write(&mut self.writer, Kind::Handshake, wall_ms, &body, out);
        }
        if let Some(seal) = self.seal_after_handshake.take() {
            self.writer.set_seal(seal);
        }
    }

    /// The last output of a handshake that has failed, with the reason.
    pub(super) fn take_last_words(&mut self) -> Vec<u8> {
        let mut out = Vec::new();
        if matches!(self.state, LinkState::Shaking(..)) {
            self.write_handshake(0, &mut out);
        }
        out
    }

    /// Writes all frames that wait. The largest part is not copied: the first frame of messages is the
    /// buffer that is sent.
    pub(super) fn write_frames(&mut self, wall_ms: u64, out: &mut Vec<u8>, count: &mut u64) {
        for (kind, body) in std::mem::take(&mut self.others) {
            body::write(&mut self.writer, kind, wall_ms, &body, out);
            *count += 1;
        }
        for mut frame in self.messages.take() {
            self.writer.finish(Kind::Messages, wall_ms, 0, &mut frame);
            append(out, frame);
            *count += 1;
        }
        for mut frame in self.commands.take().chain(self.command_replies.take()) {
            body::finish(&mut self.writer, Kind::Command, wall_ms, 0, &mut frame);
            append(out, frame);
            *count += 1;
        }
    }
}

fn append(out: &mut Vec<u8>, frame: Vec<u8>) {
    if out.is_empty() {
        *out = frame;
    } else {
        out.extend_from_slice(&frame);
    }
}
