//! The command table and lookup by name.

#[cfg(feature = "commands")]
mod collections;
mod description;
#[cfg(feature = "commands")]
mod keys;
#[cfg(feature = "commands")]
mod row;
#[cfg(feature = "commands")]
mod server;

use std::sync::LazyLock;

use crate::exec::{Command, Flag, Run};

/// The table is empty in builds that serve no clients.
#[cfg(not(feature = "commands"))]
pub static ALL: &[Command] = &[];

/// All commands, containers and subcommands (`container|subcommand`), sorted by name.
#[cfg(feature = "commands")]
pub static ALL: &[Command] = &{
    const BASIC_COUNT: usize = keys::ROWS.len() + server::ROWS.len();
    let basic = merge::<BASIC_COUNT>(keys::ROWS, server::ROWS);
    merge::<{ BASIC_COUNT + collections::ROWS.len() }>(&basic, collections::ROWS)
};

/// The commands that access rules can name.
#[cfg(feature = "commands")]
pub static RULE_NAMES: crate::acl::rules::RuleNames = crate::acl::rules::RuleNames {
    commands: ALL,
    is_unsupported: super::unsupported::is_unsupported,
};

/// Merges two sorted tables with `N` rows in total.
const fn merge<const N: usize>(left: &[Command], right: &[Command]) -> [Command; N] {
    const fn precedes(left: &[u8], right: &[u8]) -> bool {
        match (left, right) {
            ([a, left @ ..], [b, right @ ..]) => *a < *b || (*a == *b && precedes(left, right)),
            _ => left.is_empty(),
        }
    }
    let (mut rows, mut i, mut j) = ([left[0]; N], 0, 0);
    while i + j < N {
        if j == right.len()
            || (i < left.len() && precedes(left[i].name.as_bytes(), right[j].name.as_bytes()))
        {
            rows[i + j] = left[i];
            i += 1;
        } else {
            rows[i + j] = right[j];
            j += 1;
        }
    }
    rows
}

/// Size of the lookup table: a power of two, several times the number of commands.
const SLOT_COUNT: usize = 1_024;

type NameBucket = Option<(u128, &'static Command)>;

/// Open-addressing hash table of the top-level commands, keyed by packed name.
static BY_NAME: LazyLock<Box<[NameBucket]>> = LazyLock::new(|| {
    let mut slots = vec![None; SLOT_COUNT].into_boxed_slice();
    let mut commands: Vec<_> = top_level().collect();
    // The shortest names, which include GET and SET, win collisions.
    commands.sort_by_key(|command| command.name.len());
    for command in commands {
        let Some(name) = pack(command.name.as_bytes()) else { continue };
        let mut slot = home_slot(name);
        while slots[slot].is_some() {
            slot = (slot + 1) % SLOT_COUNT;
        }
        slots[slot] = Some((name, command));
    }
    slots
});

/// The few top-level commands whose names are too long for [`pack`].
static LONG_NAMED: LazyLock<Box<[&'static Command]>> =
    LazyLock::new(|| top_level().filter(|it| pack(it.name.as_bytes()).is_none()).collect());

fn top_level() -> impl Iterator<Item = &'static Command> {
    ALL.iter().filter(|command| !command.name.contains('|'))
}

#[cold]
#[inline(never)]
fn find_long(name: &[u8]) -> Option<&'static Command> {
    LONG_NAMED.iter().copied().find(|command| name.eq_ignore_ascii_case(command.name.as_bytes()))
}

/// Packs a name of at most 16 bytes into a case-insensitive integer.
#[inline]
fn pack(name: &[u8]) -> Option<u128> {
    const LOWER: u128 = u128::from_ne_bytes([0x20; 16]);
    let len = name.len();
    // Use two possibly overlapping loads. Reading back a short copy would stall the CPU.
    let packed = match len {
        1 => u128::from(name[0]),
        2..4 => {
            let first = u16::from_le_bytes(*name.first_chunk()?);
            let last = u16::from_le_bytes(*name.last_chunk()?);
            u128::from(first) | u128::from(last) << (8 * (len - 2))
        }
        4..8 => {
            let first = u32::from_le_bytes(*name.first_chunk()?);
            let last = u32::from_le_bytes(*name.last_chunk()?);
            u128::from(first) | u128::from(last) << (8 * (len - 4))
        }
        8..=16 => {
            let first = u64::from_le_bytes(*name.first_chunk()?);
            let last = u64::from_le_bytes(*name.last_chunk()?);
            u128::from(first) | u128::from(last) << (8 * (len - 8))
        }
        _ => return None,
    };
    // The mask turns only letters into letters, so no other name can match a command name.
    let mask = u128::MAX >> (128 - 8 * len);
    Some(packed | (LOWER & mask))
}

