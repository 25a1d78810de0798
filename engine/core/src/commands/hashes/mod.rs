//! Hash commands, with the replies of Valkey 9.1.

pub(super) mod expiry;

use std::collections::BTreeSet;

use gridkv_cluster::WallTime;
use smallvec::smallvec;

use super::collections::Quota;
use super::strings::{add_floats, len_to_i64, parse_float};
use crate::coroutine::{checkpoint, paced, pause};
use crate::error::{Error, Halt, Wait};
use crate::exec::{KeyCall, integer, is_keyword, text};
use crate::glob;
use crate::resp::failure::{Failure, Result};
use crate::resp::{Protocol, Reply};
use crate::types::hash::large::{POSITION_END, Selection, Summary, position};
use crate::types::hash::{
    Edit, Field, Fields, edit_hash, increment_field, read_field, read_hash, visit_hash,
};

/// The work charged for one field of a reply, in addition to its bytes.
const FIELD_WORK: usize = 32;
/// The work charged for each byte of a reply.
const REPLY_BYTE_WORK: usize = 4;

/// HSCAN returns a single value in pages of at least this many fields, and in at most
/// `SCAN_PAGE_COUNT_MAX` pages.
const SCAN_FIELD_COUNT_MIN: usize = 512;
const SCAN_PAGE_COUNT_MAX: usize = 32;
/// Step budget for matching the HSCAN pattern: a few milliseconds, plus `MATCH_STEPS_PER_BYTE` for
/// each byte of a field name.
const MATCH_STEPS_MAX: u64 = 5_000_000;
const MATCH_STEPS_PER_BYTE: u64 = 8;

/// Runs `reply` on the fields of the call's key and charges the work.
#[inline]
fn reply_with_fields(
    call: &mut KeyCall<'_, '_>,
    selection: Selection<'_>,
    reply: impl FnOnce(&mut Reply<'_>, Fields<'_>, WallTime, Option<Summary>) -> Result,
) -> Result {
    let (now, start_len) = (call.view.now_for_expiry(), call.reply.buffer().len());
    let result = read_hash(call.view, call.key, selection, |fields, summary| {
        reply(&mut call.reply, fields, now, summary)
    })?;
    if result == Err(Wait::Yield.into()) {
        call.view.suspend();
    }
    call.view.budget().add(REPLY_BYTE_WORK * (call.reply.buffer().len() - start_len));
    result
}

/// The memory and the time that remain for a reply that can repeat fields. If the time runs out,
/// the command returns [`Halt::Wait`] and is suspended.
#[derive(Clone)]
struct ReplyBudget {
    quota: Quota,
    work_left: usize,
}

impl ReplyBudget {
    fn new(call: &KeyCall<'_, '_>) -> Self {
        Self { quota: call.view.quota(), work_left: call.view.slice.work_left }
    }

    fn charge(&mut self, bytes: usize) -> Result {
        self.quota.charge_count(bytes.div_ceil(32) as u64 + 1)?;
        self.work_left = self.work_left.checked_sub(bytes + FIELD_WORK).ok_or(Wait::Yield)?;
        if bytes > 8 << 10 {
            pause();
        } else {
            checkpoint();
        }
        Ok(())
    }

    fn write_value(&mut self, reply: &mut Reply<'_>, field: Option<Field<'_>>) -> Result {
        let Some(field) = field else {
            reply.null();
            return Ok(());
        };
        self.charge(field.value.len()).map(|()| reply.bulk(field.value))
    }
}

/// Sets the field-value pairs of a request and returns the number of new fields.
fn set_pairs(call: &mut KeyCall<'_, '_>, name: &str) -> Result<usize> {
    let (pairs, []) = call.args[2..].as_chunks() else {
        return Err(Failure::Arity(name.to_owned()));
    };
    let set = |&[name, value]: &[_; 2]| Edit::Set(Field { name, value, expires_at: None });
    Ok(edit_hash(call.view, call.key, &mut pairs.iter().map(set).collect())?)
}

/// `HSET key field value [field value ...]`
pub(super) fn set(call: &mut KeyCall<'_, '_>) -> Result {
    set_pairs(call, "hset").map(|new_count| call.reply.integer(len_to_i64(new_count)))
}

