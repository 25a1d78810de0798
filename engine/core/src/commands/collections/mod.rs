//! Commands on lists, sets, sorted sets, geospatial indexes, streams and HyperLogLogs, with the
//! replies of Valkey 9.1. The handlers parse arguments and write replies; the data structures are in
//! [`crate::types`].
//!
//! The handler of a blocking command makes one attempt and replies with null if there is no data.
//! That is its behaviour in a transaction or script. Otherwise [`super::blocking`] repeats it.

pub(super) mod algebra;
pub(super) mod areas;
pub(super) mod groups;
pub(super) mod hyperloglogs;
pub(super) mod lists;
pub(super) mod positions;
pub(super) mod ranges;
pub(super) mod removals;
pub(super) mod sets;
pub(crate) mod sort;
pub(super) mod sorted_sets;
pub(super) mod stream_info;
pub(crate) mod stream_reads;
pub(super) mod streams;

use std::ops::Range;

use arrayvec::ArrayString;
use gridkv_cluster::WallTime;
use gridkv_cluster::model::token::database::name_of;

pub(crate) use crate::account::Quota;
use crate::coroutine::{checkpoint, paced, sort_by};
use crate::exec::scope::TxnScope;
use crate::exec::{Command, KeySearch, integer, is_keyword, parse_number, text};
use crate::resp::Reply;
use crate::resp::failure::{Failure, Result};
use crate::shard::{Key, View};
use crate::types::btree::Direction;

/// The end at which a command starts, as a parameter of its handler.
pub(super) const FRONT: bool = true;
pub(super) const BACK: bool = false;

const fn direction(end: bool) -> Direction {
    if end == FRONT { Direction::Forward } else { Direction::Backward }
}

/// Returns a failure with the code `ERR`.
#[cold]
fn error(message: impl std::fmt::Display) -> Failure {
    Failure::Text(format!("ERR {message}"))
}

fn ensure(condition: bool, message: &str) -> Result {
    if condition { Ok(()) } else { Err(error(message)) }
}

fn command_name(args: &[&[u8]]) -> String {
    text(args[0]).to_ascii_lowercase()
}

impl Quota {
    #[inline]
    pub(crate) fn charge(&mut self, element: &[u8]) -> Result {
        Ok(self.charge_len(element.len())?)
    }

    #[inline]
    pub(super) fn write(&mut self, reply: &mut Reply<'_>, element: &[u8]) -> Result {
        self.charge(element)?;
        crate::coroutine::reserve(reply.buffer(), element.len());
        reply.bulk(element);
        Ok(())
    }
}

/// The arguments that remain to be parsed.
struct Options<'a>(&'a [&'a [u8]]);

impl<'a> Options<'a> {
    /// Consumes the next argument and returns it as a [`keyword`].
    fn keyword(&mut self) -> Option<ArrayString<16>> {
        self.0.split_off_first().map(|arg| keyword(arg))
    }

    fn value(&mut self) -> Result<&'a [u8]> {
        self.0.split_off_first().copied().ok_or(Failure::Syntax)
    }

    /// Consumes the offset and the count of `LIMIT`. A negative count means no limit.
    fn limit(&mut self) -> Result<(i64, i64)> {
        let (offset, count) = (self.value()?, self.value()?);
        Ok((integer(offset)?, integer(count)?))
    }
}

/// Returns an argument in uppercase, or an empty string if it cannot be a keyword.
#[inline]
fn keyword(arg: &[u8]) -> ArrayString<16> {
    let word =
        arg.first().filter(|it| it.is_ascii_alphabetic()).and_then(|_| str::from_utf8(arg).ok());
    let mut word: ArrayString<16> = word.and_then(|it| it.try_into().ok()).unwrap_or_default();
    word.make_ascii_uppercase();
    word
}

/// Parses an integer of at least `min`, or fails with `message`.
fn at_least(min: u64, arg: &[u8], message: &str) -> Result<u64> {
    parse_number(arg).filter(|it| *it >= min).ok_or_else(|| error(message))
}

/// Parses an integer and raises it to zero.
fn clamped(arg: &[u8]) -> Result<u64> {
    Ok(integer(arg)?.max(0).cast_unsigned())
}

/// Interprets a limit of 0 as no limit.
const fn or_unlimited(limit: u64) -> u64 {
    if limit == 0 { u64::MAX } else { limit }
}

/// Parses an integer that can be negated.
fn symmetric_integer(arg: &[u8]) -> Result<i64> {
    match integer(arg)? {
        i64::MIN => {
            Err(error(format!("value is out of range, value must between -{0} and {0}", i64::MAX)))
        }
        value => Ok(value),
    }
}

/// Parses the optional count of a pop.
fn pop_count(args: &[&[u8]]) -> Result<Option<u64>> {
    match args {
        [] => Ok(None),
        [count] => at_least(0, count, "value is out of range, must be positive").map(Some),
        _ => Err(Failure::Syntax),
    }
}

/// Parses a number or an infinity. Rejects NaN, overflow and underflow.
fn parse_score(arg: &[u8]) -> Option<f64> {
    // Most scores are integers. These convert exactly.
    if let Some(integer) =
        crate::resp::header::parse_integer(arg).filter(|it| it.unsigned_abs() < 1 << 53)
    {
        return Some(integer as f64);
    }
    let score: f64 = str::from_utf8(arg).ok()?.parse().ok()?;
    let mut mantissa = arg.iter().take_while(|it| !it.eq_ignore_ascii_case(&b'e'));
    let is_out_of_range =
        (score == 0.0 || score.is_infinite()) && mantissa.any(|it| matches!(it, b'1'..=b'9'));
    (!score.is_nan() && !is_out_of_range).then_some(score)
}

