//! String commands, such as GET and SET.

use std::ops::Range;

use gridkv_cluster::{ValueType, WallTime};
use gridkv_storage::{Record, SHARED_VALUE_BYTES_MIN};
use rust_decimal::Decimal;

use super::conditional::Condition;
use crate::error::Error;
use crate::exec::key_use::{KeyUses, SETS, UPDATES};
use crate::exec::{KeyCall, integer, is_keyword};
use crate::resp::Reply;
use crate::resp::failure::{Failure, Result};
use crate::resp::header::{write_bulk, write_header};
use crate::shard::Expiry;
use crate::types::set_expiry;
use crate::types::string::StringValue;

/// `GET key`
pub(super) fn get(call: &mut KeyCall<'_, '_>) -> Result {
    match call.view.read_inlined(call.key)? {
        Some(record) if record.value_type != ValueType::String => return get_paged(call),
        Some(Record { value, .. })
            if value.len() >= SHARED_VALUE_BYTES_MIN && call.value.is_some() =>
        {
            let addresses = value.as_ptr_range();
            return get_large(call, &addresses);
        }
        Some(record) => write_bulk(call.reply.buffer(), record.value),
        None => call.reply.null(),
    }
    Ok(())
}

/// Replies with a string in pages. Fails for another type.
#[cold]
fn get_paged(call: &mut KeyCall<'_, '_>) -> Result {
    if let Some(value) = &mut call.value {
        **value = call.view.share_pages(call.key)?;
        return Ok(());
    }
    let len = call.view.read_pages(call.key, |value| {
        write_range(&mut call.reply, value, 0..value.len()).map(|()| value.len())
    })?;
    call.view.on_long_value(len);
    Ok(())
}

/// Replies with bytes of a string, which must exist.
fn write_range(
    reply: &mut Reply<'_>,
    value: &mut StringValue<'_, '_>,
    range: Range<usize>,
) -> Result {
    let out = reply.buffer();
    write_header(out, b'$', range.len());
    value.copy_to(range, out)?;
    out.extend_from_slice(b"\r\n");
    Ok(())
}

/// Replies with the value that was just read at `addresses`, by reference if the store allows it.
#[cold]
fn get_large(call: &mut KeyCall<'_, '_>, addresses: &Range<*const u8>) -> Result {
    // The stored bytes differ from the value in a legacy record.
    let shared = call.view.share(call.key).filter(|it| it.as_ptr_range() == *addresses);
    match &mut call.value {
        Some(value) if shared.is_some() => **value = shared,
        _ => call.reply.bulk_or_null(call.view.peek(call.key)?.map(|record| record.value)),
    }
    Ok(())
}

/// The arguments of `SET` after key and value.
#[derive(Default)]
struct SetOptions<'a> {
    condition: Option<Condition<'a>>,
    returns_old: bool,
    expiry: Expiry,
}

/// The unit of a time argument, and whether it is relative to now or to the Unix epoch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TimeUnit {
    Seconds,
    Millis,
    UnixSeconds,
    UnixMillis,
}

impl TimeUnit {
    pub(super) fn from_option(arg: &[u8]) -> Option<Self> {
        let units = [
            ("EX", Self::Seconds),
            ("PX", Self::Millis),
            ("EXAT", Self::UnixSeconds),
            ("PXAT", Self::UnixMillis),
        ];
        units.into_iter().find(|(name, _)| is_keyword(arg, name)).map(|(_, unit)| unit)
    }

    /// Converts `amount` to an absolute time, which may be before `now`. Returns `None` on
    /// overflow.
    pub(super) fn to_wall_time(self, amount: i64, now: WallTime) -> Option<WallTime> {
        let millis = match self {
            Self::Seconds | Self::UnixSeconds => amount.checked_mul(1_000)?,
            Self::Millis | Self::UnixMillis => amount,
        };
        let now = i64::try_from(now.as_millis()).ok()?;
        let at = match self {
            Self::Seconds | Self::Millis => now.checked_add(millis)?,
            Self::UnixSeconds | Self::UnixMillis => millis,
        };
        // This saturates at `WallTime::MAX`, because clients use very large times to mean "never".
        Some(WallTime::from_millis(at.max(0).cast_unsigned()))
    }
}

/// Parses `EX`, `PX`, `EXAT` or `PXAT` with the argument after it. `name` is that of the command.
pub(super) fn parse_expiry_option(
    option: &[u8],
    amount: Option<&[u8]>,
    now: WallTime,
    name: &str,
) -> Result<WallTime> {
    let unit = TimeUnit::from_option(option).ok_or(Failure::Syntax)?;
    parse_expiry(unit, amount.ok_or(Failure::Syntax)?, now, name)
}

