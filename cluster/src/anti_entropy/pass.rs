//! A pass: one comparison of a section with one peer, which fetches and merges the records that
//! this node is missing.
//!
//! A pass sends nothing itself. It returns one request at a time, each for a range of tokens:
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

use super::Versions;
use super::digest::{Digest, PART_COUNT, Stretch};
use super::section::{Peer, Section};
use crate::model::{NodeId, Timestamp, Version};
use crate::time::Instant;
use crate::token::{ShardRange, Token};
use crate::wire::comparison::{ComparisonReply, ComparisonRequest, Summary};
use crate::wire::message::Reason;

/// Maximum number of keys per digest. They are scanned without yielding.
pub(super) const DIGEST_KEY_COUNT: usize = 8_192;
/// Maximum number of versions sent in place of their digest when all records are compared.
pub const VERSION_COUNT_MAX: usize = 64;
/// The corresponding limit when only recent records are compared. Nearly all of those are missing
/// locally, and catch-up has delivered some. Splitting them into ranges of 64 would cost a scan on
/// both nodes per range.
pub const NEWER_COUNT_MAX: usize = 2_048;

/// The state of a pass, which determines the caller's next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PassProgress {
    /// The next request can be sent.
    Ready,
    /// A reply or a merge is outstanding.
    Waiting,
    /// All records are merged. `is_complete` is true if the peer was known to hold every write
    /// that it acknowledged.
    Done { is_complete: bool },
    /// The comparison failed and must be repeated.
    Failed,
}

/// A range that has yet to be compared.
#[derive(Clone, Copy, Debug)]
struct PendingRange {
    stretch: Stretch,
    /// True if the replicas are known to differ in this range.
    differs: bool,
}

/// One comparison of a section with one peer.
#[derive(Debug)]
pub(super) struct Pass {
    pub(super) peer: NodeId,
    /// The peer's shard count. Each request must stay within one of its shards.
    shard_count: u16,
    /// Epoch in which the section's replica set last changed.
    pub(super) since: u64,
    section_range: Stretch,
    /// Only records newer than this are compared. It is zero once all records are compared.
    newer_than: Timestamp,
    /// Stack of ranges to compare.
    pending: Vec<PendingRange>,
    /// The range of the outstanding request.
    in_flight: Option<PendingRange>,
    /// Number of merges in flight.
    merging: usize,
    is_complete: bool,
    has_failed: bool,
    /// The reason for the local store's most recent rejection of a record.
    pub(super) refusal: Option<Reason>,
    pub(super) started_at: Instant,
    /// Deadline for the next reply.
    pub(super) until: Instant,
    timeout: Duration,
}

impl Pass {
    pub(super) fn new(
        section: &Section,
        peer: &Peer,
        shard_count: u16,
        now: Instant,
        timeout: Duration,
    ) -> Self {
        let differs = peer.newer_than > Timestamp::ZERO;
        Self {
            peer: peer.node,
            shard_count,
            since: section.since,
            section_range: section.stretch,
            newer_than: peer.newer_than,
            pending: vec![PendingRange { stretch: section.stretch, differs }],
            in_flight: None,
            merging: 0,
            is_complete: true,
            has_failed: false,
            refusal: None,
            started_at: now,
            until: now + timeout,
            timeout,
        }
    }

    /// Returns true if this pass covers exactly `range`.
    pub(super) fn covers(&self, stretch: Stretch) -> bool {
        self.section_range == stretch
    }

    /// Returns the state, after queuing the full comparison if the recent records are done.
    pub(super) fn progress(&mut self) -> PassProgress {
        if self.has_failed {
            return PassProgress::Failed;
        }
        if self.in_flight.is_some() {
            return PassProgress::Waiting;
        }
        if self.pending.is_empty() && self.newer_than > Timestamp::ZERO {
            self.newer_than = Timestamp::ZERO;
            self.pending.push(PendingRange { stretch: self.section_range, differs: false });
        }
        match (self.pending.is_empty(), self.merging) {
            // Records that are not merged yet would be returned again in the next reply.
            (_, 1..) => PassProgress::Waiting,
            (false, 0) => PassProgress::Ready,
            (true, 0) => PassProgress::Done { is_complete: self.is_complete },
        }
    }

