//! The part of the [`Recorder`] that covers RESP requests: latency by command, [hot_keys] and the
//! [slowlog]. Latency runs from the iteration that read a request to the one that sent its reply.
//!
//! # What is timed
//!
//! A reply is sent at the end of an iteration, no matter when in that iteration it was written.
//! Requests that complete in the iteration that read them are therefore only counted, and all get
//! the duration of that iteration. This costs two additions per request and one histogram entry per
//! command and iteration. A request whose reply comes later (from another core, the disk, other
//! nodes, a task, or after a WAL sync) is timed individually.
//!
//! A blocking command is timed from the start of its last attempt, so its wait for an element is
//! not included. The time that a request spends in a socket while the core is busy is not
//! included either; it is bounded by the [stalls](super::stalls) of the event loop.

pub(crate) mod hot_keys;
pub(crate) mod redaction;
pub(crate) mod slowlog;

use std::time::{Duration, Instant};

use gridkv_cluster::model::token::database::Database;
use gridkv_core::commands::table::{all, index_of};
use gridkv_core::exec::{Command, Flag, Run};
use hdrhistogram::Histogram;

use self::hot_keys::HotKeys;
use self::slowlog::{Slowlog, Summary};
use super::recorder::Recorder;
use super::windows::Windows;

/// Latencies are recorded with two significant digits, from 1 us to 100 s.
const NANOS_MIN: u64 = 1_000;
const NANOS_MAX: u64 = 100_000_000_000;
const DIGITS: u8 = 2;

/// Number of key bytes retained for the slow log while a request waits.
const KEY_PREFIX_BYTES: usize = 32;

/// Sizes are bucketed by their bit length.
const SIZE_BUCKET_COUNT: usize = 33;

/// A group of requests whose latencies are reported together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Family {
    Read,
    Write,
    Other,
}

impl Family {
    const ALL: [Self; 3] = [Self::Read, Self::Write, Self::Other];

    /// Returns the family of commands that run together.
    pub(crate) fn of<'c>(commands: impl Iterator<Item = &'c Command> + Clone) -> Self {
        let has = |flag| commands.clone().any(|it| it.has(flag));
        match () {
            () if has(Flag::Write) => Self::Write,
            () if has(Flag::ReadOnly) => Self::Read,
            () => Self::Other,
        }
    }
}

/// Identifies a latency histogram. A command has one for the family that its flags imply, and one
/// for each family that a request can be [assigned to](Requests::assign) instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Series(u32);

impl Series {
    fn count() -> usize {
        (1 + Family::ALL.len()) * all().len()
    }

    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "the table has a few hundred rows")]
    fn new(command: &Command, family: Option<Family>) -> Self {
        Self((family.map_or(0, |it| 1 + it as usize) * all().len() + index_of(command)) as u32)
    }

    const fn index(self) -> usize {
        self.0 as usize
    }

    fn command(self) -> &'static Command {
        &all()[self.index() % all().len()]
    }

    fn family(self) -> Family {
        let assigned = (self.index() / all().len()).checked_sub(1);
        assigned.map_or_else(|| Family::of([self.command()].into_iter()), |it| Family::ALL[it])
    }
}

/// What the slow log retains of a request while it waits.
#[derive(Clone, Debug)]
enum Subject {
    /// The start of the name of its only key, which may be empty, and the length of that name.
    Key {
        prefix: [u8; KEY_PREFIX_BYTES],
        len: u32,
        database: Database,
    },
    Summary(Summary),
}

/// A request whose reply is deferred.
#[derive(Clone, Debug)]
pub(crate) struct RequestStart {
    /// `None` for all but the first part of a request that was split.
    series: Option<Series>,
    pub(crate) at: Instant,
    subject: Subject,
}

impl RequestStart {
    /// Returns false for all but the first part of a request that was split.
    #[inline]
    pub(crate) const fn is_counted(&self) -> bool {
        self.series.is_some()
    }

