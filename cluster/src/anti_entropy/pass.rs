//! A pass: one comparison of a section with one peer, which fetches and merges the records that
//! this node is missing.
//!
//! A pass sends nothing itself. Each of its requests is for a range of tokens, and several may be outstanding:
//!
//! ```text
//!   local keys       request           reply
//!   few or none      versions     ->   the records missing locally
//!   many             digest       ->   equal: done
//!                                      or subrange digests: those that differ are compared next
//! ```
//!
//! When few older records are expected to differ, the pass first compares only records newer than a
//! given timestamp, then all records. Only the local replica changes; the peer finds its own
//! missing records in its own passes.

use std::time::Duration;

use super::section::{Peer, Section};
use super::stream::Stream;
use super::{AntiEntropyOutput, Versions};
use crate::model::digest::{Digest, SUBRANGE_COUNT, Stalled, TokenRange};
use crate::model::time::Instant;
use crate::model::token::{ShardRange, Token};
use crate::model::{NodeId, Timestamp, Version};
use crate::probe;
use crate::quorum::TRANSIT_MAX;
use crate::wire::anti_entropy::{
    ComparisonReply, ComparisonRequest, RECENT_COUNT_MAX, Summary, VERSION_COUNT_MAX,
};
use crate::wire::message::{Reason, RequestId};

/// Maximum number of keys per digest. They are scanned without yielding.
pub(super) const DIGEST_KEY_COUNT: usize = 8_192;

/// The state of a pass, which determines the caller's next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PassProgress {
    /// A range has yet to be requested, or a reply or a merge is outstanding.
    Running,
    /// All records are merged. `is_complete` is true if the peer was known to hold every write
    /// that it acknowledged.
    Done { is_complete: bool },
    /// The comparison failed and must be repeated.
    Failed,
}

/// A range that has yet to be compared.
#[derive(Clone, Copy, Debug)]
struct PendingRange {
    range: TokenRange,
    /// True if the replicas are known to differ in this range.
    differs: bool,
}

/// One comparison of a section with one peer.
#[derive(Debug)]
pub(super) struct Pass {
    pub(super) section_index: usize,
    pub(super) peer: NodeId,
    /// The peer's shard count. Each request must stay within one of its shards.
    pub(super) shard_count: u16,
    /// Epoch in which the section's replica set last changed.
    pub(super) epoch: u64,
    pub(super) section_range: TokenRange,
    /// Only records newer than this are compared. It is zero once all records are compared.
    newer_than: Timestamp,
    /// Stack of ranges to compare.
    pending: Vec<PendingRange>,
    /// The outstanding requests, whose ranges do not overlap.
    in_flight: Vec<(RequestId, TokenRange)>,
    /// Set until the stream that precedes the comparison has ended.
    pub(super) stream: Option<Stream>,
    /// The request ID of all its merges.
    pub(super) merge_id: RequestId,
    /// The number of keys that were scanned for the latest request.
    pub(super) scanned_count: u64,
    /// Number of merges in flight.
    merge_count: usize,
    is_peer_complete: bool,
    /// True if the peer may have omitted corrupt records.
    pub(super) has_gaps: bool,
    /// True if it may [postpone](super::reservations) records, and the timestamp of the oldest such record.
    pub(super) may_postpone: bool,
    pub(super) postponed: Option<Timestamp>,
    has_failed: bool,
    /// True while the peer's heads are fetched, which precedes its records (rule M2 of
    /// [`crate::leader`]).
    pub(super) is_fetching_heads: bool,
    /// The reason for the local store's most recent rejection of a record.
    pub(super) refusal: Option<Reason>,
    pub(super) started_at: Instant,
    /// Deadline for the next reply or merge.
    deadline: Instant,
    timeout: Duration,
    requested_at: Instant,
}

impl Pass {
    pub(super) fn new(
        section_index: usize,
        section: &Section,
        peer: &Peer,
        shard_count: u16,
        now: Instant,
        timeout: Duration,
    ) -> Self {
        Self {
            section_index,
            peer: peer.node,
            shard_count,
            epoch: section.epoch,
            section_range: section.range,
            newer_than: peer.newer_than,
            pending: vec![PendingRange { range: section.range, differs: peer.has_missed_writes() }],
            in_flight: Vec::new(),
            stream: None,
            merge_id: 0,
            scanned_count: 0,
            merge_count: 0,
            is_peer_complete: true,
            has_gaps: false,
            may_postpone: false,
            postponed: None,
            has_failed: false,
            is_fetching_heads: false,
            refusal: None,
            started_at: now,
            requested_at: now,
            deadline: now + timeout,
            timeout,
        }
    }

