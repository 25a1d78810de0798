//! The client connections of one core. Accepts them, moves their bytes between the data ring and
//! their [sessions](session), and limits their memory.
//!
//! # Invariants
//!
//! - [`Event::Closed`] is the last event of a connection. Its session ends too, unless it has accepted
//!   work. It is then *detached*, and its replies are dropped, until that work has started.
//! - The incomplete requests of all clients are limited by `input_limit`. Beyond it, the clients
//!   with the most input are disconnected. Unauthenticated clients have a small separate share.
//! - Unread replies are counted whenever a session is put back. Above `waiting_limit`, clients with
//!   more than their share are paused. If that persists, or if copied replies take twice the limit,
//!   the clients whose large backlogs have stalled longest are disconnected, so none delays the
//!   others for long.
//! - A receive buffer is returned to the ring before the next event loop iteration.

pub(crate) mod admin;
mod audit;
mod catalog;
pub(crate) mod commands;
pub(crate) mod connection;
mod core_ports;
pub(crate) mod driver;
pub(crate) mod feed;
mod files;
mod functions;
mod metrics;
pub(crate) mod plugin;
mod rewrite;
pub(crate) mod session;
mod shared;
mod slot_view;
mod state;
pub(crate) mod users;

use std::collections::{BTreeMap, VecDeque};
use std::os::fd::OwnedFd;
use std::time::Instant;

use gridkv_cluster::Token;
use gridkv_core::account::UnreadReplies;
use gridkv_core::exec::transaction::Transaction;
use gridkv_core::machine::Submission;
use gridkv_core::machine::core_forwarding::ReplyBatch;
use gridkv_core::reply_to::{PartOutcome, ReplyPosition};
use gridkv_core::session::{Host as _, deliver_owned_part, deliver_part};
use gridkv_net::ring::{ConnectionId, DataRing, Event};
use gridkv_storage::ReceivePool;

use self::connection::batch_sizer::BatchSizer;
use self::session::{Client, Pause, Phase, Session, await_return_path, unblock_if_closing};
use crate::peers::LinkEvent;
use crate::runtime::sockets::pre_auth::PreAuth;
use crate::server::state::ServerState;

/// Maximum number of clients accepted per iteration. A full backlog takes several.
const ACCEPT_COUNT_MAX: usize = 64;

/// A connection that is being drained.
struct PendingMove {
    connection: ConnectionId,
    core: usize,
    deadline: Instant,
}

/// A connection whose output waits for the reply `sequence`, at most until `deadline`.
struct Cork {
    connection: ConnectionId,
    sequence: u64,
    deadline: Instant,
}

/// The token of a key in a receive buffer.
struct KnownToken {
    connection: ConnectionId,
    address: usize,
    token: Token,
}

