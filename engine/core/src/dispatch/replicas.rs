//! Passes a coordinator's requests to this core's replicas, and their replies back.

use gridkv_cluster::quorum::{Context, ReplicaState, View};
use gridkv_cluster::wire::message::{PeerRequest, PeerRequestKind, Reply, ReplyKind};
use gridkv_cluster::{Mutation, NodeId, Now, Token, WallTime};
use gridkv_storage::replica::Response;

use super::traces::SpanPart;
use super::{Replication, ReplicationOutput};
use crate::reply_to::{LinkId, ReplicaReplyTo};
use crate::shards::Shards;

impl Replication {
    /// Grants the lease that a peer requests. Returns false, and sends a rejection, if the request
    /// conflicts with existing leases.
    #[inline]
    pub(super) fn check_leases(
        &mut self,
        now: Now,
        from: NodeId,
        link: LinkId,
        request: PeerRequest,
        token: Token,
    ) -> bool {
        let Some(view) = self.coordinator.view() else { return true };
        let Err(reason) = self.grants.admit(now.at, view, from, request.kind, token) else {
            return true;
        };
        let reply = Reply::new(request.id, ReplyKind::Refused { epoch: view.epoch(), reason });
        self.outputs.push_back(ReplicationOutput::PeerReply { link, reply, record: None });
        false
    }

    #[inline]
    pub(super) fn replica_context<'a>(
        &self,
        now: Now,
        view: &'a View,
        is_recovered: &'a dyn Fn(Token) -> bool,
    ) -> Context<'a> {
        let replica_state = self.replica_state();
        // Derived from the monotonic clock, so that it follows steps of the wall clock.
        let started_at = match replica_state {
            ReplicaState::Serving => WallTime::EPOCH,
            _ => now.wall - now.at.saturating_since(self.started_at.unwrap_or(now.at)),
        };
        Context { view, replica_state, is_recovered, wall: now.wall, started_at }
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
        let context = self.replica_context(now, &view, &is_recovered);
        let shard = shards.by_token(token);
        let previous_bytes = shard.waiting_bytes();
        let clock = self.coordinator.clock_mut();
        shard.on_peer_request(clock, &context, source, token, request, mutation);
        self.account.replace(previous_bytes, shard.waiting_bytes());
        while let Some(response) = shard.poll_reply() {
            self.deliver_replica_reply(now, response);
        }
    }

    /// Passes a replica's reply to its coordinator.
    pub(super) fn deliver_replica_reply(&mut self, now: Now, response: Response<ReplicaReplyTo>) {
        let Response { source, token, mut reply, record } = response;
        reply.lease = self.grants.lease_for(now.at, token, reply.kind);
        match source {
            ReplicaReplyTo::Link(link) => {
                self.traces.end(now.at, SpanPart::Served(reply.id, link), "answered");
                self.outputs.push_back(ReplicationOutput::PeerReply { link, reply, record });
            }
            ReplicaReplyTo::Local => self.local_replies.push_back((reply, record)),
        }
    }
}
