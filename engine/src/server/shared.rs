//! The state of the RESP server that all cores share.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use gridkv_core::commands::scripts::cache::ScriptRegistry;

use super::commands::Handler;
use super::connection::tls::TlsListener;
use super::core_ports::CoreListener;
use super::feed::monitors::Inboxes;
use super::functions::Functions;
use super::slot_view::SlotsCache;
use super::users::Users;
use crate::runtime::node::Node;
use crate::runtime::sockets::listen::ClientListener;
use crate::server::rewrite::ConfigOverrides;

pub(crate) struct ServerNode {
    /// Indexed by core.
    pub(crate) loads: Vec<CoreLoad>,
    pub(crate) audit: super::audit::Audit,
    pub(crate) config_overrides: ConfigOverrides,
    /// The client listeners, in the same order as on each data ring.
    pub(crate) client_listeners: Vec<ClientListener>,
    /// The listeners of each core's own ports, which follow `client_listeners` on its ring.
    pub(crate) core_listeners: Vec<Vec<CoreListener>>,
    /// The ID of the data directory, unless this run may have lost some of its data.
    pub(crate) data_id: Option<String>,
    pub(crate) slots_cache: SlotsCache,
    pub(crate) census: crate::api::census::Census,
    pub(crate) tls_listener: Option<TlsListener>,
    /// The address of the admin port, once it is open.
    pub(crate) admin_address: OnceLock<SocketAddr>,
    pub(crate) next_client_id: AtomicU64,
    /// The number of commands that are visiting all clients. No connection moves meanwhile.
    pub(crate) client_visit_count: AtomicUsize,
    /// The handlers of commands, by their positions in the command table.
    pub(crate) handlers: Vec<Option<Handler>>,
    pub(crate) scripts: ScriptRegistry,
    pub(crate) functions: Functions,
    pub(crate) monitor_inboxes: Arc<Inboxes>,
    /// The users with their passwords and permissions, and the log of denied commands. Changes
    /// apply to all cores immediately.
    pub(crate) users: Users,
}

impl ServerNode {
    /// Returns the first non-TLS TCP address for clients, with its assigned port.
    pub(crate) fn tcp_address(&self) -> Option<SocketAddr> {
        self.client_listeners.iter().filter(|it| !it.is_tls).find_map(|it| it.address.tcp())
    }
}

impl Node {
    pub(crate) fn server(&self) -> &ServerNode {
        self.extension().expect("the server plugin has opened the node")
    }
}

/// The number of clients of one core, which all cores read to balance new connections.
#[derive(Default)]
#[repr(align(64))]
pub(crate) struct CoreLoad {
    client_count: AtomicUsize,
    pre_auth_count: AtomicUsize,
}

impl CoreLoad {
    pub(crate) fn client_count(&self) -> usize {
        self.client_count.load(Ordering::Relaxed)
    }

    /// Counts a new client. Called when the socket is assigned to the core, so that a burst of
    /// connections is also spread evenly.
    pub(crate) fn add_client(&self) {
        self.client_count.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn remove_client(&self) {
        self.client_count.fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns the number of clients that have yet to authenticate, as of the core's last
    /// iteration.
    pub(crate) fn pre_auth_count(&self) -> usize {
        self.pre_auth_count.load(Ordering::Relaxed)
    }

    pub(crate) fn set_pre_auth_count(&self, count: usize) {
        // Called in every iteration, so avoid invalidating the other cores' cached line.
        if self.pre_auth_count() != count {
            self.pre_auth_count.store(count, Ordering::Relaxed);
        }
    }
}
