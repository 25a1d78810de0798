//! Moves a connection to the core that owns most of its keys (see [`gridkv_core::machine::affinity`]),
//! or the keys of its blocking command.
//!
//! The old core starts no further request, sends all outstanding replies, and then posts the socket
//! with the client's settings and its buffered input. The client notices nothing.
//!
//! # Invariants
//!
//! - A connection moves only when nothing on its core refers to it: it has no outstanding reply,
//!   subscription, tracking, transaction or watched key.
//! - A publisher never moves, because messages are ordered only if they leave from the same core.
//! - A command that visits all clients sees each exactly once. See [`on_all_clients`].

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use gridkv_core::error::Error;
use gridkv_core::session::Input;

use super::accept::post_or_return;
use crate::api::handle::Handle;
use crate::runtime::mailbox::CallTarget;
use crate::runtime::sockets::tls::TlsConnection;
use crate::server::session::{Client, ClientProfile, Phase, Session, Transport};
use crate::server::shared::CoreLoad;
use crate::server::state::ServerState;
use crate::server::{PendingMove, Server};

/// A move is cancelled after this time, because a client may read no replies until it has sent its
/// whole pipeline.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(50);
/// The minimum time between two attempts, each of which suspends reading.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// A core accepts moves while it has fewer clients than this, or than twice the average. Otherwise
/// one hot key would put the network load of a large node on one core.
const CLIENT_COUNT_MIN: usize = 64;

/// A blocking command says little about the other requests of its connection. It therefore moves only
/// to a core that exceeds the average number of clients by less than this.
const WAITER_SURPLUS_MAX: usize = 8;

/// A connection on its way to another core.
pub(crate) struct MovedClient {
    socket: Arc<OwnedFd>,
    profile: ClientProfile,
    tls: Option<Box<TlsConnection>>,
    input: Vec<u8>,
}

impl Server {
    /// Starts draining a connection, if it may move to `core`.
    #[cold]
    pub(super) fn begin_move(&mut self, state: &ServerState, session: &mut Session, core: usize) {
        if !may_begin_move(state, session, core) {
            return;
        }
        let connection = session.connection;
        session.transport.next_move_at = state.now + RETRY_INTERVAL;
        (session.is_moving, session.is_paused) = (true, true);
        self.ring.pause(connection);
        self.moves.push(PendingMove { connection, core, deadline: state.now + DRAIN_TIMEOUT });
    }

    /// Posts the drained connections to their new cores, and resumes those that cannot move.
    pub(super) fn advance_moves(&mut self, state: &mut ServerState) {
        if self.moves.is_empty() {
            return;
        }
        for pending in std::mem::take(&mut self.moves) {
            let id = pending.connection;
            let Some(mut session) = self.take_session(id) else { continue };
            let is_allowed = may_move(state, &session, pending.core);
            if is_allowed
                && session.is_drained()
                && let Some(socket) = self.ring.detach(id)
            {
                self.post_client(state, *session, socket, pending.core);
                continue;
            }
            session.is_moving = is_allowed && state.now < pending.deadline;
            if session.is_moving {
                self.moves.push(pending);
            } else {
                self.make_ready(&mut session);
            }
            self.put_back(session);
        }
    }

    fn post_client(
        &mut self,
        state: &mut ServerState,
        session: Session,
        socket: Arc<OwnedFd>,
        core: usize,
    ) {
        self.forget(state, &session);
        let Session { client, transport: Transport { tls, .. }, input, .. } = session;
        let client = MovedClient { socket, profile: client.profile, tls, input: input.to_vec() };
        let loads = &state.shared.loads;
        loads[core].add_client();
        let Some(client) = post_or_return(&state.node.ports[core], client) else {
            state.counters.connections_moved += 1;
            return;
        };
        loads[core].remove_client();
        loads[state.id].add_client();
        self.on_moved(state, client);
    }

    /// Starts serving a connection from another core, which has already been counted.
    pub(crate) fn on_moved(&mut self, state: &ServerState, moved: MovedClient) {
        let MovedClient { socket, profile, tls, input } = moved;
        let id = self.ring.adopt(socket);
        let mut session =
            Box::new(Session::new(Client::from(profile), id, Transport::new(tls, state.now)));
        session.transport.settled_at = state.now + RETRY_INTERVAL;
        self.input_bytes += input.len();
        session.input = Input::Growing(input);
        if self.is_stopping {
            session.begin_close();
        }
        // The input may hold complete requests, which must be served before the end of the input is
        // handled.
        (session.transport.is_ready, session.is_paused) = (true, true);
        self.ring.pause(id);
        self.ready.push(id);
        self.insert_session(session);
    }
}

/// Returns true if a connection can move to `core` for the sake of a blocking command. It must be
/// able to do so at once, or later waiters would overtake it.
pub(crate) fn may_wait_at(state: &ServerState, session: &Session, core: usize) -> bool {
    state.now >= session.transport.settled_at
        && session.is_drained()
        && session.sending_bytes == 0
        && may_begin_move(state, session, core)
        && state.shared.loads[core].client_count() < average_load(state) + WAITER_SURPLUS_MAX
}

fn may_begin_move(state: &ServerState, session: &Session, core: usize) -> bool {
    !session.is_moving
        && state.now >= session.transport.next_move_at
        && may_move(state, session, core)
}

/// Returns the mean number of clients of a core.
fn average_load(state: &ServerState) -> usize {
    let loads = &state.shared.loads;
    loads.iter().map(CoreLoad::client_count).sum::<usize>() / loads.len()
}

fn may_move(state: &ServerState, session: &Session, core: usize) -> bool {
    session.phase == Phase::Serving
        && !session.is_eof
        && !session.is_detached
        && session.client.core_port.is_none()
        && session.client.is_movable()
        && !session.publisher.has_published()
        && !state.feed.is_redirect_target(session.client.id)
        && state.shared.loads[core].client_count() < CLIENT_COUNT_MIN.max(2 * average_load(state))
        && state.shared.client_visit_count.load(Ordering::SeqCst) == 0
}

/// Runs `visit` on every core while no connection is between two cores.
pub(crate) async fn on_all_clients<C: CallTarget, T: Send + 'static>(
    handle: &Handle,
    visit: impl FnOnce(&mut C) -> T + Clone + Send + 'static,
) -> Result<Vec<T>, Error> {
    struct Guard<'a>(&'a AtomicUsize);
    impl Drop for Guard<'_> {
        fn drop(&mut self) {
            self.0.fetch_sub(1, Ordering::SeqCst);
        }
    }
    let guard = Guard(&handle.node().server().client_visit_count);
    guard.0.fetch_add(1, Ordering::SeqCst);
    // After this round no core posts a connection, and mailboxes deliver earlier ones first.
    handle.caller().on_all_cores(|_: &mut C| ()).await?;
    handle.caller().on_all_cores(visit).await
}
