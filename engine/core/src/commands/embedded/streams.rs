//! The operations on streams and their consumer groups. Arguments start with the name of the group,
//! then that of the consumer.

use std::ops::{Bound, Range, RangeInclusive};
use std::time::Duration;

use gridkv_cluster::WallTime;

use super::{Args, End, EntryId, MALFORMED, Output, PendingEntry, StreamEntry};
use super::{collect, count_changes, exactly, pairs};
use crate::error::{Error, Halt, Result};
use crate::types::btree::Direction;
use crate::types::{EntryFields, Group, Pending, Stream, StreamId, window};

/// The memory charged for a field of an entry, in addition to its length.
const FIELD_BYTES: usize = 32;
/// The number of pending entries that a claim examines at a time.
const PENDING_STEP: u64 = 256;

/// A range of IDs.
pub type Ids = (Bound<EntryId>, Bound<EntryId>);

/// A read of a stream.
#[derive(Clone, Debug, PartialEq)]
#[cfg_attr(feature = "commands", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub enum StreamRead {
    /// `XLEN`
    Count,
    /// `XRANGE` or `XREVRANGE` of up to this many entries.
    Range(End, Ids, u64),
    /// `XPENDING` of up to this many entries.
    Pending(Ids, u64),
}

/// A write of a stream.
#[derive(Clone, Debug, PartialEq)]
#[cfg_attr(feature = "commands", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub enum StreamWrite {
    /// `XADD *` with names and values in turn.
    Add,
    /// `XDEL` of [encoded](encode_id) IDs.
    Delete,
    /// `XTRIM MAXLEN`
    Trim(u64),
    /// `XTRIM MINID`
    TrimBefore(EntryId),
    /// `XGROUP CREATE MKSTREAM` at an end.
    CreateGroup(End),
    /// `XGROUP DESTROY`
    DeleteGroup,
    /// `XREADGROUP >` of up to this many entries.
    ReadGroup(u64),
    /// `XACK` of [encoded](encode_id) IDs.
    Acknowledge,
    /// `XAUTOCLAIM` of up to this many entries.
    ClaimIdle(Duration, u64),
}

/// Returns the argument for an ID.
#[must_use]
pub fn encode_id(id: EntryId) -> [u8; 16] {
    StreamId::from(id).to_bytes()
}

fn decode_id(arg: &[u8]) -> Result<StreamId> {
    arg.try_into().map(|it| StreamId(u128::from_be_bytes(it))).map_err(|_| MALFORMED)
}

fn inclusive((start, end): Ids) -> RangeInclusive<StreamId> {
    let include = |bound, unbounded, step| match bound {
        Bound::Included(id) => Some(StreamId::from(id)),
        Bound::Excluded(id) => StreamId::from(id).0.checked_add_signed(step).map(StreamId),
        Bound::Unbounded => Some(unbounded),
    };
    let bounds = include(start, StreamId::MIN, 1).zip(include(end, StreamId::MAX, -1));
    bounds.map_or(StreamId::MAX..=StreamId::MIN, |(start, end)| start..=end)
}

/// Returns an entry, and the memory that it is charged.
fn copy(id: StreamId, mut items: EntryFields<'_>) -> (usize, StreamEntry) {
    let bytes = items.clone().map(|it| it.len() + FIELD_BYTES).sum();
    let fields = std::iter::from_fn(|| Some((items.next()?.to_vec(), items.next()?.to_vec())));
    (bytes, StreamEntry { id: id.into(), fields: fields.collect() })
}

fn entries(
    stream: &mut Stream<'_, '_>,
    ranks: Range<u64>,
    direction: Direction,
    count: u64,
) -> Result<Vec<StreamEntry>> {
    collect(stream.0.quota(), |add| {
        stream.for_each(window(ranks, direction, 0, count), direction, |id, items| {
            let (bytes, entry) = copy(id, items);
            add(bytes, entry)
        })
    })
}

/// Appends an entry with the next ID.
pub(super) fn add(
    stream: &mut Stream<'_, '_>,
    fields: Args<'_>,
    time: WallTime,
) -> Result<EntryId> {
    if pairs(fields)?.is_empty() {
        return Err(Error::InvalidArgument("a stream entry needs a field").into());
    }
    let next = stream.state()?.last_id.next().ok_or(Error::Overflow)?;
    let id = next.max(StreamId::new(time.as_millis(), 0));
    stream.append(id, fields).map(|()| id.into())
}

fn group(stream: &mut Stream<'_, '_>, name: &[u8]) -> Result<Group> {
    stream
        .group(name)?
        .ok_or(Halt::Error(Error::InvalidArgument("the stream has no such consumer group")))
}

