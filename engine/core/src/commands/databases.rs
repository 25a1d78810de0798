//! Translates the names in a request to the stored keys of a [`Database`].
//!
//! Each request of a client or a script is *qualified* once, before anything else looks at its keys.
//! From then on its database is implied by its keys. A script without keys gets an *anchor*, which
//! is a key of its database that has no valid name. Replies, error messages and ACL rules use
//! [`name_of`] to translate keys back.

use gridkv_cluster::model::token::database::{Database, NAMELESS_KEY, is_reserved, name_of};
use smallvec::SmallVec;

use super::table::lookup;
use crate::KEY_BYTES_MAX;
use crate::error::Error;
use crate::exec::key_use::ANCHOR;
pub use crate::exec::key_use::is_anchor;
use crate::exec::{Command, Flag, Run, integer, is_keyword};
use crate::resp::failure::{Failure, Result};

/// Reserved in advance, because growing a buffer costs more than copying a key.
const TYPICAL_KEY_BYTES: usize = 64;

/// Returns the anchor of a database.
pub(crate) fn anchor(database: Database) -> Vec<u8> {
    if database == Database::ZERO { NAMELESS_KEY.to_vec() } else { database.key(ANCHOR) }
}

/// Parses the number of a database.
pub fn parse_database(arg: &[u8]) -> Result<Database> {
    Database::new(integer(arg)?).ok_or_else(|| Failure::text("ERR DB index is out of range"))
}

/// Returns the position of the request that `GRIDKV ONCE` wraps, or else 0, and its command.
pub fn innermost<'c>(command: &'c Command, args: &[&[u8]]) -> Option<(usize, &'c Command)> {
    if !matches!(command.run, Run::Once) {
        return Some((0, command));
    }
    let start = if is_keyword(args.get(3)?, "seq") { 5 } else { 3 };
    Some((start, lookup(args.get(start..)?)?))
}

/// Replaces the names in a request by stored keys, which it writes to `buffer`.
/// An invalid request stays invalid.
///
/// # Errors
///
/// Fails if a name is reserved, or too long for its prefix.
#[inline]
pub fn qualify<'a>(
    database: Database,
    command: &Command,
    args: &mut SmallVec<[&'a [u8]; 8]>,
    buffer: &'a mut Vec<u8>,
) -> Result {
    let is_unchanged = database == Database::ZERO
        && matches!(command.run, Run::Key(_))
        && !args.get(command.keys.first).is_some_and(|it| is_reserved(it));
    if is_unchanged { Ok(()) } else { qualify_all(database, command, args, buffer) }
}

fn qualify_all<'a>(
    database: Database,
    command: &Command,
    args: &mut SmallVec<[&'a [u8]; 8]>,
    buffer: &'a mut Vec<u8>,
) -> Result {
    // The most common case needs no search for keys.
    if matches!(command.run, Run::Key(_))
        && let Some(name) = args.get_mut(command.keys.first)
        && !is_reserved(name)
        && database.prefix().len() + name.len() <= KEY_BYTES_MAX
    {
        buffer.clear();
        buffer.reserve(TYPICAL_KEY_BYTES);
        buffer.extend_from_slice(database.prefix());
        buffer.extend_from_slice(name);
        *name = buffer;
        return Ok(());
    }
    let Some((start, command)) = innermost(command, args) else { return Ok(()) };
    let request = &args[start..];
    if command.key_positions(request).any(|at| is_reserved(request[at])) {
        return Err(Error::ReservedKey.into());
    }
    let options =
        request.get(3..).filter(|_| command.has(Flag::CrossesDatabases)).unwrap_or_default();
    let option = options.windows(2).rfind(|pair| is_keyword(pair[0], "DB"));
    let target = option.and_then(|pair| parse_database(pair[1]).ok()).unwrap_or(database);
    if (database, target) == (Database::ZERO, Database::ZERO) {
        return Ok(());
    }
    insert_anchor(command, args, start, ANCHOR);
    let prefix = |at| if at == 2 { target.prefix() } else { database.prefix() };
    buffer.clear();
    buffer.reserve(TYPICAL_KEY_BYTES * args.len().min(16));
    for at in command.key_positions(&args[start..]) {
        let (bytes, max_bytes) = (args[start + at].len(), KEY_BYTES_MAX - prefix(at).len());
        if bytes > max_bytes {
            return Err(Error::KeyTooLarge { bytes, max_bytes }.into());
        }
        buffer.extend_from_slice(prefix(at));
        buffer.extend_from_slice(args[start + at]);
    }
    let mut rest = &buffer[..];
    for at in command.key_positions(&args[start..]) {
        (args[start + at], rest) = rest.split_at(prefix(at).len() + args[start + at].len());
    }
    Ok(())
}

/// Returns a qualified request as its client has sent it.
pub fn unqualify<'a>(command: &Command, args: &[&'a [u8]]) -> Vec<&'a [u8]> {
    let mut names = args.to_vec();
    let Some((start, command)) = innermost(command, args) else { return names };
    let request = &args[start..];
    if command.is_script() && request.get(3).is_some_and(|key| is_anchor(key)) {
        names.splice(start + 2..start + 4, [&b"0"[..]]);
    } else {
        command.key_positions(request).for_each(|at| names[start + at] = name_of(request[at]));
    }
    names
}

/// Gives a qualified script without keys the anchor of a database 0 that is placed as one slot.
pub fn anchor_in_zero(command: &Command, args: &mut SmallVec<[&[u8]; 8]>) {
    if let Some((start, command)) = innermost(command, args) {
        insert_anchor(command, args, start, NAMELESS_KEY);
    }
}

fn insert_anchor(
    command: &Command,
    args: &mut SmallVec<[&[u8]; 8]>,
    start: usize,
    anchor: &'static [u8],
) {
    if command.is_script() && args.get(start + 2).is_some_and(|count| integer(count) == Ok(0)) {
        args[start + 2] = b"1";
        args.insert(start + 3, anchor);
    }
}
