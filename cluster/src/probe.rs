//! Coverage probes for rare branches: [`probe!`](crate::probe!) counts how often its condition
//! holds.
//!
//! A state machine whose rare branches never run is untested, however many seeds are tried. The
//! simulator collects the counts of each run and fails if a batch of runs never reaches a required
//! branch. A probe compiles to nothing unless debug assertions or the `probes` feature, which the
//! simulator enables, are on.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

/// True if probes are enabled.
pub const IS_ON: bool = cfg!(any(debug_assertions, feature = "probes"));

thread_local! {
    static COUNTS: RefCell<BTreeMap<&'static str, u64>> = const { RefCell::new(BTreeMap::new()) };
    static ARE_PEERS_CORRECT: Cell<bool> = const { Cell::new(true) };
}

/// Increments the named counter if the condition holds.
#[macro_export]
macro_rules! probe {
    ($condition:expr, $name:literal) => {
        if $crate::probe::IS_ON && $condition {
            $crate::probe::count($name);
        }
    };
}

/// Increments the counter `name` on this thread.
pub fn count(name: &'static str) {
    COUNTS.with_borrow_mut(|counts| *counts.entry(name).or_default() += 1);
}

/// Returns the counts of this thread since the last call, and resets them.
#[must_use]
pub fn take() -> BTreeMap<&'static str, u64> {
    COUNTS.take()
}

/// Declares that this thread forges messages. That disables the invariants that assume correct peers,
/// and leaves the assertions of a release build.
pub fn allow_forged_messages() {
    ARE_PEERS_CORRECT.set(false);
}

/// Returns true if the invariants that assume correct peers should be checked.
#[inline]
pub(crate) fn checks_protocol() -> bool {
    IS_ON && ARE_PEERS_CORRECT.get()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_counts_until_it_is_taken() {
        drop(take());
        for number in 0..5 {
            probe!(number % 2 == 0, "an even number");
            probe!(number > 5, "a large number");
        }
        let expected: Vec<(&str, u64)> = if IS_ON { vec![("an even number", 3)] } else { vec![] };
        assert_eq!(take().into_iter().collect::<Vec<_>>(), expected);
        assert!(take().is_empty());
    }
}
