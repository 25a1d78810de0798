//! The client state that tasks share with their session: its [`Liveness`], and the scope of the
//! commands that list or count keys, subscribers and clients.
//!
//! A client of a main port expects all keys from it. A cluster-aware client queries every master
//! and combines the results, so a core port covers only the slots that the slot map lists for it.
//! `GRIDKV SCOPE` overrides this behaviour.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gridkv_cluster::model::token::database::Database;
use gridkv_core::account::ClientAccounts;
use gridkv_core::acl::User;
use gridkv_core::session::Watches;

use super::cluster::mode::Expectation;
use crate::peers::redis_view::router::{CorePort, Router};
use crate::peers::redis_view::slot_map::{Role, SlotScope};

/// What these commands cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The cluster on a main port, and that port's own part on a core port.
    Auto,
    Cluster,
    /// The keys in slots that this node leads, and the clients of this node.
    Node,
}

impl Scope {
    /// Returns true if a connection to `port`, or else to a main port, sees the clients of all
    /// members.
    pub(crate) const fn covers_cluster(self, port: Option<&CorePort>) -> bool {
        matches!((self, port), (Self::Cluster, _) | (Self::Auto, None))
    }
}

/// How long a scan continues for a client that has closed its sending side but may still be
/// reading.
const HALF_CLOSED_GRACE: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, Default)]
enum ConnectionState {
    #[default]
    Connected,
    /// The client closed its sending side at this time.
    HalfClosed(Instant),
    Disconnected,
}

/// A client's connection state, shared by its session and its tasks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Liveness(Rc<Cell<ConnectionState>>);

impl Liveness {
    /// Records that the client has closed its sending side. A client that has exited is
    /// indistinguishable from one that is still reading.
    pub(crate) fn mark_half_closed(&self, now: Instant) {
        self.0.set(ConnectionState::HalfClosed(now));
    }

    pub(crate) fn mark_disconnected(&self) {
        self.0.set(ConnectionState::Disconnected);
    }

    pub(crate) fn is_connected(&self) -> bool {
        matches!(self.0.get(), ConnectionState::Connected)
    }

    /// Returns true if a scan should be aborted at `now` because its client is presumed gone.
    pub(crate) fn is_abandoned(&self, now: Instant) -> bool {
        match self.0.get() {
            ConnectionState::Connected => false,
            ConnectionState::HalfClosed(since) => {
                now.saturating_duration_since(since) > HALF_CLOSED_GRACE
            }
            ConnectionState::Disconnected => true,
        }
    }
}

/// The client properties available to commands that run as tasks.
#[derive(Clone, Debug)]
pub(crate) struct TaskClient {
    /// The user, as of the start of the command.
    pub(crate) user: Arc<User>,
    /// The address that the client connected to.
    pub(crate) local_address: Option<SocketAddr>,
    pub(crate) core_port: Option<Arc<CorePort>>,
    pub(crate) is_tls: bool,
    pub(crate) mode: &'static str,
    pub(crate) expects: Expectation,
    pub(crate) database: Database,
    pub(crate) scope: Scope,
    pub(crate) watches: Watches,
    pub(crate) liveness: Liveness,
    /// The accounts charged for the keys that it watches.
    pub(crate) accounts: ClientAccounts,
}

impl TaskClient {
    /// Returns the slots in the client's scope, or `None` if it sees all keys.
    pub(crate) fn slot_scope(&self, router: &Router) -> Option<SlotScope> {
        slot_scope(self.scope, self.core_port.as_deref(), router)
    }
}

/// See [`TaskClient::slot_scope`].
pub(crate) fn slot_scope(
    scope: Scope,
    port: Option<&CorePort>,
    router: &Router,
) -> Option<SlotScope> {
    match (scope, port) {
        (Scope::Cluster, _) | (Scope::Auto, None) => None,
        (Scope::Node, _) => router.routes().map.scope(Role::Master, None),
        (Scope::Auto, Some(port)) => {
            let map = &router.routes().map;
            map.scope(port.role, Some(port.group)).filter(|_| map.has_core_ports())
        }
    }
}
