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
    /// Retries of plain writes and of commands for slot leaders.
    pub retries: u64,
    /// Plain reads that were repeated at a slot leader.
    pub slow_reads: u64,
    /// Linearizable reads served from the local replica under a lease.
    pub lease_reads: u64,
    /// Successful consensus rounds.
    pub rounds: u64,
    /// Operations completed in those rounds.
    pub round_ops: u64,
    /// Those of them that were in shared batches.
    pub shared_ops: u64,
    /// Elections that made this node the leader of a slot.
    pub takeovers: u64,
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
        self.shared_ops += other.shared_ops;
        self.takeovers += other.takeovers;
        self.hints_sent += other.hints_sent;
    }
}
