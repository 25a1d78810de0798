//! Per-key quorum replication. Coordinators execute client operations against replicas, which store
//! the data.
//!
//! ```text
//!   client -- begin --> Coordinator -- Write, Read -----> replica -- RecordStore
//!          <-- Done --              <-- Written, Found --
//! ```
//!
//! Every core of every node has a [`Coordinator`], and every shard's store is a replica ([`serve`]).
//! Neither performs I/O, blocks or reads a clock. The driver, real or simulated, executes their
//! outputs and delays each reply until the store's write-ahead log is durable as far as the reply's
//! [`Hold`] requires.
//!
//! Read-modify-writes and linearizable requests go to [slot leaders](crate::leader) instead.
//!
//! # Guarantees
//!
//! - A write is acknowledged when as many *distinct* replicas hold it as its consistency level
//!   requires, each as durably as its write-ahead log is configured.
//! - A write that starts after another was acknowledged gets a higher version if their quorums
//!   intersect, for any clocks within the allowed drift.
//! - A write with too few reachable replicas is rejected before anything is sent. A write that was
//!   sent but not decided is reported as *unknown*, never as failed.
//! - Every mutation that reaches a replica is merged by version, so duplicates and reordering are
//!   harmless.

mod account;
mod barrier_events;
mod catch_up;
mod coordinator;
mod expiry;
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

pub use crate::model::mutation::Archive;

pub use self::catch_up::PeerLag;
pub use self::coordinator::{
    Config, Coordinator, CoordinatorOutput, LogSlice, OpTable, SlowStream, Speculation, Stats,
    TRANSIT_MAX, split_request_id,
};
pub use self::op::{ClientId, Level, OpError, OpId, OpKind, Outcome};
pub(crate) use self::replica::drift_reason;
pub use self::replica::{
    Applied, Busy, Context, Hold, PLAIN_BYTES_MAX, REPLY_BYTES_MAX, RecordError, RecordStore,
    ReplicaState, Response, SlotStatus, admit_anti_entropy, serve,
};
pub use self::round::Round;
pub use self::thresholds::QuorumConfig;
pub use self::view::View;
