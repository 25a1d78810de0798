//! Handling of slow readers and idle clients: how long they may block other clients, and when they
//! are disconnected.

use std::time::{Duration, Instant};

use gridkv_core::account::working_memory::Withholding;
use gridkv_core::session::Host as _;

use super::tls;
use crate::server::Server;
use crate::server::session::{Phase, Session, inactive_since};
use crate::server::state::ServerState;

/// Time after which a client that neither reads nor sends is disconnected, if the total size of
/// unread replies is blocking another client.
const BLOCKING_READER_TIMEOUT: Duration = Duration::from_secs(2);

/// Time after which an inactive client's spare buffers are freed.
const SHRINK_AFTER: Duration = Duration::from_millis(100);

/// A client counts as reading for this long after its last progress.
const READING_TIME: Duration = Duration::from_millis(500);

/// Large requests wait at most this long for the clients to read earlier replies.
const WITHHOLDING_TIME_MAX: Duration = Duration::from_secs(5);

/// A period in which a core has too many copied replies.
pub(crate) struct Congestion {
    started_at: Instant,
    withholding: Option<Withholding>,
}

impl Server {
    /// Makes large requests that have already started wait while the clients are reading a backlog of replies.
    /// Otherwise many of them could complete faster than even prompt clients read.
    pub(super) fn pace_large_replies(&mut self, state: &ServerState) {
        let limit = state.settings.waiting_limit;
        let threshold = limit.saturating_add(limit / 4);
        let (mut total, mut largest, mut reading) = (0, 0, 0);
        if self.unread.bytes() > threshold {
            for session in self.sessions.iter().flatten() {
                let bytes = session.copied_bytes();
                total += bytes;
                largest = largest.max(bytes);
                if state.now.saturating_duration_since(inactive_since(session)) < READING_TIME {
                    reading += bytes;
                }
            }
        }
        if total <= threshold || total - largest <= limit / 4 {
            self.congestion = None;
            return;
        }
        let congestion = self.congestion.get_or_insert_with(|| Congestion {
            started_at: state.now,
            withholding: Some(state.core.budget().working_memory().borrow().withhold()),
        });
        let age = state.now.saturating_duration_since(congestion.started_at);
        if reading < total / 2 || age > WITHHOLDING_TIME_MAX {
            congestion.withholding = None;
        }
    }

    /// Disconnects clients at once if copied replies take twice `waiting_limit`. The margin is for
    /// pushes and for requests that had already started, which a pause cannot stop.
    ///
    /// A value that is sent by reference takes no additional memory unless its key changes, so its
    /// reader has [`BLOCKING_READER_TIMEOUT`] to make progress.
    pub(super) fn enforce_unread_limit(&mut self, state: &mut ServerState) {
        let limit = state.settings.waiting_limit.saturating_mul(2);
        if self.unread.bytes() > limit {
            (self.awaits_capacity, self.awaits_slow_readers) = (true, true);
            // One reply may be larger than the limit, and its request has had its effect.
            let largest = self.sessions.iter().flatten().map(|it| it.copied_bytes()).max();
            let limit = limit.max(largest.unwrap_or(0).saturating_add(limit / 2));
            self.disconnect_slow_readers(state, Session::copied_bytes, limit, state.now);
        }
    }

