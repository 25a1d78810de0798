//! Messages for subscribers, and invalidations for near caches, over all cores and nodes. Nothing of it is stored.
//!
//! ```text
//!   PUBLISH ----------------+              +--> cores with subscribers or near caches
//!                           +--> Router ---+--> listeners of the embedded API
//!   stores --> ChangedKeys -+      ^       +--> nodes that want them --> their Router
//!                                  |
//!   SUBSCRIBE, TRACKING ------> Directory <---> Announcer: what each node wants
//! ```
//!
//! - [`directory`]: who wants which topic; [`announcer`] tells the other nodes
//! - [`router`]: batches for cores and nodes; [`published`]: the messages of a transaction
//! - [`subscriptions`]: those of one core's clients; [`fanout`]: queues messages on their connections
//! - [`changed`]: keys that change or expire; [`tracking`]: the clients that have cached them; [`streams`]: whether the
//!   changes of other nodes arrive
//!
//! # Invariants
//!
//! - A message arrives at most once. Those of one publisher take one way to each core, so they keep their order.
//! - An invalidation that may have been lost is replaced by one for all keys.

pub mod announcer;
pub mod changed;
pub mod directory;
pub mod fanout;
pub mod published;
mod reserve;
pub mod router;
pub mod streams;
pub mod subscriptions;
#[cfg(test)]
mod tests;
pub mod tracking;

pub use gridkv_cluster::wire::pubsub::{Entry, PeerMessage, Topic, TopicKind};
