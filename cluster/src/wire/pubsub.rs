//! Messages for subscribers and keys that have changed, between cores and between nodes; and what a node wants of them.
//!
//! ```text
//!   entry:  | kind 1 | name len 4 | payload len 4 | name | payload |
//!   frame:  | PeerMessage (rkyv) |
//! ```

#![allow(missing_docs, reason = "what rkyv derives beside an enum has none")]

use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize, rancor};

use super::Malformed;

/// The kinds of subscriptions. Each has names of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub enum TopicKind {
    /// A channel of PUBLISH.
    Channel,
    /// A glob pattern for such channels.
    Pattern,
    /// A channel of SPUBLISH.
    Shard,
    /// All keys that change, for near caches. The name is empty.
    Changes,
}

/// A channel, a pattern or the changed keys, as a subscription names it. Equal names of different kinds are unrelated.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub struct Topic {
    pub kind: TopicKind,
    pub name: Vec<u8>,
}

/// One of the items that travel in a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry<'a> {
    /// A message on a channel of [`TopicKind::Channel`] or [`TopicKind::Shard`].
    Message { kind: TopicKind, channel: &'a [u8], payload: &'a [u8] },
    /// Cached copies of a key are out of date. `writer` is the client of this node that has changed it, or 0.
    Changed { key: &'a [u8], writer: u64 },
    /// Any key may have changed.
    Flushed,
}

impl<'a> Entry<'a> {
    /// Appends it to a batch.
    ///
    /// # Panics
    ///
    /// When a part of it has 4 GiB.
    pub fn push(&self, batch: &mut Vec<u8>) {
        let writer_bytes;
        let (kind, name, payload): (u8, &[u8], &[u8]) = match *self {
            Self::Message { kind, channel, payload } => {
                ((kind == TopicKind::Shard).into(), channel, payload)
            }
            Self::Changed { key, writer } => {
                writer_bytes = writer.to_le_bytes();
                (2, key, if writer == 0 { &[] } else { &writer_bytes })
            }
            Self::Flushed => (3, &[], &[]),
        };
        let lens = [name, payload]
            .map(|it| u32::try_from(it.len()).expect("a word is below 4 GiB").to_le_bytes());
        batch.push(kind);
        [lens.as_flattened(), name, payload].iter().for_each(|part| batch.extend_from_slice(part));
    }

    /// Takes the first entry off a batch; `None` at its end, or at bytes that are no entry.
    pub fn take(batch: &mut &'a [u8]) -> Option<Self> {
        let (kind, rest) = batch.split_first()?;
        let (name_len, rest) = rest.split_first_chunk()?;
        let (payload_len, rest) = rest.split_first_chunk()?;
        let (name, rest) = rest.split_at_checked(u32::from_le_bytes(*name_len) as usize)?;
        let (payload, rest) = rest.split_at_checked(u32::from_le_bytes(*payload_len) as usize)?;
        let entry = match kind {
            0 => Self::Message { kind: TopicKind::Channel, channel: name, payload },
            1 => Self::Message { kind: TopicKind::Shard, channel: name, payload },
            2 => Self::Changed {
                key: name,
                writer: payload.try_into().map_or(0, u64::from_le_bytes),
            },
            3 => Self::Flushed,
            _ => return None,
        };
        *batch = rest;
        Some(entry)
    }

    /// The entries of a batch, up to the first invalid one.
    pub fn all(mut batch: &'a [u8]) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || Self::take(&mut batch))
    }
}

/// A place in a series of messages: the series, which no other one shares, and a number in it from 1 on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Position {
    pub series: u64,
    pub number: u64,
}

/// The head of a batch of changed keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ChangesHead {
    /// Each core has a series for each receiver.
    pub position: Position,
    pub core: u32,
    pub core_count: u32,
    /// The sender's clock, in milliseconds since 1970: all earlier changes of the core were sent.
    pub wall_ms: u64,
}

/// The body of a frame of [`Kind::PubSub`](super::frame::Kind::PubSub). Only for nodes of
/// [`VERSION_PUBSUB`](super::VERSION_PUBSUB).
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum PeerMessage {
    /// A batch of [`Entry::Message`].
    Messages(Vec<u8>),
    /// Topics, each with whether the sender wants it. The first of a series replaces all earlier series.
    Interest(Position, Vec<(Topic, bool)>),
    /// The answer to an interest: false when it does not follow the last one that the receiver knows.
    Taken(Position, bool),
    /// A batch of other entries; an empty one shows that the link works.
    Changes(ChangesHead, Vec<u8>),
}

impl PeerMessage {
    /// Its bytes.
    ///
    /// # Panics
    ///
    /// When it has 2 GiB.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        rkyv::api::high::to_bytes_in::<_, rancor::Error>(self, Vec::new())
            .expect("writing into memory does not fail")
    }

    /// Parses a message; the bytes need no alignment.
    ///
    /// # Errors
    ///
    /// [`Malformed`] on anything else.
    pub fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let mut aligned: AlignedVec = AlignedVec::with_capacity(bytes.len());
        aligned.extend_from_slice(bytes);
        rkyv::from_bytes::<Self, rancor::Error>(&aligned)
            .map_err(|_| Malformed("a message for subscribers cannot be read"))
    }
}

/// One message of each kind, with one entry of each.
#[cfg(test)]
pub(super) fn samples() -> (Vec<PeerMessage>, [Entry<'static>; 5]) {
    let message = |kind| Entry::Message { kind, channel: b"news", payload: b"hello" };
    let changed = |writer| Entry::Changed { key: b"key", writer };
    let entries = [
        message(TopicKind::Channel),
        message(TopicKind::Shard),
        changed(0),
        changed(9),
        Entry::Flushed,
    ];
    let mut batch = Vec::new();
    entries.iter().for_each(|entry| entry.push(&mut batch));
    let position = Position { series: 7, number: 2 };
    let kinds = [TopicKind::Channel, TopicKind::Pattern, TopicKind::Shard, TopicKind::Changes];
    let topics = kinds.map(|kind| (Topic { kind, name: b"n".to_vec() }, true)).to_vec();
    let head = ChangesHead { position, core: 1, core_count: 3, wall_ms: 5 };
    let messages = vec![
        PeerMessage::Messages(batch),
        PeerMessage::Interest(position, topics),
        PeerMessage::Taken(position, true),
        PeerMessage::Changes(head, Vec::new()),
    ];
    (messages, entries)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn messages_and_entries_come_back() {
        let (messages, entries) = samples();
        messages
            .iter()
            .for_each(|it| assert_eq!(PeerMessage::decode(&it.encode()).as_ref(), Ok(it)));
        assert!(
            matches!(&messages[0], PeerMessage::Messages(batch) if Entry::all(batch).eq(entries))
        );
    }

    proptest! {
        #[test]
        fn damaged_message_is_read_without_a_panic(which in 0_usize..4, at: prop::sample::Index, flip in 1_u8..) {
            let mut bytes = samples().0[which].encode();
            let at = at.index(bytes.len());
            bytes[at] ^= flip;
            if let Ok(PeerMessage::Messages(batch)) = PeerMessage::decode(&bytes) {
                prop_assert!(Entry::all(&batch).count() <= batch.len() / 9);
            }
        }
    }
}
