//! How commands access their keys, in the terms of the Redis key specifications.
//!
//! ACL checks, `COMMAND INFO` and `COMMAND GETKEYSANDFLAGS` all use this module.

use gridkv_cluster::model::token::database::{NAMELESS_KEY, name_of};
use gridkv_cluster::model::token::hidden;

use gridkv_cluster::wire::pubsub::TopicKind;

use super::effects::Effects;
use super::{Command, Flag, KeySearch, KeySpec, Run};
use crate::replies::Gather;

/// The name of the key that stands for the database of a script without keys.
pub(crate) const ANCHOR: &[u8] = hidden::PREFIX;

/// Returns true if `key` only identifies the database of a script.
pub fn is_anchor(key: &[u8]) -> bool {
    name_of(key) == ANCHOR || key == NAMELESS_KEY
}

/// How a command accesses one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyUse {
    /// The Redis flags: `RO`, `RW`, `OW` or `RM`, followed by the detail flags.
    pub flags: &'static [&'static str],
    /// True if the command can reveal information about the value.
    pub reads: bool,
    /// True if the command can change the key.
    pub writes: bool,
}

impl KeyUse {
    const fn write_only(flags: &'static [&'static str]) -> Self {
        Self { flags, reads: false, writes: true }
    }
}

/// Checks the existence or metadata of a key. Any permission on the key is sufficient.
const METADATA: KeyUse = KeyUse { flags: &["RO"], reads: false, writes: false };
pub(crate) const READ: KeyUse = KeyUse { flags: &["RO", "access"], reads: true, writes: false };
/// Replaces the value.
const SET: KeyUse = KeyUse::write_only(&["OW", "update"]);
/// Sets the value if the key is absent.
const ADD: KeyUse = KeyUse::write_only(&["OW", "insert"]);
const APPEND: KeyUse = KeyUse::write_only(&["RW", "insert"]);
/// Modifies the record without returning its value.
const CHANGE: KeyUse = KeyUse::write_only(&["RW", "update"]);
/// Modifies the value and returns it.
const UPDATE: KeyUse = KeyUse { flags: &["RW", "access", "update"], reads: true, writes: true };
const DELETE: KeyUse = KeyUse::write_only(&["RM", "delete"]);
/// Removes part of the value.
const REMOVE: KeyUse = KeyUse::write_only(&["RW", "delete"]);
/// Returns the value and removes it.
const TAKE: KeyUse = KeyUse { flags: &["RW", "access", "delete"], reads: true, writes: true };

/// The accesses to a command's leading keys, in order. The last entry applies to all remaining
/// keys.
pub(crate) type KeyUses = &'static [KeyUse];

pub(crate) const READS_METADATA: KeyUses = &[METADATA];
pub(crate) const READS: KeyUses = &[READ];
pub(crate) const SETS: KeyUses = &[SET];
pub(crate) const ADDS: KeyUses = &[ADD];
pub(crate) const APPENDS: KeyUses = &[APPEND];
pub(crate) const CHANGES: KeyUses = &[CHANGE];
pub(crate) const UPDATES: KeyUses = &[UPDATE];
pub(crate) const DELETES: KeyUses = &[DELETE];
pub(crate) const REMOVES: KeyUses = &[REMOVE];
pub(crate) const CHANGES_AND_REMOVES: KeyUses = &[KeyUse::write_only(&["RW", "update", "delete"])];
pub(crate) const TAKES: KeyUses = &[TAKE];
pub(crate) const COPIES: KeyUses = &[READ, SET];
pub(crate) const COMBINES: KeyUses = &[SET, READ];
pub(crate) const MOVES: KeyUses = &[TAKE, APPEND];
pub(crate) const MERGES: KeyUses = &[KeyUse { flags: &["RW", "access", "insert"], ..UPDATE }, READ];
pub(crate) const RENAMES: KeyUses = &[TAKE, SET];
pub(crate) const RENAMES_NEW: KeyUses = &[TAKE, ADD];
// Valkey's flags for these do not imply the permissions that the commands need.
pub(crate) const COUNTS: KeyUses = &[KeyUse { flags: &["RW", "access"], ..READ }];
pub(crate) const READS_AND_EXPIRES: KeyUses = &[KeyUse { flags: &["RW", "access"], ..UPDATE }];
pub(crate) const COMPARES_AND_DELETES: KeyUses = &[KeyUse { flags: DELETE.flags, ..TAKE }];
/// A shard channel or a cursor, by which clients route a request as if it were a key.
const ROUTING_ONLY: KeyUse = KeyUse { flags: &["not_key"], ..METADATA };