/// The clients of one core.
pub(crate) struct Server {
    pub(crate) ring: DataRing,
    pub(crate) batch_sizer: BatchSizer,
    /// Indexed by ring slot. A session is taken out while it is served, and then put back.
    sessions: Vec<Option<Box<Session>>>,
    /// The sessions that have outlived their connections. They still count as clients.
    detached: BTreeMap<ConnectionId, Box<Session>>,
    /// The IDs of clients that have left with requests in flight, until all cores are told.
    departed: Vec<u64>,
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
    congestion: Option<connection::slow_clients::Congestion>,
    tick_started_at: Instant,
    buffer_pool: Vec<Vec<u8>>,
    receive_pool: ReceivePool,
    /// True while the receive pool is releasing memory.
    is_reclaiming: bool,
    /// The keys that were hashed for this iteration's prefetch, in the order of their events.
    known_tokens: VecDeque<KnownToken>,
    /// Connections whose output is held back, oldest first.
    corked: VecDeque<Cork>,
    moves: Vec<PendingMove>,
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
            detached: BTreeMap::new(),
            departed: Vec::new(),
            session_count: 0,
            flush_queue: Vec::new(),
            stalled: Vec::new(),
            ready: Vec::new(),
            accepted: VecDeque::new(),
            handshakes: VecDeque::new(),
            input_bytes: 0,
            unauthenticated: connection::pre_auth::new_tracker(),
            pre_auth_bytes: 0,
            unread,
            awaits_capacity: false,
            awaits_slow_readers: false,
            congestion: None,
            tick_started_at: Instant::now(),
            buffer_pool: Vec::new(),
            receive_pool: ReceivePool::default(),
            is_reclaiming: false,
            known_tokens: VecDeque::new(),
            corked: VecDeque::new(),
            moves: Vec::new(),
            is_stopping: false,
            users_version: 0,
        }
    }

    pub(crate) fn client_count(&self) -> usize {
        self.session_count
    }

    pub(crate) fn data_client_count(&self) -> usize {
        self.sessions().filter(|it| it.client.has_used_data).count()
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
            || self.is_reclaiming
    }

    /// Handles ring events, up to the budget of one iteration. Returns true if there were any.
    pub(crate) fn handle_events(&mut self, state: &mut ServerState) -> bool {
        let mut has_served = !self.accepted.is_empty();
        state.core.shards.renew_budget();
        self.tick_started_at = state.now;
        self.prefetch_received(state);
        while !state.core.budget().is_spent()
            && let Some(event) = self.ring.next_event()
        {
            has_served = true;
            let Some(event) = Self::route_peer_event(state, event) else { continue };
            match event {
                Event::Received(received) => self.on_received(state, received),
                Event::Readable(id) => self.on_readable(state, id),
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
        state.core.shards.renew_budget();
        while !state.core.budget().is_spent()
            && let Some(id) = ready.next()
        {
            if let Some(session) = self.session_mut(id) {
                session.transport.is_ready = false;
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
        if session.transport.is_handshaking() {
            return self.put_back(session);
        }
        self.input_bytes -= session.input.len();
        session.replies.acquire_buffer(&mut self.buffer_pool);
        let pause = session.serve_buffered(state);
        self.input_bytes += session.input.len();
        self.reschedule(session, pause);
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
        let should_pause = !needs_input || session.is_moving;
        if session.is_paused != should_pause && !session.transport.is_handshaking() {
            session.is_paused = should_pause;
            if should_pause { self.ring.pause(id) } else { self.ring.resume(id) }
        }
        match pause {
            Pause::NeedsInput | Pause::AwaitsReplies => {}
            Pause::Yield => self.make_ready(&mut session),
            Pause::Blocked | Pause::CoreFull | Pause::UnreadLimit => {
                self.awaits_capacity |= pause != Pause::Blocked;
                self.awaits_slow_readers |= pause == Pause::UnreadLimit;
                if !std::mem::replace(&mut session.transport.is_stalled, true) {
                    self.stalled.push(id);
                }
            }
        }
        self.queue_flush(&mut session);
        self.put_back(session);
    }

    fn make_ready(&mut self, session: &mut Session) {
        if !std::mem::replace(&mut session.transport.is_ready, true) {
            self.ready.push(session.connection);
        }
    }

    fn queue_flush(&mut self, session: &mut Session) {
        if !std::mem::replace(&mut session.transport.is_in_flush_queue, true) {
            self.flush_queue.push(session.connection);
        }
    }

    /// Resumes a connection that may have been waiting for its replies.
    fn resume(&mut self, state: &mut ServerState, id: ConnectionId) {
        let Some(mut session) = self.take_session(id) else { return };
        if session.is_paused {
            self.put_back(session);
            return self.serve(state, id);
        }
        let has_output = session.replies.has_output() || session.transport.has_tls_output();
        if has_output || session.phase != Phase::Serving || session.is_eof {
            self.queue_flush(&mut session);
        }
        self.put_back(session);
    }

    fn on_eof(&mut self, id: ConnectionId) {
        let Some(mut session) = self.take_session(id) else { return };
        session.is_eof = true;
        session.transport.liveness.mark_half_closed(self.tick_started_at);
        // A session that is waiting for replies or has yielded may still have complete requests.
        if !session.is_paused {
            self.input_bytes -= std::mem::take(&mut session.input).len();
        }
        self.queue_flush(&mut session);
        self.put_back(session);
    }

    fn on_closed(&mut self, state: &mut ServerState, id: ConnectionId) {
        let Some(mut session) = self.take_session(id) else { return };
        session.transport.liveness.mark_disconnected();
        if state.is_replicated() && (session.is_paused || !session.is_drained()) {
            self.departed.push(session.client.id);
        }
        session.detach();
        session.release_withheld(state);
        await_return_path(&mut session, state);
        unblock_if_closing(&mut session, state);
        self.flush_detached(state, session);
    }

    /// Drops the replies of a detached session, and the session itself once it has no work left.
    fn flush_detached(&mut self, state: &mut ServerState, mut session: Box<Session>) {
        let is_done = !session.has_accepted_work();
        if is_done && !state.feed.unsubscribe_some(session.client.id) {
            if let Some(path) = &mut session.transport.return_path {
                path.reclaim(state.port());
            }
            return self.forget(state, &session);
        }
        let had_output = session.replies.has_output();
        session.replies.discard_output();
        if is_done || had_output || session.private_bytes() < session.transport.charged_bytes {
            self.make_ready(&mut session);
        }
        self.put_back(session);
    }

    /// Removes a session that was taken from the accounts of this core.
    fn forget(&mut self, state: &mut ServerState, session: &Session) {
        state.feed.remove(session.client.id);
        session::wait::abandon(session, state);
        self.input_bytes -= session.input.len();
        self.pre_auth_bytes -= session.transport.pre_auth_bytes;
        self.unauthenticated.remove(session.connection);
        self.unread.replace(session.transport.charged_bytes, 0);
        self.session_count -= 1;
        state.shared.loads[state.id].remove_client();
    }

    /// Delivers the complete reply of a task.
    pub(crate) fn deliver_chunks(
        &mut self,
        state: &mut ServerState,
        reply_position: ReplyPosition,
        chunks: Vec<Vec<u8>>,
    ) {
        let Some(mut session) = self.take_session(reply_position.connection.into()) else { return };
        let reply_bytes = session.deliver_chunks(state, reply_position.sequence, chunks);
        self.put_back_or_close(state, session, reply_bytes);
    }

    /// Delivers a chunk of a streamed reply. Returns the number of bytes that the client has not
    /// read, or `None` if it has disconnected.
    pub(crate) fn stream(
        &mut self,
        state: &mut ServerState,
        reply_position: ReplyPosition,
        chunk: Vec<u8>,
    ) -> Option<usize> {
        let mut session = self.take_session(reply_position.connection.into())?;
        session.replies.stream(reply_position.sequence, chunk);
        let unread_bytes = session.unread_bytes();
        self.put_back(session);
        self.resume_if_idle(state, reply_position.connection.into());
        Some(unread_bytes)
    }

    /// Delivers part of a reply, and the parts for the same client that follow it in the core's outputs.
    pub(crate) fn deliver(
        &mut self,
        state: &mut ServerState,
        reply_position: ReplyPosition,
        part: PartOutcome,
        bytes: Vec<u8>,
    ) {
        let mut session = self.take_session(reply_position.connection.into());
        let (mut next, mut longest_bytes) = (Some((reply_position, part, bytes)), 0);
        while let Some((ReplyPosition { connection, sequence }, part, bytes)) = next {
            longest_bytes = longest_bytes.max(bytes.len());
            deliver_owned_part(state, session.as_deref_mut(), sequence, part, bytes);
            next = state.core.poll_reply_part(connection);
        }
        if let Some(session) = session {
            self.put_back_or_close(state, session, longest_bytes);
        }
    }

    /// Delivers the replies from another core. Consecutive replies to one client resume it once.
    pub(crate) fn deliver_batch(&mut self, state: &mut ServerState, batch: &ReplyBatch) {
        let (mut current, mut longest_bytes) = (None::<Box<Session>>, 0);
        for reply in batch.iter() {
            let ReplyPosition { connection, sequence } = state.core.match_reply(&reply);
            if current.as_ref().is_none_or(|it| it.connection != connection.into()) {
                if let Some(session) = current {
                    self.put_back_or_close(state, session, longest_bytes);
                }
                (current, longest_bytes) = (self.take_session(connection.into()), 0);
            }
            longest_bytes = longest_bytes.max(reply.value.map_or(reply.bytes.len(), |it| it.len()));
            match (current.as_deref_mut(), reply.value) {
                (Some(session), Some(value)) => {
                    session.deliver_value(state, sequence, value.clone());
                }
                (session, _) => deliver_part(state, session, sequence, reply.part, reply.bytes),
            }
        }
        if let Some(session) = current {
            self.put_back_or_close(state, session, longest_bytes);
        }
    }

    /// Puts back a session that received replies, closing it if the longest has too many `bytes`.
    fn put_back_or_close(&mut self, state: &mut ServerState, session: Box<Session>, bytes: usize) {
        let bytes = bytes.max(session.split_bytes());
        let exceeds_limit = bytes > state.settings.output_limit && bytes > state.reply_bytes_max();
        self.put_back_unless(state, session, exceeds_limit);
    }

    /// Puts back a session that received output, closing it if that `exceeds_limit`.
    fn put_back_unless(
        &mut self,
        state: &mut ServerState,
        mut session: Box<Session>,
        exceeds_limit: bool,
    ) {
        let id = session.connection;
        if exceeds_limit && !matches!(session.phase, Phase::Lingering(_)) {
            state.counters.output_disconnects += 1;
            let client = &session.client.address;
            tracing::warn!(%client, "output_limit reached; disconnecting");
            session.abort(state.now);
            self.ring.close(id);
        }
        if session.has_background_work() {
            self.make_ready(&mut session);
        }
        self.put_back(session);
        self.resume_if_idle(state, id);
    }

    /// Returns merged requests that have not run to their session. They also run without one.
    pub(crate) fn on_remainder(
        &mut self,
        state: &mut ServerState,
        first: ReplyPosition,
        rest: Box<Transaction>,
    ) {
        let id = first.connection.into();
        let Some(session) = self.session_mut(id) else {
            return state.core.submit(Submission::Transaction(*rest, first));
        };
        session.on_remainder(first, rest);
        self.serve(state, id);
    }

    /// Like [`Server::resume`], unless the completion of a pending send will do it.
    fn resume_if_idle(&mut self, state: &mut ServerState, id: ConnectionId) {
        if !self.ring.is_sending(id) {
            return self.resume(state, id);
        }
        // A wait for slow readers or users must be registered, because the send may never complete.
        if let Some(session) = self.session_mut(id)
            && session.is_paused
            && (session.can_resume(state)
                || (!session.transport.is_stalled
                    && (state.context.awaits_users || session.awaits_slow_readers(state))))
        {
            self.resume(state, id);
        }
    }

    /// Closes the client with this ID. Returns true if it was on this core.
    pub(crate) fn kill(&mut self, client_id: u64) -> bool {
        let mut sessions = self.sessions.iter_mut().flatten();
        let Some(session) = sessions.find(|it| it.client.id == client_id) else { return false };
        session.abort(self.tick_started_at);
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
        self.close_if(|_| true);
        self.detached.values_mut().for_each(|session| session.begin_close());
    }

    /// Closes the selected clients once their replies are sent, and returns their number.
    fn close_if(&mut self, is_selected: impl Fn(&Client) -> bool) -> usize {
        let mut count = 0;
        for session in self.sessions.iter_mut().flatten().filter(|it| is_selected(&it.client)) {
            count += 1;
            session.is_dismissed = true;
            session.begin_close();
            if !std::mem::replace(&mut session.transport.is_in_flush_queue, true) {
                self.flush_queue.push(session.connection);
            }
        }
        count
    }

    /// Returns true if every client has disconnected or received all its replies.
    pub(crate) fn is_drained(&mut self) -> bool {
        let Self { sessions, detached, ring, .. } = self;
        let mut remaining = sessions.iter().flatten();
        detached.is_empty()
            && remaining.all(|session| session.is_drained() && !ring.is_sending(session.connection))
    }

    /// Puts back a session that was taken, and accounts for its unread replies.
    fn put_back(&mut self, mut session: Box<Session>) {
        let unread_bytes = session.private_bytes();
        if session.transport.charged_bytes == 0 && unread_bytes > 0 {
            // The client had no unread output until now, so its stall timer starts here.
            session.transport.output_progress_at = self.tick_started_at;
        }
        self.unread.replace(session.transport.charged_bytes, unread_bytes);
        session.transport.charged_bytes = unread_bytes;
        self.track_pre_auth(&mut session);
        let id = session.connection;
        if session.is_detached {
            self.detached.insert(id, session);
        } else {
            self.sessions[id.slot()] = Some(session);
        }
    }

    fn session_mut(&mut self, id: ConnectionId) -> Option<&mut Session> {
        let session = self.sessions.get_mut(id.slot())?.as_deref_mut();
        session.filter(|it| it.connection == id).or_else(|| Some(self.detached.get_mut(&id)?))
    }

    fn take_session(&mut self, id: ConnectionId) -> Option<Box<Session>> {
        let session = self.sessions.get_mut(id.slot())?.take_if(|it| it.connection == id);
        session.or_else(|| self.detached.remove(&id))
    }
}
