//! User-defined operations, such as `ZADD {zset} {rand:1-1000} {member}`.
//!
//! Whitespace separates arguments, and `;` separates commands. All commands of an operation are
//! sent together and count as one request. As in a shell, text in single quotes is literal, text in
//! double quotes may contain placeholders, and a backslash escapes the next character.
//!
//! | placeholder | expands to |
//! |---|---|
//! | `{key}`, `{key2}` to `{key9}` | keys that are drawn independently |
//! | `{hash}`, `{list}`, `{set}`, `{zset}`, `{stream}`, `{hash2}`, ... | the same for a [`Collection`](super::Collection) |
//! | `{member}` | a random field or member of the preceding collection |
//! | `{value}` | a value, with the element size of the preceding collection if there is one |
//! | `{rand:MIN-MAX}` | a random number, drawn for each occurrence |
//! | `{tag}` | the constant hash tag `{tag}` |
//! | `{tag:COUNT}` | one of `COUNT` hash tags. A key always has the same, which all keys of a request share |
//! | `{sha:FILE}` | the digest of a script, which is loaded before each run |

mod parse;
mod render;
#[cfg(test)]
mod tests;

use std::ops::RangeInclusive;

use super::CollectionType;

pub(super) use render::{Choices, Renderer};

const STRING_READS: &str = "get mget getrange getex getdel strlen";
const STRING_WRITES: &str = "set setex psetex mset getset";
const FOR_ANY_TYPE: &str =
    "copy del dump exists expire expireat persist pexpire pexpireat pttl touch ttl type unlink";

/// What a command expects of a numbered key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    String,
    AnyValue,
    /// It overwrites the key, so the key need not be loaded.
    Nothing,
    /// It may need another type, or no value.
    Unknown,
}

impl Need {
    fn of(command: &[Argument]) -> Self {
        let name = parse::command_name(command);
        let lists = [
            (STRING_READS, Self::String),
            (FOR_ANY_TYPE, Self::AnyValue),
            (STRING_WRITES, Self::Nothing),
        ];
        let found = lists.into_iter().find(|(names, _)| names.split(' ').any(|it| it == name));
        found.map_or(Self::Unknown, |it| it.1)
    }
}

/// The start of an argument such as `{tag:64}:{key}`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct KeyPrefix {
    tag_count: Option<u64>,
    text: String,
}

impl KeyPrefix {
    /// Returns the whole argument for the key with this index.
    pub(super) fn apply<'a>(&self, index: u64, key: &[u8], buffer: &'a mut Vec<u8>) -> &'a [u8] {
        let tag = self.tag_count.map(|count| format!("{{{}}}", index % count)).unwrap_or_default();
        *buffer = [tag.as_bytes(), self.text.as_bytes(), key].concat();
        buffer
    }
}

/// One or more commands with placeholders.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CustomCommand {
    /// The operation name used in the mix.
    pub name: String,
    /// The commands as given.
    pub text: String,
    /// Empty if the requests are encoded elsewhere, as those of traces and queues are.
    commands: Vec<Vec<Argument>>,
    /// The argument by which the request is routed.
    key: Argument,
    /// The sources of the scripts that `{sha:FILE}` refers to.
    scripts: Vec<Vec<u8>>,
    /// The count of `{tag:COUNT}`, or 1.
    tag_count: u64,
}

type Argument = Vec<Segment>;

/// A part of an argument. `ordinal` is 0 for `{key}` and 1 for `{key2}`. `position` distinguishes
/// the placeholders of an operation, so that each has its own random numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Segment {
    Literal(String),
    Key { ordinal: u8 },
    Collection { kind: CollectionType, ordinal: u8 },
    Member { kind: CollectionType, ordinal: u8, position: u64 },
    Value(Option<CollectionType>),
    Random { range: RangeInclusive<u64>, position: u64 },
    Tag,
}

impl CustomCommand {
    /// Parses `NAME=COMMAND[; COMMAND...]`.
    ///
    /// # Errors
    ///
    /// Returns a message if the syntax is invalid, a script cannot be read, or the commands would
    /// change the state of their connection.
    pub fn parse(text: &str) -> Result<Self, String> {
        let hint = "expected NAME=COMMAND, such as push=LPUSH {key} {value}";
        let (name, text) = text.split_once('=').ok_or(hint)?;
        let parse::Template { commands, scripts, tag_count } = parse::parse(text)?;
        Ok(Self {
            key: key_argument(&commands).cloned().unwrap_or_else(first_key),
            commands,
            scripts,
            tag_count: tag_count.unwrap_or(1),
            ..Self::label(name.trim(), text.trim())
        })
    }

    /// Names an operation whose requests are encoded elsewhere.
    pub(super) fn label(name: &str, text: &str) -> Self {
        let (name, text) = (name.to_owned(), text.to_owned());
        Self { name, text, commands: vec![], key: first_key(), scripts: vec![], tag_count: 1 }
    }

    /// Returns true if the commands refer to the workload's numbered keys.
    pub(crate) fn uses_keys(&self) -> bool {
        self.segments().any(|it| matches!(it, Segment::Key { .. }))
    }

    /// Returns each use of a numbered key, with the text that precedes it. That is `None` if anything follows the key.
    pub(super) fn key_uses(&self) -> impl Iterator<Item = (Need, Option<KeyPrefix>)> {
        let prefix_of = |argument: &Argument| {
            let tag_count = (argument[0] == Segment::Tag).then_some(self.tag_count);
            let text = match &argument[tag_count.iter().len()..] {
                [Segment::Key { .. }] => String::new(),
                [Segment::Literal(text), Segment::Key { .. }] => text.clone(),
                _ => return None,
            };
            Some(KeyPrefix { tag_count, text })
        };
        self.commands.iter().flat_map(move |command| {
            let has_key = |it: &&Argument| it.iter().any(|it| matches!(it, Segment::Key { .. }));
            command.iter().filter(has_key).map(move |it| (Need::of(command), prefix_of(it)))
        })
    }

    /// Returns the types of the collections that the commands refer to.
    pub(crate) fn collection_types(&self) -> impl Iterator<Item = CollectionType> {
        self.segments().filter_map(|it| match it {
            Segment::Collection { kind, .. } => Some(*kind),
            _ => None,
        })
    }

    pub(super) fn scripts(&self) -> &[Vec<u8>] {
        &self.scripts
    }

    fn segments(&self) -> impl Iterator<Item = &Segment> {
        self.commands.iter().flatten().flatten()
    }
}

fn first_key() -> Argument {
    vec![Segment::Key { ordinal: 0 }]
}

/// Returns the first argument with a key or a tag, or else the one that usually holds the key.
fn key_argument(commands: &[Vec<Argument>]) -> Option<&Argument> {
    let is_key = |it: &Segment| {
        matches!(it, Segment::Key { .. } | Segment::Collection { .. } | Segment::Tag)
    };
    let by_placeholder = commands.iter().flatten().find(|it| it.iter().any(is_key));
    by_placeholder
        .or_else(|| commands.iter().find_map(|it| it.get(key_position(&parse::command_name(it)))))
}

/// Returns the index of the first key of most commands. `name` is in lowercase.
pub(super) fn key_position(name: &str) -> usize {
    // The first key of a script follows its source and the key count.
    if name.starts_with("eval") || name.starts_with("fcall") { 3 } else { 1 }
}
