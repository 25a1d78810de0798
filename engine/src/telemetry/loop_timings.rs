//! The longest event loop iterations of a core, by cause. They bound how long a client waited
//! because the core was busy.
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
//!
//! # Windows
//!
//! Each value is the maximum over the current ten-second window and the previous one. Any number of
//! readers that poll at least every ten seconds miss no peak.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::spikes::Spikes;

const WINDOW: Duration = Duration::from_secs(10);

/// Commands that take at least this long are listed by name.
const NAMED_MIN: Duration = Duration::from_millis(1);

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

const PHASES: [(Phase, &str); 9] = [
    (Phase::Iteration, "turn"),
    (Phase::Kernel, "kernel"),
    (Phase::Clients, "clients"),
    (Phase::Mailbox, "mailbox"),
    (Phase::Tasks, "tasks"),
    (Phase::Timers, "timers"),
    (Phase::Cluster, "cluster"),
    (Phase::Stores, "stores"),
    (Phase::Replies, "replies"),
];

/// The longest durations within one window, by phase and by command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Window {
    phases: [Duration; PHASES.len()],
    commands: BTreeMap<&'static str, Duration>,
}

/// The longest duration of each cause, for one or more cores.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Longest(Window);

impl Longest {
    /// Merges in the durations of another core.
    pub(crate) fn merge(&mut self, other: &Self) {
        for (ours, theirs) in self.0.phases.iter_mut().zip(&other.0.phases) {
            *ours = (*ours).max(*theirs);
        }
        for (name, took) in &other.0.commands {
            let ours = self.0.commands.entry(name).or_default();
            *ours = (*ours).max(*took);
        }
    }

    /// Iterates over each cause and its longest duration: all phases, then slow commands.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (String, Duration)> {
        let phases = PHASES.iter().zip(&self.0.phases);
        let phases = phases.map(|((_, name), took)| ((*name).to_owned(), *took));
        let commands = self.0.commands.iter();
        phases.chain(commands.map(|(name, took)| (format!("command:{name}"), *took)))
    }
}

/// Records the longest durations of a core. Shared with its tasks.
#[derive(Debug)]
pub(crate) struct LoopTimings(RefCell<Windows>);

#[derive(Debug)]
struct Windows {
    current: Window,
    previous: Window,
    started_at: Instant,
    spikes: Spikes,
    /// Delays of at least this duration are recorded as spikes.
    spike_min: Duration,
}

impl Windows {
    #[cold]
    fn record_spike(&mut self, cause: &'static str, took: Duration) {
        self.spikes.record(cause, crate::runtime::clock::wall_time(), took);
    }
}

impl LoopTimings {
    /// Creates a recorder that keeps delays of at least `spike_min` as spikes.
    pub(crate) fn new(now: Instant, spike_min: Option<Duration>) -> Self {
        let (current, previous) = (Window::default(), Window::default());
        let spike_min = spike_min.unwrap_or(Duration::MAX);
        let spikes = Spikes::default();
        Self(RefCell::new(Windows { current, previous, started_at: now, spikes, spike_min }))
    }

    pub(crate) fn set_spike_min(&self, spike_min: Option<Duration>) {
        self.0.borrow_mut().spike_min = spike_min.unwrap_or(Duration::MAX);
    }

    /// Starts a new window if the current one has elapsed. Called on every tick.
    pub(crate) fn tick(&self, now: Instant) {
        let mut windows = self.0.borrow_mut();
        if now.saturating_duration_since(windows.started_at) >= WINDOW {
            windows.previous = std::mem::take(&mut windows.current);
            windows.started_at = now;
        }
    }

    /// Records the duration of a phase.
    #[inline]
    pub(crate) fn record(&self, phase: Phase, took: Duration) {
        let mut windows = self.0.borrow_mut();
        let longest = &mut windows.current.phases[phase as usize];
        *longest = (*longest).max(took);
        // The iteration is the sum of its phases, so it is not a separate spike.
        if took >= windows.spike_min && phase != Phase::Iteration {
            windows.record_spike(PHASES[phase as usize].1, took);
        }
    }

