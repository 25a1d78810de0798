//! Recovers the keys in an append-only file (AOF) of Redis or Valkey, without I/O.
//!
//! The log is replayed on a private in-memory shard, not on the target node. Only the final value
//! of each key is returned, so a key that cannot be reproduced is never written, and existing keys
//! of the node cannot affect the result.
//!
//! A replication stream consists of the same commands. [`follow`] decides how to apply it to a
//! running node.
//!
//! # Invariants
//!
//! - Every key is either exact or reported as skipped. If a command cannot be executed, all keys
//!   that it may have written are marked as skipped until a later command replaces or deletes them.
//! - Nothing expires during the replay, as when Redis loads the file: a later command may extend an
//!   expiry that has passed by now. The caller applies the expiries to the result.
//! - Redis and Valkey log only commands that changed data. A logged `HSET` therefore proves that an
//!   earlier array under the same key had become empty, and a logged condition on a skipped key is
//!   known to have held.

mod canonical;
pub mod follow;
pub mod manifest;
mod operation;
mod replay;
#[cfg(test)]
mod tests;

pub use self::operation::TouchedKeys;
pub use self::replay::{OutOfMemory, RecoveredKey, Replay, ReplayResult};
