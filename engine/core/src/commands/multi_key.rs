//! Commands that change several keys atomically: RENAME, RENAMENX, COPY and MSETNX.

use super::failure::{Failure, Result};
use super::scope::TxnScope;
use super::{integer, is_keyword};
use crate::resp::Reply;
use crate::shard::Versioned;

/// The result of a move or copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum MoveOutcome {
    /// The value was written to the target.
    Done,
    /// The source does not exist.
    NoSource,
    /// The target exists and may not be replaced.
    TargetExists,
}

/// The options of a move or copy.
#[derive(Clone, Copy)]
pub struct MoveOptions {
    /// False for a copy.
    pub removes_source: bool,
    /// True if an existing target may be overwritten.
    pub replaces_target: bool,
}

/// `RENAME`
pub const RENAME: MoveOptions = MoveOptions { removes_source: true, replaces_target: true };

/// `RENAMENX`
pub const RENAME_IF_ABSENT: MoveOptions =
    MoveOptions { removes_source: true, replaces_target: false };

/// `RENAME key newkey`
pub(super) fn rename(scope: &mut TxnScope<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> Result {
    reply_renamed(move_key(scope, args[1], args[2], RENAME)?, reply)
}

/// Writes the reply of `RENAME`.
pub fn reply_renamed(outcome: MoveOutcome, reply: &mut Reply<'_>) -> Result {
    if outcome == MoveOutcome::NoSource {
        return Err(Failure::NoSuchKey);
    }
    reply.ok();
    Ok(())
}

/// `RENAMENX key newkey`
pub(super) fn rename_if_absent(
    scope: &mut TxnScope<'_>,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    reply_renamed_if_absent(move_key(scope, args[1], args[2], RENAME_IF_ABSENT)?, reply)
}

/// Writes the reply of `RENAMENX`.
pub fn reply_renamed_if_absent(outcome: MoveOutcome, reply: &mut Reply<'_>) -> Result {
    if outcome == MoveOutcome::NoSource {
        return Err(Failure::NoSuchKey);
    }
    reply.integer(i64::from(outcome == MoveOutcome::Done));
    Ok(())
}

/// `COPY source destination [DB 0] [REPLACE]`
pub(super) fn copy(scope: &mut TxnScope<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> Result {
    let outcome = move_key(scope, args[1], args[2], parse_copy(args)?)?;
    reply.integer(i64::from(outcome == MoveOutcome::Done));
    Ok(())
}

/// Parses the options of `COPY`.
pub fn parse_copy(args: &[&[u8]]) -> Result<MoveOptions> {
    let mut options = MoveOptions { removes_source: false, replaces_target: false };
    let mut rest = args[3..].iter();
    while let Some(arg) = rest.next() {
        if is_keyword(arg, "REPLACE") {
            options.replaces_target = true;
        } else if is_keyword(arg, "DB") {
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
    scope: &mut TxnScope<'_>,
    source: &[u8],
    target: &[u8],
    options: MoveOptions,
) -> Result<MoveOutcome> {
    let (from, to) = (scope.key(source), scope.key(target));
    from.check_writable()?;
    let Some(record) = scope.shard_mut(from.token).read_any(from)? else {
        return Ok(MoveOutcome::NoSource);
    };
    let Versioned { value, value_type, expires_at, .. } = Versioned::from(record);
    if !options.replaces_target && scope.shard_mut(to.token).contains(to)? {
        return Ok(MoveOutcome::TargetExists);
    }
    if source != target {
        scope.shard_mut(to.token).write_as(to, value_type, &value, expires_at)?;
        if options.removes_source {
            scope.shard_mut(from.token).remove(from)?;
        }
    }
    Ok(MoveOutcome::Done)
}

/// `MSETNX key value [key value ...]`
pub(super) fn set_all_if_absent(
    scope: &mut TxnScope<'_>,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    if args.len().is_multiple_of(2) {
        return Err(Failure::Arity("msetnx".to_owned()));
    }
    let (pairs, _) = args[1..].as_chunks::<2>();
    let mut are_absent = true;
    let mut progress = scope.take_progress();
    // The first pass checks all keys, and the second writes them.
    scope.run_parts(&mut progress, 2 * pairs.len(), |scope, _, index| {
        let [key, value] = pairs[index % pairs.len()];
        let key = scope.key(key);
        let shard = scope.shard_mut(key.token);
        if index < pairs.len() {
            shard.check_sizes(key, value)?;
            are_absent = !shard.contains(key)?;
        } else {
            shard.write(key, value, None)?;
        }
        Ok(are_absent)
    })?;
    reply.integer(i64::from(are_absent));
    Ok(())
}
