//! The coordinator's side of catch-up: sends missed writes to peers, one batch at a time, and
//! reports its progress to [write barriers](crate::barrier).

use std::rc::Rc;

use rkyv::util::AlignedVec;

use super::ops::OpState;
use super::{Coordinator, CoordinatorOutput, OpId, request_id};
use crate::model::NodeId;
use crate::model::mutation;
use crate::model::time::{Instant, Now};
use crate::quorum::catch_up::{BATCH_LEN_MAX, SliceEnd};
use crate::wire::barrier::BarrierReport;
use crate::wire::message::{PeerRequest, PeerRequestKind};

/// A slice of the sync log, read for a peer.
#[derive(Debug, Default)]
pub struct LogSlice {
    /// Serialized mutations in order, at most [`LogSlice::COUNT_MAX`].
    pub entries: Vec<AlignedVec>,
    /// Sequence number of the first entry after the slice.
    pub next: u64,
    /// Number of entries that were overwritten before they could be read.
    pub lost_count: u64,
    /// True if the slice reaches the end of the log.
    pub is_last: bool,
}

impl LogSlice {
    /// Maximum number of entries in a slice.
    pub const COUNT_MAX: usize = BATCH_LEN_MAX;
    /// A slice ends once its entries have this many bytes. It is sent again if any of them fails.
    pub const BYTES_MAX: usize = 256 << 10;
}

impl Coordinator {
    /// Asks the driver to read the sync log for each peer that is due for catch-up. This node
    /// counts as a peer, because its own store may have rejected a write.
    pub(super) fn start_due_catch_up(&mut self, now: Now) {
        if let Some(view) = &self.view {
            self.catch_up.retain_members(|peer| view.topology.by_node(peer).is_some());
        }
        while let Some((peer, from)) = self.catch_up.next_due(now.at, |it| self.is_reachable(it)) {
            self.catch_up.start_read(now.at, peer, from);
            self.outputs.push_back(CoordinatorOutput::ReadLog { peer, from });
        }
    }

    /// Handles the slice that [`CoordinatorOutput::ReadLog`] requested and sends its entries to the
    /// peer.
    pub fn on_log_read(&mut self, now: Now, peer: NodeId, slice: &LogSlice) {
        self.assert_drained();
        assert!(slice.entries.len() <= LogSlice::COUNT_MAX);
        let Some(view) = &self.view else { return };
        // The log has all writes of this core. The peer gets those for the keys that it stores.
        let (mut entries, end) = (Vec::new(), self.catch_up.missed_end(peer));
        // After an overrun, the sequence numbers of the entries are unknown.
        let extra_count = if slice.lost_count == 0 { slice.next.saturating_sub(end) } else { 0 };
        for entry in &slice.entries[..slice.entries.len().saturating_sub(extra_count as usize)] {
            let slot = view.placement.token_key().slot(mutation::access_local(entry).key);
            let set = view.placement.replica_set(slot.first());
            if set.nodes().contains(&peer) {
                entries.push((entry, slot.first(), set.epoch()));
            }
        }
        if slice.lost_count > 0 {
            self.barrier_events.on_abandoned(now.at, peer);
        }
        let can_send = self.is_reachable(peer);
        let is_last = slice.is_last || slice.next >= end;
        let slice_end = SliceEnd { next: slice.next, lost_count: slice.lost_count, is_last };
        self.catch_up.start_batch(now.at, peer, slice_end, entries.len());
        let deadline = now.at + self.config.request_timeout;
        for (entry, token, epoch) in entries {
            if !can_send {
                // Failing the batch makes catch-up repeat it when the peer returns.
                self.catch_up.on_reply(now.at, peer, false);
                continue;
            }
            let id = self.ops.allocate();
            self.skew.record_send(id, now.at);
            self.ops.insert(id, OpState::Hint(peer, deadline));
            self.stats.hints_sent += 1;
            let request =
                PeerRequest { id: request_id(id, 0), epoch, kind: PeerRequestKind::Repair };
            let to = smallvec::smallvec![peer];
            let mutation = Rc::new(entry.clone());
            self.outputs.push_back(CoordinatorOutput::Send { to, token, request, mutation });
        }
        self.finish_event();
    }

    /// Records that `leader` has committed writes for this core, and so has them in its sync log. It is
    /// `None` if their outcome was in doubt.
    #[inline]
    pub fn on_writes_committed(&mut self, now: Instant, leader: Option<NodeId>) {
        self.barrier_events.on_committed(now, leader);
    }

    /// Reports on the sync log before the position `end`, or on all of it. The fields that concern the
    /// local replicas have their defaults.
    pub fn barrier_report(&self, now: Instant, end: Option<u64>) -> BarrierReport {
        let end = end.unwrap_or(self.next_sequence);
        let lagging = self.unconfirmed.peers_before(end).chain(self.catch_up.peers_before(end));
        let lagging = lagging.map(|node| node.0).collect();
        BarrierReport { log_ends: vec![end], lagging, ..self.barrier_events.report(now) }
    }

    /// Completes the delivery of one missed write, whether or not the peer confirmed it.
    pub(super) fn complete_hint(&mut self, now: Now, id: OpId, is_confirmed: bool) {
        let Some(OpState::Hint(peer, _)) = self.ops.remove(id) else {
            unreachable!("the operation is a repair")
        };
        self.catch_up.on_reply(now.at, peer, is_confirmed);
        self.start_due_catch_up(now);
    }
}
