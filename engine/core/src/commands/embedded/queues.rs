//! A work queue with at-least-once delivery, in a stream and a sorted set of one slot.
//!
//! ```text
//!   jobs       stream      ID -> payload PAYLOAD [delay MILLISECONDS]
//!              its consumer group "queue" marks the last job that has left the line
//!   schedule   sorted set  "ID:DELIVERIES" -> Unix time in milliseconds at which the job is due
//! ```
//!
//! A claim does not remove a job. It schedules it again for the end of its timeout, like the
//! visibility timeout of Amazon SQS. A delay, a release, a timeout and a crash are therefore the same
//! case. The schedule is the first argument of all operations but a push.
//!
//! # Invariants
//!
//! - Until it is acknowledged, a job either follows the mark or has one member in the schedule.
//! - Jobs are claimed in the order in which they have become available.

use std::time::Duration;

use gridkv_cluster::WallTime;

use super::sorted_sets::scored;
use super::streams::{add, entries};
use super::{Args, End, EntryId, Output, exactly};
use crate::error::{Error, Result};
use crate::exec::parse_number;
use crate::shard::{Key, View};
use crate::types::btree::Direction;
use crate::types::{Cut, Group, SortedSet, Stream, StreamId, span};

const GROUP: &[u8] = b"queue";
const PAYLOAD: &[u8] = b"payload";
const DELAY: &[u8] = b"delay";
/// An attempt schedules at most this many delayed jobs, and then asks for another attempt.
const STEP_COUNT_MAX: usize = 64;

/// Identifies one delivery of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "commands", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub struct Receipt {
    /// The ID of the job, which is that of its stream entry.
    pub id: EntryId,
    /// The number of times that the job has been delivered, including this one.
    pub deliveries: u64,
}

/// A job that has been claimed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "commands", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub struct Claimed {
    /// Identifies the delivery.
    pub receipt: Receipt,
    /// The bytes that were pushed.
    pub payload: Vec<u8>,
}

/// The result of [`QueueOperation::Claim`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "commands", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub struct Attempt {
    /// The job, if one was available.
    pub job: Option<Claimed>,
    /// Otherwise, the time after which one may be available without a change of the queue.
    pub retry_after: Option<Duration>,
}

/// The jobs of a queue that have not been acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "commands", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
#[non_exhaustive]
pub struct QueueCounts {
    /// All of them.
    pub total: u64,
    /// Those that are claimed, or wait for the end of a delay. A job that was pushed with a delay
    /// counts only once the jobs before it have been claimed.
    pub scheduled: u64,
}

/// An operation on a queue.
#[derive(Clone, Debug, PartialEq)]
#[cfg_attr(feature = "commands", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub enum QueueOperation {
    /// Adds the payload in the argument, which becomes available after this delay.
    Push(Duration),
    /// Delivers the next job, and hides it for this long.
    Claim(Duration),
    /// Undoes a claim whose result nobody has seen.
    Unclaim(Receipt),
    /// Makes a job available after this delay, unless it has been delivered again.
    Reschedule(Receipt, Duration),
    /// Removes a job.
    Acknowledge(Receipt),
    /// Counts the jobs.
    Count,
}

impl Receipt {
    fn member(self) -> Vec<u8> {
        format!("{}:{}", self.id, self.deliveries).into_bytes()
    }

    fn parse(member: &[u8]) -> Option<Self> {
        let mut numbers = member.splitn(3, |it| matches!(it, b'-' | b':'));
        let mut next = || str::from_utf8(numbers.next()?).ok()?.parse().ok();
        Some(Self { id: EntryId { millis: next()?, sequence: next()? }, deliveries: next()? })
    }
}

/// Returns the score for a time. It is exact, because times have 48 bits.
fn score(time: WallTime) -> f64 {
    time.as_millis() as f64
}

/// A job that has been taken from the line or from the schedule.
struct Next {
    /// Has the deliveries so far.
    receipt: Receipt,
    payload: Vec<u8>,
    due_at: WallTime,
}

