//! All bytes between nodes on connections, and the version of their protocol.
//!
//! ```text
//!   preamble | frame | frame | ...                    from the node that connects
//!            | frame | frame | ...                    to that node
//! ```
//!
//! | room | bytes that it defines |
//! |---|---|
//! | [`preamble`] | the first bytes of a connection |
//! | [`frame`] | the envelope of a body: kind, check, place in the order |
//! | [`body`] | bodies other than messages: a length, and a byte for request or answer |
//! | [`message`] | requests and replies of coordinators and replicas about keys |
//! | [`comparison`] | differences between the copies of a range |
//! | [`command`] | client commands passed to another node, and their replies |
//! | [`call`] | calls to another node besides replication |
//! | [`pubsub`] | messages for subscribers, who wants them, and keys that have changed |
//! | [`identity`](crate::identity) | the handshake, which comes first |
//! | [`agreement`](crate::topology::agreement) | questions about the topology, and their answers |
//! | [`swim`](crate::swim) | failure detection: exchanges, which come in frames, and datagrams |
//!
//! # Versions
//!
//! A cluster is upgraded one node after another, so nodes of the versions [`VERSION_MIN`] to
//! [`VERSION`] talk to each other. The topology has the version that all members speak
//! ([`Topology::version`](crate::topology::Topology::version)); newer messages are sent only after it
//! has risen. So:
//!
//! - The bytes of an existing message never change: `samples.txt` has one of each, and a test compares them.
//! - A new message goes to the end of its enum, with a new [`VERSION`] as the first that knows it:
//!   see [`VERSION_REPORTS`].
//! - When upgrades from the oldest version are no longer supported, raise [`VERSION_MIN`] and delete
//!   the code that only such nodes need. Nodes without a common version refuse each other with a
//!   clear message, since the versions come first on every connection.
//!
//! Frames, introductions and datagrams also have a format byte of their own, since they are read
//! before the sender is known.

pub mod body;
pub mod call;
pub mod command;
pub mod comparison;
pub mod frame;
#[cfg(test)]
mod fuzz;
pub mod message;
pub mod preamble;
pub mod pubsub;
#[cfg(test)]
mod samples;

/// The latest version of the protocol between nodes that this code speaks.
pub const VERSION: u16 = 18;

/// The oldest one that it speaks.
pub const VERSION_MIN: u16 = 12;

/// The first version whose nodes keep a slot's copies in different zones while it moves. All nodes must take the same
/// steps: see [`layout`](crate::topology).
pub(crate) const VERSION_ZONES: u16 = 13;

/// The first version whose nodes understand [`Refusal::WouldLose`](crate::topology::Refusal::WouldLose).
pub(crate) const VERSION_LOSS: u16 = 13;

/// The first version whose nodes ask each other how they are: see [`call::Call::Report`].
pub const VERSION_REPORTS: u16 = 14;

/// The first version whose nodes keep hashes, and know the brief forms of requests about them.
pub const VERSION_HASHES: u16 = 15;

/// The first version whose nodes pass messages to subscribers: see [`pubsub`].
pub const VERSION_PUBSUB: u16 = 15;

/// The first version whose nodes keep [`receipts`](crate::receipts).
pub const VERSION_RECEIPTS: u16 = 16;

/// The first version whose nodes grant and respect [leases](message::Lease).
pub(crate) const VERSION_LEASES: u16 = 17;

/// The first version in which members with one place each divide the ring evenly.
pub(crate) const VERSION_EVEN_RANGES: u16 = 18;

/// The first version whose nodes take part in a repair of the whole cluster: see [`call::Call::Repair`].
pub const VERSION_REPAIR: u16 = 18;

/// The bytes are malformed: the text says how.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Malformed(&'static str);

impl From<Malformed> for &'static str {
    /// The description of the error.
    fn from(malformed: Malformed) -> Self {
        malformed.0
    }
}
