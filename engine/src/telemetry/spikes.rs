//! Latency spikes: delays on a core that were visible to clients, by cause and time, for `LATENCY`.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use gridkv_cluster::WallTime;

/// Number of spikes retained per cause, as in Redis.
const SPIKE_COUNT_MAX: usize = 160;

/// The longest delay within one second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Spike {
    /// Unix time in seconds.
    pub(crate) second: u64,
    pub(crate) took: Duration,
}

/// The spikes of one core, or of several.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Spikes(BTreeMap<&'static str, VecDeque<Spike>>);

impl Spikes {
    pub(crate) fn record(&mut self, cause: &'static str, at: WallTime, took: Duration) {
        let spikes = self.0.entry(cause).or_default();
        let second = at.as_millis() / 1_000;
        match spikes.back_mut() {
            Some(last) if last.second == second => last.took = last.took.max(took),
            _ => spikes.push_back(Spike { second, took }),
        }
        if spikes.len() > SPIKE_COUNT_MAX {
            spikes.pop_front();
        }
    }
}

#[cfg(feature = "node")]
impl Spikes {
    /// Adds the spikes of another core.
    pub(crate) fn merge(&mut self, other: &Self) {
        for (cause, spikes) in &other.0 {
            let merged = self.0.entry(cause).or_default();
            merged.extend(spikes);
            merged.make_contiguous().sort_unstable();
            merged.drain(..merged.len().saturating_sub(SPIKE_COUNT_MAX));
        }
    }

    /// Iterates over the causes and their spikes, oldest first. Every cause has at least one spike.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&'static str, &VecDeque<Spike>)> {
        self.0.iter().map(|(cause, spikes)| (*cause, spikes))
    }

    /// Removes the spikes of the causes selected by `is_selected`, and returns those causes.
    pub(crate) fn remove_causes(
        &mut self,
        is_selected: impl Fn(&str) -> bool,
    ) -> Vec<&'static str> {
        let selected: Vec<_> = self.0.keys().copied().filter(|cause| is_selected(cause)).collect();
        selected.iter().for_each(|cause| drop(self.0.remove(cause)));
        selected
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let kept: Vec<_> = both.iter().collect();
        assert_eq!(kept.len(), 2);
        assert_eq!((kept[0].0, kept[0].1.len()), ("command", 2));
        assert_eq!(kept[1].1.len(), SPIKE_COUNT_MAX);
        assert!(kept[1].1.iter().all(|it| it.took == millis(30)));
        assert_eq!(kept[1].1.back().unwrap().second, 199);
        assert_eq!(both.remove_causes(|cause| cause == "stores"), ["stores"]);
        assert_eq!(both.iter().count(), 1);
    }
}
