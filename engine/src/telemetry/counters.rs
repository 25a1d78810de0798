//! The counters of a core, for `INFO` and the metrics.

use std::time::Duration;

use gridkv_cluster::model::token::database::Database;
use gridkv_core::machine::QueueLengths;

use super::error_counts::ErrorCounts;

/// Totals since startup or `CONFIG RESETSTAT`, for one or more cores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counters {
    pub(crate) connections_received: u64,
    pub(crate) connections_rejected: u64,
    pub(crate) commands: u64,
    /// The commands by the database of their client. That of database 0 is incomplete.
    pub(crate) database_commands: [u64; Database::COUNT],
    pub(crate) errors: ErrorCounts,
    pub(crate) forwarded: u64,
    /// Batches of requests, replies or transaction steps posted to other cores.
    pub(crate) core_messages: u64,
    /// Connections moved to the core that owns most of their keys.
    pub(crate) connections_moved: u64,
    pub(crate) input_bytes: u64,
    pub(crate) output_bytes: u64,
    pub(crate) protocol_errors: u64,
    /// Multi-key transactions that ran without isolation.
    pub(crate) unisolated: u64,
    pub(crate) output_disconnects: u64,
    /// Clients disconnected before they authenticated.
    pub(crate) pre_auth_disconnects: u64,
    /// Batches of pub/sub messages dropped because a peer link was full or lost.
    pub(crate) unsent_messages: u64,
    pub(crate) iteration_count: u64,
    pub(crate) sleeps: u64,
    /// Time spent in event loop iterations that had work, in nanoseconds.
    pub(crate) busy_nanos: u64,
    /// Time for which the core was ready to run while another thread had its CPU.
    pub(crate) cpu_wait: Duration,
    pub(crate) waits: Waits,
}

impl Counters {
    pub(crate) fn add(&mut self, other: &Self) {
        self.connections_received += other.connections_received;
        self.connections_rejected += other.connections_rejected;
        self.commands += other.commands;
        let by_database = self.database_commands.iter_mut().zip(other.database_commands);
        by_database.for_each(|(sum, count)| *sum += count);
        self.errors.add(&other.errors);
        self.forwarded += other.forwarded;
        self.core_messages += other.core_messages;
        self.connections_moved += other.connections_moved;
        self.input_bytes += other.input_bytes;
        self.output_bytes += other.output_bytes;
        self.protocol_errors += other.protocol_errors;
        self.unisolated += other.unisolated;
        self.output_disconnects += other.output_disconnects;
        self.pre_auth_disconnects += other.pre_auth_disconnects;
        self.unsent_messages += other.unsent_messages;
        self.iteration_count += other.iteration_count;
        self.sleeps += other.sleeps;
        self.busy_nanos += other.busy_nanos;
        self.cpu_wait += other.cpu_wait;
        self.waits.add(&other.waits);
    }
}

/// The reported names of the fields of [`QueueLengths`].
const WAIT_CAUSES: [&str; 4] = ["core", "disk", "log", "nodes"];

/// The total time that requests spent waiting, in nanoseconds by cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Waits([u64; WAIT_CAUSES.len()]);

impl Waits {
    /// Adds `elapsed` for each request in `queues`.
    #[inline]
    pub(crate) fn record(&mut self, queues: QueueLengths, elapsed: Duration) {
        let QueueLengths { cores, disk, log, replicas } = queues;
        let nanos = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
        self.add(&Self([cores, disk, log, replicas].map(|len| nanos.saturating_mul(len as u64))));
    }

    fn add(&mut self, other: &Self) {
        self.0.iter_mut().zip(other.0).for_each(|(sum, nanos)| *sum = sum.saturating_add(nanos));
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&'static str, Duration)> {
        WAIT_CAUSES.into_iter().zip(self.0.map(Duration::from_nanos))
    }
}
