//! A work queue with at-least-once delivery, in a stream and a sorted set of one slot.
//!
//! ```text
//!   jobs       stream      ID -> payload PAYLOAD [due UNIX_MILLISECONDS]
//!              its consumer group "queue" marks the last job that has left the line
//!   schedule   sorted set  "ID:DELIVERIES" -> Unix time in milliseconds at which the job is due
//! ```
//!
//! A claim does not remove a job. It schedules it again for the end of its timeout, like the
//! visibility timeout of Amazon SQS. A delay, a release, a timeout and a crash are therefore the same
//! case. The schedule is the first argument of all operations but a push without a delay.
//!
//! # Invariants
//!
//! - Until it is acknowledged, a job follows the mark or has one member in the schedule. A delayed job
//!   can do both, and is not delivered before the mark has passed it.
//! - Jobs are claimed in the order in which they have become available, unless the store is full.
//! - The stream alone suffices to deliver every job: if the schedule is lost, the mark is reset.

use std::ops::Range;
use std::time::Duration;

use gridkv_cluster::WallTime;

use super::sorted_sets::scored;
use super::streams::add;
use super::{Args, End, EntryId, Output, Scored, exactly};
use crate::error::{Error, Halt, Result};
use crate::exec::parse_number;
use crate::shard::{Key, View};
use crate::types::{Cut, EntryFields, Group, SortedSet, Stream, StreamId, span};

const GROUP: &[u8] = b"queue";
const PAYLOAD: &[u8] = b"payload";
const DUE: &[u8] = b"due";
/// An attempt asks for another one after this many steps that deliver nothing.
const STEP_COUNT_MAX: usize = 16;
/// The number of members of the schedule among which a full store looks for a job that has failed.
const SEARCH_COUNT_MAX: u64 = 256;
/// If all of those are delayed jobs that it cannot deliver, it postpones the due ones by this time.
const POSTPONEMENT: Duration = Duration::from_secs(10);
/// The number of delayed jobs that the mark passes in one step.
const SKIP_COUNT_MAX: usize = 64;

/// Identifies one delivery of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "commands", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub struct Receipt {
    /// The ID of the job, which is that of its stream entry.
    pub id: EntryId,
    /// The number of times that the job has been delivered, including this one.
    pub deliveries: u64,
    /// A hash of the queue's key, because jobs in different queues often have the same ID.
    queue: u64,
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
    /// Those that are claimed, or wait for the end of a delay.
    pub scheduled: u64,
}

/// An operation on a queue.
#[derive(Clone, Debug, PartialEq)]
#[cfg_attr(feature = "commands", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub enum QueueOperation {
    /// Adds the payload in the argument.
    Push,
    /// Adds the payload in the second argument, which becomes available after this delay.
    PushAfter(Duration),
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
    /// Like `Claim`, for a job that is in the schedule already, and so needs no further space.
    ClaimScheduled(Duration),
    /// Like `Push`, for a job that its transaction removes from another queue. It may use the reserve of a full store.
    Transfer,
}

impl Receipt {
    fn new(jobs: Key<'_>, id: EntryId, deliveries: u64) -> Self {
        Self { id, deliveries, queue: xxhash_rust::xxh3::xxh3_64(jobs.bytes) }
    }

    fn member(self) -> Vec<u8> {
        format!("{}:{}", self.id, self.deliveries).into_bytes()
    }

    fn parse(jobs: Key<'_>, member: &[u8]) -> Option<Self> {
        let mut numbers = member.splitn(3, |it| matches!(it, b'-' | b':'));
        let mut next = || str::from_utf8(numbers.next()?).ok()?.parse().ok();
        Some(Self::new(jobs, EntryId { millis: next()?, sequence: next()? }, next()?))
    }
}

/// Returns the score for a time. It is exact, because times have 48 bits.
fn score(time: WallTime) -> f64 {
    time.as_millis() as f64
}

