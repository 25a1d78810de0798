//! Sends long commands and replies in pieces (L4), and serves the parts of large batches.
//!
//! ```text
//!   sender  --Offer-->             --Piece 0-->  ...  --Piece n, with Forward or Done-->
//!   receiver           <--Pull 0--  <--Pull 1--  ...
//! ```
//!
//! The receiver limits the bytes in flight, so that the messages of other slots are not held up. A
//! transfer that fails counts as a lost message.

pub(super) mod abridge;

use std::time::Duration;

use super::origin::NANOS_PER_BYTE;
use super::outbox::{Address, Sender};
use super::state::{Answers, PARKED_COUNT_MAX, PendingGroup, Phase};
use super::{Host, Request, SlotDriver, Slots};
use crate::leader::abridgment::Abridger;
use crate::leader::{Argument, Command, Message, Parts};
use crate::model::archive::{List, Packed, packed_bytes, start_packing};
use crate::quorum::OpId;
use crate::wire::message::Reason;
use crate::{Instant, NodeId, WallTime, probe};

/// Limits of the pieces that are requested but not handled. A larger one is requested alone.
const WINDOW_COUNT_MAX: usize = 4;
const WINDOW_BYTES: usize = 4 << 20;
/// A core sends about this many pieces in one event loop iteration.
const PIECES_PER_ITERATION: usize = 4;
/// The receiver reserves the offered size only after a piece of this many bytes has arrived.
const PROOF_BYTES: usize = 256 << 10;
/// A part is abridged only if its command is at most this many times as long, because each part searches all of it.
const SEARCH_FACTOR_MAX: usize = 16;

type AttemptOf<H> = <<H as Host>::Request as Request>::Attempt;

/// The receiver's side of a transfer.
pub(super) struct Window {
    pub(super) from: NodeId,
    transfer: u64,
    /// The ID of the latest request.
    pub(super) pull_id: OpId,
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
        let (pull_id, expected, requested) = (OpId(0), first, first);
        Self { from, transfer, pull_id, expected, requested, piece_bytes, heard_at: now }
    }

    /// Counts a piece if it is the next one. Returns false otherwise.
    pub(super) fn on_piece(&mut self, now: Instant, transfer: u64, index: u32) -> bool {
        let is_next = (transfer, index) == (self.transfer, self.expected) && index < self.requested;
        if is_next {
            (self.heard_at, self.expected) = (now, index + 1);
        }
        is_next
    }

    /// Returns the size of the pieces that may be in flight. A larger one counts as a full window.
    pub(super) fn bytes(&self) -> usize {
        self.piece_bytes.saturating_mul(WINDOW_COUNT_MAX).min(WINDOW_BYTES)
    }

    /// Returns how long the next piece is overdue, allowing for its size and for earlier requests.
    fn silence(&mut self, now: Instant, answers: &Answers) -> Duration {
        self.heard_at = self.heard_at.max(answers.latest_before(self.from, self.pull_id));
        now.saturating_since(
            self.heard_at + Duration::from_nanos(self.piece_bytes as u64 * NANOS_PER_BYTE),
        )
    }
}

/// A request for a piece that has not been served yet.
pub(super) struct Pull {
    pub(super) sender: Sender,
    pub(super) id: u64,
    pub(super) transfer: u64,
    pub(super) index: u32,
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
pub(super) struct Upload<A> {
    to: NodeId,
    transfer: u64,
    /// The ID of its group.
    id: u64,
    next_index: u32,
    /// The bytes that have been sent of the current argument, or of the reply.
    offset: usize,
    /// Orders the last message among the requests of the core. The next `Pull` is its answer.
    sent_id: OpId,
    used_at: Instant,
    source: Source,
    /// The command of a reply, which has the memory for it.
    _attempt: Option<A>,
}

enum Source {
    /// The first request of this core. Its packed arguments have this size.
    Command { is_resp3: bool, bytes: usize, argument: usize },
    /// The first request, which is already packed.
    Packed,
    /// A reply, and its packed `Done`.
    Reply { bytes: Vec<u8>, message: Vec<u8> },
    /// A reply that is staged in this many parts.
    Staged { count: u32 },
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
        let address = Address::of_replica(self.view, to, self.slot);
        self.offer((to, address), id, bytes, (source, None));
        true
    }

    /// Offers the start of the first reply to a group, followed by `done`.
    pub(super) fn offer_reply(
        &mut self,
        group: &PendingGroup<H::Request>,
        (bytes, attempt): (Vec<u8>, AttemptOf<H>),
        done: &Message<'_>,
    ) {
        probe!(true, "a reply is sent in pieces");
        let (Sender { node, reply_to }, mut message) = (group.sender, Vec::new());
        done.pack(&mut message);
        let (len, source) = (bytes.len(), Source::Reply { bytes, message });
        self.offer((node, reply_to), group.id, len, (source, Some(attempt)));
    }

    /// Keeps the first command of a group until its origin has fetched the staged reply `id`.
    pub(super) fn await_fetch(
        &mut self,
        group: &PendingGroup<H::Request>,
        id: u64,
        attempt: AttemptOf<H>,
    ) {
        if let Some(count) = self.state.staged(id).map(|it| it.count().into()) {
            let source = (Source::Staged { count }, Some(attempt));
            self.start_upload(group.sender.node, group.id, id, source);
        }
    }

