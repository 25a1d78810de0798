//! Sends the replies of the sessions, and closes finished connections.
//!
//! A send costs as much as dozens of requests. When part of a pipeline has been forwarded to other
//! cores, the short replies before it are therefore *corked*: held back briefly, so that the whole
//! pipeline is answered with one send.

use std::time::{Duration, Instant};

use bytes::Bytes;
use gridkv_core::machine::QueueLengths;
use gridkv_net::ring::ConnectionId;

use super::tls::take_tls_output;
use crate::runtime::state::CoreState;
use crate::server::session::{Phase, Session, await_return_path, unblock_if_closing};
use crate::server::state::ServerState;
use crate::server::{Cork, Server};
use crate::telemetry::requests::HeldRequests;

/// Time for which a closing connection may keep sending before it is cut off.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// Up to this many connections are written with one system call each. A send through the ring needs
/// another iteration to complete before the core can sleep, which costs more.
const DIRECT_SEND_COUNT_MAX: usize = 8;

/// Maximum number and size of the empty output buffers pooled for later replies.
const POOL_COUNT_MAX: usize = 64;
const POOLED_BUFFER_BYTES_MAX: usize = 64 << 10;

/// Output is corked for at most this long, and only below this size in bytes.
const CORK_TIMEOUT: Duration = Duration::from_millis(2);
const CORKED_BYTES_MAX: usize = 16 << 10;

/// A send takes no further value by reference once it has this many bytes.
const VECTORED_BYTES_MAX: usize = 1 << 20;