impl QueueOperation {
    pub(super) fn run(&self, view: &mut View, jobs: Key<'_>, args: Args<'_>) -> Result<Output> {
        let [arg] = exactly(args)?;
        if let Self::Push(delay) = self {
            let mut text = itoa::Buffer::new();
            let millis = text.format((WallTime::EPOCH + *delay).as_millis()).as_bytes();
            let fields = &[PAYLOAD, arg, DELAY, millis][..if delay.is_zero() { 2 } else { 4 }];
            return Stream::update(view, jobs, |stream| add(stream, fields)).map(Into::into);
        }
        let (schedule, now) = (view.checked_key(arg)?, view.now());
        match *self {
            Self::Push(_) => unreachable!("a push has no schedule"),
            Self::Claim(timeout) => {
                view.transaction(|view| claim(view, jobs, schedule, timeout)).map(Into::into)
            }
            Self::Unclaim(receipt) => SortedSet::update(view, schedule, |set| {
                let previous =
                    Receipt { deliveries: receipt.deliveries.saturating_sub(1), ..receipt };
                let at = WallTime::from_millis(receipt.id.millis).min(now);
                Ok((set.remove(&receipt.member())? && set.insert(&previous.member(), score(at))?)
                    .into())
            }),
            Self::Reschedule(receipt, delay) => SortedSet::update(view, schedule, |set| {
                let member = receipt.member();
                let exists = set.members().score(&member)?.is_some();
                Ok((exists && !set.insert(&member, score(now + delay))?).into())
            }),
            Self::Acknowledge(receipt) => view.transaction(|view| {
                SortedSet::update(view, schedule, |set| set.remove(&receipt.member()))?;
                Stream::update(view, jobs, |it| it.delete(receipt.id.into())).map(Into::into)
            }),
            Self::Count => {
                let total = Stream::read(view, jobs, |it| Ok::<_, Error>(it.len()))?;
                let scheduled = SortedSet::read(view, schedule, |set| {
                    set.count_before(Cut::AfterScore(score(now))).map(|due| span(&(due..set.len())))
                })?;
                Ok(QueueCounts { total, scheduled: scheduled.min(total) }.into())
            }
        }
    }
}

fn claim(view: &mut View, jobs: Key<'_>, schedule: Key<'_>, timeout: Duration) -> Result<Attempt> {
    let now = view.now();
    for _ in 0..STEP_COUNT_MAX {
        let first =
            SortedSet::read(view, schedule, |set| scored(set, 0..set.len().min(1), End::Front))?;
        // The conversion saturates.
        let first = first.first().map(|(member, at)| (member, WallTime::from_millis(*at as u64)));
        let due = first.filter(|(_, at)| *at <= now);
        let next = Stream::update(view, jobs, |it| leave_line(it, due.map(|(_, at)| at)))?;
        let next = match (next, due) {
            (Some(next), _) => Some(next),
            (None, Some((member, _))) => leave_schedule(view, jobs, schedule, member)?,
            (None, None) => {
                let retry_after = first.map(|(_, at)| at.saturating_since(now));
                return Ok(Attempt { job: None, retry_after });
            }
        };
        let Some(Next { mut receipt, payload, due_at }) = next else { continue };
        let is_due = due_at <= now;
        receipt.deliveries = receipt.deliveries.saturating_add(is_due.into());
        let at = if is_due { now + timeout } else { due_at };
        SortedSet::update(view, schedule, |set| set.insert(&receipt.member(), score(at)))?;
        if is_due {
            return Ok(Attempt { job: Some(Claimed { receipt, payload }), retry_after: None });
        }
    }
    Ok(Attempt { job: None, retry_after: Some(Duration::ZERO) })
}

/// Moves the mark past the next job, unless that was pushed after a scheduled one became due.
fn leave_line(stream: &mut Stream<'_, '_>, due_at: Option<WallTime>) -> Result<Option<Next>> {
    let group = stream.group(GROUP)?;
    let first = group.map_or(StreamId::MIN, |it| it.last_id).successors();
    let ranks = stream.ranks(first)?;
    let pushed_at = |id: StreamId| WallTime::from_millis(id.millis());
    match due_at {
        _ if ranks.is_empty() => return Ok(None),
        Some(at) if at < pushed_at(stream.id_at(ranks.start)?) => return Ok(None),
        _ => {}
    }
    let entry = entries(stream, ranks, Direction::Forward, 1)?.pop().ok_or(Error::Corrupt)?;
    let last_id = entry.id.into();
    match group {
        Some(group) => stream.set_group(GROUP, Group { last_id, read_count: None, ..group })?,
        None => _ = stream.create_group(GROUP, last_id, None)?,
    }
    let mut fields = entry.fields.into_iter();
    let payload = fields.next().unwrap_or_default().1;
    let delay = fields.find(|it| it.0 == DELAY).and_then(|it| parse_number(&it.1));
    let due_at = delay.map_or(WallTime::EPOCH, |it| pushed_at(last_id) + Duration::from_millis(it));
    Ok(Some(Next { receipt: Receipt { id: entry.id, deliveries: 0 }, payload, due_at }))
}

/// Removes a member that is due. Returns `None` if its job no longer exists.
fn leave_schedule(
    view: &mut View,
    jobs: Key<'_>,
    schedule: Key<'_>,
    member: &[u8],
) -> Result<Option<Next>> {
    SortedSet::update(view, schedule, |set| set.remove(member))?;
    let Some(receipt) = Receipt::parse(member) else { return Ok(None) };
    Stream::read(view, jobs, |stream| {
        let payload = stream.get(receipt.id.into())?.and_then(|mut it| it.nth(1));
        Ok(payload.map(|it| Next { receipt, payload: it.to_vec(), due_at: WallTime::EPOCH }))
    })
}
