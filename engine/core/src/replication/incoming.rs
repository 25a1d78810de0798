//! Handles the messages in a peer's frame.

use arrayvec::ArrayVec;
use gridkv_cluster::anti_entropy::AntiEntropy;
use gridkv_cluster::leader::slots::{Address, ENVELOPE_ID, Sender};
use gridkv_cluster::quorum::{OpId, split_request_id};
use gridkv_cluster::wire::message::{
    self, DecodeError, Message, NO_REPLY, PeerRequest, PeerRequestKind, Reply, ReplyKind,
};
use gridkv_cluster::{Mutation, NodeId, Now, Token};
use gridkv_storage::prefetch;

use super::{Replication, ReplicationOutput, replica_repair};
use crate::reply_to::{LinkId, ReplicaReplyTo};
use crate::shard::Shards;

/// The number of messages whose records are prefetched together.
const BATCH_COUNT: usize = 32;
/// The number of replies by which prefetching runs ahead.
const PREFETCH_DISTANCE: u64 = 2;

impl Replication {
    /// Handles the messages in the body of a peer's frame. Returns their number.
    ///
    /// # Errors
    ///
    /// [`DecodeError`] at the first invalid message. Some of the preceding messages may have been
    /// handled.
    pub fn on_messages(
        &mut self,
        now: Now,
        shards: &mut Shards,
        from: NodeId,
        link: LinkId,
        body: &[u8],
    ) -> Result<u64, DecodeError> {
        self.assert_drained();
        self.handle_timeouts(now, shards);
        let result = self.handle_messages(now, shards, (from, link), body);
        self.drain(now, shards);
        result
    }

    fn handle_messages(
        &mut self,
        now: Now,
        shards: &mut Shards,
        (from, link): (NodeId, LinkId),
        body: &[u8],
    ) -> Result<u64, DecodeError> {
        let mut requests = ArrayVec::<_, BATCH_COUNT>::new();
        let mut count = 0;
        for message in message::read(body) {
            count += 1;
            match message? {
                Message::PeerRequest(request, mutation) => {
                    requests.push((request, mutation));
                    if requests.is_full() {
                        self.on_peer_requests(now, shards, (from, link), &requests)?;
                        requests.clear();
                    }
                }
                Message::Reply(Reply { id: ENVELOPE_ID, kind }, record) => {
                    match (kind, record.and_then(|it| it.value)) {
                        (ReplyKind::Slots, Some(bytes)) => {
                            let sender = Sender { node: from, reply_to: Address::Link(link.0) };
                            self.on_envelope(now, shards, sender, bytes)?;
                        }
                        // The peer does not know this node yet, and has dropped the envelope.
                        _ => self.on_slot_messages_lost(now, shards, from),
                    }
                    self.drain(now, shards);
                }
                Message::Reply(Reply { id: NO_REPLY, kind: ReplyKind::Clock }, _) => {
                    self.on_slow_link_reported(now, shards, from);
                }
                Message::Reply(reply, record) => {
                    self.prefetch_later_requests(reply);
                    if !self.on_speculation_reply(now, shards, from, reply, record.as_ref()) {
                        self.on_peer_reply(now, shards, from, reply, record.as_ref());
                    }
                    if AntiEntropy::owns_request(reply.id) {
                        self.drain(now, shards);
                    } else if self.coordinator.has_outputs() {
                        self.drain_coordinator(now, shards);
                    }
                }
            }
        }
        self.on_peer_requests(now, shards, (from, link), &requests)?;
        Ok(count)
    }

    /// Prefetches what the next replies will need, since they mostly arrive in the order of their IDs.
    #[inline]
    fn prefetch_later_requests(&self, reply: Reply) {
        let (op, _) = split_request_id(reply.id);
        let (near, far) = (OpId(op.0 + PREFETCH_DISTANCE), OpId(op.0 + 2 * PREFETCH_DISTANCE));
        if let Some(read) = self.speculative.get(near) {
            self.speculative.memory(far).into_iter().for_each(prefetch);
            read.request.prefetch();
        } else if let Some(pending) = self.pending.get(near) {
            self.pending.memory(far).into_iter().for_each(prefetch);
            self.coordinator.op_memory(near).into_iter().for_each(prefetch);
            pending.request.prefetch();
        }
    }

    fn on_peer_requests(
        &mut self,
        now: Now,
        shards: &mut Shards,
        source: (NodeId, LinkId),
        requests: &[(PeerRequest, Mutation<'_>)],
    ) -> Result<(), DecodeError> {
        let mut tokens = ArrayVec::<_, BATCH_COUNT>::new();
        for (request, mutation) in requests {
            tokens.push(replica_repair::request_token(shards.token_key(), request, mutation));
        }
        tokens.iter().for_each(|token| self.slots.prefetch_status(token.slot()));
        shards.prefetch(&tokens);
        if let Some(view) = self.coordinator.view() {
            // These cache misses overlap here, but not between the requests.
            std::hint::black_box(tokens.iter().fold(0, |all, token| all | view.slot_epoch(*token)));
        }
        for ((request, mutation), token) in requests.iter().zip(&tokens) {
            self.on_peer_request(now, shards, source, *request, *token, mutation)?;
        }
        Ok(())
    }

    fn on_peer_request(
        &mut self,
        now: Now,
        shards: &mut Shards,
        (from, link): (NodeId, LinkId),
        request: PeerRequest,
        token: Token,
        mutation: &Mutation<'_>,
    ) -> Result<(), DecodeError> {
        match request.kind {
            PeerRequestKind::StoreWatermark | PeerRequestKind::ReadWatermark => {
                self.on_watermark(from, link, request, mutation);
            }
            PeerRequestKind::Slots => {
                let sender = Sender { node: from, reply_to: Address::Link(link.0) };
                self.on_envelope(now, shards, sender, mutation.value.unwrap_or_default())?;
                self.drain(now, shards);
            }
            PeerRequestKind::Heads => {
                let (kind, record) = match self.serve_heads(now, shards, request, mutation) {
                    Ok((kind, heads)) => (kind, Some(heads)),
                    Err(rejection) => (rejection, None),
                };
                self.outputs.push_back(ReplicationOutput::PeerReply {
                    link,
                    reply: Reply::new(request.id, kind),
                    record,
                });
            }
            _ => {
                self.traces.begin_serving(now.at, link, request, mutation.key);
                self.submit_to_replica(
                    now,
                    shards,
                    ReplicaReplyTo::Link(link),
                    request,
                    token,
                    mutation,
                );
            }
        }
        Ok(())
    }
}
