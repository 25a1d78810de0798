//! Passes a coordinator's requests to this core's replicas, and their replies back.

use gridkv_cluster::quorum::{Context, ReplicaState, View};
use gridkv_cluster::wire::message::{PeerRequest, PeerRequestKind, Reply, ReplyKind};
use gridkv_cluster::{Mutation, NodeId, Now, Token, WallTime};
use gridkv_storage::replica::Response;

use super::traces::SpanPart;
use super::{Replication, ReplicationOutput};
use crate::reply_to::{LinkId, Source};
use crate::shards::Shards;

impl Replication {
    /// Grants the lease that a peer requests. Returns false, and sends a rejection, if the request
    /// conflicts with existing leases.
    #[inline]
    pub(super) fn admit(
        &mut self,
        now: Now,
        from: NodeId,
        link: LinkId,
        ask: PeerRequest,
        token: Token,
    ) -> bool {
        let Some(view) = self.coordinator.view() else { return true };
        let Err(reason) = self.grants.admit(now.at, view, from, ask.kind, token) else {
            return true;
        };
        let reply = Reply::new(ask.request, ReplyKind::Refused { epoch: view.epoch(), reason });
        self.outputs.push_back(ReplicationOutput::Response { link, reply, record: None });
        false
    }

    #[inline]
    pub(super) fn context<'a>(
        &self,
        now: Now,
        view: &'a View,
        is_complete: &'a dyn Fn(Token) -> bool,
    ) -> Context<'a> {
        let replica_state = self.replica_state();
        // Derived from the monotonic clock, so that it follows steps of the wall clock.
        let started = match replica_state {
            ReplicaState::Serving => WallTime::EPOCH,
            _ => now.wall - now.at.saturating_since(self.started_at.unwrap_or(now.at)),
        };
        Context { view, replica_state, is_complete, wall: now.wall, started }
    }

    /// Passes a message to one of this core's replicas.
    pub(super) fn submit_to_replica(
        &mut self,
        now: Now,
        shards: &mut Shards,
        source: Source,
        ask: PeerRequest,
        token: Token,
        mutation: &Mutation<'_>,
    ) {
        // Any shard can serve a message without a key.
        let any_token =
            shards.ends().map(|(first, _)| first).filter(|_| ask.kind == PeerRequestKind::Clock);
        let token = any_token.unwrap_or(token);
        if !shards.owns(token) {
            // The peer assumes a different shard count until it receives the new topology.
            return;
        }
        let Some(view) = self.coordinator.view().cloned() else { return };
        let is_complete = |token| self.anti_entropy.is_complete(token);
        let context = self.context(now, &view, &is_complete);
        let shard = shards.of(token);
        let previous_bytes = shard.waiting_bytes();
        shard.ask(self.coordinator.clock_mut(), &context, source, token, ask, mutation);
        self.waiting.replace(previous_bytes, shard.waiting_bytes());
        while let Some(response) = shard.poll_reply() {
            self.deliver(now, response);
        }
    }

    /// Passes a replica's reply to its coordinator.
    pub(super) fn deliver(&mut self, now: Now, response: Response<Source>) {
        let Response { source, token, mut reply, record } = response;
        reply.lease = self.grants.lease_for(now.at, token, reply.kind);
        match source {
            Source::Link(link) => {
                self.traces.end(now.at, SpanPart::Served(reply.request, link), "answered");
                self.outputs.push_back(ReplicationOutput::Response { link, reply, record });
            }
            Source::Own => self.local_replies.push_back((reply, record)),
        }
    }
}