/// Parses a timeout in seconds and returns it in milliseconds. Zero means no timeout.
fn parse_timeout(arg: &[u8], now: WallTime) -> Result<u64> {
    let hexadecimal = || {
        let digits = str::from_utf8(arg.strip_prefix(b"0x")?).ok()?;
        u64::from_str_radix(digits, 16).ok().map(|seconds| seconds as f64)
    };
    let seconds = parse_score(arg)
        .or_else(hexadecimal)
        .ok_or_else(|| error("timeout is not a float or out of range"))?;
    check_timeout((seconds * 1_000.0).ceil() as i64, now)
}

/// Checks the syntax of a blocking pop or move, and returns its timeout in milliseconds.
pub(crate) fn check_blocking_pop(command: &Command, args: &[&[u8]], now: WallTime) -> Result<u64> {
    let ends = if command.group == "list" { lists::ENDS } else { sorted_sets::ENDS };
    let timeout = match (command.keys.search, command.keys.last, args.len()) {
        (KeySearch::Counted(_), ..) => parse_multi_pop(&args[2..], ends).map(|_| args[1]),
        // Two keys, their ends, and the timeout.
        (_, 2, 6) => parse_end(args[3], lists::ENDS)
            .and_then(|_| parse_end(args[4], lists::ENDS))
            .map(|_| args[5]),
        _ => Ok(args[args.len() - 1]),
    };
    parse_timeout(timeout?, now)
}

fn check_timeout(millis: i64, now: WallTime) -> Result<u64> {
    ensure(millis.checked_add_unsigned(now.as_millis()).is_some(), "timeout is out of range")?;
    millis.try_into().map_err(|_| error("timeout is negative"))
}

/// Parses one of the names of the front and the back.
fn parse_end(arg: &[u8], names: [&str; 2]) -> Result<Direction> {
    let index = names.iter().position(|name| is_keyword(arg, name)).ok_or(Failure::Syntax)?;
    Ok(direction(index == 0))
}

/// Parses `numkeys key [key ...] end [COUNT count]`.
fn parse_multi_pop<'a>(
    args: &'a [&'a [u8]],
    ends: [&str; 2],
) -> Result<(&'a [&'a [u8]], Direction, u64)> {
    let key_count = at_least(1, args[0], "numkeys should be greater than 0")?;
    let Some((keys, [end, rest @ ..])) = args[1..].split_at_checked(key_count as usize) else {
        return Err(Failure::Syntax);
    };
    let end = parse_end(end, ends)?;
    let (count, rest) = match rest {
        [option, count, rest @ ..] if is_keyword(option, "COUNT") => {
            (at_least(1, count, "count should be greater than 0")?, rest)
        }
        _ => (1, rest),
    };
    if rest.is_empty() { Ok((keys, end, count)) } else { Err(Failure::Syntax) }
}

/// Converts two inclusive indexes, which count from the end if negative, to a range within `len`.
fn index_range(first: i64, last: i64, len: u64) -> Range<u64> {
    let before = |index: i64, extra: u64| {
        (if index < 0 { len + extra } else { extra }).saturating_add_signed(index).min(len)
    };
    before(first, 0)..before(last, 1).max(before(first, 0))
}

/// Applies `change` to each item and returns the number of times that it returned true.
fn count_changes<T: Copy>(
    items: &[T],
    mut change: impl FnMut(T) -> crate::error::Result<bool>,
) -> Result<u64> {
    items.iter().try_fold(0, |count, item| Ok(count + u64::from(change(*item)?)))
}

/// Returns a key of a transaction with its shard.
fn locate<'s, 'k>(scope: &'s mut TxnScope<'_>, key: &'k [u8]) -> (&'s mut View, Key<'k>) {
    let key = scope.key(key);
    (&mut *scope.view, key)
}

/// Fails if the timeout of a blocking command is invalid. Its session does the waiting.
fn validate_timeout(scope: &TxnScope<'_>, timeout: &[u8]) -> Result {
    parse_timeout(timeout, scope.view.now_for_expiry()).map(drop)
}

/// Calls `pop` for each key until it writes a reply. Replies with null if it never does.
fn pop_first(
    scope: &mut TxnScope<'_>,
    keys: &[&[u8]],
    reply: &mut Reply<'_>,
    mut pop: impl FnMut(&mut View, Key<'_>, &mut Reply<'_>) -> Result,
) -> Result {
    let start = reply.buffer().len();
    for key in keys {
        let (view, key) = locate(scope, key);
        pop(view, key, reply)?;
        if reply.buffer().len() > start {
            return Ok(());
        }
    }
    reply.null_array();
    Ok(())
}

/// Inserts a header at offset `start` of the output, for elements whose number was not known.
fn insert_header(reply: &mut Reply<'_>, start: usize, write: impl FnOnce(&mut Reply<'_>)) {
    let body_len = reply.buffer().len() - start;
    write(reply);
    reply.buffer()[start..].rotate_left(body_len);
}
