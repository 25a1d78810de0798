//! Access to the node-wide state that the plugin keeps in the [`Node`].

use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard, PoisonError};

use gridkv_core::pubsub::gaps::GapDetector;

use super::redis_view::router::Router;
use super::start::ClusterNode;
use super::status::events::EventLog;
use super::status::reports::Reports;
use crate::runtime::node::Node;
use crate::runtime::state::CoreState;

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
