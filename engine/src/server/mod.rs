//! The client connections of one core. Accepts them, moves their bytes between the data ring and
//! their [sessions](session), and limits their memory.
//!
//! # Invariants
//!
//! - A session and its connection end together: [`Event::Closed`] is the last event of both.
//! - The incomplete requests of all clients are limited by `input_limit`. Beyond it, the clients
//!   with the most input are disconnected. Unauthenticated clients have a small separate share.
//! - Unread replies are counted whenever a session is put back. Above `waiting_limit`, clients with
//!   more than their share are paused. If that persists, or above twice the limit, the clients
//!   whose large backlogs have stalled longest are disconnected, so none delays the others for
//!   long.
//! - A receive buffer is returned to the ring before the next event loop iteration.

pub(crate) mod accept;
pub(crate) mod admin;
mod batch_sizer;
pub(crate) mod commands;
pub(crate) mod driver;
pub(crate) mod feed;
mod files;
mod input;
mod metrics;
mod options;
pub(crate) mod plugin;
mod pre_auth;
mod rewrite;
pub(crate) mod session;
mod shared;
mod slow_clients;
mod state;
pub(crate) mod tls;
pub(crate) mod users;

use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use gridkv_cluster::Token;
use gridkv_core::account::UnreadReplies;
use gridkv_core::machine::QueueLengths;
use gridkv_core::reply_to::{PartOutcome, ReplySlot};
use gridkv_core::resp::peek_key;
use gridkv_core::transaction::Transaction;
use gridkv_net::ring::{ConnectionId, DataRing, Event, Received};
use smallvec::SmallVec;

use self::batch_sizer::BatchSizer;
use self::input::{append, discard_prefix};
use self::session::{Pause, Phase, Session};
use crate::peers::LinkEvent;
use crate::runtime::sockets::pre_auth::PreAuth;
use crate::runtime::state::CoreState;
use crate::server::state::ServerState;
use crate::telemetry::requests::HeldRequests;

/// Time for which a closing connection may keep sending before it is cut off.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of clients accepted per iteration. A full backlog takes several.
const ACCEPT_COUNT_MAX: usize = 64;

/// Maximum number of receives per iteration whose records are prefetched together.
const PREFETCH_COUNT_MAX: usize = 64;

/// Up to this many connections are written with one system call each. A send through the ring needs
/// another iteration to complete before the core can sleep, which costs more.
const DIRECT_SEND_COUNT_MAX: usize = 8;

/// Maximum number and size of the empty output buffers pooled for later replies.
const POOL_COUNT_MAX: usize = 64;
const POOLED_BUFFER_BYTES_MAX: usize = 64 << 10;

/// The clients of one core.
pub(crate) struct Server {
    pub(crate) ring: DataRing,
    pub(crate) batch_sizer: BatchSizer,
    /// Indexed by ring slot. A session is taken out while it is served, and then put back.
    sessions: Vec<Option<Box<Session>>>,
    session_count: usize,
    /// Connections to flush or close at the end of the iteration.
    flush_queue: Vec<ConnectionId>,
    /// Connections whose input waits for capacity on the links to other cores or in this core.
    stalled: Vec<ConnectionId>,
    /// Connections that have yielded and have more to do.
    ready: Vec<ConnectionId>,
    /// Accepted clients that are not served yet, with the index of their listener.
    accepted: VecDeque<(OwnedFd, usize)>,
    /// Connections with pending TLS handshake data, handled one per iteration.
    handshakes: VecDeque<ConnectionId>,
    /// Buffered input of all clients.
    input_bytes: usize,
    /// Clients that have yet to authenticate, and their share of `input_bytes`.
    unauthenticated: PreAuth<ConnectionId, Instant>,
    pre_auth_bytes: usize,
    /// Bytes of unread replies of all clients.
    unread: UnreadReplies,
    /// Set if a connection is stalled by too many waiting requests or by unread replies.
    awaits_capacity: bool,
    /// Set if a connection is stalled by unread replies.
    awaits_slow_readers: bool,
    tick_started_at: Instant,
    buffer_pool: Vec<Vec<u8>>,
    is_stopping: bool,
    /// The version of the user table that has been applied to all clients.
    users_version: u64,
}

