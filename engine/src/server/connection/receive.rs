//! Passes received bytes to their sessions.
//!
//! Most input arrives in the ring's buffers and is served there. A client that sends large values
//! is read directly instead: a short read finds the length of the next value, and the kernel copies
//! the value into the memory where the table will keep it.

use gridkv_cluster::Token;
use gridkv_core::resp::peek_key;
use gridkv_core::session::Input;
use gridkv_net::ring::{ConnectionId, ReceiveMode, Received};
use smallvec::SmallVec;

use super::tls::decrypt;
use crate::server::session::{Pause, Session};
use crate::server::state::ServerState;
use crate::server::{KnownToken, Server};

/// Maximum number of receives per iteration whose records are prefetched together.
const PREFETCH_COUNT_MAX: usize = 64;

/// The size of a direct read between large values, in bytes.
const SHORT_READ_BYTES: usize = 512;
/// After this many short reads in a row, a connection returns to the ring's buffers.
const SHORT_READ_COUNT_MAX: u8 = 12;

impl Server {
    /// Prefetches the record for the first request of each client, so that the cache misses of
    /// clients without pipelining overlap.
    pub(crate) fn prefetch_received(&mut self, state: &ServerState) {
        self.known_tokens.clear();
        if self.ring.peek_received().nth(1).is_none() {
            return;
        }
        let shards = &state.core.shards;
        let mut tokens: SmallVec<[Token; PREFETCH_COUNT_MAX]> = SmallVec::new();
        for (connection, bytes) in self.ring.peek_received().take(PREFETCH_COUNT_MAX) {
            let Some(key) = peek_key(bytes) else { continue };
            let Some(token) = shards.token_key().unreserved_token(key) else { continue };
            let address = key.as_ptr().addr();
            self.known_tokens.push_back(KnownToken { connection, address, token });
            tokens.push(token);
        }
        shards.prefetch(&tokens);
    }

    /// Reads from a connection that is read directly.
    pub(crate) fn on_readable(&mut self, state: &mut ServerState, id: ConnectionId) {
        let Some(mut session) = self.take_session(id) else { return };
        session.client.active_at = state.now;
        self.batch_sizer.record(id.slot());
        session.replies.acquire_buffer(&mut self.buffer_pool);
        let previous_len = session.input.len();
        let pause = loop {
            let (len, capacity, pause) = self.read_directly(state, &mut session);
            state.counters.input_bytes += len as u64;
            state.core.budget().add(len);
            let may_continue =
                pause == Pause::NeedsInput && session.transport.direct_reads_left > 0;
            if len < capacity || !may_continue || state.core.budget().is_spent() {
                break pause;
            }
        };
        if session.transport.direct_reads_left == 0 {
            self.ring.set_receive_mode(id, ReceiveMode::Buffered);
        }
        self.finish_receive(session, previous_len, pause);
    }

    /// Reads once and serves the input. Returns the numbers of bytes read and requested.
    fn read_directly(
        &mut self,
        state: &mut ServerState,
        session: &mut Session,
    ) -> (usize, usize, Pause) {
        if let Input::Large(buffer) = &mut session.input
            && let capacity @ 1.. = buffer.spare().len()
        {
            let len = self.ring.read(session.connection, buffer.spare());
            buffer.commit(len);
            session.transport.direct_reads_left = SHORT_READ_COUNT_MAX;
            let pause = session.serve_buffered(state);
            session.prepare_large_value(state, &mut self.receive_pool);
            return (len, capacity, pause);
        }
        let mut buffer = [0; SHORT_READ_BYTES];
        let len = self.ring.read(session.connection, &mut buffer);
        session.transport.direct_reads_left = session.transport.direct_reads_left.saturating_sub(1);
        (len, buffer.len(), session.receive(state, &buffer[..len], &mut self.receive_pool))
    }

    pub(crate) fn on_received(&mut self, state: &mut ServerState, received: Received) {
        let id = received.connection;
        let Some(mut session) = self.take_session(id) else { return self.ring.recycle(received) };
        let bytes = self.ring.bytes(&received);
        state.counters.input_bytes += bytes.len() as u64;
        session.client.active_at = state.now;
        self.batch_sizer.record(id.slot());
        session.replies.acquire_buffer(&mut self.buffer_pool);
        let previous_len = session.input.len();
        if self.known_tokens.front().is_some_and(|it| it.connection == id) {
            state.context.known_token =
                self.known_tokens.pop_front().map(|it| (it.address, it.token));
        }
        let pause = if session.transport.is_handshaking() {
            session.input.append(bytes, 0);
            Pause::NeedsInput
        } else {
            let plaintext = decrypt(&mut session, bytes);
            session.receive(state, &plaintext, &mut self.receive_pool)
        };
        state.context.known_token = None;
        self.ring.recycle(received);
        self.finish_receive(session, previous_len, pause);
    }

    /// Accounts for a session's buffered input after a receive, and puts the session back.
    pub(super) fn finish_receive(
        &mut self,
        mut session: Box<Session>,
        previous_len: usize,
        pause: Pause,
    ) {
        self.input_bytes = self.input_bytes - previous_len + session.input.len();
        if matches!(session.input, Input::Large(_)) && session.transport.tls.is_none() {
            session.transport.direct_reads_left = SHORT_READ_COUNT_MAX;
            self.ring.set_receive_mode(session.connection, ReceiveMode::Direct);
        }
        self.queue_handshake(&mut session);
        let (id, has_hung_up) = (session.connection, session.transport.has_close_notify());
        self.reschedule(session, pause);
        if has_hung_up {
            self.on_eof(id);
        }
    }
}
