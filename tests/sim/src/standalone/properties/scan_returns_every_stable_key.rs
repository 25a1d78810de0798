//! A scan returns every key that existed throughout the scan, and returns no key twice.

use crate::standalone::history::{Action, Entry, History};

pub(super) fn check(history: &History, walk: &Entry) -> bool {
    let Action::Walk(counts) = &walk.action else { return false };
    let may_be_gone = history.evicts || history.removals(&walk.keys[0], walk).next().is_some();
    let is_right = |count: &usize| *count == 1 || (*count == 0 && may_be_gone);
    assert!(counts.iter().all(is_right), "a scan misses or repeats a key: {walk:?}");
    !may_be_gone
}
