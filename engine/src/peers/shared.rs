//! Access to the node-wide state that the plugin keeps in the [`Node`].

use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use gridkv_core::pubsub::gaps::GapDetector;

use super::redis_view::router::Router;
use super::start::ClusterNode;
use super::status::events::EventLog;
use super::status::reports::Reports;
use crate::runtime::node::Node;
use crate::runtime::state::CoreState;

/// How long a node that has left waits for a request of its status, and then for the next one of `gridkv leave`.
const DEPARTURE_WAIT: Duration = Duration::from_secs(5);
const DEPARTURE_REPLY_TIME: Duration = Duration::from_secs(1);

impl Node {
    /// Returns the node's identity and transport; `None` outside a cluster.
    pub(crate) fn cluster_node(&self) -> Option<&ClusterNode> {
        self.extension()
    }

    pub(crate) fn events(&self) -> &EventLog {
        self.extension().expect("the plugin keeps an event log")
    }

    /// Locks the positions of the invalidation streams from other members. Any core may receive a
    /// batch of them.
    pub(super) fn gap_detector(&self) -> MutexGuard<'_, GapDetector> {
        let streams: &Mutex<GapDetector> = self.extension().expect("the plugin keeps the streams");
        streams.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the latest reports of the other members.
    pub(crate) fn reports(&self) -> &Reports {
        self.extension().expect("the plugin keeps reports")
    }

    pub(crate) fn router(&self) -> &Router {
        self.extension().expect("the plugin keeps the slot map")
    }

    pub(crate) fn request_shutdown(&self) {
        self.shutdown_requested.store(true, Ordering::Release);
    }

    fn lingers_until(&self) -> Option<MutexGuard<'_, Option<Instant>>> {
        Some(self.cluster_node()?.lingers_until.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Requests shutdown because the node has left its cluster. `gridkv leave` must learn of that first, because a
    /// crash would close the admin port too.
    pub(crate) fn on_left(&self) {
        let wait = self.config.admin.map_or(Duration::ZERO, |_| DEPARTURE_WAIT);
        if let Some(mut until) = self.lingers_until() {
            until.get_or_insert(Instant::now() + wait);
        }
        self.request_shutdown();
    }

    /// Returns true if the node has left its cluster, and then lets it stop soon.
    pub(crate) fn report_departure(&self) -> bool {
        let Some(mut until) = self.lingers_until() else { return false };
        *until = until.map(|at| at.min(Instant::now() + DEPARTURE_REPLY_TIME));
        until.is_some()
    }

    /// Returns true if shutdown has been requested, and need not wait for [`Self::report_departure`].
    pub(crate) fn should_stop(&self) -> bool {
        self.shutdown_requested.load(Ordering::Acquire)
            && self.lingers_until().and_then(|it| *it).is_none_or(|at| at <= Instant::now())
    }

    /// Requests shutdown because another process has this node's identity.
    pub(crate) fn on_identity_conflict(&self) {
        if let Some(cluster) = self.cluster_node() {
            cluster.set_conflict();
        }
        self.request_shutdown();
    }
}

impl CoreState {
    /// Returns true if keys are replicated, so that this core cannot serve them alone.
    #[inline]
    pub(crate) fn is_replicated(&self) -> bool {
        self.core.replication.is_some()
    }
}
