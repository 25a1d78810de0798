//! Preset workloads: job queues, and those of the *Yahoo! Cloud Serving Benchmark* (Cooper et al.,
//! SoCC 2010), as defined in its files `workloads/workload[a-f]`.
//!
//! A YCSB row has ten fields of 100 B. Here it is one value of 1000 B, and an update writes the
//! entire row.

use super::{Mix, Operation, Queue};
use crate::keys::Distribution;

/// A named workload.
#[derive(Clone, Debug, PartialEq)]
pub struct Preset {
    /// The preset's name.
    pub name: &'static str,
    /// A short description.
    pub summary: &'static str,
    /// The operation mix.
    pub mix: Mix,
    /// The distribution of requests over keys.
    pub distribution: Distribution,
}

/// The size of a YCSB row in bytes.
pub const ROW_BYTES: usize = 1000;

/// The Zipfian exponent that YCSB uses.
const THETA: f64 = 0.99;

/// The names that [`Preset::from_name`] accepts.
pub const NAMES: [&str; 9] = [
    "ycsb-a",
    "ycsb-b",
    "ycsb-c",
    "ycsb-d",
    "ycsb-e",
    "ycsb-f",
    "queue-list",
    "queue-zset",
    "queue-stream",
];

impl Preset {
    /// Looks up a preset by name, ignoring case.
    pub fn from_name(name: &str) -> Option<Self> {
        use Operation::{Get, Insert, ReadModifyWrite, Scan, Set};
        let zipfian = Distribution::Zipfian { theta: THETA };
        let latest = Distribution::Latest { theta: THETA };
        let name = NAMES.into_iter().find(|it| it.eq_ignore_ascii_case(name))?;
        let (summary, weights, distribution) = match name {
            "ycsb-a" => ("update heavy", [(Get, 50.0), (Set, 50.0)], zipfian),
            "ycsb-b" => ("read mostly", [(Get, 95.0), (Set, 5.0)], zipfian),
            "ycsb-c" => ("read only", [(Get, 100.0), (Set, 0.0)], zipfian),
            "ycsb-d" => ("read latest", [(Get, 95.0), (Insert, 5.0)], latest),
            "ycsb-e" => ("short ranges", [(Scan, 95.0), (Insert, 5.0)], zipfian),
            "ycsb-f" => ("read-modify-write", [(Get, 50.0), (ReadModifyWrite, 50.0)], zipfian),
            // The backlog grows, so that there are always undelivered jobs to lose.
            _ => ("job queues", [(Queue::PUSH, 55.0), (Queue::POP, 45.0)], Distribution::Uniform),
        };
        let mix = Mix::new(&weights).expect("the preset weights are valid");
        Some(Self { name, summary, mix, distribution })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preset_names_ignore_case() {
        for name in NAMES {
            assert_eq!(Preset::from_name(name).unwrap().name, name);
        }
        assert_eq!(Preset::from_name("YCSB-E").unwrap().summary, "short ranges");
        assert_eq!(Preset::from_name("ycsb-g"), None);
    }
}
