//! The requests of a workload, as a pure function of the seed.
//!
//! Each load thread has its own random stream, so that its requests do not depend on the speed of
//! other threads, or on the arrival of replies.

mod command;
mod generator;
mod mix;
mod preset;
mod sizes;
mod trace;
mod values;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;

use crate::keys::{Distribution, KeyBuffer};

pub use command::CommandTemplate;
pub use generator::{Generator, Pick, Request};
pub use mix::{Mix, Operation};
pub use preset::{NAMES as PRESET_NAMES, Preset, ROW_BYTES};
pub use sizes::Sizes;
pub use trace::Trace;
pub use values::ValueId;

/// A workload, for any target.
#[derive(Clone, Debug, PartialEq)]
pub struct Workload {
    /// Its name, if it has one.
    pub name: Option<&'static str>,
    /// Number of keys before the first insertion.
    pub key_count: u64,
    /// The sizes of keys; each key keeps its size.
    pub key_sizes: Sizes,
    /// The sizes of values.
    pub value_sizes: Sizes,
    /// Whether each value has its own random bytes.
    pub is_distinct: bool,
    /// The operations with their shares.
    pub mix: Mix,
    /// Commands that the user has defined.
    pub commands: Vec<CommandTemplate>,
    /// The distribution of requests over keys.
    pub distribution: Distribution,
    /// The smallest and the largest number of rows of a scan; each number has the same probability.
    pub scan_rows: (u32, u32),
    /// The shortest and the longest lifetime of written keys, evenly distributed; `None` for no
    /// expiry.
    pub time_to_live: Option<(Duration, Duration)>,
    /// The seed of all random streams.
    pub seed: u64,
    /// How many runs have gone before. Each has other requests, or it would only find keys that the last one has warmed.
    pub run_number: u32,
    /// Recorded keys or requests, in place of those that are made up. Then `key_count` counts the keys that are loaded.
    pub trace: Option<Arc<Trace>>,
    /// Where it was taken from, in words.
    pub origin: Option<String>,
}

/// The part of one load thread in a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    /// The thread's number, starting at 0.
    pub index: u64,
    /// Number of threads.
    pub count: u64,
    /// Largest number of its outstanding requests. This many of its latest inserted keys are not
    /// read yet, since they may not exist.
    pub in_flight_max: u64,
}

impl Workload {
    /// The requests of one load thread, without end.
    ///
    /// # Panics
    ///
    /// When the part's index is not below its count.
    #[must_use]
    pub fn requests(&self, part: Part) -> Generator {
        assert!(part.index < part.count);
        Generator::chosen(self, part)
    }

    /// One [`Operation::Set`] for each key of `keys`, in order; after the last it begins again.
    ///
    /// # Panics
    ///
    /// When `keys` extends beyond the last key.
    #[must_use]
    pub fn loading(&self, keys: Range<u64>) -> Generator {
        assert!(keys.end <= self.key_count);
        Generator::sequence(self, keys)
    }

    /// The part of the key space that `part` of `part_count` loads.
    ///
    /// # Panics
    ///
    /// When `part` is not below `part_count`.
    #[must_use]
    pub fn loading_range(&self, part: u64, part_count: u64) -> Range<u64> {
        assert!(part < part_count);
        let bound = |part| {
            let key = u128::from(self.key_count) * u128::from(part) / u128::from(part_count);
            u64::try_from(key).expect("a share is no more than the whole")
        };
        bound(part)..bound(part + 1)
    }

    /// The seed of the times at which requests start.
    #[must_use]
    pub fn schedule_seed(&self) -> u64 {
        self.seed.wrapping_add(self.run_number.into())
    }

    /// Writes the texts of keys.
    #[must_use]
    pub fn key_buffer(&self) -> KeyBuffer {
        KeyBuffer::new(self.key_sizes.clone(), self.seed)
    }

    /// The name of `operation`.
    #[must_use]
    pub fn name_of(&self, operation: Operation) -> &str {
        match operation {
            Operation::Command(index) => &self.commands[usize::from(index)].name,
            named => Operation::NAMED[named.index()].1,
        }
    }

    /// The names of all operations, by their index.
    #[must_use]
    pub fn operation_names(&self) -> Vec<String> {
        let named = Operation::NAMED.iter().map(|it| it.1.to_owned());
        named.chain(self.commands.iter().map(|it| it.name.clone())).collect()
    }

    /// Number of bytes of all keys and their values, estimated from the mean sizes.
    #[must_use]
    pub fn payload_bytes(&self) -> f64 {
        if let Some(trace) = &self.trace {
            return trace.payload_bytes(self.value_sizes.mean());
        }
        self.key_count as f64 * (self.key_sizes.mean() + self.value_sizes.mean())
    }
}

/// The random numbers of one stream. Neighbouring seeds and streams are independent.
#[must_use]
pub fn stream_rng(seed: u64, stream: u64) -> Rng {
    let mut root = Rng::with_seed(seed);
    let salt = root.u64(..);
    Rng::with_seed(salt ^ stream.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

#[cfg(test)]
mod tests;
