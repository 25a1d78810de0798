//! Counts the events of a run, so that a run that exercises nothing cannot pass.

use std::collections::BTreeMap;
use std::fmt;

/// Named counters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    counts: BTreeMap<String, u64>,
}

impl Report {
    pub(super) fn count(&mut self, counter: &str) {
        self.add(counter, 1);
    }

    pub(super) fn add(&mut self, counter: &str, amount: u64) {
        // Avoids allocating the name on this hot path, as `entry` would.
        match self.counts.get_mut(counter) {
            Some(count) => *count += amount,
            None => {
                self.counts.insert(counter.to_owned(), amount);
            }
        }
    }

    /// Sets a counter to the maximum of its value and `amount`.
    pub(super) fn record_max(&mut self, counter: &str, amount: u64) {
        let count = self.counts.entry(counter.to_owned()).or_default();
        *count = amount.max(*count);
    }

    /// Returns the value of a counter.
    pub fn get(&self, counter: &str) -> u64 {
        self.counts.get(counter).copied().unwrap_or(0)
    }

    /// Returns the sum of all counters whose names start with `prefix`.
    pub fn sum(&self, prefix: &str) -> u64 {
        self.counts.iter().filter(|(name, _)| name.starts_with(prefix)).map(|(_, it)| it).sum()
    }

    /// Merges another report into this one. Counters named `most ...` take the maximum; all others
    /// are added.
    pub fn merge(&mut self, other: &Self) {
        for (name, amount) in &other.counts {
            if name.starts_with("most ") {
                self.record_max(name, *amount);
            } else {
                self.add(name, *amount);
            }
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, amount) in &self.counts {
            writeln!(f, "{amount:>12}  {name}")?;
        }
        Ok(())
    }
}
