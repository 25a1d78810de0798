//! Stalls of the event loop, by cause: the recent maximum, and a history of spikes. They bound how
//! long a client waited because the core was busy.
//!
//! # What is timed
//!
//! Reading the clock takes about 20 ns, and an iteration that serves one GET takes 3.6 us. The
//! clock is therefore read only at the start and end of an iteration and after each phase that did
//! work. For an iteration that serves clients from memory, that is two more readings than the loop
//! needs anyway. A phase without work is counted towards the next one. Kernel time is measured only
//! in iterations that do not wait, because waiting is not a stall. Commands are timed individually
//! whenever the slow log times them, as is each task step. A command is listed by name once it has
//! taken a millisecond.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use gridkv_cluster::WallTime;

use super::windows::Windows;
use crate::clock::wall_time;

const WINDOW: Duration = Duration::from_secs(10);

/// Number of spikes retained per cause, as in Redis.
const SPIKE_COUNT_MAX: usize = 160;

/// Commands that take at least this long are listed by name.
const NAMED_COMMAND_MIN: Duration = Duration::from_millis(1);

/// The phases of an event loop iteration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The entire iteration, excluding the wait.
    Iteration,
    /// Submission and the kernel's deferred work.
    Kernel,
    /// Socket input: accepting, parsing and running commands.
    Clients,
    /// API calls, requests and replies of other cores, and task replies.
    Mailbox,
    /// A step of a multi-step command or of background work.
    Tasks,
    /// Expiry and timeouts.
    Timers,
    Cluster,
    /// The stores' write-ahead logs, and work that was waiting for them.
    Stores,
    /// Posting to other cores and sending to clients.
    Replies,
}

/// The phases with their reported names, indexed by discriminant.
const PHASES: [(Phase, &str); 9] = [
    (Phase::Iteration, "iteration"),
    (Phase::Kernel, "kernel"),
    (Phase::Clients, "clients"),
    (Phase::Mailbox, "mailbox"),
    (Phase::Tasks, "tasks"),
    (Phase::Timers, "timers"),
    (Phase::Cluster, "cluster"),
    (Phase::Stores, "stores"),
    (Phase::Replies, "replies"),
];

/// The longest stall of each cause, for one or more cores.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LongestStalls {
    phases: [Duration; PHASES.len()],
    commands: BTreeMap<&'static str, Duration>,
}

impl LongestStalls {
    pub(crate) fn merge(&mut self, other: &Self) {
        for (ours, theirs) in self.phases.iter_mut().zip(&other.phases) {
            *ours = (*ours).max(*theirs);
        }
        for (name, elapsed) in &other.commands {
            let ours = self.commands.entry(name).or_default();
            *ours = (*ours).max(*elapsed);
        }
    }

    /// Iterates over each cause and its longest duration: all phases, then slow commands.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (String, Duration)> {
        let phases = PHASES.iter().zip(&self.phases);
        let phases = phases.map(|((_, name), elapsed)| ((*name).to_owned(), *elapsed));
        let commands = self.commands.iter();
        phases.chain(commands.map(|(name, elapsed)| (format!("command:{name}"), *elapsed)))
    }
}

/// The longest stall within one second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Spike {
    /// Unix time in seconds.
    pub(crate) second: u64,
    pub(crate) elapsed: Duration,
}

/// The spikes of one or more cores by cause, oldest first. Every cause has at least one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Spikes(pub(crate) BTreeMap<&'static str, VecDeque<Spike>>);

impl Spikes {
    #[cold]
    fn record(&mut self, cause: &'static str, at: WallTime, elapsed: Duration) {
        let spikes = self.0.entry(cause).or_default();
        let second = at.as_millis() / 1_000;
        match spikes.back_mut() {
            Some(last) if last.second == second => last.elapsed = last.elapsed.max(elapsed),
            _ => spikes.push_back(Spike { second, elapsed }),
        }
        if spikes.len() > SPIKE_COUNT_MAX {
            spikes.pop_front();
        }
    }

    /// Adds the spikes of another core.
    #[cfg(feature = "node")]
    pub(crate) fn merge(&mut self, other: &Self) {
        for (cause, spikes) in &other.0 {
            let merged = self.0.entry(cause).or_default();
            merged.extend(spikes);
            merged.make_contiguous().sort_unstable();
            merged.drain(..merged.len().saturating_sub(SPIKE_COUNT_MAX));
        }
    }
}

#[derive(Debug)]
pub(crate) struct Stalls {
    pub(super) windows: RefCell<Windows<LongestStalls>>,
    pub(crate) spikes: RefCell<Spikes>,
    /// The shortest stall that counts as a spike. `None` disables spikes.
    pub(crate) spike_min: Cell<Option<Duration>>,
    /// The time of the task steps that the event loop has not yet counted as busy time.
    pub(crate) task_time: Cell<Duration>,
}

impl Stalls {
    pub(super) fn new(now: Instant, spike_min: Option<Duration>) -> Self {
        let windows = RefCell::new(Windows::new(now));
        let spike_min = Cell::new(spike_min);
        Self { windows, spikes: RefCell::default(), spike_min, task_time: Cell::default() }
    }

    pub(super) fn rotate(&self, now: Instant) {
        self.windows.borrow_mut().rotate(now, WINDOW);
    }

    #[inline]
    pub(crate) fn record(&self, phase: Phase, elapsed: Duration) {
        let longest = &mut self.windows.borrow_mut().current.phases[phase as usize];
        *longest = (*longest).max(elapsed);
        // The iteration is the sum of its phases, so it is not a separate spike.
        if phase != Phase::Iteration {
            let (_, name) = PHASES[phase as usize];
            self.record_if_spike(name, elapsed);
        }
    }

