//! Classifies a logged command by its effect on the keyspace.
//!
//! Every write command of the command table is executed. The remaining commands either span
//! databases or operate on data types that GridKV does not store, for which only the written keys
//! matter.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use gridkv_cluster::WallTime;
use gridkv_core::commands::table::lookup;
use gridkv_core::commands::unsupported::{data_type_of, is_module_command};
use gridkv_core::exec::{
    Command, Flag, KeySearch, is_keyword, option_positions, parse_number, text,
};
use gridkv_core::rdb::{RestoreError, restore};
use xxhash_rust::xxh3::xxh3_64;

use super::canonical::{Args, canonicalize};

/// The effect of a command. Keys are identified by argument position.
pub(super) enum Operation {
    Noop,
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
    /// Changes these keys, whose types GridKV stores, in a way that it cannot compute.
    WriteInexact(Vec<usize>),
    /// A script or an unknown command, which may have written anything. It is assumed to have
    /// written `keys`, and those of `possible_keys` that exist.
    Opaque {
        keys: Vec<usize>,
        possible_keys: Vec<usize>,
    },
    Function,
    /// A step of an atomic slot migration.
    SyncSlots,
}

/// `RENAME`, `RENAMENX`, `COPY` or `MOVE` of the key at position 1.
pub(super) struct Transfer {
    /// The position of the target key.
    pub(super) target: usize,
    /// `None` for the selected database.
    pub(super) database: Option<u64>,
    pub(super) keeps_source: bool,
    pub(super) replaces_target: bool,
}

impl Operation {
    /// Classifies a canonical command.
    pub(super) fn classify(args: &Args) -> Self {
        let Some(name) = args.first() else { return Self::Noop };
        let classified = Self::classify_keyspace(args)
            .or_else(|| Self::classify_supported(args))
            .or_else(|| Self::classify_other_type(&text(name), args));
        classified.unwrap_or_else(|| Self::Opaque {
            keys: (1..args.len()).skip((name == b"pfdebug").into()).take(1).collect(),
            possible_keys: (2..args.len()).collect(),
        })
    }

    /// Classifies the commands that affect entire databases, move keys or manage functions.
    fn classify_keyspace(args: &Args) -> Option<Self> {
        let rename =
            Transfer { target: 2, database: None, keeps_source: false, replaces_target: false };
        Some(match (&args[0][..], &args[1..]) {
            // Later commands must not be attributed to the previous database.
            (b"select", [database]) => Self::Select(parse_number(database).unwrap_or(u64::MAX)),
            (b"flushall", _) => Self::FlushAll,
            (b"flushdb", _) => Self::FlushDatabase,
            (b"swapdb", [a, b]) => Self::SwapDatabases(parse_number(a)?, parse_number(b)?),
            (b"cluster", [action, slot, ..]) if is_keyword(action, "FLUSHSLOT") => {
                Self::FlushSlots(vec![parse_number(slot).map(|it| it..=it)?])
            }
            (b"cluster", [action, ..]) if is_keyword(action, "SYNCSLOTS") => Self::SyncSlots,
            (b"trimslots", [_, _, bounds @ ..]) => {
                let range =
                    |[first, last]: &[Vec<u8>; 2]| Some(parse_number(first)?..=parse_number(last)?);
                Self::FlushSlots(bounds.as_chunks().0.iter().map(range).collect::<Option<_>>()?)
            }
            (b"rename", [_, _]) => Self::Transfer(Transfer { replaces_target: true, ..rename }),
            (b"renamenx", [_, _]) => Self::Transfer(rename),
            (b"move", [_, database, options @ ..]) => Self::Transfer(Transfer {
                target: 1,
                database: Some(parse_number(database)?),
                replaces_target: options.iter().any(|arg| is_keyword(arg, "REPLACE")),
                ..rename
            }),
            (b"copy", [_, _, options @ ..]) => {
                let database = options.windows(2).rfind(|pair| is_keyword(&pair[0], "DB"));
                Self::Transfer(Transfer {
                    database: database.and_then(|pair| parse_number(&pair[1])),
                    keeps_source: true,
                    replaces_target: options.iter().any(|arg| is_keyword(arg, "REPLACE")),
                    ..rename
                })
            }
            (b"function", _) => Self::Function,
            (b"script", _) => Self::Noop,
            _ => return None,
        })
    }

