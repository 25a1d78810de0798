//! `XINFO` and `XPENDING`.

use super::groups::{command_group, subcommand_group, subcommand_syntax};
use super::streams::{parse_bound, write_entries, write_entry, write_id};
use super::*;
use crate::exec::KeyCall;
use crate::types::{Group, Stream, StreamId, span};

/// The number of pending entries that `XPENDING` examines at a time.
const PENDING_STEP: u64 = 256;

/// Writes the name of a map entry, and returns the writer for its value.
fn field<'a, 'r>(reply: &'a mut Reply<'r>, name: &str) -> &'a mut Reply<'r> {
    reply.bulk(name.as_bytes());
    reply
}

fn inspect(
    call: &mut KeyCall<'_, '_>,
    write: impl FnOnce(&mut Stream<'_, '_>, &[&[u8]], &mut Reply<'_>) -> Result,
) -> Result {
    Stream::read(call.view, call.key, |stream| {
        ensure(stream.exists(), "no such key")?;
        write(stream, call.args, &mut call.reply)
    })
}

/// `XINFO CONSUMERS key group`
pub(crate) fn consumers(call: &mut KeyCall<'_, '_>) -> Result {
    inspect(call, |stream, args, reply| {
        let (group, now) = (subcommand_group(stream, args)?, stream.now());
        let consumers = stream.consumers(group)?;
        reply.array(consumers.len());
        for (name, consumer) in consumers {
            let since = |time| now.saturating_sub(time).cast_signed();
            reply.map(4);
            field(reply, "name").bulk(&name);
            field(reply, "pending").count(stream.pending_count(consumer.serial)?);
            field(reply, "idle").integer(since(consumer.seen_at));
            field(reply, "inactive").integer(consumer.active_at.map_or(-1, since));
        }
        Ok(())
    })
}

/// `XINFO GROUPS key`
pub(crate) fn groups(call: &mut KeyCall<'_, '_>) -> Result {
    inspect(call, |stream, _, reply| {
        let groups = stream.groups()?;
        reply.array(groups.len());
        groups.into_iter().try_for_each(|(name, group)| {
            reply.map(6);
            field(reply, "name").bulk(&name);
            field(reply, "consumers").count(stream.consumers(group)?.len() as u64);
            field(reply, "pending").count(stream.pending_count(group.serial)?);
            write_position(stream, group, reply)
        })
    })
}

fn write_position(stream: &mut Stream<'_, '_>, group: Group, reply: &mut Reply<'_>) -> Result {
    write_id(field(reply, "last-delivered-id"), group.last_id);
    field(reply, "entries-read").integer_or_null(group.read_count.map(u64::cast_signed));
    field(reply, "lag").count(span(&stream.ranks(group.last_id.successors())?));
    Ok(())
}

/// `XINFO STREAM key [FULL [COUNT count]]`
pub(crate) fn stream(call: &mut KeyCall<'_, '_>) -> Result {
    let empty_quota = call.view.quota();
    inspect(call, |stream, args, reply| {
        let full_count = match args[3..] {
            [] => None,
            [full] if is_keyword(full, "FULL") => Some(10),
            [full, option, count] if is_keyword(full, "FULL") && is_keyword(option, "COUNT") => {
                Some(integer(count)?.try_into().map_or(10, or_unlimited))
            }
            _ => return Err(subcommand_syntax(args)),
        };
        let (state, len, groups) = (stream.state()?, stream.len(), stream.groups()?);
        reply.map(if full_count.is_some() { 9 } else { 10 });
        field(reply, "length").count(len);
        // There is no radix tree, but clients require these fields.
        field(reply, "radix-tree-keys").count(len.div_ceil(100));
        field(reply, "radix-tree-nodes").count(len.div_ceil(100) + 1);
        write_id(field(reply, "last-generated-id"), state.last_id);
        write_id(field(reply, "max-deleted-entry-id"), state.deleted_id_max);
        field(reply, "entries-added").count(state.added_count);
        write_id(field(reply, "recorded-first-entry-id"), stream.id_at(0)?);
        let quota = &mut empty_quota.clone();
        if let Some(count) = full_count {
            write_entries(stream, 0..count.min(len), Direction::Forward, field(reply, "entries"))?;
            field(reply, "groups").array(groups.len());
            return groups
                .into_iter()
                .try_for_each(|it| write_group(stream, it, count, quota, reply));
        }
        field(reply, "groups").count(groups.len() as u64);
        for (name, rank) in [("first-entry", 0), ("last-entry", len.saturating_sub(1))] {
            let id = stream.id_at(rank)?;
            match stream.get(id)? {
                None => field(reply, name).null(),
                fields => write_entry(field(reply, name), quota, id, fields)?,
            }
        }
        Ok(())
    })
}

/// Describes a group and its consumers, each with up to `count` pending entries.
fn write_group(
    stream: &mut Stream<'_, '_>,
    (name, group): (Vec<u8>, Group),
    count: u64,
    quota: &mut Quota,
    reply: &mut Reply<'_>,
) -> Result {
    let mut write_pending = |stream: &mut Stream<'_, '_>, reply: &mut Reply<'_>, owner| -> Result {
        let list = stream.list_pending(owner, StreamId::ALL, count)?;
        field(reply, "pel-count").count(stream.pending_count(owner)?);
        field(reply, "pending").array(list.len());
        for pending in list {
            reply.array(if owner == group.serial { 4 } else { 3 });
            write_id(reply, pending.id);
            if owner == group.serial {
                quota.write(reply, stream.consumer_name(pending.consumer)?)?;
            }
            reply.count(pending.delivered_at);
            reply.count(pending.delivery_count);
        }
        Ok(())
    };
    reply.map(7);
    field(reply, "name").bulk(&name);
    write_position(stream, group, reply)?;
    write_pending(stream, reply, group.serial)?;
    let consumers = stream.consumers(group)?;
    field(reply, "consumers").array(consumers.len());
    consumers.into_iter().try_for_each(|(name, consumer)| {
        reply.map(5);
        field(reply, "name").bulk(&name);
        field(reply, "seen-time").count(consumer.seen_at);
        field(reply, "active-time").integer(consumer.active_at.map_or(-1, u64::cast_signed));
        write_pending(stream, reply, consumer.serial)
    })
}

