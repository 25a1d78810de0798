//! Hash commands that take `FIELDS count field ...`: per-field expiry and HGETDEL.

use std::collections::BTreeMap;

use gridkv_cluster::WallTime;
use smallvec::SmallVec;

use super::{ReplyBudget, Result, live_count, reply_with_fields};
use crate::commands::keys::{TTL_ABSENT, TTL_NO_EXPIRY, parse_expiry_condition, round_to_seconds};
use crate::commands::strings::TimeUnit;
use crate::error::Wait;
use crate::exec::{KeyCall, integer, is_keyword, text};
use crate::resp::Reply;
use crate::resp::failure::Failure;
use crate::shard::Expiry;
use crate::types::hash::large::Selection;
use crate::types::hash::{Edit, Field, edit_hash, read_hash};

type Args<'w> = &'w [&'w [u8]];

/// Splits the arguments at `FIELDS` into the preceding options and the fields that follow the
/// count. Each field has `step` arguments.
fn split_fields(args: Args<'_>, step: usize) -> Result<(Args<'_>, Args<'_>)> {
    let message = "ERR numfields should be greater than 0 and match the provided number of fields";
    let invalid_count = || Failure::text(message);
    let at = args.iter().position(|arg| is_keyword(arg, "FIELDS")).ok_or_else(invalid_count)?;
    let (count, fields) = args[at + 1..].split_first().ok_or_else(invalid_count)?;
    let len = usize::try_from(integer(count)?).ok().and_then(|count| count.checked_mul(step));
    if len != Some(fields.len()) || fields.is_empty() {
        return Err(invalid_count());
    }
    Ok((&args[..at], fields))
}

/// Returns the fields of a command that takes no options.
fn only_fields(args: Args<'_>) -> Result<Args<'_>> {
    let ([], names) = split_fields(args, 1)? else { return Err(Failure::Syntax) };
    Ok(names)
}

/// Parses a non-negative time. `name` is the command name as the client sent it.
fn parse_time(unit: TimeUnit, amount: &[u8], now: WallTime, name: &[u8]) -> Result<WallTime> {
    let amount = integer(amount)?;
    let time = if amount >= 0 { unit.to_wall_time(amount, now) } else { None };
    time.ok_or_else(|| Failure::InvalidExpire(text(name).to_ascii_lowercase()))
}

/// Calls `visit` to write the reply for each field name, and applies the expiries that it returns.
/// An expiry in the past removes the field. A repeated name sees the effect of its earlier
/// occurrence.
fn update_each_field(
    call: &mut KeyCall<'_, '_>,
    names: Args<'_>,
    mut visit: impl FnMut(&mut Reply<'_>, Option<Field<'_>>) -> Result<Expiry>,
) -> Result {
    let mut changed: BTreeMap<&[u8], Option<WallTime>> = BTreeMap::new();
    reply_with_fields(call, Selection::Names(names), |reply, fields, now, _| {
        reply.array(names.len());
        for name in names {
            let mut field = fields.get(name, now);
            if let (Some(field), Some(expires_at)) = (&mut field, changed.get(name)) {
                field.expires_at = *expires_at;
            }
            let field = field.filter(|it| it.is_live(now));
            let current = field.and_then(|it| it.expires_at);
            let new = visit(reply, field)?.resolve(now, current);
            if field.is_some() && new != current {
                changed.insert(*name, new);
            }
        }
        Ok(())
    })?;
    let now = call.view.now();
    let edit = |(name, at): (_, Option<WallTime>)| match at {
        Some(at) if at <= now => Edit::Remove(name),
        at => Edit::Expire(name, at),
    };
    if !changed.is_empty() {
        edit_hash(call.view, call.key, &mut changed.into_iter().map(edit).collect())?;
    }
    Ok(())
}

/// `HEXPIRE key seconds [NX | XX | GT | LT] FIELDS count field ...` and its variants for other
/// units. Replies for each field with -2 if it is absent, 0 if the condition fails, 1 if the expiry
/// was set, or 2 if the time has passed.
fn set_expiries(call: &mut KeyCall<'_, '_>, unit: TimeUnit) -> Result {
    let (args, now) = (call.args, call.view.now());
    let (options, names) = split_fields(&args[3..], 1)?;
    let condition = parse_expiry_condition(options)?;
    let at = parse_time(unit, args[2], now, args[0])?;
    update_each_field(call, names, |reply, field| {
        let holds = field.is_some_and(|field| condition.holds(field.expires_at, at));
        reply.integer(match field {
            None => TTL_ABSENT,
            Some(_) if holds && at <= now => 2,
            Some(_) => i64::from(holds),
        });
        Ok(if holds { Expiry::At(at) } else { Expiry::Keep })
    })
}

pub(in crate::commands) fn expire(call: &mut KeyCall<'_, '_>) -> Result {
    set_expiries(call, TimeUnit::Seconds)
}

pub(in crate::commands) fn expire_millis(call: &mut KeyCall<'_, '_>) -> Result {
    set_expiries(call, TimeUnit::Millis)
}

pub(in crate::commands) fn expire_at(call: &mut KeyCall<'_, '_>) -> Result {
    set_expiries(call, TimeUnit::UnixSeconds)
}

pub(in crate::commands) fn expire_at_millis(call: &mut KeyCall<'_, '_>) -> Result {
    set_expiries(call, TimeUnit::UnixMillis)
}

/// `HPERSIST key FIELDS count field ...`: -2 if a field is absent, -1 if it has no expiry, else 1.
pub(in crate::commands) fn persist(call: &mut KeyCall<'_, '_>) -> Result {
    update_each_field(call, only_fields(&call.args[2..])?, |reply, field| {
        reply.integer(field.map_or(TTL_ABSENT, |it| it.expires_at.map_or(TTL_NO_EXPIRY, |_| 1)));
        Ok(Expiry::Never)
    })
}

/// `HTTL key FIELDS count field ...` and its variants. Replies for each field with
/// `convert(expires_at, now)`, whose arguments are Unix times in milliseconds.
fn reply_expiries(call: &mut KeyCall<'_, '_>, convert: fn(u64, u64) -> u64) -> Result {
    let now = call.view.now().as_millis();
    update_each_field(call, only_fields(&call.args[2..])?, |reply, field| {
        let convert = |at: WallTime| convert(at.as_millis(), now).cast_signed();
        reply.integer(field.map_or(TTL_ABSENT, |it| it.expires_at.map_or(TTL_NO_EXPIRY, convert)));
        Ok(Expiry::Keep)
    })
}

pub(in crate::commands) fn ttl(call: &mut KeyCall<'_, '_>) -> Result {
    reply_expiries(call, |at, now| round_to_seconds(at - now))
}

pub(in crate::commands) fn ttl_millis(call: &mut KeyCall<'_, '_>) -> Result {
    reply_expiries(call, |at, now| at - now)
}

pub(in crate::commands) fn expire_time(call: &mut KeyCall<'_, '_>) -> Result {
    reply_expiries(call, |at, _| round_to_seconds(at))
}

pub(in crate::commands) fn expire_time_millis(call: &mut KeyCall<'_, '_>) -> Result {
    reply_expiries(call, |at, _| at)
}

/// Replies with the values of the named fields, and applies `expiry` to them.
fn get_and_expire(call: &mut KeyCall<'_, '_>, names: Args<'_>, expiry: Expiry) -> Result {
    let mut budget = ReplyBudget::new(call);
    let mut is_late = false;
    let result = update_each_field(call, names, |reply, field| {
        let written = budget.write_value(reply, field);
        is_late = written == Err(Wait::Yield.into());
        written.map(|()| expiry)
    });
    if is_late { Err(call.view.suspend().into()) } else { result }
}

/// `HGETDEL key FIELDS count field ...`
pub(in crate::commands) fn get_delete(call: &mut KeyCall<'_, '_>) -> Result {
    get_and_expire(call, only_fields(&call.args[2..])?, Expiry::At(WallTime::EPOCH))
}

/// `HGETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST] FIELDS count field ...`
pub(in crate::commands) fn get_expire(call: &mut KeyCall<'_, '_>) -> Result {
    let (options, names) = split_fields(&call.args[2..], 1)?;
    let expiry = match options {
        [] => Expiry::Keep,
        [arg] if is_keyword(arg, "PERSIST") => Expiry::Never,
        [arg, amount] => {
            let unit = TimeUnit::from_option(arg).ok_or(Failure::Syntax)?;
            Expiry::At(parse_time(unit, amount, call.view.now(), b"hgetex")?)
        }
        _ => return Err(Failure::Syntax),
    };
    get_and_expire(call, names, expiry)
}

/// The options of HSETEX.
#[derive(Default)]
struct SetOptions {
    /// `Some(true)` if the key must exist, `Some(false)` if it must not.
    key_must_exist: Option<bool>,
    /// The same for each of the fields.
    fields_must_exist: Option<bool>,
    expiry: Option<Expiry>,
}

fn parse_set_options(args: Args<'_>, now: WallTime) -> Result<SetOptions> {
    let (mut options, mut rest) = (SetOptions::default(), args.iter());
    while let Some(arg) = rest.next() {
        let is_repeated = if is_keyword(arg, "NX") || is_keyword(arg, "XX") {
            options.key_must_exist.replace(is_keyword(arg, "XX")).is_some()
        } else if is_keyword(arg, "FNX") || is_keyword(arg, "FXX") {
            options.fields_must_exist.replace(is_keyword(arg, "FXX")).is_some()
        } else if is_keyword(arg, "KEEPTTL") {
            options.expiry.replace(Expiry::Keep).is_some()
        } else {
            let (unit, amount) =
                TimeUnit::from_option(arg).zip(rest.next()).ok_or(Failure::Syntax)?;
            options.expiry.replace(Expiry::At(parse_time(unit, amount, now, b"hsetex")?)).is_some()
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
    let now = call.view.now();
    let (options, pairs) = split_fields(&call.args[2..], 2)?;
    let SetOptions { key_must_exist, fields_must_exist, expiry } = parse_set_options(options, now)?;
    let (pairs, _) = pairs.as_chunks::<2>();
    let names: SmallVec<[_; 4]> = pairs.iter().map(|[name, _]| *name).collect();
    let mut edits = read_hash(call.view, call.key, Selection::Names(&names), |fields, summary| {
        let has_field = |name: &[u8]| fields.get(name, now).is_some();
        let all_fields_are =
            |present: bool| pairs.iter().all(|[name, _]| has_field(name) == present);
        let holds = key_must_exist
            .is_none_or(|must_exist| must_exist == (live_count(fields, now, summary) > 0))
            && fields_must_exist.is_none_or(all_fields_are);
        let edit = |&[name, value]: &[_; 2]| {
            let expires_at = match expiry.unwrap_or(Expiry::Never) {
                Expiry::Keep => fields.get(name, now).and_then(|field| field.expires_at),
                expiry => expiry.resolve(now, None),
            };
            let field = Field { name, value, expires_at };
            if field.is_live(now) { Edit::Set(field) } else { Edit::Remove(name) }
        };
        holds.then(|| pairs.iter().map(edit).collect())
    })?;
    if let Some(edits) = &mut edits {
        edit_hash(call.view, call.key, edits)?;
    }
    call.reply.integer(edits.is_some().into());
    Ok(())
}
