//! Keyspace events as messages of [`TopicKind::Events`], and the setting that selects them.
//!
//! ```text
//!   payload:  | class, a letter | event name | space | stored key |
//! ```
//!
//! A core subscribes to the topic while events are enabled on its node and one of its clients may
//! want them. While the topic has a subscriber, all nodes generate events, and the subscriber's
//! core filters them by its own setting. Only the class `n` is requested separately, because it makes
//! every write read its key. [`crate::exec::events`] names the events of commands.

use std::fmt;
use std::str::FromStr;

use super::{Entry, Topic, TopicKind};

pub(super) const TOPIC: Topic = Topic { kind: TopicKind::Events, name: Vec::new() };

/// The letters of `notify-keyspace-events`. `A` stands for all but the last three.
const LETTERS: &[u8] = b"g$lshzxetdnKE";
const ALL_CLASSES: u16 = (1 << (LETTERS.len() - 3)) - 1;
/// The bits of the classes, including `n`. Those of the channels follow.
const CLASS_BITS: u16 = (1 << (LETTERS.len() - 2)) - 1;

/// The value of `notify-keyspace-events`: classes of events, and the channels that report them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventFlags(pub(super) u16);

fn bit(letter: u8) -> Option<u16> {
    LETTERS.iter().position(|it| *it == letter).map(|at| 1 << at)
}

impl EventFlags {
    /// Returns true if the setting includes a letter other than `A`.
    #[must_use]
    pub fn has(self, letter: u8) -> bool {
        bit(letter).is_some_and(|bit| self.0 & bit != 0)
    }

    /// Returns true if commands can have events, apart from expiries and evictions.
    pub(super) fn covers_commands(self) -> bool {
        self.is_enabled() && b"g$lshztn".iter().any(|class| self.has(*class))
    }

    /// Returns true if the commands of a node with this setting generate the events of `class`. A node
    /// without events generates all classes for the subscribers of others.
    pub(crate) fn generates(self, class: u8) -> bool {
        !self.is_enabled() || self.has(class)
    }

    pub(super) const fn is_enabled(self) -> bool {
        self.0 & CLASS_BITS != 0 && self.0 > CLASS_BITS
    }
}

impl FromStr for EventFlags {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let add =
            |bits, letter| Some(bits | if letter == b'A' { ALL_CLASSES } else { bit(letter)? });
        text.bytes().try_fold(0, add).map(Self).ok_or("expected letters of Ag$lshzxetdnKE")
    }
}

impl fmt::Display for EventFlags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let has_all = self.0 & ALL_CLASSES == ALL_CLASSES;
        let (classes, letters) = if has_all { ("A", &b"nKE"[..]) } else { ("", LETTERS) };
        f.write_str(classes)?;
        let mut present = letters.iter().filter(|it| self.has(**it));
        present.try_for_each(|letter| write!(f, "{}", char::from(*letter)))
    }
}

/// Something that has happened to a key.
#[derive(Clone, Copy)]
pub(crate) struct Event<'a> {
    pub(crate) class: u8,
    pub(crate) name: &'a [u8],
    pub(crate) key: &'a [u8],
}

impl<'a> Event<'a> {
    /// Stands for the events that a transaction had no room for. Its class is not a valid letter.
    pub(crate) const LOSS: Self = Self { class: b'!', name: b"", key: b"" };

    pub(super) const fn expired(key: &'a [u8]) -> Self {
        Self { class: b'x', name: b"expired", key }
    }

    pub(super) fn payload(self) -> Vec<u8> {
        [&[self.class], self.name, b" ", self.key].concat()
    }

    /// Appends the event to a batch of entries.
    pub(crate) fn encode(self, entries: &mut Vec<u8>) {
        let payload = &self.payload();
        Entry::Message { kind: TopicKind::Events, channel: &[], payload }.encode(entries);
    }

    pub(super) fn decode(payload: &'a [u8]) -> Option<Self> {
        let (class, rest) = payload.split_first()?;
        let mut parts = rest.splitn(2, |byte| *byte == b' ');
        Some(Self { class: *class, name: parts.next()?, key: parts.next()? })
    }
}