impl Server {
    /// Creates a server that accounts for unread replies in `unread`.
    pub(crate) fn new(ring: DataRing, unread: UnreadReplies) -> Self {
        Self {
            ring,
            batch_sizer: BatchSizer::new(Instant::now()),
            sessions: Vec::new(),
            session_count: 0,
            flush_queue: Vec::new(),
            stalled: Vec::new(),
            ready: Vec::new(),
            accepted: VecDeque::new(),
            handshakes: VecDeque::new(),
            input_bytes: 0,
            unauthenticated: pre_auth::new_tracker(),
            pre_auth_bytes: 0,
            unread,
            awaits_capacity: false,
            awaits_slow_readers: false,
            tick_started_at: Instant::now(),
            buffer_pool: Vec::new(),
            is_stopping: false,
            users_version: 0,
        }
    }

    pub(crate) fn client_count(&self) -> usize {
        self.session_count
    }

    pub(crate) fn client_bytes(&self) -> usize {
        self.sessions().map(Session::memory_bytes).sum()
    }

    pub(crate) fn sessions(&self) -> impl Iterator<Item = &Session> {
        self.sessions.iter().filter_map(Option::as_deref)
    }

    /// Returns true if any connection has work that needs no new event.
    pub(crate) fn has_work(&self) -> bool {
        !self.ready.is_empty()
            || !self.flush_queue.is_empty()
            || !self.accepted.is_empty()
            || !self.handshakes.is_empty()
            || self.ring.has_events()
    }

    /// Handles ring events, up to the budget of one iteration. Returns true if there were any.
    pub(crate) fn handle_events(&mut self, state: &mut ServerState) -> bool {
        let mut has_served = !self.accepted.is_empty();
        state.core.budget().reset();
        self.tick_started_at = state.now;
        self.prefetch_received(state);
        while !state.core.budget().is_spent()
            && let Some(event) = self.ring.next_event()
        {
            has_served = true;
            let Some(event) = Self::route_peer_event(state, event) else { continue };
            match event {
                Event::Received(received) => self.on_received(state, received),
                Event::Sent(id, buffer) => self.on_sent(state, id, buffer),
                Event::Eof(id) => self.on_eof(id),
                Event::Closed(id) => self.on_closed(state, id),
                Event::Completed(completed) => state.on_completed(completed),
                Event::Ready(token) => {
                    state.cluster.iter_mut().for_each(|it| it.ready_tokens.push(token));
                }
                Event::Accepted { socket, listener } => self.accepted.push_back((socket, listener)),
                Event::AcceptFailed(error) => {
                    tracing::warn!(%error, "cannot accept a client; check the open file limit");
                }
            }
        }
        for _ in 0..ACCEPT_COUNT_MAX {
            let Some((socket, listener)) = self.accepted.pop_front() else { break };
            self.on_accepted(state, socket, listener);
        }
        self.advance_handshake(state) || has_served
    }

    /// Prefetches the record for the first request of each client, so that the cache misses of
    /// clients without pipelining overlap.
    fn prefetch_received(&self, state: &ServerState) {
        let shards = &state.core.shards;
        let mut keys = self.ring.peek_received().take(PREFETCH_COUNT_MAX).filter_map(peek_key);
        let (Some(first), Some(second)) = (keys.next(), keys.next()) else { return };
        let keys = [first, second].into_iter().chain(keys);
        let tokens: SmallVec<[Token; PREFETCH_COUNT_MAX]> =
            keys.map(|key| shards.token_key().token(key)).collect();
        shards.prefetch(&tokens);
    }

    /// Forwards events on peer connections to the cluster, and returns all others.
    fn route_peer_event(state: &mut ServerState, event: Event) -> Option<Event> {
        let Some(cluster) = &mut state.cluster else { return Some(event) };
        let connection = match &event {
            Event::Received(received) => received.connection,
            Event::Sent(id, _) | Event::Eof(id) | Event::Closed(id) => *id,
            _ => return Some(event),
        };
        if cluster.links.by_connection(connection).is_none() {
            return Some(event);
        }
        cluster.events.push(match event {
            Event::Received(received) => LinkEvent::Received(received),
            Event::Sent(..) => LinkEvent::Sent,
            _ => LinkEvent::Closed(connection),
        });
        None
    }

