//! State exchanged between a node's membership state machine and its cores.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::model::NodeId;
use crate::quorum::ReplicaState;
use crate::topology::placement::Placement;
use crate::topology::{FlushScope, Topology};

/// The state of the cluster as this node knows it.
#[derive(Clone, Debug)]
pub struct ClusterState {
    /// The latest installed topology, with the members' current addresses.
    pub topology: Arc<Topology>,
    /// The replica placement derived from that topology, with the same epoch.
    pub placement: Arc<Placement>,
    /// This node's number; `None` while it is not a member.
    pub local: Option<NodeId>,
    /// Members that are presumed reachable, including those not heard from yet.
    pub alive: BTreeSet<NodeId>,
    /// Members of `alive` that failed their last probe.
    pub suspected: BTreeSet<NodeId>,
    /// Members that have announced their shutdown. They still reply to earlier requests.
    pub stopping: BTreeSet<NodeId>,
    /// The state of this node's replicas.
    pub replica_state: ReplicaState,
    /// The slots whose replicas count as [frozen](ReplicaState::Frozen), whatever the state of the others.
    pub frozen: FlushScope,
    /// True if an earlier process of this node was in the cluster.
    pub has_restarted: bool,
    /// True if a member, or a core of this node, has completed its comparisons in the current
    /// tombstone garbage collection round and is waiting for the others.
    pub is_collecting: bool,
}