    /// Records the duration of a command or of one of its steps.
    #[inline]
    pub(crate) fn record_command(&self, name: &'static str, took: Duration) {
        if took >= NAMED_MIN {
            let mut windows = self.0.borrow_mut();
            let longest = windows.current.commands.entry(name).or_default();
            *longest = (*longest).max(took);
            if took >= windows.spike_min {
                windows.record_spike("command", took);
            }
        }
    }

    /// Returns the longest durations of the last 10 to 20 seconds.
    pub(crate) fn longest(&self) -> Longest {
        let windows = self.0.borrow();
        let mut longest = Longest(windows.previous.clone());
        longest.merge(&Longest(windows.current.clone()));
        longest
    }
}

#[cfg(feature = "node")]
impl LoopTimings {
    pub(crate) fn spikes(&self) -> Spikes {
        self.0.borrow().spikes.clone()
    }

    /// Removes the spikes of the causes selected by `is_selected`, and returns those causes.
    pub(crate) fn remove_spikes(&self, is_selected: impl Fn(&str) -> bool) -> Vec<&'static str> {
        self.0.borrow_mut().spikes.remove_causes(is_selected)
    }

    /// Clears all durations and starts a new window.
    pub(crate) fn reset(&self, now: Instant) {
        let mut windows = self.0.borrow_mut();
        (windows.current, windows.previous) = (Window::default(), Window::default());
        windows.started_at = now;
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
    pub(crate) fn lap(&mut self, timings: &LoopTimings, phase: Phase, has_worked: bool) {
        if has_worked {
            let now = Instant::now();
            timings.record(phase, now - self.last_at);
            self.last_at = now;
        }
    }

    /// Ends the last phase and the iteration. Returns the end time.
    pub(crate) fn end(mut self, timings: &LoopTimings, phase: Phase) -> Instant {
        self.lap(timings, phase, true);
        timings.record(Phase::Iteration, self.last_at - self.started_at);
        self.last_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(timings: &LoopTimings, cause: &str) -> Option<Duration> {
        timings.longest().iter().find(|(name, _)| name == cause).map(|(_, took)| took)
    }

    #[test]
    fn longest_iteration_is_forgotten_after_two_windows() {
        let start = Instant::now();
        let timings = LoopTimings::new(start, None);
        let millis = Duration::from_millis;
        timings.record(Phase::Stores, millis(5));
        timings.record(Phase::Stores, millis(3));
        timings.record_command("keys", millis(7));
        timings.record_command("get", millis(1) / 2);
        timings.tick(start + WINDOW / 2);
        assert_eq!(of(&timings, "stores"), Some(millis(5)));
        timings.tick(start + WINDOW);
        timings.record(Phase::Stores, millis(4));
        assert_eq!(of(&timings, "stores"), Some(millis(5)));
        assert_eq!(of(&timings, "command:keys"), Some(millis(7)));
        assert_eq!(of(&timings, "command:get"), None);
        // Reading does not reset the values.
        assert_eq!(timings.longest(), timings.longest());
        timings.tick(start + 2 * WINDOW);
        assert_eq!(of(&timings, "stores"), Some(millis(4)));
        assert_eq!(of(&timings, "command:keys"), None);
        timings.tick(start + 3 * WINDOW);
        assert_eq!(of(&timings, "stores"), Some(Duration::ZERO));
        timings.record(Phase::Stores, millis(6));
        timings.reset(start + 3 * WINDOW);
        assert_eq!(of(&timings, "stores"), Some(Duration::ZERO));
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
        let (one, other) =
            (LoopTimings::new(Instant::now(), None), LoopTimings::new(Instant::now(), None));
        one.record(Phase::Clients, Duration::from_millis(2));
        other.record(Phase::Clients, Duration::from_millis(1));
        other.record_command("scan", Duration::from_millis(9));
        let mut both = one.longest();
        both.merge(&other.longest());
        let long: Vec<_> = both.iter().filter(|(_, took)| !took.is_zero()).collect();
        let expected = [("clients", 2), ("command:scan", 9)];
        let expected = expected.map(|(name, it)| (name.to_owned(), Duration::from_millis(it)));
        assert_eq!(long, expected);
    }
}