    /// Returns the state, after queuing the full comparison if the recent records are done.
    pub(super) fn progress(&mut self, now: Instant) -> PassProgress {
        if self.has_failed || self.deadline().is_some_and(|at| at <= now) {
            return PassProgress::Failed;
        }
        if self.outstanding_count() > 0 {
            return PassProgress::Running;
        }
        if self.stream.take_if(|it| it.is_done()).is_some() {
            // The comparison has not begun, and the duration of a stream says nothing about later ones.
            self.started_at = self.requested_at;
        }
        if self.stream.is_some() {
            return PassProgress::Running;
        }
        if self.pending.is_empty() && std::mem::take(&mut self.is_fetching_heads) {
            let differs = self.newer_than > Timestamp::ZERO;
            self.pending.push(PendingRange { range: self.section_range, differs });
        }
        if self.pending.is_empty() && self.newer_than > Timestamp::ZERO {
            self.newer_than = Timestamp::ZERO;
            self.pending.push(PendingRange { range: self.section_range, differs: false });
        }
        if self.pending.is_empty() {
            PassProgress::Done { is_complete: self.is_peer_complete }
        } else {
            PassProgress::Running
        }
    }

    /// Like [`Pass::next_request`], for the stream. Returns `None` if there is none.
    pub(super) fn next_stream_request(
        &mut self,
        now: Instant,
        id: RequestId,
    ) -> Option<AntiEntropyOutput> {
        let request = self.stream.as_ref()?.request(self.peer, id);
        self.start_request(now, id, self.section_range);
        Some(request)
    }

    fn start_request(&mut self, now: Instant, id: RequestId, range: TokenRange) {
        if self.in_flight.is_empty() {
            self.deadline = now + self.timeout;
        }
        self.in_flight.push((id, range));
        self.requested_at = now;
    }

    /// Ends the request that a reply answers, and returns its range. Returns `None` if it has no such request.
    pub(super) fn end_request(
        &mut self,
        now: Instant,
        from: NodeId,
        id: RequestId,
    ) -> Option<TokenRange> {
        let index = self.in_flight.iter().position(|it| it.0 == id && from == self.peer)?;
        self.deadline = now + self.timeout;
        Some(self.in_flight.swap_remove(index).1)
    }

    /// Restarts the timeout if its requests have been queued behind the one that `from` has answered.
    pub(super) fn on_other_reply(&mut self, now: Instant, from: NodeId, id: RequestId) {
        if from == self.peer
            && !self.in_flight.is_empty()
            && self.in_flight.iter().all(|it| it.0 > id)
        {
            self.deadline = self.deadline.max(now + self.timeout);
        }
    }

    pub(super) const fn add_merges(&mut self, count: usize) {
        self.merge_count += count;
    }

    /// Builds the next request. Panics unless the pass is [ready](Self::is_ready).
    pub(super) fn next_request(
        &mut self,
        now: Instant,
        id: RequestId,
        versions: &impl Versions,
    ) -> Result<ComparisonRequest, Stalled> {
        let PendingRange { mut range, differs } =
            self.pending.pop().expect("the pass has a range left");
        // Ends the range at `last` and queues the rest. The range must fit into one shard of the
        // peer and into one local scan.
        let mut split = |range: &mut TokenRange, last: Token| {
            if let Some(rest) = last.next().and_then(|first| TokenRange::new(first, range.last)) {
                self.pending.push(PendingRange { range: rest, differs });
                range.last = last;
            }
        };
        let shard = ShardRange::owner(range.first, self.shard_count);
        split(&mut range, ShardRange::new(shard.0, self.shard_count).last());
        let is_recent_only = self.newer_than > Timestamp::ZERO;
        let count_max = if is_recent_only { RECENT_COUNT_MAX } else { VERSION_COUNT_MAX };
        let (mut digest, mut local) = (Digest::default(), Vec::new());
        self.scanned_count = 0;
        let mut visit = |token, version: Version| {
            self.scanned_count += 1;
            if version.timestamp > self.newer_than {
                digest.add(token, version);
                if local.len() <= count_max {
                    local.push((token, version));
                }
            }
        };
        let next = if self.is_fetching_heads {
            None
        } else {
            versions.scan_versions(range, DIGEST_KEY_COUNT, &mut visit)?
        };
        if let Some(next) = next.filter(|next| range.contains(*next)) {
            split(&mut range, Token(next.0 - 1));
        }
        let fits = local.len() <= count_max;
        let summary = if local.is_empty() || (differs && fits) {
            Summary::Versions(local)
        } else {
            Summary::Digest(digest)
        };
        self.start_request(now, id, range);
        Ok(ComparisonRequest { range, newer_than: self.newer_than, summary })
    }