/// Determines from the arguments of a request how it accesses its key.
pub(crate) type KeyUsesFn = fn(&[&[u8]]) -> KeyUses;

/// How a command accesses its keys.
#[derive(Clone, Copy)]
pub struct AccessSpec {
    /// The broadest access that the command may need.
    pub(crate) broadest: KeyUses,
    /// Set for single-key commands whose access depends on their arguments.
    pub by_args: Option<KeyUsesFn>,
}

/// A run of keys that a command accesses in the same way.
#[derive(Debug, PartialEq, Eq)]
pub struct KeySeries {
    /// The access to each key of the run.
    pub key_use: KeyUse,
    /// The position of the first key. The command name is at position 0.
    pub first: usize,
    /// The position of the last key relative to the first. Negative numbers count from the end of
    /// the request.
    pub last: isize,
    /// Replaces `first` and `last` if the positions depend on the arguments.
    pub search: KeySearch,
    /// The option that precedes the key, for [`KeySearch::RadiusStore`].
    pub keyword: &'static str,
}

impl Command {
    /// Returns the keys of a request, each with the access that the request makes to it.
    pub fn key_uses<'w>(
        &self,
        args: &[&'w [u8]],
    ) -> impl Iterator<Item = (&'w [u8], KeyUse)> + use<'w> {
        let uses = self.uses.by_args.map_or(self.uses.broadest, |by_args| by_args(args));
        let keys = self.key_args(args).into_iter().enumerate();
        keys.map(move |(index, key)| (key, uses[index.min(uses.len() - 1)]))
    }

    /// Like [`Command::effects`], but considers the type in the payload of `RESTORE`.
    #[inline]
    pub fn effects_of(&self, args: &[&[u8]]) -> Effects {
        /// The RDB types of lists, sorted sets and streams.
        const ANNOUNCING_TYPES: [u8; 13] = [1, 10, 14, 18, 3, 5, 12, 17, 15, 19, 21, 26, 27];
        let announces = self.effects == Effects::UNTYPED
            && self.has(Flag::BlindWrite)
            && matches!(args.get(3), Some([kind, ..]) if ANNOUNCING_TYPES.contains(kind));
        if announces { Effects::ANNOUNCEMENT } else { self.effects }
    }

    /// Returns how to collect the reply when it comes from a single core.
    pub fn gather(&self, args: &[&[u8]]) -> Gather {
        let uses = self.uses.by_args.map_or(self.uses.broadest, |by_args| by_args(args));
        if uses.iter().any(|it| it.reads) { Gather::Value } else { Gather::One }
    }

    /// Returns true if the reply can be many times larger than any value. A client may have only
    /// one such request in flight.
    #[inline]
    pub fn may_outgrow_values(&self, args: &[&[u8]]) -> bool {
        let repeats_names = || {
            let mut names = args.to_vec();
            names.sort_unstable();
            names.windows(2).any(|pair| pair[0] == pair[1])
        };
        if args.len() <= 2 || (args.len() <= 16 && self.has(Flag::Fast)) {
            return false;
        }
        (self.has(Flag::RepeatsAtRandom) && args[2].starts_with(b"-"))
            || (self.has(Flag::RepeatsFields) && repeats_names())
    }

    /// Returns true if the reply can hold a whole collection. A client may have only a few such
    /// requests in flight.
    #[inline]
    pub fn may_return_collection(&self) -> bool {
        !self.has(Flag::Fast)
            && self.has(Flag::ReadOnly)
            && !matches!(self.group, "string" | "bitmap")
    }

    /// Returns the key specifications, for clients that locate the keys themselves.
    pub fn key_series(&self) -> Vec<KeySeries> {
        let KeySpec { first, last, step, search } = self.listed_keys();
        let uses = if first == self.keys.first { self.uses.broadest } else { &[ROUTING_ONLY] };
        let series = |(index, key_use): (usize, &KeyUse)| {
            let is_last = index + 1 == uses.len();
            let start = first + index * step;
            // Convert an absolute position into one relative to the first key.
            let distance = if last < 0 { last } else { (last - start.cast_signed()).max(0) };
            let (last, search) = if is_last { (distance, search) } else { (0, KeySearch::None) };
            KeySeries { key_use: *key_use, first: start, last, search, keyword: "STORE" }
        };
        let mut all: Vec<_> = uses.iter().enumerate().map(series).collect();
        if matches!(self.name, "sort" | "sort_ro") {
            // The keys that the patterns of `BY` and `GET` name.
            all.insert(1, KeySeries { key_use: READ, search: KeySearch::Store, ..all[0] });
        }
        if matches!(search, KeySearch::RadiusStore(_)) {
            all.push(KeySeries { keyword: "STOREDIST", ..all[1] });
        }
        all
    }

    /// Returns the positions of the arguments by which clients route a request.
    pub fn listed_keys(&self) -> KeySpec {
        let up_to = |last| KeySpec { first: 1, last, step: 1, search: KeySearch::None };
        match self.run {
            Run::Publish(TopicKind::Shard) => up_to(1),
            Run::Subscribe(TopicKind::Shard) | Run::Unsubscribe(TopicKind::Shard) => up_to(-1),
            Run::Task if self.name == "clusterscan" => up_to(1),
            _ => self.keys,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Flag;
    use crate::commands::table::{all, lookup};

    fn uses(request: &str) -> Vec<String> {
        let args: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
        let key_uses = lookup(&args).unwrap().key_uses(&args);
        key_uses.map(|(key, it)| format!("{} {}", key.escape_ascii(), it.flags.join(" "))).collect()
    }

    #[test]
    fn key_access_depends_on_position_and_arguments() {
        for (request, expected) in [
            ("COPY a b", &["a RO access", "b OW update"][..]),
            ("BITOP AND a b c", &["a OW update", "b RO access", "c RO access"]),
            ("MSET a 1 b 2", &["a OW update", "b OW update"]),
            ("SET a get", &["a OW update"]),
            ("SET a 1 EX 9 get", &["a RW access update"]),
            ("SET a 1 IFEQ 2", &["a RW access update"]),
            ("BITFIELD a GET u8 0 GET u8 8", &["a RO access"]),
            ("BITFIELD a OVERFLOW SAT GET u8 0 SET u8 0 1", &["a RW access update"]),
            ("BITFIELD a GET u8", &["a RW access update"]),
            ("ZUNIONSTORE a 1 b WEIGHTS 2", &["a OW update", "b RO access"]),
            ("XREADGROUP GROUP streams c STREAMS a b > >", &["a RO access", "b RO access"]),
            ("SORT a STORE b STORE c BY store ALPHA", &["a RO access", "c OW update"]),
            (
                "GEORADIUSBYMEMBER a store 1 m STORE b STOREDIST store",
                &["a RO access", "store OW update"],
            ),
            ("EVAL x 1 a b", &["a RW access update"]),
        ] {
            assert_eq!(uses(request), expected, "{request}");
        }
    }

    #[test]
    fn table_gives_each_key_a_use() {
        for command in all() {
            let uses = command.uses.broadest;
            assert_eq!(command.keys.first > 0, !uses.is_empty(), "{}", command.name);
            let writes = uses.iter().any(|it| it.writes);
            assert!(!writes || command.has(Flag::Write), "{}", command.name);
        }
    }
}