/// Parses a time, which must be positive.
fn parse_expiry(unit: TimeUnit, amount: &[u8], now: WallTime, name: &str) -> Result<WallTime> {
    let amount = integer(amount)?;
    let expires_at = if amount > 0 { unit.to_wall_time(amount, now) } else { None };
    expires_at.ok_or_else(|| Failure::InvalidExpire(name.to_owned()))
}

fn parse_set<'a>(args: &[&'a [u8]], now: WallTime) -> Result<SetOptions<'a>> {
    let mut parsed = SetOptions::default();
    let mut rest = args.iter().copied();
    while let Some(arg) = rest.next() {
        if let Some(condition) = Condition::parse(arg, &mut rest)? {
            if parsed.condition.replace(condition).is_some() {
                return Err(Failure::Syntax);
            }
        } else if is_keyword(arg, "GET") {
            parsed.returns_old = true;
        } else if parsed.expiry != Expiry::Never {
            return Err(Failure::Syntax);
        } else if is_keyword(arg, "KEEPTTL") {
            parsed.expiry = Expiry::Keep;
        } else {
            parsed.expiry = Expiry::At(parse_expiry_option(arg, rest.next(), now, "set")?);
        }
    }
    Ok(parsed)
}

/// Returns how a `SET` request accesses its key. `GET` and value conditions reveal information
/// about the value.
pub(super) fn set_use(args: &[&[u8]]) -> KeyUses {
    let reveals_value = |arg: &&[u8]| {
        ["GET", "IFEQ", "IFNE", "IFDEQ", "IFDNE"].iter().any(|name| is_keyword(arg, name))
    };
    if args.iter().skip(3).any(reveals_value) { UPDATES } else { SETS }
}

/// `SET key value [NX | XX | IFEQ value | IFNE value | IFDEQ digest | IFDNE digest] [GET]
/// [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]`
pub(super) fn set(call: &mut KeyCall<'_, '_>) -> Result {
    let value = call.args[2];
    if call.args.len() == 3 {
        call.view.write(call.key, value, None)?;
        call.reply.ok();
        return Ok(());
    }
    let now = call.view.now();
    let SetOptions { condition, returns_old, expiry } = parse_set(&call.args[3..], now)?;
    let reads_value = returns_old || condition.is_some_and(|it| !it.checks_existence_only());
    let mut previous_expiry = None;
    let holds = if reads_value || expiry == Expiry::Keep {
        let current =
            if reads_value { call.view.read(call.key)? } else { call.view.read_any(call.key)? };
        previous_expiry = current.and_then(|record| record.expires_at);
        let previous_value = current.map(|record| record.value);
        if returns_old {
            call.reply.bulk_or_null(previous_value);
        }
        condition.is_none_or(|condition| condition.holds(previous_value))
    } else if let Some(condition) = condition {
        call.view.touch(call.key)? == matches!(condition, Condition::Present)
    } else {
        true
    };
    if holds {
        call.view.write_or_remove(call.key, value, expiry.resolve(now, previous_expiry))?;
    }
    match (returns_old, holds) {
        (true, _) => {}
        (false, true) => call.reply.ok(),
        (false, false) => call.reply.null(),
    }
    Ok(())
}

/// `SETNX key value`
pub(super) fn set_if_absent(call: &mut KeyCall<'_, '_>) -> Result {
    let is_absent = !call.view.touch(call.key)?;
    if is_absent {
        call.view.write(call.key, call.args[2], None)?;
    }
    call.reply.integer(i64::from(is_absent));
    Ok(())
}

/// `SETEX key seconds value`
pub(super) fn set_seconds(call: &mut KeyCall<'_, '_>) -> Result {
    set_with_ttl(call, TimeUnit::Seconds, "setex")
}

/// `PSETEX key milliseconds value`
pub(super) fn set_millis(call: &mut KeyCall<'_, '_>) -> Result {
    set_with_ttl(call, TimeUnit::Millis, "psetex")
}

fn set_with_ttl(call: &mut KeyCall<'_, '_>, unit: TimeUnit, name: &str) -> Result {
    let expires_at = parse_expiry(unit, call.args[2], call.view.now(), name)?;
    call.view.write(call.key, call.args[3], Some(expires_at))?;
    call.reply.ok();
    Ok(())
}

/// `GETSET key value`
pub(super) fn get_set(call: &mut KeyCall<'_, '_>) -> Result {
    get(call)?;
    call.view.write(call.key, call.args[2], None)?;
    Ok(())
}

/// `GETDEL key`
pub(super) fn get_delete(call: &mut KeyCall<'_, '_>) -> Result {
    get(call)?;
    call.view.remove(call.key)?;
    Ok(())
}

