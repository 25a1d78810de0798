//! Per-key quorum replication. Coordinators execute client operations against replicas, which store
//! the data.
//!
//! ```text
//!   client -- begin --> Coordinator -- Write, Read, Prepare, Accept --> Replica -- RecordStore
//!          <-- Done --              <-- Written, Found, Promised, .. --
//! ```
//!
//! Every core of every node has a [`Coordinator`], and every shard's store has a [`Replica`].
//! Neither performs I/O, blocks or reads a clock. The driver, real or simulated, executes their
//! outputs and delays each reply until the store's write-ahead log is durable as far as the reply's
//! [`Hold`] requires.
//!
//! # One register per key
//!
//! A key's version is its ballot: a replica accepts a write unless it has promised or accepted a
//! higher one. A read-modify-write, whose result depends on the old value, first obtains promises
//! (Rystsov, "CASPaxos: Replicated State Machines without logs", 2018). A plain write does not,
//! which is why only consensus operations are linearizable with respect to each other.
//!
//! # Guarantees
//!
//! - A write is acknowledged when as many *distinct* replicas hold it as its consistency level
//!   requires, each as durably as its write-ahead log is configured.
//! - A write that starts after another was acknowledged gets a higher version if their quorums
//!   intersect, for any clocks within the allowed drift.
//! - A write with too few reachable replicas is rejected before anything is sent. A write that was
//!   sent but not decided is reported as *unknown*, never as failed.
//! - At `linearizable`, a key expires exactly once, because only the coordinator evaluates expiry.
//! - Every mutation that reaches a replica is merged by version, so duplicates and reordering are
//!   harmless.

mod account;
mod catch_up;
mod coordinator;
mod expiry;
mod lease;
mod op;
mod pipelines;
mod read;
mod replica;
mod round;
#[cfg(test)]
mod tests;
mod thresholds;
mod unconfirmed;
mod view;
mod write;

pub use crate::mutation::Archive;

pub use self::catch_up::PeerLag;
pub use self::coordinator::{
    Config, Coordinator, CoordinatorOutput, LogSlice, Stats, split_request_id,
};
pub use self::lease::LeaseGrants;
pub use self::op::{ClientId, Computed, Level, OpError, OpId, OpKind, Outcome};
pub use self::replica::{
    Applied, Busy, Context, Hold, PROMISE_BOUND_MARGIN, PROMISE_COUNT_MAX, RecordError,
    RecordStore, Replica, ReplicaState, Response, admit_anti_entropy,
};
pub use self::thresholds::QuorumConfig;
pub use self::view::View;
