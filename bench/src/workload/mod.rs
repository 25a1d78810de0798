//! Workloads, whose requests are a pure function of the seed.
//!
//! Each load thread has its own random number stream, so its requests depend neither on the speed
//! of other threads nor on the timing of replies.

mod collection;
mod command;
mod generator;
mod mix;
mod preset;
mod queue;
mod sizes;
mod trace;
mod values;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;

use crate::keys::{Distribution, KeyBuffer};

pub use collection::{Collection, CollectionType};
pub use command::CustomCommand;
use command::{KeyPrefix, Need};
pub use generator::{Generator, Request, RequestSpec};
pub use mix::{Mix, Operation};
pub use preset::{NAMES as PRESET_NAMES, Preset, ROW_BYTES};
pub(crate) use queue::Job;
pub use queue::Queue;
pub use sizes::Sizes;
pub use trace::Trace;

/// The fractional parts of its multiples are spread evenly over `[0, 1)`.
pub(crate) const INVERSE_GOLDEN_RATIO: f64 = 0.618;

/// A target-independent description of a workload.
#[derive(Clone, Debug, PartialEq)]
pub struct Workload {
    /// The preset's name, if any.
    pub name: Option<&'static str>,
    /// Number of keys before the first insert.
    pub key_count: u64,
    /// The distribution of key sizes. A given key always has the same size.
    pub key_sizes: Sizes,
    /// The distribution of value sizes.
    pub value_sizes: Sizes,
    /// True if every value consists of freshly generated random bytes.
    pub is_distinct: bool,
    /// The operation mix.
    pub mix: Mix,
    /// True if a [`Operation::Get`] that finds no key then writes it, as the user of a cache does.
    pub sets_on_miss: bool,
    /// Number of consumers that block on the queues. If there are any, the mix has only pushes.
    pub consumer_count: usize,
    /// The user-defined commands.
    pub commands: Vec<CustomCommand>,
    /// The collections, at most one per type.
    pub collections: Vec<Collection>,
    /// The distribution of requests over keys.
    pub distribution: Distribution,
    /// The minimum and maximum rows per scan, distributed uniformly.
    pub scan_rows: (u32, u32),
    /// The minimum and maximum time to live of written keys, distributed uniformly; `None` for no
    /// expiry.
    pub time_to_live: Option<(Duration, Duration)>,
    /// The seed of all random number streams.
    pub seed: u64,
    /// Number of preceding runs. Each run gets different requests, because it would otherwise
    /// access only keys that the previous run left in the caches.
    pub run_number: u32,
    /// Recorded keys or requests that replace the synthetic ones. If set, `key_count` is the number
    /// of keys to load.
    pub trace: Option<Arc<Trace>>,
    /// A description of the server or files from which the workload was derived.
    pub origin: Option<String>,
    /// The ways in which the workload differs from its origin.
    pub caveats: Vec<String>,
}

/// One load thread's share of a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Partition {
    /// The thread's index, from 0.
    pub index: u64,
    /// Number of threads.
    pub count: u64,
    /// The thread's maximum number of requests in flight. That many of its most recently inserted
    /// keys are excluded from reads, because they may not exist yet.
    pub in_flight_max: u64,
}

impl Workload {
    /// Returns an endless request generator for one load thread.
    ///
    /// # Panics
    ///
    /// Panics if `part.index` is not less than `part.count`.
    pub fn requests(&self, part: Partition) -> Generator {
        assert!(part.index < part.count);
        Generator::for_run(self, part)
    }

    /// Returns the number of keys to load: the strings, followed by the keys of each collection.
    pub fn load_count(&self) -> u64 {
        self.key_count + self.collections.iter().map(|it| it.key_count).sum::<u64>()
    }

    fn key_uses(&self, operation: Operation) -> Vec<(Need, Option<KeyPrefix>)> {
        match operation {
            Operation::Command(index) => self.commands[usize::from(index)].key_uses().collect(),
            _ => vec![(Need::String, Some(KeyPrefix::default()))],
        }
    }

    /// Returns what the loaded strings have before the numbered key, unless that is nothing. Only one prefix is loaded.
    fn key_prefix(&self) -> Option<KeyPrefix> {
        let uses: Vec<_> = self.mix.operations().flat_map(|it| self.key_uses(it)).collect();
        let takes_string = |(need, prefix): &&(Need, Option<KeyPrefix>)| match need {
            Need::String => true,
            Need::AnyValue => !uses.contains(&(Need::Unknown, prefix.clone())),
            Need::Nothing | Need::Unknown => false,
        };
        // The built-in operations need the keys without a prefix.
        let prefixes = uses.iter().filter(takes_string).filter_map(|it| it.1.clone());
        let chosen = prefixes.min_by_key(|it| *it != KeyPrefix::default());
        chosen.filter(|it| self.trace.is_none() && *it != KeyPrefix::default())
    }

