//! Classifies a logged command by its effect on the keyspace.
//!
//! Every write command of the command table is executed. The remaining commands either span
//! databases or operate on data types that GridKV does not store, for which only the written keys
//! matter.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use gridkv_cluster::WallTime;
use xxhash_rust::xxh3::xxh3_64;

use super::canonical::{Words, canonicalize};
use crate::commands::absent::{family_of, is_of_bundled_module};
use crate::commands::table::command_of;
use crate::commands::{Command, Flag, integer, is_word, text};
use crate::rdb::{NotRestored, restore};

/// The effect of a command. Keys are identified by argument position.
pub(super) enum Operation {
    None,
    Select(u64),
    FlushAll,
    FlushDatabase,
    FlushSlots(Vec<RangeInclusive<u16>>),
    SwapDatabases(u64, u64),
    Transfer(Transfer),
    /// A command of the table, with its keys.
    Execute(&'static Command, Vec<usize>),
    /// Afterwards these keys are absent or have the named type, which GridKV does not store.
    WriteOtherType(&'static str, Vec<usize>),
    /// Changes a HyperLogLog. That is a string to Redis, but GridKV cannot compute its bytes.
    WriteHyperLogLog(usize),
    /// A script or an unknown command, which may have written anything. It is assumed to have
    /// written `keys`, and those of `possible_keys` that exist.
    Opaque {
        keys: Vec<usize>,
        possible_keys: Vec<usize>,
    },
    Function,
}

/// `RENAME`, `RENAMENX`, `COPY` or `MOVE` of the key at position 1.
pub(super) struct Transfer {
    pub(super) target: usize,
    /// `None` for the selected database.
    pub(super) database: Option<u64>,
    pub(super) keeps_source: bool,
    pub(super) replaces_target: bool,
}

fn number<T: TryFrom<i64>>(word: &[u8]) -> Option<T> {
    integer(word).ok()?.try_into().ok()
}

impl Operation {
    /// Classifies a canonical command.
    pub(super) fn of(words: &Words) -> Self {
        let Some(name) = words.first() else { return Self::None };
        let known = Self::of_keyspace(words)
            .or_else(|| Self::of_table(words))
            .or_else(|| Self::of_other_type(&text(name), words));
        known.unwrap_or_else(|| Self::Opaque {
            keys: (1..words.len()).take(1).collect(),
            possible_keys: (2..words.len()).collect(),
        })
    }

    /// Classifies the commands that affect entire databases, move keys or manage functions.
    fn of_keyspace(words: &Words) -> Option<Self> {
        let rename =
            Transfer { target: 2, database: None, keeps_source: false, replaces_target: false };
        Some(match (&words[0][..], &words[1..]) {
            // Later commands must not be attributed to the previous database.
            (b"select", [database]) => Self::Select(number(database).unwrap_or(u64::MAX)),
            (b"flushall", _) => Self::FlushAll,
            (b"flushdb", _) => Self::FlushDatabase,
            (b"swapdb", [one, other]) => Self::SwapDatabases(number(one)?, number(other)?),
            (b"cluster", [action, slot, ..]) if is_word(action, "FLUSHSLOT") => {
                Self::FlushSlots(vec![number(slot)?..=number(slot)?])
            }
            (b"trimslots", [_, _, bounds @ ..]) => {
                let range = |[first, last]: &[Vec<u8>; 2]| Some(number(first)?..=number(last)?);
                Self::FlushSlots(bounds.as_chunks().0.iter().map(range).collect::<Option<_>>()?)
            }
            (b"rename", [_, _]) => Self::Transfer(Transfer { replaces_target: true, ..rename }),
            (b"renamenx", [_, _]) => Self::Transfer(rename),
            (b"move", [_, database, options @ ..]) => Self::Transfer(Transfer {
                target: 1,
                database: Some(number(database)?),
                replaces_target: options.iter().any(|word| is_word(word, "REPLACE")),
                ..rename
            }),
            (b"copy", [_, _, options @ ..]) => {
                let database = options.windows(2).rfind(|pair| is_word(&pair[0], "DB"));
                Self::Transfer(Transfer {
                    database: database.and_then(|pair| number(&pair[1])),
                    keeps_source: true,
                    replaces_target: options.iter().any(|word| is_word(word, "REPLACE")),
                    ..rename
                })
            }
            (b"function", _) => Self::Function,
            (b"script", _) => Self::None,
            _ => return None,
        })
    }

    /// Classifies a command of the command table.
    fn of_table(words: &Words) -> Option<Self> {
        let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
        let command = command_of(words[0], || words.get(1).copied());
        let command = command.filter(|command| !command.has(Flag::Internal))?;
        if !command.has(Flag::Write) {
            return Some(Self::None);
        }
        let mut keys = command.name_and_key_places(&words);
        keys.retain(|at| *at >= command.keys.first);
        if command.is_script() {
            return Some(Self::Opaque { keys, possible_keys: Vec::new() });
        }
        let is_executable = command.runs_in_transaction() && command.takes(words.len());
        (is_executable && !keys.is_empty()).then_some(Self::Execute(command, keys))
    }

    /// Classifies a command on a data type that GridKV does not store.
    fn of_other_type(name: &str, words: &Words) -> Option<Self> {
        let kind = match family_of(name) {
            Some("HyperLogLogs") => {
                let key = if name == "pfdebug" { 2 } else { 1 };
                return (key < words.len()).then_some(Self::WriteHyperLogLog(key));
            }
            Some("geospatial indexes") => "sorted set",
            Some(family) => family.trim_end_matches('s'),
            None if name == "sort" => "list",
            None if is_of_bundled_module(name) => "module value",
            None => return None,
        };
        let mut keys = match name {
            "lmove" | "blmove" | "rpoplpush" | "brpoplpush" | "smove" => vec![1, 2],
            "xgroup" => vec![2],
            "sort" => store_target(words, 2),
            "georadius" => store_target(words, 6),
            "georadiusbymember" => store_target(words, 5),
            "json.mset" | "ts.madd" => (1..words.len()).step_by(3).collect(),
            // These commands create no key, and their first argument is not a key.
            "lmpop" | "blmpop" | "zmpop" | "bzmpop" | "xreadgroup" => Vec::new(),
            _ if name.starts_with("ft.") => Vec::new(),
            _ => vec![1],
        };
        keys.retain(|at| *at < words.len());
        Some(Self::WriteOtherType(kind, keys))
    }

    fn key_positions(self) -> Vec<usize> {
        match self {
            Self::Transfer(transfer) => vec![1, transfer.target],
            Self::Execute(_, keys) | Self::WriteOtherType(_, keys) => keys,
            Self::WriteHyperLogLog(key) => vec![key],
            Self::Opaque { keys, possible_keys } => [keys, possible_keys].concat(),
            _ => Vec::new(),
        }
    }
}

/// Returns the position of the key after the last `STORE` option, searching from position `at`.
fn store_target(words: &Words, mut at: usize) -> Vec<usize> {
    let mut target = Vec::new();
    while let Some(word) = words.get(at) {
        let stores = is_word(word, "STORE") || is_word(word, "STOREDIST");
        if stores {
            target = vec![at + 1];
        }
        at += 1 + usize::from(stores || is_word(word, "BY") || is_word(word, "GET"));
    }
    target
}

/// Returns the type in the payload of a failed `RESTORE`, if it failed because GridKV does not
/// store that type.
pub(super) fn restored_type(words: &Words, value_bytes_max: usize) -> Option<&'static str> {
    match (&words[0][..], words.get(3)) {
        (b"restore", Some(payload)) => match restore(payload, value_bytes_max) {
            Err(NotRestored::Other(kind)) => Some(kind),
            _ => None,
        },
        _ => None,
    }
}

/// The keys that the commands of a log refer to, in any database. The other keys of a dump are not
/// replayed and use no memory.
///
/// Stores an 8-byte hash per key. A collision merely loads a key that was not needed.
#[derive(Debug, Default)]
pub struct TouchedKeys(BTreeSet<u64>);

impl TouchedKeys {
    /// Adds the keys of a logged command.
    pub fn add(&mut self, mut words: Vec<Vec<u8>>) {
        canonicalize(&mut words, WallTime::EPOCH);
        let positions = Operation::of(&words).key_positions();
        self.0.extend(positions.into_iter().map(|at| xxh3_64(&words[at])));
    }

    /// Returns true if a command may refer to `key`. `O(log n)`.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.0.contains(&xxh3_64(key))
    }
}