/// Returns the slot at which probing for `name` starts (Fibonacci hashing).
#[inline]
#[expect(clippy::cast_possible_truncation, reason = "truncation is part of the hash")]
fn home_slot(name: u128) -> usize {
    let folded = (name as u64) ^ ((name >> 64) as u64);
    (folded.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - SLOT_COUNT.ilog2())) as usize
}

/// Returns the top-level command with this name, ignoring case.
#[inline]
pub fn find(name: &[u8]) -> Option<&'static Command> {
    let Some(name) = pack(name) else { return find_long(name) };
    let slots = &*BY_NAME;
    let mut slot = home_slot(name);
    while let Some((packed_name, command)) = slots[slot] {
        if packed_name == name {
            return Some(command);
        }
        slot = (slot + 1) % SLOT_COUNT;
    }
    None
}

/// Returns the command of a request. For a container, returns the subcommand, or the container
/// itself if the subcommand is unknown.
#[inline]
pub fn resolve<'a>(
    name: &[u8],
    subcommand: impl FnOnce() -> Option<&'a [u8]>,
) -> Option<&'static Command> {
    let command = find(name)?;

    if matches!(command.run, Run::Container) || command.has(Flag::Subcommands) {
        return Some(find_subcommand(command, subcommand()).unwrap_or(command));
    }
    Some(command)
}

/// Like [`resolve`], given all arguments of the request.
#[inline]
pub fn lookup(args: &[&[u8]]) -> Option<&'static Command> {
    resolve(args.first()?, || args.get(1).copied())
}

fn find_subcommand(container: &Command, subcommand: Option<&[u8]>) -> Option<&'static Command> {
    let subcommand = subcommand?;
    ALL[index_of(container)..].iter().find(|command| {
        command.name.split_once('|').is_some_and(|(parent, child)| {
            parent == container.name && subcommand.eq_ignore_ascii_case(child.as_bytes())
        })
    })
}

/// Returns the command or subcommand with exactly this name, as in `xgroup|create`.
pub fn by_full_name(name: &[u8]) -> Option<&'static Command> {
    find(name).or_else(|| ALL.iter().find(|it| it.name.as_bytes() == name))
}

/// Returns all commands and subcommands, sorted by name.
pub fn all() -> &'static [Command] {
    ALL
}

/// Returns the index of a command, which must be a reference into the table.
#[inline]
pub fn index_of(command: &Command) -> usize {
    (std::ptr::from_ref(command).addr() - all().as_ptr().addr()) / size_of::<Command>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_lookup_ignores_case() {
        for command in ALL {
            let mut words = command.name.split('|').map(str::to_ascii_uppercase);
            let (name, subcommand) = (words.next().unwrap(), words.next());
            let found = resolve(name.as_bytes(), || subcommand.as_deref().map(str::as_bytes));
            assert_eq!(found.map(|it| it.name), Some(command.name));
        }
    }

    #[test]
    fn unknown_command_is_not_found() {
        for name in ["", "g", "get ", "get\0", "getx", "client|id", "averyveryverylongname"] {
            assert!(find(name.as_bytes()).is_none(), "{name}");
        }
    }

    #[test]
    fn names_are_sorted_and_unique() {
        assert!(ALL.is_sorted_by(|a, b| a.name < b.name));
    }

    #[test]
    fn key_positions_follow_the_table() {
        let indexes = |name: &str, count: usize| -> Vec<usize> {
            find(name.as_bytes()).unwrap().key_indexes(count).collect()
        };
        assert_eq!(indexes("get", 2), [1]);
        assert_eq!(indexes("mset", 5), [1, 3]);
        assert_eq!(indexes("del", 4), [1, 2, 3]);
        assert_eq!(indexes("rename", 3), [1, 2]);
        assert_eq!(indexes("ping", 2), [0_usize; 0]);
    }
}