    /// Returns false if an operation may need numbered keys that the load does not write.
    pub(crate) fn loads_keys_of(&self, operation: Operation) -> bool {
        let loaded = Some(self.key_prefix().unwrap_or_default());
        self.key_uses(operation)
            .iter()
            .all(|(need, prefix)| *need == Need::Nothing || *prefix == loaded)
    }

    /// Returns a generator of one [`Operation::Set`] per key of `keys`, in order. It wraps around
    /// after the last key. The request for a collection is in [`Request::encoded`].
    ///
    /// # Panics
    ///
    /// Panics if `keys` extends beyond the last key.
    pub fn load_requests(&self, keys: Range<u64>) -> Generator {
        assert!(keys.end <= self.load_count());
        Generator::for_loading(self, keys)
    }

    /// Returns the key range that thread `part` of `part_count` loads.
    ///
    /// # Panics
    ///
    /// Panics if `part` is not less than `part_count`.
    pub fn load_range(&self, part: u64, part_count: u64) -> Range<u64> {
        assert!(part < part_count);
        let bound = |part| {
            let key = u128::from(self.load_count()) * u128::from(part) / u128::from(part_count);
            u64::try_from(key).expect("the bound does not exceed the key count")
        };
        bound(part)..bound(part + 1)
    }

    /// Returns the kind of queue, if this is a queue workload. Each key is then one queue.
    pub fn queue(&self) -> Option<&'static Queue> {
        self.name.and_then(Queue::from_name)
    }

    /// Returns the sources of the scripts that a server must know before a run.
    pub(crate) fn scripts(&self) -> impl Iterator<Item = &[u8]> {
        let recorded = self.trace.iter().flat_map(|it| it.scripts());
        self.commands.iter().flat_map(CustomCommand::scripts).chain(recorded).map(Vec::as_slice)
    }

    /// Returns the databases of a trace, or none if all requests go to the target's database.
    pub(crate) fn databases(&self) -> Vec<u16> {
        self.trace.as_ref().map(|it| it.databases()).unwrap_or_default()
    }

    /// Checks that a store with only strings and one database can hold the keys. Otherwise returns
    /// the reason.
    pub(crate) fn check_plain_keys(&self) -> Result<(), String> {
        if self.collections.is_empty() && self.databases().len() <= 1 {
            return Ok(());
        }
        Err("collections and several databases need a RESP server".to_owned())
    }

    /// Returns the seed for the arrival schedule.
    pub fn schedule_seed(&self) -> u64 {
        self.seed.wrapping_add(self.run_number.into())
    }

    /// Returns a buffer that formats this workload's keys.
    pub fn key_buffer(&self) -> KeyBuffer {
        KeyBuffer::new(self.key_sizes.clone(), self.seed)
    }

    /// Returns the name of `operation`.
    pub fn operation_name(&self, operation: Operation) -> &str {
        match operation {
            Operation::Command(index) => &self.commands[usize::from(index)].name,
            named => Operation::BUILT_IN[named.index()].1,
        }
    }

    /// Returns the names of all operations, by index.
    pub fn operation_names(&self) -> Vec<String> {
        let named = Operation::BUILT_IN.iter().map(|&(_, name)| name.to_owned());
        named.chain(self.commands.iter().map(|it| it.name.clone())).collect()
    }

    /// Estimates the total size of all keys and values in bytes, from their mean sizes.
    pub fn payload_bytes(&self) -> f64 {
        if let Some(trace) = &self.trace {
            return trace.payload_bytes(self.value_sizes.mean());
        }
        let collections: f64 = self.collections.iter().map(Collection::payload_bytes).sum();
        self.key_count as f64 * (self.key_sizes.mean() + self.value_sizes.mean()) + collections
    }
}

/// Returns the random number generator for one stream. Adjacent seeds and streams are independent.
pub fn stream_rng(seed: u64, stream: u64) -> Rng {
    let mut root = Rng::with_seed(seed);
    let salt = root.u64(..);
    // The odd factor, 2^64 divided by the golden ratio, spreads adjacent streams over all bits.
    Rng::with_seed(salt ^ stream.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

#[cfg(test)]
mod tests;
