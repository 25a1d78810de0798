//! The counters of a coordinator.

/// Counters of a coordinator since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Operations started by clients.
    pub started: u64,
    /// Operations that failed without being applied.
    pub not_applied: u64,
    /// Operations with an unknown outcome.
    pub unknown: u64,
    /// Read repairs sent to stale replicas.
    pub read_repairs: u64,
    /// Retries of writes and consensus rounds.
    pub retries: u64,
    /// Linearizable reads that took more than one round trip.
    pub slow_reads: u64,
    /// Linearizable reads served from the local replica under a lease.
    pub lease_reads: u64,
    /// Successful consensus rounds.
    pub rounds: u64,
    /// Operations completed in those rounds.
    pub round_ops: u64,
    /// Sync log entries sent to peers that had missed them.
    pub hints_sent: u64,
}

impl Stats {
    /// Adds the counters of another core.
    pub const fn add(&mut self, other: &Self) {
        self.started += other.started;
        self.not_applied += other.not_applied;
        self.unknown += other.unknown;
        self.read_repairs += other.read_repairs;
        self.retries += other.retries;
        self.slow_reads += other.slow_reads;
        self.lease_reads += other.lease_reads;
        self.rounds += other.rounds;
        self.round_ops += other.round_ops;
        self.hints_sent += other.hints_sent;
    }
}