/// `HMSET key field value [field value ...]`
pub(super) fn set_many(call: &mut KeyCall<'_, '_>) -> Result {
    set_pairs(call, "hmset").map(|_| call.reply.ok())
}

/// `HSETNX key field value`
pub(super) fn set_if_absent(call: &mut KeyCall<'_, '_>) -> Result {
    if read_field(call.view, call.key, call.args[2], |field| field.is_some())? {
        call.reply.integer(0);
        return Ok(());
    }
    set(call)
}

/// `HDEL key field [field ...]`
pub(super) fn delete(call: &mut KeyCall<'_, '_>) -> Result {
    let mut edits = call.args[2..].iter().map(|name| Edit::Remove(name)).collect();
    let count = edit_hash(call.view, call.key, &mut edits)?;
    call.reply.integer(len_to_i64(count));
    Ok(())
}

/// `HGET key field`
pub(super) fn get(call: &mut KeyCall<'_, '_>) -> Result {
    let reply = |field: Option<Field<'_>>| call.reply.bulk_or_null(field.map(|it| it.value));
    Ok(read_field(call.view, call.key, call.args[2], reply)?)
}

/// `HMGET key field [field ...]`
pub(super) fn get_many(call: &mut KeyCall<'_, '_>) -> Result {
    let (names, mut budget) = (&call.args[2..], ReplyBudget::new(call));
    reply_with_fields(call, Selection::Names(names), |reply, fields, now, _| {
        reply.array(names.len());
        names.iter().try_for_each(|name| budget.write_value(reply, fields.get(name, now)))
    })
}

