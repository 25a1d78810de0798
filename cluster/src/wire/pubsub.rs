//! Pub/sub messages and key invalidations between cores and between nodes, and the subscription
//! updates that route them.
//!
//! The body of a frame is an rkyv archive of a [`PeerMessage`]. A batch is a
//! [list](crate::model::archive) of [`Entry`].

use rkyv::{Archive, Deserialize, Serialize, rancor};

use super::Malformed;
use crate::model::archive::{List, Nested, Packed, Rest, Unaligned, packed};

/// The kind of a subscription. Each kind has its own namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub enum TopicKind {
    /// A PUBLISH channel.
    Channel,
    /// A glob pattern over PUBLISH channels.
    Pattern,
    /// An SPUBLISH channel.
    Shard,
    /// All key changes, for client-side caches. The name is empty.
    Changes,
    /// The changes of one key, for blocked clients. A message holds the name of its new type.
    Key,
    /// All keyspace events. The name is empty.
    Events,
}

impl TopicKind {
    /// Returns true if clients can ask for the number of subscribers, so that nodes exchange it.
    #[must_use]
    pub const fn is_counted(self) -> bool {
        matches!(self, Self::Channel | Self::Pattern | Self::Shard)
    }
}

/// The target of a subscription: a channel, a pattern or key changes. Equal names of different
/// kinds are unrelated.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub struct Topic {
    pub kind: TopicKind,
    pub name: Vec<u8>,
}

/// One item of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Entry<'a> {
    /// A message on a topic of any kind but [`TopicKind::Pattern`] and [`TopicKind::Changes`].
    Message {
        kind: TopicKind,
        #[rkyv(with = Nested)]
        channel: &'a [u8],
        #[rkyv(with = Rest)]
        payload: &'a [u8],
    },
    /// Invalidates cached values of a key. `writer` is the local client that changed the key, or 0.
    Changed {
        #[rkyv(with = Rest)]
        key: &'a [u8],
        #[rkyv(with = Unaligned)]
        writer: u64,
    },
    /// Any key may have changed.
    Flushed,
}

packed!(Entry<'a> where |it| {
    !matches!(it, Entry::Message { kind: TopicKind::Pattern | TopicKind::Changes, .. })
});

impl<'a> Entry<'a> {
    /// Appends the entry to a batch.
    ///
    /// # Panics
    ///
    /// Panics if the name or payload is 4 GiB or larger.
    pub fn encode(&self, batch: &mut Vec<u8>) {
        self.pack(batch);
    }

    /// Parses the first entry of a batch and advances past it. Returns `None` at the end or on
    /// invalid bytes.
    pub fn decode(batch: &mut &'a [u8]) -> Option<Self> {
        Self::unpack(batch)
    }

    /// Iterates over the entries of a batch, stopping at the first invalid one.
    pub fn decode_all(batch: &'a [u8]) -> impl Iterator<Item = Self> {
        List::new(batch).iter()
    }
}

/// A position in a message series: the unique series ID and a sequence number starting at 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Position {
    pub series: u64,
    pub sequence: u64,
}

/// The header of a batch of key invalidations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ChangesHeader {
    /// Each core has a separate series per receiver.
    pub position: Position,
    pub core: u32,
    pub core_count: u32,
    /// The sender's clock in milliseconds since the Unix epoch. The core has sent all earlier
    /// changes.
    pub wall_ms: u64,
}

/// The body of a [`Kind::PubSub`](super::frame::Kind::PubSub) frame.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum PeerMessage {
    /// A batch of [`Entry::Message`].
    Messages(Vec<u8>),
    /// Subscription updates: each topic with whether the sender subscribes to it. The first update
    /// of a series replaces all earlier series.
    Interest(Position, Vec<(Topic, bool)>),
    /// Acknowledges a subscription update. False if the update does not follow the last one that
    /// the receiver has.
    InterestAck(Position, bool),
    /// A batch of invalidation entries. An empty batch serves as a heartbeat.
    Changes(ChangesHeader, Vec<u8>),
    /// Like [`PeerMessage::Messages`], with the batch's position in its stream and its age in
    /// milliseconds. It may be a repetition.
    Numbered(Position, u32, Vec<u8>),
    /// An encoded message of another kind, which a third member passes on.
    Relayed(Ends, Vec<u8>),
    /// Like [`PeerMessage::Interest`], with the sender's number of subscriptions to each topic.
    CountedInterest(Position, Vec<(Topic, u32)>),
}

