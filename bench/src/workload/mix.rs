//! The operations of a workload and their weights.

use fastrand::Rng;

/// The operation of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// Reads a key.
    Get,
    /// Writes a key.
    Set,
    /// Writes a new key.
    Insert,
    /// Reads a run of consecutively numbered keys. A hash-partitioned store has no key order, so it
    /// reads the same number of individual keys instead.
    Scan,
    /// Reads a key and then writes it. Counts as one request whose latency covers both steps.
    ReadModifyWrite,
    /// Removes a key.
    Delete,
    /// Checks whether a key exists.
    Exists,
    /// Increments a key's integer value.
    Increment,
    /// Appends to a key's value.
    Append,
    /// A user-defined command, given by its index in [`super::Workload::commands`].
    Command(u8),
}

impl Operation {
    /// The built-in operations and their names, in the order of [`Self::index`].
    pub const BUILT_IN: [(Self, &'static str); 9] = [
        (Self::Get, "get"),
        (Self::Set, "set"),
        (Self::Insert, "insert"),
        (Self::Scan, "scan"),
        (Self::ReadModifyWrite, "rmw"),
        (Self::Delete, "del"),
        (Self::Exists, "exists"),
        (Self::Increment, "incr"),
        (Self::Append, "append"),
    ];

    /// Looks up a built-in operation.
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        Self::BUILT_IN.iter().find(|(_, known)| *known == name).map(|&(operation, _)| operation)
    }

    /// Returns the operation's zero-based index in per-operation tables.
    #[inline]
    pub fn index(self) -> usize {
        match self {
            Self::Get => 0,
            Self::Set => 1,
            Self::Insert => 2,
            Self::Scan => 3,
            Self::ReadModifyWrite => 4,
            Self::Delete => 5,
            Self::Exists => 6,
            Self::Increment => 7,
            Self::Append => 8,
            Self::Command(number) => Self::BUILT_IN.len() + usize::from(number),
        }
    }

    /// Returns true if requests of this kind carry a value.
    #[inline]
    pub fn carries_value(self) -> bool {
        !matches!(self, Self::Get | Self::Scan | Self::Delete | Self::Exists | Self::Increment)
    }
}

/// The fraction of requests for each operation.
#[derive(Clone, Debug, PartialEq)]
pub struct Mix {
    /// The fractions are positive and sum to 1.
    shares: Vec<(Operation, f64)>,
}

impl Mix {
    /// Creates a mix by normalizing `weights`. Zero weights are dropped.
    ///
    /// # Errors
    ///
    /// Returns a message if a weight is negative or all are zero.
    pub fn new(weights: &[(Operation, f64)]) -> Result<Self, String> {
        let sum: f64 = weights.iter().map(|&(_, weight)| weight).sum();
        if weights.iter().any(|&(_, weight)| weight < 0.0) || !sum.is_normal() {
            return Err("weights must be non-negative, and at least one must be positive".into());
        }
        let positive = weights.iter().filter(|(_, weight)| *weight > 0.0);
        Ok(Self {
            shares: positive.map(|&(operation, weight)| (operation, weight / sum)).collect(),
        })
    }

    /// Creates a mix in which the fraction `share` of the requests are reads and the rest are
    /// writes.
    ///
    /// # Panics
    ///
    /// Panics if `share` is not between 0 and 1.
    pub fn from_read_share(share: f64) -> Self {
        Self::new(&[(Operation::Get, share), (Operation::Set, 1.0 - share)])
            .expect("the read fraction is between 0 and 1")
    }

    /// Returns the operations and their fractions.
    pub fn shares(&self) -> &[(Operation, f64)] {
        &self.shares
    }

    /// Returns the operations that have a share of the requests.
    pub fn operations(&self) -> impl Iterator<Item = Operation> {
        self.shares.iter().map(|&(operation, _)| operation)
    }

    /// Returns true if the mix includes `operation`.
    pub fn contains(&self, operation: Operation) -> bool {
        self.operations().any(|it| it == operation)
    }

    /// Draws the next operation.
    #[inline]
    pub fn draw(&self, rng: &mut Rng) -> Operation {
        let (&(last, _), others) = self.shares.split_last().expect("a mix is never empty");
        if others.is_empty() {
            return last;
        }
        let mut remaining = rng.f64();
        for (operation, share) in others {
            if remaining < *share {
                return *operation;
            }
            remaining -= share;
        }
        last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_have_distinct_indexes_and_names() {
        for (index, (operation, _)) in Operation::BUILT_IN.iter().enumerate() {
            assert_eq!(operation.index(), index);
        }
        assert_eq!(Operation::Command(0).index(), Operation::BUILT_IN.len());
        let mut names: Vec<&str> = Operation::BUILT_IN.iter().map(|it| it.1).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), Operation::BUILT_IN.len());
    }

    #[test]
    fn operation_frequencies_match_their_weights() {
        let weights =
            [(Operation::Get, 70.0), (Operation::Increment, 25.0), (Operation::Delete, 5.0)];
        let mix = Mix::new(&weights).unwrap();
        let mut rng = Rng::with_seed(1);
        let drawn: Vec<Operation> = (0..100_000).map(|_| mix.draw(&mut rng)).collect();
        for (operation, percent) in weights {
            let count = drawn.iter().filter(|it| **it == operation).count() as f64;
            assert!((count / 1000.0 - percent).abs() < 0.5, "{operation:?}: {count}");
        }
    }

    #[test]
    fn weights_are_validated_and_normalized() {
        for weights in [[-0.5, 1.5], [f64::NAN, 1.0], [0.0, 0.0]] {
            let parts = [(Operation::Get, weights[0]), (Operation::Set, weights[1])];
            assert!(Mix::new(&parts).is_err(), "{weights:?}");
        }
        let mix = Mix::new(&[(Operation::Get, 3.0), (Operation::Set, 1.0)]);
        assert_eq!(mix, Ok(Mix::from_read_share(0.75)));
        assert_eq!(Mix::from_read_share(1.0).shares(), [(Operation::Get, 1.0)]);
    }
}
