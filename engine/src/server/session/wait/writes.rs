//! Records the writes of a client, and counts the replicas that are known to have them without a barrier.

use gridkv_cluster::Slot;
use gridkv_cluster::barrier::{ClientWrites, Persistence};
use gridkv_cluster::quorum::{Level, QuorumConfig};
use gridkv_cluster::wire::VERSION_BARRIER;
use gridkv_core::exec::{Command, Flag};
use gridkv_storage::Durability;

use crate::peers::barrier::view_of;
use crate::server::session::ClientDetails;
use crate::server::state::ServerState;

pub(super) fn quorums(state: &ServerState) -> QuorumConfig {
    QuorumConfig { write: state.settings.cluster.write_quorum, read: None }
}

/// Returns the number of replicas that have the writes by the time that their replies are sent.
pub(super) fn known_count(
    state: &ServerState,
    writes: &ClientWrites,
    persistence: Persistence,
) -> usize {
    let is_durable = state.node.config.is_on_disk()
        && [state.node.config.durability, state.settings.durability] == [Durability::Commit; 2];
    match (view_of(state), persistence) {
        (None, _) if state.is_replicated() => 0,
        (None, Persistence::Accepted) => 1,
        (None, Persistence::Synced) => is_durable.into(),
        (Some(view), Persistence::Accepted) => writes.acknowledged_count(view),
        // Members of the previous release cannot be asked, and are assumed to have the same options.
        (Some(view), Persistence::Synced)
            if is_durable && view.topology.version < VERSION_BARRIER =>
        {
            writes.acknowledged_count(view)
        }
        (Some(_), Persistence::Synced) => 0,
    }
}

impl ClientDetails {
    /// Records a request on one slot, or on any, unless it only reads or the node is standalone.
    #[inline]
    pub(in crate::server::session) fn record_write(
        &mut self,
        state: &ServerState,
        command: &Command,
        slot: Option<Slot>,
        level: Level,
    ) {
        if state.is_replicated() && command.has(Flag::Write) {
            let writes =
                self.writes.get_or_insert_with(|| ClientWrites::new(state.instant()).into());
            writes.record(slot, level, quorums(state));
        }
    }

    /// A client without writes gets the count for all slots, as Redis counts all connected replicas.
    pub(super) fn writes_or_any(&self, state: &ServerState) -> ClientWrites {
        self.writes.as_deref().cloned().unwrap_or_else(|| {
            let mut writes = ClientWrites::new(state.instant());
            writes.record(None, Level::Linearizable, quorums(state));
            writes
        })
    }
}
