//! Commands that remove stream entries with regard to consumer groups, with the replies of
//! Redis 8.8.

use std::collections::BTreeSet;

use super::streams::parse_ids;
use super::*;
use crate::exec::KeyCall;
use crate::types::{Group, Stream, StreamId};

/// The replies for one ID.
const NOT_FOUND: i64 = -1;
const DELETED: i64 = 1;
const STILL_NEEDED: i64 = 2;

/// The bounds on the number of entries that trimming examines together.
const STEP_COUNT_MIN: u64 = 32;
const STEP_COUNT_MAX: u64 = 1_024;

/// What the removal of an entry does about the groups that refer to it.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum References {
    /// `KEEPREF`: the entry stays pending.
    #[default]
    Keep,
    /// `DELREF`: it is removed from the pending entries of all groups.
    Delete,
    /// `ACKED`: it is removed only if all groups have read and acknowledged it.
    Respect,
}

impl References {
    pub(super) fn parse(keyword: &str) -> Option<Self> {
        match keyword {
            "KEEPREF" => Some(Self::Keep),
            "DELREF" => Some(Self::Delete),
            "ACKED" => Some(Self::Respect),
            _ => None,
        }
    }

    /// Returns the groups that a removal has to consider.
    fn groups(self, stream: &mut Stream<'_, '_>) -> Result<Vec<Group>> {
        let groups = if self == Self::Keep { Vec::new() } else { stream.groups()? };
        Ok(groups.into_iter().map(|(_, group)| group).collect())
    }

    /// Deletes one entry, and returns the reply for it. O(log n) for each group.
    fn delete(self, stream: &mut Stream<'_, '_>, groups: &[Group], id: StreamId) -> Result<i64> {
        for group in groups {
            if self == Self::Delete {
                stream.acknowledge(*group, id)?;
            } else if id > group.last_id || stream.pending(*group, id)?.is_some() {
                return Ok(STILL_NEEDED);
            }
        }
        Ok(if stream.delete(id)? { DELETED } else { NOT_FOUND })
    }

    /// Removes up to `count` of the oldest entries below rank `end`, and returns their number.
    /// Except with `KEEPREF`, the cost is linear in the pending entries among those examined.
    pub(super) fn trim(self, stream: &mut Stream<'_, '_>, count: u64, end: u64) -> Result<u64> {
        let groups = if count == 0 { Vec::new() } else { self.groups(stream)? };
        if self == Self::Respect && !groups.is_empty() {
            return trim_acknowledged(stream, &groups, count, end);
        }
        for group in groups {
            let ids = stream.id_at(0)?..=stream.id_at(count - 1)?;
            for pending in stream.list_pending(group.serial, ids, u64::MAX)? {
                // A reference to an entry that was deleted earlier stays.
                if stream.get(pending.id)?.is_some() {
                    stream.acknowledge(group, pending.id)?;
                }
            }
        }
        stream.trim(0..count)?;
        Ok(count)
    }
}

fn trim_acknowledged(
    stream: &mut Stream<'_, '_>,
    groups: &[Group],
    count: u64,
    end: u64,
) -> Result<u64> {
    let last_read = groups.iter().map(|group| group.last_id).min().unwrap_or(StreamId::MAX);
    let mut unexamined = end.min(stream.ranks(StreamId::MIN..=last_read)?.end);
    let (mut kept_count, mut removed_count) = (0, 0);
    while removed_count < count && unexamined > 0 {
        let step = (count - removed_count + kept_count).clamp(STEP_COUNT_MIN, STEP_COUNT_MAX);
        let (ranks, mut ids) = (kept_count..kept_count + step.min(unexamined), Vec::new());
        stream.for_each(ranks, Direction::Forward, |id, _| -> Result {
            ids.push(id);
            Ok(())
        })?;
        let (Some(&first), Some(&last)) = (ids.first(), ids.last()) else { break };
        let mut pending = BTreeSet::new();
        for group in groups {
            let listed = stream.list_pending(group.serial, first..=last, u64::MAX)?;
            pending.extend(paced(listed).map(|it| it.id));
        }
        for run in ids.chunk_by(|a, b| pending.contains(a) == pending.contains(b)) {
            if pending.contains(&run[0]) {
                kept_count += run.len() as u64;
            } else {
                let len = (run.len() as u64).min(count - removed_count);
                stream.trim(kept_count..kept_count + len)?;
                removed_count += len;
            }
        }
        unexamined -= ids.len() as u64;
    }
    Ok(removed_count)
}

/// Parses `[KEEPREF | DELREF | ACKED] IDS count id [id ...]`, in either order.
fn parse<'a>(mut options: Options<'a>) -> Result<(References, &'a [&'a [u8]])> {
    let (mut references, mut ids) = (None, None);
    while let Some(option) = options.keyword() {
        if &option == "IDS" {
            let count = at_least(1, options.value()?, "Number of IDs must be a positive integer")?;
            let mismatch = || error("The `numids` parameter must match the number of arguments");
            ids = Some(options.0.split_off(..count as usize).ok_or_else(mismatch)?);
        } else {
            let parsed = References::parse(&option).filter(|_| references.is_none());
            references = Some(parsed.ok_or(Failure::Syntax)?);
        }
    }
    Ok((references.unwrap_or_default(), ids.ok_or_else(|| error("IDS option is required"))?))
}

/// `XDELEX key [KEEPREF | DELREF | ACKED] IDS count id [id ...]`
pub(crate) fn delete(call: &mut KeyCall<'_, '_>) -> Result {
    let (references, ids) = parse(Options(&call.args[2..]))?;
    call.reply.array(ids.len());
    Stream::update(call.view, call.key, |stream| {
        if !stream.exists() {
            ids.iter().for_each(|_| call.reply.integer(NOT_FOUND));
            return Ok(());
        }
        let (ids, groups) = (parse_ids(ids)?, references.groups(stream)?);
        stream.preload(ids.iter().copied())?;
        for id in ids {
            call.reply.integer(references.delete(stream, &groups, id)?);
        }
        Ok(())
    })
}

/// `XACKDEL key group [KEEPREF | DELREF | ACKED] IDS count id [id ...]`
pub(crate) fn acknowledge_and_delete(call: &mut KeyCall<'_, '_>) -> Result {
    let (references, ids) = parse(Options(&call.args[3..]))?;
    call.reply.array(ids.len());
    Stream::update(call.view, call.key, |stream| {
        let Some(group) = stream.group(call.args[2])? else {
            ids.iter().for_each(|_| call.reply.integer(NOT_FOUND));
            return Ok(());
        };
        let (ids, groups) = (parse_ids(ids)?, references.groups(stream)?);
        stream.preload(ids.iter().copied())?;
        for id in ids {
            call.reply.integer(match stream.acknowledge(group, id)? {
                // An entry that was pending counts as deleted even if it had been deleted earlier.
                true => references.delete(stream, &groups, id)?.max(DELETED),
                false => NOT_FOUND,
            });
        }
        Ok(())
    })
}
