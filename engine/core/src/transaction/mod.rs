//! Transactions: the requests between MULTI and EXEC, a script, or an atomic multi-key command.
//!
//! A transaction runs inline, without locks, on the core that owns its keys, if they are in one
//! shard, unlocked and in memory. Every other transaction uses two-phase locking (Eswaran et al., "The
//! notions of consistency and predicate locks", 1976). If possible, each shard runs its own commands, as
//! one of the transaction's `lists`. Otherwise it runs as a task:
//!
//! ```text
//!   lock and copy, core by core -> run on the copies -> write and unlock -> reply
//! ```
//!
//! When the task needs a page, or a key that was not declared, the transaction visits the core of
//! that record and then resumes the task. If it would have to wait for a lock there, it starts over
//! once, as the only transaction of the node. So does one that lists keys. If a key that it has read
//! expires before it finds the next, it starts over while all writes and expiry are stopped.
//!
//! In a cluster, only a transaction on one slot is atomic. See
//! [`slot_transaction`](super::commands::slot_transaction).
//!
//! # Invariants
//!
//! - A transaction waits for a lock only before it runs, and while it holds none on a core with a
//!   higher index. See the order of resources in `account::Resource`.
//! - A transaction holds no lock while it waits for the log, and no space while it waits for a lock.
//! - A transaction acquires all its locks before it releases any, so no client sees it partially
//!   applied.
//! - After a crash, a node has either all of a transaction's writes or none, at every durability.
//! - A full store rejects the entire transaction. A vote reserves its space, so a decided commit is
//!   not refused. If a log fails or a core stops after that, the next start rolls the commit back.

pub(crate) mod commit;
pub(crate) mod execution;
pub(crate) mod lists;
pub(crate) mod locks;
#[cfg(feature = "commands")]
pub mod split;
