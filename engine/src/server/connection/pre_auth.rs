//! Handles [unauthenticated connections](crate::runtime::sockets::pre_auth): clients that have not
//! logged in to a node that requires a password, or have not completed their TLS handshake.
//!
//! - They may use half of the client connections (`max_clients`), or of their file descriptors. When the node is at
//!   `max_clients`, a new connection evicts an unauthenticated one.
//! - They must authenticate within [`HANDSHAKE_TIMEOUT`].
//! - Their incomplete requests share one size limit, separate from the limit for authenticated
//!   clients.
//! - They are paused after a few KiB of unread replies.
//!
//! When incomplete requests exceed a limit, the clients with the most buffered input are
//! disconnected, not the clients that happen to send next.

use std::time::Instant;

use gridkv_core::resp::failure::Failure;
use gridkv_core::session::Input;
use gridkv_net::ring::ConnectionId;
use gridkv_storage::disk::DescriptorUse;

use super::tls::HANDSHAKE_TIMEOUT;
use crate::runtime::sockets::pre_auth::{Origin, PreAuth, PreAuthLimits};
use crate::server::Server;
use crate::server::session::{Phase, Session};
use crate::server::shared::CoreLoad;
use crate::server::state::ServerState;

/// Maximum total size of the incomplete requests of all unauthenticated clients of a core.
const PRE_AUTH_BYTES_MAX: usize = 4 << 20;

/// Creates the empty set of unauthenticated clients for one core.
pub(crate) fn new_tracker() -> PreAuth<ConnectionId, Instant> {
    // The count limits are derived from `max_clients` each time a client connects.
    PreAuth::new(PreAuthLimits {
        count_max: usize::MAX,
        count_per_address: usize::MAX,
        first_bytes_timeout: HANDSHAKE_TIMEOUT,
        auth_timeout: HANDSHAKE_TIMEOUT,
    })
}

impl Server {
    /// Updates the accounting of unauthenticated clients after a session has been served.
    pub(crate) fn track_pre_auth(&mut self, session: &mut Session) {
        let is_pre_auth = !session.client.is_authenticated || session.transport.is_handshaking();
        let bytes = if is_pre_auth { session.input.len() } else { 0 };
        self.pre_auth_bytes = self.pre_auth_bytes - session.transport.pre_auth_bytes + bytes;
        session.transport.pre_auth_bytes = bytes;
        if is_pre_auth == session.transport.is_pre_auth {
            return;
        }
        session.transport.is_pre_auth = is_pre_auth;
        let id = session.connection;
        if !is_pre_auth {
            self.unauthenticated.remove(id);
            return;
        }
        let address = session.client.address.tcp().map(|address| address.ip());
        let origin = Origin { address, is_known: false };
        for evicted in self.unauthenticated.admit(self.tick_started_at, id, origin) {
            self.ring.close(evicted);
        }
    }

    /// Evicts an unauthenticated client if a new connection, which is already counted, exceeds
    /// `max_clients`.
    pub(super) fn evict_pre_auth(&mut self, state: &ServerState) {
        let (ports, max_clients) = (&state.node.ports, state.settings.max_clients);
        let descriptor_count = DescriptorUse::Client.count_max().try_into().unwrap_or(usize::MAX);
        let count_max = (max_clients.min(descriptor_count) / 2 / ports.len()).max(1);
        self.unauthenticated.limits.count_max = count_max;
        self.unauthenticated.limits.count_per_address = count_max;
        let count: usize = state.shared.loads.iter().map(CoreLoad::client_count).sum();
        if count > max_clients
            && let Some(evicted) = self.unauthenticated.evict_one()
        {
            self.ring.close(evicted);
        }
    }

    /// Disconnects clients that have not authenticated in time.
    pub(super) fn expire_pre_auth(&mut self, now: Instant) {
        for id in self.unauthenticated.expire(now) {
            self.ring.close(id);
        }
        if let Some(count) = self.unauthenticated.poll_report(now) {
            tracing::warn!(count, "disconnected clients that had not authenticated");
        }
    }

    /// Disconnects the clients with the largest incomplete requests while the total exceeds its
    /// limit.
    pub(super) fn enforce_input_limit(&mut self, state: &ServerState) {
        if self.pre_auth_bytes > PRE_AUTH_BYTES_MAX {
            let message = "ERR too many bytes are buffered for unauthenticated clients";
            let (bytes, limit) = (self.pre_auth_bytes, PRE_AUTH_BYTES_MAX);
            let count =
                self.disconnect_largest(bytes, limit, message, |it| it.transport.is_pre_auth);
            self.unauthenticated.count_evictions(count);
        }
        let limit = state.settings.input_limit;
        let bytes = self.input_bytes - self.pre_auth_bytes;
        if bytes > limit {
            let message = "ERR too many bytes of incomplete requests are buffered for all clients \
                           (input_limit)";
            let count =
                self.disconnect_largest(bytes, limit, message, |it| !it.transport.is_pre_auth);
            tracing::warn!(count, "input_limit reached by incomplete requests: disconnecting");
        }
    }

    /// Disconnects the selected sessions with the most buffered input until an eighth of `limit` is
    /// free, which amortizes the cost of the search. Returns the number of disconnected sessions.
    fn disconnect_largest(
        &mut self,
        mut bytes: usize,
        limit: usize,
        message: &str,
        is_selected: impl Fn(&Session) -> bool,
    ) -> usize {
        let sessions = self.sessions().filter(|it| is_selected(it));
        let sessions = sessions.filter(|it| it.phase == Phase::Serving && !it.input.is_empty());
        let sessions = sessions.filter(|it| !it.is_within_write());
        let mut largest: Vec<_> = sessions.map(|it| (it.input.len(), it.connection)).collect();
        largest.sort_unstable();
        let mut count = 0;
        while bytes > limit - limit / 8
            && let Some((len, id)) = largest.pop()
        {
            let Some(mut session) = self.take_session(id) else { continue };
            bytes -= len;
            count += 1;
            self.input_bytes -= len;
            session.input = Input::default();
            session.fail_connection(&Failure::text(message));
            self.queue_flush(&mut session);
            self.put_back(session);
        }
        count
    }
}