    /// Records the duration of a command or of one of its steps.
    #[inline]
    pub(crate) fn record_command(&self, name: &'static str, elapsed: Duration) {
        if elapsed >= NAMED_COMMAND_MIN {
            let mut windows = self.windows.borrow_mut();
            let longest = windows.current.commands.entry(name).or_default();
            *longest = (*longest).max(elapsed);
            self.record_if_spike("command", elapsed);
        }
    }

    #[inline]
    fn record_if_spike(&self, cause: &'static str, elapsed: Duration) {
        if self.spike_min.get().is_some_and(|min| elapsed >= min) {
            self.spikes.borrow_mut().record(cause, wall_time(), elapsed);
        }
    }

    /// Returns the longest stalls of the last one to two [`WINDOW`]s.
    pub(crate) fn longest(&self) -> LongestStalls {
        let windows = self.windows.borrow();
        let mut longest = windows.previous.clone();
        longest.merge(&windows.current);
        longest
    }
}

/// Times the phases of one iteration.
pub(crate) struct Stopwatch {
    started_at: Instant,
    last_at: Instant,
}

impl Stopwatch {
    pub(crate) fn start(now: Instant) -> Self {
        Self { started_at: now, last_at: now }
    }

    /// Ends a phase if it did any work.
    #[inline]
    pub(crate) fn lap(&mut self, stalls: &Stalls, phase: Phase, has_worked: bool) {
        if has_worked {
            let now = Instant::now();
            stalls.record(phase, now - self.last_at);
            self.last_at = now;
        }
    }

    /// Ends the last phase and the iteration. Returns the end time.
    pub(crate) fn end(mut self, stalls: &Stalls, phase: Phase) -> Instant {
        self.lap(stalls, phase, true);
        stalls.record(Phase::Iteration, self.last_at - self.started_at);
        self.last_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn longest(stalls: &Stalls, cause: &str) -> Option<Duration> {
        stalls.longest().iter().find(|(name, _)| name == cause).map(|(_, elapsed)| elapsed)
    }

    #[test]
    fn longest_iteration_is_forgotten_after_two_windows() {
        let start = Instant::now();
        let mut recorder = crate::telemetry::recorder::Recorder::new(start, None);
        let stalls = std::rc::Rc::clone(&recorder.stalls);
        let millis = Duration::from_millis;
        stalls.record(Phase::Stores, millis(5));
        stalls.record(Phase::Stores, millis(3));
        stalls.record_command("keys", millis(7));
        stalls.record_command("get", millis(1) / 2);
        stalls.rotate(start + WINDOW / 2);
        assert_eq!(longest(&stalls, "stores"), Some(millis(5)));
        stalls.rotate(start + WINDOW);
        stalls.record(Phase::Stores, millis(4));
        assert_eq!(longest(&stalls, "stores"), Some(millis(5)));
        assert_eq!(longest(&stalls, "command:keys"), Some(millis(7)));
        assert_eq!(longest(&stalls, "command:get"), None);
        // Reading does not reset the values.
        assert_eq!(stalls.longest(), stalls.longest());
        stalls.rotate(start + 2 * WINDOW);
        assert_eq!(longest(&stalls, "stores"), Some(millis(4)));
        assert_eq!(longest(&stalls, "command:keys"), None);
        stalls.rotate(start + 3 * WINDOW);
        assert_eq!(longest(&stalls, "stores"), Some(Duration::ZERO));
        stalls.record(Phase::Stores, millis(6));
        recorder.reset(start + 3 * WINDOW);
        assert_eq!(longest(&stalls, "stores"), Some(Duration::ZERO));
    }

    #[test]
    fn phase_table_matches_enum_order() {
        for (index, (phase, _)) in PHASES.iter().enumerate() {
            assert_eq!(*phase as usize, index);
        }
    }

    /// Merging cores keeps the maximum of each cause.
    #[test]
    fn longest_iterations_merge_by_cause() {
        let (one, other) = (Stalls::new(Instant::now(), None), Stalls::new(Instant::now(), None));
        one.record(Phase::Clients, Duration::from_millis(2));
        other.record(Phase::Clients, Duration::from_millis(1));
        other.record_command("scan", Duration::from_millis(9));
        let mut both = one.longest();
        both.merge(&other.longest());
        let long: Vec<_> = both.iter().filter(|(_, elapsed)| !elapsed.is_zero()).collect();
        let expected = [("clients", 2), ("command:scan", 9)];
        let expected = expected.map(|(name, it)| (name.to_owned(), Duration::from_millis(it)));
        assert_eq!(long, expected);
    }

    #[test]
    fn spikes_are_merged_per_second_and_bounded() {
        let millis = Duration::from_millis;
        let mut spikes = Spikes::default();
        for number in 0..200 {
            let at = |millis: u64| WallTime::from_millis(number * 1_000 + millis);
            spikes.record("stores", at(100), millis(20));
            spikes.record("stores", at(900), millis(30));
        }
        spikes.record("command", WallTime::from_millis(7), millis(11));
        let mut both = Spikes::default();
        both.merge(&spikes);
        both.merge(&spikes);
        let causes: Vec<_> = both.0.into_iter().collect();
        assert_eq!(causes.len(), 2);
        assert_eq!((causes[0].0, causes[0].1.len()), ("command", 2));
        assert_eq!(causes[1].1.len(), SPIKE_COUNT_MAX);
        assert!(causes[1].1.iter().all(|it| it.elapsed == millis(30)));
        assert_eq!(causes[1].1.back().unwrap().second, 199);
    }
}
