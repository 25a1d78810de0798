//! The client state that tasks share with their session: its [`Liveness`], and the scope of `SCAN`,
//! `KEYS` and `DBSIZE` in a cluster.
//!
//! A client that talks to a single node expects all keys from it, and gets them. A cluster-aware
//! client queries every master and combines the results, so each master must report only the slots
//! that it leads. A connection counts as cluster-aware once it has sent `CLUSTER SLOTS`,
//! `CLUSTER SHARDS`, `READONLY`, `READWRITE` or `ASKING`.
//!
//! Such a client partitions the slots according to the map it last received. Once the leaders have
//! changed, the node cannot know which masters the client queries, so it reports all keys until the
//! client fetches the map again. A key may then be reported twice, but none is omitted.
//!
//! `GRIDKV SCOPE` overrides this behaviour.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use gridkv_core::account::ClientAccounts;
use gridkv_core::commands::failure::Failure;

use super::TaskCall;
use super::transactions::Watches;
use crate::peers::redis_view::Leaders;

/// The keys that these commands cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    Cluster,
    /// The keys in slots that this node leads.
    Node,
}

/// How a connection's scope is determined.
#[derive(Clone, Debug, Default)]
enum ScopeMode {
    #[default]
    Undetermined,
    /// The client is cluster-aware. Holds the leaders that it last saw, or `None` if it has not
    /// seen any yet.
    ClusterAware(Option<Leaders>),
    /// Set explicitly with `GRIDKV SCOPE`.
    Explicit(Scope),
}

/// A connection's scope, shared by its session and its tasks.
#[derive(Clone, Debug, Default)]
pub(crate) struct ScopeCell(Rc<RefCell<ScopeMode>>);

impl ScopeCell {
    /// Returns the scope, or `None` if it has not been determined.
    pub(crate) fn effective(&self) -> Option<Scope> {
        match *self.0.borrow() {
            ScopeMode::Undetermined => None,
            ScopeMode::ClusterAware(_) => Some(Scope::Node),
            ScopeMode::Explicit(scope) => Some(scope),
        }
    }

    /// Called when the client sends a command that marks it as cluster-aware.
    pub(crate) fn mark_cluster_aware(&self, known_leaders: Option<Leaders>) {
        let mut mode = self.0.borrow_mut();
        let is_update = known_leaders.is_some() || matches!(*mode, ScopeMode::Undetermined);
        if is_update && !matches!(*mode, ScopeMode::Explicit(_)) {
            *mode = ScopeMode::ClusterAware(known_leaders);
        }
    }

    /// Sets the scope explicitly, or resets it with `None`.
    pub(crate) fn set_explicit(&self, scope: Option<Scope>) {
        self.0.replace(scope.map_or(ScopeMode::Undetermined, ScopeMode::Explicit));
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
    /// The address that the client connected to.
    pub(crate) local_address: Option<SocketAddr>,
    pub(crate) scope: ScopeCell,
    pub(crate) watches: Watches,
    pub(crate) liveness: Liveness,
    /// The accounts charged for the keys that it watches.
    pub(crate) accounts: ClientAccounts,
}

/// Returns the slot leaders if the client sees only the slots that this node leads, or `None` if it
/// sees all keys.
pub(crate) async fn scope_leaders(call: &TaskCall) -> Result<Option<Leaders>, Failure> {
    if !call.handle.is_replicated() {
        return Ok(None);
    }
    let mode = call.client.scope.0.borrow().clone();
    let known_leaders = match mode {
        ScopeMode::Undetermined | ScopeMode::Explicit(Scope::Cluster) => return Ok(None),
        ScopeMode::Explicit(Scope::Node) => None,
        ScopeMode::ClusterAware(known_leaders) => known_leaders,
    };
    let current = crate::peers::redis_view::leaders(&call.handle).await?;
    if known_leaders.as_ref().is_some_and(|known_leaders| !known_leaders.same_as(&current)) {
        return Ok(None);
    }
    call.client.scope.mark_cluster_aware(Some(current.clone()));
    Ok(Some(current))
}