impl Server {
    /// Sends all ready output and closes finished connections. Called once per iteration, last.
    pub(crate) fn flush(&mut self, state: &mut ServerState) {
        self.pace_large_replies(state);
        self.enforce_unread_limit(state);
        self.enforce_input_limit(state);
        state.shared.loads[state.id].set_pre_auth_count(self.unauthenticated.len());
        state.counters.pre_auth_disconnects = self.unauthenticated.evicted_count();
        // Connections waiting for a send resume on its ring completion, which starts another
        // iteration.
        let may_be_direct =
            self.flush_queue.len() <= DIRECT_SEND_COUNT_MAX && self.stalled.is_empty();
        // Connections that are queued meanwhile are flushed in the next iteration.
        let count = self.flush_queue.len();
        for index in 0..count {
            let id = self.flush_queue[index];
            let Some(mut session) = self.take_session(id) else { continue };
            session.transport.is_in_flush_queue = false;
            if let Some(core) = session.affinity.take_winner() {
                self.begin_move(state, &mut session, core);
            }
            await_return_path(&mut session, state);
            unblock_if_closing(&mut session, state);
            if session.is_detached {
                self.flush_detached(state, session);
                continue;
            }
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
        self.flush_queue.drain(..count);
        self.expire_corks(state.now);
        self.advance_moves(state);
        self.is_reclaiming = self.receive_pool.reclaim();
    }

    /// Frees the spare reply buffers, and starts to release the unused memory for large values.
    pub(crate) fn release_spare_buffers(&mut self) {
        self.buffer_pool.clear();
        self.receive_pool.reset_peak();
    }

    /// Returns the bytes to send.
    fn flush_session(&mut self, state: &mut ServerState, session: &mut Session) -> Option<Vec<u8>> {
        let id = session.connection;
        if self.ring.is_sending(id) {
            return None;
        }
        if let Some(output) = take_tls_output(session) {
            return Some(output);
        }
        if !session.replies.has_output() {
            if session.is_drained() {
                self.advance_close(state, session);
            }
            return None;
        }
        if self.cork(session, state.now) {
            return None;
        }
        let mut output = take_output(state, session);
        if let Some(value) = session.replies.take_value(&mut output) {
            self.send_with_values(state, session, output, value);
            return None;
        }
        if output.is_empty() {
            session.await_log(state);
            return None;
        }
        state.counters.output_bytes += output.len() as u64;
        session.transport.output_progress_at = state.now;
        let output = session.transport.encrypt(output);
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

    /// Resumes a connection once the WAL sync that it waited for has succeeded or failed.
    pub(crate) fn on_hold_resolved(&mut self, id: ConnectionId) {
        let Some(mut session) = self.take_session(id) else { return };
        session.awaited_hold = None;
        if session.is_paused || session.has_background_work() {
            self.make_ready(&mut session);
        }
        self.queue_flush(&mut session);
        self.put_back(session);
    }

    pub(crate) fn on_sent(&mut self, state: &mut ServerState, id: ConnectionId, buffer: Vec<u8>) {
        if self.buffer_pool.len() < POOL_COUNT_MAX
            && (1..=POOLED_BUFFER_BYTES_MAX).contains(&buffer.capacity())
        {
            self.buffer_pool.push(buffer);
        }
        if let Some(mut session) = self.take_session(id) {
            (session.sending_bytes, session.sending_referenced_bytes) = (0, 0);
            session.transport.output_progress_at = state.now;
            self.put_back(session);
        }
        self.resume(state, id);
    }

    /// Returns true if the session's output should wait for replies from other cores.
    fn cork(&mut self, session: &mut Session, now: Instant) -> bool {
        let is_new = session.transport.corked_until.is_none();
        let sequence = session.transport.corked_until.or_else(|| session.last_forwarded.take());
        session.transport.corked_until = sequence.filter(|it| {
            session.replies.is_queued(*it) && session.replies.len() < CORKED_BYTES_MAX
        });
        let Some(sequence) = session.transport.corked_until else { return false };
        if is_new {
            self.corked.push_back(Cork {
                connection: session.connection,
                sequence,
                deadline: now + CORK_TIMEOUT,
            });
        }
        true
    }

    /// Queues the corked output whose deadline has passed, and forgets the corks that have ended.
    fn expire_corks(&mut self, now: Instant) {
        while let Some(&Cork { connection, sequence, deadline }) = self.corked.front() {
            if let Some(session) = self.session_mut(connection)
                && session.transport.corked_until == Some(sequence)
            {
                if now < deadline {
                    return;
                }
                (session.transport.corked_until, session.last_forwarded) = (None, None);
                if !std::mem::replace(&mut session.transport.is_in_flush_queue, true) {
                    self.flush_queue.push(connection);
                }
            }
            self.corked.pop_front();
        }
    }

    /// Returns when corked output must be sent.
    pub(crate) fn uncork_at(&self) -> Option<Instant> {
        self.corked.front().map(|cork| cork.deadline)
    }

    /// Sends `output`, then `value` by reference, then the replies that follow.
    fn send_with_values(
        &mut self,
        state: &mut ServerState,
        session: &mut Session,
        output: Vec<u8>,
        value: Bytes,
    ) {
        let mut bytes = output.len() + value.len();
        let mut referenced_bytes = value.len();
        let mut parts = vec![Bytes::from(output), value];
        loop {
            let mut output = take_output(state, session);
            let value = if bytes < VECTORED_BYTES_MAX {
                session.replies.take_value(&mut output)
            } else {
                None
            };
            bytes += output.len();
            parts.push(output.into());
            let Some(value) = value else { break };
            bytes += value.len();
            referenced_bytes += value.len();
            parts.push(value);
        }
        if let Some(tls) = &mut session.transport.tls {
            parts.iter_mut().for_each(|part| *part = tls.encrypt(part).into());
            referenced_bytes = 0;
        }
        if parts[0].is_empty() {
            return self.ring.close(session.connection);
        }
        state.counters.output_bytes += bytes as u64;
        session.transport.output_progress_at = state.now;
        (session.sending_bytes, session.sending_referenced_bytes) = (bytes, referenced_bytes);
        self.ring.send_parts(session.connection, parts);
    }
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