    /// Handles the peer's reply for `range`, and returns the number of records to merge. `is_complete` is true
    /// if the peer is known to hold every write that it acknowledged in the range.
    pub(super) fn on_reply(
        &mut self,
        range: TokenRange,
        versions: &impl Versions,
        is_complete: bool,
        reply: &ComparisonReply<'_>,
    ) -> usize {
        self.is_peer_complete &= is_complete;
        match reply {
            ComparisonReply::Equal => {}
            ComparisonReply::Subranges(remote) => {
                probe!(true, "copies that differ in some parts");
                let Ok(local) = subrange_digests(versions, range, self.newer_than) else {
                    self.fail();
                    return 0;
                };
                // Push in reverse order, because `pending` is a stack.
                for index in (0..SUBRANGE_COUNT).rev() {
                    if let Some(range) = range.subrange(index)
                        && local[index] != remote[index]
                    {
                        self.pending.push(PendingRange { range, differs: true });
                    }
                }
            }
            ComparisonReply::TooMany => {
                let subranges = (0..SUBRANGE_COUNT).rev().filter_map(|index| range.subrange(index));
                self.pending.extend(subranges.map(|range| PendingRange { range, differs: false }));
            }
            ComparisonReply::Records(records) => {
                if let Some(first) = records.next {
                    // A continuation must make progress and stay within the range.
                    if first > range.first && range.contains(first) {
                        let range = TokenRange { first, ..range };
                        self.pending.push(PendingRange { range, differs: true });
                    } else {
                        self.has_failed = true;
                    }
                }
                let count = records.iter().count();
                self.merge_count += count;
                return count;
            }
        }
        0
    }

    pub(super) fn on_merged(&mut self, now: Instant, is_merged: bool) {
        assert!(self.merge_count > 0, "each record is merged once");
        self.merge_count -= 1;
        self.has_failed |= !is_merged;
        self.deadline = now + self.timeout;
    }

    pub(super) fn on_link_moved(&mut self, now: Instant) {
        let moved_at = now.min(self.requested_at + 2 * TRANSIT_MAX);
        self.deadline = self.deadline.max(moved_at + self.timeout);
    }

    /// Returns true if the next request has to wait for the local store.
    fn awaits_merges(&self) -> bool {
        self.stream.as_ref().map_or(self.merge_count > 0, |it| !it.allows(self.merge_count))
    }

    /// Returns the number of outstanding requests. Merges that it waits for count as one.
    pub(super) fn outstanding_count(&self) -> usize {
        self.in_flight.len() + usize::from(self.awaits_merges())
    }

    /// Returns the time at which it fails without a reply, or `None` if it waits for none.
    pub(super) fn deadline(&self) -> Option<Instant> {
        (self.outstanding_count() > 0).then_some(self.deadline)
    }

    /// Returns true if it has a request to send.
    pub(super) fn is_ready(&self) -> bool {
        let has_request = match &self.stream {
            Some(stream) => self.in_flight.is_empty() && !stream.is_done(),
            None => !self.pending.is_empty(),
        };
        has_request && !self.awaits_merges()
    }

    pub(super) const fn fail(&mut self) {
        self.has_failed = true;
    }
}

/// Returns the digest of each subrange, counting only records newer than `newer_than`.
fn subrange_digests(
    versions: &impl Versions,
    range: TokenRange,
    newer_than: Timestamp,
) -> Result<[Digest; SUBRANGE_COUNT], Stalled> {
    let mut digests = [Digest::default(); SUBRANGE_COUNT];
    let mut visit = |token, version: Version| {
        if version.timestamp > newer_than {
            digests[range.subrange_index(token)].add(token, version);
        }
    };
    let mut cursor = Some(range.first);
    while let Some(first) = cursor.filter(|first| range.contains(*first)) {
        cursor =
            versions.scan_versions(TokenRange { first, ..range }, DIGEST_KEY_COUNT, &mut visit)?;
    }
    Ok(digests)
}

/// Compares the requester's digest with the local records in the range and returns the reply.
///
/// # Errors
///
/// Fails if the store cannot be scanned at present.
pub fn compare(
    versions: &impl Versions,
    range: TokenRange,
    newer_than: Timestamp,
    remote: Digest,
) -> Result<ComparisonReply<'static>, Stalled> {
    let (mut local, mut subranges) = (Digest::default(), [Digest::default(); SUBRANGE_COUNT]);
    // The requester's digest covers at most a quarter of this budget. If this node has far more
    // keys, the requester compares smaller ranges instead.
    let next = versions.scan_versions(range, 4 * DIGEST_KEY_COUNT, &mut |token, version| {
        if version.timestamp > newer_than {
            local.add(token, version);
            subranges[range.subrange_index(token)].add(token, version);
        }
    })?;
    Ok(if next.is_some_and(|next| range.contains(next)) {
        ComparisonReply::TooMany
    } else if local == remote {
        ComparisonReply::Equal
    } else {
        ComparisonReply::Subranges(subranges)
    })
}