    /// Serves the connections that have yielded. Returns true if there were any.
    pub(crate) fn serve_ready(&mut self, state: &mut ServerState) -> bool {
        let has_served = !self.ready.is_empty();
        let mut ready = std::mem::take(&mut self.ready).into_iter();
        // Renew the budget, so that new input cannot starve connections that already waited.
        state.core.budget().reset();
        while !state.core.budget().is_spent()
            && let Some(id) = ready.next()
        {
            if let Some(session) = self.session_mut(id) {
                session.is_ready = false;
            }
            self.serve(state, id);
        }
        // Connections that were not served go ahead of those that were.
        let served = std::mem::replace(&mut self.ready, ready.collect());
        self.ready.extend(served);
        has_served
    }

    /// Serves a connection from its buffered input.
    fn serve(&mut self, state: &mut ServerState, id: ConnectionId) {
        let Some(mut session) = self.take_session(id) else { return };
        if session.is_handshaking() {
            return self.put_back(session);
        }
        let input = std::mem::take(&mut session.input);
        self.input_bytes -= input.len();
        session.replies.acquire_buffer(&mut self.buffer_pool);
        let (consumed, pause) = session.advance(state, &input);
        if consumed < input.len() {
            session.input = discard_prefix(input, consumed);
            self.input_bytes += session.input.len();
        }
        self.reschedule(session, pause);
    }

    fn on_received(&mut self, state: &mut ServerState, received: Received) {
        let id = received.connection;
        let Some(mut session) = self.take_session(id) else { return self.ring.recycle(received) };
        let bytes = self.ring.bytes(&received);
        state.counters.input_bytes += bytes.len() as u64;
        session.client.active_at = state.now;
        self.batch_sizer.record(id.slot());
        session.replies.acquire_buffer(&mut self.buffer_pool);
        let previous_len = session.input.len();
        let pause = if session.is_handshaking() {
            session.input.extend_from_slice(bytes);
            Pause::NeedsInput
        } else {
            let plaintext = session.decrypt(bytes);
            serve_input(state, &mut session, &plaintext)
        };
        self.ring.recycle(received);
        self.finish_receive(session, previous_len, pause);
    }

    /// Accounts for a session's buffered input after a receive, and puts the session back.
    fn finish_receive(&mut self, mut session: Box<Session>, previous_len: usize, pause: Pause) {
        self.input_bytes = self.input_bytes - previous_len + session.input.len();
        self.queue_handshake(&mut session);
        let (id, has_hung_up) = (session.connection, session.has_close_notify());
        self.reschedule(session, pause);
        if has_hung_up {
            self.on_eof(id);
        }
    }

    /// Puts a session back after serving it, and queues its next step according to `pause`.
    fn reschedule(&mut self, mut session: Box<Session>, pause: Pause) {
        let id = session.connection;
        let needs_input = pause == Pause::NeedsInput;
        if needs_input && session.is_eof {
            // Drop an incomplete request whose end will never arrive.
            self.input_bytes -= std::mem::take(&mut session.input).len();
        }
        // Read from the socket only while the session needs input. During the TLS handshake,
        // `queue_handshake` controls reading instead.
        let should_pause = !needs_input;
        if session.is_paused != should_pause && !session.is_handshaking() {
            session.is_paused = should_pause;
            if should_pause { self.ring.pause(id) } else { self.ring.resume(id) }
        }
        match pause {
            Pause::NeedsInput | Pause::AwaitsReplies => {}
            Pause::Yield => {
                if !std::mem::replace(&mut session.is_ready, true) {
                    self.ready.push(id);
                }
            }
            Pause::Blocked | Pause::CoreFull | Pause::UnreadLimit => {
                self.awaits_capacity |= pause != Pause::Blocked;
                self.awaits_slow_readers |= pause == Pause::UnreadLimit;
                if !std::mem::replace(&mut session.is_stalled, true) {
                    self.stalled.push(id);
                }
            }
        }
        self.queue_flush(&mut session);
        self.put_back(session);
    }

    fn queue_flush(&mut self, session: &mut Session) {
        if !std::mem::replace(&mut session.is_in_flush_queue, true) {
            self.flush_queue.push(session.connection);
        }
    }

