//! A scan returns every key that existed throughout the scan, and returns no key twice.

use crate::standalone::history::{Action, History, Operation};

pub(super) fn check(history: &History, scan: &Operation) -> bool {
    let Action::Scan(counts) = &scan.action else { return false };
    let may_be_removed = history.evicts || history.removals(&scan.keys[0], scan).next().is_some();
    let is_valid = |count: &usize| *count == 1 || (*count == 0 && may_be_removed);
    assert!(counts.iter().all(is_valid), "a scan misses or repeats a key: {scan:?}");
    !may_be_removed
}
