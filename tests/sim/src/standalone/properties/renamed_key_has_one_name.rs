//! When a value is renamed back and forth between two keys, a read finds exactly one of them.

use crate::standalone::history::{Action, History, Operation};

pub(super) fn check(history: &History, read: &Operation) -> bool {
    let Action::Count(count) = read.action else { return false };
    let is_torn = |it: &Operation| {
        it.action == Action::Rename
            && history.may_be_partial(it)
            && it.started_at < read.completed_at
    };
    if history.operations.iter().any(is_torn) {
        return false;
    }
    let may_be_removed = history.evicts || history.removals(&read.keys[0], read).next().is_some();
    assert!(count == 1 || (count == 0 && may_be_removed), "read a partial rename: {read:?}");
    true
}
