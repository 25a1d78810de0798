//! A core's throughput and utilization, averaged over the last 1.5 seconds.

use std::time::Instant;

use super::counters::Counters;

/// Number of samples retained, taken one tick apart.
const SAMPLE_COUNT: usize = 16;

/// The load of one core, or the sum over several, in which case `busy` ranges up to their number.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct PerSecond {
    pub(crate) commands: f64,
    pub(crate) input_bytes: f64,
    pub(crate) output_bytes: f64,
    /// The fraction of time spent working, from 0 to 1 per core, regardless of the idle mode.
    pub(crate) busy: f64,
}

impl PerSecond {
    /// Adds the load of another core, including its utilization.
    pub(crate) fn add(&mut self, other: &Self) {
        self.commands += other.commands;
        self.input_bytes += other.input_bytes;
        self.output_bytes += other.output_bytes;
        self.busy += other.busy;
    }
}

/// The latest samples of a core's counters.
pub(crate) struct Rates {
    samples: [(Instant, Counters); SAMPLE_COUNT],
    /// The index of the oldest sample.
    oldest: usize,
}

impl Rates {
    pub(crate) fn new(now: Instant) -> Self {
        Self { samples: [(now, Counters::default()); SAMPLE_COUNT], oldest: 0 }
    }

    /// Takes a sample. Called on every tick.
    pub(crate) fn sample(&mut self, now: Instant, counters: &Counters) {
        self.samples[self.oldest] = (now, *counters);
        self.oldest = (self.oldest + 1) % SAMPLE_COUNT;
    }

    #[expect(clippy::cast_precision_loss, reason = "f64 is precise enough")]
    pub(crate) fn per_second(&self) -> PerSecond {
        let (first_at, first) = &self.samples[self.oldest];
        let (last_at, last) = &self.samples[(self.oldest + SAMPLE_COUNT - 1) % SAMPLE_COUNT];
        let seconds = last_at.saturating_duration_since(*first_at).as_secs_f64();
        if seconds == 0.0 {
            return PerSecond::default();
        }
        // The counters may have been reset in between.
        let rate =
            |count: fn(&Counters) -> u64| count(last).saturating_sub(count(first)) as f64 / seconds;
        PerSecond {
            commands: rate(|it| it.commands),
            input_bytes: rate(|it| it.input_bytes),
            output_bytes: rate(|it| it.output_bytes),
            busy: rate(|it| it.busy_nanos) / 1e9,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn throughput_reflects_the_latest_samples() {
        let start = Instant::now();
        let mut rates = Rates::new(start);
        assert_eq!(rates.per_second(), PerSecond::default());
        let sample =
            |number: u64| start + Duration::from_millis(100) * u32::try_from(number).unwrap();
        let counters = |number: u64| {
            let commands = if number < 50 { number * 1_000 } else { 50_000 };
            Counters { commands, busy_nanos: number * 25_000_000, ..Counters::default() }
        };
        (1..=40).for_each(|number| rates.sample(sample(number), &counters(number)));
        let found = rates.per_second();
        assert!((found.commands - 10_000.0).abs() < 1.0, "{found:?}");
        assert!((found.busy - 0.25).abs() < 0.001, "{found:?}");
        (41..=80).for_each(|number| rates.sample(sample(number), &counters(number)));
        assert!(rates.per_second().commands.abs() < 1.0);
    }
}