impl StreamRead {
    pub(super) fn run(
        &self,
        stream: &mut Stream<'_, '_>,
        args: Args<'_>,
        time: WallTime,
    ) -> Result<Output> {
        Ok(match *self {
            Self::Count => stream.len().into(),
            Self::Range(from, ids, count) => {
                let ranks = stream.ranks(inclusive(ids))?;
                entries(stream, ranks, from.into(), count)?.into()
            }
            Self::Pending(ids, count) => {
                let group = group(stream, exactly::<1>(args)?[0])?;
                let list = stream.list_pending(group.serial, inclusive(ids), count)?;
                let (now, quota) = (time.as_millis(), stream.0.quota());
                let describe = |add: &mut dyn FnMut(_, _) -> _| {
                    list.iter().try_for_each(|it| {
                        let consumer = stream.consumer_name(it.consumer)?.to_vec();
                        let idle_time = Duration::from_millis(now.saturating_sub(it.delivered_at));
                        let (id, delivery_count) = (it.id.into(), it.delivery_count);
                        add(
                            consumer.len(),
                            PendingEntry { id, consumer, idle_time, delivery_count },
                        )
                    })
                };
                collect(quota, describe)?.into()
            }
        })
    }
}

impl StreamWrite {
    pub(super) const fn is_producer(&self) -> bool {
        matches!(self, Self::Add | Self::CreateGroup(_))
    }

    pub(super) fn run(
        &self,
        stream: &mut Stream<'_, '_>,
        args: Args<'_>,
        time: WallTime,
    ) -> Result<Output> {
        let trim = |stream: &mut Stream<'_, '_>, count: u64| stream.trim(0..count).map(|()| count);
        Ok(match *self {
            Self::Add => add(stream, args, time)?.into(),
            Self::Delete => count_changes(args, |id| stream.delete(decode_id(id)?))?.into(),
            Self::Trim(len) => trim(stream, stream.len().saturating_sub(len))?.into(),
            Self::TrimBefore(id) => {
                let count = stream.ranks(id.into()..=StreamId::MAX)?.start;
                trim(stream, count)?.into()
            }
            Self::CreateGroup(end) => {
                let last_id =
                    if end == End::Back { stream.state()?.last_id } else { StreamId::MIN };
                stream.create_group(exactly::<1>(args)?[0], last_id, None)?.is_some().into()
            }
            Self::DeleteGroup => stream.remove_group(exactly::<1>(args)?[0])?.into(),
            Self::ReadGroup(count) => read_group(stream, exactly(args)?, count)?.into(),
            Self::Acknowledge => {
                let (name, ids) = args.split_first().ok_or(MALFORMED)?;
                let group = group(stream, name)?;
                count_changes(ids, |id| stream.acknowledge(group, decode_id(id)?))?.into()
            }
            Self::ClaimIdle(idle_time, count) => {
                claim_idle(stream, exactly(args)?, idle_time, count, time)?.into()
            }
        })
    }
}

/// Writes nothing if there are no new entries, because that would wake the stream's waiters.
fn read_group(
    stream: &mut Stream<'_, '_>,
    [group_name, name]: [&[u8]; 2],
    count: u64,
) -> Result<Vec<StreamEntry>> {
    let mut group = group(stream, group_name)?;
    let ranks = stream.ranks(group.last_id.successors())?;
    let entries = entries(stream, ranks, Direction::Forward, count)?;
    if !entries.is_empty() {
        let ids: Vec<StreamId> = entries.iter().map(|it| it.id.into()).collect();
        stream.deliver(group, name, &ids)?;
        stream.advance(&mut group, &ids)?;
        stream.set_group(group_name, group)?;
        stream.record_activity(group, name, ids.len())?;
    }
    Ok(entries)
}

fn claim_idle(
    stream: &mut Stream<'_, '_>,
    [group_name, name]: [&[u8]; 2],
    idle_time: Duration,
    count: u64,
    time: WallTime,
) -> Result<Vec<StreamEntry>> {
    let (group, now) = (group(stream, group_name)?, time.as_millis());
    let is_idle =
        |it: &&Pending| Duration::from_millis(now.saturating_sub(it.delivered_at)) >= idle_time;
    let (mut entries, mut quota, mut ids) = (Vec::new(), stream.0.quota(), StreamId::ALL);
    while (entries.len() as u64) < count {
        let list = stream.list_pending(group.serial, ids, PENDING_STEP)?;
        let Some(last) = list.last() else { break };
        ids = last.id.successors();
        for old in list.iter().filter(is_idle) {
            if entries.len() as u64 == count {
                break;
            }
            let Some((bytes, entry)) = stream.get(old.id)?.map(|it| copy(old.id, it)) else {
                stream.acknowledge(group, old.id)?;
                continue;
            };
            quota.charge_len(bytes)?;
            entries.push(entry);
            let consumer = stream.ensure_consumer(group, name)?.serial;
            let delivery_count = old.delivery_count.saturating_add(1);
            stream.set_pending(
                group,
                Pending { consumer, delivered_at: now, delivery_count, ..*old },
            )?;
        }
    }
    if !entries.is_empty() {
        stream.record_activity(group, name, entries.len())?;
    }
    Ok(entries)
}
