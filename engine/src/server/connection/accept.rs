//! Admits new client connections and assigns them to cores.

use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crossbeam_channel::TrySendError;
use gridkv_storage::disk::DescriptorUse;

use super::return_path::SocketPath;
use crate::config::{ClientAddress, ClientCertificates};
use crate::peers::redis_view::router::CorePort;
use crate::runtime::mailbox::{Message, Port};
use crate::server::Server;
use crate::server::session::{Session, Transport, new_client};
use crate::server::state::ServerState;

/// The reply to remote clients in protected mode.
const PROTECTED_MODE_ERROR: &[u8] =
    b"-DENIED this node has no password, so it serves only local clients; set a password \
    (--password, GRIDKV_PASSWORD) or use --protected-mode no\r\n";

/// This many clients are admitted however few file descriptors are left, so that an operator can delete keys.
const CLIENT_COUNT_MIN: usize = 8;

/// An accepted connection on its way to the core that will serve it.
pub(crate) struct ClientSocket {
    pub(crate) socket: OwnedFd,
    pub(crate) is_tls: bool,
    pub(crate) address: ClientAddress,
    pub(crate) core_port: Option<Arc<CorePort>>,
}

impl Server {
    /// Admits a client or replies with the reason for rejecting it. A TLS client gets no reply,
    /// because it could not read plain text.
    pub(crate) fn on_accepted(
        &mut self,
        state: &mut ServerState,
        socket: OwnedFd,
        listener: usize,
    ) {
        let (listener, core_port) = match listener.checked_sub(state.shared.client_listeners.len())
        {
            None => (&state.shared.client_listeners[listener], None),
            Some(index) => {
                let own = &state.shared.core_listeners[state.id][index];
                (&own.listener, Some(Arc::clone(&own.port)))
            }
        };
        let is_tls = listener.is_tls;
        let reject = |text: &[u8]| {
            // A new socket has buffer space for one line. If the write fails, the client just sees
            // the connection close.
            let _ = if is_tls { Ok(0) } else { rustix::io::write(&socket, text) };
        };
        state.base.counters.connections_received += 1;
        let core = core_for_new_client(state, socket.as_fd(), core_port.as_deref());
        let Some(core) = core.filter(|_| !self.is_stopping) else {
            state.base.counters.connections_rejected += 1;
            return reject(b"-ERR max number of clients reached\r\n");
        };
        let Some(address) = peer_address(&socket, &listener.address) else { return };
        let is_local = address.ip().to_canonical().is_loopback();
        let has_client_certificate =
            is_tls && state.settings.tls.client_certificates == ClientCertificates::Required;
        let is_trusted = is_local || has_client_certificate;
        if !is_trusted && state.settings.is_protected && state.shared.users.allows_anonymous() {
            state.base.counters.connections_rejected += 1;
            return reject(PROTECTED_MODE_ERROR);
        }
        let loads = &state.shared.loads;
        loads[core].add_client();
        let client = ClientSocket { socket, is_tls, address, core_port };
        if core == state.id {
            return self.adopt(state, client);
        }
        // Embedded API calls can keep a mailbox full. Any core can serve any client, so keep this
        // one here.
        if let Some(client) = post_or_return(&state.node.ports[core], client) {
            loads[core].remove_client();
            loads[state.id].add_client();
            self.adopt(state, client);
        }
    }

    /// Starts serving a client that has already been counted.
    pub(crate) fn adopt(&mut self, state: &ServerState, accepted: ClientSocket) {
        let ClientSocket { socket, is_tls, address, core_port } = accepted;
        let local_address = match &address {
            ClientAddress::Unix(_) => Some(address.clone()),
            ClientAddress::Tcp(_) => {
                let local = rustix::net::getsockname(&socket).ok();
                local.and_then(|it| it.try_into().ok()).map(ClientAddress::Tcp)
            }
        };
        self.evict_pre_auth(state);
        let id = self.ring.adopt(socket);
        let client_id = state.shared.next_client_id.fetch_add(1, Ordering::Relaxed);
        let mut client =
            new_client(client_id, &state.shared.users, state.now, address, local_address);
        client.core_port = core_port;
        client.is_tls = is_tls;
        let tls_listener = state.shared.tls_listener.as_ref().filter(|_| is_tls);
        let tls = tls_listener.map(|tls_listener| tls_listener.accept(state.now));
        self.insert_session(Box::new(Session::new(client, id, Transport::new(tls, state.now))));
    }

    pub(super) fn insert_session(&mut self, mut session: Box<Session>) {
        let id = session.connection;
        let sender = self.ring.remote_sender(id).filter(|_| session.transport.tls.is_none());
        session.transport.return_path = sender.map(|it| SocketPath::new(it, self.tick_started_at));
        if id.slot() >= self.sessions.len() {
            self.sessions.resize_with(id.slot() + 1, || None);
        }
        assert!(self.sessions[id.slot()].is_none(), "a ring slot is reused only after it closed");
        self.put_back(session);
        self.session_count += 1;
    }
}

/// Posts `message` to the plugin on another core. Returns it if the mailbox is full or the core has
/// stopped.
pub(crate) fn post_or_return<T: Send + 'static>(port: &Port, message: T) -> Option<T> {
    match port.try_post(Message::Plugin(Box::new(message))).map_err(TrySendError::into_inner) {
        Err(Message::Plugin(message)) => message.downcast().ok().map(|message| *message),
        _ => None,
    }
}

/// Selects the core for a new client. The kernel may deliver a connection to any core, so this
/// picks the one with the fewest clients, within the core group if there is a `core_port`. At the
/// client limit it picks the core with the most unauthenticated clients, which evicts one of them,
/// or returns `None` if there are none.
fn core_for_new_client(
    state: &ServerState,
    socket: BorrowedFd<'_>,
    core_port: Option<&CorePort>,
) -> Option<usize> {
    let (ports, loads) = (&state.node.ports, &state.shared.loads);
    // A stopped core has disconnected its clients.
    let running = (0..ports.len()).filter(|core| !ports[*core].is_stopped());
    let total: usize = running.clone().map(|core| loads[core].client_count()).sum();
    // An eviction would not help: this socket would stay in the reserve, and the next one take the freed descriptor.
    if total >= CLIENT_COUNT_MIN && DescriptorUse::Client.is_in_reserve(socket) {
        return None;
    }
    if total < state.settings.max_clients {
        // On a tie, prefer this core, which saves a message.
        let load = |core: &usize| (loads[*core].client_count(), *core != state.id);
        let is_in_group = |core: &usize| core_port.is_none_or(|port| port.cores.contains(core));
        return running.filter(is_in_group).min_by_key(load).or(Some(state.id));
    }
    let pre_auth = running.map(|core| (loads[core].pre_auth_count(), core)).max();
    pre_auth.filter(|(count, _)| *count > 0).map(|(_, core)| core)
}

/// Returns the address of a client that connected to `listener`, or `None` if it has disconnected.
fn peer_address(socket: &OwnedFd, listener: &ClientAddress) -> Option<ClientAddress> {
    match listener {
        // Unix-domain clients rarely bind a name.
        ClientAddress::Unix(_) => Some(listener.clone()),
        ClientAddress::Tcp(_) => {
            let address = rustix::net::getpeername(socket).ok().flatten()?;
            address.try_into().ok().map(ClientAddress::Tcp)
        }
    }
}