/// `GETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST]`
pub(super) fn get_expire(call: &mut KeyCall<'_, '_>) -> Result {
    let now = call.view.now();
    let expires_at = match call.args[2..] {
        [] => return get(call),
        [arg] if is_keyword(arg, "PERSIST") => None,
        [option, amount] => Some(parse_expiry_option(option, Some(amount), now, "getex")?),
        _ => return Err(Failure::Syntax),
    };
    get(call)?;
    // PERSIST on a key without an expiry must not write, which would abort transactions that watch
    // the key.
    if expires_at.is_some() || call.view.peek(call.key)?.is_some_and(|it| it.expires_at.is_some()) {
        set_expiry(call.view, call.key, expires_at)?;
    }
    Ok(())
}

/// `APPEND key value`
pub(super) fn append(call: &mut KeyCall<'_, '_>) -> Result {
    let len = call.view.append_value(call.key, call.args[2])?;
    call.reply.integer(len_to_i64(len));
    Ok(())
}

/// `STRLEN key`
pub(super) fn len(call: &mut KeyCall<'_, '_>) -> Result {
    let len = call.view.read_part(call.key, |value| Ok::<_, Failure>(value.len()))?;
    call.reply.integer(len_to_i64(len));
    Ok(())
}

/// `GETRANGE key start end`: both ends are inclusive; negative ones count from the end.
pub(super) fn get_range(call: &mut KeyCall<'_, '_>) -> Result {
    let (start, end) = (integer(call.args[2])?, integer(call.args[3])?);
    // Ends with different signs span an unknown share of the value.
    let span = usize::try_from(end.abs_diff(start)).ok().filter(|_| (start < 0) == (end < 0));
    let len = call.view.read_bytes(call.key, span.unwrap_or(usize::MAX), |value| {
        let range = byte_range(value.len(), start, end);
        write_range(&mut call.reply, value, range.clone()).map(|()| range.len())
    })?;
    call.view.budget().add(len);
    call.view.on_long_value(len);
    Ok(())
}

/// Clamps an inclusive range, whose negative ends count from `len`. Returns `None` if it is empty.
pub(super) fn clamp_range(start: i64, end: i64, len: i64) -> Option<(i64, i64)> {
    let to_absolute = |index: i64| if index < 0 { (len + index).max(0) } else { index };
    let (start, end) = (to_absolute(start), to_absolute(end).min(len - 1));
    (start <= end).then_some((start, end))
}

fn byte_range(len: usize, start: i64, end: i64) -> Range<usize> {
    if end < start && start < 0 {
        return 0..0;
    }
    let Some((start, end)) = clamp_range(start, end, len_to_i64(len)) else { return 0..0 };
    let index = |at: i64| usize::try_from(at).expect("the index is within the value");
    index(start)..index(end) + 1
}

/// `SETRANGE key offset value`
pub(super) fn set_range(call: &mut KeyCall<'_, '_>) -> Result {
    let offset = integer(call.args[2])?;
    let patch = call.args[3];
    let Ok(offset) = usize::try_from(offset) else {
        return Err(Failure::text("ERR offset is out of range"));
    };
    let bytes_max = call.view.value_bytes_max();
    let len = call.view.edit_string(call.key, |value, change| -> Result<_> {
        if patch.is_empty() {
            return Ok(value.len());
        }
        let end = offset.saturating_add(patch.len());
        check_len(end, bytes_max)?;
        change.put(offset, patch);
        Ok(value.len().max(end))
    })?;
    call.reply.integer(len_to_i64(len));
    Ok(())
}

/// `INCR key`
pub(super) fn increment(call: &mut KeyCall<'_, '_>) -> Result {
    add(call, 1)
}

/// `DECR key`
pub(super) fn decrement(call: &mut KeyCall<'_, '_>) -> Result {
    add(call, -1)
}

/// `INCRBY key increment`
pub(super) fn increment_by(call: &mut KeyCall<'_, '_>) -> Result {
    let delta = integer(call.args[2])?;
    add(call, delta)
}

/// `DECRBY key decrement`
pub(super) fn decrement_by(call: &mut KeyCall<'_, '_>) -> Result {
    let delta = integer(call.args[2])?;
    let delta = delta.checked_neg().ok_or_else(|| Failure::text("ERR decrement would overflow"))?;
    add(call, delta)
}

fn add(call: &mut KeyCall<'_, '_>, delta: i64) -> Result {
    let sum = call.view.increment_value(call.key, delta)?;
    call.reply.integer(sum);
    Ok(())
}

const NOT_FINITE: &str = "ERR increment would produce NaN or Infinity";