    /// Classifies a command of the command table.
    fn classify_supported(args: &Args) -> Option<Self> {
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        let command = lookup(&args).filter(|command| !command.has(Flag::Internal))?;
        if !command.has(Flag::Write) {
            return Some(Self::Noop);
        }
        let keys: Vec<_> = command.key_positions(&args).collect();
        // The keys that the patterns of `SORT` refer to are not loaded.
        let has_pattern = |name| {
            option_positions(&args, 2, name)
                .any(|at| args.get(at + 1).is_some_and(|it| it.contains(&b'*')))
        };
        if command.keys.search == KeySearch::Store && (has_pattern("BY") || has_pattern("GET")) {
            return Some(Self::WriteInexact(keys.into_iter().skip(1).collect()));
        }
        if has_other_result(&args) {
            let uses = keys.into_iter().zip(command.key_uses(&args));
            return Some(Self::WriteInexact(
                uses.filter(|it| it.1.1.writes).map(|it| it.0).collect(),
            ));
        }
        if command.is_script() {
            return Some(Self::Opaque { keys, possible_keys: Vec::new() });
        }
        let is_executable = command.runs_in_transaction() && command.accepts_arity(args.len());
        (is_executable && !keys.is_empty()).then_some(Self::Execute(command, keys))
    }

    /// Classifies a command on a data type that GridKV does not store.
    fn classify_other_type(name: &str, args: &Args) -> Option<Self> {
        let kind = match data_type_of(name) {
            Some(family) => family.trim_end_matches('s'),
            None if is_module_command(name) => "module value",
            None => return None,
        };
        let mut keys = match name {
            "json.mset" | "ts.madd" => (1..args.len()).step_by(3).collect(),
            // These commands create no key, and their first argument is not a key.
            _ if name.starts_with("ft.") => Vec::new(),
            _ => vec![1],
        };
        keys.retain(|at| *at < args.len());
        Some(Self::WriteOtherType(kind, keys))
    }

    fn key_positions(self) -> Vec<usize> {
        match self {
            Self::Transfer(transfer) => vec![1, transfer.target],
            Self::Execute(_, keys) | Self::WriteOtherType(_, keys) => keys,
            Self::WriteInexact(keys) => keys,
            Self::Opaque { keys, possible_keys } => [keys, possible_keys].concat(),
            _ => Vec::new(),
        }
    }
}

/// Returns true for the writes whose result in GridKV differs from the source's on purpose. See `differences.md`.
fn has_other_result(args: &[&[u8]]) -> bool {
    let mut limits = args.get(5..).unwrap_or_default().windows(2);
    match args[0] {
        // Ties, the rounding of distances and the edges of the map depend on the server.
        b"geosearchstore" | b"georadius" | b"georadiusbymember" => true,
        b"zrangestore" => limits.any(|it| is_keyword(it[0], "LIMIT") && it[1].starts_with(b"-")),
        b"bitfield" => {
            let is_extreme = |it: &&[u8]| parse_number(it).is_some_and(|it: i64| it < i64::MIN / 2);
            args.iter().any(|it| is_keyword(it, "SAT")) && args.iter().any(is_extreme)
        }
        _ => false,
    }
}

/// Returns the position of the sorted set in which a command selects a range of names. That range is unspecified
/// unless all scores are equal.
pub(super) fn ranged_by_name(args: &Args) -> Option<usize> {
    match &args[0][..] {
        b"zremrangebylex" => Some(1),
        b"zrangestore" if args.iter().skip(5).any(|it| is_keyword(it, "BYLEX")) => Some(2),
        _ => None,
    }
}

/// Returns the name of a command for a message.
pub(super) fn printable_name(args: &Args) -> String {
    text(&args[0][..args[0].len().min(64)]).to_uppercase()
}

/// Returns the type in the payload of a failed `RESTORE`, if it failed because GridKV does not
/// store that type.
pub(super) fn restored_type(args: &Args, value_bytes_max: usize) -> Option<&'static str> {
    let payload = args.get(3).filter(|_| args[0] == b"restore")?;
    match restore(payload, value_bytes_max) {
        Err(RestoreError::UnsupportedType(kind)) => Some(kind),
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
    pub fn add(&mut self, mut args: Vec<Vec<u8>>) {
        canonicalize(&mut args, WallTime::EPOCH);
        let positions = Operation::classify(&args).key_positions();
        self.0.extend(positions.into_iter().map(|at| xxh3_64(&args[at])));
    }

    /// Returns true if a command may refer to `key`. `O(log n)`.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.0.contains(&xxh3_64(key))
    }
}
