//! Drives anti-entropy between this core's replicas and those of its peers. See
//! [`gridkv_cluster::anti_entropy`].

use std::collections::BTreeMap;

use gridkv_cluster::anti_entropy::{
    self, AntiEntropy, AntiEntropyOutput, GarbageStats, PeerProgress, RepairProgress, Stalled,
    Stats, TokenRange,
};
use gridkv_cluster::leader::slots::Slots;
use gridkv_cluster::quorum::Coordinator;
use gridkv_cluster::wire::anti_entropy::first_token;
use gridkv_cluster::wire::message::{PeerRequest, PeerRequestKind, Reply, ReplyKind};
use gridkv_cluster::{Instant, Mutation, NodeId, Now, ShardRange, Token, TokenKey, Version};

use super::slots::SlotRequest;
use super::traces::{SpanOutcome, SpanPart};
use super::{Replication, ReplicationOutput, peer_shard};
use crate::shard::{Shard, Shards};

/// Gives anti-entropy read access to the versions in this core's shards.
struct ShardVersions<'a> {
    shards: &'a Shards,
    slots: &'a Slots<SlotRequest>,
    coordinator: &'a Coordinator,
}

impl anti_entropy::Versions for ShardVersions<'_> {
    fn scan_versions(
        &self,
        range: TokenRange,
        budget: usize,
        visit: &mut dyn FnMut(Token, Version),
    ) -> Result<Option<Token>, Stalled> {
        let shard = ShardRange::owner(range.first, self.shards.layout().shard_count);
        let shard = self.shards.iter().find(|it| it.index() == shard.0);
        shard.expect("the compared shard is on this core").scan_versions(range, budget, visit)
    }

    fn is_damaged(&self) -> bool {
        self.shards.iter().any(Shard::is_corrupt)
    }

    fn is_disk_full(&self) -> bool {
        self.shards.iter().any(Shard::is_disk_full)
    }

    fn lacks_space(&self) -> bool {
        self.shards.iter().any(|shard| shard.lack_of_space().is_some())
    }

    fn has_backlog(&self) -> bool {
        self.shards.iter().any(Shard::is_backlog_full)
    }

    fn is_reserved(&self, token: Token) -> bool {
        self.coordinator.view().is_some_and(|view| self.slots.status(view, token).is_reserved)
    }

    fn garbage(&self) -> GarbageStats {
        let mut garbage = GarbageStats::default();
        for shard in self.shards.iter() {
            let stats = shard.stats();
            garbage.key_count += stats.key_count + stats.hidden_count;
            garbage.tombstone_count += stats.tombstone_count;
            garbage.is_urgent |= shard.is_low_on_space();
        }
        garbage
    }
}

/// Returns the token that a request concerns: that of its key, or the first of its range.
#[inline(always)]
pub(super) fn request_token(
    token_key: &TokenKey,
    request: &PeerRequest,
    mutation: &Mutation<'_>,
) -> Token {
    let has_range = matches!(request.kind, PeerRequestKind::Compare | PeerRequestKind::Stream);
    let first = if has_range { first_token(mutation) } else { None };
    first.unwrap_or_else(|| token_key.token(mutation.key))
}

impl Replication {
    /// Passes a peer's reply to the state machine that sent the request.
    #[inline(always)]
    pub(super) fn on_peer_reply(
        &mut self,
        now: Now,
        shards: &mut Shards,
        from: NodeId,
        reply: Reply,
        record: Option<&Mutation<'_>>,
    ) {
        if let ReplyKind::StoredWatermark { mark } = reply.kind {
            self.watermarks.on_stored_watermark(from, reply.id, mark);
        } else if AntiEntropy::owns_request(reply.id) {
            let versions =
                ShardVersions { shards, slots: &self.slots, coordinator: &self.coordinator };
            self.anti_entropy.on_reply(now, &versions, from, reply, record);
        } else {
            self.traces.end(
                now.at,
                SpanPart::ReplicaRequest(reply.id, from),
                SpanOutcome::Answered,
            );
            self.coordinator.on_reply(now, from, reply, record);
        }
    }

    /// Starts the anti-entropy comparisons that are due and advances the others. Returns true if
    /// there was any work.
    pub(super) fn advance_anti_entropy(&mut self, now: Now, shards: &mut Shards) -> bool {
        let versions = ShardVersions { shards, slots: &self.slots, coordinator: &self.coordinator };
        self.anti_entropy.advance(now, &versions);
        let mut has_work = false;
        while let Some(output) = self.anti_entropy.poll_output() {
            has_work = true;
            match output {
                AntiEntropyOutput::PeerRequest { to, token, request, query: mutation } => {
                    let to = self.state.as_ref().and_then(|state| peer_shard(state, to, token));
                    let Some(to) = to else { continue };
                    let output = ReplicationOutput::PeerRequest { to, request, mutation };
                    self.outputs.push_back(output);
                }
                AntiEntropyOutput::MergeHead(id, from, head) => {
                    self.on_peer_head(now, shards, (from, id), &head);
                }
                AntiEntropyOutput::Merge { request, record } => {
                    self.local_requests.push_back((request, record));
                }
                // Anti-entropy repeats these three outputs. Drop them until the removal of deleted
                // keys is durable, so that a crash cannot resurrect those keys.
                AntiEntropyOutput::Recovered { .. }
                | AntiEntropyOutput::GcReport(..)
                | AntiEntropyOutput::Backfilled(_)
                    if !self.are_removals_durable(shards) => {}
                AntiEntropyOutput::Recovered { unverified_count } => {
                    shards.iter_mut().for_each(|shard| shard.accept_loss());
                    self.outputs.push_back(ReplicationOutput::Recovered { unverified_count });
                }
                AntiEntropyOutput::GcReport(round, floor) => {
                    self.report_when_durable(now, shards, round, floor);
                }
                AntiEntropyOutput::Purge(token, version) => self.schedule_removal(token, version),
                // The old replicas then delete their records, however old those are.
                AntiEntropyOutput::Backfilled(backfills) => {
                    self.unsynced_backfills.get_or_insert_with(|| {
                        (backfills, shards.iter_mut().map(|it| it.request_commit()).collect())
                    });
                    self.report_synced_backfills(shards);
                }
            }
        }
        has_work
    }

    /// Reports the backfills that wait for the logs, once their records are durable.
    #[inline]
    pub(super) fn report_synced_backfills(&mut self, shards: &Shards) {
        let synced = self.unsynced_backfills.take_if(|(_, positions)| {
            shards.iter().zip(positions).all(|(shard, position)| shard.is_durable(*position))
        });
        self.outputs.extend(synced.map(|(backfills, _)| ReplicationOutput::Backfilled(backfills)));
    }

    /// Starts the repair `id` unless it has already started, and returns its progress on this core.
    pub fn repair(&mut self, now: Instant, id: u64) -> RepairProgress {
        self.anti_entropy.repair(now, id)
    }

    /// Returns this core's anti-entropy counters since it started.
    pub const fn anti_entropy_stats(&self) -> Stats {
        self.anti_entropy.stats()
    }

    /// Returns the anti-entropy progress with each peer.
    pub fn anti_entropy_progress(&self, now: Instant) -> BTreeMap<NodeId, PeerProgress> {
        self.anti_entropy.peer_progress(now)
    }

    /// Returns how many of the core's slot ranges are complete, and the total number of ranges.
    pub fn recovery_progress(&self) -> (usize, usize) {
        self.anti_entropy.complete_count()
    }
}
