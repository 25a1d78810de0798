//! An executable model of the slot-leader protocol. Comments cite the rules in
//! `cluster/src/leader/mod.rs`. [`snapshots`] adds one rule.
//!
//! To read the code as the protocol, take every `self.omits(..)` as false. The tests enable one
//! [omission] at a time and require a violation.
//!
//! # Promises
//!
//! 1. An acknowledged write is never lost while fewer than W replicas lose their disks.
//! 2. A write that starts after another was acknowledged wins over it, despite clock skew.
//! 3. Operations through a leader are linearizable, and see every acknowledged plain write.
//! 4. A transaction is atomic and isolated across crashes, failover, migration and snapshots.
//! 5. While a majority is connected, clients see pauses, not errors.
//! 6. Every write reports its outcome, and deleted data never comes back.
//!
//! [`history::Invariant`] lists the checks. Of promise 5, only the absence of deadlock is
//! checked ([`progress`]), and of promise 6 only the second half.
//!
//! # Scope
//!
//! The model has one slot, alone or in shared batches, on three or five replicas, with majority quorums, one spare member and
//! skewed clocks. Messages are lost, duplicated, delayed and reordered. Schedules are random,
//! because counterexamples are too deep for an exhaustive search: a pass is evidence, not proof.
//!
//! Each step is durable at once, and clocks never go back. A read at `quorum`, the repair of one
//! key and the pinning of all logs take one step each. Not modelled are fetches of single keys,
//! the end of fetching through anti-entropy, the loss of a majority of the disks,
//! forwarding, leases, expiry, `FLUSHALL`, rolled-back directories, removal of
//! dead members, changes of the replication factor, and atomicity over several untagged keys.
//!
//! # Running
//!
//! ```text
//! cargo test --release -p gridkv-model -- --include-ignored
//! GRIDKV_MODEL_SEEDS=1000000 cargo test --release -p gridkv-model -- --include-ignored
//! cargo doc -p gridkv-model --document-private-items
//! ```

#![cfg(any(test, doc))]
#![allow(rustdoc::private_intra_doc_links, reason = "the package has no public items")]

mod clients;
mod consensus;
mod history;
mod membership;
mod model;
mod omission;
mod progress;
mod repair;
mod schedule;
mod sharing;
mod snapshots;
mod state;
#[cfg(test)]
mod tests;
mod tombstones;
