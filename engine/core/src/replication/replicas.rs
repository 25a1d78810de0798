//! Passes a coordinator's requests to this core's replicas, and their replies back.

use gridkv_cluster::anti_entropy::AntiEntropy;
use gridkv_cluster::quorum::{Context, OpKind, PLAIN_BYTES_MAX, ReplicaState, SlotStatus, View};
use gridkv_cluster::wire::message::{PeerRequest, PeerRequestKind, Reason, ReplyKind};
use gridkv_cluster::{Mutation, Now, Token, WallTime};
use gridkv_storage::replica::Response;

use super::Replication;
use super::traces::{SpanOutcome, SpanPart};
use crate::reply_to::ReplicaReplyTo;
use crate::shard::Shards;

impl Replication {
    #[inline(always)]
    pub(super) fn replica_context<'a>(
        &self,
        now: Now,
        view: &'a View,
        is_recovered: &'a dyn Fn(Token) -> bool,
        slot_status: &'a dyn Fn(Token) -> SlotStatus,
    ) -> Context<'a> {
        let replica_state = self.replica_state();
        // Derived from the monotonic clock, so that it follows steps of the wall clock.
        let started_at = match replica_state {
            ReplicaState::Serving => WallTime::EPOCH,
            _ => now.wall - now.at.saturating_since(self.started_at.unwrap_or(now.at)),
        };
        let (wall, reply_bytes_max) = (now.wall, self.config.reply_bytes_max);
        Context {
            view,
            replica_state,
            frozen: self.frozen(),
            is_recovered,
            slot_status,
            wall,
            started_at,
            reply_bytes_max,
        }
    }

    /// Passes a message to one of this core's replicas.
    pub(super) fn submit_to_replica(
        &mut self,
        now: Now,
        shards: &mut Shards,
        source: ReplicaReplyTo,
        request: PeerRequest,
        token: Token,
        mutation: &Mutation<'_>,
    ) {
        // Any shard can serve a message without a key.
        let is_keyless = request.kind == PeerRequestKind::Clock;
        let token = if is_keyless { shards.first_token().unwrap_or(token) } else { token };
        if !shards.owns(token) {
            // The peer assumes a different shard count until it receives the new topology.
            return;
        }
        let Some(view) = self.coordinator.view().cloned() else { return };
        let is_recovered = |token| self.anti_entropy.is_complete(token);
        let status = |token| self.slots.status(&view, token);
        let context = self.replica_context(now, &view, &is_recovered, &status);
        let shard = shards.by_token(token);
        let is_dropped = shard.store().shard.is_backlog_full()
            && matches!(request.kind, PeerRequestKind::Write | PeerRequestKind::Repair);
        let previous_bytes = shard.store().shard.waiting_bytes();
        let clock = self.coordinator.clock_mut();
        let response =
            shard.store().shard.on_peer_request(clock, &context, source, token, request, mutation);
        if is_dropped {
            self.anti_entropy.on_write_dropped(now);
        }
        match response {
            Some(response) => self.deliver_replica_reply(now, response),
            None => self.account.replace(previous_bytes, shard.store().shard.waiting_bytes()),
        }
    }

    /// Returns the operation for a plain read, with the local replica's reply if that is available now.
    #[inline]
    pub(super) fn read_locally(
        &mut self,
        now: Now,
        shards: &mut Shards,
        token: Token,
        key: &[u8],
    ) -> OpKind {
        // A trace shows the request to each replica.
        let Some(view) = self.coordinator.view().filter(|_| !self.traces.is_sampled(key)).cloned()
        else {
            return OpKind::Read;
        };
        let is_recovered = |token| self.anti_entropy.is_complete(token);
        let status = |token| self.slots.status(&view, token);
        let mut context = self.replica_context(now, &view, &is_recovered, &status);
        // A long value need not be sent, so the coordinator takes it while it has the memory.
        if self.has_memory_for_reads() {
            context.reply_bytes_max = PLAIN_BYTES_MAX;
        }
        let reply = shards.shard(token).try_replica_read(
            self.coordinator.clock_mut(),
            &context,
            token,
            key,
        );
        reply.map_or(OpKind::Read, |(pending, record)| OpKind::Verify {
            pending,
            record,
            asked: None,
        })
    }

    /// Passes a replica's reply to its coordinator.
    #[inline(always)]
    pub(super) fn deliver_replica_reply(&mut self, now: Now, response: Response<ReplicaReplyTo>) {
        let Response { source, reply, record, .. } = response;
        if let ReplyKind::Refused { reason: Reason::DiskFull | Reason::OutOfMemory, .. } =
            reply.kind
            && !AntiEntropy::owns_request(reply.id)
        {
            self.anti_entropy.on_write_dropped(now);
        }
        match source {
            ReplicaReplyTo::Link(link) => {
                self.traces.end(now.at, SpanPart::Served(reply.id, link), SpanOutcome::Answered);
                self.send_reply(link, reply, record);
            }
            ReplicaReplyTo::Local => self.local_replies.push_back((reply, record)),
        }
    }
}
