//! Starts plain reads, and holds the results of [speculative](Speculation) ones until a peer has
//! confirmed them.

use gridkv_cluster::model::mutation;
use gridkv_cluster::model::token::hidden::has_pages;
use gridkv_cluster::quorum::{Level, OpId, OpKind, Speculation, split_request_id};
use gridkv_cluster::wire::message::Reply;
use gridkv_cluster::{Mutation, NodeId, Now, ValueType, probe};

use super::Replication;
use super::client_order::Path;
use super::commands::CoordinatedRequest;
use super::request::ReplicatedRequest;
use crate::shard::Shards;
use crate::shard::view::dry_run::DryRun;

/// A read of a larger record is not speculative, so that the coordinator accounts for its memory.
const RECORD_BYTES_MAX: usize = 1 << 10;

/// A read that has run on the local record.
pub(super) struct SpeculativeRead {
    pub(super) request: ReplicatedRequest,
    pub(super) speculation: Speculation,
    level: Level,
    is_hit: bool,
}

impl Replication {
    #[inline]
    pub(super) fn start_read(
        &mut self,
        now: Now,
        shards: &mut Shards,
        mut request: ReplicatedRequest,
        level: Level,
    ) {
        let token = request.token();
        shards.shard(token).evictions.on_read(token);
        let mut kind = self.read_locally(now, shards, token, request.key());
        if let OpKind::Verify { record: Some(archive), .. } = &kind
            && self.prefers_leader(archive, level)
        {
            self.coordinator.stats_mut().started += 1;
            return self.start_at_leader(now, request, Path::Read, None);
        }
        if let OpKind::Verify { pending, record: archive, .. } = &mut kind
            && let record =
                archive.as_ref().map(|it| mutation::access(it).expect("a local archive is valid"))
            && record.is_none_or(|it| {
                it.value_type == ValueType::String
                    && mutation::payload_bytes(&it) <= RECORD_BYTES_MAX
            })
            && self.request_count() < self.config.op_count_max
            && let Some((op, header, speculation)) = self.coordinator.speculate(
                now,
                (request.client(), token),
                level,
                *pending,
                record.as_ref(),
            )
        {
            let is_hit = record.is_some_and(|it| it.value.is_some());
            request.dry_run(shards, DryRun::with_record(archive.take(), speculation.version));
            let query = mutation::archive(&Mutation::new(request.key(), None, speculation.version));
            self.send_request(speculation.peer, token, header, &query);
            mutation::recycle(query);
            self.speculative.push(op, SpeculativeRead { request, speculation, level, is_hit });
        } else {
            self.start_op(now, CoordinatedRequest::new(request, Path::Read), level, kind);
        }
    }

    /// Returns true if a plain read that has found this local record should not ask other replicas.
    #[inline]
    fn prefers_leader(&self, archive: &[u8], level: Level) -> bool {
        let record = mutation::access(archive).expect("a local archive is valid");
        // Pages are read at the leader anyway. It also needs no copy of a record for each request.
        (has_pages(record.value_type, record.value.unwrap_or_default())
            && matches!(level, Level::One | Level::Quorum))
            || (archive.len() > RECORD_BYTES_MAX
                && level == Level::Quorum
                && !self.has_memory_for_reads())
    }

    /// Returns true if another plain read may keep a copy of the local record.
    #[inline]
    pub(super) fn has_memory_for_reads(&self) -> bool {
        self.coordinator.op_bytes() <= self.config.op_bytes_max / 8
    }

    /// Handles a peer's reply if it belongs to a speculative read. Returns false otherwise.
    #[inline]
    pub(super) fn on_speculation_reply(
        &mut self,
        now: Now,
        shards: &mut Shards,
        from: NodeId,
        reply: Reply,
        record: Option<&Mutation<'_>>,
    ) -> bool {
        let (op, _) = split_request_id(reply.id);
        if self.speculative.get(op).is_none_or(|it| it.speculation.peer != from) {
            return false;
        }
        let read = self.speculative.remove(op).expect("the read is in flight");
        self.speculative.trim();
        self.coordinator.sample_response(now, from, reply.id);
        if read.speculation.is_confirmed(reply.kind, record) {
            self.coordinator.stats_mut().started += 1;
            self.lookups.hit_count += u64::from(read.is_hit);
            self.lookups.miss_count += u64::from(!read.is_hit);
            self.complete_op(
                now,
                op,
                CoordinatedRequest::new(read.request, Path::Read),
                Ok(read.speculation.version),
            );
        } else {
            probe!(true, "a speculative read is not confirmed");
            let op = self.restart_read(now, shards, read, Some(from));
            self.coordinator.adopt_reply(now, op, from, reply, record);
        }
        true
    }

    /// Gives up on the speculative reads for which `is_affected` holds. They restart in this event.
    pub(super) fn cancel_speculations(&mut self, is_affected: impl Fn(&Speculation) -> bool) {
        for op in self.speculative.ids() {
            if self.speculative.get(op).is_some_and(|it| is_affected(&it.speculation)) {
                self.cancelled_reads.extend(self.speculative.remove(op));
            }
        }
        self.speculative.trim();
    }

    /// Gives up on the peers that have not confirmed a read in time. Returns true if there were any.
    pub(super) fn expire_speculations(&mut self, now: Now) -> bool {
        while let Some((op, read)) = self.speculative.first()
            && read.speculation.hedge_at <= now.at
        {
            self.coordinator.on_peer_overdue(read.speculation.peer);
            self.cancelled_reads.extend(self.speculative.remove(op));
            self.speculative.trim();
        }
        !self.cancelled_reads.is_empty()
    }

    /// Replaces a speculative read with an ordinary one.
    #[cold]
    pub(super) fn restart_read(
        &mut self,
        now: Now,
        shards: &mut Shards,
        read: SpeculativeRead,
        replied: Option<NodeId>,
    ) -> OpId {
        let mut kind = self.read_locally(now, shards, read.request.token(), read.request.key());
        if let OpKind::Verify { asked, .. } = &mut kind {
            *asked = replied;
        }
        self.start_op(now, CoordinatedRequest::new(read.request, Path::Read), read.level, kind)
    }
}