fn reply_number(call: &mut KeyCall<'_, '_>, number: impl FnOnce(Field<'_>) -> usize) -> Result {
    let number = read_field(call.view, call.key, call.args[2], |field| field.map_or(0, number))?;
    call.reply.integer(len_to_i64(number));
    Ok(())
}

fn live_count(fields: Fields<'_>, now: WallTime, summary: Option<Summary>) -> usize {
    summary.map_or_else(|| fields.live_count(now), |it| it.live_count)
}

/// `HEXISTS key field`
pub(super) fn exists(call: &mut KeyCall<'_, '_>) -> Result {
    reply_number(call, |_| 1)
}

/// `HLEN key`
pub(super) fn len(call: &mut KeyCall<'_, '_>) -> Result {
    reply_with_fields(call, Selection::Names(&[]), |reply, fields, now, summary| {
        reply.integer(len_to_i64(live_count(fields, now, summary)));
        Ok(())
    })
}

/// `HSTRLEN key field`
pub(super) fn value_len(call: &mut KeyCall<'_, '_>) -> Result {
    reply_number(call, |field| field.value.len())
}

/// `HGETALL key`
pub(super) fn get_all(call: &mut KeyCall<'_, '_>) -> Result {
    reply_all(call, |field| [field.name, field.value])
}

/// Replies with an array of one part of each field, or with a map of two.
fn reply_all<const N: usize>(
    call: &mut KeyCall<'_, '_>,
    parts: impl Fn(Field<'_>) -> [&[u8]; N],
) -> Result {
    let (start_len, mut quota) = (call.reply.buffer().len(), call.view.quota());
    let start = if N == 1 { Reply::array } else { Reply::map };
    visit_hash(call.view, call.key, &mut call.reply, start, |reply, field| {
        parts(field).iter().try_for_each(|part| quota.write(reply, part))
    })?;
    call.view.budget().add(REPLY_BYTE_WORK * (call.reply.buffer().len() - start_len));
    Ok(())
}

/// `HKEYS key`
pub(super) fn names(call: &mut KeyCall<'_, '_>) -> Result {
    reply_all(call, |field| [field.name])
}

/// `HVALS key`
pub(super) fn values(call: &mut KeyCall<'_, '_>) -> Result {
    reply_all(call, |field| [field.value])
}

/// `HINCRBY key field increment`
pub(super) fn increment(call: &mut KeyCall<'_, '_>) -> Result {
    match increment_field(call.view, call.key, call.args[2], integer(call.args[3])?) {
        Err(Halt::Error(Error::NotAnInteger)) => {
            return Err(Failure::text("ERR hash value is not an integer"));
        }
        sum => call.reply.integer(sum?),
    }
    Ok(())
}

/// `HINCRBYFLOAT key field increment`
pub(super) fn increment_by_float(call: &mut KeyCall<'_, '_>) -> Result {
    let (name, delta) = (call.args[2], call.args[3]);
    parse_float(delta).ok_or_else(|| match text(delta).parse().map(f64::is_infinite) {
        Ok(true) => Failure::text("ERR value is NaN or Infinity"),
        _ => Failure::NotAFloat,
    })?;
    let (sum, expires_at) = read_field(call.view, call.key, name, |field| {
        let current = field.map_or(&b"0"[..], |field| field.value);
        parse_float(current).ok_or_else(|| Failure::text("ERR hash value is not a float"))?;
        add_floats(current, delta).map(|sum| (sum, field.and_then(|it| it.expires_at)))
    })??;
    let edit = Edit::Set(Field { name, value: sum.as_bytes(), expires_at });
    edit_hash(call.view, call.key, &mut smallvec![edit])?;
    call.reply.bulk(sum.as_bytes());
    Ok(())
}

/// The options of HRANDFIELD.
struct RandomOptions {
    count: i64,
    has_values: bool,
}

fn parse_random(args: &[&[u8]]) -> Result<Option<RandomOptions>> {
    let Some((count, rest)) = args.split_first() else { return Ok(None) };
    let count = integer(count)?;
    let has_values = match rest {
        _ if count == i64::MIN => return Err(Failure::text("ERR value is out of range")),
        [] => false,
        [arg] if is_keyword(arg, "WITHVALUES") => true,
        _ => return Err(Failure::Syntax),
    };
    if has_values && count.abs() > i64::MAX / 2 {
        return Err(Failure::text("ERR value is out of range"));
    }
    Ok(Some(RandomOptions { count, has_values }))
}

/// Returns `count` distinct indexes below `len`, in order. Requires `count <= len`. This is Floyd's
/// algorithm (Bentley, "A sample of brilliance", 1987).
fn sample_distinct(rng: &mut fastrand::Rng, len: usize, count: usize) -> Vec<usize> {
    let mut chosen = BTreeSet::new();
    for last in paced(len - count..len) {
        if !chosen.insert(rng.usize(..=last)) {
            chosen.insert(last);
        }
    }
    chosen.into_iter().collect()
}

/// `HRANDFIELD key [count [WITHVALUES]]`: a negative count allows repeats.
pub(super) fn random(call: &mut KeyCall<'_, '_>) -> Result {
    let options = parse_random(&call.args[2..])?;
    let mut budget = ReplyBudget::new(call);
    let mut rng = call.view.rng().fork();
    let count = options.as_ref().map_or(1, |it| it.count.unsigned_abs());
    reply_with_fields(
        call,
        Selection::Sample { seed: rng.u64(..), count },
        |reply, fields, now, summary| {
            let len = fields.live_count(now);
            // Fields can be indexed in place unless some have expired.
            let live: Option<Vec<_>> =
                (len < fields.stored_count()).then(|| fields.live(now).collect());
            let field_at =
                |index| live.as_ref().map_or_else(|| fields.field_at(index), |live| live[index]);
            let Some(RandomOptions { count, has_values }) = options else {
                reply.bulk_or_null((len > 0).then(|| field_at(rng.usize(..len)).name));
                return Ok(());
            };
            let sample_size = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
            let indexes: Vec<usize> =
                if count < 0 && len > 0 && summary.is_none_or(|it| it.live_count == len) {
                    // Reject an excessive count before allocating its indexes.
                    budget.clone().charge(sample_size.saturating_mul(FIELD_WORK))?;
                    std::iter::repeat_with(|| rng.usize(..len)).take(sample_size).collect()
                } else if sample_size >= len {
                    (0..len).collect()
                } else {
                    sample_distinct(&mut rng, len, sample_size)
                };
            let is_nested = has_values && reply.protocol() == Protocol::Resp3;
            reply.array(indexes.len() * if has_values && !is_nested { 2 } else { 1 });
            for field in paced(indexes).map(field_at) {
                if count < 0 {
                    budget.charge(
                        field.name.len() + if has_values { field.value.len() } else { 0 },
                    )?;
                }
                if is_nested {
                    reply.array(2);
                }
                reply.bulk(field.name);
                if has_values {
                    reply.bulk(field.value);
                }
            }
            Ok(())
        },
    )
}

/// The options of HSCAN.
struct ScanOptions<'a> {
    pattern: Option<&'a [u8]>,
    count: usize,
    has_values: bool,
}

fn parse_scan<'a>(args: &[&'a [u8]]) -> Result<ScanOptions<'a>> {
    let mut scan = ScanOptions { pattern: None, count: 0, has_values: true };
    let mut rest = args.iter().copied();
    while let Some(arg) = rest.next() {
        if is_keyword(arg, "NOVALUES") {
            scan.has_values = false;
        } else if is_keyword(arg, "MATCH") {
            scan.pattern = Some(rest.next().ok_or(Failure::Syntax)?);
        } else if is_keyword(arg, "COUNT") {
            let count = usize::try_from(integer(rest.next().ok_or(Failure::Syntax)?)?).ok();
            scan.count = count.filter(|count| *count > 0).ok_or(Failure::Syntax)?;
        } else {
            return Err(Failure::Syntax);
        }
    }
    Ok(scan)
}

