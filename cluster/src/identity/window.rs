//! The replay window for a sender's sequence numbers, and the rate limit on work done for a sender.

use crate::model::time::WallTime;

/// Size of the replay window, which allows for reordered datagrams.
pub(super) const WINDOW_LEN: u64 = 64;

/// The highest sequence number seen, and a bitmap of the [`WINDOW_LEN`] numbers up to it, with the
/// highest in bit 0. Older numbers count as seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReplayWindow {
    newest: u64,
    seen: u64,
}

const _: () = assert!(WINDOW_LEN == u64::BITS as u64);

impl ReplayWindow {
    /// Creates a window that has seen only `sequence`.
    pub(super) const fn starting_at(sequence: u64) -> Self {
        Self { newest: sequence, seen: 1 }
    }

    /// Creates a window for a sender whose earlier datagrams are too old to be replayed. They could
    /// become acceptable again if this node's clock is set back, so all numbers in the new window
    /// count as seen.
    pub(super) const fn restarted_at(sequence: u64) -> Self {
        Self { newest: sequence, seen: u64::MAX }
    }

    pub(super) const fn is_new(self, sequence: u64) -> bool {
        if sequence > self.newest {
            return true;
        }
        let age = self.newest - sequence;
        age < WINDOW_LEN && self.seen & (1 << age) == 0
    }

    /// Marks a new sequence number as seen.
    pub(super) fn mark(&mut self, sequence: u64) {
        assert!(self.is_new(sequence));
        if sequence > self.newest {
            let step = sequence - self.newest;
            self.seen = if step < WINDOW_LEN { self.seen << step } else { 0 };
            self.newest = sequence;
        }
        self.seen |= 1 << (self.newest - sequence);
        assert!(!self.is_new(sequence));
    }
}

/// A rate limit in units per wall-clock second.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Budget {
    second: u64,
    spent: u32,
}

impl Budget {
    /// Consumes one unit. Returns false if this second's budget is exhausted.
    pub(super) const fn try_spend(&mut self, wall: WallTime, per_second: u32) -> bool {
        let second = wall.as_millis() / 1_000;
        if second != self.second {
            *self = Self { second, spent: 0 };
        }
        if self.spent >= per_second {
            return false;
        }
        self.spent += 1;
        true
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn window_rejects_repeated_and_old_numbers(
            start in 200_u64..1_000,
            steps in proptest::collection::vec(0_u64..200, 1..100),
        ) {
            let mut window = ReplayWindow::starting_at(start);
            let mut seen = BTreeSet::from([start]);
            for step in steps {
                let newest = *seen.last().unwrap();
                let sequence = newest + step - 100;
                let is_new = !seen.contains(&sequence) && sequence + WINDOW_LEN > newest;
                prop_assert_eq!(window.is_new(sequence), is_new);
                if is_new {
                    window.mark(sequence);
                    seen.insert(sequence);
                }
            }
        }
    }

    #[test]
    fn window_boundaries_are_exact() {
        let mut window = ReplayWindow::starting_at(100);
        assert!(!window.is_new(100));
        assert!(window.is_new(100 - 63));
        assert!(!window.is_new(100 - 64));
        assert!(!window.is_new(0));
        window.mark(163);
        assert!(!window.is_new(100));
        assert!(window.is_new(101));
        window.mark(164);
        assert!(!window.is_new(100));
        window.mark(164 + 64);
        assert!(!window.is_new(164));
        assert!(window.is_new(165));
        window.mark(u64::MAX);
        assert!(!window.is_new(u64::MAX));
        assert!(window.is_new(u64::MAX - 1));
        assert!(!window.is_new(0));
    }

    #[test]
    fn budget_is_filled_again_each_second() {
        let mut budget = Budget::default();
        let wall = WallTime::from_millis;
        assert!(budget.try_spend(wall(5_000), 2));
        assert!(budget.try_spend(wall(5_500), 2));
        assert!(!budget.try_spend(wall(5_999), 2));
        assert!(budget.try_spend(wall(6_000), 2));
    }
}