/// `XPENDING key group [[IDLE min-idle-time] start end count [consumer]]`
pub(crate) fn pending(call: &mut KeyCall<'_, '_>) -> Result {
    let empty_quota = call.view.quota();
    let (args, reply) = (call.args, &mut call.reply);
    let (idle_min, rest) = match &args[3..] {
        [] => return Stream::read(call.view, call.key, |it| summarize_pending(it, args, reply)),
        rest if !(3..=6).contains(&rest.len()) => return Err(Failure::Syntax),
        [option, idle, rest @ ..] if is_keyword(option, "IDLE") => (clamped(idle)?, rest),
        rest => (0, rest),
    };
    let [first, last, count, consumer @ ..] = rest else { return Err(Failure::Syntax) };
    let count = clamped(count)? as usize;
    let (mut next, last) = (Some(parse_bound(first, FRONT)?), parse_bound(last, BACK)?);
    Stream::read(call.view, call.key, |stream| {
        let (group, now) = (command_group(stream, args)?, stream.now());
        let owner = match consumer.first() {
            Some(name) => stream.consumer(group, name)?.map(|it| it.serial),
            None => Some(group.serial),
        };
        let (start, mut len, mut quota) = (reply.buffer().len(), 0, empty_quota.clone());
        while let Some((owner, first)) = owner.zip(next).filter(|_| len < count) {
            let list = stream.list_pending(owner, first..=last, PENDING_STEP)?;
            next = list.last().and_then(|it| it.id.next());
            let aged = list.iter().map(|it| (it, now.saturating_sub(it.delivered_at)));
            for (pending, idle) in aged.filter(|(_, idle)| *idle >= idle_min).take(count - len) {
                len += 1;
                reply.array(4);
                write_id(reply, pending.id);
                quota.write(reply, stream.consumer_name(pending.consumer)?)?;
                reply.count(idle);
                reply.count(pending.delivery_count);
            }
        }
        insert_header(reply, start, |reply| reply.array(len));
        Ok(())
    })
}

fn summarize_pending(stream: &mut Stream<'_, '_>, args: &[&[u8]], reply: &mut Reply<'_>) -> Result {
    let group = command_group(stream, args)?;
    reply.array(4);
    reply.count(stream.pending_count(group.serial)?);
    let Some(bounds) = stream.pending_bounds(group)? else {
        reply.null();
        reply.null();
        reply.null_array();
        return Ok(());
    };
    bounds.into_iter().for_each(|id| write_id(reply, id));
    let (start, mut len) = (reply.buffer().len(), 0);
    for (name, consumer) in stream.consumers(group)? {
        if let count @ 1.. = stream.pending_count(consumer.serial)? {
            len += 1;
            reply.array(2);
            reply.bulk(&name);
            reply.bulk(itoa::Buffer::new().format(count).as_bytes());
        }
    }
    insert_header(reply, start, |reply| reply.array(len));
    Ok(())
}