    /// Sends all ready output and closes finished connections. Called once per iteration, last.
    pub(crate) fn flush(&mut self, state: &mut ServerState) {
        // Allow the limit once for replies, and once more for requests that started before it was
        // reached.
        let unread_max = state.settings.waiting_limit.saturating_mul(2);
        if self.unread.bytes() > unread_max {
            self.disconnect_slow_readers(state, unread_max, state.now);
        }
        self.enforce_input_limit(state);
        state.shared.loads[state.id].set_pre_auth_count(self.unauthenticated.len());
        state.counters.pre_auth_disconnects = self.unauthenticated.evicted_count();
        // Connections waiting for a send resume on its ring completion, which starts another
        // iteration.
        let may_be_direct =
            self.flush_queue.len() <= DIRECT_SEND_COUNT_MAX && self.stalled.is_empty();
        for id in std::mem::take(&mut self.flush_queue) {
            let Some(mut session) = self.take_session(id) else { continue };
            session.is_in_flush_queue = false;
            let output = self.flush_session(state, &mut session);
            let is_direct = may_be_direct && !session.is_paused;
            self.put_back(session);
            match output {
                Some(output) if is_direct => {
                    if let Some(buffer) = self.ring.send_now(id, output) {
                        self.on_sent(state, id, buffer);
                    }
                }
                Some(output) => self.ring.send(id, output),
                None => {}
            }
        }
    }

    /// Returns the bytes to send.
    fn flush_session(&mut self, state: &mut ServerState, session: &mut Session) -> Option<Vec<u8>> {
        let id = session.connection;
        if self.ring.is_sending(id) {
            return None;
        }
        if let Some(output) = session.take_tls_output() {
            return Some(output);
        }
        if !session.replies.has_output() {
            if session.is_drained() {
                self.advance_close(state, session);
            }
            return None;
        }
        let output = take_output(state, session);
        if output.is_empty() {
            register_wal_wait(state, session);
            return None;
        }
        state.counters.output_bytes += output.len() as u64;
        session.output_progress_at = state.now;
        let output = session.encrypt(output);
        if output.is_empty() {
            // The TLS handshake failed, so the client cannot be sent a reason.
            self.ring.close(id);
            return None;
        }
        session.sending_bytes = output.capacity();
        Some(output)
    }

    /// Advances the shutdown of a closing connection whose replies have all been sent.
    fn advance_close(&mut self, state: &ServerState, session: &mut Session) {
        let id = session.connection;
        match session.phase {
            Phase::Serving if session.is_eof && session.input.is_empty() => self.ring.close(id),
            Phase::Closing if session.is_eof => self.ring.close(id),
            Phase::Closing => {
                self.ring.shutdown_write(id);
                session.phase = Phase::Lingering(state.now + LINGER_TIMEOUT);
                if std::mem::take(&mut session.is_paused) {
                    self.ring.resume(id);
                }
            }
            Phase::Lingering(deadline) if session.is_eof || deadline <= state.now => {
                self.ring.close(id);
            }
            Phase::Serving | Phase::Lingering(_) => {}
        }
    }

    /// Resumes a connection once the WAL sync that held its output has succeeded or failed.
    pub(crate) fn on_hold_resolved(&mut self, id: ConnectionId) {
        let Some(mut session) = self.take_session(id) else { return };
        session.awaited_hold = None;
        self.queue_flush(&mut session);
        self.put_back(session);
    }

    fn on_sent(&mut self, state: &mut ServerState, id: ConnectionId, buffer: Vec<u8>) {
        if self.buffer_pool.len() < POOL_COUNT_MAX && buffer.capacity() <= POOLED_BUFFER_BYTES_MAX {
            self.buffer_pool.push(buffer);
        }
        if let Some(mut session) = self.take_session(id) {
            session.sending_bytes = 0;
            session.output_progress_at = state.now;
            self.put_back(session);
        }
        self.resume(state, id);
    }

    /// Resumes a connection that may have been waiting for its replies.
    fn resume(&mut self, state: &mut ServerState, id: ConnectionId) {
        let Some(mut session) = self.take_session(id) else { return };
        if session.is_paused {
            self.put_back(session);
            return self.serve(state, id);
        }
        let has_output = session.replies.has_output() || session.has_tls_output();
        if has_output || session.phase != Phase::Serving || session.is_eof {
            self.queue_flush(&mut session);
        }
        self.put_back(session);
    }

