//! Drives the core's [`Fanout`](gridkv_core::pubsub::fanout::Fanout) with the sessions of its
//! clients.

use std::time::Instant;

use gridkv_core::pubsub::fanout::{Connections, Disconnect, Limits, OutputState};
use gridkv_core::pubsub::router::Delivery;
use gridkv_core::replies::shared::{SharedBacklog, SharedFrame};
use gridkv_core::reply_to::ReplyPosition;
use gridkv_core::resp::failure::Failure;
use gridkv_net::ring::ConnectionId;

use super::{FlushList, serving_session};
use crate::server::Server;
use crate::server::session::Session;
use crate::server::state::ServerState;
use crate::telemetry::counters::Counters;

/// The shared frames may hold this many large messages, however low `waiting_limit` is.
const SHARED_MESSAGE_COUNT_MIN: usize = 4;
const LARGE_MESSAGE_BYTES: usize = 16 << 20;

pub(super) fn fanout_limits(state: &ServerState) -> Limits {
    let settings = &state.base.settings;
    let message_bytes = settings.max_value.min(LARGE_MESSAGE_BYTES);
    Limits {
        backlog_bytes: settings.output_limit,
        shared_bytes: settings.waiting_limit.max(SHARED_MESSAGE_COUNT_MIN * message_bytes),
    }
}

/// The output queues of a server's sessions. Sessions that receive output are added to `notified`.
pub(super) struct OutputQueues<'a> {
    server: &'a mut Server,
    counters: &'a mut Counters,
    now: Instant,
    notified: &'a mut FlushList,
}

impl OutputQueues<'_> {
    /// Returns a session that is about to receive output, and marks it for flushing.
    fn session_for_write(&mut self, id: ConnectionId) -> &mut Session {
        let session =
            self.server.sessions[id.slot()].as_deref_mut().expect("the connection has a session");
        session.replies.acquire_buffer(&mut self.server.buffer_pool);
        self.notified.add(session);
        session
    }
}

impl Connections<ConnectionId> for OutputQueues<'_> {
    fn output_state(&mut self, id: ConnectionId) -> Option<OutputState> {
        let session = serving_session(&mut self.server.sessions, id)?;
        let backlog_bytes = session.queued_bytes();
        Some(OutputState { protocol: session.client.protocol, backlog_bytes })
    }

    fn may_read(&mut self, id: ConnectionId, key: &[u8]) -> bool {
        serving_session(&mut self.server.sessions, id)
            .is_some_and(|it| it.client.user.may_read(key, it.client.database))
    }

    fn write(&mut self, id: ConnectionId, bytes: &[u8]) {
        self.session_for_write(id).push_buffer().extend_from_slice(bytes);
    }

    fn share(&mut self, id: ConnectionId, frame: &SharedFrame) {
        self.session_for_write(id).push_shared(frame);
    }

    fn disconnect(&mut self, id: ConnectionId, reason: Disconnect) {
        let now = self.now;
        let session = self.session_for_write(id);
        if let Some(error) = reason.error() {
            return session.fail_connection(&Failure::text(error));
        }
        let client = &session.client.address;
        tracing::warn!(
            %client,
            "a subscriber's backlog exceeds output_limit or waiting_limit; disconnecting"
        );
        session.abort(now);
        self.counters.output_disconnects += 1;
        self.server.ring.close(id);
    }

    fn shared_backlogs(&mut self) -> Vec<(ConnectionId, SharedBacklog)> {
        let backlog = |session: &Session| Some((session.connection, session.shared_backlog()?));
        self.server.sessions().filter_map(backlog).collect()
    }
}

impl Server {
    pub(super) const fn output_queues<'a>(
        &'a mut self,
        counters: &'a mut Counters,
        now: Instant,
        notified: &'a mut FlushList,
    ) -> OutputQueues<'a> {
        OutputQueues { server: self, counters, now, notified }
    }

    /// Publishes the messages attached to a transaction's reply, even if its client has
    /// disconnected, and returns the reply itself.
    #[inline]
    pub(crate) fn publish_attached<'b>(
        &mut self,
        state: &mut ServerState,
        reply_position: ReplyPosition,
        bytes: &'b [u8],
    ) -> &'b [u8] {
        gridkv_core::session::publish_attached(
            state,
            self.session_mut(reply_position.connection.into()),
            bytes,
        )
    }

    /// Handles a batch from a router. Invalidations are sent immediately instead of queueing behind
    /// messages.
    pub(crate) fn on_delivery(&mut self, state: &mut ServerState, mut delivery: Delivery) {
        self.refresh_users(state);
        let mut notified = FlushList::default();
        if delivery.invalidates_all || !delivery.changes.is_empty() {
            let changes = std::mem::take(&mut delivery.changes);
            let entries =
                (!delivery.invalidates_all && !state.context.awaits_users).then_some(&changes[..]);
            self.send_invalidations(state, entries, &mut notified);
        }
        for redirect in delivery.redirects.drain(..) {
            self.on_redirect(state, redirect, &mut notified);
        }
        let woken = std::mem::take(&mut delivery.woken);
        state.feed.fanout.on_delivery(delivery);
        self.flush_notified(state, notified);
        self.wake_blocked(state, woken);
    }

    /// Delivers queued messages to subscribers. Wakes all cores if publishers may have been
    /// throttled.
    pub(super) fn send_messages(&mut self, state: &mut ServerState, notified: &mut FlushList) {
        let (now, limits) = (state.instant(), fanout_limits(state));
        let was_backlogged = state.base.routing.router.is_backlogged();
        state.base.core.shards.renew_budget();
        let mut queues = self.output_queues(&mut state.base.counters, state.base.now, notified);
        state.feed.fanout.deliver(now, limits, &mut queues);
        if was_backlogged {
            state.base.node.ports.iter().for_each(|port| port.doorbell().ring());
        }
    }
}
