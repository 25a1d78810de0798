//! The nouns and the protocol that GridKV nodes share; the protocol is a set of state machines.
//!
//! Nothing in this crate does I/O, reads a clock, starts a thread or draws a random number: events
//! come in as arguments, and actions leave as return values. `clippy.toml` beside this crate
//! refuses the types that would break this rule.
//!
//! - [`model`]: [`NodeId`], [`MemberId`], [`Version`]
//! - [`token`]: [`Slot`], [`Token`], [`ShardRange`]: where a key lies
//! - [`mutation`]: [`Mutation`], the one form in which a write travels and is kept
//! - [`hash`]: the bytes of a value with fields
//! - [`time`]: [`Instant`] and [`WallTime`], time as values that are handed in
//! - [`topology`]: the members, their agreement on the topology, and the placement of copies
//! - [`wire`]: all bytes between nodes, and their version
//! - [`replication`]: coordinators and replicas: writes, reads and agreed changes of one key
//! - [`anti_entropy`]: finds copies that differ and makes them equal
//! - [`hlc`]: [`HybridClock`], the source of versions
//! - [`identity`]: the identity of a node, the peers that it trusts, and the proof of both
//! - [`swim`]: [`Swim`](swim::Swim), failure detection: which members are alive
//! - [`member`]: [`Member`](member::Member), failure detection and topology, composed
//! - [`state`]: what that machine and the cores tell each other

#![forbid(unsafe_code)]
#![cfg_attr(
    not(feature = "membership"),
    allow(dead_code, unused_imports, reason = "only members use these")
)]

pub mod anti_entropy;
#[cfg(test)]
mod fuzz;
pub mod hash;
pub mod hlc;
#[cfg(feature = "membership")]
pub mod identity;
#[cfg(feature = "membership")]
pub mod member;
pub mod model;
pub mod mutation;
pub mod probe;
pub mod receipts;
pub mod replication;
pub mod state;
#[cfg(feature = "membership")]
pub mod swim;
pub mod time;
pub mod token;
pub mod topology;
pub mod wire;

pub use hlc::HybridClock;
pub use model::{MemberId, NodeId, Timestamp, Version};
pub use mutation::{Draft, Mutation, ValueType};
pub use time::{Instant, Now, WallTime};
pub use token::{ShardId, ShardRange, Slot, Token, TokenKey};