/// `HSCAN key cursor [MATCH pattern] [COUNT count] [NOVALUES]`
///
/// An index would shift whenever a field is added or removed. The cursor is therefore a position in
/// the space of 32-bit name hashes. A field that exists throughout the scan is
/// returned exactly once.
pub(super) fn scan(call: &mut KeyCall<'_, '_>) -> Result {
    let cursor = text(call.args[2]).parse::<u64>();
    let cursor = cursor.map_err(|_| Failure::text("ERR invalid cursor"))?;
    let options = &call.args[3..];
    let budget = call.view.budget().clone();
    let count = parse_scan(options).map_or(0, |scan| scan.count).clamp(10, 100_000);
    reply_with_fields(
        call,
        Selection::Page { from: cursor, count },
        |reply, fields, now, summary| {
            let scan =
                parse_scan(if live_count(fields, now, summary) == 0 { &[] } else { options })?;
            let page_count = fields.stored_count() / scan.count.max(SCAN_FIELD_COUNT_MIN);
            let width = POSITION_END.div_ceil(page_count.clamp(1, SCAN_PAGE_COUNT_MAX) as u64);
            let end = summary.map_or_else(|| cursor.saturating_add(width), |it| it.page_end);
            let is_single_page = cursor == 0 && end >= POSITION_END;
            let (mut matched, mut steps) = (Vec::new(), MATCH_STEPS_MAX);
            let is_in_page = |name: &[u8]| (cursor..end).contains(&position(name));
            let too_slow = "matching the fields against this pattern takes too long";
            for field in fields.live(now).filter(|it| is_single_page || is_in_page(it.name)) {
                steps += MATCH_STEPS_PER_BYTE * field.name.len() as u64;
                let matches =
                    |pattern: &[u8]| glob::matches_within(pattern, field.name, &mut steps);
                if scan
                    .pattern
                    .map_or(Some(true), matches)
                    .ok_or_else(|| Failure::limit(too_slow))?
                {
                    matched.push(field);
                }
            }
            let match_work = usize::try_from(MATCH_STEPS_MAX.saturating_sub(steps)).unwrap_or(0);
            budget.add(FIELD_WORK * fields.stored_count() + match_work);
            reply.array(2);
            reply.bulk(
                itoa::Buffer::new().format(if end >= POSITION_END { 0 } else { end }).as_bytes(),
            );
            reply.array(if scan.has_values { 2 * matched.len() } else { matched.len() });
            for field in matched {
                reply.bulk(field.name);
                if scan.has_values {
                    reply.bulk(field.value);
                }
            }
            Ok(())
        },
    )
}
