//! Conditional commands: DIGEST, DELEX, DELIFEQ, INCREX, MSETEX and the conditions of SET.

use gridkv_cluster::WallTime;
use xxhash_rust::xxh3::xxh3_64;

use super::strings::{add_floats, parse_expiry_option, parse_float};
use crate::error::Error;
use crate::exec::scope::TxnScope;
use crate::exec::{KeyCall, integer, is_keyword, parse_number, text};
use crate::pubsub::changed::Detail;
use crate::resp::failure::{Failure, Result};
use crate::resp::{Protocol, Reply};
use crate::shard::{Expiry, parse_integer};

/// A condition on the current value of a key.
#[derive(Clone, Copy)]
pub(super) enum Condition<'a> {
    Absent,
    Present,
    Equal(&'a [u8]),
    NotEqual(&'a [u8]),
    DigestEqual(u64),
    DigestNotEqual(u64),
}

impl<'a> Condition<'a> {
    /// Parses the condition that starts with `arg`. Returns `None` if `arg` is not a condition.
    pub(super) fn parse(
        arg: &[u8],
        rest: &mut impl Iterator<Item = &'a [u8]>,
    ) -> Result<Option<Self>> {
        let mut value = || rest.next().ok_or(Failure::Syntax);
        Ok(Some(match arg {
            _ if is_keyword(arg, "NX") => Self::Absent,
            _ if is_keyword(arg, "XX") => Self::Present,
            _ if is_keyword(arg, "IFEQ") => Self::Equal(value()?),
            _ if is_keyword(arg, "IFNE") => Self::NotEqual(value()?),
            _ if is_keyword(arg, "IFDEQ") => Self::DigestEqual(parse_digest(value()?)?),
            _ if is_keyword(arg, "IFDNE") => Self::DigestNotEqual(parse_digest(value()?)?),
            _ => return Ok(None),
        }))
    }

    /// Returns true if the condition depends only on the existence of the key.
    pub(super) const fn checks_existence_only(self) -> bool {
        matches!(self, Self::Absent | Self::Present)
    }

    /// Returns true if the condition holds. A missing value is unequal to everything.
    pub(super) fn holds(self, value: Option<&[u8]>) -> bool {
        match self {
            Self::Absent => value.is_none(),
            Self::Present => value.is_some(),
            Self::Equal(expected) => value == Some(expected),
            Self::NotEqual(other) => value != Some(other),
            Self::DigestEqual(expected) => value.is_some_and(|value| xxh3_64(value) == expected),
            Self::DigestNotEqual(other) => value.is_none_or(|value| xxh3_64(value) != other),
        }
    }
}

fn parse_digest(arg: &[u8]) -> Result<u64> {
    let is_digest = arg.len() == 16 && arg.iter().all(u8::is_ascii_hexdigit);
    match u64::from_str_radix(&text(arg), 16) {
        Ok(digest) if is_digest => Ok(digest),
        _ => Err(Failure::text("ERR digest must be exactly 16 hexadecimal characters")),
    }
}

/// `DIGEST key`: XXH3-64 of the value.
pub(super) fn digest(call: &mut KeyCall<'_, '_>) -> Result {
    match call.view.read(call.key)? {
        Some(record) => call.reply.bulk(format!("{:016x}", xxh3_64(record.value)).as_bytes()),
        None => call.reply.null(),
    }
    Ok(())
}

/// `DELIFEQ key value`
pub(super) fn delete_if_equal(call: &mut KeyCall<'_, '_>) -> Result {
    delete_matching(call, Condition::Equal(call.args[2]))
}

/// `DELEX key [IFEQ value | IFNE value | IFDEQ digest | IFDNE digest]`
pub(super) fn delete_if(call: &mut KeyCall<'_, '_>) -> Result {
    let mut rest = call.args[2..].iter().copied();
    let Some(arg) = rest.next() else {
        let is_deleted = call.view.remove(call.key)?;
        call.reply.integer(i64::from(is_deleted));
        return Ok(());
    };
    let condition = Condition::parse(arg, &mut rest)?.ok_or(Failure::Syntax)?;
    if condition.checks_existence_only() || rest.next().is_some() {
        return Err(Failure::Syntax);
    }
    delete_matching(call, condition)
}

fn delete_matching(call: &mut KeyCall<'_, '_>, condition: Condition<'_>) -> Result {
    let found = call.view.read(call.key)?;
    let holds = found.is_some_and(|record| condition.holds(Some(record.value)));
    if holds {
        call.view.remove(call.key)?;
    }
    call.reply.integer(i64::from(holds));
    Ok(())
}

/// The arguments of `INCREX` after its key.
#[derive(Default)]
struct IncrementOptions<'a> {
    delta: Option<&'a [u8]>,
    is_float: bool,
    min: Option<&'a [u8]>,
    max: Option<&'a [u8]>,
    saturates: bool,
    expiry: Option<Expiry>,
    /// If true, the expiry is set only when the key has none (`ENX`).
    only_if_no_expiry: bool,
    condition: Option<Condition<'a>>,
}

