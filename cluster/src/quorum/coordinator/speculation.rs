//! Speculative reads: quorum reads that need the local replica and one peer.
//!
//! The driver computes the result from the local record at once, and sends only the key and the
//! version to the peer. If the peer has the same version, the two replicas form the quorum, and
//! neither the record nor any vote had to be kept. In every other case the driver discards the
//! result and starts an ordinary read, which can [adopt](Coordinator::adopt_reply) the peer's reply.

use super::{Coordinator, OpState, request_id};
use crate::model::mutation::Mutation;
use crate::model::time::{Instant, Now};
use crate::model::token::Token;
use crate::model::{NodeId, Version};
use crate::quorum::expiry;
use crate::quorum::op::{ClientId, Level, OpId};
use crate::quorum::thresholds::JointQuorum;
use crate::wire::message::{PeerRequest, PeerRequestKind, Reply, ReplyKind};

/// A read whose result awaits the confirmation of one peer. A new view invalidates it.
#[derive(Clone, Copy, Debug)]
pub struct Speculation {
    /// The peer to ask.
    pub peer: NodeId,
    /// The version of the local record, or zero.
    pub version: Version,
    /// The time at which to stop waiting for the peer.
    pub hedge_at: Instant,
}

impl Speculation {
    /// Returns true if the reply shows that the peer has the same record, and no newer one in an
    /// open batch.
    #[inline]
    pub fn is_confirmed(&self, reply: ReplyKind, record: Option<&Mutation<'_>>) -> bool {
        match reply {
            ReplyKind::Omitted { version } => version == self.version,
            ReplyKind::Found { pending } => {
                expiry::rank_of(record).version == self.version && pending <= self.version
            }
            _ => false,
        }
    }
}

impl Coordinator {
    /// Starts a speculative read if the conditions allow it. `pending` and `record` are the reply of
    /// the local replica. The driver sends the returned request with the key and the version.
    #[inline]
    pub fn speculate(
        &mut self,
        now: Now,
        (client, token): (ClientId, Token),
        level: Level,
        pending: Version,
        record: Option<&Mutation<'_>>,
    ) -> Option<(OpId, PeerRequest, Speculation)> {
        let view = self.view.as_deref()?;
        let (set, local) = (view.placement.replica_set(token), view.local_replica(token)?);
        let version = expiry::rank_of(record).version;
        if JointQuorum::for_read(level, set, self.policy()) != JointQuorum::stable(2)
            || pending > version
            || self.clock_check.has_waiters()
            || self.pipelines.contains(token, client)
            || record.is_some_and(|it| {
                it.expires_at.is_some()
                    && (it.value.is_none() || self.is_expired(now, it) != Ok(false))
            })
        {
            return None;
        }
        let peers = set.current().iter().copied().filter(|node| *node != local);
        let (peer, latency) = self.skew.nearest(view, peers)?;
        let hedge_at = now.at + self.config.hedge_delay(latency)?;
        let id = self.ops.skip();
        self.skew.record_send(id, now.at);
        // A later write by this client must get a higher version.
        let _ = self.clock.observe(version.timestamp, now.wall);
        let request =
            PeerRequest { id: request_id(id, 0), epoch: set.epoch(), kind: PeerRequestKind::Read };
        Some((id, request, Speculation { peer, version, hedge_at }))
    }

    /// Stops choosing `peer` for reads until it replies to another request.
    pub fn on_peer_overdue(&mut self, peer: NodeId) {
        self.skew.mark_overdue(peer);
    }

    /// Counts the reply to a failed speculation for the read `op`, which has just replaced it.
    pub fn adopt_reply(
        &mut self,
        now: Now,
        op: OpId,
        from: NodeId,
        reply: Reply,
        record: Option<&Mutation<'_>>,
    ) {
        if let Some(OpState::Read(read)) = self.ops.get_mut(op) {
            // The local record that made the value redundant may be gone.
            read.expect_versions(&[from]);
        }
        self.on_read_reply(now, op, from, reply, record);
        self.finish_event();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Timestamp;

    /// That batch may have been committed and acknowledged.
    #[test]
    fn newer_open_batch_confirms_nothing() {
        let [stored, newer] =
            [1, 2].map(|it| Version { timestamp: Timestamp(it), node: NodeId(1) });
        let speculation = Speculation { peer: NodeId(2), version: stored, hedge_at: Instant::ZERO };
        let record = Mutation::new(b"key", Some(b"value"), stored);
        let confirms =
            |pending| speculation.is_confirmed(ReplyKind::Found { pending }, Some(&record));
        assert_eq!([Version::ZERO, stored, newer].map(confirms), [true, true, false]);
    }
}
