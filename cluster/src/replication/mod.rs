//! Replication of each key: coordinators execute client requests with the help of replicas, which
//! hold the copies.
//!
//! ```text
//!   client -- begin --> Coordinator -- Write, Read, Prepare, Accept --> Replica -- Records (a store)
//!          <-- Done --              <-- Written, Found, Promised, .. --
//! ```
//!
//! A [`Coordinator`] lives on each core of each node, a [`Replica`] beside each shard's store.
//! Neither sends, waits or reads a clock; the driver, real or simulated, executes their outputs and
//! holds an answer until the store's log is durable as far as the answer's [`Hold`] says.
//!
//! # One register per key
//!
//! A key's version is its ballot: a write is accepted by a replica unless it has promised, or
//! accepted, something larger. A change that depends on what it replaces asks for a promise first
//! (CASPaxos: Rystsov, "CASPaxos: Replicated State Machines without logs", 2018); a plain write does
//! not, which is why only agreed operations are linearizable among each other.
//!
//! # Guarantees
//!
//! - A write is acknowledged when as many *distinct* replicas hold it as its level asks, each as
//!   durably as the option of its log says.
//! - A write that begins after another was acknowledged gets a larger version if their quorums
//!   intersect, whatever the clocks show within the allowed drift.
//! - A write with too few reachable replicas is refused before anything is sent. A write that was
//!   sent and not decided is *unknown*, never failed.
//! - A key with an expiry ends once at `linearizable`: only its coordinator judges.
//! - Every mutation that reaches a replica is merged by version, so repeats and reordering are
//!   harmless.

mod account;
mod catch_up;
mod coordinator;
mod expiry;
mod lease;
mod op;
mod pipelines;
mod quorum;
mod read;
mod replica;
mod round;
#[cfg(test)]
mod tests;
mod unconfirmed;
mod view;
mod write;

pub use crate::mutation::Archive;

pub use self::catch_up::Missed;
pub use self::coordinator::{Config, Coordinator, CoordinatorOutput, LogSlice, Stats, op_of};
pub use self::lease::Grants;
pub use self::op::{ClientId, Computed, Level, OpId, Outcome, Why, Work};
pub use self::quorum::Quorums;
pub use self::replica::{
    Answer, Applied, Busy, Context, Hold, LEASE, PROMISE_COUNT_MAX, Records, Replica, ReplicaState,
    Unready, comparable,
};
pub use self::view::View;