/// The sender and the receiver of a relayed message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Ends {
    /// The number of the sending node.
    pub from: u16,
    /// The number of the receiving node.
    pub to: u16,
    /// Selects the receiver's shard.
    pub token: u64,
}

impl PeerMessage {
    /// Serializes the message.
    ///
    /// # Panics
    ///
    /// Panics if the message is 2 GiB or larger.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        rkyv::api::high::to_bytes_in::<_, rancor::Error>(self, Vec::new())
            .expect("writing into memory does not fail")
    }

    /// Reads the aligned body of a frame in place.
    ///
    /// # Errors
    ///
    /// Returns [`Malformed`] for any other input.
    pub fn access(body: &[u8]) -> Result<&ArchivedPeerMessage, Malformed> {
        rkyv::access::<_, rancor::Failure>(body).map_err(|_| Malformed("malformed pub/sub message"))
    }
}

/// Copies a field of an [`ArchivedPeerMessage`] that its receiver keeps.
pub fn keep<T: Archive>(field: &T::Archived) -> T
where
    T::Archived: Deserialize<T, rkyv::api::high::HighDeserializer<rancor::Panic>>,
{
    rancor::ResultExt::always_ok(rkyv::deserialize(field))
}

/// Returns one message and one entry of each kind.
#[cfg(test)]
pub(super) fn samples() -> (Vec<PeerMessage>, [Entry<'static>; 7]) {
    let message = |kind| Entry::Message { kind, channel: b"news", payload: b"hello" };
    let changed = |writer| Entry::Changed { key: b"key", writer };
    let entries = [
        message(TopicKind::Channel),
        message(TopicKind::Shard),
        changed(0),
        changed(9),
        Entry::Flushed,
        message(TopicKind::Key),
        message(TopicKind::Events),
    ];
    let mut batch = Vec::new();
    entries.iter().for_each(|entry| entry.encode(&mut batch));
    let position = Position { series: 7, sequence: 2 };
    let kinds = [
        TopicKind::Channel,
        TopicKind::Pattern,
        TopicKind::Shard,
        TopicKind::Changes,
        TopicKind::Key,
        TopicKind::Events,
    ];
    let topics = kinds.map(|kind| (Topic { kind, name: b"n".to_vec() }, true)).to_vec();
    let head = ChangesHeader { position, core: 1, core_count: 3, wall_ms: 5 };
    let counted = Topic { kind: TopicKind::Pattern, name: b"n*".to_vec() };
    let messages = vec![
        PeerMessage::Messages(batch),
        PeerMessage::Interest(position, topics),
        PeerMessage::InterestAck(position, true),
        PeerMessage::Changes(head, Vec::new()),
        PeerMessage::Numbered(position, 4, vec![1]),
        PeerMessage::Relayed(Ends { from: 1, to: 2, token: 3 }, vec![1]),
        PeerMessage::CountedInterest(position, vec![(counted, 3)]),
    ];
    (messages, entries)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::model::archive::aligned;

    #[test]
    fn messages_and_entries_round_trip() {
        let (messages, entries) = samples();
        for message in &messages {
            let body = aligned(&message.encode());
            assert_eq!(PeerMessage::access(&body).map(keep).as_ref(), Ok(message));
        }
        let PeerMessage::Messages(batch) = &messages[0] else { panic!("expected a batch") };
        assert!(Entry::decode_all(batch).eq(entries));
    }

    proptest! {
        #[test]
        fn damaged_message_is_read_without_a_panic(which in 0_usize..4, at: prop::sample::Index, flip in 1_u8..) {
            let mut bytes = aligned(&samples().0[which].encode());
            let at = at.index(bytes.len());
            bytes[at] ^= flip;
            if let Ok(ArchivedPeerMessage::Messages(batch)) = PeerMessage::access(&bytes) {
                prop_assert!(Entry::decode_all(batch).count() <= batch.len() / 9);
            }
        }
    }
}
