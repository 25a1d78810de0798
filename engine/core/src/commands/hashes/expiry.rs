//! Hash commands that take `FIELDS count field ...`: per-field expiry and HGETDEL.

use std::collections::BTreeMap;

use gridkv_cluster::WallTime;
use gridkv_cluster::hash::{Edit, Field};

use super::{ReplyBudget, Result, reply_with_fields};
use crate::commands::failure::Failure;
use crate::commands::keys::parse_only_if;
use crate::commands::strings::Unit;
use crate::commands::{KeyCall, integer, is_word, text};
use crate::resp::Reply;

type Words<'w> = &'w [&'w [u8]];

/// Splits the arguments at `FIELDS` into the preceding options and the fields that follow the
/// count. Each field has `step` arguments.
fn split_fields(words: Words<'_>, step: usize) -> Result<(Words<'_>, Words<'_>)> {
    let wrong = || {
        Failure::text(
            "ERR numfields should be greater than 0 and match the provided number of fields",
        )
    };
    let at = words.iter().position(|word| is_word(word, "FIELDS")).ok_or_else(wrong)?;
    let (count, fields) = words[at + 1..].split_first().ok_or_else(wrong)?;
    let len = usize::try_from(integer(count)?).ok().and_then(|count| count.checked_mul(step));
    if len == Some(fields.len()) && !fields.is_empty() {
        Ok((&words[..at], fields))
    } else {
        Err(wrong())
    }
}

/// Returns the fields of a command that takes no options.
fn only_fields(words: Words<'_>) -> Result<Words<'_>> {
    let ([], names) = split_fields(words, 1)? else { return Err(Failure::Syntax) };
    Ok(names)
}

/// Parses a non-negative time. `name` is the command name as the client sent it.
fn parse_time(unit: Unit, amount: &[u8], now: WallTime, name: &[u8]) -> Result<WallTime> {
    let instant =
        Some(integer(amount)?).filter(|it| *it >= 0).and_then(|amount| unit.instant(amount, now));
    instant.ok_or_else(|| Failure::InvalidExpire(text(name).to_ascii_lowercase()))
}

/// Calls `visit` to write the reply for each field name, and applies the expiries that it returns.
/// An expiry in the past removes the field. A repeated name sees the effect of its earlier
/// occurrence.
fn change_each(
    call: &mut KeyCall<'_, '_>,
    names: Words<'_>,
    mut visit: impl FnMut(&mut Reply<'_>, Option<Field<'_>>) -> Result<Option<Option<WallTime>>>,
) -> Result {
    let mut changed: BTreeMap<&[u8], Option<WallTime>> = BTreeMap::new();
    reply_with_fields(call, |reply, fields, now| {
        reply.array(names.len());
        for name in names {
            let field = fields.get(name, now);
            let field = field.map(|it| Field {
                expires_at: changed.get(name).copied().unwrap_or(it.expires_at),
                ..it
            });
            let field = field.filter(|it| it.is_live(now));
            let new =
                visit(reply, field)?.filter(|new| field.is_some_and(|it| it.expires_at != *new));
            changed.extend(new.map(|new| (*name, new)));
        }
        Ok(())
    })?;
    let now = call.shard.now();
    let edit = |(name, at): (_, Option<WallTime>)| match at {
        Some(at) if at <= now => Edit::Remove(name),
        at => Edit::Expire(name, at),
    };
    if !changed.is_empty() {
        call.shard.edit_hash(call.key, &mut changed.into_iter().map(edit).collect())?;
    }
    Ok(())
}

/// `HEXPIRE key seconds [NX | XX | GT | LT] FIELDS count field ...` and its variants for other
/// units. Replies for each field with -2 if it is absent, 0 if the condition fails, 1 if the expiry
/// was set, or 2 if the time has passed.
fn expire_in(call: &mut KeyCall<'_, '_>, unit: Unit) -> Result {
    let (words, now) = (call.arguments, call.shard.now());
    let (options, names) = split_fields(&words[3..], 1)?;
    let only_if = parse_only_if(options)?;
    let at = parse_time(unit, words[2], now, words[0])?;
    change_each(call, names, |reply, field| {
        let holds = field.is_some_and(|field| only_if.holds(field.expires_at, at));
        reply.integer(if field.is_none() {
            -2
        } else {
            i64::from(holds) * if at <= now { 2 } else { 1 }
        });
        Ok(holds.then_some(Some(at)))
    })
}

pub(in crate::commands) fn expire(call: &mut KeyCall<'_, '_>) -> Result {
    expire_in(call, Unit::Seconds)
}

pub(in crate::commands) fn expire_millis(call: &mut KeyCall<'_, '_>) -> Result {
    expire_in(call, Unit::Millis)
}

pub(in crate::commands) fn expire_at(call: &mut KeyCall<'_, '_>) -> Result {
    expire_in(call, Unit::SecondsAt)
}

pub(in crate::commands) fn expire_at_millis(call: &mut KeyCall<'_, '_>) -> Result {
    expire_in(call, Unit::MillisAt)
}

/// `HPERSIST key FIELDS count field ...`: -2 if a field is absent, -1 if it has no expiry, else 1.
pub(in crate::commands) fn persist(call: &mut KeyCall<'_, '_>) -> Result {
    change_each(call, only_fields(&call.arguments[2..])?, |reply, field| {
        reply.integer(field.map_or(-2, |field| if field.expires_at.is_some() { 1 } else { -1 }));
        Ok(Some(None))
    })
}

/// `HTTL key FIELDS count field ...` and its variants. Replies for each field with -2 if it is
/// absent, -1 if it has no expiry, or `of(expiry, now)`, with both arguments in milliseconds.
fn reply_expiries(call: &mut KeyCall<'_, '_>, of: fn(u64, u64) -> u64) -> Result {
    let now = call.shard.now().as_millis();
    change_each(call, only_fields(&call.arguments[2..])?, |reply, field| {
        reply.integer(
            field.map_or(-2, |it| {
                it.expires_at.map_or(-1, |at| of(at.as_millis(), now).cast_signed())
            }),
        );
        Ok(None)
    })
}

pub(in crate::commands) fn time_to_live(call: &mut KeyCall<'_, '_>) -> Result {
    reply_expiries(call, |at, now| (at - now + 500) / 1_000)
}

pub(in crate::commands) fn time_to_live_millis(call: &mut KeyCall<'_, '_>) -> Result {
    reply_expiries(call, |at, now| at - now)
}

pub(in crate::commands) fn expire_time(call: &mut KeyCall<'_, '_>) -> Result {
    reply_expiries(call, |at, _| (at + 500) / 1_000)
}

pub(in crate::commands) fn expire_time_millis(call: &mut KeyCall<'_, '_>) -> Result {
    reply_expiries(call, |at, _| at)
}

/// Replies with the values of the named fields. If `new` is `Some`, it becomes their expiry, where
/// `Some(None)` removes the expiry.
fn get_and_expire(
    call: &mut KeyCall<'_, '_>,
    names: Words<'_>,
    new: Option<Option<WallTime>>,
) -> Result {
    let mut budget = ReplyBudget::for_names(&call.shard.read_hash(call.key)?, call.arguments.len());
    change_each(call, names, |reply, field| budget.value(reply, field).map(|()| new))
}

/// `HGETDEL key FIELDS count field ...`
pub(in crate::commands) fn get_delete(call: &mut KeyCall<'_, '_>) -> Result {
    get_and_expire(call, only_fields(&call.arguments[2..])?, Some(Some(WallTime::EPOCH)))?;
    call.shard.note_nothing_deleted();
    Ok(())
}

/// `HGETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST] FIELDS count field ...`
pub(in crate::commands) fn get_expire(call: &mut KeyCall<'_, '_>) -> Result {
    let (options, names) = split_fields(&call.arguments[2..], 1)?;
    let new = match options {
        [] => None,
        [word] if is_word(word, "PERSIST") => Some(None),
        [word, amount] => {
            let unit = Unit::of_option(word).ok_or(Failure::Syntax)?;
            Some(Some(parse_time(unit, amount, call.shard.now(), b"hgetex")?))
        }
        _ => return Err(Failure::Syntax),
    };
    get_and_expire(call, names, new)
}

/// The options of HSETEX.
#[derive(Default)]
struct SetOptions {
    /// `Some(true)` if the key must exist, `Some(false)` if it must not. `needs_fields` does the
    /// same for all fields.
    needs_key: Option<bool>,
    needs_fields: Option<bool>,
    /// `Some(None)` keeps the expiries.
    expires_at: Option<Option<WallTime>>,
}

fn parse_set(words: Words<'_>, now: WallTime) -> Result<SetOptions> {
    let (mut options, mut rest) = (SetOptions::default(), words.iter());
    while let Some(word) = rest.next() {
        let is_repeated = if is_word(word, "NX") || is_word(word, "XX") {
            options.needs_key.replace(is_word(word, "XX")).is_some()
        } else if is_word(word, "FNX") || is_word(word, "FXX") {
            options.needs_fields.replace(is_word(word, "FXX")).is_some()
        } else if is_word(word, "KEEPTTL") {
            options.expires_at.replace(None).is_some()
        } else {
            let (unit, amount) = Unit::of_option(word).zip(rest.next()).ok_or(Failure::Syntax)?;
            options.expires_at.replace(Some(parse_time(unit, amount, now, b"hsetex")?)).is_some()
        };
        if is_repeated {
            return Err(Failure::Syntax);
        }
    }
    Ok(options)
}

/// `HSETEX key [NX | XX] [FNX | FXX] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]
/// FIELDS count field value ...`
///
/// Replies with 1 if all fields were set, or 0 if none was.
pub(in crate::commands) fn set_expire(call: &mut KeyCall<'_, '_>) -> Result {
    let now = call.shard.now();
    let (options, pairs) = split_fields(&call.arguments[2..], 2)?;
    let SetOptions { needs_key, needs_fields, expires_at } = parse_set(options, now)?;
    let (pairs, fields) = (pairs.as_chunks::<2>().0, call.shard.read_hash(call.key)?);
    let holds = needs_key.is_none_or(|needs| needs == (fields.live_count(now) > 0))
        && needs_fields.is_none_or(|needs| {
            pairs.iter().all(|[name, _]| needs == fields.get(name, now).is_some())
        });
    if holds {
        let edit = |&[name, value]: &[_; 2]| {
            let kept = || fields.get(name, now)?.expires_at;
            let field =
                Field { name, value, expires_at: expires_at.and_then(|at| at.or_else(kept)) };
            if field.is_live(now) { Edit::Set(field) } else { Edit::Remove(name) }
        };
        let mut edits = pairs.iter().map(edit).collect();
        call.shard.edit_hash(call.key, &mut edits)?;
    }
    call.reply.integer(holds.into());
    Ok(())
}