    /// Builds the next request. Panics unless the pass is [ready](PassProgress::Ready).
    pub(super) fn ask(&mut self, now: Instant, versions: &impl Versions) -> ComparisonRequest {
        assert!(self.in_flight.is_none(), "a pass has at most one outstanding request");
        let PendingRange { mut stretch, differs } =
            self.pending.pop().expect("the pass has a range left");
        let mut split = |stretch: &mut Stretch, last: Token| {
            if let Some(rest) = last.next().and_then(|first| Stretch::new(first, stretch.last)) {
                self.pending.push(PendingRange { stretch: rest, differs });
                stretch.last = last;
            }
        };
        let shard = ShardRange::owner(stretch.first, self.shard_count);
        split(&mut stretch, ShardRange::new(shard.0, self.shard_count).last());
        let is_recent_only = self.newer_than > Timestamp::ZERO;
        let count_max = if is_recent_only { NEWER_COUNT_MAX } else { VERSION_COUNT_MAX };
        let (mut digest, mut own) = (Digest::default(), Vec::new());
        let mut visit = |token, version: Version| {
            if version.timestamp > self.newer_than {
                digest.add(token, version);
                if own.len() <= count_max {
                    own.push((token, version));
                }
            }
        };
        let next = versions.walk_versions(stretch, DIGEST_KEY_COUNT, &mut visit);
        if let Some(next) = next.filter(|next| stretch.contains(*next)) {
            split(&mut stretch, Token(next.0 - 1));
        }
        let fits = own.len() <= count_max;
        let own = if own.is_empty() || (differs && fits) {
            Summary::Versions(own)
        } else {
            Summary::Digest(digest)
        };
        self.in_flight = Some(PendingRange { stretch, differs });
        self.until = now + self.timeout;
        ComparisonRequest { stretch, newer_than: self.newer_than, own }
    }

    /// Handles the peer's reply and returns the number of records to merge. `is_complete` is true
    /// if the peer is known to hold every write that it acknowledged in the range.
    pub(super) fn on_reply(
        &mut self,
        now: Instant,
        versions: &impl Versions,
        is_complete: bool,
        reply: &ComparisonReply<'_>,
    ) -> usize {
        let Some(PendingRange { stretch, .. }) = self.in_flight.take() else { return 0 };
        self.until = now + self.timeout;
        self.is_complete &= is_complete;
        match reply {
            ComparisonReply::Same => {}
            ComparisonReply::Parts(remote) => {
                let own = parts(versions, stretch, self.newer_than);
                // Push in reverse order, because `pending` is a stack.
                for at in (0..PART_COUNT).rev() {
                    if let Some(stretch) = stretch.part(at).filter(|_| own[at] != remote[at]) {
                        self.pending.push(PendingRange { stretch, differs: true });
                    }
                }
            }
            ComparisonReply::TooMany => {
                let parts = (0..PART_COUNT).rev().filter_map(|at| stretch.part(at));
                self.pending.extend(parts.map(|stretch| PendingRange { stretch, differs: false }));
            }
            ComparisonReply::Records(records) => {
                if let Some(first) = records.next {
                    // A continuation must make progress and stay within the range.
                    match Stretch::new(first, stretch.last).filter(|_| first > stretch.first) {
                        Some(stretch) => self.pending.push(PendingRange { stretch, differs: true }),
                        None => self.has_failed = true,
                    }
                }
                for record in records.iter() {
                    match record {
                        Ok(_) => self.merging += 1,
                        Err(_) => self.has_failed = true,
                    }
                }
                return self.merging;
            }
        }
        0
    }

    pub(super) fn on_merged(&mut self, now: Instant, is_merged: bool) {
        assert!(self.merging > 0, "each record is merged once");
        self.merging -= 1;
        self.has_failed |= !is_merged;
        self.until = now + self.timeout;
    }

    /// Accounts for the rate limit, which delays the next request until `resume_at`.
    pub(super) fn rest(&mut self, until: Instant) {
        self.until = self.until.max(until + self.timeout);
    }

    /// Returns true while a reply or a merge is outstanding.
    pub(super) const fn is_waiting(&self) -> bool {
        self.in_flight.is_some() || self.merging > 0
    }

    pub(super) const fn fail(&mut self) {
        self.has_failed = true;
    }
}

/// Returns the digest of each subrange, counting only records newer than `newer_than`.
fn parts(
    versions: &impl Versions,
    stretch: Stretch,
    newer_than: Timestamp,
) -> [Digest; PART_COUNT] {
    let mut digests = [Digest::default(); PART_COUNT];
    let mut visit = |token, version: Version| {
        if version.timestamp > newer_than {
            digests[stretch.part_of(token)].add(token, version);
        }
    };
    let mut cursor = Some(stretch.first);
    while let Some(first) = cursor.filter(|first| stretch.contains(*first)) {
        cursor = versions.walk_versions(Stretch { first, ..stretch }, DIGEST_KEY_COUNT, &mut visit);
    }
    digests
}

/// Compares the requester's digest with the local records in the range and returns the reply.
#[must_use]
pub fn compare(
    versions: &impl Versions,
    stretch: Stretch,
    newer_than: Timestamp,
    remote: Digest,
) -> ComparisonReply<'static> {
    let (mut own, mut parts) = (Digest::default(), vec![Digest::default(); PART_COUNT]);
    // The requester's digest covers at most a quarter of this budget. If this node has far more
    // keys, the requester compares smaller ranges instead.
    let next = versions.walk_versions(stretch, 4 * DIGEST_KEY_COUNT, &mut |token, version| {
        if version.timestamp > newer_than {
            own.add(token, version);
            parts[stretch.part_of(token)].add(token, version);
        }
    });
    if next.is_some_and(|next| stretch.contains(next)) {
        ComparisonReply::TooMany
    } else if own == remote {
        ComparisonReply::Same
    } else {
        ComparisonReply::Parts(parts)
    }
}
