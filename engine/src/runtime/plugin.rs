//! The interface through which higher layers plug into the runtime.
//!
//! The runtime does not know about sessions, peers or snapshots. [`Resources`] add them to the node,
//! and a [`Driver`] adds them to the event loop of each core. The default methods describe a node
//! without sessions and peers.

use std::any::Any;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gridkv_cluster::{Now, TokenKey};
use gridkv_core::machine::core_forwarding::ReplyBatch;
use gridkv_core::replication::ReplicationSetup;
use gridkv_net::ring::DataRing;

use super::node::Node;
use super::state::{CoreMetrics, CoreState};
use crate::config::Config;
use crate::error::OpenError;

/// A resource that is released when the value is dropped.
pub(crate) type Guard = Box<dyn Any + Send + Sync>;

/// The resources that higher layers add to a node, before any core starts.
#[derive(Default)]
pub(crate) struct Resources {
    /// Node-wide state, at most one value per type.
    pub(crate) state: Vec<Arc<dyn Any + Send + Sync>>,
    /// Listening sockets. Every core accepts connections on all of them.
    pub(crate) listeners: Vec<OwnedFd>,
    /// Further listening sockets, indexed by the only core that accepts on them. On its ring they
    /// follow `listeners`.
    pub(crate) core_listeners: Vec<Vec<OwnedFd>>,
    /// Released after the last core has stopped listening.
    pub(crate) guard: Option<Guard>,
    /// The secret from which the node's cluster computes tokens, if the node has been a member
    /// before.
    pub(crate) token_secret: Option<[u8; TokenKey::BYTES]>,
    /// `None` unless the node is configured for a cluster.
    pub(crate) cluster: Option<&'static dyn MemberLifecycle>,
    pub(crate) background: Vec<Arc<dyn BackgroundWork>>,
}

/// Node-wide work that runs on its own threads.
pub(crate) trait BackgroundWork: Send + Sync {
    /// Starts the work that is due. The control core calls this periodically, so it must not block.
    fn on_timer(&self, node: &Arc<Node>);

    /// Ends the work after the cores have stopped. If `has_hung_core`, it must not wait for a core.
    fn stop(&self, has_hung_core: bool);
}

/// The life cycle of a node as a member of a cluster.
pub(crate) trait MemberLifecycle: Send + Sync {
    /// Returns the settings for the replication state machine of one core.
    fn replication_setup(&self, config: &Config) -> ReplicationSetup;

    /// Gives the node a new store ID, because a store has been opened with a loss. No core has its
    /// driver yet.
    fn on_data_loss(&self, node: &Node);

    /// Starts a scheduled snapshot on all members, unless `should_stop` returns true because
    /// another member has already started it. Blocks the calling thread.
    fn start_scheduled_snapshot(
        &self,
        node: &Arc<Node>,
        name: &dyn Fn() -> String,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<(), String>;

    /// Announces to the other members that this node is stopping. Blocks, at most until shortly
    /// after `deadline`.
    fn leave(&self, node: &Node, deadline: Instant);

    /// Releases the cluster address after the cores have stopped. `is_clean` is false if one
    /// panicked or hangs.
    fn close(&self, node: &Node, is_clean: bool);
}

/// An event for a [`Driver`].
#[cfg_attr(not(feature = "node"), expect(dead_code, reason = "the standalone driver ignores them"))]
pub(crate) enum DriverEvent {
    /// Another core has replied to requests that this one forwarded.
    Replies(ReplyBatch),
    /// The plugin has posted a message to this core.
    Message(Box<dyn Any + Send>),
    /// Commands that ran as tasks have completed.
    TasksDone,
    /// A queue that applied backpressure may have space again.
    SpaceFreed,
    /// The router has collected messages to send to other cores and nodes.
    Route(Now),
    /// The periodic timer has fired.
    Timer,
    /// The iteration is about to post its batches to other cores.
    BeforePost,
    /// The iteration has done its work, so replies can be sent.
    Flush,
    /// The node is shutting down.
    Stop,
}

/// The part of a plugin that runs on one core. It owns the core's state and ring.
///
/// The ring must be dropped before the state: the kernel has to release the stores' buffers before
/// they are freed.
pub(crate) trait Driver: 'static {
    /// Takes over a newly built core, on the core's thread.
    fn new(state: CoreState, ring: DataRing) -> Result<Self, OpenError>
    where
        Self: Sized;

    fn state(&self) -> &CoreState;

    /// Borrows the state and the ring together.
    fn parts(&mut self) -> (&mut CoreState, &mut DataRing);

    /// Handles the ring's events, and serves the clients that are ready. Returns whether there was
    /// any work.
    fn serve(&mut self) -> bool;

    /// Exchanges messages with other nodes. Returns whether there was any work.
    fn serve_peers(&mut self) -> bool {
        false
    }

    /// Executes the outputs of the core's state machine, in order.
    fn drain(&mut self, now: Now);

    fn handle(&mut self, _event: DriverEvent) {}

    /// Returns whether [`Driver::serve`] has work that needs no new event.
    fn has_work(&self) -> bool;

    /// Returns whether [`DriverEvent::Route`] is needed even if the router is idle.
    fn has_announcements(&self) -> bool {
        false
    }

    /// Returns whether messages or invalidations are waiting to be sent to subscribers.
    fn has_notifications(&self) -> bool {
        false
    }

    /// Returns whether all clients have received their replies.
    fn is_drained(&mut self) -> bool {
        true
    }

    /// Returns the time at which [`Driver::serve_peers`] has to run even without an event.
    fn poll_timeout(&self) -> Option<gridkv_cluster::Instant> {
        None
    }

    /// Returns how many requests are expected within `window`, if waiting for them as one batch is
    /// worthwhile.
    fn expected_batch(&mut self, _window: Duration) -> Option<u32> {
        None
    }

    /// Adds the statistics of the clients.
    fn add_metrics(&self, _stats: &mut CoreMetrics) {}
}