    /// Disconnects clients that have been inactive since `cutoff`, while the sum of their
    /// `backlog` in bytes exceeds `limit`.
    ///
    /// Among the clients with at least the average backlog, the longest inactive one is
    /// disconnected first. A client that does read always has a few replies in flight, and a client
    /// that is already closing may still receive its replies.
    fn disconnect_slow_readers(
        &mut self,
        state: &mut ServerState,
        backlog: fn(&Session) -> usize,
        limit: usize,
        cutoff: Instant,
    ) {
        let is_closing = |it: &Session| matches!(it.phase, Phase::Lingering(_));
        let mut candidates: Vec<_> = self.sessions.iter_mut().flatten().collect();
        candidates.retain(|it| backlog(it) > 0 && !is_closing(it));
        let mut bytes: usize = candidates.iter().map(|it| backlog(it)).sum();
        while bytes > limit {
            let average = bytes / candidates.len();
            let index = (0..candidates.len())
                .filter(|index| backlog(candidates[*index]) >= average)
                .min_by_key(|index| inactive_since(candidates[*index]))
                .expect("a client has at least the average");
            if inactive_since(candidates[index]) > cutoff {
                return;
            }
            let session = candidates.swap_remove(index);
            bytes -= backlog(session);
            state.counters.output_disconnects += 1;
            let client = &session.client.address;
            tracing::warn!(%client, "waiting_limit reached by unread replies: disconnecting");
            session.abort(state.now);
            self.ring.close(session.connection);
        }
    }

    /// Resumes the connections that stalled because the core was at its limit, once there is
    /// capacity again.
    pub(crate) fn wake_if_capacity(&mut self, state: &mut ServerState) {
        if self.awaits_capacity && !state.is_full() && !state.is_unread_limit_reached() {
            self.awaits_capacity = false;
            self.awaits_slow_readers = false;
            self.wake_stalled(state);
        }
    }

    /// Resumes the connections that stalled on link capacity or on the limit for pending work.
    pub(crate) fn wake_stalled(&mut self, state: &mut ServerState) {
        let mut waiting = std::mem::take(&mut self.stalled);
        waiting.retain(|&id| {
            let Some(session) = self.session_mut(id) else { return false };
            session.transport.is_stalled =
                !session.can_resume(state) && !session.can_resume_split(state);
            if session.transport.is_stalled {
                self.awaits_slow_readers |= session.awaits_slow_readers(state);
                self.awaits_capacity = true;
                return true;
            }
            self.resume(state, id);
            false
        });
        // Those that have had their turn go last.
        waiting.append(&mut self.stalled);
        self.stalled = waiting;
    }

    /// Closes clients that have been idle, or have not read their replies, for too long.
    pub(crate) fn check_timeouts(&mut self, state: &mut ServerState) {
        // A stalled session may have reached the limit since it was last checked.
        if !self.awaits_slow_readers && state.is_unread_limit_reached() {
            self.wake_stalled(state);
        }
        if self.awaits_slow_readers
            && let Some(cutoff) = state.now.checked_sub(BLOCKING_READER_TIMEOUT)
        {
            let limit = state.settings.waiting_limit;
            self.disconnect_slow_readers(state, Session::private_bytes, limit, cutoff);
        }
        let idle_timeout = state.settings.client_timeout;
        let output_timeout = state.settings.output_timeout;
        let now = state.now;
        self.expire_pre_auth(now);
        for session in self.sessions.iter_mut().flatten() {
            let id = session.connection;
            // A long reply that is read slowly also counts as progress.
            let unsent = self.ring.unsent_bytes(id);
            if unsent != session.transport.unsent_bytes {
                session.transport.unsent_bytes = unsent;
                session.transport.output_progress_at = now;
            }
            // A client that reads is not idle.
            let inactive_for = now.saturating_duration_since(inactive_since(session));
            if inactive_for > SHRINK_AFTER {
                session.replies.shrink();
            }
            let is_idle = !idle_timeout.is_zero()
                && inactive_for > idle_timeout
                && !session.client.is_blocked
                && !session.has_background_work()
                && !session.client.is_monitor
                && !session.client.is_subscribed();
            let is_stuck = !output_timeout.is_zero()
                && inactive_for > output_timeout
                && self.ring.is_sending(id);
            let is_linger_over = matches!(session.phase, Phase::Lingering(end) if end <= now);
            let age = now.saturating_duration_since(session.client.connected_at);
            let is_handshake_overdue =
                session.transport.is_handshaking() && age > tls::HANDSHAKE_TIMEOUT;
            if is_idle || is_handshake_overdue || is_linger_over || is_stuck {
                session.abort(now);
                self.ring.close(id);
            }
        }
    }
}