    /// Like [`Requests::assign`].
    pub(crate) fn assign(&mut self, family: Family) {
        self.series = self.series.map(|it| Series::new(it.command(), Some(family)));
    }

    /// Returns the stored key, unless it was truncated.
    pub(crate) fn full_key(&self) -> Option<Vec<u8>> {
        let Subject::Key { prefix, len, database } = &self.subject else { return None };
        let has_key = *len > 0 && self.series?.command().keys.first > 0;
        prefix.get(..*len as usize).filter(|_| has_key).map(|name| database.key(name))
    }

    /// Returns the request as the slow log shows it.
    pub(crate) fn summary(&self) -> Summary {
        let (prefix, len) = match &self.subject {
            Subject::Summary(summary) => return summary.clone(),
            Subject::Key { prefix, len, .. } => (prefix, *len as usize),
        };
        let name = self.series.map_or("", |it| it.command().name).to_ascii_uppercase();
        let mut summary: Summary = name.split('|').map(str::as_bytes).collect();
        if len > 0 {
            summary.push_truncated(&prefix[..len.min(KEY_PREFIX_BYTES)], len);
        }
        summary
    }

    /// Returns the context of its reply, if that is held until a WAL sync.
    pub(crate) const fn held(&self) -> HeldRequests {
        HeldRequests { series: self.series, at: self.at }
    }
}

/// Requests whose replies are written but held until a WAL sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HeldRequests {
    series: Option<Series>,
    /// The start of the iteration that read them.
    pub(crate) at: Instant,
}

/// Latency statistics of one command, for one or more cores.
#[derive(Clone, Debug)]
pub(crate) struct CommandLatency {
    /// Latencies in nanoseconds.
    pub(crate) histogram: Histogram<u64>,
    pub(crate) nanos: u64,
    /// Number of requests that failed. A request that runs in parts counts if its last part fails.
    pub(crate) failed_count: u64,
    /// Number of calls by scripts. They have no latency of their own.
    pub(crate) script_call_count: u64,
}

impl CommandLatency {
    fn new() -> Self {
        let histogram = Histogram::new_with_bounds(NANOS_MIN, NANOS_MAX, DIGITS);
        let histogram = histogram.expect("the bounds are in order");
        Self { histogram, nanos: 0, failed_count: 0, script_call_count: 0 }
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.histogram.add(&other.histogram).expect("histograms share their bounds");
        self.nanos += other.nanos;
        self.failed_count += other.failed_count;
        self.script_call_count += other.script_call_count;
    }

    fn record(&mut self, elapsed: Duration, count: u64) {
        let nanos = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
        self.histogram.saturating_record_n(nanos, count);
        self.nanos = self.nanos.saturating_add(nanos.saturating_mul(count));
    }
}

/// A histogram of request or reply sizes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sizes {
    /// Entry `n` counts sizes from `2^(n-1)` up to but excluding `2^n` bytes.
    pub(crate) counts: [u64; SIZE_BUCKET_COUNT],
    pub(crate) bytes: u64,
}

impl Default for Sizes {
    fn default() -> Self {
        Self { counts: [0; SIZE_BUCKET_COUNT], bytes: 0 }
    }
}

impl Sizes {
    #[inline]
    fn record(&mut self, bytes: usize) {
        let bits = (usize::BITS - bytes.leading_zeros()) as usize;
        self.counts[bits.min(SIZE_BUCKET_COUNT - 1)] += 1;
        self.bytes += bytes as u64;
    }

    fn add(&mut self, other: &Self) {
        self.counts.iter_mut().zip(&other.counts).for_each(|(ours, theirs)| *ours += theirs);
        self.bytes += other.bytes;
    }
}

/// Statistics of all commands, for one or more cores.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequestStats {
    /// Indexed by [`Series`]. `None` for those without requests.
    commands: Vec<Option<Box<CommandLatency>>>,
    pub(crate) requests: Sizes,
    pub(crate) replies: Sizes,
}