/// `INCRBYFLOAT key increment`
pub(super) fn increment_by_float(call: &mut KeyCall<'_, '_>) -> Result {
    let delta = call.args[2];
    if parse_float(delta).is_none() {
        let text = std::str::from_utf8(delta).unwrap_or_default();
        let is_infinite = text.parse::<f64>().is_ok_and(f64::is_infinite);
        return Err(if is_infinite { Failure::text(NOT_FINITE) } else { Failure::NotAFloat });
    }
    let sum = call.view.rewrite(call.key, |value, exists| {
        let current: &[u8] = if exists { value } else { b"0" };
        let sum = add_floats(current, delta)?;
        value.clear();
        value.extend_from_slice(sum.as_bytes());
        Ok::<_, Failure>((true, sum))
    })?;
    call.reply.bulk(sum.as_bytes());
    Ok(())
}

/// Returns the sum of two numbers as text. The sum is exact if it fits into 28 decimal digits, and
/// is otherwise computed with doubles.
pub(super) fn add_floats(a: &[u8], b: &[u8]) -> Result<String> {
    let (float_a, float_b) = parse_float(a).zip(parse_float(b)).ok_or(Failure::NotAFloat)?;
    if let (Some(a), Some(b)) = (parse_decimal(a), parse_decimal(b))
        && let Some(sum) = a.checked_add(b)
    {
        // Redis prints at most 17 decimal places.
        return Ok(sum.round_dp(17).normalize().to_string());
    }
    let sum = float_a + float_b;
    if !sum.is_finite() {
        return Err(Failure::text(NOT_FINITE));
    }
    Ok(sum.to_string())
}

pub(super) fn parse_float(text: &[u8]) -> Option<f64> {
    let text = std::str::from_utf8(text).ok()?;
    let number: f64 = text.parse().ok()?;
    number.is_finite().then_some(number)
}

fn parse_decimal(text: &[u8]) -> Option<Decimal> {
    let text = std::str::from_utf8(text).ok()?;
    Decimal::from_str_exact(text).or_else(|_| Decimal::from_scientific(text)).ok()
}

pub(super) fn check_len(len: usize, bytes_max: usize) -> Result {
    if len <= bytes_max {
        return Ok(());
    }
    Err(Failure::Store(Error::ValueTooLarge { bytes: len, max_bytes: bytes_max }))
}

/// Converts a length to a reply integer, saturating at `i64::MAX`.
pub fn len_to_i64(len: usize) -> i64 {
    i64::try_from(len).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::tests::replies;

    #[test]
    fn set_with_a_past_expiry_deletes() {
        assert_eq!(replies(&["SET k a", "SET k b PXAT 1 GET", "GET k"]), ["+OK", "$1 a", "$-1"]);
    }

    #[test]
    fn range_is_clamped_as_in_redis() {
        let value = b"This is a string";
        let cases: [(i64, i64, &[u8]); 9] = [
            (0, 3, b"This"),
            (-3, -1, b"ing"),
            (0, -1, b"This is a string"),
            (10, 100, b"string"),
            (-100, 3, b"This"),
            (5, 4, b""),
            (-1, -3, b""),
            (100, 200, b""),
            (0, -100, b"T"),
        ];
        for (start, end, expected) in cases {
            assert_eq!(&value[byte_range(value.len(), start, end)], expected, "{start} {end}");
        }
        assert!(byte_range(0, 0, -1).is_empty());
    }

    #[test]
    fn decimal_sums_are_exact_where_doubles_are_not() {
        assert_eq!(add_floats(b"0.1", b"0.2").unwrap(), "0.3");
        assert_eq!(add_floats(b"10.50", b"0.1").unwrap(), "10.6");
        assert_eq!(add_floats(b"5.0e3", b"2.0e2").unwrap(), "5200");
        assert_eq!(add_floats(b"1e300", b"1").unwrap().len(), 301);
        assert_eq!(add_floats(b"x", b"1"), Err(Failure::NotAFloat));
        assert_eq!(add_floats(b"inf", b"1"), Err(Failure::NotAFloat));
    }

    #[test]
    fn instants_saturate_unless_they_overflow() {
        let now = WallTime::from_millis(1_000);
        assert_eq!(TimeUnit::Seconds.to_wall_time(2, now), Some(WallTime::from_millis(3_000)));
        assert_eq!(TimeUnit::UnixSeconds.to_wall_time(2, now), Some(WallTime::from_millis(2_000)));
        assert_eq!(TimeUnit::Seconds.to_wall_time(i64::MAX, now), None);
        assert_eq!(TimeUnit::UnixSeconds.to_wall_time(i64::MAX, now), None);
        assert_eq!(TimeUnit::Millis.to_wall_time(i64::MAX / 2, now), Some(WallTime::MAX));
        assert_eq!(TimeUnit::UnixMillis.to_wall_time(i64::MAX, now), Some(WallTime::MAX));
        assert_eq!(TimeUnit::Millis.to_wall_time(-5_000, now), Some(WallTime::EPOCH));
    }
}
