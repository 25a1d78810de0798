//! The wire format of connections between nodes, and the protocol version.
//!
//! ```text
//!   preamble | frame | frame | ...                    from the connecting node
//!            | frame | frame | ...                    to the connecting node
//! ```
//!
//! | module | defines |
//! |---|---|
//! | [`preamble`] | the first bytes of a connection |
//! | [`frame`] | the envelope of a body: kind, integrity check, sequence number |
//! | [`message`] | replication requests and replies between coordinators and replicas |
//! | [`anti_entropy`] | anti-entropy requests and replies |
//! | [`leader`](crate::leader) | the messages of slot leaders |
//! | [`call`] | remote calls other than replication |
//! | [`barrier`] | the calls of `WAIT` and `WAITAOF` |
//! | [`ports`] | the client ports of a node |
//! | [`pubsub`] | pub/sub messages, subscriptions and key invalidations |
//! | [`identity`](crate::identity) | the handshake, which comes first |
//! | [`consensus`](crate::topology::consensus) | topology consensus requests and replies |
//! | [`swim`](crate::swim) | failure detection: state exchanges in frames, and datagrams |
//!
//! After the handshake, every message is an rkyv archive, and is validated in the receive buffer.
//! Those on the path of requests, and gossip, [borrow from it](crate::model::archive). Calls and
//! topology messages are deserialized, because their receivers keep them.
//!
//! # Versions
//!
//! Clusters are upgraded one node at a time, so nodes with versions from [`VERSION_MIN`] to
//! [`VERSION`] must interoperate. The topology records the version that all members support
//! ([`Topology::version`](crate::topology::Topology::version)), and newer messages are sent only
//! after it has been raised. The rules are:
//!
//! - The encoding of an existing message never changes. `samples.txt` holds one example of each,
//!   and a test checks them.
//! - A new message is appended to its enum and sent only once the topology has a new [`VERSION`].
//! - To drop support for upgrades from the oldest version, raise [`VERSION_MIN`] and delete the
//!   code that only such nodes need. Nodes without a common version reject each other with a clear
//!   error, because every connection starts with the versions.
//!
//! Frames, introductions and datagrams also have their own format byte, because they are parsed
//! before the sender is known.

#![allow(missing_docs, reason = "rkyv generates undocumented items")]

pub mod anti_entropy;
pub mod barrier;
pub mod call;
pub mod frame;
#[cfg(test)]
mod fuzz;
pub mod message;
pub mod ports;
pub mod preamble;
pub mod pubsub;
#[cfg(test)]
mod samples;
pub mod stream;

/// The latest inter-node protocol version that this build supports.
pub const VERSION: u16 = 27;

/// The oldest inter-node protocol version that this build supports.
pub const VERSION_MIN: u16 = 26;

/// The first version in which pub/sub messages are numbered, and can be relayed.
pub const VERSION_RELAY: u16 = 27;

/// The first version in which a leader may omit the values that a replica has sent itself.
pub const VERSION_ABRIDGED: u16 = 27;

/// The first version in which a member tells a slow peer that it has missed writes.
pub const VERSION_MISSED: u16 = 27;

/// The first version in which collections have content versions, and a watch names the tombstone of its key.
pub const VERSION_WATCHES: u16 = 27;

/// The first version in which a delta consists of [edits](crate::model::edits).
pub const VERSION_EDITS: u16 = 27;

/// The first version in which a string can have pages.
pub const VERSION_PAGED_STRINGS: u16 = 27;

/// The first version in which the topology records the flush of one database.
pub const VERSION_FLUSHDB: u16 = 27;

/// The first version in which members report their evictions to each other.
pub const VERSION_EVICTIONS: u16 = 27;

/// The first version in which members answer the queries of write barriers.
pub const VERSION_BARRIER: u16 = 27;

/// The first version in which subscription updates include the numbers of subscribers.
pub const VERSION_COUNTED: u16 = 27;

/// The first version in which a member runs the `CLIENT` commands of another.
pub const VERSION_CLIENTS: u16 = 27;

/// The first version in which the replicas of a key send their votes for its expiry to all members.
pub const VERSION_EXPIRIES: u16 = 27;

/// The first version in which anti-entropy can read the log of a peer.
pub const VERSION_STREAMS: u16 = 27;

/// The first version with [`ComparedWithGaps`](message::ReplyKind::ComparedWithGaps).
pub const VERSION_GAPS: u16 = 27;

/// The first version in which a proposer announces the eviction of a member in phase 1.
pub(crate) const VERSION_ANNOUNCED_EVICTION: u16 = 27;

/// The first version in which members with one virtual node each divide the ring evenly.
/// A topology that release 0.2.0 has stored is older, and keeps its layout.
pub(crate) const VERSION_EVEN_RANGES: u16 = 18;

/// A decoding error with a description of the malformed input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Malformed(&'static str);

impl From<Malformed> for &'static str {
    fn from(malformed: Malformed) -> Self {
        malformed.0
    }
}

/// Reads a field of a fixed-size header.
#[inline]
fn field<const N: usize>(header: &[u8], offset: usize) -> [u8; N] {
    *header[offset..].first_chunk().expect("the field lies within the header")
}

/// Writes a field of a fixed-size header.
fn put<const N: usize>(header: &mut [u8], offset: usize, field: [u8; N]) {
    header[offset..][..N].copy_from_slice(&field);
}

/// Removes and returns the first `N` bytes, or returns `None` if there are fewer.
pub(crate) fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    rest.split_off(..N)?.try_into().ok()
}
