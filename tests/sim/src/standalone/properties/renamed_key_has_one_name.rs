//! When a value is renamed back and forth between two keys, a read finds exactly one of them.

use crate::standalone::history::{Action, Entry, History, Verdict};

pub(super) fn check(history: &History, read: &Entry) -> bool {
    let Action::Count(count) = read.action else { return false };
    let is_torn = |it: &Entry| {
        it.action == Action::Rename
            && it.verdict == Verdict::Unknown
            && it.started_at < read.completed_at
    };
    if history.entries.iter().any(is_torn) {
        return false;
    }
    let may_be_removed = history.evicts || history.removals(&read.keys[0], read).next().is_some();
    assert!(count == 1 || (count == 0 && may_be_removed), "read a partial rename: {read:?}");
    true
}