impl QueueOperation {
    pub(super) fn run(
        &self,
        view: &mut View,
        jobs: Key<'_>,
        args: Args<'_>,
        now: WallTime,
    ) -> Result<Output> {
        let (&arg, rest) = args.split_first().unwrap_or((&&[][..], &[]));
        if matches!(self, Self::Push | Self::Transfer) {
            return Stream::update(view, jobs, |it| add(it, &[PAYLOAD, arg], now)).map(Into::into);
        }
        let schedule = view.checked_key(arg)?;
        match *self {
            Self::Push | Self::Transfer => unreachable!("a push has no schedule"),
            Self::PushAfter(delay) => view.transaction(|view| {
                let ([payload], due_at) = (exactly(rest)?, now + delay);
                let mut text = itoa::Buffer::new();
                let fields = [PAYLOAD, payload, DUE, text.format(due_at.as_millis()).as_bytes()];
                reset_if_unscheduled(view, jobs, schedule)?;
                let id = Stream::update(view, jobs, |it| add(it, &fields, now))?;
                let member = Receipt::new(jobs, id, 0).member();
                SortedSet::update(view, schedule, |set| set.insert(&member, score(due_at)))?;
                Ok(id.into())
            }),
            Self::Claim(timeout) | Self::ClaimScheduled(timeout) => {
                let takes_new = matches!(self, Self::Claim(_));
                view.transaction(|view| claim(view, jobs, schedule, timeout, takes_new))
                    .map(Into::into)
            }
            Self::Unclaim(receipt) => SortedSet::update(view, schedule, |set| {
                let previous =
                    Receipt { deliveries: receipt.deliveries.saturating_sub(1), ..receipt };
                let at = WallTime::from_millis(receipt.id.millis).min(now);
                Ok((set.remove(&receipt.member())? && set.insert(&previous.member(), score(at))?)
                    .into())
            }),
            Self::Reschedule(receipt, delay) => {
                let id = receipt.id.into();
                let has_job = Stream::read(view, jobs, |it| it.get(id).map(|it| it.is_some()))?;
                SortedSet::update(view, schedule, |set| {
                    let member = receipt.member();
                    if !has_job {
                        return set.remove(&member).map(|_| false.into());
                    }
                    let exists = set.members().score(&member)?.is_some();
                    Ok((exists && !set.insert(&member, score(now + delay))?).into())
                })
            }
            Self::Acknowledge(it) if it != Receipt::new(jobs, it.id, it.deliveries) => {
                Err(Error::InvalidArgument("the receipt is from another queue").into())
            }
            Self::Acknowledge(receipt) => view.transaction(|view| {
                SortedSet::update(view, schedule, |set| set.remove(&receipt.member()))?;
                Stream::update(view, jobs, |it| it.delete(receipt.id.into())).map(Into::into)
            }),
            Self::Count => {
                let total = Stream::read(view, jobs, |it| Ok::<_, Halt>(it.len()))?;
                let scheduled = SortedSet::read(view, schedule, |set| {
                    set.count_before(Cut::AfterScore(score(now))).map(|due| span(&(due..set.len())))
                })?;
                Ok(QueueCounts { total, scheduled: scheduled.min(total) }.into())
            }
        }
    }
}

/// Moves the mark to the start if jobs have left the line but the schedule is empty, which means that
/// it has been evicted or deleted.
fn reset_if_unscheduled(view: &mut View, jobs: Key<'_>, schedule: Key<'_>) -> Result<()> {
    if SortedSet::read(view, schedule, |set| Ok::<_, Halt>(set.len() > 0))? {
        return Ok(());
    }
    Stream::update(view, jobs, |stream| {
        if line(stream)?.start > 0 { set_mark(stream, StreamId::MIN) } else { Ok(()) }
    })
}

fn claim(
    view: &mut View,
    jobs: Key<'_>,
    schedule: Key<'_>,
    timeout: Duration,
    takes_new: bool,
) -> Result<Attempt> {
    let now = view.now();
    reset_if_unscheduled(view, jobs, schedule)?;
    for _ in 0..STEP_COUNT_MAX {
        let count = if takes_new { 1 } else { SEARCH_COUNT_MAX };
        let members = SortedSet::read(view, schedule, |set| {
            scored(set, 0..set.len().min(count), End::Front)
        })?;
        let mark = if takes_new { StreamId::MAX } else { Stream::read(view, jobs, mark)? };
        // A delayed job would have to wait for the new jobs before it.
        let has_left = |member| Receipt::parse(jobs, member).is_none_or(|it| mark >= it.id.into());
        // The conversion saturates.
        let first = members
            .iter()
            .find(|it| has_left(&it.0))
            .map(|(member, at)| (member, WallTime::from_millis(*at as u64)));
        let is_due = |member: &&Scored| member.1 <= score(now);
        if first.is_none()
            && members.len() as u64 == SEARCH_COUNT_MAX
            && members.iter().any(|it| is_due(&it))
        {
            SortedSet::update(view, schedule, |set| {
                let mut due = members.iter().filter(is_due);
                due.try_for_each(|it| set.insert(&it.0, score(now + POSTPONEMENT)).map(drop))
            })?;
            continue;
        }
        let due = first.filter(|(_, at)| *at <= now);
        let receipt = due.and_then(|(member, _)| Receipt::parse(jobs, member));
        let is_next = |id: StreamId| {
            (takes_new && due.is_none_or(|(_, at)| WallTime::from_millis(id.millis()) <= at))
                || receipt.is_some_and(|it| id <= it.id.into())
        };
        let receipt = match (Stream::update(view, jobs, |it| leave_line(it, is_next))?, due) {
            (Left::Ready(id), _) => Some(Receipt::new(jobs, id.into(), 0)),
            (Left::Delayed(delayed), _) => {
                schedule_missing(view, jobs, schedule, &delayed).map(|()| None)?
            }
            (Left::Nothing, Some((member, _))) => {
                SortedSet::update(view, schedule, |set| set.remove(member)).map(|_| receipt)?
            }
            (Left::Nothing, None) => {
                let retry_after = first.map(|(_, at)| at.saturating_since(now));
                return Ok(Attempt { job: None, retry_after });
            }
        };
        let Some(mut receipt) = receipt else { continue };
        let Some(payload) = payload(view, jobs, receipt.id)? else { continue };
        receipt.deliveries = receipt.deliveries.saturating_add(1);
        let at = score(now + timeout);
        SortedSet::update(view, schedule, |set| set.insert(&receipt.member(), at))?;
        return Ok(Attempt { job: Some(Claimed { receipt, payload }), retry_after: None });
    }
    Ok(Attempt { job: None, retry_after: Some(Duration::ZERO) })
}