fn parse_increment<'a>(args: &[&'a [u8]], now: WallTime) -> Result<IncrementOptions<'a>> {
    let mut parsed = IncrementOptions::default();
    let mut rest = args.iter().copied();
    while let Some(arg) = rest.next() {
        let is_float = is_keyword(arg, "BYFLOAT");
        if is_float || is_keyword(arg, "BYINT") {
            parsed.is_float = is_float;
            if parsed.delta.replace(rest.next().ok_or(Failure::Syntax)?).is_some() {
                return Err(Failure::Syntax);
            }
        } else if is_keyword(arg, "LBOUND") {
            parsed.min = Some(rest.next().ok_or(Failure::Syntax)?);
        } else if is_keyword(arg, "UBOUND") {
            parsed.max = Some(rest.next().ok_or(Failure::Syntax)?);
        } else if is_keyword(arg, "SATURATE") {
            parsed.saturates = true;
        } else if is_keyword(arg, "ENX") {
            parsed.only_if_no_expiry = true;
        } else if is_keyword(arg, "NX") || is_keyword(arg, "XX") {
            parsed.condition = Condition::parse(arg, &mut rest)?;
        } else {
            let expiry = if is_keyword(arg, "PERSIST") {
                Expiry::Never
            } else {
                Expiry::At(parse_expiry_option(arg, rest.next(), now, "increx")?)
            };
            if parsed.expiry.replace(expiry).is_some() {
                return Err(Failure::Syntax);
            }
        }
    }
    let sets_expiry = matches!(parsed.expiry, Some(Expiry::At(_)));
    if parsed.only_if_no_expiry && !sets_expiry { Err(Failure::Syntax) } else { Ok(parsed) }
}

/// `INCREX key [BYINT n | BYFLOAT x] [LBOUND min] [UBOUND max] [SATURATE]
/// [EX s | PX ms | EXAT s | PXAT ms | PERSIST] [ENX] [NX | XX]`
///
/// Replies with the new value and the amount added. A sum outside the bounds is not written, unless
/// `SATURATE` replaces it with the bound.
pub(super) fn increment(call: &mut KeyCall<'_, '_>) -> Result {
    let options = parse_increment(&call.args[2..], call.view.now())?;
    let record = call.view.read(call.key)?;
    let (value, previous_expiry) = (record.map(|it| it.value), record.and_then(|it| it.expires_at));
    let is_allowed = options.condition.is_none_or(|condition| condition.holds(value));
    let current = value.unwrap_or(b"0").to_vec();
    let add = if options.is_float { add_float } else { add_integer };
    let numbers = match add(&current, &options)? {
        Some(Increment { sum, added }) if is_allowed => {
            let may_set_expiry = !options.only_if_no_expiry || previous_expiry.is_none();
            if !may_set_expiry {
                call.view.changed_keys().on_detail(Detail::KeptExpiry);
            }
            let expiry = options.expiry.filter(|_| may_set_expiry).unwrap_or(Expiry::Keep);
            let expires_at = expiry.resolve(call.view.now(), previous_expiry);
            if previous_expiry.is_some() && expires_at.is_none() {
                call.view.changed_keys().on_detail(Detail::RemovedExpiry);
            }
            call.view.write_or_remove(call.key, sum.as_bytes(), expires_at)?;
            [sum, added]
        }
        _ => [text(&current), "0".to_owned()],
    };
    call.reply.array(2);
    for digits in numbers {
        match digits.parse::<i64>() {
            Ok(number) if !options.is_float => call.reply.integer(number),
            _ if call.reply.protocol() == Protocol::Resp3 => {
                call.reply.double(digits.parse().unwrap_or(f64::NAN));
            }
            _ => call.reply.bulk(digits.as_bytes()),
        }
    }
    Ok(())
}

