//! Schedules the blocked clients of a core.

use std::collections::BTreeSet;
use std::time::Duration;

use gridkv_core::commands::blocking::BlockingCommand;

use super::{Session, wait};
use crate::server::Server;
use crate::server::state::ServerState;

/// Wake-ups between nodes can be lost, so in a cluster the first waiter of each key also retries at
/// this interval. The interval grows with the number of keys, which bounds the load.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
const RECHECK_INTERVAL_PER_KEY: Duration = Duration::from_millis(2);

/// Ends the wait of a connection that is closing.
#[inline]
pub(crate) fn unblock_if_closing(session: &mut Session, state: &mut ServerState) {
    if !session.is_closing() {
        return;
    }
    if wait::end(session, state).is_some() {
        // The reply to a later request would be mistaken for this one.
        session.begin_close();
    }
    session.cancel_blocked(state);
}

impl Server {
    /// Advances the blocking commands that have new input or have timed out.
    #[inline]
    pub(crate) fn serve_blocked(&mut self, state: &mut ServerState) {
        while state.context.blocked.next_deadline().is_some_and(|at| at <= state.now)
            && let Some((_, connection)) = state.context.blocked.deadlines.pop_first()
            && let Some(session) = self.session_mut(connection.into())
        {
            session.notify_blocked(state, |it| it.interrupt(None));
        }
        for id in std::mem::take(&mut state.context.blocked.ready) {
            let Some(session) = self.session_mut(id) else { continue };
            session.advance_blocked(state);
            self.serve(state, id);
        }
    }

    /// Makes these connections retry their blocking commands.
    pub(crate) fn wake_blocked(&mut self, state: &mut ServerState, connections: BTreeSet<u64>) {
        for connection in connections {
            if let Some(session) = self.session_mut(connection.into()) {
                session.notify_blocked(state, BlockingCommand::wake);
            }
        }
        self.serve_blocked(state);
    }

    /// Continues the blocking commands after `CLIENT PAUSE`.
    pub(crate) fn resume_blocked(&mut self, state: &mut ServerState) {
        self.sessions.iter_mut().flatten().for_each(|it| it.notify_blocked(state, |_| {}));
    }

    /// Ends the wait of a client. Returns true if it is blocked on this core.
    pub(crate) fn unblock(
        &mut self,
        state: &mut ServerState,
        client: u64,
        error: Option<&str>,
    ) -> bool {
        let mut sessions = self.sessions.iter_mut().flatten();
        let Some(session) = sessions.find(|it| it.client.id == client && it.client.is_blocked)
        else {
            return false;
        };
        if let Some(sender) = session.transport.waiting.as_mut().and_then(|it| it.interrupt.take())
        {
            // The task may have just completed.
            let _ = sender.send(error.map(str::to_owned));
        }
        session.notify_blocked(state, |it| it.interrupt(error));
        true
    }
}

impl ServerState {
    /// Performs the periodic work for the blocked clients of the node. One core calls this.
    pub(crate) fn recheck_waiters(&mut self) {
        if self.recheck_at.is_some_and(|at| self.now < at) {
            return;
        }
        let key_count = self.routing.router.directory().unwatch_unused_keys();
        let mut interval = RECHECK_INTERVAL;
        if self.is_replicated() {
            self.routing.router.wake_waiters(None, None);
            interval += RECHECK_INTERVAL_PER_KEY * key_count.min(15_000) as u32;
        } else if self.routing.router.directory().take_unnamed_expiry() {
            // The readers of a group must learn that it is gone.
            self.routing.router.wake_waiters(None, Some(b"none"));
        }
        self.recheck_at = Some(self.now + interval);
    }
}
