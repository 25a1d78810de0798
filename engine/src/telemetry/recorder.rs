//! The recorder of a core's latency and throughput.
//!
//! The event loop calls [`Recorder::end_iteration`] and [`Recorder::on_timer`]. Reports read these
//! views:
//!
//! | view | period | reported by |
//! |---|---|---|
//! | [throughput and utilization](Recorder::per_second) | 1.5 s | `INFO`, the status page |
//! | [waiting time by cause](Waits) | since the last reset | `INFO`, Prometheus |
//! | [longest stalls](Stalls::longest) | 10 to 20 s | `INFO`, Prometheus |
//! | [latency spikes](Stalls::spikes) | 160 per cause | `LATENCY` |
//! | [latency by command](Recorder::requests) | since the last reset | `INFO`, Prometheus |
//! | [hot keys](super::requests::hot_keys) | 5 to 10 s | `GRIDKV HOTKEYS` |
//! | [slow and large requests](super::requests::slowlog) | `slowlog_len` entries | `SLOWLOG` |

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};

use gridkv_cluster::model::token::database::Database;
use gridkv_core::machine::QueueLengths;

use super::counters::{Counters, Waits};
use super::cpu_wait::CpuWait;
use super::stalls::Stalls;

/// Number of counter samples retained, one per timer period.
const SAMPLE_COUNT: usize = 16;

/// The load of one core, or the sum over several, in which case `busy` ranges up to their number.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct PerSecond {
    pub(crate) commands: f64,
    /// The commands by the database of their client.
    pub(crate) databases: [f64; Database::COUNT],
    pub(crate) input_bytes: f64,
    pub(crate) output_bytes: f64,
    /// The fraction of time spent working, from 0 to 1 per core, regardless of the idle mode.
    pub(crate) busy: f64,
}

impl PerSecond {
    /// Adds the load of another core, including its utilization.
    pub(crate) fn add(&mut self, other: &Self) {
        self.commands += other.commands;
        self.databases.iter_mut().zip(other.databases).for_each(|(sum, rate)| *sum += rate);
        self.input_bytes += other.input_bytes;
        self.output_bytes += other.output_bytes;
        self.busy += other.busy;
    }
}

pub(crate) struct Recorder {
    /// Shared with the core's tasks, which time their own steps.
    pub(crate) stalls: Rc<Stalls>,
    #[cfg(feature = "node")]
    pub(crate) requests: super::requests::Requests,
    pub(crate) cpu_wait: CpuWait,
    /// Exactly [`SAMPLE_COUNT`] samples, oldest first.
    samples: VecDeque<(Instant, Counters)>,
    /// The requests that were waiting when the previous iteration ended, at `queues_at`.
    queues: QueueLengths,
    queues_at: Instant,
}

impl Recorder {
    /// Creates a recorder that lists stalls of at least `spike_min` as latency spikes.
    pub(crate) fn new(now: Instant, spike_min: Option<Duration>) -> Self {
        Self {
            stalls: Rc::new(Stalls::new(now, spike_min)),
            #[cfg(feature = "node")]
            requests: super::requests::Requests::new(now),
            cpu_wait: CpuWait::new(now),
            samples: [(now, Counters::default()); SAMPLE_COUNT].into(),
            queues: QueueLengths::default(),
            queues_at: now,
        }
    }

    /// Times the replies of this iteration, and adds to the `waits` of the remaining requests.
    ///
    /// The length of a queue multiplied by the time between two iterations is the total waiting
    /// time of its requests (Little, "A Proof for the Queuing Formula: L = lambda W", 1961), so no
    /// request needs a timestamp of its own.
    pub(crate) fn end_iteration(&mut self, now: Instant, queues: QueueLengths, waits: &mut Waits) {
        #[cfg(feature = "node")]
        self.requests.end_iteration(now);
        waits.record(self.queues, now.saturating_duration_since(self.queues_at));
        self.queues = queues;
        self.queues_at = now;
    }

    /// Samples the counters, and rotates the time windows that have elapsed.
    pub(crate) fn on_timer(&mut self, now: Instant, counters: &Counters) {
        self.samples.pop_front();
        self.samples.push_back((now, *counters));
        self.stalls.rotate(now);
        #[cfg(feature = "node")]
        self.requests.hot_keys.rotate(now);
    }

    /// Returns the average load between the oldest sample and the newest.
    #[expect(clippy::cast_precision_loss, reason = "f64 is precise enough")]
    pub(crate) fn per_second(&self) -> PerSecond {
        let (first_at, first) = &self.samples[0];
        let (last_at, last) = &self.samples[SAMPLE_COUNT - 1];
        let seconds = last_at.saturating_duration_since(*first_at).as_secs_f64();
        if seconds == 0.0 {
            return PerSecond::default();
        }
        // The counters may have been reset in between.
        let rate = |count: &dyn Fn(&Counters) -> u64| {
            count(last).saturating_sub(count(first)) as f64 / seconds
        };
        let of_database = |counters: &Counters, index: usize| match index {
            0 => counters.commands.saturating_sub(counters.database_commands[1..].iter().sum()),
            _ => counters.database_commands[index],
        };
        PerSecond {
            commands: rate(&|it| it.commands),
            databases: std::array::from_fn(|index| rate(&|it| of_database(it, index))),
            input_bytes: rate(&|it| it.input_bytes),
            output_bytes: rate(&|it| it.output_bytes),
            busy: rate(&|it| it.busy_nanos) / 1e9,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throughput_reflects_the_latest_samples() {
        let start = Instant::now();
        let mut recorder = Recorder::new(start, None);
        assert_eq!(recorder.per_second(), PerSecond::default());
        let sample =
            |number: u64| start + Duration::from_millis(100) * u32::try_from(number).unwrap();
        let counters = |number: u64| {
            let commands = if number < 50 { number * 1_000 } else { 50_000 };
            Counters { commands, busy_nanos: number * 25_000_000, ..Counters::default() }
        };
        (1..=40).for_each(|number| recorder.on_timer(sample(number), &counters(number)));
        let load = recorder.per_second();
        assert!((load.commands - 10_000.0).abs() < 1.0, "{load:?}");
        assert!((load.busy - 0.25).abs() < 0.001, "{load:?}");
        (41..=80).for_each(|number| recorder.on_timer(sample(number), &counters(number)));
        assert!(recorder.per_second().commands.abs() < 1.0);
    }

    #[test]
    fn wait_spans_first_to_last_iteration() {
        let start = Instant::now();
        let (mut recorder, mut waits) = (Recorder::new(start, None), Waits::default());
        for (millis, cores, disk, replicas) in [(5, 3, 0, 1), (7, 1, 0, 1), (17, 0, 2, 0)] {
            let queues = QueueLengths { cores, disk, log: 0, replicas };
            recorder.end_iteration(start + Duration::from_millis(millis), queues, &mut waits);
        }
        let waited: Vec<_> = waits.iter().map(|(cause, time)| (cause, time.as_millis())).collect();
        assert_eq!(waited, [("core", 3 * 2 + 10), ("disk", 0), ("log", 0), ("nodes", 2 + 10)]);
    }
}
