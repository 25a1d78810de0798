//! List commands.

use super::*;
use crate::exec::KeyCall;
use crate::types::{List, span};

pub(super) const ENDS: [&str; 2] = ["LEFT", "RIGHT"];

/// `LPUSH | RPUSH key element [element ...]`
pub(crate) fn push<const END: bool>(call: &mut KeyCall<'_, '_>) -> Result {
    List::update(call.view, call.key, |list| {
        call.args[2..].iter().try_for_each(|element| list.push(direction(END), element))?;
        call.reply.count(list.len());
        Ok(())
    })
}

/// `LPUSHX | RPUSHX key element [element ...]`
pub(crate) fn push_if_present<const END: bool>(call: &mut KeyCall<'_, '_>) -> Result {
    if call.view.contains(call.key)? { push::<END>(call) } else { len(call) }
}

/// `LPOP | RPOP key [count]`
pub(crate) fn pop<const END: bool>(call: &mut KeyCall<'_, '_>) -> Result {
    if call.args.len() > 3 {
        return Err(Failure::Arity(command_name(call.args)));
    }
    let count = pop_count(&call.args[2..])?;
    List::update(call.view, call.key, |list| {
        match (list.len(), count) {
            (0, None) => call.reply.null(),
            (0, Some(_)) => call.reply.null_array(),
            _ => write_popped(list, direction(END), count, &mut call.reply)?,
        }
        Ok(())
    })
}

/// Pops one element, or an array of up to `count`, from a list that is not empty.
fn write_popped(
    list: &mut List<'_, '_>,
    end: Direction,
    count: Option<u64>,
    reply: &mut Reply<'_>,
) -> Result {
    if let Some(count) = count {
        reply.array(count.min(list.len()) as usize);
    }
    let mut quota = list.0.quota();
    list.pop(end, count.unwrap_or(1), |element| quota.write(reply, element))
}

fn pop_any(
    scope: &mut TxnScope<'_>,
    keys: &[&[u8]],
    end: Direction,
    count: Option<u64>,
    reply: &mut Reply<'_>,
) -> Result {
    pop_first(scope, keys, reply, |view, key, reply| {
        List::update(view, key, |list| {
            if list.len() == 0 {
                return Ok(());
            }
            reply.array(2);
            reply.bulk(name_of(key.bytes));
            write_popped(list, end, count, reply)
        })
    })
}

/// `BLPOP | BRPOP key [key ...] timeout`
pub(crate) fn blocking_pop<const END: bool>(
    scope: &mut TxnScope<'_>,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    validate_timeout(scope, args[args.len() - 1])?;
    pop_any(scope, &args[1..args.len() - 1], direction(END), None, reply)
}