    fn on_eof(&mut self, id: ConnectionId) {
        let Some(mut session) = self.take_session(id) else { return };
        session.is_eof = true;
        session.client.liveness.mark_half_closed(self.tick_started_at);
        // A session that is waiting for replies or has yielded may still have complete requests.
        if !session.is_paused {
            self.input_bytes -= std::mem::take(&mut session.input).len();
        }
        self.queue_flush(&mut session);
        self.put_back(session);
    }

    fn on_closed(&mut self, state: &mut ServerState, id: ConnectionId) {
        let Some(session) = self.take_session(id) else { return };
        session.client.liveness.mark_disconnected();
        state.feed.remove(session.client.id);
        self.input_bytes -= session.input.len();
        self.pre_auth_bytes -= session.pre_auth_bytes;
        self.unauthenticated.remove(id);
        self.unread.replace(session.charged_bytes, 0);
        self.session_count -= 1;
        state.shared.loads[state.id].remove_client();
    }

    /// Delivers the complete reply of a task.
    pub(crate) fn deliver_chunks(
        &mut self,
        state: &mut ServerState,
        reply_slot: ReplySlot,
        chunks: Vec<Vec<u8>>,
    ) {
        let Some(mut session) = self.take_session(reply_slot.connection.into()) else { return };
        state.counters.errors.count_reply(chunks.first().map_or(&[], Vec::as_slice));
        let (request_start, reply_bytes) = session.deliver_chunks(reply_slot.sequence, chunks);
        state.record_completion(request_start, reply_bytes, &session.client);
        self.put_back_or_close(state, session, reply_bytes);
    }

    /// Delivers a chunk of a streamed reply. Returns the number of bytes that the client has not
    /// read, or `None` if it has disconnected.
    pub(crate) fn stream(
        &mut self,
        state: &mut ServerState,
        reply_slot: ReplySlot,
        chunk: Vec<u8>,
    ) -> Option<usize> {
        let mut session = self.take_session(reply_slot.connection.into())?;
        session.replies.stream(reply_slot.sequence, chunk);
        let unread_bytes = session.unread_bytes();
        self.put_back(session);
        self.resume_if_idle(state, reply_slot.connection.into());
        Some(unread_bytes)
    }

    /// Delivers part of a reply from another core or from disk.
    pub(crate) fn deliver(
        &mut self,
        state: &mut ServerState,
        reply_slot: ReplySlot,
        part: PartOutcome,
        bytes: &[u8],
    ) {
        let bytes = if part == PartOutcome::Reply {
            self.publish_attached(state, reply_slot, bytes)
        } else {
            bytes
        };
        if part == PartOutcome::Failed {
            state.counters.errors.count(bytes);
        } else {
            state.counters.errors.count_reply(bytes);
        }
        let Some(mut session) = self.take_session(reply_slot.connection.into()) else { return };
        if let Some((start, reply_bytes)) = session.deliver(reply_slot.sequence, part, bytes) {
            state.record_completion(start, reply_bytes, &session.client);
        }
        self.put_back_or_close(state, session, bytes.len());
    }

    /// Puts back a session that received output, closing it if `bytes` exceeds `output_limit`.
    fn put_back_or_close(
        &mut self,
        state: &mut ServerState,
        mut session: Box<Session>,
        bytes: usize,
    ) {
        let id = session.connection;
        let exceeds_limit = bytes > state.settings.output_limit;
        if exceeds_limit && !matches!(session.phase, Phase::Lingering(_)) {
            state.counters.output_disconnects += 1;
            let client = &session.client.address;
            tracing::warn!(%client, "output_limit reached; disconnecting");
            session.abort(state.now);
            self.ring.close(id);
        }
        self.put_back(session);
        self.resume_if_idle(state, id);
    }

    /// Reruns reads that could not run as one transaction.
    pub(crate) fn on_declined(
        &mut self,
        state: &mut ServerState,
        reply_slot: ReplySlot,
        reads: &Transaction,
    ) {
        let id = reply_slot.connection.into();
        let Some(session) = self.session_mut(id) else { return };
        session.on_declined(state, reply_slot.sequence, reads);
        self.serve(state, id);
    }

    /// Like [`Server::resume`], unless the completion of a pending send will do it.
    fn resume_if_idle(&mut self, state: &mut ServerState, id: ConnectionId) {
        if !self.ring.is_sending(id) {
            return self.resume(state, id);
        }
        if let Some(session) = self.session_mut(id)
            && session.is_paused
            && session.can_resume(state)
        {
            self.resume(state, id);
        }
    }

