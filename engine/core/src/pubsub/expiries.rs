//! Decides which replica of a key sends the keyspace event of its expiry.
//!
//! Each replica notices an expiry once: when it collects the value, or when a write replaces it. The
//! replica that wrote the value reports it to all members, because a broken link or a full disk may have kept
//! the value from the others. If the writer is dead or no replica, the first live replica reports it. This
//! needs no coordination, but an event can be lost or repeated while the members disagree about who is alive,
//! or when the replicas of a slot change. The reporter first confirms that it has missed no renewal.

use gridkv_cluster::state::ClusterState;
use gridkv_cluster::wire::VERSION_EXPIRIES;
use gridkv_cluster::{NodeId, Token, WallTime};

/// The expiry of a value, as one replica has noticed it.
#[derive(Debug)]
pub(crate) struct Expiry {
    pub(crate) key: Vec<u8>,
    pub(crate) token: Token,
    pub(crate) at: WallTime,
}

/// The subscribers to which this node reports an expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Recipients {
    Nobody,
    Node,
    Cluster,
}

/// The part that one core has in reporting expiries. The default is that of a standalone node.
#[derive(Debug, Default)]
pub(super) struct ExpiryReporter {
    state: Option<ClusterState>,
    /// When the first state arrived. A restarted node recovers values that have expired earlier, and
    /// whose expiry it or another replica has already reported.
    started_at: WallTime,
}

impl ExpiryReporter {
    pub(super) fn on_state(&mut self, now: WallTime, state: ClusterState) {
        if self.state.replace(state).is_none() {
            self.started_at = now;
        }
    }

    pub(super) fn recipients(
        &self,
        token: Token,
        writer: NodeId,
        expired_at: WallTime,
    ) -> Recipients {
        // Older members report to their own subscribers, and to no others.
        let Some(state) = self.state.as_ref().filter(|it| it.topology.version >= VERSION_EXPIRIES)
        else {
            return Recipients::Node;
        };
        let live = state.placement.replicas(token).iter().filter(|it| state.alive.contains(it));
        let reporter = live.min_by_key(|it| **it != writer);
        if reporter.is_some_and(|it| Some(*it) == state.local) && expired_at >= self.started_at {
            Recipients::Cluster
        } else {
            Recipients::Nobody
        }
    }
}
