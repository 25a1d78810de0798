//! Clients that have not logged in, where a password is needed: [strangers](crate::runtime::sockets::strangers).
//!
//! - They may take half of the places for clients (`max_clients`), and a newcomer that finds all taken gets the
//!   place of a stranger.
//! - They have [`BEGINNING_MAX`] to log in.
//! - What they have sent of their requests is bounded for all together, apart from that of other clients.
//!
//! Where unfinished requests have reached a bound, those clients are disconnected that have sent most of
//! them, not those that send next.

use std::time::Instant;

use gridkv_core::commands::failure::Failure;
use gridkv_net::ring::ConnectionId;

use super::Server;
use super::secure::BEGINNING_MAX;
use super::session::{Phase, Session};
use super::shared::CoreLoad;
use crate::config::ClientAddress;
use crate::runtime::sockets::strangers::{Origin, Rules, UnidentifiedPeers};
use crate::server::state::ServerState;

/// Most bytes of unfinished requests of all strangers of a core.
const STRANGER_BYTES_MAX: usize = 4 << 20;

/// The strangers of one core.
pub(super) fn none() -> UnidentifiedPeers<ConnectionId, Instant> {
    // The numbers follow from `max_clients`, with each newcomer.
    let (count_max, patience) = (usize::MAX, BEGINNING_MAX);
    let rules = Rules { count_max, count_per_address: count_max, silence_max: patience, patience };
    UnidentifiedPeers::new(rules)
}

impl Server {
    /// Counts a session as a stranger, or not any more, after it was served.
    pub(super) fn count_stranger(&mut self, session: &mut Session) {
        let is_stranger = !session.client.is_authenticated;
        let bytes = if is_stranger { session.input.len() } else { 0 };
        self.stranger_bytes = self.stranger_bytes - session.stranger_bytes + bytes;
        session.stranger_bytes = bytes;
        if is_stranger == session.is_stranger {
            return;
        }
        session.is_stranger = is_stranger;
        let id = session.connection;
        if !is_stranger {
            self.strangers.remove(id);
            return;
        }
        let address = match &session.client.address {
            ClientAddress::Tcp(address) => Some(address.ip()),
            ClientAddress::Unix(_) => None,
        };
        let origin = Origin { address, is_known: false };
        for gone in self.strangers.admit(self.turn_at, id, origin) {
            self.ring.close(gone);
        }
    }

    /// Makes room for a newcomer that the node counts already.
    pub(super) fn make_room(&mut self, state: &ServerState) {
        let (ports, max_clients) = (&state.node.ports, state.settings.max_clients);
        let count_max = (max_clients / 2 / ports.len()).max(1);
        self.strangers.rules.count_max = count_max;
        self.strangers.rules.count_per_address = count_max;
        let count: usize = state.shared.loads.iter().map(CoreLoad::client_count).sum();
        if count > max_clients
            && let Some(gone) = self.strangers.give_up()
        {
            self.ring.close(gone);
        }
    }

    /// Disconnects strangers that have had time enough to log in.
    pub(super) fn expire_strangers(&mut self, now: Instant) {
        for id in self.strangers.expire(now) {
            self.ring.close(id);
        }
        if let Some(count) = self.strangers.report(now) {
            tracing::warn!(count, "clients were disconnected that had not logged in");
        }
    }

    /// Disconnects the clients with most bytes of unfinished requests while there are too many of them.
    pub(super) fn cut_unfinished(&mut self, state: &ServerState) {
        let limit = state.settings.input_limit;
        if self.stranger_bytes > STRANGER_BYTES_MAX {
            let why = "ERR too many bytes are held for clients that have not logged in";
            let count = self.cut_largest(self.stranger_bytes, STRANGER_BYTES_MAX, why, |session| {
                !session.client.is_authenticated
            });
            self.strangers.turn_away(count);
        }
        let bytes = self.input_bytes - self.stranger_bytes;
        if bytes > limit {
            let why =
                "ERR too many bytes of unfinished requests are held for all clients (input_limit)";
            let count =
                self.cut_largest(bytes, limit, why, |session| session.client.is_authenticated);
            tracing::warn!(count, "input_limit reached by unfinished requests: disconnecting");
        }
    }

    /// Disconnects the largest of some sessions until an eighth of `limit` is free, so that the search pays
    /// for many bytes. Returns their number.
    fn cut_largest(
        &mut self,
        mut bytes: usize,
        limit: usize,
        why: &str,
        is_meant: impl Fn(&Session) -> bool,
    ) -> usize {
        let is_cut =
            |it: &&Session| it.phase == Phase::Serving && !it.input.is_empty() && is_meant(it);
        let sessions = self.sessions().filter(is_cut);
        let mut largest: Vec<_> = sessions.map(|it| (it.input.len(), it.connection)).collect();
        largest.sort_unstable();
        let mut count = 0;
        while bytes > limit - limit / 8
            && let Some((len, id)) = largest.pop()
        {
            let Some(mut session) = self.take(id) else { continue };
            bytes -= len;
            count += 1;
            self.input_bytes -= len;
            session.input = Vec::new();
            session.fail_connection(&Failure::text(why));
            if !session.is_queued {
                session.is_queued = true;
                self.queue.push(id);
            }
            self.put(session);
        }
        count
    }
}
