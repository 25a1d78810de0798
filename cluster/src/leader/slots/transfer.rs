//! Sends long commands and replies in pieces (L4), and serves the parts of large batches.
//!
//! ```text
//!   sender  --Offer-->             --Piece 0-->  ...  --Piece n, with Forward or Done-->
//!   receiver           <--Pull 0--  <--Pull 1--  ...
//! ```
//!
//! The receiver limits the bytes in flight, so that the messages of other slots are not held up. A
//! transfer that fails counts as a lost message.

use std::time::Duration;

use super::origin::NANOS_PER_BYTE;
use super::outbox::{Address, Sender};
use super::state::{PendingGroup, Phase};
use super::{Host, Request, SlotDriver};
use crate::leader::{Argument, Command, Message, Parts};
use crate::model::archive::{List, Packed, packed_bytes, start_packing};
use crate::wire::message::Reason;
use crate::{Instant, NodeId, WallTime, probe};

/// Limits of the pieces that are requested but not handled. A larger one is requested alone.
const WINDOW_COUNT_MAX: usize = 4;
const WINDOW_BYTES: usize = 4 << 20;
/// The receiver reserves the offered size only after a piece of this many bytes has arrived.
const PROOF_BYTES: usize = 256 << 10;

/// The receiver's side of a transfer.
pub(super) struct Window {
    from: NodeId,
    transfer: u64,
    /// The indexes of the next piece to arrive, and of the next one to request.
    expected: u32,
    requested: u32,
    piece_bytes: usize,
    pub(super) heard_at: Instant,
}

impl Window {
    pub(super) const fn new(
        now: Instant,
        from: NodeId,
        transfer: u64,
        first: u32,
        piece_bytes: usize,
    ) -> Self {
        Self { from, transfer, expected: first, requested: first, piece_bytes, heard_at: now }
    }

    /// Counts a piece if it is the next one. Returns false otherwise.
    pub(super) fn on_piece(&mut self, now: Instant, transfer: u64, index: u32) -> bool {
        let is_next = (transfer, index) == (self.transfer, self.expected) && index < self.requested;
        if is_next {
            (self.heard_at, self.expected) = (now, index + 1);
        }
        is_next
    }

    /// Returns how long the next piece is overdue, allowing for its size.
    fn silence(&self, now: Instant) -> Duration {
        now.saturating_since(
            self.heard_at + Duration::from_nanos(self.piece_bytes as u64 * NANOS_PER_BYTE),
        )
    }
}

/// A long command or reply that is being received.
pub(super) struct Download {
    window: Window,
    sender: Sender,
    id: u64,
    offered_bytes: usize,
    bytes: Vec<u8>,
    /// For the parts of a reply: their number, and the packed `Done` that refers to them.
    end: Option<(u32, Vec<u8>)>,
}

/// A long command or reply that is being sent.
pub(super) struct Upload {
    to: NodeId,
    transfer: u64,
    /// The ID of its group.
    id: u64,
    next_index: u32,
    /// The bytes that have been sent of the current argument, or of the reply.
    offset: usize,
    used_at: Instant,
    source: Source,
}

enum Source {
    /// The first request of this core. Its packed arguments have this size.
    Command { is_resp3: bool, bytes: usize, argument: usize },
    /// The first request, which is already packed.
    Packed,
    /// A reply, and its packed `Done`.
    Reply { bytes: Vec<u8>, message: Vec<u8> },
}

