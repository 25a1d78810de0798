//! Clients that leave, or should leave, while their requests wait for a majority or for the end of a
//! pause.
//!
//! Client libraries reconnect after a closed connection, but many treat an error reply as fatal. A client
//! that should move to another node therefore receives the replies before the first such error, and then
//! the end of the connection.

use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::runtime::mailbox::Message;
use crate::runtime::state::CoreState;
use crate::server::Server;
use crate::server::session::{Client, Phase};
use crate::server::state::ServerState;

/// A connection that has not been read for this long is checked for its end.
const PAUSE_MIN: Duration = Duration::from_millis(200);

/// Returns true if the peer has closed its side of a connection, even if input is unread.
fn has_ended(socket: BorrowedFd<'_>) -> bool {
    let mut sockets = [PollFd::from_borrowed_fd(socket, PollFlags::RDHUP)];
    poll(&mut sockets, Some(&Timespec::default())) == Ok(1)
}

impl Server {
    /// Drops the requests that `CLIENT PAUSE` has held, if their clients have left meanwhile. Such a client
    /// would lose what it pops, and may have repeated its writes.
    pub(in crate::server) fn drop_abandoned_input(&mut self) {
        let sessions = self.sessions.iter_mut().flatten().chain(self.detached.values_mut());
        for session in sessions.filter(|it| it.transport.is_stalled) {
            if session.is_eof || self.ring.socket(session.connection).is_some_and(has_ended) {
                session.begin_close();
            }
        }
    }

    /// Selects the clients that get a closed connection instead of an error, among those that are served.
    pub(in crate::server) fn dismiss_only(&mut self, is_selected: impl Fn(&Client) -> bool) {
        for session in self.sessions.iter_mut().flatten() {
            if session.phase == Phase::Serving && !session.client.wants_close {
                session.is_dismissed = is_selected(&session.client);
            }
        }
    }

    /// Tells all cores which clients no longer wait for their requests. Takes linear time in the number
    /// of clients.
    pub(in crate::server) fn report_departures(&mut self, state: &ServerState) {
        let is_waiting = (state.core.replication.as_ref())
            .is_some_and(|it| it.lacks_majority() && !it.quorum_timeout().is_zero());
        let sessions = self.sessions.iter_mut().flatten().chain(self.detached.values_mut());
        for session in sessions.filter(|it| it.is_paused || !it.is_drained()) {
            let is_unread = session.is_paused && session.client.active_at + PAUSE_MIN < state.now;
            // The error of one request would cut off the reply to another, such as a late pop.
            let may_move =
                session.is_dismissed && session.client.wants_close && session.has_single_request();
            if session.is_eof
                || may_move
                || (is_unread && self.ring.socket(session.connection).is_some_and(has_ended))
            {
                self.departed.push(session.client.id);
                session.has_left = true;
                if is_waiting && is_unread {
                    // Its remaining input has been waiting for a majority too.
                    session.transport.liveness.mark_disconnected();
                    session.begin_close();
                }
            }
        }
        if self.departed.is_empty() {
            return;
        }
        let clients: Arc<[u64]> = std::mem::take(&mut self.departed).into();
        for port in &state.node.ports {
            let clients = Arc::clone(&clients);
            port.post_now(Message::Call(Box::new(move |state: &mut CoreState| {
                state.core.replication.iter_mut().for_each(|it| it.on_clients_left(&clients));
            })));
        }
    }
}
