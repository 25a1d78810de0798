//! Clients that leave, or should leave, while their requests wait for a majority.
//!
//! Client libraries reconnect after a closed connection, but many treat an error reply as fatal. A client
//! that should move to another node therefore receives the replies before the first such error, and then
//! the end of the connection.

use std::sync::Arc;
use std::time::Duration;

use gridkv_core::reply_to::PartOutcome;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::runtime::mailbox::Message;
use crate::runtime::state::CoreState;
use crate::server::Server;
use crate::server::session::{Client, Phase, Session};
use crate::server::state::ServerState;

/// A connection that has not been read for this long is checked for its end.
const PAUSE_MIN: Duration = Duration::from_millis(200);

impl ServerState {
    /// Returns true if another node might not have this error, and clients do not want it at once.
    pub(in crate::server) fn is_reason_to_move(&self, error: &[u8]) -> bool {
        (error.starts_with(b"NOQUORUM ") || error.starts_with(b"UNKNOWN "))
            && self.is_replicated()
            && !self.settings.cluster.quorum_timeout.is_zero()
    }
}

impl Session {
    /// Handles the error of a request, which is encoded if it comes from a task. Returns true if it is kept
    /// from a client that is being sent to another node.
    #[cold]
    pub(in crate::server) fn withhold(
        &mut self,
        state: &ServerState,
        sequence: u64,
        error: &[u8],
    ) -> bool {
        if !state.is_reason_to_move(error.strip_prefix(b"-").unwrap_or(error)) {
            return false;
        }
        if self.has_left || self.is_dismissed {
            // The rest of its pipeline must not run without this request.
            self.begin_close();
        }
        let is_withheld = self.is_dismissed && !self.is_detached;
        if is_withheld {
            self.withheld.push((sequence, error.to_vec()));
            if self.phase == Phase::Serving {
                self.phase = Phase::Closing;
            }
        }
        is_withheld
    }

    /// Returns true if the next reply is a withheld error, so that the connection can be closed.
    pub(in crate::server) fn has_reached_withheld(&self) -> bool {
        let is_next =
            |sequence: u64| sequence.checked_sub(1).is_none_or(|it| !self.replies.is_queued(it));
        self.withheld.iter().any(|it| is_next(it.0)) && !self.replies.has_output()
    }

    /// Completes the withheld replies of a detached session, for the work that waits for them.
    pub(in crate::server) fn release_withheld(&mut self, state: &mut ServerState) {
        for (sequence, error) in std::mem::take(&mut self.withheld) {
            if error.starts_with(b"-") {
                self.deliver_chunks(sequence, vec![error]);
            } else {
                self.deliver_queued(state, sequence, PartOutcome::Failed, &error);
            }
        }
    }
}

impl Server {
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
            let has_ended = |socket| {
                let mut sockets = [PollFd::from_borrowed_fd(socket, PollFlags::RDHUP)];
                poll(&mut sockets, Some(&Timespec::default())) == Ok(1)
            };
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
                    session.client.liveness.mark_disconnected();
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