impl<H: Host> SlotDriver<'_, H> {
    /// Offers the first request as the group `id`, if it is long. Returns true if it is.
    pub(super) fn offer_command(&mut self, to: NodeId, id: u64) -> bool {
        let piece_bytes = self.host.piece_bytes();
        let Some(request) = self.work.origin.requests.front_mut() else {
            return false;
        };
        let (mut bytes, is_packed) = (request.packed().len(), !request.packed().is_empty());
        if !is_packed && request.memory_bytes() > piece_bytes {
            let args = (0..).map_while(|index| request.argument(index));
            bytes = args.map(|it| packed_bytes::<Argument<'_>>(it.len())).sum();
        }
        if bytes <= piece_bytes || u32::try_from(packed_bytes::<Command<'_>>(bytes)).is_err() {
            return false;
        }
        probe!(true, "a command is sent in pieces");
        let is_resp3 = self.host.forward_in_pieces(request, to);
        let source = if is_packed {
            Source::Packed
        } else {
            Source::Command { is_resp3, bytes, argument: 0 }
        };
        self.offer((to, Address::of_replica(self.view, to, self.slot)), id, bytes, source);
        true
    }

    /// Offers the start of the first reply to a group, followed by `done`.
    pub(super) fn offer_reply(
        &mut self,
        group: &PendingGroup<H::Request>,
        bytes: Vec<u8>,
        done: &Message<'_>,
    ) {
        probe!(true, "a reply is sent in pieces");
        let (Sender { node, reply_to }, mut message) = (group.sender, Vec::new());
        done.pack(&mut message);
        self.offer((node, reply_to), group.id, bytes.len(), Source::Reply { bytes, message });
    }

    fn offer(&mut self, (to, address): (NodeId, Address), id: u64, bytes: usize, source: Source) {
        let (transfer, used_at) = (self.slots.rng.u64(..), self.now.at);
        self.work.uploads.retain(|it| it.to != to);
        self.work.uploads.push(Upload {
            to,
            transfer,
            id,
            next_index: 0,
            offset: 0,
            used_at,
            source,
        });
        self.send(address, id, &Message::Offer { transfer, bytes: bytes as u64 });
    }

    pub(super) fn on_offer(&mut self, sender: Sender, id: u64, transfer: u64, bytes: u64) {
        let window = Window::new(self.now.at, sender.node, transfer, 0, self.host.piece_bytes());
        let offered_bytes = bytes.try_into().unwrap_or(0);
        self.continue_download(Download {
            window,
            sender,
            id,
            offered_bytes,
            bytes: Vec::new(),
            end: None,
        });
    }

    /// Fetches the `parts` of the reply to which `done` refers (L5).
    pub(super) fn download_reply(
        &mut self,
        sender: Sender,
        id: u64,
        parts: Parts,
        done: &Message<'_>,
    ) {
        let window = Window::new(self.now.at, sender.node, parts.id, 0, parts.largest_bytes);
        let (offered_bytes, mut message) =
            (usize::from(parts.count) * parts.largest_bytes, Vec::new());
        done.pack(&mut message);
        let end = Some((parts.count.into(), message));
        self.continue_download(Download {
            window,
            sender,
            id,
            offered_bytes,
            bytes: Vec::new(),
            end,
        });
    }

    fn continue_download(&mut self, mut download: Download) {
        let Download { window, sender, id, end, .. } = &mut download;
        self.on_working(sender.node, *id, WallTime::EPOCH, Duration::ZERO);
        self.pull(window, window.expected, end.as_ref().map_or(u32::MAX, |it| it.0));
        self.work.downloads.retain(|it| it.sender.node != sender.node);
        self.work.downloads.push(download);
    }

    /// Requests further pieces below `count`, after `done_count` have been handled.
    pub(super) fn pull(&mut self, window: &mut Window, done_count: u32, count: u32) {
        let size = (WINDOW_BYTES / window.piece_bytes.max(1)).clamp(1, WINDOW_COUNT_MAX) as u32;
        let (to, transfer) =
            (Address::of_replica(self.view, window.from, self.slot), window.transfer);
        while window.requested < count.min(done_count.saturating_add(size)) {
            self.send(to, 0, &Message::Pull { transfer, index: window.requested });
            window.requested += 1;
        }
    }

    pub(super) fn on_pull(&mut self, sender: Sender, transfer: u64, index: u32) {
        if let Some(bytes) = self.state.part(transfer, index) {
            let piece = Message::Piece { transfer, index, bytes, message: &[] };
            self.slots.outbox.push(sender.reply_to, self.instance(), 0, &piece);
            self.use_parts();
            if self.work.round.as_ref().is_some_and(|it| matches!(it.phase, Phase::Accept(_))) {
                self.on_progress(0);
            }
            return;
        }
        let (mut bytes, mut message) = (Vec::new(), Vec::new());
        let at = self.work.uploads.iter().position(|it| it.transfer == transfer);
        let upload = at.map(|at| self.work.uploads.swap_remove(at));
        if let Some(mut upload) = upload.filter(|it| it.next_index == index) {
            self.read_piece(&mut upload, &mut bytes, &mut message);
            (upload.next_index, upload.used_at) = (index.saturating_add(1), self.now.at);
            self.work.uploads.extend((message.is_empty() && !bytes.is_empty()).then_some(upload));
        }
        let piece = Message::Piece { transfer, index, bytes: &bytes, message: &message };
        self.send(sender.reply_to, 0, &piece);
    }

    /// Packs the next piece, and the message if it is the last. Packs nothing if nobody waits for it.
    fn read_piece(&mut self, upload: &mut Upload, out: &mut Vec<u8>, last: &mut Vec<u8>) {
        let (size, Upload { to, id, offset, next_index, source, .. }) =
            (self.host.piece_bytes(), upload);
        let (to, id, is_first) = (*to, *id, *next_index == 0);
        let mut append = |out: &mut Vec<u8>, bytes: &[u8]| {
            let end = bytes.len().min(*offset + size);
            out.extend_from_slice(bytes.get(*offset..end).unwrap_or_default());
            *offset = if end < bytes.len() { end } else { 0 };
            *offset == 0
        };
        let origin = &self.work.origin;
        let is_awaited =
            origin.group.is_some_and(|it| it.id == id && it.target == Some(to) && !it.is_in_doubt);
        let is_complete = match (source, origin.requests.front().filter(|_| is_awaited)) {
            (Source::Reply { bytes, message }, _) => {
                if append(out, bytes) {
                    *last = std::mem::take(message);
                }
                return;
            }
            (_, None) => return,
            (Source::Packed, Some(request)) => append(out, request.packed()),
            (Source::Command { is_resp3, bytes, argument }, Some(request)) => {
                let start = |argument: &[u8], out: &mut Vec<u8>| {
                    start_packing::<Argument<'_>>(argument.len(), out);
                };
                if is_first {
                    start_packing::<Command<'_>>(*bytes, out);
                    start(request.argument(0).unwrap_or_default(), out);
                }
                while let Some(current) = request.argument(*argument)
                    && out.len() < size
                    && append(out, current)
                {
                    Argument::Bytes(&[]).write(out);
                    *argument += 1;
                    match request.argument(*argument) {
                        Some(next) => start(next, out),
                        None => {
                            let (is_resp3, args) = (*is_resp3, List::EMPTY);
                            Command::Client { is_resp3, is_call: false, args }.write(out);
                        }
                    }
                }
                request.argument(*argument).is_none()
            }
        };
        // The timeout of the group starts only with its message.
        let deadline = self.now.wall + self.node.config.request_timeout;
        self.on_working(to, id, deadline, Duration::ZERO);
        if is_complete {
            Message::Forward(self.sent_group(&mut Vec::new(), &[], &[])).pack(last);
        }
    }

    /// Appends a piece to its download, and handles the message that comes with the last one.
    pub(super) fn on_piece(&mut self, transfer: u64, index: u32, bytes: &[u8], message: &[u8]) {
        let mut downloads = self.work.downloads.iter_mut();
        let Some(at) = downloads.position(|it| it.window.on_piece(self.now.at, transfer, index))
        else {
            return;
        };
        let mut download = self.work.downloads.swap_remove(at);
        if bytes.is_empty() && message.is_empty() {
            return;
        }
        if index == 0 && bytes.len() >= PROOF_BYTES {
            // Growing would copy it all at once.
            let _ = download
                .bytes
                .try_reserve_exact(download.offered_bytes.saturating_add(PROOF_BYTES));
        }
        download.bytes.extend_from_slice(bytes);
        let Download { sender, id, .. } = download;
        let mut message = match &download.end {
            Some((count, done)) if index + 1 == *count => done,
            _ if message.is_empty() => return self.continue_download(download),
            _ => message,
        };
        match Message::unpack(&mut message) {
            Some(Message::Forward(group)) => {
                self.on_forward(sender, id, &group, Some(download.bytes.into()));
            }
            Some(done) => self.on_done(sender, id, &done, download.bytes),
            None => {}
        }
    }

    /// Ends the transfers with a silent peer, and those with the `lost` one.
    pub(super) fn check_transfers(&mut self, lost: Option<NodeId>) {
        // After a pause of this process, the next message may be waiting in a socket.
        let (now, awake) = (self.now.at, self.now.at.saturating_since(self.node.resumed_at));
        let has_failed = |peer, silence: Duration| {
            lost == Some(peer) || silence.min(awake) >= self.node.config.request_timeout
        };
        let work = &mut *self.work;
        work.downloads.retain(|it| !has_failed(it.window.from, it.window.silence(now)));
        work.uploads.retain(|it| !has_failed(it.to, now.saturating_since(it.used_at)));
        if let Some(fetch) = &mut work.fetch {
            if work.disk.is_waiting() {
                fetch.window.heard_at = now;
            }
            // The slot is blocked meanwhile. A repeated request continues after the staged parts.
            let (from, coordinator) = (fetch.window.from, &self.node.coordinator);
            let timeout = if self.view.is_responsive(from) {
                coordinator.leader_timeout(from, 1)
            } else {
                coordinator.round_trip(from)
            };
            if lost == Some(from) || fetch.window.silence(now).min(awake) > timeout {
                fetch.error = Some(Reason::Frozen);
            }
        }
    }
}
