//! The interface through which `peers` accesses the core that runs its connections.

use gridkv_core::replication::Replication;
use gridkv_net::ring::DataRing;

use super::PeerState;
use super::control::Control;
use crate::runtime::mailbox::{Call, CallTarget, Message};
use crate::runtime::plugin::Driver;
use crate::runtime::state::CoreState;

/// A [`Driver`] that has connections to other nodes.
pub(crate) trait PeerDriver: Driver {
    /// Like [`Driver::parts`], with the connections; `None` outside a cluster.
    fn peer_parts(&mut self) -> (&mut CoreState, Option<&mut PeerState>, &mut DataRing);

    fn cluster(&self) -> Option<&PeerState>;
}

/// The modules of `peers` implement their event handlers as methods of this type.
pub(crate) type PeerHost = dyn PeerDriver;

impl PeerHost {
    /// Returns `None` outside a cluster.
    pub(super) fn replication(&self) -> Option<&Replication> {
        self.state().core.replication.as_deref()
    }

    /// Returns `None` on any core but the control core.
    pub(super) fn control(&self) -> Option<&Control> {
        self.cluster()?.control.as_deref()
    }

    pub(super) fn cluster_mut(&mut self) -> &mut PeerState {
        self.peer_parts().1.expect("the node is in a cluster")
    }
}

impl CallTarget for PeerHost {
    fn message(call: Call<Self>) -> Message {
        Message::Plugin(Box::new(call))
    }
}

/// Returns the message that makes a core run `work`.
pub(super) fn message(work: impl FnOnce(&mut PeerHost) + Send + 'static) -> Message {
    PeerHost::message(Box::new(work))
}
