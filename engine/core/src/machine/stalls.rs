//! Detects requests that make no progress, whatever they wait for.

use std::time::Duration;

use gridkv_cluster::Instant;

use super::Core;
use crate::replication::Replication;
use crate::wait::ShardTicket;

/// Work that has made no progress for this long is reported.
const STALL_THRESHOLD: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A series of timeouts ends when there has been none for this long, in addition to the request timeout.
const TIMEOUT_GAP: Duration = Duration::from_secs(3);
/// The same for requests that are late but have not failed, so that separate interruptions form no series.
const OVERDUE_GAP: Duration = Duration::from_millis(200);

/// What a request waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Awaited {
    /// A read, space in a write-ahead log, or a sync.
    Disk,
    /// A key that a transaction has locked.
    #[default]
    Lock,
    /// A task slot, a permit, working memory, or memory that another shard has borrowed.
    Capacity,
    /// The part of a transaction on another core.
    Core,
    /// The leader of its slot, in a cluster.
    Leader,
}

impl Awaited {
    /// Returns what work with these tickets waits for, or `None` if it has only used its time slice.
    pub(super) fn of(waits: &[ShardTicket]) -> Option<Self> {
        if waits.is_empty() {
            Some(Self::Lock)
        } else if waits.iter().any(ShardTicket::is_for_capacity) {
            Some(Self::Capacity)
        } else if waits.iter().any(ShardTicket::is_pause) {
            None
        } else {
            Some(Self::Disk)
        }
    }

    /// Returns a noun phrase for messages.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Disk => "the disk",
            Self::Lock => "a lock",
            Self::Capacity => "memory or a permit",
            Self::Core => "another core",
            Self::Leader => "the leader of its slot",
        }
    }
}

/// Work that has made no progress for at least ten seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StuckWork {
    /// The command name, or the kind of work.
    pub name: &'static str,
    /// What it is waiting for now.
    pub awaited: Awaited,
    /// The time since its last progress.
    pub waited: Duration,
}

/// Measures the time without progress from the first check on, so that requests need not read a clock.
#[derive(Default)]
pub(super) struct StallTimer(Option<Instant>);

impl StallTimer {
    pub(super) const fn on_progress(&mut self) {
        self.0 = None;
    }

    /// Returns the time without progress, if that is long enough to report.
    pub(super) fn check(&mut self, now: Instant) -> Option<Duration> {
        let waited = now.saturating_since(*self.0.get_or_insert(now));
        (waited >= STALL_THRESHOLD).then_some(waited)
    }
}

/// The result of a core's latest check, which is at most about a second old.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stalls {
    /// The work that has waited longest.
    pub oldest: Option<StuckWork>,
    /// The number of queues, transactions and slots that are stuck.
    pub count: usize,
    /// True if the core may be why requests wait, and needs only time: a task has run within ten seconds,
    /// or the disk or a leader is slow. If work is stuck and this is false on all cores, the node is
    /// deadlocked.
    pub is_working: bool,
    /// For how long requests have kept timing out in a cluster, if that is at least ten seconds. None of
    /// them waits long enough to count as stuck.
    pub timing_out_for: Option<Duration>,
}

#[derive(Default)]
pub(super) struct StallWatch {
    next_check_at: Instant,
    task_step_count: u64,
    tasks: StallTimer,
    timeouts: StallTimer,
    latest: Stalls,
}

impl Core {
    /// Returns the work that makes no progress.
    pub const fn stalls(&self) -> Stalls {
        self.stall_watch.latest
    }

    #[inline]
    pub(super) fn watch_stalls(&mut self, now: Instant) {
        if now >= self.stall_watch.next_check_at {
            self.check_stalls(now);
        }
    }

    /// Takes linear time in the number of queues, transactions and busy slots.
    #[cold]
    fn check_stalls(&mut self, now: Instant) {
        let watch = &mut self.stall_watch;
        watch.next_check_at = now + CHECK_INTERVAL;
        let task_step_count = self.shards.budget().task_step_count().get();
        if task_step_count != watch.task_step_count || self.disk_queue.is_waiting_for_disk() {
            watch.task_step_count = task_step_count;
            watch.tasks.on_progress();
        }
        let mut stuck: Vec<_> = self.disk_queue.stuck(now).collect();
        stuck.extend(self.branches.stuck(now));
        stuck.extend(self.replication.iter().flat_map(|it| stuck_at_leaders(it, now)));
        let oldest = stuck.iter().copied().max_by_key(|it| it.waited);
        if let (None, Some(StuckWork { name, awaited, waited })) = (watch.latest.oldest, oldest) {
            let awaited = awaited.name();
            tracing::warn!(core = self.id, name, awaited, ?waited, "a request makes no progress");
        }
        let is_working = watch.tasks.check(now).is_none()
            || stuck.iter().any(|it| matches!(it.awaited, Awaited::Disk | Awaited::Leader));
        let last_timeout = self.replication.as_ref().and_then(|replication| {
            let is_recent = |at: &Instant, gap| now < *at + replication.request_timeout() + gap;
            let failed_at = replication.timed_out_at.filter(|at| is_recent(at, TIMEOUT_GAP));
            failed_at.max(replication.overdue_at.filter(|at| is_recent(at, OVERDUE_GAP)))
        });
        if last_timeout.is_none() {
            watch.timeouts.on_progress();
        }
        let timing_out_for = last_timeout.and_then(|at| watch.timeouts.check(at));
        watch.latest = Stalls { oldest, count: stuck.len(), is_working, timing_out_for };
    }
}

/// Only a reply counts as progress. Leaders also report the steps of elections and of executions that
/// start over, which can keep a request from timing out although it never completes.
fn stuck_at_leaders(replication: &Replication, now: Instant) -> impl Iterator<Item = StuckWork> {
    replication.first_slot_requests().filter_map(move |(name, since)| {
        let waited = now.saturating_since(since);
        (waited >= STALL_THRESHOLD).then_some(StuckWork { name, awaited: Awaited::Leader, waited })
    })
}
