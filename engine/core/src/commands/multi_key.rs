//! Commands that change several keys atomically: RENAME, RENAMENX, COPY and MSETNX.

use super::failure::{Failure, Result};
use super::scope::TransactionScope;
use super::{integer, is_word};
use crate::resp::Reply;
use crate::shard::Versioned;

/// The result of a move or copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Moved {
    /// The value was written to the target.
    Done,
    /// The source does not exist.
    NoSource,
    /// The target exists and may not be replaced.
    TargetExists,
}

/// The options of a move or copy.
#[derive(Clone, Copy)]
pub struct Move {
    /// False for a copy.
    pub removes_source: bool,
    /// True if an existing target may be overwritten.
    pub replaces_target: bool,
}

/// `RENAME`
pub const RENAME: Move = Move { removes_source: true, replaces_target: true };

/// `RENAMENX`
pub const RENAME_IF_ABSENT: Move = Move { removes_source: true, replaces_target: false };

/// `RENAME key newkey`
pub(super) fn rename(
    scope: &mut TransactionScope<'_>,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    reply_renamed(move_key(scope, args[1], args[2], RENAME)?, reply)
}

/// Writes the reply of `RENAME`.
pub fn reply_renamed(moved: Moved, reply: &mut Reply<'_>) -> Result {
    if moved == Moved::NoSource {
        return Err(Failure::NoSuchKey);
    }
    reply.ok();
    Ok(())
}

/// `RENAMENX key newkey`
pub(super) fn rename_if_absent(
    scope: &mut TransactionScope<'_>,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    reply_renamed_if_absent(move_key(scope, args[1], args[2], RENAME_IF_ABSENT)?, reply)
}

/// Writes the reply of `RENAMENX`.
pub fn reply_renamed_if_absent(moved: Moved, reply: &mut Reply<'_>) -> Result {
    if moved == Moved::NoSource {
        return Err(Failure::NoSuchKey);
    }
    reply.integer(i64::from(moved == Moved::Done));
    Ok(())
}

/// `COPY source destination [DB 0] [REPLACE]`
pub(super) fn copy(
    scope: &mut TransactionScope<'_>,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    let moved = move_key(scope, args[1], args[2], parse_copy(args)?)?;
    reply.integer(i64::from(moved == Moved::Done));
    Ok(())
}

/// Parses the options of `COPY`.
pub fn parse_copy(args: &[&[u8]]) -> Result<Move> {
    let mut options = Move { removes_source: false, replaces_target: false };
    let mut rest = args[3..].iter();
    while let Some(arg) = rest.next() {
        if is_word(arg, "REPLACE") {
            options.replaces_target = true;
        } else if is_word(arg, "DB") {
            if integer(rest.next().ok_or(Failure::Syntax)?)? != 0 {
                return Err(Failure::text("ERR DB index is out of range"));
            }
        } else {
            return Err(Failure::Syntax);
        }
    }
    if args[1] == args[2] {
        return Err(Failure::text("ERR source and destination objects are the same"));
    }
    Ok(options)
}

fn move_key(
    scope: &mut TransactionScope<'_>,
    source: &[u8],
    target: &[u8],
    options: Move,
) -> Result<Moved> {
    let (from, to) = (scope.key(source), scope.key(target));
    let Some(record) = scope.of(from.token).read_any(from)? else { return Ok(Moved::NoSource) };
    let Versioned { value, value_type, expires_at, .. } = Versioned::from(record);
    if !options.replaces_target && scope.of(to.token).has(to)? {
        return Ok(Moved::TargetExists);
    }
    if source != target {
        scope.of(to.token).write_as(to, value_type, &value, expires_at)?;
        if options.removes_source {
            scope.of(from.token).remove(from)?;
        }
    }
    Ok(Moved::Done)
}

/// `MSETNX key value [key value ...]`
pub(super) fn set_all_if_absent(
    scope: &mut TransactionScope<'_>,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    if args.len().is_multiple_of(2) {
        return Err(Failure::Arity("msetnx".to_owned()));
    }
    let pair_count = args.len() / 2;
    let mut are_absent = true;
    let mut memo = scope.take_memo();
    // The first pass checks all keys, and the second writes them.
    scope.run_parts(&mut memo, 2 * pair_count, |scope, _, at| {
        let pair = &args[1 + at % pair_count * 2..][..2];
        let key = scope.key(pair[0]);
        let shard = scope.of(key.token);
        if at < pair_count {
            shard.check_sizes(key, pair[1])?;
            are_absent = !shard.has(key)?;
        } else {
            shard.write(key, pair[1], None)?;
        }
        Ok(are_absent)
    })?;
    reply.integer(i64::from(are_absent));
    Ok(())
}