/// `LMPOP numkeys key [key ...] LEFT | RIGHT [COUNT count]`
pub(crate) fn pop_many(scope: &mut TxnScope<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> Result {
    let (keys, end, count) = parse_multi_pop(&args[1..], ENDS)?;
    pop_any(scope, keys, end, Some(count), reply)
}

/// `BLMPOP timeout numkeys key [key ...] LEFT | RIGHT [COUNT count]`
pub(crate) fn blocking_pop_many(
    scope: &mut TxnScope<'_>,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    let (keys, end, count) = parse_multi_pop(&args[2..], ENDS)?;
    validate_timeout(scope, args[1])?;
    pop_any(scope, keys, end, Some(count), reply)
}

/// `LMOVE source destination LEFT | RIGHT LEFT | RIGHT`, and `BLMOVE`, which adds a timeout.
pub(crate) fn move_element(
    scope: &mut TxnScope<'_>,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    let (from, to) = (parse_end(args[3], ENDS)?, parse_end(args[4], ENDS)?);
    args.get(5).map(|timeout| validate_timeout(scope, timeout)).transpose()?;
    scope.atomically(|scope| {
        let (view, source) = locate(scope, args[1]);
        let element = List::read(view, source, |list| {
            let index = if from == Direction::Forward { 0 } else { list.len().saturating_sub(1) };
            list.get(index).map(|element| element.map(<[u8]>::to_vec))
        })?;
        reply.bulk_or_null(element.as_deref());
        let Some(element) = element else { return Ok(()) };
        // Push first, so that a list that is rotated never becomes empty and keeps its expiry.
        let (view, target) = locate(scope, args[2]);
        List::update(view, target, |list| list.push(to, &element))?;
        List::update(&mut *scope.view, source, |list| list.pop(from, 1, |_| Ok(())))
    })
}

/// `RPOPLPUSH source destination`, and `BRPOPLPUSH`, which adds a timeout.
pub(crate) fn rotate(scope: &mut TxnScope<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> Result {
    let timeout = args.get(3).copied().unwrap_or(b"0");
    move_element(scope, &[args[0], args[1], args[2], b"RIGHT", b"LEFT", timeout], reply)
}

/// `LLEN key`
pub(crate) fn len(call: &mut KeyCall<'_, '_>) -> Result {
    List::read(call.view, call.key, |list| Ok(list.len())).map(|len| call.reply.count(len))
}

/// Parses an index. Returns `None` if it is outside a list of `len` elements.
fn parse_index(arg: &[u8], len: u64) -> Result<Option<u64>> {
    integer(arg).map(|index| index_range(index, index, len).next())
}

/// `LINDEX key index`
pub(crate) fn get(call: &mut KeyCall<'_, '_>) -> Result {
    List::read(call.view, call.key, |list| {
        let index = if list.len() == 0 { None } else { parse_index(call.args[2], list.len())? };
        call.reply.bulk_or_null(index.map_or(Ok(None), |index| list.get(index))?);
        Ok(())
    })
}

/// `LSET key index element`
pub(crate) fn set(call: &mut KeyCall<'_, '_>) -> Result {
    List::update(call.view, call.key, |list| {
        ensure(list.len() > 0, "no such key")?;
        let index = parse_index(call.args[2], list.len())?;
        list.set(index.ok_or_else(|| error("index out of range"))?, call.args[3])?;
        call.reply.ok();
        Ok(())
    })
}

/// `LINSERT key BEFORE | AFTER pivot element`
pub(crate) fn insert(call: &mut KeyCall<'_, '_>) -> Result {
    let offset = u64::from(parse_end(call.args[2], ["BEFORE", "AFTER"])? == Direction::Backward);
    List::update(call.view, call.key, |list| {
        if let [pivot] = list.find(call.args[3], Direction::Forward, u64::MAX, 1)?[..] {
            list.insert(pivot + offset, call.args[4])?;
            call.reply.count(list.len());
        } else {
            call.reply.integer(if list.len() == 0 { 0 } else { -1 });
        }
        Ok(())
    })
}

/// `LRANGE key start stop`
pub(crate) fn range(call: &mut KeyCall<'_, '_>) -> Result {
    let empty_quota = call.view.quota();
    let (first, last) = (integer(call.args[2])?, integer(call.args[3])?);
    List::read(call.view, call.key, |list| {
        let (indexes, mut quota) = (index_range(first, last, list.len()), empty_quota.clone());
        call.reply.array(span(&indexes) as usize);
        list.for_each(indexes, Direction::Forward, |element| quota.write(&mut call.reply, element))
    })
}

/// `LTRIM key start stop`
pub(crate) fn trim(call: &mut KeyCall<'_, '_>) -> Result {
    let (first, last) = (integer(call.args[2])?, integer(call.args[3])?);
    List::update(call.view, call.key, |list| {
        let kept = index_range(first, last, list.len());
        list.remove(kept.end..list.len())?;
        list.remove(0..kept.start)?;
        call.reply.ok();
        Ok(())
    })
}

/// `LREM key count element`
pub(crate) fn remove(call: &mut KeyCall<'_, '_>) -> Result {
    let count = symmetric_integer(call.args[2])?;
    let (end, count) = (direction(count >= 0), or_unlimited(count.unsigned_abs()));
    let removed =
        List::update(call.view, call.key, |it| it.remove_equal(call.args[3], end, count))?;
    call.reply.count(removed);
    Ok(())
}

/// `LPOS key element [RANK rank] [COUNT count] [MAXLEN len]`
pub(crate) fn positions(call: &mut KeyCall<'_, '_>) -> Result {
    let (mut rank, mut count, mut depth) = (1, None, 0);
    let mut options = Options(&call.args[3..]);
    while let Some(option) = options.keyword() {
        match &*option {
            "RANK" => rank = symmetric_integer(options.value()?)?,
            "COUNT" => count = Some(at_least(0, options.value()?, "COUNT can't be negative")?),
            "MAXLEN" => depth = at_least(0, options.value()?, "MAXLEN can't be negative")?,
            _ => return Err(Failure::Syntax),
        }
        ensure(
            rank != 0,
            "RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use \
             negative to start from the end of the list",
        )?;
    }
    let skipped = rank.unsigned_abs() - 1;
    let wanted = count.map_or(1, or_unlimited).saturating_add(skipped);
    let found = List::read(call.view, call.key, |list| {
        list.find(call.args[2], direction(rank > 0), or_unlimited(depth), wanted)
    })?;
    let found = found.get(skipped as usize..).unwrap_or_default();
    match count {
        Some(_) => call.reply.array(found.len()),
        None if found.is_empty() => call.reply.null(),
        None => {}
    }
    found.iter().for_each(|index| call.reply.count(*index));
    Ok(())
}
