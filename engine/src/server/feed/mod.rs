//! Server pushes: pub/sub [`messages`], keyspace events, [`invalidations`] for client-side caching,
//! and the lines of [`monitors`]. Most logic is in [`gridkv_core::pubsub`]; this module connects it
//! to sessions.

pub(crate) mod invalidations;
mod messages;
pub(crate) mod monitors;

use std::collections::BTreeMap;
use std::sync::Arc;

use gridkv_core::account::WorkBudget;
use gridkv_core::acl::User;
use gridkv_core::pubsub::directory::Directory;
use gridkv_core::pubsub::events::EventFlags;
use gridkv_core::pubsub::fanout::Fanout;
use gridkv_core::pubsub::tracking::TrackingTable;
use gridkv_net::ring::ConnectionId;

use self::monitors::Inboxes;
use super::Server;
use super::session::{Client, Phase, Session};
use crate::config::Config;
use crate::server::state::ServerState;

/// One core's subscriptions and tracking clients.
#[derive(Debug)]
pub(crate) struct Feed {
    core: usize,
    directory: Arc<Directory>,
    pub(crate) fanout: Fanout<ConnectionId>,
    pub(crate) trackers: TrackingTable<ConnectionId>,
    /// Clients that are the redirect target of other clients' invalidations.
    redirect_targets: BTreeMap<u64, ConnectionId>,
    monitors: BTreeMap<u64, ConnectionId>,
    inboxes: Arc<Inboxes>,
}

impl Feed {
    pub(crate) fn is_redirect_target(&self, client: u64) -> bool {
        self.redirect_targets.contains_key(&client)
    }

    pub(crate) fn new(
        core: usize,
        directory: Arc<Directory>,
        inboxes: Arc<Inboxes>,
        budget: WorkBudget,
        events: EventFlags,
    ) -> Self {
        let mut fanout = Fanout::new(core, Arc::clone(&directory), budget);
        fanout.subscriptions.set_event_flags(events);
        Self {
            core,
            fanout,
            directory,
            trackers: TrackingTable::new(fastrand::u64(..)),
            redirect_targets: BTreeMap::new(),
            monitors: BTreeMap::new(),
            inboxes,
        }
    }

    #[inline]
    pub(crate) fn has_work(&self, settings: &Config) -> bool {
        self.fanout.has_work() || self.trackers.is_over_limit(settings.max_tracked_reads)
    }

    /// Removes a bounded number of a client's subscriptions. Returns true if more remain.
    pub(crate) fn unsubscribe_some(&mut self, client: u64) -> bool {
        self.fanout.subscriptions.unsubscribe_some(client)
    }

    /// Removes a client's subscriptions, and ends its tracking and monitoring.
    pub(crate) fn reset(&mut self, client: u64) {
        while self.unsubscribe_some(client) {}
        self.disable_tracking(client);
        self.remove_monitor(client);
    }

    /// Removes a disconnected client.
    pub(crate) fn remove(&mut self, client: u64) {
        self.reset(client);
        self.redirect_targets.remove(&client);
    }

    /// Returns an error message if `user` may not receive all that the client has subscribed to, or
    /// monitors.
    pub(crate) fn denial(&self, client: &Client, user: &User) -> Option<&'static str> {
        let is_allowed = |kind, name: &[u8]| user.may_subscribe(kind, name);
        if user.has_all_permissions() {
            None
        } else if !self.fanout.subscriptions.all_allowed(client.id, is_allowed) {
            Some("NOPERM the user has no access to a subscribed channel")
        } else if client.is_monitor && !monitors::may_monitor(user) {
            Some("NOPERM the user may not run MONITOR")
        } else {
            None
        }
    }
}

/// Returns the session of a connection, unless it is closing.
fn serving_session(
    sessions: &mut [Option<Box<Session>>],
    id: ConnectionId,
) -> Option<&mut Session> {
    let session = sessions[id.slot()].as_deref_mut()?;
    (session.connection == id && session.phase == Phase::Serving).then_some(session)
}

/// The connections that received pushes in this iteration, without duplicates.
#[derive(Debug, Default)]
struct FlushList(Vec<ConnectionId>);

impl FlushList {
    #[inline]
    fn add(&mut self, session: &mut Session) {
        if !std::mem::replace(&mut session.transport.is_notified, true) {
            self.0.push(session.connection);
        }
    }
}

impl Server {
    /// Applies changes of the user table to all clients, including idle subscribers, and
    /// disconnects those whose user was removed. Called in every iteration.
    pub(crate) fn refresh_users(&mut self, state: &mut ServerState) {
        let version = state.shared.users.version();
        if self.users_version == version {
            return;
        }
        self.users_version = version;
        let mut disconnected = Vec::new();
        for session in self.sessions.iter_mut().flatten() {
            // A client in the TLS handshake is checked when it sends its first request.
            let is_served = session.phase == Phase::Serving && !session.transport.is_handshaking();
            if is_served && !session.refresh_user(state) {
                disconnected.push(session.connection);
            }
        }
        for id in disconnected {
            let session = self.take_session(id).expect("the session was just listed");
            self.put_back_or_close(state, session, 0);
        }
    }

    /// Sends pending pushes, up to the limits of one iteration.
    #[inline]
    pub(crate) fn notify_subscribers(&mut self, state: &mut ServerState) {
        if state.feed.has_work(&state.settings) && !state.context.awaits_users {
            let mut notified = FlushList::default();
            self.send_messages(state, &mut notified);
            if state.feed.trackers.is_over_limit(state.settings.max_tracked_reads) {
                self.send_invalidations(state, None, &mut notified);
                state.feed.trackers.clear();
            }
            self.flush_notified(state, notified);
        }
    }

    /// Queues the output of these connections for sending, and closes those with too much unread
    /// output.
    fn flush_notified(&mut self, state: &mut ServerState, notified: FlushList) {
        for id in notified.0 {
            let mut session = self.take_session(id).expect("the subscriber has a session");
            session.transport.is_notified = false;
            let exceeds_limit =
                session.queued_bytes().max(session.split_bytes()) > state.settings.output_limit;
            self.put_back_unless(state, session, exceeds_limit);
        }
    }
}