impl RequestStats {
    /// Adds the statistics of another core.
    pub(crate) fn add(&mut self, other: &Self) {
        self.commands.resize(Series::count(), None);
        for (ours, theirs) in self.commands.iter_mut().zip(&other.commands) {
            if let Some(theirs) = theirs {
                ours.get_or_insert_with(|| Box::new(CommandLatency::new())).add(theirs);
            }
        }
        self.requests.add(&other.requests);
        self.replies.add(&other.replies);
    }

    /// Iterates over the commands that had requests, in name order.
    pub(crate) fn commands(&self) -> impl Iterator<Item = (&'static Command, CommandLatency)> {
        all().iter().enumerate().filter_map(|(index, command)| {
            let mut series = self.commands.iter().skip(index).step_by(all().len()).flatten();
            let mut total = CommandLatency::clone(series.next()?);
            series.for_each(|it| total.add(it));
            Some((command, total))
        })
    }

    /// Returns the totals for reads, writes and all other requests.
    pub(crate) fn families(&self) -> [(&'static str, CommandLatency); 3] {
        let mut totals = ["read", "write", "other"].map(|name| (name, CommandLatency::new()));
        for (series, latency) in (0..).map(Series).zip(&self.commands) {
            latency.iter().for_each(|it| totals[series.family() as usize].1.add(it));
        }
        totals
    }
}

impl Recorder {
    /// Clears the views that `CONFIG RESETSTAT` covers.
    pub(crate) fn reset(&mut self, now: Instant) {
        self.stalls.windows.replace(Windows::new(now));
        self.requests.stats = Requests::new(now).stats;
    }
}

pub(crate) struct Requests {
    pub(crate) stats: RequestStats,
    pub(crate) hot_keys: HotKeys,
    pub(crate) slowlog: Slowlog,
    /// The start of the current event loop iteration.
    iteration_start: Instant,
    /// The command of the current request, until its reply is deferred.
    current: Option<(&'static Command, Series)>,
    /// The series of the current request, if its reply is held.
    current_held: Option<Series>,
    /// Identifies the current request if one key does not. Empty otherwise.
    pub(crate) summary: Summary,
    /// Requests completed in this iteration: their count by series, and the series with a
    /// non-zero count.
    counts: Vec<u32>,
    counted: Vec<Series>,
    /// Earlier requests whose replies are sent in this iteration, with their start time and count.
    deferred: Vec<(Series, Instant, u32)>,
}

impl Requests {
    pub(crate) fn new(now: Instant) -> Self {
        let commands = vec![None; Series::count()];
        Self {
            stats: RequestStats { commands, ..RequestStats::default() },
            hot_keys: HotKeys::new(now),
            slowlog: Slowlog::default(),
            iteration_start: now,
            current: None,
            current_held: None,
            summary: Summary::default(),
            counts: vec![0; Series::count()],
            counted: Vec::new(),
            deferred: Vec::new(),
        }
    }

    pub(crate) fn begin_iteration(&mut self, now: Instant) {
        self.iteration_start = now;
    }

    /// Called when a request starts.
    #[inline]
    pub(crate) fn begin(&mut self, command: &'static Command) {
        self.current = Some((command, Series::new(command, None)));
    }

    /// Counts the current request for `family`, whatever the flags of its command are.
    pub(crate) fn assign(&mut self, family: Family) {
        self.current = self.current.map(|(it, _)| (it, Series::new(it, Some(family))));
    }

    /// Called when the current request has run and written `reply_bytes` of reply.
    #[inline(always)]
    pub(crate) fn end(&mut self, request_bytes: usize, reply_bytes: usize, has_failed: bool) {
        self.stats.requests.record(request_bytes);
        self.summary.clear();
        let Some((_, series)) = self.current.take() else {
            if let Some(series) = self.current_held.take().filter(|_| has_failed) {
                self.latency(series).failed_count += 1;
            }
            return;
        };
        self.stats.replies.record(reply_bytes);
        self.count_series(series, 1);
        if has_failed {
            self.latency(series).failed_count += 1;
        }
    }