    fn offer(
        &mut self,
        (to, address): (NodeId, Address),
        id: u64,
        bytes: usize,
        source: (Source, Option<AttemptOf<H>>),
    ) {
        let transfer = self.slots.rng.u64(..);
        self.start_upload(to, id, transfer, source);
        self.send(address, id, &Message::Offer { transfer, bytes: bytes as u64 });
    }

    fn start_upload(
        &mut self,
        to: NodeId,
        id: u64,
        transfer: u64,
        (source, attempt): (Source, Option<AttemptOf<H>>),
    ) {
        self.work.uploads.retain(|it| it.to != to);
        self.work.uploads.push(Upload {
            to,
            transfer,
            id,
            next_index: 0,
            offset: 0,
            sent_id: self.node.coordinator.allocate_id(),
            used_at: self.now.at,
            source,
            _attempt: attempt,
        });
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
            window.pull_id = self.node.coordinator.allocate_id();
            self.send(to, window.pull_id.0, &Message::Pull { transfer, index: window.requested });
            window.requested += 1;
        }
    }

    pub(super) fn queue_pull(&mut self, pull: Pull) {
        if self.work.pulls.len() < PARKED_COUNT_MAX {
            self.work.pulls.push_back(pull);
        }
    }

    /// Serves the queued requests for pieces, or leaves some to the next event loop iteration.
    #[inline]
    pub(super) fn serve_pulls(&mut self) {
        while let Some(pull) = self.work.pulls.pop_front() {
            if self.slots.sent_piece_bytes >= PIECES_PER_ITERATION * self.host.piece_bytes() {
                probe!(true, "a piece waits for the next iteration");
                self.work.pulls.push_front(pull);
                return self.slots.deferred.push(self.instance());
            }
            self.slots.sent_piece_bytes += self.serve_pull(pull);
        }
    }

    /// Returns the size of the piece.
    fn serve_pull(&mut self, Pull { sender, id, transfer, index }: Pull) -> usize {
        let at = self.work.uploads.iter().position(|it| it.transfer == transfer);
        let at = at.filter(|at| self.work.uploads[*at].to == sender.node);
        let mut upload = at.map(|at| self.work.uploads.swap_remove(at));
        if let Some(Upload { sent_id, used_at, .. }) = &mut upload {
            self.slots.answers.record(self.now.at, sender.node, *sent_id);
            (*sent_id, *used_at) = (self.node.coordinator.allocate_id(), self.now.at);
        }
        let group = self.group_to_abridge(sender.node);
        let (instance, Slots { retired, outbox, .. }) = (self.instance(), &mut *self.slots);
        let part = self.state.part(transfer, index);
        if let Some(bytes) = part.or_else(|| retired.fetch(self.now.at, transfer, index)) {
            let (len, piece) =
                (bytes.len(), Message::Piece { transfer, index, bytes, message: &[] });
            let mut send = |piece: &Message<'_>| outbox.push(sender.reply_to, instance, id, piece);
            match group.map(|at| &mut self.work.groups[at]) {
                Some(group)
                    if group.sent_part_count <= index
                        && group.packed_commands().len() <= len * SEARCH_FACTOR_MAX =>
                {
                    group.sent_part_count = index + 1;
                    let mut abridger = Abridger::new(&piece);
                    abridger.omit_arguments(group.id, group.packed_commands(), group.run_count);
                    abridger.finish(send);
                }
                _ => send(&piece),
            }
            let has_more = |it: &Upload<_>| matches!(it.source, Source::Staged { count } if index.saturating_add(1) < count);
            self.work.uploads.extend(upload.filter(has_more));
            self.use_parts();
            if self.work.round.as_ref().is_some_and(|it| matches!(it.phase, Phase::Accept(_))) {
                self.on_progress(0);
            }
            return len;
        }
        let (mut bytes, mut message) = (Vec::new(), Vec::new());
        if let Some(mut upload) = upload.filter(|it| it.next_index == index) {
            self.read_piece(&mut upload, &mut bytes, &mut message);
            upload.next_index = index.saturating_add(1);
            self.work.uploads.extend((message.is_empty() && !bytes.is_empty()).then_some(upload));
        }
        let piece = Message::Piece { transfer, index, bytes: &bytes, message: &message };
        self.send(sender.reply_to, id, &piece);
        bytes.len()
    }

    /// Packs the next piece, and the message if it is the last. Packs nothing if nobody waits for it.
    fn read_piece(
        &mut self,
        upload: &mut Upload<AttemptOf<H>>,
        out: &mut Vec<u8>,
        last: &mut Vec<u8>,
    ) {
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
            (Source::Staged { .. }, _) | (_, None) => return,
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
        let deadline = self.now.wall
            + self.node.config.patience()
            + self.node.coordinator.transit_time(self.now.at, to);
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
        let (work, answers) = (&mut *self.work, &self.slots.answers);
        work.downloads
            .retain_mut(|it| !has_failed(it.window.from, it.window.silence(now, answers)));
        work.uploads.retain_mut(|it| {
            it.used_at = it.used_at.max(answers.latest_before(it.to, it.sent_id));
            // Other commands may be waiting for its memory.
            self.view.reachable.contains(&it.to)
                && !has_failed(it.to, now.saturating_since(it.used_at))
        });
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
            if lost == Some(from) || fetch.window.silence(now, answers).min(awake) > timeout {
                fetch.error = Some(Reason::Frozen);
            }
        }
    }
}
