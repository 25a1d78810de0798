//! The counters of a coordinator.

/// Counters of a coordinator since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Operations started by clients.
    pub begun: u64,
    /// Operations that failed without being applied.
    pub not_applied: u64,
    /// Operations with an unknown outcome.
    pub unknown: u64,
    /// Read repairs sent to stale replicas.
    pub repairs: u64,
    /// Retries of writes and consensus rounds.
    pub retries: u64,
    /// Linearizable reads that took more than one round trip.
    pub long_reads: u64,
    /// Linearizable reads served from the local replica under a lease.
    pub lease_reads: u64,
    /// Successful consensus rounds.
    pub rounds: u64,
    /// Operations completed in those rounds.
    pub changes: u64,
    /// Sync log entries sent to peers that had missed them.
    pub caught_up: u64,
}

impl Stats {
    /// Adds the counters of another core.
    pub const fn add(&mut self, other: &Self) {
        self.begun += other.begun;
        self.not_applied += other.not_applied;
        self.unknown += other.unknown;
        self.repairs += other.repairs;
        self.retries += other.retries;
        self.long_reads += other.long_reads;
        self.lease_reads += other.lease_reads;
        self.rounds += other.rounds;
        self.changes += other.changes;
        self.caught_up += other.caught_up;
    }
}
