//! Pub/sub messages and client-side cache invalidations, across all cores and nodes. Nothing is
//! persisted.
//!
//! ```text
//!   PUBLISH ----------------+              +--> cores with subscribers or tracking clients
//!                           +--> Router ---+--> embedded API listeners
//!   stores --> ChangedKeys -+      ^       +--> subscribed nodes --> their Router
//!                                  |
//!   SUBSCRIBE, TRACKING ------> Directory <---> Announcer: the topics of each node
//! ```
//!
//! - [`directory`]: the subscribers of each topic; [`announcer`]: announces them to other nodes
//! - [`router`]: batches for cores and nodes; [`published`]: the messages of a transaction
//! - [`subscriptions`]: the subscriptions of one core's clients; [`fanout`]: queues messages on
//!   their connections
//! - [`changed`]: keys that change or expire; [`tracking`]: the clients that have cached them;
//!   [`gaps`]: detects gaps in the invalidations from other nodes
//! - [`streams`]: the order of the messages for another node, across changes of their route
//! - [`events`]: keyspace events; `expiries`: the replica that reports an expiry
//! - [`waiters`]: blocked clients, which are woken by messages about their keys
//!
//! # Invariants
//!
//! - A message is delivered at most once. The messages of one publisher take a single stream to each
//!   core, so they stay in order.
//! - An invalidation that may have been lost is replaced by an invalidation of all keys.

pub mod announcer;
pub mod changed;
pub mod directory;
pub mod events;
pub(crate) mod expiries;
pub mod fanout;
pub mod gaps;
pub mod generations;
pub mod published;
mod reserve;
pub mod router;
pub mod streams;
pub mod subscriptions;
#[cfg(test)]
mod tests;
pub mod tracking;
pub mod waiters;

pub use gridkv_cluster::wire::pubsub::{Entry, PeerMessage, Topic, TopicKind};

use crate::resp::failure::Failure;

/// Maximum length of a channel name or pattern, in bytes. Each core may compare it many times.
pub const CHANNEL_BYTES_MAX: usize = 64 << 10;

/// Checks the length of a channel name or pattern.
pub fn check_channel(name: &[u8]) -> Result<(), Failure> {
    if name.len() > CHANNEL_BYTES_MAX {
        let text = format!("the channel name exceeds the limit of {CHANNEL_BYTES_MAX} bytes");
        return Err(Failure::limit(text));
    }
    Ok(())
}