    /// Counts a deferred request whose reply is an error.
    #[cold]
    pub(crate) fn count_failure(&mut self, start: &RequestStart) {
        if let Some(series) = start.series {
            self.latency(series).failed_count += 1;
        }
    }

    /// Counts the calls and the failures of a command within a script or transaction.
    pub(crate) fn count_nested(&mut self, command: &Command, call_count: u32, failure_count: u32) {
        let latency = self.latency(Series::new(command, None));
        latency.script_call_count += u64::from(call_count);
        latency.failed_count += u64::from(failure_count);
    }

    /// Records the sizes of a request that succeeded immediately. Together with [`Requests::count`],
    /// this replaces `begin` and `end`.
    #[inline(always)]
    pub(crate) fn record_sizes(&mut self, request_bytes: usize, reply_bytes: usize) {
        self.stats.requests.record(request_bytes);
        self.stats.replies.record(reply_bytes);
    }

    /// Counts requests that have completed in the iteration that read them.
    #[inline]
    pub(crate) fn count(&mut self, command: &Command, count: u32) {
        self.count_series(Series::new(command, None), count);
    }

    #[inline]
    fn count_series(&mut self, series: Series, count: u32) {
        let total = &mut self.counts[series.index()];
        if *total == 0 && count > 0 {
            self.counted.push(series);
        }
        *total += count;
    }

    /// Called when the reply to the current request is written but held until a WAL sync.
    #[inline]
    pub(crate) fn held(&mut self) -> HeldRequests {
        self.current_held = self.current.take().map(|it| it.1);
        HeldRequests { series: self.current_held, at: self.iteration_start }
    }

    /// Called when the reply to the current request is deferred. `arguments` are those of the
    /// request or of one of its parts, and matter only if it has no summary.
    #[inline(always)]
    pub(crate) fn defer_reply(&mut self, arguments: &[&[u8]]) -> RequestStart {
        let (command, series) = self.current.take().unzip();
        let at = self.iteration_start;
        if !self.summary.is_empty() {
            return RequestStart { series, at, subject: Subject::Summary(self.summary.clone()) };
        }
        // The arguments of a command without keys could be anything, including a password.
        let loggable = command.filter(|it| it.keys.first > 0 || it.has(Flag::ReadOnly));
        let index = |it: &Command| match it.run {
            Run::PerKey(_) => 0,
            Run::Key(_) => it.keys.first,
            // Skip the command and subcommand names.
            _ => it.keys.first.max(1 + it.name.matches('|').count()),
        };
        let key = loggable.and_then(|it| arguments.get(index(it)));
        let key = key.copied().unwrap_or_default();
        let database = Database::of(key);
        let name = &key[database.prefix().len()..];
        let (mut prefix, len) = ([0; KEY_PREFIX_BYTES], name.len().min(KEY_PREFIX_BYTES));
        prefix[..len].copy_from_slice(&name[..len]);
        let len = u32::try_from(name.len()).unwrap_or(u32::MAX);
        RequestStart { series, at, subject: Subject::Key { prefix, len, database } }
    }

    /// Called when held replies are released to be sent at the end of this iteration.
    pub(crate) fn release(&mut self, held: HeldRequests, count: u32) {
        if let Some(series) = held.series {
            self.deferred.push((series, held.at, count));
        }
    }

    /// Called when a deferred reply is complete.
    #[inline(always)]
    pub(crate) fn complete(&mut self, start: &RequestStart, reply_bytes: usize) {
        if let Some(series) = start.series {
            self.stats.replies.record(reply_bytes);
            match self.deferred.last_mut() {
                Some((last, at, count)) if (*last, *at) == (series, start.at) => *count += 1,
                _ => self.deferred.push((series, start.at, 1)),
            }
        }
    }

    /// Called when the replies of this iteration have been sent.
    pub(crate) fn end_iteration(&mut self, now: Instant) {
        while let Some(series) = self.counted.pop() {
            let count = std::mem::take(&mut self.counts[series.index()]);
            let elapsed = now.saturating_duration_since(self.iteration_start);
            self.latency(series).record(elapsed, u64::from(count));
        }
        while let Some((series, started_at, count)) = self.deferred.pop() {
            let elapsed = now.saturating_duration_since(started_at);
            self.latency(series).record(elapsed, u64::from(count));
        }
    }