    /// Closes the client with this ID. Returns true if it was on this core.
    pub(crate) fn kill(&mut self, client_id: u64) -> bool {
        let mut sessions = self.sessions.iter().flatten();
        let Some(session) = sessions.find(|it| it.client.id == client_id) else { return false };
        self.ring.close(session.connection);
        true
    }

    /// Closes the client with this ID once its replies are sent. Returns true if it was on this
    /// core.
    pub(crate) fn close_after_replies(&mut self, client_id: u64) -> bool {
        let mut sessions = self.sessions.iter_mut().flatten();
        let Some(session) = sessions.find(|it| it.client.id == client_id) else { return false };
        session.begin_close();
        true
    }

    /// Stops accepting clients, and closes the connections once their replies are sent.
    pub(crate) fn stop(&mut self) {
        self.is_stopping = true;
        self.ring.stop_listening();
        for session in self.sessions.iter_mut().flatten() {
            session.begin_close();
            if !std::mem::replace(&mut session.is_in_flush_queue, true) {
                self.flush_queue.push(session.connection);
            }
        }
    }

    /// Returns true if every client has disconnected or received all its replies.
    pub(crate) fn is_drained(&mut self) -> bool {
        let Self { sessions, ring, .. } = self;
        let mut remaining = sessions.iter().flatten();
        remaining.all(|session| session.is_drained() && !ring.is_sending(session.connection))
    }

    /// Puts back a session that was taken, and accounts for its unread replies.
    fn put_back(&mut self, mut session: Box<Session>) {
        let unread_bytes = session.private_bytes();
        if session.charged_bytes == 0 && unread_bytes > 0 {
            // The client had no unread output until now, so its stall timer starts here.
            session.output_progress_at = self.tick_started_at;
        }
        self.unread.replace(session.charged_bytes, unread_bytes);
        session.charged_bytes = unread_bytes;
        self.track_pre_auth(&mut session);
        let slot = session.connection.slot();
        self.sessions[slot] = Some(session);
    }

    fn session_mut(&mut self, id: ConnectionId) -> Option<&mut Session> {
        let session = self.sessions.get_mut(id.slot())?.as_deref_mut();
        session.filter(|session| session.connection == id)
    }

    fn take_session(&mut self, id: ConnectionId) -> Option<Box<Session>> {
        self.sessions.get_mut(id.slot())?.take_if(|session| session.connection == id)
    }
}

/// Serves a session from its buffered input followed by `bytes`.
fn serve_input(state: &mut ServerState, session: &mut Session, bytes: &[u8]) -> Pause {
    if session.input.is_empty() {
        let (consumed, pause) = session.advance(state, bytes);
        session.input.extend_from_slice(&bytes[consumed..]);
        return pause;
    }
    let mut input = std::mem::take(&mut session.input);
    append(&mut input, bytes, session.announced_len());
    let (consumed, pause) = session.advance(state, &input);
    if consumed < input.len() {
        session.input = discard_prefix(input, consumed);
    }
    pause
}

/// Takes the output that is ready to send, and logs requests whose replies were held for long.
fn take_output(state: &mut ServerState, session: &mut Session) -> Vec<u8> {
    session.replies.fill_output(|| state.feed.fanout.chunk_bytes());
    let CoreState { core, counters, now, recorder, .. } = &mut state.base;
    let mut longest_wait = Duration::ZERO;
    let on_release = |held: HeldRequests, count| {
        recorder.requests.release(held, u32::try_from(count).unwrap_or(u32::MAX));
        let waited = now.saturating_duration_since(held.at);
        counters.waits.record(QueueLengths { log: count, ..QueueLengths::default() }, waited);
        longest_wait = longest_wait.max(waited);
    };
    let output = session.replies.take_output(|hold| core.shards.hold_state(hold), on_release);
    state.log_if_delayed(longest_wait, &[b"(writes that waited for the disk)"], &session.client);
    output
}

/// Registers the WAL sync that a connection's output is waiting for.
fn register_wal_wait(state: &mut ServerState, session: &mut Session) {
    let Some(hold) = session.replies.first_hold() else { return };
    if session.awaited_hold != Some(hold) {
        session.awaited_hold = Some(hold);
        state.core.hold_connection(hold, session.connection.into());
    }
}