struct Increment {
    sum: String,
    added: String,
}

/// Returns `None` if the sum is out of bounds and may not saturate.
fn add_integer(current: &[u8], options: &IncrementOptions<'_>) -> Result<Option<Increment>> {
    let current = parse_integer(current).ok_or(Failure::Store(Error::NotAnInteger))?;
    let delta = options.delta.map_or(Ok(1), integer)?;
    let min = options.min.map_or(Ok(i64::MIN), integer)?;
    let max = options.max.map_or(Ok(i64::MAX), integer)?;
    if min > max {
        return Err(Failure::text("ERR LBOUND must not be greater than UBOUND"));
    }
    let sum = i128::from(current) + i128::from(delta);
    let clamped = sum.clamp(i128::from(min), i128::from(max));
    let added = (clamped - i128::from(current)).to_string();
    Ok((clamped == sum || options.saturates).then(|| Increment { sum: clamped.to_string(), added }))
}

fn add_float(current: &[u8], options: &IncrementOptions<'_>) -> Result<Option<Increment>> {
    let bound = |arg: Option<&[u8]>, default| {
        arg.map_or(Ok(default), |arg| parse_float(arg).ok_or(Failure::NotAFloat))
    };
    let (min, max) = (bound(options.min, f64::NEG_INFINITY)?, bound(options.max, f64::INFINITY)?);
    if min > max {
        return Err(Failure::text("ERR LBOUND must not be greater than UBOUND"));
    }
    let delta = options.delta.unwrap_or(b"1");
    let sum = add_floats(current, delta)?;
    let number = parse_float(sum.as_bytes()).ok_or(Failure::NotAFloat)?;
    let sum = match (options.min, options.max) {
        (Some(bound), _) if number < min => text(bound),
        (_, Some(bound)) if number > max => text(bound),
        _ => return Ok(Some(Increment { sum, added: text(delta) })),
    };
    let negated = match current.strip_prefix(b"-") {
        Some(positive) => positive.to_vec(),
        None => [b"-", current].concat(),
    };
    let added = add_floats(sum.as_bytes(), &negated)?;
    Ok(options.saturates.then_some(Increment { sum, added }))
}

/// `MSETEX numkeys key value [key value ...] [NX | XX]
/// [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]`
///
/// Replies with 1 if all keys were set, or 0 if none was.
pub(super) fn set_all(scope: &mut TxnScope<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> Result {
    let count = parse_number::<usize>(args[1]).filter(|count| *count > 0);
    let count = count.ok_or_else(|| Failure::text("ERR invalid numkeys value"))?;
    let pairs = count.checked_mul(2).and_then(|len| args[2..].split_at_checked(len));
    let (pairs, options) = pairs.ok_or_else(|| Failure::Arity("msetex".to_owned()))?;
    let now = scope.now();
    let (mut condition, mut expires_at, mut keeps_ttl) = (None, None, false);
    let mut rest = options.iter().copied();
    while let Some(arg) = rest.next() {
        if is_keyword(arg, "NX") || is_keyword(arg, "XX") {
            if condition.replace(is_keyword(arg, "XX")).is_some() {
                return Err(Failure::Syntax);
            }
        } else if keeps_ttl || expires_at.is_some() {
            return Err(Failure::Syntax);
        } else if is_keyword(arg, "KEEPTTL") {
            keeps_ttl = true;
        } else {
            expires_at = Some(parse_expiry_option(arg, rest.next(), now, "msetex")?);
        }
    }
    for pair in pairs.chunks(2) {
        let key = scope.key(pair[0]);
        scope.view.check_sizes(key, pair[1])?;
        if let Some(must_exist) = condition
            && scope.view.run_paced(|view| view.contains(key))? != must_exist
        {
            reply.integer(0);
            return Ok(());
        }
    }
    for pair in pairs.chunks(2) {
        let key = scope.key(pair[0]);
        scope.view.run_paced(|view| {
            let previous =
                if keeps_ttl { view.peek(key)?.and_then(|it| it.expires_at) } else { None };
            view.write_or_remove(key, pair[1], expires_at.or(previous))
        })?;
    }
    reply.integer(1);
    Ok(())
}