    fn latency(&mut self, series: Series) -> &mut CommandLatency {
        let latency = &mut self.stats.commands[series.index()];
        latency.get_or_insert_with(|| Box::new(CommandLatency::new()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use gridkv_core::commands::table::resolve;

    const MILLI: Duration = Duration::from_millis(1);

    fn command(name: &str) -> &'static Command {
        resolve(name.as_bytes(), || None).unwrap()
    }

    /// Counts the requests of a command whose latency was between half and twice `elapsed`.
    fn count(requests: &Requests, name: &str, elapsed: Duration) -> u64 {
        let mut entries = requests.stats.commands();
        let Some((_, latency)) = entries.find(|(command, _)| command.name == name) else {
            return 0;
        };
        let nanos = u64::try_from(elapsed.as_nanos()).unwrap();
        latency.histogram.count_between(nanos / 2, nanos * 2)
    }

    #[test]
    fn held_error_counts_as_a_failure() {
        let mut requests = Requests::new(Instant::now());
        for has_failed in [true, false] {
            requests.begin(command("lpush"));
            requests.held();
            requests.end(30, 10, has_failed);
        }
        requests.end(30, 10, true);
        assert_eq!(requests.stats.families()[1].1.failed_count, 1);
    }

    /// A request completed within one iteration gets the duration of that iteration.
    #[test]
    fn immediate_reply_gets_the_iteration_duration() {
        let start = Instant::now();
        let mut requests = Requests::new(start);
        for _ in 0..3 {
            requests.begin(command("get"));
            requests.end(30, 10, false);
        }
        requests.begin(command("set"));
        requests.end(100, 5, true);
        requests.end_iteration(start + MILLI);
        assert_eq!(count(&requests, "get", MILLI), 3);
        assert_eq!(count(&requests, "set", MILLI), 1);
        let stats = &requests.stats;
        assert_eq!((stats.requests.bytes, stats.replies.bytes), (190, 35));
        assert_eq!((stats.requests.counts[5], stats.requests.counts[7]), (3, 1));
        let [reads, writes, _] = stats.families();
        assert_eq!((reads.1.histogram.len(), writes.1.failed_count), (3, 1));
    }

    /// A deferred request is counted once, with its full waiting time.
    #[test]
    fn deferred_reply_counts_its_wait_once() {
        let start = Instant::now();
        let mut requests = Requests::new(start);
        requests.begin(command("mget"));
        let first = requests.defer_reply(&[b"key"]);
        let second = requests.defer_reply(&[b"other"]);
        requests.end(30, 4, false);
        requests.end_iteration(start + MILLI);
        assert_eq!(count(&requests, "mget", MILLI), 0);
        requests.begin_iteration(start + 50 * MILLI);
        requests.complete(&first, 7);
        requests.complete(&second, 7);
        requests.end_iteration(start + 51 * MILLI);
        assert_eq!(count(&requests, "mget", 51 * MILLI), 1);
        assert_eq!(requests.stats.commands().count(), 1);
    }

    /// A long key is truncated, and a password is not retained.
    #[test]
    fn long_keys_are_cut_and_passwords_dropped() {
        let mut requests = Requests::new(Instant::now());
        requests.begin(command("get"));
        let key = [b'k'; 100];
        let stored = Database::new(2).unwrap().key(&key);
        let loggable = &requests.defer_reply(&[b"GET", &stored]).summary().words()[1];
        assert!(loggable.starts_with(&key[..KEY_PREFIX_BYTES]));
        assert!(loggable.ends_with(b"(68 more bytes)"));
        requests.begin(command("auth"));
        assert_eq!(requests.defer_reply(&[b"AUTH", b"secret"]).summary().words(), [b"AUTH"]);
    }
}