/// What has left the line in one step.
enum Left {
    Nothing,
    Ready(StreamId),
    /// With the times at which they are due.
    Delayed(Vec<(StreamId, WallTime)>),
}

fn mark(stream: &mut Stream<'_, '_>) -> Result<StreamId> {
    Ok(stream.group(GROUP)?.map_or(StreamId::MIN, |it| it.last_id))
}

/// Returns the ranks of the jobs that follow the mark.
fn line(stream: &mut Stream<'_, '_>) -> Result<Range<u64>> {
    let mark = mark(stream)?;
    let start = stream.ranks(StreamId::MIN..=mark)?.end;
    Ok(start..stream.len())
}

fn set_mark(stream: &mut Stream<'_, '_>, last_id: StreamId) -> Result<()> {
    match stream.group(GROUP)? {
        Some(group) => stream.set_group(GROUP, Group { last_id, read_count: None, ..group }),
        None => stream.create_group(GROUP, last_id, None).map(drop),
    }
}

fn field<'a>(mut fields: EntryFields<'a>, name: &[u8]) -> Option<&'a [u8]> {
    std::iter::from_fn(|| fields.next().zip(fields.next())).find(|it| it.0 == name).map(|it| it.1)
}

/// Moves the mark past the next job if `is_next` accepts it, or past several delayed ones.
fn leave_line(stream: &mut Stream<'_, '_>, is_next: impl Fn(StreamId) -> bool) -> Result<Left> {
    let mut delayed = Vec::new();
    for rank in line(stream)?.take(SKIP_COUNT_MAX) {
        let id = stream.id_at(rank)?;
        match stream.get(id)?.and_then(|it| parse_number(field(it, DUE)?)) {
            _ if !is_next(id) => break,
            Some(millis) => delayed.push((id, WallTime::from_millis(millis))),
            None if delayed.is_empty() => return set_mark(stream, id).map(|()| Left::Ready(id)),
            None => break,
        }
    }
    match delayed.last() {
        Some(&(id, _)) => set_mark(stream, id).map(|()| Left::Delayed(delayed)),
        None => Ok(Left::Nothing),
    }
}

/// Schedules the delayed jobs that a Redis client has pushed, or whose schedule was lost.
fn schedule_missing(
    view: &mut View,
    jobs: Key<'_>,
    schedule: Key<'_>,
    delayed: &[(StreamId, WallTime)],
) -> Result<()> {
    SortedSet::update(view, schedule, |set| {
        for &(id, due_at) in delayed {
            let member = Receipt::new(jobs, id.into(), 0).member();
            if set.members().score(&member)?.is_none() {
                set.insert(&member, score(due_at))?;
            }
        }
        Ok(())
    })
}

/// Returns `None` if the job no longer exists. Without a field of that name, the first one is used.
fn payload(view: &mut View, jobs: Key<'_>, id: EntryId) -> Result<Option<Vec<u8>>> {
    Stream::read(view, jobs, |stream| {
        let fields = stream.get(id.into())?;
        Ok(fields
            .and_then(|mut it| field(it.clone(), PAYLOAD).or_else(|| it.nth(1)))
            .map(Vec::from))
    })
}
