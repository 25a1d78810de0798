//! The figures of comparisons, for metrics and the status.

use crate::time::Instant;

/// Counters of one core since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Comparisons of a section with a peer.
    pub compared: u64,
    /// Comparisons that failed and had to restart.
    pub failed: u64,
    /// Questions sent to peers.
    pub questions: u64,
    /// Records fetched.
    pub records: u64,
    /// Bytes of the records fetched.
    pub record_bytes: u64,
}

impl Stats {
    /// Adds the counters of another core.
    pub const fn add(&mut self, other: &Self) {
        self.compared += other.compared;
        self.failed += other.failed;
        self.questions += other.questions;
        self.records += other.records;
        self.record_bytes += other.record_bytes;
    }
}

/// Progress of the comparison with one peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Compared {
    /// Sections that are compared with this peer.
    pub section_count: usize,
    /// Sections compared since this node was started, or since their replicas changed.
    pub compared_count: usize,
    /// Sections that are due for a comparison.
    pub waiting_count: usize,
    /// Sections that may lack writes because this node or the peer was away.
    pub scan_count: usize,
    /// Time of the oldest last comparison.
    pub since: Option<Instant>,
}
