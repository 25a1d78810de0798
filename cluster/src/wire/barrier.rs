//! The queries of a [write barrier](crate::barrier), and their replies.
//!
//! Nodes have no common monotonic clock, so a time is sent as its age in microseconds.

use rkyv::{Archive, Deserialize, Serialize};

/// Asks a member how far it, and the writes in its sync logs, have been replicated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct BarrierQuery {
    /// The member counts as a replica only if it has installed the topology of this epoch.
    pub epoch: u64,
    /// The age of the barrier.
    pub age_us: u64,
    /// The [`BarrierReport::log_ends`] of the member's first report, or nothing before that.
    pub log_ends: Vec<u64>,
    /// The records that the member must fetch from other replicas.
    pub merges: Vec<Merge>,
    /// True if the member must sync its write-ahead logs before it replies.
    pub needs_sync: bool,
}

/// Requires all records that a peer had in some slots at a given time.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Merge {
    /// The peer.
    pub source: u16,
    /// The age of that time.
    pub age_us: u64,
    /// The numbers of the slots.
    pub slots: Vec<u16>,
}

/// The reply to a [`BarrierQuery`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct BarrierReport {
    /// For each core, the position in its sync log before which the barrier's writes lie.
    pub log_ends: Vec<u64>,
    /// The replicas that have yet to confirm a write before those positions.
    pub lagging: Vec<u16>,
    /// The replicas for which catch-up has given up a write, each with the age of that event.
    pub abandoned: Vec<(u16, u64)>,
    /// The age of the member's start, or of the latest change of any slot's replicas or their stores.
    pub placement_age_us: u64,
    /// The leaders that have committed a write for the member, each with the age of such a write.
    pub leaders: Vec<(u16, u64)>,
    /// The age of the latest write whose outcome the member has had to ask for.
    pub doubt_age_us: Option<u64>,
    /// True if its replicas are complete, and have applied all flushes up to the query's epoch.
    pub is_serving: bool,
    /// True if it has applied all committed batches that it had accepted when the barrier began.
    pub is_settled: bool,
    /// The sources of the merges that are not complete.
    pub unmerged: Vec<u16>,
    /// True if it has write-ahead logs, and has synced them for this query.
    pub is_synced: bool,
}

impl BarrierReport {
    /// Adds the report of the next core of the same member.
    #[must_use]
    pub fn combine(mut self, next: Self) -> Self {
        self.log_ends.extend(next.log_ends);
        self.lagging.extend(next.lagging);
        self.abandoned.extend(next.abandoned);
        self.placement_age_us = self.placement_age_us.min(next.placement_age_us);
        self.leaders.extend(next.leaders);
        self.doubt_age_us = self.doubt_age_us.into_iter().chain(next.doubt_age_us).min();
        self.is_serving &= next.is_serving;
        self.is_settled &= next.is_settled;
        self.unmerged.extend(next.unmerged);
        self
    }
}
