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
//! The time that a request spends in a socket while the core is busy is not included; it is bounded
//! by the [stalls](super::stalls) of the event loop.

pub(crate) mod hot_keys;
pub(crate) mod redaction;
pub(crate) mod slowlog;

use std::time::{Duration, Instant};

use gridkv_core::commands::table::{all, index_of};
use gridkv_core::exec::{Command, Flag, Run};
use hdrhistogram::Histogram;

use self::hot_keys::HotKeys;
use self::slowlog::Slowlog;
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

/// A request whose reply is deferred.
#[derive(Clone, Debug)]
pub(crate) struct RequestStart {
    /// `None` for all but the first part of a request that was split.
    pub(crate) command: Option<&'static Command>,
    pub(crate) at: Instant,
    key_prefix: [u8; KEY_PREFIX_BYTES],
    key_len: usize,
}

impl RequestStart {
    /// Returns the key, unless it was truncated.
    pub(crate) fn full_key(&self) -> Option<&[u8]> {
        self.key_prefix.get(..self.key_len).filter(|key| !key.is_empty())
    }

    /// Returns the key as shown in the slow log.
    pub(crate) fn key(&self) -> Vec<u8> {
        slowlog::truncated(&self.key_prefix[..self.key_len.min(KEY_PREFIX_BYTES)], self.key_len)
    }
}

/// Requests whose replies are written but held until a WAL sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HeldRequests {
    /// The index of their command in the command table.
    command_index: Option<usize>,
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
}

impl CommandLatency {
    fn new() -> Self {
        let histogram = Histogram::new_with_bounds(NANOS_MIN, NANOS_MAX, DIGITS);
        Self { histogram: histogram.expect("the bounds are in order"), nanos: 0, failed_count: 0 }
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.histogram.add(&other.histogram).expect("histograms share their bounds");
        self.nanos += other.nanos;
        self.failed_count += other.failed_count;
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
    /// Indexed like the command table. `None` for commands without requests.
    commands: Vec<Option<Box<CommandLatency>>>,
    pub(crate) requests: Sizes,
    pub(crate) replies: Sizes,
}

impl RequestStats {
    /// Adds the statistics of another core.
    pub(crate) fn add(&mut self, other: &Self) {
        self.commands.resize(all().len(), None);
        for (ours, theirs) in self.commands.iter_mut().zip(&other.commands) {
            if let Some(theirs) = theirs {
                ours.get_or_insert_with(|| Box::new(CommandLatency::new())).add(theirs);
            }
        }
        self.requests.add(&other.requests);
        self.replies.add(&other.replies);
    }

    /// Iterates over the commands that had requests, in name order.
    pub(crate) fn commands(&self) -> impl Iterator<Item = (&'static Command, &CommandLatency)> {
        let entries = self.commands.iter().enumerate();
        entries.filter_map(|(index, latency)| Some((&all()[index], latency.as_deref()?)))
    }

    /// Returns the totals for read commands, write commands and all others.
    pub(crate) fn families(&self) -> [(&'static str, CommandLatency); 3] {
        let [mut reads, mut writes, mut others] = std::array::from_fn(|_| CommandLatency::new());
        for (command, latency) in self.commands() {
            match command {
                _ if command.has(Flag::ReadOnly) => reads.add(latency),
                _ if command.has(Flag::Write) => writes.add(latency),
                _ => others.add(latency),
            }
        }
        [("read", reads), ("write", writes), ("other", others)]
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
    current: Option<&'static Command>,
    /// Requests completed in this iteration: their count by command, and the commands with a
    /// non-zero count.
    counts: Vec<u32>,
    counted: Vec<usize>,
    /// Earlier requests whose replies are sent in this iteration: command, start time and count.
    deferred: Vec<(usize, Instant, u32)>,
}

impl Requests {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            stats: RequestStats { commands: vec![None; all().len()], ..RequestStats::default() },
            hot_keys: HotKeys::new(now),
            slowlog: Slowlog::default(),
            iteration_start: now,
            current: None,
            counts: vec![0; all().len()],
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
        self.current = Some(command);
    }

    /// Called when the current request has run and written `reply_bytes` of reply.
    #[inline(always)]
    pub(crate) fn end(&mut self, request_bytes: usize, reply_bytes: usize, has_failed: bool) {
        self.stats.requests.record(request_bytes);
        let Some(command) = self.current.take() else { return };
        self.stats.replies.record(reply_bytes);
        self.count(command, 1);
        if has_failed {
            self.latency(index_of(command)).failed_count += 1;
        }
    }

    /// Counts a deferred request whose reply is an error.
    #[cold]
    pub(crate) fn count_failure(&mut self, start: &RequestStart) {
        if let Some(command) = start.command {
            self.latency(index_of(command)).failed_count += 1;
        }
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
        let index = index_of(command);
        if self.counts[index] == 0 && count > 0 {
            self.counted.push(index);
        }
        self.counts[index] += count;
    }

    /// Called when the reply to the current request is written but held until a WAL sync.
    #[inline]
    pub(crate) fn held(&mut self) -> HeldRequests {
        HeldRequests { command_index: self.current.take().map(index_of), at: self.iteration_start }
    }

    /// Called when the reply to the current request is deferred. `arguments` are those of the
    /// request or of one of its parts.
    #[inline(always)]
    pub(crate) fn defer_reply(&mut self, arguments: &[&[u8]]) -> RequestStart {
        let command = self.current.take();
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
        let (mut key_prefix, len) = ([0; KEY_PREFIX_BYTES], key.len().min(KEY_PREFIX_BYTES));
        key_prefix[..len].copy_from_slice(&key[..len]);
        RequestStart { command, at: self.iteration_start, key_prefix, key_len: key.len() }
    }

    /// Called when held replies are released to be sent at the end of this iteration.
    pub(crate) fn release(&mut self, held: HeldRequests, count: u32) {
        if let Some(index) = held.command_index {
            self.deferred.push((index, held.at, count));
        }
    }

    /// Called when a deferred reply is complete.
    #[inline(always)]
    pub(crate) fn complete(&mut self, start: &RequestStart, reply_bytes: usize) {
        if let Some(command) = start.command {
            self.stats.replies.record(reply_bytes);
            let index = index_of(command);
            match self.deferred.last_mut() {
                Some((last, at, count)) if (*last, *at) == (index, start.at) => *count += 1,
                _ => self.deferred.push((index, start.at, 1)),
            }
        }
    }

    /// Called when the replies of this iteration have been sent.
    pub(crate) fn end_iteration(&mut self, now: Instant) {
        while let Some(index) = self.counted.pop() {
            let count = std::mem::take(&mut self.counts[index]);
            let elapsed = now.saturating_duration_since(self.iteration_start);
            self.latency(index).record(elapsed, u64::from(count));
        }
        while let Some((index, started_at, count)) = self.deferred.pop() {
            let elapsed = now.saturating_duration_since(started_at);
            self.latency(index).record(elapsed, u64::from(count));
        }
    }

    fn latency(&mut self, index: usize) -> &mut CommandLatency {
        let latency = &mut self.stats.commands[index];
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
        let loggable = requests.defer_reply(&[b"GET", &key]).key();
        assert!(loggable.starts_with(&key[..KEY_PREFIX_BYTES]));
        assert!(loggable.ends_with(b"(68 more bytes)"));
        requests.begin(command("auth"));
        assert_eq!(requests.defer_reply(&[b"AUTH", b"secret"]).key(), b"");
    }
}
