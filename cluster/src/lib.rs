//! The types and protocols that GridKV nodes share, implemented as sans-I/O state machines.
//!
//! Nothing in this crate performs I/O, reads a clock, starts a thread or obtains randomness. Events
//! are passed in as arguments, and actions are returned as values. The crate's `clippy.toml` bans
//! the types that would break this rule.
//!
//! - [`model`]: [`NodeId`], [`Version`], [`Token`], [`Mutation`], [`Instant`] and other shared types
//! - [`topology`]: cluster members, replica placement, and Paxos consensus on both
//! - [`wire`]: the inter-node wire format and its version
//! - [`quorum`]: coordinators and replicas for plain reads and writes
//! - [`leader`]: consensus per slot, for read-modify-writes and transactions
//! - [`anti_entropy`]: finds and repairs differences between replicas
//! - [`barrier`]: counts the replicas that have a client's writes
//! - [`catalog`]: the users and scripts that every member keeps
//! - [`identity`]: node identity, trust and authentication
//! - [`swim`]: [`Swim`](swim::Swim), the failure detector
//! - [`member`]: [`Membership`](member::Membership), which composes failure detection and topology
//!   consensus
//! - [`state`]: the state exchanged between that state machine and the cores
//! - [`registry`]: looks up storage backends and transports by name
//! - [`mod@probe`]: coverage counters for the simulator

// cargo-bolero cannot run a test that is ignored.
#![cfg_attr(test, allow(unexpected_cfgs, reason = "cargo-bolero sets `cfg(fuzzing)`"))]
#![forbid(unsafe_code)]
#![cfg_attr(
    not(feature = "membership"),
    allow(dead_code, unused_imports, reason = "only members use these")
)]

pub mod anti_entropy;
pub mod barrier;
pub mod catalog;
#[cfg(test)]
mod fuzz;
#[cfg(feature = "membership")]
pub mod identity;
pub mod leader;
#[cfg(feature = "membership")]
pub mod member;
pub mod model;
pub mod probe;
pub mod quorum;
pub mod registry;
pub mod state;
#[cfg(feature = "membership")]
pub mod swim;
pub mod topology;
pub mod user_lease;
pub mod wire;

pub use model::hlc::HybridClock;
pub use model::mutation::{Draft, Mutation, ValueType};
pub use model::time::{Instant, Now, WallTime};
pub use model::token::database::DatabaseZero;
pub use model::token::{ClientSlot, ShardId, ShardRange, Slot, Token, TokenKey};
pub use model::{MemberId, NodeId, Timestamp, Version};
