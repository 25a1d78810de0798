//! Anti-entropy statistics for metrics and status output.

use crate::time::Instant;

/// Counters of one core since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Successful comparisons of a section with a peer.
    pub compared: u64,
    /// Comparisons that failed and had to restart.
    pub failed: u64,
    /// Requests sent to peers.
    pub requests: u64,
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
        self.requests += other.requests;
        self.records += other.records;
        self.record_bytes += other.record_bytes;
    }
}

/// Progress of the comparison with one peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Compared {
    /// Sections that are compared with this peer.
    pub section_count: usize,
    /// Sections compared since this node started or since their replica set changed.
    pub compared_count: usize,
    /// Sections that are due for a comparison.
    pub waiting_count: usize,
    /// Sections that may be missing writes because this node or the peer was unreachable.
    pub scan_count: usize,
    /// Completion time of the least recently compared section.
    pub since: Option<Instant>,
}
