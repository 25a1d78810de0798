//! Pub/sub messages and key invalidations between cores and between nodes, and the subscription
//! updates that route them.
//!
//! ```text
//!   entry:  | kind 1 | name len 4 | payload len 4 | name | payload |
//!   frame:  | PeerMessage (rkyv) |
//! ```

#![allow(missing_docs, reason = "rkyv generates undocumented items")]

use rkyv::{Archive, Deserialize, Serialize, rancor};

use super::Malformed;
use crate::model::aligned;

// The kind byte of an entry.
const MESSAGE: u8 = 0;
const SHARD_MESSAGE: u8 = 1;
const CHANGED: u8 = 2;
const FLUSHED: u8 = 3;
const KEY_MESSAGE: u8 = 4;
const EVENT_MESSAGE: u8 = 5;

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

/// The target of a subscription: a channel, a pattern or key changes. Equal names of different
/// kinds are unrelated.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub struct Topic {
    pub kind: TopicKind,
    pub name: Vec<u8>,
}

/// One item of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry<'a> {
    /// A message on a topic of any kind but [`TopicKind::Pattern`] and [`TopicKind::Changes`].
    Message { kind: TopicKind, channel: &'a [u8], payload: &'a [u8] },
    /// Invalidates cached values of a key. `writer` is the local client that changed the key, or 0.
    Changed { key: &'a [u8], writer: u64 },
    /// Any key may have changed.
    Flushed,
}

impl<'a> Entry<'a> {
    /// Appends the entry to a batch.
    ///
    /// # Panics
    ///
    /// Panics if the name or payload is 4 GiB or larger.
    pub fn encode(&self, batch: &mut Vec<u8>) {
        let writer_bytes;
        let (kind, name, payload): (u8, &[u8], &[u8]) = match *self {
            Self::Message { kind, channel, payload } => {
                let kind = match kind {
                    TopicKind::Shard => SHARD_MESSAGE,
                    TopicKind::Key => KEY_MESSAGE,
                    TopicKind::Events => EVENT_MESSAGE,
                    _ => MESSAGE,
                };
                (kind, channel, payload)
            }
            Self::Changed { key, writer } => {
                writer_bytes = writer.to_le_bytes();
                (CHANGED, key, if writer == 0 { &[] } else { &writer_bytes })
            }
            Self::Flushed => (FLUSHED, &[], &[]),
        };
        let len = |it: &[u8]| u32::try_from(it.len()).expect("a name or payload is below 4 GiB");
        batch.push(kind);
        batch.extend_from_slice(&len(name).to_le_bytes());
        batch.extend_from_slice(&len(payload).to_le_bytes());
        batch.extend_from_slice(name);
        batch.extend_from_slice(payload);
    }

    /// Parses the first entry of a batch and advances past it. Returns `None` at the end or on
    /// invalid bytes.
    pub fn decode(batch: &mut &'a [u8]) -> Option<Self> {
        let (kind, rest) = batch.split_first()?;
        let (name_len, rest) = rest.split_first_chunk()?;
        let (payload_len, rest) = rest.split_first_chunk()?;
        let (name, rest) = rest.split_at_checked(u32::from_le_bytes(*name_len) as usize)?;
        let (payload, rest) = rest.split_at_checked(u32::from_le_bytes(*payload_len) as usize)?;
        let entry = match *kind {
            MESSAGE => Self::Message { kind: TopicKind::Channel, channel: name, payload },
            SHARD_MESSAGE => Self::Message { kind: TopicKind::Shard, channel: name, payload },
            KEY_MESSAGE => Self::Message { kind: TopicKind::Key, channel: name, payload },
            EVENT_MESSAGE => Self::Message { kind: TopicKind::Events, channel: name, payload },
            // The payload is empty without a writer.
            CHANGED => Self::Changed {
                key: name,
                writer: payload.try_into().map_or(0, u64::from_le_bytes),
            },
            FLUSHED => Self::Flushed,
            _ => return None,
        };
        *batch = rest;
        Some(entry)
    }

    /// Iterates over the entries of a batch, stopping at the first invalid one.
    pub fn decode_all(mut batch: &'a [u8]) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || Self::decode(&mut batch))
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

    /// Parses a message. The bytes need not be aligned.
    ///
    /// # Errors
    ///
    /// Returns [`Malformed`] for any other input.
    pub fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        rkyv::from_bytes::<Self, rancor::Error>(&aligned(bytes))
            .map_err(|_| Malformed("malformed pub/sub message"))
    }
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
    let messages = vec![
        PeerMessage::Messages(batch),
        PeerMessage::Interest(position, topics),
        PeerMessage::InterestAck(position, true),
        PeerMessage::Changes(head, Vec::new()),
    ];
    (messages, entries)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn messages_and_entries_round_trip() {
        let (messages, entries) = samples();
        for message in &messages {
            assert_eq!(PeerMessage::decode(&message.encode()).as_ref(), Ok(message));
        }
        let PeerMessage::Messages(batch) = &messages[0] else { panic!("expected a batch") };
        assert!(Entry::decode_all(batch).eq(entries));
    }

    proptest! {
        #[test]
        fn damaged_message_is_read_without_a_panic(which in 0_usize..4, at: prop::sample::Index, flip in 1_u8..) {
            let mut bytes = samples().0[which].encode();
            let at = at.index(bytes.len());
            bytes[at] ^= flip;
            if let Ok(PeerMessage::Messages(batch)) = PeerMessage::decode(&bytes) {
                prop_assert!(Entry::decode_all(&batch).count() <= batch.len() / 9);
            }
        }
    }
}
