//! Handles operations that are decided before all replicas have replied, including read repair.
//!
//! For a write, the coordinator keeps its sync log position for each replica that has not replied:
//! see [`UnconfirmedWrites`](crate::quorum::unconfirmed). For a read, it keeps the resulting record
//! while capacity allows. The last replica usually replies a moment later and is sent the record if
//! its own is older. Under load, or when a replica is stalled, the oldest of these reads are
//! dropped without a repair. Catch-up or a later read then repairs the stale replicas.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use super::{Coordinator, CoordinatorOutput};
use super::{OpState, Stats};
use crate::model::NodeId;
use crate::model::mutation::{self, Mutation};
use crate::model::time::{Instant, Now};
use crate::quorum::expiry;
use crate::quorum::op::{OpId, Status, Targets};
use crate::quorum::read::QuorumRead;
use crate::wire::message::{NO_REPLY, PeerRequest, PeerRequestKind, Reply, ReplyKind, RequestId};

/// Limits on the number of decided reads waiting for replies, and on the bytes of their records.
const LATE_COUNT_MAX: usize = 1_024;
const LATE_BYTES_MAX: usize = 1 << 20;

/// Decided reads that are still waiting for some replies. Each holds at least one record.
#[derive(Debug, Default)]
pub(super) struct LateReads {
    reads: BTreeMap<OpId, QuorumRead>,
    bytes: usize,
}

impl LateReads {
    fn insert(&mut self, id: OpId, read: QuorumRead) {
        assert!(read.is_decided);
        self.bytes += read.record_bytes();
        let previous = self.reads.insert(id, read);
        assert!(previous.is_none(), "a read is decided once");
        while self.reads.len() > LATE_COUNT_MAX || self.bytes > LATE_BYTES_MAX {
            self.evict_oldest();
        }
    }

    fn evict_oldest(&mut self) {
        let (_, read) = self.reads.pop_first().expect("the map is not empty");
        self.bytes -= read.record_bytes();
    }

    fn remove(&mut self, id: OpId) -> Option<QuorumRead> {
        let read = self.reads.remove(&id)?;
        self.bytes -= read.record_bytes();
        Some(read)
    }

    /// Drops the reads whose deadlines have passed.
    pub(super) fn expire(&mut self, now: Instant) {
        let is_overdue = |(_, read): (&OpId, &QuorumRead)| read.meta.deadline <= now;
        while self.reads.first_key_value().is_some_and(is_overdue) {
            self.evict_oldest();
        }
        assert_eq!(self.reads.is_empty(), self.bytes == 0);
    }
}

impl Coordinator {
    /// Tracks the replicas of a decided write, whose records end the sync log from `sequence` on. A replica
    /// that does not have it counts as having missed it, unless an outstanding request is confirmed in time.
    pub(super) fn track_unconfirmed(
        &mut self,
        now: Now,
        targets: &Targets,
        request_id: RequestId,
        sequence: u64,
        deadline: Instant,
    ) {
        for (node, status) in &targets.nodes {
            let is_in_transit =
                || self.flow.in_transit_until(*node, request_id, &self.config) > Some(now.at);
            let missed =
                match status {
                    Status::Acked | Status::Superseded => None,
                    Status::Sent if deadline > now.at || is_in_transit() => self
                        .unconfirmed
                        .insert(*node, request_id, sequence..self.next_sequence, deadline),
                    Status::RetryPending(_) | Status::Refused(_) | Status::Preempted => {
                        self.catch_up.record_rejection(*node, sequence..self.next_sequence);
                        None
                    }
                    _ => Some(sequence..self.next_sequence),
                };
            if let Some(missed) = missed {
                self.catch_up.record_miss(*node, missed);
            }
        }
    }

    /// Handles a late reply to the write at `sequences`. Any failure schedules catch-up.
    pub(super) fn on_late_write_reply(
        &mut self,
        now: Now,
        from: NodeId,
        reply: Reply,
        sequences: Range<u64>,
    ) {
        match reply.kind {
            ReplyKind::Written { .. } => return,
            // Only advances the clock, because a decided write is not retried.
            ReplyKind::Preempted { by } => drop(self.on_preempted(now, by)),
            _ => {}
        }
        self.catch_up.record_rejection(from, sequences);
    }

    /// Removes a decided read. Repairs stale replicas, and retains the read while more replies may arrive.
    pub(super) fn finish_read(&mut self, now: Now, id: OpId) {
        let Some(OpState::Read(read)) = self.ops.get_mut(id) else {
            unreachable!("the operation is a read")
        };
        read_repair(read, &mut self.stats, &mut self.outputs);
        if read.targets.is_complete() || read.record_bytes() == 0 || read.meta.deadline <= now.at {
            self.ops.discard(id);
        } else if let Some(OpState::Read(mut read)) = self.ops.remove(id) {
            read.release_charges();
            self.late_reads.insert(id, read);
        }
    }

    /// Handles a reply that may belong to a decided read.
    pub(super) fn on_late_read_reply(
        &mut self,
        id: OpId,
        from: NodeId,
        reply: Reply,
        mutation: Option<&Mutation<'_>>,
    ) {
        let Some(mut read) = self.late_reads.remove(id) else { return };
        match reply.kind {
            ReplyKind::Found { .. } => {
                read.add_record(from, expiry::rank_of(mutation), || {
                    mutation.map(mutation::archive)
                });
            }
            ReplyKind::Omitted { version } => read.add_omitted(from, version),
            ReplyKind::Refused { reason, .. } => {
                read.targets.set_status(from, Status::for_refusal(reason));
            }
            _ => {}
        }
        read_repair(&mut read, &mut self.stats, &mut self.outputs);
        if !read.targets.is_complete() {
            self.late_reads.insert(id, read);
        }
    }
}

/// Read repair: sends the newest record found to the replicas that returned an older one.
fn read_repair(
    read: &mut QuorumRead,
    stats: &mut Stats,
    outputs: &mut VecDeque<CoordinatorOutput>,
) {
    let Some((mutation, to)) = read.take_stale() else { return };
    stats.read_repairs += to.len() as u64;
    let epoch = read.targets.epoch();
    let request = PeerRequest { id: NO_REPLY, epoch, kind: PeerRequestKind::Repair };
    outputs.push_back(CoordinatorOutput::Send { to, token: read.meta.token, request, mutation });
}
