//! The counters of a core, for `INFO` and the metrics.

use super::error_counts::ErrorCounts;
use super::waits::Waits;

/// The counters of a core, for `INFO` and the metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counters {
    pub(crate) connections_received: u64,
    pub(crate) connections_rejected: u64,
    pub(crate) commands: u64,
    pub(crate) errors: ErrorCounts,
    pub(crate) forwarded: u64,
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
    /// Time that requests spent waiting.
    pub(crate) waits: Waits,
}

impl Counters {
    pub(crate) fn add(&mut self, other: &Self) {
        self.connections_received += other.connections_received;
        self.connections_rejected += other.connections_rejected;
        self.commands += other.commands;
        self.errors.add(&other.errors);
        self.forwarded += other.forwarded;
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
        self.waits.add(&other.waits);
    }
}
