//! What the membership machine and the cores of a node tell each other.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::model::NodeId;
use crate::replication::ReplicaState;
use crate::topology::Topology;
use crate::topology::placement::Placement;

/// The state of the cluster as this node knows it.
#[derive(Clone, Debug)]
pub struct ClusterState {
    /// The latest topology installed here, with the present addresses of its members.
    pub topology: Arc<Topology>,
    /// Replicas of each slot, computed from that topology, with the same epoch.
    pub placement: Arc<Placement>,
    /// This node's number; `None` while it is no member.
    pub own: Option<NodeId>,
    /// Members that are believed to answer, including those not heard yet.
    pub alive: BTreeSet<NodeId>,
    /// Members of `alive` that did not answer their last probe.
    pub suspected: BTreeSet<NodeId>,
    /// Members that have announced their stop. They still answer earlier requests.
    pub stopping: BTreeSet<NodeId>,
    /// The state of this node's copies.
    pub replica_state: ReplicaState,
    /// True when an earlier process of this node was in the cluster.
    pub has_restarted: bool,
    /// True when a member, or a core of this node, has finished its comparisons in the present round of
    /// tombstone garbage collection, and waits for the others.
    pub is_collecting: bool,
}

/// The data that a node holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Survey {
    /// True when the node has no keys and no tombstones.
    pub is_empty: bool,
    /// The latest timestamp that a clock of the node has given out or seen; the node has taken no writes since.
    pub latest: u64,
}
