//! A coordinator's part in operations that are decided while some replicas have not answered.
//!
//! For a write, the coordinator keeps its place in the sync log per replica that was asked and has not
//! answered: see [`Unconfirmed`](super::super::unconfirmed). For a read, it keeps the record found while
//! there is room: the last replica mostly answers a moment later, and gets the newer record if its own
//! is older. Under load, or beside a replica that stands still, the oldest of these reads are dropped
//! without a repair. Catch-up after a missed write, or a later read, then repairs the stale copies.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::super::account::{Account, Charge};
use super::super::op::{OpId, ReplicaCopy, Status, Targets};
use super::super::read::{QuorumRead, ReadProgress};
use super::super::{Archive, expiry};
use super::{Coordinator, CoordinatorOutput, status_of};
use crate::model::NodeId;
use crate::mutation::{self, Mutation};
use crate::time::{Instant, Now};
use crate::wire::message::{Ask, AskKind, Reply, ReplyKind, RequestId};

/// Most decided reads that wait for their last replicas, and most bytes of the records they keep.
const LATE_COUNT_MAX: usize = 1_024;
const LATE_BYTES_MAX: usize = 1 << 20;

/// Decided reads whose last replicas have not answered.
#[derive(Debug, Default)]
pub(super) struct LateReads {
    reads: BTreeMap<OpId, QuorumRead>,
    bytes: usize,
}

impl LateReads {
    fn insert(&mut self, id: OpId, read: QuorumRead) {
        assert!(read.is_decided);
        self.bytes += read.record_bytes();
        let before = self.reads.insert(id, read);
        assert!(before.is_none(), "a read is decided once");
        while self.reads.len() > LATE_COUNT_MAX || self.bytes > LATE_BYTES_MAX {
            self.pop_first();
        }
    }

    fn pop_first(&mut self) {
        let (_, read) = self.reads.pop_first().expect("a decided read is kept");
        self.bytes -= read.record_bytes();
    }

    fn take(&mut self, id: OpId) -> Option<QuorumRead> {
        let read = self.reads.remove(&id)?;
        self.bytes -= read.record_bytes();
        Some(read)
    }

    /// Forgets the reads whose deadlines have passed.
    pub(super) fn expire(&mut self, now: Instant) {
        let is_late = |(_, read): (&OpId, &QuorumRead)| read.common.until <= now;
        while self.reads.first_key_value().is_some_and(is_late) {
            self.pop_first();
        }
        assert_eq!(self.reads.is_empty(), self.bytes == 0);
    }
}

/// Charges the bytes of a record that is kept.
pub(super) fn charge_for(account: &Account, record: Option<&Archive>) -> Option<Rc<Charge>> {
    record.map(|record| account.charge(record.len()))
}

impl Coordinator {
    /// Settles a decided write: replicas without the copy have missed it, unless they were asked
    /// and confirm it in time.
    pub(super) fn settle(
        &mut self,
        now: Now,
        targets: &Targets,
        request: RequestId,
        sequence: u64,
        until: Instant,
    ) {
        for (node, status) in &targets.nodes {
            let missed = match status {
                Status::Yes | Status::Superseded => None,
                Status::Asked if until > now.at => {
                    self.unconfirmed.expect(*node, request, sequence, until)
                }
                _ => Some(sequence),
            };
            if let Some(missed) = missed {
                self.catch_up.missed(*node, missed);
            }
        }
    }

    /// Handles an answer about a write that is decided.
    pub(super) fn on_settled_answer(
        &mut self,
        now: Now,
        from: NodeId,
        reply: Reply,
        sequence: u64,
    ) {
        match reply.kind {
            ReplyKind::Written { .. } | ReplyKind::Accepted => return,
            ReplyKind::Outbid { by } => drop(self.outbid(now, by.into())),
            _ => {}
        }
        self.catch_up.missed(from, sequence);
    }

    /// Repairs stale copies, and keeps the read while more replicas may answer.
    pub(super) fn settle_read(&mut self, now: Now, id: OpId, mut read: QuorumRead) {
        self.mend(&mut read);
        let has_found = read.record_bytes() > 0;
        if has_found && !read.targets.is_settled() && read.common.until > now.at {
            read.release_charges();
            self.late.insert(id, read);
        }
    }

    /// Handles an answer that may belong to a decided read.
    pub(super) fn on_late_answer(
        &mut self,
        id: OpId,
        from: NodeId,
        reply: Reply,
        mutation: Option<&Mutation<'_>>,
    ) {
        let Some(mut read) = self.late.take(id) else { return };
        let progress = match reply.kind {
            ReplyKind::Found { is_sure } => {
                let rank = expiry::rank_of(mutation);
                let record = mutation.filter(|_| read.wants(rank));
                let record = record.map(|record| Rc::new(mutation::encode(record)));
                read.on_told(ReplicaCopy { from, rank, is_sure, record, charge: None })
            }
            ReplyKind::Refused { reason, .. } => read.on_failure(from, status_of(reason)),
            _ => ReadProgress::Pending,
        };
        assert!(matches!(progress, ReadProgress::Pending), "a read is decided once");
        self.mend(&mut read);
        if !read.targets.is_settled() {
            self.late.insert(id, read);
        }
    }

    /// Sends the newest copy that a read has found to the replicas with an older one.
    fn mend(&mut self, read: &mut QuorumRead) {
        let Some((mutation, to)) = read.take_stale() else { return };
        self.stats.repairs += to.len() as u64;
        let ask = Ask { request: 0, epoch: read.targets.since(), kind: AskKind::Repair };
        self.outputs.push_back(CoordinatorOutput::Send { to, ask, mutation, brief: None });
    }
}
